//! Deliberate bugs, which prove that the checks find them, and that each rule is necessary.
//!
//! Each skips a check of the simulation, or changes the input of a rule. The core has no switch for them.

use super::step::Theme;

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// A receiver uses a message before it has recorded its stamp.
    NoStamp,
    /// A leaver still pulls and applies changes.
    LeaverIngests,
    /// A leaver erases without a handover.
    EraseAtOnce,
    /// A region is added while another one is leaving.
    AddDuringHandover,
    /// A leaver erases when one holder has its data.
    EraseAfterOneHolder,
    /// Tombstones do not wait for a leaver.
    ForgetLeaver,
    /// A leaver's cut has only its own writes.
    CutOfOwnWrites,
    /// A leaver is judged by what it published before this removal.
    EarlierCut,
    /// Tombstones do not wait for the writes of a fenced region that is no holder.
    ForgetFenced,
    /// A newcomer holds the namespace before it has copied it.
    WriteBeforeCopy,
    /// A newcomer copies from another newcomer.
    CopyFromUnfinished,
    /// Relays are chosen by the sum over all namespaces. Regions without this one hold a busier one.
    SharedRelay,
    /// A sender checks the policy only when a peer subscribes.
    UncheckedSender,
    /// A receiver proposes changes in any stage.
    UncheckedReceiver,
    /// Only the shard that has lost writes regresses.
    RegressOneShard,
    /// A region serves before it has heard its peers.
    NoStartCheck,
    /// The start check ends before the shard has the peers' policy.
    StartWithOldCatalog,
    /// The progress that a region has published counts after it has regressed.
    TrustRegressed,
    /// A region reports its frontier during its start check.
    ReportAtStart,
    /// A region restores a namespace that it does not hold.
    RestoreAnywhere,
    /// A new cluster obeys the policy of its backup.
    RestoreKeepsPolicy,
    /// A deletion spares the data of an earlier incarnation, such as a restored backup.
    KeepSuspended,
    /// A new home opens as soon as it has recorded the epoch.
    OpenWithoutCuts,
    /// A wait for `ack_regions` continues after the epoch has changed.
    AcknowledgeAcrossEpochs,
    /// Values are ordered by time alone.
    TimeBeforeEpoch,
    /// A new home opens as soon as it has the cuts of a majority.
    LeaseNotAwaited,
    /// A lease runs from the arrival of the confirmation.
    LeaseFromReceipt,
    /// Under automatic failover, a planned move waits only for the previous home.
    MoveIgnoresMajority,
    /// Under automatic failover, an operator's failover opens at once.
    ForceIgnoresMajority,
    /// Under automatic failover, a forced home needs no lease from holders that it has not heard.
    ForcedHomeIgnoresSilent,
    /// A subtraction needs only a large enough sum.
    CheckOnlySum,
    /// A region spends rights as soon as the giver has replied.
    CreditFromReply,
    /// A duplicated addition is reversed in full, although its rights are spent.
    ReverseInFull,
    /// A restock gives rights before the senior holders have it.
    ConfirmAtOnce,
    /// A bounded counter can be cleared.
    AllowDeletion,
    /// An heir uses an account's rights as soon as it is named.
    InheritBeforeClosed,
    /// Every holder takes itself for the heir.
    TwoHeirs,
    /// A child reads no progress of a region that has not split.
    IgnoreAncestor,
    /// A child's progress replaces that of its parent.
    RemoveParentEntry,
    /// A parent reads the progress of a child in another region.
    ReadDescendant,
    /// A child begins without its parent's cut.
    ChildForgetsCut,
    /// The catalog's shard publishes progress after its seal.
    SealedShardPublishes,
}

impl Mutant {
    pub const ALL: [Self; 42] = [
        Self::NoStamp,
        Self::LeaverIngests,
        Self::EraseAtOnce,
        Self::AddDuringHandover,
        Self::EraseAfterOneHolder,
        Self::ForgetLeaver,
        Self::CutOfOwnWrites,
        Self::EarlierCut,
        Self::ForgetFenced,
        Self::WriteBeforeCopy,
        Self::CopyFromUnfinished,
        Self::SharedRelay,
        Self::UncheckedSender,
        Self::UncheckedReceiver,
        Self::RegressOneShard,
        Self::NoStartCheck,
        Self::StartWithOldCatalog,
        Self::TrustRegressed,
        Self::ReportAtStart,
        Self::RestoreAnywhere,
        Self::RestoreKeepsPolicy,
        Self::KeepSuspended,
        Self::OpenWithoutCuts,
        Self::AcknowledgeAcrossEpochs,
        Self::TimeBeforeEpoch,
        Self::LeaseNotAwaited,
        Self::LeaseFromReceipt,
        Self::MoveIgnoresMajority,
        Self::ForceIgnoresMajority,
        Self::ForcedHomeIgnoresSilent,
        Self::CheckOnlySum,
        Self::CreditFromReply,
        Self::ReverseInFull,
        Self::ConfirmAtOnce,
        Self::AllowDeletion,
        Self::InheritBeforeClosed,
        Self::TwoHeirs,
        Self::IgnoreAncestor,
        Self::RemoveParentEntry,
        Self::ReadDescendant,
        Self::ChildForgetsCut,
        Self::SealedShardPublishes,
    ];

    /// The name on the command line.
    pub fn name(self) -> String {
        format!("{self:?}")
    }

    /// Whether it matters only in histories with [incidents](super::Incident).
    pub const fn needs_incidents(self) -> bool {
        matches!(
            self,
            Self::RegressOneShard
                | Self::NoStartCheck
                | Self::StartWithOldCatalog
                | Self::TrustRegressed
                | Self::ReportAtStart
                | Self::RestoreAnywhere
                | Self::RestoreKeepsPolicy
                | Self::KeepSuspended
        )
    }

    /// Whether it matters only if shards split.
    pub const fn needs_splits(self) -> bool {
        matches!(
            self,
            Self::IgnoreAncestor
                | Self::RemoveParentEntry
                | Self::ReadDescendant
                | Self::ChildForgetsCut
                | Self::SealedShardPublishes
        )
    }

    /// The histories in which it matters most.
    pub const fn theme(self) -> Theme {
        match self {
            Self::RegressOneShard
            | Self::NoStartCheck
            | Self::StartWithOldCatalog
            | Self::RestoreKeepsPolicy => Theme::Mixed,
            Self::NoStamp
            | Self::TrustRegressed
            | Self::ReportAtStart
            | Self::RestoreAnywhere
            | Self::KeepSuspended
            | Self::LeaverIngests
            | Self::EraseAtOnce
            | Self::AddDuringHandover
            | Self::EraseAfterOneHolder
            | Self::ForgetLeaver
            | Self::EarlierCut
            | Self::WriteBeforeCopy
            | Self::CopyFromUnfinished
            | Self::UncheckedSender
            | Self::UncheckedReceiver => Theme::Holders,
            Self::CutOfOwnWrites | Self::ForgetFenced | Self::SharedRelay => Theme::Fences,
            Self::OpenWithoutCuts
            | Self::TimeBeforeEpoch
            | Self::IgnoreAncestor
            | Self::RemoveParentEntry
            | Self::ReadDescendant
            | Self::ChildForgetsCut
            | Self::SealedShardPublishes => Theme::Homes,
            Self::AcknowledgeAcrossEpochs
            | Self::LeaseNotAwaited
            | Self::LeaseFromReceipt
            | Self::ForceIgnoresMajority
            | Self::ForcedHomeIgnoresSilent
            | Self::MoveIgnoresMajority => Theme::Auto,
            Self::CheckOnlySum
            | Self::CreditFromReply
            | Self::ReverseInFull
            | Self::ConfirmAtOnce
            | Self::AllowDeletion
            | Self::InheritBeforeClosed
            | Self::TwoHeirs => Theme::Rights,
        }
    }
}

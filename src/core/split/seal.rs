//! The command that ends a shard's work on users' keys.

use std::collections::BTreeMap;

use super::ShardTree;
use crate::{
    annex::AnnexChange,
    codec::fields,
    command::{Command, HasOutcome, Outcome},
    id::{NamespaceId, ShardId},
    members::Members,
    policy::Recorded,
    record::Rule,
    roster::Roster,
};

/// Fixes the state from which the children of a shard begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seal {
    pub tree: ShardTree,
    pub shard: ShardId,
    /// A namespace's rule says which part of a stored key is the user's.
    pub rules: BTreeMap<NamespaceId, Rule>,
}

impl From<Seal> for Command {
    fn from(seal: Seal) -> Self {
        Self::Seal(Box::new(seal))
    }
}

impl HasOutcome for Seal {
    type Outcome = Result<(), SealRefusal>;

    fn outcome(outcome: Outcome) -> Option<Self::Outcome> {
        if let Outcome::Seal(outcome) = outcome { Some(outcome) } else { None }
    }
}

/// Why a shard cannot be sealed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SealRefusal {
    #[error("the rule of namespace {0} is not known")]
    UnknownRule(NamespaceId),
    #[error("a repair or restore of namespace {0} is running")]
    Staging(NamespaceId),
    /// The leader checks this, because the state machine does not know the voters.
    #[error("a replica is moving")]
    Moving,
    #[error("the log entry is below release level 3, or names a shard that cannot split here")]
    Invalid,
}

/// What a sealed shard keeps for its children. The catalog's shard goes on changing its own members and
/// policies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sealed {
    pub seal: Seal,
    pub members: Members,
    pub policies: BTreeMap<NamespaceId, Recorded>,
}

impl Sealed {
    /// Whether this is the catalog's shard.
    pub fn is_catalog(&self) -> bool {
        self.seal.shard == self.seal.tree.catalog()
    }

    /// Whether a command has the outcome [`Outcome::Sealed`]. Replicas build the children at different
    /// times, so nothing that these inherit may change until the shard's roster has them.
    pub fn rejects(&self, command: &Command, roster: impl FnOnce() -> Roster) -> bool {
        let namespace = match command {
            Command::Seal(_) | Command::Compare(_) | Command::BeginChild(_) => return false,
            _ if !self.is_catalog() => return true,
            Command::ChangeRoster(_)
            | Command::RecordMembers(_)
            | Command::RecordPolicy(_)
            | Command::EraseDeleted(_) => return false,
            // Backups go on reading the catalog's log.
            Command::ChangeAnnex(annex) if matches!(annex.change, AnnexChange::NoteReader(..)) => {
                return !roster().has_replaced(self.seal.shard);
            }
            Command::TakeStep(_) | Command::ChangeAnnex(_) | Command::Step(_) => return true,
            Command::StartOver(_) | Command::RemoveRequestResults(_) | Command::SetLink(..) => {
                return !roster().has_replaced(self.seal.shard);
            }
            Command::Expire(it) | Command::ExpireUnmarked(it) => it.namespace,
            Command::Write(it) => it.namespace,
            Command::Ingest(it) => it.namespace,
            Command::Trim(it) => it.namespace,
            Command::Collect(it) => it.namespace,
            Command::ChangeResults(it) => it.namespace,
            Command::Merge(it) => it.namespace,
            Command::Regain(it) => it.0.namespace,
            Command::ChangeIntegrity(it) => it.namespace,
            Command::ChangeIndexes(it) => it.namespace,
            Command::Stage(it) => it.namespace,
            Command::Advance(it) => it.namespace,
            Command::Fold(it) => it.namespace,
            Command::RemoveReviewed(it) => it.namespace,
            Command::RemoveConflicts(it) => it.namespace,
            Command::Settle(it) => it.namespace,
            Command::Close(it) => it.namespace,
            Command::ReviewConflict(it) => it.namespace,
            Command::SettleMerged(it) => it.namespace,
            Command::EraseRecords(it) => it.namespace,
            Command::EraseLogged(it) => it.namespace,
        };
        !namespace.is_system()
    }
}

fields!(Seal { tree, shard, rules });
fields!(Sealed { seal, members, policies });

//! Errors of a shard. Each variant documents the caller's next action.

use tombolo_consensus::{ProposeError, ReadError};
use tombolo_core::clock_guard::ClockState;
use tombolo_core::{
    DecodeError, Member, MemberState, NamespaceId, NodeId, ShardId, VersionVector,
    bounded::Shortfall, policy::Refusal,
};
use tombolo_storage::StorageError;
use tombolo_tasks::Failure;

use crate::ClockError;

/// A failed request to a shard. Nothing was written, except perhaps after
/// [`Self::OutcomeUnknown`] and [`Self::SplitMidway`].
#[derive(Debug, thiserror::Error)]
pub enum ShardError {
    /// Send the request to the leader.
    #[error("this node does not lead shard {shard}")]
    NotLeader {
        shard: ShardId,
        /// `None` if no leader is known, for example during an election.
        leader: Option<NodeId>,
    },
    /// Send the request to the shard's children.
    #[error("shard {shard} has split")]
    Split { shard: ShardId },
    /// Repeat the deletion in the shard's children.
    #[error("shard {shard} has split after a part of the large value was deleted")]
    SplitMidway { shard: ShardId },
    /// Try again.
    #[error("the leader of shard {shard} cannot reach a majority of its hosts")]
    NoQuorum { shard: ShardId },
    /// Retry with the same request id to get the outcome.
    #[error("the outcome of the write to shard {shard} is unknown: {reason}")]
    OutcomeUnknown { shard: ShardId, reason: String },
    /// Try again later.
    #[error("too many writes are queued for shard {shard}")]
    Overloaded { shard: ShardId },
    /// Free space on the node's disk.
    #[error(
        "the disk of node {node} is nearly full: {free_bytes} bytes are free there, less than its \
         storage.reserve_bytes"
    )]
    DiskFull { shard: ShardId, node: NodeId, free_bytes: u64 },
    /// Try again: another node becomes the leader, or the clocks are compared.
    #[error("the clock of the node that leads shard {shard} {}", describe_clock(clock))]
    ClockOutOfBounds { shard: ShardId, clock: ClockError },
    /// Try again, or read in a region that has applied what the request depends on.
    #[error("shard {shard} has applied {frontier}; the request depends on {needed}")]
    NotCaughtUp { shard: ShardId, needed: Box<VersionVector>, frontier: Box<VersionVector> },
    /// Continue without the writes that were lost with a region.
    #[error("shard {shard} has applied {frontier}; the request depends on lost writes: {needed}")]
    SeenWritesLost {
        shard: ShardId,
        needed: Box<VersionVector>,
        /// `needed` without the lost writes.
        surviving: Box<VersionVector>,
        frontier: Box<VersionVector>,
    },
    /// Try again: the deadline passed before anything was proposed.
    #[error("the deadline passed while waiting for shard {shard}")]
    DeadlineExceeded { shard: ShardId },
    /// Try again when `decider` has a leader.
    #[error("an unfinished commit has locked keys of shard {shard}, and waits for shard {decider}")]
    Locked { shard: ShardId, decider: ShardId },
    /// Split the write: it does not fit in one log entry.
    #[error("the write to shard {shard} is too large: {reason}")]
    TooLarge { shard: ShardId, reason: String },
    /// Choose another request id.
    #[error("the request id was used for another write to shard {shard}")]
    RequestReused { shard: ShardId },
    /// Correct the request: replicas could not decode the command.
    #[error("the request to shard {shard} has a value that cannot be stored: {error}")]
    InvalidCommand { shard: ShardId, error: DecodeError },
    /// Use another region: this one does not have all data, or accepts no writes.
    #[error(
        "shard {shard} of this region (incarnation {}) is {}",
        member.incarnation,
        describe(member.state)
    )]
    NotActive { shard: ShardId, member: Member },
    /// Use the region that the namespace's policy names, or try again.
    #[error(
        "the policy of namespace {namespace} does not let shard {shard} serve the request here"
    )]
    Refused { shard: ShardId, namespace: NamespaceId, refusal: Refusal },
    /// Try again when another region has given rights to this one.
    #[error("{shortfall}")]
    LacksRights { shard: ShardId, shortfall: Shortfall },
    /// Open the link again: its peer is fenced or removed, or has a new incarnation.
    #[error("shard {shard} rejected data of a region that is excluded, or has a new incarnation")]
    SourceRejected { shard: ShardId },
    /// Use another node until this replica's data is restored.
    #[error("this node's data of shard {shard} was damaged and is being restored")]
    Rebuilding { shard: ShardId },
    /// Use another node.
    #[error("this node's data of shard {shard} is outdated, because its disk is nearly full")]
    Withheld { shard: ShardId },
    /// Use another region, or try again.
    #[error("{}", StorageError::RecordsLost { shard: *shard })]
    RecordsLost { shard: ShardId },
    /// Use another node.
    #[error("the replica of shard {shard} on this node has stopped")]
    Stopped { shard: ShardId },
    /// Use another node.
    #[error("the replica's data cannot be read")]
    Storage(#[source] StorageError),
}

impl From<StorageError> for ShardError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Dropped { shard } => Self::NotLeader { shard, leader: None },
            StorageError::Sealed { shard } => Self::Split { shard },
            StorageError::RecordsLost { shard } => Self::RecordsLost { shard },
            error => Self::Storage(error),
        }
    }
}

impl From<ShardError> for Failure {
    /// The other errors pass by themselves, or have a cause that the status reports.
    fn from(error: ShardError) -> Self {
        let is_fault = matches!(
            error,
            ShardError::TooLarge { .. }
                | ShardError::RequestReused { .. }
                | ShardError::InvalidCommand { .. }
                | ShardError::Storage(_)
        );
        let is_full = matches!(error, ShardError::Storage(StorageError::InsufficientSpace { .. }));
        Self::of(&error).expected_if(!is_fault || is_full)
    }
}

/// Describes a clock that must not be used, as part of a sentence.
fn describe_clock(clock: &ClockError) -> String {
    match (clock.state, clock.offset_ms) {
        (ClockState::Unknown, _) => {
            "is not yet known to agree with most clocks of the region".to_owned()
        }
        (_, ..0) => format!("is {} ms behind most clocks of the region", -clock.offset_ms),
        (_, ahead_ms) => format!("is {ahead_ms} ms ahead of most clocks of the region"),
    }
}

/// Describes a region's state, as part of a sentence.
const fn describe(state: MemberState) -> &'static str {
    match state {
        MemberState::Joining => "being seeded",
        MemberState::Recovering => "being recovered",
        MemberState::Active => "active",
        MemberState::Regressed => "regressed: other regions have writes of it that it has lost",
        MemberState::Fenced => "fenced: the other regions have excluded it",
        MemberState::Removed => "removed",
    }
}

impl ShardError {
    pub(crate) fn from_propose(shard: ShardId, error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { leader } => Self::NotLeader { shard, leader },
            ProposeError::Unknown { reason } => Self::OutcomeUnknown { shard, reason },
            ProposeError::Overloaded => Self::Overloaded { shard },
            ProposeError::Stopped => Self::Stopped { shard },
            ProposeError::TooLarge { .. } => Self::TooLarge { shard, reason: error.to_string() },
        }
    }

    pub(crate) fn from_read(shard: ShardId, error: ReadError) -> Self {
        match error {
            ReadError::NotLeader { leader } => Self::NotLeader { shard, leader },
            ReadError::NoQuorum => Self::NoQuorum { shard },
            ReadError::Stopped => Self::Stopped { shard },
        }
    }
}

//! Commands of the state machine, and their outcomes.
//!
//! An entry of a shard's Raft log holds a batch of commands. They are encoded once, when a request
//! arrives, and passed as bytes to the log, the followers and the state machine. The outcome
//! depends only on the command and the shard's state: the time and the conflict rule are part of
//! the command.

mod extent;
mod key_limit;
mod maintain;
mod policy;
mod replicate;
mod request_result;
mod trail;
pub(crate) mod typed;
mod write;

use bytes::Bytes;

pub use self::{
    extent::Extent,
    key_limit::KeyLimit,
    maintain::{
        ChangeRoster, Close, Collect, Compare, EraseLogged, EraseRecords, Expire, LinkSetting,
        RemoveConflicts, RemoveReviewed, ReviewConflict, Settle, SettleMerged, StartOver, Trim,
    },
    policy::{EraseDeleted, RecordPolicy, TakeStep},
    replicate::{
        Advance, AdvanceOutcome, Fold, FoldOutcome, Ingest, IngestOutcome, Merge, MergeOutcome,
        Regain, SourceRejected, Stage, StopReason,
    },
    request_result::{Answer, RequestResult},
    trail::{ChangeResults, OwnAddition, ResultsChange, Reverse, Spread, Trail},
    write::{
        Check, Condition, FailedCheck, Operation, Rejection, Write, WriteOutcome, WriteResult,
    },
};
use crate::{
    annex::ChangeAnnex,
    codec::{Codec, DecodeError, Reader, Writer, variants},
    commit::{Step, StepOutcome},
    id::{Actor, RegionId, RequestId},
    index::ChangeIndexes,
    integrity::ChangeIntegrity,
    members::Members,
    migrate::{format5, read_batch_level, write_batch_level},
    split::{Seal, SealRefusal},
};

/// An operation of the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    Write(Write),
    Ingest(Ingest),
    Trim(Trim),
    Collect(Collect),
    /// Drops the stored results of old requests.
    RemoveRequestResults(Vec<RequestId>),
    ChangeResults(Box<ChangeResults>),
    Merge(Merge),
    Stage(Stage),
    Advance(Advance),
    Fold(Fold),
    Expire(Expire),
    /// The same in the logs of release levels 1 and 2. Except under `lww`, its deletions look like those of clients.
    ExpireUnmarked(Expire),
    /// Changes how this region pulls from another.
    SetLink(RegionId, LinkSetting),
    /// Records memberships. Earlier decisions are in the same command, so that no shard records a
    /// decision without them.
    RecordMembers(Members),
    StartOver(StartOver),
    RemoveReviewed(RemoveReviewed),
    RemoveConflicts(RemoveConflicts),
    Settle(Settle),
    Close(Close),
    ChangeRoster(ChangeRoster),
    RecordPolicy(Box<RecordPolicy>),
    TakeStep(TakeStep),
    EraseDeleted(EraseDeleted),
    ReviewConflict(ReviewConflict),
    ChangeAnnex(Box<ChangeAnnex>),
    SettleMerged(SettleMerged),
    Seal(Box<Seal>),
    Compare(Compare),
    Regain(Regain),
    ChangeIntegrity(Box<ChangeIntegrity>),
    /// Tells a child which keys are its own, if a forced recovery has started it without its parent's data.
    BeginChild(crate::split::Position),
    Step(Box<Step>),
    EraseRecords(EraseRecords),
    ChangeIndexes(Box<ChangeIndexes>),
    /// Needs the release level [`ERASED_LOGS`](crate::level::ERASED_LOGS).
    EraseLogged(EraseLogged),
}

/// The outcome of any command, as returned by the log. [`HasOutcome`] has the type for each
/// command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Write(Result<WriteOutcome, Rejection>),
    Ingest(IngestOutcome),
    /// `None` if the frontier has moved since the comparison.
    Merge(Result<Option<MergeOutcome>, SourceRejected>),
    /// `None` if the comparison is outdated.
    Regain(Result<Option<MergeOutcome>, SourceRejected>),
    /// `None` while an earlier repair is folded in.
    Stage(Result<Option<MergeOutcome>, SourceRejected>),
    Advance(Result<AdvanceOutcome, SourceRejected>),
    Fold(FoldOutcome),
    Collect(usize),
    Expire(usize),
    /// Whether the roster was changed.
    ChangeRoster(bool),
    /// Whether the step was taken.
    TakeStep(bool),
    /// Whether the result was written.
    SettleMerged(bool),
    /// Whether the region may write the namespace.
    EraseRecords(bool),
    Seal(Result<(), SealRefusal>),
    Step(Box<StepOutcome>),
    /// The command had no effect, and can be repeated when the prepared parts have finished.
    Locked,
    /// The command had no effect, because the shard has split. Any command can have this outcome.
    Sealed,
    /// The outcome of all other commands.
    Done,
}

/// A command with an outcome of its own type.
pub trait HasOutcome: Into<Command> {
    type Outcome;

    /// Extracts the outcome of this command; `None` if it is that of another one.
    fn outcome(outcome: Outcome) -> Option<Self::Outcome>;
}

macro_rules! outcomes {
    ($($command:ident -> $outcome:ty),+ $(,)?) => {$(
        impl From<$command> for Command {
            fn from(command: $command) -> Self {
                Self::$command(command)
            }
        }

        impl HasOutcome for $command {
            type Outcome = $outcome;

            fn outcome(outcome: Outcome) -> Option<$outcome> {
                if let Outcome::$command(outcome) = outcome { Some(outcome) } else { None }
            }
        }
    )+};
}

outcomes! {
    Write -> Result<WriteOutcome, Rejection>,
    Ingest -> IngestOutcome,
    Merge -> Result<Option<MergeOutcome>, SourceRejected>,
    Regain -> Result<Option<MergeOutcome>, SourceRejected>,
    Stage -> Result<Option<MergeOutcome>, SourceRejected>,
    Advance -> Result<AdvanceOutcome, SourceRejected>,
    Fold -> FoldOutcome,
    ChangeRoster -> bool,
    TakeStep -> bool,
    SettleMerged -> bool,
    EraseRecords -> bool,
}

/// The content of a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The release level at which the commands are executed.
    pub level: u32,
    /// The branch of this region's history on which the commands write: a random id of the leader's
    /// process ([`crate::branch`]).
    pub branch: u32,
    pub commands: Vec<Command>,
}

/// The tag of [`Command::Write`].
const WRITE: u8 = 1;
/// The tag of [`Command::StartOver`].
const START_OVER: u8 = 11;
/// The tag of [`Command::Compare`].
const COMPARE: u8 = 42;
/// The tag of [`Command::Step`].
const STEP: u8 = 46;

variants!(Command {
    WRITE = Write(it),
    2 = Ingest(it),
    3 = Trim(it),
    4 = RemoveRequestResults(it),
    5 = Collect(it),
    6 = Merge(it),
    7 = Advance(it),
    8 = ExpireUnmarked(it),
    40 = Expire(it),
    9 = SetLink(peer, setting),
    10 = RecordMembers(it),
    START_OVER = StartOver(it),
    12 = RemoveReviewed(it),
    13 = RemoveConflicts(it),
    14 = Settle(it),
    15 = Stage(it),
    16 = Fold(it),
    17 = Close(it),
    18 = ChangeRoster(it),
    19 = RecordPolicy(it),
    20 = TakeStep(it),
    21 = EraseDeleted(it),
    22 = ReviewConflict(it),
    23 = SettleMerged(it),
    28 = ChangeAnnex(it),
    32 = ChangeResults(it),
    41 = Seal(it),
    COMPARE = Compare(it),
    43 = Regain(it),
    44 = ChangeIntegrity(it),
    45 = BeginChild(it),
    STEP = Step(it),
    50 = EraseRecords(it),
    51 = ChangeIndexes(it),
    52 = EraseLogged(it),
} else kind => DecodeError::Version { what: "command", version: kind });

impl Command {
    pub fn to_bytes(&self) -> Bytes {
        Writer::exact(|writer| self.encode(writer))
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding, or of an unknown kind.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new("command", bytes);
        let command = Self::decode(&mut reader)?;
        reader.finish()?;
        Ok(command)
    }
}

impl Step {
    /// The encoding of this step as a [`Command`].
    pub fn to_command_bytes(&self) -> Bytes {
        Writer::versioned(STEP, self)
    }
}

/// Encodes the payload of a log entry from encoded commands. `level` is the region's release level.
pub fn encode_batch(level: u32, branch: u32, commands: &[Bytes]) -> Bytes {
    Writer::exact(|writer| {
        write_batch_level(writer, level);
        writer.varint(u64::from(branch));
        writer.count(commands.len());
        for command in commands {
            writer.bytes(command);
        }
    })
}

/// Decodes the output of [`encode_batch`].
///
/// # Errors
/// If the bytes are not a valid encoding, or a command is unknown to this version. The replica must
/// then stop, because it would diverge from the others if it skipped a command.
pub fn decode_batch(bytes: Bytes) -> Result<Batch, DecodeError> {
    let mut reader = Reader::new("command batch", bytes);
    let level = read_batch_level(&mut reader)?;
    let branch = reader.u32()?;
    let commands = reader.list(2, |reader| Command::from_bytes(reader.bytes()?))?;
    reader.finish()?;
    Ok(Batch { level, branch, commands })
}

/// The release level of a batch. Does not decode its commands.
///
/// # Errors
/// If the batch has an unknown format.
pub fn level_of_batch(batch: &Bytes) -> Result<u32, DecodeError> {
    if format5::is_batch(batch) {
        return Ok(format5::LEVEL);
    }
    read_batch_level(&mut Reader::new("command batch", batch.clone()))
}

/// The incarnation that a region begins with this batch, if it has a [`StartOver`]. Does not decode
/// other commands; [`decode_batch`] reports errors.
pub fn new_incarnation(batch: &Bytes) -> Option<Actor> {
    match last_with_tag(batch, START_OVER)? {
        Command::StartOver(start) => Some(start.local),
        _ => None,
    }
}

/// Whether a batch has a [`Compare`]. Does not decode other commands.
pub fn has_compare(batch: &Bytes) -> bool {
    last_with_tag(batch, COMPARE).is_some()
}

fn last_with_tag(batch: &Bytes, tag: u8) -> Option<Command> {
    let mut reader = Reader::new("command batch", batch.clone());
    if !reader.skip_if(format5::BATCH_VERSION) {
        read_batch_level(&mut reader).ok()?;
        reader.u32().ok()?;
    }
    let mut last = None;
    for _ in 0..reader.count(2).ok()? {
        let command = reader.bytes().ok()?;
        if command.first() == Some(&tag) {
            last = Command::from_bytes(command).ok().or(last);
        }
    }
    last
}

#[cfg(test)]
mod tests;

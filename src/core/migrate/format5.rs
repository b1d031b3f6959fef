//! The encodings of store format 5 that later formats have replaced: changes, and the entries of the
//! Raft log.
//!
//! Neither is rewritten by an upgrade. The replicas of a shard have applied different parts of its
//! log when they stop, so the rest must have the effect that it had then
//! ([`crate::execute::migrate`]).
//!
//! Invariants:
//! * All writes of format 5 are on the branch [`BRANCH`], in every region.
//! * Nothing is encoded in these formats any more, and links do not accept them.

use bytes::Bytes;

use crate::{
    branch::Branch,
    change::{Change, decode_deltas},
    codec::{Codec, DecodeError, Reader},
    hlc::HybridTime,
    id::{Actor, NamespaceId},
    ledger::LedgerEntry,
    record::{Rule, decode_siblings},
    repair::{MissingCause, RecordDiff, SiblingDiff},
    request::RequestKey,
    vector::VersionVector,
};

/// The branch of all writes of format 5, which had no branches. No other branch begins at 0.
pub const BRANCH: Branch = Branch { id: 5, since: 0, follows: 0 };

/// The level at which its log entries are executed.
pub(crate) const LEVEL: u32 = crate::level::FIRST;
pub(crate) const BATCH_VERSION: u8 = 2;
const CHANGE_VERSION: u8 = 3;
/// With the amount by which the dependencies exceed the origin's frontier.
const CHANGE_AHEAD_VERSION: u8 = 4;
/// With a request, and a byte of flags.
const CHANGE_FLAGS_VERSION: u8 = 5;
const REQUESTED: u8 = 2;
const REQUESTED_AHEAD: u8 = 3;
const DIFF_VERSION: u8 = 1;

/// Whether the payload of a log entry has format 5.
pub fn is_batch(payload: &[u8]) -> bool {
    payload.first() == Some(&BATCH_VERSION)
}

/// Whether an encoded change has format 5.
pub fn is_change(bytes: &[u8]) -> bool {
    matches!(bytes.first(), Some(CHANGE_VERSION..=CHANGE_FLAGS_VERSION))
}

/// Decodes a change, and the frontier that its origin had. The dependencies exceed that frontier if
/// the change replaced a record of an unfinished repair.
///
/// # Errors
/// If the bytes are not a valid encoding.
pub fn decode_change(bytes: Bytes) -> Result<(Change, VersionVector), DecodeError> {
    let mut reader = Reader::new("change", bytes);
    let (is_ahead, is_requested) = match reader.u8()? {
        CHANGE_VERSION => (false, false),
        CHANGE_AHEAD_VERSION => (true, false),
        CHANGE_FLAGS_VERSION => match reader.u8()? {
            REQUESTED => (false, true),
            REQUESTED_AHEAD => (true, true),
            flags => return Err(reader.invalid(flags.into())),
        },
        version => return Err(DecodeError::Version { what: "change", version }),
    };
    let (actor, first_seq) = (Actor::decode(&mut reader)?, reader.varint()?);
    let depends_on = VersionVector::decode(&mut reader)?;
    let excess = if is_ahead { VersionVector::decode(&mut reader)? } else { VersionVector::new() };
    let request = if is_requested { Some(RequestKey::decode(&mut reader)?) } else { None };
    let deltas = decode_deltas(&mut reader, actor, BRANCH, first_seq, request)?;
    reader.finish()?;
    let seen = depends_on.iter().map(|(actor, seq)| (actor, seq.saturating_sub(excess.get(actor))));
    let seen = seen.filter(|(_, seq)| *seq > 0).collect();
    Ok((
        Change {
            actor,
            branch: BRANCH,
            first_seq,
            depends_on,
            request,
            commit: Vec::new(),
            stamp: None,
            deltas,
        },
        seen,
    ))
}

/// A command of format 5.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command(pub(crate) Kind);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A command whose encoding has not changed.
    Unchanged(crate::Command),
    /// With the frontier of each change's origin.
    Ingest(crate::command::Ingest, Vec<VersionVector>),
    Merge(Merge),
    Advance(Advance),
}

/// Merges the records of a repair into the present ones. They are visible at once, although the
/// frontier does not cover them yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Merge {
    pub(crate) header: Header,
    pub(crate) cause: MissingCause,
    pub(crate) source_frontier: VersionVector,
    /// An upper bound of the writes that the source had from its own unfinished repairs.
    pub(crate) source_ahead: VersionVector,
    pub(crate) diffs: Vec<RecordDiff>,
    pub(crate) ledger: Vec<LedgerEntry>,
}

/// The first fields of the commands that carry data of another region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) namespace: NamespaceId,
    pub(crate) rule: Rule,
    pub(crate) local: Actor,
    pub(crate) source: Actor,
    pub(crate) time: HybridTime,
}

crate::codec::fields!(Header { namespace, rule, local, source, time });

/// Completes a repair by advancing the frontier.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Advance {
    pub(crate) namespace: NamespaceId,
    pub(crate) local: Actor,
    pub(crate) source: Actor,
    /// The frontier of this region when the trees were compared.
    pub(crate) since: VersionVector,
    pub(crate) source_frontier: VersionVector,
    pub(crate) source_ahead: VersionVector,
}

crate::codec::fields!(Advance { namespace, local, source, since, source_frontier, source_ahead });

/// Decodes the payload of a log entry.
///
/// # Errors
/// If the bytes are not a valid encoding.
pub fn decode_batch(payload: Bytes) -> Result<Vec<Command>, DecodeError> {
    let commands: Vec<Bytes> =
        Reader::read_all("command batch", BATCH_VERSION, payload, Vec::decode)?;
    commands.into_iter().map(decode_command).collect()
}

fn decode_command(bytes: Bytes) -> Result<Command, DecodeError> {
    let mut reader = Reader::new("command", bytes.clone());
    let kind = match reader.u8()? {
        2 => decode_ingest(&mut reader)?,
        6 => Kind::Merge(decode_merge(&mut reader)?),
        7 => Kind::Advance(Advance::decode(&mut reader)?),
        1..=14 => return Ok(Command(Kind::Unchanged(crate::Command::from_bytes(bytes)?))),
        version => return Err(DecodeError::Version { what: "command", version }),
    };
    reader.finish()?;
    Ok(Command(kind))
}

fn decode_ingest(reader: &mut Reader) -> Result<Kind, DecodeError> {
    let Header { namespace, rule, local, source, time } = Header::decode(reader)?;
    let changes = Vec::<Bytes>::decode(reader)?.into_iter().map(decode_change);
    let (changes, seen) = changes.collect::<Result<(Vec<_>, Vec<_>), _>>()?;
    Ok(Kind::Ingest(crate::command::Ingest { namespace, rule, local, source, time, changes }, seen))
}

fn decode_merge(reader: &mut Reader) -> Result<Merge, DecodeError> {
    let (header, is_damaged): (Header, bool) = Codec::decode(reader)?;
    let cause = if is_damaged { MissingCause::Damaged } else { MissingCause::Superseded };
    let (source_frontier, source_ahead) = Codec::decode(reader)?;
    let diffs = Vec::<Bytes>::decode(reader)?.into_iter().map(decode_diff);
    let diffs = diffs.collect::<Result<_, _>>()?;
    Ok(Merge { header, cause, source_frontier, source_ahead, diffs, ledger: Vec::decode(reader)? })
}

fn decode_diff(bytes: Bytes) -> Result<RecordDiff, DecodeError> {
    Reader::read_all("repair offer", DIFF_VERSION, bytes, |reader| {
        let (key, context): (Bytes, VersionVector) = Codec::decode(reader)?;
        let siblings = decode_siblings(reader, &context, 4, SiblingDiff::dot)?.into_vec();
        // Only staging needs `is_dead`, and these diffs are never staged.
        Ok(RecordDiff { key, context, siblings, is_dead: false })
    })
}

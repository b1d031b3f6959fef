//! Trails: what lets a request take effect once if its executions meet by a repair.
//!
//! A repair copies records, which do not tell the requests that they include. So it also copies the stored
//! results of the writes that its receiver lacks. They arrive before the records are visible, and the repair
//! may fail, so an execution counts only when the frontier covers it.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{Answer, RequestResult};
use crate::{
    codec::{Added, AddedFlag, Codec, DecodeError, Reader, Writer, fields, variants},
    hlc::HybridTime,
    id::{Actor, Dot, NamespaceId, RequestId},
    members::Members,
    record::Rule,
    vector::VersionVector,
};

/// From release level 3 on, part of each result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trail {
    pub namespace: NamespaceId,
    /// Whether this region reverses its additions in place of a region that has ended before it could.
    pub stands_in: bool,
    /// Whether the request adds to a counter. Then its result is kept until every holder has the write.
    pub is_addition: bool,
    /// The first write of each execution, except that of the answer.
    pub duplicates: Vec<Dot>,
    /// What this region has added, and not reversed.
    pub additions: Vec<OwnAddition>,
    pub spread: Added<Spread>,
}

/// Where a commit over several shards has written. If its region is lost, an unconfirmed one may be incomplete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spread {
    /// See [`crate::Change::commit`].
    pub hashes: Vec<u64>,
    /// Whether the shards with these hashes have the request's result in this region.
    pub is_confirmed: bool,
}

impl Spread {
    pub(crate) fn of(hashes: &[u64]) -> Added<Self> {
        Added((!hashes.is_empty()).then(|| Self { hashes: hashes.to_vec(), is_confirmed: false }))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnAddition {
    /// The [position](crate::merkle::position_of) of the share's key. Results have no keys.
    pub share: u64,
    pub seq: u64,
    /// 0 if it is reversed, and the share's list of reversals is yet to be shortened.
    pub amount: i64,
}

impl Trail {
    pub(crate) const fn new(namespace: NamespaceId, is_addition: bool) -> Self {
        Self {
            namespace,
            stands_in: false,
            is_addition,
            duplicates: Vec::new(),
            additions: Vec::new(),
            spread: Added(None),
        }
    }
}

impl RequestResult {
    /// `None` unless this is the result of one part of its request.
    pub fn spread(&self) -> Option<&Spread> {
        self.trail.as_ref()?.spread.0.as_ref()
    }

    /// The first write of each known execution, beginning with that of the answer. None without a trail.
    pub fn executions(&self) -> impl Iterator<Item = Dot> {
        let first = if let Answer::Written { first, .. } = self.answer { first } else { None };
        self.trail.iter().flat_map(move |it| first.into_iter().chain(it.duplicates.iter().copied()))
    }

    /// Whether a repair sends it to a receiver that advances from `known` to `frontier`.
    pub fn is_lacking(
        &self,
        namespace: NamespaceId,
        known: &VersionVector,
        frontier: &VersionVector,
    ) -> bool {
        self.trail.as_ref().is_some_and(|it| it.namespace == namespace)
            && self.executions().any(|dot| frontier.covers(dot) && !known.covers(dot))
    }

    /// The applied execution that counts instead of this region's, if its additions are yet to be reversed.
    pub fn winner(&self, frontier: &VersionVector) -> Option<Dot> {
        self.trail.as_ref().filter(|it| !it.additions.is_empty())?;
        let own = self.executions().next()?;
        self.executions().find(|&dot| dot.actor < own.actor && frontier.covers(dot))
    }

    /// The applied executions of `ended` incarnations that were to reverse their additions, and may not have.
    pub fn orphans(&self, frontier: &VersionVector, ended: &BTreeSet<Actor>) -> Vec<Dot> {
        let stands_in = self.trail.as_ref().is_some_and(|trail| trail.stands_in);
        let Some(own) = self.executions().next().filter(|_| stands_in) else { return Vec::new() };
        let has_ended = |dot: Dot| ended.iter().any(|last| last.is_or_follows(dot.actor));
        let is_orphan =
            |&dot: &Dot| own.actor < dot.actor && frontier.covers(dot) && has_ended(dot);
        self.executions().filter(is_orphan).collect()
    }

    /// Whether a repair has brought it, but not yet its write. Then it answers no request, and the result of
    /// another execution replaces it.
    pub fn is_early(&self, frontier: &VersionVector) -> bool {
        self.trail.is_some()
            && matches!(self.answer, Answer::Written { first: Some(first), .. } if !frontier.covers(first))
    }

    /// The same result, with the executions that an earlier one knows.
    pub(crate) fn replacing(mut self, earlier: Option<&Self>) -> Self {
        earlier.into_iter().flat_map(Self::executions).for_each(|first| self.note_execution(first));
        self
    }

    pub(crate) fn note_execution(&mut self, first: Dot) {
        let is_new = self.executions().all(|dot| dot != first);
        if let Some(trail) = self.trail.as_mut().filter(|_| is_new) {
            trail.duplicates.push(first);
        }
    }
}

/// The command that changes results with trails. It is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeResults {
    pub namespace: NamespaceId,
    pub rule: Rule,
    /// The region that executes the command. It has no effect in another incarnation.
    pub local: Actor,
    pub time: HybridTime,
    pub change: ResultsChange,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResultsChange {
    /// Merges the results that a repair has received.
    Keep(Vec<(RequestId, RequestResult)>),
    Reverse(Reverse),
}

/// Reverses this region's additions of the requests that have a [winner](RequestResult::winner), or an
/// [orphan](RequestResult::orphans) that still counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reverse {
    pub requests: Vec<RequestId>,
    /// The keys of their shares, except deleted ones.
    pub shares: Vec<Bytes>,
    /// Every write that can still arrive from `members` has seen this region's writes up to this one.
    pub stable: u64,
    pub members: Members,
}

impl Codec for Trail {
    const BYTES_MIN: usize = 4;

    fn encode(&self, writer: &mut Writer) {
        self.namespace.encode(writer);
        AddedFlag(self.stands_in).encode(writer);
        self.is_addition.encode(writer);
        self.duplicates.encode(writer);
        self.additions.encode(writer);
        self.spread.encode(writer);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            namespace: Codec::decode(reader)?,
            stands_in: AddedFlag::decode(reader)?.0,
            is_addition: Codec::decode(reader)?,
            duplicates: Codec::decode(reader)?,
            additions: Codec::decode(reader)?,
            spread: Codec::decode(reader)?,
        })
    }
}

fields!(Spread { hashes, is_confirmed });
fields!(OwnAddition { share, seq, amount });
fields!(ChangeResults { namespace, rule, local, time, change });
variants!(ResultsChange { 0 = Keep(it), 1 = Reverse(it) });
fields!(Reverse { requests, shares, stable, members });

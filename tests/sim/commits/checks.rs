//! Compares what the regions have applied with the promises of commits.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tombolo_core::{
    RequestId, ShardId,
    command::{RequestResult, Write},
    key_hash::hash_of_key,
};

use super::world::{NAMESPACE, World};
use crate::{invariant::Invariant, oracle::Finding};

/// Something that takes effect at one moment in a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Node {
    /// With the number of its attempt.
    Commit(u64),
    /// A change of the other region, with its first sequence number.
    Ingest(ShardId, u64),
    Read(u64),
}

/// A write of one key.
pub(super) struct Entry {
    pub(super) request: u64,
    pub(super) node: Node,
    /// The key's values afterwards.
    pub(super) values: Values,
}

/// Each names its request, and a duplicate is no further value.
pub(super) type Values = BTreeSet<Bytes>;

pub(super) struct Request {
    pub(super) write: Write,
    /// For each checked key, what its read has returned.
    pub(super) seen: BTreeMap<Bytes, Values>,
}

/// The history of one region. Requests and attempts are numbers.
#[derive(Default)]
pub(super) struct Observed {
    /// In the order in which they were applied.
    pub(super) entries: BTreeMap<Bytes, Vec<Entry>>,
    /// Each with the number of entries that it has seen.
    pub(super) reads: Vec<(Node, Bytes, usize)>,
    /// When reads and changes began and ended.
    pub(super) spans: BTreeMap<Node, (u64, u64)>,
    /// The keys of each part, by attempt and hash.
    pub(super) prepared: BTreeMap<(u64, u64), Vec<Bytes>>,
    /// For each attempt that committed, its request and the keys that no earlier one had covered.
    pub(super) committed: BTreeMap<u64, (u64, BTreeSet<Bytes>)>,
    /// When a request first arrived, and was first acknowledged.
    pub(super) began: BTreeMap<u64, u64>,
    pub(super) ended: BTreeMap<u64, u64>,
    /// The requests that were told that their checks had failed, and those that one shard has executed whole.
    pub(super) failed: BTreeSet<u64>,
    pub(super) undivided: BTreeSet<u64>,
}

fn require(
    holds: bool,
    invariant: Invariant,
    observation: impl FnOnce() -> String,
) -> Result<(), Finding> {
    if holds { Ok(()) } else { Err((invariant, observation())) }
}

impl Observed {
    pub(super) fn of(&self, key: &Bytes) -> &[Entry] {
        self.entries.get(key).map_or(&[], Vec::as_slice)
    }

    pub(super) fn has(&self, key: &Bytes, request: u64) -> bool {
        self.of(key).iter().any(|it| it.request == request)
    }

    /// The order of a node that follows `first` entries of a key, and precedes all but `last`.
    fn edges_around(
        &self,
        node: Node,
        key: &Bytes,
        (first, last): (usize, usize),
    ) -> impl Iterator<Item = (Node, Node)> + use<> {
        let entries = self.of(key);
        entries[..first]
            .last()
            .map(|it| (it.node, node))
            .into_iter()
            .chain(entries.get(last).map(|it| (node, it.node)))
    }

    /// Checks that commits are atomic, and strictly serializable with reads and applied changes.
    fn check(&self, requests: &BTreeMap<u64, Request>) -> Result<(), Finding> {
        let (mut spans, mut edges, mut answered) =
            (self.spans.clone(), BTreeSet::new(), BTreeSet::new());
        for (&attempt, (number, covered)) in &self.committed {
            let (Request { write, seen }, node) = (&requests[number], Node::Commit(attempt));
            let written = Vec::from_iter(write.written_keys().filter(|key| covered.contains(*key)));
            let is_whole = written.iter().all(|key| self.of(key).iter().any(|it| it.node == node));
            require(is_whole, Invariant::CommitWhole, || {
                format!("attempt {attempt} lacks a part")
            })?;
            // A success in the other region takes precedence over a failure.
            let is_received = self
                .entries
                .values()
                .flatten()
                .any(|it| it.request == *number && matches!(it.node, Node::Ingest(..)));
            let may_write = written.is_empty() || is_received || !self.failed.contains(number);
            require(may_write, Invariant::CommitWhole, || {
                format!("request {number} has failed, and is written")
            })?;
            if !answered.insert(number) && written.is_empty()
                || written.is_empty() && !write.operations.is_empty()
            {
                continue;
            }
            spans.insert(
                node,
                (self.began[number], self.ended.get(number).copied().unwrap_or(u64::MAX)),
            );
            for (key, seen) in seen.iter().filter(|(key, _)| covered.contains(*key)) {
                let entries = self.of(key);
                let fits = |&count: &usize| {
                    entries[..count].last().map_or(seen.is_empty(), |it| it.values == *seen)
                };
                let range = (0..=entries.len()).find(fits).zip((0..=entries.len()).rfind(fits));
                let range = range.ok_or_else(|| {
                    (Invariant::Serializable, format!("a check of attempt {attempt} never held"))
                })?;
                edges.extend(self.edges_around(node, key, range));
            }
        }
        for &(node, ref key, count) in &self.reads {
            edges.extend(self.edges_around(node, key, (count, count)));
        }
        for entries in self.entries.values() {
            let aborted = entries.iter().find(|it| !spans.contains_key(&it.node)).map(|it| it.node);
            require(aborted.is_none(), Invariant::CommitWhole, || {
                format!("{aborted:?} was aborted, and has written")
            })?;
            edges.extend(entries.windows(2).map(|it| (it[0].node, it[1].node)));
        }
        // A node is next if none that is left precedes it, by an edge or in real time.
        while let Some(end) = spans.values().map(|it| it.1).min() {
            edges.retain(|(first, second)| first != second && spans.contains_key(first));
            let (later, left) = (BTreeSet::from_iter(edges.iter().map(|it| it.1)), spans.len());
            spans.retain(|node, span| end < span.0 || later.contains(node));
            require(spans.len() < left, Invariant::Serializable, || {
                format!("no order fits {:?}", spans.keys())
            })?;
        }
        Ok(())
    }
}

impl World {
    /// Whether a shard of the region lacks its part of a request.
    pub(super) fn lacks_parts(
        &self,
        region: usize,
        request: RequestId,
        result: &RequestResult,
    ) -> bool {
        let mut hashes = result.spread().into_iter().flat_map(|it| &it.hashes);
        hashes.any(|&hash| self.regions[region].shard_with(hash).success_of(request).is_none())
    }

    /// Takes the entries of region 0 that a backup has.
    pub(super) fn check_backup(&mut self, copy: &BTreeSet<(Bytes, Node)>) {
        self.count("valid backups");
        for (attempt, (request, covered)) in self.regions[0].observed.committed.clone() {
            let written =
                self.requests[&request].write.written_keys().filter(|key| covered.contains(*key));
            let found = BTreeSet::from_iter(
                written.map(|key| copy.contains(&(key.clone(), Node::Commit(attempt)))),
            );
            self.require(found.len() < 2, Invariant::CommitWhole, || {
                format!("a backup has a part of attempt {attempt}")
            });
        }
    }

    pub(super) fn check_end(&mut self) {
        self.require(self.is_quiet(), Invariant::CommitsEnd, || {
            "clients, locks or links wait for ever".to_owned()
        });
        let mut regions = (0..2).filter(|&it| !self.is_lost(it));
        let checked = regions.try_for_each(|it| self.regions[it].observed.check(&self.requests));
        match checked.and_then(|()| self.compare_regions()) {
            Ok(torn) => (0..torn).for_each(|_| self.count("commits that a loss has torn")),
            Err(finding) => _ = self.violation.get_or_insert(finding),
        }
    }

    /// Returns the number of torn commits.
    fn compare_regions(&self) -> Result<usize, Finding> {
        let [first, second] = &self.regions;
        for key in self.keys.iter().filter(|_| !self.has_loss) {
            let [one, other] = [first, second].map(|it| {
                it.shard_with(hash_of_key(key)).state.visible_records(NAMESPACE).remove(key)
            });
            // A repair leaves the context of a record whose values are equal.
            let [one, other] = [one, other].map(|it| it.map(|record| record.siblings().to_vec()));
            require(one == other, Invariant::Convergence, || {
                format!("{key:?} has {one:?} and {other:?}")
            })?;
        }
        let results = second.shards.values().flat_map(|it| &it.state.requests);
        let unconfirmed = results.filter(|(id, it)| {
            it.spread().is_some_and(|it| !it.is_confirmed) && self.lacks_parts(1, **id, it)
        });
        let (listed, mut torn) = (BTreeSet::from_iter(unconfirmed.map(|(id, _)| id.number)), 0);
        for (&number, Request { write, .. }) in &self.requests {
            let found = BTreeSet::from_iter(
                write.written_keys().map(|key| second.observed.has(key, number)),
            );
            // A commit in one shard names no hashes. Unless its keys have one tag, a split can tear it unlisted.
            let is_known = listed.contains(&number) || first.observed.undivided.contains(&number);
            require(found.len() < 2 || (self.has_loss && is_known), Invariant::TornListed, || {
                format!("request {number} is torn")
            })?;
            torn += usize::from(found.len() == 2);
        }
        Ok(torn)
    }
}

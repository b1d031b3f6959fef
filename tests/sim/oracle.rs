//! A complete record of all writes, and the checks of the regions against it.
//!
//! It records the writes of every region, but not their replication. The checks use only
//! `tombolo_core::invariant`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tombolo_core::{
    Actor, Change, Dot, HybridTime, Record, RequestId, Rule, VersionVector, command::WriteResult,
    record::Sibling,
};

use crate::{
    invariant::{self, Event, Invariant},
    region::{Data, NAMESPACE},
};

/// A violated invariant, and the observation.
pub type Finding = (Invariant, String);

/// A merge function that is neither commutative, associative nor idempotent: a hash of the values in
/// their order. It deletes some keys.
pub fn merge_function<'a>(values: impl IntoIterator<Item = &'a Bytes>) -> Option<Bytes> {
    let bytes = values.into_iter().flat_map(|value| value.iter().chain(b","));
    let hash = bytes.fold(7_u64, |hash, &byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
    (hash % 5 != 0).then(|| format!("merged {hash}").into())
}

#[derive(Debug)]
pub struct Oracle {
    rule: Rule,
    changes: Vec<Change>,
    /// By change: the events that its origin had applied before.
    seen: Vec<VersionVector>,
    /// The indexes of changes that delete expired values.
    expiries: BTreeSet<usize>,
    last: BTreeMap<Actor, u64>,
    /// The writes of each key: the dot, the index of the change, and the index in it.
    by_key: BTreeMap<Bytes, Vec<(Dot, usize, usize)>>,
    by_dot: BTreeMap<Dot, (usize, usize)>,
    /// Writes that no participating region has, because their region lost its data or was fenced.
    lost: BTreeSet<Dot>,
}

impl Oracle {
    pub fn new(rule: Rule) -> Self {
        Self {
            rule,
            changes: Vec::new(),
            seen: Vec::new(),
            expiries: BTreeSet::new(),
            last: BTreeMap::new(),
            by_key: BTreeMap::new(),
            by_dot: BTreeMap::new(),
            lost: BTreeSet::new(),
        }
    }

    /// The number of writes.
    pub fn len(&self) -> usize {
        self.by_dot.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_dot.is_empty()
    }

    /// Records a write of a region that had `applied` these events. `contexts` are those of the
    /// written records.
    ///
    /// # Errors
    /// If a dot was used before, or the write does not win against what it has seen.
    pub fn write(
        &mut self,
        change: Change,
        applied: &VersionVector,
        contexts: &[VersionVector],
        has_context: bool,
    ) -> Result<(), Finding> {
        let number = self.changes.len();
        for (index, delta) in change.deltas.iter().enumerate() {
            let dot = delta.sibling.dot;
            if self.by_dot.insert(dot, (number, index)).is_some() {
                return Err((Invariant::NoDotReuse, format!("{dot} identifies two writes")));
            }
            self.by_key.entry(delta.key.clone()).or_default().push((dot, number, index));
        }
        let last = change.last();
        self.last.insert(last.actor, last.seq);
        self.seen.push(change.depends_on.clone());
        self.changes.push(change);
        if !has_context {
            let change = &self.changes[number];
            for (index, (delta, context)) in change.deltas.iter().zip(contexts).enumerate() {
                if change.deltas[index + 1..].iter().any(|it| it.key == delta.key) {
                    continue;
                }
                let own = |dot: Dot| dot.actor == last.actor && dot.seq >= change.first_seq;
                let seen = |dot: Dot| applied.covers(dot) || context.covers(dot) || own(dot);
                let kept = self.survivors(&delta.key, seen);
                let dot = delta.sibling.dot;
                if kept.iter().any(|held| *held != dot) {
                    return Err((
                        Invariant::WriteWins,
                        format!("{dot} does not replace {} that it has seen", list(&kept)),
                    ));
                }
            }
        }
        Ok(())
    }

    /// Records that a region which had `applied` these events deleted expired values.
    ///
    /// # Errors
    /// If a dot was used before.
    pub fn expire(&mut self, change: Change, applied: &VersionVector) -> Result<(), Finding> {
        self.expiries.insert(self.changes.len());
        self.write(change, applied, &[], true)
    }

    /// Records that a region which had `applied` these events wrote a result of [`merge_function`].
    ///
    /// # Errors
    /// If a dot was used before, or the result is not that for the values which it evicts.
    pub fn merge(&mut self, change: Change, applied: &VersionVector) -> Result<(), Finding> {
        for delta in &change.deltas {
            let written =
                |dot| self.by_dot.get(dot).map(|&(at, index)| &self.changes[at].deltas[index]);
            let inputs = delta.evicted.dots.iter().map(|dot| Some(&written(dot)?.sibling));
            // A region that was rewound has written values that are not recorded here.
            let Some(mut inputs) = inputs.collect::<Option<Vec<_>>>() else { continue };
            inputs.sort_by_key(|it| it.order());
            let values = inputs.iter().filter_map(|it| it.content.live_at(HybridTime::ZERO));
            if merge_function(values).as_ref() != delta.sibling.content.live_at(HybridTime::ZERO) {
                let (dot, inputs) = (delta.sibling.dot, list(&delta.evicted.dots));
                return Err((
                    Invariant::NoLostWrite,
                    format!("{dot} is not the result for {inputs}"),
                ));
            }
        }
        self.write(change, applied, &[], true)
    }

    /// Whether any region has executed a request.
    pub fn was_executed(&self, request: RequestId) -> bool {
        self.changes.iter().any(|change| change.request.is_some_and(|it| it.id == request))
    }

    /// Checks that a repeated request returned a write of that request.
    ///
    /// # Errors
    /// If it returned another one.
    pub fn check_repeat(&self, request: RequestId, results: &[WriteResult]) -> Result<(), Finding> {
        for result in results {
            let is_written = self.by_dot.get(&result.dot).is_some_and(|&(change, index)| {
                let change = &self.changes[change];
                change.request.is_some_and(|it| it.id == request)
                    && change.deltas[index].sibling.time == result.time
            });
            // A write that does not exceed an extreme returns the dot of that.
            if !is_written && !matches!(self.rule, Rule::Max | Rule::Min) {
                let text = format!("{request:?} returned {} of another request", result.dot);
                return Err((Invariant::RequestOnce, text));
            }
        }
        Ok(())
    }

    /// Records that the writes which only `before` covers, and none of `after`, are lost.
    pub fn lose(&mut self, before: &VersionVector, after: &[VersionVector]) {
        self.lost.extend(self.unique(before, after));
    }

    /// Records that exactly the writes of a backup survive, even if they were lost before.
    pub fn keep_only(&mut self, backup: &VersionVector) {
        self.lost = self.by_dot.keys().filter(|dot| !backup.covers(**dot)).copied().collect();
    }

    /// Whether a region with this frontier has applied a write, which is not lost.
    pub fn has(&self, frontier: &VersionVector, dot: Dot) -> bool {
        frontier.covers(dot) && !self.lost.contains(&dot)
    }

    /// The writes that `before` covers and none of `after`.
    pub fn unique(&self, before: &VersionVector, after: &[VersionVector]) -> Vec<Dot> {
        let dots = self.by_dot.keys().filter(|dot| before.covers(**dot));
        let dots = dots.filter(|dot| !self.lost.contains(dot));
        dots.filter(|dot| !after.iter().any(|vector| vector.covers(**dot))).copied().collect()
    }

    /// The values of a key that a region must hold which has applied the writes for which `has` is
    /// true.
    fn survivors(&self, key: &Bytes, has: impl Fn(Dot) -> bool) -> Vec<Dot> {
        invariant::survivors(self.events(key, has), self.rule)
    }

    fn events(&self, key: &Bytes, has: impl Fn(Dot) -> bool) -> impl Iterator<Item = Event<'_>> {
        let all = self.by_key.get(key).into_iter().flatten();
        let applied = all.filter(move |(dot, ..)| has(*dot) && !self.lost.contains(dot));
        applied.map(|&(_, change, index)| Event {
            delta: &self.changes[change].deltas[index],
            seen: &self.seen[change],
            is_expiry: self.expiries.contains(&change),
        })
    }

    /// Checks the data of a region, whose frontier was `before` at the last check.
    ///
    /// # Errors
    /// The first violation.
    pub fn check(&self, data: &Data, before: &VersionVector) -> Result<(), Finding> {
        let frontier = data.frontier();
        self.check_frontier(data, &frontier, before)?;
        let records = data.memory.visible_records(NAMESPACE);
        for key in self.keys_of(data) {
            self.check_key(key, records.get(key), &frontier)?;
        }
        let mut held = records.keys().chain(data.memory.ledger.values().map(|it| &it.key));
        if let Some(key) = held.find(|key| !data.owns_record(self.rule, key)) {
            return Err((Invariant::OwnKeys, format!("shard {} has {key:?}", data.shard())));
        }
        if data.tree != data.memory.tree(NAMESPACE) {
            return Err((Invariant::MerkleExact, "the tree does not match the records".to_owned()));
        }
        Ok(())
    }

    /// The written keys that belong to a region's shard.
    fn keys_of(&self, data: &Data) -> impl Iterator<Item = &Bytes> {
        self.by_key.keys().filter(|key| data.owns_record(self.rule, key))
    }

    fn check_frontier(
        &self,
        data: &Data,
        frontier: &VersionVector,
        before: &VersionVector,
    ) -> Result<(), Finding> {
        let unsound = |text: String| Err((Invariant::FrontierSound, text));
        if !frontier.covers_all(before) {
            return unsound(format!("the frontier regressed from {before} to {frontier}"));
        }
        for (actor, seq) in frontier.iter() {
            if self.last.get(&actor).is_none_or(|&last| last < seq) {
                return unsound(format!("{frontier} covers {actor}:{seq}, which does not exist"));
            }
        }
        for change in &self.changes {
            if !invariant::is_closed_over(frontier, change) {
                let (last, depends_on) = (change.last(), &change.depends_on);
                return unsound(format!(
                    "{frontier} is not closed: the change up to {last} depends on {depends_on}"
                ));
            }
        }
        let log = data.memory.changes.values();
        if !invariant::is_complete(log, &data.trimmed(), frontier) {
            let trimmed = data.trimmed();
            return Err((
                Invariant::LogComplete,
                format!("the log has a gap between {trimmed} and {frontier}"),
            ));
        }
        Ok(())
    }

    fn check_key(
        &self,
        key: &Bytes,
        record: Option<&Record>,
        frontier: &VersionVector,
    ) -> Result<(), Finding> {
        let context = record.map(|record| record.context().clone()).unwrap_or_default();
        if !frontier.covers_all(&context) {
            let text = format!("the context {context} of {key:?} exceeds the frontier {frontier}");
            return Err((Invariant::FrontierSound, text));
        }
        let has = |dot: Dot| frontier.covers(dot);
        let (expected, held) = (self.survivors(key, has), invariant::live_dots(record));
        for sibling in record.into_iter().flat_map(Record::siblings) {
            self.check_content(key, sibling)?;
        }
        // A node of a document shows one value, and the deltas of a request differ between regions.
        if self.rule != Rule::Json {
            self.check_duplicates(key, record)?;
        }
        if expected == held {
            return Ok(());
        }
        let text = format!("{key:?} at {frontier}: {}, expected {}", list(&held), list(&expected));
        let is_resurrected = held.iter().any(|dot| !expected.contains(dot));
        let invariant =
            if is_resurrected { Invariant::NoResurrection } else { Invariant::NoLostWrite };
        Err((invariant, text))
    }

    /// Checks that readers see only one of several duplicates.
    fn check_duplicates(&self, key: &Bytes, record: Option<&Record>) -> Result<(), Finding> {
        let visible = record.into_iter().flat_map(|record| record.live_at(HybridTime::ZERO));
        let mut requests = BTreeSet::new();
        for (held, _) in visible {
            let request = self
                .by_dot
                .get(&held.dot)
                .and_then(|&(change, index)| Some((self.changes[change].request?.id, index)));
            if request.is_some_and(|request| !requests.insert(request)) {
                let text = format!("{key:?} shows {} and a duplicate", held.dot);
                return Err((Invariant::RequestOnce, text));
            }
        }
        Ok(())
    }

    fn check_content(&self, key: &Bytes, held: &Sibling) -> Result<(), Finding> {
        let dot = held.dot;
        let written =
            self.by_dot.get(&dot).map(|&(change, index)| &self.changes[change].deltas[index]);
        if written.is_some_and(|delta| delta.key == *key && delta.sibling == *held) {
            return Ok(());
        }
        Err((Invariant::NoDotReuse, format!("{dot} of {key:?} differs from the write")))
    }

    /// Checks that a region which has applied `local` may collect a tombstone with this context.
    ///
    /// # Errors
    /// If a region has not applied it, or a write that has not seen it can still arrive.
    pub fn check_collected(
        &self,
        key: &Bytes,
        context: &VersionVector,
        local: &VersionVector,
        others: &[(u16, VersionVector)],
    ) -> Result<(), Finding> {
        for (region, frontier) in others {
            if !frontier.covers_all(context) {
                return Err((
                    Invariant::StableSound,
                    format!("{key:?} at {context} was collected; region {region} has {frontier}"),
                ));
            }
        }
        let unseen = |event: &Event<'_>| !event.seen.covers_all(context);
        let mut missing = self.events(key, |dot| !local.covers(dot)).filter(unseen);
        if let Some(event) = missing.next() {
            let dot = event.delta.sibling.dot;
            return Err((
                Invariant::StableSound,
                format!("{key:?} at {context} was collected before {dot}, which has not seen it"),
            ));
        }
        Ok(())
    }

    /// Checks that a region's ledger has every value that was dropped without being replaced.
    ///
    /// # Errors
    /// If one is missing.
    pub fn check_ledger(&self, data: &Data) -> Result<(), Finding> {
        let recorded: BTreeSet<Dot> =
            data.memory.ledger.values().map(|entry| entry.loser.dot).collect();
        for entry in data.memory.ledger.values() {
            let (dot, winner) = (entry.loser.dot, self.by_dot.get(&entry.winner));
            let winner = winner.map(|&(change, index)| &self.changes[change].deltas[index].sibling);
            // With several edits of one document, a tag can name another step in each region.
            let winner = winner.filter(|it| {
                self.rule != Rule::Json || it.content.data() == entry.loser.content.data()
            });
            if winner.is_some_and(|winner| winner.is_duplicate_of(&entry.loser)) {
                let text = format!("{dot} lost to its duplicate {}", entry.winner);
                return Err((Invariant::RequestOnce, text));
            }
        }
        let frontier = data.frontier();
        for key in self.keys_of(data) {
            let has = |dot: Dot| frontier.covers(dot);
            let kept = self.survivors(key, has);
            let replaced: BTreeSet<Dot> =
                self.events(key, has).flat_map(|it| it.delta.supersedes.clone()).collect();
            for event in self.events(key, has) {
                let sibling = &event.delta.sibling;
                let is_value = sibling.content.is_present();
                let dot = sibling.dot;
                let is_accounted_for = |dot: &Dot| {
                    kept.contains(dot) || replaced.contains(dot) || recorded.contains(dot)
                };
                // A value is not lost if a duplicate is accounted for.
                let siblings = self.events(key, has).map(|event| &event.delta.sibling);
                let mut duplicates = siblings.filter(|other| other.is_duplicate_of(sibling));
                if is_value
                    && !is_accounted_for(&dot)
                    && !duplicates.any(|other| is_accounted_for(&other.dot))
                {
                    return Err((
                        Invariant::LedgerComplete,
                        format!("{dot} of {key:?} was dropped, but is not in the ledger"),
                    ));
                }
            }
        }
        Ok(())
    }
}

fn list(dots: &[Dot]) -> String {
    let dots: Vec<String> = dots.iter().map(ToString::to_string).collect();
    format!("[{}]", dots.join(" "))
}

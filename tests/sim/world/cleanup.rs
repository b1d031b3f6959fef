//! Trimming of change logs, and collection of tombstones and expired values, as in `tombolo-upkeep`.

use bytes::Bytes;
use tombolo_core::{
    Actor, Command, Content, Dot, HybridTime, RegionId, Rule, VersionVector,
    command::{Close, Collect, Expire, Operation, Trim, Write},
    execute::ShardState,
    record::Sibling,
    stability,
};

use crate::{
    mutant::Mutant,
    region::{NAMESPACE, Region, Waiter},
};

use super::World;

impl World {
    /// The other regions that a region has recorded.
    pub(super) fn recorded(&self, at: usize) -> Vec<RegionId> {
        let Some(region) = self.regions.get(at) else { return Vec::new() };
        let others = self.regions.iter().filter(|other| other.id != region.id);
        others.filter(|other| region.has_recorded(other)).map(|other| other.id).collect()
    }

    /// The regions whose reports a region requires.
    fn required(&self, at: usize) -> Vec<Actor> {
        let Some(region) = self.regions.get(at) else { return Vec::new() };
        let (members, local) = (region.members(), region.data.frontier());
        let mut required = region.leader.reports.required(self.recorded(at), members, &local);
        if self.has_bug(Mutant::IgnoreFencedReports) {
            required.retain(|actor| !members.get(actor.region).state.is_excluded());
        }
        required
    }

    fn stable(&self, at: usize) -> VersionVector {
        let region = &self.regions[at];
        let acknowledged = &region.leader.acknowledged;
        let required = self.required(at).into_iter();
        let frontiers: Vec<_> = required.map(|actor| acknowledged.get(&actor)).collect();
        stability::stable(&region.data.frontier(), frontiers)
    }

    pub(super) fn trim(&mut self, at: usize, keep: Option<u8>) {
        let Some(region) = self.regions.get(at) else { return };
        if !region.exists {
            return;
        }
        let mut upto = self.stable(at);
        if let Some(keep) = keep {
            let frontier = region.data.frontier();
            for (actor, _) in frontier.iter() {
                let log = region.data.log(actor, region.data.trimmed().get(actor) + 1);
                let kept = log.iter().rev().take(usize::from(keep)).next_back();
                let seq = kept.map_or(frontier.get(actor), |change| change.first_seq - 1);
                self.counts.trimmed += seq.saturating_sub(upto.get(actor));
                upto.advance(actor, seq);
            }
        }
        self.propose(at, Command::Trim(Trim { namespace: NAMESPACE, upto }), Waiter::None);
    }

    /// The vector that must cover a tombstone before it is collected.
    fn collectable(&mut self, at: usize) -> VersionVector {
        let ignores_silent = self.has_bug(Mutant::IgnoreMissingReports);
        let mut required = self.required(at);
        let by_acknowledged = self.stable(at);
        let mutant = self.mutant;
        let region = &mut self.regions[at];
        let local = region.data.frontier();
        let reports = &mut region.leader.reports;
        if ignores_silent {
            required.retain(|actor| reports.iter().any(|it| it.region == *actor));
        }
        let reported = required.into_iter().map(|actor| reports.effective(actor, &local));
        match mutant {
            Some(Mutant::CollectImmediately) => local,
            Some(Mutant::CollectAcknowledged) => by_acknowledged,
            _ => stability::collectable(&local, reported),
        }
    }

    pub(super) fn collect(&mut self, at: usize) {
        let is_early = self.has_bug(Mutant::CollectBeforeRepair);
        let may_collect = |it: &Region| it.is_active() || (is_early && it.exists);
        if !self.regions.get(at).is_some_and(may_collect) {
            return;
        }
        self.close(at);
        let stable = self.collectable(at);
        let region = &self.regions[at];
        let dead = region.data.memory.records_in(NAMESPACE).filter(|(_, record)| record.is_dead());
        let keys: Vec<Bytes> = dead
            .filter(|(_, record)| stable.covers_all(record.context()))
            .map(|(key, _)| key.clone())
            .collect();
        if !keys.is_empty() {
            let members = region.members().clone();
            let collect = Collect { namespace: NAMESPACE, stable, members, keys };
            self.propose(at, Command::Collect(collect), Waiter::None);
        }
    }

    /// Records the closed incarnations.
    fn close(&mut self, at: usize) {
        let region = &self.regions[at];
        let (members, local) = (region.members().clone(), region.data.frontier());
        let mut ended = if self.has_bug(Mutant::CloseImmediately) {
            members.iter().filter_map(|(id, _)| members.last_ended(id)).collect()
        } else {
            region.leader.reports.closed(self.recorded(at), &members, &local)
        };
        let recorded = region.data.closed(NAMESPACE);
        ended.retain(|actor| !recorded.contains(actor));
        if !ended.is_empty() {
            let close = Close { namespace: NAMESPACE, members, ended };
            self.propose(at, Command::Close(close), Waiter::None);
        }
    }

    /// Deletes expired values that this region wrote.
    pub(super) fn expire(&mut self, at: usize) {
        let (rule, now) = (self.rule, self.now);
        let Some(region) = self.regions.get_mut(at).filter(|it| it.is_active()) else { return };
        let time = region.stamp(now);
        let is_expired = |sibling: &Sibling| {
            let is_own = sibling.dot.actor.region == region.id;
            is_own && sibling.content.has_expired(time)
        };
        let values: Vec<(Bytes, Dot)> = region
            .data
            .memory
            .records_in(NAMESPACE)
            .flat_map(|(key, record)| record.siblings().iter().map(move |sibling| (key, sibling)))
            .filter(|(_, sibling)| is_expired(sibling))
            .map(|(key, sibling)| (key.clone(), sibling.dot))
            .collect();
        if !values.is_empty() {
            let actor = region.actor();
            let command = if self.has_bug(Mutant::ExpireAsDeletion) {
                Command::Write(deletion_of(values, rule, actor, time))
            } else {
                Command::Expire(Expire { namespace: NAMESPACE, rule, actor, time, values })
            };
            self.propose(at, command, Waiter::None);
        }
    }
}

/// A client's deletion of these values.
fn deletion_of(values: Vec<(Bytes, Dot)>, rule: Rule, actor: Actor, time: HybridTime) -> Write {
    let operation = |(key, dot): (Bytes, Dot)| {
        let context = Some([(dot.actor, dot.seq)].into_iter().collect());
        Operation { key, content: Content::Tombstone, context }
    };
    Write {
        namespace: NAMESPACE,
        rule,
        actor,
        time,
        request: None,
        checks: Vec::new(),
        operations: values.into_iter().map(operation).collect(),
        mutations: Vec::new(),
        extent: Default::default(),
        stamp: None,
        erased_until: None,
    }
}

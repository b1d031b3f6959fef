//! Turns changes of what this node knows into events.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::Instant;
use tombolo_core::{NamespaceId, ShardId, recent::Cursor};
use tombolo_proto::v1::{ClusterEvent, Severity};
use tombolo_replication::LinkStatuses;
use tombolo_shard::Shards;
use tombolo_tasks::Worker;

use super::{
    Journal, event,
    facts::{self, ENDED, Facts},
    repairs::Repairs,
};
use crate::overview::OverviewApi;

/// For what does not announce its changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A timer that is so late means that the process did not run.
const STALL_MIN: Duration = Duration::from_secs(3);
/// After its start or a stall, a node needs this long to hear from the other regions.
const RECONNECT_TIME: Duration = Duration::from_secs(15);

pub(crate) struct Observer {
    pub(crate) journal: Arc<Journal>,
    pub(crate) shards: Shards,
    pub(crate) overview: OverviewApi,
    pub(crate) links: Arc<LinkStatuses>,
}

impl Observer {
    pub(crate) async fn run(self) {
        tokio::join!(self.follow_health(), self.follow_decisions());
    }

    /// What matters also without a quorum.
    async fn follow_health(&self) {
        let mut problems = facts::open_problems(self.journal.events(&[]));
        let (mut terms, mut repairs) = (BTreeMap::new(), Repairs::default());
        let (mut running_since, mut due) = (Instant::now(), Instant::now());
        let mut worker = self.worker().every(POLL_INTERVAL);
        while let Some(_pass) = worker.next_pass().await {
            if STALL_MIN <= due.elapsed() {
                self.record_stall(due.elapsed());
                running_since = Instant::now();
            }
            self.record_elections(&mut terms);
            repairs.record(&self.links, &self.shards, &self.journal);
            if let Some(found) = self.overview.last_problems() {
                let mut found = facts::problems(found, &self.shards.topology().region_name);
                if running_since.elapsed() < RECONNECT_TIME {
                    found.0.retain(|topic, it| {
                        it.event.kind != "link" || problems.0.contains_key(topic)
                    });
                }
                self.record_changes(&mut problems, found);
            }
            due = Instant::now() + POLL_INTERVAL;
        }
    }

    fn worker(&self) -> Worker {
        self.shards.tasks().worker("events")
    }

    fn record_stall(&self, time: Duration) {
        let (node_id, severity) = (self.shards.topology().node.0, Severity::Warning.into());
        let text = format!("node {node_id} was frozen or starved of CPU for {}s", time.as_secs());
        self.journal.record(ClusterEvent { node_id, severity, ..event("node", "", "", text) });
    }

    /// What the catalog's shard stores.
    async fn follow_decisions(&self) {
        let shards = &self.shards;
        // Entries that a node replays after its start must not become new events.
        shards.caught_up().await;
        let rosters = shards.catalog_shard().store().watch_roster();
        let roster = || Arc::clone(&rosters.borrow());
        tokio::join!(
            self.follow(self.worker().every(POLL_INTERVAL), || facts::regions(shards)),
            self.follow(self.worker().waking_on(rosters.clone()), || facts::roster(&roster())),
            self.follow_namespaces(),
        );
    }

    async fn follow_namespaces(&self) {
        let (shards, topology) = (&self.shards, self.shards.topology());
        let worker = self.worker().waking_on(shards.catalog().subscribe());
        // A new namespace is published after its policy.
        let mut worker = worker.waking_on(topology.policies.subscribe());
        let describe = |ids: Option<&[NamespaceId]>| {
            let (catalog, mut all) = (shards.catalog().current(), BTreeMap::<_, Facts>::new());
            let namespaces: Vec<_> = match ids {
                Some(ids) => ids.iter().filter_map(|&id| catalog.with_id(id)).collect(),
                None => catalog.iter().collect(),
            };
            for namespace in namespaces {
                facts::add_namespace(all.entry(namespace.id).or_default(), topology, namespace);
            }
            all
        };
        let mut cursor = Cursor::default();
        let mut known = describe(topology.policies.changed(&mut cursor).as_deref());
        while let Some(_pass) = worker.next_pass().await {
            let changed = topology.policies.changed(&mut cursor);
            let mut now = describe(changed.as_deref());
            let mut ids =
                changed.unwrap_or_else(|| known.keys().chain(now.keys()).copied().collect());
            ids.sort_unstable();
            ids.dedup();
            for id in ids {
                let mut facts = known.remove(&id).unwrap_or_default();
                self.record_changes(&mut facts, now.remove(&id).unwrap_or_default());
                known.extend((!facts.0.is_empty()).then_some((id, facts)));
            }
        }
    }

    async fn follow(&self, mut worker: Worker, describe: impl Fn() -> Facts) {
        let mut known = describe();
        while let Some(_pass) = worker.next_pass().await {
            self.record_changes(&mut known, describe());
        }
    }

    fn record_changes(&self, known: &mut Facts, now: Facts) {
        let before = std::mem::replace(known, now);
        for (topic, fact) in &before.0 {
            if let Some(text) = fact.ending.clone().filter(|_| !known.0.contains_key(topic)) {
                let state = ENDED.to_owned();
                self.journal.record(ClusterEvent {
                    text,
                    state,
                    time: None,
                    severity: 0,
                    ..fact.event.clone()
                });
            }
        }
        for (topic, fact) in &known.0 {
            if before.0.get(topic).is_none_or(|it| it.event.state != fact.event.state) {
                self.journal.record(fact.event.clone());
            }
        }
    }

    fn record_elections(&self, terms: &mut BTreeMap<ShardId, u64>) {
        for shard in self.shards.ids() {
            let (term, Some(leader)) = self.shards.leadership_of(shard) else { continue };
            if terms.get(&shard).is_some_and(|&known| term <= known) {
                continue;
            }
            // The first leader that a node hears of may have been elected long ago.
            if terms.insert(shard, term).is_some() || leader == self.shards.topology().node {
                let text =
                    format!("node {leader} became the leader of shard {shard} in term {term}");
                let event = event("election", format!("term {shard} {term}"), leader, text);
                self.journal.record(ClusterEvent {
                    node_id: leader.0,
                    shard: Some(shard.0.into()),
                    ..event
                });
            }
        }
    }
}

//! How long other regions' writes take to become visible here, and how long sessions wait for them.

use std::{collections::BTreeMap, fmt, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use tombolo_core::{Change, Dot, HybridTime, RegionId, command::IngestOutcome};
use tombolo_metrics::{Exposition, Histogram};

use crate::{catalog::Topology, shard::Shard};

/// Upper bounds in seconds, from a link within a city to the end of a long partition.
const VISIBILITY_BUCKETS: [f64; 14] =
    [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 15.0, 60.0, 300.0, 3600.0];
const WAIT_BUCKETS: [f64; 12] =
    [0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The histograms that all shards of a node share.
#[derive(Debug)]
pub struct Timings {
    /// By the region that made the write.
    visibility: Mutex<BTreeMap<RegionId, Histogram>>,
    caught_up: Histogram,
    failed: Histogram,
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            visibility: Mutex::default(),
            caught_up: Histogram::new(WAIT_BUCKETS),
            failed: Histogram::new(WAIT_BUCKETS),
        }
    }
}

impl Timings {
    /// Starts to measure the wait of a session.
    pub(crate) fn session_wait(&self) -> SessionWait<'_> {
        SessionWait { timings: self, started_at: Instant::now(), has_caught_up: false }
    }

    fn visibility_of(&self, origin: RegionId) -> Histogram {
        let mut all = self.visibility.lock();
        all.entry(origin).or_insert_with(|| Histogram::new(VISIBILITY_BUCKETS)).clone()
    }

    pub(super) fn write(&self, topology: &Topology, out: &mut Exposition<'_>) -> fmt::Result {
        let peers = topology.peers().into_iter();
        out.each(["peer_region"], peers.map(|peer| ([peer.name], self.visibility_of(peer.id))))
            .histogram(
                "tombolo_replication_visibility_seconds",
                "Time from a write in the region until this node, as a leader, applied it; \
                 includes the difference between their clocks",
                Histogram::clone,
            )?;
        out.each(["result"], [(["caught_up"], &self.caught_up), (["failed"], &self.failed)])
            .histogram(
                "tombolo_session_wait_seconds",
                "Waits of requests for writes that their session or context has seen and this \
                 node lacked: caught_up or failed",
                |waits| Histogram::clone(waits),
            )?;
        Ok(())
    }
}

/// A wait in progress. It counts as failed unless [`caught_up`](Self::caught_up) ends it.
pub(crate) struct SessionWait<'a> {
    timings: &'a Timings,
    started_at: Instant,
    has_caught_up: bool,
}

impl SessionWait<'_> {
    pub(crate) fn caught_up(mut self) {
        self.has_caught_up = true;
    }
}

impl Drop for SessionWait<'_> {
    fn drop(&mut self) {
        let Timings { caught_up, failed, .. } = self.timings;
        let waits = if self.has_caught_up { caught_up } else { failed };
        waits.observe(self.started_at.elapsed().as_secs_f64());
    }
}

/// The changes of a batch that is being ingested: the last write of each, and when it was made.
pub(crate) struct Arrivals(Vec<(Dot, HybridTime)>);

impl Arrivals {
    pub(crate) fn of(changes: &[Change]) -> Self {
        let timed = changes.iter().filter(|change| !may_be_in_place(change));
        Self(timed.map(|change| (change.last(), change.time())).collect())
    }

    /// Records the age of the changes that have become visible.
    pub(crate) fn record(self, shard: &Shard, outcome: &IngestOutcome) {
        // Another link has brought the same changes first.
        if outcome.applied == 0 {
            return;
        }
        let now_ms = shard.clock().now().physical_ms();
        for run in self.0.chunk_by(|(a, _), (b, _)| a.actor == b.actor) {
            let visibility = shard.inner.timings.visibility_of(run[0].0.actor.region);
            for (_, time) in run.iter().filter(|(last, _)| outcome.frontier.covers(*last)) {
                let age = Duration::from_millis(now_ms.saturating_sub(time.physical_ms()));
                visibility.observe(age.as_secs_f64());
            }
        }
    }
}

/// A write in place has the time of the value that it replaces, plus one logical tick, and no
/// request id. Its time does not tell when it was made.
fn may_be_in_place(change: &Change) -> bool {
    change.time().logical() > 0 && change.deltas.iter().all(|it| it.sibling.request.is_none())
}

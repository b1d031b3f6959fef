//! Limited links in generated histories: as a fault among others, and in a check of progress.
//!
//! The check runs last, without clients and faults, so that little but the backlog needs the link.

use super::{Actor, Script};
use crate::cluster::Cluster;
use crate::limit::{Backlog, Limit, POLL_INTERVAL, VALUES};
use crate::nemesis::Injection;
use crate::recorder::Recorder;
use crate::report::Violation;
use anyhow::{Context, anyhow, ensure};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, SeedableRng};
use serde_json::json;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// In the check of progress, there is time for a handshake and a transfer between two resets.
const CHECK_RESETS_MS: Range<u64> = 8000..20_000;
const FAULT_RESETS_MS: Range<u64> = 500..6000;
/// What a new connection may cost in one direction, with TLS and its subscriptions.
const HANDSHAKE_BYTES: u64 = 4 << 10;
/// Ends the check on a link that stays almost idle. A backlog needs its link for 20 s at most.
const IDLE_TIMEOUT: Duration = Duration::from_secs(180);

/// Rates are from 64 kbit/s to 16 Mbit/s, and mostly low. Half of the links have resets.
fn draw_limit(resets_ms: Range<u64>, rng: &mut StdRng) -> Limit {
    Limit {
        kbit_per_second: 64 << rng.random_range(0..=8).min(rng.random_range(0..=8)),
        round_trip: Duration::from_millis(rng.random_range(10..=600)),
        reset_interval: rng
            .random::<bool>()
            .then(|| Duration::from_millis(rng.random_range(resets_ms))),
    }
}

fn all_pairs(regions: &[String]) -> Vec<(String, String)> {
    let pairs = regions.iter().flat_map(|a| regions.iter().map(move |b| (a.clone(), b.clone())));
    pairs.filter(|(a, b)| a < b).collect()
}

impl Actor<'_> {
    /// Limits one or all links between regions, and writes a quarter of a backlog.
    pub(super) async fn limit_links(&mut self, time: Duration) -> anyhow::Result<()> {
        let (region, limit) = (&self.node.region, draw_limit(FAULT_RESETS_MS, &mut self.rng));
        let mut pairs = all_pairs(&self.cluster.layout.shape.regions);
        if self.rng.random() {
            pairs.retain(|(a, b)| a == region || b == region);
            pairs = Vec::from_iter(pairs.choose(&mut self.rng).cloned());
        }
        self.notes.push(format!("{limit} between {pairs:?}"));
        let fill = Box::pin(self.stage.backlog.fill(region, VALUES / 4, limit, &mut self.rng));
        limit
            .during(self.cluster, &pairs, async { tokio::join!(fill, sleep(time)).0.map(drop) })
            .await
    }
}

/// If the history has limited links, checks that a backlog crosses them, and that every region has all backlogs.
pub(crate) async fn check_progress(
    script: &Script,
    cluster: &Cluster,
    recorder: &Recorder,
    backlog: &Backlog<'_>,
    injections: &mut Vec<Injection>,
) -> anyhow::Result<()> {
    let Some(seed) = script.progress_seed else { return Ok(()) };
    let (plan, rng) = (&cluster.plan, &mut StdRng::seed_from_u64(seed));
    let (mut regions, mut limit) = (plan.region_names(), draw_limit(CHECK_RESETS_MS, rng));
    regions.shuffle(rng);
    // Handshakes may take a third of the link.
    let handshakes =
        u64::from(plan.nodes.max(plan.nodes_in(1)) * plan.nodes_in(1)) * HANDSHAKE_BYTES;
    let shortest = Duration::from_secs(3 * handshakes / limit.bytes_per_second());
    limit.reset_interval = limit.reset_interval.map(|interval| interval.max(shortest));

    let (from, to, begun_ms) = (&regions[0], &regions[1], recorder.elapsed_ms());
    let description = format!("progress from {from} to {to} with {limit}");
    recorder.record_fault("limit", json!(description));
    let transfer = transfer(cluster, backlog, from, to, limit, rng);
    let evidence = limit.during(cluster, &all_pairs(&regions), transfer).await;
    injections.push(Injection {
        evidence: vec![evidence.with_context(|| description.clone())?],
        description,
        begun_ms,
        ended_ms: recorder.elapsed_ms(),
        proven: true,
        violations: Vec::new(),
        partitioned: Vec::new(),
    });
    backlog.audit().await
}

/// Writes a backlog, and compares what is visible with what the link has carried, until all is visible.
async fn transfer(
    cluster: &Cluster,
    backlog: &Backlog<'_>,
    from: &str,
    to: &str,
    limit: Limit,
    rng: &mut StdRng,
) -> anyhow::Result<String> {
    let counts = || (cluster.net.bytes_from(&cluster.layout, from, to), cluster.net.resets());
    let (before, deadline) = (counts(), Instant::now() + IDLE_TIMEOUT);
    let keys = backlog.fill(from, VALUES, limit, rng).await?;
    ensure!(keys.len() as u64 == VALUES, "{from} has accepted only {} values", keys.len());
    let size = VALUES * limit.value_bytes();
    loop {
        let (carried, resets) = counts();
        let (carried, resets) = (carried - before.0, resets - before.1);
        // The receiver gets this time to apply what has arrived.
        sleep(POLL_INTERVAL).await;
        let visible = backlog.count(to, &keys).await? * limit.value_bytes();
        let state = format!(
            "{visible} of {size} bytes are visible after {carried} bytes and {resets} reset connections"
        );
        if carried > allowed_bytes(visible, size, resets, cluster.plan.short_log) {
            return Err(anyhow!(state).context(Violation("a limited link wastes its bytes")));
        }
        if visible == size {
            return Ok(state);
        }
        if Instant::now() > deadline {
            return Err(anyhow!(state).context(Violation("a limited link is idle")));
        }
    }
}

/// Half of the bytes must become visible, apart from handshakes and from what has arrived only in part.
/// A short log can lead to a repair, which shows nothing until it ends.
fn allowed_bytes(visible: u64, size: u64, resets: u64, may_repair: bool) -> u64 {
    2 * visible + resets * HANDSHAKE_BYTES + if may_repair { 2 * size } else { size / 3 }
}

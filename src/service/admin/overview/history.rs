//! What a node remembers of its region's past: the samples of the last 15 minutes, and since when each
//! fault has existed.
//!
//! Every node samples the whole region, so the history survives the loss of nodes. A node that has
//! started, or was frozen, copies what it has missed from the others.

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::Arc,
    time::{Duration, SystemTime},
};

use prost::Message as _;
use tombolo_edge::convert::to_millis;
use tombolo_proto::{internal::v1 as internal, v1 as pb};

use super::{Overview, Parts, Purpose, gather::Gathered, summary::writes_at_risk, timestamp};

pub(crate) const SAMPLE_SECONDS: u32 = 5;
const SAMPLE_MS: u64 = SAMPLE_SECONDS as u64 * 1000;
const HISTORY_SECONDS: i64 = 15 * 60;
pub(crate) const SAMPLES_MAX: usize = 180;

/// The samples of one region, by their times in seconds since the Unix epoch.
#[derive(Debug, Default)]
pub(super) struct History(BTreeMap<i64, pb::Sample>);

impl History {
    /// Adds samples, unless it has as good ones for their times.
    pub(super) fn merge(&mut self, samples: impl IntoIterator<Item = pb::Sample>) {
        for sample in samples {
            let Some(time) = sample.time else { continue };
            let known = self.0.get(&time.seconds);
            if known.is_none_or(|known| known.incomplete && !sample.incomplete) {
                self.0.insert(time.seconds, sample);
            }
            if self.0.len() > SAMPLES_MAX {
                self.0.pop_first();
            }
        }
    }

    /// Keeps the 15 minutes up to `newest`. Later samples are left by a clock that was ahead.
    pub(super) fn trim(&mut self, newest: i64) {
        let oldest = newest.saturating_sub(HISTORY_SECONDS);
        self.0.retain(|&time, _| oldest < time && time <= newest);
    }

    pub(super) fn latest(&self) -> Option<&pb::Sample> {
        self.0.values().next_back()
    }

    /// `i64::MIN` if there is no sample.
    pub(super) fn latest_seconds(&self) -> i64 {
        self.0.keys().next_back().copied().unwrap_or(i64::MIN)
    }

    /// The samples that a request asks for.
    pub(super) fn select(&self, parts: Parts) -> Vec<pb::Sample> {
        let Some(after) = parts.history_after_seconds else { return Vec::new() };
        let later = self.0.range((Bound::Excluded(after), Bound::Unbounded));
        later.map(|(_, sample)| sample.clone()).collect()
    }
}

/// When each present fault was first seen, in milliseconds since the Unix epoch.
#[derive(Debug, Default)]
pub(super) struct Onsets(BTreeMap<String, u64>);

impl Onsets {
    pub(super) fn get(&self, fault: &str) -> Option<u64> {
        self.0.get(fault).copied()
    }

    /// Keeps a fault of `earlier`, or adds a new one. Returns its onset.
    pub(super) fn carry_over(&mut self, earlier: &Self, fault: String, now_ms: u64) -> u64 {
        let onset = earlier.0.get(&fault).map_or(now_ms, |&onset| onset.min(now_ms));
        self.0.insert(fault, onset);
        onset
    }
}

/// Bytes per second, by namespace and receiving region.
type TrafficRates = BTreeMap<(String, String), f64>;

#[derive(Debug, Default)]
pub(super) struct Past {
    pub(super) history: History,
    pub(super) onsets: Onsets,
    /// Of the last summary.
    pub(super) problems: Option<Vec<pb::Problem>>,
    pub(super) traffic_rates: TrafficRates,
    /// Another node has given its history since this one last missed a sample.
    is_filled: bool,
}

impl Past {
    pub(super) const fn has_gap(&self) -> bool {
        !self.is_filled
    }

    /// Adds the past to the response for a node that has a gap.
    pub(super) fn share(&self, response: &mut internal::SummarizeNodeResponse) {
        response.history = self.history.0.values().map(|it| it.encode_to_vec().into()).collect();
        response.onsets_ms = self.onsets.0.clone().into_iter().collect();
    }

    pub(super) fn fill_from(&mut self, response: &internal::SummarizeNodeResponse) {
        let samples = response.history.iter().filter_map(|it| pb::Sample::decode(it.clone()).ok());
        self.history.merge(samples);
        for (fault, &onset) in &response.onsets_ms {
            let known = self.onsets.0.entry(fault.clone()).or_insert(onset);
            *known = onset.min(*known);
        }
        self.is_filled = true;
    }
}

impl Overview {
    /// Takes a sample at every multiple of [`SAMPLE_SECONDS`].
    pub(super) async fn record_history(self: Arc<Self>) {
        let mut previous: Option<Arc<Gathered>> = None;
        let until_due =
            || Duration::from_millis(SAMPLE_MS - to_millis(SystemTime::now()) % SAMPLE_MS);
        let mut worker = self.tasks.node.worker("overview history").after(until_due());
        while let Some(mut pass) = worker.next_pass().await {
            let time = timestamp(to_millis(SystemTime::now()) / SAMPLE_MS * SAMPLE_MS);
            let is_late = |it: &Gathered| it.at.elapsed() > Duration::from_millis(2 * SAMPLE_MS);
            if previous.as_deref().is_some_and(is_late) {
                self.past.lock().is_filled = false;
            }
            self.gather(Purpose::Sample).finished().await;
            pass.pause_for(until_due());
            let gathered = self.for_samples.gathered.lock().clone();
            let Some(gathered) = gathered else { continue };
            // The timer and the clock drift apart, so the timer may end a moment early.
            if previous.as_ref().is_some_and(|it| Arc::ptr_eq(it, &gathered)) {
                continue;
            }
            self.record_sample(time, previous.as_deref(), &gathered);
            // Records the onsets of faults.
            let parts = Parts { nodes: false, traffic: false, history_after_seconds: None };
            self.summarize(&gathered, parts);
            previous = Some(gathered);
        }
    }

    fn record_sample(
        &self,
        time: prost_types::Timestamp,
        previous: Option<&Gathered>,
        now: &Gathered,
    ) {
        let (topology, shards) = (self.gateway.topology(), now.shards());
        let lag = |name: String| Some((name.clone(), now.lag_seconds(&name)?));
        let (rates, traffic_rates) = previous.map(|it| rates(it, now)).unwrap_or_default();
        let sample = pb::Sample {
            time: Some(time),
            writes_at_risk: writes_at_risk(shards.values().flat_map(|it| &it.at_risk)).writes,
            lag_seconds: topology.peers().into_iter().filter_map(|peer| lag(peer.name)).collect(),
            incomplete: previous.is_none()
                || rates.incomplete
                || now.figures.len() < now.nodes.len()
                || shards.len() < now.replicas.len(),
            ..rates
        };
        let mut past = self.past.lock();
        past.history.trim(time.seconds);
        past.history.merge([sample]);
        past.traffic_rates = traffic_rates;
    }
}

/// The rates between two times, from the nodes and shards that have given figures at both. So
/// the writes that new shards have inherited from their parent do not count.
fn rates(before: &Gathered, now: &Gathered) -> (pb::Sample, TrafficRates) {
    let seconds = now.at.duration_since(before.at).as_secs_f64().max(0.001);
    let rate = |before: u64, now: u64| now.saturating_sub(before) as f64 / seconds;
    let (mut sample, mut traffic) = (pb::Sample::default(), TrafficRates::new());
    for (node, now) in &now.figures {
        let before = before.figures.get(node).filter(|it| it.started_ms == now.started_ms);
        let Some(before) = before else {
            sample.incomplete = true;
            continue;
        };
        sample.reads_per_second += rate(before.reads, now.reads);
        sample.errors_per_second += rate(before.errors, now.errors);
        sample.refusals_per_second += rate(before.refusals, now.refusals);
        sample.conflicts_per_second += rate(before.conflicts, now.conflicts);
        let sent_before = BTreeMap::from_iter(before.sent.iter().map(total_sent));
        for sent in &now.sent {
            let (path, bytes) = total_sent(sent);
            // A row with only reports may have been left out.
            let before = sent_before.get(&path).copied().unwrap_or(sent.reports);
            if before < bytes {
                let path = (path.0.to_owned(), path.1.to_owned());
                *traffic.entry(path).or_default() += rate(before, bytes);
            }
        }
    }
    let shards_before = before.shards();
    for (shard, now) in now.shards() {
        match shards_before.get(&shard) {
            Some(before) => sample.writes_per_second += rate(before.writes, now.writes),
            None => sample.incomplete = true,
        }
    }
    (sample, traffic)
}

fn total_sent(sent: &internal::SentBytes) -> ((&str, &str), u64) {
    ((&sent.namespace, &sent.peer_region), sent.changes + sent.repair + sent.reports)
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;
    use tombolo_core::NodeId;

    use super::*;

    fn sample(seconds: u64, incomplete: bool) -> pb::Sample {
        pb::Sample { time: Some(timestamp(seconds * 1000)), incomplete, ..Default::default() }
    }

    #[test]
    fn a_history_is_bounded_and_prefers_complete_samples() {
        let mut history = History::default();
        history.merge((0..1000).map(|step| sample(step * 5, true)));
        assert_eq!((history.0.len(), history.latest_seconds()), (SAMPLES_MAX, 4995));
        history.merge([sample(4995, false), sample(4995, true)]);
        assert!(!history.latest().unwrap().incomplete);

        history.trim(4900);
        assert_eq!(history.latest_seconds(), 4900, "the clock was set back");
        history.trim(4890 + HISTORY_SECONDS);
        assert_eq!(history.0.len(), 2);
    }

    #[test]
    fn a_restart_and_a_new_leader_do_not_distort_rates() {
        let start = Instant::now();
        // Of each node: its start, its reads, and the writes of the shard if it leads it.
        let gathered = |seconds, nodes: [(u64, u64, Option<u64>); 2]| {
            let figures = nodes.map(|(started_ms, reads, writes)| {
                let shard = |writes| internal::ShardFigures { writes, ..Default::default() };
                let shards = Vec::from_iter(writes.map(shard));
                internal::NodeFigures { started_ms, reads, shards, ..Default::default() }
            });
            Gathered {
                placement: pb::GetPlacementResponse::default(),
                at: start + Duration::from_secs(seconds),
                nodes: Vec::new(),
                replicas: Vec::new(),
                links: pb::ListLinksResponse::default(),
                figures: (1..).map(NodeId).zip(figures).collect(),
            }
        };
        let before = gathered(0, [(1, 100, None), (1, 7, Some(1000))]);
        let (sample, _) = rates(&before, &gathered(5, [(1, 150, Some(1020)), (2, 900, None)]));
        assert_eq!((sample.reads_per_second, sample.writes_per_second), (10.0, 4.0));
        assert!(sample.incomplete);
    }
}

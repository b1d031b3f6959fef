//! `GetLoad`: samples this node's requests and resources, and adds up those of all nodes.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;
use tombolo_edge::{
    convert::to_u32,
    gateway::Gateway,
    key_samples::RECENT_PERIODS,
    metrics::{Metrics, READS, RequestCounts, WRITES},
};
use tombolo_proto::v1 as pb;
use tombolo_tasks::try_blocking;

use super::{
    order_of,
    resources::{Machine, Reading},
};
use crate::overview::{SAMPLE_SECONDS, SAMPLES_MAX};

/// The rates of a shorter time would be noise.
const PERIOD_MIN: Duration = Duration::from_secs(1);

/// The requests between two samples.
struct Period {
    start: Instant,
    methods: BTreeMap<&'static str, RequestCounts>,
}

struct Past {
    sampled_at: Instant,
    recent: VecDeque<Period>,
    history: VecDeque<pb::LoadSample>,
}

pub(super) struct Recorder {
    gateway: Arc<Gateway>,
    metrics: Arc<Metrics>,
    started_at: SystemTime,
    past: Mutex<Past>,
}

/// The time of the next sample in seconds since the Unix epoch, and how long it is until then.
fn next_sample() -> (u64, Duration) {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let due = ((now + PERIOD_MIN).as_secs() + 1).next_multiple_of(SAMPLE_SECONDS.into());
    (due, Duration::from_secs(due) - now)
}

impl Recorder {
    pub(super) fn new(gateway: Arc<Gateway>, metrics: Arc<Metrics>) -> Self {
        let past =
            Past { sampled_at: Instant::now(), recent: VecDeque::new(), history: VecDeque::new() };
        Self { gateway, metrics, started_at: SystemTime::now(), past: Mutex::new(past) }
    }

    /// Takes a sample at every multiple of [`SAMPLE_SECONDS`].
    pub(super) async fn run(self: Arc<Self>, machine: Machine) {
        let machine = Arc::new(machine);
        let read = || {
            let machine = Arc::clone(&machine);
            Box::pin(try_blocking(move || Reading::of(&machine)))
        };
        let (mut before, mut unfinished) = (read().await.ok(), None);
        let (mut due, pause) = next_sample();
        let mut worker = self.gateway.shards().tasks().worker("load samples").after(pause);
        while let Some(mut pass) = worker.next_pass().await {
            // A hung disk must not stop the samples, nor take a thread for each.
            let mut reading = unfinished.take().unwrap_or_else(read);
            let mut resources = None;
            match tokio::time::timeout(PERIOD_MIN, &mut reading).await {
                Ok(after) => {
                    let after = after.ok();
                    resources = after.as_ref().zip(before.as_ref()).map(|(a, b)| a.since(b));
                    before = after;
                }
                Err(_) => unfinished = Some(reading),
            }
            self.sample(due.cast_signed(), resources);
            self.gateway.key_samples().advance(|it| self.gateway.may_sample(it));
            let (next, pause) = next_sample();
            due = next;
            pass.pause_for(pause);
        }
    }

    fn current(&self, past: &Past, resets: bool) -> Period {
        let counts =
            |&name: &&'static str| Some((name, self.metrics.client_requests(name, resets)?));
        Period {
            start: past.sampled_at,
            methods: READS.iter().chain(WRITES).filter_map(counts).collect(),
        }
    }

    fn sample(&self, seconds: i64, resources: Option<pb::NodeResources>) {
        let (mut past, time) =
            (self.past.lock(), Some(prost_types::Timestamp { seconds, nanos: 0 }));
        let period = self.current(&past, true);
        let [reads, writes] = [READS, WRITES].map(|it| load_of(&[&period], it));
        // Later samples are left by a clock that was ahead.
        past.history.retain(|it| order_of(it.time) < order_of(time));
        past.history.push_back(pb::LoadSample { time, reads, writes, resources });
        if SAMPLES_MAX < past.history.len() {
            past.history.pop_front();
        }
        past.recent.push_back(period);
        if RECENT_PERIODS < past.recent.len() {
            past.recent.pop_front();
        }
        past.sampled_at = Instant::now();
    }

    /// This node's figures, with buckets in the place of percentiles.
    pub(super) fn part(&self, request: &pb::GetLoadRequest) -> pb::GetLoadResponse {
        let (shards, past) = (self.gateway.shards(), self.past.lock());
        let current = self.current(&past, false);
        let periods = Vec::from_iter(past.recent.iter().chain([&current]));
        let is_wanted = |it: &&pb::LoadSample| {
            request.include_history && order_of(request.history_after_time) < order_of(it.time)
        };
        let hosted = || shards.data_ids().filter_map(|id| shards.replica(id).ok());
        let node = pb::NodeLoad {
            node_id: shards.topology().node.0,
            start_time: Some(self.started_at.into()),
            reads: load_of(&periods, READS),
            writes: load_of(&periods, WRITES),
            resources: past.history.back().and_then(|it| it.resources),
            shards_led: to_u32(hosted().filter(|it| it.is_leader()).count()),
            shards_hosted: to_u32(hosted().count()),
            history: past.history.iter().filter(is_wanted).cloned().collect(),
        };
        let method = |&name: &&str| pb::MethodLoad {
            method: name.to_owned(),
            requests: load_of(&periods, &[name]),
        };
        pb::GetLoadResponse {
            region: shards.topology().local_name(),
            time: Some(SystemTime::now().into()),
            sample_seconds: SAMPLE_SECONDS,
            methods: READS.iter().chain(WRITES).map(method).collect(),
            nodes: vec![node],
            shards: self.shards(),
            ..Default::default()
        }
    }

    /// The shards with keys, in order. A sample counts for the shard that has its key now.
    fn shards(&self) -> Vec<pb::ShardLoad> {
        let shards = self.gateway.shards();
        let map = shards.topology().splits.map();
        let mut rows = Vec::from_iter(map.leaves().into_iter().map(|id| pb::ShardLoad {
            shard: id.0.into(),
            leader_node_id: self.gateway.placement().working_leader(id).map_or(0, |node| node.0),
            ..Default::default()
        }));
        self.gateway.key_samples().each(|sample, rate| {
            let Some(row) = row_of(&mut rows, map.shard_of(&sample.key).0.into()) else { return };
            match sample.is_write {
                true => row.writes_per_second += rate,
                false => row.reads_per_second += rate,
            }
        });
        rows
    }
}

fn row_of(sorted: &mut [pb::ShardLoad], shard: u32) -> Option<&mut pb::ShardLoad> {
    let index = sorted.binary_search_by_key(&shard, |it| it.shard).ok()?;
    sorted.get_mut(index)
}

/// The requests of some methods in consecutive periods that end now.
fn load_of(periods: &[&Period], methods: &[&str]) -> Option<pb::RequestLoad> {
    let seconds = periods.first()?.start.elapsed().max(PERIOD_MIN).as_secs_f64();
    let mut load = pb::RequestLoad::default();
    let all = periods.iter().flat_map(|it| &it.methods);
    for (_, counts) in all.filter(|(name, _)| methods.contains(name)) {
        load.errors_per_second += f64::from(counts.faults) / seconds;
        for (&reason, &count) in &counts.refusals {
            *load.refusals_per_second.entry(reason.to_owned()).or_default() +=
                f64::from(count) / seconds;
        }
        add_buckets(&mut load, &counts.buckets);
    }
    load.per_second = load.count as f64 / seconds;
    Some(load)
}

fn add_buckets<'a>(
    sum: &mut pb::RequestLoad,
    buckets: impl IntoIterator<Item = (&'a u32, &'a u32)>,
) {
    for (&bound, &count) in buckets {
        let bucket = sum.buckets.entry(bound).or_default();
        *bucket = bucket.saturating_add(count);
        sum.count += u64::from(count);
    }
}

/// Adds the requests of one node to `sum`, and finishes them.
fn add(sum: &mut Option<pb::RequestLoad>, part: &mut Option<pb::RequestLoad>) {
    if let Some(part) = part {
        let sum = sum.get_or_insert_default();
        sum.per_second += part.per_second;
        sum.errors_per_second += part.errors_per_second;
        for (reason, rate) in &part.refusals_per_second {
            *sum.refusals_per_second.entry(reason.clone()).or_default() += rate;
        }
        add_buckets(sum, &part.buckets);
        finish(part);
    }
}

/// Replaces the buckets by percentiles.
fn finish(load: &mut pb::RequestLoad) {
    let buckets = BTreeMap::from_iter(std::mem::take(&mut load.buckets));
    let percentile = |percent: u64| {
        let mut seen = 0;
        let (&micros, _) = buckets.iter().find(|&(_, &count)| {
            seen += u64::from(count);
            load.count * percent <= seen * 100
        })?;
        Some(f64::from(micros) / 1e6)
    };
    [load.p50_seconds, load.p95_seconds, load.p99_seconds, load.max_seconds] =
        [50, 95, 99, 100].map(percentile);
}

pub(super) fn merge(
    mut all: pb::GetLoadResponse,
    others: Vec<pb::GetLoadResponse>,
    missing_nodes: Vec<pb::MissingNode>,
) -> pb::GetLoadResponse {
    for other in others {
        all.nodes.extend(other.nodes);
        for mut part in other.methods {
            match all.methods.iter_mut().find(|it| it.method == part.method) {
                Some(sum) => add(&mut sum.requests, &mut part.requests),
                None => all.methods.push(part),
            }
        }
        for part in other.shards {
            // For a moment after a seal, nodes know different shards.
            let Some(sum) = row_of(&mut all.shards, part.shard) else { continue };
            sum.reads_per_second += part.reads_per_second;
            sum.writes_per_second += part.writes_per_second;
        }
    }
    let mut history = BTreeMap::<_, pb::LoadSample>::new();
    for node in &mut all.nodes {
        add(&mut all.reads, &mut node.reads);
        add(&mut all.writes, &mut node.writes);
        for sample in &mut node.history {
            let sum = history.entry(order_of(sample.time)).or_default();
            sum.time = sample.time;
            add(&mut sum.reads, &mut sample.reads);
            add(&mut sum.writes, &mut sample.writes);
        }
    }
    // Some nodes may be just about to take the newest sample. Without them, it would show a drop.
    if let Some((&newest, _)) = history.last_key_value() {
        let has_it =
            |node: &pb::NodeLoad| node.history.last().is_some_and(|it| order_of(it.time) == newest);
        let is_new =
            newest.zip(all.time).is_some_and(|((seconds, _), now)| now.seconds < seconds + 2);
        if is_new && !all.nodes.iter().all(has_it) {
            history.pop_last();
            all.nodes
                .iter_mut()
                .for_each(|node| node.history.retain(|it| order_of(it.time) < newest));
        }
    }
    all.history = history.into_values().collect();
    let sums = all.history.iter_mut().flat_map(|it| [&mut it.reads, &mut it.writes]);
    let sums = sums.chain(all.methods.iter_mut().map(|it| &mut it.requests));
    sums.chain([&mut all.reads, &mut all.writes]).flatten().for_each(finish);

    let requests = |it: &pb::MethodLoad| it.requests.as_ref().map_or(0.0, |it| it.per_second);
    all.methods.retain(|it| requests(it) > 0.0);
    all.methods.sort_by(|a, b| requests(b).total_cmp(&requests(a)));
    let uses = |it: &pb::ShardLoad| it.reads_per_second + it.writes_per_second;
    all.shards.sort_by(|a, b| uses(b).total_cmp(&uses(a)));
    all.nodes.sort_by_key(|it| it.node_id);
    pb::GetLoadResponse { missing_nodes, ..all }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_percentiles_of_a_region_are_those_of_all_its_requests() {
        let part = |micros, count| {
            let mut reads = pb::RequestLoad::default();
            add_buckets(&mut reads, [(&micros, &count)]);
            let nodes = vec![pb::NodeLoad { reads: Some(reads), ..Default::default() }];
            pb::GetLoadResponse { nodes, ..Default::default() }
        };
        let all = merge(part(1000, 98), vec![part(500_000, 2)], Vec::new());
        let reads = all.reads.unwrap();
        assert_eq!(
            (reads.count, reads.p95_seconds, reads.p99_seconds),
            (100, Some(0.001), Some(0.5))
        );
        assert_eq!(all.nodes[1].reads.as_ref().unwrap().p50_seconds, Some(0.5));
    }
}

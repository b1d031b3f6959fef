//! The guarantees of session tokens, in every region and under faults.
//!
//! Many sessions switch between three regions at random while links and leaders change. A checker
//! verifies their reads without the tokens: under `lww` the winner of a key is the greatest write
//! by time and dot, so no read may return less than the session has read or written before. Each
//! value lists the writes that its writer had seen in the same group of keys, which verifies
//! causality, too. Sessions without tokens must show violations.
//!
//! A run makes a fixed number of calls, whatever their results.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, future::join_all};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tombolo::config::ClusterKeyMode;
use tombolo_client::{
    Consistency, Dot, Error, Keyspace, Session, Version, WatchEvent, WatchStream, proto,
};
use tombolo_core::{
    Actor, NamespaceId, RegionId, ShardId,
    token::{SessionToken, TokenKey, encode_context},
};
use tombolo_demo::network::{Network, Partition};
use tombolo_proto::v1::kv_service_client::KvServiceClient;
use tombolo_testing::{
    Cluster, TIMEOUT, US_AND_EU, channel, metric, put_request, seed, sized, wait_until,
};

/// Only the first region has several nodes: enough for leader changes.
const REGIONS: [(&str, usize); 3] = [("us", 3), ("eu", 1), ("ap", 1)];
const SHARDS: u16 = 2;
/// Each has a partition, its end, and new leaders.
const ROUNDS: usize = 4;
const SESSIONS: usize = 16;
/// The steps of each session in a round.
const STEPS_DURING_PARTITION: usize = 6;
const STEPS_AFTER_PARTITION: usize = 10;
/// The keys of a group share a hash tag, so they lie in one shard and can depend on each other.
const GROUPS: u64 = 4;
const KEYS_PER_GROUP: u64 = 4;
/// Short, because a session in an isolated region should continue in another one.
const DEADLINE: Duration = Duration::from_millis(250);

/// The group of a key, and its number in the group.
type Key = (u64, u64);
/// The order of writes under `lww`: time and dot.
type Rank = (u64, Dot);

fn key_name((group, number): Key) -> String {
    format!("{{g{group}}}:{number}")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Guarantee {
    ReadYourWrites,
    MonotonicReads,
    /// A session that reads a value also sees the writes that its writer had seen or made before.
    CausalWrites,
}

/// The least rank that a session may read of each key, and the guarantee that requires it.
#[derive(Default)]
struct MinimumRanks(BTreeMap<Key, (Rank, Guarantee)>);

impl MinimumRanks {
    fn require(&mut self, key: Key, rank: Rank, guarantee: Guarantee) {
        let minimum = self.0.entry(key).or_insert((rank, guarantee));
        if minimum.0 < rank {
            *minimum = (rank, guarantee);
        }
    }

    fn record_write(&mut self, key: Key, rank: Rank) {
        self.require(key, rank, Guarantee::ReadYourWrites);
    }

    /// Returns the guarantee that a read violates.
    fn record_read(&mut self, key: Key, value: Option<&ReadValue>) -> Option<Guarantee> {
        let minimum = self.0.get(&key).copied();
        let violated = minimum.filter(|&(rank, _)| value.is_none_or(|value| value.rank < rank));
        if let Some(value) = value {
            self.require(key, value.rank, Guarantee::MonotonicReads);
            for &(key, rank) in &value.dependencies {
                self.require(key, rank, Guarantee::CausalWrites);
            }
        }
        violated.map(|(_, guarantee)| guarantee)
    }

    /// The value of a write: the ranks that its session has seen in the group.
    fn encode(&self, (group, _): Key) -> String {
        let ranks = self.0.range((group, 0)..(group + 1, 0));
        ranks.map(|((_, number), ((time, dot), _))| format!("{number},{time},{dot};")).collect()
    }
}

struct ReadValue {
    rank: Rank,
    /// The ranks that its writer had seen in the group.
    dependencies: Vec<(Key, Rank)>,
}

impl ReadValue {
    fn new(group: u64, version: &Version) -> Self {
        let text = std::str::from_utf8(&version.value).expect("written by this test");
        let dependencies = text.split_terminator(';').map(|part| {
            let mut fields = part.splitn(3, ',');
            let mut field = || fields.next().expect("three fields");
            let number = field().parse().expect("a number");
            let time = field().parse().expect("a time");
            ((group, number), (time, field().parse().expect("a dot")))
        });
        Self { rank: (version.time.0, version.dot), dependencies: dependencies.collect() }
    }
}

/// The guarantees that a step has violated. An error violates none.
type StepResult = Result<Vec<Guarantee>, Error>;

/// A session, and what it may read.
struct CheckedSession {
    /// `None` if it sends no tokens.
    session: Option<Session>,
    minimum: MinimumRanks,
    groups: [u64; 2],
    rng: StdRng,
}

impl CheckedSession {
    fn new(with_tokens: bool, mut rng: StdRng) -> Self {
        let groups = [rng.random_range(0..GROUPS), rng.random_range(0..GROUPS)];
        Self {
            session: with_tokens.then(Session::new),
            minimum: MinimumRanks::default(),
            groups,
            rng,
        }
    }

    /// Reads and writes random keys in random regions.
    async fn steps(
        &mut self,
        regions: &[Keyspace],
        count: usize,
        deadline: Duration,
    ) -> Vec<StepResult> {
        let mut results = Vec::new();
        for _ in 0..count {
            let group = *self.groups.choose(&mut self.rng).expect("not empty");
            let key = (group, self.rng.random_range(0..KEYS_PER_GROUP));
            let region = regions.choose(&mut self.rng).expect("not empty");
            let region =
                self.session.as_ref().map_or_else(|| region.clone(), |it| region.with_session(it));
            results.push(if self.rng.random_ratio(1, 4) {
                self.write(&region, key, deadline).await
            } else {
                self.read(&region, key, deadline).await
            });
        }
        results
    }

    /// After an error, the write may be committed, but the session need not see it.
    async fn write(&mut self, region: &Keyspace, key: Key, deadline: Duration) -> StepResult {
        let written =
            region.put(key_name(key), self.minimum.encode(key)).deadline(deadline).await?;
        self.minimum.record_write(key, (written.time.0, written.dot));
        Ok(Vec::new())
    }

    /// Reads one key, or its whole group by a batch or a scan.
    async fn read(&mut self, region: &Keyspace, key: Key, deadline: Duration) -> StepResult {
        let level = if self.session.is_some() { Consistency::Causal } else { Consistency::Local };
        let group = (0..KEYS_PER_GROUP).map(|number| (key.0, number));
        let versions: Vec<(Key, Option<Version>)> = match self.rng.random_range(0..4) {
            0 => {
                let batch = region.batch_get(group.clone().map(key_name));
                let results = batch.consistency(level).deadline(deadline).await?;
                group.zip(results.iter().map(|got| got.versions.first().cloned())).collect()
            }
            1 => {
                let scan = region.scan().prefix(format!("{{g{}}}:", key.0));
                let entries = scan.consistency(level).deadline(deadline).collect().await?;
                let version = |key: Key| {
                    let found = entries.iter().find(|entry| entry.key == key_name(key));
                    (key, found.and_then(|entry| entry.versions.first().cloned()))
                };
                group.map(version).collect()
            }
            _ => {
                let got = region.get(key_name(key)).consistency(level).deadline(deadline).await?;
                vec![(key, got.versions.into_iter().next())]
            }
        };
        let violation = |(key, version): (Key, Option<Version>)| {
            let value = version.map(|version| ReadValue::new(key.0, &version));
            self.minimum.record_read(key, value.as_ref())
        };
        Ok(versions.into_iter().filter_map(violation).collect())
    }
}

/// Starts the cluster. A test that starts the node `late` itself also controls the leaders.
async fn start(late: Option<usize>) -> (Cluster, Network) {
    Cluster::start_with_network(&REGIONS, SHARDS, |nodes| {
        for (index, node) in nodes.iter_mut().enumerate() {
            node.starts_later = late == Some(index);
            node.config.replication.retry_max = Duration::from_millis(100);
            node.config.raft.balance = late.is_none();
            // For scans, which have no deadline of their own. A link may take longer than the default to reopen.
            node.config.limits.default_deadline = TIMEOUT;
        }
    })
    .await
}

async fn keyspaces(cluster: &Cluster) -> Vec<Keyspace> {
    let mut keyspaces = Vec::new();
    for (region, _) in REGIONS {
        keyspaces.push(cluster.client(region).await.namespace("default"));
    }
    keyspaces
}

/// Runs sessions while regions are partitioned and leaders change, and returns the violations.
async fn run_with_faults(with_tokens: bool, rounds: usize) -> Vec<Guarantee> {
    let mut rng = StdRng::seed_from_u64(seed());
    let (cluster, network) = start(None).await;
    let regions = keyspaces(&cluster).await;
    let mut sessions =
        [(); SESSIONS].map(|()| CheckedSession::new(with_tokens, StdRng::from_rng(&mut rng)));
    let mut steps = async |count, deadline| {
        let results = join_all(sessions.iter_mut().map(|it| it.steps(&regions, count, deadline)));
        results.await.into_iter().flatten()
    };
    let mut violations = Vec::new();
    for round in 0..rounds {
        let [a, b] = [round, round + 1].map(|index| REGIONS[index % REGIONS.len()].0);
        let fault = Partition { reset: rng.random_ratio(1, 2), one_way: rng.random_ratio(1, 3) };
        if round % 2 == 0 {
            network.isolate(a, fault).expect("a known region");
        } else {
            network.partition(a, b, fault).expect("known regions");
        }
        // Only sessions with tokens wait for other regions.
        let deadline = if with_tokens { DEADLINE } else { TIMEOUT };
        violations.extend(steps(STEPS_DURING_PARTITION, deadline).await.flatten().flatten());

        let change_leaders = async {
            network.heal();
            for node in cluster.nodes.iter().filter(|node| node.config.region == "us") {
                node.running().transfer_leadership(Duration::from_secs(2)).await;
            }
        };
        let (results, ()) = tokio::join!(steps(STEPS_AFTER_PARTITION, TIMEOUT), change_leaders);
        violations.extend(results.flat_map(|it| it.expect("steps succeed without a partition")));
    }
    cluster.stop().await;
    network.close().await;
    violations
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_with_tokens_keep_their_guarantees_in_every_region() {
    assert_eq!(run_with_faults(true, sized(ROUNDS, 60)).await, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_and_regions_with_another_cluster_key_are_reported() {
    let mut cluster = Cluster::start_configured(&[("us", 2), ("eu", 1)], 1, |config| {
        let key = format!("the key of node {} in {}", config.node_id, config.region);
        config.cluster_key = Some(key.as_str().into());
    })
    .await;
    let us = cluster.client("us").await;
    let reported = async || {
        let nodes = us.admin().list_nodes().await.unwrap();
        let regions = us.admin().list_regions().await.unwrap().regions;
        let nodes = nodes.iter().filter(|it| it.other_cluster_key).count();
        (nodes, regions.iter().filter(|it| it.other_cluster_key).count())
    };
    wait_until("the other node and the other region are reported", async || {
        reported().await == (1, 1)
    })
    .await;
    for node in &mut cluster.nodes {
        node.stop().await;
        node.config.cluster_key = Some("the key of this cluster".into());
        node.start().await;
    }
    cluster.wait_ready().await;
    wait_until("nothing is reported", async || reported().await == (0, 0)).await;
    cluster.stop().await;
}

/// Waits for a value, and returns the position after it.
async fn resume_token_after(mut stream: WatchStream, value: &str) -> Bytes {
    loop {
        let item = tokio::time::timeout(TIMEOUT, stream.next()).await.expect("an event arrives");
        let event = item.expect("the watch does not end").expect("no error").event;
        let found = match &event {
            WatchEvent::Change(change) => change.value().cloned(),
            WatchEvent::Entry { entry, .. } => entry.value().cloned(),
            _ => None,
        };
        if found.is_some_and(|found| found == value) {
            return stream.token().clone();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_tokens_drop_deleted_namespaces() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let us = cluster.client("us").await;
    let session = us.session();
    let mut numbers = Vec::new();
    for name in ["first", "second", "third"] {
        numbers.push(us.admin().create_namespace(name, proto::Rule::Lww).await.unwrap().id);
        us.namespace(name).put("k", "v").session(&session).await.unwrap();
    }
    let seen = || {
        let token = SessionToken::decode(&TokenKey::without_secret("test"), &session.token());
        token.unwrap().iter().map(|(namespace, ..)| namespace.0).collect::<Vec<_>>()
    };
    assert_eq!(seen(), numbers);
    for name in ["first", "third"] {
        us.admin().delete_namespace(name, None).await.unwrap();
    }
    us.namespace("second").get("k").session(&session).await.unwrap();
    assert_eq!(seen(), numbers[1..], "`third` may also be a namespace of the future");
    us.admin().create_namespace("fourth", proto::Rule::Lww).await.unwrap();
    us.namespace("second").get("k").session(&session).await.unwrap();
    assert_eq!(seen(), numbers[1..2]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_region_sees_all_concurrent_writes_of_a_session() {
    let (cluster, network) = start(None).await;
    let regions = keyspaces(&cluster).await;
    let session = Session::new();
    for round in 0..5 {
        let puts = (0..40).map(|number| {
            let put = regions[number % 3].put(format!("k{number}"), format!("{round}"));
            put.session(&session).into_future()
        });
        futures::future::try_join_all(puts).await.unwrap();
        for number in 0..40 {
            let get = regions[(number + round) % 3].get(format!("k{number}"));
            let got = get.session(&session).await.unwrap();
            assert_eq!(got.value().unwrap(), &format!("{round}"), "k{number}");
        }
    }
    assert!(session.token().len() < 1000, "{} bytes", session.token().len());
    cluster.stop().await;
    network.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_behind_a_session_reports_the_number_of_missing_events() {
    let (cluster, network) = start(None).await;
    let regions = keyspaces(&cluster).await;
    let session = Session::new();
    network.isolate("ap", Partition::default()).unwrap();
    regions[0].put("k", "v").session(&session).await.unwrap();
    for consistency in [
        Consistency::Causal,
        Consistency::Linearizable,
        Consistency::MaxStaleness(Duration::from_secs(60)),
    ] {
        let get = regions[2].get("k").session(&session).consistency(consistency);
        let refused = get.deadline(DEADLINE).await;
        let Err(Error::Precondition { detail }) = refused else { panic!("{refused:?}") };
        assert_eq!(detail.reason.as_deref(), Some("SESSION_NOT_CAUGHT_UP"), "{consistency:?}");
        assert_eq!(detail.metadata["events_behind"], "1");
    }
    let local = regions[2].get("k").session(&session).consistency(Consistency::Local);
    assert!(local.await.unwrap().value().is_none(), "local reads do not wait");
    // A waiting read ends when the write arrives.
    let waiting = regions[2].get("k").session(&session).into_future();
    let (got, ()) = tokio::join!(waiting, async { network.heal() });
    assert_eq!(got.unwrap().value().unwrap().as_ref(), b"v");
    cluster.stop().await;
    network.close().await;
}

/// A node that receives a write before its election must still wait for the write's dependencies.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_commits_no_write_without_the_dependencies_of_its_session() {
    const LATE: usize = 2;
    let (mut cluster, network) = start(Some(LATE)).await;
    let regions = keyspaces(&cluster).await;
    let put = regions[0].put("{g}:x", "1").await.unwrap();
    let shard = put.revision.expect("the position of the write").shard;
    network.isolate("us", Partition::default()).unwrap();
    let session = Session::new();
    regions[1].put("{g}:x", "2").session(&session).await.unwrap();

    let is_leader = format!("tombolo_raft_is_leader{{shard=\"{shard}\"}}");
    let leader = usize::from(metric(&cluster.nodes[0], &is_leader).await != 1.0);
    // In its first seconds a node waits for other regions before it accepts writes.
    cluster.nodes[LATE].start().await;
    let mut stub = KvServiceClient::new(channel(&cluster.nodes[LATE]).await);
    let message = proto::PutRequest { session_token: session.token(), ..put_request("{g}:y", "3") };
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("x-tombolo-no-forward", "1".parse().unwrap());
    let put = tokio::spawn(async move { stub.put(request).await });
    // Only the late node can become the leader.
    cluster.nodes[1 - leader].stop().await;
    cluster.nodes[leader].running().transfer_leadership(TIMEOUT).await;

    let put = put.await.expect("no panic");
    assert!(put.is_err(), "committed without its dependencies: {put:?}");
    cluster.stop().await;
    network.close().await;
}

#[test]
fn the_checker_detects_each_violation() {
    let dot = |seq| Dot { region: 1, incarnation: 1, seq };
    let value = |time, dependencies: &[(Key, Rank)]| {
        let rank = (time, dot(time));
        ReadValue { rank, dependencies: dependencies.into() }
    };
    let mut minimum = MinimumRanks::default();
    assert_eq!(minimum.record_read((1, 0), None), None);
    minimum.record_write((1, 0), (5, dot(5)));
    for (read, violated) in [
        (None, Some(Guarantee::ReadYourWrites)),
        (Some(value(4, &[])), Some(Guarantee::ReadYourWrites)),
        (Some(value(5, &[])), None),
        (Some(value(7, &[((1, 1), (6, dot(6)))])), None),
        (Some(value(6, &[])), Some(Guarantee::MonotonicReads)),
    ] {
        assert_eq!(minimum.record_read((1, 0), read.as_ref()), violated);
    }
    let violated = minimum.record_read((1, 1), Some(&value(3, &[])));
    assert_eq!(violated, Some(Guarantee::CausalWrites));
    assert_eq!(minimum.encode((1, 3)), "0,7,1.1:7;1,6,1.1:6;");
}

mod slow {
    use super::*;

    /// Shows that a run is long enough to find violations.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn sessions_without_tokens_violate_their_guarantees() {
        let violations = run_with_faults(false, ROUNDS).await;
        for guarantee in [Guarantee::ReadYourWrites, Guarantee::MonotonicReads] {
            assert!(violations.contains(&guarantee), "{guarantee:?}: {violations:?}");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_cluster_key_can_be_rotated_region_by_region() {
        let (key, next) = ("the key of this cluster", "the next key of this cluster");
        let cluster = Cluster::start_configured(&US_AND_EU, 1, |config| {
            let (current, accepted) = if config.region == "us" { (next, key) } else { (key, next) };
            config.cluster_key = Some(current.into());
            config.accepted_cluster_key = Some(accepted.into());
        })
        .await;
        let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
        let session = us.session();
        let (in_us, in_eu) = (us.namespace("default"), eu.namespace("default"));
        let written = in_us.put("k", "1").session(&session).await.unwrap();
        let got = in_eu.get("k").session(&session).await.unwrap();
        assert_eq!(got.value().unwrap().as_ref(), b"1");
        in_eu.put("k", "2").context(&written.context).session(&session).await.unwrap();
        assert_eq!(in_us.get("k").session(&session).await.unwrap().value().unwrap().as_ref(), b"2");

        // The cluster's id and the contents of a token do not suffice to forge one.
        let guessed_key = TokenKey::without_secret("test");
        let seen = [(Actor { region: RegionId(1), incarnation: 1 }, 1)].into_iter().collect();
        let mut token = SessionToken::default();
        token.observe(NamespaceId::DEFAULT, ShardId(0), &seen);
        let forged = Session::from_token(token.encode(&guessed_key));
        let context = encode_context(&guessed_key, NamespaceId::DEFAULT, b"k", &seen);
        let refused = |error: Error| match error {
            Error::Invalid { detail } => detail.reason.unwrap_or_default(),
            other => panic!("{other:?}"),
        };
        let error = in_us.get("k").session(&forged).await.unwrap_err();
        assert_eq!(refused(error), "SESSION_TOKEN_INVALID");
        let error = in_us.put("k", "3").context(context).await.unwrap_err();
        assert_eq!(refused(error), "CONTEXT_INVALID");
        cluster.stop().await;
    }

    /// Nodes without a key derive one, which cannot be configured.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_running_cluster_gets_a_key_without_interrupting_sessions_and_watches() {
        let (mut cluster, us, eu) = Cluster::start_pair(1).await;
        let session = us.session();
        let written = us.namespace("default").put("k", "v").session(&session).await.unwrap();
        let mut context = written.context;
        let stream = us.namespace("default").watch().snapshot().stream();
        let mut resume_token = resume_token_after(stream, "v").await;
        for mode in [ClusterKeyMode::Accept, ClusterKeyMode::Prefer, ClusterKeyMode::Require] {
            for region in ["us", "eu"] {
                let node = cluster.node(region);
                node.stop().await;
                node.config.cluster_key = Some("the first key of this cluster".into());
                node.config.cluster_key_mode = mode;
                node.start().await;
                cluster.wait_ready().await;
                // Each region uses the tokens of the other one.
                for (name, client) in [("us", &us), ("eu", &eu)] {
                    let (keys, value) =
                        (client.namespace("default"), format!("{mode:?} {region} {name}"));
                    let put = keys.put("k", value.clone()).context(context).session(&session);
                    context = put.await.unwrap().context;
                    let stream = keys.watch().resume(resume_token).stream();
                    resume_token = resume_token_after(stream, &value).await;
                }
            }
        }
        let seen = [(Actor { region: RegionId(1), incarnation: 1 }, 1)].into_iter().collect();
        let guessed_key = TokenKey::without_secret("test");
        let forged = encode_context(&guessed_key, NamespaceId::DEFAULT, b"k", &seen);
        let error = us.namespace("default").put("k", "w").context(forged).await.unwrap_err();
        assert_eq!(error.reason(), Some("CONTEXT_INVALID"));
        cluster.stop().await;
    }
}

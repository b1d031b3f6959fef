//! Coordinators that are lost between two steps. The tests take the steps themselves.

use std::time::Duration;

use futures::{FutureExt as _, future::join_all};
use tokio::time::Instant;
use tombolo_client::proto as pb;
use tombolo_core::{
    Content, HybridTime, RequestId, Rule,
    command::{Operation, Write},
    commit::{Attempt, Part, Step, StepOutcome, Verdict, Vote},
    typed::{Action, Mutation},
};
use tombolo_proto::v1::kv_service_client::KvServiceClient;
use tombolo_shard::Shard;
use tombolo_testing::{
    Certificates, Cluster, TIMEOUT, US_AND_EU, assert_reason, channel, new_request_id,
    repeat_until, wait_until, wait_until_equal, with_cluster_key,
    world::{World, held_by_all, marker, reason, with_home},
};

use super::{count_parts, separate, text, two_keys};

/// An attempt in `us` that puts one value under keys in two shards, or adds 1 to counters. The second shard has the decider.
pub(crate) struct Manual<'a> {
    cluster: &'a Cluster,
    attempt: Attempt,
    parts: Vec<Part>,
}

impl<'a> Manual<'a> {
    async fn begin(cluster: &'a Cluster, namespace: &str, keys: &[String; 2], value: &str) -> Self {
        cluster.wait_for_newest_level().await;
        Self::new(cluster, namespace, keys, value)
    }

    pub(crate) fn new(cluster: &'a Cluster, namespace: &str, keys: &[String], value: &str) -> Self {
        let shards = cluster.nodes.iter().find_map(|it| it.node.as_ref()).unwrap().shards();
        let content = Content::value(value.to_owned());
        let put =
            |key: String| Operation { key: key.into(), content: content.clone(), context: None };
        let add = |key: String| Mutation {
            key: key.into(),
            path: Vec::new(),
            action: Action::Add(1),
            context: None,
            expire: None,
        };
        let mut write = Write::new(shards.catalog().current().named(namespace).unwrap());
        match write.rule {
            Rule::Counter => write.mutations.extend(keys.iter().cloned().map(add)),
            _ => write.operations.extend(keys.iter().cloned().map(put)),
        }
        let pb::RequestId { client, number } = new_request_id();
        let (time, map) = (shards.clock().now(), shards.topology().splits.map());
        let parts = Part::divide(&write, RequestId { client, number }, time, &map);
        Self { cluster, attempt: Attempt { time, number: client }, parts }
    }

    async fn leader(&self, part: usize) -> Shard {
        let find = async || {
            let nodes = self.cluster.nodes.iter().filter(|it| it.config.region == "us");
            let mut led = nodes.filter_map(|it| it.node.as_ref()).flat_map(|it| it.shards().led());
            led.find(|it| {
                it.topology().splits.map().shard_of_hash(self.parts[part].hash) == it.id()
            })
        };
        repeat_until("the shard has a leader", find, Option::is_some).await.unwrap()
    }

    async fn take(&self, part: usize, step: Step) -> StepOutcome {
        self.leader(part)
            .await
            .commits()
            .step(step, false, Instant::now() + TIMEOUT)
            .await
            .unwrap()
            .0
    }

    /// Returns the verdict that commits.
    pub(crate) async fn prepare(&self) -> Verdict {
        let (attempt, part, decider) =
            (self.attempt, Box::new(self.parts[0].clone()), self.parts[1].hash);
        let vote = self.take(0, Step::Prepare { attempt, part, decider }).await.vote;
        let Some(Vote::Prepared(number)) = vote else { panic!("{vote:?}") };
        Verdict::Committed([(self.parts[0].hash, number)].into())
    }

    async fn decide(&self, verdict: &Verdict) -> Verdict {
        let (attempt, part, verdict) =
            (self.attempt, Box::new(self.parts[1].clone()), verdict.clone());
        self.take(1, Step::Decide { attempt, part, verdict, failure: None }).await.verdict.unwrap()
    }

    /// Leaves the first part unfinished.
    pub(crate) async fn commit_half(&self) {
        let verdict = self.prepare().await;
        assert_eq!(self.decide(&verdict).await, verdict);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_waits_for_the_part_of_a_decided_commit_also_after_restarts() {
    let mut cluster =
        Cluster::start_configured(&[("us", 3)], 2, |it| it.raft.balance = false).await;
    let keys = two_keys(&cluster, "k");
    for (node, restarts) in [(0, false), (1, false), (2, false), (0, true)] {
        let value = format!("{node} {restarts}");
        Manual::begin(&cluster, "default", &keys, &value).await.commit_half().await;
        for node in cluster.nodes.iter_mut().filter(|_| restarts) {
            node.stop().await;
        }
        for node in cluster.nodes.iter_mut().filter(|_| restarts) {
            node.start().await;
        }
        cluster.wait_ready().await;
        let get = pb::GetRequest {
            namespace: "default".into(),
            key: keys[0].clone().into(),
            ..Default::default()
        };
        let found =
            KvServiceClient::new(channel(&cluster.nodes[node]).await).get(get).await.unwrap();
        let kind = found.into_inner().versions.pop().and_then(|it| it.value?.kind);
        assert_eq!(kind, Some(pb::value::Kind::Data(value.into())));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_decision_commits_nothing_even_after_its_verdict_was_dropped() {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    let (names, keys) = (two_keys(&cluster, "k"), cluster.client("us").await.namespace("default"));
    let lost = Manual::begin(&cluster, "default", &names, "lost").await;
    let verdict = lost.prepare().await;
    keys.put(&names[0], "later").await.unwrap();
    assert_eq!(lost.decide(&verdict).await, Verdict::Aborted);

    let clock = || cluster.nodes[0].running().shards().clock();
    clock().set_offset_ms(3_600_000);
    let other = two_keys(&cluster, "other");
    keys.commit().put(&other[0], "1").put(&other[1], "1").await.unwrap();
    clock().set_offset_ms(7_200_000);
    let (decider, first) = (lost.leader(1).await, Attempt { time: HybridTime::ZERO, number: 0 });
    let has_none = async || decider.store().verdicts(first, 1).unwrap().is_empty();
    wait_until("the verdicts are dropped", has_none).await;
    drop(decider);
    assert_eq!(lost.decide(&lost.prepare().await).await, Verdict::Aborted);
    assert_eq!([text(&keys, &names[0]).await, text(&keys, &names[1]).await], ["later", ""]);

    // The floor is now an hour ahead.
    clock().set_offset_ms(0);
    let fresh = two_keys(&cluster, "fresh");
    let results = keys.commit().put(&fresh[0], "1").put(&fresh[1], "1").await.unwrap().results;
    assert!(results.iter().all(|it| it.time.physical_ms() <= clock().now().physical_ms()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_decider_without_a_majority_is_named_and_blocks_only_locked_keys() {
    let mut cluster =
        Cluster::start_in_zones(&[""; 3], 3, |it| it.placement.replicas = Some(1)).await;
    let [(near, near_host), (far, far_host)] =
        separate(&cluster, [1..2, 2..3]).await.map(|(shard, hosts)| (shard, hosts[0]));
    let [locked, free]: [String; 2] = cluster.keys_in(near, "k", 2).try_into().unwrap();
    let names = [locked, cluster.keys_in(far, "k", 1).remove(0)];
    Manual::begin(&cluster, "default", &names, "v").await.commit_half().await;
    cluster.nodes[far_host].stop().await;

    let mut kv = KvServiceClient::new(channel(&cluster.nodes[near_host]).await);
    let put = tombolo_testing::put_request(names[0].clone(), "blocked");
    let refused = kv.put(briefly(put)).await.unwrap_err();
    assert!(refused.message().contains(&format!("waits for shard {far}")), "{refused}");
    kv.put(tombolo_testing::put_request(free.clone(), "free")).await.unwrap();
    let delete = |key: &String| pb::Write {
        key: key.clone().into(),
        action: Some(pb::write::Action::Delete(pb::Remove {})),
        ..Default::default()
    };
    let writes = vec![delete(&free), delete(&names[1])];
    let commit = pb::CommitRequest { namespace: "default".into(), writes, ..Default::default() };
    let refused = kv.commit(briefly(commit)).await.unwrap_err();
    assert!(refused.message().contains(&format!("shard {far}")), "{refused}");
    assert!(["NO_QUORUM", "OUTCOME_UNKNOWN"].contains(&&reason(&refused)[..]), "{refused}");

    cluster.nodes[far_host].start().await;
    let keys = cluster.client("us").await.namespace("default");
    for (key, expected) in [(&names[0], "v"), (&names[1], "v"), (&free, "free")] {
        assert_eq!(text(&keys, key).await, expected);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_writes_that_wait_for_a_lock_leave_their_turns_to_others() {
    let mut cluster =
        Cluster::start_in_zones(&[""; 3], 3, |it| it.placement.replicas = Some(1)).await;
    let [(near, _), (far, far_host)] =
        separate(&cluster, [1..2, 2..3]).await.map(|(shard, hosts)| (shard, hosts[0]));
    let [locked, free]: [String; 2] = cluster.keys_in(near, "k", 2).try_into().unwrap();
    let names = [locked.clone(), cluster.keys_in(far, "k", 1).remove(0)];
    let commit = Manual::begin(&cluster, "default", &names, "v").await;
    let shard = commit.leader(0).await;
    let namespace = cluster.nodes[0].running().shards().catalog().current();
    let large = |key: &String| {
        let content = Content::value(vec![0; 1 << 20]);
        let operations = vec![Operation { key: key.clone().into(), content, context: None }];
        Write { operations, ..Write::new(namespace.named("default").unwrap()) }
    };
    let (to_locked, to_free) = (large(&locked), large(&free));
    {
        let four = |write| join_all((0..4).map(|_| shard.write(write, Instant::now() + TIMEOUT)));
        // The first four take all turns, and the key is locked while the others wait for them.
        let (mut first, mut waiting) = (Box::pin(four(&to_free)), Box::pin(four(&to_locked)));
        assert!((&mut first).now_or_never().is_none() && (&mut waiting).now_or_never().is_none());
        commit.commit_half().await;
        cluster.nodes[far_host].stop().await;
        assert!(first.await.iter().all(Result::is_ok));
        tokio::select! {
            biased;
            _ = waiting => panic!("the key is locked until their deadline"),
            last = shard.write(&to_free, Instant::now() + TIMEOUT / 2) => drop(last.unwrap()),
        }
    }
    drop(shard);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_succeeds_although_each_decision_waits_seconds_behind_other_writes() {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    let (names, keys) = (two_keys(&cluster, "k"), cluster.client("us").await.namespace("default"));
    {
        let other =
            Manual::begin(&cluster, "default", &two_keys(&cluster, "other"), &"v".repeat(1 << 20))
                .await;
        let (decider, large) = (other.leader(1).await, &other.parts[1].write);
        // These writes are not polled again, so they keep all turns of large writes until they are dropped.
        let take_turns = || {
            let mut writes =
                Box::pin(join_all((0..4).map(|_| decider.write(large, Instant::now() + TIMEOUT))));
            assert!((&mut writes).now_or_never().is_none());
            writes
        };
        let mut turns = take_turns();
        let backlog = async {
            for _ in 0..5 {
                tokio::time::sleep(Duration::from_secs(4)).await;
                drop(std::mem::replace(&mut turns, take_turns()));
            }
        };
        let commit = keys.commit().put(&names[0], "v").put(&names[1], "v".repeat(32 << 10));
        tokio::select! {
            result = commit.deadline(TIMEOUT) => assert!(result.unwrap().committed),
            () = backlog => panic!("the cleanup has aborted every attempt"),
        }
        let first = Attempt { time: HybridTime::ZERO, number: 0 };
        assert_eq!(decider.store().verdicts(first, 1).unwrap()[0].1, Verdict::Aborted);
    }
    cluster.stop().await;
}

fn briefly<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(Duration::from_secs(5));
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_a_split_and_a_new_replica_wait_for_a_part() {
    let mut cluster = Cluster::start(&US_AND_EU, 2).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    let (names, keys) = (two_keys(&cluster, "linked"), us.namespace("default"));
    Manual::begin(&cluster, "default", &names, "us").await.commit_half().await;
    eu.namespace("default").put(&names[0], "eu").ack_regions(1).await.unwrap();
    assert_eq!(count_parts(&cluster), 0);
    assert_eq!([text(&keys, &names[0]).await, text(&keys, &names[1]).await], ["eu", "us"]);

    let names = two_keys(&cluster, "joined");
    Manual::begin(&cluster, "default", &names, "v").await.commit_half().await;
    cluster.join("us", "").await;
    cluster.wait_for_placement("us").await;
    let more = two_keys(&cluster, "split");
    Manual::begin(&cluster, "default", &more, "v").await.commit_half().await;
    cluster.split(4).await;
    for key in names.iter().chain(&more) {
        assert_eq!(text(&keys, key).await, "v");
    }
    wait_until_equal(&us, &eu, "default").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_global_read_and_a_move_of_the_home_wait_for_a_part_and_an_erasure_removes_it() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create("homed", pb::Rule::Lww, with_home(held_by_all(), "us")).await;
    let (names, eu) = (two_keys(&world.cluster, "k"), world.client("eu").namespace("homed"));
    let secret = marker();
    Manual::begin(&world.cluster, "homed", &names, &secret).await.commit_half().await;
    assert_eq!(eu.get(&names[0]).global().await.unwrap().value().unwrap(), &secret);

    Manual::begin(&world.cluster, "homed", &names, "second").await.commit_half().await;
    world.apply("homed", with_home(held_by_all(), "eu")).await;
    assert_eq!([text(&eu, &names[0]).await, text(&eu, &names[1]).await], ["second"; 2]);

    world.apply("homed", with_home(held_by_all(), "us")).await;
    Manual::begin(&world.cluster, "homed", &names, &secret).await.prepare().await;
    world.client("us").admin().delete_namespace("homed", None).await.unwrap();
    wait_until("no file has the value", async || world.files_with("us", &secret).is_empty()).await;
    assert_eq!(count_parts(&world.cluster), 0);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parts_finish_or_abort_although_the_disk_has_filled_since_they_were_prepared() {
    let mut cluster = Cluster::start(&[("us", 1)], 2).await;
    let [decided, undecided] = ["decided", "undecided"].map(|it| two_keys(&cluster, it));
    Manual::begin(&cluster, "default", &undecided, "v").await.prepare().await;
    Manual::begin(&cluster, "default", &decided, "v").await.commit_half().await;
    cluster.node("us").stop().await;
    cluster.node("us").config.storage.reserve_bytes = u64::MAX;
    let keys = cluster.start_region("us").await.namespace("default");
    let texts = async |[a, b]: &[String; 2]| [text(&keys, a).await, text(&keys, b).await];
    assert_eq!([texts(&decided).await, texts(&undecided).await], [["v"; 2], [""; 2]]);

    let [a, b] = &decided;
    for commit in [keys.commit().put(a, "w").delete(b), keys.commit().delete(a).put(b, "w")] {
        assert_reason(&commit.await.unwrap_err(), "DISK_FULL");
    }
    assert_eq!(texts(&decided).await, ["v"; 2]);
    assert!(keys.commit().delete(a).delete(b).await.unwrap().committed);
    assert_eq!(texts(&decided).await, [""; 2]);
    assert_eq!(count_parts(&cluster), 0);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuilt_replica_has_the_prepared_part_and_finishes_it_as_the_leader() {
    let mut cluster = Cluster::start_in_zones(&[""; 5], 3, |config| {
        (config.placement.replicas, config.raft.balance) = (Some(3), false);
        (config.raft_log.retain_bytes, config.storage.flush_log_bytes) = (1 << 16, 1 << 16);
        config.drain.timeout = Duration::ZERO;
    })
    .await;
    let [(near, near_hosts), (far, far_hosts)] = separate(&cluster, [0..3, 2..5]).await;
    let (rebuilt, away) = (near_hosts[0], &far_hosts[1..]);
    let names = [near, far].map(|it| cluster.keys_in(it, "k", 1).remove(0));
    let keys = cluster.client("us").await.namespace("default");
    Manual::begin(&cluster, "default", &names, "v").await.commit_half().await;
    // The part stays while its decider has no majority.
    for &host in away {
        cluster.nodes[host].stop().await;
    }
    let log =
        |&host: &usize| cluster.nodes[host].running().consensus().group(near).unwrap().metrics();
    let prepared = near_hosts.iter().filter_map(|it| log(it).last_log).max();
    let filler = cluster.keys_in(near, "filler", 1).remove(0);
    wait_until("only a snapshot has the part", async || {
        keys.put(&filler, vec![7; 16 << 10]).await.unwrap();
        near_hosts.iter().all(|it| prepared <= log(it).purged)
    })
    .await;
    cluster.nodes[rebuilt].restart_damaged().await;
    cluster.make_leader_of(near, rebuilt).await;
    wait_until("all three replicas have the part", async || count_parts(&cluster) == 3).await;

    for &host in away {
        cluster.nodes[host].start().await;
    }
    assert_eq!([text(&keys, &names[0]).await, text(&keys, &names[1]).await], ["v"; 2]);
    wait_until("no part is left", async || count_parts(&cluster) == 0).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_tls_leaders_on_two_nodes_commit_report_failed_checks_and_resolve_a_part() {
    let certificates = Certificates::new();
    let cluster = Cluster::start_configured(&[("us", 3), ("eu", 1)], 2, |config| {
        certificates.protect(config);
        with_cluster_key(config);
        config.raft.balance = false;
    })
    .await;
    cluster.make_leader_of(cluster.catalog_shard(), 0).await;
    cluster.make_leader_of(cluster.data_shards()[0], 1).await;
    let keys_in =
        async |it| certificates.client_of(&cluster, it, "admin").await.namespace("default");
    let (us, eu, names) = (keys_in("us").await, keys_in("eu").await, two_keys(&cluster, "k"));
    let [a, b] = &names;
    let claim = || us.commit().check_absent(a).check_absent(b).put(a, "1").put(b, "1");
    assert!(claim().ack_regions(1).await.unwrap().committed);
    assert_eq!([text(&eu, a).await, text(&eu, b).await], ["1"; 2]);

    Manual::new(&cluster, "default", &names, "2").commit_half().await;
    let failed = claim().await.unwrap().failed;
    assert_eq!(Vec::from_iter(failed.iter().map(|it| &it.versions[0].value[..])), [b"2"; 2]);
    cluster.stop().await;
}

//! The change feed: events and their order, resuming, and the end of a watch.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures::StreamExt;
use tombolo_client::proto::watch_service_client::WatchServiceClient;
use tombolo_client::{
    Change, Client, Dot, Error, PreviousState, Version, Watch, WatchEvent, WatchItem, WatchStream,
    proto,
};
use tombolo_testing::{
    Cluster, TIMEOUT, US_AND_EU, frequent_cleanup, in_time, metric, no_cleanup, values,
    wait_for_namespace, wait_until, wait_until_equal, wait_until_no_tombstones, wait_until_paused,
    with_links_paused, world::reason,
};
use tonic::{Code, Status, Streaming, transport::Endpoint};
use tonic_types::StatusExt;

use tombolo::config::Config;

/// Short, so that tests do not wait for checkpoints.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(200);

/// A copy of a namespace, built only from watch events.
#[derive(Default)]
struct Mirror {
    has_siblings: bool,
    /// The values of a `siblings` namespace, from the writes that each change supersedes.
    siblings: BTreeMap<Bytes, BTreeMap<Dot, Bytes>>,
    /// The values of an `lww` namespace, from the changes that were current when they arrived.
    winners: BTreeMap<Bytes, Option<Bytes>>,
    /// The shard of each key.
    shards: BTreeMap<Bytes, u32>,
    /// The events applied, to detect repeats.
    applied: BTreeSet<(u32, Dot)>,
    resets: usize,
    /// The shards whose snapshot is not complete.
    shards_left: Option<u32>,
}

impl Mirror {
    fn with_siblings() -> Self {
        Self { has_siblings: true, ..Self::default() }
    }

    fn apply(&mut self, event: &WatchEvent) {
        match event {
            WatchEvent::Change(change) => self.apply_change(change),
            WatchEvent::Entry { shard, entry, deletion, .. } => {
                let version = |it: &Version| (it.dot, it.value.clone());
                let versions: BTreeMap<_, _> = entry.versions.iter().map(version).collect();
                let winner = entry.versions.first().map(|first| first.value.clone());
                self.winners.insert(entry.key.clone(), winner);
                let deletion = deletion.as_ref().map(|it| it.dot);
                let dots = versions.keys().copied().chain(deletion);
                self.applied.extend(dots.map(|dot| (*shard, dot)));
                self.siblings.insert(entry.key.clone(), versions);
                self.shards.insert(entry.key.clone(), *shard);
            }
            WatchEvent::SnapshotDone { shards_left, .. } => self.shards_left = Some(*shards_left),
            WatchEvent::Reset { shard, .. } => {
                self.resets += 1;
                let shards = &self.shards;
                self.siblings.retain(|key, _| shards.get(key) != Some(shard));
                self.winners.retain(|key, _| shards.get(key) != Some(shard));
            }
            WatchEvent::Checkpoint { .. } => {}
        }
    }

    fn apply_change(&mut self, change: &Change) {
        if change.current {
            self.winners.insert(change.key.clone(), change.value().cloned());
        }
        if !self.applied.insert(change.id()) {
            return;
        }
        self.shards.insert(change.key.clone(), change.shard);
        let siblings = self.siblings.entry(change.key.clone()).or_default();
        siblings.retain(|dot, _| !change.supersedes.contains(dot));
        siblings.extend(change.value().map(|value| (change.dot, value.clone())));
    }

    /// The same as [`values`] returns for a region with equal data.
    fn values(&self) -> Vec<(Vec<u8>, Vec<Vec<u8>>)> {
        if self.has_siblings {
            let live = self.siblings.iter().filter(|(_, siblings)| !siblings.is_empty());
            let values = |all: &BTreeMap<Dot, Bytes>| all.values().map(|it| it.to_vec()).collect();
            return live.map(|(key, siblings)| (key.to_vec(), values(siblings))).collect();
        }
        let live = self.winners.iter().filter_map(|(key, value)| Some((key, value.as_ref()?)));
        live.map(|(key, value)| (key.to_vec(), vec![value.to_vec()])).collect()
    }
}

async fn next(stream: &mut WatchStream) -> WatchItem {
    let item = tokio::time::timeout(TIMEOUT, stream.next()).await;
    item.expect("an event arrives").expect("the watch does not end").expect("no error")
}

async fn next_change(stream: &mut WatchStream) -> Change {
    in_time("a change arrives", async {
        loop {
            match next(stream).await.event {
                WatchEvent::Change(change) => return change,
                WatchEvent::Checkpoint { .. } => {}
                other => panic!("not a change: {other:?}"),
            }
        }
    })
    .await
}

/// Applies events until a checkpoint shows that none are pending.
async fn catch_up(stream: &mut WatchStream, mirror: &mut Mirror) {
    in_time("the watch has caught up", async {
        loop {
            let item = next(stream).await;
            mirror.apply(&item.event);
            if item.event == (WatchEvent::Checkpoint { shards_waiting: 0 }) {
                return;
            }
        }
    })
    .await;
}

/// Applies events until the mirror equals the region's data.
async fn catch_up_until_equal(
    stream: &mut WatchStream,
    mirror: &mut Mirror,
    client: &Client,
    namespace: &str,
) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        catch_up(stream, mirror).await;
        let expected = values(client, namespace).await;
        if mirror.values() == expected {
            return;
        }
        assert!(
            tokio::time::Instant::now() < deadline,
            "the mirror has {} keys, the region {}",
            mirror.values().len(),
            expected.len()
        );
    }
}

fn watch(client: &Client, namespace: &str) -> Watch {
    client.namespace(namespace).watch().checkpoint_interval(CHECKPOINT_INTERVAL)
}

/// Opens a stream, and waits for its initial checkpoint.
async fn open(watch: Watch) -> WatchStream {
    let mut stream = watch.stream();
    let first = next(&mut stream).await;
    assert!(matches!(first.event, WatchEvent::Checkpoint { .. }), "{first:?}");
    assert!(first.token.is_some());
    stream
}

async fn refusal(watch: Watch) -> Error {
    let mut stream = watch.stream();
    match tokio::time::timeout(TIMEOUT, stream.next()).await.expect("a response") {
        Some(Err(error)) => error,
        other => panic!("not refused: {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_reports_each_write_of_every_region_once_with_the_replaced_values() {
    // The last put must find the tombstone.
    let cluster = Cluster::start_configured(&US_AND_EU, 3, no_cleanup).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    us.namespace("default").put("early", "not reported").ack_regions(1).await.unwrap();
    let mut in_us = open(watch(&us, "default").previous()).await;
    let mut in_eu = open(watch(&eu, "default").previous()).await;
    let mut local = open(watch(&us, "default").local_only()).await;
    let mut from_eu = open(watch(&us, "default").origins(["eu"])).await;
    let mut range = open(watch(&us, "default").prefix("b").range("ba".."bz")).await;

    let put = us.namespace("default").put("k", "one").ack_regions(1).await.unwrap();
    let overwrite = eu.namespace("default").put("k", "two").ttl(Duration::from_secs(600));
    let overwrite = overwrite.ack_regions(1).await.unwrap();
    let deletion = us.namespace("default").delete("k").ack_regions(1).await.unwrap();
    let last = us.namespace("default").put("k", "three").ack_regions(1).await.unwrap();
    for stream in [&mut in_us, &mut in_eu] {
        let first = next_change(stream).await;
        assert_eq!((first.dot, first.key.as_ref()), (put.dot, &b"k"[..]));
        assert_eq!(first.value().unwrap(), "one");
        assert_eq!((first.origin_region.as_str(), first.time), ("us", put.time));
        assert!(first.previous.is_empty() && first.supersedes.is_empty());
        assert_eq!(first.group.size, 1);

        let second = next_change(stream).await;
        assert_eq!((second.dot, second.origin_region.as_str()), (overwrite.dot, "eu"));
        assert!(second.version.as_ref().unwrap().expire_time.is_some());
        let [(dot, PreviousState::Value(replaced))] = &second.previous[..] else {
            panic!("the replaced value is missing: {second:?}");
        };
        assert_eq!((*dot, replaced.value.as_ref()), (put.dot, &b"one"[..]));

        let third = next_change(stream).await;
        assert_eq!((third.dot, third.version.is_none()), (deletion.dot, true));
        assert_eq!(third.supersedes, [overwrite.dot]);
        let fourth = next_change(stream).await;
        assert_eq!(fourth.dot, last.dot);
        assert_eq!(fourth.previous, [(deletion.dot, PreviousState::Deleted)]);
        assert!(!fourth.has_lost());
    }
    let dots = [next_change(&mut local).await.dot, next_change(&mut local).await.dot];
    assert_eq!(dots, [put.dot, deletion.dot]);
    assert_eq!(next_change(&mut from_eu).await.dot, overwrite.dot);

    us.namespace("default").put("a", "outside").await.unwrap();
    us.namespace("default").put("bz", "outside").await.unwrap();
    us.namespace("default").put("bb", "inside").await.unwrap();
    assert_eq!(next_change(&mut range).await.key, "bb");

    // The changes of a commit share a group.
    let commit = us.namespace("default").commit();
    let commit = commit.put("{t}1", "v").put("{t}2", "v").put("{t}3", "v").await.unwrap();
    assert!(commit.committed);
    let mut batch = Vec::new();
    in_time("the commit arrives", async {
        while batch.len() < 3 {
            let change = next_change(&mut in_eu).await;
            if change.key.starts_with(b"{t}") {
                batch.push(change);
            }
        }
    })
    .await;
    assert!(batch.iter().all(|it| it.group == batch[0].group && it.group.size == 3));
    assert_eq!(batch[0].dot.seq, batch[0].group.first_seq);
    assert_eq!(batch[2].dot.seq, batch[0].group.first_seq + 2);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_and_the_changes_after_it_equal_the_data_of_the_region() {
    let (cluster, us, eu) = Cluster::start_pair(2).await;
    us.admin().create_namespace("carts", proto::Rule::Siblings).await.unwrap();
    wait_for_namespace(&eu, "carts").await;
    // More than one page of a snapshot per shard.
    let writes = (0..1600).map(|number| {
        let client = if number % 2 == 0 { &us } else { &eu };
        let namespace = client.namespace(if number % 4 < 2 { "default" } else { "carts" });
        async move { namespace.put(format!("k{number:04}"), "before").await.unwrap() }
    });
    futures::stream::iter(writes).buffer_unordered(32).collect::<Vec<_>>().await;

    let writer = async |client: Client, seed: usize| {
        for number in 0..400 {
            let keys = client.namespace(if number % 2 == 0 { "default" } else { "carts" });
            let key = format!("k{:04}", (number * 37 + seed) % 1700);
            match number % 5 {
                0 => keys.delete(key).await.unwrap(),
                _ => keys.put(key, format!("{seed}-{number}")).await.unwrap(),
            };
        }
    };
    let writers = [tokio::spawn(writer(us.clone(), 1)), tokio::spawn(writer(eu.clone(), 2))];
    let mut watches = [
        (watch(&us, "default").snapshot().stream(), Mirror::default(), &us, "default"),
        (watch(&eu, "carts").snapshot().stream(), Mirror::with_siblings(), &eu, "carts"),
    ];
    for (stream, mirror, _, _) in &mut watches {
        in_time("the snapshot is complete", async {
            while mirror.shards_left != Some(0) {
                let item = next(stream).await;
                mirror.apply(&item.event);
            }
        })
        .await;
    }
    for writer in writers {
        writer.await.unwrap();
    }
    for (stream, mirror, client, namespace) in &mut watches {
        catch_up_until_equal(stream, mirror, client, namespace).await;
        assert_eq!(mirror.resets, 0);
        assert!(mirror.values().len() > 700);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_resumes_in_another_region() {
    let mut cluster = Cluster::start(&[("us", 1), ("eu", 1), ("ap", 1)], 3).await;
    let us = cluster.client("us").await;
    let (eu, ap) = (cluster.client("eu").await, cluster.client("ap").await);
    let mut mirror = Mirror::default();
    let mut stream = watch(&us, "default").snapshot().stream();
    // The first checkpoint comes before the snapshot, which must not contain the writes.
    in_time("the snapshot is complete", async {
        while mirror.shards_left != Some(0) {
            mirror.apply(&next(&mut stream).await.event);
        }
    })
    .await;
    for number in 0..60 {
        us.namespace("default").put(format!("u{number}"), "us").ack_regions(2).await.unwrap();
    }
    in_time("the watch has 30 changes", async {
        while mirror.applied.len() < 30 {
            let item = next(&mut stream).await;
            mirror.apply(&item.event);
        }
    })
    .await;
    let token = stream.token().clone();
    drop(stream);
    let applied = mirror.applied.clone();
    cluster.node("us").stop().await;
    for number in 0..60 {
        ap.namespace("default").put(format!("u{number}"), "ap").await.unwrap();
    }

    let mut stream = open(watch(&eu, "default").resume(token.clone())).await;
    catch_up_until_equal(&mut stream, &mut mirror, &eu, "default").await;
    wait_until("eu has the writes of ap", async || {
        let found = values(&eu, "default").await;
        !found.is_empty() && found.iter().all(|(_, values)| *values == [b"ap".to_vec()])
    })
    .await;
    catch_up_until_equal(&mut stream, &mut mirror, &eu, "default").await;
    assert_eq!(mirror.resets, 0, "a change log was trimmed");
    assert_eq!(mirror.applied.len(), 120, "a write is missing");

    // Resuming from the same token repeats the same events, and none from before it.
    let mut repeated = Mirror { applied, ..Mirror::default() };
    let mut stream = open(watch(&ap, "default").resume(token)).await;
    in_time("the changes are repeated", async {
        while repeated.applied.len() < 120 {
            let change = next_change(&mut stream).await;
            repeated.apply(&WatchEvent::Change(change));
        }
    })
    .await;
    assert_eq!(repeated.applied, mirror.applied);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_that_is_newer_than_the_token_of_its_snapshot_misses_no_deletion() {
    let cluster = Cluster::start_configured(&[("us", 1)], 2, frequent_cleanup).await;
    let us = cluster.client("us").await;
    let keys = us.namespace("default");
    for number in 0..20 {
        keys.put(format!("k{number}"), "v").await.unwrap();
    }
    let mut mirror = Mirror::default();
    let mut stream = open(watch(&us, "default").snapshot()).await;
    let token = stream.token().clone();
    catch_up_until_equal(&mut stream, &mut mirror, &us, "default").await;
    drop(stream);
    for number in 0..10 {
        keys.delete(format!("k{number}")).await.unwrap();
    }
    wait_until_no_tombstones(&[&us]).await;

    let mut stream = open(watch(&us, "default").resume(token)).await;
    catch_up_until_equal(&mut stream, &mut mirror, &us, "default").await;
    assert_eq!((mirror.values().len(), mirror.resets), (10, 0));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_token_of_a_snapshot_that_waits_for_its_region_has_no_keys() {
    let world = tombolo_testing::world::World::start_with(&US_AND_EU, |_| {}).await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    let prefix = "p".repeat(2000);
    world.cut_off("eu");
    for number in 0..20 {
        us.namespace("default").put(format!("{prefix}{number}"), "v").await.unwrap();
    }
    let snapshot = |client| watch(client, "default").prefix(prefix.clone());
    let token = open(snapshot(&us).snapshot()).await.token().clone();
    let mut stream = open(snapshot(&eu).resume(token)).await;
    for _ in 0..3 {
        let event = stream.next().await.unwrap().unwrap().event;
        assert!(matches!(event, WatchEvent::Checkpoint { .. }), "{event:?}");
        assert!(stream.token().len() < prefix.len(), "{}", stream.token().len());
    }
    drop(stream);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resuming_after_the_logs_were_trimmed_resets_the_shards_and_sends_a_snapshot() {
    let mut cluster = Cluster::start_configured(&US_AND_EU, 2, |config| {
        frequent_cleanup(config);
        (config.watch.history_bytes, config.watch.history_time) = (0, Duration::ZERO);
        config.replication.change_log_bytes = 1 << 10;
    })
    .await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    let keys = us.namespace("default");
    let mut mirror = Mirror::default();
    let mut stream = watch(&us, "default").snapshot().stream();
    // Every write waits for eu, which would need a repair if the log were trimmed before.
    for number in 0..40 {
        keys.put(format!("k{number}"), "before").ack_regions(1).await.unwrap();
    }
    catch_up_until_equal(&mut stream, &mut mirror, &us, "default").await;
    let token = stream.token().clone();
    drop(stream);
    for number in 0..40 {
        match number % 3 {
            0 => keys.delete(format!("k{number}")).ack_regions(1).await.unwrap(),
            1 => keys.put(format!("k{number}"), "after").ack_regions(1).await.unwrap(),
            _ => keys.put(format!("new{number}"), "after").ack_regions(1).await.unwrap(),
        };
    }
    for client in [&us, &eu] {
        wait_until("the logs of both shards are trimmed", async || {
            let mut stream = watch(client, "default").resume(token.clone()).stream();
            let mut reset = BTreeSet::new();
            loop {
                match next(&mut stream).await.event {
                    WatchEvent::Reset { shard, .. } => _ = reset.insert(shard),
                    WatchEvent::Checkpoint { shards_waiting: 0 } if !reset.is_empty() => break,
                    WatchEvent::Change(_) => return false,
                    _ => {}
                }
            }
            reset.len() == 2
        })
        .await;
    }
    let mut stream = open(watch(&eu, "default").resume(token)).await;
    catch_up_until_equal(&mut stream, &mut mirror, &eu, "default").await;
    assert_eq!(mirror.resets, 2);
    assert!(metric(cluster.node("eu"), "tombolo_watch_resets_total").await >= 2.0);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_survives_restarts_of_every_node() {
    let mut cluster = Cluster::start(&[("us", 3), ("eu", 1)], 4).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    let mut mirror = Mirror::default();
    let mut stream = open(watch(&us, "default").snapshot()).await;
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let writer = |client: Client, seed: usize| {
        let stopped = stopped.clone();
        tokio::spawn(async move {
            let mut number = seed;
            while !*stopped.borrow() {
                let keys = client.namespace("default");
                let key = format!("k{}", number % 97);
                match number % 7 {
                    0 => keys.delete(key).await.expect("deleted"),
                    _ => keys.put(key, format!("{seed}-{number}")).await.expect("written"),
                };
                number += 2;
                tokio::time::sleep(Duration::from_millis(25)).await;
            }
        })
    };
    let writers = [writer(us.clone(), 0), writer(eu.clone(), 1)];
    for index in 0..3 {
        cluster.nodes[index].stop().await;
        let before = mirror.applied.len();
        in_time("the watch continues", async {
            while mirror.applied.len() < before + 20 {
                let item = next(&mut stream).await;
                mirror.apply(&item.event);
            }
        })
        .await;
        cluster.nodes[index].start().await;
        cluster.wait_ready().await;
    }
    stop.send(true).unwrap();
    for writer in writers {
        writer.await.unwrap();
    }
    wait_until_equal(&us, &eu, "default").await;
    catch_up_until_equal(&mut stream, &mut mirror, &us, "default").await;
    assert_eq!(mirror.resets, 0);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_conflict_is_reported_with_the_same_id_in_every_region() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    us.admin().create_namespace("carts", proto::Rule::Siblings).await.unwrap();
    wait_for_namespace(&eu, "carts").await;
    let mut streams = Vec::new();
    let mut writes = BTreeMap::new();
    with_links_paused(&us, &eu, async || {
        for (name, client) in [("us", &us), ("eu", &eu)] {
            for namespace in ["default", "carts"] {
                streams.push(open(watch(client, namespace)).await);
                let written = client.namespace(namespace).put("k", name).await.unwrap();
                writes.insert((namespace, name), (written.time, written.dot));
            }
        }
    })
    .await;

    let lww = [writes[&("default", "us")], writes[&("default", "eu")]];
    let (winner, loser) = (lww.iter().max().unwrap().1, lww.iter().min().unwrap().1);
    let mut ids = BTreeSet::new();
    for (index, stream) in streams.iter_mut().enumerate() {
        let (first, second) = (next_change(stream).await, next_change(stream).await);
        assert!(first.concurrent == Default::default(), "{first:?}");
        if index % 2 == 1 {
            assert_eq!(second.concurrent.beside, [first.dot]);
            continue;
        }
        // The change that arrives second reports the conflict.
        if second.dot == winner {
            let [(beaten, id)] = &second.concurrent.beat[..] else { panic!("{second:?}") };
            assert_eq!(*beaten, loser);
            ids.insert(id.clone());
        } else {
            assert!(second.has_lost());
            let (beaten_by, id) = second.concurrent.lost_to.clone().unwrap();
            assert_eq!((second.dot, beaten_by), (loser, winner));
            ids.insert(id);
        }
    }
    assert_eq!(ids.len(), 1, "{ids:?}");
    assert_eq!(ids.first().unwrap().len(), 32);

    // A write that settles a conflict supersedes both siblings.
    let seen = eu.namespace("carts").get("k").await.unwrap();
    assert_eq!(seen.versions.len(), 2);
    eu.namespace("carts").put("k", "both").context(seen.context).await.unwrap();
    for index in [1, 3] {
        let settled = next_change(&mut streams[index]).await;
        let replaced: BTreeSet<Dot> = settled.supersedes.iter().copied().collect();
        let both = [writes[&("carts", "us")].1, writes[&("carts", "eu")].1];
        assert_eq!(replaced, both.into_iter().collect());
        assert!(settled.concurrent.beside.is_empty());
    }
    cluster.stop().await;
}

type RawStream = Streaming<proto::WatchResponse>;

/// Opens a stream without the client library, which would resume it when it ends.
async fn raw_watch(address: &str, request: proto::WatchRequest) -> Result<RawStream, Status> {
    let channel =
        Endpoint::from_shared(format!("http://{address}")).expect("an address").connect_lazy();
    let mut client = WatchServiceClient::new(channel);
    Ok(client.watch(request).await?.into_inner())
}

fn raw_request(start: Option<proto::watch_request::Start>) -> proto::WatchRequest {
    proto::WatchRequest { namespace: "default".into(), start, ..Default::default() }
}

/// Reads to the end. Returns the final status, its resume token, and the responses before it.
async fn read_to_end(mut stream: RawStream) -> (Status, Bytes, Vec<proto::WatchResponse>) {
    let mut responses = Vec::new();
    in_time("the watch ends", async {
        loop {
            match stream.next().await {
                Some(Ok(response)) => responses.push(response),
                Some(Err(status)) => {
                    let token = resume_token(&status);
                    return (status, token, responses);
                }
                None => panic!("the stream ended without a status"),
            }
        }
    })
    .await
}

fn resume_token(status: &Status) -> Bytes {
    let info = status.get_details_error_info();
    let token = info.and_then(|info| info.metadata.get("resume_token").cloned());
    token.map(|token| STANDARD.decode(token).expect("base64")).unwrap_or_default().into()
}

fn changed_keys(responses: &[proto::WatchResponse]) -> BTreeSet<Vec<u8>> {
    use proto::watch_event::Body;
    let events = responses.iter().flat_map(|response| &response.events);
    let keys = events.filter_map(|event| match event.body.as_ref()? {
        Body::Change(change) => Some(change.key.to_vec()),
        Body::SnapshotEntry(entry) => Some(entry.key.to_vec()),
        Body::SnapshotDone(_) | Body::Reset(_) | Body::Checkpoint(_) => None,
    });
    keys.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_watch_ends_with_a_valid_resume_token() {
    let mut cluster = Cluster::start_configured(&[("us", 1)], 2, |config| {
        config.watch.stall_timeout = Duration::from_millis(300);
    })
    .await;
    let us = cluster.client("us").await;
    let mut all = BTreeSet::new();
    // More than the buffers of the connection and the stream hold.
    for number in 0..160 {
        let key = format!("k{number}");
        us.namespace("default").put(key.clone(), vec![7; 64 << 10]).await.unwrap();
        all.insert(key.into_bytes());
    }
    let address = cluster.node("us").config.listen.client.clone();
    let snapshot = Some(proto::watch_request::Start::Snapshot(proto::Snapshot {}));
    let stream = raw_watch(&address, raw_request(snapshot)).await.unwrap();
    let ends = "tombolo_watch_ends_total{reason=\"WATCH_TOO_SLOW\"}";
    wait_until("the watch ends", async || metric(cluster.node("us"), ends).await >= 1.0).await;
    let (status, token, responses) = read_to_end(stream).await;
    assert_eq!(
        (status.code(), reason(&status).as_str()),
        (Code::ResourceExhausted, "WATCH_TOO_SLOW")
    );
    let last = responses.iter().rev().find(|it| !it.resume_token.is_empty()).unwrap();
    assert_eq!(last.resume_token, token);
    let mut keys = changed_keys(&responses);
    assert!(keys.len() < all.len(), "the snapshot was complete");

    let resume = |token| raw_request(Some(proto::watch_request::Start::ResumeToken(token)));
    let mut stream = raw_watch(&address, resume(token)).await.unwrap();
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while keys != all {
        let response = tokio::time::timeout_at(deadline, stream.next()).await.expect("all keys");
        keys.extend(changed_keys(&[response.unwrap().unwrap()]));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_node_ends_its_watches_with_a_resume_token() {
    let mut cluster = Cluster::start(&[("us", 1)], 2).await;
    let us = cluster.client("us").await;
    let address = cluster.node("us").config.listen.client.clone();
    let mut stream = raw_watch(&address, raw_request(None)).await.unwrap();
    stream.next().await.unwrap().unwrap();
    us.namespace("default").put("seen", "v").await.unwrap();
    let response = stream.next().await.unwrap().unwrap();
    assert_eq!(changed_keys(&[response]).len(), 1);
    assert_eq!(metric(cluster.node("us"), "tombolo_watchers").await, 1.0);

    let ((status, token, _), ()) = tokio::join!(read_to_end(stream), cluster.node("us").stop());
    assert_eq!((status.code(), reason(&status).as_str()), (Code::Unavailable, "DRAINING"));
    let us = cluster.start_region("us").await;
    us.namespace("default").put("after", "v").await.unwrap();
    let mut stream = open(watch(&us, "default").resume(token)).await;
    assert_eq!(next_change(&mut stream).await.key, "after");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_node_gives_the_watcher_of_a_quiet_prefix_a_current_token() {
    let mut cluster = Cluster::start(&[("us", 1)], 2).await;
    let keys = cluster.client("us").await.namespace("default");
    let address = cluster.node("us").config.listen.client.clone();
    let request = proto::WatchRequest {
        prefix: "quiet".into(),
        checkpoint_interval: Some(prost_types::Duration { seconds: 600, nanos: 0 }),
        ..raw_request(None)
    };
    let stream = raw_watch(&address, request.clone()).await.unwrap();
    for number in 0..20 {
        keys.put(format!("busy{number}"), "v").await.unwrap();
    }
    // A new watcher begins at the end of the change log.
    let mut new = raw_watch(&address, request).await.unwrap();
    let current = new.next().await.unwrap().unwrap().resume_token;
    drop(new);

    let ((status, token, responses), ()) =
        tokio::join!(read_to_end(stream), cluster.node("us").stop());
    assert_eq!(reason(&status), "DRAINING");
    assert_eq!(token, current);
    // The client library resumes from the last response.
    assert_eq!(responses.last().unwrap().resume_token, current);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_token_of_a_stopping_node_covers_no_change_that_was_not_sent() {
    let mut cluster = Cluster::start(&[("us", 1)], 2).await;
    let keys = cluster.client("us").await.namespace("default");
    let address = cluster.node("us").config.listen.client.clone();
    let request = proto::WatchRequest { prefix: "k".into(), ..raw_request(None) };
    let stream = raw_watch(&address, request.clone()).await.unwrap();
    let mut all = BTreeSet::new();
    // More than the buffers of the connection and the stream hold.
    for number in 0..60 {
        keys.put(format!("other{number}"), "v").await.unwrap();
        keys.put(format!("k{number}"), vec![7; 64 << 10]).await.unwrap();
        all.insert(format!("k{number}").into_bytes());
    }
    let read_late = async {
        let is_closed = async || tokio::net::TcpStream::connect(&address).await.is_err();
        tokio::time::timeout(Duration::from_secs(1), wait_until("the stop", is_closed)).await.ok();
        let mut stream = stream;
        let mut responses = Vec::new();
        while let Some(Ok(response)) = stream.next().await {
            responses.push(response);
        }
        responses
    };
    let (responses, ()) = tokio::join!(read_late, cluster.node("us").stop());
    let mut received = changed_keys(&responses);
    let last = responses.into_iter().rfind(|it| !it.resume_token.is_empty()).unwrap();

    cluster.start_region("us").await;
    let start = Some(proto::watch_request::Start::ResumeToken(last.resume_token));
    let mut stream = raw_watch(&address, proto::WatchRequest { start, ..request }).await.unwrap();
    let read_rest = async {
        while received != all {
            received.extend(changed_keys(&[stream.next().await.unwrap().unwrap()]));
        }
    };
    tokio::time::timeout(TIMEOUT, read_rest).await.expect("no change is lost");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_quorum_ends_and_refuses_watches() {
    // The stopping nodes transfer no leadership, so the last node still has an outdated leader.
    let no_transfer = |config: &mut Config| config.drain.timeout = Duration::from_millis(1);
    let mut cluster = Cluster::start_configured(&[("us", 3)], 2, no_transfer).await;
    let address = cluster.nodes[2].config.listen.client.clone();
    let mut stream = raw_watch(&address, raw_request(None)).await.unwrap();
    stream.next().await.unwrap().unwrap();
    for node in &mut cluster.nodes[..2] {
        node.stop().await;
    }
    let (status, token, _) = read_to_end(stream).await;
    assert_eq!((status.code(), reason(&status).as_str()), (Code::Unavailable, "NO_LEADER"));
    let refused = raw_watch(&address, raw_request(None)).await.expect_err("no leader");
    assert_eq!(reason(&refused), "NO_LEADER");

    for node in &mut cluster.nodes[..2] {
        node.start().await;
    }
    cluster.wait_ready().await;
    let us = cluster.client("us").await;
    let mut stream = open(watch(&us, "default").resume(token)).await;
    us.namespace("default").put("k", "v").await.unwrap();
    assert_eq!(next_change(&mut stream).await.key, "k");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resuming_in_a_region_behind_the_token_waits_and_reports_it() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    eu.admin().pause_link("us").await.unwrap();
    wait_until_paused(&eu).await;
    let mut stream = open(watch(&us, "default")).await;
    us.namespace("default").put("k", "1").await.unwrap();
    next_change(&mut stream).await;
    let token = stream.token().clone();
    us.namespace("default").put("k", "2").await.unwrap();

    let mut stream = open(watch(&eu, "default").resume(token)).await;
    eu.namespace("default").put("other", "v").await.unwrap();
    in_time("a shard waits", async {
        while next(&mut stream).await.event != (WatchEvent::Checkpoint { shards_waiting: 1 }) {}
    })
    .await;
    eu.admin().resume_link("us").await.unwrap();
    let mut values = BTreeMap::new();
    in_time("both values arrive", async {
        while values.len() < 2 {
            let change = next_change(&mut stream).await;
            values.insert(change.key.clone(), change.value().cloned());
        }
    })
    .await;
    assert_eq!(values[&b"k"[..]].as_deref(), Some(&b"2"[..]), "the token covers the first write");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_cannot_be_served_ends_with_the_reason() {
    let mut cluster = Cluster::start_configured(&[("us", 1)], 2, |config| {
        config.watch.max_watchers = 3;
    })
    .await;
    // `retry_limit` leaves no time to repeat a slow attempt.
    let us = cluster.client("us").await.reconnect(|it| it.attempt_timeout = TIMEOUT).await.unwrap();
    us.admin().create_namespace("orders", proto::Rule::Lww).await.unwrap();
    let token = open(watch(&us, "orders")).await.token().clone();
    let retry_limit = Duration::from_millis(100);
    let reasons = [
        (watch(&us, "nowhere"), "NAMESPACE_NOT_FOUND"),
        (watch(&us, "default").resume(token.clone()), "RESUME_TOKEN_MISMATCH"),
        (watch(&us, "orders").prefix("a").resume(token.clone()), "RESUME_TOKEN_MISMATCH"),
        (watch(&us, "orders").local_only().resume(token.clone()), "RESUME_TOKEN_MISMATCH"),
        (watch(&us, "orders").resume("nonsense"), "RESUME_TOKEN_INVALID"),
        (watch(&us, "orders").range("b".."a"), "REQUEST_INVALID"),
        (watch(&us, "orders").local_only().origins(["us"]), "REQUEST_INVALID"),
        (watch(&us, "orders").origins(["mars"]), "REGION_NOT_FOUND"),
        (watch(&us, "orders").checkpoint_interval(Duration::ZERO), "REQUEST_INVALID"),
        (watch(&us, "orders").prefix("x".repeat(5000)), "KEY_TOO_LONG"),
    ];
    for (watch, reason) in reasons {
        let error = refusal(watch.give_up_after(retry_limit)).await;
        assert_eq!(error.reason(), Some(reason), "{error}");
    }

    let mut streams = Vec::new();
    wait_until("the dropped watches no longer count", async || {
        let mut stream = watch(&us, "orders").give_up_after(retry_limit).stream();
        match tokio::time::timeout(TIMEOUT, stream.next()).await.expect("a response") {
            Some(Ok(_)) => streams.push(stream),
            Some(Err(error)) if error.reason() == Some("OVERLOADED") => {}
            other => panic!("{other:?}"),
        }
        streams.len() == 3
    })
    .await;
    let full = refusal(watch(&us, "orders").give_up_after(retry_limit)).await;
    assert_eq!(full.reason(), Some("OVERLOADED"), "{full}");

    us.admin().delete_namespace("orders", None).await.unwrap();
    for stream in &mut streams {
        let ended = in_time("the watch ends", async {
            loop {
                match stream.next().await {
                    Some(Ok(WatchItem { event: WatchEvent::Checkpoint { .. }, .. })) => {}
                    Some(Err(error)) => break error,
                    other => panic!("{other:?}"),
                }
            }
        })
        .await;
        assert_eq!(ended.reason(), Some("NAMESPACE_NOT_FOUND"));
    }
    us.admin().create_namespace("orders", proto::Rule::Lww).await.unwrap();
    wait_until("the ended watches no longer count", async || {
        metric(cluster.node("us"), "tombolo_watchers").await == 0.0
    })
    .await;
    let mismatch = refusal(watch(&us, "orders").resume(token)).await;
    assert_eq!(mismatch.reason(), Some("RESUME_TOKEN_MISMATCH"), "the namespace is a new one");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_region_refuses_watches_and_resuming_elsewhere_resets_its_lost_writes() {
    let mut cluster = Cluster::start(&[("us", 1), ("eu", 1), ("ap", 1)], 2).await;
    let (us, ap) = (cluster.client("us").await, cluster.client("ap").await);
    us.namespace("default").put("kept", "v").ack_regions(2).await.unwrap();
    cluster.node("us").stop().await;
    cluster.node("eu").stop().await;
    let mut mirror = Mirror::default();
    let mut stream = watch(&ap, "default").snapshot().stream();
    for number in 0..10 {
        ap.namespace("default").put(format!("alone{number}"), "v").await.unwrap();
    }
    catch_up_until_equal(&mut stream, &mut mirror, &ap, "default").await;
    assert_eq!(mirror.values().len(), 11);
    let token = stream.token().clone();
    drop(stream);
    cluster.node("ap").stop().await;
    for name in ["us", "eu"] {
        cluster.node(name).start().await;
    }
    cluster.wait_ready().await;
    let us = cluster.client("us").await;
    us.admin().fence_region("ap").await.unwrap();
    let ap = cluster.start_region("ap").await;
    wait_until("ap refuses the watch because it is fenced", async || {
        let mut stream = watch(&ap, "default").resume(token.clone()).stream();
        loop {
            match tokio::time::timeout(TIMEOUT, stream.next()).await.expect("a response") {
                Some(Ok(WatchItem { event: WatchEvent::Checkpoint { .. }, .. })) => {}
                Some(Err(error)) => return error.reason() == Some("REGION_FENCED"),
                other => panic!("{other:?}"),
            }
        }
    })
    .await;

    // The unreplicated writes of ap will never reach us, so the watch resets their shards.
    let mut stream = open(watch(&us, "default").resume(token.clone())).await;
    let (winners, shards) = (mirror.winners.clone(), mirror.shards.clone());
    let mut moved = Mirror { winners, shards, ..Mirror::default() };
    catch_up_until_equal(&mut stream, &mut moved, &us, "default").await;
    assert!(moved.resets > 0);
    assert_eq!(moved.values().len(), 1);

    // The watch also survives the next incarnation of ap.
    let resumed = watch(&ap, "default").resume(token).give_up_after(TIMEOUT);
    us.admin().add_region("ap", 0, vec![]).await.unwrap();
    wait_until("ap serves watches again", async || {
        let probe = resumed.clone();
        matches!(tokio::time::timeout(TIMEOUT, probe.stream().next()).await, Ok(Some(Ok(_))))
    })
    .await;
    let mut stream = resumed.stream();
    catch_up_until_equal(&mut stream, &mut mirror, &ap, "default").await;
    assert!(mirror.resets > 0);
    assert_eq!(mirror.values(), values(&us, "default").await);
    cluster.stop().await;
}

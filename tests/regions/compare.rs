//! Comparisons of regions tell damage from writes in flight.

use tokio::time::Instant;
use tombolo_client::{
    Client,
    proto::{
        DifferenceCause::{self, Damage, InFlight, Undecided},
        ShardDifferences,
    },
};
use tombolo_core::{
    NamespaceId, Rule, VersionVector,
    command::{Merge, Stage},
    repair::RecordDiff,
};
use tombolo_testing::{
    Cluster, Outcome, TIMEOUT, US_AND_EU, small_log, tombolo, wait_until, with_links_paused,
};

use crate::api::activity::events;

async fn compare(client: &Client, peer: &str, limit: u32) -> ShardDifferences {
    let mut shards = Vec::new();
    wait_until("the shard is compared", async || {
        shards = client.admin().list_differences(peer, "default", limit).await.unwrap().shards;
        !shards.is_empty()
    })
    .await;
    shards.remove(0)
}

fn cause_of(found: &ShardDifferences, key: &str) -> DifferenceCause {
    found.keys.iter().find(|it| it.key == key).expect(key).cause()
}

async fn verify(cluster: &Cluster, flags: &str) -> Outcome {
    let regions = cluster.nodes.iter().map(|it| &it.config.listen.client);
    tombolo("ctl verify -o jsonl").args(regions).words(flags).await
}

/// Gives eu the key `extra` without a write, as if us had lost it.
async fn damage(cluster: &Cluster, eu: &Client) {
    eu.namespace("default").put("model", "v").ack_regions(1).await.unwrap();
    let [source, shard] = [0, 1].map(|it| cluster.nodes[it].running().shards().catalog_shard());
    let namespace = NamespaceId::DEFAULT;
    let record = shard.record(namespace, &"model".into()).await.unwrap().unwrap();
    wait_until("eu has the key", async || {
        let merge = Merge {
            namespace,
            rule: Rule::Lww,
            local: shard.actor(),
            source: source.actor(),
            time: shard.clock().now(),
            source_frontier: shard.frontier(namespace),
            diffs: vec![RecordDiff::new("extra".into(), &record, &VersionVector::new())],
        };
        shard.merge(merge, Instant::now() + TIMEOUT).await.unwrap().is_some()
    })
    .await;
}

/// Runs `work` while both regions put and delete the same keys without a pause, but none forever.
async fn under_writes(us: &Client, eu: &Client, work: impl Future<Output = ()>) {
    let write = async |client: &Client| {
        for number in 0..u32::MAX {
            let (keys, key) =
                (client.namespace("default"), format!("busy{}-{}", number / 14, number % 7));
            match number % 3 {
                0 => drop(keys.delete(key).await.unwrap()),
                _ => drop(keys.put(key, "v").await.unwrap()),
            }
        }
    };
    tokio::select! {
        () = write(us) => unreachable!(),
        () = write(eu) => unreachable!(),
        () = work => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn constant_writes_are_no_damage_and_hide_none() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    Box::pin(under_writes(&us, &eu, async {
        for _ in 0..10 {
            let found = compare(&us, "eu", 0).await;
            assert_ne!(found.cause(), Damage, "{found:?}");
        }
        assert_eq!(verify(&cluster, "").await.rows()[0]["verdict"], "EQUAL");
    }))
    .await;

    damage(&cluster, &eu).await;
    Box::pin(under_writes(&us, &eu, async {
        for (client, peer) in [(&us, "eu"), (&eu, "us")] {
            wait_until("the damage is found at different frontiers", async || {
                let found = compare(client, peer, 1).await;
                found.cause() == Damage && cause_of(&found, "extra") == Damage && !found.same_point
            })
            .await;
        }
        let Outcome { code, out, .. } = verify(&cluster, "").await;
        assert!(code == Some(1) && out.contains("extra") && !out.contains("busy"), "{out}");
    }))
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_is_neither_damage_nor_equality() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    let keys = us.namespace("default");
    keys.put("deleted", "v").ack_regions(1).await.unwrap();
    with_links_paused(&us, &eu, async || {
        keys.delete("deleted").await.unwrap();
        for number in 0..20 {
            keys.put(format!("new{number}"), "v").await.unwrap();
        }
        let ahead = compare(&us, "eu", 100).await;
        assert_eq!((ahead.cause(), ahead.in_flight_keys), (InFlight, 21));
        let behind = compare(&eu, "us", 100).await;
        assert_eq!(
            [cause_of(&behind, "deleted"), cause_of(&behind, "new0")],
            [Undecided, InFlight]
        );
        assert_eq!(verify(&cluster, "--timeout 3s").await.code, Some(6));
    })
    .await;

    damage(&cluster, &eu).await;
    with_links_paused(&us, &eu, async || {
        for number in 0..20 {
            keys.put(format!("new{number}"), "w").await.unwrap();
        }
        wait_until("the damage is found beyond the limit", async || {
            let found = compare(&us, "eu", 1).await;
            found.cause() == Damage && cause_of(&found, "extra") == Damage
        })
        .await;
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requested_repairs_end_under_writes_and_keep_what_their_source_has_lost() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    damage(&cluster, &eu).await;
    Box::pin(under_writes(&us, &eu, async {
        cluster.command("eu", "ctl repair us default --wait").await.succeeds();
        cluster.command("us", "ctl repair eu default --wait").await.succeeds();
    }))
    .await;
    for region in [&us, &eu] {
        assert!(region.namespace("default").get("extra").await.unwrap().value().is_some());
    }
    events::wait_for(&us, "repair", "a comparison with eu found damaged data").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_routine_comparison_discards_what_a_needless_repair_has_staged() {
    let cluster = Cluster::start_configured(&US_AND_EU, 1, small_log).await;
    let [us, eu] = [0, 1].map(|node| cluster.nodes[node].running().shards().catalog_shard());
    let namespace = NamespaceId::DEFAULT;
    let stage = Stage {
        namespace,
        local: us.actor(),
        source: eu.actor(),
        time: us.clock().now(),
        outdated_keys: Vec::new(),
        diffs: vec![RecordDiff::absent("key".into())],
        ledger: Vec::new(),
    };
    let staged = us.stage(stage, Instant::now() + TIMEOUT).await;
    assert_eq!(staged.unwrap().unwrap().changed, 1);
    let is_discarded = async || us.store().staged_source(namespace) != Some(eu.actor());
    wait_until("the staged record is discarded", is_discarded).await;
    cluster.stop().await;
}

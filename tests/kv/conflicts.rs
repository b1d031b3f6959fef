//! The ledger and open conflicts: listing, restoring and resolving them, retention and limits.

use std::time::{Duration, SystemTime};

use futures::StreamExt;
use tombolo_client::{Client, ConflictFilter, Dot, Resolution, WatchEvent, proto};
use tombolo_testing::{
    Cluster, TIMEOUT, US_AND_EU, frequent_cleanup, in_time, metric, no_cleanup, wait_for_namespace,
    wait_until, with_links_paused,
};

const HOUR: Duration = Duration::from_secs(3600);

/// Sets all clocks two hours ahead. `us` comes last, so that no region sees a write of its future.
fn skip_two_hours(cluster: &Cluster) {
    for node in cluster.nodes.iter().rev() {
        node.running().clock().set_offset_ms(2 * 3_600_000);
    }
}

/// Writes the keys in `us` and then in `eu`, while neither region receives the writes of the other.
async fn write_conflicting(us: &Client, eu: &Client, namespace: &str, keys: &[&str]) {
    with_links_paused(us, eu, async || {
        for (name, client) in [("us", us), ("eu", eu)] {
            for key in keys {
                let value = format!("{key} of {name}");
                client.namespace(namespace).put(*key, value).await.expect("written");
            }
        }
    })
    .await;
}

async fn ledger(client: &Client, namespace: &str) -> Vec<proto::Conflict> {
    let filter = ConflictFilter::default();
    client.conflicts(namespace).list(&filter, 1000).await.expect("listed").rows
}

async fn ids(client: &Client, namespace: &str) -> Vec<String> {
    let mut ids: Vec<_> = ledger(client, namespace).await.into_iter().map(|row| row.id).collect();
    ids.sort_unstable();
    ids
}

async fn wait_for_conflicts(us: &Client, eu: &Client, namespace: &str, count: usize) {
    wait_until("both regions list the conflicts", async || {
        ledger(us, namespace).await.len() == count && ledger(eu, namespace).await.len() == count
    })
    .await;
}

async fn value(client: &Client, namespace: &str, key: &str) -> String {
    let got = client.namespace(namespace).get(key).await.expect("read");
    String::from_utf8(got.value().cloned().unwrap_or_default().to_vec()).expect("text")
}

fn data(version: Option<&proto::Version>) -> String {
    match version.and_then(|version| version.value.as_ref()?.kind.as_ref()) {
        Some(proto::value::Kind::Data(data)) => String::from_utf8(data.to_vec()).expect("text"),
        Some(_) | None => "-".to_owned(),
    }
}

fn origin(version: Option<&proto::Version>) -> &str {
    version.map_or("", |version| version.origin_region.as_str())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_regions_list_the_same_conflicts_and_either_can_restore_a_loser() {
    let (cluster, us, eu) = Cluster::start_pair(3).await;
    write_conflicting(&us, &eu, "default", &["a", "b", "cart"]).await;
    wait_for_conflicts(&us, &eu, "default", 3).await;
    assert_eq!(ids(&us, "default").await, ids(&eu, "default").await);
    for row in ledger(&us, "default").await {
        assert_eq!((origin(row.winner.as_ref()), origin(row.loser.as_ref())), ("eu", "us"));
        assert_eq!(row.cause(), proto::ConflictCause::Rule);
        assert_eq!(data(row.loser.as_ref()), "-", "lists contain no values");
    }

    let count = async |filter: ConflictFilter| {
        eu.conflicts("default").list(&filter, 1000).await.unwrap().rows.len()
    };
    let filter = ConflictFilter::default();
    assert_eq!(count(ConflictFilter { key_prefix: "ca".into(), ..filter.clone() }).await, 1);
    for (region, expected) in [("us", 3), ("eu", 0)] {
        let origin_region = Some(region.into());
        assert_eq!(count(ConflictFilter { origin_region, ..filter.clone() }).await, expected);
    }
    let (now, hour) = (SystemTime::now(), Duration::from_secs(3600));
    for (since, expected) in [(now.checked_sub(hour), 3), (now.checked_add(hour), 0)] {
        assert_eq!(count(ConflictFilter { since, ..filter.clone() }).await, expected);
    }
    let first = eu.conflicts("default").list(&filter, 2).await.unwrap();
    assert_eq!((first.rows.len(), first.more), (2, true));
    let times: Vec<_> = ledger(&eu, "default").await.iter().map(|row| row.resolve_time).collect();
    assert!(times.iter().map(|time| time.map(|it| (it.seconds, it.nanos))).rev().is_sorted());

    let cart = ledger(&us, "default").await.into_iter().find(|row| row.key == "cart").unwrap().id;
    let shown = us.conflicts("default").get(&cart).await.unwrap();
    let conflict = shown.conflict.clone().unwrap();
    assert_eq!(data(conflict.loser.as_ref()), "cart of us");
    assert_eq!(data(conflict.winner.as_ref()), "cart of eu");
    assert_eq!(data(shown.current.first()), "cart of eu");
    assert_eq!((shown.rule(), shown.unreachable.len()), (proto::Rule::Lww, 0));
    us.conflicts("default").restore(&cart, shown.context.clone()).await.unwrap();
    assert_eq!(value(&us, "default", "cart").await, "cart of us");
    wait_until("eu has the restored value", async || {
        value(&eu, "default", "cart").await == "cart of us"
    })
    .await;
    let settled = eu.conflicts("default").get(&cart).await.unwrap();
    let winner = settled.conflict.unwrap().winner;
    assert_eq!(data(winner.as_ref()), "-", "the winner was replaced");
    assert_eq!(ledger(&eu, "default").await.len(), 3, "restoring creates no conflict");

    // A later write is not overwritten.
    eu.namespace("default").put("cart", "newer").await.unwrap();
    let refused = eu.conflicts("default").restore(&cart, settled.context).await.unwrap_err();
    assert_eq!(refused.reason(), Some("CONFLICT_MOVED"));
    assert_eq!(value(&eu, "default", "cart").await, "newer");
    let refused = eu.conflicts("default").restore(&cart, "").await.unwrap_err();
    assert_eq!(refused.reason(), Some("CONTEXT_INVALID"), "restoring requires a context");

    let stats = eu.conflicts("default").stats().await.unwrap().stats;
    assert_eq!(stats.len(), 1);
    let row = &stats[0];
    assert_eq!((row.winner_region.as_str(), row.loser_region.as_str()), ("eu", "us"));
    assert_eq!(row.count, 3);
    let bytes: u64 = ledger(&eu, "default").await.iter().map(|row| row.bytes).sum();
    assert_eq!(row.bytes, bytes);
    assert_eq!(metric(&cluster.nodes[1], "tombolo_ledger_entries").await, 3.0);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restoring_a_lost_deletion_is_idempotent() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    us.namespace("default").put("k", "old").await.unwrap();
    wait_until("eu has it", async || value(&eu, "default", "k").await == "old").await;
    with_links_paused(&us, &eu, async || {
        us.namespace("default").delete("k").await.unwrap();
        eu.namespace("default").put("k", "kept").await.unwrap();
    })
    .await;
    wait_for_conflicts(&us, &eu, "default", 1).await;
    let shown = eu.conflicts("default").get(&ids(&us, "default").await[0]).await.unwrap();
    let conflict = shown.conflict.unwrap();
    assert!(conflict.loser_is_delete);

    let address = format!("http://{}", cluster.addresses("eu")[0]);
    let mut node =
        proto::conflict_service_client::ConflictServiceClient::connect(address).await.unwrap();
    let request = proto::RestoreConflictRequest {
        namespace: "default".into(),
        id: conflict.id,
        request_id: Some(eu.next_request_id()),
        context: shown.context,
    };
    let first = node.restore_conflict(request.clone()).await.unwrap().into_inner();
    eu.namespace("default").put("k", "new").await.unwrap();
    let again = node.restore_conflict(request).await.unwrap().into_inner();
    assert_eq!(first.dot, again.dot, "applied once");
    wait_until("us has the last write", async || value(&us, "default", "k").await == "new").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_conflict_stays_open_until_a_client_resolves_the_siblings_that_it_has_seen() {
    let (cluster, us, eu) = Cluster::start_pair(2).await;
    us.admin().create_namespace("carts", proto::Rule::Siblings).await.unwrap();
    wait_for_namespace(&eu, "carts").await;
    write_conflicting(&us, &eu, "carts", &["a", "b", "c"]).await;
    let open = async |client: &Client| client.conflicts("carts").list_open("", 99).await.unwrap();
    wait_until("both regions list three open keys", async || {
        open(&us).await.rows.len() == 3 && open(&eu).await.rows.len() == 3
    })
    .await;
    let (in_us, rows) = (open(&us).await.rows, open(&eu).await.rows);
    for rows in [&in_us, &rows] {
        let keys: Vec<_> = rows.iter().map(|row| row.key.clone()).collect();
        assert_eq!(keys, ["a", "b", "c"], "in the order of the writes");
    }
    let paged = eu.conflicts("carts").list_open("", 2).await.unwrap();
    assert_eq!((paged.rows.len(), paged.more), (2, true));
    assert_eq!(eu.conflicts("carts").list_open("b", 9).await.unwrap().rows.len(), 1);

    let conflicts = eu.conflicts("carts");
    let context = &rows[0].context;
    let from_us = rows[0].versions.iter().find(|version| version.origin_region == "us").unwrap();
    let chosen = Dot::from(from_us.dot.unwrap());
    let unknown = Dot { region: 1, incarnation: 1, seq: 9999 };
    let refused = conflicts.resolve("a", context, Resolution::Choose(unknown)).await.unwrap_err();
    assert_eq!(refused.reason(), Some("REQUEST_INVALID"));
    conflicts.resolve("a", context, Resolution::Choose(chosen)).await.unwrap();
    for late in [Resolution::Choose(chosen), Resolution::Value("x".into()), Resolution::Delete] {
        let refused = conflicts.resolve("a", context, late).await.unwrap_err();
        assert_eq!(refused.reason(), Some("CONFLICT_MOVED"));
    }
    conflicts.resolve("b", &rows[1].context, Resolution::Value("both".into())).await.unwrap();
    conflicts.resolve("c", &rows[2].context, Resolution::Delete).await.unwrap();
    wait_until("no conflict is open", async || {
        open(&us).await.rows.is_empty() && open(&eu).await.rows.is_empty()
    })
    .await;
    for client in [&us, &eu] {
        assert_eq!(value(client, "carts", "a").await, "a of us");
        assert_eq!(value(client, "carts", "b").await, "both");
        assert_eq!(value(client, "carts", "c").await, "");
        assert!(ledger(client, "carts").await.is_empty(), "resolving created a conflict");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_sibling_cannot_be_chosen() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    us.admin().create_namespace("carts", proto::Rule::Siblings).await.unwrap();
    wait_for_namespace(&eu, "carts").await;
    let (in_us, in_eu) = (us.namespace("carts"), eu.namespace("carts"));
    let empty = in_eu.get("k").await.unwrap().context;
    let expiring = in_us.put("k", "expiring").ttl(HOUR).ack_regions(1).await.unwrap();
    // us deletes the expired value, and eu does not receive the deletion.
    with_links_paused(&us, &eu, async || {
        in_eu.put("k", "kept").context(empty).await.unwrap();
        let seen = in_eu.get("k").await.unwrap();
        assert_eq!(seen.versions.len(), 2);
        skip_two_hours(&cluster);
        let is_expired = async || in_eu.get("k").await.unwrap().versions.len() == 1;
        wait_until("the sibling expires", is_expired).await;

        let conflicts = eu.conflicts("carts");
        let choice = Resolution::Choose(expiring.dot);
        let refused = conflicts.resolve("k", &seen.context, choice).await.unwrap_err();
        assert_eq!(refused.reason(), Some("CONFLICT_EXPIRED"));
        assert_eq!(value(&eu, "carts", "k").await, "kept");
        let kept = in_eu.get("k").await.unwrap().versions[0].dot;
        conflicts.resolve("k", &seen.context, Resolution::Choose(kept)).await.unwrap();
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_conflict_is_settled_once_for_all_regions_when_its_hold_ends() {
    let cluster = Cluster::start_configured(&US_AND_EU, 1, frequent_cleanup).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    // Created through the region that is not the home region.
    let created = eu.admin().create_held_namespace("carts", HOUR).await.unwrap();
    assert_eq!(created.hold.map(|hold| hold.seconds), Some(3600));
    wait_for_namespace(&us, "carts").await;
    let namespace = us.admin().get_namespace("carts").await.unwrap();
    assert_eq!(namespace.hold, created.hold);
    write_conflicting(&us, &eu, "carts", &["a", "b"]).await;

    // Until the hold ends, reads return all siblings, the future winner first, and the settle time.
    wait_until("both regions show the open conflict", async || {
        let mut is_open = true;
        for client in [&us, &eu] {
            let carts = client.namespace("carts");
            let got = carts.get("a").await.unwrap();
            is_open &= got.in_conflict() && got.settle_time.is_some();
            is_open &= got.versions.first().is_some_and(|first| first.value == "a of eu");
            let batch = carts.batch_get(["a", "absent"]).await.unwrap();
            let entries = carts.scan().collect().await.unwrap();
            is_open &= batch[0].settle_time == got.settle_time && batch[1].settle_time.is_none();
            is_open &= entries.iter().all(|entry| entry.settle_time.is_some());
            is_open &= batch[0].versions == got.versions && entries[0].versions == got.versions;
        }
        is_open
    })
    .await;
    let open = us.conflicts("carts").list_open("b", 9).await.unwrap().rows;
    assert!(open[0].settle_time.is_some());
    us.conflicts("carts")
        .resolve("b", &open[0].context, Resolution::Value("decided".into()))
        .await
        .unwrap();

    skip_two_hours(&cluster);
    wait_for_conflicts(&us, &eu, "carts", 1).await;
    assert_eq!(ids(&us, "carts").await, ids(&eu, "carts").await);
    let row = &ledger(&eu, "carts").await[0];
    assert_eq!(row.cause(), proto::ConflictCause::Deadline);
    assert_eq!((&row.key[..], origin(row.loser.as_ref())), (&b"a"[..], "us"));
    assert_eq!(origin(row.winner.as_ref()), "us", "only the first region settles conflicts");
    for client in [&us, &eu] {
        assert_eq!(value(client, "carts", "a").await, "a of eu");
        assert_eq!(client.namespace("carts").get("a").await.unwrap().settle_time, None);
        assert_eq!(value(client, "carts", "b").await, "decided");
        assert!(client.conflicts("carts").list_open("", 9).await.unwrap().rows.is_empty());
    }

    let short = us.admin().create_held_namespace("short", Duration::from_millis(1)).await;
    assert_eq!(short.unwrap_err().reason(), Some("NAMESPACE_INVALID"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn siblings_beyond_the_limit_are_in_the_ledger_of_every_region() {
    const WRITES: usize = 21;
    let cluster = Cluster::start(&[("us", 1), ("eu", 1), ("ap", 1)], 1).await;
    let us = cluster.client("us").await;
    us.admin().create_namespace("carts", proto::Rule::Siblings).await.unwrap();
    let carts = us.namespace("carts");
    let first = carts.put("k", "v0").await.unwrap().context;
    for number in 1..=WRITES {
        carts.put("k", format!("v{number}")).context(&first).await.unwrap();
    }
    let clients = [us, cluster.client("eu").await, cluster.client("ap").await];
    wait_until("every region has 16 siblings and 5 ledger entries", async || {
        let mut all = true;
        for client in &clients {
            let got = client.namespace("carts").get("k").await;
            all &= got.is_ok_and(|got| got.versions.len() == 16);
            all &= client
                .conflicts("carts")
                .list(&ConflictFilter::default(), 99)
                .await
                .is_ok_and(|list| list.rows.len() == 5);
        }
        all
    })
    .await;
    let expected = ids(&clients[0], "carts").await;
    for client in &clients {
        assert_eq!(ids(client, "carts").await, expected);
        let mut lost = Vec::new();
        for row in ledger(client, "carts").await {
            assert_eq!(row.cause(), proto::ConflictCause::Bound);
            let shown = client.conflicts("carts").get(row.id).await.unwrap();
            lost.push(data(shown.conflict.unwrap().loser.as_ref()));
        }
        lost.sort_unstable();
        assert_eq!(lost, ["v1", "v2", "v3", "v4", "v5"]);
    }
    cluster.stop().await;
}

/// Together the siblings are larger than a request may be, but they fit into a response.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_read_returns_the_largest_siblings_of_two_regions() {
    const SIBLINGS: usize = 6;
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    us.admin().create_namespace("carts", proto::Rule::Siblings).await.unwrap();
    let carts = us.namespace("carts");
    let old = carts.put("k", "old").await.unwrap().context;
    wait_until("eu has the first value", async || {
        eu.namespace("carts").get("k").await.is_ok_and(|got| !got.versions.is_empty())
    })
    .await;
    // With more than these, a region would drop its oldest values.
    with_links_paused(&us, &eu, async || {
        for number in 0..SIBLINGS {
            let value = vec![u8::try_from(number).unwrap(); 1 << 20];
            let region = if number % 2 == 0 { &us } else { &eu };
            let carts = region.namespace("carts");
            carts.put("k", value).context(&old).await.unwrap();
        }
    })
    .await;
    let are_complete = |versions: &[tombolo_client::Version]| {
        versions.len() == SIBLINGS && versions.iter().all(|version| version.value.len() == 1 << 20)
    };
    for client in [&us, &eu] {
        let carts = client.namespace("carts");
        wait_until("the region has all siblings", async || {
            let got = carts.get("k").await;
            got.is_ok_and(|got| are_complete(&got.versions))
        })
        .await;
        let batch = carts.batch_get(["k"]).await.unwrap();
        assert!(are_complete(&batch[0].versions));
        assert!(are_complete(&carts.scan().collect().await.unwrap()[0].versions));
        let mut snapshot = carts.watch().snapshot().stream();
        let entry = in_time("the snapshot has the key", async {
            loop {
                let item = snapshot.next().await.expect("an event").unwrap();
                if let WatchEvent::Entry { entry, .. } = item.event {
                    break entry;
                }
            }
        })
        .await;
        assert!(are_complete(&entry.versions));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_ledger_drops_old_reviewed_entries_and_entries_beyond_its_size() {
    let cluster = Cluster::start_configured(&US_AND_EU, 2, |config| {
        frequent_cleanup(config);
        if config.region == "us" {
            config.ledger.retention = Duration::from_secs(1);
        } else {
            config.ledger.bytes = 0;
        }
    })
    .await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    write_conflicting(&us, &eu, "default", &["a", "b"]).await;
    let in_us = async || ids(&us, "default").await;
    wait_until("us has both entries", async || in_us().await.len() == 2).await;
    // A later entry, whose value expires, shows that the retention time of both has passed.
    with_links_paused(&us, &eu, async || {
        us.namespace("default").put("c", "brief").ttl(Duration::from_secs(3)).await.unwrap();
        eu.namespace("default").put("c", "later").await.unwrap();
    })
    .await;
    let by_age =
        async || metric(&cluster.nodes[0], "tombolo_ledger_forgotten_total{reason=\"age\"}").await;
    wait_until("us has dropped the expired value", async || by_age().await == 1.0).await;
    wait_until("the unreviewed entries are left", async || in_us().await.len() == 2).await;
    for id in in_us().await {
        us.conflicts("default").review(id).await.unwrap();
    }
    wait_until("both regions have dropped all entries", async || {
        let mut dropped = 0.0;
        for (node, reason) in cluster.nodes.iter().zip(["age", "size"]) {
            let name = format!("tombolo_ledger_forgotten_total{{reason=\"{reason}\"}}");
            dropped += metric(node, &name).await;
        }
        dropped == 6.0
    })
    .await;
    for client in [&us, &eu] {
        // The metric counts a removal when it is proposed.
        wait_until("the ledger is empty", async || ledger(client, "default").await.is_empty())
            .await;
        assert_eq!(value(client, "default", "a").await, "a of eu");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_does_not_restore_dropped_ledger_entries() {
    let cluster = Cluster::start_configured(&US_AND_EU, 1, |config| {
        if config.region == "eu" {
            config.ledger.retention = Duration::from_secs(1);
        }
    })
    .await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    write_conflicting(&us, &eu, "default", &["a"]).await;
    wait_until("eu has the entry", async || ledger(&eu, "default").await.len() == 1).await;
    eu.conflicts("default").review(&ids(&eu, "default").await[0]).await.unwrap();
    wait_until("eu has dropped the entry", async || {
        metric(&cluster.nodes[1], "tombolo_ledger_forgotten_total").await == 1.0
    })
    .await;
    wait_until("us has the entry", async || ledger(&us, "default").await.len() == 1).await;
    let repairs = async || metric(&cluster.nodes[1], "tombolo_repairs_total").await;
    let before = repairs().await;
    eu.admin().start_repair("us", Some("default")).await.unwrap();
    wait_until("eu has been repaired", async || repairs().await > before).await;
    assert!(ledger(&eu, "default").await.is_empty());
    assert_eq!(ledger(&us, "default").await.len(), 1, "us has its own retention");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_lists_and_restores_conflicts_and_names_unreachable_shards() {
    let mut cluster = Cluster::start(&[("us", 3), ("eu", 1)], 2).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    write_conflicting(&us, &eu, "default", &["a", "b", "c"]).await;
    wait_for_conflicts(&us, &eu, "default", 3).await;
    let rows = ledger(&us, "default").await;
    let connect = async |address: &String| {
        let address = format!("http://{address}");
        proto::conflict_service_client::ConflictServiceClient::connect(address).await.unwrap()
    };
    let namespace = || "default".to_owned();
    // Each node restores another key. Two of the three nodes do not lead its shard.
    for (address, row) in cluster.addresses("us").iter().zip(&rows) {
        let mut node = connect(address).await;
        let request = proto::ListConflictsRequest { namespace: namespace(), ..Default::default() };
        let listed = node.list_conflicts(request).await.unwrap().into_inner();
        assert!(listed.unreachable.is_empty(), "{listed:?}");
        assert_eq!(listed.conflicts.len(), 3);
        let request = proto::GetConflictRequest { namespace: namespace(), id: row.id.clone() };
        let shown = node.get_conflict(request).await.unwrap().into_inner();
        let request = proto::RestoreConflictRequest {
            namespace: namespace(),
            id: row.id.clone(),
            request_id: Some(us.next_request_id()),
            context: shown.context,
        };
        node.restore_conflict(request).await.unwrap();
        let key = std::str::from_utf8(&row.key).unwrap();
        assert_eq!(value(&us, "default", key).await, format!("{key} of us"));
    }

    // Without a quorum the remaining node still lists the entries that it has.
    cluster.nodes[0].stop().await;
    cluster.nodes[1].stop().await;
    let mut node = connect(&cluster.addresses("us")[0]).await;
    wait_until("the last node reports the shards without a leader", async || {
        let request = proto::ListConflictsRequest { namespace: namespace(), ..Default::default() };
        let listed = node.list_conflicts(request).await.unwrap().into_inner();
        assert_eq!(listed.conflicts.len(), 3);
        listed.unreachable == ["shard 0", "shard 1"]
    })
    .await;
    let request = proto::GetConflictRequest { namespace: namespace(), id: rows[0].id.clone() };
    let shown = node.get_conflict(request).await.unwrap().into_inner();
    assert_eq!(shown.unreachable.len(), 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_invalid_conflict_request_is_refused_with_its_own_reason() {
    // The ledger of a deleted namespace stays until the cleanup erases it.
    let cluster = Cluster::start_configured(&US_AND_EU, 1, no_cleanup).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    us.admin().create_namespace("orders", proto::Rule::Lww).await.unwrap();
    wait_for_namespace(&eu, "orders").await;
    write_conflicting(&us, &eu, "orders", &["k", "l"]).await;
    with_links_paused(&us, &eu, async || {
        us.namespace("orders").put("brief", "us").ttl(HOUR).await.unwrap();
        eu.namespace("orders").put("brief", "eu").await.unwrap();
    })
    .await;
    wait_for_conflicts(&us, &eu, "orders", 3).await;
    let orders = us.conflicts("orders");
    let reason = |error: tombolo_client::Error| error.reason().unwrap_or("none").to_owned();

    let nowhere = us.conflicts("nowhere").list(&ConflictFilter::default(), 9).await.unwrap_err();
    assert_eq!(reason(nowhere), "NAMESPACE_NOT_FOUND");
    for (id, expected) in [("k", "REQUEST_INVALID"), (&"0".repeat(32), "CONFLICT_NOT_FOUND")] {
        assert_eq!(reason(orders.get(id).await.unwrap_err()), expected);
        assert_eq!(reason(orders.restore(id, "").await.unwrap_err()), expected);
    }
    let mars = ConflictFilter { origin_region: Some("mars".into()), ..Default::default() };
    assert_eq!(reason(orders.list(&mars, 9).await.unwrap_err()), "REGION_NOT_FOUND");
    let id = ids(&us, "orders").await.remove(0);
    assert_eq!(reason(orders.restore(&id, "forged").await.unwrap_err()), "CONTEXT_INVALID");
    let catalog = us.conflicts("catalog").restore(&id, "").await.unwrap_err();
    assert_eq!(reason(catalog), "NAMESPACE_RESERVED");
    assert!(us.conflicts("catalog").list(&ConflictFilter::default(), 9).await.is_ok());
    let empty = orders.resolve("", "", Resolution::Delete).await.unwrap_err();
    assert_eq!(reason(empty), "KEY_EMPTY");
    let large = Resolution::Value(vec![0; (1 << 20) + 1].into());
    let seen = us.namespace("orders").get("k").await.unwrap().context;
    assert_eq!(reason(orders.resolve("k", seen, large).await.unwrap_err()), "VALUE_TOO_LARGE");

    let brief = ledger(&us, "orders").await.into_iter().find(|row| row.key == "brief").unwrap();
    skip_two_hours(&cluster);
    wait_until("the loser expires", async || {
        let shown = orders.get(&brief.id).await.unwrap();
        let restored = orders.restore(&brief.id, shown.context).await;
        restored.is_err_and(|error| error.reason() == Some("CONFLICT_EXPIRED"))
    })
    .await;

    assert_eq!(orders.get(&brief.id).await.unwrap().conflict.unwrap().loser.unwrap().value, None);

    let address = format!("http://{}", cluster.addresses("us")[0]);
    let mut node =
        proto::conflict_service_client::ConflictServiceClient::connect(address).await.unwrap();
    let page = proto::ListConflictsRequest {
        namespace: "orders".into(),
        page_size: 1,
        ..Default::default()
    };
    let token = node.list_conflicts(page.clone()).await.unwrap().into_inner().next_page_token;
    assert!(!token.is_empty());
    for (bad, expected) in [
        (
            proto::ListConflictsRequest { page_token: "zz".into(), ..page.clone() },
            "PAGE_TOKEN_INVALID",
        ),
        (
            proto::ListConflictsRequest {
                key_prefix: "k".into(),
                page_token: token,
                ..page.clone()
            },
            "PAGE_TOKEN_MISMATCH",
        ),
        (proto::ListConflictsRequest { page_size: -1, ..page.clone() }, "REQUEST_INVALID"),
    ] {
        let status = node.list_conflicts(bad).await.unwrap_err();
        let found = tombolo_service::reason::Reason::of(&status).unwrap();
        assert_eq!(found.as_str(), expected);
    }

    let number = us.admin().get_namespace("orders").await.unwrap().id;
    us.admin().delete_namespace("orders", None).await.unwrap();
    let deleted = orders.list(&ConflictFilter::default(), 9).await.unwrap_err();
    assert_eq!(reason(deleted), "NAMESPACE_NOT_FOUND");
    let count_of_deleted = async || {
        let stats = orders.stats_of_all().await.unwrap().stats;
        let rows = stats.iter().filter(|row| row.namespace == format!("#{number}"));
        rows.map(|row| row.count).sum::<u64>()
    };
    assert_eq!(count_of_deleted().await, 3);
    us.admin().compact(None, TIMEOUT).await.unwrap();
    wait_until("the ledger is erased", async || count_of_deleted().await == 0).await;
    cluster.stop().await;
}

//! Counters, sets, maps, flags and extremes on real nodes.

use std::{collections::BTreeSet, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use tombolo_client::{
    Client, Code, Commit, Entry, GetResult, Operations, Session, Value,
    proto::{self, kv_service_client::KvServiceClient},
};
use tombolo_service::reason::Reason;
use tombolo_testing::{
    Cluster, assert_reason, channel, wait_for_namespace, wait_until, with_links_paused,
};

async fn create(client: &Client, name: &str, rule: proto::Rule) {
    client.admin().create_namespace(name, rule).await.expect("created");
}

async fn count(client: &Client, key: &str) -> i64 {
    client.namespace("hits").get(key).await.map_or(i64::MIN, |got| got.counter())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_set_is_read_in_pages_and_scans_return_a_part_of_it() {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    let us = cluster.client("us").await;
    create(&us, "tags", proto::Rule::Set).await;
    let tags = us.namespace("tags");
    let all: BTreeSet<String> = (0..4500).map(|number| format!("tag-{number:05}")).collect();
    for part in all.iter().cloned().collect::<Vec<_>>().chunks(1000) {
        tags.mutate("big", Operations::new().insert_all(part)).await.expect("inserted");
    }
    for key in ["a", "z"] {
        tags.mutate(key, Operations::new().insert("only")).await.expect("inserted");
    }

    let mut read = Vec::new();
    let mut next = bytes::Bytes::new();
    loop {
        let page = tags.get("big").elements_max(700).elements_from(next).await.expect("read");
        assert!(page.elements().len() <= 700);
        read.extend(page.elements().iter().map(|it| String::from_utf8(it.to_vec()).unwrap()));
        assert!(read.len() <= all.len(), "a page is repeated");
        next = page.next_elements;
        if next.is_empty() {
            break;
        }
    }
    assert_eq!(read, all.into_iter().collect::<Vec<_>>());

    let named = tags.get("big").only_elements(["tag-00007", "none"]).await.expect("read");
    assert_eq!(named.elements(), ["tag-00007"]);

    for reverse in [false, true] {
        let scan = tags.scan();
        let scan = if reverse { scan.reverse() } else { scan };
        let mut entries = scan.collect().await.expect("scanned");
        if reverse {
            entries.reverse();
        }
        let keys: Vec<&[u8]> = entries.iter().map(|entry| &entry.key[..]).collect();
        assert_eq!(keys, [b"a".as_slice(), b"big", b"z"]);
        let partial: Vec<bool> = entries.iter().map(|entry| entry.partial).collect();
        assert_eq!(partial, [false, true, false]);
    }
    let after = tags.scan().range("aa".."zz").limit(1).collect().await.expect("scanned");
    assert_eq!(after[0].key, "big");

    tags.delete("big").await.expect("deleted");
    assert!(tags.get("big").await.expect("read").versions.is_empty());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scans_batches_and_gets_return_the_same_part_of_a_large_value() {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    let us = cluster.client("us").await;
    create(&us, "profiles", proto::Rule::Map).await;
    let profiles = us.namespace("profiles");
    for name in ["a", "b", "c", "d", "e", "f"] {
        let large = Operations::new().field([name]).assign(vec![0; 300 << 10]);
        profiles.mutate("big", large).await.expect("assigned");
    }
    profiles.mutate("z", Operations::new().field(["a"]).assign("small")).await.expect("assigned");

    let fields = |value: Option<&Value>| match value {
        Some(Value::Map(fields)) => fields.iter().map(|(name, _)| name.clone()).collect(),
        other => panic!("{other:?}"),
    };
    let summary = |entry: &Entry| -> (Vec<String>, bool) {
        (fields(entry.versions[0].typed.as_ref()), entry.partial)
    };
    let part = |names: [&str; 4]| (names.map(str::to_owned).to_vec(), true);
    let (first, last) = (part(["a", "b", "c", "d"]), part(["c", "d", "e", "f"]));
    let small = (vec!["a".to_owned()], false);
    let forward = profiles.scan().collect().await.expect("scanned");
    assert_eq!(forward.iter().map(summary).collect::<Vec<_>>(), [first.clone(), small.clone()]);
    let backward = profiles.scan().reverse().collect().await.expect("scanned");
    assert_eq!(backward.iter().map(summary).collect::<Vec<_>>(), [small, last]);
    let batch = profiles.batch_get(["big"]).await.expect("read");
    assert_eq!(fields(batch[0].typed()), first.0);
    let got = profiles.get("big").await.expect("read");
    assert_eq!(fields(got.typed()), first.0);
    assert!(!got.next_elements.is_empty());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_never_returns_a_part_of_a_counter() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    create(&us, "profiles", proto::Rule::Map).await;
    wait_for_namespace(&eu, "profiles").await;
    // "a" and "z" have the shares of two regions each, with 997 registers in between. The limit
    // lies between the last two elements, or between the first two in reverse order.
    let registers = (0..997).map(|number| format!("f{number:03}"));
    let all = registers.fold(Operations::new(), |all, name| all.field([name]).assign("x"));
    us.namespace("profiles").mutate("k", all).await.expect("assigned");
    for client in [&us, &eu] {
        let both = Operations::new().field(["a"]).add(5).field(["z"]).add(7);
        client.namespace("profiles").mutate("k", both).ack_regions(1).await.expect("counted");
    }
    let profiles = eu.namespace("profiles");
    for scan in [profiles.scan(), profiles.scan().reverse()] {
        let entries = scan.collect().await.expect("scanned");
        let value = entries[0].versions[0].typed.as_ref().expect("a value");
        let sum = |name| value.field(&[name]).and_then(Value::as_counter);
        assert_eq!((sum("a"), sum("z"), entries[0].partial), (Some(10), Some(14), false));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scans_and_batches_return_an_overflowing_counter_as_saturated() {
    let (cluster, us, eu) = Cluster::start_pair(2).await;
    create(&us, "hits", proto::Rule::Counter).await;
    create(&us, "profiles", proto::Rule::Map).await;
    wait_for_namespace(&eu, "profiles").await;
    us.namespace("hits").add("a", 1).await.expect("counted");
    with_links_paused(&us, &eu, async || {
        for client in [&us, &eu] {
            client.namespace("hits").add("page", i64::MAX).await.expect("counted");
            let visits = Operations::new().field(["visits"]).add(i64::MAX);
            client.namespace("profiles").mutate("ada", visits).await.expect("counted");
        }
    })
    .await;
    wait_until("us has the sum of both", async || {
        let got = us.namespace("hits").get("page").await;
        got.is_err_and(|error| {
            let detail = error.detail().expect("from the server");
            let sum = (i128::from(i64::MAX) * 2).to_string();
            error.reason() == Some("COUNTER_OVERFLOW")
                && detail.metadata["key"] == "page"
                && detail.metadata["sum"] == sum
        })
    })
    .await;
    let mut kv = KvServiceClient::new(channel(&cluster.nodes[0]).await);
    let counter = |result: &proto::KeyResult| {
        let value = result.versions[0].value.as_ref().expect("a value");
        (value.kind.clone(), value.saturated)
    };
    let sum = |sum| Some(proto::value::Kind::Counter(sum));
    let expected = [(sum(1), false), (sum(i64::MAX), true)];
    let keys = vec!["a".into(), "page".into()];
    let batch = proto::BatchGetRequest { namespace: "hits".into(), keys, ..Default::default() };
    let batch = kv.batch_get(batch).await.expect("read").into_inner().results;
    assert_eq!(batch.iter().map(counter).collect::<Vec<_>>(), expected);
    let scan = proto::ScanRequest { namespace: "hits".into(), ..Default::default() };
    let mut pages = kv.scan(scan).await.expect("scanned").into_inner();
    let page = pages.message().await.expect("a page").expect("the first");
    assert_eq!(page.results.iter().map(counter).collect::<Vec<_>>(), expected);

    let get = |path: &[&str]| proto::GetRequest {
        namespace: "profiles".into(),
        key: "ada".into(),
        field_path: path.iter().map(|&name| name.to_owned()).collect(),
        ..Default::default()
    };
    wait_until("us also refuses to return only the field", async || {
        let got = kv.clone().get(get(&["visits"])).await;
        got.is_err_and(|status| Reason::of(&status) == Some(Reason::CounterOverflow))
    })
    .await;
    let whole = kv.get(get(&[])).await.expect("read").into_inner();
    let Some(proto::value::Kind::Map(map)) = whole.versions[0].value.clone().and_then(|it| it.kind)
    else {
        panic!("{whole:?}");
    };
    assert!(map.fields[0].value.as_ref().is_some_and(|visits| visits.saturated));
    for line in ["scan -n hits", "get a page -n hits", "get ada -n profiles"] {
        cluster.command("us", line).await.fails(1, "exceeds 64 bits");
    }
    us.namespace("hits").add("page", -i64::MAX).await.expect("counted");
    assert_eq!(count(&us, "page").await, i64::MAX);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_reads_commits_of_typed_values_atomically() {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    let us = cluster.client("us").await;
    create(&us, "hits", proto::Rule::Counter).await;
    let hits = us.namespace("hits");
    let keys = ["{page}a", "{page}b", "{page}c", "{page}d"];
    let writes = async {
        for _ in 0..300 {
            let commit = hits.commit();
            let add = |commit: Commit, key| commit.mutate(key, Operations::new().add(1));
            keys.into_iter().fold(commit, add).await.expect("committed");
        }
    };
    let reads = async {
        let mut last = 0;
        while last < 300 {
            let batch = hits.batch_get(keys).await.expect("read");
            let sum = |got: &GetResult| got.typed().and_then(Value::as_counter).unwrap_or_default();
            let sums: Vec<i64> = batch.iter().map(sum).collect();
            assert!(sums.iter().all(|sum| *sum == sums[0]), "{sums:?}");
            last = sums[0];
        }
    };
    tokio::join!(writes, reads);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_map_merges_each_field_and_refuses_mismatched_operations() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    create(&us, "profiles", proto::Rule::Map).await;
    wait_for_namespace(&eu, "profiles").await;
    let (us, eu) = (us.namespace("profiles"), eu.namespace("profiles"));
    let address = Operations::new().field(["address", "city"]).assign("Oslo");
    us.mutate("ada", address.field(["visits"]).add(2)).await.expect("mutated");
    eu.mutate("ada", Operations::new().field(["visits"]).add(3).field(["vip"]).enable())
        .await
        .expect("mutated");

    let visits = |value: &Value| value.field(&["visits"]).and_then(Value::as_counter);
    for keys in [&us, &eu] {
        wait_until("the region has the visits of both", async || {
            keys.get("ada").await.is_ok_and(|got| got.typed().and_then(visits) == Some(5))
        })
        .await;
    }
    let got = eu.get("ada").await.expect("read");
    let city = got.typed().and_then(|it| it.field(&["address", "city"])).and_then(Value::as_data);
    assert_eq!(city.map(|data| &data[..]), Some(&b"Oslo"[..]));
    let only = eu.get("ada").field(["visits"]).await.expect("read");
    assert_eq!(only.counter(), 5);

    let wrong = us.mutate("ada", Operations::new().field(["visits"]).assign("many")).await;
    let wrong = wrong.expect_err("`visits` is a counter");
    assert_eq!((wrong.code(), wrong.reason()), (Code::FailedPrecondition, Some("TYPE_MISMATCH")));
    assert!(wrong.to_string().contains("counter"), "{wrong}");
    let wrong = us.put("ada", "bytes").await.expect_err("`ada` is a map");
    assert_eq!(wrong.reason(), Some("TYPE_MISMATCH"));
    let wrong = us.mutate("ada", Operations::new().add(1)).await.expect_err("`ada` is a map");
    assert_eq!(wrong.reason(), Some("TYPE_MISMATCH"));

    let commit = us.commit().check_absent("ada").mutate("ada", Operations::new().delete());
    assert!(!commit.await.expect("checked").committed);
    let commit = us.commit().check_present("ada");
    let commit = commit.mutate("ada", Operations::new().field(["visits"]).add(1));
    let committed = commit.await.expect("committed");
    assert_eq!(committed.results[0].sum, Some(6));
    us.delete("ada").await.expect("deleted");
    assert!(us.get("ada").await.expect("read").versions.is_empty());
    wait_until("eu has the deletion", async || {
        eu.get("ada").await.is_ok_and(|got| got.versions.is_empty())
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_addition_counts_once_and_returns_the_first_sum() {
    let cluster = Cluster::start(&[("us", 3)], 1).await;
    let us = cluster.client("us").await;
    create(&us, "hits", proto::Rule::Counter).await;
    let hits = us.namespace("hits");
    let id = proto::RequestId { client: 77, number: 1 };
    let first = hits.add("page", 5).request_id(id).await.expect("counted");
    hits.add("page", 1).await.expect("counted");
    let again = hits.add("page", 5).request_id(id).await.expect("repeated");
    assert_eq!((again.dot, again.sum), (first.dot, Some(5)));
    assert_eq!(count(&us, "page").await, 6);

    hits.add("page", i64::MAX - 6).await.expect("counted");
    let overflow = hits.add("page", 1).await.expect_err("beyond 64 bits");
    assert_eq!((overflow.code(), overflow.reason()), (Code::OutOfRange, Some("COUNTER_OVERFLOW")));
    assert_eq!(count(&us, "page").await, i64::MAX);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flag_min_and_max_namespaces_merge_by_their_rules() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let us = cluster.client("us").await;
    create(&us, "flags", proto::Rule::Flag).await;
    create(&us, "highs", proto::Rule::Max).await;
    create(&us, "lows", proto::Rule::Min).await;
    let flags = us.namespace("flags");
    flags.mutate("f", Operations::new().enable()).await.expect("enabled");
    assert_eq!(flags.get("f").await.unwrap().typed(), Some(&Value::Flag(true)));
    flags.mutate("f", Operations::new().disable()).await.expect("disabled");
    assert!(flags.get("f").await.unwrap().versions.is_empty());
    for (name, expected) in [("highs", "c"), ("lows", "a")] {
        let keys = us.namespace(name);
        for value in ["b", "a", "c"] {
            let all = Operations::new();
            let all = if name == "highs" { all.maximum(value) } else { all.minimum(value) };
            keys.mutate("k", all).await.expect("mutated");
        }
        let got = keys.get("k").await.expect("read");
        assert_eq!(got.value().map(|value| &value[..]), Some(expected.as_bytes()));
    }
    let batch = us.namespace("highs").batch_get(["k", "none"]).await.expect("read");
    assert_eq!((batch[0].versions.len(), batch[1].versions.len()), (1, 0));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ack_regions_waits_for_every_write_of_a_commit_even_if_the_last_changed_nothing() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    create(&us, "highs", proto::Rule::Max).await;
    wait_for_namespace(&eu, "highs").await;
    let (highs, in_eu) = (us.namespace("highs"), eu.namespace("highs"));
    let raise = |value: &'static str| Operations::new().maximum(value);
    highs.mutate("old", raise("m")).ack_regions(1).await.expect("written");
    with_links_paused(&us, &eu, async || {
        // The second operation changes nothing, because eu already has a greater value.
        let commit = highs.commit().mutate("new", raise("m")).mutate("old", raise("a"));
        let commit = commit.ack_regions(1).deadline(Duration::from_secs(2));
        let pending = commit.await.expect_err("eu does not have `new`");
        assert_reason(&pending, "ACK_REGIONS_PENDING");
        let written = highs.get("new").await.expect("read").versions[0].dot;
        let metadata = &pending.detail().expect("from the server").metadata;
        assert_eq!(metadata["dot"], written.to_string());

        let token = STANDARD.decode(&metadata["session_token"]).expect("base64");
        let session = Session::from_token(token);
        let got = in_eu.get("new").session(&session).deadline(Duration::from_secs(1)).await;
        assert_reason(&got.expect_err("eu does not have `new`"), "SESSION_NOT_CAUGHT_UP");
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeat_in_another_region_returns_the_dots_of_the_request_and_no_sum() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    create(&us, "highs", proto::Rule::Max).await;
    create(&us, "hits", proto::Rule::Counter).await;
    wait_for_namespace(&eu, "hits").await;
    us.namespace("highs").mutate("old", Operations::new().maximum("m")).await.expect("written");
    let id = us.next_request_id();
    let commit = |client: &Client| {
        let raise = |value: &'static str| Operations::new().maximum(value);
        let commit = client.namespace("highs").commit().request_id(id).ack_regions(1);
        commit.mutate("old", raise("a")).mutate("new", raise("m")).into_future()
    };
    let first = commit(&us).await.expect("committed");
    let again = commit(&eu).await.expect("repeated");
    assert!(again.committed);
    let written = first.results[1].dot;
    assert_ne!(first.results[0].dot, written, "the first operation changed nothing");
    let dots: Vec<_> = again.results.iter().map(|result| result.dot).collect();
    assert_eq!(dots, [written; 2]);

    let id = us.next_request_id();
    let add = |client: &Client| {
        let hits = client.namespace("hits");
        hits.add("page", 5).request_id(id).ack_regions(1).into_future()
    };
    let first = add(&us).await.expect("counted");
    let again = add(&eu).await.expect("repeated");
    assert_eq!((first.sum, again.sum), (Some(5), None));
    assert_eq!((first.dot, count(&eu, "page").await), (again.dot, 5));
    cluster.stop().await;
}

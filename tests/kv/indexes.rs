//! Secondary indexes on clusters. The rules for terms and entries are tested in `tombolo-core` and `tombolo-storage`.

use std::time::Duration;

use serde_json::{Value, json};
use tombolo::config::Config;
use tombolo_client::{
    Client, Consistency, Entry, IndexValue, Keyspace, Query,
    proto::{self as pb, Rule, Verb},
};
use tombolo_core::{NamespaceId, ShardId, index};
use tombolo_testing::{
    Cluster, Pair, TestNode, US_AND_EU, assert_reason, at_level, create_user, grant, lose,
    lose_entry, metric, put_all, small_log, wait_until, wait_until_equal, wait_until_trimmed,
    world::{World, held_by, held_by_all, marker},
};

use crate::security::access::{connect, protect};

/// A `-` before a path makes it descending, and a `*` gives it `each`.
pub(crate) fn on(paths: &[&str]) -> pb::Index {
    let field = |text: &&str| pb::IndexField {
        path: text.trim_start_matches(['-', '*']).to_owned(),
        descending: text.starts_with('-'),
        each: text.contains('*'),
    };
    pb::Index { fields: paths.iter().map(field).collect(), ..Default::default() }
}

async fn wait_for_index(client: &Client, namespace: &str, name: &str) {
    wait_until("the index is built", async || {
        let indexes = client.admin().list_indexes(namespace).await.unwrap_or_default();
        indexes.iter().any(|index| index.name == name && index.ready)
    })
    .await;
}

pub(crate) async fn create(cluster: &Cluster, namespace: &str, name: &str, index: pb::Index) {
    cluster.wait_for_newest_level().await;
    cluster.client("us").await.admin().create_index(namespace, name, index).await.unwrap();
    for node in &cluster.nodes {
        wait_for_index(&node.client().await, namespace, name).await;
    }
}

fn names(entries: &[Entry]) -> Vec<String> {
    entries.iter().map(|entry| String::from_utf8_lossy(&entry.key).into_owned()).collect()
}

/// The keys of a query. Pages of one key, and the other direction, must agree.
async fn keys_of(query: Query) -> Vec<String> {
    let whole = query.clone().collect().await.unwrap();
    for (query, expected) in
        [(query.clone(), whole.clone()), (query.reverse(), whole.iter().rev().cloned().collect())]
    {
        let (mut token, mut paged) = (Some(String::new()), Vec::new());
        while let Some(after) = token.filter(|_| paged.len() <= whole.len()) {
            let page = query
                .clone()
                .keys_only()
                .limit(1 + whole.len() as u64 / 20)
                .after(after)
                .page()
                .await
                .unwrap();
            paged.extend(page.entries);
            token = page.next;
        }
        assert_eq!(names(&paged), names(&expected));
    }
    names(&whole)
}

/// What the index `by-n` on `/n` must return, from a scan.
async fn scanned(keys: &Keyspace) -> Vec<String> {
    let mut entries = keys.scan().collect().await.unwrap();
    let number =
        |entry: &Entry| serde_json::from_slice::<Value>(entry.value()?).ok()?["n"].as_u64();
    entries.retain(|entry| number(entry).is_some());
    entries.sort_by_cached_key(number);
    names(&entries)
}

async fn assert_exact(keys: &Keyspace) {
    assert_eq!(keys_of(keys.query("by-n")).await, scanned(keys).await);
}

fn numbered(prefix: &str, count: u64) -> impl Iterator<Item = (String, String)> {
    (0..count).map(move |number| {
        (format!("{prefix}{number:05}"), json!({"n": number * 7919 % 1000}).to_string())
    })
}

fn scrubs_often(config: &mut Config) {
    config.storage.scrub_interval = Duration::from_secs(5);
}

async fn assert_scrubs_pass(nodes: &[TestNode]) {
    for node in nodes {
        let before = metric(node, "tombolo_scrub_records_total").await;
        wait_until("it has scrubbed", async || {
            before < metric(node, "tombolo_scrub_records_total").await
        })
        .await;
        assert_eq!(metric(node, "tombolo_damage_reports").await, 0.0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn values_of_all_types_are_found_by_all_bounds_also_through_a_node_without_replicas() {
    let mut cluster = Cluster::start(&[("us", 3)], 4).await;
    let digits = "1234567890123456789012345678901234567";
    let (low, high) = (format!("{digits}8"), format!("{digits}9"));
    let values = [
        "null",
        "false",
        "true",
        "-1e400",
        "-0",
        "0.0",
        &low,
        &high,
        "1e400",
        r#""""#,
        r#""a\u0000""#,
        r#""ab""#,
        "[1,1,5]",
        "{}",
        "{",
    ];
    let client = cluster.client("us").await;
    client.admin().create_namespace("documents", Rule::Json).await.unwrap();
    let far = cluster.join_without_replicas("us").await;
    for (namespace, count) in [("default", values.len()), ("documents", values.len() - 1)] {
        let pairs = values[..count].iter().enumerate().map(|(number, text)| {
            (format!("{number:02}"), format!(r#"{{"a":{text},"b":{{"c":1}}}}"#))
        });
        put_all(&client.namespace(namespace), pairs).await;
        create(&cluster, namespace, "up", on(&["/a"])).await;
        create(&cluster, namespace, "down", on(&["/b/c", "-*/a"])).await;
        for keys in
            [client.namespace(namespace), cluster.nodes[far].client().await.namespace(namespace)]
        {
            let (up, down) = (|| keys.query("up"), || keys.query("down").equal(1.0));
            let cases = [
                (up(), "00 01 02 03 04 05 06 07 08 09 10 11"),
                (up().equal(0), "04 05"),
                (up().equal(IndexValue::NULL), "00"),
                (up().greater_than(false), "02"),
                (up().greater_than(IndexValue::number(&low)), "07 08"),
                (up().at_least(-1).at_most(IndexValue::number(&low)), "04 05 06"),
                (up().less_than("ab"), "09 10"),
                (up().text_prefix("a\0"), "10"),
                (up().at_least(1).less_than(1), ""),
                (down(), "11 10 09 08 07 06 12 04 05 03 02 01 00"),
                (down().greater_than(0).at_most(5), "12"),
                (down().text_prefix("a"), "11 10"),
            ];
            for (query, expected) in cases {
                assert_eq!(
                    keys_of(query.clone()).await.join(" "),
                    expected,
                    "{namespace}: {query:?}"
                );
            }
            let after = || up().start_after([0.into()], "04").limit(2);
            assert_eq!(names(&after().collect().await.unwrap()), ["05", "06"]);
            assert_eq!(names(&after().reverse().collect().await.unwrap()), ["03", "02"]);
            let found = up().equal(true).consistency(Consistency::Local).collect().await.unwrap();
            assert_eq!(found[0].versions, keys.get("02").await.unwrap().versions);
            let token = up().limit(1).page().await.unwrap().next.unwrap();
            assert_reason(&down().after(token).page().await.unwrap_err(), "PAGE_TOKEN_MISMATCH");
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_patches_leave_only_the_combination_that_nobody_wrote() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create("people", Rule::Json, held_by_all()).await;
    create(&world.cluster, "people", "by-city", on(&["/address/city", "/age"])).await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    let people = [us.namespace("people"), eu.namespace("people")];
    people[0].put("ada", r#"{"address":{"city":"Bern"},"age":36}"#).ack_regions(1).await.unwrap();
    world.cut_off("eu");
    people[0].patch("ada", r#"{"address":{"city":"Oslo"}}"#).await.unwrap();
    people[1].patch("ada", r#"{"age":37}"#).await.unwrap();
    let found = async |keys: &Keyspace| {
        let mut counts = Vec::new();
        for (city, age) in [("Bern", 36), ("Oslo", 36), ("Bern", 37), ("Oslo", 37)] {
            counts.push(keys_of(keys.query("by-city").equal(city).equal(age)).await.len());
        }
        counts
    };
    assert_eq!([found(&people[0]).await, found(&people[1]).await], [[0, 1, 0, 0], [0, 0, 1, 0]]);
    world.heal();
    wait_until_equal(&us, &eu, "people").await;
    assert_eq!([found(&people[0]).await, found(&people[1]).await], [[0, 0, 0, 1]; 2]);

    let session = us.session();
    people[0].patch("ada", r#"{"address":null}"#).session(&session).await.unwrap();
    assert_eq!(people[1].query("by-city").session(&session).collect().await.unwrap(), []);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_sibling_matches_by_itself_until_it_expires_or_is_merged() {
    let world = World::start_with(&[("us", 1)], |_| {}).await;
    world.create("notes", Rule::Siblings, held_by_all()).await;
    create(&world.cluster, "notes", "by", on(&["/s", "/n"])).await;
    let keys = world.client("us").namespace("notes");
    for (key, ttl) in [("expires", 30), ("merged", 3600)] {
        let nothing = keys.get(key).await.unwrap().context;
        keys.put(key, r#"{"s":"a","n":1}"#)
            .context(&nothing)
            .ttl(Duration::from_secs(ttl))
            .await
            .unwrap();
        keys.put(key, r#"{"s":"b","n":22}"#).context(&nothing).await.unwrap();
    }
    let found =
        async |text: &str, number: u32| keys_of(keys.query("by").equal(text).equal(number)).await;
    assert_eq!(
        (found("a", 22).await.len(), found("a", 1).await.len(), found("b", 22).await.len()),
        (0, 2, 2)
    );
    let all = keys.query("by").collect().await.unwrap();
    assert_eq!(Vec::from_iter(all.iter().map(|entry| entry.versions.len())), [2, 2]);

    world.cluster.nodes[0].running().shards().clock().set_offset_ms(60_000);
    assert_eq!(found("a", 1).await, ["merged"]);
    assert_eq!(keys_of(keys.query("by")).await, ["merged", "expires"]);
    let nothing = keys.get("large").await.unwrap().context;
    for pad in [1, 4097] {
        keys.put("large", json!({"pad": "x".repeat(pad)}).to_string())
            .context(&nothing)
            .await
            .unwrap();
    }
    create(&world.cluster, "notes", "by-pad", on(&["/pad"])).await;
    let module = std::fs::canonicalize("examples/merge/longest.wat").unwrap();
    world
        .cluster
        .command("us", "ctl namespace update notes --hold 1s")
        .arg("--merge")
        .arg(module)
        .await
        .succeeds();
    wait_until("the function has settled it", async || {
        keys.query("by").equal("a").collect().await.unwrap().is_empty()
    })
    .await;
    assert_eq!(found("b", 22).await, ["expires", "merged"]);
    let refused = format!("{:?}", keys.get("large").merged().await.unwrap().merged);
    assert!(refused.contains("too much for index `by-pad`"), "{refused}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_answer_is_partial_while_an_index_is_built_under_writes_and_leaders_stop() {
    let mut cluster = Cluster::start_configured(&[("us", 3)], 2, scrubs_often).await;
    cluster.wait_for_newest_level().await;
    let client = cluster.client("us").await;
    let (keys, count) = (client.namespace("default"), tombolo_testing::sized(1500, 6000));
    put_all(&keys, numbered("old-", count)).await;
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let writer = keys.clone();
    let writing = tokio::spawn(async move {
        for number in (0..1_000_000_u64).take_while(|_| !*stopped.borrow()) {
            writer
                .put(format!("old-{:05}", number * 31 % count), json!({"n": number}).to_string())
                .await
                .unwrap();
        }
    });
    client.admin().create_index("default", "by-n", on(&["/n"])).await.unwrap();
    let early = keys.query("by-n").allow_incomplete().limit(7000).page().await.unwrap();
    assert!(early.incomplete && (early.entries.len() as u64) < count);
    for index in 0..3 {
        cluster.nodes[index].stop().await;
        match keys.query("by-n").keys_only().deadline(Duration::from_millis(100)).collect().await {
            Ok(found) => assert_eq!(found.len() as u64, count),
            Err(error) => assert!(
                matches!(error.code(), tonic::Code::Unavailable | tonic::Code::DeadlineExceeded),
                "{error}"
            ),
        }
        cluster.nodes[index].start().await;
        cluster.wait_ready().await;
    }
    wait_for_index(&client, "default", "by-n").await;
    stop.send_replace(true);
    writing.await.unwrap();
    assert_exact(&keys).await;
    assert_scrubs_pass(&cluster.nodes).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn once_a_get_shows_a_repaired_value_no_query_misses_it() {
    let world = World::start_with(&US_AND_EU, small_log).await;
    create(&world.cluster, "default", "by-n", on(&["/n"])).await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    let keys = eu.namespace("default");
    put_all(&keys, numbered("key-", 100).map(|(key, _)| (key, r#"{"n":5000}"#))).await;
    wait_until_equal(&us, &eu, "default").await;
    world.cut_off("eu");
    put_all(&us.namespace("default"), numbered("key-", 3000)).await;
    wait_until_trimmed(&us).await;
    world.heal();
    let (mut folding, mut number) = (0, 0);
    wait_until("all is repaired", async || {
        number += 1;
        keys.put("own", json!({"n": 9000 + number}).to_string()).await.unwrap();
        let shown = keys.scan().prefix("key-").keys_only().collect().await.unwrap().len();
        let shards = world.cluster.nodes[1].running().shards();
        folding += shards
            .local_replicas()
            .filter(|shard| !shard.store().is_exact(NamespaceId::DEFAULT))
            .count();
        let found = keys.query("by-n").at_most(5000).keys_only().collect().await.unwrap().len();
        assert!(shown <= found, "a scan has {shown} keys, and a later query {found}");
        shown == 3000
    })
    .await;
    assert!(folding > 0, "no query has met a repair");
    assert_exact(&keys).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unchanged_keys_appear_once_although_shards_split_and_move_during_the_build_and_between_pages()
 {
    let mut cluster = Cluster::start_configured(&[("us", 3)], 2, scrubs_often).await;
    cluster.wait_for_newest_level().await;
    let (client, spare) = (cluster.client("us").await, cluster.join_without_replicas("us").await);
    let keys = client.namespace("default");
    put_all(&keys, numbered("key-", tombolo_testing::sized(1500, 5000))).await;
    create(&cluster, "default", "dropped", on(&["-/n"])).await;
    cluster.begin_move(ShardId(1), 0, spare).await;
    client.admin().create_index("default", "by-n", on(&["/n"])).await.unwrap();
    cluster.begin_split(4).await;
    client.admin().drop_index("default", "dropped").await.unwrap();
    cluster.wait_for_split("us", 4).await;
    wait_for_index(&client, "default", "by-n").await;

    let first = keys.query("by-n").limit(tombolo_testing::sized(600, 2000)).page().await.unwrap();
    let shard = cluster.shard_ids("us")[0];
    let hosts = cluster.hosts("us", shard);
    cluster.move_replica(shard, hosts[0], (0..4).find(|node| !hosts.contains(node)).unwrap()).await;
    cluster.split(8).await;
    let rest = keys.query("by-n").after(first.next.unwrap()).collect().await.unwrap();
    assert_eq!([names(&first.entries), names(&rest)].concat(), scanned(&keys).await);
    assert_reason(&keys.query("dropped").collect().await.unwrap_err(), "INDEX_NOT_FOUND");
    assert_scrubs_pass(&cluster.nodes).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scrubs_find_a_lost_entry_and_a_lost_record_and_queries_are_exact_after_healing() {
    let (mut cluster, _network) =
        Cluster::start_with_network(&[("us", 3), ("eu", 1)], 1, |nodes| {
            nodes.iter_mut().for_each(|node| scrubs_often(&mut node.config));
        })
        .await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    put_all(&us.namespace("default"), numbered("key-", 5)).await;
    create(&cluster, "default", "by-n", on(&["/n"])).await;
    wait_until_equal(&us, &eu, "default").await;
    let expected = scanned(&us.namespace("default")).await;
    let is_exact = async |node: &TestNode| {
        let query =
            node.client().await.namespace("default").query("by-n").consistency(Consistency::Local);
        query.collect().await.is_ok_and(|found| names(&found) == expected)
    };
    let definition = index::Definition {
        fields: vec![index::Field { path: "/n".to_owned(), ..Default::default() }],
        ..Default::default()
    };
    let entry = index::Value { key: "key-00000".into(), texts: vec![r#"{"n":0}"#.into()] }
        .entries(&definition)
        .pop_first()
        .unwrap();

    // One node has other replicas, and one does not.
    for node in cluster.nodes.iter_mut().skip(2) {
        node.stop().await;
        lose_entry(&node.config.data_dir, NamespaceId::DEFAULT, definition.id(), &entry);
        node.start().await;
        wait_until("it is found", async || metric(node, "tombolo_damage_reports").await > 0.0)
            .await;
        wait_until("it is healed", async || is_exact(node).await).await;
    }
    for node in &mut cluster.nodes[..3] {
        node.stop().await;
        lose(&node.config.data_dir, NamespaceId::DEFAULT, &[(Pair::Record, "key-00003")]);
    }
    for node in &mut cluster.nodes[..3] {
        node.start().await;
    }
    for node in &cluster.nodes {
        wait_until("the record is back", async || is_exact(node).await).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_can_query_only_its_tag() {
    let mut cluster = Cluster::start(&[("us", 1)], 4).await;
    let admin = cluster.client("us").await;
    let orders = ["order/{ada}/1", "order/{ada}/2", "order/{adam}/3", "order/4", "other/{ada}/5"];
    put_all(
        &admin.namespace("default"),
        orders.map(|key| (key, json!({"n": key.bytes().last()}).to_string())),
    )
    .await;
    create(
        &cluster,
        "default",
        "newest",
        pb::Index { prefix: "order/".into(), per_tag: true, ..on(&["-/n"]) },
    )
    .await;
    create(&cluster, "default", "by-n", pb::Index { prefix: "order/".into(), ..on(&["/n"]) }).await;
    let (_, ada) =
        create_user(&admin, "ada", vec![grant(Verb::Read, "default", "order/{ada}")]).await;
    let (_, clerk) =
        create_user(&admin, "clerk", vec![grant(Verb::Read, "default", "order/")]).await;
    let (_, observer) = create_user(&admin, "observer", vec![grant(Verb::Observe, "", "")]).await;
    protect(&mut cluster).await;

    let listed = connect(&cluster, "us", &observer).await.admin().list_indexes("default").await;
    let untagged =
        pb::LeftOutKeys { cause: pb::LeftOutCause::NoTag.into(), keys: 1, ..Default::default() };
    assert_eq!(listed.unwrap()[1].left_out, [untagged]);
    let keys = connect(&cluster, "us", &ada).await.namespace("default");
    assert_eq!(keys_of(keys.query("newest").tag("order/{ada}")).await, [orders[1], orders[0]]);
    for query in [keys.query("newest").tag("order/{adam}"), keys.query("by-n").equal(1)] {
        assert_reason(&query.collect().await.unwrap_err(), "PERMISSION_DENIED");
    }
    assert_eq!(
        keys_of(connect(&cluster, "us", &clerk).await.namespace("default").query("by-n")).await,
        orders[..4]
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restores_and_new_holders_build_the_index_and_no_term_stays_in_a_former_holder_or_after_an_erasure()
 {
    let (world, place) =
        (World::start_with(&US_AND_EU, |_| {}).await, tempfile::tempdir().unwrap());
    world.create("people", Rule::Json, held_by(&["eu"])).await;
    world.cluster.wait_for_newest_level().await;
    let (us, eu, secrets) = (world.client("us"), world.client("eu"), [marker(), marker()]);
    us.admin().create_index("people", "by-name", on(&["/name"])).await.unwrap();
    wait_for_index(&eu, "people", "by-name").await;
    for (key, name) in ["ada", "bob"].iter().zip(&secrets) {
        eu.namespace("people").put(*key, json!({"name": name}).to_string()).await.unwrap();
    }
    let has_ada = async |client: &Client, namespace: &str| {
        wait_for_index(client, namespace, "by-name").await;
        keys_of(client.namespace(namespace).query("by-name").equal(&*secrets[0])).await == ["ada"]
    };
    world.cluster.command("eu", "backup create").arg(place.path()).await.succeeds();
    // A client that knows no indexes keeps them.
    world.apply("people", held_by(&["us"])).await;
    assert!(has_ada(&us, "people").await);
    assert_eq!(
        world.files_with_any("eu", &[&secrets[0][6..], &secrets[1][6..]]),
        [] as [std::path::PathBuf; 0]
    );
    assert_reason(
        &eu.namespace("people").query("by-name").collect().await.unwrap_err(),
        "NOT_HOLDER",
    );

    world.cluster.command("us", "erase bob -n people --yes").await.succeeds();
    assert_eq!(world.files_with("us", &secrets[1][6..]), [] as [std::path::PathBuf; 0]);
    assert_eq!(keys_of(us.namespace("people").query("by-name")).await, ["ada"]);
    world
        .cluster
        .command("us", "backup restore -n people --as old --rehome")
        .arg(place.path())
        .await
        .succeeds();
    assert!(has_ada(&us, "old").await);
    let new = Cluster::start(&[("eu", 1)], tombolo_testing::world::SHARDS).await;
    new.command("eu", "backup restore --rehome").arg(place.path()).await.succeeds();
    new.wait_ready().await;
    assert!(has_ada(&new.client("eu").await, "people").await);
    new.stop().await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_fields_are_refused_and_older_ones_are_found_unless_their_entries_are_too_large() {
    let (cluster, us, eu) = Cluster::start_pair(2).await;
    let (keys, large) = (eu.namespace("default"), json!({"n": "x".repeat(4097)}).to_string());
    us.namespace("default").put("old", &large).ack_regions(1).await.unwrap();
    keys.put("small", r#"{"n":1,"list":1}"#).await.unwrap();
    create(&cluster, "default", "by-n", on(&["/n"])).await;
    keys.put("cut", r#"{"n":"Thanks \ud83d"}"#).await.unwrap();
    assert_eq!(keys_of(keys.query("by-n")).await, ["small", "cut", "old"]);
    assert_eq!(keys_of(keys.query("by-n").equal(&*"x".repeat(4097))).await, ["old"]);
    keys.delete("cut").await.unwrap();

    let huge = format!("huge{:03000}", 0);
    for key in [&huge[..], "many"] {
        keys.put(key.to_owned(), json!({"list": Vec::from_iter(0..3000)}).to_string())
            .await
            .unwrap();
    }
    us.admin().create_index("default", "by-list", on(&["*/list"])).await.unwrap();
    wait_for_index(&eu, "default", "by-list").await;
    let refusal = keys.query("by-list").equal(1).collect().await.unwrap_err();
    assert_reason(&refusal, "INDEX_INCOMPLETE");
    assert!(refusal.to_string().contains("huge"), "{refusal}");
    let lenient = cluster.command("eu", "query by-list --allow-incomplete -o raw").await;
    assert!(
        lenient.out == "many\nsmall\n" && lenient.err.contains("keys may be missing"),
        "{lenient:?}"
    );
    wait_until_equal(&us, &eu, "default").await;
    let created = cluster.command("us", "ctl index create by-list /list --each /list --wait");
    created.await.fails(1, "1 key: `/list` has too many elements");
    keys.delete(huge).await.unwrap();
    assert_eq!(keys_of(keys.query("by-list").at_least(2999)).await, ["many"]);

    assert_reason(&keys.put("new", &large).await.unwrap_err(), "INDEX_VALUE_TOO_LARGE");
    assert_reason(
        &keys.commit().put("a", "1").put("b", "2").put("new", &large).await.unwrap_err(),
        "INDEX_VALUE_TOO_LARGE",
    );
    keys.delete("old").await.unwrap();
    let longest = json!({"n": "\0".repeat(4096)}).to_string();
    put_all(&keys, ["\0".repeat(4096), "z".to_owned()].map(|key| (key, longest.clone()))).await;
    assert_eq!(keys_of(keys.query("by-n")).await.len(), 3);

    create(&cluster, "default", "by-each", on(&["*/each"])).await;
    let array = json!({"each": Vec::from_iter(0..256)}).to_string();
    let long_key = |number| format!("{{a}}{number:04000}");
    let commit =
        |count| (0..count).fold(keys.commit(), |all, number| all.put(long_key(number), &array));
    assert_reason(&commit(40).await.unwrap_err(), "INDEX_VALUE_TOO_LARGE");
    commit(2).await.unwrap();
    assert_eq!(keys_of(keys.query("by-each")).await, [long_key(0), long_key(1)]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_index_of_level_5_gains_the_odd_values_and_counts_the_others_after_the_upgrade() {
    let cluster = Cluster::start_configured(&[("us", 1)], 2, |config| at_level(config, 5)).await;
    let client = cluster.client("us").await;
    let keys = client.namespace("default");
    let long = json!({"n": "x".repeat(4097)}).to_string();
    let values = [("cut", r#"{"n":"\ud83d"}"#), ("long", &long[..]), ("a", "{}"), ("b", "{}")];
    put_all(&keys, values.map(|(key, text)| (key, text.to_owned()))).await;
    client.admin().create_index("default", "by-n", on(&["/n"])).await.unwrap();
    wait_for_index(&client, "default", "by-n").await;
    assert_reason(&keys.query("by-n").collect().await.unwrap_err(), "INDEX_INCOMPLETE");
    let status = async || client.admin().list_indexes("default").await.unwrap().remove(0);
    assert!(!status().await.left_out_counted);

    client.admin().finish_upgrade().await.unwrap();
    wait_until("the index is converted", async || {
        let status = status().await;
        assert!(status.ready);
        status.left_out_counted
    })
    .await;
    assert_eq!(keys_of(keys.query("by-n")).await, ["long", "cut"]);
    let cause = pb::LeftOutCause::Missing.into();
    let missing = pb::LeftOutKeys { cause, field: Some("/n".to_owned()), keys: 2, at_least: false };
    assert_eq!(status().await.left_out, [missing]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_manage_indexes_and_a_file_drops_one_only_with_consent() {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    cluster.wait_for_newest_level().await;
    let (run, folder) = (|line: &str| cluster.command("us", line), tempfile::tempdir().unwrap());
    let orders = [("order/1", "open", -5), ("order/2", "open", 200), ("order/3", "100", 300)];
    let orders = orders
        .map(|(key, status, total)| (key, json!({"status": status, "total": total}).to_string()));
    put_all(&cluster.client("us").await.namespace("default"), orders).await;
    for _ in 0..2 {
        run("ctl index create by-status /status /total --descending /total --prefix order/ --wait")
            .await
            .succeeds();
    }
    assert_eq!(run("query by-status --eq open --ge -5 -o raw").await.out, "order/2\norder/1\n");
    assert_eq!(run("query by-status --eq \"100\" -o raw").await.out, "order/3\n");
    assert_eq!(
        run("query by-status --after open --after 200 --after-key order/2 -o raw").await.out,
        "order/1\n"
    );
    assert!(
        run("ctl index list -o table")
            .await
            .out
            .contains("/status, /total descending  order/  all keys  ready")
    );
    let sparse = run("ctl index create sparse /status /other --wait").await;
    assert!(sparse.err.contains("left out 3 keys: `/other` is missing"), "{sparse:?}");
    assert!(run("ctl index list -o table").await.out.contains("3 keys: `/other` is missing"));
    run("ctl index drop sparse").await.succeeds();
    run("query by-status --eq a --eq 1 --eq 2")
        .await
        .fails(2, "the index has only `/status`, `/total`");
    run("query other").await.fails(1, "has no index");
    run("ctl index create by-status /status").await.fails(2, "another definition");
    run("ctl index create by-city city").await.fails(2, "must begin with `/`");
    run("ctl namespace create hits --rule counter").await.succeeds();
    run("ctl index create by /a -n hits")
        .await
        .fails(2, "requires rule `lww`, `siblings` or `json`");

    let (file, exported) =
        (folder.path().join("policy.toml"), run("ctl namespace export default").await.out);
    let apply = |text: &str, options: &str| {
        std::fs::write(&file, text).unwrap();
        run(&format!("ctl namespace apply -o table{options}")).arg("-f").arg(&file)
    };
    assert!(apply(&exported, "").await.out.contains("unchanged"));
    let replaced = exported.replace("by-status", "by-total").replace("\"/status\", ", "");
    apply(&replaced, "").await.fails(2, "the index `by-status`; confirm with --drop-indexes");
    apply(&replaced, " --drop-indexes").await.succeeds();
    assert_eq!(run("query by-total --limit 1 -o raw").await.out, "order/3\n");
    run("ctl namespace rollback default --to 1").await.fails(2, "--drop-indexes");
    run("ctl index drop by-total --wait").await.succeeds();
    run("ctl index drop by-total").await.fails(3, "has no index");
    let shards = cluster.nodes[0].running().shards();
    wait_until("the entries are gone", async || {
        shards.local_replicas().all(|shard| shard.store().indexes(NamespaceId::DEFAULT).is_none())
    })
    .await;
    cluster.stop().await;
}

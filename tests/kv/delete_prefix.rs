//! Deleting the keys with a prefix, and counting keys.

use futures::{TryStreamExt, future::join_all};
use tombolo_client::{
    Client, Commit, Keyspace, Operations,
    proto::{Rule, Verb},
};
use tombolo_core::{NamespaceId, stamp::Purpose};
use tombolo_proto::v1::{self as pb, kv_service_client::KvServiceClient};
use tombolo_testing::{
    Certificates, Cluster, channel, create_user, grant, wait_for_namespace, wait_until,
    with_links_paused, world::reason,
};

use crate::security::access::{DENIED, refusal};

const RULES: [Rule; 8] = [
    Rule::Lww,
    Rule::Siblings,
    Rule::Counter,
    Rule::Set,
    Rule::Map,
    Rule::Flag,
    Rule::Max,
    Rule::Min,
];

async fn create(client: &Client, rule: Rule) -> Keyspace {
    let name = rule.as_str_name().to_lowercase();
    client.admin().create_namespace(&name, rule).await.expect("created");
    client.namespace(name)
}

/// Adds a write that has an effect after those of earlier rounds.
fn write(commit: Commit, rule: Rule, key: &str, round: u8) -> Commit {
    let none = Operations::new();
    let operations = match rule {
        Rule::Counter => none.add(1),
        Rule::Set => none.insert([round]),
        Rule::Map => none.field(["name"]).assign([round]),
        Rule::Flag => none.enable(),
        Rule::Max => none.maximum([round]),
        Rule::Min => none.minimum([u8::MAX - round]),
        _ => return commit.put(key, [round]),
    };
    commit.mutate(key, operations)
}

/// Writes keys of one shard.
async fn write_all(keys: &Keyspace, rule: Rule, names: &[impl AsRef<str>], round: u8) {
    for names in names.chunks(128) {
        let add = |commit, name: &_| write(commit, rule, AsRef::as_ref(name), round);
        names.iter().fold(keys.commit(), add).await.expect("written");
    }
}

async fn names(keys: &Keyspace) -> Vec<String> {
    let entries = keys.scan().keys_only().collect().await.expect("read");
    entries.iter().map(|entry| String::from_utf8_lossy(&entry.key).into_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_after_the_start_survive_under_every_rule() {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    let client = cluster.client("us").await;
    let all: Vec<String> = (0..1030).map(|number| format!("{{t}}a{number:04}")).collect();
    for rule in RULES {
        let keys = create(&client, rule).await;
        write_all(&keys, rule, &all, 1).await;
        write_all(&keys, rule, &["{t}b"], 1).await;

        let mut pages = keys.delete_prefix("{t}a").stream();
        assert_eq!(pages.try_next().await.unwrap().unwrap().deleted.len(), 1024);
        write_all(&keys, rule, &["{t}a0000", "{t}a1027", "{t}a2000"], 2).await;
        keys.delete("{t}a1028").await.unwrap();
        let page = pages.try_next().await.unwrap().unwrap();

        assert_eq!(page.deleted, ["{t}a1024", "{t}a1025", "{t}a1026", "{t}a1029"], "{rule:?}");
        assert_eq!(page.kept, ["{t}a1027", "{t}a2000"], "{rule:?}");
        assert_eq!(pages.try_next().await.unwrap(), None);
        assert_eq!(names(&keys).await, ["{t}a0000", "{t}a1027", "{t}a2000", "{t}b"], "{rule:?}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_can_be_repeated_also_after_a_split_and_keeps_what_was_written_before_it() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    let mut kv = KvServiceClient::new(channel(&cluster.nodes[0]).await);
    let all: Vec<String> = (0..12).map(|number| format!("a{number:02}")).collect();
    let mut steps = Vec::new();
    for rule in [Rule::Lww, Rule::Siblings, Rule::Set, Rule::Json] {
        let keys = create(&client, rule).await;
        write_all(&keys, rule, &all, b'1').await;
        let first = pb::DeletePrefixRequest {
            namespace: keys.name().to_owned(),
            prefix: "a".into(),
            list_keys: true,
            ..Default::default()
        };
        let page_token = kv.delete_prefix(first.clone()).await.unwrap().into_inner().page_token;
        write_all(&keys, rule, &["a03"], b'2').await;
        steps.push((keys, pb::DeletePrefixRequest { page_token, ..first }));
    }
    cluster.split(2).await;

    for (keys, step) in steps {
        for (wrong, expected) in [
            (pb::DeletePrefixRequest { prefix: "b".into(), ..step.clone() }, "PAGE_TOKEN_MISMATCH"),
            (pb::DeletePrefixRequest { dry_run: true, ..step.clone() }, "PAGE_TOKEN_MISMATCH"),
            (
                pb::DeletePrefixRequest { page_token: "?".into(), ..step.clone() },
                "PAGE_TOKEN_INVALID",
            ),
            (pb::DeletePrefixRequest { prefix: "".into(), ..step.clone() }, "REQUEST_INVALID"),
            (pb::DeletePrefixRequest { all: true, ..step.clone() }, "REQUEST_INVALID"),
        ] {
            assert_eq!(reason(&kv.delete_prefix(wrong).await.unwrap_err()), expected);
        }
        assert_eq!(names(&keys).await, all);
        for _ in 0..2 {
            let done = kv.delete_prefix(step.clone()).await.unwrap().into_inner();
            assert_eq!((done.deleted, done.kept_keys), (11, vec!["a03".into()]), "{}", keys.name());
            assert_eq!((done.last_key, done.page_token), ("a11".into(), "".into()));
            assert!(done.next_key.is_empty());
            assert_eq!(names(&keys).await, ["a03"]);
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletions_name_their_client_and_an_undo_may_judge_them_key_by_key() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    cluster.wait_for_newest_level().await;
    let keys = cluster.client("us").await.namespace("default");
    write_all(&keys, Rule::Lww, &["a", "b"], 1).await;

    keys.delete_all().await.unwrap();

    let shard = cluster.nodes[0].running().shards().catalog_shard().clone();
    let log = shard.store().changes(NamespaceId::DEFAULT, shard.actor(), 1, usize::MAX).unwrap();
    let [put, deletion] = &log[..] else { panic!("{log:?}") };
    let stamp = deletion.decoded.stamp.as_ref().unwrap();
    assert_eq!(stamp.purpose, Purpose::Batch);
    assert_eq!(stamp.client, put.decoded.request.unwrap().id.client);
    drop(shard);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_concurrent_writes_of_another_region_survive_under_every_rule() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    let mut spaces = Vec::new();
    for rule in RULES {
        let here = create(&us, rule).await;
        write_all(&here, rule, &["a", "b"], 1).await;
        spaces.push((rule, eu.namespace(here.name()), here));
    }
    for (_, there, _) in &spaces {
        wait_for_namespace(&eu, there.name()).await;
        wait_until("eu has the keys", async || names(there).await.len() == 2).await;
    }

    with_links_paused(&us, &eu, async || {
        for (rule, there, here) in &spaces {
            write_all(there, *rule, &["b", "c"], 2).await;
            assert_eq!(here.delete_all().await.unwrap().deleted, 2);
        }
    })
    .await;

    for (rule, there, here) in &spaces {
        for keys in [here, there] {
            let description = format!("only the writes of eu are left under {rule:?}");
            wait_until(&description, async || names(keys).await == ["b", "c"]).await;
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_sets_and_maps_are_deleted_as_far_as_the_scan_has_seen_them() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    let (sets, maps) = (create(&client, Rule::Set).await, create(&client, Rule::Map).await);
    for thousand in 0..5 {
        let members = || (0..900).map(move |number| format!("{thousand}-{number}"));
        sets.mutate("large", Operations::new().insert_all(members())).await.unwrap();
        let fields = members().take(450).fold(Operations::new(), |operations, name| {
            operations.field(["set"]).insert(&name).field(["nested", &name]).add(1)
        });
        maps.mutate("large", fields).await.unwrap();
    }
    sets.mutate("small", Operations::new().insert("x")).await.unwrap();
    let first_page: Vec<String> = (0..1024).map(|number| format!("a{number}")).collect();
    write_all(&sets, Rule::Set, &first_page, 1).await;

    let mut pages = sets.delete_all().stream();
    pages.try_next().await.unwrap();
    sets.mutate("large", Operations::new().insert_all(["0-0", "new"])).await.unwrap();
    let page = pages.try_next().await.unwrap().unwrap();

    assert_eq!((page.deleted, page.kept), (vec!["small".into()], vec!["large".into()]));
    assert_eq!(sets.get("large").await.unwrap().elements(), ["0-0", "new"]);
    assert_eq!(maps.delete_all().await.unwrap().deleted, 1);
    assert_eq!(maps.scan().count().await.unwrap(), 0);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_with_grants_for_a_prefix_deletes_it_while_a_node_stops() {
    let certificates = Certificates::new();
    let mut cluster =
        Cluster::start_configured(&[("us", 3)], 3, |it| certificates.protect(it)).await;
    let admin = certificates.client_of(&cluster, "us", "admin").await;
    let grants = vec![grant(Verb::Read, "default", ""), grant(Verb::Write, "default", "a")];
    create_user(&admin, "app", grants).await;
    let (mut writer, longest) = (admin.namespace("default").bulk_writer(), "a".repeat(4096));
    for key in (0..2500).map(|number| format!("a{number}")).chain([longest.clone(), "b".into()]) {
        writer.put(key, "value").await.unwrap();
    }
    writer.flush().await.unwrap();
    let keys = certificates.client_of(&cluster, "us", "app").await.namespace("default");
    wait_until("every node knows the user", async || {
        join_all((0..6).map(|_| keys.scan().limit(1).count())).await.iter().all(Result::is_ok)
    })
    .await;

    assert!(keys.delete_prefix("").await.unwrap_err().to_string().contains("prefix is empty"));
    assert_eq!(refusal(keys.delete_prefix("b").await), DENIED);
    assert_eq!(keys.delete_prefix("a").dry_run().await.unwrap().deleted, 2501);
    assert_eq!(keys.delete_prefix("a").after(longest).await.unwrap().deleted, 0);
    assert_eq!(keys.scan().count().await.unwrap(), 2502);

    let first = keys.delete_prefix("a").stream().try_next().await.unwrap().unwrap();
    keys.put(&first.last_key, "again").await.unwrap();
    let rest = keys.delete_prefix("a").after(&first.last_key);
    let (rest, ()) = tokio::join!(rest.into_future(), cluster.nodes[0].stop());

    assert_eq!(rest.unwrap().deleted, 2501 - 1024);
    assert_eq!(names(&keys).await, [str::from_utf8(&first.last_key).unwrap(), "b"]);
    cluster.stop().await;
}

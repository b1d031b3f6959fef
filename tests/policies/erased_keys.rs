//! Erasing keys: their values leave every file of every region, and everything else stays.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use tombolo_client::{Client, Operations, WatchEvent};
use tombolo_proto::v1::{self as pb, ErasureState, Membership, Verb, erase_request::Selection};
use tombolo_testing::{
    Cluster, TestNode, assert_reason, create_user, encrypted, grant, random_bytes, repeat_until,
    values, wait_for_membership, wait_until, wait_until_equal, wait_within,
    world::{World, held_by, held_by_all, marker, with_home},
};

use crate::security::access::{connect, protect};

const PAIR: [(&str, usize); 2] = [("us", 1), ("eu", 1)];
/// An erasure waits for the readers of the change log, and for a region that is away.
const ERASURE_TIME: Duration = Duration::from_secs(180);

/// Texts that must leave the files.
#[derive(Default)]
struct Secrets(Vec<String>);

impl Secrets {
    fn next(&mut self) -> String {
        self.0.push(marker());
        self.0[self.0.len() - 1].clone()
    }

    /// Table files omit the start that a key shares with the one before.
    fn are_in(&self, world: &World, region: &str) -> bool {
        let ends = Vec::from_iter(self.0.iter().map(|secret| &secret[6..]));
        !world.files_with_any(region, &ends).is_empty()
    }
}

fn prefix(prefix: &str) -> Selection {
    Selection::Prefix(prefix.to_owned().into())
}

async fn erase(client: &Client, namespace: &str, selection: Selection) -> String {
    client.admin().erase(namespace, selection).await.unwrap().erasure.unwrap().id
}

/// Waits until the regions have these states, as the client's region sees them.
async fn wait_for(
    client: &Client,
    (namespace, id): (&str, &str),
    states: &[ErasureState],
) -> pb::GetErasureResponse {
    let mut status = pb::GetErasureResponse::default();
    wait_within(ERASURE_TIME, &format!("erasure {id} of {namespace} is {states:?}"), async || {
        status = client.admin().erasure_status(namespace, id).await.unwrap_or_default();
        status.regions.iter().map(pb::RegionErasure::state).eq(states.iter().copied())
    })
    .await;
    status
}

async fn keys_of(client: &Client, namespace: &str) -> Vec<String> {
    let keys = values(client, namespace).await.into_iter();
    keys.map(|(key, _)| String::from_utf8(key).unwrap()).collect()
}

async fn conflicts(client: &Client, namespace: &str) -> Vec<String> {
    let found = client.conflicts(namespace).list(&Default::default(), 100).await.unwrap().rows;
    found.into_iter().map(|it| String::from_utf8(it.key.to_vec()).unwrap()).collect()
}

fn node<'a>(world: &'a mut World, region: &str, id: u64) -> &'a mut TestNode {
    let mut nodes = world.cluster.nodes.iter_mut();
    nodes.find(|it| it.config.region == region && it.config.node_id == id).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_was_away_erases_its_earlier_writes_and_later_ones_stay() {
    use ErasureState::{Cleared, Finished, Running};
    let world = World::start_with(&PAIR, |_| {}).await;
    world.cluster.wait_for_newest_level().await;
    let (us, eu, mut secrets) = (world.client("us"), world.client("eu"), Secrets::default());
    let (here, there) = (us.namespace("default"), eu.namespace("default"));
    world.cut_off("eu");
    for keys in [&here, &there] {
        keys.put("ada/street", secrets.next()).await.unwrap();
        keys.put("bob/street", marker()).await.unwrap();
    }
    world.heal();
    here.put("ada/photo", [random_bytes(1, 6000), secrets.next().into()].concat()).await.unwrap();
    here.put("ada/deleted", secrets.next()).await.unwrap();
    here.delete("ada/deleted").await.unwrap();
    wait_until_equal(&us, &eu, "default").await;
    assert_eq!(conflicts(&us, "default").await.len(), 2);

    world.cut_off("eu");
    there.put("ada/photo", secrets.next()).await.unwrap();
    there.put(format!("ada/{}", secrets.next()), "v").await.unwrap();
    tokio::time::sleep(Duration::from_millis(2)).await;
    let id = erase(&us, "default", prefix("ada/")).await;
    assert_eq!(values(&us, "default").await.len(), 1);
    here.put("ada/street", "later").await.unwrap();
    there.put("ada/new", "later").await.unwrap();
    let status = wait_for(&us, ("default", &id), &[Cleared, Running]).await;
    assert!(!status.erasure.unwrap().finished);
    assert!(!secrets.are_in(&world, "us") && secrets.are_in(&world, "eu"));

    world.heal();
    let status = wait_for(&us, ("default", &id), &[Finished; 2]).await;
    assert!(status.erasure.unwrap().finished);
    assert_eq!([0, 1].map(|index| status.regions[index].written_again), [false, true]);
    let status = format!("erase --status {id}");
    world.cluster.command("us", &status).await.fails(4, "was written again in eu");
    for (region, client) in [("us", &us), ("eu", &eu)] {
        assert!(!secrets.are_in(&world, region), "{region}");
        let keys = keys_of(client, "default").await;
        assert_eq!(keys, ["ada/new", "ada/street", "bob/street"]);
        assert_eq!(conflicts(client, "default").await, ["bob/street"]);
        assert!(client.namespace("default").history("ada/photo").await.unwrap().writes.is_empty());
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_that_have_seen_an_erasure_from_a_clock_that_is_ahead_are_kept() {
    let world = World::start_with(&PAIR, |_| {}).await;
    world.cluster.wait_for_newest_level().await;
    world.create("people", pb::Rule::Siblings, held_by_all()).await;
    let (us, eu, mut secrets) = (world.client("us"), world.client("eu"), Secrets::default());
    let (here, there) = (us.namespace("people"), eu.namespace("people"));
    let set_clock = |ms| world.cluster.nodes[0].running().shards().clock().set_offset_ms(ms);
    set_clock(3_600_000);
    there.put("ada/street", secrets.next()).ack_regions(1).await.unwrap();
    here.put("ada/photo", secrets.next()).ack_regions(1).await.unwrap();
    let id = erase(&us, "people", prefix("ada/")).await;
    wait_until("eu has the deletion", async || {
        !keys_of(&eu, "people").await.contains(&"ada/street".into())
    })
    .await;
    there.put("ada/street", "after the deletion").await.unwrap();
    wait_until("eu has the entry", async || eu.admin().erasure_status("people", &id).await.is_ok())
        .await;
    there.put("ada/new", "after the entry").await.unwrap();
    let others = world
        .cluster
        .data_shards()
        .into_iter()
        .flat_map(|shard| world.cluster.keys_in(shard, "bob/", 1));
    let commit =
        others.fold(there.commit().put("ada/part", "v"), |commit, key| commit.put(key, "v"));
    commit.await.unwrap();
    set_clock(0);
    here.put("ada/photo", "after the correction").await.unwrap();

    wait_for(&us, ("people", &id), &[ErasureState::Finished; 2]).await;
    for (region, client) in [("us", &us), ("eu", &eu)] {
        assert!(!secrets.are_in(&world, region), "{region}");
        assert_eq!(
            keys_of(client, "people").await[..4],
            ["ada/new", "ada/part", "ada/photo", "ada/street"]
        );
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn typed_values_leave_a_node_that_was_down_while_the_shards_split() {
    let mut world = World::start_with(&[("us", 3)], |_| {}).await;
    world.cluster.wait_for_newest_level().await;
    let (us, mut secrets) = (world.client("us"), Secrets::default());
    let rules =
        [pb::Rule::Siblings, pb::Rule::Json, pb::Rule::Set, pb::Rule::Counter, pb::Rule::Bounded];
    let names = rules.map(|rule| rule.as_str_name().to_lowercase());
    let key = secrets.next();
    for (rule, name) in rules.into_iter().zip(&names) {
        world.create(name, rule, held_by_all()).await;
        for (key, text) in [(key.clone(), secrets.next()), (format!("{}x", &key[..6]), marker())] {
            let keys = us.namespace(name);
            match rule {
                pb::Rule::Set => {
                    drop(keys.mutate(key, Operations::new().insert(text)).await.unwrap())
                }
                pb::Rule::Counter | pb::Rule::Bounded => {
                    drop(keys.mutate(key, Operations::new().add(5)).await.unwrap())
                }
                _ => drop(keys.put(key, format!(r#"{{"{text}":1}}"#)).await.unwrap()),
            }
        }
    }
    wait_until("node 3 has the values", async || {
        !node(&mut world, "us", 3).files_with(&[&key]).is_empty()
    })
    .await;
    node(&mut world, "us", 3).stop().await;
    let mut ids = Vec::new();
    for name in &names {
        ids.push(erase(&us, name, Selection::Key(key.clone().into())).await);
    }
    let status =
        async || us.admin().erasure_status(&names[0], &ids[0]).await.unwrap().regions.remove(0);
    repeat_until("only node 3 is missing", status, |it| {
        it.waits_for == ["node 3, which has not reported"]
    })
    .await;

    node(&mut world, "us", 3).start().await;
    world.cluster.split(4).await;
    for (name, id) in names.iter().zip(&ids) {
        wait_for(&us, (name, id), &[ErasureState::Finished]).await;
        assert_eq!(us.namespace(name).scan().count().await.unwrap(), 1, "{name}");
    }
    assert!(!secrets.are_in(&world, "us"));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_leave_encrypted_files_while_a_watcher_sees_their_deletion_and_continues() {
    let world = World::start_with(&[("us", 1)], encrypted).await;
    world.cluster.wait_for_newest_level().await;
    let (us, mut secrets) = (world.client("us"), Secrets::default());
    let keys = us.namespace("default");
    keys.put("ada", secrets.next()).await.unwrap();
    assert!(secrets.are_in(&world, "us"));
    let mut watch = keys.watch().stream();
    watch.next().await.unwrap().unwrap();

    let id = erase(&us, "default", Selection::Key("ada".into())).await;
    let watcher = async {
        let mut seen = Vec::new();
        while seen.len() < 2 {
            match watch.next().await.unwrap().unwrap().event {
                WatchEvent::Change(change) => seen.push((change.value().is_some(), change.key)),
                event => assert!(matches!(event, WatchEvent::Checkpoint { .. }), "{event:?}"),
            }
        }
        seen
    };
    let (seen, ()) = tokio::join!(tokio::time::timeout(ERASURE_TIME, watcher), async {
        wait_for(&us, ("default", &id), &[ErasureState::Finished]).await;
        keys.put("ada", "later").await.unwrap();
    });
    assert_eq!(seen.unwrap(), [(false, "ada".into()), (true, "ada".into())]);
    assert!(!secrets.are_in(&world, "us"));
    drop(watch);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_time_that_a_purge_has_waited_for_a_dead_backup_does_not_delay_the_next_erasure() {
    let world = World::start_with(&[("us", 1)], |_| {}).await;
    world.cluster.wait_for_newest_level().await;
    let us = world.client("us");
    for key in ["ada", "bob"] {
        us.namespace("default").put(key, "value").await.unwrap();
    }
    us.admin().pin_region().await.unwrap();
    let id = erase(&us, "default", Selection::Key("ada".into())).await;
    wait_for(&us, ("default", &id), &[ErasureState::Finished]).await;

    let id = erase(&us, "default", Selection::Key("bob".into())).await;
    wait_within(ERASURE_TIME / 2, "the second erasure has finished", async || {
        us.admin().erasure_status("default", &id).await.unwrap().erasure.unwrap().finished
    })
    .await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_region_is_not_awaited_and_erases_its_values_for_review_when_it_returns() {
    use ErasureState::{Excluded, Finished};
    let world = World::start_with(&PAIR, |_| {}).await;
    world.cluster.wait_for_newest_level().await;
    let (us, eu, mut secrets) = (world.client("us"), world.client("eu"), Secrets::default());
    eu.namespace("default").put("ada/1", secrets.next()).ack_regions(1).await.unwrap();
    world.cut_off("eu");
    eu.namespace("default").put("ada/2", secrets.next()).await.unwrap();
    eu.namespace("default").put("bob", "v").await.unwrap();
    us.admin().fence_region("eu").await.unwrap();
    let id = erase(&us, "default", prefix("ada/")).await;
    assert!(wait_for(&us, ("default", &id), &[Finished, Excluded]).await.erasure.unwrap().finished);
    let status = format!("erase --status {id}");
    world.cluster.command("us", &status).await.fails(6, "has not finished in eu");

    world.heal();
    wait_for_membership(&eu, "eu", Membership::Fenced).await;
    us.admin().add_region("eu", 0, vec![]).await.unwrap();
    wait_for(&us, ("default", &id), &[Finished; 2]).await;
    assert!(!secrets.are_in(&world, "us") && !secrets.are_in(&world, "eu"));
    let reviews = eu.admin().list_reviews(Some("default"), 0).await.unwrap().reviews;
    assert_eq!(Vec::from_iter(reviews.into_iter().map(|it| it.key)), ["bob"]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_writes_are_erased_from_a_region_that_is_not_the_home() {
    let world = World::start().await;
    world.cluster.wait_for_newest_level().await;
    let (us, mut secrets) = (world.client("us"), Secrets::default());
    world.create("seats", pb::Rule::Lww, with_home(held_by(&["us", "eu"]), "us")).await;
    world.cut_off("us");
    world.fail_over("eu", "seats").await;
    world.wait_for_progress(("eu", "eu"), "seats", |it| it.open && it.home).await;
    for (key, value) in [("ada", secrets.next()), ("bob", marker())] {
        us.namespace("seats").put(key, value).await.unwrap();
    }
    world.heal();
    world.wait_finished("seats").await;
    let late = async || us.admin().list_late_writes("seats", String::new()).await.unwrap().writes;
    repeat_until("both writes are late", late, |writes| writes.len() == 2).await;

    let ada = || Selection::Key("ada".into());
    assert_reason(
        &world.client("ap").admin().erase("seats", ada()).await.unwrap_err(),
        "NOT_HOLDER",
    );
    let id = erase(&us, "seats", ada()).await;
    wait_for(&us, ("seats", &id), &[ErasureState::Finished; 2]).await;
    assert!(!secrets.are_in(&world, "us") && !secrets.are_in(&world, "eu"));
    assert_eq!(Vec::from_iter(late().await.into_iter().map(|it| it.key)), ["bob"]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn erasures_finish_together_and_stay_listed_after_their_namespace() {
    Box::pin(erase_many(20)).await;
}

async fn erase_many(count: usize) {
    let world = World::start_with(&PAIR, |_| {}).await;
    world.cluster.wait_for_newest_level().await;
    world.create("people", pb::Rule::Lww, held_by_all()).await;
    let clients = [world.client("us"), world.client("eu")];
    for key in ["7/name", "x/name"] {
        clients[0].namespace("people").put(key, "v").ack_regions(1).await.unwrap();
    }
    let one = async |number: usize| {
        erase(&clients[number % 2], "people", prefix(&format!("{number}/"))).await
    };
    stream::iter(0..count).map(one).buffer_unordered(16).count().await;
    let admin = clients[0].admin();
    wait_within(ERASURE_TIME, "all have finished", async || {
        tokio::time::sleep(Duration::from_secs(5)).await;
        admin.erasures("people").await.unwrap().list().iter().filter(|it| it.finished).count()
            == count
    })
    .await;
    assert_eq!(keys_of(&clients[1], "people").await, ["x/name"]);

    let id = admin.get_namespace("people").await.unwrap().id;
    admin.delete_namespace("people", None).await.unwrap();
    let erasures = admin.erasures(format!("#{id}")).await.unwrap();
    let covering =
        Vec::from_iter(erasures.list().iter().filter(|it| it.covers(b"8/never-written")));
    assert_eq!((erasures.list().len(), covering.len()), (count, 1));
    assert_eq!(erasures.erased_until(b"8/never-written"), Some(covering[0].time));
    assert_eq!(erasures.erased_until(b"x/name"), None);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_values_leave_the_files_a_day_later_if_the_namespace_has_a_maximum() {
    let short_history =
        |config: &mut tombolo::config::Config| config.watch.history_time = Duration::from_secs(30);
    let world = World::start_with(&[("us", 1)], short_history).await;
    world.cluster.wait_for_newest_level().await;
    let (us, mut secrets) = (world.client("us"), Secrets::default());
    world.cluster.command("us", "ctl namespace create sessions --max-ttl 30d").await.reports();
    let keys = us.namespace("sessions");
    keys.put("ada", secrets.next()).ttl(Duration::from_secs(3600)).await.unwrap();
    keys.put("bob", "v").await.unwrap();
    for day in 1..=2 {
        world.cluster.nodes[0].running().shards().clock().set_offset_ms(day * 25 * 3600 * 1000);
        let before = us.admin().erasures("sessions").await.unwrap().list().to_vec();
        wait_within(ERASURE_TIME, "the day's erasure has replaced the last", async || {
            let erasures = us.admin().erasures("sessions").await.unwrap();
            matches!(erasures.list(), [only] if only.finished && !before.contains(only))
        })
        .await;
        assert!(!secrets.are_in(&world, "us"));
    }
    assert_eq!(keys_of(&us, "sessions").await, ["bob"]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_refuses_bad_input_and_names_the_backups() {
    let (world, place) =
        (World::start_with(&[("us", 1)], |_| {}).await, tempfile::tempdir().unwrap());
    world.cluster.wait_for_newest_level().await;
    let (us, run) = (world.client("us"), |line: &str| world.cluster.command("us", line));
    us.namespace("default").put("ada", "v").await.unwrap();
    run("erase --prefix=").await.fails(2, "the prefix is empty");
    run("erase").arg("").await.fails(2, "the key is empty");
    run("erase --status seven").await.fails(2, "is not the id of an erasure");
    run("erase --status 1.1:1").await.fails(1, "knows no erasure 1.1:1");
    assert_reason(&us.admin().erase("default", prefix("")).await.unwrap_err(), "REQUEST_INVALID");
    assert_eq!(values(&us, "default").await.len(), 1);

    run("backup create").arg(place.path()).await.reports();
    run("erase ada --timeout 3s").await.fails(6, "tombolo erase --status 1.1:1 -n default");
    let region = async || run("erase --status 1.1:1 -o json").await.json()["regions"][0].clone();
    let before = region().await;
    assert!(
        before["state"] == "finished" && before["lastBackup"]["mayHaveValues"] == true,
        "{before}"
    );
    // The time of a backup has whole seconds.
    tokio::time::sleep(Duration::from_secs(1)).await;
    run("backup create").arg(place.path()).await.reports();
    assert_eq!(region().await["lastBackup"]["mayHaveValues"], false);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_on_an_image_from_before_the_erasure_erases_again() {
    let mut world = World::start_with(&PAIR, |_| {}).await;
    world.cluster.wait_for_newest_level().await;
    let (us, mut secrets) = (world.client("us"), Secrets::default());
    us.namespace("default").put("ada/1", secrets.next()).ack_regions(1).await.unwrap();
    let image = world.cluster.node("eu").stop_and_back_up().await;
    world.cluster.start_region("eu").await;
    let id = erase(&us, "default", prefix("ada/")).await;
    wait_for(&us, ("default", &id), &[ErasureState::Finished; 2]).await;

    world.cluster.node("eu").stop_and_restore(&image).await;
    assert!(secrets.are_in(&world, "eu"));
    world.cluster.node("eu").start().await;
    wait_for(&us, ("default", &id), &[ErasureState::Finished, ErasureState::Running]).await;
    us.admin().recover_region("eu").await.unwrap();
    wait_for(&us, ("default", &id), &[ErasureState::Finished; 2]).await;
    assert!(!secrets.are_in(&world, "us") && !secrets.are_in(&world, "eu"));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_moves_during_an_erasure_leaves_the_values_on_neither_node() {
    let mut cluster = Cluster::start(&[("us", 3)], 2).await;
    let (us, secret) = (cluster.client("us").await, marker());
    let (new, shard) = (cluster.join_without_replicas("us").await, cluster.data_shards()[0]);
    let key = cluster.keys_in(shard, "ada/", 1).remove(0);
    us.namespace("default").put(key, secret.clone()).await.unwrap();
    let id = erase(&cluster.nodes[new].client().await, "default", prefix("ada/")).await;
    cluster.move_replica(shard, 0, new).await;
    wait_for(&us, ("default", &id), &[ErasureState::Finished]).await;
    for node in &cluster.nodes {
        assert!(node.files_with(&[&secret]).is_empty(), "node {}", node.id());
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_erases_only_keys_that_it_may_write_and_no_log_has_them() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let (us, key) = (cluster.client("us").await, format!("ada/{}", marker()));
    let write = || grant(Verb::Write, "default", "ada/");
    let (_, writer) = create_user(&us, "writer", vec![write()]).await;
    let (_, operator) =
        create_user(&us, "operator", vec![write(), grant(Verb::Operate, "", "")]).await;
    protect(&mut cluster).await;
    let (writer, operator) =
        (connect(&cluster, "us", &writer).await, connect(&cluster, "us", &operator).await);
    for (client, keys) in [(&writer, "ada/"), (&operator, "ada"), (&operator, "bob/")] {
        assert_reason(
            &client.admin().erase("default", prefix(keys)).await.unwrap_err(),
            "PERMISSION_DENIED",
        );
    }
    assert!(operator.admin().erasures("default").await.unwrap().list().is_empty());
    erase(&operator, "default", prefix(&key)).await;
    cluster.nodes[0].stop().await;
    assert!(
        !cluster.nodes[0].files_with(&["namespace:default"]).is_empty(),
        "the audit log has the call"
    );
    assert!(cluster.nodes[0].files_with(&[&key[10..]]).is_empty());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registered_reader_gets_the_deletion_after_a_split_and_the_erasure_waits_for_it() {
    let world = World::start_with(&[("us", 1)], |config| {
        config.watch.history_bytes = 0;
        config.watch.history_time = Duration::ZERO;
    })
    .await;
    world.cluster.wait_for_newest_level().await;
    let us = world.client("us");
    let people = us.namespace("default");
    let mut stream = people.watch().stream();
    let token = stream.next().await.unwrap().map(|_| stream.token().clone()).unwrap();
    drop(stream);
    let keep = async |release| {
        let start = Some(pb::watch_request::Start::ResumeToken(token.clone()));
        let watch =
            Some(pb::WatchRequest { namespace: "default".into(), start, ..Default::default() });
        let request = pb::KeepChangesRequest { reader: "search".into(), watch, release };
        us.admin().keep_changes(request).await.unwrap();
    };
    keep(false).await;
    let mut secrets = Secrets::default();
    people.put("ada", secrets.next()).await.unwrap();
    let shards = 2 * us.cluster().await.unwrap().shard_count;
    let split = format!("ctl shards split {shards} --wait --yes");
    world.cluster.command("us", &split).await.succeeds();
    let id = erase(&us, "default", Selection::Key("ada".into())).await;
    // Four times as long as an erasure waits for other watchers.
    tokio::time::sleep(Duration::from_secs(60)).await;
    let status = wait_for(&us, ("default", &id), &[ErasureState::Cleared]).await;
    assert!(!secrets.are_in(&world, "us"));
    assert!(status.regions[0].waits_for[0].contains("every sink"), "{status:?}");
    let mut stream = people.watch().resume(token.clone()).stream();
    loop {
        match stream.next().await.unwrap().unwrap().event {
            WatchEvent::Change(change) => {
                break assert_eq!((change.value(), &change.key[..]), (None, &b"ada"[..]));
            }
            WatchEvent::Reset { .. } => panic!("the log was trimmed"),
            _ => {}
        }
    }
    keep(true).await;
    wait_for(&us, ("default", &id), &[ErasureState::Finished]).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_keys_keep_their_history_and_a_watcher_that_has_missed_the_deletion_is_reset() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    cluster.wait_for_newest_level().await;
    let (us, ada) = (cluster.client("us").await, marker());
    let keys = us.namespace("default");
    let mut stream = keys.watch().stream();
    let token = stream.next().await.unwrap().map(|_| stream.token().clone()).unwrap();
    drop(stream);
    keys.put("bob", "first").await.unwrap();
    keys.commit().put(ada.clone(), "secret").put("bob", "second").await.unwrap();
    keys.put("bob", "third").await.unwrap();
    let id = erase(&us, "default", Selection::Key(ada.clone().into())).await;
    wait_for(&us, ("default", &id), &[ErasureState::Finished]).await;

    assert!(cluster.nodes[0].files_with(&[&ada[6..]]).is_empty());
    assert_eq!(keys.history("bob").await.unwrap().writes.len(), 3);
    let mut stream = keys.watch().resume(token).stream();
    loop {
        match stream.next().await.unwrap().unwrap().event {
            WatchEvent::Change(change) => assert_eq!(change.value().unwrap(), "first"),
            WatchEvent::Reset { .. } => break,
            _ => {}
        }
    }
    drop(stream);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_leaves_the_history_at_once_and_an_addition_with_its_key() {
    let world = World::start_with(&[("us", 1)], |_| {}).await;
    world.cluster.wait_for_newest_level().await;
    world.create("visits", pb::Rule::Counter, held_by_all()).await;
    let us = world.client("us");
    us.namespace("default").put("ada", "secret").await.unwrap();
    for amount in [987_654, -987_650] {
        us.namespace("visits").mutate("ada", Operations::new().add(amount)).await.unwrap();
    }
    let has = async |name: &str, text: &str| {
        let line = format!("history ada -n {name} -o table");
        world.cluster.command("us", &line).await.text().contains(text)
    };
    assert!(has("default", "secret").await);
    let id = erase(&us, "visits", Selection::Key("ada".into())).await;
    erase(&us, "default", Selection::Key("ada".into())).await;
    let is_gone = async || !has("default", "secret").await;
    wait_within(Duration::from_secs(10), "the value is gone", is_gone).await;
    assert!(has("visits", "987654").await);
    wait_for(&us, ("visits", &id), &[ErasureState::Finished]).await;
    assert!(us.namespace("visits").history("ada").await.unwrap().writes.is_empty());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_call_erases_the_restored_copies_or_nothing() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    cluster.wait_for_newest_level().await;
    let (us, place) = (cluster.client("us").await, tempfile::tempdir().unwrap());
    us.namespace("default").put("ada", "v").await.unwrap();
    cluster.command("us", "backup create").arg(place.path()).await.succeeds();
    cluster.command("us", "backup restore -n default --as old").arg(place.path()).await.succeeds();
    let (write, operate) = (|name| grant(Verb::Write, name, ""), || grant(Verb::Operate, "", ""));
    let (_, narrow) = create_user(&us, "narrow", vec![write("default"), operate()]).await;
    let (_, wide) = create_user(&us, "wide", vec![write("default"), write("old"), operate()]).await;
    protect(&mut cluster).await;
    let ada = || Selection::Key("ada".into());

    let refused =
        connect(&cluster, "us", &narrow).await.admin().erase("default", ada()).await.unwrap_err();
    assert_reason(&refused, "PERMISSION_DENIED");
    assert!(refused.to_string().contains("a restored copy of `default`"), "{refused}");
    let reply = connect(&cluster, "us", &wide).await.admin().erase("default", ada()).await.unwrap();
    assert_eq!((reply.deleted_keys, &*reply.copies[0].namespace), (2, "old"));
    cluster.stop().await;
}

/// Registers a reader of `default` at its present position. Returns its token.
async fn register_reader(client: &Client) -> bytes::Bytes {
    let mut stream = client.namespace("default").watch().stream();
    let token = stream.next().await.unwrap().map(|_| stream.token().clone()).unwrap();
    let start = Some(pb::watch_request::Start::ResumeToken(token.clone()));
    let watch = Some(pb::WatchRequest { namespace: "default".into(), start, ..Default::default() });
    let request = pb::KeepChangesRequest { reader: "search".into(), watch, release: false };
    client.admin().keep_changes(request).await.unwrap();
    token
}

/// The values of the next changes after a token.
async fn next_values(
    client: &Client,
    token: bytes::Bytes,
    count: usize,
) -> Vec<Option<bytes::Bytes>> {
    let (mut stream, mut values) =
        (client.namespace("default").watch().resume(token).stream(), Vec::new());
    while values.len() < count {
        match stream.next().await.unwrap().unwrap().event {
            WatchEvent::Change(change) => values.push(change.value().cloned()),
            WatchEvent::Reset { .. } => panic!("the log was trimmed"),
            _ => {}
        }
    }
    values
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_that_is_away_does_not_get_the_value_of_a_region_that_was_away() {
    let world = World::start_with(&PAIR, |_| {}).await;
    world.cluster.wait_for_newest_level().await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    let token = register_reader(&us).await;
    world.cut_off("eu");
    eu.namespace("default").put("ada", "secret").await.unwrap();
    tokio::time::sleep(Duration::from_millis(2)).await;
    let id = erase(&us, "default", Selection::Key("ada".into())).await;
    wait_for(&us, ("default", &id), &[ErasureState::Cleared, ErasureState::Running]).await;
    world.heal();
    wait_for(&us, ("default", &id), &[ErasureState::Cleared, ErasureState::Finished]).await;
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_eq!(next_values(&us, token, 2).await, [None, None]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_keeps_the_deletion_while_another_region_has_an_older_level() {
    let world = World::start_with(&PAIR, |config| {
        if config.region == "eu" {
            tombolo_testing::at_level(config, 5);
        }
    })
    .await;
    let us = world.client("us");
    let erase_ada = async || us.admin().erase("default", Selection::Key("ada".into())).await;
    us.namespace("default").put("ada", "secret").ack_regions(1).await.unwrap();
    let token = register_reader(&us).await;
    let id = repeat_until("the erasure begins", erase_ada, Result::is_ok)
        .await
        .unwrap()
        .erasure
        .unwrap()
        .id;
    wait_for(&us, ("default", &id), &[ErasureState::Running, ErasureState::Finished]).await;
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_eq!(next_values(&us, token, 1).await, [None]);
    world.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn many_erasures_finish_together_and_stay_listed_after_their_namespace() {
        Box::pin(erase_many(tombolo_testing::sized(1100, 5000))).await;
    }
}

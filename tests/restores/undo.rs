//! `tombolo undo` on clusters. The rules for single keys and commits are tested in `tombolo-archive`.

mod choices;
mod restores;

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use serde_json::Value;
use tempfile::TempDir;
use tokio::time::sleep;
use tombolo_client::{
    Client, Keyspace, Operations,
    proto::{Membership, Rule, Verb},
};
use tombolo_testing::{
    Certificates, Cluster, Invocation, Process, US_AND_EU, create_user, grant, repeat_until,
    values, wait_for_membership, wait_for_namespace, wait_for_newest_level, wait_until,
    wait_until_equal, wait_until_paused, wait_until_ready,
    world::{World, held_by_all},
};

/// A time between the writes before and after it.
async fn moment() -> String {
    sleep(Duration::from_millis(5)).await;
    let now = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    sleep(Duration::from_millis(5)).await;
    now
}

/// A place, and the commands of one region that use it.
struct Place<'a> {
    folder: TempDir,
    command: Box<dyn Fn(&str) -> Invocation + 'a>,
}

impl<'a> Place<'a> {
    fn of(cluster: &Cluster, region: &str) -> Self {
        let address = cluster.addresses(region).join(",");
        Self::with(move |line| tombolo_testing::tombolo(line).at(&address))
    }

    fn with(command: impl Fn(&str) -> Invocation + 'a) -> Self {
        Self { folder: TempDir::new().unwrap(), command: Box::new(command) }
    }

    fn run(&self, command: &str, options: &str) -> Invocation {
        (self.command)(&format!("{command} {} {options}", self.folder.path().display()))
    }

    /// Returns when the times from now on can be restored.
    async fn follow(&self, options: &str) -> Process {
        let follower = self.run("backup follow", &format!("--interval 200ms {options}")).spawn();
        follower.wait_for_output("can be restored").await;
        sleep(Duration::from_secs(1)).await;
        follower
    }

    /// The first and the last time that each backup can restore.
    async fn periods(&self) -> Vec<[SystemTime; 2]> {
        let backups = self.run("backup list", "-o jsonl").await.rows();
        let time = |backup: &Value, end| {
            humantime::parse_rfc3339(backup["restorable"][end].as_str()?).ok()
        };
        backups
            .iter()
            .filter_map(|backup| Some([time(backup, "from")?, time(backup, "until")?]))
            .collect()
    }

    async fn wait_for(&self, time: &str) {
        let time = humantime::parse_rfc3339(time).unwrap();
        wait_until("the time is archived", async || {
            self.periods().await.iter().any(|[_, until]| time <= *until)
        })
        .await;
    }

    async fn preview(&self, options: &str) -> Value {
        self.run("undo", &format!("{options} -o json")).await.json()
    }

    fn step(&self, flag: &str, preview: &Value) -> Invocation {
        self.run("undo", &format!("{flag} {} -o json", preview["plan"].as_str().unwrap()))
    }
}

async fn create(client: &Client, other: &Client, name: &str, rule: Rule) -> [Keyspace; 2] {
    client.admin().create_namespace(name, rule).await.unwrap();
    wait_for_namespace(other, name).await;
    [client.namespace(name), other.namespace(name)]
}

/// The first value of each key.
async fn texts(client: &Client, namespace: &str) -> BTreeMap<String, String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    values(client, namespace)
        .await
        .iter()
        .map(|(key, values)| (text(key), text(&values[0])))
        .collect()
}

fn number_of(client: &Client) -> u64 {
    client.next_request_id().client
}

#[tokio::test(flavor = "multi_thread")]
async fn the_writes_of_one_user_are_removed_across_a_split_while_both_regions_write_and_cancelling_returns_them()
 {
    let certificates = Certificates::new();
    let cluster =
        Cluster::start_configured(&US_AND_EU, 2, |config| certificates.protect(config)).await;
    let (us, eu) = (
        certificates.client_of(&cluster, "us", "admin").await,
        certificates.client_of(&cluster, "eu", "admin").await,
    );
    for client in [&us, &eu] {
        wait_for_newest_level(client).await;
    }
    let apps = create(&us, &eu, "carts", Rule::Lww).await;
    create_user(&us, "job", vec![grant(Verb::Read, "carts", ""), grant(Verb::Write, "carts", "")])
        .await;
    let mut good =
        BTreeMap::from_iter((0..60).map(|number| (format!("cart-{number:02}"), "old".to_owned())));
    for (key, value) in &good {
        apps[0].put(key, value).ack_regions(1).await.unwrap();
    }
    let place = Place::with(|line| certificates.command_of(&cluster, "us", "admin", line));
    let _follower = place.follow("").await;

    let (since, job) =
        (moment().await, certificates.client_of(&cluster, "eu", "job").await.namespace("carts"));
    wait_until("the job has its grants", async || job.get("cart-00").await.is_ok()).await;
    let mut bad = good.clone();
    for number in 0..20 {
        for key in [format!("cart-{number:02}"), format!("junk-{number:02}")] {
            job.put(&key, "bad").ack_regions(1).await.unwrap();
            bad.insert(key, "bad".to_owned());
        }
        let key = format!("cart-{:02}", if number < 5 { number } else { 40 + number });
        apps[number % 2].put(&key, "new").ack_regions(1).await.unwrap();
        [&mut good, &mut bad]
            .into_iter()
            .for_each(|all| _ = all.insert(key.clone(), "new".to_owned()));
        if number == 10 {
            cluster.split(4).await;
        }
    }
    certificates
        .command_of(&cluster, "eu", "job", "delete --prefix cart-2 -n carts")
        .await
        .succeeds();
    bad.retain(|key, _| !key.starts_with("cart-2"));
    let history = certificates
        .command_of(&cluster, "eu", "admin", "history cart-25 -n carts -o jsonl")
        .await
        .rows();
    assert_eq!(history[0]["stamp"]["user"], "job");
    assert!(*history[0]["stamp"]["time"].as_str().unwrap() > *since, "{history:?}");

    let preview = place.preview(&format!("-n carts --since {since} --user job")).await;
    wait_until_equal(&us, &eu, "carts").await;
    assert_eq!(texts(&us, "carts").await, bad, "a preview changes nothing");
    let busy = async {
        for number in 0..50 {
            apps[number % 2].put(format!("busy-{number}"), "new").ack_regions(1).await.unwrap();
        }
    };
    let (applied, ()) = tokio::join!(place.step("--apply", &preview).into_future(), busy);
    assert_eq!(applied.json()["written"], 45);
    [&mut good, &mut bad].into_iter().for_each(|all| {
        all.extend((0..50).map(|number| (format!("busy-{number}"), "new".to_owned())))
    });
    assert_eq!([texts(&us, "carts").await, texts(&eu, "carts").await], [good.clone(), good]);
    assert_eq!(place.step("--apply", &preview).await.json()["written"], 0);

    place.step("--cancel", &preview).await.succeeds();
    assert_eq!(texts(&eu, "carts").await, bad);
    place.step("--apply", &preview).await.fails(1, "was cancelled");
    let disguised = tombolo_client::proto::CommitRequest {
        writes: vec![tombolo_client::proto::Write {
            key: "cart-00".into(),
            action: Some(tombolo_client::proto::write::Action::Delete(Default::default())),
            ..Default::default()
        }],
        purpose: Some(tombolo_client::proto::commit_request::Purpose::UndoPlan(1)),
        ..Default::default()
    };
    assert_eq!(job.commit().with(disguised).await.unwrap_err().reason(), Some("PERMISSION_DENIED"));
    drop(place);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_job_of_a_partitioned_region_with_a_wrong_clock_is_found_after_healing() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create("carts", Rule::Lww, held_by_all()).await;
    let (us, eu, place) = (world.client("us"), world.client("eu"), Place::of(&world.cluster, "us"));
    us.namespace("carts").put("cart", "good").ack_regions(1).await.unwrap();
    let _follower = place.follow("").await;
    let before = moment().await;
    place.wait_for(&before).await;

    world.cut_off("eu");
    world.cluster.nodes[1].running().shards().clock().set_offset_ms(300);
    let since = moment().await;
    eu.namespace("carts").put("cart", "bad").await.unwrap();
    us.namespace("carts").put("other", "good").await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let until = moment().await;
    let restore =
        |options| place.run("backup restore", &format!("--at {until} -n carts --as old {options}"));
    let is_by_eu = |text: &String| text.contains("--without eu");
    let refusal =
        repeat_until("only eu holds the time back", async || restore("").await.error(), is_by_eu)
            .await;
    assert!(refusal.contains("nearest time that can be restored"), "{refusal}");
    restore("--without eu").await.succeeds();
    assert_eq!(Vec::from_iter(texts(&us, "old").await.into_values()), ["good", "good"]);
    let preview =
        place.preview(&format!("-n carts --since {since} --until {until} --origin eu")).await;
    assert_eq!(preview["writes"], 0);
    place.step("--apply", &preview).words("--wait 1s").await.fails(6, "region eu does not answer");

    world.heal();
    assert_eq!(place.step("--apply", &preview).await.json()["written"], 1);
    assert_eq!(Vec::from_iter(texts(&eu, "carts").await.into_values()), ["good", "good"]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_that_are_stamped_before_the_first_backup_are_undone_also_after_a_split() {
    let (cluster, us, eu) = Cluster::start_pair(2).await;
    cluster.wait_for_newest_level().await;
    let ([_, there], place) =
        (create(&us, &eu, "stock", Rule::Lww).await, Place::of(&cluster, "us"));
    let _follower = place.follow("").await;
    let since = moment().await;
    place.wait_for(&since).await;

    cluster.nodes[1].running().shards().clock().set_offset_ms(-3_600_000);
    for key in 0..8 {
        there.put(format!("bad-{key}"), "bad").ack_regions(1).await.unwrap();
    }
    let preview = place.run("undo", &format!("-n stock --since {since} -o json")).await;
    assert!(preview.reports().contains("a clock was set back"));
    there.put("later", "good").ack_regions(1).await.unwrap();
    cluster.command("us", "ctl shards split 4 --yes --wait").await.succeeds();

    assert_eq!(place.step("--apply", &preview.json()).await.json()["written"], 8);
    assert_eq!(Vec::from_iter(texts(&eu, "stock").await.into_keys()), ["later"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_leaves_out_an_erased_value_of_a_region_whose_clock_was_ahead() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    cluster.wait_for_newest_level().await;
    let ([_, there], place) =
        (create(&us, &eu, "people", Rule::Lww).await, Place::of(&cluster, "us"));
    let _follower = place.follow("").await;
    cluster.nodes[1].running().shards().clock().set_offset_ms(3_600_000);
    for key in ["ada", "bob"] {
        there.put(key, "secret").ack_regions(1).await.unwrap();
    }
    place.wait_for(&moment().await).await;
    // A backup's times have whole seconds. The backup, the restored time and the erasure share one.
    let fraction = SystemTime::UNIX_EPOCH.elapsed().unwrap().subsec_millis();
    sleep(Duration::from_millis((1000 - fraction).into())).await;
    let (plain, before) = (Place::of(&cluster, "us"), moment().await);
    plain.run("backup create", "").await.succeeds();
    cluster.command("us", "erase ada -n people --no-wait").await.succeeds();
    place.wait_for(&before).await;

    place.run("backup restore", &format!("--at {before} -n people --as old")).await.succeeds();
    plain.run("backup restore", "-n people --as copy").await.succeeds();
    for name in ["old", "copy"] {
        assert_eq!(Vec::from_iter(texts(&us, name).await.into_keys()), ["bob"], "{name}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_keeps_what_a_region_whose_clock_is_ahead_has_written_after_its_erasure() {
    let (cluster, us, eu) = Cluster::start_pair(2).await;
    cluster.wait_for_newest_level().await;
    let [_, there] = create(&us, &eu, "people", Rule::Lww).await;
    let set_clock = |ms| cluster.nodes[1].running().shards().clock().set_offset_ms(ms);
    set_clock(3_600_000);
    cluster.command("eu", "erase ada -n people --no-wait").await.succeeds();
    set_clock(3_660_000);
    there.put("ada", "later").ack_regions(1).await.unwrap();
    wait_until("us has the erasure", async || {
        !us.admin().erasures("people").await.unwrap().list().is_empty()
    })
    .await;
    let place = Place::of(&cluster, "us");
    place.run("backup create", "").await.succeeds();
    place.run("backup restore", "-n people --as copy").await.succeeds();
    assert_eq!(texts(&us, "copy").await["ada"], "later");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_succeeds_only_when_the_good_writes_behind_a_stopped_link_are_visible_everywhere() {
    let (cluster, us, eu) = Cluster::start_pair(2).await;
    cluster.wait_for_newest_level().await;
    let ([here, there], place) =
        (create(&us, &eu, "carts", Rule::Lww).await, Place::of(&cluster, "us"));
    here.put("cart", "old").await.unwrap();
    // An ordinary backup suffices while the change log reaches back to it.
    place.run("backup create", "").await.succeeds();
    sleep(Duration::from_secs(1)).await;
    let since = moment().await;
    here.put("cart", "bad").ack_regions(1).await.unwrap();
    let preview = place.preview(&format!("-n carts --since {since}")).await;

    // The undo's write cannot reach eu, so it is concurrent with the good one, and has the later time.
    eu.admin().pause_link("us").await.unwrap();
    wait_until_paused(&eu).await;
    let mut undo = place.step("--apply", &preview).spawn();
    undo.wait_for_output("region eu lacks writes of the undo").await;
    us.admin().pause_link("eu").await.unwrap();
    wait_until_paused(&us).await;
    cluster.nodes[1].running().shards().clock().set_offset_ms(-60_000);
    there.put("cart", "good").await.unwrap();
    eu.admin().resume_link("us").await.unwrap();
    undo.wait_for_output("writes of region eu have not arrived").await;
    assert_eq!(texts(&eu, "carts").await["cart"], "old", "the first pass hides the good write");
    assert!(!undo.has_ended());

    us.admin().resume_link("eu").await.unwrap();
    undo.end().await.succeeds();
    assert_eq!(
        [&texts(&us, "carts").await["cart"], &texts(&eu, "carts").await["cart"]],
        ["good"; 2]
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_without_an_absent_region_repairs_the_others_and_its_repetition_shows_the_writes_of_that_region()
 {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create("prices", Rule::Lww, held_by_all()).await;
    let [us, eu] = ["us", "eu"].map(|region| world.client(region));
    let place = Place::of(&world.cluster, "us");
    for key in ["a", "b"] {
        us.namespace("prices").put(key, "old").ack_regions(1).await.unwrap();
    }
    let _follower = place.follow("").await;
    world.cut_off("eu");
    let since = moment().await;
    for key in ["a", "b"] {
        us.namespace("prices").delete(key).await.unwrap();
    }
    eu.namespace("prices").put("b", "new").await.unwrap();
    let preview = place.preview(&format!("-n prices --since {since} --origin us")).await;
    let apply = |options| place.step("--apply", &preview).words(options);

    apply("--wait 1s").await.fails(6, "add --without eu");
    apply("--without us").await.fails(2, "needs other regions");
    assert_eq!(apply("--without eu").await.json()["written"], 2);
    assert_eq!(Vec::from_iter(texts(&us, "prices").await.into_values()), ["old", "old"]);

    world.heal();
    assert_eq!(apply("--wait 1m").await.json()["written"], 1);
    assert_eq!(Vec::from_iter(texts(&eu, "prices").await.into_values()), ["old", "new"]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_waits_for_a_region_that_recovers() {
    let (mut cluster, us, eu) = Cluster::start_pair(2).await;
    cluster.wait_for_newest_level().await;
    let ([here, _], place) =
        (create(&us, &eu, "carts", Rule::Lww).await, Place::of(&cluster, "us"));
    here.put("cart", "old").await.unwrap();
    place.run("backup create", "").await.succeeds();
    sleep(Duration::from_secs(1)).await;
    let since = moment().await;
    here.put("cart", "bad").ack_regions(1).await.unwrap();
    let preview = place.preview(&format!("-n carts --since {since}")).await;
    cluster.node("eu").stop().await;
    us.admin().recover_region("eu").await.unwrap();

    place.step("--apply", &preview).await.fails(6, "region eu does not answer");
    assert_eq!(texts(&us, "carts").await["cart"], "bad");

    let eu = cluster.start_region("eu").await;
    wait_for_membership(&us, "eu", Membership::Active).await;
    place.step("--apply", &preview).await.succeeds();
    assert_eq!(texts(&eu, "carts").await["cart"], "old");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn typed_values_and_siblings_keep_later_changes_and_a_killed_undo_subtracts_once() {
    let (cluster, us, eu) = Cluster::start_pair(2).await;
    cluster.wait_for_newest_level().await;
    let (job, place) = (cluster.client("eu").await, Place::of(&cluster, "us"));
    let [hits, tags, users, notes] = [
        create(&us, &eu, "hits", Rule::Counter).await,
        create(&us, &eu, "tags", Rule::Set).await,
        create(&us, &eu, "users", Rule::Json).await,
        create(&us, &eu, "notes", Rule::Siblings).await,
    ];
    hits[0].add("k", 15).ack_regions(1).await.unwrap();
    tags[0].mutate("k", Operations::new().insert_all(["a", "b"])).ack_regions(1).await.unwrap();
    users[0].put("k", r#"{"name":"Ada","city":"Bern"}"#).ack_regions(1).await.unwrap();
    let nothing = notes[0].get("k").await.unwrap().context;
    for value in ["one", "two"] {
        notes[0].put("k", value).context(&nothing).ack_regions(1).await.unwrap();
    }
    let _follower = place.follow("").await;

    let since = moment().await;
    job.namespace("hits").add("k", 1000).ack_regions(1).await.unwrap();
    job.namespace("tags")
        .mutate("k", Operations::new().remove("a").insert("junk"))
        .ack_regions(1)
        .await
        .unwrap();
    job.namespace("users").put("k", r#"{"name":null,"junk":1}"#).ack_regions(1).await.unwrap();
    let note = async || notes[0].put("k", "three").context(&nothing).await.map(drop).unwrap();
    tombolo_testing::with_links_paused(&us, &eu, async || {
        job.namespace("notes").put("k", "bad").await.unwrap();
        note().await;
    })
    .await;
    hits[0].add("k", 2).await.unwrap();
    tags[1].mutate("k", Operations::new().insert("c")).await.unwrap();
    users[0].patch("k", r#"{"age":36}"#).await.unwrap();
    let select = |name| format!("-n {name} --since {since} --client {}", number_of(&job));
    for name in ["tags", "users", "notes"] {
        place.step("--apply", &place.preview(&select(name)).await).await.succeeds();
    }
    assert_eq!(tags[1].get("k").await.unwrap().elements(), ["a", "b", "c"]);
    assert_eq!(texts(&eu, "users").await["k"], r#"{"age":36,"city":"Bern","name":"Ada"}"#);
    let mut siblings = values(&eu, "notes").await.remove(0).1;
    siblings.sort();
    assert_eq!(siblings, [&b"one"[..], b"three", b"two"]);

    let preview = place.preview(&select("hits")).await;
    eu.admin().pause_link("us").await.unwrap();
    wait_until_paused(&eu).await;
    let undo = place.step("--apply", &preview).spawn();
    undo.wait_for_output("pass 1: wrote 1 of 1 keys").await;
    place.step("--apply", &preview).await.fails(6, "another undo of this namespace is running");
    drop(undo);
    eu.admin().resume_link("us").await.unwrap();
    // It is another client, so no stored result of a request protects it.
    assert_eq!(place.step("--apply", &preview).await.json()["written"], 0);
    assert_eq!(hits[1].get("k").await.unwrap().counter(), 17);

    us.admin().create_namespace("best", Rule::Max).await.unwrap();
    place.run("undo", &select("best")).await.fails(1, "no write of `best` can be undone");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_transfer_stays_whole_if_a_good_one_builds_on_it_and_the_other_is_reversed() {
    let cluster = Cluster::start(&[("us", 1)], 4).await;
    let (app, job, place) =
        (cluster.client("us").await, cluster.client("us").await, Place::of(&cluster, "us"));
    wait_until_ready(&app, 1).await;
    let set = async |client: &Client, balances: &[(&str, &str)]| {
        let commit =
            balances.iter().fold(client.namespace("default").commit(), |commit, &(key, value)| {
                commit.put(key, value)
            });
        assert!(commit.await.unwrap().committed);
    };
    set(&app, &["a", "b", "c", "d", "e"].map(|key| (key, "100"))).await;
    let _follower = place.follow("").await;
    let since = moment().await;
    set(&job, &[("a", "90"), ("b", "110")]).await;
    set(&job, &[("c", "80"), ("d", "120")]).await;
    set(&app, &[("b", "105"), ("e", "105")]).await;

    let select = format!("--since {since} --client {}", number_of(&job));
    let preview = place.preview(&select).await;
    let outcome = place.step("--apply", &preview).await;
    outcome.fails(1, "2 keys could not be repaired");
    assert!(
        outcome.out.contains("a later write that is kept builds on their commit"),
        "{outcome:?}"
    );
    assert_eq!(
        Vec::from_iter(texts(&app, "default").await.into_values()),
        ["90", "105", "100", "100", "105"]
    );
    place.step("--apply", &place.preview(&format!("{select} --by-key")).await).await.succeeds();
    assert_eq!(texts(&app, "default").await["a"], "100");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_indexes_of_all_regions_follow_an_undo_and_its_cancellation() {
    let cluster = Cluster::start(&US_AND_EU, 2).await;
    cluster.wait_for_newest_level().await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    let (regions, place) =
        (create(&us, &eu, "orders", Rule::Json).await, Place::of(&cluster, "us"));
    cluster.command("eu", "ctl index create by-total /total -n orders --wait").await.succeeds();
    regions[0].put("a", r#"{"total":1}"#).await.unwrap();
    regions[0].put("b", r#"{"total":2}"#).await.unwrap();
    let _follower = place.follow("").await;
    let since = moment().await;
    regions[0].patch("a", r#"{"total":3}"#).await.unwrap();
    regions[0].put("c", r#"{"total":0}"#).await.unwrap();
    let preview = place.preview(&format!("-n orders --since {since}")).await;

    for (step, expected) in [("--apply", &["a", "b"][..]), ("--cancel", &["c", "b", "a"])] {
        place.step(step, &preview).await.succeeds();
        for orders in &regions {
            let hits = orders.query("by-total").collect().await.unwrap();
            assert_eq!(Vec::from_iter(hits.into_iter().map(|hit| hit.key)), expected);
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_an_undo_nor_a_restored_namespace_brings_an_erased_value_back() {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    cluster.wait_for_newest_level().await;
    let (client, place) = (cluster.client("us").await, Place::of(&cluster, "us"));
    let keys = client.namespace("default");
    for key in ["ada/city", "ada/street", "bob/city"] {
        keys.put(key, "good").await.unwrap();
    }
    let _follower = place.follow("").await;
    let since = moment().await;
    keys.delete("ada/street").await.unwrap();
    for key in ["ada/city", "bob/city"] {
        keys.put(key, "bad").await.unwrap();
    }
    let preview = place.preview(&format!("--since {since}")).await;
    assert_eq!(preview["keys"], 3);
    cluster.command("us", "erase --prefix ada/ --yes").await.succeeds();

    place.step("--apply", &preview).await.succeeds();
    let only_bob = BTreeMap::from([("bob/city".to_owned(), "good".to_owned())]);
    assert_eq!(texts(&client, "default").await, only_bob);
    let restored = place.run("backup restore", &format!("--at {since} -n default --as old")).await;
    assert!(restored.reports().contains("left out 2 values that this cluster has erased"));
    assert_eq!(texts(&client, "old").await, only_bob);
    place.step("--cancel", &preview).await.succeeds();
    assert_eq!(Vec::from_iter(texts(&client, "default").await.into_keys()), ["bob/city"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plan_neither_brings_back_what_an_earlier_one_has_removed_nor_selects_writes_after_its_preview()
 {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let (client, place) = (cluster.client("us").await, Place::of(&cluster, "us"));
    let keys = client.namespace("default");
    let back_up_and_put = async |value: &str| {
        place.run("backup create", "").await.succeeds();
        sleep(Duration::from_secs(2)).await;
        let since = moment().await;
        keys.put("key", value).await.unwrap();
        place.preview(&format!("--since {since} --until 2099-01-01T00:00:00Z")).await
    };
    keys.put("key", "good").await.unwrap();
    let (first, second) = (back_up_and_put("bad").await, back_up_and_put("worse").await);
    sleep(Duration::from_millis(5)).await;
    keys.put("other", "good").await.unwrap();

    assert_eq!(place.step("--apply", &first).await.json()["written"], 0);
    place.step("--apply", &second).await.succeeds();
    assert_eq!(Vec::from_iter(texts(&client, "default").await.into_values()), ["good", "good"]);

    let plans = std::fs::read_dir(place.folder.path().join("undo"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    for path in plans.filter(|path| path.extension().is_some_and(|end| end == "plan")) {
        std::fs::write(&path, std::fs::read_to_string(&path).unwrap().replace("false", "true"))
            .unwrap();
    }
    place.step("--cancel", &second).await.fails(1, "it is damaged, or was edited");
    cluster.stop().await;
}

//! `backup follow` and `backup restore --at`.

mod follower;

use std::path::PathBuf;

use tombolo_client::proto::NamespacePolicy;
use tombolo_testing::{
    encrypted, files_with, small_log, wait_until_trimmed,
    world::{held_by, marker},
};

use super::*;
use crate::processes::backups::{PRIVATE_KEY, PUBLIC_KEY};

impl Place<'_> {
    /// The files of the newest chain, in the order of their names.
    fn chain(&self) -> Vec<PathBuf> {
        let sorted = |folder: &std::path::Path| {
            let paths = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
            Vec::from_iter(std::collections::BTreeSet::from_iter(paths))
        };
        sorted(
            sorted(self.folder.path())
                .iter()
                .rfind(|path| path.to_string_lossy().contains("changes-"))
                .unwrap(),
        )
    }

    async fn restore(&self, client: &Client, time: &str, new: &str) -> BTreeMap<String, String> {
        self.run("backup restore", &format!("--at {time} -n default --as {new}")).await.succeeds();
        texts(client, new).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chain_that_begins_while_the_clock_is_set_back_can_be_restored() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    cluster.wait_for_newest_level().await;
    let (client, place) = (cluster.client("us").await, Place::of(&cluster, "us"));
    let follower = place.follow("").await;
    let set_clock = |ms| cluster.nodes[0].running().shards().clock().set_offset_ms(ms);
    set_clock(-3_600_000);
    std::fs::remove_dir_all(place.chain()[0].parent().unwrap()).unwrap();
    follower.wait_for_output("beginning again").await;
    wait_until("the second backup can restore the present", async || {
        let output = follower.output();
        let first_time = output.split("times from ").nth(2).and_then(|it| it.split_once(' '));
        first_time.is_some_and(|it| humantime::parse_rfc3339(it.0).unwrap() <= SystemTime::now())
    })
    .await;
    set_clock(0);

    client.namespace("default").put("key", "value").await.unwrap();
    let time = moment().await;
    place.wait_for(&time).await;
    assert_eq!(place.restore(&client, &time, "copy").await["key"], "value");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_restored_time_keeps_the_sum_while_both_regions_transfer_across_shards() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create("accounts", Rule::Counter, held_by_all()).await;
    world.network.set_latency("us", "eu", Duration::from_millis(300)).unwrap();
    let (us, place, (stop, stopped)) =
        (world.client("us"), Place::of(&world.cluster, "us"), tokio::sync::watch::channel(false));
    let transfers = [("us", 1), ("eu", 2), ("eu", 3)].map(|(region, step)| {
        let (accounts, stopped) = (world.client(region).namespace("accounts"), stopped.clone());
        tokio::spawn(async move {
            for number in (1..100_000).take_while(|_| !*stopped.borrow()) {
                let [from, to] =
                    [number, number + step].map(|account| format!("account-{}", account % 8));
                let (paid, received) =
                    (Operations::new().add(-number * step), Operations::new().add(number * step));
                accounts.commit().mutate(from, paid).mutate(to, received).await.unwrap();
                sleep(Duration::from_millis(20)).await;
            }
        })
    });
    let (_follower, mut times) = (place.follow("").await, Vec::new());
    for _ in 0..8 {
        times.push(moment().await);
        sleep(Duration::from_millis(137)).await;
    }
    place.wait_for(times.last().unwrap()).await;
    // The archive ends in the middle of commits.
    drop(_follower);
    stop.send_replace(true);
    futures::future::try_join_all(transfers).await.unwrap();
    times.push(humantime::format_rfc3339_millis(place.periods().await[0][1]).to_string());

    let mut states = std::collections::BTreeSet::new();
    for (number, time) in times.iter().enumerate() {
        place
            .run("backup restore", &format!("--at {time} -n accounts --as old-{number}"))
            .await
            .succeeds();
        let mut balances = Vec::new();
        for account in 0..8 {
            balances.push(
                us.namespace(format!("old-{number}"))
                    .get(format!("account-{account}"))
                    .await
                    .unwrap()
                    .counter(),
            );
        }
        assert_eq!(balances.iter().sum::<i64>(), 0, "{time}");
        states.insert(balances);
    }
    assert!(states.len() > 1);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_is_killed_during_splits_leaves_no_gap_and_damage_is_refused() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let (client, place, mut states) =
        (cluster.client("us").await, Place::of(&cluster, "us"), Vec::new());
    let mut follower = place.follow("").await;
    for round in 0..4 {
        for number in 0..10 {
            client
                .namespace("default")
                .put(format!("key-{}", number + 3 * round), round.to_string())
                .await
                .unwrap();
        }
        client.namespace("default").delete(format!("key-{round}")).await.unwrap();
        states.push((moment().await, texts(&client, "default").await));
        // Once the follower meets the split when it resumes, and once while it runs.
        if round == 2 {
            cluster.split(4).await;
        }
        drop(follower);
        if round == 1 {
            cluster.split(2).await;
        }
        follower = place.run("backup follow", "--interval 200ms").spawn();
        follower.wait_for_output("continuing changes-").await;
    }
    let (last, expected) = states.last().unwrap();
    place.wait_for(last).await;
    // Otherwise the largest segment may be the last, whose loss looks like the end of the chain.
    place.wait_for(&moment().await).await;
    drop(follower);
    cluster.command("us", "backup follow --forget").await.succeeds();
    assert_eq!(place.periods().await.len(), 1, "it has needed no other backup");
    for (number, (time, expected)) in states.iter().enumerate() {
        assert_eq!(place.restore(&client, time, &format!("old-{number}")).await, *expected);
    }
    let new = Cluster::start(&[("us", 1)], 1).await;
    let restore = |time: &str| {
        new.command("us", &format!("backup restore --at {time}")).arg(place.folder.path())
    };

    let segment = place
        .chain()
        .into_iter()
        .skip(1)
        .max_by_key(|path| path.metadata().unwrap().len())
        .unwrap();
    let whole = std::fs::read(&segment).unwrap();
    std::fs::write(&segment, &whole[..whole.len() - 1]).unwrap();
    restore(last).await.fails(1, "it is damaged");
    place.run("backup verify", "").await.fails(1, "it is damaged");
    std::fs::remove_file(&segment).unwrap();
    restore(last).await.fails(1, "lacks segment");
    assert!(place.run("backup list", "").await.reports().contains("lacks segment"));
    std::fs::write(&segment, whole).unwrap();
    let head = segment.with_file_name("chain.json");
    let whole = std::fs::read_to_string(&head).unwrap();
    for first in [3, u64::MAX] {
        let mut wrong: Value = serde_json::from_str(&whole).unwrap();
        wrong["first"] = first.into();
        std::fs::write(&head, wrong.to_string()).unwrap();
        restore(last).await.fails(1, "lacks segment");
    }
    std::fs::write(&head, "{").unwrap();
    place.run("backup verify", "").await.fails(1, "the continuous backup that is named above");
    std::fs::write(&head, whole).unwrap();
    restore(last).await.succeeds();
    new.wait_ready().await;
    assert_eq!(
        texts(&new.client("us").await, "default").await,
        *expected,
        "the refusals have changed nothing"
    );
    new.stop().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn trimming_and_a_repair_each_cause_a_gap_that_restores_and_undos_refuse() {
    let world = World::start_with(&US_AND_EU, small_log).await;
    world.cluster.wait_for_newest_level().await;
    let (us, eu, place) = (world.client("us"), world.client("eu"), Place::of(&world.cluster, "us"));
    let fill = async |client: &Client, value: &str| {
        for number in 0..40 {
            client
                .namespace("default")
                .put(format!("key-{number}"), value.repeat(200))
                .await
                .unwrap();
        }
    };
    let (mut follower, since) = (place.follow("").await, moment().await);
    for cause in ["trimming", "repair"] {
        place.wait_for(&moment().await).await;
        if cause == "trimming" {
            drop(follower);
            fill(&us, "t").await;
            world.cluster.nodes[0].running().control().upkeep.cleanup.collect_now().await;
            follower = place.run("backup follow", "--interval 200ms").spawn();
        } else {
            world.cut_off("eu");
            fill(&eu, "r").await;
            wait_until_trimmed(&eu).await;
        }
        let (lost, periods) = (moment().await, place.periods().await.len());
        world.heal();
        let is_after = |periods: &[[SystemTime; 2]]| {
            periods.iter().any(|[from, _]| humantime::parse_rfc3339(&lost).unwrap() < *from)
        };
        wait_until("a new backup follows the gap", async || is_after(&place.periods().await)).await;
        assert!(follower.output().contains("has a gap after"), "{cause}, with {periods} periods");
        place
            .run("backup restore", &format!("--at {lost} -n default --as lost"))
            .await
            .fails(1, "The nearest times that can be restored are");
        place.run("undo", &format!("--since {since}")).await.fails(1, "some are missing");
        wait_until_equal(&us, &eu, "default").await;
        sleep(Duration::from_secs(2)).await;
        let later = moment().await;
        place.wait_for(&later).await;
        assert_eq!(place.restore(&us, &later, cause).await, texts(&us, "default").await);
    }
    assert!(place.run("backup list", "").await.reports().contains("has a gap from"));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_namespace_returns_with_its_policy_although_its_name_was_reused_and_only_in_its_holders()
 {
    let world = World::start_with(&US_AND_EU, encrypted).await;
    let policy = NamespacePolicy { require_encryption: Some(true), ..held_by(&["eu"]) };
    let (us, eu, place, secret) =
        (world.client("us"), world.client("eu"), Place::of(&world.cluster, "eu"), marker());
    world.cluster.wait_for_newest_level().await;
    let (keys, plain) = (TempDir::new().unwrap(), Place::of(&world.cluster, "eu"));
    std::fs::write(keys.path().join("key"), PRIVATE_KEY).unwrap();
    let (_follower, mut unencrypted) = (
        place.follow(&format!("--encrypt-to {PUBLIC_KEY}")).await,
        plain.follow("--accept exposure").await,
    );
    world.create("people", Rule::Lww, policy).await;
    eu.namespace("people").put("ada", &secret).await.unwrap();
    unencrypted.end().await.fails(2, "requires encryption");
    let before = moment().await;
    place.wait_for(&before).await;
    world.cluster.command("us", "ctl namespace delete people").await.succeeds();
    world.create("people", Rule::Set, held_by_all()).await;
    place.wait_for(&moment().await).await;
    for folder in [&place.folder, &plain.folder] {
        assert_eq!(files_with(folder.path(), None, &[&secret]), [] as [PathBuf; 0]);
    }

    let restore = |region| {
        world
            .cluster
            .command(region, &format!("backup restore --at {before} -n people --as old"))
            .arg(place.folder.path())
    };
    restore("eu").await.fails(2, "--identity");
    restore("us")
        .arg("--identity")
        .arg(keys.path().join("key"))
        .await
        .fails(2, "region us did not hold namespace `people`");
    restore("eu").arg("--identity").arg(keys.path().join("key")).await.succeeds();
    assert_eq!(texts(&eu, "old").await["ada"], secret);
    let restored = us.admin().get_namespace("old").await.unwrap().policy.unwrap();
    assert_eq!(
        (restored.require_encryption(), restored.regions.unwrap().names),
        (true, vec!["eu".to_owned()])
    );
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_chains_are_deleted_without_a_gap_and_the_region_reports_the_lag_until_it_forgets_the_follower()
 {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    let (client, place) = (cluster.client("us").await, Place::of(&cluster, "us"));
    place.run("backup create", "").await.succeeds();
    let (mut follower, first) = (place.follow("--keep-for 3s").await, moment().await);
    client.namespace("default").put("key", "value").await.unwrap();
    follower.wait_for_output("deleted ").await;
    let last = moment().await;
    place.wait_for(&last).await;
    follower.end_with(rustix::process::Signal::TERM).await.succeeds();
    let listed = place.run("backup list", "-o jsonl").await;
    assert!(listed.rows()[0]["restorable"].is_null() && !listed.err.contains("gap"), "{listed:?}");
    place
        .run("backup restore", &format!("--at {first} -n default --as first"))
        .await
        .fails(1, "it precedes the first backup");
    place.run("backup create", "--keep 1").await.succeeds();
    assert_eq!(
        place.restore(&client, &last, "last").await["key"],
        "value",
        "--keep spares the follower's backups"
    );

    let metrics = async || tombolo_testing::metrics(&cluster.nodes[0]).await;
    assert!(metrics().await.contains("\ntombolo_backup_follow_lag_seconds "));
    cluster.command("us", "backup follow --forget").await.succeeds();
    assert!(!metrics().await.contains("\ntombolo_backup_follow_lag_seconds "));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_without_a_direct_link_is_asked_through_another() {
    let world = World::start().await;
    world.cluster.wait_for_newest_level().await;
    let (us, place) = (world.client("us"), Place::of(&world.cluster, "us"));
    let _follower = place.follow("").await;
    world.cut("us", "ap");
    world.client("ap").namespace("default").put("key", "relayed").await.unwrap();
    let time = moment().await;
    place.wait_for(&time).await;
    assert_eq!(place.restore(&us, &time, "old").await["key"], "relayed");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_that_exceeds_the_history_of_watchers_stays_in_the_log_for_a_while() {
    let cluster =
        Cluster::start_configured(&[("us", 1)], 1, |config| config.watch.history_bytes = 0).await;
    let (client, place) = (cluster.client("us").await, Place::of(&cluster, "us"));
    place.run("backup create", "").await.succeeds();
    sleep(Duration::from_secs(1)).await;
    let select = format!("--since {}", moment().await);
    client.namespace("default").put("key", "bad").await.unwrap();
    cluster.nodes[0].running().control().upkeep.cleanup.collect_now().await;
    assert_eq!(place.preview(&select).await["keys"], 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nearly_full_disk_keeps_the_changes_of_the_catalog_for_the_follower() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let (client, place) = (cluster.client("us").await, Place::of(&cluster, "us"));
    place.follow("").await.end_with(rustix::process::Signal::TERM).await.succeeds();
    client.admin().create_namespace("new", Rule::Lww).await.unwrap();
    cluster.nodes[0].stop().await;
    cluster.nodes[0].config.storage.reserve_bytes = u64::MAX;
    cluster.start_region("us").await;
    cluster.nodes[0].running().control().upkeep.cleanup.collect_now().await;

    let mut follower = place.run("backup follow", "--interval 200ms").spawn();
    place.wait_for(&moment().await).await;

    let ended = follower.end_with(rustix::process::Signal::TERM).await;
    assert!(!ended.err.contains("gap"), "{ended:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_the_backup_of_a_running_follower_deletes_its_changes_and_it_begins_again() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let (client, place, secret) = (cluster.client("us").await, Place::of(&cluster, "us"), marker());
    let follower = place.follow("").await;
    client.namespace("default").put("key", &secret).await.unwrap();
    client.namespace("default").put("key", "later").await.unwrap();
    place.wait_for(&moment().await).await;
    let (old, backups) = (
        place.chain()[0].parent().unwrap().to_owned(),
        place.run("backup list", "-o jsonl").await.rows(),
    );

    let name = backups[0]["name"].as_str().unwrap();
    let chain = old.file_name().unwrap().to_str().unwrap();
    let preview = place.run("backup delete", &format!("{name} --dry-run")).await.succeeds();
    assert!(
        preview.contains(&format!("the backup {name}")) && preview.contains(chain),
        "{preview}"
    );
    for arguments in [name, &format!("{name}/ --yes"), chain] {
        place.run("backup delete", arguments).await.fails(4, "add --accept loss");
    }
    assert_eq!(place.periods().await.len(), 1);

    place.run("backup delete", &format!("{name} --accept loss")).await.succeeds();
    follower.wait_for_output("was deleted; beginning again").await;
    wait_until("there is a new backup", async || place.periods().await.len() == 1).await;
    let time = moment().await;
    place.wait_for(&time).await;
    assert!(!old.exists());
    assert_eq!(place.restore(&client, &time, "old").await["key"], "later");
    cluster.stop().await;
}

//! What a follower costs while nothing changes, and how it survives damage. `tombolo-backup` tests what a check finds.

use tombolo_client::proto::record_backup_request::Report;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn idle_times_need_few_segments_although_backups_report_and_can_be_restored() {
    let cluster = Cluster::start(&US_AND_EU, 2).await;
    cluster.wait_for_newest_level().await;
    let client = cluster.client("us").await;
    let other = cluster.client("eu").await;
    let place = Place::of(&cluster, "us");
    let _follower = place.follow("").await;
    other.namespace("default").put("key", "value").ack_regions(1).await.unwrap();
    place.wait_for(&moment().await).await;

    let before = place.chain().len();
    let idle = moment().await;
    for _ in 0..20 {
        let report = Report::Continuous(Default::default());
        other.admin().record_backup(report).await.unwrap();
        sleep(Duration::from_millis(200)).await;
    }
    let segments = place.chain().len() - before;
    assert!(segments <= 7, "{segments} segments in 20 intervals");
    place.wait_for(&idle).await;
    assert_eq!(place.restore(&client, &idle, "copy").await["key"], "value");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_chain_follows_a_lost_segment_and_damage_that_a_verification_finds() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    let place = Place::of(&cluster, "us");
    let follower = place.follow("").await;
    for (number, problem) in ["it is missing", "its checksum differs"].into_iter().enumerate() {
        // So that the second segment is not the last.
        for _ in 0..3 {
            client.namespace("default").put("key", problem).await.unwrap();
            place.wait_for(&moment().await).await;
        }
        let segment = &place.chain()[1];
        if number == 0 {
            std::fs::remove_file(segment).unwrap();
        } else {
            let mut bytes = std::fs::read(segment).unwrap();
            bytes[0] ^= 1;
            std::fs::write(segment, bytes).unwrap();
            place.run("backup verify", "").await.fails(1, problem);
        }
        follower.wait_for_output(problem).await;
        wait_until("there is a new backup", async || {
            follower.output().matches("can be restored").count() == number + 2
        })
        .await;
        sleep(Duration::from_secs(1)).await;
        let time = moment().await;
        place.wait_for(&time).await;
        assert_eq!(place.restore(&client, &time, &format!("copy-{number}")).await["key"], problem);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_region_keeps_its_log_for_a_follower_that_is_away_until_it_is_forgotten() {
    let cluster = Cluster::start_configured(&[("us", 1)], 1, |config| {
        config.watch.history_bytes = 0;
        config.watch.history_time = Duration::ZERO;
    })
    .await;
    cluster.wait_for_newest_level().await;
    let client = cluster.client("us").await;
    let place = Place::of(&cluster, "us");
    drop(place.follow("").await);
    client.namespace("default").put("key", "good").await.unwrap();
    let time = moment().await;
    client.namespace("default").put("key", "bad").await.unwrap();
    cluster.nodes[0].running().control().upkeep.cleanup.collect_now().await;

    let follower = place.run("backup follow", "--interval 200ms").spawn();
    place.wait_for(&time).await;
    assert_eq!(place.restore(&client, &time, "copy").await["key"], "good");

    drop(follower);
    cluster.command("us", "backup follow --forget").await.succeeds();
    client.namespace("default").put("key", "unread").await.unwrap();
    cluster.nodes[0].running().control().upkeep.cleanup.collect_now().await;
    let follower = place.run("backup follow", "--interval 200ms").spawn();
    follower.wait_for_output("has a gap after").await;
    cluster.stop().await;
}

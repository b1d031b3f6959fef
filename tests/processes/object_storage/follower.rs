//! A continuous backup in a bucket.

use std::time::{Duration, SystemTime};

use super::*;

#[tokio::test]
async fn a_segment_in_an_archive_class_costs_only_the_times_of_its_chain() {
    let data = TempDir::new().expect("a directory");
    let storage = Storage::start().await;
    let server = Server::start(data.path().join("region"), None);
    server.client().await.namespace("default").put("key", "value").await.expect("written");
    let follow = || storage.command(&["follow", PLACE, "--interval=200ms"], &server).spawn();
    let follower = follow();
    follower.wait_for_output("can be restored").await;
    storage.set_rule(Some(|request| {
        match (request.s3_op().name(), request.s3_path().as_object()) {
            ("GetObject", Some((_, object))) if object.ends_with("/000000000001") => {
                Err(s3_error!(InvalidObjectState))
            }
            _ => Ok(()),
        }
    }));
    follower.wait_for_output("it cannot be read").await;
    wait_until("there is a new backup", async || {
        follower.output().matches("can be restored").count() == 2
    })
    .await;
    drop(follower);
    tokio::time::sleep(Duration::from_secs(1)).await;

    let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    let follower = follow();
    follower.wait_for_output("continuing").await;
    let restore = ["restore", PLACE, "--at", &time, "-n", "default", "--as", "copy"];
    wait_until("the time is restored", async || {
        storage.command(&restore, &server).await.is_success()
    })
    .await;
    let listed = storage.command(&["list", PLACE], &server).await.reports();
    assert!(listed.contains("InvalidObjectState"), "{listed}");
    assert!(!follower.output().contains("beginning again"), "{}", follower.output());
}

//! Calls over a slow link with large buffers. Each transfer takes longer than an attempt may.

use futures::TryStreamExt;
use std::time::Duration;
use tombolo_client::{Client, ClientConfig, Keyspace};
use tombolo_testing::fake::stuck::Switch;
use tombolo_testing::fake::watch::response;
use tombolo_testing::fake::{Fault, Region};
use tombolo_testing::wait_until;

/// 2 Mbit/s.
const BYTES_PER_SECOND: u32 = 250_000;

/// A value whose transfer takes this long.
fn value(seconds: usize) -> Vec<u8> {
    vec![7; seconds * BYTES_PER_SECOND as usize]
}

async fn region(nodes: usize, deadline_seconds: u64) -> (Region, Switch, Keyspace) {
    region_at(BYTES_PER_SECOND, nodes, deadline_seconds).await
}

/// The link to the first node, which leads, carries `rate` bytes a second.
async fn region_at(rate: u32, nodes: usize, deadline_seconds: u64) -> (Region, Switch, Keyspace) {
    let mut region = Region::start(nodes).await;
    let switch = region.add_slow_switch(1, rate).await;
    let (endpoints, deadline) =
        (region.addresses[..1].to_vec(), Duration::from_secs(deadline_seconds));
    let client = Client::connect(ClientConfig { endpoints, deadline, ..Default::default() }).await;
    (region, switch, client.expect("connected").namespace("default"))
}

#[tokio::test]
async fn a_large_reply_and_the_calls_behind_it_need_one_attempt() {
    let (region, _switch, keys) = region(1, 60).await;
    region.put("default", "k", value(4));
    let behind = async {
        wait_until("the reply is on its way", async || !region.calls("get").is_empty()).await;
        keys.put("small", "v").await
    };
    tokio::try_join!(keys.get("k").into_future(), behind).expect("replies");
    assert_eq!((region.calls("get").len(), region.calls("put").len()), (1, 1));
}

#[tokio::test]
async fn a_large_page_needs_one_attempt() {
    let (region, _switch, keys) = region(1, 60).await;
    region.put("default", "k", value(4));
    assert_eq!(keys.scan().collect().await.expect("scanned").len(), 1);
    assert_eq!(region.calls("scan").len(), 1);
}

#[tokio::test]
async fn an_event_may_take_longer_than_a_watch_may_be_silent() {
    let (region, _switch, keys) = region(1, 60).await;
    let mut change = tombolo_testing::fake::watch::change("k", Some("v"), 1);
    change.key = value(8).into();
    let event = tombolo_client::proto::watch_event::Body::Change(change);
    region.script_watches([vec![Ok(response("t", vec![event]))]]);
    let watch = keys.watch().checkpoint_interval(Duration::from_millis(100));
    watch.give_up_after(Duration::ZERO).stream().try_next().await.expect("the event");
}

#[tokio::test]
async fn a_request_may_take_longer_than_the_keepalive() {
    let (_region, switch, keys) = region_at(BYTES_PER_SECOND / 2, 1, 60).await;
    keys.put("k", value(4)).await.expect("written");
    assert!(switch.bytes() < value(5).len(), "sent again");
}

#[tokio::test]
async fn a_node_that_stops_during_a_transfer_is_left() {
    let leave = async |is_put: bool| {
        // The deadline ends before the allowance for the request.
        let (region, switch, keys) = region(3, 40).await;
        region.put("default", "k", value(4));
        let call = async {
            match is_put {
                true => keys.put("k", value(4)).await.map(drop),
                false => keys.get("k").await.map(drop),
            }
        };
        let stop = async {
            wait_until("a part is transferred", async || value(1).len() <= switch.bytes()).await;
            switch.stop();
        };
        tokio::join!(call, stop).0.expect("served by another node");
    };
    tokio::join!(leave(true), leave(false));
}

#[tokio::test]
async fn replies_to_other_calls_do_not_keep_a_stuck_one_waiting() {
    let (region, _switch, keys) = region(1, 60).await;
    region.fail(None, "put", Fault::Hang);
    tokio::select! {
        written = keys.put("k", "v").into_future() => drop(written.expect("repeated")),
        () = async { while keys.get("k").await.is_ok() {} } => panic!("a read failed"),
    }
}

#[tokio::test]
async fn a_bulk_writer_accepts_little_before_it_knows_the_link() {
    let (_region, switch, keys) = region(1, 60).await;
    let mut writer = keys.bulk_writer();
    for key in ["a", "b"] {
        writer.put(key, value(1)).await.expect("accepted");
    }
    assert!(switch.bytes() >= value(1).len());
    writer.flush().await.expect("written");
}

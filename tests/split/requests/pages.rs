//! Lists that a split interrupts return each row once.

use bytes::Bytes;
use tombolo::config::Config;
use tombolo_proto::v1::{self as pb, conflict_service_client::ConflictServiceClient};
use tombolo_testing::{
    Cluster, US_AND_EU, channel, wait_until_equal,
    world::{World, held_by_all, reason, with_home},
};
use tonic::{Streaming, transport::Endpoint};

use super::{Kv, fixed_leaders};

/// Adds the keys of a stream, and returns its last page token.
async fn read(mut stream: Streaming<pb::ScanResponse>, keys: &mut Vec<Bytes>) -> Bytes {
    let mut token = Bytes::new();
    while let Some(response) = stream.message().await.unwrap() {
        keys.extend(response.results.into_iter().map(|it| it.key));
        token = response.page_token;
    }
    token
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_ends_open_scans_and_page_tokens_continue_in_the_children() {
    let mut cluster = Cluster::start_configured(&[("us", 1)], 2, fixed_leaders).await;
    cluster.join_without_replicas("us").await;
    let default = cluster.client("us").await.namespace("default");
    let mut keys: Vec<Bytes> = (10..50).map(|it| format!("k{it}").into()).collect();
    for key in &keys {
        default.put(key, vec![0; 128 << 10]).await.unwrap();
    }
    let all = pb::ScanRequest { namespace: "default".to_owned(), ..Default::default() };
    let mut streams = Vec::new();
    for node in &cluster.nodes {
        // A small window, so that the scan has to wait for its client.
        let endpoint =
            Endpoint::from_shared(format!("http://{}", node.config.listen.client)).unwrap();
        let channel = endpoint.initial_stream_window_size(64 << 10).connect().await.unwrap();
        let mut stream = Kv::new(channel).scan(all.clone()).await.unwrap().into_inner();
        streams.push((stream.message().await, stream));
    }
    let (mut kv, mut paged) = (Kv::new(channel(&cluster.nodes[1]).await), Vec::new());
    let mut page = pb::ScanRequest { limit: 15, keys_only: true, ..all.clone() };
    for count in [4, 8] {
        page.page_token = read(kv.scan(page.clone()).await.unwrap().into_inner(), &mut paged).await;
        cluster.split(count).await;
        // Only a scan that has left the snapshots of the first shards finds it.
        default.put("last", "v").await.unwrap();
    }
    keys.push("last".into());
    assert_eq!(read(kv.scan(page).await.unwrap().into_inner(), &mut paged).await, "");
    assert_eq!(paged, keys);
    for (mut next, mut stream) in streams {
        let (mut found, mut rest) = (Vec::new(), all.clone());
        while let Ok(Some(response)) = next {
            found.extend(response.results.into_iter().map(|it| it.key));
            (rest.page_token, next) = (response.page_token, stream.message().await);
        }
        assert_eq!(reason(&next.unwrap_err()), "NO_LEADER");
        read(kv.scan(rest).await.unwrap().into_inner(), &mut found).await;
        assert_eq!(found, keys);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_of_late_writes_continue_in_the_children() {
    assert_eq!(missing_late_writes(fixed_leaders, 0).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_children_count_a_late_write_that_their_parent_has_dropped_once() {
    let keep_none = |config: &mut Config| {
        fixed_leaders(config);
        config.ledger.bytes = 1024;
    };
    assert_eq!(missing_late_writes(keep_none, 5).await, 5);
}

/// Lists the late writes of 20 keys, of which `overwritten` have two, with a split after the first page.
/// Each key must be listed once.
async fn missing_late_writes(configure: impl Fn(&mut Config), overwritten: usize) -> u64 {
    let world = World::start_with(&US_AND_EU, configure).await;
    world.create("seats", pb::Rule::Lww, with_home(held_by_all(), "us")).await;
    world.cut_off("us");
    world.fail_over("eu", "seats").await;
    world.wait_for_progress(("eu", "eu"), "seats", |it| it.open && it.home).await;
    let keys: Vec<_> = (10..30).map(|it| format!("k{it}")).collect();
    for key in keys.iter().chain(&keys[..overwritten]) {
        world.client("us").namespace("seats").put(key.clone(), vec![0; 2000]).await.unwrap();
    }
    world.heal();
    world.wait_finished("seats").await;
    wait_until_equal(&world.client("us"), &world.client("eu"), "seats").await;
    world.cluster.nodes[1].running().control().upkeep.cleanup.collect_now().await;

    let (mut service, mut found, mut missing) =
        (ConflictServiceClient::new(world.channel("eu").await), Vec::new(), 0);
    let mut request = pb::ListLateWritesRequest {
        namespace: "seats".to_owned(),
        page_size: 3,
        page_token: String::new(),
    };
    for number in 0..keys.len() {
        let page = service.list_late_writes(request.clone()).await.unwrap().into_inner();
        missing += page.missing;
        found.extend(page.writes.into_iter().map(|it| it.key));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
        if number == 0 {
            world.cluster.split(4).await;
        }
    }
    found.sort();
    assert_eq!(found, keys);
    world.stop().await;
    missing
}

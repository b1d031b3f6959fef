//! The RPC `Touch`, with which the server does what the client library does.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::future::join_all;
use tombolo_client::Operations;
use tombolo_proto::v1::{self as pb, Rule, Verb, kv_service_client::KvServiceClient};
use tombolo_testing::{
    Cluster, US_AND_EU, channel, create_user, grant, values, wait_until, with_links_paused,
    with_token,
    world::{World, held_by, held_by_all, reason, with_home},
};
use tonic::{IntoRequest, transport::Channel};

use super::HOUR;
use crate::security::access::protect;

fn request(namespace: &str, key: &'static str) -> pb::TouchRequest {
    let (namespace, ttl) = (namespace.to_owned(), Some((3 * HOUR).try_into().unwrap()));
    pb::TouchRequest { namespace, key: key.into(), ttl, ..Default::default() }
}

/// Whether the key was touched and the number of its versions, or the reason of the refusal.
async fn touch(
    channel: &Channel,
    request: impl IntoRequest<pb::TouchRequest>,
) -> Result<(bool, u32), String> {
    let response = KvServiceClient::new(channel.clone()).touch(request).await;
    let response = response.map_err(|status| reason(&status))?.into_inner();
    assert_eq!(response.dot.is_some(), response.touched);
    Ok((response.touched, response.version_count))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_the_shard_touches_values_of_every_rule_also_after_a_split() {
    let mut cluster = Cluster::start(&[("us", 1)], 2).await;
    cluster.wait_for_newest_level().await;
    let spare = cluster.join_without_replicas("us").await;
    let (client, node) = (cluster.client("us").await, channel(&cluster.nodes[spare]).await);
    let rules = [("carts", Rule::Siblings), ("docs", Rule::Json), ("hits", Rule::Counter)];
    for (name, rule) in rules.into_iter().chain([("tags", Rule::Set)]) {
        client.admin().create_namespace(name, rule).await.unwrap();
    }
    let pairs = [("a", r#"{"b":1,"c":null}"#), ("b", "[1]"), ("c", "{}"), ("d", "null")];
    for (key, value) in pairs {
        for name in ["default", "carts", "docs"] {
            client.namespace(name).put(key, value).ttl(HOUR).await.unwrap();
        }
        client.namespace("hits").mutate(key, Operations::new().add(5).ttl(HOUR)).await.unwrap();
    }
    for name in ["default", "carts", "docs", "hits"] {
        if name == "docs" {
            cluster.split(4).await;
        }
        let keys = client.namespace(name);
        for (key, _) in pairs {
            let before = keys.get(key).await.unwrap();
            assert_eq!(touch(&node, request(name, key)).await, Ok((true, 1)), "{name} {key}");
            let after = keys.get(key).await.unwrap();
            assert_eq!(after.versions[0].value, before.versions[0].value, "{name} {key}");
            assert!(after.versions[0].expire_time.unwrap() > SystemTime::now() + 2 * HOUR);
        }
        assert_eq!(touch(&node, request(name, "absent")).await, Ok((false, 0)), "{name}");
    }
    assert_eq!(client.namespace("hits").get("a").await.unwrap().counter(), 5);

    let carts = client.namespace("carts");
    let absent = carts.get("two").await.unwrap().context;
    for value in ["one", "other"] {
        carts.put("two", value).context(&absent).await.unwrap();
    }
    assert_eq!(touch(&node, request("carts", "two")).await, Ok((false, 2)));

    let absent = || request("default", "absent");
    for (message, expected) in [
        (request("tags", "a"), "TYPE_MISMATCH"),
        (request("nowhere", "a"), "NAMESPACE_NOT_FOUND"),
        (request("default", ""), "KEY_EMPTY"),
        (pb::TouchRequest { ttl: None, ..absent() }, "TTL_INVALID"),
        (pb::TouchRequest { ttl: Some(Default::default()), ..absent() }, "TTL_INVALID"),
        (pb::TouchRequest { ack_regions: 1, ..absent() }, "ACK_REGIONS_TOO_MANY"),
        (pb::TouchRequest { session_token: "noise".into(), ..absent() }, "SESSION_TOKEN_INVALID"),
    ] {
        assert_eq!(touch(&node, message).await.unwrap_err(), expected);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_touches_of_a_key_share_their_writes() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let keys = cluster.client("us").await.namespace("default");
    let node = channel(&cluster.nodes[0]).await;
    let first = keys.put("key", "value").ttl(HOUR).await.unwrap().dot;
    let answers = join_all((0..100).map(|_| touch(&node, request("default", "key")))).await;
    assert_eq!(answers, vec![Ok((true, 1)); 100]);
    let version = keys.get("key").await.unwrap().versions.remove(0);
    assert!(version.expire_time.unwrap() > SystemTime::now() + 2 * HOUR);
    let writes = version.dot.seq - first.seq;
    assert!((1..50).contains(&writes), "{writes}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_needs_both_grants() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let grants = [(Verb::Read, "r"), (Verb::Write, "w"), (Verb::Write, "rw")];
    let grants = grants.map(|(verb, prefix)| grant(verb, "default", prefix));
    let (_, secret) = create_user(&cluster.client("us").await, "app", grants.into()).await;
    protect(&mut cluster).await;
    let node = channel(&cluster.nodes[0]).await;
    let denied = || Err("PERMISSION_DENIED".to_owned());
    for (key, expected) in [("r", denied()), ("w", denied()), ("rw", Ok((false, 0)))] {
        assert_eq!(touch(&node, with_token(request("default", key), &secret)).await, expected);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_undoes_no_concurrent_write_or_deletion_of_any_region() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    let (here, there) = (us.namespace("default"), eu.namespace("default"));
    let node = channel(&cluster.nodes[0]).await;
    for round in 0..16_u8 {
        here.put("raced", "old").await.unwrap();
        let write = async {
            // Varies the step of the touch that the write meets.
            for _ in 0..round % 2 {
                here.get("raced").await.unwrap();
            }
            if round < 8 { here.put("raced", "new").await } else { here.delete("raced").await }
        };
        let (touched, written) = tokio::join!(touch(&node, request("default", "raced")), write);
        written.unwrap();
        let got = here.get("raced").await.unwrap();
        assert_eq!(got.value().map(|it| &it[..]), (round < 8).then_some(&b"new"[..]));
        assert!(touched.unwrap().0 || round >= 8, "it starts over with the new value");
    }

    for key in ["deleted", "written"] {
        here.put(key, "old").ack_regions(1).await.unwrap();
    }
    with_links_paused(&us, &eu, async || {
        there.delete("deleted").await.unwrap();
        there.put("written", "new").await.unwrap();
        assert_eq!(touch(&node, request("default", "deleted")).await, Ok((true, 1)));
        let message = pb::TouchRequest { ack_regions: 1, ..request("default", "written") };
        let mut waiting = message.into_request();
        waiting.set_timeout(Duration::from_secs(3));
        assert_eq!(touch(&node, waiting).await.unwrap_err(), "ACK_REGIONS_PENDING");
    })
    .await;
    let expected = [(Vec::from("written"), vec![Vec::from("new")])];
    for client in [&us, &eu] {
        wait_until("the regions agree", async || values(client, "default").await == expected).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_obeys_the_home_the_holders_and_the_longest_time_to_live() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    let max_ttl = Some((4 * HOUR).try_into().unwrap());
    let homed = pb::NamespacePolicy { max_ttl, ..with_home(held_by_all(), "eu") };
    world.create("homed", Rule::Lww, homed).await;
    world.create("local", Rule::Siblings, held_by(&["us"])).await;
    let node = world.channel("us").await;

    let home = world.client("eu").namespace("homed");
    home.put("key", "value").ttl(HOUR).await.unwrap();
    let response = KvServiceClient::new(node.clone()).touch(request("homed", "key")).await;
    let response = response.unwrap().into_inner();
    let version = home.get("key").await.unwrap().versions.remove(0);
    assert_eq!(response.dot, Some(version.dot.into()));
    assert_ne!(response.session_token, Bytes::new());
    let ttl = Some((5 * HOUR).try_into().unwrap());
    let too_long = pb::TouchRequest { ttl, ..request("homed", "key") };
    assert_eq!(touch(&node, too_long).await.unwrap_err(), "TTL_NOT_ALLOWED");

    // No other region could delete it.
    world.client("us").namespace("local").put("key", "value").await.unwrap();
    assert_eq!(touch(&node, request("local", "key")).await, Ok((true, 1)));

    // Only the home knows whether a key is absent.
    world.cut("us", "eu");
    let mut unanswered = request("homed", "absent").into_request();
    unanswered.set_timeout(Duration::from_secs(1));
    assert_eq!(touch(&node, unanswered).await.unwrap_err(), "REGION_UNREACHABLE");
    world.stop().await;
}

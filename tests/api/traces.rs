//! Traces: what an OTLP receiver gets, and what a failed one costs.

mod receiver;
mod secure;
mod slow_requests;

use std::time::Duration;

use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use tombolo::config::Config;
use tombolo_client::{Client, ClientConfig, TraceContext, in_trace};
use tombolo_proto::v1::{self as pb, kv_service_client::KvServiceClient, multiplexed_call};
use tombolo_testing::{
    Cluster, TIMEOUT, TestNode, channel, free_address, metric, new_request_id, put_request,
    wait_until,
    world::{World, held_by, marker, with_home},
};
use tonic::Request;

use self::receiver::{Behavior, Receiver};

/// A sampled span of an application. Its trace id is text, so that files can be searched for it.
fn caller() -> TraceContext {
    let trace_id = marker().as_bytes()[..16].try_into().unwrap();
    TraceContext::new(trace_id, *b"a caller", true).unwrap()
}

fn trace_text(context: TraceContext) -> String {
    context.to_string()[3..35].to_owned()
}

fn traced<T>(message: T, traceparent: impl ToString) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("traceparent", traceparent.to_string().parse().unwrap());
    request
}

/// A put that survives an election.
fn put(key: &str, value: &str) -> pb::PutRequest {
    let request_id = Some(new_request_id());
    pb::PutRequest { request_id, ..put_request(key.to_owned(), value.to_owned()) }
}

fn export(config: &mut Config, endpoint: &str, sample_one_in: u64) {
    config.tracing.endpoint = Some(endpoint.to_owned());
    config.tracing.sample_one_in = sample_one_in;
}

/// Puts through one node after the other, until one has forwarded the put. Returns its trace.
async fn put_through_follower(nodes: &[TestNode], receiver: &Receiver, text: &str) -> TraceContext {
    for node in nodes.iter().cycle().take(10) {
        let caller = caller();
        KvServiceClient::new(channel(node).await)
            .put(traced(put(text, text), caller))
            .await
            .unwrap();
        receiver.wait_for(caller, &["Put"]).await;
        if receiver.trace(caller).below(&caller.span_id(), &["Put", "raft"]).is_none() {
            return caller;
        }
    }
    panic!("every node leads");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_follows_a_valid_traceparent_and_ignores_a_malformed_one() {
    fn application() -> Option<TraceContext> {
        TraceContext::new([7; 16], [8; 8], true)
    }
    let receiver = Receiver::start().await;
    let cluster =
        Cluster::start_configured(&[("us", 1)], 1, |it| export(it, &receiver.address, 1)).await;
    let mut kv = KvServiceClient::new(channel(&cluster.nodes[0]).await);

    let zeros = format!("00-{:032}-{:016}-01", 0, 0);
    let malformed = ["nonsense".to_owned(), zeros, "0".repeat(4000), format!("{}-", caller())];
    for text in &malformed {
        kv.put(traced(put("k", "v"), text)).await.unwrap();
        let request = Some(multiplexed_call::Request::Put(put("k", "v")));
        let call = pb::MultiplexedCall { request, traceparent: text.clone(), ..Default::default() };
        let frames = futures::stream::iter([pb::MultiplexRequest { calls: vec![call] }]);
        let frame = kv.multiplex(frames).await.unwrap().into_inner().message().await.unwrap();
        let response = frame.unwrap().replies.remove(0).response;
        assert!(matches!(response, Some(pb::multiplexed_reply::Response::Put(_))), "{response:?}");
    }
    let unsampled = TraceContext::new([9; 16], [9; 8], false).unwrap();
    kv.put(traced(put("k", "v"), unsampled)).await.unwrap();
    // A stop has only a second for its export, which may be too short to connect as well.
    let roots = || receiver.spans().into_iter().filter(|it| it.span.parent_span_id.is_empty());
    wait_until("the puts are exported", async || 8 <= roots().count()).await;
    let (endpoints, trace_source) = (cluster.addresses("us"), Some(application as _));
    let config = ClientConfig { endpoints, trace_source, ..Default::default() };
    Client::connect(config).await.unwrap().namespace("default").get("k").await.unwrap();

    // The stop exports the last spans.
    drop(kv);
    cluster.stop().await;
    let names: Vec<String> = roots().map(|it| it.span.name).collect();
    assert_eq!(names, ["tombolo.v1.KvService/Put"; 8]);
    assert!(receiver.trace(unsampled).0.is_empty());
    assert!(receiver.trace(application().unwrap()).below(&[8; 8], &["Get"]).is_some());
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_trace_follows_a_put_to_the_leader_and_other_regions_without_its_data() {
        let receiver = Receiver::start().await;
        let world = World::start_with(&[("us", 2), ("eu", 1), ("ap", 1)], |config| {
            export(config, &receiver.address, 0);
            // A new leader would not know the traces of earlier writes.
            config.raft.balance = false;
            config.replication.relay_after = Duration::from_millis(500);
        })
        .await;
        let (secret, keys) = (marker(), world.client("us").namespace("default"));
        keys.put("first", "not traced").ack_regions(2).await.unwrap();

        // Through a follower, Raft and the links.
        let forwarded = put_through_follower(&world.cluster.nodes[..2], &receiver, &secret).await;
        let follower = receiver.wait_for(forwarded, &["Put"]).await;
        let raft = receiver.wait_for(forwarded, &["Put", "forward", "Put", "raft"]).await;
        assert_ne!(follower.node, raft.node);
        assert_eq!(follower.span.name, "tombolo.v1.KvService/Put");
        assert_eq!(follower.attribute("tombolo.namespace").unwrap(), "default");
        assert_eq!(follower.attribute("rpc.response.status_code").unwrap(), "OK");
        let mut time = raft.span.start_time_unix_nano;
        for stage in ["raft_batch", "raft_sync", "raft_commit", "raft_apply"] {
            let span =
                receiver.wait_for(forwarded, &["Put", "forward", "Put", "raft", stage]).await.span;
            assert_eq!(span.start_time_unix_nano, time, "{stage} follows the previous stage");
            time = span.end_time_unix_nano;
        }
        assert!(time <= raft.span.end_time_unix_nano);
        let applied = |caller, node: &str| {
            let mut spans = receiver.trace(caller).0.into_iter();
            spans.find(|it| it.span.name == "apply_change" && it.node == node)
        };
        for node in ["eu-1", "ap-1"] {
            wait_until("the put is applied", async || applied(forwarded, node).is_some()).await;
            let applied = applied(forwarded, node).unwrap();
            assert_eq!(applied.attribute("tombolo.origin_region").unwrap(), "us");
            assert_eq!(applied.span.kind(), SpanKind::Consumer);
            assert_eq!(applied.span.parent_span_id, raft.span.parent_span_id);
            assert_eq!(applied.span.links[0].span_id, raft.span.parent_span_id);
            assert_eq!(applied.span.links[0].trace_id, forwarded.trace_id());
        }

        // The calls of the client library share a stream, but not a trace. Large ones have their own.
        let [small, large, read] = [(); 3].map(|()| caller());
        let (first, second, third) = tokio::join!(
            in_trace(small, keys.put(format!("{secret}1"), secret.clone()).ack_regions(1)),
            in_trace(large, keys.put(format!("{secret}2"), secret.repeat(1000))),
            in_trace(read, keys.get(secret.clone())),
        );
        first.and(second).and(third).unwrap();
        receiver.wait_for(read, &["Get"]).await;
        for caller in [small, large] {
            receiver.wait_for(caller, &["Put"]).await;
            wait_until("the put is applied", async || applied(caller, "eu-1").is_some()).await;
        }

        // The message of this error quotes keys.
        let refused = caller();
        let commit = keys.commit().put(secret.clone(), "v").delete(secret.clone());
        assert!(in_trace(refused, commit).await.unwrap_err().to_string().contains(&secret));
        let span = receiver.wait_for(refused, &["Commit"]).await;
        assert_eq!(span.attribute("tombolo.reason").unwrap(), "REQUEST_INVALID");

        // A third region relays the trace with the change.
        world.cut("us", "ap");
        let relayed = caller();
        in_trace(relayed, keys.put("relayed", "v")).await.unwrap();
        wait_until("the put is relayed", async || applied(relayed, "ap-1").is_some()).await;
        assert_eq!(
            applied(relayed, "ap-1").unwrap().attribute("tombolo.source_region").unwrap(),
            "eu"
        );
        world.heal();

        // To the home of a namespace and back, but not to a region that does not hold it.
        world.create("orders", pb::Rule::Lww, with_home(held_by(&["us", "eu"]), "us")).await;
        let (at_home, orders) = (caller(), world.client("eu").namespace("orders"));
        in_trace(at_home, orders.put(secret.clone(), secret.clone())).await.unwrap();
        let chain = ["Put", "other_region", "ForwardWrite", "raft"];
        assert!(receiver.wait_for(at_home, &chain).await.node.starts_with("us-"));
        wait_until("the put is back", async || applied(at_home, "eu-1").is_some()).await;

        let callers = [forwarded, small, large, relayed, at_home];
        for region in ["us", "eu", "ap"] {
            assert!(!world.files_with(region, &secret).is_empty(), "the search finds stored text");
            for caller in callers {
                let bytes = String::from_utf8(caller.trace_id().into()).unwrap();
                assert!(world.files_with(region, &bytes).is_empty());
                assert!(world.files_with(region, &trace_text(caller)).is_empty());
            }
        }
        world.stop().await;
        assert!(receiver.trace(at_home).0.iter().all(|it| it.node != "ap-1"));
        assert!(receiver.has_seen("orders") && !receiver.has_seen(&secret));
        assert!(
            receiver.spans().iter().all(|it| !it.span.parent_span_id.is_empty()),
            "none at random"
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_failed_receiver_loses_counted_spans_and_blocks_neither_requests_nor_a_stop() {
        const FAILED: &str = "tombolo_trace_spans_dropped_total{cause=\"export_failed\"}";
        let nobody = free_address();
        let mut cluster =
            Cluster::start_configured(&[("us", 1)], 1, |it| export(it, &nobody, 1)).await;
        let keys = cluster.client("us").await.namespace("default");
        let node = &mut cluster.nodes[0];
        keys.put("k", "v").await.unwrap();
        wait_until("spans are dropped", async || metric(node, FAILED).await > 0.0).await;

        let receiver = Receiver::start().await;
        receiver.set(Behavior::Reject);
        node.stop().await;
        export(&mut node.config, &receiver.address, 1);
        node.start().await;
        keys.put("k", "v").await.unwrap();
        wait_until("spans are rejected", async || metric(node, FAILED).await > 0.0).await;
        receiver.set(Behavior::Accept);
        keys.put("k", "v").await.unwrap();
        let exported = async || metric(node, "tombolo_trace_spans_exported_total").await > 0.0;
        wait_until("spans are exported", exported).await;

        receiver.set(Behavior::Hang);
        let stuck = caller();
        in_trace(stuck, keys.put("k", "v")).await.unwrap();
        receiver.wait_for(stuck, &["Put"]).await;
        keys.put("k", "v").await.unwrap();
        tokio::time::timeout(TIMEOUT, cluster.stop()).await.unwrap();
    }
}

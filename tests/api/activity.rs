//! Load, hot keys, slow requests and events, in the API and on the command line.

pub(crate) mod events;
mod privacy;
mod recovery;

use std::time::Duration;

use tokio::net::TcpListener;
use tombolo_proto::v1::{
    self as pb, activity_service_client::ActivityServiceClient, kv_service_client::KvServiceClient,
};
use tombolo_testing::{Cluster, channel, put_request, repeat_until, wait_until};
use tonic::transport::{Server, server::TcpIncoming};

mod real_time {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn requests_through_a_node_without_their_shard_count_once() {
        let mut cluster = Cluster::start_configured(&[("us", 3)], 2, |config| {
            config.log.slow_request = Duration::from_nanos(1);
        })
        .await;
        cluster.wait_for_placement("us").await;
        let bare = cluster.join_without_replicas("us").await;
        let shard = cluster.data_shards()[0];
        let keys = cluster.keys_in(shard, "\u{1b}[31m", 2);
        let entry = channel(&cluster.nodes[bare]).await;
        let mut kv = KvServiceClient::new(entry.clone());
        for _ in 0..5 {
            kv.put(put_request(keys[0].clone(), "v")).await.unwrap();
        }
        let both = keys.iter().cloned().map(Into::into).collect();
        let batch =
            pb::BatchGetRequest { namespace: "default".into(), keys: both, ..Default::default() };
        kv.batch_get(batch).await.unwrap();

        let mut activity = ActivityServiceClient::new(entry);
        let (mut hot, mut load) =
            (pb::ListHotKeysResponse::default(), pb::GetLoadResponse::default());
        let count = |it: &Option<pb::RequestLoad>| it.as_ref().unwrap().count;
        let with_history = pb::GetLoadRequest { include_history: true, ..Default::default() };
        wait_until("the samples of all nodes have the puts", async || {
            hot = activity
                .list_hot_keys(pb::ListHotKeysRequest::default())
                .await
                .unwrap()
                .into_inner();
            load = activity.get_load(with_history).await.unwrap().into_inner();
            hot.missing_nodes.is_empty()
                && load.nodes.iter().filter(|it| it.resources.is_some()).count() == 4
                && load.history.iter().map(|it| count(&it.writes)).sum::<u64>() == 5
        })
        .await;
        let listed = Vec::from_iter(hot.keys.iter().map(|it| (&it.key[..], it.samples)));
        assert_eq!(listed, [(keys[0].as_bytes(), 6), (keys[1].as_bytes(), 1)]);
        assert_eq!((count(&load.reads), count(&load.writes)), (1, 5));
        assert_eq!(count(&load.nodes[bare].writes), 5);
        assert_eq!(Vec::from_iter(load.methods.iter().map(|it| &it.method)), ["Put", "BatchGet"]);
        assert!(load.writes.unwrap().p50_seconds > Some(0.0));
        assert_eq!((load.shards[0].shard, load.shards[1].writes_per_second), (shard.0.into(), 0.0));
        let used = load.nodes[0].resources.unwrap();
        assert!(used.disk_used_bytes > Some(0) && used.disk_free_bytes > Some(0), "{used:?}");
        assert!(!cfg!(target_os = "linux") || used.cpu_cores.and(used.memory_bytes).is_some());

        let find = async || {
            let slow = activity.list_slow_requests(pb::ListSlowRequestsRequest::default()).await;
            let mut slow = slow.unwrap().into_inner().requests.into_iter();
            slow.find(|it| it.method == "Put" && it.code == "OK" && it.forwarded)
        };
        let put =
            repeat_until("the leader lists a put as slow", find, Option::is_some).await.unwrap();
        assert_eq!((put.namespace.as_str(), put.shard), ("default", Some(shard.0.into())));
        assert!(put.stages.iter().any(|it| it.stage.starts_with("raft_")), "{put:?}");
        assert!((put.stages.iter().map(|it| it.seconds).sum::<f64>() - put.seconds).abs() < 1e-4);

        for (line, expected) in [
            ("top --history -o table", "BatchGet"),
            ("top -o json", "diskFreeBytes"),
            ("hot-keys default -o table", "86%"),
            ("hot-keys --limit 1 -o jsonl", r#""samples":6"#),
            ("slow-requests default -o table", "Put (forwarded)"),
            ("slow-requests -o json", "raft_"),
        ] {
            wait_until(line, async || {
                let output = cluster.command("us", &format!("ctl {line}")).await.succeeds();
                assert!(!output.contains('\u{1b}'), "{output}");
                output.contains(expected)
            })
            .await;
        }
        for line in ["ctl hot-keys typo", "ctl slow-requests typo"] {
            assert!(cluster.command("us", line).await.error().contains("no namespace `typo`"));
        }

        // No quorum: one node is frozen, and another lacks the service, like an earlier release.
        let mut ports = Vec::new();
        for node in &mut cluster.nodes[..2] {
            node.stop().await;
            ports.push(TcpListener::bind(&node.config.listen.client).await.unwrap());
        }
        let earlier = Server::builder().add_service(tonic_health::server::health_reporter().1);
        let earlier = tokio::spawn(earlier.serve_with_incoming(TcpIncoming::from(ports.remove(1))));
        wait_until("both nodes are named", async || {
            let missing = activity.get_load(with_history).await.unwrap().into_inner().missing_nodes;
            missing.iter().map(|it| (it.node_id, it.too_old)).eq([(1, false), (2, true)])
        })
        .await;
        earlier.abort();
        drop(ports);
        cluster.stop().await;
    }
}

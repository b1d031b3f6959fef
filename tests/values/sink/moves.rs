//! Sinks while shards move between nodes.

use tombolo_client::proto::Rule;
use tombolo_testing::{Cluster, wait_until};

use super::harness::{Sink, Webhook, create};

mod slow {
    use super::*;

    /// Whichever node the sink uses, the replica that it reads is dropped.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_snapshot_continues_after_its_shard_has_left_each_host() {
        let mut cluster = Cluster::start_in_zones(&[""; 3], 2, |_| {}).await;
        let (spare, shard) = (cluster.join_without_replicas("us").await, cluster.data_shards()[0]);
        let (us, webhook) = (cluster.client("us").await, Webhook::start().await);
        create(&[&us], "sinks", Rule::Lww).await;
        let (space, mut keys) = (us.namespace("default"), cluster.keys_in(shard, "k", 80));
        keys.sort();
        // More than the sink and its connection buffer.
        for key in &keys {
            space.put(key.clone(), "v".repeat(66_000)).await.unwrap();
        }
        webhook.inbox().answers.extend([503; 1000]);
        let sink = Sink::of("default", &cluster.addresses("us")[spare], &webhook, "--batch-size 1");
        sink.wait_for_log("delivery failed").await;

        for (from, to) in [(0, spare), (1, 0), (2, 1)] {
            cluster.move_replica(shard, from, to).await;
        }
        space.put(keys[0].clone(), "new").await.unwrap();
        space.delete(keys.pop().unwrap()).await.unwrap();
        webhook.inbox().answers.clear();

        sink.wait_for_log("the snapshot is delivered").await;
        webhook.wait_for_text(&keys[0], "new").await;
        wait_until("the copy has exactly the keys", async || webhook.copy().keys().eq(&keys)).await;
        let starts = webhook.of_type("snapshot_started");
        assert!(
            !starts.is_empty() && starts.iter().all(|it| it["reason"] == "no_position"),
            "{starts:?}"
        );
        sink.terminate().await;
        cluster.stop().await;
    }
}

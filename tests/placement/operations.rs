//! What operators see of placement, and change: commands, the overview and metrics.

use std::{collections::BTreeSet, time::Duration};

use serde_json::{Value, json};
use tombolo_client::proto::GetOverviewRequest;
use tombolo_testing::{Cluster, Home, Outcome, TestNode, demo_ports, metric, tombolo, wait_until};

async fn ctl(node: &TestNode, line: &str) -> Outcome {
    tombolo("ctl").words(line).at(&node.config.listen.client).spawn().end().await
}

/// One field of all nodes in a command's output.
fn column(output: &Value, field: &str) -> Value {
    output["nodes"].as_array().unwrap().iter().map(|node| node[field].clone()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_moves_a_replica_adds_more_and_removes_a_node() {
    let mut cluster = Cluster::start_in_zones(&["a", "b", "c"], 3, |_| {}).await;
    ctl(&cluster.nodes[0], "placement pause").await.succeeds();
    cluster.join("us", "a").await;
    let (node, shard) = (&cluster.nodes[1], cluster.data_shards()[0]);
    let stable = async || ctl(node, "placement status --wait -o json").await.json();
    assert_eq!(column(&stable().await, "replicas"), json!([3, 3, 3, 1]));
    // An overview may be a few seconds old.
    wait_until("the status warns of the pause", async || {
        ctl(node, "status -o table").await.succeeds().contains("warning: placement is paused")
    })
    .await;

    for (line, problem) in [
        (format!("move {shard} --from 2 --to 4"), "zone"),
        (format!("move {shard} --from 1 --to 9"), "node 9"),
        ("move 70000 --from 1 --to 4".to_owned(), "shard"),
        ("replicas 0".to_owned(), "replicas"),
    ] {
        let outcome = ctl(node, &format!("placement {line}")).await;
        assert!(!outcome.is_success() && outcome.err.contains(problem), "{outcome:?}");
    }
    ctl(node, &format!("placement move {shard} --from 1 --to 4 --wait")).await.succeeds();
    assert_eq!(cluster.hosts("us", shard), [1, 2, 3]);
    stable().await;
    let listed = ctl(node, "node list -o json").await.json();
    assert_eq!(column(&listed, "replicas"), json!([2, 3, 3, 2]));
    assert_eq!(column(&listed, "zone"), json!(["a", "b", "c", "a"]));

    ctl(node, "placement resume").await.succeeds();
    for (replicas, expected) in [(4, [3, 3, 3, 3]), (3, [2, 3, 3, 2])] {
        ctl(node, &format!("placement replicas {replicas} --wait")).await.succeeds();
        let status = ctl(node, "placement status -o json").await.json();
        assert_eq!(column(&status, "replicas"), json!(expected), "{status}");
    }

    ctl(node, "node remove 4 --wait --yes").await.succeeds();
    assert_eq!(cluster.roster("us").nodes.len(), 3);
    assert_eq!(column(&stable().await, "replicas"), json!([3, 3, 3]));
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_without_a_shard_reports_its_missing_replica_and_then_its_lost_majority() {
        let mut cluster = Cluster::start_in_zones(&["a"; 5], 2, |_| {}).await;
        let shard = cluster.data_shards()[0];
        let hosts = cluster.hosts("us", shard);
        let other = (0..5).find(|index| !hosts.contains(index)).unwrap();
        let shows = async |cluster: &Cluster, name: &str, value: f64| {
            wait_until(name, async || metric(&cluster.nodes[other], name).await == value).await;
        };
        shows(&cluster, "tombolo_placement_replicas", 1.0).await;
        shows(&cluster, "tombolo_shards_missing_replicas", 0.0).await;
        shows(&cluster, "tombolo_placement_problem{code=\"FEW_SHARDS\"}", 1.0).await;

        cluster.nodes[hosts[0]].stop().await;
        shows(&cluster, "tombolo_shards_missing_replicas", 1.0).await;
        let waited =
            ctl(&cluster.nodes[other], "placement status --wait --timeout 3s -o table").await;
        assert!(waited.code == Some(6) && waited.out.contains("does not respond"), "{waited:?}");

        cluster.nodes[hosts[1]].stop().await;
        shows(&cluster, "tombolo_shards_without_leader", 1.0).await;
        let admin = cluster.nodes[other].client().await.admin();
        let expected =
            BTreeSet::from([("REPLICAS_MISSING", None), ("SHARD_NO_LEADER", Some(shard.0.into()))]);
        wait_until("the overview names the shard", async || {
            let problems = admin.overview(GetOverviewRequest::default()).await.unwrap().problems;
            let found = problems.iter().map(|it| (&*it.code, it.subject.as_ref().unwrap().shard));
            let is_of_shards =
                |code: &str| code.starts_with("SHARD") || code.starts_with("REPLICAS");
            BTreeSet::from_iter(found.filter(|it| is_of_shards(it.0))) == expected
        })
        .await;
        // The last host still remembers a leader.
        wait_until("the status names the shard", async || {
            let status = ctl(&cluster.nodes[hosts[2]], "status").await;
            status.out.contains(&format!("shard {shard} has no leader"))
        })
        .await;
        // It still does when the leader's last report has expired.
        tokio::time::sleep(Duration::from_secs(10)).await;
        let placement = cluster.nodes[hosts[2]].placement().await;
        let row = placement.shards.iter().find(|it| it.shard == u32::from(shard.0)).unwrap();
        assert_eq!(row.leader_node_id, 0, "{placement:?}");
        cluster.stop().await;
    }

    #[tokio::test]
    async fn a_demo_kills_and_restarts_a_zone() {
        let home = Home::new();
        let demo = |line| home.command("demo").words(line).arg("--data-dir").arg(home.path("demo"));
        let start = demo("--regions us --nodes 4 --shards 1 --zones a,b,c");
        let mut running = start.arg(format!("--base-port={}", demo_ports())).spawn_demo();
        running.wait_for_output("tombolo demo kill-zone us c").await;
        let states = || column(&demo("status --json").run().json(), "state");

        demo("kill-zone us d").run().fails(2, "the zones a, b, c");
        demo("kill-zone us a").run().shows("us-1, us-4");
        assert_eq!(states(), json!(["down", "up", "up", "down"]));
        demo("restart-zone us a").run().succeeds();
        assert_eq!(states(), json!(["up", "up", "up", "up"]));
        demo("stop").run().succeeds();
        running.end().await.succeeds();
    }
}

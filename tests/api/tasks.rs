//! Background tasks, in the API, the status and on the command line.

use std::fs;

use tokio::net::TcpListener;
use tombolo_testing::{Cluster, free_address, metrics, wait_until};
use tonic::transport::{Server, server::TcpIncoming};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_that_keeps_failing_is_a_problem_until_it_recovers() {
    let mut cluster = Cluster::start(&[("us", 3)], 1).await;
    // No file can replace a directory.
    let obstacle = cluster.nodes[1].config.data_dir.join("events");
    cluster.nodes[1].stop().await;
    fs::remove_file(&obstacle).unwrap();
    fs::create_dir(&obstacle).unwrap();
    cluster.nodes[1].start().await;

    let ctl = async |line: &str| cluster.command("us", &format!("ctl {line}")).await;
    let problem = "the background task `event journal` of node 2 keeps failing";
    let series = "\ntombolo_task_failing{task=\"event journal\"}";
    let is_failing = async || metrics(&cluster.nodes[1]).await.contains(&format!("{series} 1"));
    wait_until("the metric shows it", is_failing).await;
    wait_until("the status has the problem", async || {
        let status = ctl("status --fail -o json").await;
        !status.is_success() && status.out.contains(problem)
    })
    .await;
    let journal = async || {
        let listed = ctl("tasks --node 2 -o json").await.json();
        let tasks = listed["tasks"].as_array().cloned().unwrap_or_default();
        assert!(tasks.iter().all(|it| it["nodeId"] == "2"), "{listed}");
        tasks.into_iter().find(|it| it["name"] == "event journal").unwrap_or_default()
    };
    let has_error = |task: &serde_json::Value| {
        task["lastError"].as_str().is_some_and(|it| it.starts_with("cannot store the events: "))
    };
    wait_until("the task is listed as failing", async || {
        let task = journal().await;
        has_error(&task) && task["failingSeconds"].as_f64() >= Some(10.0)
    })
    .await;
    assert!(is_failing().await);
    ctl("tasks --node 9").await.fails(1, "no node 9");

    fs::remove_dir(&obstacle).unwrap();
    wait_until("the problem has ended", async || ctl("status --fail").await.is_success()).await;
    assert!(obstacle.is_file());
    wait_until("only the error is left", async || {
        let task = journal().await;
        has_error(&task) && task["failingSeconds"].is_null()
    })
    .await;
    assert!(metrics(&cluster.nodes[1]).await.contains(&format!("{series} 0")));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreachable_region_or_receiver_of_traces_is_the_last_error_of_a_task() {
    let receiver = free_address();
    let mut cluster = Cluster::start_configured(&[("us", 1), ("eu", 1)], 1, |config| {
        config.tracing.endpoint = Some(receiver.clone());
        config.tracing.sample_one_in = 1;
    })
    .await;
    let client = cluster.client("us").await;
    client.namespace("default").put("key", "value").await.unwrap();
    cluster.node("eu").stop().await;

    let errors = [
        ("pullers", "cannot pull in shard 0: region `eu`: "),
        ("trace export", "cannot export spans: "),
    ];
    for (name, error) in errors {
        wait_until(name, async || {
            let tasks = client.admin().list_tasks().await.unwrap().tasks;
            tasks.iter().any(|it| it.name == name && it.last_error.starts_with(error))
        })
        .await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_are_listed_without_a_quorum_and_the_other_nodes_are_named() {
    let mut cluster = Cluster::start(&[("us", 3)], 1).await;
    let admin = cluster.client("us").await.admin();
    wait_until("the tasks of every node have run", async || {
        let tasks = admin.list_tasks().await.unwrap().tasks;
        ["allocator", "cleanup", "peer monitor", "splits"].iter().all(|name| {
            let run = tasks.iter().filter(|it| it.name == *name);
            run.filter(|it| it.last_pass_age_seconds.is_some()).map(|it| it.node_id).eq(1..=3)
        })
    })
    .await;

    let page = include_str!("../../docs/reference/tasks.md");
    for task in admin.list_tasks().await.unwrap().tasks {
        assert!(page.contains(&format!("`{}`", task.name)), "tasks.md lacks `{}`", task.name);
    }

    // One node is frozen, and another lacks the call, like an earlier release.
    let mut ports = Vec::new();
    for node in &mut cluster.nodes[..2] {
        node.stop().await;
        ports.push(TcpListener::bind(&node.config.listen.client).await.unwrap());
    }
    let earlier = Server::builder().add_service(tonic_health::server::health_reporter().1);
    let earlier = tokio::spawn(earlier.serve_with_incoming(TcpIncoming::from(ports.remove(1))));
    wait_until("both nodes are named", async || {
        let listed = cluster.command("us", "ctl tasks -o table").await;
        listed.is_success()
            && listed.out.lines().any(|it| it.starts_with("3 ") && it.contains("peer monitor"))
            && listed.err.contains("incomplete: us-1 ")
            && listed.err.contains("incomplete: us-2 runs an earlier release")
    })
    .await;
    earlier.abort();
    drop(ports);
    cluster.stop().await;
}

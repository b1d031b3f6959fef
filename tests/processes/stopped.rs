//! Commands while one node of three is stopped by SIGSTOP.

use tombolo_demo::{demo::Demo, layout::LayoutOptions};
use tombolo_testing::{
    demo::{endpoints, launch},
    tombolo,
};

/// Runs a command through the last node of a region, and returns its output.
async fn run(demo: &Demo, region: &str, line: &str) -> String {
    let address = endpoints(demo, region).pop().expect("a node");
    let mut command = tombolo(line).arg("--timeout=30s").at(&address);
    if let Some(contexts) = demo.layout().contexts_file() {
        command = command.env("TOMBOLO_CONTEXTS_FILE", contexts).args(["--context", region]);
    }
    command.await.succeeds()
}

async fn commands_work_through_the_other_nodes(secure: bool) {
    let data = tempfile::tempdir().expect("a directory");
    let layout = LayoutOptions {
        regions: Some(vec!["us".to_owned(), "eu".to_owned()]),
        nodes: Some(3),
        shards: Some(1),
        secure,
        ..LayoutOptions::default()
    };
    let demo = launch(&data, layout).await;
    let (records, backups) = (data.path().join("records.tsv"), data.path().join("backups"));
    std::fs::write(&records, "a\t1\nb\t2\n").expect("written");
    let us = async |line: &str| run(&demo, "us", line).await;
    // The node that is stopped leads, and the others have connections to it.
    us("ctl node drain 2 --wait").await;
    us("ctl node drain 3 --wait").await;
    us("ctl node undrain 2").await;
    us("ctl node undrain 3").await;
    us("ctl namespace create first").await;
    run(&demo, "eu", "ctl namespace create second").await;

    let stopped = demo.layout().nodes_of("us").next().expect("a node");
    demo.fleet().pause(&stopped.name).await.expect("stopped");
    // These cannot be repeated.
    tokio::join!(us("ctl namespace delete first"), run(&demo, "eu", "ctl namespace delete second"));
    us("ctl namespace create third").await;
    us(&format!("load {}", records.display())).await;
    us("put c 3 --ack-regions 1").await;
    assert_eq!(us("scan -o raw").await, "a\nb\nc\n");
    assert_eq!(us("watch --snapshot --limit 1 -o raw").await, "a\n");
    us(&format!("backup create {}", backups.display())).await;
    assert!(us("ctl status -o json").await.contains("NODE_STATE_UNREACHABLE"));
    us("ctl node remove 1 --yes").await;
    demo.fleet().kill(&stopped.name).await.expect("killed");
    demo.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_work_with_tls() {
    commands_work_through_the_other_nodes(true).await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn commands_work_without_tls() {
        commands_work_through_the_other_nodes(false).await;
    }
}

//! What the commands print about large sets and maps, expiry times, and servers that refuse a connection.

use std::time::Duration;

use serde_json::Value;
use tombolo_client::{
    Operations,
    proto::{self, Rule, cluster_service_client::ClusterServiceClient},
};
use tombolo_testing::{Certificates, Cluster, channel, tombolo, wait_until};

/// Runs a command in `us`. Returns its standard output and standard error.
async fn output(cluster: &Cluster, line: &str) -> (String, String) {
    let outcome = cluster.command("us", line).await;
    (outcome.succeeds(), outcome.err)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_set_is_printed_completely_or_with_a_note() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let us = cluster.client("us").await;
    us.admin().create_namespace("sets", Rule::Set).await.unwrap();
    // Together, they exceed a page of any number of elements.
    let members: Vec<String> = (0..1500).map(|it| format!("m{it:04}{}", "x".repeat(900))).collect();
    for chunk in members.chunks(500) {
        let insert = chunk.iter().fold(Operations::new(), Operations::insert);
        us.namespace("sets").mutate("s", insert).await.unwrap();
    }
    us.namespace("sets").mutate("t", Operations::new().insert("a")).await.unwrap();

    let (raw, note) = output(&cluster, "get s -n sets").await;
    assert!(raw == format!("{{{}}}\n", members.join(", ")) && note.is_empty(), "{note}");
    let json: Value =
        serde_json::from_str(&output(&cluster, "get s -n sets -o json").await.0).unwrap();
    assert!(json["versions"][0]["value"]["set"]["elements"] == Value::from(members.clone()));
    assert_eq!(json["versions"][0]["dot"]["seq"], "1500");
    assert_eq!(json.get("nextElementToken"), None);

    let (first, note) = output(&cluster, "get s -n sets --elements 1").await;
    let token = note.trim().strip_prefix("there are more elements; continue with --elements-from ");
    let next = format!("get s -n sets --elements 1 --elements-from {}", token.expect(&note));
    let pages = [first, output(&cluster, &next).await.0];
    assert_eq!(pages, [0, 1].map(|index| format!("{{{}}}\n", members[index])));

    for line in ["get s t", "scan"] {
        let (lines, note) = output(&cluster, &format!("{line} -n sets")).await;
        let json: Value = serde_json::from_str(lines.lines().next().unwrap()).unwrap();
        assert!(json["versions"][0]["value"]["set"]["elements"] == Value::from(members.clone()));
        assert_eq!((json.get("partial"), note.as_str()), (None, ""));
    }
    for line in ["get s -o table", "get s t -o table", "scan -o table"] {
        let (_, note) = output(&cluster, &format!("{line} -n sets")).await;
        assert_eq!(note.matches("there are more elements").count(), 1, "{line}: {note}");
    }
    for line in ["scan --keys-only", "scan -o raw"] {
        assert_eq!(output(&cluster, &format!("{line} -n sets")).await.1, "", "{line}");
    }
    let (events, _) = output(&cluster, "watch s --snapshot --limit 1500 -n sets").await;
    let member = |line| {
        let event: Value = serde_json::from_str(line).unwrap();
        event["snapshotEntry"]["element"]["member"].as_str().unwrap().to_owned()
    };
    assert!(events.lines().map(member).eq(members));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pages_of_a_map_are_joined_within_its_fields() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let us = cluster.client("us").await;
    us.admin().create_namespace("maps", Rule::Map).await.unwrap();
    let (maps, large) = (us.namespace("maps"), "x".repeat(600_000));
    let members: Vec<String> = (0..600).map(|it| format!("m{it:03}{}", "x".repeat(4000))).collect();
    let tags = members.iter().fold(Operations::new().field(["b", "tags"]), Operations::insert);
    maps.mutate("k", tags.field(["a"]).add(1).field(["d"]).enable()).await.unwrap();
    for name in ["x", "y", "z"] {
        maps.mutate("k", Operations::new().field(["c", name]).assign(&large)).await.unwrap();
    }

    let tags = format!("{{{}}}", members.join(", "));
    let c = format!("{{x: {large}, y: {large}, z: {large}}}");
    let whole = format!("{{a: 1, b: {{tags: {tags}}}, c: {c}, d: on}}\n");
    assert!(output(&cluster, "get k -n maps").await == (whole, String::new()));
    assert!(output(&cluster, "get k -n maps --field b/tags").await.0 == format!("{tags}\n"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tables_show_when_values_expire() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let keys = cluster.client("us").await.namespace("default");
    // Later than RFC 3339 can express.
    keys.put("a", "v").ttl(Duration::from_secs(8500 * 365 * 86_400)).await.unwrap();
    keys.put("b", "v").await.unwrap();
    for line in ["get a", "get a b", "scan", "scan --keys-only", "commit --check-absent a"] {
        let table = cluster.command("us", line).arg("-o=table").await.out;
        let rows: Vec<&str> = table.lines().collect();
        assert!(rows[0].ends_with(" EXPIRES"), "{line}: {table}");
        assert!(rows[1].ends_with(" 9999-12-31T23:59:59.999Z"), "{line}: {table}");
    }
    assert!(!output(&cluster, "get b -o table").await.0.contains("EXPIRES"));
    assert!(output(&cluster, "get a -o json").await.0.contains("9999-12-31"));
    let (event, _) = output(&cluster, "watch a --snapshot --limit 1 -o table").await;
    assert_eq!(event, "entry   a = v (expires 9999-12-31T23:59:59.999Z)\n");
    cluster.stop().await;
}

async fn refusal(address: &str, options: &[&str], code: i32, cause: &str) -> String {
    tombolo("get k -e").arg(address).args(options).await.fails(code, cause)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_server_and_a_wrong_port_are_not_blamed_on_tls() {
    let cluster =
        Cluster::start_configured(&[("us", 1)], 1, |config| config.limits.max_connections = 16)
            .await;
    let node = &cluster.nodes[0];
    let listen = &node.config.listen;
    let wrong_port = refusal(&listen.raft, &[], 2, "this is the Raft port").await;
    assert!(!wrong_port.contains("TLS"), "{wrong_port}");

    let dir = tempfile::tempdir().unwrap();
    let ca = dir.path().join("ca").display().to_string();
    let root = tombolo_authority::Root::new("test.tombolo.internal").unwrap();
    std::fs::write(&ca, &root.certificate().pem).unwrap();
    refusal(&listen.client, &["--ca", &ca, "--timeout=1s"], 6, "does not use TLS").await;

    // One address gets a quarter of the connections.
    let mut open = Vec::new();
    wait_until("the server is full", async || {
        let mut client = ClusterServiceClient::new(channel(node).await);
        if client.get_cluster(proto::GetClusterRequest {}).await.is_ok() {
            open.push(client);
        }
        open.len() == 4
    })
    .await;
    let cause = "too many connections (limits.max_connections)";
    let full = refusal(&listen.client, &["--timeout=1s"], 6, cause).await;
    assert!(!full.contains("TLS"), "{full}");
    drop(open);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_requires_tls_is_reported_as_such() {
    let certificates = Certificates::new();
    let cluster = Cluster::start_configured(&[("us", 1)], 1, |it| certificates.secure(it)).await;
    let error = refusal(&cluster.addresses("us")[0], &[], 6, "server requires TLS").await;
    assert!(error.contains("--ca"), "{error}");
    cluster.stop().await;
}

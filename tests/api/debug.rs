//! `tombolo debug zip`.

use std::{collections::BTreeMap, os::unix::fs::PermissionsExt as _, path::Path};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};
use tombolo_client::{Operations, TlsFiles, proto::Verb};
use tombolo_testing::{Certificates, Cluster, security_to, tombolo, wait_until, world::marker};
use tonic::transport::{Server, server::TcpIncoming};

use crate::api::history::{audited, connect, run, token_with};

const SERVER_NAME: &str = "us.test.tombolo.internal";

/// The files of a bundle by name.
fn unpack(path: &Path) -> BTreeMap<String, String> {
    let mut zip = zip::ZipArchive::new(std::fs::File::open(path).unwrap()).unwrap();
    let count = zip.len();
    let read = |index| {
        let file = zip.by_index(index).unwrap();
        let name = file.enclosed_name().unwrap().display().to_string();
        (name, std::io::read_to_string(file).unwrap())
    };
    (0..count).map(read).collect()
}

/// An object store that refuses every request, and quotes its credentials.
async fn refuse_requests(port: TcpListener, credentials: String) {
    while let Ok((mut stream, _)) = port.accept().await {
        let _ = stream.read(&mut [0; 8192]).await;
        let body = format!(
            "<Error><Code>InvalidAccessKeyId</Code><AWSAccessKeyId>{credentials}</AWSAccessKeyId></Error>"
        );
        let head = format!(
            "HTTP/1.1 403 Forbidden\r\nconnection: close\r\ncontent-length: {}",
            body.len()
        );
        let _ = stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bundle_needs_a_grant_and_has_no_secret_key_or_value() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    let admin = token_with(&client, "root", &[(Verb::Admin, "")]).await;
    let operator = token_with(&client, "operator", &[(Verb::Operate, "")]).await;
    let [key, value, cluster_key, old_key, s3_id, s3_secret, passphrase] =
        [(); 7].map(|()| marker());
    let grants = [(Verb::Observe, ""), (Verb::Read, &*key)];
    let observer = token_with(&client, "observer", &grants).await;
    cluster.nodes[0].stop().await;
    let node = &cluster.nodes[0];

    let dir = tempfile::tempdir().unwrap();
    tombolo("cert create --cluster test --region us:1").dir(&dir).await.succeeds();
    let [ca, cert, private_key] = ["ca.crt", "node-1.us.crt", "node-1.us.key"]
        .map(|name| dir.path().join("certs").join(name).display().to_string());
    let security = security_to("us", TlsFiles { ca: ca.clone().into(), identity: None });
    let connect = async |token: &str| connect(node, &security, token).await;

    let store = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", store.local_addr().unwrap());
    let store = tokio::spawn(refuse_requests(store, s3_id.clone()));
    let environment = [
        ("AWS_ENDPOINT", &*endpoint),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_ACCESS_KEY_ID", &s3_id),
        ("AWS_SECRET_ACCESS_KEY", &s3_secret),
        ("DISK_PASSPHRASE", &passphrase),
        ("TOMBOLO_CA", &ca),
        ("TOMBOLO_SERVER_NAME", SERVER_NAME),
    ];
    let files = [("ca", &ca), ("cert", &cert), ("key", &private_key)];
    let server = tombolo(r#"server --set log.filter=debug --set access.admins=["root"] --config"#)
        .arg(node.config.data_dir.with_extension("toml"))
        .arg(format!("--data-dir={}", node.config.data_dir.display()))
        .arg(format!("--set=accepted_cluster_key={old_key}"))
        .args(files.map(|(name, file)| format!("--set=tls.{name}={file}")));
    let server = server.envs(&environment).env("TOMBOLO__CLUSTER_KEY", &cluster_key).spawn();
    wait_until("the server responds", async || connect(&admin).await.is_ok()).await;

    // Requests that succeed, and some that fail with a message that quotes a key.
    let keys = connect(&admin).await.unwrap().namespace("default");
    keys.put(key.clone(), value.clone()).await.unwrap();
    keys.history(key.clone()).await.unwrap();
    keys.mutate(key.clone(), Operations::new().insert(value.clone())).await.unwrap_err();
    let limited = connect(&observer).await.unwrap().namespace("default");
    limited.get(format!("x{key}")).await.unwrap_err();
    let wrong = format!("{}01234567", &admin[..admin.len() - 8]);
    connect(&wrong).await.unwrap_err();
    let with = |token| [&environment[..], &[("TOMBOLO_TOKEN", token)]].concat();
    run(node, "backup create s3://bucket/folder", &with(&admin)).await.error();

    let path = dir.path().join("debug.zip");
    let line = format!("debug zip {} -o json", path.display());
    run(node, &line, &with(&observer)).await.fails(7, "");
    assert!(!path.exists());
    assert_eq!(run(node, &line, &with(&operator)).await.json()["nodes"], 1);
    drop(server);
    store.abort();

    let files = unpack(&path);
    assert!(files["us/node-1/log.txt"].contains("node started"));
    assert!(files["us/node-1/config.txt"].contains(r#"filter: "debug""#));
    assert!(files["us/status.json"].contains("s3://bucket/folder"), "{}", files["us/status.json"]);
    let tokens =
        [&admin, &operator, &observer].map(|token| token[token.len() - 40..][..32].to_owned());
    let private_key = std::fs::read_to_string(private_key).unwrap().lines().nth(2).unwrap().into();
    let markers = [key, value, cluster_key, old_key, s3_id, s3_secret, passphrase, private_key];
    for (index, marker) in markers.iter().chain(&tokens).enumerate() {
        let decimal = format!("{:?}", marker.as_bytes());
        let hex: Vec<String> = marker.bytes().map(|byte| format!("{byte:02x}")).collect();
        for form in [marker, decimal.trim_matches(['[', ']']), &hex.concat()] {
            let found = files.iter().find(|(_, text)| text.contains(form));
            assert_eq!(found, None, "marker {index}");
        }
    }
    let calls = audited(node, "GetDebugInfo");
    assert!(calls.contains(&"user:operator OK".to_owned()), "{calls:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_tls_each_region_is_called_by_its_own_name() {
    let (certificates, dir) = (Certificates::new(), tempfile::tempdir().unwrap());
    let cluster =
        Cluster::start_configured(&[("us", 1), ("eu", 1)], 1, |it| certificates.protect(it)).await;
    let us = certificates.client_of(&cluster, "us", "admin").await;
    us.namespace("default").put("key", "value").ack_regions(1).await.unwrap();
    wait_until("us knows the address of eu", async || {
        !us.admin().get_region("eu").await.unwrap().client_addresses.is_empty()
    })
    .await;
    let line = format!("debug zip {} -o json", dir.path().join("debug.zip").display());
    assert_eq!(certificates.command_of(&cluster, "us", "admin", &line).await.json()["nodes"], 2);
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_bundle_has_all_regions_and_notes_the_nodes_that_it_lacks() {
        let mut cluster = Cluster::start(&[("us", 3), ("eu", 1)], 1).await;
        let admin = cluster.client("us").await.admin();
        let knows_eu = async || !admin.get_region("eu").await.unwrap().client_addresses.is_empty();
        wait_until("us knows the address of eu", knows_eu).await;
        cluster.wait_for_placement("us").await;
        let dir = tempfile::tempdir().unwrap();
        let line = |name: &str| format!("debug zip {} -o json", dir.path().join(name).display());

        let report = run(&cluster.nodes[0], &line("all.zip"), &[]).await.json();
        assert!(report["nodes"] == 4 && report["missing"] == serde_json::json!([]), "{report}");
        let files = unpack(&dir.path().join("all.zip"));
        for (node, id) in [("us", 1), ("us", 2), ("us", 3), ("eu", 1)] {
            let file = |name| &files[&format!("{node}/node-{id}/{name}")];
            assert!(file("config.txt").contains(&format!("node_id: {id},")));
            assert!(file("metrics.txt").contains("tombolo_rpc_requests_total"));
            assert!(files.contains_key(&format!("{node}/node-{id}/log.txt")));
            let status: serde_json::Value = files[&format!("{node}/status.json")].parse().unwrap();
            let overview: serde_json::Value =
                files[&format!("{node}/overview.json")].parse().unwrap();
            assert!(status["region"] == node && overview["region"] == node);
        }
        let placement: serde_json::Value = files["us/placement.json"].parse().unwrap();
        assert_eq!(placement["shards"][0]["hosts"], serde_json::json!(["1", "2", "3"]));
        assert_eq!(
            dir.path().join("all.zip").metadata().unwrap().permissions().mode() & 0o777,
            0o600
        );
        for (line, problem) in [
            (line("all.zip"), "exists"),
            (line("none/a.zip"), "cannot create"),
            (line("a.zip") + " --region ap", "no region `ap`"),
        ] {
            run(&cluster.nodes[0], &line, &[]).await.fails(2, problem);
        }

        // No quorum: one node is down, and another lacks the service, like an earlier release.
        for node in &mut cluster.nodes[1..] {
            node.stop().await;
        }
        let port = TcpListener::bind(&cluster.nodes[2].config.listen.client).await.unwrap();
        let earlier = Server::builder().add_service(tonic_health::server::health_reporter().1);
        let earlier = tokio::spawn(earlier.serve_with_incoming(TcpIncoming::from(port)));
        let report = run(&cluster.nodes[0], &line("part.zip --region us"), &[]).await.json();
        earlier.abort();
        assert_eq!(report["nodes"], 1, "{report}");
        let files = unpack(&dir.path().join("part.zip"));
        assert!(files.contains_key("us/node-1/metrics.txt") && files.contains_key("us/status.txt"));
        let note = |node| files["notes.txt"].lines().find(|line| line.starts_with(node)).unwrap();
        assert!(!note("node us-2").contains("release"), "{report}");
        assert!(
            note("node us-3").ends_with("the server's release does not provide it"),
            "{report}"
        );
        cluster.stop().await;
    }
}

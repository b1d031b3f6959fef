//! Invalid options, residency, TLS and grants.

use tombolo_client::proto::Rule;
use tombolo_testing::{
    Cluster, TestNode, free_address, tombolo, with_cluster_key,
    world::{World, held_by},
};

use super::harness::{SECRET, Sink, Webhook, file};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_options_are_refused_without_showing_secrets() {
    let (dir, webhook, unused) =
        (tempfile::tempdir().unwrap(), Webhook::start().await, free_address());
    let (headers, empty) =
        (file(&dir, "headers", &format!("\n{SECRET}")), file(&dir, "empty", "\n"));
    let (hook, kafka) =
        (format!("--webhook {}", webhook.url), format!("--kafka {unused} --topic t"));
    let cases = [
        ("s".to_owned(), "--kafka"),
        (format!("s {hook} {kafka}"), "cannot be used with"),
        (format!("a/b {hook}"), "the name of a sink"),
        (format!("s {hook} -n sinks"), "its own position"),
        (format!("s {hook} --batch-size 0"), "--batch-size"),
        (format!("s {hook} --lease 10ms"), "--lease"),
        (format!("s --webhook {SECRET}"), "takes a URL"),
        (format!("s --webhook http://u:{SECRET}@{unused}/"), "has credentials"),
        (format!("s --webhook @{empty}"), "is empty"),
        (format!("s {hook} --webhook-headers-file {headers}"), "line 2"),
        (format!("s {hook} --webhook-secret-file {SECRET}"), "the file of --webhook-secret-file"),
        (format!("s {hook} --webhook-secret-file {empty}"), "is empty"),
        (format!("s {hook} --receiver-ca {empty}"), "https://"),
        ("s --kafka localhost --topic t".to_owned(), "host:port"),
        (format!("s {kafka} --notice-topic t"), "must differ"),
        (format!("s {kafka} --receiver-ca {headers}"), "no certificates"),
        (format!("s {kafka} --dead-letter-topic t.notices"), "must differ"),
        (format!("s {kafka} --dead-letter-topic d --skip-refused 1"), "cannot be used with"),
        (format!("s {hook} --dead-letter-file {empty}/below"), "--dead-letter-file"),
        (format!("s {hook} --webhook-secret-file {}", file(&dir, "short", "whsk_AAAA")), "Ed25519"),
        (format!("s {kafka} --sasl plain"), "--sasl-user"),
    ];
    for (options, text) in cases {
        Sink::start(&format!("sink run {options} -e {unused}")).fails(2, text).await;
    }
    let line = format!("sink run s {hook} -e {unused} --timeout 200ms");
    Sink::start(&line).fails(6, "no server responds").await;
    assert_eq!(webhook.inbox().requests, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_position_stays_in_the_holders_and_replaces_no_other_value() {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    let (us, webhook) = (world.client("us"), Webhook::start().await);
    let endpoint = &world.cluster.addresses("us")[0];
    let start = |more| Sink::of("people", endpoint, &webhook, more);
    world.create("people", Rule::Lww, held_by(&["us"])).await;
    start("").fails(2, "tombolo ctl namespace create sinks").await;
    start("--state-namespace default").fails(2, "must stay in us").await;
    world.create("sinks", Rule::Lww, held_by(&["us"])).await;
    us.namespace("sinks").put("people", "mine").await.unwrap();
    start("").fails(2, "is not the position of a sink").await;
    us.namespace("sinks").delete("people").await.unwrap();
    let in_eu = &world.cluster.addresses("eu")[0];
    Sink::of("people", in_eu, &webhook, "").fails(9, "NOT_HOLDER").await;

    let sink = Sink::of("people", &format!("eu={in_eu},us={endpoint}"), &webhook, "");
    sink.wait_for_log("the snapshot is delivered").await;
    start("--prefix a").fails(2, "delivers another prefix").await;
    world.apply("sinks", held_by(&["us", "eu"])).await;
    sink.fails(2, "must stay in us").await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sink_needs_only_grants_for_its_keys_and_its_position() {
    let (dir, webhook) = (tempfile::tempdir().unwrap(), Webhook::start().await);
    let certs = dir.path().join("certs");
    let shown = certs.display().to_string();
    let cluster = Cluster::start_prepared(&[("us", 1)], 1, async |nodes: &mut [TestNode]| {
        let config = &mut nodes[0].config;
        let id = &config.cluster_id;
        tombolo(&format!("cert create --cluster {id} --region us:1 --user admin --out {shown}"))
            .await
            .succeeds();
        config.tls.ca = Some(certs.join("ca.crt"));
        config.tls.cert = Some(certs.join("node-1.us.crt"));
        config.tls.key = Some(certs.join("node-1.us.key"));
        config.access.admins = vec!["admin".to_owned()];
        with_cluster_key(config);
    })
    .await;
    let connection = format!(
        "-e {} --ca {shown}/ca.crt --server-name us.test.tombolo.internal",
        cluster.addresses("us")[0]
    );
    let admin = format!("{connection} --cert {shown}/admin.user.crt --key {shown}/admin.user.key");
    for line in [
        "ctl namespace create sinks",
        "ctl access role create sink read:default:cart: read:sinks:s write:sinks:s",
        "ctl access user create sink --role sink",
        "put cart:1 v",
        "put other v",
    ] {
        tombolo(&format!("{line} {admin}")).await.succeeds();
    }
    let token = tombolo(&format!("ctl access token create sink -o raw {admin}")).await.succeeds();
    let token = file(&dir, "token", token.lines().find(|it| !it.contains(' ')).unwrap());
    let headers = file(&dir, "headers", &format!("Authorization: Bearer {SECRET}\n"));
    let secret = file(&dir, "secret", SECRET);
    let url = file(&dir, "url", &format!("{}?key={SECRET}\n", webhook.url));
    let start = |more: &str| {
        Sink::start(&format!(
            "sink run {more} {connection} --token-file {token} --webhook @{url} \
             --webhook-headers-file {headers} --webhook-secret-file {secret}"
        ))
    };
    start("other --prefix cart:").fails(7, "PERMISSION_DENIED").await;
    start("s-all").fails(7, "PERMISSION_DENIED").await;
    let sink = start("s --prefix cart:");
    sink.wait_for_log("the snapshot is delivered").await;
    sink.terminate().await;
    assert_eq!(Vec::from_iter(webhook.copy().into_keys()), ["cart:1"]);
    let headers = webhook.inbox().headers.clone();
    assert_eq!(headers["authorization"], format!("Bearer {SECRET}"));
    assert!(headers["webhook-signature"].to_str().unwrap().starts_with("v1,"));
    cluster.stop().await;
}

/// The scheduler cannot run `ps`.
mod real_time {
    use super::*;

    #[tokio::test]
    async fn the_list_of_processes_does_not_show_the_url() {
        let unused = free_address();
        for option in ["--webhook ", "--webhook="] {
            let sink = Sink::start(&format!(
                "sink run s {option}http://{unused}/{SECRET} --metrics-listen 127.0.0.1:0 -e {unused} --timeout 10m"
            ));
            sink.wait_for_log("serving").await;
            let shown = sink.command_line();
            assert!(shown.contains("sink run s --webhook") && !shown.contains(SECRET), "{shown}");
            sink.kill().await;
        }
    }
}

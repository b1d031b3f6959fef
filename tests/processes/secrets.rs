//! No output has a secret, not even at the log level `trace`.
//!
//! The usual builds contain only messages of `info` and above. To check all, enable the others with
//! `cargo test --config profile.dev.package.tracing.debug-assertions=true`.

use std::path::{Path, PathBuf};

use tombolo_client::{ChannelSecurity, proto::Verb};
use tombolo_demo::{
    http,
    layout::{LayoutOptions, NodePlan},
    search,
};
use tombolo_testing::{
    TIMEOUT, connect_with, create_user,
    demo::{endpoints, launch},
    grant, tombolo,
};

const CLUSTER_KEY: &str = "the-key-of-this-cluster-7c1d";
const ACCEPTED_KEY: &str = "the-key-before-that-one-90ab";

/// Adds all secrets to the configuration of a node, and logs everything.
fn configure(node: &NodePlan) {
    let path = node.config_path();
    let text = std::fs::read_to_string(&path).expect("a configuration");
    let lines = text.lines().filter(|line| !line.starts_with("cluster_key_file"));
    let rest: String = lines.map(|line| format!("{line}\n")).collect();
    let rest = rest.replace("[log]\n", "[log]\nfilter = \"trace\"\n");
    let keys =
        format!("cluster_key = \"{CLUSTER_KEY}\"\naccepted_cluster_key = \"{ACCEPTED_KEY}\"\n");
    std::fs::write(&path, keys + &rest).expect("written");
}

/// Returns the response of a node's HTTP port.
async fn http_get(node: &NodePlan, security: &ChannelSecurity, path: &str, token: &str) -> String {
    let request = http::Request::get(path).header("authorization", format!("Bearer {token}"));
    let request = request.body(String::new()).expect("a request");
    let response = http::send(&node.http.to_string(), security, request).await.expect("a response");
    format!("{:?}\n{}", response.headers(), response.body())
}

/// The paths and contents of the files below a directory, decrypted if it is encrypted.
fn files(directory: &Path) -> Vec<(String, String)> {
    let keyring = search::keyring_of(directory).expect("the key fits");
    let read = |path: PathBuf| {
        let content = search::contents(&path, keyring.as_ref()).expect("a file");
        (path.display().to_string(), String::from_utf8_lossy(&content).into_owned())
    };
    search::files_below(directory).expect("a directory").into_iter().map(read).collect()
}

/// The lines of all private keys.
fn private_keys(certificates: &Path) -> Vec<String> {
    let keys = files(certificates).into_iter().filter(|(path, _)| path.ends_with(".key"));
    let lines = keys.flat_map(|(_, text)| text.lines().map(str::to_owned).collect::<Vec<_>>());
    lines.filter(|line| !line.starts_with("-----") && line.len() > 20).collect()
}

/// The forms in which `Debug` and hexadecimal output would show a secret.
fn forms(secret: &str) -> [String; 3] {
    let decimal = format!("{:?}", secret.as_bytes());
    let hex: String = secret.bytes().map(|byte| format!("{byte:02x}")).collect();
    [secret.to_owned(), decimal.trim_matches(['[', ']']).to_owned(), hex]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_output_has_a_secret() {
    let data = tempfile::tempdir().expect("a directory");
    let layout = LayoutOptions {
        regions: Some(vec!["us".to_owned()]),
        nodes: Some(1),
        shards: Some(1),
        secure: true,
        encrypts_files: true,
        ..LayoutOptions::default()
    };
    let demo = launch(&data, layout).await;
    let node = &demo.layout().nodes[0];
    configure(node);
    demo.restart(&node.name).await.expect("the configuration is valid");
    let (endpoints, security) = (endpoints(&demo, "us"), demo.layout().security("us"));

    // Calls that succeed.
    let client = connect_with(endpoints.clone(), &security, None).await.expect("it responds");
    let grants = vec![grant(Verb::Read, "default", "a"), grant(Verb::Observe, "", "")];
    let (admin, (id, first)) = (client.admin(), create_user(&client, "app", grants).await);
    let (_, second) = admin.rotate_token(&id, None).await.expect("created");
    let log_in = async |token: &str| connect_with(endpoints.clone(), &security, Some(token)).await;
    let app = log_in(&first).await.expect("the token is valid");
    app.namespace("default").get("a").await.expect("allowed");
    let metrics = http_get(node, &security, "/metrics", &second).await;
    assert!(metrics.contains("tombolo_rpc_requests_total"), "{metrics}");

    // Calls that fail.
    let mut outputs = vec![metrics];
    let denied = app.namespace("default").get("b").await.expect_err("denied");
    outputs.push(format!("{denied} {denied:?} {app:?}"));
    let wrong = format!("{}{}", &first[..first.len() - 8], "01234567");
    for token in [&wrong, "tbl1_not-a-token-but-still-secret"] {
        let error = log_in(token).await.expect_err("refused");
        outputs.push(format!("{error} {error:?}"));
        for path in ["/metrics", "/admin/log-filter", "/readyz?verbose"] {
            outputs.push(http_get(node, &security, path, token).await);
        }
    }
    admin.revoke_token(&id).await.expect("revoked");
    let revoked = app.namespace("default").get("a").await.expect_err("revoked");
    outputs.push(format!("{revoked} {revoked:?}"));

    // Commands, also with mistakes in secrets.
    let file = node.config_path().display().to_string();
    let key = format!("cluster_key={CLUSTER_KEY}");
    let misspelled = format!("cluster_kye={CLUSTER_KEY}");
    let contexts = demo.layout().contexts_file().expect("a file").display().to_string();
    let accepted = [("TOMBOLO__ACCEPTED_CLUSTER_KEY", ACCEPTED_KEY)];
    let short = [("TOMBOLO__CLUSTER_KEY", "short-secret")];
    let client = [("TOMBOLO_CONTEXTS_FILE", &*contexts), ("TOMBOLO_TOKEN", &*wrong)];
    for (arguments, variables) in [
        (&["config", "show", "--config", &file][..], &accepted[..]),
        (&["config", "show", "--origin", "--config", &file, "--set", &key], &accepted),
        (&["config", "check", "--config", &file, "--set", &misspelled], &[]),
        (&["config", "check", "--config", &file], &short),
        (&["get", "a"], &client),
        (&["ctl", "access", "token", "list"], &client[..1]),
    ] {
        let output = tombolo("").args(arguments).envs(variables).await.text();
        assert!(!output.is_empty(), "{arguments:?}");
        outputs.push(output);
    }
    assert!(outputs.iter().any(|output| output.contains("cluster_key = \"(hidden)\"")));

    demo.fleet().stop_one(&node.name, TIMEOUT).await.expect("stopped");
    let log = std::fs::read_to_string(node.log_path()).expect("a log");
    assert!(log.contains("node started") && log.contains("node stopped"));
    outputs.push(log);
    let start = |output: &String| output.chars().take(60).collect();
    let mut outputs: Vec<(String, String)> =
        outputs.into_iter().map(|output| (start(&output), output)).collect();
    // Also what the node stores, the audit log included.
    let stored = files(&node.data_dir());
    assert!(
        stored
            .iter()
            .any(|(path, content)| path.contains("/raft/") && content.contains("{catalog}"))
    );
    outputs.extend(stored);

    let secret_part = |token: &str| token.rsplit('_').next().unwrap_or_default().to_owned();
    let tokens = [&*first, &second, &wrong, "tbl1_not-a-token-but-still-secret"].map(secret_part);
    let master_key = std::fs::read_to_string(node.key_file().0).expect("a key");
    let keys = [CLUSTER_KEY, ACCEPTED_KEY, "short-secret", master_key.trim()].map(str::to_owned);
    let private_keys = private_keys(&data.path().join("certs"));
    assert!(private_keys.len() > 3);
    for secret in tokens.into_iter().chain(keys).chain(private_keys) {
        for form in forms(&secret) {
            for (name, output) in &outputs {
                let found = memchr::memmem::find(output.as_bytes(), form.as_bytes());
                assert_eq!(found, None, "{secret} is in {name}");
            }
        }
    }
    demo.stop().await;
}

//! Page tokens and delimiters, as the Rust client and the command line offer them.

use serde_json::{Value, json};
use tombolo_client::{Error, Keyspace, Scan};
use tombolo_testing::{Cluster, assert_reason};

async fn start() -> (Cluster, Keyspace) {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    let keys = cluster.client("us").await.namespace("default");
    for key in ["p/a", "p/b/1", "p/b/2", "p/c", "p/d/1", "q"] {
        keys.put(key, "v").await.unwrap();
    }
    (cluster, keys)
}

/// The keys in pages of three, with `*` after a common prefix.
async fn pages(scan: Scan) -> Vec<String> {
    let (mut pages, mut token) = (Vec::new(), String::new());
    for _ in 0..3 {
        let page = scan.clone().limit(3).after(token).page().await.unwrap();
        let keys = page.entries.iter().map(|entry| {
            format!("{}{}", entry.key.escape_ascii(), if entry.is_prefix() { "*" } else { "" })
        });
        pages.push(keys.collect::<Vec<_>>().join(" "));
        let Some(next) = page.next else { break };
        assert!(next.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it)), "{next}");
        token = next;
    }
    pages
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_token_continues_its_own_scan() {
    let (cluster, keys) = start().await;
    let scan = || keys.scan().prefix("p/");
    assert_eq!(pages(scan()).await, ["p/a p/b/1 p/b/2", "p/c p/d/1"]);
    assert_eq!(pages(scan().reverse()).await, ["p/d/1 p/c p/b/2", "p/b/1 p/a"]);
    assert_eq!(pages(scan().delimiter("/")).await, ["p/a p/b/* p/c", "p/d/*"]);
    assert_eq!(pages(scan().delimiter("/").reverse()).await, ["p/d/* p/c p/b/*", "p/a"]);
    assert_eq!(pages(keys.scan().prefix("none")).await, [""]);

    let token = scan().limit(1).page().await.unwrap().next.unwrap();
    assert_reason(&keys.scan().after(token).page().await.unwrap_err(), "PAGE_TOKEN_MISMATCH");
    assert!(matches!(scan().after("no token").page().await, Err(Error::Invalid { .. })));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_prints_common_prefixes_in_every_format() {
    let (cluster, _keys) = start().await;
    let scan = async |format: &str| {
        cluster.command("us", &format!("scan --delimiter / -o {format}")).await.succeeds()
    };
    assert_eq!(scan("raw").await, "p/\nq\n");
    assert_eq!(scan("table").await.lines().nth(1), Some("p/   (prefix)"));
    let document: Value = serde_json::from_str(&scan("json").await).unwrap();
    let prefix = json!({"key": "p/", "versions": [], "context": "", "isPrefix": true});
    assert_eq!(document["results"][0], prefix);
    assert_eq!(document["results"][1]["key"], "q");
    assert_eq!(document["results"][1].get("isPrefix"), None);
    cluster.stop().await;
}

//! The history of a key, and reviews of conflicts.

mod reviews;
mod withheld;

use prost::Message as _;
use tombolo_client::{
    ChannelSecurity, Client, ConflictFilter, Operations,
    proto::{self as pb, HistoryKind, HistoryState, Rule, Verb},
};
use tombolo_proto::v1::history_service_client::HistoryServiceClient;
use tombolo_testing::{
    Cluster, Invocation, TestNode, channel, connect_with, create_user, grant, random_bytes,
    tombolo, wait_for_namespace, wait_until, with_cluster_key, with_links_paused,
    world::{World, held_by, reason},
};

/// Prepares a command for a node, with these variables.
pub(crate) fn run(node: &TestNode, line: &str, variables: &[(&str, &str)]) -> Invocation {
    tombolo(line).arg("--timeout=30s").at(&node.config.listen.client).envs(variables)
}

/// Creates a user with grants for the keys of `default` with a prefix, and returns a token.
pub(crate) async fn token_with(client: &Client, name: &str, grants: &[(Verb, &str)]) -> String {
    let namespace = |verb| if matches!(verb, Verb::Read | Verb::Write) { "default" } else { "" };
    let grants = grants.iter().map(|&(verb, prefix)| grant(verb, namespace(verb), prefix));
    create_user(client, name, grants.collect()).await.1
}

pub(crate) async fn connect(
    node: &TestNode,
    security: &ChannelSecurity,
    token: &str,
) -> tombolo_client::Result<Client> {
    connect_with(vec![node.config.listen.client.clone()], security, Some(token)).await
}

/// The outcomes of a method's calls in the audit log of a node.
pub(crate) fn audited(node: &TestNode, method: &str) -> Vec<String> {
    let mut found = Vec::new();
    let note = |line: tombolo_audit::Line| {
        if line.event.method == method {
            found.push(format!("{} {}", line.event.caller, line.event.outcome));
        }
    };
    tombolo_audit::read(&node.config.data_dir.join("audit"), note).unwrap();
    found
}

/// Writes the keys in `us` and then in `eu`, while neither receives the writes of the other.
async fn write_conflicting(us: &Client, eu: &Client, namespace: &str, keys: &[&str]) {
    with_links_paused(us, eu, async || {
        for key in keys {
            let first = us.namespace(namespace).put(*key, "of us").await.unwrap().time;
            let later = async || now_ms() > first.physical_ms();
            wait_until("the clock has advanced", later).await;
            eu.namespace(namespace).put(*key, "of eu").await.unwrap();
        }
    })
    .await;
    for client in [us, eu] {
        let (conflicts, all) = (client.conflicts(namespace), ConflictFilter::default());
        wait_until("the conflicts have arrived", async || {
            let lost = conflicts.list(&all, 1000).await.unwrap().rows.len();
            lost + conflicts.list_open("", 1000).await.unwrap().rows.len() == keys.len()
        })
        .await;
    }
}

fn now_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap()
}

fn text(write: &pb::HistoryWrite) -> String {
    match write.value.as_ref().and_then(|value| value.kind.as_ref()) {
        Some(pb::value::Kind::Data(data)) => String::from_utf8_lossy(data).into_owned(),
        other => format!("{other:?}"),
    }
}

/// One line for each write.
fn summary(history: &pb::GetHistoryResponse) -> Vec<String> {
    let line = |it: &pb::HistoryWrite| {
        let what =
            if it.kind() == HistoryKind::Put { text(it) } else { format!("{:?}", it.kind()) };
        format!("{}: {what}, {:?}", it.origin_region, it.state())
    };
    history.writes.iter().map(line).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_history_names_winner_loser_and_reason() {
    let (cluster, us, eu) = Cluster::start_pair(2).await;
    let keys = us.namespace("default");
    keys.put("cart", "first").await.unwrap();
    keys.put("cart2", "other").await.unwrap();
    let has_arrived = async || eu.namespace("default").get("cart").await.unwrap().value().is_some();
    wait_until("eu has the key", has_arrived).await;
    write_conflicting(&us, &eu, "default", &["cart"]).await;

    let expected = ["eu: of eu, Current", "us: of us, Lost", "us: first, Overwritten"];
    for (name, client) in [("us", &us), ("eu", &eu)] {
        let history = client.namespace("default").history("cart").await.unwrap();
        assert_eq!(summary(&history), expected);
        assert_eq!((history.complete, history.complete_since), (true, None));
        assert_eq!((history.rule(), &*history.region), (Rule::Lww, name));
        let [won, lost, first] = &history.writes[..] else { unreachable!() };
        assert_eq!(lost.lost_to.as_ref().unwrap().dot, won.dot);
        assert_eq!(lost.cause(), pb::ConflictCause::Rule);
        assert_eq!(
            (won.supersedes.first(), lost.supersedes.first()),
            (first.dot.as_ref(), first.dot.as_ref())
        );
        let shown = client.conflicts("default").get(&lost.conflict_id).await.unwrap();
        assert_eq!(shown.conflict.unwrap().loser.unwrap().dot, lost.dot);
    }

    let node = &cluster.nodes[0];
    let table = run(node, "history cart -o table", &[]).await;
    assert!(
        table.out.contains("lost to 2.1:1 of eu (the latest concurrent write wins), conflict ")
    );
    assert_eq!((table.out.lines().count(), &*table.err), (4, ""), "{}", table.out);
    let limited = run(node, "history cart --limit 2 --max-value-size 2 -o json", &[]).await;
    let json = limited.json();
    assert!(json["complete"] == false && json["completeSince"].is_string(), "{json}");
    assert!(limited.err.contains("see --limit"), "{}", limited.err);
    let lost = &json["writes"][1];
    assert!(lost["state"] == "HISTORY_STATE_LOST" && lost["lostTo"]["originRegion"] == "eu");
    assert!(lost["value"]["data"] == "of" && lost["valueBytes"] == "5", "{lost}");

    // Deletions leave no sibling under this rule.
    us.admin().create_namespace("notes", Rule::Siblings).await.unwrap();
    wait_for_namespace(&eu, "notes").await;
    write_conflicting(&us, &eu, "notes", &["k"]).await;
    let notes = us.namespace("notes");
    let both = ["eu: of eu, Current", "us: of us, Current"];
    assert_eq!(summary(&notes.history("k").limit(1).await.unwrap()), both);
    notes.delete("k").await.unwrap();
    assert_eq!(summary(&notes.history("k").await.unwrap())[0], "us: Delete, Current");
    notes.put("k", "again").await.unwrap();
    let mut lines = summary(&notes.history("k").await.unwrap());
    lines.sort();
    let overwritten =
        ["eu: of eu", "us: Delete", "us: of us"].map(|it| format!("{it}, Overwritten"));
    assert_eq!(lines.remove(2), "us: again, Current");
    assert_eq!(lines, overwritten);

    us.admin().create_namespace("tags", Rule::Set).await.unwrap();
    let tags = us.namespace("tags");
    tags.mutate("k", Operations::new().insert_all(["a", "b"])).await.unwrap();
    tags.mutate("k\0", Operations::new().insert("other")).await.unwrap();
    tags.mutate("k", Operations::new().remove("a")).await.unwrap();
    let (mut found, mut token) = (Vec::new(), String::new());
    for _ in 0..3 {
        let page = tags.history("k").limit(1).after(token).await.unwrap();
        let write = &page.writes[0];
        found.push((write.element.clone().unwrap().member, write.kind(), write.state()));
        token = page.next_page_token;
    }
    let expected = [
        ("a".into(), HistoryKind::Delete, HistoryState::Current),
        ("b".into(), HistoryKind::Put, HistoryState::Current),
        ("a".into(), HistoryKind::Put, HistoryState::Overwritten),
    ];
    assert_eq!((found, token), (expected.to_vec(), String::new()));

    // The record of a field keeps the assignment that has lost.
    us.admin().create_namespace("users", Rule::Map).await.unwrap();
    wait_for_namespace(&eu, "users").await;
    with_links_paused(&us, &eu, async || {
        for client in [&us, &eu] {
            let assign = Operations::new().field(["city"]).assign("Oslo");
            client.namespace("users").mutate("ada", assign).await.unwrap();
        }
    })
    .await;
    let history = async || us.namespace("users").history("ada").await.unwrap().writes;
    wait_until("both assignments are there", async || history().await.len() == 2).await;
    let mut writes = history().await;
    writes.sort_by_key(|write| write.state);
    let [won, lost] = &writes[..] else { unreachable!() };
    assert_eq!((won.state(), lost.state()), (HistoryState::Current, HistoryState::Lost));
    assert_eq!(lost.lost_to.as_ref().unwrap().dot, won.dot);
    let reviewed = us.conflicts("users").review(&lost.conflict_id).await.unwrap();
    assert_eq!(reviewed.field_path, ["city"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replies_are_bounded_and_bad_requests_are_refused() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let keys = cluster.client("us").await.namespace("default");
    for seed in 0..5 {
        keys.put("large", random_bytes(seed, 1 << 20)).await.unwrap();
    }
    let first = keys.history("large").await.unwrap().writes.remove(0);
    assert_eq!((first.value_bytes, first.value_truncated), (1 << 20, true));
    assert!(first.encoded_len() < 5000);
    let whole = keys.history("large").value_bytes_max(u32::MAX).await.unwrap();
    assert!(whole.writes.len() == 5 && whole.writes.iter().all(|it| !it.value_truncated));
    let absent = keys.history("absent").await.unwrap();
    assert!(absent.writes.is_empty() && absent.complete);

    // This client accepts 4 MiB.
    let mut service = HistoryServiceClient::new(channel(&cluster.nodes[0]).await);
    let request = pb::GetHistoryRequest {
        namespace: "default".into(),
        key: "large".into(),
        value_bytes_max: 1 << 20,
        ..Default::default()
    };
    let page_token =
        service.get_history(request.clone()).await.unwrap().into_inner().next_page_token;
    let like = || request.clone();
    for (request, expected) in [
        (
            pb::GetHistoryRequest { key: "other".into(), page_token, ..like() },
            "PAGE_TOKEN_MISMATCH",
        ),
        (pb::GetHistoryRequest { page_token: "00".into(), ..like() }, "PAGE_TOKEN_INVALID"),
        (pb::GetHistoryRequest { page_size: -1, ..like() }, "REQUEST_INVALID"),
        (pb::GetHistoryRequest { key: "".into(), ..like() }, "KEY_EMPTY"),
        (pb::GetHistoryRequest { namespace: "none".into(), ..like() }, "NAMESPACE_NOT_FOUND"),
    ] {
        assert_eq!(reason(&service.get_history(request).await.unwrap_err()), expected);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_ledger_outlives_the_log_and_policies_grants_and_audit_apply() {
    let regions = [("us", 1), ("eu", 1)];
    let mut world = World::start_with(&regions, |config| {
        (config.watch.history_bytes, config.watch.history_time) = (0, std::time::Duration::ZERO);
        with_cluster_key(config);
    })
    .await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    let before = us.namespace("default").put("a", "first").ack_regions(1).await.unwrap().time;
    write_conflicting(&us, &eu, "default", &["a", "b"]).await;
    let keys = us.namespace("default");
    let is_trimmed = async || {
        let history = keys.history("a").await.unwrap();
        history.writes.len() == 2 && history.writes.iter().all(|it| it.supersedes.is_empty())
    };
    wait_until("the log is trimmed", is_trimmed).await;
    let history = keys.history("a").await.unwrap();
    assert_eq!(summary(&history), ["eu: of eu, Current", "us: of us, Lost"]);
    let since = history.complete_since.filter(|_| !history.complete).unwrap();
    let since_ms = since.seconds * 1000 + i64::from(since.nanos / 1_000_000);
    assert!(before.physical_ms() <= since_ms.try_into().unwrap());

    world.create("resident", Rule::Lww, held_by(&["eu"])).await;
    eu.namespace("resident").put("k", "v").await.unwrap();
    assert_eq!(eu.namespace("resident").history("k").await.unwrap().writes.len(), 1);
    let refused = us.namespace("resident").history("k").await.unwrap_err();
    assert_eq!(refused.reason(), Some("NOT_HOLDER"));
    let refused = us.conflicts("resident").review("0".repeat(32)).await.unwrap_err();
    assert_eq!(refused.reason(), Some("NOT_HOLDER"));

    let id_of = async |key| keys.history(key).await.unwrap().writes[1].conflict_id.clone();
    let (a, b) = (id_of("a").await, id_of("b").await);
    let reader = token_with(&us, "reader", &[(Verb::Read, "a"), (Verb::Write, "b")]).await;
    let editor = token_with(&us, "editor", &[(Verb::Read, "a"), (Verb::Write, "a")]).await;
    let node = world.cluster.node("us");
    node.stop().await;
    node.config.access.admins = vec!["admin".to_owned()];
    node.config.audit.data_namespaces = vec!["default".to_owned()];
    node.start().await;
    world.cluster.wait_ready().await;
    let node = world.cluster.node("us");
    let plain = ChannelSecurity::default();
    let reader = connect(node, &plain, &reader).await.unwrap();
    let editor = connect(node, &plain, &editor).await.unwrap();
    reader.namespace("default").history("a").await.unwrap();
    editor.namespace("default").put("a2", "old").await.unwrap();
    editor.namespace("default").delete("a2").await.unwrap();
    for (client, is_withheld) in [(&reader, true), (&editor, false)] {
        let deleted = client.namespace("default").history("a2").await.unwrap().writes.remove(1);
        assert_eq!((deleted.value.is_none(), deleted.value_withheld), (is_withheld, is_withheld));
    }
    let denied = reader.namespace("default").history("b").await.unwrap_err();
    assert_eq!(denied.reason(), Some("PERMISSION_DENIED"));
    let review = async |client: &Client, id| client.conflicts("default").review(id).await;
    assert_eq!(review(&reader, &a).await.unwrap_err().reason(), Some("PERMISSION_DENIED"));
    assert_eq!(review(&reader, &b).await.unwrap_err().reason(), Some("CONFLICT_NOT_FOUND"));
    review(&editor, &a).await.unwrap();
    node.stop().await;
    assert!(audited(node, "GetHistory").contains(&"user:reader OK".to_owned()));
    assert!(audited(node, "ReviewConflict").contains(&"user:editor OK".to_owned()));
    world.stop().await;
}

//! Access control: callers can do exactly what their grants allow, by every way to ask.
//!
//! Most tests create users and tokens while access control is off, and then restart the nodes with
//! it, as an operator would.

use std::time::Duration;

use futures::StreamExt;
use tombolo::config::Secret;
use tombolo_client::{
    Client, ClientConfig, ConflictFilter, Consistency, Error, Operations, Resolution,
    proto::{self, Grant, Verb},
};
use tombolo_core::token::{TokenKey, decode_page, encode_page};
use tombolo_net::Principal;
use tombolo_proto::v1::{
    access_service_client::AccessServiceClient, conflict_service_client::ConflictServiceClient,
    kv_service_client::KvServiceClient, region_service_client::RegionServiceClient,
    watch_service_client::WatchServiceClient,
};
use tombolo_service::reason::Reason;
use tombolo_testing::{
    Certificates, Cluster, TIMEOUT, TestNode, channel, connect_with, create_user, first_error,
    grant, http_get, put_all, put_request, wait_for_namespace, wait_until, with_links_paused,
    with_token,
};
use tonic::{Code, Request, Response};

const CLUSTER_KEY: &str = "a secret of the whole cluster";

/// Restarts all nodes with access control.
pub(crate) async fn protect(cluster: &mut Cluster) {
    for node in &mut cluster.nodes {
        node.stop().await;
        node.config.access.admins = vec!["admin".to_owned()];
        node.config.cluster_key = Some(Secret::from(CLUSTER_KEY));
    }
    for node in cluster.nodes.iter_mut().filter(|node| !node.starts_later) {
        node.start().await;
    }
    cluster.wait_ready().await;
}

pub(crate) async fn connect(cluster: &Cluster, region: &str, secret: &str) -> Client {
    try_connect(cluster, region, secret).await.expect("the token is valid")
}

async fn try_connect(cluster: &Cluster, region: &str, secret: &str) -> Result<Client, Error> {
    connect_with(cluster.addresses(region), &Default::default(), Some(secret)).await
}

/// The reason of an error; panics if the request succeeded.
pub(crate) fn refusal<T>(result: Result<T, Error>) -> String {
    let error = result.err().expect("the request is refused");
    error.reason().unwrap_or_else(|| panic!("no reason: {error}")).to_owned()
}

pub(crate) const DENIED: &str = "PERMISSION_DENIED";
const UNKNOWN: &str = "UNAUTHENTICATED";

fn code_of<T>(reply: Result<T, tonic::Status>) -> Code {
    reply.map_or_else(|status| status.code(), |_| Code::Ok)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_outside_of_the_grants_are_refused_and_not_filtered() {
    let mut cluster = Cluster::start(&[("us", 1)], 4).await;
    let client = cluster.client("us").await;
    client.admin().create_namespace("tags", proto::Rule::Set).await.unwrap();
    client.admin().create_namespace("other", proto::Rule::Lww).await.unwrap();
    for key in ["{t}a", "{t}b", "{t}z"] {
        client.namespace("default").put(key, "value").await.unwrap();
    }
    let grants = vec![
        grant(Verb::Read, "default", "{t}a"),
        grant(Verb::Read, "default", "{t}b"),
        grant(Verb::Write, "default", "{t}a"),
        grant(Verb::Write, "default", "{t}w"),
        grant(Verb::Write, "tags", "a"),
        Grant { key_prefix: (&b"\xff\xff"[..]).into(), ..grant(Verb::Read, "default", "") },
    ];
    let (_, secret) = create_user(&client, "app", grants).await;
    protect(&mut cluster).await;
    let app = connect(&cluster, "us", &secret).await;
    let keys = app.namespace("default");

    // What is allowed works, also across grants that are next to each other.
    assert_eq!(keys.get("{t}a").await.unwrap().versions.len(), 1);
    keys.put("{t}a", "new").await.unwrap();
    assert_eq!(keys.scan().range("{t}a".."{t}c").collect().await.unwrap().len(), 2);
    assert_eq!(keys.scan().prefix(&b"\xff\xff"[..]).collect().await.unwrap().len(), 0);
    assert!(keys.commit().check_present("{t}b").put("{t}w", "1").await.unwrap().committed);
    app.namespace("tags").mutate("ab", Operations::new().insert("x")).await.unwrap();

    assert_eq!(refusal(keys.get("{t}z").await), DENIED);
    assert_eq!(refusal(keys.get("{t}w").await), DENIED, "write does not include read");
    assert_eq!(refusal(keys.put("{t}b", "x").await), DENIED, "read does not include write");
    assert_eq!(refusal(keys.put("{t}z", vec![0; 20_000]).await), DENIED, "not multiplexed");
    assert_eq!(refusal(keys.delete("{t}b").await), DENIED);
    assert_eq!(refusal(keys.batch_get(["{t}a", "{t}z"]).await), DENIED);
    let both = keys.commit().put("{t}a", "1").put("{t}z", "1");
    assert_eq!(refusal(both.await), DENIED);
    let check = keys.commit().check_value("{t}w", "guess").put("{t}w", "1");
    assert_eq!(refusal(check.await), DENIED, "a failed check would return the value");
    let scans = [
        keys.scan(),
        keys.scan().range("{t}a"..),
        keys.scan().range("{t}a".."{t}ca"),
        keys.scan().range(.."{t}b"),
        keys.scan().prefix("{t}"),
        keys.scan().prefix(&b"\xff"[..]),
    ];
    for scan in scans {
        assert_eq!(refusal(scan.collect().await), DENIED);
    }
    for watch in [keys.watch(), keys.watch().range("{t}a"..), keys.watch().prefix("{t}")] {
        let mut stream = watch.stream();
        let first = stream.next().await.expect("an item");
        assert_eq!(refusal(first), DENIED);
    }
    let tags = app.namespace("tags");
    assert_eq!(refusal(tags.mutate("b", Operations::new().insert("x")).await), DENIED);
    assert_eq!(refusal(tags.get("ab").await), DENIED);

    // Missing, forbidden and reserved namespaces are answered alike.
    let messages = ["other", "missing", "catalog", "access"].map(async |name| {
        let error = app.namespace(name).get("k").await.unwrap_err();
        error.to_string().replace(&format!("`{name}`"), "NAME")
    });
    let messages = futures::future::join_all(messages).await;
    assert!(messages.iter().all(|it| *it == messages[0] && it.contains(DENIED)), "{messages:?}");
    let names: Vec<String> =
        app.admin().list_namespaces().await.unwrap().into_iter().map(|it| it.name).collect();
    assert_eq!(names, ["default", "tags"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administration_needs_the_grant_of_each_request() {
    let mut cluster = Cluster::start(&[("us", 1)], 2).await;
    let client = cluster.client("us").await;
    let everything = vec![grant(Verb::Read, "*", ""), grant(Verb::Write, "*", "")];
    let (_, app) = create_user(&client, "app", everything).await;
    let (_, observer) = create_user(&client, "observer", vec![grant(Verb::Observe, "", "")]).await;
    let (_, boss) = create_user(&client, "boss", vec![grant(Verb::Admin, "", "")]).await;
    protect(&mut cluster).await;
    let reader = connect(&cluster, "us", &app).await;
    let (app, observer) = (reader.admin(), connect(&cluster, "us", &observer).await);
    assert_eq!(refusal(app.list_nodes().await), DENIED);
    assert_eq!(refusal(app.pause_link("eu").await), DENIED);
    assert_eq!(refusal(app.create_namespace("carts", proto::Rule::Lww).await), DENIED);
    assert_eq!(refusal(app.create_user("mallory", vec!["boss".to_owned()]).await), DENIED);
    assert_eq!(refusal(app.fence_region("us").await), DENIED);
    // An empty name stands for all namespaces, those of the system included.
    assert_eq!(refusal(app.list_at_risk(None, 1).await), DENIED);
    assert_eq!(refusal(app.list_reviews(Some("access"), 1).await), DENIED);
    assert_eq!(refusal(app.list_reviews(Some("catalog"), 1).await), DENIED);
    assert_eq!(
        refusal(reader.conflicts("catalog").list(&ConflictFilter::default(), 1).await),
        DENIED
    );
    assert_eq!(refusal(reader.conflicts("default").stats_of_all().await), DENIED);
    app.list_at_risk(Some("default"), 1).await.unwrap();

    observer.admin().list_nodes().await.unwrap();
    assert_eq!(refusal(observer.admin().start_repair("eu", None).await), DENIED);
    assert_eq!(refusal(observer.namespace("default").get("k").await), DENIED);

    let boss = connect(&cluster, "us", &boss).await;
    boss.admin().create_namespace("carts", proto::Rule::Lww).await.unwrap();
    boss.namespace("carts").put("k", "v").await.unwrap();
    let question = proto::CheckAccessRequest {
        subject: Some(proto::check_access_request::Subject::User("app".to_owned())),
        verb: Verb::Write.into(),
        namespace: "carts".to_owned(),
        key: "k".into(),
    };
    let answer = boss.admin().check_access(question.clone()).await.unwrap();
    assert_eq!((answer.allowed, answer.roles), (true, vec!["app".to_owned()]));
    assert_eq!(refusal(observer.admin().check_access(question).await), DENIED);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_end_when_they_expire_or_are_revoked_or_their_owner_is_disabled() {
    let mut cluster = Cluster::start(&[("us", 1)], 2).await;
    let client = cluster.client("us").await;
    let (id, secret) = create_user(&client, "app", vec![grant(Verb::Read, "default", "")]).await;
    let (_, boss) = create_user(&client, "boss", vec![grant(Verb::Admin, "", "")]).await;
    let (admin, short) = (client.admin(), Some(Duration::from_millis(1)));
    let (_, expired) = admin.create_token("app", short, vec![]).await.unwrap();
    protect(&mut cluster).await;
    let ctl = |line: &str| cluster.command("us", line).env("TOMBOLO_TOKEN", &boss);
    ctl("ctl access user create admin").await.succeeds();
    ctl("ctl access user disable admin").await.fails(4, "--accept exposure");
    let boss = connect(&cluster, "us", &boss).await;
    assert!(boss.admin().list_users().await.unwrap().iter().all(|user| !user.disabled));

    let wrong = secret.replace(&secret[secret.len() - 4..], "0000");
    for token in [&wrong, &expired, "tbl1_"] {
        let error = try_connect(&cluster, "us", token).await.unwrap_err();
        assert_eq!(error.reason(), Some(UNKNOWN), "{error}");
        assert!(token.len() < 20 || !error.to_string().contains(token), "{error}");
    }
    let mut kv = KvServiceClient::new(channel(&cluster.nodes[0]).await);
    for authorization in ["", "basic", "Bearer", "Bearer basic"] {
        let mut request = Request::new(proto::GetRequest::default());
        request.metadata_mut().insert("authorization", authorization.parse().expect("ASCII"));
        let status = kv.get(request).await.unwrap_err();
        assert_eq!(status.code(), Code::Unauthenticated, "{authorization}: {status}");
    }
    let app = connect(&cluster, "us", &secret).await;
    let keys = app.namespace("default");
    let mut watch = keys.watch().stream();
    assert!(watch.next().await.unwrap().is_ok());

    // A rotated token stays valid, and the new one is as powerful as the old one.
    let (_, rotated) = boss.admin().rotate_token(&id, None).await.unwrap();
    keys.get("k").await.unwrap();
    let app = connect(&cluster, "us", &rotated).await;
    boss.admin().revoke_token(&id).await.unwrap();
    assert_eq!(refusal(keys.get("k").await), UNKNOWN);
    assert_eq!(first_error(&mut watch).await.reason(), Some(UNKNOWN));

    app.namespace("default").get("k").await.unwrap();
    let disable = |name: &str| proto::UpdateUserRequest {
        name: name.to_owned(),
        disabled: Some(true),
        ..Default::default()
    };
    boss.admin().update_user(disable("app")).await.unwrap();
    assert_eq!(refusal(app.namespace("default").get("k").await), UNKNOWN);

    // This ends its tokens only.
    assert_eq!(refusal(boss.admin().update_user(disable("admin")).await), "HARM_NOT_ACCEPTED");
    let accepted = proto::UpdateUserRequest { accept_exposure: true, ..disable("admin") };
    let admin = boss.admin().update_user(accepted).await.unwrap();
    assert!(admin.disabled && admin.configured_admin);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metadata_and_tokens_of_others_widen_nothing() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    let keys = client.namespace("default");
    put_all(&keys, (0..600).map(|number| (format!("k{number:04}"), "v"))).await;
    let (_, all) = create_user(&client, "all", vec![grant(Verb::Read, "*", "")]).await;
    let (_, app) = create_user(&client, "app", vec![grant(Verb::Read, "default", "k00")]).await;
    let (_, middle) =
        create_user(&client, "middle", vec![grant(Verb::Read, "default", "k02")]).await;
    protect(&mut cluster).await;
    let channel = channel(&cluster.nodes[0]).await;
    let mut kv = KvServiceClient::new(channel.clone());
    let with = |metadata: &[(&'static str, &str)]| {
        let get = proto::GetRequest {
            namespace: "default".to_owned(),
            key: "k0500".into(),
            ..Default::default()
        };
        let mut request = Request::new(get);
        for (name, value) in metadata {
            request.metadata_mut().insert(*name, value.parse().expect("ASCII"));
        }
        request
    };
    let bearer = format!("Bearer {app}");
    for metadata in [
        vec![("x-tombolo-caller", "user admin")],
        vec![("x-tombolo-no-forward", "1")],
        vec![("authorization", bearer.as_str()), ("x-tombolo-caller", "user admin")],
        vec![("authorization", bearer.as_str()), ("x-tombolo-no-forward", "1")],
    ] {
        let status = kv.get(with(&metadata)).await.unwrap_err();
        let code = if metadata[0].0 == "authorization" {
            Code::PermissionDenied
        } else {
            Code::Unauthenticated
        };
        assert_eq!(status.code(), code, "{metadata:?}");
    }

    // A page token of a larger scan belongs to its range.
    let scan = |secret: &str, prefix: &'static str, page_token| {
        let (namespace, prefix) = ("default".to_owned(), prefix.into());
        with_token(
            proto::ScanRequest { namespace, prefix, page_token, ..Default::default() },
            secret,
        )
    };
    let mut pages = kv.scan(scan(&all, "k", Default::default())).await.unwrap().into_inner();
    let page_token = pages.message().await.unwrap().unwrap().page_token;
    assert!(!page_token.is_empty());
    let status = kv.scan(scan(&app, "k", page_token.clone())).await.unwrap_err();
    assert_eq!(Reason::of(&status), Some(Reason::PermissionDenied));
    let status = kv.scan(scan(&app, "k00", page_token)).await.unwrap_err();
    assert_eq!(Reason::of(&status), Some(Reason::PageTokenMismatch));

    // The hash of a request is short, so a client can find two ranges that accept the same token.
    let key = TokenKey::new("test", CLUSTER_KEY.as_bytes());
    for (reverse, outside) in [(false, "k"), (true, "k9")] {
        let mut scan = async |limit, page_token| {
            let (namespace, prefix) = ("default".to_owned(), "k02".into());
            let request = proto::ScanRequest {
                namespace,
                prefix,
                limit,
                page_token,
                reverse,
                ..Default::default()
            };
            let mut pages = kv.scan(with_token(request, &middle)).await.unwrap().into_inner();
            pages.message().await.unwrap().unwrap()
        };
        let (hash, _) = decode_page(&key, &scan(1, Default::default()).await.page_token).unwrap();
        let found = scan(1, encode_page(&key, hash, outside.as_bytes())).await.results;
        assert_eq!(found[0].key, if reverse { "k0299" } else { "k0200" });
    }

    // The resume token of a watch belongs to its range, too.
    let (all, app) = (connect(&cluster, "us", &all).await, connect(&cluster, "us", &app).await);
    let mut watch = all.namespace("default").watch().stream();
    watch.next().await.unwrap().unwrap();
    let token = watch.token().clone();
    let mut widened = app.namespace("default").watch().resume(token.clone()).stream();
    assert_eq!(refusal(widened.next().await.unwrap()), DENIED);
    let mut narrow = app.namespace("default").watch().prefix("k00").resume(token).stream();
    assert_eq!(refusal(narrow.next().await.unwrap()), "RESUME_TOKEN_MISMATCH");
    let mut anonymous = WatchServiceClient::new(channel);
    let status = anonymous.watch(proto::WatchRequest::default()).await.unwrap_err();
    assert_eq!(status.code(), Code::Unauthenticated);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn anonymous_callers_see_only_whether_a_node_is_ready() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    protect(&mut cluster).await;
    let address = &cluster.nodes[0].config.listen.http;
    for path in ["/livez", "/readyz?verbose"] {
        let (status, response) = http_get(address, path).await;
        assert_eq!(status, 200, "{response}");
        assert!(!response.contains("[+]"), "{response}");
    }
    for path in ["/metrics", "/admin/log-filter", "/admin/other"] {
        let (status, response) = http_get(address, path).await;
        assert_eq!(status, 401, "{response}");
    }
    let error =
        Client::connect(ClientConfig { endpoints: cluster.addresses("us"), ..Default::default() });
    assert_eq!(refusal(error.await), UNKNOWN);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forbidden_conflict_is_answered_like_an_unknown_one() {
    let mut cluster = Cluster::start(&[("us", 1)], 2).await;
    let client = cluster.client("us").await;
    let keys = client.namespace("default");
    for key in ["a", "z"] {
        let context = keys.get(key).await.unwrap().context;
        keys.put(key, "1").context(&context).await.unwrap();
        keys.put(key, "2").context(&context).await.unwrap();
    }
    let filter = ConflictFilter::default();
    let listed = client.conflicts("default").list(&filter, 9).await.unwrap().rows;
    let id = |key: &str| listed.iter().find(|it| it.key == key).expect("a conflict").id.clone();
    let (_, secret) = create_user(&client, "app", vec![grant(Verb::Read, "default", "a")]).await;
    protect(&mut cluster).await;
    let conflicts = connect(&cluster, "us", &secret).await.conflicts("default");
    conflicts.get(id("a")).await.unwrap();
    let forbidden = conflicts.get(id("z")).await.unwrap_err().to_string();
    let missing = "0".repeat(id("z").len());
    let unknown = conflicts.get(&missing).await.unwrap_err().to_string();
    assert_eq!(forbidden.replace(&id("z"), &missing), unknown);
    assert_eq!(refusal(conflicts.list(&filter, 9).await), DENIED);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conflicts_and_reviews_need_a_grant_for_their_keys() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    client.admin().create_namespace("notes", proto::Rule::Siblings).await.unwrap();
    for keys in ["default", "notes"].map(|name| client.namespace(name)) {
        let context = keys.get("z").await.unwrap().context;
        for value in ["1", "2"] {
            keys.put("z", value).context(&context).await.unwrap();
        }
    }
    let grants = vec![
        grant(Verb::Read, "default", ""),
        grant(Verb::Write, "default", "a"),
        grant(Verb::Read, "notes", "z"),
        grant(Verb::Write, "notes", "a"),
    ];
    let (_, secret) = create_user(&client, "app", grants).await;
    protect(&mut cluster).await;
    let app = connect(&cluster, "us", &secret).await;
    let context = async |name| app.namespace(name).get("z").await.unwrap().context;

    let conflicts = app.conflicts("default");
    let listed = conflicts.list(&ConflictFilter::default(), 1).await.unwrap().rows;
    assert_eq!(refusal(conflicts.restore(&listed[0].id, context("default").await).await), DENIED);
    let notes = app.conflicts("notes");
    assert_eq!(
        refusal(notes.resolve("z", context("notes").await, Resolution::Delete).await),
        DENIED
    );
    let review = proto::Review { key: "z".into(), ..Default::default() };
    assert_eq!(refusal(app.admin().dismiss_reviews("default", vec![review]).await), DENIED);

    // These concern all keys of a namespace.
    assert_eq!(refusal(notes.stats().await), DENIED);
    assert_eq!(refusal(app.admin().list_reviews(Some("notes"), 1).await), DENIED);
    assert_eq!(refusal(app.admin().list_at_risk(Some("notes"), 1).await), DENIED);
    assert_eq!(refusal(app.admin().summarize_namespace("notes").await), DENIED);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recreated_namespace_inherits_no_grants() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    client.admin().create_namespace("carts", proto::Rule::Lww).await.unwrap();
    let (_, app) = create_user(&client, "app", vec![grant(Verb::Read, "carts", "")]).await;
    let (_, boss) = create_user(&client, "boss", vec![grant(Verb::Admin, "", "")]).await;
    protect(&mut cluster).await;
    let (app, boss) = (connect(&cluster, "us", &app).await, connect(&cluster, "us", &boss).await);
    app.namespace("carts").get("k").await.unwrap();
    boss.admin().delete_namespace("carts", None).await.unwrap();
    boss.admin().create_namespace("carts", proto::Rule::Lww).await.unwrap();
    assert_eq!(refusal(app.namespace("carts").get("k").await), DENIED);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forbidden_writes_are_refused_as_such_while_the_disk_is_full() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    let (_, secret) = create_user(&client, "app", vec![grant(Verb::Write, "default", "a")]).await;
    cluster.nodes[0].config.storage.reserve_bytes = u64::MAX;
    protect(&mut cluster).await;
    let keys = connect(&cluster, "us", &secret).await.namespace("default");
    assert_eq!(refusal(keys.put("a", "v").await), "DISK_FULL");
    assert_eq!(refusal(keys.put("z", "v").await), DENIED);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_changes_in_two_regions_leave_what_both_allow() {
    let (mut cluster, us, eu) = Cluster::start_pair(2).await;
    us.admin().create_namespace("carts", proto::Rule::Lww).await.unwrap();
    wait_for_namespace(&eu, "carts").await;
    let read = |prefix| grant(Verb::Read, "carts", prefix);
    let (_, app) = create_user(&us, "app", vec![read("a"), read("b"), read("c")]).await;
    let (_, other) = create_user(&us, "other", vec![read("")]).await;
    wait_until("eu has the users", async || eu.admin().list_users().await.unwrap().len() == 2)
        .await;
    with_links_paused(&us, &eu, async || {
        let remove = |prefix| proto::UpdateRoleRequest {
            name: "app".to_owned(),
            remove_grants: vec![read(prefix)],
            ..Default::default()
        };
        us.admin().update_role(remove("a")).await.unwrap();
        eu.admin().update_role(remove("b")).await.unwrap();
        let update = |disabled, add: &[&str]| proto::UpdateUserRequest {
            name: "other".to_owned(),
            add_roles: add.iter().map(|&role| role.to_owned()).collect(),
            disabled,
            ..Default::default()
        };
        us.admin().update_user(update(Some(true), &[])).await.unwrap();
        eu.admin().update_user(update(None, &["app"])).await.unwrap();
    })
    .await;
    for client in [&us, &eu] {
        wait_until("the changes are merged", async || {
            let roles = client.admin().list_roles().await.unwrap();
            let users = client.admin().list_users().await.unwrap();
            roles[0].grants == [read("c")] && users[1].disabled
        })
        .await;
    }
    protect(&mut cluster).await;
    for region in ["us", "eu"] {
        let keys = connect(&cluster, region, &app).await.namespace("carts");
        keys.get("c").await.unwrap();
        assert_eq!(refusal(keys.get("a").await), DENIED);
        assert_eq!(refusal(keys.get("b").await), DENIED);
        assert_eq!(refusal(try_connect(&cluster, region, &other).await), UNKNOWN);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_quorum_decides_as_before() {
    let mut cluster = Cluster::start(&[("us", 3)], 1).await;
    let client = cluster.client("us").await;
    client.namespace("default").put("a", "v").await.unwrap();
    let (_, secret) = create_user(&client, "app", vec![grant(Verb::Read, "default", "a")]).await;
    // After a linearizable read, the node has applied all earlier changes of the only shard.
    let mut kv = KvServiceClient::new(channel(&cluster.nodes[0]).await);
    let read = proto::GetRequest {
        namespace: "default".to_owned(),
        key: "a".into(),
        consistency: Some(Consistency::Linearizable.into()),
        ..Default::default()
    };
    wait_until("the first node has the token", async || kv.get(read.clone()).await.is_ok()).await;
    drop(kv);
    for node in &mut cluster.nodes {
        node.stop().await;
        node.config.access.admins = vec!["admin".to_owned()];
    }
    cluster.nodes[0].start().await;
    let keys = connect(&cluster, "us", &secret).await.namespace("default");
    let get = |key: &'static str| keys.get(key).consistency(Consistency::Local);
    assert_eq!(get("a").await.unwrap().versions.len(), 1);
    assert_eq!(refusal(get("b").await), DENIED);
    let wrong = secret.replace(&secret[secret.len() - 4..], "0000");
    assert_eq!(refusal(try_connect(&cluster, "us", &wrong).await), UNKNOWN);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_only_user_learns_no_sum() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    client.admin().create_namespace("likes", proto::Rule::Counter).await.unwrap();
    client.namespace("likes").add("k", 41).await.unwrap();
    let (_, app) = create_user(&client, "app", vec![grant(Verb::Write, "likes", "")]).await;
    protect(&mut cluster).await;
    let app = connect(&cluster, "us", &app).await;
    let outcome = app.namespace("likes").add("k", 1).await.unwrap();
    let sums = outcome.results.iter().map(|result| result.sum).chain([outcome.sum]);
    assert!(sums.eq([None, None]), "{outcome:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_forward_requests_for_the_users_that_certificates_identify() {
    let certificates = Certificates::new();
    let cluster =
        Cluster::start_configured(&[("us", 3), ("eu", 1)], 4, |it| certificates.protect(it)).await;
    let admin = certificates.client_of(&cluster, "eu", "admin").await;
    // The home region is us.
    admin.admin().create_namespace("carts", proto::Rule::Lww).await.unwrap();
    let us = certificates.client_of(&cluster, "us", "admin").await;
    create_user(&us, "app", vec![grant(Verb::Write, "carts", "a")]).await;
    let knows_app = async |node: &TestNode| {
        let app = Principal::User("app".to_owned());
        let mut kv =
            KvServiceClient::new(certificates.channel_of(&app, &node.config.listen.client));
        let request = proto::PutRequest { namespace: "carts".to_owned(), ..put_request("a", "v") };
        kv.put(request).await.is_ok()
    };
    for node in &cluster.nodes[..3] {
        // Two of the nodes forward the request.
        wait_until("the node has the new user", async || knows_app(node).await).await;
    }

    // A node speaks for others only in its own region, and never for itself.
    let address = &cluster.nodes[0].config.listen.client;
    let put = async |region: &str, caller: Option<&str>, key: &'static str| {
        let node = Principal::Node { region: region.to_owned(), id: 1 };
        let mut kv = KvServiceClient::new(certificates.channel_of(&node, address));
        let message = proto::PutRequest { namespace: "carts".to_owned(), ..put_request(key, "v") };
        let mut request = Request::new(message);
        if let Some(caller) = caller {
            request.metadata_mut().insert("x-tombolo-caller", caller.parse().expect("ASCII"));
        }
        code_of(kv.put(request).await)
    };
    assert_eq!(put("us", None, "a").await, Code::Unauthenticated);
    assert_eq!(put("eu", Some("user app"), "a").await, Code::Unauthenticated);
    assert_eq!(put("us", Some("user app"), "a").await, Code::Ok);
    assert_eq!(put("us", Some("user app"), "b").await, Code::PermissionDenied);
    assert_eq!(put("us", Some("user nobody"), "a").await, Code::Unauthenticated);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_elements_of_a_value_need_a_grant_for_its_key() {
    let mut cluster = Cluster::start(&[("us", 1)], 2).await;
    let client = cluster.client("us").await;
    for (name, rule) in [("tags", proto::Rule::Set), ("profiles", proto::Rule::Map)] {
        client.admin().create_namespace(name, rule).await.unwrap();
    }
    let (tags, profiles) = (client.namespace("tags"), client.namespace("profiles"));
    // Stored keys contain the elements. These begin like the granted keys.
    for key in ["a", "a\0", "a\0b", "b"] {
        tags.mutate(key, Operations::new().insert_all(["\0b", "b", "x"])).await.unwrap();
        let field = Operations::new().field(["\0b"]).assign("secret");
        profiles.mutate(key, field).await.unwrap();
    }
    let grants = ["tags", "profiles"]
        .map(|namespace| [Verb::Read, Verb::Write].map(|verb| grant(verb, namespace, "a\0b")));
    let (_, secret) = create_user(&client, "app", grants.concat()).await;
    protect(&mut cluster).await;
    let app = connect(&cluster, "us", &secret).await;
    for keys in [app.namespace("tags"), app.namespace("profiles")] {
        assert_eq!(keys.get("a\0b").await.unwrap().versions.len(), 1);
        let found = keys.scan().prefix("a\0b").collect().await.unwrap();
        assert!(found.iter().map(|entry| &entry.key[..]).eq([b"a\0b"]));
        for key in ["a", "a\0", "b"] {
            assert_eq!(refusal(keys.get(key).await), DENIED);
            assert_eq!(refusal(keys.get(key).field(["\0b"]).await), DENIED);
            assert_eq!(refusal(keys.get(key).only_elements(["\0b"]).await), DENIED);
            assert_eq!(refusal(keys.batch_get(["a\0b", key]).await), DENIED);
            assert_eq!(refusal(keys.scan().prefix(key).collect().await), DENIED);
            assert_eq!(refusal(keys.watch().prefix(key).stream().next().await.unwrap()), DENIED);
            assert_eq!(refusal(keys.delete(key).await), DENIED);
            assert_eq!(refusal(keys.commit().delete(key).await), DENIED);
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_token_of_open_conflicts_widens_nothing() {
    let mut cluster = Cluster::start(&[("us", 1)], 2).await;
    let client = cluster.client("us").await;
    client.admin().create_namespace("notes", proto::Rule::Siblings).await.unwrap();
    let notes = client.namespace("notes");
    for key in ["a1", "m1", "m2", "z1"] {
        let context = notes.get(key).await.unwrap().context;
        for value in ["1", "2"] {
            notes.put(key, value).context(&context).await.unwrap();
        }
    }
    let (_, all) = create_user(&client, "all", vec![grant(Verb::Read, "notes", "")]).await;
    let (_, app) = create_user(&client, "app", vec![grant(Verb::Read, "notes", "m")]).await;
    protect(&mut cluster).await;
    let conflicts = ConflictServiceClient::new(channel(&cluster.nodes[0]).await);
    let list = async |secret: &str, key_prefix: &'static str, page_token: String| {
        let namespace = "notes".to_owned();
        let (key_prefix, page_size) = (key_prefix.into(), 1);
        let request =
            proto::ListOpenConflictsRequest { namespace, key_prefix, page_size, page_token };
        let page = conflicts.clone().list_open_conflicts(with_token(request, secret)).await;
        let page = page.map(Response::into_inner).map(|page| {
            let keys: Vec<_> = page.conflicts.into_iter().map(|conflict| conflict.key).collect();
            (keys, page.next_page_token)
        });
        page.map_err(|status| Reason::of(&status).expect("a reason"))
    };
    let (_, token_of_all) = list(&all, "", String::new()).await.unwrap();
    assert!(!token_of_all.is_empty());
    assert_eq!(list(&app, "", token_of_all.clone()).await, Err(Reason::PermissionDenied));
    assert_eq!(list(&app, "m", token_of_all).await, Err(Reason::PageTokenMismatch));

    let (mut listed, mut page_token) = (Vec::new(), String::new());
    loop {
        let (keys, next) = list(&app, "m", page_token).await.unwrap();
        listed.extend(keys);
        assert!(listed.len() <= 2, "{listed:?}");
        if next.is_empty() {
            break;
        }
        assert_eq!(list(&app, "", next.clone()).await, Err(Reason::PageTokenMismatch));
        page_token = next;
    }
    assert_eq!(listed, ["m1", "m2"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_narrowed_token_learns_what_it_may_do_and_not_what_its_owner_may() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    create_user(&client, "app", vec![grant(Verb::Read, "default", "")]).await;
    let narrowed = vec![grant(Verb::Read, "default", "a")];
    let (_, secret) = client.admin().create_token("app", None, narrowed).await.unwrap();
    protect(&mut cluster).await;
    let admin = connect(&cluster, "us", &secret).await.admin();
    let check = async |subject, key: &'static str| {
        let (verb, namespace) = (Verb::Read.into(), "default".to_owned());
        let question = proto::CheckAccessRequest { subject, verb, namespace, key: key.into() };
        admin.check_access(question).await.map(|answer| answer.allowed)
    };
    assert!(check(None, "a").await.unwrap());
    assert!(!check(None, "b").await.unwrap());
    let owner = proto::check_access_request::Subject::User("app".to_owned());
    assert_eq!(refusal(check(Some(owner), "b").await), DENIED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_not_caught_up_does_not_call_a_token_invalid() {
    let mut cluster = Cluster::start(&[("us", 3)], 1).await;
    cluster.nodes[2].stop().await;
    let client = cluster.client("us").await;
    client.namespace("default").put("there is", "a leader").await.unwrap();
    let (_, secret) = create_user(&client, "app", vec![grant(Verb::Write, "default", "")]).await;
    for node in &mut cluster.nodes {
        node.stop().await;
        node.config.access.admins = vec!["admin".to_owned()];
    }

    cluster.nodes[2].start().await;
    let mut kv = KvServiceClient::new(channel(&cluster.nodes[2]).await);
    let status = kv.put(with_token(put_request("k", "v"), &secret)).await.unwrap_err();
    assert_eq!(Reason::of(&status), Some(Reason::NoLeader), "{status}");

    cluster.nodes[0].start().await;
    connect(&cluster, "us", &secret).await.namespace("default").put("k", "v").await.unwrap();
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn access_control_is_turned_on_node_by_node() {
        let certificates = Certificates::new();
        let secure = async |nodes: &mut [TestNode]| {
            for node in nodes {
                certificates.secure(&mut node.config);
                node.config.raft.balance = false;
            }
        };
        let mut cluster = Cluster::start_prepared(&[("us", 2), ("eu", 1)], 2, secure).await;
        let us = certificates.client_of(&cluster, "us", "stranger").await;
        let (_, token) = create_user(&us, "app", vec![grant(Verb::Write, "default", "")]).await;
        let [first, second, _] = &mut cluster.nodes[..] else { panic!("three nodes") };
        first.stop().await;
        first.config.access.admins = vec!["admin".to_owned()];
        first.start().await;
        let lead = async |node: &TestNode, other: &TestNode| {
            wait_until("both nodes are ready", async || {
                [node, other].iter().all(|node| node.running().is_ready())
            })
            .await;
            assert_eq!(other.running().transfer_leadership(TIMEOUT).await, 0);
        };

        // The second node lets everyone in, and forwards requests to the first one with their callers.
        lead(first, second).await;
        let channel = |user: &str, node: &TestNode| {
            certificates.channel_of(&Principal::User(user.to_owned()), &node.config.listen.client)
        };
        let put = async |user: &str, token: Option<&str>| {
            let mut request = Request::new(put_request("key", "value"));
            if let Some(token) = token {
                let token = format!("Bearer {token}").parse().expect("ASCII");
                request.metadata_mut().insert("authorization", token);
            }
            code_of(KvServiceClient::new(channel(user, second)).put(request).await)
        };
        assert_eq!(put("app", None).await, Code::Ok);
        assert_eq!(put("stranger", Some(&token)).await, Code::Ok);
        // After an election, the second node may lead again, and then decides by itself.
        wait_until("the first node refuses a stranger", async || {
            let code = Box::pin(put("stranger", None)).await;
            if code != Code::Unauthenticated {
                let groups = second.running().consensus().groups();
                assert!(groups.iter().any(|it| it.metrics().is_leader), "{code:?}");
                Box::pin(lead(first, second)).await;
            }
            code == Code::Unauthenticated
        })
        .await;

        let admin = certificates.client_of(&cluster, "us", "admin").await.admin();
        wait_until("the status shows who has no access control", async || {
            let nodes = admin.list_nodes().await.unwrap_or_default();
            nodes.iter().map(|node| node.access_control).eq([true, false].map(Some))
        })
        .await;

        // Without access control, leaders now let only administrators change users, in all regions.
        let eu = certificates.client_of(&cluster, "eu", "stranger").await.admin();
        let eu_knows = async || !eu.list_audit_heads("us-1").await.unwrap().is_empty();
        wait_until("eu knows that us has access control", eu_knows).await;
        assert_eq!(refusal(eu.create_user("mallory", vec![]).await), DENIED);
        let [first, second, _] = &cluster.nodes[..] else { panic!("three nodes") };
        lead(second, first).await;
        let create = async |user: &str, node: &TestNode| {
            let request = proto::CreateUserRequest { name: format!("by-{user}"), roles: vec![] };
            let result = AccessServiceClient::new(channel(user, node)).create_user(request).await;
            result.map_or_else(|status| status.code(), |_| Code::Ok)
        };
        assert_eq!(create("stranger", second).await, Code::PermissionDenied);
        assert_eq!(create("app", second).await, Code::PermissionDenied);
        assert_eq!(create("admin", first).await, Code::Ok);

        // A node with access control reports the region that has none, until it has.
        let first = RegionServiceClient::new(channel("admin", first));
        let eu_is_open = async || {
            let request = proto::GetRegionRequest { name: "eu".to_owned() };
            let response = first.clone().get_region(request).await.unwrap().into_inner();
            response.region.expect("a region").lacks_access_control
        };
        assert!(eu_is_open().await);
        let eu = cluster.node("eu");
        eu.stop().await;
        eu.config.access.admins = vec!["admin".to_owned()];
        eu.start().await;
        wait_until("us knows that eu has access control", async || !eu_is_open().await).await;
        cluster.stop().await;
    }
}

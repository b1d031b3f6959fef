//! Versions of a policy, and the commands that write and show them.

mod access;

use serde_json::{Value, json};
use tombolo_client::Client;
use tombolo_proto::v1::{self as pb, namespace_service_client::NamespaceServiceClient};
use tombolo_testing::{
    Cluster, Outcome, TestNode, channel, wait_for_membership, wait_until,
    world::{World, held_by, held_by_all, reason, with_home},
};

/// Runs `tombolo ctl` in a region, with text on its standard input.
async fn ctl(cluster: &Cluster, region: &str, line: &str, input: &str) -> Outcome {
    cluster.command(region, &format!("ctl {line}")).input(input).await
}

/// Runs `tombolo ctl namespace` in us.
async fn namespace(world: &World, line: &str) -> Outcome {
    ctl(&world.cluster, "us", &format!("namespace {line}"), "").await
}

async fn apply(world: &World, flags: &str, file: &str) -> Outcome {
    ctl(&world.cluster, "us", format!("namespace apply -f - {flags}").trim_end(), file).await
}

async fn wait_for_levels(client: &Client, expected: &[u32]) {
    wait_until("the levels are known", async || {
        let regions = client.admin().list_regions().await.unwrap().regions;
        regions.iter().map(|it| it.level).eq(expected.iter().copied())
    })
    .await;
}

async fn start() -> World {
    let world = World::start().await;
    wait_for_levels(&world.client("us"), &[6, 6, 6]).await;
    world
}

/// Only the leaders of shards hear the levels of other regions, and only once their links work.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_leads_no_shard_accepts_the_first_policy_of_a_new_cluster() {
    let world = World::start_with(&[("us", 3), ("eu", 1)], |_| {}).await;
    let leaders = world.client("us").admin().cluster().await.unwrap().leaders;
    let leads = |node: &TestNode| leaders.iter().any(|it| it.leader_node_id == node.config.node_id);
    let follower = world.cluster.nodes.iter().find(|node| !leads(node)).unwrap();
    let (name, policy) = ("orders".to_owned(), Some(held_by_all()));
    let namespace = pb::Namespace { name, policy, ..Default::default() };
    let request = pb::CreateNamespaceRequest {
        namespace: Some(pb::Namespace { rule: pb::Rule::Lww.into(), ..namespace }),
        ..Default::default()
    };
    NamespaceServiceClient::new(channel(follower).await).create_namespace(request).await.unwrap();
    world.stop().await;
}

/// A file is applied twice and then rolled back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_apply_adds_no_version_and_a_rollback_adds_one() {
    let world = start().await;
    let first = "name = 'orders'\nrule = 'siblings'\nhold = '1h'\nregions = ['us', 'eu']\n";
    let second = "name = 'orders'\nregions = ['us', 'eu']\nlabels = { class = 'personal' }\n\
                  replication = { priority = 'low', bytes_per_second = '5MiB', interval = '1s' }\n";
    assert_eq!(apply(&world, "--dry-run", first).await.json()["changed"], true);
    namespace(&world, "get orders").await.fails(1, "NAMESPACE_NOT_FOUND");
    let created = apply(&world, "--wait", first).await.json();
    for is_change in [true, false] {
        let applied = apply(&world, "--comment=slower", second).await.json();
        assert_eq!(applied["changed"], is_change);
        assert_eq!(applied["namespace"]["policyVersion"], "2");
    }
    let exported = namespace(&world, "export orders").await.succeeds();
    assert_eq!(apply(&world, "", &exported).await.json()["changed"], false, "{exported}");

    let back =
        ctl(&world.cluster, "eu", "namespace rollback orders --to 1 --wait", "").await.json();
    assert_eq!(back["namespace"]["policy"], created["namespace"]["policy"]);
    assert_eq!(namespace(&world, "get orders").await.json()["hold"], "3600s");
    let history = namespace(&world, "history orders").await.rows();
    let history: Vec<_> = history.iter().map(|it| json!([it["version"], it["comment"]])).collect();
    let expected = json!([["3", "rollback to version 1"], ["2", "slower"], ["1", ""]]);
    assert_eq!(json!(history), expected);

    let updated = namespace(&world, "update orders --priority high").await.json();
    assert_eq!(updated["namespace"]["hold"], "3600s");
    assert_eq!(updated["namespace"]["policy"]["replication"]["priority"], "PRIORITY_HIGH");
    let delete = |it: &Value| format!("delete orders --etag {}", it["etag"].as_str().unwrap());
    namespace(&world, &delete(&back["namespace"])).await.fails(4, "ETAG_MISMATCH");
    namespace(&world, &delete(&updated["namespace"])).await.succeeds();
    world.stop().await;
}

/// A dry run of a narrowing changes nothing, and counts what the real run erases.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dry_run_counts_what_a_narrowing_erases() {
    let world = start().await;
    world.create("orders", pb::Rule::Lww, held_by_all()).await;
    let keys = world.client("us").namespace("orders");
    for number in 10..30 {
        keys.put(format!("k{number}"), "1234567").ack_regions(2).await.unwrap();
    }
    let file = "name = 'orders'\nregions = ['us', 'eu']\n";
    let expected = json!([{
        "region": "ap", "effect": "REGION_EFFECT_ERASE", "keys": "20", "bytes": "200",
        "estimated": false, "nodes": 1, "handoverWrites": "0",
    }]);
    wait_until("the plan has the size", async || {
        apply(&world, "--dry-run", file).await.json()["regions"] == expected
    })
    .await;
    let text = apply(&world, "--dry-run -o table", file).await.succeeds();
    assert!(text.contains("then erases 20 keys") && text.contains("needs --erase"), "{text}");
    apply(&world, "", file).await.fails(2, "confirm with --erase");
    assert_eq!(namespace(&world, "history orders").await.rows().len(), 1);
    let ap = world.client("ap").admin();
    let size = ap.namespace_sizes(["orders"]).await.unwrap()[0].total.unwrap();
    assert_eq!((size.keys, size.bytes), (20, 200));

    apply(&world, "--erase --wait", file).await.succeeds();
    let status = namespace(&world, "status orders").await.json();
    assert_eq!(status["regions"][2]["stage"], "NAMESPACE_STAGE_ABSENT");
    assert_eq!(status["regions"][2]["nodes"][0]["erased"], true);
    let text = namespace(&world, "status orders -o table").await.succeeds();
    assert!(text.contains("erased on node 1") && text.contains("backups"), "{text}");
    let size = &ap.namespace_sizes(["orders"]).await.unwrap()[0];
    assert!(size.not_held && size.total.is_none());
    for region in ["us", "ap"] {
        wait_until("the cluster is healthy", async || {
            ctl(&world.cluster, region, "status --fail", "").await.is_success()
        })
        .await;
    }
    let address = |region| world.cluster.addresses(region).remove(0);
    let verify = |other| format!("verify {} {} -n orders", address("us"), address(other));
    ctl(&world.cluster, "us", &verify("eu"), "").await.succeeds();
    ctl(&world.cluster, "us", &verify("ap"), "").await.fails(9, "NOT_HOLDER");
    world.stop().await;
}

/// ap is cut off during an update.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_names_the_region_that_is_cut_off() {
    let world = start().await;
    world.create("orders", pb::Rule::Lww, held_by_all()).await;
    world.cut_off("ap");
    let plan = namespace(&world, "update orders --regions us,eu --dry-run").await.json();
    assert_eq!(plan["regions"][0].get("keys"), None);
    assert!(plan["warnings"].to_string().contains("ap does not respond"), "{plan}");
    let output = namespace(&world, "update orders --priority low --wait --timeout=5s").await;
    output.fails(6, "`ap` to report version 2");
    world.heal();
    assert_eq!(
        namespace(&world, "status orders --wait").await.json()["regions"][2]["version"],
        "2"
    );
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_and_contexts_outlast_the_first_policy_of_their_namespace() {
    let (cluster, us, eu) = Cluster::start_pair(2).await;
    ctl(&cluster, "eu", "namespace create old", "").await.succeeds();
    let session = eu.session();
    eu.namespace("old").put("k", "before").session(&session).await.unwrap();
    let context = eu.namespace("old").get("k").await.unwrap().context;

    let old = "name = 'old'\nregions = 'all'";
    ctl(&cluster, "eu", "namespace apply -f - --wait", old).await.succeeds();
    let stock = ctl(&cluster, "us", "namespace create stock --rule bounded", "").await.json();
    assert_eq!(stock["policy"]["regions"]["all"], true);
    let keys = us.namespace("old");
    assert_eq!(keys.get("k").session(&session).await.unwrap().versions[0].value, "before");
    keys.put("k", "after").context(context).ack_regions(1).await.unwrap();
    assert_eq!(eu.namespace("old").get("k").await.unwrap().versions[0].value, "after");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_files_policies_and_labels_change_nothing() {
    let world = start().await;
    world.create("orders", pb::Rule::Lww, held_by(&["us", "eu"])).await;
    let cases = [
        ("", 2, "`regions` is missing"),
        ("region = 'all'", 2, "line 2: unknown field `region`"),
        ("regions = 'eu'", 2, "`regions` must be"),
        ("regions = []", 2, "`regions` is required"),
        ("regions = ['eu', 'eu']", 2, "twice"),
        ("regions = ['mars']", 1, "no region `mars`"),
        ("regions = 'all'\nquota = { key = 1 }", 2, "unknown field `key`"),
        ("regions = 'all'\nwrites = { hom = 'eu' }", 2, "unknown field `hom`"),
        ("regions = 'all'\nwrites = { homes = { a = 'eu' } }", 2, "empty prefix"),
        ("regions = ['us', 'eu']\nwrites = { home = 'ap' }", 2, "not in `regions`"),
        ("regions = 'all'\non_isolation = 'stop'", 2, "continue, read_only"),
        ("regions = 'all'\nisolation_after = '1s'", 2, "between 5 s"),
        ("regions = 'all'\nreplication = { bytes_per_second = -1 }", 2, "expected a size"),
        ("regions = 'all'\nrule = 'set'", 2, "never changes"),
        ("regions = 'all'\nhold = '1h'", 2, "requires rule `siblings`"),
        ("regions = ['us', 'eu']\nrequire = { law = 'eu' }", 2, "lacks the required label"),
    ];
    for (rest, code, text) in cases {
        apply(&world, "", &format!("name = 'orders'\n{rest}")).await.fails(code, text);
    }
    namespace(&world, "update orders --priority low --comment a\nb").await.fails(2, "line break");
    namespace(&world, "update orders").await.fails(2, "required");
    namespace(&world, "rollback orders --to 7").await.fails(2, "no version 7");
    namespace(&world, "failover orders").await.fails(2, "has no home");
    namespace(&world, "reclaim orders --from ap").await.fails(2, "POLICY_INVALID");
    assert_eq!(namespace(&world, "history orders").await.rows().len(), 1);

    let region = async |line| ctl(&world.cluster, "us", &format!("region {line}"), "").await;
    region("label eu law=é").await.fails(2, "invalid label");
    ctl(&world.cluster, "eu", "region label eu law=eu", "").await.fails(4, "NOT_CATALOG_HOME");
    region("label us law=eu").await.succeeds();
    region("label eu law=eu tier=1").await.succeeds();
    namespace(&world, "update orders --require law=eu").await.succeeds();
    region("label eu law=us").await.fails(2, "requires the label law=eu");
    region("label eu --remove law").await.fails(2, "`orders`");
    region("label eu --remove tier").await.succeeds();
    assert_eq!(region("list").await.rows()[1]["labels"], json!({ "law": "eu" }));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_runs_in_steps_and_cannot_undo_a_failover() {
    let world = start().await;
    world.create("orders", pb::Rule::Lww, with_home(held_by(&["us"]), "us")).await;
    world.client("us").namespace("orders").put("k", "v").await.unwrap();
    let file = "name = 'orders'\nregions = ['eu', 'ap']\nwrites = { home = 'eu' }";
    apply(&world, "--erase --move-home", file).await.fails(2, "needs 3 versions");
    let applied = apply(&world, "--erase --move-home --wait", file).await.json();
    assert_eq!(applied["steps"], json!(["add eu, ap", "move the writes to eu", "remove us"]));
    assert_eq!(world.client("ap").namespace("orders").get("k").await.unwrap().versions.len(), 1);

    namespace(&world, "failover orders").await.fails(2, "does not hold");
    ctl(&world.cluster, "ap", "namespace failover orders --wait", "").await.succeeds();
    world.wait_for_progress(("us", "ap"), "orders", |it| it.home).await;
    apply(&world, "", file).await.fails(2, "--move-home");
    assert_eq!(ctl(&world.cluster, "ap", "namespace late-writes orders", "").await.succeeds(), "");
    namespace(&world, "move-home orders --to eu --wait").await.succeeds();

    let (mut stub, mut versions) = (world.namespaces("us").await, Vec::new());
    let mut request =
        pb::ListPolicyVersionsRequest { name: "orders".into(), page_size: 2, ..Default::default() };
    for _ in 0..3 {
        let page = stub.list_policy_versions(request.clone()).await.unwrap().into_inner();
        versions.extend(page.versions.iter().map(|it| it.version));
        request.page_token = page.next_page_token;
    }
    assert_eq!((versions, &*request.page_token), (vec![5, 0, 4, 3, 2, 1], ""));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_update_returns_its_first_version() {
    let world = start().await;
    let request = |policy| pb::UpdateNamespaceRequest {
        namespace: Some(pb::Namespace {
            name: "default".into(),
            policy: Some(policy),
            ..Default::default()
        }),
        request_id: Some(pb::RequestId { client: 7, number: 1 }),
        ..Default::default()
    };
    let mut stub = world.namespaces("eu").await;
    let first = stub.update_namespace(request(held_by_all())).await.unwrap().into_inner();
    namespace(&world, "update default --priority low").await.succeeds();
    let again = stub.update_namespace(request(held_by_all())).await.unwrap().into_inner();
    assert_eq!(again.namespace, first.namespace);
    let other = stub.update_namespace(request(with_home(held_by_all(), "us"))).await;
    assert_eq!(reason(&other.unwrap_err()), "REQUEST_ID_INVALID");
    assert_eq!(namespace(&world, "history default").await.rows().len(), 2);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_holder_is_fenced_with_a_warning_and_removed_with_consent() {
    let world = start().await;
    world.create("local", pb::Rule::Lww, held_by(&["ap"])).await;
    world.create("shared", pb::Rule::Lww, with_home(held_by_all(), "ap")).await;
    let fenced = ctl(&world.cluster, "us", "region fence ap --yes", "").await;
    assert!(fenced.err.contains("home of `shared`"), "{}", fenced.err);
    fenced.fails(0, "only ap has all data of `local`");
    wait_for_membership(&world.client("us"), "ap", pb::Membership::Fenced).await;
    namespace(&world, "update shared --priority low --wait").await.succeeds();
    let text = namespace(&world, "status shared -o table").await.succeeds();
    assert!(text.contains("not confirmed"), "{text}");
    ctl(&world.cluster, "us", "region remove ap", "").await.fails(2, "all data of `local`");
    ctl(&world.cluster, "us", "region remove ap --abandon", "").await.succeeds();
    world.stop().await;
}

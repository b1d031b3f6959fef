//! What the status says while a namespace refuses requests, and that its remedies work.

use tombolo_core::{
    Command, Content, Members, NamespaceId, RegionId, Rule,
    command::{Operation, Write},
    key_hash::shard_of_key,
    policy::AttachmentId,
};
use tombolo_testing::with_cluster_key;

use super::*;

/// What `ctl status`, the namespace's status and the console's overview say in a region.
async fn statuses(world: &World, region: &str) -> [String; 3] {
    let run = async |line: &str| world.cluster.command(region, line).await.text();
    let overview = world.client(region).admin().overview(pb::GetOverviewRequest::default()).await;
    [
        run("ctl status -o table").await,
        run(&format!("ctl namespace status {NAME} -o table")).await,
        overview.expect("an overview").problems.into_iter().map(|it| it.text + "\n").collect(),
    ]
}

async fn wait_until_all(world: &World, region: &str, condition: impl Fn(&String) -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let texts = statuses(world, region).await;
        if texts.iter().all(&condition) {
            return;
        }
        assert!(Instant::now() < deadline, "in {region}:\n{}", texts.join("\n"));
        tokio::time::sleep(PAUSE * 5).await;
    }
}

async fn says(world: &World, region: &str, problem: &str, remedy: &str) {
    let has_both = |line: &str| line.contains(problem) && line.contains(remedy);
    wait_until_all(world, region, |text| text.lines().any(has_both)).await;
}

async fn says_nothing(world: &World, region: &str) {
    wait_until_all(world, region, |text| !text.contains(&format!("namespace {NAME}"))).await;
}

async fn pair(rule: pb::Rule, policy: pb::NamespacePolicy) -> World {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create(NAME, rule, policy).await;
    wait_until_known(&world, &["eu"]).await;
    says_nothing(&world, "us").await;
    world
}

async fn fence_eu(world: &World) {
    world.client("us").admin().fence_region("eu").await.expect("fenced");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_home_that_is_unreachable_or_fenced() {
    let world = pair(pb::Rule::Lww, with_home(held_by(&["us", "eu"]), "eu")).await;
    world.cut_off("eu");
    says(&world, "us", "its home eu is unreachable", "ctl namespace failover seats").await;
    fence_eu(&world).await;
    says(&world, "us", "its home eu is fenced", "ctl namespace failover seats").await;
    world.fail_over("us", NAME).await;
    says_nothing(&world, "us").await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_holder_that_nobody_has_tried_to_write() {
    let world = pair(pb::Rule::Lww, read_only(&["us", "eu"])).await;
    world.cut_off("eu");
    says(&world, "us", "is read-only in region us", "ctl region fence").await;
    fence_eu(&world).await;
    says_nothing(&world, "us").await;
    world.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_move_that_is_stuck() {
        let world = pair(pb::Rule::Lww, with_home(held_by(&["us", "eu"]), "eu")).await;
        world.cut_off("eu");
        world.update(NAME, with_home(held_by(&["us", "eu"]), "us")).await.unwrap();
        says(&world, "us", "the last writes of eu", "ctl namespace failover seats").await;
        world.fail_over("us", NAME).await;
        says_nothing(&world, "us").await;
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_lost_holder_and_a_newcomer_without_a_source() {
        let world = pair(pb::Rule::Lww, held_by(&["eu"])).await;
        world.cut_off("eu");
        says(&world, "us", "reaches no holder of namespace seats", "restore").await;
        fence_eu(&world).await;
        says(&world, "us", "has no holder left", "ctl region add eu").await;
        world.update(NAME, held_by(&["us", "eu"])).await.unwrap();
        says(&world, "us", "no source for its copy: eu is fenced", "ctl region add eu").await;
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_full_quota_in_another_region() {
        let limited = |keys| pb::NamespacePolicy {
            quota: Some(pb::Quota { keys, bytes: 0 }),
            ..held_by(&["eu"])
        };
        let world = pair(pb::Rule::Lww, limited(1)).await;
        assert_eq!(put(&world, "eu", "first", 0).await, Ok(()));
        says(&world, "us", "1 of 1 keys", "--quota-keys").await;
        assert!(!world.cluster.command("us", "ctl status --fail").await.is_success());
        world.apply(NAME, limited(2)).await;
        says_nothing(&world, "us").await;
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn rights_in_a_lost_region() {
        let world = pair(pb::Rule::Bounded, held_by(&["us", "eu"])).await;
        world.cluster.command("eu", "mutate row add=7 -n seats --timeout=45s").await.succeeds();
        world.cut_off("eu");
        says(&world, "us", "the rights of eu", "restore").await;
        fence_eu(&world).await;
        let reclaim = "ctl namespace reclaim seats --from eu";
        says(&world, "us", "rights", reclaim).await;
        world.cluster.command("us", reclaim).await.succeeds();
        says_nothing(&world, "us").await;
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_home_that_has_regressed() {
        let mut world = pair(pb::Rule::Lww, with_home(held_by(&["us", "eu"]), "eu")).await;
        let image = world.cluster.node("eu").stop_and_back_up().await;
        world.cluster.start_region("eu").await;
        wait_until("us has a write", async || put(&world, "eu", "sold", 1).await.is_ok()).await;
        world.cluster.node("eu").stop_and_restore(&image).await;
        world.cluster.node("eu").start().await;
        says(&world, "us", "its home eu is regressed", "ctl region recover eu").await;
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_policy_under_another_cluster_key() {
        let mut world = World::start_with(&US_AND_EU, with_cluster_key).await;
        world.create(NAME, pb::Rule::Lww, held_by(&["us", "eu"])).await;
        let eu = world.cluster.node("eu");
        eu.stop().await;
        eu.config.cluster_key = Some("the key of some other cluster".into());
        eu.start().await;
        says(&world, "us", "region eu cannot read or authenticate", "the same cluster key").await;
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_schema_that_the_catalog_has_lost() {
        let mut world = World::start_with(&[("us", 1)], |_| {}).await;
        let schema = Some(pb::Attachment { content: "{}".into(), ..Default::default() });
        let policy = pb::NamespacePolicy { schema, ..held_by(&["us"]) };
        world.create(NAME, pb::Rule::Lww, policy.clone()).await;
        says_nothing(&world, "us").await;

        let (node, key) = (world.cluster.node("us"), AttachmentId::of(b"{}").catalog_key());
        let group = node.running().consensus().group(shard_of_key(&key, SHARDS)).unwrap();
        let deletion = Command::Write(Write {
            namespace: NamespaceId::CATALOG,
            rule: Rule::Lww,
            actor: Members::new().actor(RegionId(1)),
            time: node.running().clock().now(),
            request: None,
            checks: Vec::new(),
            operations: vec![Operation { key, content: Content::Tombstone, context: None }],
            mutations: Vec::new(),
            extent: Default::default(),
            stamp: None,
            erased_until: None,
        });
        group.propose(deletion.to_bytes()).await.unwrap();
        drop(group);
        node.stop().await;
        world.cluster.start_region("us").await;
        assert_eq!(put(&world, "us", "k", 0).await, Err("ATTACHMENT_PENDING".to_owned()));
        says(&world, "us", "lacks the schema", "--no-schema").await;

        world.apply(NAME, held_by(&["us"])).await;
        world.apply(NAME, policy).await;
        says_nothing(&world, "us").await;
        world.stop().await;
    }
}

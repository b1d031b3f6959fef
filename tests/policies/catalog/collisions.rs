//! Two namespaces with one number: from two homes of an earlier release, or by chance in two histories.

use bytes::Bytes;
use tombolo_core::{
    Actor, Command, Content, NamespaceId, RegionId,
    catalog::{NEXT_ID_KEY, Namespace},
    command::{Operation, Write},
    key_hash::shard_of_key,
};
use tombolo_proto::v1::Membership;
use tombolo_testing::{
    Cluster, TestNode, US_AND_EU, free_address, values, wait_for_keys, wait_for_membership,
    wait_for_namespace, wait_until,
    world::{SHARDS, World},
};

use super::{create, fill};

/// Creates a namespace in eu, as release 0.3 does if `catalog.home` names that region.
pub(super) async fn create_in_second_home(cluster: &mut Cluster, name: &str, id: u32) {
    create_numbered(cluster.node("eu"), RegionId(2), name, id).await;
}

async fn create_numbered(node: &TestNode, region: RegionId, name: &str, id: u32) {
    let node = node.running();
    let (time, actor) = (node.clock().now(), Actor { region, incarnation: 1 });
    let (id, name) = (NamespaceId(id), name.to_owned());
    let namespace = Namespace { id, name, created: time, ..Namespace::default_namespace() };
    let key: Bytes = Namespace::catalog_key(&namespace.name);
    let content = Content::value(namespace.to_bytes());
    let operations = vec![Operation { key, content, context: None }];
    let write = Write { actor, time, operations, ..Write::new(&Namespace::catalog()) };
    let shard = usize::from(shard_of_key(NEXT_ID_KEY, SHARDS).0);
    node.consensus().groups()[shard].propose(Command::Write(write).to_bytes()).await.unwrap();
}

async fn wait_for_problem(world: &World, text: &str) {
    for region in ["us", "eu"] {
        wait_until(text, async || {
            let status = world.cluster.command(region, "ctl status --fail").await;
            !status.is_success() && status.text().contains(text)
        })
        .await;
    }
}

async fn collisions(world: &World) -> Vec<String> {
    world.client("us").admin().list_regions().await.unwrap().regions.remove(0).catalog_collisions
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn namespaces_with_one_number_are_reported_and_closed_until_both_are_deleted() {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    let us = world.client("us");
    let id = create(&us, "payroll").await;
    fill(&us, "payroll", "secret").await;
    create_in_second_home(&mut world.cluster, "blog", id).await;
    wait_for_problem(&world, &format!("`blog` shares the number {id} and its data with `payroll`"))
        .await;
    wait_until("neither is replicated", async || {
        let links = world.client("eu").admin().list_links(None).await.unwrap().links;
        !links.is_empty() && links.iter().all(|it| !["payroll", "blog"].contains(&&*it.namespace))
    })
    .await;
    for name in ["payroll", "blog"] {
        let refusal = us.namespace(name).put("k", "v").await.unwrap_err();
        assert_eq!(refusal.reason(), Some("NAMESPACE_COLLISION"));
        world.cluster.command("us", &format!("dump -n {name}")).await.shows("secret");
        us.admin().delete_namespace(name, None).await.unwrap();
    }
    create(&us, "blog").await;
    assert!(values(&us, "blog").await.is_empty());
    assert_eq!(collisions(&world).await, [""; 0]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_two_homes_created_is_reported_until_it_is_created_again() {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    let us = world.client("us");
    world.cut_off("us");
    let id = create(&us, "notes").await;
    create_in_second_home(&mut world.cluster, "notes", id).await;
    world.heal();
    wait_for_problem(&world, "two regions created a namespace `notes`").await;
    us.admin().delete_namespace("notes", None).await.unwrap();
    create(&us, "notes").await;
    assert_eq!(collisions(&world).await, [""; 0]);
    world.stop().await;
}

/// eu has `blog`. us is cut off, runs on an older disk image, and has given that number to `payroll`.
async fn diverge() -> World {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    let eu = world.client("eu");
    create(&eu, "earlier").await;
    let image = world.cluster.node("us").stop_and_back_up().await;
    let id = create(&world.cluster.start_region("us").await, "blog").await;
    wait_for_namespace(&eu, "blog").await;
    world.cut_off("us");
    world.cluster.node("us").stop_and_restore(&image).await;
    fill(&eu, "blog", "public").await;
    let us = world.cluster.start_region("us").await;
    create_numbered(world.cluster.node("us"), RegionId(1), "payroll", id).await;
    wait_for_namespace(&us, "payroll").await;
    fill(&us, "payroll", "secret").await;
    world
}

async fn assert_only_public(world: &World, region: &str) {
    let found = values(&world.client(region), "blog").await;
    let found = Vec::from_iter(found.iter().map(|(_, it)| String::from_utf8_lossy(&it[0])));
    assert_eq!(found, ["public"; SHARDS as usize], "in {region}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_carries_nothing_between_two_namespaces_with_one_number() {
    let mut world = diverge().await;
    // us cannot call eu, so it never learns the age of its disks.
    let node = world.cluster.node("us");
    node.stop().await;
    node.config.regions[1].link = vec![free_address()];
    let us = world.cluster.start_region("us").await;
    world.heal();
    // The stream has passed all namespaces before it sends the second value.
    for (count, value) in [(1, "first"), (2, "second")] {
        fill(&us, "earlier", value).await;
        wait_for_keys(&world.client("eu"), "earlier", count * usize::from(SHARDS)).await;
    }
    assert_only_public(&world, "eu").await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_sets_aside_a_namespace_whose_number_the_cluster_has_used() {
    let mut world = diverge().await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    eu.admin().recover_region("us").await.unwrap();
    world.cluster.node("eu").wait_for_passes("membership", 1).await;
    world.heal();
    wait_for_membership(&eu, "us", Membership::Active).await;
    assert_only_public(&world, "us").await;
    assert_only_public(&world, "eu").await;
    let reviews = us.admin().list_reviews(None, 0).await.unwrap().reviews;
    assert_eq!(reviews.iter().filter(|it| it.data == "secret").count(), usize::from(SHARDS));
    fill(&us, "blog", "later").await;
    wait_for_keys(&eu, "blog", 2 * usize::from(SHARDS)).await;
    world.stop().await;
}

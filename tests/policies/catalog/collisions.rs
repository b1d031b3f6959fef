//! Catalogs in which earlier releases have stored the changes of two homes.

use bytes::Bytes;
use tombolo_core::{
    Actor, Command, Content, NamespaceId, RegionId,
    catalog::{NEXT_ID_KEY, Namespace},
    command::{Operation, Write},
    key_hash::shard_of_key,
};
use tombolo_testing::{
    Cluster, US_AND_EU, values, wait_until,
    world::{SHARDS, World},
};

use super::{create, fill};

/// Creates a namespace in eu, as release 0.3 does if `catalog.home` names that region.
pub(super) async fn create_in_second_home(cluster: &mut Cluster, name: &str, id: u32) {
    let node = cluster.node("eu").running();
    let (time, actor) = (node.clock().now(), Actor { region: RegionId(2), incarnation: 1 });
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

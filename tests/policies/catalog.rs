//! The catalog has one writer at a time, and no two namespaces get the same number.

mod access;
mod collisions;
mod moves;

use tombolo_client::Client;
use tombolo_proto::v1::{self as pb, Membership};
use tombolo_testing::{
    Outcome, US_AND_EU, values, wait_for_keys, wait_for_membership, wait_for_namespace, wait_until,
    world::{SHARDS, World, held_by, key_in},
};

/// Creates a namespace as soon as the region may, and returns its number.
async fn create(client: &Client, name: &str) -> u32 {
    wait_until("the region creates namespaces", async || {
        let Err(error) = client.admin().create_namespace(name, pb::Rule::Lww).await else {
            return true;
        };
        assert_eq!(error.reason(), Some("NOT_CATALOG_HOME"), "{error}");
        false
    })
    .await;
    client.admin().get_namespace(name).await.unwrap().id
}

/// Runs a command in eu that waits for half of its timeout before it is refused.
async fn refusal_in_eu(world: &World, line: &str) -> Outcome {
    world.cluster.command("eu", &format!("ctl {line} --timeout 2s")).await
}

/// Writes a value to every shard.
async fn fill(client: &Client, name: &str, value: &'static str) {
    for shard in (0..SHARDS).map(tombolo_core::ShardId) {
        client.namespace(name).put(key_in(shard, value), value).await.unwrap();
    }
}

/// Restarts a region with another `catalog.home`.
async fn configure(world: &mut World, region: &str, home: &str) -> Client {
    let node = world.cluster.node(region);
    node.stop().await;
    home.clone_into(&mut node.config.catalog.home);
    world.cluster.start_region(region).await
}

/// Waits until the values of `fill` are under review, and checks that no present namespace shows them.
async fn assert_reviewed(client: &Client, number: u32, value: &str) {
    let (admin, name, mut found) = (client.admin(), format!("#{number}"), Vec::new());
    wait_until("the values are under review", async || {
        found = admin.list_reviews(None, 0).await.unwrap().reviews;
        found.retain(|it| it.data == value);
        found.len() == usize::from(SHARDS)
    })
    .await;
    assert!(found.iter().all(|it| it.namespace == name), "{found:?}");
    admin.dismiss_reviews(name.clone(), found).await.unwrap();
    assert_eq!(admin.list_reviews(Some(&name), 0).await.unwrap().reviews, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_configured_home_changes_nothing_until_it_has_the_changes_of_the_former() {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create("earlier", pb::Rule::Lww, held_by(&["us", "eu"])).await;
    world.cut_off("us");
    let payroll = create(&world.client("us"), "payroll").await;
    let eu = configure(&mut world, "eu", "eu").await;
    for line in [
        "namespace create blog",
        "namespace delete earlier",
        "region add ap --number 3 --link 127.0.0.1:1",
        "region label eu law=eu",
    ] {
        refusal_in_eu(&world, line).await.fails(4, "ctl region fence");
    }
    let policy = Some(held_by(&["eu"]));
    let namespace = Some(pb::Namespace { name: "earlier".into(), policy, ..Default::default() });
    let update = pb::UpdateNamespaceRequest { namespace, erase: true, ..Default::default() };
    let mut update = tonic::Request::new(update);
    update.set_timeout(std::time::Duration::from_secs(5));
    let refusal = world.namespaces("eu").await.update_namespace(update).await.unwrap_err();
    assert!(refusal.message().contains("ctl region fence"), "{refusal}");
    assert!(world.cluster.command("eu", "ctl status").await.text().contains("ctl region fence"));

    configure(&mut world, "us", "eu").await;
    world.heal();
    assert!(payroll < create(&eu, "blog").await);
    let again = eu.admin().create_namespace("payroll", pb::Rule::Lww).await.unwrap_err();
    assert_eq!(again.reason(), Some("NAMESPACE_EXISTS"));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_home_and_its_successor_keep_namespaces_of_one_name_apart() {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    let us = world.client("us");
    create(&us, "earlier").await;
    wait_for_namespace(&world.client("eu"), "earlier").await;
    world.cut_off("us");
    let abandoned = create(&us, "notes").await;
    fill(&us, "notes", "secret").await;
    let eu = configure(&mut world, "eu", "eu").await;
    eu.admin().fence_region("us").await.unwrap();
    assert_ne!(create(&eu, "notes").await, abandoned);
    fill(&eu, "notes", "public").await;

    let us = configure(&mut world, "us", "eu").await;
    world.heal();
    eu.admin().add_region("us", 0, vec![]).await.unwrap();
    wait_for_membership(&eu, "us", Membership::Active).await;
    wait_for_keys(&us, "notes", SHARDS.into()).await;
    assert_eq!(values(&us, "notes").await, values(&eu, "notes").await);
    eu.admin().delete_namespace("notes", None).await.unwrap();
    wait_until("it is erased", async || world.files_with("eu", "public").is_empty()).await;
    assert_reviewed(&us, abandoned, "secret").await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_home_on_an_old_disk_image_does_not_repeat_a_number() {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    let eu = world.client("eu");
    create(&eu, "earlier").await;
    let image = world.cluster.node("us").stop_and_back_up().await;
    let blog = create(&world.cluster.start_region("us").await, "blog").await;
    wait_for_namespace(&eu, "blog").await;
    world.cut_off("us");
    world.cluster.node("us").stop_and_restore(&image).await;
    let us = world.cluster.start_region("us").await;
    let payroll = create(&us, "payroll").await;
    assert_ne!(payroll, blog);
    fill(&us, "payroll", "secret").await;

    world.heal();
    wait_for_membership(&us, "us", Membership::Regressed).await;
    eu.admin().recover_region("us").await.unwrap();
    wait_for_membership(&eu, "us", Membership::Active).await;
    assert_reviewed(&us, payroll, "secret").await;
    assert!(values(&eu, "blog").await.is_empty());
    assert!(![blog, payroll].contains(&create(&us, "later").await));
    world.stop().await;
}

//! `ctl region move-catalog`.

use tombolo_proto::v1::{self as pb, Membership};
use tombolo_testing::{
    has_membership, wait_for_membership, wait_for_namespace, wait_until,
    world::{World, held_by, held_by_all},
};

use super::{assert_reviewed, configure, create, fill, refusal_in_eu};

const MOVE: &str = "ctl region move-catalog eu --timeout 50s";

/// The catalog's home, according to a region.
async fn home(world: &World, viewer: &str) -> String {
    let regions = world.client(viewer).admin().list_regions().await.unwrap().regions;
    regions.into_iter().find(|it| it.catalog_home).unwrap().name
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_planned_move_needs_only_the_former_home_and_overrides_the_setting() {
    let mut world = World::start().await;
    world.cluster.wait_for_newest_level().await;
    let before = create(&world.client("us"), "before").await;
    world.cluster.command("us", MOVE).await.refuses("run this in region `eu`");
    world.cut_off("ap");
    world.cluster.command("eu", MOVE).await.succeeds();
    // A repetition fences nobody.
    assert_eq!(world.client("eu").admin().move_catalog("eu", true).await.unwrap().fenced, None);
    assert_eq!(home(&world, "us").await, "eu");
    world.cluster.command("us", "ctl region remove eu").await.refuses("move-catalog");
    world.cluster.command("us", "ctl region label us a=b").await.fails(4, "NOT_CATALOG_HOME");
    assert!(before < create(&world.client("us"), "forwarded").await);

    world.heal();
    let eu = configure(&mut world, "eu", "ap").await;
    eu.admin().remove_region("us").await.unwrap();
    wait_until("ap knows the home", async || home(&world, "ap").await == "eu").await;
    create(&world.client("ap"), "after").await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forced_move_keeps_what_any_region_has_and_sets_the_rest_aside() {
    let world = World::start().await;
    world.cluster.wait_for_newest_level().await;
    let (us, eu, ap) = (world.client("us"), world.client("eu"), world.client("ap"));
    world.create("orders", pb::Rule::Lww, held_by_all()).await;
    world.cut_off("eu");
    let relayed = create(&us, "relayed").await;
    wait_for_namespace(&ap, "relayed").await;
    world.cut_off("us");
    let policy = Some(held_by(&["us"]));
    let namespace = Some(pb::Namespace { name: "payroll".into(), policy, ..Default::default() });
    let request = pb::CreateNamespaceRequest { namespace, ..Default::default() };
    world.namespaces("us").await.create_namespace(request).await.unwrap();
    let payroll = us.admin().get_namespace("payroll").await.unwrap().id;
    fill(&us, "payroll", "secret").await;
    world.update("orders", held_by(&["us", "ap"])).await.unwrap();
    wait_until("eu has lost its links", async || {
        let regions = eu.admin().list_regions().await.unwrap().regions;
        regions.iter().all(|it| it.local || it.state() == pb::RegionState::Unreachable)
    })
    .await;
    for (flag, lost) in [("", "us"), ("--force --yes", "ap")] {
        let line = format!("region move-catalog eu {flag}");
        refusal_in_eu(&world, &line).await.fails(4, &format!("ctl region fence {lost}"));
    }
    assert!(has_membership(&eu, "us", Membership::Active).await);
    assert_eq!(home(&world, "eu").await, "us");

    for client in [&eu, &ap] {
        client.admin().pause_link("us").await.unwrap();
    }
    world.heal();
    world.cut_off("us");
    world.cluster.command("eu", MOVE).args(["--force", "--yes"]).await.succeeds();
    assert!(has_membership(&eu, "us", Membership::Fenced).await);
    assert_eq!(eu.admin().get_namespace("relayed").await.unwrap().id, relayed);
    assert!(payroll < create(&eu, "blog").await);

    for client in [&eu, &ap] {
        client.admin().resume_link("us").await.unwrap();
    }
    world.heal();
    eu.admin().add_region("us", 0, vec![]).await.unwrap();
    wait_for_membership(&eu, "us", Membership::Active).await;
    assert_reviewed(&us, payroll, "secret").await;
    assert_eq!(us.admin().list_policy_versions("orders").await.unwrap().len(), 1);
    assert_eq!(home(&world, "us").await, "eu");
    assert!(world.files_with("eu", "secret").is_empty());
    // The fenced home may have added a region with this number, in incarnation 1.
    let added = eu.admin().add_region("sa", 4, vec![tombolo_testing::free_address()]).await;
    assert!(added.unwrap().unwrap().incarnation > 1);
    world.stop().await;
}

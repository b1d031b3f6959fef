//! Under automatic failover, only a majority replaces the home: also if an operator asks, and whichever
//! shard has failed.

use tombolo_core::{catalog::NEXT_ID_KEY, key_hash::shard_of_key};

use super::*;

async fn start(regions: &[(&str, usize)]) -> World {
    let world = World::start_with(regions, |_| {}).await;
    world.create(NAME, pb::Rule::Lww, homed(&ALL, pb::FailoverMode::Auto)).await;
    wait_until_known(&world, &ALL).await;
    wait_for(&world, "us", Ok(())).await;
    world
}

/// us sells the seat, and another holder acknowledges that.
async fn sell(world: &World) {
    wait_until("a majority has the sale", async || put(world, "us", "seat", 1).await.is_ok()).await;
}

async fn seller(world: &World, region: &str) -> Option<bytes::Bytes> {
    world.client(region).namespace(NAME).get("seat").await.expect("read").value().cloned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_minority_cannot_take_over_and_overwrite_a_sale() {
    let world = start(&ALL.map(|it| (it, 1))).await;
    world.cut_off("eu");
    sell(&world).await;
    for flags in ["--dry-run", ""] {
        let command =
            world.cluster.command("eu", &format!("ctl namespace failover {NAME} {flags}"));
        command.await.refuses("tombolo ctl region fence");
    }
    assert_eq!(put(&world, "eu", "seat", 0).await, Err("NOT_HOME".to_owned()));

    world.heal();
    wait_until("eu has the sale", async || seller(&world, "eu").await == Some("us".into())).await;
    assert_eq!(home_in(&world, "eu").await, "us");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operators_failover_opens_after_the_home_has_stopped_and_with_its_sales() {
    let world = start(&ALL.map(|it| (it, 1))).await;
    world.cut("us", "eu");
    sell(&world).await;
    world.cut_off("us");
    world.fail_over("eu", NAME).await;
    wait_for(&world, "eu", Ok(())).await;
    assert_eq!(put(&world, "us", "k0", 0).await, Err("REGION_ISOLATED".to_owned()));
    assert_eq!(seller(&world, "eu").await, Some("us".into()));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_holder_takes_over_after_fencing_the_others() {
    for (survivor, lost) in [("eu", ["us", "ap"]), ("us", ["eu", "ap"])] {
        let world = start(&ALL.map(|it| (it, 1))).await;
        world.cut_off(survivor);
        let client = world.client(survivor);
        for region in lost {
            client.admin().fence_region(region).await.unwrap();
            wait_for_membership(&client, region, pb::Membership::Fenced).await;
        }
        if survivor == "us" {
            wait_for(&world, "us", Err("REGION_ISOLATED")).await;
        }
        world.fail_over(survivor, NAME).await;
        wait_for(&world, survivor, Ok(())).await;
        world.stop().await;
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_home_that_has_lost_another_shard_than_the_catalogs_is_replaced() {
        let world = start(&[("us", 1), ("eu", 2), ("ap", 1)]).await;
        let lost = usize::from(1 - shard_of_key(NEXT_ID_KEY, SHARDS).0);
        let group =
            |node: usize| world.cluster.nodes[node].running().consensus().groups().remove(lost);
        // In eu, the node that notices the silence does not lead the catalog's shard.
        world.cluster.make_leader(1).await;
        wait_until("the leaders differ", async || {
            group(1).transfer_leadership_to(&[tombolo_core::NodeId(2)].into(), TIMEOUT).await;
            group(2).metrics().is_leader
        })
        .await;
        group(0).crash_core().await;
        wait_for(&world, "eu", Ok(())).await;
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_home_whose_leader_has_lost_its_followers_is_replaced() {
        let world = start(&[("us", 2), ("eu", 1), ("ap", 1)]).await;
        world.cluster.nodes[0].running().consensus().partition_from(&[tombolo_core::NodeId(2)]);
        wait_for(&world, "eu", Ok(())).await;
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn one_command_replaces_a_lost_holder_and_keeps_automatic_failover() {
        let world = start(&[("us", 1), ("eu", 1), ("ap", 1), ("sa", 1)]).await;
        sell(&world).await;
        world.cut_off("ap");
        world.client("us").admin().fence_region("ap").await.unwrap();
        let line = format!("ctl namespace update {NAME} --regions us,eu,sa --erase --wait");
        let unnamed = world.cluster.command("us", &line).await;
        unnamed.fails(2, "--failover auto");
        assert!(world.cluster.command("us", &format!("{line} --failover auto")).await.is_success());

        wait_until_known(&world, &["eu", "sa"]).await;
        world.cut_off("us");
        wait_until("the home is replaced", async || home_in(&world, "sa").await != "us").await;
        assert!(values(&world.client("sa"), NAME).await.iter().any(|(key, _)| key == b"seat"));
        world.stop().await;
    }
}

//! Regions that are cut off under `read_only`, and automatic failover.

mod majority;
mod status;

use std::time::Duration;

use tokio::time::Instant;
use tombolo_core::ShardId;
use tombolo_proto::v1::{self as pb, kv_service_client::KvServiceClient};
use tombolo_testing::{
    TIMEOUT, US_AND_EU, put_request, values, wait_for_membership, wait_until,
    world::{SHARDS, World, held_by, key_in, reason, with_home},
};

const NAME: &str = "seats";
const ALL: [&str; 3] = ["us", "eu", "ap"];
const ISOLATION_AFTER: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(100);

fn read_only(holders: &[&str]) -> pb::NamespacePolicy {
    pb::NamespacePolicy {
        on_isolation: pb::OnIsolation::ReadOnly.into(),
        isolation_after: ISOLATION_AFTER.try_into().ok(),
        ..held_by(holders)
    }
}

/// Only the home us accepts writes, so that a write shows which region is open.
fn homed(holders: &[&str], failover: pb::FailoverMode) -> pb::NamespacePolicy {
    let mut policy = with_home(read_only(holders), "us");
    let writes = policy.writes.get_or_insert_default();
    writes.set_elsewhere(pb::Elsewhere::Refuse);
    writes.set_failover(failover);
    policy
}

/// Sends one put. Fails with the reason.
async fn put(world: &World, region: &str, key: &str, ack_regions: u32) -> Result<(), String> {
    let put = put_request(key.to_owned(), region.to_owned());
    let mut request =
        tonic::Request::new(pb::PutRequest { namespace: NAME.to_owned(), ack_regions, ..put });
    request.set_timeout(if ack_regions == 0 { TIMEOUT } else { ISOLATION_AFTER });
    let reply = KvServiceClient::new(world.channel(region).await).put(request).await;
    reply.map(drop).map_err(|status| reason(&status))
}

/// A key of each shard.
fn keys() -> impl Iterator<Item = String> {
    (0..SHARDS).map(|shard| key_in(ShardId(shard), "k"))
}

/// Waits until every shard of a region gives this answer to a put.
async fn wait_for(world: &World, region: &str, expected: Result<(), &str>) {
    for key in keys() {
        wait_until(&format!("{region} answers {expected:?}"), async || {
            put(world, region, &key, 0).await == expected.map_err(str::to_owned)
        })
        .await;
    }
}

async fn home_in(world: &World, region: &str) -> String {
    let namespace = world.client(region).admin().get_namespace(NAME).await.expect("it exists");
    let writes = namespace.policy.and_then(|it| it.writes).expect("a home");
    writes.homes[0].region.clone()
}

/// Waits until each region knows that all have recorded the policy.
async fn wait_until_known(world: &World, regions: &[&str]) {
    for region in regions {
        let is_known = async || world.status(region, NAME).await.is_ok_and(|it| it.finished);
        wait_until("the progress has arrived", is_known).await;
    }
}

/// ap is cut off. It refuses writes and still reads, while us and eu continue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_is_cut_off_only_reads_and_the_majority_continues() {
    let mut world = World::start().await;
    world.create(NAME, pb::Rule::Lww, read_only(&ALL)).await;
    for region in ALL {
        assert_eq!(put(&world, region, region, 0).await, Ok(()), "the first write waits");
    }
    world.cut_off("ap");
    wait_for(&world, "ap", Err("REGION_ISOLATED")).await;
    let ap = world.client("ap");
    assert_eq!(ap.namespace(NAME).get("ap").await.unwrap().value().unwrap(), "ap");
    ap.namespace("default").put("other", "namespaces continue").await.unwrap();
    for region in ["us", "eu"] {
        wait_for(&world, region, Ok(())).await;
    }

    // A restart gives no lease.
    world.cluster.node("ap").stop().await;
    world.cluster.start_region("ap").await;
    assert_eq!(put(&world, "ap", "refused", 0).await, Err("REGION_ISOLATED".to_owned()));
    world.heal();
    wait_for(&world, "ap", Ok(())).await;
    assert!(ap.namespace(NAME).get("refused").await.unwrap().value().is_none());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cut_stops_both_of_two_holders_until_one_is_fenced() {
    let world = World::start().await;
    world.create(NAME, pb::Rule::Lww, read_only(&["us", "eu"])).await;
    wait_for(&world, "eu", Ok(())).await;
    // Both still reach ap, which holds nothing.
    world.cut("us", "eu");
    for region in ["us", "eu"] {
        wait_for(&world, region, Err("REGION_ISOLATED")).await;
    }
    let us = world.client("us");
    us.admin().fence_region("eu").await.unwrap();
    wait_for_membership(&us, "eu", pb::Membership::Fenced).await;
    wait_for(&world, "us", Ok(())).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forced_home_writes_alone_until_the_former_one_has_returned() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create(NAME, pb::Rule::Lww, homed(&["us", "eu"], pb::FailoverMode::Manual)).await;
    wait_for(&world, "us", Ok(())).await;
    world.cut_off("us");
    wait_for(&world, "us", Err("REGION_ISOLATED")).await;
    world.fail_over("eu", NAME).await;
    wait_for(&world, "eu", Ok(())).await;
    // Any lease has ended.
    tokio::time::sleep(ISOLATION_AFTER).await;
    assert_eq!(put(&world, "eu", "later", 0).await, Ok(()));

    world.heal();
    wait_for(&world, "us", Err("NOT_HOME")).await;
    wait_until_known(&world, &["eu"]).await;
    world.cut_off("us");
    wait_for(&world, "eu", Err("REGION_ISOLATED")).await;
    world.stop().await;
}

/// The home is cut off. It stops before another opens, which has all writes that a majority
/// has acknowledged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_home_stops_before_another_opens_with_all_acknowledged_writes() {
    let world = World::start().await;
    world.create(NAME, pb::Rule::Lww, homed(&ALL, pb::FailoverMode::Auto)).await;
    wait_until_known(&world, &ALL).await;
    wait_for(&world, "us", Ok(())).await;
    // Only ap acknowledges these writes, and eu becomes the home.
    world.cut("us", "eu");
    let acknowledged: Vec<_> = (0..8).map(|number| format!("acknowledged-{number}")).collect();
    for key in &acknowledged {
        wait_until("ap acknowledges", async || put(&world, "us", key, 1).await.is_ok()).await;
    }
    world.cut_off("us");

    let deadline = Instant::now() + TIMEOUT;
    while put(&world, "eu", "k0", 0).await.is_err() {
        assert!(Instant::now() < deadline, "{:#?}", world.status("eu", NAME).await);
        assert!(put(&world, "ap", "k0", 0).await.is_err(), "eu has the lower number");
        tokio::time::sleep(PAUSE).await;
    }
    assert_eq!(put(&world, "us", "k0", 0).await, Err("REGION_ISOLATED".to_owned()));
    wait_for(&world, "eu", Ok(())).await;
    let stored = values(&world.client("eu"), NAME).await;
    for key in &acknowledged {
        assert!(stored.iter().any(|(it, _)| it == key.as_bytes()), "{key} is missing");
    }

    world.heal();
    wait_for(&world, "us", Err("NOT_HOME")).await;
    wait_until_known(&world, &ALL).await;
    for region in ALL {
        assert_eq!(home_in(&world, region).await, "eu");
    }
    world.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn new_leaders_confirm_and_are_confirmed() {
        let mut world = World::start_with(&[("us", 1), ("eu", 3)], |_| {}).await;
        world.create(NAME, pb::Rule::Lww, read_only(&["us", "eu"])).await;
        wait_for(&world, "eu", Ok(())).await;
        let shards = world.client("eu").admin().list_shards().await.unwrap();
        let leader = usize::try_from(shards[0].leader_node_id).unwrap();
        // The node of us is the first one.
        world.cluster.nodes[leader].stop().await;
        // The leases of the old leaders end.
        tokio::time::sleep(ISOLATION_AFTER).await;
        for region in ["us", "eu"] {
            wait_for(&world, region, Ok(())).await;
        }
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn automatic_failover_is_switched_on_and_off_and_allows_planned_moves() {
        let world = World::start().await;
        world.create(NAME, pb::Rule::Lww, with_home(held_by(&ALL), "us")).await;
        world.apply(NAME, homed(&ALL, pb::FailoverMode::Auto)).await;
        assert_eq!(put(&world, "us", "k0", 0).await, Ok(()), "it waits for its first lease");
        world.apply(NAME, with_home(homed(&ALL, pb::FailoverMode::Auto), "ap")).await;
        assert_eq!(
            put(&world, "ap", "k0", 0).await,
            Ok(()),
            "it waits for a lease in the new epoch"
        );

        world.apply(NAME, with_home(homed(&ALL, pb::FailoverMode::Manual), "ap")).await;
        world.cut_off("ap");
        wait_for(&world, "ap", Err("REGION_ISOLATED")).await;
        let level = Some(pb::read_consistency::Level::Global(pb::Global::default()));
        let (namespace, consistency) = (NAME.to_owned(), Some(pb::ReadConsistency { level }));
        let get = pb::GetRequest { namespace, key: "k0".into(), consistency, ..Default::default() };
        let refused = KvServiceClient::new(world.channel("ap").await).get(get).await.unwrap_err();
        assert_eq!(reason(&refused), "REGION_ISOLATED");
        // The promises of the others to the home end.
        tokio::time::sleep(ISOLATION_AFTER).await;
        assert_eq!(home_in(&world, "us").await, "ap");
        world.stop().await;
    }

    /// Cutting off another holder moves nothing, and neither does a cut between it and the home.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_home_that_a_majority_hears_stays() {
        let world = World::start().await;
        world.create(NAME, pb::Rule::Lww, homed(&ALL, pb::FailoverMode::Auto)).await;
        wait_until_known(&world, &ALL).await;
        let cuts: [&dyn Fn(); 2] = [&|| world.cut_off("eu"), &|| world.cut("us", "eu")];
        for cut in cuts {
            cut();
            // Every lease and promise from before the cut ends.
            tokio::time::sleep(ISOLATION_AFTER * 3).await;
            wait_for(&world, "us", Ok(())).await;
            world.heal();
        }
        wait_until("all have the write", async || put(&world, "us", "last", 2).await.is_ok()).await;
        for region in ALL {
            assert_eq!(home_in(&world, region).await, "us");
        }
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_third_region_takes_over_if_the_new_home_is_lost_before_it_opens() {
        let names = ["us", "eu", "ap", "sa", "af"];
        let world = World::start_with(&names.map(|name| (name, 1)), |_| {}).await;
        world.create(NAME, pb::Rule::Lww, homed(&names, pb::FailoverMode::Auto)).await;
        wait_until_known(&world, &names).await;
        world.cut_off("us");
        wait_until("eu takes over", async || home_in(&world, "ap").await == "eu").await;
        world.cut_off("eu");
        wait_for(&world, "ap", Ok(())).await;
        let refusals = ["us", "eu", "sa", "af"].map(async |region| {
            for key in keys() {
                assert!(put(&world, region, &key, 0).await.is_err(), "{region} is open, too");
            }
        });
        futures::future::join_all(refusals).await;
        world.stop().await;
    }
}

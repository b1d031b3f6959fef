//! Failovers and dry runs, which need the state of every shard.

use tombolo_testing::{
    wait_for_membership, wait_until_equal,
    world::{held_by, held_by_all, with_home},
};

use super::*;

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_placed_region_replaces_a_silent_home() {
        let (world, leader) = start(&[("us", 1), ("eu", 4), ("ap", 1), ("sa", 1)]).await;
        let mut policy = with_home(held_by(&["us", "eu", "ap", "sa"]), "us");
        policy.set_on_isolation(pb::OnIsolation::ReadOnly);
        policy.isolation_after = Duration::from_secs(5).try_into().ok();
        let writes = policy.writes.as_mut().unwrap();
        writes.set_elsewhere(pb::Elsewhere::Refuse);
        writes.set_failover(pb::FailoverMode::Auto);
        world.create(NAME, pb::Rule::Lww, policy).await;
        let (us, eu) = (&world.cluster.nodes[0], &world.cluster.nodes[leader]);
        wait_for_puts(us, NAME, "OK").await;
        for region in ["eu", "ap", "sa"] {
            let is_known = async || world.status(region, NAME).await.is_ok_and(|it| it.finished);
            wait_until("the progress has arrived", is_known).await;
        }

        // Otherwise, these would take over if eu is slow.
        world.cut("ap", "sa");
        world.cut_off("us");
        let mut last = None;
        let is_published = wait_until("eu is the open home", async || {
            let status = world.status("eu", NAME).await.ok();
            let state =
                status.map(|it| (it.namespace.and_then(|it| it.policy?.writes), it.regions));
            if last != state {
                eprintln!("{state:?}");
                last = state;
            }
            last.iter().flat_map(|it| &it.1).any(|it| it.region == "eu" && it.open)
        });
        tokio::join!(is_published, wait_for_puts(eu, NAME, "OK"));
        for key in keys("late-") {
            assert_eq!(put(us, NAME, &key).await, "REGION_ISOLATED");
        }
        world.heal();
        wait_for_puts(us, NAME, "NOT_HOME").await;
        wait_until_equal(&world.client("us"), &world.client("eu"), NAME).await;
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_shard_without_hosts_prevents_a_failover_but_not_a_fence() {
        let (mut world, leader) = start(&[("us", 1), ("eu", 6)]).await;
        world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "us")).await;
        // The catalog keeps three of its five voters.
        let [voters, hosts] =
            [catalog_shard(), data_shard()].map(|it| world.cluster.hosts("eu", it));
        let learner =
            nodes_of_eu(&world.cluster).into_iter().find(|it| !voters.contains(it)).unwrap();
        if !hosts.contains(&learner) {
            world.cluster.move_replica(data_shard(), hosts[0], learner).await;
        }
        world.cut_off("us");
        for host in world.cluster.hosts("eu", data_shard()) {
            world.cluster.nodes[host].stop().await;
        }

        let request = pb::FailOverRequest { name: NAME.to_owned(), ..Default::default() };
        let refusal = world.namespaces("eu").await.fail_over(request).await.unwrap_err();
        let names_shard = refusal.message().contains(&format!("no host of shard {}", data_shard()));
        assert!(names_shard, "{refusal}\n{}", world.cluster.describe_placement("eu"));
        let eu = world.cluster.nodes[leader].client().await;
        eu.admin().fence_region("us").await.unwrap();
        wait_for_membership(&eu, "us", pb::Membership::Fenced).await;

        start_stopped(&mut world.cluster).await;
        world.fail_over("eu", NAME).await;
        wait_for_puts(&world.cluster.nodes[leader], NAME, "OK").await;
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_dry_run_counts_the_keys_and_the_unreplicated_writes_of_all_shards() {
        let (world, _) = start(&[("eu", 4), ("us", 1)]).await;
        world.create(NAME, pb::Rule::Lww, held_by(&["us", "eu"])).await;
        world.client("us").admin().pause_link("eu").await.unwrap();
        tombolo_testing::wait_until_paused(&world.client("us")).await;
        for key in keys("seat-") {
            world.client("eu").namespace(NAME).put(key, "v").await.unwrap();
        }
        let policy = Some(held_by(&["us"]));
        let request = pb::UpdateNamespaceRequest {
            namespace: Some(pb::Namespace { name: NAME.into(), policy, ..Default::default() }),
            validate_only: true,
            ..Default::default()
        };
        let mut change = pb::RegionChange::default();
        wait_until("both regions have counted the namespace", async || {
            let reply = world.namespaces("eu").await.update_namespace(request.clone()).await;
            change = reply.unwrap().into_inner().plan.unwrap().regions.remove(0);
            change.keys.is_some() && change.handover_writes.is_some()
        })
        .await;
        assert_eq!((change.keys, change.handover_writes), (Some(2), Some(2)));
        world.stop().await;
    }
}

//! What operators see of a split, and when it is refused: commands, the overview, events and metrics.

use serde_json::{Value, json};
use tombolo_client::proto as pb;
use tombolo_testing::{
    Cluster, Outcome, SplitStep, US_AND_EU, free_address, metric, wait_until,
    world::{World, held_by_all, with_home},
};

use crate::{api::activity::events, processes::everyday::run_on_terminal};

/// Runs `tombolo ctl` in us.
async fn ctl(cluster: &Cluster, line: &str) -> Outcome {
    cluster.command("us", &format!("ctl {line}")).await
}

/// Waits until `ctl status` shows a text, because an overview may be a few seconds old. It must never fail.
async fn wait_until_shown(cluster: &Cluster, line: &str, text: &str) {
    let is_shown = async || ctl(cluster, line).await.succeeds().contains(text);
    wait_until(&format!("`{line}` shows `{text}`"), is_shown).await;
}

/// One field of all shards in a command's output.
fn column(output: &Value, field: &str) -> Vec<Value> {
    output["shards"].as_array().unwrap().iter().map(|shard| shard[field].clone()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_joins_is_named_until_it_is_fenced() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let admin = cluster.client("us").await.admin();
    admin.add_region("ap", 3, vec![free_address()]).await.unwrap();
    ctl(&cluster, "shards split 2 --yes").await.refuses("region ap is joining");
    admin.fence_region("ap").await.unwrap();
    ctl(&cluster, "shards split 2 --yes --wait -o table").await.shows("every region has 2 shards");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unfinished_policy_change_is_named() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create("stock", pb::Rule::Lww, held_by_all()).await;
    world.cluster.wait_for_newest_level().await;
    world.cut_off("eu");
    world.update("stock", with_home(held_by_all(), "us")).await.unwrap();
    ctl(&world.cluster, "shards split 4 --yes").await.refuses("policy of namespace stock");
    world.heal();
    let admin = world.client("us").admin();
    wait_until("the split can begin", async || admin.check_split(4).await.is_ok()).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listings_have_the_new_ids_and_clients_get_positions() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    client.namespace("default").put("key", "value").await.unwrap();
    ctl(&cluster, "shards split 4 --yes --wait").await.succeeds();

    let described = client.admin().cluster().await.unwrap();
    assert_eq!((described.founding_shard_count, described.shard_ids), (1, vec![3, 4, 5, 6]));
    assert!(described.leaders.iter().map(|it| it.shard).eq(0..described.shard_count));
    assert!(described.hosts.iter().map(|it| it.shard).eq(0..4));
    let listed = ctl(&cluster, "shards list -o json").await.json();
    assert_eq!(column(&listed, "shard"), [0, 3, 4, 5, 6]);
    assert_eq!(json!(column(&listed, "position")), json!([null, 0, 1, 2, 3]));
    ctl(&cluster, "placement status --wait -o table").await.shows("4 shards on 1 node");
    wait_until_shown(&cluster, "status --fail -o table", "4 shards").await;

    let busiest = column(&ctl(&cluster, "top -o json").await.json(), "shard");
    let hot = ctl(&cluster, "hot-keys -o json").await.json();
    assert_eq!((busiest.len(), &busiest[0]), (4, &hot["keys"][0]["shard"]));
    for text in [
        "the region began to split into 4",
        "shard 2 was split into shards 5 and 6",
        "the region now has 4",
    ] {
        assert_eq!(events::wait_for(&client, "split", text).await, 1);
    }
    let request = pb::ListEventsRequest { kinds: vec!["move".to_owned()], ..Default::default() };
    let moves = client.admin().list_events(request).await.unwrap().events;
    assert!(moves.iter().all(|it| it.shard == Some(0)), "{moves:?}");
    assert_eq!(metric(&cluster.nodes[0], "tombolo_split_shards").await, 4.0);
    cluster.stop().await;
}

mod real_time {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_command_explains_and_asks_before_it_splits() {
        let cluster = Cluster::start(&[("us", 1)], 3).await;
        for (count, problem) in
            [(0, "never merge"), (9, "one of 6, 12, 24"), (65_542, "at most 768")]
        {
            ctl(&cluster, &format!("shards split {count} --yes")).await.fails(2, problem);
        }
        let plan = ctl(&cluster, "shards split 12 --dry-run --yes --wait").await.reports();
        for part in
            ["3 -> 6 -> 12", "cannot be undone", "us: about", "snapshot", "key and dot", "hash tag"]
        {
            assert!(plan.contains(part), "{plan}");
        }
        ctl(&cluster, "shards split 6").await.fails(2, "--yes");
        let address = &cluster.addresses("us")[0];
        assert_eq!(run_on_terminal(address, "ctl shards split 6", "y\n").await.0, 1);
        assert_eq!(cluster.roster("us").split, None);

        let (code, screen) = run_on_terminal(address, "ctl shards split 6 --wait", "6\n").await;
        assert!(code == 0 && screen.contains("every region has 6 shards"), "{screen}");
        let repeated = ctl(&cluster, "shards split 6 -o json").await.json();
        assert!(
            repeated["previousCount"] == 6 && repeated["split"]["finished"] == true,
            "{repeated}"
        );
        ctl(&cluster, "shards split 3 --yes").await.fails(2, "never merge");
        cluster.stop().await;
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn waiting_names_the_region_that_holds_it_up_and_outlasts_restarts() {
        let mut cluster = Cluster::start(&US_AND_EU, 1).await;
        cluster.wait_for_newest_level().await;
        cluster.suspend_splits_before("eu", Some(SplitStep::Prepare));
        let mut waiting = cluster.command("us", "ctl shards split 2 --yes --wait -o table").spawn();
        waiting.wait_for_output("us 1 of 2 shards, eu 1 of 2").await;
        waiting.wait_for_output("us: region eu has not prepared shard 0").await;
        ctl(&cluster, "shards list -o table").await.shows("region eu has not prepared shard 0");
        wait_until_shown(&cluster, "status -o table", "splitting: us 1 of 2 shards").await;
        ctl(&cluster, "placement status -o table").await.shows(": splitting");
        wait_until("the split is idle", async || {
            metric(&cluster.nodes[0], "tombolo_split_idle_seconds").await > 0.0
        })
        .await;
        let described = cluster.client("us").await.admin().cluster().await.unwrap();
        assert_eq!((described.shard_count, described.shard_ids), (2, vec![0, 0]));

        for node in &mut cluster.nodes {
            node.stop().await;
            node.start().await;
        }
        waiting.end().await.shows("every region has 2 shards");
        assert_eq!(cluster.shard_ids("eu").len(), 2);
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_region_that_seals_later_is_no_problem() {
        let (cluster, us, eu) = Cluster::start_pair(2).await;
        cluster.wait_for_newest_level().await;
        cluster.suspend_splits_before("eu", Some(SplitStep::Seal));
        us.admin().split_shards(4).await.unwrap();
        for client in [&us, &eu] {
            wait_until("the links are catching up, and nothing is wrong", async || {
                let overview = client.admin().overview(Default::default()).await.unwrap();
                let is_catching_up = |it: &pb::RegionLink| it.state() == pb::LinkState::CatchingUp;
                let mut regions = overview.regions.iter().filter_map(|it| it.region.as_ref());
                regions.all(|it| it.state() == pb::RegionState::Up)
                    && overview.problems.is_empty()
                    && overview.links.iter().all(is_catching_up)
            })
            .await;
        }
        cluster.stop().await;
    }
}

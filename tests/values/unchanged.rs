//! Writes that require a value to be as it was read.

use std::time::Duration;

use tombolo_client::{ConflictFilter, Operations};
use tombolo_proto::v1 as pb;
use tombolo_testing::{
    US_AND_EU, no_cleanup, wait_until,
    world::{World, held_by_all},
};

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expiry_is_a_change_before_the_value_is_deleted() {
    let world = World::start_with(&[("us", 1)], no_cleanup).await;
    let us = world.client("us");
    world.cluster.wait_for_newest_level().await;
    for (name, rule) in [("a", pb::Rule::Json), ("b", pb::Rule::Lww), ("c", pb::Rule::Siblings)] {
        us.admin().create_namespace(name, rule).await.unwrap();
        let keys = us.namespace(name);
        let before = keys.put("k", "1").ttl(Duration::from_millis(1)).await.unwrap().context;
        let has_expired = async || keys.get("k").await.unwrap().versions.is_empty();
        wait_until("it has expired", has_expired).await;
        let refused = keys.put("k", "2").if_unchanged(&before).await.unwrap_err();
        assert_eq!(refused.reason(), Some("CONFLICT_MOVED"), "{rule:?}");

        let absent = keys.get("k").await.unwrap().context;
        let put = keys.put("k", "3").ttl(HOUR).context(&absent).if_unchanged(&absent);
        let written = put.await.unwrap();
        assert!(!written.conflict, "{rule:?}");
        keys.delete("k").if_unchanged(&written.context).await.unwrap();
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_field_of_a_map_is_restored_unless_it_has_changed() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create("maps", pb::Rule::Map, held_by_all()).await;
    world.cluster.wait_for_newest_level().await;
    let [us, eu] = ["us", "eu"].map(|region| world.client(region).namespace("maps"));
    let assign = |name, value: &str| Operations::new().field(["at", name]).assign(value);
    world.cut("us", "eu");
    us.mutate("k", assign("city", "us").ttl(HOUR)).await.unwrap();
    eu.mutate("k", assign("city", "eu").ttl(HOUR)).await.unwrap();
    world.heal();
    eu.mutate("k", assign("zip", "1")).ack_regions(1).await.unwrap();
    let ledger = world.client("us").conflicts("maps");
    let id = ledger.list(&ConflictFilter::default(), 1).await.unwrap().rows.remove(0).id;

    for change in [assign("city", "newer"), Operations::new().field(["at"]).delete()] {
        let outdated = ledger.get(&id).await.unwrap().context;
        // The tombstone stays.
        world.cut("us", "eu");
        us.mutate("k", change).await.unwrap();
        let refused = ledger.restore(&id, outdated).await.unwrap_err();
        assert_eq!(refused.reason(), Some("CONFLICT_MOVED"));
    }

    let show = format!("ctl conflict show {id} -n maps -o table");
    let shown = world.cluster.command("us", &show).await.succeeds();
    let command = shown.lines().last().unwrap().replace("  tombolo ", "").replace('\'', "");
    us.mutate("k", assign("zip", "2")).await.unwrap();
    world.cluster.command("us", &command).await.succeeds();
    let pb::GetConflictResponse { conflict, current, .. } = ledger.get(&id).await.unwrap();
    let pb::Conflict { loser, review, .. } = conflict.unwrap();
    let content = |it: pb::Version| (it.value, it.expire_time);
    assert_eq!(current.into_iter().map(content).collect::<Vec<_>>(), [content(loser.unwrap())]);
    assert_eq!(review.unwrap().outcome(), pb::ReviewOutcome::Restored);
    assert_eq!(us.get("k").field(["at", "zip"]).await.unwrap().value().unwrap(), "2");
    world.stop().await;
}

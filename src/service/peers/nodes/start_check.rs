//! Runs a node's start check ([`StartCheck`]). Only leaders hear the other regions, so a follower asks its
//! leader, and then applies all that the leader has. In a running region, that takes two round trips.
//!
//! Any shard may reveal that the whole region is old. So the node first waits for all of them, also for those
//! that it lacks. A replica that finds its leader after that, or opens later, is still checked before it writes.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::{join, join_all};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    Member, NamespaceId, ShardId,
    codec::{Reader, Writer},
};
use tombolo_edge::{
    ask::{Answers, Question, ask_all_shards, ask_shards, decode},
    gateway::Gateway,
    hosts::Route,
    reason::Reason,
};
use tombolo_shard::{Consistency, Shard, Shards, StartCheck};
use tonic::{Status, metadata::MetadataMap};

/// Metadata of `ReadIndex`: the leader must refuse until it has heard the other regions.
const HEARD_PEERS: &str = "x-tombolo-heard-peers";
/// A shard without a leader, or a link that fails halfway, must not block the node.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Between attempts, a node may learn that its replica has been replaced.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The part of the check that all replicas of a node wait for.
#[derive(Default)]
struct RegionCheck {
    /// Fires when any replica has reached its leader.
    begun: CancellationToken,
    ended: CancellationToken,
}

/// Releases the writes that wait for a check which will not end.
struct AbandonOnDrop<'a>(&'a Shards, &'a Shard);

impl Drop for AbandonOnDrop<'_> {
    fn drop(&mut self) {
        self.0.set_start_check(self.1, StartCheck::Abandoned);
    }
}

/// Runs the check for every present and future replica, until `shutdown` fires.
pub async fn check_start(gateway: Arc<Gateway>, shutdown: CancellationToken) {
    let region = RegionCheck::default();
    let replicas =
        gateway.shards().in_each_replica(|shard| check_replica(&gateway, &region, shard));
    shutdown.run_until_cancelled(join(check_region(&gateway, &region), replicas)).await;
}

async fn check_region(gateway: &Gateway, region: &RegionCheck) {
    let shards = gateway.shards();
    region.begun.cancelled().await;
    let compare = async {
        let mut left = not_compared(gateway, shards.ids().collect()).await;
        while !left.is_empty() {
            sleep(POLL_INTERVAL).await;
            // The children of a shard that has split meanwhile are compared in its place.
            let (tree, map) = (shards.topology().tree(), shards.topology().splits.map());
            let successors = |id| if id == tree.catalog() { vec![id] } else { map.leaves_of(id) };
            left = not_compared(gateway, left.into_iter().flat_map(successors).collect()).await;
        }
    };
    if timeout(TIMEOUT, compare).await.is_err() {
        tombolo_log::warn!("serving before all shards were compared with the other regions");
    }
    // `follow_catalog` reports errors.
    let _ = (shards.reload_catalog(), shards.reload_access_policy());
    region.ended.cancel();
}

/// Asks these shards once. Returns those that are not known to have heard the other regions.
async fn not_compared(gateway: &Gateway, mut left: Vec<ShardId>) -> Vec<ShardId> {
    let (shards, deadline) = (gateway.shards(), Instant::now() + ATTEMPT_TIMEOUT);
    let (mut local, mut remote) = (Vec::new(), Vec::new());
    for &id in &left {
        match shards.serving(id) {
            Some(shard) => {
                local.push(async move { is_compared(gateway, &shard).await.then_some(id) })
            }
            None => remote.push(id),
        }
    }
    let remote = ask_shards(gateway, remote, &ComparedMember {}, deadline);
    let (mut done, answers) = join(join_all(local), remote).await;
    for (id, answer) in answers.answered {
        if let Ok(member) = Member::decode(&mut Reader::new("member", answer)) {
            shards.learn_member(member);
            done.push(Some(id));
        }
    }
    left.retain(|&id| !done.contains(&Some(id)));
    left
}

async fn check_replica(gateway: &Gateway, region: &RegionCheck, shard: Shard) {
    let shards = gateway.shards();
    let _abandon = AbandonOnDrop(shards, &shard);
    let set = |check| shards.set_start_check(&shard, check);
    let without_leader = async {
        region.begun.cancelled().await;
        set(StartCheck::Running);
        region.ended.cancelled().await;
        set(StartCheck::Waiting);
        std::future::pending::<()>().await;
    };
    // Cancellation safe: both branches only wait.
    tokio::select! {
        () = shard.group().catch_up() => {}
        () = without_leader => {}
    }
    region.begun.cancel();
    set(StartCheck::Running);
    let compare = async {
        while !is_compared(gateway, &shard).await {
            sleep(POLL_INTERVAL).await;
        }
        region.ended.cancelled().await;
        if shard.id() == shards.catalog_shard().id() {
            // It may have caught up only after the region's check.
            let _ = (shards.reload_catalog(), shards.reload_access_policy());
        }
        set(StartCheck::Compared);
        while shard.trust().lacks_policies() {
            shard.group().expect_entries();
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(TIMEOUT, compare).await.is_err() {
        tombolo_log::info!(shard = %shard.id(), "the start check of a replica has timed out");
    }
    set(StartCheck::Done);
}

/// Whether this replica has what its leader has learned from the other regions.
async fn is_compared(gateway: &Gateway, shard: &Shard) -> bool {
    let mut metadata = MetadataMap::new();
    metadata.insert(HEARD_PEERS, 1_u32.into());
    let (latest, deadline) = (Consistency::Linearizable, Instant::now() + ATTEMPT_TIMEOUT);
    let catch_up = || gateway.prepare_read(shard, NamespaceId::CATALOG, &latest, deadline);
    match shard.leader() {
        // A replica that is being rebuilt serves nothing.
        _ if shard.check_not_rebuilding().is_err() => true,
        _ if shard.is_leader() => catch_up().await.is_ok() && shard.trust().has_heard_peers(),
        Some(leader) => {
            gateway.read_index_from(leader, shard, metadata, deadline).await.is_ok()
                && catch_up().await.is_ok()
        }
        None => false,
    }
}

/// This region's membership in each shard that has a leader with a majority.
pub(crate) async fn ask_members(
    gateway: &Gateway,
    deadline: Instant,
) -> Result<Answers<Member>, Status> {
    let Answers { answered, failed } = ask_all_shards(gateway, &ComparedMember {}, deadline).await;
    let members = answered.iter().map(|(&id, answer)| decode(answer).map(|member| (id, member)));
    Ok(Answers { answered: members.collect::<Result<_, _>>()?, failed })
}

/// Asks a leader for this region's membership, once it has heard the other regions.
#[derive(Clone, prost::Message)]
pub struct ComparedMember {}

impl Question for ComparedMember {
    const NAME: &'static str = "compared-member";
    const INCLUDES_CATALOG: bool = true;
    const ROUTE: Route = Route::Leader;
    type Answer = Bytes;
    type Context = Gateway;

    async fn answer(&self, gateway: &Gateway, shard: &Shard, _: Instant) -> Result<Bytes, Status> {
        if !is_compared(gateway, shard).await {
            return Err(not_heard(shard));
        }
        let member = shard.own_member();
        Ok(Writer::exact(|writer| member.encode(writer)))
    }
}

/// The leader's part. Does nothing for other calls of `ReadIndex`.
pub(crate) fn check_heard_if_asked(metadata: &MetadataMap, shard: &Shard) -> Result<(), Status> {
    if metadata.contains_key(HEARD_PEERS) && !shard.trust().has_heard_peers() {
        return Err(not_heard(shard));
    }
    Ok(())
}

fn not_heard(shard: &Shard) -> Status {
    let text = "the leader has not heard from the other regions yet";
    Reason::NoLeader.in_shard(text, shard.id())
}

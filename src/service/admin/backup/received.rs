//! Checks whether the pins have whole commits of other regions, and of this region's earlier incarnations.
//!
//! An actor's commits are whole in two cases:
//! * Every pin is at the actor's agreed cut (`origins`): it has the cut's writes, and no later part.
//! * The region has no incomplete commit of the actor, and no shard has applied a part of it since its pin.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{Actor, Dot, NamespaceId, ShardId, erasure::Erased, pending::OriginCut};
use tombolo_edge::{
    ask::{Question, ask_all_shards, decode, encode},
    gateway::Gateway,
    hosts::Route,
    reason::Reason,
};
use tombolo_shard::Shard;
use tombolo_tasks::blocking;
use tonic::Status;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    origins::{Steps, read_cuts},
    snapshots::{BackupSnapshots, Pin},
};
use crate::region::commits::origins_of_incomplete;

/// Of the change log, in one read.
const PAGE_BYTES: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Received {
    /// See [`digest`].
    pub(super) digests: BTreeMap<ShardId, u64>,
    /// The names of the regions whose commits are not known to be whole.
    pub(super) partial_commits_of: Vec<String>,
}

/// Checks the pins with this id, and lets the links continue.
pub(super) async fn check(
    snapshots: &BackupSnapshots,
    id: u64,
    agreed: &BTreeMap<ShardId, Steps>,
    deadline: Instant,
) -> Received {
    try_check(snapshots, id, agreed, deadline).await.unwrap_or_else(|_| {
        let others = snapshots.regions.gateway().topology().others();
        let partial_commits_of = others.into_iter().map(|region| region.name).collect();
        Received { partial_commits_of, ..Received::default() }
    })
}

async fn try_check(
    snapshots: &BackupSnapshots,
    id: u64,
    agreed: &BTreeMap<ShardId, Steps>,
    deadline: Instant,
) -> Result<Received, Status> {
    let answers = ask_all_shards(snapshots, &CheckPin { id }, deadline).await.all()?;
    let (mut unproven, mut reached) = (BTreeSet::new(), Vec::new());
    for (shard, answer) in &answers {
        unproven.append(&mut decode::<BTreeSet<Actor>>(&answer.writers)?);
        let mut steps: Steps = decode(&answer.reached)?;
        steps.retain(|actor, count| {
            agreed.get(shard).and_then(|all| all.get(actor)) == Some(&*count)
        });
        reached.push(steps);
    }
    unproven.retain(|actor| !reached.iter().all(|steps| steps.contains_key(actor)));
    let mut names = BTreeSet::new();
    if !unproven.is_empty() {
        if let Some(torn) = origins_of_incomplete(&snapshots.regions, &unproven, deadline).await {
            names = torn;
            let question = FindLaterParts { id, actors: encode(&std::mem::take(&mut unproven)) };
            for actors in ask_all_shards(snapshots, &question, deadline).await.all()?.values() {
                unproven.append(&mut decode(actors)?);
            }
        }
        let topology = snapshots.regions.gateway().topology();
        names.extend(unproven.iter().map(|actor| topology.region_name(actor.region)));
    }
    let digests = answers.iter().map(|(&shard, answer)| (shard, answer.digest)).collect();
    Ok(Received { digests, partial_commits_of: Vec::from_iter(names) })
}

/// Stands for the parts of other actors in a pin: for the counts of the cuts that it has `reached`, and for all writes
/// of the remaining actors. It is 0 if no other region has committed over several shards.
fn digest(pin: &Pin, reached: &Steps) -> u64 {
    let counts = reached
        .iter()
        .filter(|(_, steps)| **steps > 0)
        .map(|(&actor, &steps)| encode(&(actor, steps)));
    let writes = pin.received().filter(|(_, dot)| !reached.contains_key(&dot.actor));
    counts.chain(writes.map(|write| encode(&write))).fold(0, |sum, bytes| sum ^ xxh3_64(&bytes))
}

/// Whether a new pin has the same parts of other actors as an earlier pin with this digest.
pub(super) async fn has_digest(
    snapshots: &BackupSnapshots,
    pin: &Pin,
    wanted: u64,
    deadline: Instant,
) -> bool {
    if digest(pin, &Steps::new()) == wanted {
        return true;
    }
    let cuts = read_cuts(snapshots, &pin.shard, &[], 0, deadline).await;
    let steps = cuts.into_iter().filter_map(|(origin, cut)| Some((origin, cut.ok()??.steps)));
    digest(pin, &steps.collect()) == wanted
}

/// Whether an actor's writes after `after` and up to `last` may include a part. Blocks on the disk.
fn may_have_part(
    shard: &Shard,
    namespace: NamespaceId,
    actor: Actor,
    mut after: u64,
    last: u64,
) -> bool {
    while after < last {
        let from = Dot { actor, seq: after + 1 };
        let page = shard.store().changes_without(Some(Erased::Keys), namespace, from, PAGE_BYTES);
        let page = page.unwrap_or_default();
        let Some(end) = page.last() else { return true };
        if page
            .iter()
            .any(|change| change.decoded.first_seq <= last && !change.decoded.commit.is_empty())
        {
            return true;
        }
        after = end.decoded.last().seq;
    }
    false
}

fn find_pin(snapshots: &BackupSnapshots, id: u64, shard: &Shard) -> Result<Arc<Pin>, Status> {
    let lost = || Reason::PinLost.in_shard("the shard's leader has no snapshot", shard.id());
    snapshots.find(id, shard.id()).ok_or_else(lost)
}

/// Compares a shard's pin with its cuts, and releases its links.
#[derive(Clone, prost::Message)]
pub struct CheckPin {
    #[prost(uint64, tag = "1")]
    id: u64,
}

#[derive(Clone, prost::Message)]
pub struct CheckedPin {
    /// An encoded set of the other actors with writes in the pin.
    #[prost(bytes = "bytes", tag = "1")]
    writers: Bytes,
    /// The encoded [`Steps`] of the cuts at which the pin is.
    #[prost(bytes = "bytes", tag = "2")]
    reached: Bytes,
    #[prost(fixed64, tag = "3")]
    digest: u64,
}

impl Question for CheckPin {
    const NAME: &'static str = "check the pin of a backup";
    const ROUTE: Route = Route::Leader;
    type Answer = CheckedPin;
    type Context = BackupSnapshots;

    async fn answer(
        &self,
        snapshots: &BackupSnapshots,
        shard: &Shard,
        _: Instant,
    ) -> Result<CheckedPin, Status> {
        let (gateway, cuts): (&Gateway, _) = (snapshots.as_ref(), shard.peers().cuts.of(self.id));
        shard.peers().cuts.release(self.id);
        let pin = find_pin(snapshots, self.id, shard)?;
        // A namespace that has arrived since this pin may be in another one.
        gateway.shards().reload_catalog().map_err(|error| gateway.status(error))?;
        let catalog = gateway.shards().catalog().current();
        let check = move || {
            let mut namespaces = BTreeSet::from_iter(
                catalog.iter().chain(pin.catalog.iter()).map(|namespace| namespace.id),
            );
            namespaces
                .retain(|&id| pin.frontiers.contains_key(&id) || pin.shard.policies().holds(id));
            let is_at = |origin, cut: &OriginCut| {
                namespaces.iter().all(|&id| {
                    let (wanted, pinned) = (cut.last_write(id), pin.last_write(id, origin));
                    wanted <= pinned && !may_have_part(&pin.shard, id, origin, wanted, pinned)
                })
            };
            let reached = cuts.iter().filter(|&(&origin, cut)| is_at(origin, cut));
            let reached = Steps::from_iter(reached.map(|(&origin, cut)| (origin, cut.steps)));
            let writers = BTreeSet::from_iter(pin.received().map(|(_, dot)| dot.actor));
            CheckedPin {
                writers: encode(&writers),
                reached: encode(&reached),
                digest: digest(&pin, &reached),
            }
        };
        Ok(blocking(check).await)
    }
}

/// Asks of which actors in an encoded set a shard may have applied a part since its pin.
#[derive(Clone, prost::Message)]
pub struct FindLaterParts {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(bytes = "bytes", tag = "2")]
    actors: Bytes,
}

impl Question for FindLaterParts {
    const NAME: &'static str = "find parts after a backup";
    const ROUTE: Route = Route::Leader;
    type Answer = Bytes;
    type Context = BackupSnapshots;

    async fn answer(
        &self,
        snapshots: &BackupSnapshots,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<Bytes, Status> {
        snapshots.regions.gateway().read_latest(shard, NamespaceId::DEFAULT, deadline).await?;
        let (pin, mut actors) =
            (find_pin(snapshots, self.id, shard)?, decode::<BTreeSet<Actor>>(&self.actors)?);
        let mut frontiers = shard.store().frontiers();
        frontiers.retain(|&id, _| !id.is_system() && shard.policies().stage_of(id).is_source());
        let find = move || {
            actors.retain(|&actor| {
                frontiers.iter().any(|(&id, now)| {
                    may_have_part(&pin.shard, id, actor, pin.last_write(id, actor), now.get(actor))
                })
            });
            encode(&actors)
        };
        Ok(blocking(find).await)
    }
}

//! Starts and stops the pullers of each shard as this node gains and loses its leadership. They end at
//! the seal, except in the catalog's shard.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tombolo_control::Control;
use tombolo_core::{MemberState, RegionId};
use tombolo_net::Security;
use tombolo_shard::{Shard, catalog::Region};
use tombolo_tasks::RateLimiter;
use tombolo_trace::Tracer;

use crate::{
    channels::LinkChannels,
    config::ReplicationConfig,
    folding,
    puller::Puller,
    relay::Paths,
    repair::{RepairSlots, comparer::Comparer},
    seed::{Copies, SeedSources},
    split, stall,
    status::LinkStatuses,
};

/// All links of a node.
#[derive(Clone)]
pub struct Links {
    pub(crate) control: Control,
    pub(crate) config: ReplicationConfig,
    pub(crate) channels: LinkChannels,
    pub(crate) statuses: Arc<LinkStatuses>,
    repair_slots: RepairSlots,
    rate_limiters: RateLimiters,
    tracer: Tracer,
}

/// By peer.
type RateLimiters = Arc<Mutex<BTreeMap<RegionId, Arc<RateLimiter>>>>;

impl Links {
    /// `tracer` records a span when the change of a traced write is applied.
    pub fn new(
        control: Control,
        config: ReplicationConfig,
        security: Security,
        tracer: Tracer,
    ) -> Self {
        Self {
            channels: LinkChannels::new(control.shards.clone(), &config, security),
            control,
            config,
            statuses: Arc::default(),
            repair_slots: RepairSlots::default(),
            rate_limiters: RateLimiters::default(),
            tracer,
        }
    }

    pub fn statuses(&self) -> Arc<LinkStatuses> {
        Arc::clone(&self.statuses)
    }

    /// Connections that other calls to the same regions may share.
    pub fn channels(&self) -> LinkChannels {
        self.channels.clone()
    }

    pub fn comparer(&self) -> Comparer {
        Comparer(self.clone())
    }

    /// Pulls for every shard that this node leads, until `shutdown` fires.
    pub fn start(&self, shutdown: &CancellationToken) {
        let (stop, tunnels) = (shutdown.clone(), self.channels.tunnels().shutdown.clone());
        self.control.shards.tasks().spawn("links", async move {
            stop.cancelled().await;
            tunnels.cancel();
        });
        let (links, stopping) = (self.clone(), shutdown.clone());
        self.control.shards.spawn_in_each_replica("links", shutdown, move |shard| {
            // In a task of its own, which still removes the statuses after the replica has closed.
            let stop = stopping.child_token();
            let run = links.clone().run_shard(shard.clone(), stop.clone());
            links.control.shards.tasks().spawn("links", run);
            let stop_at_close = stop.clone().drop_guard();
            async move {
                stop.run_until_cancelled(shard.retired()).await;
                drop(stop_at_close);
            }
        });
    }

    /// Runs the pullers of one shard whenever this node leads it.
    async fn run_shard(self, shard: Shard, shutdown: CancellationToken) {
        let Self { control, config, channels, statuses, repair_slots, rate_limiters, tracer } =
            self;
        let leadership = shard.group().leadership();
        let worker = control.shards.tasks().worker("links").waking_on(leadership.clone());
        let worker = worker.waking_on(shard.topology().watch_regions());
        let mut worker = worker.waking_on(shard.store().watch_members()).until(shutdown.clone());
        loop {
            let current_regions = shard.topology().regions();
            let current_members = shard.store().members();
            let stop = shutdown.child_token();
            let pullers = control.shards.tasks().group();
            // Read only once: the loop below notices any later change.
            let term = leadership.borrow().term;
            let was_leader = shard.is_leader();
            if was_leader {
                pullers.spawn("folding", folding::run(shard.clone(), stop.clone()));
                let stalls = stall::run(shard.clone(), Arc::clone(&statuses), stop.clone());
                pullers.spawn("stall detection", stalls);
                if shard.id() == shard.topology().catalog_shard() {
                    let adopt = split::adopt_decisions(control.clone(), Arc::clone(&statuses));
                    pullers.spawn("split decisions", stop.clone().run_until_cancelled_owned(adopt));
                }
                let others = shard.topology().others();
                // Includes fenced and removed regions: other regions relay their changes.
                let origins = others.iter().map(|peer| peer.id);
                let distant =
                    others.iter().filter(|peer| !channels.tunnels().is_neighbor(&peer.name));
                let distant = distant.map(|peer| peer.id).collect();
                let paths = Arc::new(Paths::new(origins, distant, config.relay_after));
                let (seed_sources, copies) = (SeedSources::default(), Copies::default());
                let is_asked = |peer: &Region| {
                    current_members.get(peer.id).state != MemberState::Removed
                        && !peer.link_addresses.is_empty()
                };
                for peer in others.into_iter().filter(is_asked) {
                    let is_pulled = !current_members.get(peer.id).state.is_excluded();
                    let rate_limiter = Arc::clone(rate_limiters.lock().entry(peer.id).or_default());
                    let puller = Puller {
                        shard: shard.clone(),
                        control: control.clone(),
                        peer,
                        seed_sources: seed_sources.clone(),
                        copies: copies.clone(),
                        channels: channels.clone(),
                        statuses: Arc::clone(&statuses),
                        paths: Arc::clone(&paths),
                        rate_limiter,
                        repair_slots: repair_slots.clone(),
                        config: config.clone(),
                        tracer: tracer.clone(),
                    };
                    let compare = puller.clone().compare_if_not_pulled(stop.clone());
                    // They would take the deleted data of a closed replica for lost writes.
                    pullers.spawn("link", shard.until_closed(compare));
                    if is_pulled {
                        let announce = puller.clone().announce_splits(stop.clone());
                        pullers.spawn("link", shard.until_closed(announce));
                        pullers.spawn("link", shard.until_closed(puller.run(stop.clone())));
                    }
                }
            }
            // A leader in between may have discarded what a running repair has staged.
            let is_unchanged = || {
                leadership.borrow().term == term
                    && *shard.topology().regions() == *current_regions
                    && shard.store().members() == current_members
            };
            while shard.is_leader() == was_leader && (!was_leader || is_unchanged()) {
                if worker.next_pass().await.is_none() {
                    break;
                }
            }
            let lost_leadership = !shard.is_leader() || shutdown.is_cancelled();
            stop.cancel();
            pullers.wait().await;
            statuses.remove_shard(shard.id());
            if lost_leadership {
                shard.peers().clear();
            }
            if shutdown.is_cancelled() || leadership.has_changed().is_err() {
                return;
            }
        }
    }
}

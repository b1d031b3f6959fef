//! A link during a split: exchanges the state of both regions, and waits for the one that is behind.
//!
//! Not here: the messages ([`crate::split`]).

use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tombolo_backoff::Backoff;
use tombolo_core::{MemberState, NamespaceId, split::SplitDecision};
use tombolo_proto::internal::v1 as pb;
use tombolo_shard::PeerSplit;

use super::{Contact, PullError, Puller};
use crate::{split, status::LinkPhase};

/// How often a shard that must split checks whether it is prepared.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The longest time between two exchanges of a prepared shard.
const PREPARED_INTERVAL_MAX: Duration = Duration::from_secs(1);

impl Puller {
    /// Tells the peer of a decision and of the prepared shard, and asks for its state, until `shutdown`
    /// fires. It needs no stream, so a link that is paused, refused or behind does not hold up a split.
    pub(crate) async fn announce_splits(self, shutdown: CancellationToken) {
        // Cancellation safe: an exchange can be repeated.
        let all = async {
            tokio::join!(
                self.announce_decisions(),
                self.announce_prepared(),
                self.keep_checking_descendants()
            )
        };
        shutdown.run_until_cancelled(all).await;
    }

    pub(super) async fn until_split_is_due(&self) {
        let splits = &self.shard.topology().splits;
        let mut decisions = splits.watch_decision();
        while !splits.must_split(self.shard.id()) && decisions.changed().await.is_ok() {}
    }

    async fn announce_decisions(&self) {
        let topology = self.shard.topology();
        // A change of the membership restarts the links.
        if self.shard.id() != topology.catalog_shard()
            || self.shard.own_member().state != MemberState::Active
        {
            return;
        }
        let (mut decisions, mut address) = (topology.splits.watch_decision(), None);
        let mut known = SplitDecision::initial(topology.tree());
        let mut backoff = Backoff::new(self.config.retry_min, self.config.retry_max);
        while decisions.wait_for(|&it| !known.includes(it)).await.is_ok() {
            match self.exchange_state(&mut address).await.filter(|&it| !known.includes(it)) {
                Some(decision) => {
                    known = known.join(decision);
                    backoff.reset();
                }
                None => sleep(backoff.next_pause()).await,
            }
        }
    }

    async fn announce_prepared(&self) {
        let (shard, mut address) = (&self.shard, None);
        let mut backoff = Backoff::new(CHECK_INTERVAL, PREPARED_INTERVAL_MAX);
        while !shard.is_sealed() {
            self.until_split_is_due().await;
            if shard.is_prepared() && shard.peers().splits.of(self.peer.id) != PeerSplit::Sealed {
                self.exchange_state(&mut address).await;
                sleep(backoff.next_pause()).await;
            } else {
                backoff.reset();
                sleep(CHECK_INTERVAL).await;
            }
        }
    }

    /// Returns the peer's decision, if it answers. `leader` is where it last did.
    async fn exchange_state(&self, leader: &mut Option<String>) -> Option<SplitDecision> {
        let mut search = self.leader_search();
        search.follow(leader.take().as_deref());
        while let Some(address) = search.next() {
            let open = pb::Open { split_only: true, ..self.first_message(self.shard.own_member()) };
            match Box::pin(self.send_open(&address, open)).await {
                Ok((_, opened)) => {
                    *leader = Some(address);
                    return split::decision_in(self.shard.topology(), &opened.split?);
                }
                Err(PullError::Splitting(_)) => break,
                Err(error) => search.follow(error.leader_hint()),
            }
        }
        None
    }

    /// Takes the peer's state from a handshake or a heartbeat. Fails if the peer has other shards.
    pub(super) fn hear_split(&self, state: &pb::LinkSplit) -> Result<(), PullError> {
        let (topology, peer) = (self.shard.topology(), self.peer.id);
        split::offer_decision(&self.control.shards, &self.statuses, peer, state);
        split::record_state(&self.shard, peer, state);
        let mismatch =
            split::mismatch(topology, (topology.region, peer), self.shard.id(), state.stage());
        mismatch.map_or(Ok(()), |reason| Err(PullError::Splitting(reason)))
    }

    /// Fails until this region has the shards that the peer wants. Before that, it must not start over,
    /// recover or seed: a handshake of the catalog's shard may say nothing about users' data.
    pub(super) fn check_split_finished(&self, contact: &Contact) -> Result<(), PullError> {
        let topology = self.shard.topology();
        let replaced = self.control.shards.roster().shard_map(topology.tree());
        let lacks_users = contact.omits_users && !replaced.has_split(self.shard.id());
        if !lacks_users && replaced.to_split(contact.wanted_count).is_empty() {
            return Ok(());
        }
        let (own, peer) = (&topology.region_name, &self.peer.name);
        let mut reason =
            format!("region `{own}` must split its shards before it copies from `{peer}`");
        if self.statuses.other_keys().contains(&self.peer.id) {
            reason += ", and accepts that decision only if both have the same cluster key";
        }
        Err(PullError::Splitting(reason))
    }

    /// Whether a namespace does not pass, because only one of the two regions has sealed the shard.
    pub(crate) fn awaits_split(&self, id: NamespaceId) -> bool {
        split::region_behind(&self.shard, self.peer.id, id).is_some()
    }

    /// Shows that in the status of the namespace's link.
    pub(super) fn report_awaited_split(&self, id: NamespaceId) {
        let Some(region) = split::region_behind(&self.shard, self.peer.id, id) else { return };
        let reason = split::must_split_first(self.shard.topology(), region, self.shard.id());
        self.statuses.update(self.key(id), |status| {
            (status.phase, status.last_error) = (LinkPhase::Splitting, Some(reason));
            (status.repair, status.next_retry) = (None, None);
        });
    }

    /// Ends when, after this call, a split may have removed what keeps the link from opening: the peer has
    /// started the same child, or this region has replaced its last parent.
    pub(super) fn split_advances(&self) -> impl Future<Output = ()> + use<> {
        let (peer, mut callers) = (self.peer.id, self.shard.peers().splits.watch_callers());
        let is_child = self.shard.topology().tree().parent(self.shard.id()).is_some();
        let awaits_call = is_child && !callers.borrow().contains(&peer);
        let (mut rosters, was_splitting) = (
            self.control.shards.watch_located_nodes(),
            self.control.shards.roster().is_splitting(),
        );
        async move {
            let called =
                async { awaits_call && callers.wait_for(|it| it.contains(&peer)).await.is_ok() };
            let finished =
                async { was_splitting && rosters.wait_for(|it| !it.is_splitting()).await.is_ok() };
            // Cancellation safe: both branches only wait.
            tokio::select! {
                true = called => {}
                true = finished => {}
                else => std::future::pending().await,
            }
        }
    }
}

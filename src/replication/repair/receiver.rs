//! The receiving side of a repair: compares both sides, stages the differences through Raft, and
//! advances the frontier to that of the source's snapshot.
//!
//! * `reader`: reads this side's snapshot, on a separate thread.
//! * `exchange`: the call to the source.
//! * `comparison`: exchanges the leaves that differ.
//! * `session`: stages what has arrived, in pages.
//! * `regain`: takes the values that this side has lost.

mod comparison;
mod exchange;
mod reader;
mod regain;
mod session;

use std::sync::Arc;

use prost::Message;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};
use tombolo_core::{
    Actor, Dot, Members, NamespaceId,
    catalog::Namespace,
    command::{MergeOutcome, Stage},
    integrity::Loss,
    policy::{Account, Stamp},
    repair::{self, MissingCause},
};
use tombolo_proto::internal::v1 as pb;
use tombolo_shard::{RepairLock, Shard, ShardError, catalog::Region};
use tombolo_tasks::spawn_low_priority;
use tonic::{Code, Status};

pub(super) use self::comparison::Comparison;
use self::{
    exchange::Exchange,
    reader::{LocalReader, QUEUED_LEAVES_MAX},
    session::Page,
};
use super::{check_history, decode_node, encode_block};
use crate::{
    channels::LinkChannels,
    config::{MERGE_TIMEOUT, ReplicationConfig},
    gate::{Closed, Gate, Payload},
    leader_search::leader_hint,
    status::{LinkKey, LinkStatuses},
    transfer::Limit,
    wire,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Copies everything that this region lacks, and advances the frontier.
    CatchUp,
    /// The same for a region whose data is incomplete. Also verifies that both sides are equal
    /// afterwards, unless this region has data that the source lacked.
    Seed,
    /// Detects damage, and takes what this region has lost.
    Check,
}

/// The values that a source sends for records that differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SentValues {
    /// Those whose writes this region has not applied.
    Missing,
    All,
    /// Only keys and dots.
    None,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Both sides hold the same data, apart from writes in flight. The source had recorded these members.
    Equal(Members),
    /// The frontiers do not allow telling damage from replication lag.
    Inconclusive,
    /// The missing data was copied.
    CaughtUp {
        /// Whether both trees were verified to be equal as of the source's snapshot.
        is_verified: bool,
        /// The members that the source had recorded.
        members: Members,
    },
    /// The sides differed, and no write explains it. This side now has the values of both.
    Damage {
        /// Leaves that differed.
        leaves: usize,
    },
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RepairError {
    /// Retry later.
    #[error("{0}")]
    Broken(String),
    /// Retry later, or at the link address at which the peer expects the leader.
    #[error("{reason}")]
    NotLeader { reason: String, leader: String },
    /// The namespace's policy does not allow the repair at present. Nothing has failed.
    #[error("{0}")]
    Withheld(String),
    /// Compare again. [`Repair::run`] never returns this.
    #[error("changes of other regions were applied during the repair")]
    Outdated,
    #[error(
        "two different writes have the identity {0}, because their region has continued with old \
         data: run `tombolo ctl region recover` for it; if that is in progress, or another region \
         has applied such writes, fence one of the two regions and add it again, which keeps its \
         writes for review"
    )]
    DotReused(Dot),
    #[error(
        "the peer has a write of this region that this region has lost: run `tombolo ctl region \
         recover` in another region"
    )]
    OwnChangeUnknown,
}

impl From<ShardError> for RepairError {
    fn from(error: ShardError) -> Self {
        broken(format!("cannot merge: {error}"))
    }
}

impl From<Status> for RepairError {
    fn from(status: Status) -> Self {
        if let Some(leader) = leader_hint(&status).map(str::to_owned) {
            return Self::NotLeader { reason: status.message().to_owned(), leader };
        }
        match status.code() {
            Code::Aborted => Self::Withheld(status.message().to_owned()),
            _ => broken(status.message()),
        }
    }
}

impl From<Closed> for RepairError {
    fn from(closed: Closed) -> Self {
        Self::Withheld(closed.to_string())
    }
}

/// A repair of one namespace in one shard.
pub(crate) struct Repair {
    pub(crate) shard: Shard,
    pub(crate) peer: Region,
    /// The peer, in its current incarnation.
    pub(crate) source: Actor,
    /// The address of the peer's leader.
    pub(crate) address: String,
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) channels: LinkChannels,
    pub(crate) statuses: Arc<LinkStatuses>,
    pub(crate) limit: Option<Limit>,
    pub(crate) config: ReplicationConfig,
    /// Whether the source may be handing the namespace over.
    pub(crate) accepts_leaver: bool,
    /// Whether the stream can deliver the same changes.
    pub(crate) is_optional: bool,
    /// This region's account when the repair began. With another one, it may have erased what was staged.
    pub(crate) account: Option<Account>,
}

/// Comparisons before a repair fails because changes of other regions keep arriving.
const ATTEMPTS_MAX: usize = 8;

impl Repair {
    /// This region's account in a namespace, also if that has no policy yet.
    pub(crate) fn account_in(shard: &Shard, namespace: NamespaceId) -> Option<Account> {
        let first = || Some(Account { actor: shard.actor(), since: 0 });
        shard.policy(namespace).map_or_else(first, |recorded| recorded.account())
    }

    fn gate(&self) -> Gate {
        Gate { shard: self.shard.clone(), peer: self.peer.id, statuses: Arc::clone(&self.statuses) }
    }

    /// Checks that what the source has sent under a stamp may be proposed.
    fn admit(&self, sent: Stamp) -> Result<(), RepairError> {
        self.gate().admit(self.namespace.id, sent, Payload::Repair)?;
        let is_same = Self::account_in(&self.shard, self.namespace.id) == self.account;
        if is_same { Ok(()) } else { Err(Closed::Unrecorded.into()) }
    }

    /// Cancellation safe: staged records are invisible, and the next repair from the same region
    /// reuses them.
    pub(crate) async fn run(
        self,
        purpose: Purpose,
        lock: &RepairLock,
    ) -> Result<Outcome, RepairError> {
        self.gate().may_repair(self.namespace.id)?;
        if purpose != Purpose::Check {
            self.finish_earlier_repair().await?;
        }
        let can_regain = self.shard.policies().holds(self.namespace.id);
        if can_regain && purpose == Purpose::Check {
            let outcome = self.regain().await?;
            if matches!(outcome, Outcome::Equal(_)) {
                // The next comparison tries again.
                self.discard_needless(lock).await.ok();
            }
            return Ok(outcome);
        }
        if can_regain && purpose == Purpose::CatchUp && self.is_optional {
            // An operator has requested it.
            self.regain().await?;
        }
        self.catch_up(purpose).await
    }

    async fn catch_up(&self, purpose: Purpose) -> Result<Outcome, RepairError> {
        let mut damaged_leaves = None;
        for _ in 0..ATTEMPTS_MAX {
            let is_damaged = damaged_leaves.is_some();
            let sent_values = if is_damaged { SentValues::All } else { SentValues::Missing };
            let comparison = self.compare_histories(sent_values).await?;
            if purpose == Purpose::Seed && comparison.source_loss.is_some() {
                return Err(broken(
                    "the peer has lost records, and not regained them; see `tombolo ctl status` there",
                ));
            }
            let result = if !comparison.is_at_same_point() {
                if purpose == Purpose::Check {
                    return Ok(Outcome::Inconclusive);
                }
                damaged_leaves = None;
                let members = comparison.members.clone();
                let result = comparison.merge(MissingCause::Superseded, purpose).await;
                result.map(|is_verified| Outcome::CaughtUp { is_verified, members })
            } else if let Some(leaves) = damaged_leaves.take() {
                let result = comparison.merge(MissingCause::Damaged, purpose).await;
                result.map(|_| Outcome::Damage { leaves })
            } else if comparison.leaves.is_empty() {
                return Ok(Outcome::Equal(comparison.members));
            } else {
                self.report_damage(comparison.leaves.len());
                damaged_leaves = Some(comparison.leaves.len());
                continue;
            };
            if !matches!(result, Err(RepairError::Outdated)) {
                return result;
            }
        }
        match purpose {
            Purpose::Check => Ok(Outcome::Inconclusive),
            Purpose::CatchUp | Purpose::Seed => {
                Err(broken("changes of other regions kept arriving during the repair"))
            }
        }
    }

    /// Like [`compare`](Self::compare), and fails unless both sides have the same history.
    async fn compare_histories(
        &self,
        sent_values: SentValues,
    ) -> Result<Comparison<'_>, RepairError> {
        let comparison = self.compare(sent_values).await?;
        let own = self.shard.actor();
        let was_held = self.shard.policies().holds(self.namespace.id);
        // The current frontier, because the peer may have pulled writes since the snapshot.
        let frontier = self.shard.frontier(self.namespace.id);
        // A region that has erased the namespace lacks its own writes without having lost them.
        let is_held = was_held && self.shard.policies().holds(self.namespace.id);
        if is_held && frontier.get(own) < comparison.source_frontier.get(own) {
            return Err(RepairError::OwnChangeUnknown);
        }
        self.check_branches(&comparison)?;
        check_history(&self.shard, self.namespace.id, &comparison.source_frontier)
            .map_err(broken)?;
        Ok(comparison)
    }

    fn report_damage(&self, leaves: usize) {
        tracing::error!(
            shard = %self.shard.id(),
            namespace = %self.namespace.name,
            peer = %self.peer.name,
            leaves,
            "two regions have applied the same changes but hold different data; keeping the data of both"
        );
        self.statuses.count_repair(self.peer.id, |counts| counts.damage += 1);
    }

    /// Waits until an earlier repair can stage nothing more, and its result is merged. Records that
    /// it staged after the comparison would become visible without having been compared.
    async fn finish_earlier_repair(&self) -> Result<(), RepairError> {
        // The empty page follows all commands that the earlier repair has proposed.
        while self.stage(self.shard.actor(), Page::default()).await?.is_none() {
            self.shard.wait_folded(self.namespace.id).await;
        }
        Ok(())
    }

    /// Discards what an interrupted repair has staged, unless another peer may still complete it. A stream can have
    /// brought the same changes since.
    async fn discard_needless(&self, lock: &RepairLock) -> Result<(), ShardError> {
        let id = self.namespace.id;
        let shard = &self.shard;
        let is_other_peer = |source: Actor| {
            source != self.source
                && shard.topology().region(source.region).is_some()
                && shard.store().members().admits(source)
        };
        if shard.store().staged_source(id).is_none_or(is_other_peer) {
            return Ok(());
        }
        lock.discard_staged(shard, Instant::now() + MERGE_TIMEOUT).await
    }

    /// Stages a page. `local` is this region in the incarnation of the comparison.
    async fn stage(&self, local: Actor, page: Page) -> Result<Option<MergeOutcome>, RepairError> {
        let Page { outdated_keys, diffs, ledger, .. } = page;
        let stage = Stage {
            namespace: self.namespace.id,
            local,
            source: self.source,
            time: self.shard.clock().now(),
            outdated_keys,
            diffs,
            ledger,
        };
        Ok(self.shard.stage(stage, Instant::now() + MERGE_TIMEOUT).await?)
    }

    /// Fails if the source has a different history of some region.
    fn check_branches(&self, comparison: &Comparison<'_>) -> Result<(), RepairError> {
        let branches = self.shard.store().branches(self.namespace.id);
        for (actor, theirs) in comparison.source_frontier.iter() {
            let mine = comparison.applied.get(actor);
            if let Some(dot) = branches.fork(&comparison.source_branches, actor, mine, theirs) {
                return Err(RepairError::DotReused(dot));
            }
        }
        Ok(())
    }

    fn key(&self) -> LinkKey {
        LinkKey { peer: self.peer.id, namespace: self.namespace.id, shard: self.shard.id() }
    }

    /// Takes a snapshot of this side, requests one of the source, and finds the leaves that differ.
    pub(super) async fn compare(
        &self,
        sent_values: SentValues,
    ) -> Result<Comparison<'_>, RepairError> {
        let (local_tx, local_rx) = oneshot::channel();
        let (selection_tx, selection_rx) = oneshot::channel();
        let (request_tx, request_rx) = mpsc::channel(4);
        let (local_data_tx, local_data_rx) = mpsc::channel(QUEUED_LEAVES_MAX);
        let reader = LocalReader {
            gate: self.gate(),
            key: self.key(),
            requests: request_tx,
            local_data: local_data_tx,
        };
        let (name, read) = ("repair reader", move || reader.run(local_tx, selection_rx));
        let thread = match sent_values {
            // A list of differences, which an operator has requested.
            SentValues::None => spawn_low_priority(name, read),
            _ => spawn_low_priority(name, self.shard.group().tasks().supervised(name, read)),
        };
        thread
            .map_err(|error| broken(format!("cannot start a thread to read the data: {error}")))?;
        let local = local_rx.await.map_err(|_| broken("cannot read this region's data"))?;

        let topology = self.shard.topology();
        let mut open = pb::RepairOpen {
            transfer: None,
            session: rand::random(),
            received: None,
            identity: Some(wire::link_identity(topology, self.shard.own_member(), &self.peer)),
            shard: u32::from(self.shard.id().0),
            namespace: self.namespace.id.0,
            frontier: wire::encode_frontier(&local.applied),
            nodes: encode_block(&local.tree.nodes()),
            send_all_values: sent_values == SentValues::All,
            keys_only: sent_values == SentValues::None,
            stamp: None,
            created: self.namespace.created.to_bits(),
        };
        let stamp = self.gate().release_hashes(self.namespace.id, open.encoded_len())?;
        open.stamp = wire::encode_stamp(stamp);
        let mut exchange = Exchange::new(self, open, request_rx);
        let Some(pb::repair_response::Body::Cut(header)) = exchange.next().await? else {
            return Err(broken("the peer did not start with a snapshot header"));
        };
        let stamp = wire::decode_stamp(header.stamp)?;
        self.admit(stamp)?;
        if header.leaving && !self.accepts_leaver {
            return Err(Closed::NotHolder.into());
        }
        let mut leaves = Vec::new();
        let mut source_nodes = Box::new(local.tree.nodes());
        for node in header.nodes {
            let (high, block, digest) =
                decode_node(&node).ok_or_else(|| broken("the peer sent a malformed node"))?;
            leaves.extend(repair::differing_leaves(&local.tree, high, &block));
            source_nodes[usize::from(high)] = digest;
        }
        Ok(Comparison {
            source_forgotten: wire::decode_frontier(header.forgotten)?,
            source_loss: header.has_loss.then(|| Loss {
                leaves: header
                    .lost_leaves
                    .into_iter()
                    .filter_map(|it| it.try_into().ok())
                    .collect(),
                ..Loss::default()
            }),
            repair: self,
            stamp,
            local: self.shard.actor(),
            applied: local.applied,
            is_exact: local.is_exact,
            source_frontier: wire::decode_frontier(header.frontier)?,
            members: wire::decode_members(header.members)?,
            source_branches: wire::decode_branches(header.branches)?,
            source_nodes,
            leaves,
            selection: selection_tx,
            local_data: local_data_rx,
            exchange,
            answers: Vec::new().into_iter(),
        })
    }
}

fn broken(reason: impl Into<String>) -> RepairError {
    RepairError::Broken(reason.into())
}

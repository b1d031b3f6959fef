//! The sender's state of one namespace's stream, and the batches that it reads from the change log.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use tombolo_core::{
    Actor, HybridTime, NamespaceId, RegionId, VersionVector,
    outgoing::Outgoing,
    policy::{Schedule, Stage, Stamp},
    reports::Report,
};
use tombolo_shard::{Shard, ShardError};
use tombolo_storage::{StorageError, StoredChange};
use tombolo_trace::TraceContext;

use super::{
    pacer::{Due, Pacer, is_paced},
    reports::Told,
};
use crate::{
    awaited::Awaited,
    gate::{Closed, Gate, Payload, Side},
    repair::rate_shares,
    transfer::Lane,
};

#[derive(Debug)]
pub(super) struct Subscription {
    namespace: NamespaceId,
    /// When the namespace was created, according to the peer.
    pub(super) created: HybridTime,
    pub(super) outgoing: Outgoing,
    pub(super) reports: Told,
    /// Whether the last read has left changes in the log.
    pub(super) has_backlog: bool,
    /// Set once the peer has been notified that the next changes are trimmed.
    pub(super) is_trimmed: bool,
    /// The stamp of the peer's last message.
    pub(super) asked: Stamp,
    /// The gate's last verdict. While it is closed, the subscription is held.
    pub(super) closed: Option<Closed>,
    /// The peer's last acknowledgement.
    acknowledged: VersionVector,
    /// Whether it waits for the gate before it counts.
    is_acknowledgement_held: bool,
    /// The changes that the peer needs without regard to the schedule.
    awaited: VersionVector,
    /// Present while the peer says that someone waits for it.
    awaited_mark: Option<Arc<Awaited>>,
    pub(super) pacer: Pacer,
}

/// Changes in causal order, encoded.
pub(super) struct Batch {
    pub(super) changes: Vec<Bytes>,
    pub(super) bytes: usize,
    pub(super) is_urgent: bool,
    /// Each with the position of its change.
    pub(super) traces: Vec<(usize, TraceContext)>,
}

/// How much to read.
#[derive(Clone, Copy)]
pub(super) enum Size {
    /// This many bytes, or a little more.
    UpTo(usize),
    /// All unsent changes if they are not larger, and otherwise none.
    AllWithin(usize),
}

pub(super) enum BatchError {
    /// The next changes are no longer in the change log, which is trimmed up to this vector.
    Trimmed(VersionVector),
    Shard(ShardError),
}

impl Subscription {
    pub(super) fn new(
        namespace: NamespaceId,
        outgoing: Outgoing,
        forwarded: BTreeSet<RegionId>,
    ) -> Self {
        Self {
            namespace,
            outgoing,
            reports: Told::new(namespace, forwarded),
            has_backlog: false,
            created: HybridTime::ZERO,
            is_trimmed: false,
            asked: Stamp::ZERO,
            closed: None,
            acknowledged: VersionVector::new(),
            is_acknowledgement_held: false,
            awaited: VersionVector::new(),
            awaited_mark: None,
            pacer: Pacer::default(),
        }
    }

    /// Takes an acknowledgement. It counts after the next [`check_gate`](Self::check_gate).
    pub(super) fn acknowledge(
        &mut self,
        frontier: VersionVector,
        stamp: Stamp,
        awaited: VersionVector,
    ) {
        self.outgoing.acknowledged(&frontier);
        (self.acknowledged, self.asked, self.awaited) = (frontier, stamp, awaited);
        self.is_acknowledgement_held = true;
    }

    /// Takes back the last batch. The unacknowledged ones before it are sent again, too.
    pub(super) fn rewind(&mut self) {
        self.outgoing.rewind(self.acknowledged.clone());
    }

    /// Holds or resumes the subscription, as the gate says.
    pub(super) fn check_gate(&mut self, gate: &Gate, peer: Actor) {
        let same = gate.check_same(self.namespace, self.created);
        let closed = same.and_then(|()| gate.may_serve(self.namespace, self.asked)).err();
        if closed == Some(Closed::Forbidden) && self.closed != closed {
            gate.count_refusal(self.namespace, Side::Sender, Payload::Changes);
        }
        self.closed = closed;
        if closed.is_none() && std::mem::take(&mut self.is_acknowledgement_held) {
            gate.shard.peers().acknowledge(self.namespace, peer, &self.acknowledged);
        }
    }

    pub(super) fn follow_schedule(&mut self, shard: &Shard) {
        let recorded = shard.store().policy(self.namespace);
        let schedule = recorded.map_or(Schedule::default(), |it| it.version().settings.schedule);
        self.pacer.set_schedule(schedule, rate_shares(shard));
    }

    /// Whether changes may be sent without a further event.
    pub(super) fn has_unsent(&self, shard: &Shard) -> bool {
        self.pacer.resumes_at().is_some()
            || (self.closed.is_none()
                && !self.outgoing.unsent(&shard.frontier(self.namespace)).is_empty())
    }

    /// Whether nothing is to be told until the frontier or the policy changes, or the peer sends a message.
    pub(super) fn is_idle(&self, shard: &Shard) -> bool {
        match self.closed {
            Some(Closed::NotHolder | Closed::Forbidden | Closed::Stage(Stage::Absent)) => {
                !self.reports.is_announced
            }
            Some(_) => false,
            None => {
                let frontier = shard.frontier(self.namespace);
                self.reports.is_complete(&frontier) && self.acknowledged.covers_all(&frontier)
            }
        }
    }

    /// Whether the peer has the writes that the region of a report had made.
    pub(super) fn has_acknowledged_own_writes(&self, report: &Report) -> bool {
        let mut own =
            report.frontier.iter().filter(|(actor, _)| actor.region == report.region.region);
        own.all(|(actor, seq)| seq <= self.acknowledged.get(actor))
    }

    /// The lane for the namespace's backlog.
    pub(super) fn lane(&self, shard: &Shard) -> Lane {
        let is_awaited = self.awaited_mark.is_some()
            || !self.awaited.is_empty()
            || shard.peers().is_awaited(self.namespace, &self.acknowledged);
        Lane::of(self.namespace, self.pacer.schedule().priority, is_awaited)
    }

    pub(super) fn set_awaited(&mut self, gate: &Gate, is_awaited: bool) {
        if is_awaited != self.awaited_mark.is_some() {
            self.awaited_mark = is_awaited.then(|| Awaited::begin(gate, self.namespace));
        }
    }

    /// Whether a request, a handover or a new home waits for the peer, and a rate or a deferred acknowledgement may delay that.
    pub(super) fn waits_for_peer(&self, Gate { shard, peer, .. }: &Gate) -> bool {
        let needs_cut = || {
            shard.store().policy(self.namespace).is_some_and(|it| {
                (it.stage == Stage::Leaving || it.policy.writers.homes.regions().contains(peer))
                    && !self.acknowledged.covers_all(&it.cut)
            })
        };
        let is_deferred = |(actor, seq): (Actor, u64)| {
            actor.region != shard.topology().region && self.acknowledged.get(actor) < seq
        };
        let needs_deferred = || {
            shard.store().policy(self.namespace).is_none()
                && shard
                    .peers()
                    .watch_awaited()
                    .borrow()
                    .get(&self.namespace)
                    .is_some_and(|it| it.iter().any(is_deferred))
        };
        needs_deferred()
            || (self.pacer.schedule().bytes_per_second != 0
                && (shard.policies().waits_for(self.namespace, *peer, &self.acknowledged)
                    || needs_cut()))
    }

    /// The next changes; `None` if all that are due are sent.
    pub(super) async fn next_batch(
        &mut self,
        shard: &Shard,
        size: Size,
    ) -> Result<Option<Batch>, BatchError> {
        let frontier = shard.frontier(self.namespace);
        let unsent = self.outgoing.unsent(&frontier);
        if unsent.is_empty() {
            return Ok(None);
        }
        let mut trimmed = shard.store().trimmed(self.namespace);
        if self.outgoing.is_trimmed(&unsent, &trimmed) {
            return Err(BatchError::Trimmed(trimmed));
        }
        let Some(due) = self.due(shard, &unsent) else { return Ok(None) };
        let (Size::UpTo(bytes_max) | Size::AllWithin(bytes_max)) = size;
        let bytes_max = self.pacer.batch_bytes(&due, bytes_max);
        let mut queues = Vec::with_capacity(unsent.len());
        for &next in &unsent {
            match read_due(shard, self.namespace, next, &due, bytes_max).await {
                Ok(changes) => queues.push(changes),
                // Also a change from which an erasure has removed something.
                Err(ShardError::Storage(StorageError::Trimmed { actor, from_seq, .. })) => {
                    trimmed.advance(actor, from_seq);
                    return Err(BatchError::Trimmed(trimmed));
                }
                Err(error) => return Err(BatchError::Shard(error)),
            }
        }
        if let Size::AllWithin(_) = size {
            let is_whole = |(queue, &(actor, _)): (&VecDeque<StoredChange>, &(Actor, u64))| {
                queue.back().is_some_and(|last| frontier.get(actor) <= last.decoded.last().seq)
            };
            let bytes: usize = queues.iter().flatten().map(|stored| stored.bytes.len()).sum();
            self.has_backlog = bytes > bytes_max || !queues.iter().zip(&unsent).all(is_whole);
            if self.has_backlog {
                return Ok(None);
            }
        }
        let batch = self
            .outgoing
            .take(queues, bytes_max, |stored: &StoredChange| (&stored.decoded, stored.bytes.len()));
        let traces = shard.traces().find(self.namespace, batch.iter().map(|it| &it.decoded));
        let changes: Vec<Bytes> = batch.into_iter().map(|stored| stored.bytes).collect();
        let (bytes, is_urgent) =
            (changes.iter().map(Bytes::len).sum(), matches!(due, Due::Urgent(_)));
        self.pacer.record(&due, bytes);
        // A schedule holds changes back without a backlog on the link.
        self.has_backlog = bytes > 0 && !self.outgoing.unsent(&frontier).is_empty();
        Ok((!changes.is_empty()).then_some(Batch { changes, bytes, is_urgent, traces }))
    }

    fn due(&mut self, shard: &Shard, unsent: &[(Actor, u64)]) -> Option<Due> {
        if !is_paced(self.pacer.schedule()) {
            return Some(Due::All);
        }
        let mut urgent = self.awaited.clone();
        if let Some(requested) = shard.policies().watch_urgent().borrow().get(&self.namespace) {
            urgent.join(requested);
        }
        // A handover and the opening of an epoch wait for the cut.
        if let Some(recorded) = shard.store().policy(self.namespace) {
            urgent.join(&recorded.cut);
        }
        self.pacer.due(unsent, urgent, shard.clock().now().physical_ms())
    }
}

/// Reads the changes of an actor from a sequence number on, as far as they are due.
async fn read_due(
    shard: &Shard,
    namespace: NamespaceId,
    (actor, first_seq): (Actor, u64),
    due: &Due,
    bytes_max: usize,
) -> Result<VecDeque<StoredChange>, ShardError> {
    let is_due = |stored: &StoredChange| due.includes(&stored.decoded);
    // A backlog that is held back is not read again and again.
    if *due != Due::All && !shard.changes(namespace, actor, first_seq, 1).await?.iter().any(is_due)
    {
        return Ok(VecDeque::new());
    }
    let mut changes = shard.changes(namespace, actor, first_seq, bytes_max).await?;
    changes.truncate(changes.iter().take_while(|stored| is_due(stored)).count());
    Ok(changes.into())
}

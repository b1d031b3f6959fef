//! A comparison of two snapshots: receives the differences of the leaves, and lists or copies them.

use bytes::Bytes;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};
use tombolo_core::{
    Actor, Members, VersionVector,
    branch::Branches,
    codec::Added,
    integrity::Loss,
    merkle::Block,
    policy::Stamp,
    repair::{self, MissingCause, Recall, RecordDiff},
    staging::Basis,
};
use tombolo_proto::internal::v1 as pb;

use super::{
    Purpose, Repair, RepairError, broken,
    exchange::Exchange,
    reader::{LocalData, Selection},
    session::{Item, Session},
};
use crate::{
    repair::{cause::Frontiers, late::LateReceiver},
    status::RepairProgress,
    wire,
};

/// The state of both sides, and the leaves that differ.
pub(in crate::repair) struct Comparison<'a> {
    pub(super) repair: &'a Repair,
    /// The source's stamp.
    pub(super) stamp: Stamp,
    /// This region, in its current incarnation.
    pub(super) local: Actor,
    /// This side's frontier.
    pub(super) applied: VersionVector,
    /// Whether this side's tree matched its frontier: no repair was being merged.
    pub(super) is_exact: bool,
    pub(super) source_frontier: VersionVector,
    pub(super) source_forgotten: VersionVector,
    /// Only its leaves are known.
    pub(super) source_loss: Option<Loss>,
    /// The members that the source had recorded.
    pub(super) members: Members,
    pub(super) source_branches: Branches,
    /// The middle level of the source's tree.
    pub(super) source_nodes: Box<Block>,
    /// The leaves that differ.
    pub(super) leaves: Vec<u16>,
    pub(super) selection: oneshot::Sender<Selection>,
    pub(super) local_data: mpsc::Receiver<Result<LocalData, RepairError>>,
    pub(super) exchange: Exchange<'a>,
    /// The rest of the last message.
    pub(super) answers: std::vec::IntoIter<pb::RepairAnswer>,
}

impl Comparison<'_> {
    /// Whether both sides had applied the same changes, so that their data should be equal.
    pub(in crate::repair) fn is_at_same_point(&self) -> bool {
        self.is_exact && self.applied == self.source_frontier
    }

    /// As the state machine will find it, unless this side forgets more meanwhile.
    pub(super) fn recall(&self) -> Recall {
        let own = self.repair.shard.store().integrity(self.repair.namespace.id).forgotten;
        let by_source = self.applied.covers_all(&self.source_forgotten);
        Recall { by_receiver: self.source_frontier.covers_all(&own), by_source, is_active: false }
    }

    pub(in crate::repair) fn frontiers(&self) -> Frontiers {
        let (local, source) = (self.applied.clone(), self.source_frontier.clone());
        let recall = self.recall();
        let is_recalled = recall.by_receiver && recall.by_source;
        Frontiers { local, source, is_exact: self.is_exact, is_recalled }
    }

    /// Requests the leaves that differ, and returns their number.
    pub(in crate::repair) fn request_leaves(&mut self) -> usize {
        let count = self.leaves.len();
        self.start_reader(None);
        count
    }

    /// The differences in the next of the requested leaves.
    pub(in crate::repair) async fn next_leaf(&mut self) -> Result<Vec<RecordDiff>, RepairError> {
        let mut diffs = Vec::new();
        loop {
            let Some(pb::repair_response::Body::Answer(answer)) = self.next().await? else {
                return Err(self.ended_early().await);
            };
            for encoded in answer.offers {
                diffs.push(decode_diff(encoded)?);
            }
            if !answer.more {
                let local = self.local_leaf(answer.leaf).await?;
                let received_keys = Vec::from_iter(diffs.iter().map(|it| it.key.clone()));
                diffs.extend(repair::absent_diffs(&local, &received_keys, &answer.unknown));
                return Ok(diffs);
            }
        }
    }

    fn start_reader(&mut self, basis: Option<Basis>) {
        let leaves = std::mem::take(&mut self.leaves);
        let selection = std::mem::replace(&mut self.selection, oneshot::channel().0);
        // If the reader has failed, the stream ends early.
        let _ = selection.send(Selection { leaves, basis });
    }

    /// The next message, or the next answer of a message that has several. Answers are verified.
    async fn next(&mut self) -> Result<Option<pb::repair_response::Body>, RepairError> {
        use pb::repair_response::Body;
        loop {
            if let Some(answer) = self.answers.next() {
                return Ok(Some(Body::Answer(answer)));
            }
            let (checksum, answers) = match self.exchange.next().await? {
                Some(Body::Answers(page)) => (page.checksum, page.answers),
                Some(Body::Answer(answer)) => (answer.checksum, vec![answer]),
                other => return Ok(other),
            };
            verify_checksum(checksum, answers.iter().flat_map(|answer| &answer.offers))?;
            self.answers = answers.into_iter();
        }
    }

    async fn next_local(&mut self) -> Result<Option<LocalData>, RepairError> {
        self.local_data.recv().await.transpose()
    }

    /// This side's keys and digests in a leaf that the source has compared. The source compares the
    /// leaves in the order in which they were read.
    async fn local_leaf(&mut self, leaf: u32) -> Result<Vec<(Bytes, u64)>, RepairError> {
        match self.next_local().await? {
            Some(LocalData::Leaf(local, keys)) if u32::from(local) == leaf => Ok(keys),
            _ => Err(broken("the peer sent the leaves in the wrong order")),
        }
    }

    /// The reason that the source did not send all leaves: an error of this side, if any.
    async fn ended_early(&mut self) -> RepairError {
        let local = self.next_local().await;
        let closed = self.repair.gate().may_repair(self.repair.namespace.id).err();
        let error = local.err().or_else(|| closed.map(RepairError::from));
        error.unwrap_or_else(|| broken("the peer did not send all leaves"))
    }

    /// Discards the staged records of an earlier repair that are outdated.
    async fn discard_outdated(&mut self, session: &mut Session<'_>) -> Result<(), RepairError> {
        loop {
            let Some(LocalData::Outdated(keys)) = self.next_local().await? else {
                return Err(broken("cannot read this region's data"));
            };
            if keys.is_empty() {
                return Ok(());
            }
            for key in keys {
                session.push(key.len(), Item::OutdatedKey(key));
            }
            while session.is_full() {
                session.flush(self).await?;
            }
        }
    }

    /// Copies the differences. Returns whether both sides were verified to be equal.
    pub(super) async fn merge(
        mut self,
        cause: MissingCause,
        purpose: Purpose,
    ) -> Result<bool, RepairError> {
        if let Some(loss) = self.source_loss.as_ref().filter(|_| cause == MissingCause::Damaged) {
            // Their records may be wrong.
            self.leaves.retain(|&it| !loss.has_leaf(it));
        }
        let own_loss = self.repair.shard.store().integrity(self.repair.namespace.id).loss;
        let mut session = Session {
            repair: self.repair,
            purpose,
            cause,
            items: Default::default(),
            bytes: 0,
            flushed_at: Instant::now(),
            scale: 1,
            progress: RepairProgress::new(self.leaves.len()),
            late: LateReceiver::new(&self.repair.shard, &self.repair.namespace).await?,
        };
        let basis = (cause == MissingCause::Superseded).then(|| Basis {
            recall: Added(Some(self.recall())),
            rule: self.repair.namespace.rule,
            applied: self.applied.clone(),
            source_frontier: self.source_frontier.clone(),
        });
        self.start_reader(basis);
        session.update_status();
        if cause == MissingCause::Superseded {
            self.discard_outdated(&mut session).await?;
        }
        let mut received_keys = Vec::new();
        loop {
            match self.next().await? {
                Some(pb::repair_response::Body::Answer(answer)) => {
                    for encoded in answer.offers {
                        received_keys.push(session.push_diff(encoded)?);
                    }
                    if !answer.more {
                        let local = self.local_leaf(answer.leaf).await?;
                        for diff in repair::absent_diffs(&local, &received_keys, &answer.unknown) {
                            let is_in = |loss: &Option<Loss>| {
                                loss.as_ref().is_some_and(|it| it.affects(&diff.key))
                            };
                            if !is_in(&self.source_loss)
                                && (cause == MissingCause::Superseded || is_in(&own_loss))
                            {
                                session.push(diff.key.len(), Item::Diff(diff));
                            }
                        }
                        received_keys.clear();
                        session.progress.leaves_done += 1;
                    }
                }
                Some(pb::repair_response::Body::Rest(rest)) => {
                    verify_checksum(
                        rest.checksum,
                        rest.offers
                            .iter()
                            .chain(&rest.ledger)
                            .chain(&rest.late)
                            .chain(&rest.results),
                    )?;
                    if !rest.late.is_empty() {
                        self.repair.admit(self.stamp)?;
                        session.keep_late(rest.late).await?;
                    }
                    if !rest.results.is_empty() {
                        self.repair.admit(self.stamp)?;
                        session.keep_results(rest.results).await?;
                    }
                    for encoded in rest.offers {
                        session.push_diff(encoded)?;
                    }
                    for encoded in rest.ledger {
                        session.push_ledger_entry(encoded)?;
                    }
                }
                Some(pb::repair_response::Body::End(_)) => break,
                Some(_) => return Err(broken("the peer sent an unexpected message")),
                None => return Err(broken("the peer closed the repair stream early")),
            }
            while session.is_full() {
                session.flush(&self).await?;
            }
        }
        if session.progress.leaves_done < session.progress.leaves_total {
            return Err(self.ended_early().await);
        }
        // If the gate has stopped the only request, the source has ended without the tombstones.
        self.next_local().await?;
        while !session.items.is_empty() {
            session.flush(&self).await?;
        }
        session.finish(&self).await
    }
}

fn verify_checksum<'a>(
    checksum: u64,
    parts: impl IntoIterator<Item = &'a Bytes>,
) -> Result<(), RepairError> {
    if wire::checksum(parts) == checksum { Ok(()) } else { Err(broken("received a damaged page")) }
}

pub(super) fn decode_diff(encoded: Bytes) -> Result<RecordDiff, RepairError> {
    RecordDiff::from_bytes(encoded)
        .map_err(|error| broken(format!("received a damaged record diff: {error}")))
}

//! The receiving side of a repair: compares both sides, stages the differences through Raft, and
//! advances the frontier to that of the source's snapshot.
//!
//! A separate thread reads this side's snapshot.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use prost::Message;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tombolo_core::{
    Actor, Dot, Members, VersionVector,
    branch::Branches,
    catalog::Namespace,
    command::{Advance, AdvanceOutcome, Merge, MergeOutcome, Stage},
    ledger::LedgerEntry,
    merkle::{Block, Tree, digest},
    repair::{self, MissingCause, RecordDiff},
    staging::Basis,
};
use tombolo_proto::internal::v1 as pb;
use tombolo_shard::{Shard, ShardError, catalog::Region};
use tombolo_storage::{NamespaceSnapshot, ShardStore, StorageError};
use tonic::{Status, Streaming};

use super::{check_history, decode_block, encode_block};
use crate::{
    background::spawn_low_priority,
    channels::{LinkChannels, link_client},
    config::{
        CONNECT_TIMEOUT, LEAF_PAGE_BYTES, LIVE_MERGE_BYTES_MAX, LIVE_MERGE_RECORDS_MAX,
        LIVE_PAUSE_FACTOR, LIVE_REPAIR_TIME_MAX, LIVE_WRITE_AGE_MAX, MERGE_BYTES_MAX,
        MERGE_PAUSE_MAX, MERGE_TIMEOUT, ReplicationConfig, STALL_TIMEOUT,
    },
    rate_limiter::RateLimiter,
    status::{LinkKey, LinkStatuses, RepairProgress},
    wire,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Copies everything that this region lacks, and advances the frontier.
    CatchUp,
    /// The same for a region whose data is incomplete. Also verifies that both sides are equal
    /// afterwards, unless this region has data that the source lacked.
    Seed,
    /// Detects damage: differences although both sides have applied the same changes.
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
    /// Both sides hold the same data. The source had recorded these members.
    Equal(Members),
    /// The sides had applied different changes, so differences are not damage.
    Inconclusive,
    /// The missing data was copied.
    CaughtUp {
        /// Whether both trees were verified to be equal as of the source's snapshot.
        is_verified: bool,
        /// The members that the source had recorded.
        members: Members,
    },
    /// Both sides had applied the same changes and held different data. This side now has both.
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
        broken(status.message())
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
    /// The store that has the link's rate limit.
    pub(crate) link_settings: ShardStore,
    pub(crate) rate_limiter: Arc<RateLimiter>,
    pub(crate) config: ReplicationConfig,
}

/// A changed rate limit applies after at most this time.
const DELAY_SLICE: Duration = Duration::from_millis(500);
/// Comparisons before a repair fails because changes of other regions keep arriving.
const ATTEMPTS_MAX: usize = 8;
/// Leaves that were read here and not compared yet, in addition to those in network buffers.
const QUEUED_LEAVES_MAX: usize = 4096;

impl Repair {
    /// Cancellation safe: staged records are invisible, and the next repair from the same region
    /// reuses them.
    pub(crate) async fn run(self, purpose: Purpose) -> Result<Outcome, RepairError> {
        if purpose != Purpose::Check {
            self.finish_earlier_repair().await?;
        }
        let mut damaged_leaves = None;
        for _ in 0..ATTEMPTS_MAX {
            let is_damaged = damaged_leaves.is_some();
            let sent_values = if is_damaged { SentValues::All } else { SentValues::Missing };
            let comparison = self.compare(sent_values).await?;
            let own = self.shard.actor();
            // The current frontier, because the peer may have pulled writes since the snapshot.
            let frontier = self.shard.frontier(self.namespace.id);
            if frontier.get(own) < comparison.source_frontier.get(own) {
                return Err(RepairError::OwnChangeUnknown);
            }
            self.check_branches(&comparison)?;
            check_history(&self.shard, self.namespace.id, &comparison.source_frontier)
                .map_err(broken)?;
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
                let leaves = comparison.leaves.len();
                tracing::error!(
                    shard = %self.shard.id(),
                    namespace = %self.namespace.name,
                    peer = %self.peer.name,
                    leaves,
                    "two regions have applied the same changes but hold different data; keeping \
                     the data of both"
                );
                self.statuses.count_repair(self.peer.id, |counts| counts.damage += 1);
                damaged_leaves = Some(leaves);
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

    /// Waits until an earlier repair can stage nothing more, and its result is merged. Records that
    /// it staged after the comparison would become visible without having been compared.
    async fn finish_earlier_repair(&self) -> Result<(), RepairError> {
        // The empty page follows all commands that the earlier repair has proposed.
        while self.stage(self.shard.actor(), Page::default()).await?.is_none() {
            self.shard.wait_folded(self.namespace.id).await;
        }
        Ok(())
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

    /// Pauses after a merge of `bytes` that took `elapsed`: at least as long as the merge, much
    /// longer while clients write, and as long as the rate limits require.
    async fn pause(&self, elapsed: Duration, bytes: usize, progress: &RepairProgress) {
        #[expect(clippy::cast_precision_loss, reason = "a pause needs no exact figure")]
        let budget = bytes as f64 / self.config.repair_bytes_per_second.max(1) as f64;
        let budget = Duration::from_secs_f64(budget).saturating_sub(elapsed);
        let is_live = self.shard.wrote_within(LIVE_WRITE_AGE_MAX);
        let factor = if is_live { live_pause_factor(progress.time_left()) } else { 1.0 };
        tokio::time::sleep(budget.max(elapsed.mul_f64(factor).min(MERGE_PAUSE_MAX))).await;
        let limit = || self.link_settings.link(self.peer.id).bytes_per_second;
        self.rate_limiter.record(bytes as u64, limit());
        while let Some(delay) = self.rate_limiter.delay(limit()) {
            tokio::time::sleep(delay.min(DELAY_SLICE)).await;
        }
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
            store: self.shard.store().clone(),
            key: self.key(),
            statuses: Arc::clone(&self.statuses),
            requests: request_tx.clone(),
            local_data: local_data_tx,
        };
        spawn_low_priority("repair reader", move || reader.run(local_tx, selection_rx))
            .map_err(|error| broken(format!("cannot start a thread to read the data: {error}")))?;
        let local = local_rx.await.map_err(|_| broken("cannot read this region's data"))?;

        let topology = self.shard.topology();
        let open = pb::RepairOpen {
            identity: Some(wire::link_identity(topology, self.shard.own_member(), &self.peer)),
            shard: u32::from(self.shard.id().0),
            namespace: self.namespace.id.0,
            frontier: wire::encode_frontier(&local.applied),
            nodes: encode_block(&local.tree.nodes()),
            send_all_values: sent_values == SentValues::All,
            keys_only: sent_values == SentValues::None,
        };
        // The channel is new and has room.
        let _ = request_tx
            .try_send(pb::RepairRequest { body: Some(pb::repair_request::Body::Open(open)) });
        drop(request_tx);
        let channel = self.channels.get(&self.peer.name, &self.address);
        let channel = channel.map_err(|error| broken(format!("`{}`: {error}", self.address)))?;
        let mut client = link_client(channel);
        let opening = async {
            let mut stream = client.repair(ReceiverStream::new(request_rx)).await?.into_inner();
            let first = stream.message().await?;
            Ok::<_, Status>((stream, first))
        };
        let opened = tokio::time::timeout(CONNECT_TIMEOUT, opening).await;
        let (stream, first) = opened.map_err(|_| broken("the peer did not respond in time"))??;
        let bytes = first.as_ref().map_or(0, Message::encoded_len);
        self.statuses.count_exchanged(self.key(), bytes);
        let Some(pb::repair_response::Body::Cut(header)) = first.and_then(|first| first.body)
        else {
            return Err(broken("the peer did not start with a snapshot header"));
        };
        let mut leaves = Vec::new();
        let mut source_nodes = Box::new(local.tree.nodes());
        for node in header.nodes {
            let high = u8::try_from(node.node).ok();
            let (Some(high), Some(block)) = (high, decode_block(&node.leaves)) else {
                return Err(broken("the peer sent a malformed node"));
            };
            leaves.extend(repair::differing_leaves(&local.tree, high, &block));
            source_nodes[usize::from(high)] = block.iter().fold(0, |node, leaf| node ^ leaf);
        }
        Ok(Comparison {
            repair: self,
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
            stream,
        })
    }
}

/// This side's state at the start of a comparison.
struct LocalState {
    applied: VersionVector,
    is_exact: bool,
    tree: Tree,
}

/// The data that a [`LocalReader`] reads.
struct Selection {
    leaves: Vec<u16>,
    /// Set if the differences are going to be staged. Records that are staged already are then
    /// compared as if they were merged.
    basis: Option<Basis>,
}

/// Reads this side's snapshot on its own thread, and sends the digests of the records to the
/// source.
struct LocalReader {
    store: ShardStore,
    key: LinkKey,
    statuses: Arc<LinkStatuses>,
    requests: mpsc::Sender<pb::RepairRequest>,
    local_data: mpsc::Sender<Result<LocalData, StorageError>>,
}

/// The data that a [`LocalReader`] has read, in this order.
enum LocalData {
    /// Keys whose staged records are outdated. The last page is empty.
    Outdated(Vec<Bytes>),
    /// The keys and digests of a leaf.
    Leaf(u16, Vec<(Bytes, u64)>),
}

impl LocalReader {
    fn run(self, state: oneshot::Sender<LocalState>, selection: oneshot::Receiver<Selection>) {
        let snapshot = self.store.namespace_snapshot(self.key.namespace);
        let local = LocalState {
            applied: snapshot.frontier().clone(),
            is_exact: snapshot.is_exact(),
            tree: snapshot.tree().clone(),
        };
        if state.send(local).is_err() {
            return;
        }
        // There is no selection if the comparison was sufficient.
        let Ok(selection) = selection.blocking_recv() else { return };
        if let Err(error) = self.read(&snapshot, selection) {
            let _ = self.local_data.blocking_send(Err(error));
        }
    }

    /// Returns early if the repair has ended.
    fn read(
        &self,
        snapshot: &NamespaceSnapshot<'_>,
        selection: Selection,
    ) -> Result<(), StorageError> {
        let Selection { leaves, basis } = selection;
        if let Some(basis) = &basis
            && !self.read_outdated_keys(snapshot, &leaves, basis)?
        {
            return Ok(());
        }
        let (mut page, mut bytes) = (pb::RepairLeaves::default(), 0);
        for leaf in leaves {
            let keys = if let Some(basis) = &basis {
                snapshot.leaf_digests(leaf, basis)?
            } else {
                let records = snapshot.leaf(leaf)?.into_iter();
                records.map(|(key, record)| (key.clone(), digest(&key, &record))).collect()
            };
            let digests: Vec<u8> =
                keys.iter().flat_map(|(_, digest)| digest.to_le_bytes()).collect();
            bytes += digests.len() + 8;
            page.leaves.push(pb::RepairLeaf { leaf: u32::from(leaf), digests: digests.into() });
            if self.local_data.blocking_send(Ok(LocalData::Leaf(leaf, keys))).is_err() {
                return Ok(());
            }
            if bytes >= LEAF_PAGE_BYTES || page.leaves.len() >= QUEUED_LEAVES_MAX / 4 {
                bytes = 0;
                if !self.send(std::mem::take(&mut page)) {
                    return Ok(());
                }
            }
        }
        // Even without differing leaves, a request is needed for the ledger and the tombstones.
        if !page.leaves.is_empty() || basis.is_some() {
            self.send(page);
        }
        Ok(())
    }

    /// Returns whether the repair is still running.
    fn read_outdated_keys(
        &self,
        snapshot: &NamespaceSnapshot<'_>,
        leaves: &[u16],
        basis: &Basis,
    ) -> Result<bool, StorageError> {
        let leaves: BTreeSet<u16> = leaves.iter().copied().collect();
        let send = |page| self.local_data.blocking_send(Ok(LocalData::Outdated(page))).is_ok();
        let mut page = Vec::new();
        snapshot.each_outdated_key(&leaves, basis, |key| {
            page.push(key);
            page.len() < QUEUED_LEAVES_MAX || send(std::mem::take(&mut page))
        })?;
        Ok((page.is_empty() || send(page)) && send(Vec::new()))
    }

    /// Returns whether the repair is still running.
    fn send(&self, page: pb::RepairLeaves) -> bool {
        let request = pb::RepairRequest { body: Some(pb::repair_request::Body::Leaves(page)) };
        self.statuses.count_exchanged(self.key, request.encoded_len());
        self.requests.blocking_send(request).is_ok()
    }
}

/// The state of both sides, and the leaves that differ.
pub(super) struct Comparison<'a> {
    repair: &'a Repair,
    /// This region, in its current incarnation.
    local: Actor,
    /// This side's frontier.
    applied: VersionVector,
    /// Whether this side's tree matched its frontier: no repair was being merged.
    is_exact: bool,
    source_frontier: VersionVector,
    /// The members that the source had recorded.
    members: Members,
    source_branches: Branches,
    /// The middle level of the source's tree.
    source_nodes: Box<Block>,
    /// The leaves that differ.
    leaves: Vec<u16>,
    selection: oneshot::Sender<Selection>,
    local_data: mpsc::Receiver<Result<LocalData, StorageError>>,
    stream: Streaming<pb::RepairResponse>,
}

impl Comparison<'_> {
    /// Whether both sides had applied the same changes, so that their data should be equal.
    pub(super) fn is_at_same_point(&self) -> bool {
        self.is_exact && self.applied == self.source_frontier
    }

    /// Returns up to `limit` differences, and whether there are more.
    pub(super) async fn diffs(
        mut self,
        limit: usize,
    ) -> Result<(Vec<RecordDiff>, bool), RepairError> {
        let mut remaining_leaves = self.leaves.len();
        self.start_reader(None);
        let mut diffs = Vec::new();
        let mut received_keys = Vec::new();
        while remaining_leaves > 0 {
            let Some(pb::repair_response::Body::Answer(answer)) = self.next().await? else {
                return Err(self.ended_early().await);
            };
            for encoded in answer.offers {
                let diff = decode_diff(encoded)?;
                received_keys.push(diff.key.clone());
                diffs.push(diff);
            }
            if !answer.more {
                let local = self.local_leaf(answer.leaf).await?;
                diffs.extend(repair::absent_diffs(&local, &received_keys, &answer.unknown));
                received_keys.clear();
                remaining_leaves -= 1;
            }
            if diffs.len() > limit {
                diffs.truncate(limit);
                return Ok((diffs, true));
            }
        }
        Ok((diffs, false))
    }

    fn start_reader(&mut self, basis: Option<Basis>) {
        let leaves = std::mem::take(&mut self.leaves);
        let selection = std::mem::replace(&mut self.selection, oneshot::channel().0);
        // If the reader has failed, the stream ends early.
        let _ = selection.send(Selection { leaves, basis });
    }

    async fn next(&mut self) -> Result<Option<pb::repair_response::Body>, RepairError> {
        let message = tokio::time::timeout(STALL_TIMEOUT, self.stream.message()).await;
        let message = message
            .map_err(|_| broken(format!("the peer has sent nothing for {STALL_TIMEOUT:?}")))??;
        let bytes = message.as_ref().map_or(0, Message::encoded_len);
        self.repair.statuses.count_exchanged(self.repair.key(), bytes);
        Ok(message.and_then(|message| message.body))
    }

    async fn next_local(&mut self) -> Result<Option<LocalData>, RepairError> {
        let data = self.local_data.recv().await.transpose();
        data.map_err(|error| broken(format!("cannot read this region's data: {error}")))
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
        local.err().unwrap_or_else(|| broken("the peer did not send all leaves"))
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
    async fn merge(mut self, cause: MissingCause, purpose: Purpose) -> Result<bool, RepairError> {
        let mut session = Session {
            repair: self.repair,
            purpose,
            cause,
            items: VecDeque::new(),
            bytes: 0,
            progress: RepairProgress::new(self.leaves.len()),
        };
        let basis = (cause == MissingCause::Superseded).then(|| Basis {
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
                    verify_checksum(answer.checksum, &answer.offers)?;
                    for encoded in answer.offers {
                        received_keys.push(session.push_diff(encoded)?);
                    }
                    if !answer.more {
                        let local = self.local_leaf(answer.leaf).await?;
                        if cause == MissingCause::Superseded {
                            let absent =
                                repair::absent_diffs(&local, &received_keys, &answer.unknown);
                            for diff in absent {
                                session.push(diff.key.len(), Item::Diff(diff));
                            }
                        }
                        received_keys.clear();
                        session.progress.leaves_done += 1;
                    }
                }
                Some(pb::repair_response::Body::Rest(rest)) => {
                    verify_checksum(rest.checksum, rest.offers.iter().chain(&rest.ledger))?;
                    for encoded in rest.offers {
                        session.push_diff(encoded)?;
                    }
                    for encoded in rest.ledger {
                        session.push_ledger_entry(encoded)?;
                    }
                }
                Some(pb::repair_response::Body::End(_)) => break,
                Some(pb::repair_response::Body::Cut(_)) => {
                    return Err(broken("the peer sent a second snapshot header"));
                }
                None => return Err(broken("the peer closed the repair stream early")),
            }
            while session.is_full() {
                session.flush(&self).await?;
            }
        }
        if session.progress.leaves_done < session.progress.leaves_total {
            return Err(self.ended_early().await);
        }
        while !session.items.is_empty() {
            session.flush(&self).await?;
        }
        session.finish(&self).await
    }
}

enum Item {
    OutdatedKey(Bytes),
    Diff(RecordDiff),
    LedgerEntry(LedgerEntry),
}

/// The content of one log entry.
#[derive(Default)]
struct Page {
    outdated_keys: Vec<Bytes>,
    diffs: Vec<RecordDiff>,
    ledger: Vec<LedgerEntry>,
    bytes: usize,
}

/// The received items that are not merged yet, and the progress.
struct Session<'a> {
    repair: &'a Repair,
    purpose: Purpose,
    cause: MissingCause,
    /// In the order of arrival, with their sizes.
    items: VecDeque<(usize, Item)>,
    bytes: usize,
    progress: RepairProgress,
}

impl Session<'_> {
    /// The limits of a page, in bytes and records. They are lower if clients may write.
    fn page_max(&self) -> (usize, usize) {
        // With small log segments, a log entry is smaller than a usual page.
        let entry_part = self.repair.shard.group().command_bytes_max() / 2;
        match self.purpose {
            Purpose::Seed => (MERGE_BYTES_MAX.min(entry_part), usize::MAX),
            Purpose::CatchUp | Purpose::Check => (LIVE_MERGE_BYTES_MAX, LIVE_MERGE_RECORDS_MAX),
        }
    }

    fn is_full(&self) -> bool {
        let (bytes_max, records_max) = self.page_max();
        self.bytes >= bytes_max || self.items.len() >= records_max
    }

    fn push(&mut self, bytes: usize, item: Item) {
        self.bytes += bytes;
        self.items.push_back((bytes, item));
    }

    /// Returns the key of the diff.
    fn push_diff(&mut self, encoded: Bytes) -> Result<Bytes, RepairError> {
        let bytes = encoded.len();
        let diff = decode_diff(encoded)?;
        let key = diff.key.clone();
        self.push(bytes, Item::Diff(diff));
        Ok(key)
    }

    fn push_ledger_entry(&mut self, encoded: Bytes) -> Result<(), RepairError> {
        let bytes = encoded.len();
        let entry = LedgerEntry::from_bytes(encoded)
            .map_err(|error| broken(format!("received a damaged ledger entry: {error}")))?;
        self.push(bytes, Item::LedgerEntry(entry));
        Ok(())
    }

    fn next_page(&mut self) -> Page {
        let (bytes_max, records_max) = self.page_max();
        let mut page = Page::default();
        // Outdated keys do not count as records: they cost almost nothing.
        while page.diffs.len() + page.ledger.len() < records_max {
            // A larger item gets a page of its own.
            let fits = |(bytes, _): &mut (usize, Item)| {
                page.bytes == 0 || page.bytes + *bytes <= bytes_max
            };
            let Some((bytes, item)) = self.items.pop_front_if(fits) else { break };
            page.bytes += bytes;
            match item {
                Item::OutdatedKey(key) => page.outdated_keys.push(key),
                Item::Diff(diff) => page.diffs.push(diff),
                Item::LedgerEntry(entry) => page.ledger.push(entry),
            }
        }
        self.bytes -= page.bytes;
        page
    }

    /// Stages the next page, or merges it immediately if it repairs damage. Then pauses.
    async fn flush(&mut self, comparison: &Comparison<'_>) -> Result<(), RepairError> {
        let Repair { shard, namespace, source, statuses, peer, .. } = self.repair;
        let started_at = Instant::now();
        let page = self.next_page();
        let bytes = page.bytes;
        let outcome = match self.cause {
            MissingCause::Superseded => self.repair.stage(comparison.local, page).await?,
            MissingCause::Damaged => {
                let merge = Merge {
                    namespace: namespace.id,
                    rule: namespace.rule,
                    local: comparison.local,
                    source: *source,
                    time: shard.clock().now(),
                    source_frontier: comparison.source_frontier.clone(),
                    diffs: page.diffs,
                };
                shard.merge(merge, started_at + MERGE_TIMEOUT).await?
            }
        };
        let MergeOutcome { changed, reused } = outcome.ok_or(RepairError::Outdated)?;
        if let Some(dot) = reused {
            return Err(RepairError::DotReused(dot));
        }
        self.progress.records += changed;
        statuses.count_repair(peer.id, |counts| counts.records += changed);
        self.update_status();
        self.repair.pause(started_at.elapsed(), bytes, &self.progress).await;
        Ok(())
    }

    /// Advances the frontier to the source's. Returns whether both sides were verified to be equal.
    async fn finish(&self, comparison: &Comparison<'_>) -> Result<bool, RepairError> {
        if self.cause == MissingCause::Damaged {
            return Ok(false);
        }
        let Repair { shard, namespace, source, .. } = self.repair;
        let advance = Advance {
            namespace: namespace.id,
            rule: namespace.rule,
            local: comparison.local,
            source: *source,
            time: shard.clock().now(),
            since: comparison.applied.clone(),
            source_frontier: comparison.source_frontier.clone(),
            branches: comparison.source_branches.clone(),
        };
        match shard.advance(advance, Instant::now() + MERGE_TIMEOUT).await? {
            AdvanceOutcome::Done(_) => {}
            AdvanceOutcome::Moved => return Err(RepairError::Outdated),
            AdvanceOutcome::OwnChangeUnknown => return Err(RepairError::OwnChangeUnknown),
            AdvanceOutcome::TooManyActors => return Err(broken(wire::too_many_actors())),
        }
        // If this side has data that the source's snapshot lacks, the trees differ anyway.
        let is_verifiable = comparison.source_frontier.covers_all(&comparison.applied);
        if self.purpose != Purpose::Seed || !is_verifiable {
            return Ok(false);
        }
        shard.wait_folded(namespace.id).await;
        self.verify(comparison)?;
        Ok(true)
    }

    /// Checks that this side's tree is equal to that of the source's snapshot.
    fn verify(&self, comparison: &Comparison<'_>) -> Result<(), RepairError> {
        let Repair { shard, namespace, statuses, peer, .. } = self.repair;
        let nodes = shard.store().namespace_snapshot(namespace.id).tree().nodes();
        let differing = repair::differing_nodes(&nodes, &comparison.source_nodes).len();
        if differing == 0 {
            return Ok(());
        }
        statuses.count_repair(peer.id, |counts| counts.damage += 1);
        Err(broken(format!(
            "{differing} Merkle tree nodes still differ after copying all data; will retry"
        )))
    }

    fn update_status(&self) {
        let mut progress = self.progress.clone();
        self.repair.statuses.update(self.repair.key(), |status| {
            // `count_exchanged` maintains this field.
            progress.exchanged_bytes = status.repair.as_ref().map_or(0, |it| it.exchanged_bytes);
            status.repair = Some(progress);
        });
    }
}

/// The pause after a merge while clients write, as a multiple of the merge's duration. It is
/// shorter if the repair would otherwise take too long.
fn live_pause_factor(time_left: Option<Duration>) -> f64 {
    let seconds_left = time_left.map_or(0.0, |left| left.as_secs_f64());
    let share = LIVE_REPAIR_TIME_MAX.as_secs_f64() / seconds_left.max(1.0);
    (LIVE_PAUSE_FACTOR * share.min(1.0)).max(1.0)
}

fn verify_checksum<'a>(
    checksum: u64,
    parts: impl IntoIterator<Item = &'a Bytes>,
) -> Result<(), RepairError> {
    if wire::checksum(parts) == checksum { Ok(()) } else { Err(broken("received a damaged page")) }
}

fn decode_diff(encoded: Bytes) -> Result<RecordDiff, RepairError> {
    RecordDiff::from_bytes(encoded)
        .map_err(|error| broken(format!("received a damaged record diff: {error}")))
}

fn broken(reason: impl Into<String>) -> RepairError {
    RepairError::Broken(reason.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repair_pauses_less_if_it_would_take_too_long() {
        let pauses = |time_left, factor: f64| (live_pause_factor(time_left) - factor).abs() < 1e-9;
        assert!(pauses(None, LIVE_PAUSE_FACTOR));
        assert!(pauses(Some(LIVE_REPAIR_TIME_MAX), LIVE_PAUSE_FACTOR));
        assert!(pauses(Some(LIVE_REPAIR_TIME_MAX * 4), LIVE_PAUSE_FACTOR / 4.0));
        assert!(pauses(Some(Duration::from_secs(1 << 30)), 1.0));
    }
}

//! The sending side of a repair: reads a snapshot, and sends the data that the receiver lacks.
//!
//! It runs on its own thread, at the pace of the receiver and at the rate of the namespace's policy. A
//! receiver that reads nothing for [`REPAIR_STALL_TIMEOUT`] is disconnected, because the snapshot keeps
//! old data on disk.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use prost::Message;
use tokio::{runtime::Handle, sync::mpsc, time::Instant};
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    NamespaceId, Record, VersionVector,
    integrity::Integrity,
    level,
    merkle::{Block, FAN_OUT},
    policy::{Stage, Stamp},
    repair::{self, RecordDiff},
};
use tombolo_proto::internal::v1 as pb;
use tombolo_storage::{NamespaceSnapshot, StorageError};
use tombolo_tasks::{RateLimiter, spawn_low_priority};
use tonic::{Status, Streaming};

use super::{
    check_history, decode_block, decode_digests, encode_block, late, policy_rate, results,
};
use crate::{
    awaited::Awaited,
    config::{HEARTBEAT_INTERVAL, MERGE_BYTES_MAX, REPAIR_STALL_TIMEOUT},
    gate::{Closed, Gate, Payload, Side},
    wire,
};

/// The length of a pause for the rate. A repair may be this far ahead of it.
const PAUSE: Duration = Duration::from_millis(200);

pub(crate) type Replies = mpsc::Sender<Result<pb::RepairResponse, Status>>;

/// Serves one repair until it is complete, the receiver disconnects, the replica closes, or `shutdown`
/// fires.
pub(crate) async fn serve(
    gate: Gate,
    open: pb::RepairOpen,
    mut requests: Streaming<pb::RepairRequest>,
    replies: Replies,
    shutdown: CancellationToken,
) {
    let (request_tx, request_rx) = mpsc::channel(4);
    let thread_errors = replies.clone();
    let spawn_errors = replies.clone();
    let (shard, stopping) = (gate.shard.clone(), shutdown.clone());
    let thread = spawn_low_priority("repair source", move || {
        let result = Session::new(&gate, open, replies, stopping)
            .and_then(|session| session.run(request_rx));
        if let Err(status) = result {
            let _ = thread_errors.try_send(Err(status));
        }
    });
    let thread = match thread {
        Ok(thread) => thread,
        Err(error) => {
            let text = format!("cannot start a thread to read the data: {error}");
            let _ = spawn_errors.try_send(Err(Status::resource_exhausted(text)));
            return;
        }
    };
    let pass_on = async {
        while let Some(Some(request)) = shutdown.run_until_cancelled(requests.next()).await {
            if request_tx.send(request.map_err(|status| status.message().to_owned())).await.is_err()
            {
                break;
            }
        }
    };
    // After the close, the gate fails the thread's next message, so that it releases its snapshot.
    let _ = shard.while_open(pass_on).await;
    // Without this error, the thread would take the end of the requests for a complete repair.
    if shutdown.is_cancelled() {
        let _ = request_tx.try_send(Err("the node is stopping".to_owned()));
    }
    drop((request_tx, spawn_errors));
    let _ = thread.await;
}

struct Session<'a> {
    gate: &'a Gate,
    namespace: NamespaceId,
    /// The receiver's stamp.
    asked: Stamp,
    /// Whether this shard had all data before the snapshot.
    was_holding: bool,
    snapshot: NamespaceSnapshot<'a>,
    receiver_frontier: VersionVector,
    /// The middle level of the receiver's tree.
    receiver_nodes: Box<Block>,
    /// The writes whose values are not sent.
    omitted: VersionVector,
    keys_only: bool,
    replies: Replies,
    limiter: RateLimiter,
    shutdown: CancellationToken,
}

type Requests = mpsc::Receiver<Result<pb::RepairRequest, String>>;

impl<'a> Session<'a> {
    fn new(
        gate: &'a Gate,
        open: pb::RepairOpen,
        replies: Replies,
        shutdown: CancellationToken,
    ) -> Result<Self, Status> {
        let nodes = decode_block(&open.nodes).ok_or_else(|| malformed("256 nodes"))?;
        let receiver_frontier = wire::decode_frontier(open.frontier)?;
        let namespace = NamespaceId(open.namespace);
        let (shard, asked) = (&gate.shard, wire::decode_stamp(open.stamp)?);
        if let Err(closed) = gate.may_serve(namespace, asked) {
            if closed == Closed::Forbidden {
                gate.count_refusal(namespace, Side::Sender, Payload::Repair);
            }
            return Err(withheld(closed));
        }
        let was_holding = shard.stage_of(namespace) == Stage::Holding;
        // A list of differences changes nothing.
        if !open.keys_only {
            check_history(shard, namespace, &receiver_frontier)
                .map_err(Status::failed_precondition)?;
        }
        let snapshot = shard.store().namespace_snapshot(namespace);
        if !snapshot.is_exact() {
            let shard = shard.id();
            return Err(Status::unavailable(format!(
                "shard {shard} is still merging the result of a repair; try again soon"
            )));
        }
        let mut omitted =
            if open.send_all_values { VersionVector::new() } else { receiver_frontier.clone() };
        if open.keys_only {
            omitted.join(snapshot.frontier());
        }
        let (receiver_nodes, keys_only) = (Box::new(nodes), open.keys_only);
        Ok(Self {
            gate,
            namespace,
            asked,
            was_holding,
            snapshot,
            receiver_frontier,
            receiver_nodes,
            omitted,
            keys_only,
            replies,
            limiter: RateLimiter::default(),
            shutdown,
        })
    }

    fn run(self, mut requests: Requests) -> Result<(), Status> {
        self.send_snapshot_header()?;
        let mut needs_tombstones = !self.keys_only;
        while let Some(request) = requests.blocking_recv() {
            let request = request.map_err(Status::unavailable)?;
            // Tombstones must arrive before the absence of values. A receiver that only compares
            // sends no request, so the ledger and the tombstones are not read for it.
            if std::mem::take(&mut needs_tombstones) {
                self.send_ledger_and_tombstones()?;
            }
            let Some(pb::repair_request::Body::Leaves(page)) = request.body else {
                return Err(malformed("leaves"));
            };
            for leaf in page.leaves {
                self.send_leaf_diff(leaf)?;
            }
        }
        self.send(pb::repair_response::Body::End(pb::RepairEnd {}))
    }

    fn send_snapshot_header(&self) -> Result<(), Status> {
        let tree = self.snapshot.tree();
        let differing = repair::differing_nodes(&self.receiver_nodes, &tree.nodes());
        let node = |high: u8| pb::RepairNode {
            node: u32::from(high),
            leaves: encode_block(&tree.block(high).unwrap_or([0; FAN_OUT])),
        };
        let stamp = self.gate.may_serve(self.namespace, self.asked).map_err(withheld)?;
        let Integrity { forgotten, loss, .. } = self.snapshot.integrity();
        self.send_now(pb::repair_response::Body::Cut(pb::RepairCut {
            forgotten: wire::encode_frontier(forgotten),
            has_loss: loss.is_some(),
            lost_leaves: loss.iter().flat_map(|it| &it.leaves).map(|&it| it.into()).collect(),
            stamp: wire::encode_stamp(stamp),
            leaving: !self.was_holding,
            frontier: wire::encode_frontier(self.snapshot.frontier()),
            nodes: differing.into_iter().map(node).collect(),
            members: wire::encode_members(self.snapshot.members()),
            branches: wire::encode_branches(self.snapshot.branches()),
        }))
    }

    fn send_leaf_diff(&self, request: pb::RepairLeaf) -> Result<(), Status> {
        let leaf =
            u16::try_from(request.leaf).map_err(|_| malformed("a leaf index below 65536"))?;
        let digests = decode_digests(&request.digests).ok_or_else(|| malformed("digests"))?;
        let records = self.snapshot.leaf(leaf).map_err(|error| unreadable(&error))?;
        let found = repair::compare_leaf(&records, digests, &self.omitted);
        let mut page = Page::default();
        let shard = &self.gate.shard;
        // The siblings of a key can exceed a log entry.
        let part_bytes = match level::LARGE_VALUES <= shard.topology().written_level() {
            true => shard.group().command_bytes_max() / 2,
            false => usize::MAX,
        };
        for diff in found.diffs.into_iter().flat_map(|diff| diff.into_parts(part_bytes)) {
            if let Some(diffs) = page.add(diff.to_bytes()) {
                self.send(leaf_message(request.leaf, diffs, Vec::new(), true))?;
            }
        }
        self.send(leaf_message(request.leaf, page.encoded, found.unmatched_digests, false))
    }

    /// Sends the missing data that the Merkle trees do not cover.
    fn send_ledger_and_tombstones(&self) -> Result<(), Status> {
        let (snapshot, frontier) = (&self.snapshot, &self.receiver_frontier);
        let differing = repair::differing_nodes(&self.receiver_nodes, &snapshot.tree().nodes());
        self.send_pages(late_page, |send| {
            late::each_entry(&self.gate.shard, self.namespace, frontier, send)
        })?;
        let (place, mut sent) = ((&self.gate.shard, self.namespace), Ok(()));
        let read = results::each_page(place, (frontier, snapshot.frontier()), |page| {
            sent = self.send(pb::repair_response::Body::Rest(page));
            sent.is_ok()
        });
        read.map_err(|error| unreadable(&error)).and(sent)?;
        self.send_pages(late_page, |send| {
            late::forgotten_commits(&self.gate.shard, self.namespace, frontier, send)
        })?;
        self.send_pages(ledger_page, |send| {
            snapshot.each_missing_ledger_entry(frontier, &differing, |entry| send(entry.to_bytes()))
        })?;
        let diff = |key, record: &Record| RecordDiff::new(key, record, frontier).to_bytes();
        self.send_pages(tombstone_page, |send| {
            snapshot.each_tombstone(|key, record| {
                !repair::lacks_tombstone(frontier, &record) || send(diff(key, &record))
            })
        })
    }

    /// Streams the items produced by `read` in pages. The callback returns whether to continue.
    fn send_pages(
        &self,
        message: fn(Vec<Bytes>) -> pb::RepairRest,
        read: impl FnOnce(&mut dyn FnMut(Bytes) -> bool) -> Result<(), StorageError>,
    ) -> Result<(), Status> {
        let send = |page| self.send(pb::repair_response::Body::Rest(message(page)));
        let (mut page, mut result) = (Page::default(), Ok(()));
        let mut add = |encoded: Bytes| {
            if let Some(full) = page.add(encoded) {
                result = send(full);
            }
            result.is_ok()
        };
        read(&mut add).map_err(|error| unreadable(&error))?;
        result?;
        if page.encoded.is_empty() { Ok(()) } else { send(page.encoded) }
    }

    /// Sends data when the rate allows it. A handover, an awaited peer and a list of differences have none.
    fn send(&self, body: pb::repair_response::Body) -> Result<(), Status> {
        let (shard, namespace) = (&self.gate.shard, self.namespace);
        let rate = || match self.keys_only || !shard.holds(namespace) {
            true => 0,
            false if Awaited::exists(self.gate, namespace) => 0,
            false => policy_rate(shard, namespace),
        };
        self.limiter.record(body.encoded_len() as u64, rate());
        let mut sent_at = Instant::now();
        while self.limiter.delay(rate()).is_some_and(|delay| PAUSE < delay)
            && !self.replies.is_closed()
        {
            if self.shutdown.is_cancelled() {
                return Err(Status::unavailable("the node is stopping"));
            }
            // The receiver gives up on a silent source.
            if HEARTBEAT_INTERVAL <= sent_at.elapsed() {
                self.send_now(pb::repair_response::Body::Rest(tombstone_page(Vec::new())))?;
                sent_at = Instant::now();
            }
            std::thread::sleep(PAUSE);
        }
        self.send_now(body)
    }

    fn send_now(&self, body: pb::repair_response::Body) -> Result<(), Status> {
        let reply = pb::RepairResponse { body: Some(body) };
        let bytes = reply.encoded_len();
        self.gate.release(self.namespace, self.asked, Payload::Repair, bytes).map_err(withheld)?;
        let sent = async {
            tokio::time::timeout(REPAIR_STALL_TIMEOUT, self.replies.send(Ok(reply))).await
        };
        match Handle::current().block_on(sent) {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(Status::cancelled("the caller has disconnected")),
            Err(_) => Err(Status::deadline_exceeded(format!(
                "the caller has read nothing for {REPAIR_STALL_TIMEOUT:?}"
            ))),
        }
    }
}

/// Encoded items for one message.
#[derive(Default)]
struct Page {
    encoded: Vec<Bytes>,
    bytes: usize,
}

impl Page {
    /// Adds an item. Returns all items once the page is full.
    fn add(&mut self, encoded: Bytes) -> Option<Vec<Bytes>> {
        self.bytes += encoded.len();
        self.encoded.push(encoded);
        (self.bytes >= MERGE_BYTES_MAX).then(|| std::mem::take(self).encoded)
    }
}

fn leaf_message(
    leaf: u32,
    diffs: Vec<Bytes>,
    unmatched_digests: Vec<u64>,
    more: bool,
) -> pb::repair_response::Body {
    pb::repair_response::Body::Answer(pb::RepairAnswer {
        leaf,
        checksum: wire::checksum(&diffs),
        offers: diffs,
        unknown: unmatched_digests,
        more,
    })
}

fn late_page(late: Vec<Bytes>) -> pb::RepairRest {
    pb::RepairRest { checksum: wire::checksum(&late), late, ..Default::default() }
}

fn ledger_page(ledger: Vec<Bytes>) -> pb::RepairRest {
    pb::RepairRest { checksum: wire::checksum(&ledger), ledger, ..Default::default() }
}

fn tombstone_page(diffs: Vec<Bytes>) -> pb::RepairRest {
    pb::RepairRest { checksum: wire::checksum(&diffs), offers: diffs, ..Default::default() }
}

fn withheld(closed: Closed) -> Status {
    Status::aborted(closed.to_string())
}

fn malformed(expected: &str) -> Status {
    Status::invalid_argument(format!("malformed repair request: expected {expected}"))
}

fn unreadable(error: &StorageError) -> Status {
    Status::internal(format!("cannot read the data for the repair: {error}"))
}

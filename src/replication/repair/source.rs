//! The sending side of a repair: reads a snapshot, and sends the data that the receiver lacks.
//!
//! It runs on its own thread, at the pace of the receiver and at the rate of the namespace's policy. A
//! receiver that reads nothing for [`REPAIR_STALL_TIMEOUT`] is disconnected, because the snapshot keeps
//! old data on disk.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use prost::Message;
use tokio::{runtime::Handle, sync::mpsc, time::Instant};
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    NamespaceId, Record, VersionVector,
    integrity::Integrity,
    merkle::{Block, FAN_OUT},
    policy::{Stage, Stamp},
    repair::{self, RecordDiff},
};
use tombolo_proto::internal::v1 as pb;
use tombolo_storage::{NamespaceSnapshot, StorageError};
use tombolo_tasks::{RateLimiter, spawn_low_priority};
use tonic::Status;

use super::{
    check_history, decode_block, decode_digests, encode_sparse_node, late, policy_rate, results,
    resume::{Connection, Replies},
};
use crate::{
    awaited::Awaited,
    config::{HEARTBEAT_INTERVAL, MERGE_BYTES_MAX, REPAIR_STALL_TIMEOUT},
    gate::{Closed, Gate, Payload, Side},
    transfer::{Lane, URGENT_BYTES_MAX},
    wire,
};

/// The length of a pause for the rate. A repair may be this far ahead of it.
const PAUSE: Duration = Duration::from_millis(200);

/// Serves one repair until it is complete, the receiver has left, the replica closes, or `shutdown` fires.
pub(crate) async fn serve(
    gate: Gate,
    open: pb::RepairOpen,
    connection: Connection,
    shutdown: CancellationToken,
) {
    let (shard, namespace) = (gate.shard.clone(), NamespaceId(open.namespace));
    let (sessions, key) =
        (&gate.statuses.repair_sessions, (gate.peer, shard.id(), namespace, open.session));
    if let Some(received) = open.received {
        let asked = wire::decode_stamp(open.stamp);
        return match asked.and_then(|asked| gate.may_serve(namespace, asked).map_err(withheld)) {
            Ok(_) => sessions.resume(key, connection, received),
            Err(status) => connection.outbound.fail(status),
        };
    }
    let (resumptions, (reader, requests)) = (sessions.begin(key), mpsc::channel(4));
    let replies = Arc::new(Replies::new(connection.outbound));
    let (sent, stopping) = (Arc::clone(&replies), shutdown.clone());
    let thread = spawn_low_priority("repair source", move || {
        let session = Session::new(&gate, open, &sent, stopping);
        sent.end(session.and_then(|session| session.run(requests)));
    });
    let thread = match thread {
        Ok(thread) => thread,
        Err(error) => {
            let text = format!("cannot start a thread to read the data: {error}");
            return replies.end(Err(Status::resource_exhausted(text)));
        }
    };
    let mut reader = Some(reader);
    let follow = replies.follow(connection.requests, resumptions, &mut reader);
    let _ = shard.while_open(shutdown.run_until_cancelled(follow)).await;
    // First, because the thread takes the end of the requests for a complete repair.
    let cause =
        if shutdown.is_cancelled() { "the node is stopping" } else { "the replica has stopped" };
    replies.end(Err(Status::unavailable(cause)));
    drop(reader);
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
    replies: &'a Replies,
    /// Of all messages after the first, because they must arrive in order.
    lane: Lane,
    limiter: RateLimiter,
    shutdown: CancellationToken,
}

impl<'a> Session<'a> {
    fn new(
        gate: &'a Gate,
        open: pb::RepairOpen,
        replies: &'a Replies,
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
        let was_holding = shard.policies().stage_of(namespace) == Stage::Holding;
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
        let schedule = shard
            .store()
            .policy(namespace)
            .map(|it| it.version().settings.schedule)
            .unwrap_or_default();
        Ok(Self {
            lane: Lane::of(namespace, schedule.priority, Awaited::exists(gate, namespace)),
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

    fn run(self, mut requests: mpsc::Receiver<pb::RepairRequest>) -> Result<(), Status> {
        self.send_snapshot_header()?;
        let mut needs_tombstones = !self.keys_only;
        while let Some(request) = requests.blocking_recv() {
            // Tombstones must arrive before the absence of values. A receiver that only compares
            // sends no request, so the ledger and the tombstones are not read for it.
            if std::mem::take(&mut needs_tombstones) {
                self.send_ledger_and_tombstones()?;
            }
            let Some(pb::repair_request::Body::Leaves(page)) = request.body else {
                return Err(malformed("leaves"));
            };
            let mut answers = Answers::default();
            for leaf in page.leaves {
                self.answer_leaf(leaf, &mut answers)?;
            }
            self.send_answers(answers)?;
        }
        self.send(pb::repair_response::Body::End(pb::RepairEnd {}))
    }

    fn send_snapshot_header(&self) -> Result<(), Status> {
        let tree = self.snapshot.tree();
        let differing = repair::differing_nodes(&self.receiver_nodes, &tree.nodes());
        let node = |high: u8| {
            let block = tree.block(high).unwrap_or([0; FAN_OUT]);
            encode_sparse_node(high, &block, self.receiver_nodes[usize::from(high)] == 0)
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

    fn answer_leaf(&self, request: pb::RepairLeaf, answers: &mut Answers) -> Result<(), Status> {
        let leaf =
            u16::try_from(request.leaf).map_err(|_| malformed("a leaf index below 65536"))?;
        let digests = decode_digests(&request.digests).ok_or_else(|| malformed("digests"))?;
        let records = self.snapshot.leaf(leaf).map_err(|error| unreadable(&error))?;
        let found = repair::compare_leaf(&records, digests, &self.omitted);
        // The siblings of a key can exceed a log entry.
        let part_bytes = self.gate.shard.group().command_bytes_max() / 2;
        let (mut offers, page_bytes) = (Vec::new(), self.page_bytes());
        for diff in found.diffs.into_iter().flat_map(|diff| diff.into_parts(part_bytes)) {
            if answers.bytes >= page_bytes {
                answers.push(request.leaf, std::mem::take(&mut offers), None);
                self.send_answers(std::mem::take(answers))?;
            }
            let offer = diff.to_bytes();
            answers.bytes += offer.len();
            offers.push(offer);
        }
        answers.push(request.leaf, offers, Some(found.unmatched_digests));
        if answers.bytes >= page_bytes {
            self.send_answers(std::mem::take(answers))
        } else {
            Ok(())
        }
    }

    fn send_answers(&self, Answers { answers, .. }: Answers) -> Result<(), Status> {
        if answers.is_empty() {
            return Ok(());
        }
        let checksum = wire::checksum(answers.iter().flat_map(|answer| &answer.offers));
        self.send(pb::repair_response::Body::Answers(pb::RepairAnswers { answers, checksum }))
    }

    /// The size of a message that takes only a moment, on the link and at the namespace's rate.
    fn page_bytes(&self) -> usize {
        let at_rate = usize::try_from(self.rate() / 4).ok().filter(|&bytes| bytes > 0);
        let batch_bytes =
            self.replies.outbound().map_or(usize::MAX, |outbound| outbound.batch_bytes(self.lane));
        batch_bytes.min(MERGE_BYTES_MAX).min(at_rate.unwrap_or(usize::MAX))
    }

    /// The namespace's rate; 0 for none. A handover, an awaited peer and a list of differences have none.
    fn rate(&self) -> u64 {
        let (shard, namespace) = (&self.gate.shard, self.namespace);
        let is_free = self.keys_only
            || !shard.policies().holds(namespace)
            || Awaited::exists(self.gate, namespace);
        if is_free { 0 } else { policy_rate(shard, namespace) }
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
        let bytes_max = self.page_bytes().max(URGENT_BYTES_MAX);
        let mut page = Vec::new();
        let mut bytes = 0;
        let mut result = Ok(());
        let mut add = |encoded: Bytes| {
            bytes += encoded.len();
            page.push(encoded);
            if bytes >= bytes_max {
                bytes = 0;
                result = send(std::mem::take(&mut page));
            }
            result.is_ok()
        };
        read(&mut add).map_err(|error| unreadable(&error))?;
        result?;
        if page.is_empty() { Ok(()) } else { send(page) }
    }

    /// Sends data when the rate allows it.
    fn send(&self, body: pb::repair_response::Body) -> Result<(), Status> {
        self.limiter.record(body.encoded_len() as u64, self.rate());
        let mut sent_at = Instant::now();
        while self.limiter.delay(self.rate()).is_some_and(|delay| PAUSE < delay)
            && self.replies.outbound().is_some()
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
        let is_header = matches!(body, pb::repair_response::Body::Cut(_));
        let reply = pb::RepairResponse { body: Some(body) };
        let bytes = reply.encoded_len();
        // The caller waits only for a limited time for the first part of the header.
        let lane = match is_header {
            true if bytes <= 2 * URGENT_BYTES_MAX => Lane::Urgent,
            true => Lane::High,
            false => self.lane,
        };
        Handle::current().block_on(self.wait_for_room(lane))?;
        self.gate.release(self.namespace, self.asked, Payload::Repair, bytes).map_err(withheld)?;
        self.replies.push(lane, (!is_header).then_some(self.namespace), reply);
        Ok(())
    }

    async fn wait_for_room(&self, lane: Lane) -> Result<(), Status> {
        loop {
            let room = tokio::time::timeout(REPAIR_STALL_TIMEOUT, self.replies.room_in(lane));
            match self.shutdown.run_until_cancelled(room).await {
                Some(Ok(room)) => return room,
                Some(Err(_))
                    if self
                        .replies
                        .outbound()
                        .is_some_and(|outbound| outbound.waits_for_link()) => {}
                Some(Err(_)) => {
                    let text = format!("the caller has read nothing for {REPAIR_STALL_TIMEOUT:?}");
                    return Err(Status::deadline_exceeded(text));
                }
                None => return Err(Status::unavailable("the node is stopping")),
            }
        }
    }
}

/// The answers for one message.
#[derive(Default)]
struct Answers {
    answers: Vec<pb::RepairAnswer>,
    bytes: usize,
}

impl Answers {
    /// Adds offers whose bytes are counted already. The last ones of a leaf come with the `unknown` digests.
    fn push(&mut self, leaf: u32, offers: Vec<Bytes>, unknown: Option<Vec<u64>>) {
        let (more, unknown) = (unknown.is_none(), unknown.unwrap_or_default());
        self.bytes += 8 * (1 + unknown.len());
        self.answers.push(pb::RepairAnswer { leaf, offers, unknown, more, checksum: 0 });
    }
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

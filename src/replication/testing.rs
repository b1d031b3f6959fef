//! Checks the conversion of messages from other regions, for fuzzing: what can be decoded has the
//! same value after it was encoded and decoded again.
//!
//! Each function returns whether all parts of its message are valid, and panics if one of them has
//! changed.

use std::fmt::Debug;

use bytes::Bytes;
use tombolo_core::{Change, ledger::LedgerEntry, repair::RecordDiff};
use tombolo_proto::internal::v1 as pb;

use crate::{
    Decompressor,
    repair::{decode_block, decode_digests, decode_node, encode_block},
    wire::{
        decode_branches, decode_frontier, decode_members, decode_region, decode_report,
        decode_stamp, encode_branches, encode_frontier, encode_members, encode_report,
        encode_stamp,
    },
};

/// Checks a message of a region that pulls changes.
pub fn check_pull_request(request: pb::PullRequest) -> bool {
    use pb::pull_request::Body;
    match request.body {
        None => false,
        Some(Body::Open(open)) => open.identity.is_some(),
        Some(Body::Receipt(_)) => true,
        Some(Body::Subscribe(subscribe)) => {
            let mut regions = subscribe.origins.into_iter().chain(subscribe.reports);
            check_frontier(subscribe.frontier)
                && check_stamp(subscribe.stamp)
                && regions.all(|it| decode_region(it).is_ok())
        }
        Some(Body::Acknowledge(acknowledge)) => {
            check_frontier(acknowledge.frontier)
                && check_frontier(acknowledge.awaited)
                && check_frontier(acknowledge.waits_for)
                && check_stamp(acknowledge.stamp)
        }
    }
}

/// Checks a message of a region that sends changes.
pub fn check_pull_response(response: pb::PullResponse) -> bool {
    use pb::pull_response::Body;
    match response.body {
        None => false,
        Some(Body::Opened(opened)) => {
            let is_valid = |known: pb::NamespaceState| {
                check_frontier(known.events)
                    && check_frontier(known.acknowledged)
                    && check(known.branches, decode_branches, encode_branches)
            };
            opened.known.into_iter().all(is_valid)
                && opened.policies.into_iter().all(|it| check_stamp(it.stamp))
                && check(opened.members, decode_members, encode_members)
        }
        Some(Body::Changes(batch)) => {
            check_stamp(batch.stamp)
                && batch
                    .changes
                    .into_iter()
                    .all(|it| check(it, Change::from_bytes, Change::to_bytes))
        }
        Some(Body::Heartbeat(heartbeat)) => {
            check_stamp(heartbeat.stamp)
                && heartbeat.reports.into_iter().all(|it| check(it, decode_report, encode_report))
        }
        Some(Body::Part(part)) => Decompressor::default().decompress(&part).is_ok(),
        Some(Body::Confirmations(confirmed)) => {
            check_stamp(confirmed.stamp)
                && confirmed.reports.into_iter().all(|it| check(it, decode_report, encode_report))
        }
        Some(Body::Trimmed(trimmed)) => {
            check_frontier(trimmed.trimmed) && check_stamp(trimmed.stamp)
        }
    }
}

/// Checks a message of the receiver of a repair.
pub fn check_repair_request(request: pb::RepairRequest) -> bool {
    use pb::repair_request::Body;
    match request.body {
        None => false,
        Some(Body::Open(open)) => {
            check_frontier(open.frontier) && check_block(open.nodes) && check_stamp(open.stamp)
        }
        Some(Body::Receipt(_)) => true,
        Some(Body::Leaves(page)) => {
            page.leaves.iter().all(|leaf| decode_digests(&leaf.digests).is_some())
        }
    }
}

/// Checks a message of the source of a repair. Ignores checksums, which a hostile peer can compute.
pub fn check_repair_response(response: pb::RepairResponse) -> bool {
    use pb::repair_response::Body;
    match response.body {
        None => false,
        Some(Body::Cut(cut)) => {
            check_frontier(cut.frontier)
                && check_stamp(cut.stamp)
                && check(cut.members, decode_members, encode_members)
                && check(cut.branches, decode_branches, encode_branches)
                && cut.nodes.iter().all(|node| decode_node(node).is_some())
        }
        Some(Body::Answer(answer)) => check_diffs(answer.offers),
        Some(Body::Rest(rest)) => {
            let is_valid = |entry| check(entry, LedgerEntry::from_bytes, LedgerEntry::to_bytes);
            check_diffs(rest.offers) && rest.ledger.into_iter().all(is_valid)
        }
        Some(Body::Answers(page)) => {
            page.answers.into_iter().all(|answer| check_diffs(answer.offers))
        }
        Some(Body::Part(part)) => Decompressor::default().decompress(&part).is_ok(),
        Some(Body::End(_) | Body::Resumed(_)) => true,
    }
}

fn check_frontier(entries: Vec<pb::VectorEntry>) -> bool {
    check(entries, decode_frontier, encode_frontier)
}

fn check_stamp(stamp: Option<pb::LinkStamp>) -> bool {
    check(stamp, decode_stamp, |stamp| encode_stamp(*stamp))
}

fn check_block(block: Bytes) -> bool {
    check(block, |bytes| decode_block(&bytes).ok_or(()), encode_block)
}

fn check_diffs(diffs: Vec<Bytes>) -> bool {
    diffs.into_iter().all(|diff| check(diff, RecordDiff::from_bytes, RecordDiff::to_bytes))
}

fn check<M, T: PartialEq + Debug, E>(
    message: M,
    decode: fn(M) -> Result<T, E>,
    encode: fn(&T) -> M,
) -> bool {
    let Ok(value) = decode(message) else { return false };
    assert_eq!(decode(encode(&value)).ok(), Some(value));
    true
}

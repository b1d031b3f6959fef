//! Carries the responses of pulls and repairs over a link of any rate.
//!
//! The sender queues each message in a [`Lane`] of its stream (`outbound`). All streams of a connection share one
//! `scheduler`, which says whose turn it is, and keeps only a little more in flight than the link holds (`window`). So
//! the backlog waits in the change log, where urgent messages can pass it, and not in the network. Messages travel in
//! compressed parts (`compression`). The receiver joins them, and returns receipts (`inbound`).
//!
//! Invariants:
//! * The messages of one lane arrive whole and in order. Lanes have no order among each other.
//! * A receipt says only that bytes have left the network. It never counts as an acknowledgement.
//! * A large message continues on the next connection where the last one has left it.

mod compression;
mod inbound;
mod outbound;
mod scheduler;
#[cfg(test)]
mod tests;
mod window;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;
use tombolo_core::{NamespaceId, RegionId, VersionVector, policy::Priority};
use tombolo_proto::internal::v1 as pb;
use tonic::metadata::MetadataMap;

pub use self::compression::Decompressor;
pub use self::scheduler::LinkSpeed;
use self::{compression::ContextSlots, inbound::Partials, scheduler::Scheduler};
pub(crate) use self::{
    inbound::{Call, Inbound, Limit},
    outbound::{Outbound, Requests},
};

/// The metadata of a call whose caller takes parts. These are compressed already.
const TAKES_PARTS: &str = "x-tombolo-parts";
/// A message up to this size may pass all backlogs.
pub(crate) const URGENT_BYTES_MAX: usize = 8 << 10;
/// A link counts as slow for this long after a message has had to wait for it.
const SLOW_FOR: Duration = Duration::from_secs(10);

/// A queue of a stream. The lanes for backlogs share the link by their weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    /// Reports, and the changes of namespaces without a backlog.
    Urgent,
    High,
    Normal,
    Low,
}

impl Lane {
    const ALL: [Self; 4] = [Self::Urgent, Self::High, Self::Normal, Self::Low];

    /// The lane for the backlog of a namespace.
    pub(crate) fn of(namespace: NamespaceId, priority: Priority, is_awaited: bool) -> Self {
        match priority {
            _ if namespace.is_system() || is_awaited => Self::High,
            Priority::High => Self::High,
            Priority::Normal => Self::Normal,
            Priority::Low => Self::Low,
        }
    }
}

/// A message of the side that sends data.
pub(crate) trait Response: Message + Default + 'static {
    fn from_part(part: pb::Part) -> Self;
    /// Takes the part out of a message that is one.
    fn take_part(&mut self) -> Option<pb::Part>;
    /// Whether it has keys or values. Only those count against `ctl link limit`.
    fn is_payload(&self) -> bool;
}

/// A message of the side that receives data.
pub(crate) trait Request: Send + 'static {
    fn from_receipt(receipt: pb::Receipt) -> Self;
    fn receipt(&self) -> Option<pb::Receipt>;
}

macro_rules! frames {
    ($response:ident in $responses:ident, $request:ident in $requests:ident, $($payload:ident)|+) => {
        impl Response for pb::$response {
            fn from_part(part: pb::Part) -> Self {
                Self { body: Some(pb::$responses::Body::Part(part)) }
            }

            fn take_part(&mut self) -> Option<pb::Part> {
                let Some(pb::$responses::Body::Part(part)) = &mut self.body else { return None };
                Some(std::mem::take(part))
            }

            fn is_payload(&self) -> bool {
                matches!(self.body, Some($(pb::$responses::Body::$payload(_))|+))
            }
        }

        impl Request for pb::$request {
            fn from_receipt(receipt: pb::Receipt) -> Self {
                Self { body: Some(pb::$requests::Body::Receipt(receipt)) }
            }

            fn receipt(&self) -> Option<pb::Receipt> {
                let Some(pb::$requests::Body::Receipt(receipt)) = self.body else { return None };
                Some(receipt)
            }
        }
    };
}

frames!(PullResponse in pull_response, PullRequest in pull_request, Changes);
frames!(RepairResponse in repair_response, RepairRequest in repair_request, Answer | Answers | Rest);

/// Keeps gRPC from compressing the responses to a call that takes parts.
pub(crate) fn avoid_second_compression(metadata: &mut MetadataMap) {
    if metadata.contains_key(TAKES_PARTS) {
        metadata.remove("grpc-accept-encoding");
    }
}

/// The caller's region, and its end of the connection.
type Connection = (RegionId, Option<SocketAddr>);

/// What all transfers of a node share.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    schedulers: Mutex<BTreeMap<Connection, Weak<Scheduler>>>,
    contexts: ContextSlots,
    partials: Partials,
    /// When a message with each region's changes last had to wait for a link.
    slow_at: Mutex<BTreeMap<RegionId, Instant>>,
}

impl Transfers {
    fn scheduler(&self, peer: RegionId, connection: Option<SocketAddr>) -> Arc<Scheduler> {
        let mut all = self.schedulers.lock();
        all.retain(|_, scheduler| scheduler.strong_count() > 0);
        let entry = all.entry((peer, connection)).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let scheduler = Arc::default();
            *entry = Arc::downgrade(&scheduler);
            scheduler
        })
    }

    fn schedulers_to(&self, peer: RegionId) -> Vec<Arc<Scheduler>> {
        let all = self.schedulers.lock();
        all.iter().filter(|(key, _)| key.0 == peer).filter_map(|(_, it)| it.upgrade()).collect()
    }

    /// What this node has measured on its connections to a region.
    pub(crate) fn speed_to(&self, peer: RegionId) -> LinkSpeed {
        self.schedulers_to(peer)
            .iter()
            .map(|it| it.speed())
            .fold(LinkSpeed::default(), LinkSpeed::beside)
    }

    /// Whether data for a region is moving, but has to wait for the link.
    pub(crate) fn is_slow_to(&self, peer: RegionId) -> bool {
        self.schedulers_to(peer).iter().any(|scheduler| scheduler.is_slow())
    }

    /// The same for the changes in `wanted` that are not in `local`, and come from another region.
    pub(crate) fn receives_slowly(&self, wanted: &VersionVector, local: &VersionVector) -> bool {
        let slow_at = self.slow_at.lock();
        let mut missing = wanted.iter().filter(|&(actor, seq)| local.get(actor) < seq);
        missing
            .any(|(actor, _)| slow_at.get(&actor.region).is_some_and(|at| at.elapsed() < SLOW_FOR))
    }

    /// Notes that the changes of `origins` are as slow as the link from `peer`.
    pub(crate) fn note_relayed(&self, peer: RegionId, origins: &BTreeSet<RegionId>) {
        let mut slow_at = self.slow_at.lock();
        if let Some(at) = slow_at.get(&peer).copied().filter(|at| at.elapsed() < SLOW_FOR) {
            slow_at.extend(origins.iter().map(|&origin| (origin, at)));
        }
    }
}

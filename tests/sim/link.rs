//! Streams between regions: the messages in flight, and the state of both ends.
//!
//! Like TCP, a stream keeps the order of its messages, and loses them only when it breaks. The
//! source may still receive acknowledgements of an earlier stream.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use tombolo_core::{
    Actor, Change, RegionId, VersionVector,
    outgoing::Outgoing,
    pending::Pending,
    pull::{Acknowledger, Watchdog},
    relay::RelayRequest,
    reports::Report,
};

use crate::repair::{Receiver, RepairReply, RepairRequest};

/// A message from the puller to the source.
#[derive(Clone, Debug)]
pub enum Request {
    /// Starts or restarts the stream at this frontier.
    Subscribe(VersionVector, RelayRequest),
    Acknowledge(VersionVector),
}

/// A message from the source to the puller.
#[derive(Clone, Debug)]
pub enum Reply {
    /// Changes in causal order.
    Changes(Vec<Change>),
    /// The source's report, and those that it forwards.
    Reports(Vec<Report>),
    /// The source's log is trimmed up to this vector, beyond the puller's position.
    Trimmed(VersionVector),
}

/// The messages in flight between a puller and a source.
#[derive(Clone, Debug, Default)]
pub struct Link {
    pub requests: VecDeque<Request>,
    pub replies: VecDeque<Reply>,
    /// Acknowledgements of earlier streams, each with the puller.
    pub late_acknowledgements: VecDeque<(Actor, VersionVector)>,
    pub repair_requests: VecDeque<RepairRequest>,
    pub repair_replies: VecDeque<RepairReply>,
}

impl Link {
    /// Breaks the stream of `puller`, and its repair.
    pub fn reset_stream(&mut self, puller: Actor) {
        let requests = std::mem::take(&mut self.requests);
        self.late_acknowledgements.extend(requests.into_iter().map(|request| match request {
            Request::Subscribe(frontier, _) | Request::Acknowledge(frontier) => (puller, frontier),
        }));
        self.replies.clear();
        self.reset_repair();
    }

    pub fn reset_repair(&mut self) {
        self.repair_requests.clear();
        self.repair_replies.clear();
    }
}

/// A scheduled repair.
#[derive(Clone, Copy, Debug)]
pub struct DueRepair {
    pub compare_only: bool,
    /// The earliest time.
    pub at: Duration,
    /// The number of failed attempts.
    pub attempts: u32,
}

/// The puller's end of a stream.
#[derive(Debug)]
pub struct Stream {
    /// Distinguishes the stream from earlier ones.
    pub session: u64,
    pub local: Actor,
    /// The source in the incarnation that the puller had recorded when it opened the stream.
    pub source: Actor,
    pub pending: Pending,
    pub acknowledger: Acknowledger,
    /// The vector up to which the source's log is trimmed, if the puller's position is before it.
    pub trimmed: Option<VersionVector>,
    pub due: Option<DueRepair>,
    pub repair: Option<Receiver>,
    pub relay_request: RelayRequest,
    /// Whether a batch is in the Raft log.
    pub is_ingesting: bool,
    /// Watches for messages.
    pub silence: Watchdog,
    /// Watches the changes that wait.
    pub watchdog: Watchdog,
}

/// The source's end of a stream.
#[derive(Debug)]
pub struct Sender {
    pub outgoing: Outgoing,
    /// The regions whose reports the source forwards.
    pub forwarded: BTreeSet<RegionId>,
    /// The reports that were last sent, and when.
    pub last_reports: Option<(Vec<Report>, Duration)>,
    /// Whether the puller was informed that the log is trimmed beyond its position.
    pub is_trimmed: bool,
}

//! Lets a repair continue on a new connection, with the same snapshots.
//!
//! A new comparison would exchange the trees and the digests again, which can take longer than a connection lasts. So
//! each side keeps its last messages. The receiver calls again, both say how many messages they have, and the other
//! sends the rest.
//!
//! Invariant: each side gets the same messages in the same order as on one connection, or the repair fails.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use prost::Message as _;
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tombolo_core::{NamespaceId, RegionId, ShardId};
use tombolo_proto::internal::v1 as pb;
use tonic::Status;

use crate::transfer::{Lane, Outbound, Requests};

/// A younger repair begins again. That loses little, and the source need not remember every comparison.
pub(crate) const AGE_MIN: Duration = Duration::from_secs(3);
/// The receiver tries to resume for this long. Until then, no other region can repair the namespace.
pub(crate) const RESUME_TIME: Duration = Duration::from_secs(10);
/// A link that loses more is fast enough for a new comparison.
const KEPT_BYTES_MAX: usize = 2 << 20;

/// The last messages that one side has sent.
pub(super) struct Kept<M> {
    messages: VecDeque<(M, usize)>,
    bytes: usize,
    /// The number of earlier messages.
    dropped: u64,
}

impl<M> Kept<M> {
    pub(super) const fn new() -> Self {
        Self { messages: VecDeque::new(), bytes: 0, dropped: 0 }
    }

    pub(super) fn push(&mut self, message: M, bytes: usize) {
        while self.bytes > KEPT_BYTES_MAX
            && let Some((_, bytes)) = self.messages.pop_front()
        {
            (self.bytes, self.dropped) = (self.bytes - bytes, self.dropped + 1);
        }
        self.bytes += bytes;
        self.messages.push_back((message, bytes));
    }

    /// The messages after the first `count`; `None` if some are dropped, or there were never so many.
    pub(super) fn after(&self, count: u64) -> Option<impl Iterator<Item = &M>> {
        let first = usize::try_from(count.checked_sub(self.dropped)?).ok()?;
        (first <= self.messages.len()).then(|| self.messages.range(first..).map(|kept| &kept.0))
    }
}

/// A call of the receiver, at the source.
pub(crate) struct Connection {
    pub(crate) requests: Requests<pb::RepairRequest>,
    pub(crate) outbound: Outbound<pb::RepairResponse>,
}

/// The receiver, the shard, the namespace, and the receiver's number for the repair.
pub(super) type SessionKey = (RegionId, ShardId, NamespaceId, u64);

/// A call that resumes, with the number of responses that the receiver has.
type Resumption = (Connection, u64);

/// The repairs that a node serves.
#[derive(Debug, Default)]
pub(crate) struct Sessions(Mutex<BTreeMap<SessionKey, mpsc::Sender<Resumption>>>);

impl Sessions {
    pub(super) fn begin(&self, key: SessionKey) -> mpsc::Receiver<Resumption> {
        let ((sender, resumptions), mut all) = (mpsc::channel(1), self.0.lock());
        all.retain(|_, session| !session.is_closed());
        all.insert(key, sender);
        resumptions
    }

    pub(super) fn resume(&self, key: SessionKey, connection: Connection, received: u64) {
        let session = self.0.lock().get(&key).cloned();
        match session.as_ref().map(mpsc::Sender::try_reserve) {
            Some(Ok(permit)) => permit.send((connection, received)),
            Some(Err(_)) | None => connection.outbound.fail(cannot_resume()),
        }
    }
}

fn cannot_resume() -> Status {
    Status::not_found("the repair cannot be resumed")
}

type Reply = (Lane, Option<NamespaceId>, pb::RepairResponse);

/// Takes the source's messages, and queues them on the latest connection.
pub(super) struct Replies {
    /// `None` after the repair is given up.
    outbound: watch::Sender<Option<Arc<Outbound<pb::RepairResponse>>>>,
    /// Also whether all messages are queued.
    kept: Mutex<(Kept<Reply>, bool)>,
}

impl Replies {
    pub(super) fn new(outbound: Outbound<pb::RepairResponse>) -> Self {
        let outbound = watch::Sender::new(Some(Arc::new(outbound)));
        Self { outbound, kept: Mutex::new((Kept::new(), false)) }
    }

    /// `None` after the repair is given up.
    pub(super) fn outbound(&self) -> Option<Arc<Outbound<pb::RepairResponse>>> {
        self.outbound.borrow().clone()
    }

    /// Waits until a lane has room, if need be on the next connection.
    ///
    /// Cancellation safe: it only waits.
    pub(super) async fn room_in(&self, lane: Lane) -> Result<(), Status> {
        let mut latest = self.outbound.subscribe();
        loop {
            let outbound = latest.borrow_and_update().clone();
            let outbound =
                outbound.ok_or_else(|| Status::cancelled("the peer has disconnected"))?;
            tokio::select! {
                Ok(()) = outbound.room_in(lane) => return Ok(()),
                _ = latest.changed() => {}
            }
        }
    }

    pub(super) fn push(
        &self,
        lane: Lane,
        namespace: Option<NamespaceId>,
        reply: pb::RepairResponse,
    ) {
        let (bytes, mut kept) = (reply.encoded_len(), self.kept.lock());
        if let Some(outbound) = self.outbound() {
            kept.0.push((lane, namespace, reply.clone()), bytes);
            outbound.push(lane, namespace, reply);
        }
    }

    /// Ends the stream after the queued messages, or at once with an error.
    pub(super) fn end(&self, result: Result<(), Status>) {
        let mut kept = self.kept.lock();
        kept.1 = true;
        match result {
            Ok(()) => self.outbound().inspect(|outbound| outbound.end()),
            Err(status) => {
                self.outbound.send_replace(None).inspect(|outbound| outbound.fail(status))
            }
        };
    }

    /// Moves to another connection. Returns false if the receiver lacks messages that are not kept.
    fn resume(&self, outbound: Outbound<pb::RepairResponse>, received: u64, taken: u64) -> bool {
        let kept = self.kept.lock();
        let Some(missing) = kept.0.after(received).filter(|_| self.outbound().is_some()) else {
            outbound.fail(cannot_resume());
            return false;
        };
        let body = Some(pb::repair_response::Body::Resumed(taken));
        outbound.push(Lane::Urgent, None, pb::RepairResponse { body });
        missing
            .for_each(|(lane, namespace, reply)| outbound.push(*lane, *namespace, reply.clone()));
        if kept.1 {
            outbound.end();
        }
        self.outbound.send_replace(Some(Arc::new(outbound)));
        true
    }

    /// Passes the requests of all connections on to `reader`, and drops that after the last request. Returns when the
    /// receiver has left for good, or the repair has failed.
    pub(super) async fn follow(
        &self,
        mut requests: Requests<pb::RepairRequest>,
        mut resumptions: mpsc::Receiver<Resumption>,
        reader: &mut Option<mpsc::Sender<pb::RepairRequest>>,
    ) {
        let (begun_at, mut taken) = (Instant::now(), 0);
        while let Some(outbound) = self.outbound() {
            let pass_on = async {
                while let Some(sender) = reader.clone()
                    && let Ok(permit) = sender.reserve().await
                {
                    match requests.recv().await {
                        Some(Ok(request)) => {
                            permit.send(request);
                            taken += 1;
                        }
                        None if outbound.has_all_requests() => *reader = None,
                        Some(Err(status)) if !tombolo_net::is_transport_error(&status) => {
                            return self.end(Err(status));
                        }
                        Some(Err(_)) | None => break,
                    }
                }
                std::future::pending().await
            };
            let left = async {
                outbound.closed().await;
                if begun_at.elapsed() >= AGE_MIN && self.outbound().is_some() {
                    tokio::time::sleep(2 * RESUME_TIME).await;
                }
            };
            // Cancellation safe: a request is counted when it is passed on.
            let (next, received) = tokio::select! {
                () = pass_on => return,
                () = left => return,
                Some(resumption) = resumptions.recv() => resumption,
            };
            if !self.resume(next.outbound, received, taken) {
                return;
            }
            requests = next.requests;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unbroken_rest_of_the_messages_is_repeated() {
        let mut kept = Kept::new();
        (0..5).for_each(|number| kept.push(number, KEPT_BYTES_MAX / 2));
        let after = |count| kept.after(count).map(|rest| Vec::from_iter(rest.copied()));
        assert_eq!(
            [1, 2, 4, 5, 6].map(after),
            [None, Some(vec![2, 3, 4]), Some(vec![4]), Some(vec![]), None]
        );
    }
}

//! The receiver's call to the source: sends the digests, receives the responses, and resumes after a broken connection.

use std::time::Duration;

use prost::Message as _;
use tokio::{sync::mpsc, time::Instant};
use tombolo_proto::internal::v1 as pb;
use tonic::{Status, codec::CompressionEncoding};

use super::{Repair, RepairError};
use crate::{
    channels::link_client,
    config::STALL_TIMEOUT,
    repair::resume::{AGE_MIN, Kept, RESUME_TIME},
    transfer::{Call, Inbound},
};

const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub(super) struct Exchange<'a> {
    repair: &'a Repair,
    open: pb::RepairOpen,
    begun_at: Instant,
    /// `None` until a call has had a response.
    responses: Option<Inbound<pb::RepairResponse>>,
    received: u64,
    requests: Requests,
}

struct Requests {
    /// From the reader of the snapshot.
    new: mpsc::Receiver<pb::RepairRequest>,
    kept: Kept<pb::RepairRequest>,
    /// The number of requests that the source has, or that are on the present connection.
    sent: u64,
    /// Dropping it tells the source that it has all requests.
    sender: Option<mpsc::Sender<pb::RepairRequest>>,
}

impl Requests {
    /// Never returns.
    ///
    /// Cancellation safe: a request is taken only when there is room for it.
    async fn send(&mut self) {
        while let Some(sender) = self.sender.clone()
            && let Ok(permit) = sender.reserve().await
        {
            let kept = self.kept.after(self.sent).and_then(|mut rest| rest.next().cloned());
            if let Some(request) = kept {
                permit.send(request);
                self.sent += 1;
            } else if let Some(request) = self.new.recv().await {
                let bytes = request.encoded_len();
                self.kept.push(request, bytes);
            } else {
                self.sender = None;
            }
        }
        std::future::pending().await
    }
}

impl<'a> Exchange<'a> {
    pub(super) fn new(
        repair: &'a Repair,
        open: pb::RepairOpen,
        new: mpsc::Receiver<pb::RepairRequest>,
    ) -> Self {
        let requests = Requests { new, kept: Kept::new(), sent: 0, sender: None };
        Self { repair, open, begun_at: Instant::now(), responses: None, received: 0, requests }
    }

    /// The next response. The first call connects.
    pub(super) async fn next(&mut self) -> Result<Option<pb::repair_response::Body>, RepairError> {
        let response = loop {
            match self.receive().await {
                Err(status)
                    if tombolo_net::is_transport_error(&status)
                        && self.begun_at.elapsed() >= AGE_MIN =>
                {
                    if !self.resume().await {
                        return Err(status.into());
                    }
                }
                response => break response?,
            }
        };
        self.received += 1;
        let bytes = response.as_ref().map_or(0, pb::RepairResponse::encoded_len);
        self.repair.statuses.count_exchanged(self.repair.key(), bytes);
        Ok(response.and_then(|response| response.body))
    }

    async fn receive(&mut self) -> Result<Option<pb::RepairResponse>, Status> {
        let Some(responses) = &mut self.responses else { return self.connect().await };
        // Cancellation safe: both say so.
        let response = tokio::select! {
            biased;
            () = self.requests.send() => None,
            response = responses.message_within(STALL_TIMEOUT) => response,
        };
        let silent = || {
            Status::deadline_exceeded(format!("the peer has sent nothing for {STALL_TIMEOUT:?}"))
        };
        response.ok_or_else(silent)?
    }

    /// Returns whether both sides have what the other one lacks.
    async fn resume(&mut self) -> bool {
        (self.open.received, self.open.nodes) = (Some(self.received), bytes::Bytes::new());
        let until = Instant::now() + RESUME_TIME;
        loop {
            match self.connect().await.map(|first| first.and_then(|first| first.body)) {
                Ok(Some(pb::repair_response::Body::Resumed(taken))) => {
                    self.requests.sent = taken;
                    return self.requests.kept.after(taken).is_some();
                }
                Err(status)
                    if tombolo_net::is_transport_error(&status) && Instant::now() < until =>
                {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Ok(_) | Err(_) => return false,
            }
        }
    }

    /// Calls the source, and returns its first response.
    async fn connect(&mut self) -> Result<Option<pb::RepairResponse>, Status> {
        let Repair { shard, peer, address, channels, statuses, limit, .. } = self.repair;
        let mut call = Call::new(&statuses.transfers, peer.id, shard.id());
        let open = pb::RepairOpen { transfer: Some(call.transfer()), ..self.open.clone() };
        let (sender, requests) = mpsc::channel(4);
        // The channel is new and has room.
        let _ =
            sender.try_send(pb::RepairRequest { body: Some(pb::repair_request::Body::Open(open)) });
        let channel = channels.with_motion(&peer.name, address);
        let (channel, motion) =
            channel.map_err(|error| Status::unavailable(format!("`{address}`: {error}")))?;
        let mut client = link_client(channel).send_compressed(CompressionEncoding::Zstd);
        let response = client.repair(call.request(requests));
        let opened = call.open(response, motion, limit.clone(), shard.group().tasks()).await;
        let (responses, first) = opened
            .ok_or_else(|| Status::deadline_exceeded("the peer did not respond in time"))??;
        (self.responses, self.requests.sender) = (Some(responses), Some(sender));
        Ok(first)
    }
}

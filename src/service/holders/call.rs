//! Sends a call to another region, and finds a node there that can answer it.

use std::time::Duration;

use tokio::time::Instant;
use tombolo_core::{RegionId, ShardId};
use tombolo_net::{Ping, ping};
use tombolo_replication::identify_call;
use tombolo_trace::Stage;
use tonic::{Code, Request, Response, Status, transport::Channel};

use super::RegionCalls;
use crate::edge::{
    gateway::{RetrySafety, is_connect_error},
    reason::Reason,
    trace::{count_remote_wait, pass_on},
};

/// How long a node has to answer a ping, before the next one is tried.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// A node that has answered within this time gets a call without a ping.
const ALIVE_TIME: Duration = Duration::from_secs(2);

impl RegionCalls {
    /// Sends a message on a shard to the link ports of a region, one after the other, until a node
    /// answers with something else than `NOT_LEADER` or `NO_LEADER`.
    ///
    /// # Errors
    /// The region's own error, which has a reason; `REGION_UNREACHABLE` if the message had no effect; or
    /// `OUTCOME_UNKNOWN`.
    pub(crate) async fn call_region<M: Clone, R, F>(
        &self,
        (region, shard): (RegionId, ShardId),
        message: &M,
        safety: RetrySafety,
        deadline: Instant,
        send: impl Fn(Channel, Request<M>) -> F,
    ) -> Result<R, Status>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let Some(mut peer) = self.gateway.topology().region(region) else {
            return Err(crate::edge::status::region_not_found(&region.to_string()));
        };
        let stage = tombolo_trace::enter(Stage::OtherRegion);
        let last = self.answered.lock().get(&(region, shard)).cloned();
        let is_last_used = |address: &String| last.as_ref().is_some_and(|it| it.0 == *address);
        peer.link_addresses.sort_by_key(|address| !is_last_used(address));
        let is_alive = last.as_ref().is_some_and(|(_, at)| at.elapsed() < ALIVE_TIME);
        let time_left = || deadline.saturating_duration_since(Instant::now());
        let (mut error, mut may_have_run) = ("it has no link addresses".to_owned(), false);
        for (number, address) in (1..).zip(&peer.link_addresses) {
            let channel = self.links.get(&peer.name, address);
            let channel = channel.map_err(|it| Reason::Internal.status(it.to_string(), &[]))?;
            // A stopped node would use up the deadline.
            // After a message that cannot be repeated, a broken connection leaves the outcome unknown.
            let is_last = number == peer.link_addresses.len() && safety != RetrySafety::Unsafe;
            let is_trusted = is_last || (number == 1 && is_alive);
            let timeout = PING_TIMEOUT.min(time_left() / 2);
            if !is_trusted && ping(channel.clone(), timeout).await != Ping::Answered {
                error = format!("{address} does not answer");
                continue;
            }
            let mut request = Request::new(message.clone());
            request.set_timeout(time_left());
            identify_call(self.gateway.shards(), &peer, request.metadata_mut());
            pass_on(&stage, request.metadata_mut());
            let result = tokio::time::timeout_at(deadline, send(channel, request)).await;
            if let Ok(response) = &result {
                count_remote_wait(Stage::OtherRegion, response);
            }
            let status = match result {
                Ok(Ok(reply)) => {
                    let answered = (address.clone(), Instant::now());
                    self.answered.lock().insert((region, shard), answered);
                    return Ok(reply.into_inner());
                }
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded("no response before the deadline"),
            };
            match Reason::of(&status) {
                Some(Reason::NotLeader | Reason::NoLeader) => {}
                // It says nothing about an earlier attempt.
                Some(reason) if may_have_run && reason.write_outcome().is_none() => {}
                Some(_) => return Err(status),
                None => {
                    self.answered.lock().remove(&(region, shard));
                    may_have_run |= safety != RetrySafety::ReadOnly && !was_not_admitted(&status);
                }
            }
            error = format!("{address}: {}", status.message());
            if time_left().is_zero() || (may_have_run && safety == RetrySafety::Unsafe) {
                break;
            }
        }
        let (reason, problem) = match may_have_run {
            true => (Reason::OutcomeUnknown, "did not respond"),
            false => (Reason::RegionUnreachable, "cannot be reached"),
        };
        let text = format!("region `{}` {problem}: {error}", peer.name);
        Err(reason.status(text, &[("region", peer.name)]))
    }
}

/// Whether a status without a reason says that no handler has seen the call.
fn was_not_admitted(status: &Status) -> bool {
    let code = status.code();
    matches!(code, Code::FailedPrecondition | Code::PermissionDenied | Code::Unimplemented)
        || is_connect_error(status)
}

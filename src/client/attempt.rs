//! One attempt of a unary call: how long it waits for its node, and what the router learns from it.
//!
//! Not here: whether another attempt follows (`retry`), and the loop (`client`).

use crate::budget::Repeats;
use crate::client::Plan;
use crate::patience::Patience;
use crate::retry::Safety;
use crate::router::{Route, Router, Target};
use std::pin::pin;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};
use tombolo_net::Ping;
use tonic::Status;

pub(crate) struct Attempt<'a> {
    pub(crate) plan: &'a Plan,
    pub(crate) router: &'a Arc<Router>,
    pub(crate) route: &'a Route,
    /// Of the topology in which `route` was chosen.
    pub(crate) generation: u64,
    /// The size of the request, if it is large.
    pub(crate) upload_bytes: Option<usize>,
    /// The deadline of the call.
    pub(crate) until: Instant,
}

/// How an attempt ended.
pub(crate) enum Outcome<R> {
    Reply(R),
    Failed(Status),
    /// The node did not answer in time: the request if it `is_sent`, or the ping before it.
    Silent {
        is_sent: bool,
    },
}

impl Attempt<'_> {
    /// Sends the request, and waits for as long as the plan, `patience` and the budget allow.
    pub(crate) async fn run<R, Fut>(
        &self,
        patience: &mut Patience,
        repeats: &mut Repeats<'_>,
        send: impl FnOnce() -> Fut,
    ) -> Outcome<R>
    where
        Fut: Future<Output = Result<R, Status>>,
    {
        let Self { plan, router, route, upload_bytes, until, .. } = *self;
        let may_repeat = plan.safety != Safety::NotIdempotent;
        let upload = upload_bytes.map(|bytes| router.uploads.start(bytes));
        let (mut is_sent, started) = (false, Instant::now());
        let repeats = (!plan.may_wait).then_some(repeats);
        let attempt = async {
            // Such a call has one attempt, which must not go to a node that has stopped.
            if !may_repeat
                && matches!(Box::pin(patience.ping(router, route)).await, Ping::Silent | Ping::Full)
            {
                return None;
            }
            is_sent = true;
            let reply = pin!(send());
            match may_repeat {
                true => patience.attend(router, route, repeats, upload.as_ref(), reply).await,
                false => Some(reply.await),
            }
        };
        match timeout_at(until, attempt).await.ok().flatten() {
            Some(Ok(reply)) => {
                router.mark_reachable(&route.address);
                Outcome::Reply(reply)
            }
            Some(Err(status)) => Outcome::Failed(status),
            None => {
                router.mark_unanswered(route, started);
                if upload.is_some() {
                    // No keepalive would replace its connection soon.
                    router.mark_silent(route);
                }
                Outcome::Silent { is_sent }
            }
        }
    }

    /// Records the leader that the node has named, or looks for one if it knows none.
    pub(crate) async fn redirect(&self, leader: Option<&str>) {
        if let Target::LeaderOf(key) = &self.plan.target {
            self.router.set_leader(key, leader);
        }
        if leader.is_none() {
            self.refresh_topology().await;
        }
    }

    /// Refreshes the topology, unless it has changed since the route was chosen.
    pub(crate) async fn refresh_topology(&self) {
        timeout_at(self.until, self.router.refresh(self.generation)).await.ok();
    }
}

//! Waits until other regions have applied everything that a session has seen.

use crate::client::Plan;
use crate::error::Result;
use crate::keyspace::{CallOptions, call_options};
use crate::regions::Purpose;
use crate::router::Target;
use bytes::Bytes;
use futures::future::BoxFuture;
use tombolo_proto::v1;

/// A wait for replication that starts when awaited.
#[derive(Clone, Debug)]
#[must_use = "does nothing unless awaited"]
pub struct AwaitReplication {
    call: CallOptions,
    request: v1::AwaitReplicationRequest,
}

call_options!(AwaitReplication);

/// The regions that have, and have not, applied everything that the session has seen of a
/// namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicationStatus {
    /// Regions that have applied all of it.
    pub regions: Vec<String>,
    /// The other regions.
    pub lagging: Vec<LaggingRegion>,
}

/// A region that has not applied everything yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaggingRegion {
    pub region: String,
    /// The number of missing events; `None` if the region is fenced or has not reported yet.
    pub events: Option<u64>,
}

impl AwaitReplication {
    pub(crate) fn new(call: CallOptions, namespace: String, regions: u32) -> Self {
        let request = v1::AwaitReplicationRequest { namespace, regions, ..Default::default() };
        Self { call, request }
    }
}

impl IntoFuture for AwaitReplication {
    type Output = Result<ReplicationStatus>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { call, mut request } = self;
        Box::pin(async move {
            request.session_token = call.read_token()?;
            let deadline = call.client.deadline(call.deadline);
            let plan = Plan { may_wait: true, ..Plan::idempotent(Target::AnyNode, deadline) };
            let trip = call.trip(|| Purpose::Latest(Bytes::new())).without_keys();
            let reply = call
                .client
                .call_on(trip, plan, request, |node, request| {
                    let mut kv = node.kv();
                    async move { kv.await_replication(request).await }
                })
                .await?;
            let lagging = reply
                .lacking
                .into_iter()
                .map(|it| LaggingRegion { region: it.region, events: it.events });
            Ok(ReplicationStatus { regions: reply.regions, lagging: lagging.collect() })
        })
    }
}

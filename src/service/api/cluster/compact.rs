//! `ClusterService.Compact`: collects garbage on all nodes of the region, then compacts their data.
//!
//! Only a shard's leader removes garbage, so all nodes finish that before the first one compacts.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use tombolo_core::NamespaceId;
use tombolo_proto::v1::{self as pb, CompactStep};
use tombolo_shard::{Consistency, ShardError, catalog::Node};
use tonic::{Code, Request, Status};

use super::chosen_nodes;
use crate::{
    edge::{access::Caller, forward::send, gateway::Gateway, reason::Reason},
    nodes::Nodes,
};

/// How long a node waits for the latest removals before it compacts without them.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn compact(
    nodes: &Nodes,
    request: &Request<pb::CompactRequest>,
) -> Result<pb::CompactResponse, Status> {
    let gateway = &**nodes.gateway();
    let &pb::CompactRequest { node_id, step } = request.get_ref();
    let step = CompactStep::try_from(step)
        .map_err(|_| Reason::RequestInvalid.status(format!("unknown step {step}"), &[]))?;
    if step != CompactStep::Unspecified {
        return run_here(gateway, step).await;
    }
    let all = gateway.topology().nodes();
    let chosen = chosen_nodes(gateway, node_id)?;
    let caller = &gateway.call_options(request).caller;
    // The steps have no time limit, so a node that hangs must not get them.
    let responding = &nodes.responding_nodes().await;
    let run = |node, step| run_on(gateway, caller, node, step, responding.contains_key(&node.id));
    // A node that fails here reports the cause in the next step.
    join_all(all.iter().map(|node| run(node, CompactStep::Collect))).await;
    let compacted = chosen.iter().map(|node| run(node, CompactStep::Rewrite));
    Ok(pb::CompactResponse { nodes: join_all(compacted).await })
}

async fn run_on(
    gateway: &Gateway,
    caller: &Caller,
    node: &Node,
    step: CompactStep,
    responds: bool,
) -> pb::NodeCompaction {
    let node_id = node.id.0;
    let response = if node.id == gateway.topology().node {
        run_here(gateway, step).await
    } else if responds {
        let mut request = Request::new(pb::CompactRequest { node_id, step: step.into() });
        caller.forward_in(request.metadata_mut());
        async { send(gateway.channels().get(&node.client)?, request).await }.await
    } else {
        Err(Status::unavailable("it does not respond"))
    };
    let error = match response {
        Ok(response) => return response.nodes.into_iter().next().unwrap_or_default(),
        Err(status) if status.code() == Code::Unimplemented => {
            "its version cannot compact on demand".to_owned()
        }
        Err(status) => status.message().to_owned(),
    };
    pb::NodeCompaction { node_id, error, ..Default::default() }
}

async fn run_here(gateway: &Gateway, step: CompactStep) -> Result<pb::CompactResponse, Status> {
    let shards = gateway.shards();
    let mut node = pb::NodeCompaction { node_id: gateway.topology().node.0, ..Default::default() };
    if step == CompactStep::Collect {
        shards.collect_now().await;
        return Ok(pb::CompactResponse { nodes: vec![node] });
    }
    let (latest, deadline) = (&Consistency::Linearizable, Instant::now() + CATCH_UP_TIMEOUT);
    let catch_up = |shard| gateway.prepare_read(shard, NamespaceId::CATALOG, latest, deadline);
    // A node without a majority still frees what it can.
    let replicas: Vec<_> = shards.local_replicas().collect();
    join_all(replicas.iter().map(catch_up)).await;
    match shards.compact().await {
        Ok(compacted) => {
            node.bytes_before = compacted.bytes_before;
            node.bytes_after = compacted.bytes_after;
            node.disk_free_bytes = compacted.disk_free_bytes;
        }
        Err(ShardError::Storage(error)) => node.error = error.to_string(),
        Err(error) => node.error = error.to_string(),
    }
    Ok(pb::CompactResponse { nodes: vec![node] })
}

//! `ClusterService.Compact`: collects garbage on all nodes of the region, then compacts their data.
//!
//! Only a shard's leader removes garbage, so all nodes finish that before the first one compacts.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use tombolo_core::NamespaceId;
use tombolo_edge::{
    every_node::{Absence, call_nodes},
    gateway::Gateway,
    reason::Reason,
};
use tombolo_peers::nodes::Nodes;
use tombolo_proto::v1::{self as pb, CompactStep};
use tombolo_shard::{Consistency, ShardError};
use tonic::{Request, Status};

use super::chosen_nodes;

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
    let run = |nodes, step: CompactStep| {
        call_nodes(nodes, Duration::MAX, move |node| async move {
            if node.id == gateway.topology().node {
                run_here(gateway, step).await
            } else if responding.contains_key(&node.id) {
                let message = pb::CompactRequest { node_id: node.id.0, step: step.into() };
                gateway.routing.call_node(node, caller, message).await
            } else {
                Err(Status::unavailable("it does not respond"))
            }
        })
    };
    // A node that fails here reports the cause in the next step.
    run(&all[..], CompactStep::Collect).await;
    let replies = run(&chosen[..], CompactStep::Rewrite).await.into_iter();
    Ok(pb::CompactResponse { nodes: replies.map(|(node, it)| result_of(node.0, it)).collect() })
}

fn result_of(node_id: u64, reply: Result<pb::CompactResponse, Absence>) -> pb::NodeCompaction {
    let error = match reply {
        Ok(response) => return response.nodes.into_iter().next().unwrap_or_default(),
        Err(Absence::TooOld) => "its version cannot compact on demand".to_owned(),
        Err(Absence::Late) => "it did not finish in time".to_owned(),
        Err(Absence::Failed(status)) => status.message().to_owned(),
    };
    pb::NodeCompaction { node_id, error, ..Default::default() }
}

async fn run_here(gateway: &Gateway, step: CompactStep) -> Result<pb::CompactResponse, Status> {
    let upkeep = &gateway.control().upkeep;
    let mut node = pb::NodeCompaction { node_id: gateway.topology().node.0, ..Default::default() };
    if step == CompactStep::Collect {
        upkeep.cleanup.collect_now().await;
        return Ok(pb::CompactResponse { nodes: vec![node] });
    }
    let (latest, deadline) = (&Consistency::Linearizable, Instant::now() + CATCH_UP_TIMEOUT);
    let catch_up = |shard| gateway.prepare_read(shard, NamespaceId::CATALOG, latest, deadline);
    // A node without a majority still frees what it can.
    let replicas: Vec<_> = gateway.shards().local_replicas().collect();
    join_all(replicas.iter().map(catch_up)).await;
    match upkeep.compactor.compact().await {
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

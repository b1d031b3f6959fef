//! `GetNamespaceStatus` for a deleted namespace: each node's proof of erasure.

use tombolo_core::catalog::Region;
use tombolo_edge::{convert::timestamp, gateway::CallOptions, reason::Reason};
use tombolo_proto::v1 as pb;
use tombolo_shard::catalog::{DeletedNamespace, Topology};
use tonic::Status;

use super::NamespaceApi;
use crate::policy_status::{OUT_OF_REACH, awaited_node, node_erasures};

impl NamespaceApi {
    /// The status of the last deleted namespace with a name, or with `#` and a number. `error` is that of
    /// the search among the existing ones.
    pub(super) async fn deleted_status(
        &self,
        name: &str,
        mut error: Status,
        call: &CallOptions,
    ) -> Result<pb::GetNamespaceStatusResponse, Status> {
        let number = name.strip_prefix('#').and_then(|digits| digits.parse::<u32>().ok());
        if let Some(number) = number {
            self.gateway.refresh_catalog(call.deadline).await?;
            let text = format!(
                "there is no proof of erasure for namespace #{number}: the cluster has them only for its \
                 last deletions"
            );
            error = Reason::NamespaceNotFound.status(text, &[]);
        } else if Reason::of(&error) != Some(Reason::NamespaceNotFound) {
            return Err(error);
        }
        let topology = self.gateway.topology();
        let view = topology.policies.current();
        let is_meant = |it: &&DeletedNamespace| {
            it.deletion.name == name || Some(it.deletion.namespace.0) == number
        };
        let last = view.deleted.values().filter(is_meant).max_by_key(|it| it.deletion.time);
        Ok(with_predecessors(topology, name, status_of(topology, last.ok_or(error)?)))
    }
}

/// Adds the other deleted namespaces of the same name that are not erased yet.
pub(super) fn with_predecessors(
    topology: &Topology,
    name: &str,
    mut status: pb::GetNamespaceStatusResponse,
) -> pb::GetNamespaceStatusResponse {
    let (view, own) = (topology.policies.current(), status.namespace.as_ref().map(|it| it.id));
    for (id, deleted) in view.deleted.iter() {
        if deleted.deletion.name == name
            && Some(id.0) != own
            && !status_of(topology, deleted).finished
        {
            let text =
                format!("an earlier `{name}`, see `tombolo ctl namespace status '#{}'`", id.0);
            status.not_confirmed.push(text);
        }
    }
    status
}

fn status_of(topology: &Topology, deleted: &DeletedNamespace) -> pb::GetNamespaceStatusResponse {
    let regions: Vec<_> =
        topology.regions().iter().map(|it| of_region(topology, deleted, it)).collect();
    let (name, id) = (deleted.deletion.name.clone(), deleted.deletion.namespace.0);
    pb::GetNamespaceStatusResponse {
        namespace: Some(pb::Namespace { name, id, ..Default::default() }),
        delete_time: Some(timestamp(deleted.deletion.time)),
        finished: regions.iter().all(|it| it.finished || it.excluded),
        regions,
        not_confirmed: OUT_OF_REACH.map(String::from).into(),
        ..Default::default()
    }
}

fn of_region(
    topology: &Topology,
    deleted: &DeletedNamespace,
    region: &Region,
) -> pb::RegionProgress {
    let nodes =
        deleted.erased_in(topology, region).map_or_else(Vec::new, |it| node_erasures(topology, it));
    let (stage, waits_for) = if nodes.is_empty() {
        (pb::NamespaceStage::Unspecified, vec![format!("`{}` to report the deletion", region.name)])
    } else {
        (
            pb::NamespaceStage::Absent,
            nodes.iter().filter(|it| !it.erased).map(awaited_node).collect(),
        )
    };
    let excluded = region.member().state.is_excluded();
    pb::RegionProgress {
        region: region.name.clone(),
        stage: stage.into(),
        finished: waits_for.is_empty(),
        waits_for: if excluded { Vec::new() } else { waits_for },
        excluded,
        nodes,
        ..Default::default()
    }
}

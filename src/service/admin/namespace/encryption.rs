//! Refuses a policy that requires encryption of a region that lacks it.
//!
//! This only spares the operator a policy that cannot be carried out. The guarantee comes from each
//! holder ([`tombolo_shard::catalog::has_required_encryption`]).

use std::collections::BTreeSet;

use futures::future::join_all;
use tokio::time::Instant;
use tombolo_core::{
    RegionId,
    policy::{PolicyError, Settings},
    roster::list,
};
use tombolo_peers::regions::describe;
use tombolo_proto::internal::v1::DescribeRequest;
use tonic::Status;

use super::NamespaceApi;

impl NamespaceApi {
    /// Asks only the regions to which the requirement is new, so other changes work during a partition.
    pub(super) async fn check_encrypted_holders(
        &self,
        present: &Settings,
        wanted: &Settings,
        deadline: Instant,
    ) -> Result<(), Status> {
        let new = &wanted.encrypted_holders() - &present.encrypted_holders();
        let problems = join_all(new.into_iter().map(|it| self.encryption_problem(it, deadline)));
        let problems = problems.await.into_iter().flatten();
        // A problem that waiting does not solve comes first.
        let first = problems.min_by_key(|it| matches!(it, PolicyError::Busy { .. }));
        first.map_or(Ok(()), |it| Err(self.status(it.into())))
    }

    async fn encryption_problem(&self, region: RegionId, deadline: Instant) -> Option<PolicyError> {
        let topology = self.gateway.topology();
        let name = topology.region_name(region);
        let text = |problem: &str| {
            format!("`require_encryption` needs encrypted holders, but region `{name}` {problem}")
        };
        if topology.region(region).is_some_and(|it| it.member().state.is_excluded()) {
            return Some(PolicyError::Invalid(text("is fenced or removed, and cannot be asked")));
        }
        let busy = |it: &str| PolicyError::Busy { text: text(it), regions: [region].into() };
        let nodes = |ids: Vec<u64>| list("node", &BTreeSet::from_iter(ids));
        let message = DescribeRequest { asks_encryption: true, ..Default::default() };
        let answer = describe::ask(self.values.regions(), region, message, deadline).await;
        match answer.and_then(|answer| answer.unencrypted) {
            None => Some(busy("does not respond")),
            Some(it) if !it.plain.is_empty() => Some(PolicyError::Invalid(text(&format!(
                "has unencrypted files on {}; replace each by a node with storage.key_file or \
                 storage.key_command",
                nodes(it.plain)
            )))),
            Some(it) if !it.unknown.is_empty() => Some(busy(&format!(
                "has no answer from {}; start or remove each",
                nodes(it.unknown)
            ))),
            Some(_) => None,
        }
    }
}

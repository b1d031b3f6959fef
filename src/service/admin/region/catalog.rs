//! Moves the catalog's home, and reports what is wrong with the catalog.
//!
//! Not here: the handover itself ([`tombolo_shard::catalog`]).

use std::{collections::BTreeSet, time::Duration};

use tokio::time::{Instant, sleep};
use tombolo_control::CatalogError;
use tombolo_core::{MemberState, NamespaceId, RegionId, members::DecisionError};
use tombolo_edge::{
    gateway::CallOptions,
    reason::Reason,
    status::{catalog_error_status, region_not_found},
};
use tombolo_proto::v1 as pb;
use tombolo_replication::LinkPhase;
use tonic::Status;

use super::RegionApi;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Longer than links take to connect.
const LINKS_WAIT: Duration = Duration::from_secs(10);

impl RegionApi {
    /// `MoveCatalog`, on the leader of the catalog's shard. Fences and claims nothing unless the move can
    /// be expected to finish, because a claim stops the present home.
    pub(super) async fn move_catalog_here(
        &self,
        request: &pb::MoveCatalogRequest,
        call: &CallOptions,
    ) -> Result<pb::MoveCatalogResponse, Status> {
        let (catalog, topology, name) =
            (self.gateway.catalog(), self.gateway.topology(), &request.name);
        let status = |error| catalog_error_status(topology, error);
        let region = topology.region_named(name).ok_or_else(|| region_not_found(name))?;
        if region.id != topology.region {
            let text =
                format!("run this in region `{name}`, which is to become the catalog's home");
            return Err(status(DecisionError::Invalid(text).into()));
        }
        catalog.read_latest_catalog(call.deadline).await.map_err(|it| self.gateway.status(it))?;
        let candidate = catalog.candidate();
        let lost = candidate.predecessor().filter(|_| request.force);
        let mut witnesses = candidate.witnesses();
        if let Some(lost) = lost {
            witnesses = topology.peers().iter().map(|it| it.id).filter(|&it| it != lost).collect();
        }
        self.require_links(&witnesses, call).await?;
        let fenced = match lost {
            Some(lost) => {
                let name = topology.region_name(lost);
                let request = pb::FenceRegionRequest { name, require_handover: false };
                Some(self.fence_here(&request, call).await?)
            }
            None => None,
        };
        catalog.take_catalog(call.deadline).await.map_err(status)?;
        let region = Some(self.encode_region(&region, &self.local_links()));
        Ok(pb::MoveCatalogResponse { region, fenced })
    }

    /// Waits a moment until the catalog streams from each of these regions.
    async fn require_links(
        &self,
        regions: &BTreeSet<RegionId>,
        call: &CallOptions,
    ) -> Result<(), Status> {
        let topology = self.gateway.topology();
        let until = Instant::now() + LINKS_WAIT.min(call.time_left() / 2);
        let catalog = (NamespaceId::CATALOG, topology.catalog_shard(), LinkPhase::Streaming);
        loop {
            let mut links = self.statuses.all();
            links.retain(|(key, link)| (key.namespace, key.shard, link.phase) == catalog);
            let is_down = |&&region: &&RegionId| links.iter().all(|(key, _)| key.peer != region);
            let Some(&down) = regions.iter().find(is_down) else { return Ok(()) };
            if until <= Instant::now() {
                let (down, home) = (topology.region_name(down), topology.catalog_home());
                let text = format!(
                    "the catalog was not moved, because region `{down}` may have changes that this one \
                     lacks, and is not connected; if it is lost, run `tombolo ctl region fence {down}` \
                     first"
                );
                let metadata = [("home", topology.region_name(home)), ("regions", down)];
                return Err(Reason::NotCatalogHome.status(text, &metadata));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Why the catalog cannot be changed until an operator acts; empty if this node knows no reason.
    pub(super) fn catalog_problem(&self) -> String {
        let topology = self.gateway.topology();
        let home = topology.region(topology.catalog_home());
        if let Some(home) = home.filter(|it| MemberState::Regressed <= it.member().state) {
            return format!(
                "the catalog's home `{}` is fenced or has regressed: bring it back, or run `tombolo ctl region \
                 move-catalog --force` in another region",
                home.name
            );
        }
        let catalog = self.gateway.catalog();
        match catalog.check_agreement().and_then(|()| catalog.check_home()) {
            Err(error @ (CatalogError::Handover { .. } | CatalogError::HomeDiffers { .. })) => {
                error.to_string()
            }
            Ok(()) | Err(_) => String::new(),
        }
    }
}

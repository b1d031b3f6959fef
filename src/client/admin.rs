//! Administrative calls: namespaces, nodes, shards, regions and links. Replies are protobuf
//! messages.
//!
//! Not here: users, roles and tokens (`access`).

mod activity;
mod encryption;
pub(crate) mod erasure;
mod placement;
mod policy;
mod split;

use crate::client::{Client, Plan};
use crate::error::{Error, Result};
use crate::retry::Safety;
use crate::router::Target;
use tombolo_proto::v1;
use tombolo_proto::v1::cluster_service_client::ClusterServiceClient;
use tombolo_proto::v1::namespace_service_client::NamespaceServiceClient;
use tombolo_proto::v1::overview_service_client::OverviewServiceClient;
use tombolo_proto::v1::region_service_client::RegionServiceClient;

const PAGE_SIZE: i32 = 1000;

/// Administration through any node. Cheap to clone.
///
/// Listings are retried on any failure to reach a node. Changes without a request id are retried
/// only if the failed attempt had no effect.
///
/// ```no_run
/// # async fn example(client: tombolo_client::Client) -> tombolo_client::Result<()> {
/// use tombolo_client::proto::Rule;
///
/// let admin = client.admin();
/// admin.create_namespace("carts", Rule::Siblings).await?;
/// for namespace in admin.list_namespaces().await? {
///     println!("{} has the rule {:?}", namespace.name, namespace.rule());
/// }
/// for region in admin.list_regions().await?.regions {
///     println!("{} is {:?}, {:.1} s behind", region.name, region.state(), region.lag_seconds);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Admin {
    pub(crate) client: Client,
}

/// Sends one unary call to any node.
macro_rules! call_any {
    ($admin:expr, $safety:expr, $service:ident, $method:ident, $request:expr) => {{
        let bytes_max = $admin.client.inner.config.max_reply_bytes;
        $admin
            .client
            .call($admin.plan($safety), $request, |node, request| async move {
                let mut service = $service::new(node.channel).max_decoding_message_size(bytes_max);
                service.$method(request).await
            })
            .await
    }};
}
pub(crate) use call_any;

impl Admin {
    pub(crate) fn plan(&self, safety: Safety) -> Plan {
        let deadline = self.client.deadline(None);
        Plan { target: Target::AnyNode, safety, deadline, may_wait: safety != Safety::Idempotent }
    }

    /// For a call that may take a minute. A slow attempt must not be repeated on another node.
    fn slow_plan(&self) -> Plan {
        let plan = self.plan(Safety::NotIdempotent);
        let deadline = self.client.deadline(Some(std::time::Duration::from_secs(60)));
        Plan { deadline: plan.deadline.max(deadline), ..plan }
    }

    /// Returns the region's status and topology.
    ///
    /// # Errors
    /// As any read.
    pub async fn cluster(&self) -> Result<v1::GetClusterResponse> {
        let request = v1::GetClusterRequest {};
        call_any!(self, Safety::Idempotent, ClusterServiceClient, get_cluster, request)
    }

    /// Lists the region's nodes with their health.
    ///
    /// # Errors
    /// As any read.
    pub async fn list_nodes(&self) -> Result<Vec<v1::Node>> {
        let request = v1::ListNodesRequest {};
        Ok(call_any!(self, Safety::Idempotent, ClusterServiceClient, list_nodes, request)?.nodes)
    }

    /// Lists the region's shards as seen by one node.
    ///
    /// # Errors
    /// As any read.
    pub async fn list_shards(&self) -> Result<Vec<v1::Shard>> {
        let request = v1::ListShardsRequest {};
        Ok(call_any!(self, Safety::Idempotent, ClusterServiceClient, list_shards, request)?.shards)
    }

    /// Returns the problems, regions and links of the whole cluster. Needs no quorum.
    ///
    /// # Errors
    /// As any read.
    pub async fn overview(
        &self,
        request: v1::GetOverviewRequest,
    ) -> Result<v1::GetOverviewResponse> {
        call_any!(self, Safety::Idempotent, OverviewServiceClient, get_overview, request)
    }

    /// Forbids a node of the region to lead shards, or allows it again.
    ///
    /// # Errors
    /// As any write. Idempotent.
    pub async fn drain_node(&self, node_id: u64, drained: bool) -> Result<()> {
        let request = v1::DrainNodeRequest { node_id, drained };
        call_any!(self, Safety::Idempotent, ClusterServiceClient, drain_node, request).map(drop)
    }

    /// Removes a node from the region for good. `replacement` must have joined before; `None` if any
    /// node may take its place. [`placement`](Self::placement) shows the progress.
    ///
    /// # Errors
    /// As any write. Idempotent.
    pub async fn remove_node(&self, node_id: u64, replacement: Option<u64>) -> Result<()> {
        let replacement_node_id = replacement.unwrap_or(0);
        let request = v1::RemoveNodeRequest { node_id, replacement_node_id };
        call_any!(self, Safety::Deduplicated, ClusterServiceClient, remove_node, request).map(drop)
    }

    /// Allows the region to use everything that its new version can do. Afterwards, no node can return
    /// to the old version.
    ///
    /// # Errors
    /// If a node does not respond or runs an older version, and as any write.
    pub async fn finish_upgrade(&self) -> Result<()> {
        let request = v1::FinishUpgradeRequest {};
        call_any!(self, Safety::Idempotent, ClusterServiceClient, finish_upgrade, request).map(drop)
    }

    /// Lists all regions as seen by this one. `unreachable` names the nodes missing from the
    /// result.
    ///
    /// # Errors
    /// As any read.
    pub async fn list_regions(&self) -> Result<v1::ListRegionsResponse> {
        let request = v1::ListRegionsRequest {};
        call_any!(self, Safety::Idempotent, RegionServiceClient, list_regions, request)
    }

    /// Returns one region.
    ///
    /// # Errors
    /// [`Error::NotFound`], or as any read.
    pub async fn get_region(&self, name: impl Into<String>) -> Result<v1::Region> {
        let request = v1::GetRegionRequest { name: name.into() };
        let reply = call_any!(self, Safety::Idempotent, RegionServiceClient, get_region, request)?;
        reply.region.ok_or_else(|| Error::protocol("no region in the reply"))
    }

    /// Lists the links over which this region pulls: from `peer_region`, or from every region if
    /// `None`.
    ///
    /// # Errors
    /// As any read.
    pub async fn list_links(&self, peer_region: Option<&str>) -> Result<v1::ListLinksResponse> {
        let peer_region = peer_region.unwrap_or_default().to_owned();
        let request = v1::ListLinksRequest { peer_region, ..Default::default() };
        call_any!(self, Safety::Idempotent, RegionServiceClient, list_links, request)
    }

    /// Lists the tombstones that some region has not applied yet; `None` for all namespaces.
    ///
    /// # Errors
    /// As any read.
    pub async fn list_tombstones(
        &self,
        namespace: Option<&str>,
    ) -> Result<v1::ListTombstonesResponse> {
        let namespace = namespace.unwrap_or_default().to_owned();
        let request = v1::ListTombstonesRequest { namespace };
        call_any!(self, Safety::Idempotent, RegionServiceClient, list_tombstones, request)
    }

    /// Stops pulling from `peer_region` until the link is resumed. Survives restarts.
    ///
    /// # Errors
    /// As any write. Idempotent.
    pub async fn pause_link(&self, peer_region: impl Into<String>) -> Result<()> {
        let request = v1::PauseLinkRequest { peer_region: peer_region.into() };
        call_any!(self, Safety::Idempotent, RegionServiceClient, pause_link, request).map(drop)
    }

    /// Resumes pulling from `peer_region`.
    ///
    /// # Errors
    /// As any write. Idempotent.
    pub async fn resume_link(&self, peer_region: impl Into<String>) -> Result<()> {
        let request = v1::ResumeLinkRequest { peer_region: peer_region.into() };
        call_any!(self, Safety::Idempotent, RegionServiceClient, resume_link, request).map(drop)
    }

    /// Limits the rate at which each node of the region pulls from `peer_region`; 0 removes the
    /// limit.
    ///
    /// # Errors
    /// As any write. Idempotent.
    pub async fn limit_link(
        &self,
        peer_region: impl Into<String>,
        bytes_per_second: u64,
    ) -> Result<()> {
        let request = v1::LimitLinkRequest { peer_region: peer_region.into(), bytes_per_second };
        call_any!(self, Safety::Idempotent, RegionServiceClient, limit_link, request).map(drop)
    }

    /// Starts a repair: the region copies from `peer_region` what it lacks. `None` for all
    /// namespaces. [`list_links`](Self::list_links) shows the progress.
    ///
    /// # Errors
    /// As any write. Idempotent.
    pub async fn start_repair(
        &self,
        peer_region: impl Into<String>,
        namespace: Option<&str>,
    ) -> Result<v1::StartRepairResponse> {
        let namespace = namespace.unwrap_or_default().to_owned();
        let request = v1::StartRepairRequest { peer_region: peer_region.into(), namespace };
        call_any!(self, Safety::Idempotent, RegionServiceClient, start_repair, request)
    }

    /// Gives up the records of a namespace that the region has lost, so that their keys count as absent.
    ///
    /// # Errors
    /// As any write.
    pub async fn accept_loss(
        &self,
        namespace: impl Into<String>,
    ) -> Result<v1::AcceptLossResponse> {
        let request = v1::AcceptLossRequest { namespace: namespace.into() };
        call_any!(self, Safety::Idempotent, RegionServiceClient, accept_loss, request)
    }

    /// Lists the keys of a namespace on which the region and `peer_region` differ, at most `limit`
    /// per shard.
    ///
    /// # Errors
    /// As any read.
    pub async fn list_differences(
        &self,
        peer_region: impl Into<String>,
        namespace: impl Into<String>,
        limit: u32,
    ) -> Result<v1::ListDifferencesResponse> {
        let (peer_region, namespace) = (peer_region.into(), namespace.into());
        let request = v1::ListDifferencesRequest { peer_region, namespace, limit };
        call_any!(self, Safety::Idempotent, RegionServiceClient, list_differences, request)
    }

    /// Adds a new region with its `number`, or a fenced one with `number` 0. It copies its data
    /// from the other regions; [`list_regions`](Self::list_regions), called there, shows the
    /// progress.
    ///
    /// # Errors
    /// [`Error::Precondition`] while another region joins, or outside the catalog's home region;
    /// otherwise as any write. Idempotent while the region joins; an active region is refused.
    pub async fn add_region(
        &self,
        name: impl Into<String>,
        number: u32,
        link_addresses: Vec<String>,
    ) -> Result<Option<v1::Region>> {
        let request = v1::AddRegionRequest { name: name.into(), number, link_addresses };
        let reply = call_any!(self, Safety::Idempotent, RegionServiceClient, add_region, request)?;
        Ok(reply.region)
    }

    /// Fences a region: the others continue without it until it is added again.
    ///
    /// # Errors
    /// As any write. Idempotent.
    pub async fn fence_region(&self, name: impl Into<String>) -> Result<Option<v1::Region>> {
        Ok(self.fence(name).await?.region)
    }

    /// Removes a region permanently, after it has handed its writes over.
    ///
    /// # Errors
    /// [`Error::Precondition`] if it cannot do so; otherwise as any write. Idempotent.
    pub async fn remove_region(&self, name: impl Into<String>) -> Result<Option<v1::Region>> {
        let request = v1::RemoveRegionRequest { name: name.into(), ..Default::default() };
        self.remove_region_with(request).await
    }

    /// Like [`remove_region`](Self::remove_region), with the options of the request.
    ///
    /// # Errors
    /// The same.
    pub async fn remove_region_with(
        &self,
        request: v1::RemoveRegionRequest,
    ) -> Result<Option<v1::Region>> {
        Ok(call_any!(self, Safety::Idempotent, RegionServiceClient, remove_region, request)?.region)
    }

    /// Gives a region a new incarnation after its data regressed, for example by restoring a
    /// backup.
    ///
    /// # Errors
    /// [`Error::Precondition`] while another region joins; otherwise as any write. Not idempotent:
    /// check the region's state before repeating it.
    pub async fn recover_region(&self, name: impl Into<String>) -> Result<Option<v1::Region>> {
        let request = v1::RecoverRegionRequest { name: name.into(), ..Default::default() };
        Ok(self.recover(request).await?.region)
    }

    /// Like [`recover_region`](Self::recover_region), with the options of the request.
    ///
    /// # Errors
    /// The same. With `unless_recovered`, it is safe to repeat while the region can be reached.
    pub async fn recover(
        &self,
        request: v1::RecoverRegionRequest,
    ) -> Result<v1::RecoverRegionResponse> {
        call_any!(self, Safety::NotIdempotent, RegionServiceClient, recover_region, request)
    }

    /// Lists values that only this region held when it was fenced, at most `limit` per shard.
    /// `None` for all namespaces.
    ///
    /// # Errors
    /// As any read.
    pub async fn list_reviews(
        &self,
        namespace: Option<&str>,
        limit: u32,
    ) -> Result<v1::ListReviewsResponse> {
        let namespace = namespace.unwrap_or_default().to_owned();
        let request = v1::ListReviewsRequest { namespace, limit };
        call_any!(self, Safety::Idempotent, RegionServiceClient, list_reviews, request)
    }

    /// Deletes values that [`list_reviews`](Self::list_reviews) returned.
    ///
    /// # Errors
    /// As any write. Idempotent.
    pub async fn dismiss_reviews(
        &self,
        namespace: impl Into<String>,
        reviews: Vec<v1::Review>,
    ) -> Result<v1::DismissReviewsResponse> {
        let request = v1::DismissReviewsRequest { namespace: namespace.into(), reviews };
        call_any!(self, Safety::Idempotent, RegionServiceClient, dismiss_reviews, request)
    }

    /// Lists the commits over several shards of which this region has only some parts.
    ///
    /// # Errors
    /// As any read.
    pub async fn list_incomplete_commits(
        &self,
        request: v1::ListIncompleteCommitsRequest,
    ) -> Result<v1::ListIncompleteCommitsResponse> {
        call_any!(self, Safety::Idempotent, RegionServiceClient, list_incomplete_commits, request)
    }

    /// Takes commits off the list of [`list_incomplete_commits`](Self::list_incomplete_commits).
    ///
    /// # Errors
    /// As any write. Idempotent.
    pub async fn dismiss_incomplete_commits(
        &self,
        namespace: impl Into<String>,
        request_ids: Vec<v1::RequestId>,
    ) -> Result<v1::DismissIncompleteCommitsResponse> {
        let request =
            v1::DismissIncompleteCommitsRequest { namespace: namespace.into(), request_ids };
        call_any!(
            self,
            Safety::Idempotent,
            RegionServiceClient,
            dismiss_incomplete_commits,
            request
        )
    }

    /// Lists writes that no other region has applied yet, at most `limit` per shard, and counts all
    /// of them. `None` for all namespaces.
    ///
    /// # Errors
    /// As any read.
    pub async fn list_at_risk(
        &self,
        namespace: Option<&str>,
        limit: u32,
    ) -> Result<v1::ListAtRiskResponse> {
        let namespace = namespace.unwrap_or_default().to_owned();
        let request = v1::ListAtRiskRequest { namespace, limit };
        call_any!(self, Safety::Idempotent, RegionServiceClient, list_at_risk, request)
    }

    /// Returns the Merkle root and the frontier of each shard of a namespace.
    ///
    /// # Errors
    /// As any read.
    pub async fn summarize_namespace(
        &self,
        name: impl Into<String>,
    ) -> Result<v1::SummarizeNamespaceResponse> {
        self.summarize_after_reading(name, 0).await
    }

    /// Like [`summarize_namespace`](Self::summarize_namespace), but the region also compares all records with its
    /// trees. Repeat the call with the same random `reading_id` while a shard is `reading`.
    ///
    /// # Errors
    /// As any read.
    pub async fn summarize_after_reading(
        &self,
        name: impl Into<String>,
        reading_id: u64,
    ) -> Result<v1::SummarizeNamespaceResponse> {
        let request = v1::SummarizeNamespaceRequest {
            namespace: name.into(),
            includes_splitting: true,
            reading_id,
        };
        call_any!(self, Safety::Idempotent, RegionServiceClient, summarize_namespace, request)
    }

    /// Creates a namespace in every region.
    ///
    /// # Errors
    /// [`Error::Precondition`] if the name is taken; [`Error::Unavailable`] if the catalog's home
    /// region cannot be reached.
    pub async fn create_namespace(
        &self,
        name: impl Into<String>,
        rule: v1::Rule,
    ) -> Result<v1::Namespace> {
        let namespace =
            v1::Namespace { name: name.into(), rule: rule.into(), ..Default::default() };
        self.create(namespace, 0).await
    }

    /// Creates a namespace and waits until `ack_regions` other regions have it.
    ///
    /// # Errors
    /// As [`create_namespace`](Self::create_namespace). If the reason is `ACK_REGIONS_PENDING`, the
    /// namespace exists and is still being replicated.
    pub async fn create(
        &self,
        namespace: v1::Namespace,
        ack_regions: u32,
    ) -> Result<v1::Namespace> {
        let request = v1::CreateNamespaceRequest {
            namespace: Some(namespace),
            ack_regions,
            ..Default::default()
        };
        let reply = self.create_with(request).await?;
        reply.namespace.ok_or_else(|| Error::protocol("no namespace in the reply"))
    }

    /// Creates a namespace whose conflicts stay open for review. If a conflict is not settled
    /// within `hold` of its latest write, that write wins.
    ///
    /// # Errors
    /// As [`create_namespace`](Self::create_namespace).
    pub async fn create_held_namespace(
        &self,
        name: impl Into<String>,
        hold: std::time::Duration,
    ) -> Result<v1::Namespace> {
        let namespace = v1::Namespace {
            name: name.into(),
            rule: v1::Rule::Siblings.into(),
            hold: Some(crate::types::proto_duration(hold)),
            ..Default::default()
        };
        self.create(namespace, 0).await
    }

    /// Returns one namespace.
    ///
    /// # Errors
    /// [`Error::NotFound`], or as any read.
    pub async fn get_namespace(&self, name: impl Into<String>) -> Result<v1::Namespace> {
        self.read_namespace(v1::GetNamespaceRequest { name: name.into(), local: false }).await
    }

    /// As [`get_namespace`](Self::get_namespace), with all options.
    ///
    /// # Errors
    /// As [`get_namespace`](Self::get_namespace).
    pub async fn read_namespace(&self, request: v1::GetNamespaceRequest) -> Result<v1::Namespace> {
        let reply =
            call_any!(self, Safety::Idempotent, NamespaceServiceClient, get_namespace, request)?;
        reply.namespace.ok_or_else(|| Error::protocol("no namespace in the reply"))
    }

    /// Lists all namespaces, ordered by name.
    ///
    /// # Errors
    /// As any read.
    pub async fn list_namespaces(&self) -> Result<Vec<v1::Namespace>> {
        let mut namespaces = Vec::new();
        let mut page_token = String::new();
        loop {
            let request =
                v1::ListNamespacesRequest { page_size: PAGE_SIZE, page_token, local: false };
            let reply = call_any!(
                self,
                Safety::Idempotent,
                NamespaceServiceClient,
                list_namespaces,
                request
            )?;
            namespaces.extend(reply.namespaces);
            page_token = reply.next_page_token;
            if page_token.is_empty() {
                return Ok(namespaces);
            }
        }
    }

    /// Deletes a namespace with all its keys, in every region. If `etag` is given, it must still be
    /// current.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Precondition`] if the etag is stale, or
    /// [`Error::Unavailable`].
    pub async fn delete_namespace(
        &self,
        name: impl Into<String>,
        etag: Option<String>,
    ) -> Result<()> {
        let request =
            v1::DeleteNamespaceRequest { name: name.into(), etag: etag.unwrap_or_default() };
        call_any!(self, Safety::NotIdempotent, NamespaceServiceClient, delete_namespace, request)?;
        Ok(())
    }
}

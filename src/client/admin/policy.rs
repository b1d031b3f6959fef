//! Administrative calls for namespace policies, and the labels of regions.

use std::collections::BTreeMap;

use tombolo_proto::v1::{
    self, conflict_service_client::ConflictServiceClient,
    namespace_service_client::NamespaceServiceClient, region_service_client::RegionServiceClient,
};

use super::{Admin, PAGE_SIZE, call_any};
use crate::error::{Error, Result};
use crate::retry::Safety;

impl Admin {
    /// Creates a namespace, with a comment or as a dry run, and returns the warnings about its policy.
    /// Adds a request id if there is none.
    ///
    /// # Errors
    /// As [`create`](Self::create).
    pub async fn create_with(
        &self,
        mut request: v1::CreateNamespaceRequest,
    ) -> Result<v1::CreateNamespaceResponse> {
        request.request_id.get_or_insert_with(|| self.client.next_request_id());
        call_any!(self, Safety::Deduplicated, NamespaceServiceClient, create_namespace, request)
    }

    /// Writes the next version of a namespace's policy. Adds a request id if there is none.
    /// [`namespace_status`](Self::namespace_status) shows when the regions have carried it out.
    ///
    /// # Errors
    /// [`Error::Invalid`] for an impossible policy, or a missing confirmation; [`Error::Precondition`] if
    /// the etag is stale, a region is too old, or an earlier change is not finished.
    pub async fn update_namespace(
        &self,
        mut request: v1::UpdateNamespaceRequest,
    ) -> Result<v1::UpdateNamespaceResponse> {
        request.request_id.get_or_insert_with(|| self.client.next_request_id());
        call_any!(self, Safety::Deduplicated, NamespaceServiceClient, update_namespace, request)
    }

    /// Returns how far each region has carried out a namespace's policy.
    ///
    /// # Errors
    /// [`Error::NotFound`], or as any read.
    pub async fn namespace_status(
        &self,
        name: impl Into<String>,
    ) -> Result<v1::GetNamespaceStatusResponse> {
        let request = v1::GetNamespaceStatusRequest { name: name.into() };
        call_any!(self, Safety::Idempotent, NamespaceServiceClient, get_namespace_status, request)
    }

    /// Returns the secondary indexes of a namespace, and how far the contacted region has built them.
    ///
    /// # Errors
    /// [`Error::NotFound`], or as any read.
    pub async fn list_indexes(&self, name: impl Into<String>) -> Result<Vec<v1::IndexStatus>> {
        let request = v1::ListIndexesRequest { name: name.into() };
        Ok(call_any!(self, Safety::Idempotent, NamespaceServiceClient, list_indexes, request)?
            .indexes)
    }

    /// Adds a secondary index to a namespace. Repeating that changes nothing. Its queries wait until the region has built it.
    ///
    /// # Errors
    /// As [`update_namespace`](Self::update_namespace), also if the name has another definition.
    pub async fn create_index(&self, namespace: &str, name: &str, index: v1::Index) -> Result<()> {
        self.set_index(namespace, name, Some(index)).await
    }

    /// Removes a secondary index, if it exists.
    ///
    /// # Errors
    /// As [`update_namespace`](Self::update_namespace).
    pub async fn drop_index(&self, namespace: &str, name: &str) -> Result<()> {
        self.set_index(namespace, name, None).await
    }

    async fn set_index(&self, namespace: &str, name: &str, index: Option<v1::Index>) -> Result<()> {
        let drop_indexes = index.is_none();
        let indexes = Some(v1::Indexes {
            by_name: index.map(|index| (name.to_owned(), index)).into_iter().collect(),
        });
        let policy = Some(v1::NamespacePolicy { indexes, ..Default::default() });
        let request = v1::UpdateNamespaceRequest {
            namespace: Some(v1::Namespace {
                name: namespace.to_owned(),
                policy,
                ..Default::default()
            }),
            update_mask: Some(prost_types::FieldMask {
                paths: vec![format!("policy.indexes.{name}")],
            }),
            drop_indexes,
            ..Default::default()
        };
        self.update_namespace(request).await.map(drop)
    }

    /// Lists the versions and failovers of a namespace's policy, newest first.
    ///
    /// # Errors
    /// [`Error::NotFound`], or as any read.
    pub async fn list_policy_versions(
        &self,
        name: impl Into<String>,
    ) -> Result<Vec<v1::PolicyVersion>> {
        let (name, safety) = (name.into(), Safety::Idempotent);
        let (mut versions, mut page_token) = (Vec::new(), String::new());
        loop {
            let request =
                v1::ListPolicyVersionsRequest { name: name.clone(), page_size: 0, page_token };
            let reply =
                call_any!(self, safety, NamespaceServiceClient, list_policy_versions, request)?;
            versions.extend(reply.versions);
            page_token = reply.next_page_token;
            if page_token.is_empty() {
                return Ok(versions);
            }
        }
    }

    /// Returns encryption keys for the readers of a prefix, which each holder erases with the namespace.
    ///
    /// # Errors
    /// As a scan of the prefix.
    pub async fn sealing_keys(
        &self,
        name: impl Into<String>,
        prefix: bytes::Bytes,
    ) -> Result<Vec<v1::SealingKey>> {
        let request = v1::GetSealingKeysRequest { name: name.into(), prefix };
        Ok(call_any!(self, Safety::Idempotent, NamespaceServiceClient, get_sealing_keys, request)?
            .keys)
    }

    /// Returns the schema or the module that a namespace's policy names by this hash.
    ///
    /// # Errors
    /// [`Error::NotFound`], or as any read.
    pub async fn get_attachment(
        &self,
        name: impl Into<String>,
        hash: impl Into<String>,
    ) -> Result<bytes::Bytes> {
        let request = v1::GetAttachmentRequest { name: name.into(), hash: hash.into() };
        let reply =
            call_any!(self, Safety::Idempotent, NamespaceServiceClient, get_attachment, request)?;
        Ok(reply.attachment.ok_or_else(|| Error::protocol("no attachment in the reply"))?.content)
    }

    /// Makes the contacted region the home: by force, or under automatic failover with a majority of the
    /// holders. Adds a request id if there is none.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the region is not a holder; [`Error::Precondition`] if it lacks data.
    pub async fn fail_over(
        &self,
        mut request: v1::FailOverRequest,
    ) -> Result<v1::FailOverResponse> {
        request.request_id.get_or_insert_with(|| self.client.next_request_id());
        call_any!(self, Safety::Deduplicated, NamespaceServiceClient, fail_over, request)
    }

    /// Returns a page of the writes that a former home has replicated only after a failover. The first
    /// page has an empty token.
    ///
    /// # Errors
    /// As any read.
    pub async fn list_late_writes(
        &self,
        namespace: impl Into<String>,
        page_token: String,
    ) -> Result<v1::ListLateWritesResponse> {
        let mut request = v1::ListLateWritesRequest::default();
        (request.namespace, request.page_size) = (namespace.into(), PAGE_SIZE);
        request.page_token = page_token;
        call_any!(self, Safety::Idempotent, ConflictServiceClient, list_late_writes, request)
    }

    /// Gives the rights of a lost region in a namespace of bounded counters to a holder. Adds a request
    /// id if there is none.
    ///
    /// # Errors
    /// As [`update_namespace`](Self::update_namespace).
    pub async fn reclaim_rights(
        &self,
        mut request: v1::ReclaimRightsRequest,
    ) -> Result<v1::ReclaimRightsResponse> {
        request.request_id.get_or_insert_with(|| self.client.next_request_id());
        call_any!(self, Safety::Deduplicated, NamespaceServiceClient, reclaim_rights, request)
    }

    /// Sets and removes labels of a region, and returns all that it has.
    ///
    /// # Errors
    /// [`Error::Invalid`] if a policy requires a label that the region would lose;
    /// [`Error::Precondition`] outside the catalog's home region. Idempotent.
    pub async fn label_region(
        &self,
        request: v1::LabelRegionRequest,
    ) -> Result<BTreeMap<String, String>> {
        let reply =
            call_any!(self, Safety::Idempotent, RegionServiceClient, label_region, request)?;
        Ok(reply.labels.into_iter().collect())
    }

    /// Makes the contacted region, which must be `name`, the catalog's home. With `force`, fences the
    /// present home instead of waiting for it.
    ///
    /// # Errors
    /// [`Error::Precondition`] while a region that may have changes of the
    /// catalog is neither connected nor fenced. Idempotent.
    pub async fn move_catalog(
        &self,
        name: impl Into<String>,
        force: bool,
    ) -> Result<v1::MoveCatalogResponse> {
        let request = v1::MoveCatalogRequest { name: name.into(), force };
        call_any!(self, Safety::Idempotent, RegionServiceClient, move_catalog, request)
    }

    /// As [`fence_region`](Self::fence_region). Also returns the namespaces that depend on the region.
    ///
    /// # Errors
    /// As any write. Idempotent.
    pub async fn fence(&self, name: impl Into<String>) -> Result<v1::FenceRegionResponse> {
        self.fence_with(v1::FenceRegionRequest { name: name.into(), ..Default::default() }).await
    }

    /// Like [`fence`](Self::fence), with the options of the request.
    ///
    /// # Errors
    /// The same.
    pub async fn fence_with(
        &self,
        request: v1::FenceRegionRequest,
    ) -> Result<v1::FenceRegionResponse> {
        call_any!(self, Safety::Idempotent, RegionServiceClient, fence_region, request)
    }

    /// As [`remove_region`](Self::remove_region), and gives up the namespaces that only this region has.
    ///
    /// # Errors
    /// As any write. Idempotent.
    pub async fn abandon_region(&self, name: impl Into<String>) -> Result<Option<v1::Region>> {
        let request =
            v1::RemoveRegionRequest { name: name.into(), abandon: true, accept_loss: false };
        self.remove_region_with(request).await
    }
}

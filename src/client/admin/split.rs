//! Splitting the shards of a running cluster.

use tombolo_proto::v1::{
    self, cluster_service_client::ClusterServiceClient,
    overview_service_client::OverviewServiceClient,
};

use super::{Admin, call_any};
use crate::error::Result;
use crate::retry::Safety;

impl Admin {
    /// Begins to split the shards of all regions until each has `count`, and shards never merge. Returns
    /// the number that was wanted before.
    ///
    /// # Errors
    /// If doubling does not lead to `count`, if a region cannot split yet, and as any write. Idempotent.
    pub async fn split_shards(&self, count: u32) -> Result<u32> {
        Ok(self.request_split(count, false).await?.previous_count)
    }

    /// Makes the checks of [`split_shards`](Self::split_shards), and changes nothing.
    ///
    /// # Errors
    /// The same.
    pub async fn check_split(&self, count: u32) -> Result<u32> {
        Ok(self.request_split(count, true).await?.previous_count)
    }

    /// [`split_shards`](Self::split_shards), or its dry run, with the whole reply.
    ///
    /// # Errors
    /// The same.
    pub async fn request_split(
        &self,
        count: u32,
        dry_run: bool,
    ) -> Result<v1::SplitShardsResponse> {
        let request = v1::SplitShardsRequest { count, dry_run };
        call_any!(self, Safety::Deduplicated, ClusterServiceClient, split_shards, request)
    }

    /// Gives up the doublings of a running split in which no shard is about to be sealed. Another region may begin one
    /// before it hears of that, so wait until [`split_status`](Self::split_status) has finished. That omits fenced regions.
    ///
    /// # Errors
    /// If the split has no such doubling, and as any write. Idempotent.
    pub async fn cancel_split(&self) -> Result<v1::CancelSplitResponse> {
        let request = v1::CancelSplitRequest {};
        call_any!(self, Safety::Deduplicated, ClusterServiceClient, cancel_split, request)
    }

    /// Returns how far each region has split its shards, and what it waits for.
    ///
    /// # Errors
    /// As any read.
    pub async fn split_status(&self) -> Result<v1::GetSplitResponse> {
        let request = v1::GetSplitRequest {};
        call_any!(self, Safety::Idempotent, OverviewServiceClient, get_split, request)
    }
}

//! Freeing the disk space of removed data, for `tombolo ctl compact`.

use std::time::Duration;

use tombolo_proto::v1::{self, cluster_service_client::ClusterServiceClient};

use crate::admin::Admin;
use crate::error::Result;
use crate::retry::Safety;

impl Admin {
    /// Collects garbage now, and compacts the data of one node of the region, or of all if `None`.
    /// Returns a result for each, which has an `error` if that node failed.
    ///
    /// This rewrites all data of the nodes, so it has a `deadline` of its own.
    ///
    /// # Errors
    /// [`Error::NotFound`](crate::Error::NotFound) for an unknown node; otherwise as any write. Safe
    /// to repeat.
    pub async fn compact(
        &self,
        node_id: Option<u64>,
        deadline: Duration,
    ) -> Result<Vec<v1::NodeCompaction>> {
        let request = v1::CompactRequest { node_id: node_id.unwrap_or(0), ..Default::default() };
        // A slow attempt must not be repeated on another node.
        let mut plan = self.plan(Safety::NotIdempotent);
        plan.deadline = self.client.deadline(Some(deadline));
        let compact = self.client.call(plan, request, |node, request| async move {
            ClusterServiceClient::new(node.channel).compact(request).await
        });
        Ok(compact.await?.nodes)
    }
}

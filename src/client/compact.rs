//! Freeing the disk space of removed data, for `tombolo ctl compact`.

use tombolo_proto::v1::{self, cluster_service_client::ClusterServiceClient};

use crate::admin::{Admin, call_any};
use crate::error::Result;
use crate::retry::Safety;

impl Admin {
    /// Collects garbage now, and compacts the data of one node of the region, or of all if `None`.
    /// Returns a result for each, which has an `error` if that node failed.
    ///
    /// This rewrites all data of the nodes, so the client needs a long
    /// [`deadline`](crate::ClientConfig::deadline).
    ///
    /// # Errors
    /// [`Error::NotFound`](crate::Error::NotFound) for an unknown node; otherwise as any write. Safe
    /// to repeat.
    pub async fn compact(&self, node_id: Option<u64>) -> Result<Vec<v1::NodeCompaction>> {
        let request = v1::CompactRequest { node_id: node_id.unwrap_or(0), ..Default::default() };
        // A slow attempt must not be repeated on another node.
        Ok(call_any!(self, Safety::NotIdempotent, ClusterServiceClient, compact, request)?.nodes)
    }
}

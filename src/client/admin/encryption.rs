//! The keys of encrypted nodes. [`Admin::list_nodes`] shows them.

use tombolo_proto::v1::{self, cluster_service_client::ClusterServiceClient};

use crate::admin::Admin;
use crate::error::Result;

impl Admin {
    /// Lets one node of the region, or all if `None`, read the key file or run the key command now, and
    /// change to its first key. Returns a result for each, which has an `error` if that node failed.
    ///
    /// A key service may be slow, so the deadline is at least a minute.
    ///
    /// # Errors
    /// [`Error::NotFound`](crate::Error::NotFound) for an unknown node; otherwise as any write. Safe
    /// to repeat.
    pub async fn reload_master_key(&self, node_id: Option<u64>) -> Result<Vec<v1::NodeKeyChange>> {
        self.reload(node_id, false).await
    }

    /// Like [`reload_master_key`](Self::reload_master_key), for nodes whose present key is lost.
    ///
    /// # Errors
    /// The same.
    pub async fn replace_master_key(&self, node_id: Option<u64>) -> Result<Vec<v1::NodeKeyChange>> {
        self.reload(node_id, true).await
    }

    async fn reload(&self, node_id: Option<u64>, replace: bool) -> Result<Vec<v1::NodeKeyChange>> {
        let request = v1::ReloadMasterKeyRequest { node_id: node_id.unwrap_or(0), replace };
        let reload = self.client.call(self.slow_plan(), request, |node, request| async move {
            ClusterServiceClient::new(node.channel).reload_master_key(request).await
        });
        Ok(reload.await?.nodes)
    }

    /// Gives one node of the region, or all if `None`, a new data key. They then rewrite their files in
    /// the background. Returns a result for each, which has an `error` if that node failed.
    ///
    /// # Errors
    /// [`Error::NotFound`](crate::Error::NotFound) for an unknown node; otherwise as any write.
    /// Repeating it begins the renewal again.
    pub async fn renew_data_keys(&self, node_id: Option<u64>) -> Result<Vec<v1::NodeKeyChange>> {
        self.renew(node_id, rand::random()).await
    }

    /// Like [`renew_data_keys`](Self::renew_data_keys), but if a renewal is running on one of these nodes,
    /// only those that have missed it get a new data key.
    ///
    /// # Errors
    /// The same. Safe to repeat.
    pub async fn begin_or_continue_renewal(
        &self,
        node_id: Option<u64>,
    ) -> Result<Vec<v1::NodeKeyChange>> {
        let mut nodes = self.list_nodes().await?;
        nodes.retain(|node| node_id.is_none_or(|id| id == node.node_id));
        let mut keys = nodes.into_iter().filter_map(|node| node.encryption);
        let running = keys.find(|keys| keys.data_keys.len() > 1 && keys.renewal_id != 0);
        self.renew(node_id, running.map_or_else(rand::random, |keys| keys.renewal_id)).await
    }

    async fn renew(&self, node_id: Option<u64>, renewal_id: u64) -> Result<Vec<v1::NodeKeyChange>> {
        let request = v1::RenewDataKeysRequest { node_id: node_id.unwrap_or(0), renewal_id };
        // The nodes read their master keys first.
        let renew = self.client.call(self.slow_plan(), request, |node, request| async move {
            ClusterServiceClient::new(node.channel).renew_data_keys(request).await
        });
        Ok(renew.await?.nodes)
    }
}

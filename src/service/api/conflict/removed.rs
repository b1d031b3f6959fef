//! What the ledger no longer has.

use tombolo_core::{
    HybridTime, NamespaceId,
    annex::{AnnexEntry, AnnexKey},
};
use tombolo_shard::Shard;
use tonic::Status;

use super::ConflictApi;

impl ConflictApi {
    /// When the newest conflict was recorded that the ledger of a namespace, or of any, has removed.
    pub(super) async fn removed_time(
        &self,
        namespace: Option<NamespaceId>,
    ) -> Result<Option<HybridTime>, Status> {
        let read = move |shard: &Shard| {
            let (store, mut newest) = (shard.store(), None);
            for id in
                store.frontiers().into_keys().filter(|&id| namespace.is_none_or(|it| it == id))
            {
                if let Some(AnnexEntry::LedgerPruned(time)) =
                    store.annex(id, AnnexKey::LedgerPruned)?
                {
                    newest = newest.max(Some(time));
                }
            }
            Ok(newest)
        };
        Ok(self.read_shards(read).await?.into_iter().flatten().max())
    }
}

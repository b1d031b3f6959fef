//! Reading and restoring all data of a region, for `tombolo backup`.

use tombolo_proto::v1::{
    self, backup_service_client::BackupServiceClient, record_backup_request::Report,
    watch_service_client::WatchServiceClient,
};
use tonic::{Code, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::admin::{Admin, call_any};
use crate::client::Plan;
use crate::error::Result;
use crate::regions::Trip;
use crate::retry::Safety;

impl Admin {
    /// Takes snapshots of all shards that tear no commit, for [`export`](Self::export). They last a minute.
    ///
    /// # Errors
    /// As any read.
    pub async fn pin_region(&self) -> Result<Vec<v1::ShardPin>> {
        Ok(self.pin_cut().await?.pins)
    }

    /// As [`pin_region`](Self::pin_region), with the regions of whose commits the pins may have only parts.
    ///
    /// # Errors
    /// As any read.
    pub async fn pin_cut(&self) -> Result<v1::PinRegionResponse> {
        // A second attempt beside a slow one would delay commits for longer.
        let plan = Plan { may_wait: true, ..self.plan(Safety::Idempotent) };
        let pin = self.client.call(plan, v1::PinRegionRequest {}, |node, request| async move {
            BackupServiceClient::new(node.channel).pin_region(request).await
        });
        pin.await
    }

    /// Keeps the pins with this id for another minute, or releases them.
    ///
    /// # Errors
    /// As any read.
    pub async fn keep_pins(&self, id: u64, release: bool) -> Result<()> {
        let request = v1::KeepPinsRequest { id, release };
        call_any!(self, Safety::Idempotent, BackupServiceClient, keep_pins, request).map(drop)
    }

    /// Streams the data of a shard, from any node.
    ///
    /// # Errors
    /// As any read, and `SHARD_SPLIT` if its children have its data.
    pub async fn export_shard(&self, shard: u32) -> Result<Streaming<v1::ExportShardResponse>> {
        self.export(v1::ExportShardRequest { shard, ..Default::default() }).await
    }

    /// Streams what the catalog's shard keeps after its split.
    ///
    /// # Errors
    /// As any read.
    pub async fn export_catalog(&self, shard: u32) -> Result<Streaming<v1::ExportShardResponse>> {
        self.export(v1::ExportShardRequest { shard, catalog_only: true, ..Default::default() })
            .await
    }

    /// Streams the data of a shard, with all options.
    ///
    /// # Errors
    /// As [`export_shard`](Self::export_shard).
    pub async fn export(
        &self,
        request: v1::ExportShardRequest,
    ) -> Result<Streaming<v1::ExportShardResponse>> {
        let request =
            v1::ExportShardRequest { keeps_policies: true, knows_splits: true, ..request };
        let (plan, client) = (self.plan(Safety::Idempotent), &self.client);
        let export = client.call(plan, request, |node, request| async move {
            let client = BackupServiceClient::new(node.channel);
            // A record with many concurrent values can have any size.
            client
                .max_decoding_message_size(usize::MAX)
                .export_shard(request)
                .await
                .map_err(split_is_final)
        });
        export.await
    }

    /// Returns the next entries of a shard's change log.
    ///
    /// # Errors
    /// As [`export_shard`](Self::export_shard), and `CHANGES_MISSING` if the log does not continue a cursor.
    pub async fn export_changes(
        &self,
        request: v1::ExportChangesRequest,
    ) -> Result<v1::ExportChangesResponse> {
        // The shard may wait for other regions.
        let plan = Plan { may_wait: true, ..self.plan(Safety::Idempotent) };
        let export = self.client.call(plan, request, |node, request| async move {
            let client = BackupServiceClient::new(node.channel);
            client
                .max_decoding_message_size(usize::MAX)
                .export_changes(request)
                .await
                .map_err(split_is_final)
        });
        export.await
    }

    /// Makes the region keep its change log for a watcher that has stored its position. Nodes of release 0.6 ignore it.
    ///
    /// # Errors
    /// As the watch itself. Idempotent.
    pub async fn keep_changes(&self, request: v1::KeepChangesRequest) -> Result<()> {
        match call_any!(self, Safety::Idempotent, WatchServiceClient, keep_changes, request) {
            Err(error) if error.code() != Code::Unimplemented => Err(error),
            _ => Ok(()),
        }
    }

    /// Adds a part of a backup to a new region. Returns the incarnation of the shard.
    ///
    /// # Errors
    /// As any write. Idempotent.
    pub async fn import_shard(&self, request: v1::ImportShardRequest) -> Result<u32> {
        Ok(self.import_part(request).await?.incarnation)
    }

    /// As [`import_shard`](Self::import_shard), with the whole response.
    ///
    /// # Errors
    /// As any write. Idempotent.
    pub async fn import_part(
        &self,
        request: v1::ImportShardRequest,
    ) -> Result<v1::ImportShardResponse> {
        let (plan, client) = (self.plan(Safety::Idempotent), &self.client);
        let import =
            client.call_of_any_size(Trip::default(), plan, request, |node, request| async move {
                BackupServiceClient::new(node.channel)
                    .import_shard(request)
                    .await
                    .map_err(split_is_final)
            });
        import.await
    }

    /// Records the outcome of a backup, so that operators see the age of the last one.
    /// [`list_regions`](Self::list_regions) returns it.
    ///
    /// # Errors
    /// As any write. Idempotent.
    pub async fn record_backup(&self, report: Report) -> Result<()> {
        let request = v1::RecordBackupRequest { report: Some(report) };
        call_any!(self, Safety::Idempotent, BackupServiceClient, record_backup, request).map(drop)
    }
}

/// These calls name their shard, so repeating them does not reach its children.
fn split_is_final(status: Status) -> Status {
    let Some(mut info) = status.get_details_error_info().filter(|it| it.reason == "SHARD_SPLIT")
    else {
        return status;
    };
    info.metadata.insert("retry".to_owned(), "never".to_owned());
    let details = ErrorDetails::with_error_info(info.reason, info.domain, info.metadata);
    Status::with_error_details(Code::FailedPrecondition, status.message(), details)
}

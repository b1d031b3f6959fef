//! Reads the stored schemas and modules of policies, and tries new ones.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{NamespaceId, policy::AttachmentId};
use tombolo_edge::{gateway::halfway_to, reason::Reason};
use tombolo_proto::internal::v1 as internal;
use tonic::Status;

use super::{Values, merge, schema};

/// How long a read waits for an attachment that the region lacks.
const ARRIVAL_WAIT: Duration = Duration::from_secs(2);

impl Values {
    /// The schema or module that a policy names. Waits a moment if the catalog's replica lags behind.
    ///
    /// Cancellation safe: it only reads.
    pub(super) async fn attachment(
        &self,
        id: &AttachmentId,
        deadline: Instant,
    ) -> Result<Bytes, Status> {
        let until = halfway_to(deadline).min(Instant::now() + ARRIVAL_WAIT);
        let mut applied = self.gateway.shards().catalog_shard().store().watch_applied();
        loop {
            let stored = self.gateway.shards().attachment(id).await;
            if let Some(content) = stored.map_err(|error| self.gateway.status(error))? {
                return Ok(content);
            }
            let changed = tokio::time::timeout_at(until, applied.changed()).await;
            if !matches!(changed, Ok(Ok(()))) || until <= Instant::now() {
                let text = format!("this node does not have the policy's file {id} yet");
                return Err(Reason::AttachmentPending.status(text, &[]));
            }
        }
    }

    /// Tries a schema or module on the data of this region.
    pub async fn try_attachment(
        &self,
        message: &internal::TryAttachmentRequest,
        deadline: Instant,
    ) -> Result<internal::TryAttachmentResponse, Status> {
        let id = NamespaceId(message.namespace);
        let namespace = self.gateway.shards().catalog().current().with_id(id).cloned();
        let namespace = namespace.ok_or_else(|| {
            Reason::NamespaceNotFound.status("the namespace has not arrived", &[])
        })?;
        self.gateway.require_all_held(id, &Default::default(), deadline).await?;
        match message.is_module {
            true => merge::trial(self, &namespace, &message.content, deadline).await,
            false => schema::trial(self, &namespace, &message.content, deadline).await,
        }
    }
}

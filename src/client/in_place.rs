//! Replaces or deletes values under `lww` without winning against concurrent writes of other regions.

use crate::error::{Error, Result};
use crate::keyspace::Keyspace;
use crate::types::Dot;
use tombolo_proto::v1::{self, check::Condition};

impl Keyspace {
    /// Commits writes to keys of one shard, if each key holds only the value with its dot. With
    /// `is_lww`, each write takes the place of that value in the order of writes.
    pub(crate) async fn replace_values(
        &self,
        writes: &[(Dot, v1::Write)],
        is_lww: bool,
        ack_regions: u32,
    ) -> Result<v1::CommitResponse> {
        let condition = if is_lww { Condition::ReplacesInPlace } else { Condition::DotEquals };
        let (_, first) = writes.first().ok_or_else(|| Error::invalid("the commit is empty"))?;
        let check = |(dot, write): &(Dot, v1::Write)| v1::Check {
            key: write.key.clone(),
            condition: Some(condition((*dot).into())),
        };
        let request = v1::CommitRequest {
            namespace: self.name().to_owned(),
            checks: writes.iter().map(check).collect(),
            writes: writes.iter().map(|(_, write)| write.clone()).collect(),
            request_id: Some(self.client.next_request_id()),
            ack_regions,
            purpose: Some(v1::commit_request::Purpose::Batch(true)),
            ..Default::default()
        };
        let call = self.new_call();
        Box::pin(call.write(call.write_plan(&first.key, ack_regions), request)).await
    }

    /// Unlike listing the regions, this needs only a grant for keys.
    pub(crate) async fn has_other_regions(&self) -> Result<bool> {
        let status = self.client.namespace(self.name()).await_replication(0).await?;
        Ok(!status.regions.is_empty() || !status.lagging.is_empty())
    }
}

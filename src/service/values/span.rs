//! Refuses commits whose keys are in several shards, unless they were executed before a split separated
//! the keys. Both children have the results of such requests.

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{ShardId, command::Write};
use tombolo_shard::Shard;
use tonic::Status;

use super::{Values, kv::changed_keys};
use crate::edge::{reason::Reason, status::quoted};

/// `shard` if it has all keys of a write that was routed to it. For a write with a request id, otherwise
/// its nearest ancestor that had them.
pub(super) fn span_of(write: &Write, shard: &Shard, has_id: bool) -> Result<ShardId, Status> {
    match keys(write).count() {
        0 => return Err(Reason::RequestInvalid.status("the commit is empty", &[])),
        1 => return Ok(shard.id()),
        _ => {}
    }
    let tree = shard.topology().tree();
    let span = tree.lineage(shard.id()).find(|&id| keys(write).all(|key| tree.contains(id, key)));
    span.filter(|&it| has_id || it == shard.id()).ok_or_else(|| cross_shard(write, shard))
}

impl Values {
    /// Refuses a write with keys of other shards, unless this one has its result.
    pub(super) async fn require_repeated(
        &self,
        shard: &Shard,
        write: &Write,
        deadline: Instant,
    ) -> Result<(), Status> {
        if write.request.is_none() || self.may_refuse(shard, write, deadline).await? {
            return Err(cross_shard(write, shard));
        }
        Ok(())
    }
}

fn keys(write: &Write) -> impl Iterator<Item = &Bytes> {
    write.checks.iter().map(|check| &check.key).chain(changed_keys(write))
}

fn cross_shard(write: &Write, shard: &Shard) -> Status {
    let [own, other] = [true, false].map(|is_own| {
        let key = keys(write).find(|it| shard.topology().tree().contains(shard.id(), it) == is_own);
        key.map(|it| quoted(it)).unwrap_or_default()
    });
    let text = format!(
        "keys {own} and {other} are in different shards; give them the same hash tag, as in \
         `{{tag}}:name`"
    );
    Reason::CrossShardBatch.status(text, &[])
}

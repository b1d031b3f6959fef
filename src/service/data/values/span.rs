//! Decides what happens to a commit whose keys are in several shards. If it cannot be divided, it is refused, unless it
//! was executed before a split separated the keys. Both children have the results of such requests.

use tokio::time::Instant;
use tombolo_core::{Rule, ShardId, command::Write};
use tombolo_edge::{reason::Reason, status::quoted};
use tombolo_shard::Shard;
use tonic::Status;

use super::Values;

/// Where the keys of a write are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Span {
    /// In the shard that it was routed to, or else in this ancestor. Then only a repeated request can succeed.
    Within(ShardId),
    /// It is executed in parts (`commit`).
    Divided,
}

/// For a commit that was routed to `shard`.
pub(super) fn span_of(write: &Write, shard: &Shard, is_in_place: bool) -> Result<Span, Status> {
    let tree = shard.topology().tree();
    let has_all = |id: &ShardId| write.keys().all(|key| tree.contains(*id, key));
    if write.keys().nth(1).is_none() || has_all(&shard.id()) {
        return Ok(Span::Within(shard.id()));
    }
    if write.rule != Rule::Bounded && !is_in_place {
        return Ok(Span::Divided);
    }
    let ancestor = tree.lineage(shard.id()).find(has_all).filter(|_| write.request.is_some());
    ancestor.map(Span::Within).ok_or_else(|| cross_shard(write, shard))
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

fn cross_shard(write: &Write, shard: &Shard) -> Status {
    let [own, other] = [true, false].map(|is_own| {
        let key =
            write.keys().find(|it| shard.topology().tree().contains(shard.id(), it) == is_own);
        key.map(quoted).unwrap_or_default()
    });
    let cause = match write.rule {
        Rule::Bounded => "bounded counters need one",
        _ => "`replaces_in_place` needs one",
    };
    let text = format!(
        "keys {own} and {other} are in different shards, and {cause}; give them the same hash tag, as in \
         `{{tag}}:name`"
    );
    Reason::CrossShardBatch.status(text, &[])
}

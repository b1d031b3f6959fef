//! Makes and checks the [witnesses](tombolo_core::witness) of tokens with the history of a replica.

use std::time::Duration;

use tokio::time::Instant;
use tombolo_core::{
    Actor, Dot, MemberState, NamespaceId, VersionVector, level,
    witness::{Witnesses, last_write_of},
};
use tombolo_sabotage::Bug;

use crate::{Consistency, error::ShardError, shard::Shard};

/// A replica that lacks a write of its own region for this long asks its leader whether the write exists.
const SUSPECT_AFTER: Duration = Duration::from_millis(500);

/// The witness of the last write of this region in `writes`, if tokens have witnesses yet.
pub(crate) fn witness_own(
    shard: &Shard,
    namespace: NamespaceId,
    writes: &VersionVector,
) -> Witnesses {
    let topology = shard.topology();
    let own = last_write_of(topology.region, writes)
        .filter(|_| level::WITNESSES <= topology.written_level());
    shard.store().with_history(namespace, |history| history.witnesses(own))
}

/// Waits until a replica has applied the witnessed writes, and checks that they are the same writes.
///
/// Cancellation safe: it only waits.
///
/// # Errors
/// [`ShardError::SeenWritesLost`] if they belong to another history; otherwise as [`Shard::wait_applied`].
pub async fn await_witnessed(
    shard: &Shard,
    namespace: NamespaceId,
    witnesses: &Witnesses,
    deadline: Instant,
) -> Result<(), ShardError> {
    if Bug::IgnoredToken.is_on() {
        return Ok(());
    }
    let needed = VersionVector::from_iter(witnesses.writes().map(|dot| (dot.actor, dot.seq)));
    let mut lost = None;
    if own_write_ahead(shard, namespace, witnesses).is_some() {
        let soon = deadline.min(Instant::now() + SUSPECT_AFTER);
        if shard.wait_applied(namespace, &needed, soon).await.is_err() {
            lost = lost_write(shard, namespace, witnesses, deadline).await;
        }
    }
    if lost.is_none() {
        shard.wait_applied(namespace, &needed, deadline).await?;
        lost = shard.store().with_history(namespace, |history| history.refutation(witnesses));
    }
    let Some(lost) = lost else { return Ok(()) };
    Err(ShardError::SeenWritesLost {
        shard: shard.id(),
        surviving: without(&needed, lost).into(),
        needed: needed.into(),
        frontier: shard.frontier(namespace).into(),
    })
}

/// A witnessed write that is proven to be lost, and the last number of its actor that may have survived.
pub async fn lost_write(
    shard: &Shard,
    namespace: NamespaceId,
    witnesses: &Witnesses,
    deadline: Instant,
) -> Option<(Dot, u64)> {
    let refutation =
        || shard.store().with_history(namespace, |history| history.refutation(witnesses));
    if own_write_ahead(shard, namespace, witnesses).is_none() {
        return refutation();
    }
    // The write was acknowledged before its token arrived here, so a linearizable read would see it.
    shard.prepare_read(namespace, &Consistency::Linearizable, deadline).await.ok()?;
    let absent = own_write_ahead(shard, namespace, witnesses);
    absent.map(|dot| (dot, shard.frontier(namespace).get(dot.actor))).or_else(refutation)
}

/// `writes` without those that [`lost_write`] has found.
pub fn without(writes: &VersionVector, (lost, surviving): (Dot, u64)) -> VersionVector {
    let lower = |(actor, seq): (Actor, u64)| {
        (actor, if actor == lost.actor { seq.min(surviving) } else { seq })
    };
    writes.iter().map(lower).filter(|&(_, seq)| seq > 0).collect()
}

/// A region that is not active may get its own writes back.
fn own_write_ahead(shard: &Shard, namespace: NamespaceId, witnesses: &Witnesses) -> Option<Dot> {
    let member = shard.own_member();
    let own = Actor { region: shard.topology().region, incarnation: member.incarnation };
    let ahead = shard
        .store()
        .with_history(namespace, |history| witnesses.own_write_beyond(own, history.frontier));
    ahead.filter(|_| member.state == MemberState::Active && shard.policies().holds(namespace))
}

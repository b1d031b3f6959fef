//! Prepares a replica for a client's read, at the requested consistency level.

use tokio::time::Instant;
use tombolo_core::{VersionVector, catalog::Namespace, token::SessionToken};
use tombolo_edge::{convert::decode_duration, reason::Reason};
use tombolo_peers::regions::home::ReadKeys;
use tombolo_proto::v1::{self as pb, read_consistency::Level};
use tombolo_shard::{Consistency, Revision, Shard, witnesses::await_witnessed};
use tonic::Status;

use super::Values;

impl Values {
    /// Waits until the shard's replica is recent enough for the consistency level and the session. The
    /// caller passes an error through `Gateway::with_valid_token`, once for all shards.
    pub async fn prepare_read(
        &self,
        shard: &Shard,
        namespace: &Namespace,
        (consistency, keys): (Option<pb::ReadConsistency>, ReadKeys<'_>),
        session: &SessionToken,
        deadline: Instant,
    ) -> Result<Revision, Status> {
        let seen = session.seen(shard.topology().tree(), namespace.id, shard.id());
        let seen = seen.as_deref();
        let ready = async {
            if let Some(Level::Global(_)) = consistency.and_then(|it| it.level) {
                let homes = self.regions.catch_up_with_homes(shard, namespace.id, keys, deadline);
                // On the heap, so that the futures of other reads stay small.
                Box::pin(homes).await?;
            }
            let consistency = decode_consistency(consistency, seen)?;
            if let Some(seen) = seen.filter(|_| consistency != Consistency::Local) {
                self.gateway.request_commit_index(shard, namespace.id, seen);
            }
            let witnesses = session.witnesses(shard.topology().tree(), namespace.id, shard.id());
            if consistency != Consistency::Local
                && !witnesses.is_empty()
                && !shard.store().with_history(namespace.id, |history| history.confirms(&witnesses))
            {
                let checked =
                    Box::pin(await_witnessed(shard, namespace.id, &witnesses, deadline)).await;
                checked.map_err(|error| self.gateway.status(error))?;
            }
            if let (Some(seen), Consistency::Linearizable | Consistency::MaxStaleness(_)) =
                (seen, &consistency)
            {
                // These levels cover only this region, but the session may have seen writes of others.
                let caught_up = shard.wait_applied(namespace.id, seen, deadline).await;
                caught_up.map_err(|error| self.gateway.status(error))?;
            }
            let revision =
                self.gateway.prepare_read(shard, namespace.id, &consistency, deadline).await?;
            if let (
                ReadKeys::Listed(keys),
                Consistency::Linearizable | Consistency::MaxStaleness(_),
            ) = (keys, &consistency)
                && shard.store().has_parts()
            {
                let finished = Box::pin(shard.commits().wait_for_writers(
                    (namespace.id, namespace.rule),
                    keys,
                    deadline,
                ))
                .await;
                finished.map_err(|error| self.gateway.status(error))?;
            }
            Ok(revision)
        };
        // A region that has stopped holding the namespace never catches up.
        let refusal = || self.gateway.check_still_held(shard, namespace.id).err();
        ready.await.map_err(|status| refusal().unwrap_or(status))
    }
}

fn decode_consistency(
    consistency: Option<pb::ReadConsistency>,
    seen: Option<&VersionVector>,
) -> Result<Consistency, Status> {
    Ok(match consistency.and_then(|consistency| consistency.level) {
        None | Some(Level::Linearizable(_)) => Consistency::Linearizable,
        // A global read has already waited for the homes.
        Some(Level::Causal(_) | Level::Global(_)) => {
            Consistency::Causal(seen.cloned().unwrap_or_default())
        }
        Some(Level::Local(_)) => Consistency::Local,
        Some(Level::MaxStaleness(age)) => {
            let age = decode_duration(age).ok_or_else(|| {
                Reason::RequestInvalid.status("max_staleness is negative or invalid", &[])
            })?;
            Consistency::MaxStaleness(age)
        }
    })
}

//! Global reads: a reader gets the frontier of each home, waits until it has applied them, and reads
//! its own replica.
//!
//! A home answers after a read index, if it is still open in the reader's epoch. Its frontier then
//! covers every write that it or an earlier home has acknowledged, except late writes.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use futures::future::try_join_all;
use tokio::time::Instant;
use tombolo_core::{
    Actor, NamespaceId, RegionId, VersionVector,
    policy::{Epoch, Homes, OnIsolation, Recorded, Refusal},
};
use tombolo_edge::{
    backoff::ReplicaBackoff,
    gateway::{Gateway, RetrySafety, halfway_to},
    reason::Reason,
};
use tombolo_proto::internal::v1 as internal;
use tombolo_shard::{Consistency, Shard, ShardError, end_of_prefix};
use tonic::{Request, Status, metadata::MetadataMap};

use super::{Accepted, Attempts, decode_frontier, encode_call, is_temporary};
use crate::regions::{HolderClient, RegionCalls, splits::require_unsealed};

/// Metadata of `ReadIndex`: a namespace for which the leader must check that the region is not isolated.
const CONFIRM: &str = "x-tombolo-confirm-namespace";

/// The keys of a read in one shard.
#[derive(Clone, Copy, Debug)]
pub enum ReadKeys<'a> {
    Listed(&'a [Bytes]),
    /// From a key up to but excluding another.
    Range(&'a [u8], Option<&'a [u8]>),
}

impl ReadKeys<'_> {
    fn homes(self, homes: &Homes) -> BTreeSet<RegionId> {
        match self {
            Self::Listed(keys) => keys.iter().filter_map(|key| homes.of(key)).collect(),
            Self::Range(start, end) => {
                // The home changes only where a prefix begins or ends.
                let bounds = homes.0.keys().flat_map(|it| [Some(it.clone()), end_of_prefix(it)]);
                let is_inside =
                    |key: &Bytes| start < &key[..] && end.is_none_or(|end| &key[..] < end);
                let inside = bounds.flatten().filter(is_inside);
                inside.filter_map(|key| homes.of(&key)).chain(homes.of(start)).collect()
            }
        }
    }
}

/// Implements `HolderService.ReadFrontier`.
pub async fn serve_frontier(
    regions: &RegionCalls,
    caller: Actor,
    request: Request<internal::ReadFrontierRequest>,
) -> Result<internal::ReadFrontierResponse, Status> {
    let deadline = regions.gateway.call_options(&request).deadline;
    let Accepted { shard, namespace, epoch } =
        regions.accept_call(caller.region, request.into_inner().call, deadline).await?;
    let frontier = regions.own_frontier(&shard, namespace, epoch, deadline).await?;
    shard.policies().send_at_once_to(namespace, caller.region, deadline);
    Ok(internal::ReadFrontierResponse { frontier: frontier.to_bytes() })
}

impl RegionCalls {
    /// Waits until this replica has every write that the homes of these keys have acknowledged.
    ///
    /// Cancellation safe: it only reads.
    pub async fn catch_up_with_homes(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
        keys: ReadKeys<'_>,
        deadline: Instant,
    ) -> Result<(), Status> {
        let mut attempts = Attempts::new(shard, deadline);
        loop {
            match self.ask_homes(shard, namespace, keys, deadline).await {
                Err(status) if is_temporary(&status) && attempts.next().await => {}
                result => return result,
            }
        }
    }

    async fn ask_homes(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
        keys: ReadKeys<'_>,
        deadline: Instant,
    ) -> Result<(), Status> {
        require_unsealed(&self.gateway, shard)?;
        let has_homes = |recorded: &Arc<Recorded>| !recorded.policy.writers.homes.is_any();
        if !shard.store().policy(namespace).as_ref().is_some_and(has_homes) {
            self.gateway.catch_up_briefly(shard, namespace, deadline).await;
        }
        self.gateway.check_still_held(shard, namespace)?;
        let Some(recorded) = shard.store().policy(namespace).filter(has_homes) else {
            let listed = self.gateway.topology().policies.of(namespace);
            if listed.is_some_and(|it| !it.policy.writers.homes.is_any()) {
                return Err(self.moving(shard, namespace));
            }
            let name = self.gateway.namespace_name(namespace);
            let text = format!(
                "the read level `global` needs a namespace with a home, but every holder may write \
                 `{name}`; read with `linearizable`, or set `writes` in its policy"
            );
            return Err(Reason::RequestInvalid.status(text, &[("namespace", name)]));
        };
        let homes = keys.homes(&recorded.policy.writers.homes);
        let waits = homes.into_iter().map(|it| self.catch_up_with(it, shard, &recorded, deadline));
        try_join_all(waits).await.map(drop)
    }

    async fn catch_up_with(
        &self,
        home: RegionId,
        shard: &Shard,
        recorded: &Recorded,
        deadline: Instant,
    ) -> Result<(), Status> {
        let (namespace, topology) = (recorded.version().namespace, self.gateway.topology());
        if home == topology.region {
            return self.own_frontier(shard, namespace, recorded.epoch(), deadline).await.map(drop);
        }
        let is_excluded = topology.region(home).is_none_or(|it| it.member().state.is_excluded());
        if is_excluded || !recorded.version().holds(home) {
            return Err(self
                .gateway
                .status(shard.policies().refused(namespace, Refusal::NotHome(home))));
        }
        let request = internal::ReadFrontierRequest { call: Some(encode_call(shard, recorded)) };
        let send = async |mut client: HolderClient, request| client.read_frontier(request).await;
        let safety = RetrySafety::ReadOnly;
        let response = self.call_region((home, shard.id()), &request, safety, deadline, send).await;
        let frontier = match response {
            Ok(response) => decode_frontier(response.frontier),
            Err(status) => {
                return Err(self.home_error((shard, recorded), home, status, deadline).await);
            }
        };
        let unreadable = || Reason::Internal.status("the home's frontier cannot be read", &[]);
        let applied =
            shard.wait_applied(namespace, &frontier.ok_or_else(unreadable)?, deadline).await;
        applied.map_err(|error| match error {
            ShardError::NotCaughtUp { needed, frontier, .. } => {
                let (home, name) =
                    (topology.region_name(home), self.gateway.namespace_name(namespace));
                let text = format!(
                    "{} writes of namespace `{name}` have not arrived from its home `{home}`",
                    needed.events_beyond(&frontier)
                );
                Reason::RegionUnreachable.status(text, &[("region", home)])
            }
            error => self.gateway.status(error),
        })
    }

    /// This region's frontier after a read index, if it is an open home in this epoch.
    async fn own_frontier(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
        epoch: Epoch,
        deadline: Instant,
    ) -> Result<VersionVector, Status> {
        self.gateway.require_held(shard, namespace, deadline).await?;
        let policy = || {
            self.gateway.check_still_held(shard, namespace)?;
            let recorded = shard.store().policy(namespace).filter(|it| it.epoch() == epoch);
            recorded.ok_or_else(|| self.moving(shard, namespace))
        };
        // While the lease lasts, no other home is open. The read index must come after that moment.
        let recorded = policy()?;
        let on_isolation = recorded.version().settings.on_isolation;
        if on_isolation == OnIsolation::ReadOnly {
            self.confirm_on_leader(shard, &recorded, deadline).await?;
        }
        self.gateway.prepare_read(shard, namespace, &Consistency::Linearizable, deadline).await?;
        let finished = shard.commits().wait_for_present_parts(namespace, deadline).await;
        finished.map_err(|error| self.gateway.status(error))?;
        // Before the checks, which prove that it was not erased.
        let frontier = shard.frontier(namespace);
        require_unsealed(&self.gateway, shard)?;
        shard.check_active().map_err(|error| self.gateway.status(error))?;
        let recorded = policy()?;
        if !recorded.is_open
            || recorded.version().settings.on_isolation != on_isolation
            || !recorded.policy.writers.homes.include(self.gateway.topology().region)
        {
            return Err(self.moving(shard, namespace));
        }
        Ok(frontier)
    }

    /// Checks that this region is not isolated, which only the shard's leader knows.
    async fn confirm_on_leader(
        &self,
        shard: &Shard,
        recorded: &Recorded,
        deadline: Instant,
    ) -> Result<(), Status> {
        let namespace = recorded.version().namespace;
        let mut metadata = MetadataMap::new();
        metadata.insert(CONFIRM, namespace.0.into());
        let mut backoff = ReplicaBackoff::new(shard);
        while Instant::now() < deadline {
            require_unsealed(&self.gateway, shard)?;
            if shard.is_leader() {
                let confirmed = shard.leases().check_confirmed(recorded, deadline).await;
                return confirmed.map_err(|refusal| {
                    self.gateway.status(shard.policies().refused(namespace, refusal))
                });
            }
            if let Some(leader) = shard.leader() {
                match self.gateway.read_index_from(leader, shard, metadata.clone(), deadline).await
                {
                    Err(status) if self.gateway.routing.learn_split(&status) => return Err(status),
                    Err(status) if Reason::of(&status) != Some(Reason::RegionIsolated) => {}
                    result => return result.map(drop),
                }
            }
            backoff.pause(shard, deadline).await;
        }
        Err(self.gateway.routing.no_leader(shard))
    }
}

/// The leader's part of [`RegionCalls::confirm_on_leader`]. Does nothing for other calls of `ReadIndex`.
pub(crate) async fn confirm_if_asked(
    gateway: &Gateway,
    metadata: &MetadataMap,
    shard: &Shard,
    deadline: Instant,
) -> Result<(), Status> {
    let number = metadata.get(CONFIRM).and_then(|it| it.to_str().ok()?.parse().ok());
    let Some(namespace) = number.map(NamespaceId) else { return Ok(()) };
    let recorded = shard.store().policy(namespace).filter(|_| shard.is_leader());
    let recorded = recorded.ok_or_else(|| gateway.routing.no_leader(shard))?;
    let confirmed = Box::pin(shard.leases().check_confirmed(&recorded, halfway_to(deadline))).await;
    confirmed.map_err(|refusal| gateway.status(shard.policies().refused(namespace, refusal)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_needs_exactly_the_homes_of_its_keys() {
        let prefixes = [("", 1), ("b", 2), ("bb", 3)];
        let homes = Homes(prefixes.map(|(key, id)| (Bytes::from(key), RegionId(id))).into());
        for (start, end, expected) in [
            ("", None, &[1, 2, 3][..]),
            ("a", Some("b"), &[1]),
            ("b", Some("bb"), &[2]),
            ("bb", Some("bc"), &[3]),
            ("bb", Some("c"), &[2, 3]),
            ("bc", None, &[1, 2]),
        ] {
            let found = ReadKeys::Range(start.as_bytes(), end.map(str::as_bytes)).homes(&homes);
            let found: Vec<u16> = found.iter().map(|region| region.0).collect();
            assert_eq!(found, expected, "{start}..{end:?}");
        }
    }
}

//! Notices when the peer has changes of a third region that are slow to arrive, so that it may relay them.
//!
//! Not here: whether it then does ([`tombolo_core::relay`]).

use std::collections::BTreeMap;

use tokio::time::Instant;
use tombolo_core::{NamespaceId, RegionId, VersionVector};
use tombolo_proto::internal::v1 as pb;

use super::{PullError, stream::Stream};
use crate::{gate::Payload, wire};

impl Stream<'_> {
    /// Looks at the namespaces in which the peer is ahead.
    pub(super) fn look_for_detours(&mut self) {
        let (puller, shard) = (self.puller, &self.puller.shard);
        let is_third = |region| region != puller.peer.id && region != shard.topology().region;
        // An operator's limit must not move the traffic to a link without one.
        let is_free = |region| {
            puller.control.shards.catalog_shard().store().link(region).bytes_per_second == 0
        };
        self.leads.retain(|&id, lead| {
            let Some(subscription) = self.subscriptions.get(&id).filter(|it| !it.is_paced()) else {
                return false;
            };
            let local = shard.frontier(id);
            let beyond = |vector: &VersionVector| -> VersionVector {
                vector
                    .iter()
                    .filter(|&(actor, seq)| is_third(actor.region) && local.get(actor) < seq)
                    .collect()
            };
            if let Some((earlier, since)) =
                lead.as_ref().filter(|_| !puller.repair_locks().is_locked(id))
                && let lacking = beyond(earlier)
                && !lacking.is_empty()
            {
                if since.elapsed() < puller.config.relay_after {
                    return true;
                }
                for (actor, _) in lacking.iter().filter(|(actor, _)| is_free(actor.region)) {
                    let scope = subscription.has_policy().then_some(id);
                    puller.paths.update(scope, |relays, now| {
                        relays.overtaken(actor.region, puller.peer.id, now)
                    });
                }
                self.dirty.add([id]);
            }
            let mut ahead = beyond(&subscription.peer_frontier);
            subscription.pending.waits_for().iter().for_each(|causes| ahead.join(&beyond(causes)));
            *lead = (!ahead.is_empty()).then(|| (ahead, Instant::now()));
            lead.is_some()
        });
    }

    /// Counts the bytes of each origin's changes in a message, for the races between paths.
    pub(super) fn count_by_origin(&self, id: NamespaceId, bytes: &BTreeMap<RegionId, u64>) {
        let scope = self.subscriptions.get(&id).and_then(|it| it.has_policy().then_some(id));
        self.puller.paths.update(scope, |relays, now| {
            for (&origin, &bytes) in bytes {
                relays.record_received(origin, self.puller.peer.id, bytes, now);
            }
        });
    }

    /// Whether the peer forwards the reports of a region that may still acknowledge writes.
    pub(super) fn forwards_acknowledgements(&self) -> bool {
        let is_member = |&region: &RegionId| {
            !self.puller.shard.store().members().get(region).state.is_excluded()
        };
        self.relayed.reports.iter().any(is_member)
    }

    pub(super) fn receive_confirmations(
        &self,
        confirmed: pb::Confirmations,
    ) -> Result<(), PullError> {
        let (id, stamp) = (NamespaceId(confirmed.namespace), wire::decode_stamp(confirmed.stamp)?);
        // Otherwise, the reports bring the same a little later.
        let is_usable = self.gate.admit(id, stamp, Payload::Reports).is_ok();
        let Some(subscription) = self.subscriptions.get(&id).filter(|_| is_usable) else {
            return Ok(());
        };
        for report in confirmed.reports {
            let report = wire::decode_report(report)?;
            if subscription.relayed.reports.contains(&report.region.region) {
                self.puller.shard.peers().acknowledge(id, report.region, &report.frontier);
            }
        }
        Ok(())
    }
}

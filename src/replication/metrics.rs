//! The metrics of the links with other regions.

use std::{collections::BTreeMap, fmt, sync::Arc, time::UNIX_EPOCH};

use tombolo_core::{RegionId, ShardId, catalog::Namespace};
use tombolo_metrics::{Collector, DescriptorEncoder, Exposition};
use tombolo_shard::Shards;

use crate::{
    gate::{Payload, Side},
    lag::{Lag, lag_of},
    status::{LinkPhase, LinkStatuses, RepairCounts, Traffic},
};

#[derive(Debug)]
pub struct LinkMetrics {
    pub links: Arc<LinkStatuses>,
    pub shards: Shards,
}

impl Collector for LinkMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = Exposition(encoder);
        let peers = self.peers();
        write_peers(&peers, &mut out)?;
        write_phases(&peers, &mut out)?;
        write_repairs(&peers, &mut out)?;
        self.write_gate(&mut out)?;
        out.gauge(
            "tombolo_replication_held_bytes",
            "Bytes of other regions' changes that this node has received and not applied yet",
            self.links.receive_budget.buffered_bytes() as u64,
        )?;
        out.gauge(
            "tombolo_repairs_folding",
            "Namespaces in which the result of a repair is being merged, in shards that this node \
             leads",
            self.shards.led().map(|shard| shard.store().folding().len() as u64).sum::<u64>(),
        )
    }
}

/// The links with one region.
struct Peer {
    name: String,
    /// `None` if this node leads no shard.
    is_up: Option<bool>,
    /// The number of links in each phase.
    phases: [(&'static str, u64); LinkPhase::NAMED.len()],
    /// Over all namespaces of the shards that this node leads.
    lag: Lag,
    traffic: Traffic,
    repairs: RepairCounts,
}

fn write_peers(peers: &[Peer], out: &mut Exposition<'_>) -> fmt::Result {
    out.each(["peer_region"], peers.iter().map(|peer| ([&peer.name], peer)))
        .gauge(
            "tombolo_link_up",
            "1 when the region's changes flow to every shard that this node leads; absent when it \
             leads none",
            |peer| peer.is_up,
        )?
        .gauge(
            "tombolo_replication_lag_seconds",
            "Age of the oldest local write that the region has not confirmed, in shards that this \
             node leads; 0 when there is none",
            |peer| peer.lag.seconds,
        )?
        .gauge(
            "tombolo_replication_backlog_ops",
            "Local writes that the region has not confirmed, in shards that this node leads",
            |peer| peer.lag.events,
        )?
        .gauge(
            "tombolo_replication_backlog_bytes",
            "Bytes of the change log that the region has not confirmed, in shards that this node \
             leads",
            |peer| peer.lag.bytes,
        )?
        .counter(
            "tombolo_replication_sent_bytes_total",
            "Bytes of changes sent to the region, before compression",
            |peer| peer.traffic.sent_bytes,
        )?
        .counter(
            "tombolo_replication_received_bytes_total",
            "Bytes of changes received from the region, before compression",
            |peer| peer.traffic.received_bytes,
        )?
        .counter(
            "tombolo_repair_records_total",
            "Records that repairs from the region changed here",
            |peer| peer.repairs.records,
        )?
        .counter(
            "tombolo_repair_exchanged_bytes_total",
            "Bytes sent and received by repairs from the region and comparisons with it, before \
             compression",
            |peer| peer.repairs.exchanged_bytes,
        )?
        .gauge(
            "tombolo_last_comparison_timestamp_seconds",
            "Time at which this node last finished a comparison with the region, or a repair from \
             it; absent before the first",
            |peer| Some(peer.repairs.compared_at?.duration_since(UNIX_EPOCH).ok()?.as_secs_f64()),
        )?;
    Ok(())
}

fn write_phases(peers: &[Peer], out: &mut Exposition<'_>) -> fmt::Result {
    let phases = peers
        .iter()
        .flat_map(|peer| peer.phases.map(|(phase, count)| ([peer.name.as_str(), phase], count)));
    out.each(["peer_region", "phase"], phases).gauge(
        "tombolo_links",
        "Links from the region, one for each namespace of a shard that this node leads: \
         connecting, streaming, seeding, repairing, paused, blocked or splitting",
        |count| *count,
    )?;
    Ok(())
}

fn write_repairs(peers: &[Peer], out: &mut Exposition<'_>) -> fmt::Result {
    let results = peers.iter().flat_map(|Peer { name, repairs, .. }| {
        [
            ([name.as_str(), "caught_up"], repairs.caught_up),
            ([name, "equal"], repairs.equal),
            ([name, "damage"], repairs.damage),
            ([name, "failed"], repairs.failed),
        ]
    });
    out.each(["peer_region", "result"], results).counter(
        "tombolo_repairs_total",
        "Repairs from the region: caught_up, equal, damage or failed",
        |count| *count,
    )?;
    Ok(())
}

impl LinkMetrics {
    fn write_gate(&self, out: &mut Exposition<'_>) -> fmt::Result {
        let (catalog, system) = (self.shards.catalog().current(), Namespace::system());
        let namespaces = catalog.iter().map(|it| &**it).chain(&system);
        let names: BTreeMap<_, _> = namespaces.map(|it| (it.id, &it.name)).collect();
        let egress = self.links.egress(|id| names.contains_key(&id));
        let egress = egress.into_iter().filter_map(|((peer, namespace, payload), bytes)| {
            let (peer, name) = (self.shards.topology().region_name(peer), *names.get(&namespace)?);
            Some(([peer, name.clone(), payload.name().to_owned()], bytes))
        });
        out.each(["peer_region", "namespace", "kind"], egress).counter(
            "tombolo_egress_bytes_total",
            "Bytes of the namespace sent to the region, before compression: changes, reports or \
             repair",
            |bytes| *bytes,
        )?;
        let paths = [
            (Side::Sender, Payload::Changes),
            (Side::Sender, Payload::Repair),
            (Side::Receiver, Payload::Changes),
            (Side::Receiver, Payload::Reports),
            (Side::Receiver, Payload::Repair),
        ];
        let refusals = paths.map(|(side, payload)| {
            ([side.name(), payload.name()], self.links.refusals(side, payload))
        });
        out.each(["side", "path"], refusals).counter(
            "tombolo_residency_refusals_total",
            "Requests and data of other regions that a namespace's policy forbids; 0 unless a region \
             misbehaves",
            |count| *count,
        )?;
        Ok(())
    }

    fn peers(&self) -> Vec<Peer> {
        let peers = self.shards.topology().peers().into_iter();
        peers
            .map(|peer| Peer {
                name: peer.name,
                is_up: self.links.is_up(peer.id, self.linked_shards()),
                phases: LinkPhase::NAMED
                    .map(|(phase, name)| (name, self.links.count_in(peer.id, phase))),
                lag: self.total_lag(peer.id),
                traffic: self.links.traffic(peer.id),
                repairs: self.links.repairs(peer.id),
            })
            .collect()
    }

    /// The shards that this node leads, except those that a split has ended or just begun.
    fn linked_shards(&self) -> impl Iterator<Item = ShardId> {
        let led = self.shards.led().filter(|it| !it.is_retired()).map(|it| it.id());
        led.filter(|&id| !self.shards.topology().splits.is_starting(id))
    }

    fn total_lag(&self, peer: RegionId) -> Lag {
        let mut total = Lag::default();
        for shard in self.shards.led() {
            for namespace in shard.store().frontiers().into_keys() {
                match lag_of(&shard, namespace, peer) {
                    Ok(lag) => {
                        total.events += lag.events;
                        total.bytes += lag.bytes;
                        total.seconds = total.seconds.max(lag.seconds);
                    }
                    Err(error) => tracing::warn!(%error, "cannot read the lag of a link"),
                }
            }
        }
        total
    }
}

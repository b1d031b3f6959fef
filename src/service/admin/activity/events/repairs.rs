//! The repairs and seedings of the shards that this node leads. Routine comparisons are no events.

use std::collections::{BTreeMap, BTreeSet};

use tombolo_core::{RegionId, recent::Cursor};
use tombolo_health::show::list;
use tombolo_proto::v1::{ClusterEvent, Severity};
use tombolo_replication::{LinkKey, LinkPhase, LinkStatuses, RepairCounts};
use tombolo_shard::Shards;

use super::{Journal, event};

/// What was last seen.
#[derive(Default)]
pub(super) struct Repairs {
    /// The last phase with a connection, and the numbers of finished repairs and seedings.
    links: BTreeMap<LinkKey, (LinkPhase, u64, u64)>,
    cursor: Cursor,
    counts: BTreeMap<RegionId, RepairCounts>,
    /// The regions from which no repair has succeeded since one failed.
    failing: BTreeSet<RegionId>,
}

impl Repairs {
    pub(super) fn record(&mut self, statuses: &LinkStatuses, shards: &Shards, journal: &Journal) {
        let (topology, catalog) = (shards.topology(), shards.catalog().current());
        let of_peer = |peer_region: &str, text| ClusterEvent {
            node_id: topology.node.0,
            peer_region: peer_region.to_owned(),
            ..event("repair", "", "", text)
        };
        let mut steps = BTreeMap::<_, Vec<u32>>::new();
        for (link, step) in self.steps(statuses) {
            steps.entry((link.peer, link.namespace, step)).or_default().push(link.shard.0.into());
        }
        for ((peer, namespace, step), ids) in steps {
            let Some(namespace) = catalog.with_id(namespace).map(|it| it.name.clone()) else {
                continue;
            };
            let (peer, shard) =
                (topology.region_name(peer), ids.first().copied().filter(|_| ids.len() == 1));
            let text = format!("{} {step} namespace {namespace} from {peer}", list("shard", ids));
            journal.record(ClusterEvent { namespace, shard, ..of_peer(&peer, text) });
        }
        for peer in topology.others() {
            let (name, now) = (&peer.name, statuses.repairs(peer.id));
            let before = self.counts.insert(peer.id, now).unwrap_or_default();
            if before.damage < now.damage {
                let text = format!("a comparison with {name} found damaged data");
                journal.record(ClusterEvent {
                    severity: Severity::Error.into(),
                    ..of_peer(name, text)
                });
            }
            if before.compared_at != now.compared_at {
                self.failing.remove(&peer.id);
            }
            if before.failed < now.failed && self.failing.insert(peer.id) {
                let text = format!("a repair from {name} failed");
                journal.record(ClusterEvent {
                    severity: Severity::Warning.into(),
                    ..of_peer(name, text)
                });
            }
        }
    }

    /// What each link has done since the last call.
    fn steps(&mut self, statuses: &LinkStatuses) -> Vec<(LinkKey, &'static str)> {
        use LinkPhase::{Repairing, Seeding, Streaming};
        let mut changed = statuses.changed(&mut self.cursor).unwrap_or_else(|| {
            self.links.keys().copied().chain(statuses.all().into_iter().map(|it| it.0)).collect()
        });
        changed.sort_unstable();
        changed.dedup();
        let mut steps = Vec::new();
        for link in changed {
            let (before, done, seeded) = self.links.remove(&link).unwrap_or_default();
            let Some(status) = statuses.get(link) else { continue };
            let is_connected = matches!(status.phase, Streaming | Seeding | Repairing);
            let phase = if is_connected { status.phase } else { before };
            self.links.insert(link, (phase, status.repairs_done, status.seedings_done));
            let step = match phase {
                _ if seeded < status.seedings_done => "finished copying",
                _ if done < status.repairs_done => "finished repairing",
                _ if before == phase => continue,
                Seeding => "began copying",
                Repairing => "began repairing",
                _ => continue,
            };
            steps.push((link, step));
        }
        steps
    }
}

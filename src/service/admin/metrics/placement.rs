//! Metrics of the region's placement. Every node exports its own view.

use std::fmt;

use tombolo_control::Control;
use tombolo_health::PlacementFacts;
use tombolo_metrics::{Collector, DescriptorEncoder, Exposition};

use crate::cluster::placement::describe;

/// Exports the figures of `GetPlacement`.
#[derive(Debug)]
pub struct PlacementMetrics(pub Control);

impl Collector for PlacementMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let placement = describe(&self.0);
        let (facts, mut out) = (PlacementFacts(&placement), Exposition(encoder));
        let own = placement.nodes.iter().find(|it| it.node_id == self.0.shards.topology().node.0);
        out.gauge(
            "tombolo_placement_replicas",
            "Shards that this node hosts, including the catalog's",
            own.map(|it| u64::from(it.replicas)),
        )?;
        out.gauge(
            "tombolo_placement_moves",
            "Replicas of the region that are being moved, added or removed",
            placement.moves.len() as u64,
        )?;
        out.gauge(
            "tombolo_placement_blocked_moves",
            "Moves that the region needs, and that cannot begin",
            placement.blocked.len() as u64,
        )?;
        out.gauge(
            "tombolo_shards_missing_replicas",
            "Shards of the region with too few hosts that respond to this node",
            facts.shards_missing_replicas().len() as u64,
        )?;
        out.gauge(
            "tombolo_shards_without_leader",
            "Shards of the region of which this node knows no leader, hosted here or not",
            placement.shards.iter().filter(|it| it.leader_node_id == 0 && !it.starting).count()
                as u64,
        )?;
        let verdicts = facts.verdicts().map(|(code, text)| ([code.as_str()], text));
        out.each(["code"], verdicts).gauge(
            "tombolo_placement_problem",
            "1 while the region's placement has the problem with this code, as in the overview",
            Option::is_some,
        )?;
        Ok(())
    }
}

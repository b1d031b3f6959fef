//! The rules for the placement of a region's shards. A region has at most one problem of each kind.
//!
//! All are warnings: a silent node or a shard without a leader is a problem of its own.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use tombolo_proto::v1::{self, Problem, ProblemSubject};

use crate::{
    code::Code,
    show::{by_reason, list},
};

/// The most shards that a cluster can have.
const SHARDS_MAX: usize = 1024;

/// What a node replies to `GetPlacement`.
#[derive(Clone, Copy, Debug)]
pub struct PlacementFacts<'a>(pub &'a v1::GetPlacementResponse);

#[derive(Clone, Copy, Default)]
struct Zone {
    nodes: usize,
    /// Without the catalog's, which every node has.
    replicas: usize,
}

impl<'a> PlacementFacts<'a> {
    /// The problems of the region with this name. None has a `since_time`.
    pub fn problems(self, region: &str) -> Vec<Problem> {
        let problem = |(code, text): (Code, Option<String>)| {
            let subject = ProblemSubject { region: region.to_owned(), ..Default::default() };
            Some(Problem { reporter_region: region.to_owned(), ..code.problem(subject, text?) })
        };
        self.verdicts().into_iter().filter_map(problem).collect()
    }

    /// Each kind of problem, with its text if the region has it.
    pub fn verdicts(self) -> [(Code, Option<String>); 7] {
        [
            (Code::ReplicasMissing, self.replicas_missing()),
            (Code::MovesBlocked, self.blocked()),
            (Code::MovesPaused, self.paused()),
            (Code::ZoneMissing, self.zone_missing()),
            (Code::ZoneMajority, self.zone_majority()),
            (Code::ZonesUnequal, self.zones_unequal()),
            (Code::FewShards, self.few_shards()),
        ]
        .map(|(code, text)| (code, text.filter(|_| self.0.placed)))
    }

    /// The shards with fewer responding hosts than they should have.
    pub fn shards_missing_replicas(self) -> Vec<u32> {
        let responding = self.0.nodes.iter().filter(|it| it.responds);
        let responding = BTreeSet::from_iter(responding.map(|it| it.node_id));
        let wanted = self.staying().count().min(self.0.replicas as usize);
        let lacks = |shard: &&v1::ShardPlacement| {
            // The number of the catalog's voters does not follow `replicas`.
            let wanted = if shard.catalog { wanted.min(shard.hosts.len()) } else { wanted };
            shard.hosts.iter().filter(|host| responding.contains(host)).count() < wanted
        };
        self.0.shards.iter().filter(lacks).map(|it| it.shard).collect()
    }

    fn staying(self) -> impl Iterator<Item = &'a v1::NodePlacement> {
        self.0.nodes.iter().filter(|it| !it.leaving)
    }

    /// Whether a node hosts only some of the shards.
    fn is_divided(self) -> bool {
        self.staying().count() > self.0.replicas as usize
    }

    /// The zone of each node. `None` unless all nodes have one, and they differ.
    fn zones(self) -> Option<BTreeMap<u64, &'a str>> {
        let zones = BTreeMap::from_iter(self.0.nodes.iter().map(|it| (it.node_id, &*it.zone)));
        let names = BTreeSet::from_iter(zones.values().copied());
        (names.len() > 1 && !names.contains("")).then_some(zones)
    }

    /// Where every node hosts every shard, the problem of the silent node says it all.
    fn replicas_missing(self) -> Option<String> {
        let shards = self.shards_missing_replicas();
        (self.is_divided() && !shards.is_empty()).then(|| {
            format!("fewer than {} replicas respond for {}", self.0.replicas, list("shard", shards))
        })
    }

    fn blocked(self) -> Option<String> {
        let reasons = by_reason(self.0.blocked.iter().map(|it| (it.shard, &it.reason)));
        let more =
            if reasons.len() > 1 { "; `tombolo ctl placement status` lists more" } else { "" };
        reasons.first().map(|first| format!("a move is blocked for {first}{more}"))
    }

    fn paused(self) -> Option<String> {
        let text = "placement is paused, so lost replicas are not replaced; run `tombolo ctl placement \
                    resume`";
        self.0.paused.then(|| text.to_owned())
    }

    fn zone_missing(self) -> Option<String> {
        let (without, with): (Vec<_>, Vec<_>) =
            self.0.nodes.iter().partition(|it| it.zone.is_empty());
        (!without.is_empty() && !with.is_empty()).then(|| {
            let nodes = list("node", without.iter().map(|it| it.node_id));
            format!("zones are ignored until every node has one; restart {nodes} with `--zone`")
        })
    }

    fn zone_majority(self) -> Option<String> {
        let (zones, mut needed_by) = (self.zones()?, BTreeMap::<&str, BTreeSet<u32>>::new());
        for shard in self.0.shards.iter().filter(|it| it.hosts.len() >= 3) {
            let used = || shard.hosts.iter().filter_map(|host| zones.get(host).copied());
            for zone in used() {
                if 2 * used().filter(|it| *it == zone).count() >= shard.hosts.len() {
                    needed_by.entry(zone).or_default().insert(shard.shard);
                }
            }
        }
        let (zone, shards) = needed_by.into_iter().max_by_key(|(_, shards)| shards.len())?;
        Some(format!(
            "the loss of zone {zone} would leave {} without a majority",
            list("shard", shards)
        ))
    }

    /// Whether a node of the smallest zone hosts half as much again as one of the largest.
    fn zones_unequal(self) -> Option<String> {
        let names = self.zones().filter(|_| self.0.moves.is_empty() && !self.0.paused)?;
        let mut zones = BTreeMap::<&str, Zone>::new();
        for name in names.values() {
            zones.entry(name).or_default().nodes += 1;
        }
        let hosts = self.0.shards.iter().filter(|it| !it.catalog).flat_map(|it| &it.hosts);
        for name in hosts.filter_map(|host| names.get(host)) {
            zones.entry(name).or_default().replicas += 1;
        }
        let (small_name, small) = zones.iter().min_by_key(|(_, it)| it.nodes)?;
        let (large_name, large) = zones.iter().max_by_key(|(_, it)| it.nodes)?;
        let [most, least] = [small, large].map(|it| it.replicas as f64 / it.nodes as f64);
        // A difference of one replica may be due to rounding.
        (small.nodes < large.nodes && most >= 1.5 * least && most > least + 1.0).then(|| {
            format!(
                "zone {large_name} has {} nodes and zone {small_name} only {}, so a node there hosts \
                 more shards; add nodes to zone {small_name}",
                large.nodes, small.nodes
            )
        })
    }

    fn few_shards(self) -> Option<String> {
        let shards = self.0.shards.iter().filter(|it| !it.sealed).count();
        let nodes = self.staying().count();
        if !self.is_divided() || self.0.splitting || 2 * nodes <= shards {
            return None;
        }
        let possible = (1..=SHARDS_MAX.ilog2()).map(|n| shards << n).filter(|it| *it <= SHARDS_MAX);
        let count = possible.clone().find(|it| 2 * nodes <= *it).or_else(|| possible.max());
        let advice = count.map(|it| format!("; see `tombolo ctl shards split {it} --dry-run`"));
        Some(format!(
            "there are fewer than two shards for each node ({shards} for {nodes}), so the load may be \
             uneven{}",
            advice.unwrap_or_default()
        ))
    }
}

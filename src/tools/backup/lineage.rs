//! Tells the backups of a region from those of its copies, which have the same names of cluster and region.
//!
//! A copy that was restored from a backup has another founding id. A copy of the disks has the same id, but its catalog
//! takes another course, at the latest when it records its first backup. Backups of 0.5 and earlier have only the names.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};
use tombolo_core::{
    VersionVector,
    branch::Branches,
    codec::{Codec as _, Reader},
};
use tombolo_proto::v1::{GetClusterResponse, NamespaceCut};

use crate::Summary;

/// The servers from which a backup is read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Instance {
    /// In hexadecimal. It changes when the region is created again.
    pub founding_id: String,
    pub incarnation: u32,
    /// The addresses for clients.
    pub nodes: Vec<String>,
}

impl Instance {
    /// `None` if the region does not tell its id.
    pub fn of(cluster: &GetClusterResponse) -> Option<Self> {
        (cluster.founding_id != 0).then(|| Self {
            founding_id: format!("{:016x}", cluster.founding_id),
            incarnation: cluster.incarnation,
            nodes: cluster.nodes.iter().map(|node| node.client_address.clone()).collect(),
        })
    }

    /// Whether both are the same servers with the same past, so that their shards fit into one backup.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        (&self.founding_id, self.incarnation) == (&other.founding_id, other.incarnation)
            && self.nodes.iter().any(|node| other.nodes.contains(node))
    }
}

/// The writes in the catalog of a backup, encoded in base64.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    frontier: String,
    branches: String,
}

impl History {
    pub(crate) fn of(catalog: &NamespaceCut) -> Self {
        Self {
            frontier: STANDARD.encode(&catalog.frontier),
            branches: STANDARD.encode(&catalog.branches),
        }
    }

    fn decode(&self) -> Option<(VersionVector, Branches)> {
        let frontier = VersionVector::from_bytes(STANDARD.decode(&self.frontier).ok()?.into());
        let mut branches = Reader::new("branches", STANDARD.decode(&self.branches).ok()?.into());
        Some((frontier.ok()?, Branches::decode(&mut branches).ok()?))
    }

    fn includes(&self, earlier: &Self) -> bool {
        self.decode().zip(earlier.decode()).is_some_and(
            |((frontier, branches), (writes, theirs))| {
                frontier.covers_all(&writes)
                    && writes
                        .iter()
                        .all(|(actor, seq)| branches.fork(&theirs, actor, seq, seq).is_none())
            },
        )
    }
}

impl Summary {
    pub(crate) fn has_names(&self, cluster_id: &str, region: &str) -> bool {
        self.cluster_id == cluster_id && self.region == region
    }

    /// False only if both ids are known, and differ.
    pub(crate) fn may_be_of(&self, instance: Option<&Instance>) -> bool {
        self.instance
            .as_ref()
            .zip(instance)
            .is_none_or(|(own, other)| own.founding_id == other.founding_id)
    }

    /// Whether the backup is of another region that has, or had, the names of this one.
    pub fn is_of_namesake(&self, region: &GetClusterResponse) -> bool {
        self.has_names(&region.cluster_id, &region.region)
            && !self.may_be_of(Instance::of(region).as_ref())
    }

    /// Whether both are of one cluster, as far as their names and ids tell.
    pub fn is_of_same_cluster(&self, other: &Self) -> bool {
        self.cluster_id == other.cluster_id
            && (self.region != other.region || self.may_be_of(other.instance.as_ref()))
    }

    /// Whether this backup is of the same cluster as `earlier`, or of one that was restored from that time or a later one.
    pub fn shares_past_with(&self, earlier: &Self) -> bool {
        let histories = self.history.as_ref().zip(earlier.history.as_ref());
        self.is_of_same_cluster(earlier)
            || (self.cluster_id == earlier.cluster_id
                && histories.is_some_and(|(own, past)| own.includes(past)))
    }

    /// Whether `earlier` shows the past of the region that this backup shows.
    pub(crate) fn continues(&self, earlier: &Self) -> bool {
        self.has_names(&earlier.cluster_id, &earlier.region)
            && self.may_be_of(earlier.instance.as_ref())
            && self
                .history
                .as_ref()
                .zip(earlier.history.as_ref())
                .is_none_or(|(own, past)| own.includes(past))
    }

    /// Whose backup it is, as a phrase.
    pub fn source(&self) -> String {
        let node = self.instance.as_ref().and_then(|instance| instance.nodes.first());
        let address = node.map(|address| format!(" ({address})")).unwrap_or_default();
        format!("region {} of cluster {}{address}", self.region, self.cluster_id)
    }
}

//! Which region is the catalog's home: by the catalog's tenures, and by the setting `catalog.home`.
//!
//! While nodes or regions are known to disagree on the setting, no region claims the catalog or changes it
//! as its home. Everything else continues, and the setting can be changed node by node.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tombolo_core::{
    Actor, NodeId, RegionId,
    catalog::{Succession, Tenure},
};

use crate::Topology;

/// A node of this region, or another region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reporter {
    Node(NodeId),
    Region(RegionId),
}

/// What this node knows about the catalog's home. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Homes(Arc<Mutex<Known>>);

#[derive(Debug, Default)]
struct Known {
    /// The setting that each other node and region has last reported, if it says.
    reported: BTreeMap<Reporter, Option<RegionId>>,
    /// In order of their ranks, each with whether it is authenticated.
    tenures: Vec<(Tenure, bool)>,
    /// The actor that has last assigned a number of the first range.
    assigner: Option<Actor>,
}

impl Homes {
    /// Records the number of a home region from a message.
    pub fn report(&self, reporter: Reporter, home: u32) {
        let home = u16::try_from(home).ok().filter(|&it| it > 0).map(RegionId);
        self.0.lock().reported.insert(reporter, home);
    }

    pub fn has_reported(&self, region: RegionId) -> bool {
        self.0.lock().reported.contains_key(&Reporter::Region(region))
    }

    /// Takes the catalog's tenures, and the actor that has last assigned a number of the first range.
    pub fn update(&self, tenures: Vec<(Tenure, bool)>, assigner: Option<Actor>) {
        let mut known = self.0.lock();
        known.tenures = tenures;
        known.assigner = assigner;
    }
}

impl Topology {
    /// The region that creates, changes and deletes namespaces, or is about to.
    pub fn catalog_home(&self) -> RegionId {
        self.chosen_home().unwrap_or(self.configured_home)
    }

    pub fn is_catalog_home(&self) -> bool {
        self.catalog_home() == self.region
    }

    /// Whether the home is the configured one, or has the cluster's key.
    pub fn is_home_authenticated(&self) -> bool {
        let known = self.regions.homes.0.lock();
        known.tenures.last().is_none_or(|&(it, is_authenticated)| is_authenticated || !it.is_chosen)
    }

    pub fn chosen_home(&self) -> Option<RegionId> {
        self.succession().chosen(&self.regions())
    }

    pub fn succession(&self) -> Succession {
        let region = self.regions().first().map_or(self.region, |lowest| lowest.id);
        let known = self.regions.homes.0.lock();
        let founder = known.assigner.unwrap_or(Actor { region, incarnation: 1 });
        Succession::new(known.tenures.iter().map(|&(it, _)| it), founder)
    }

    /// A present node or region that has reported another `catalog.home`, and that home. `None` if a command
    /// has chosen the home.
    pub fn dissenter(&self) -> Option<(String, RegionId)> {
        if self.chosen_home().is_some() {
            return None;
        }
        let homes = self.regions.homes.0.lock().reported.clone();
        let disagrees = |(reporter, home): (Reporter, Option<RegionId>)| {
            let other = match reporter {
                Reporter::Node(node) => self.node(node).map(|_| format!("node {node}")),
                Reporter::Region(id) => {
                    let region = self.peers().into_iter().find(|region| region.id == id);
                    region.map(|region| format!("region `{}`", region.name))
                }
            };
            other.zip(home.filter(|&home| home != self.configured_home))
        };
        homes.into_iter().find_map(disagrees)
    }
}

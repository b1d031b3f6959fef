//! The setting `catalog.home` of other nodes and regions.
//!
//! Two regions that both take themselves for the home would give the same number to different
//! namespaces, and mix their data. So no number is assigned while anyone is known to disagree.
//! Everything else continues, and the setting can be changed node by node.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tombolo_core::{NodeId, RegionId};

use super::{topology::Topology, write::CatalogError};

/// A node of this region, or another region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reporter {
    Node(NodeId),
    Region(RegionId),
}

/// The home region that each other node and region has last reported. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Homes(Arc<Mutex<BTreeMap<Reporter, RegionId>>>);

impl Homes {
    /// Records the number of a home region from a message. Earlier versions send 0.
    pub fn report(&self, reporter: Reporter, home: u32) {
        let mut homes = self.0.lock();
        match u16::try_from(home) {
            Ok(0) | Err(_) => homes.remove(&reporter),
            Ok(home) => homes.insert(reporter, RegionId(home)),
        };
    }
}

impl Topology {
    /// Checks that no present node or region has reported another home region than this node's.
    pub(super) fn check_home(&self) -> Result<(), CatalogError> {
        let homes = self.regions.homes.0.lock().clone();
        let disagrees = |(reporter, home): (Reporter, RegionId)| {
            let other = match reporter {
                Reporter::Node(node) => self.node(node).map(|_| format!("node {node}")),
                Reporter::Region(id) => {
                    let region = self.peers().into_iter().find(|region| region.id == id);
                    region.map(|region| format!("region `{}`", region.name))
                }
            };
            other.filter(|_| home != self.catalog_home).map(|other| (other, home))
        };
        match homes.into_iter().find_map(disagrees) {
            None => Ok(()),
            Some((other, theirs)) => Err(CatalogError::HomeDiffers {
                other,
                theirs: self.region_name(theirs),
                home: self.region_name(self.catalog_home),
            }),
        }
    }
}

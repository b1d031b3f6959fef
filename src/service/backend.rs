//! Assembles what the handlers and background tasks of a node share.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tombolo_admin::backup::BackupSnapshots;
use tombolo_data::values::Values;
use tombolo_edge::gateway::Gateway;
use tombolo_peers::{nodes::Nodes, regions::RegionCalls};
use tombolo_replication::LinkChannels;

/// The shared parts of a node. Each service is made from the one that it needs.
#[derive(Clone)]
pub struct Backend {
    gateway: Arc<Gateway>,
    nodes: Arc<Nodes>,
    regions: Arc<RegionCalls>,
    values: Arc<Values>,
    snapshots: Arc<BackupSnapshots>,
}

impl Backend {
    /// Calls to other regions use `links`. The snapshots for backups end when `stop` fires.
    pub fn new(gateway: Arc<Gateway>, links: LinkChannels, stop: CancellationToken) -> Self {
        let nodes = Arc::new(Nodes::new(Arc::clone(&gateway)));
        gateway.placement().connect(Arc::<Nodes>::downgrade(&nodes));
        let regions = Arc::new(RegionCalls::new(Arc::clone(&nodes), links));
        let values = Arc::new(Values::new(Arc::clone(&regions)));
        let snapshots = Arc::new(BackupSnapshots::new(Arc::clone(&regions), stop));
        Self { gateway, nodes, regions, values, snapshots }
    }

    pub fn gateway(&self) -> Arc<Gateway> {
        Arc::clone(&self.gateway)
    }

    pub fn nodes(&self) -> Arc<Nodes> {
        Arc::clone(&self.nodes)
    }

    pub fn regions(&self) -> Arc<RegionCalls> {
        Arc::clone(&self.regions)
    }

    pub fn values(&self) -> Arc<Values> {
        Arc::clone(&self.values)
    }

    pub fn snapshots(&self) -> Arc<BackupSnapshots> {
        Arc::clone(&self.snapshots)
    }
}

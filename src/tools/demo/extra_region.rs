//! A region that joins the cluster of a running demo, with its own processes and simulated network.
//!
//! Not here: adding it to the cluster (`ctl region add`).

use std::path::PathBuf;

use tombolo_client::ChannelSecurity;

use crate::demo::{Demo, DemoError, READY_TIMEOUT, STOP_GRACE, process_specs};
use crate::latency::Latencies;
use crate::layout::{Layout, LayoutError, NodePlan, Proxies, RegionEntry, Shape};
use crate::network::Network;
use crate::processes::Fleet;
use crate::readiness::wait_ready;

/// An additional region for a demo. Dropping it kills its processes.
#[derive(Debug)]
pub struct ExtraRegion {
    layout: Layout,
    number: u16,
    links: Vec<String>,
    network: Network,
    fleet: Fleet,
}

impl ExtraRegion {
    /// Starts the nodes of a region with the given name and region number, and waits until they are
    /// ready. Requires a tokio runtime.
    ///
    /// # Errors
    /// [`DemoError`]; nothing keeps running.
    pub async fn start(
        demo: &Demo,
        region: &str,
        number: u16,
        nodes: u16,
    ) -> Result<Self, DemoError> {
        let base = demo.layout();
        let last_port = base.nodes.last().map_or(base.shape.base_port, |node| node.http.port());
        let shape = Shape {
            regions: vec![region.to_owned()],
            nodes,
            base_port: last_port.saturating_add(1),
            ..base.shape.clone()
        };
        let mut layout = Layout::plan(&base.data_dir, shape);
        layout.cluster_key_file.clone_from(&base.cluster_key_file);
        layout.tuning = base.tuning;
        layout.settings.clone_from(&base.settings);
        layout.certificates.clone_from(&base.certificates);
        if let Some(certificates) = &layout.certificates {
            certificates.add(&layout.nodes)?;
        }
        if let Some((node, port)) = layout.used_port() {
            return Err(LayoutError::PortInUse { port, node }.into());
        }
        let mut regions = base.shape.regions.clone();
        regions.push(region.to_owned());
        let network = Network::new(&regions, &Latencies::default());
        let mut proxies = Proxies::new();
        for node in &base.nodes {
            let address = network.open(region, &node.region, node.link).await?;
            let pair = (region.to_owned(), node.region.clone());
            proxies.entry(pair).or_default().push(address);
        }
        let mut links = Vec::new();
        for node in &layout.nodes {
            let from = base.shape.regions.first().map_or(region, String::as_str);
            links.push(network.open(from, region, node.link).await?.to_string());
        }
        let mut entries = base.region_entries(region, &proxies);
        let link = layout.nodes.iter().map(|node| node.link).collect();
        entries.push(RegionEntry { name: region.to_owned(), number, link });
        let home = base.shape.regions.first().map_or("", String::as_str);
        for node in &layout.nodes {
            layout.write_config(node, entries.clone(), home, true)?;
        }
        let fleet = Fleet::new(process_specs(&layout, demo.program()))?;
        let extra_region = Self { layout, number, links, network, fleet };
        extra_region.fleet.start_all().await?;
        extra_region.wait_ready().await?;
        Ok(extra_region)
    }

    #[must_use]
    pub fn number(&self) -> u16 {
        self.number
    }

    /// The link addresses through which the regions of the demo reach its nodes.
    #[must_use]
    pub fn links(&self) -> Vec<String> {
        self.links.clone()
    }

    #[must_use]
    pub fn nodes(&self) -> &[NodePlan] {
        &self.layout.nodes
    }

    /// How clients connect to its nodes.
    #[must_use]
    pub fn security(&self) -> ChannelSecurity {
        self.layout
            .shape
            .regions
            .first()
            .map(|region| self.layout.security(region))
            .unwrap_or_default()
    }

    /// Client addresses of its nodes.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        self.layout.nodes.iter().map(|node| node.client.to_string()).collect()
    }

    /// The network between this region and those of the demo.
    #[must_use]
    pub fn network(&self) -> &Network {
        &self.network
    }

    #[must_use]
    pub fn fleet(&self) -> &Fleet {
        &self.fleet
    }

    /// The data directories of its nodes.
    pub fn directories(&self) -> impl Iterator<Item = PathBuf> + '_ {
        self.layout.nodes.iter().map(|node| node.directory.clone())
    }

    /// Waits until all nodes are ready.
    ///
    /// # Errors
    /// [`DemoError::NotReady`].
    pub async fn wait_ready(&self) -> Result<(), DemoError> {
        let nodes: Vec<&NodePlan> = self.layout.nodes.iter().collect();
        Ok(wait_ready(&self.fleet, &self.layout, &nodes, READY_TIMEOUT).await?)
    }

    /// Stops all processes, then the network.
    pub async fn stop(&self) {
        self.fleet.stop(STOP_GRACE).await;
        self.network.close().await;
    }
}

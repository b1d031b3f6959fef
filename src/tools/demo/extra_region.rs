//! A region that joins the cluster of a running demo, with its own processes and simulated network.
//!
//! Not here: adding it to the cluster (`ctl region add`).

use crate::demo::{Demo, DemoError, READY_TIMEOUT, STOP_GRACE, open_proxies, process_specs};
use crate::latency::Latencies;
use crate::layout::{Layout, NodePlan, RegionEntry, Shape};
use crate::network::Network;
use crate::processes::Fleet;
use crate::readiness::wait_ready;

/// An additional region for a demo. Dropping it kills its processes.
#[derive(Debug)]
pub struct ExtraRegion {
    layout: Layout,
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
        layout.check_ports()?;
        let mut regions = base.shape.regions.clone();
        regions.push(region.to_owned());
        let network = Network::new(&regions, &Latencies::default());
        let proxies = open_proxies(&network, base, &layout.shape.regions).await?;
        let mut links = Vec::new();
        for node in &layout.nodes {
            let from = base.shape.regions.first().map_or(region, String::as_str);
            links.push(network.open(from, region, node.link).await?.to_string());
        }
        let mut entries = base.region_entries(region, &proxies);
        let link = layout.nodes.iter().map(|node| node.link).collect();
        entries.push(RegionEntry { name: region.to_owned(), number, link });
        for node in &layout.nodes {
            layout.write_config(node, entries.clone(), true)?;
        }
        let fleet = Fleet::new(process_specs(&layout, demo.program()))?;
        fleet.start_all().await?;
        wait_ready(&fleet, &layout, &Vec::from_iter(&layout.nodes), READY_TIMEOUT).await?;
        Ok(Self { layout, links, network, fleet })
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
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

    /// Stops all processes, then the network.
    pub async fn stop(&self) {
        self.fleet.stop(STOP_GRACE).await;
        self.network.close().await;
    }
}

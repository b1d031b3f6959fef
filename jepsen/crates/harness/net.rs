//! The network of a run: partitions and impairments, and the counters that prove their effect.

mod hosts;

use self::hosts::Hosts;
use crate::plan::{Nemesis, NetworkKind, Plan, Workload};
use anyhow::{Context, bail};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tombolo_demo::latency::Latencies;
use tombolo_demo::layout::{Layout, LayoutOptions, NodePlan, Proxies, Shape};
use tombolo_demo::network::{Network, Partition};
use tombolo_demo::proxy::QUEUE_TIME;
use tombolo_guest::Host;
use tombolo_jepsen_netsim::{
    Bottleneck, CapturedStream, Counters, ETHERNET_MTU, HostId, Impairment, LARGE_MTU, Namespace,
    Switch,
};

/// The last byte of the clients' address in each region.
const CLIENTS: u8 = 250;
const FIRST_PORT: u16 = 7101;

/// The network of a run.
#[derive(Debug)]
pub(crate) enum Net {
    /// The hosts are the nodes, in the order of the layout, followed by the clients of each region.
    Namespaces {
        switch: Switch,
        nodes: BTreeMap<String, HostId>,
        clients: BTreeMap<String, HostId>,
    },
    Proxies(Network),
    Virtual(Hosts),
}

/// The direction, relative to a node, in which packets are dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Both,
    Outbound,
    Inbound,
}

impl Net {
    /// Creates the network, and assigns all addresses.
    pub(crate) async fn build(plan: &Plan, dir: &Path) -> anyhow::Result<(Self, Layout, Proxies)> {
        match plan.network {
            NetworkKind::Namespaces => Self::namespaces(plan, dir),
            NetworkKind::LoopbackProxy => Self::proxies(plan, dir).await,
            NetworkKind::Virtual => {
                let (layout, direct) = direct_layout(plan, dir)?;
                Ok((Self::Virtual(Hosts::create(plan, &layout)?), layout, direct))
            }
        }
    }

    fn namespaces(plan: &Plan, dir: &Path) -> anyhow::Result<(Self, Layout, Proxies)> {
        let (layout, direct) = direct_layout(plan, dir)?;
        let mut namespaces = Vec::new();
        let mtu = if plan.nemesis == Nemesis::ThinLinks { ETHERNET_MTU } else { LARGE_MTU };
        let mut host = |address: Ipv4Addr| -> anyhow::Result<HostId> {
            namespaces.push(Namespace::new(address, mtu).context("a network namespace")?);
            Ok(HostId(namespaces.len() - 1))
        };
        let mut nodes = BTreeMap::new();
        for node in &layout.nodes {
            let IpAddr::V4(address) = node.client.ip() else { bail!("{} has no IPv4", node.name) };
            nodes.insert(node.name.clone(), host(address)?);
        }
        let mut clients = BTreeMap::new();
        for (region, number) in layout.shape.regions.iter().zip(1..) {
            clients.insert(region.clone(), host(Ipv4Addr::new(10, 77, number, CLIENTS))?);
        }
        let switch = Switch::start(namespaces)?;
        // The region of each host.
        let regions: Vec<(HostId, &str)> = layout
            .nodes
            .iter()
            .map(|node| (nodes[&node.name], &*node.region))
            .chain(clients.iter().map(|(region, host)| (*host, &**region)))
            .collect();
        for (from, from_region) in &regions {
            for (to, _) in regions.iter().filter(|(_, to_region)| to_region != from_region) {
                switch.links().set_delay(*from, *to, plan.round_trip() / 2);
            }
        }
        if plan.workload == Workload::Residency {
            let address = |node: &NodePlan| switch.namespace(nodes[&node.name]).address();
            for from in &layout.nodes {
                let others = layout.nodes.iter().filter(|to| to.region != from.region);
                others.for_each(|to| switch.capture().watch(address(from), address(to)));
            }
        }
        Ok((Self::Namespaces { switch, nodes, clients }, layout, direct))
    }

    async fn proxies(plan: &Plan, dir: &Path) -> anyhow::Result<(Self, Layout, Proxies)> {
        let options = LayoutOptions {
            regions: Some(plan.region_names()),
            nodes: Some(plan.nodes),
            zones: plan.has_zones().then(|| plan.zones()),
            shards: Some(plan.shards),
            ..LayoutOptions::default()
        };
        let layout = Layout::load_or_create(dir, &options)?;
        let latencies: Latencies = format!("{}ms", plan.round_trip_ms).parse()?;
        let network = Network::new(&layout.shape.regions, &latencies);
        let mut proxies = Proxies::new();
        for from in &layout.shape.regions {
            for node in layout.nodes.iter().filter(|node| node.region != *from) {
                let address = network.open(from, &node.region, node.link).await?;
                proxies.entry((from.clone(), node.region.clone())).or_default().push(address);
            }
        }
        Ok((Self::Proxies(network), layout, proxies))
    }

    /// Returns the network namespace of a node, if it has one.
    pub(crate) fn node_netns(&self, node: &str) -> Option<PathBuf> {
        match self {
            Self::Namespaces { switch, nodes, .. } => {
                Some(switch.namespace(*nodes.get(node)?).path().into())
            }
            Self::Proxies(_) | Self::Virtual(_) => None,
        }
    }

    /// Returns the host of a node in virtual time.
    pub(crate) fn host(&self, node: &str) -> Option<Host> {
        let Self::Virtual(hosts) = self else { return None };
        hosts.of(node).ok()
    }

    /// Returns the network namespace of a region's clients, if they have one.
    pub(crate) fn client_netns(&self, region: &str) -> Option<PathBuf> {
        match self {
            Self::Namespaces { switch, clients, .. } => {
                Some(switch.namespace(*clients.get(region)?).path().into())
            }
            Self::Proxies(_) | Self::Virtual(_) => None,
        }
    }

    /// Partitions a node from others.
    ///
    /// # Errors
    /// If the network only supports partitions between regions.
    pub(crate) fn partition_nodes(
        &self,
        node: &str,
        others: &[String],
        direction: Direction,
    ) -> anyhow::Result<()> {
        self.set_blocked(node, others, direction, true)
    }

    /// Ends one partition, and keeps those between other nodes.
    pub(crate) fn reconnect_nodes(&self, node: &str, others: &[String]) -> anyhow::Result<()> {
        self.set_blocked(node, others, Direction::Both, false)
    }

    fn set_blocked(
        &self,
        node: &str,
        others: &[String],
        direction: Direction,
        is_blocked: bool,
    ) -> anyhow::Result<()> {
        let block = |from: &str, to: &str| match self {
            Self::Namespaces { switch, nodes, .. } => {
                let pair = nodes.get(from).zip(nodes.get(to));
                let (from, to) = pair.with_context(|| format!("no node {from} or {to}"))?;
                switch.links().set_blocked(*from, *to, is_blocked);
                Ok(())
            }
            Self::Virtual(hosts) => hosts.change(from, to, |link| link.is_cut = is_blocked),
            Self::Proxies(_) => bail!("the loopback proxy cannot partition individual nodes"),
        };
        for other in others {
            if direction != Direction::Inbound {
                block(node, other)?;
            }
            if direction != Direction::Outbound {
                block(other, node)?;
            }
        }
        Ok(())
    }

    /// Partitions the nodes of two regions, but not their clients.
    pub(crate) fn partition_regions(
        &self,
        layout: &Layout,
        a: &str,
        b: &str,
    ) -> anyhow::Result<()> {
        match self {
            Self::Namespaces { .. } | Self::Virtual(_) => {
                let others: Vec<String> =
                    layout.nodes_of(b).map(|node| node.name.clone()).collect();
                for node in layout.nodes_of(a) {
                    self.partition_nodes(&node.name, &others, Direction::Both)?;
                }
            }
            Self::Proxies(network) => network.partition(a, b, Partition::default())?,
        }
        Ok(())
    }

    /// Ends all partitions and impairments.
    pub(crate) fn heal(&self) -> anyhow::Result<()> {
        match self {
            Self::Namespaces { switch, .. } => switch.links().heal(),
            Self::Proxies(network) => network.heal(),
            Self::Virtual(hosts) => hosts.heal()?,
        }
        Ok(())
    }

    /// Impairs the traffic between two nodes.
    ///
    /// # Errors
    /// If the network does not support it.
    pub(crate) fn impair(&self, a: &str, b: &str, impairment: Impairment) -> anyhow::Result<()> {
        if let Self::Virtual(hosts) = self {
            let Impairment { delay, jitter, loss, .. } = impairment;
            let slowness = (!delay.is_zero()).then(|| delay..=delay + jitter);
            return [(a, b), (b, a)].into_iter().try_for_each(|(from, to)| {
                hosts.change(from, to, |it| (it.slowness, it.loss) = (slowness.clone(), loss))
            });
        }
        let Self::Namespaces { switch, nodes, .. } = self else {
            bail!("the loopback proxy cannot impair packets");
        };
        let (Some(a), Some(b)) = (nodes.get(a), nodes.get(b)) else { bail!("no node {a} or {b}") };
        switch.links().impair(*a, *b, impairment);
        switch.links().impair(*b, *a, impairment);
        Ok(())
    }

    /// Sets the round trip between two regions, and the rate that all their nodes share in each direction.
    /// [`heal`](Self::heal) keeps both.
    pub(crate) fn shape(
        &self,
        layout: &Layout,
        a: &str,
        b: &str,
        bits_per_second: Option<NonZeroU64>,
        round_trip: Duration,
    ) -> anyhow::Result<()> {
        let directions = [(a, b), (b, a)].map(|(from, to)| node_pairs(layout, from, to));
        match self {
            Self::Namespaces { switch, nodes, .. } => {
                for links in directions {
                    let bottleneck = bits_per_second.map(|rate| Bottleneck::new(rate, QUEUE_TIME));
                    for (from, to) in links {
                        switch.links().set_bottleneck(nodes[from], nodes[to], bottleneck.clone());
                        switch.links().set_delay(nodes[from], nodes[to], round_trip / 2);
                    }
                }
            }
            Self::Virtual(hosts) => {
                for links in directions {
                    hosts.shape(links, bits_per_second, round_trip / 2)?;
                }
            }
            Self::Proxies(network) => {
                network.set_rate(a, b, bits_per_second)?;
                network.set_latency(a, b, round_trip)?;
            }
        }
        Ok(())
    }

    /// Resets the connections between the nodes of two regions.
    pub(crate) fn reset(&self, layout: &Layout, a: &str, b: &str) -> anyhow::Result<()> {
        match self {
            Self::Namespaces { switch, nodes, .. } => {
                for (from, to) in node_pairs(layout, a, b).chain(node_pairs(layout, b, a)) {
                    switch.links().reset(nodes[from], nodes[to]);
                }
            }
            Self::Virtual(hosts) => {
                for (one, other) in node_pairs(layout, a, b) {
                    tombolo_guest::reset_between(hosts.of(one)?, hosts.of(other)?)?;
                }
            }
            Self::Proxies(network) => network.reset(a, b)?,
        }
        Ok(())
    }

    /// Returns how often [`reset`](Self::reset) has hit a connection.
    pub(crate) fn resets(&self) -> u64 {
        match self {
            Self::Namespaces { .. } | Self::Virtual(_) => {
                self.counters().unwrap_or_default().resets
            }
            Self::Proxies(network) => network.resets(),
        }
    }

    /// Returns the recorded streams between regions; `None` if the network cannot record.
    pub(crate) fn captured(&self) -> anyhow::Result<Option<Vec<CapturedStream>>> {
        Ok(match self {
            Self::Namespaces { switch, .. } => Some(switch.capture().streams()),
            Self::Virtual(hosts) => Some(hosts.captured()?),
            Self::Proxies(_) => None,
        })
    }

    /// Returns the packet counters since the start; `None` if the network has none.
    pub(crate) fn counters(&self) -> Option<Counters> {
        match self {
            Self::Namespaces { switch, .. } => Some(switch.links().total()),
            Self::Virtual(hosts) => hosts.counters(None).ok(),
            Self::Proxies(_) => None,
        }
    }

    /// Returns the number of bytes forwarded between the nodes of two regions, in both directions,
    /// since the start.
    pub(crate) fn bytes_between(&self, layout: &Layout, a: &str, b: &str) -> u64 {
        self.bytes_from(layout, a, b) + self.bytes_from(layout, b, a)
    }

    /// The same for one direction.
    pub(crate) fn bytes_from(&self, layout: &Layout, from: &str, to: &str) -> u64 {
        let links = node_pairs(layout, from, to);
        match self {
            Self::Namespaces { switch, nodes, .. } => links
                .map(|(from, to)| switch.links().counters(nodes[from], nodes[to]).forwarded_bytes)
                .sum(),
            Self::Virtual(hosts) => {
                links.flat_map(|it| hosts.counters(Some(it))).map(|it| it.forwarded_bytes).sum()
            }
            Self::Proxies(network) => {
                let status = network.status().into_iter();
                status
                    .filter(|it| it.from == from && it.to == to)
                    .map(|it| it.delivered_bytes)
                    .sum()
            }
        }
    }

    /// Returns the total packet counters, for the report.
    pub(crate) fn statistics(&self) -> BTreeMap<String, f64> {
        let Some(total) = self.counters() else { return BTreeMap::new() };
        #[expect(clippy::cast_precision_loss, reason = "statistics are approximate")]
        let approximate = |count: u64| count as f64;
        [
            ("packets_passed", approximate(total.forwarded)),
            ("packets_cut", approximate(total.dropped_by_partition)),
            ("packets_delayed", approximate(total.delayed)),
            ("packets_lost", approximate(total.lost)),
            ("packets_duplicated", approximate(total.duplicated)),
            ("packets_overtaken", approximate(total.reordered)),
            ("packets_overflowed", approximate(total.dropped_queue_full)),
            ("packets_over_the_rate", approximate(total.dropped_by_bottleneck)),
        ]
        .map(|(name, value)| (name.to_owned(), value))
        .into()
    }

    /// Returns the reason why the network is not working, if any.
    pub(crate) fn problem(&self) -> Option<String> {
        match self {
            Self::Namespaces { switch, .. } if !switch.is_running() => {
                Some("the switch has stopped".into())
            }
            Self::Namespaces { .. } | Self::Proxies(_) | Self::Virtual(_) => None,
        }
    }
}

/// Gives each node an address of its own, at which the other regions reach it without a proxy.
fn direct_layout(plan: &Plan, dir: &Path) -> anyhow::Result<(Layout, Proxies)> {
    let shape = Shape {
        cluster_id: "jepsen".into(),
        regions: plan.region_names(),
        nodes: plan.nodes,
        peer_nodes: plan.script.as_ref().map(|it| it.peer_nodes),
        zones: plan.zones(),
        shards: plan.shards,
        base_port: FIRST_PORT,
        secure: false,
        encrypts_files: false,
    };
    let mut layout = Layout::plan(dir, shape);
    let numbers: BTreeMap<String, u8> = layout.shape.regions.iter().cloned().zip(1..).collect();
    for node in &mut layout.nodes {
        let address = Ipv4Addr::new(10, 77, numbers[&node.region], u8::try_from(node.node_id)?);
        let with_port = |port| SocketAddr::from((address, port));
        node.client = with_port(FIRST_PORT);
        node.raft = with_port(FIRST_PORT + 1);
        node.link = with_port(FIRST_PORT + 2);
        node.http = with_port(FIRST_PORT + 3);
    }
    let mut direct = Proxies::new();
    for from in &layout.shape.regions {
        for node in layout.nodes.iter().filter(|node| node.region != *from) {
            let pair = (from.clone(), node.region.clone());
            direct.entry(pair).or_default().push(node.link);
        }
    }
    Ok((layout, direct))
}

/// Returns the names of each node of one region with each node of another.
fn node_pairs<'a>(
    layout: &'a Layout,
    a: &'a str,
    b: &'a str,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    layout
        .nodes_of(a)
        .flat_map(move |one| layout.nodes_of(b).map(|other| (&*one.name, &*other.name)))
}

/// Returns all other nodes.
pub(crate) fn others<'a>(layout: &'a Layout, node: &str) -> impl Iterator<Item = &'a NodePlan> {
    layout.nodes.iter().filter(move |other| other.name != node)
}

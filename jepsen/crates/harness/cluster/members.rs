//! Starts nodes as an operator would: the first node of a region, and nodes that join it.
//!
//! A name such as `us-2` stands for a host, with its address, disk and clock. The node that runs
//! there has a new id after each replacement.

use super::{Cluster, process_spec};
use anyhow::Context;
use std::collections::BTreeMap;
use std::fs;
use std::sync::{MutexGuard, PoisonError};
use tombolo_demo::layout::{Layout, NodePlan};
use tombolo_demo::processes::Fleet;
use toml::{Table, Value};

/// The keys that a joining node gets from its region or its certificate.
const ASSIGNED_KEYS: [&str; 8] =
    ["cluster_id", "region", "node_id", "shards", "join", "nodes", "regions", "catalog"];
/// The difference between the ports of a guest and those of its host's own node.
const GUEST_PORT_OFFSET: u16 = 1000;

/// The ids of the nodes.
#[derive(Debug)]
pub(super) struct NodeIds {
    by_host: BTreeMap<String, u64>,
    /// By region, the highest id that was used.
    last: BTreeMap<String, u64>,
}

impl NodeIds {
    pub(super) fn configured(layout: &Layout) -> Self {
        let nodes = layout.nodes.iter();
        Self {
            by_host: nodes.clone().map(|node| (node.name.clone(), node.node_id)).collect(),
            last: nodes.map(|node| (node.region.clone(), node.node_id)).collect(),
        }
    }
}

impl Cluster {
    fn ids(&self) -> MutexGuard<'_, NodeIds> {
        self.node_ids.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The id of the node that runs on a host; 0 if there is no such host.
    pub(crate) fn node_id(&self, host: &str) -> u64 {
        self.ids().by_host.get(host).copied().unwrap_or_default()
    }

    /// Follows a forced recovery, which may skip ids.
    pub(crate) fn set_next_id(&self, region: &str, id: u64) {
        self.ids().last.insert(region.to_owned(), id - 1);
    }

    /// The first host of a region.
    pub(crate) fn first_host(&self, region: &str) -> anyhow::Result<&NodePlan> {
        self.layout.nodes_of(region).next().with_context(|| format!("no region {region}"))
    }

    /// Starts a region with one node. Its configuration names only that node, and only the first
    /// node of each of the `regions`. If there are others, the region joins them. Otherwise,
    /// it has release level 5, as if the previous release had created it.
    pub(crate) async fn start_region(
        &self,
        region: &str,
        regions: &[String],
    ) -> anyhow::Result<()> {
        let node = self.first_host(region)?;
        {
            let mut ids = self.ids();
            for host in self.layout.nodes_of(region) {
                ids.by_host.remove(&host.name);
            }
            ids.by_host.insert(node.name.clone(), node.node_id);
            ids.last.insert(region.to_owned(), node.node_id);
        }
        let mut config = self.config(node)?;
        config.insert("join".into(), Value::Boolean(regions.len() > 1));
        list(&mut config, "nodes")?.truncate(1);
        let listed = list(&mut config, "regions")?;
        listed.retain(|entry| regions.iter().any(|name| entry["name"].as_str() == Some(name)));
        for entry in listed.iter_mut().filter_map(Value::as_table_mut) {
            list(entry, "link")?.truncate(1);
        }
        fs::write(node.config_path(), config.to_string())?;
        if regions.len() == 1 {
            let data = node.data_dir();
            fs::create_dir_all(&data)?;
            fs::write(data.join("first-level"), "5")?;
        }
        self.fleet.start(&node.name).await?;
        self.wait_ready(&node.name).await
    }

    /// Starts a new node on a host without data, and lets it join the region of `contact`.
    pub(crate) async fn join(&self, host: &str, contact: &str) -> anyhow::Result<()> {
        let host = self.node(host)?;
        let node = self.with_next_id(host)?;
        self.ids().by_host.insert(node.name.clone(), node.node_id);
        // In a configured cluster, the operator keeps the file, and the region overrides its id.
        let config =
            if self.plan.has_grants() { self.bare_config(&node)? } else { self.config(host)? };
        self.write_joining(&node, config, contact)?;
        Ok(self.fleet.start(&node.name).await?)
    }

    /// Lets the node on a host join its cluster at its next start, without data.
    pub(crate) fn configure_return(&self, host: &str) -> anyhow::Result<()> {
        let node = self.node(host)?;
        self.ids().by_host.insert(node.name.clone(), node.node_id);
        let mut config = self.config(node)?;
        config.insert("join".into(), Value::Boolean(true));
        Ok(fs::write(node.config_path(), config.to_string())?)
    }

    /// Starts a second node on a host, and lets it join the region of `contact`. Returns its id, and
    /// a fleet with its process, which has the host's name.
    pub(crate) async fn join_as_guest(
        &self,
        host: &str,
        contact: &str,
    ) -> anyhow::Result<(u64, Fleet)> {
        let mut node = self.with_next_id(self.node(host)?)?;
        node.directory.push(format!("guest-{}", node.node_id));
        for address in [&mut node.client, &mut node.raft, &mut node.link, &mut node.http] {
            address.set_port(address.port() + GUEST_PORT_OFFSET);
        }
        fs::create_dir(&node.directory)?;
        self.write_joining(&node, self.bare_config(&node)?, contact)?;
        let fleet = Fleet::new(vec![process_spec(&self.plan, &self.net, None, &node)?])?;
        fleet.start_all().await?;
        Ok((node.node_id, fleet))
    }

    /// Kills the node on a host, if one runs, and deletes its data.
    pub(crate) async fn wipe(&self, host: &str) -> anyhow::Result<()> {
        if self.fleet.state(host)?.pid().is_some() {
            self.fleet.kill(host).await?;
        }
        // The directory itself may be a mount point.
        let data = self.node(host)?.data_dir();
        fs::create_dir_all(&data)?;
        for entry in fs::read_dir(&data)? {
            let path = entry?.path();
            let removed =
                if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
            removed.with_context(|| path.display().to_string())?;
        }
        // A loss of power must not bring a part of it back.
        Ok(tokio::task::spawn_blocking(|| fs::File::open(data)?.sync_all()).await??)
    }

    /// The ids of the nodes on the hosts of a region, in ascending order.
    pub(crate) fn ids_of(&self, region: &str) -> Vec<u64> {
        let ids = self.layout.nodes_of(region).map(|host| self.node_id(&host.name));
        let mut ids: Vec<u64> = ids.filter(|id| *id > 0).collect();
        ids.sort_unstable();
        ids
    }

    /// A new node on a host: it has the next id of its region and, with TLS, a certificate for it.
    fn with_next_id(&self, host: &NodePlan) -> anyhow::Result<NodePlan> {
        let mut ids = self.ids();
        let last = ids.last.entry(host.region.clone()).or_default();
        *last += 1;
        let node = NodePlan { node_id: *last, ..host.clone() };
        if let Some(certificates) = &self.layout.certificates {
            certificates.add(std::slice::from_ref(&node))?;
        }
        Ok(node)
    }

    /// The configuration of a node that lists all nodes and regions. Creates its key, if it needs one.
    fn config(&self, node: &NodePlan) -> anyhow::Result<Table> {
        let mut config: Table = self.layout.config(node, &self.proxies)?.parse()?;
        if self.plan.encrypts(node.node_id) {
            node.key_file().create()?;
        } else if let Some(Value::Table(storage)) = config.get_mut("storage") {
            storage.remove("key_file");
        }
        Ok(config)
    }

    /// A configuration that does not say which node this is.
    fn bare_config(&self, node: &NodePlan) -> anyhow::Result<Table> {
        let mut config = self.config(node)?;
        config.retain(|key, _| !ASSIGNED_KEYS.contains(&key));
        Ok(config)
    }

    fn write_joining(
        &self,
        node: &NodePlan,
        mut config: Table,
        contact: &str,
    ) -> anyhow::Result<()> {
        config.insert("join_at".into(), Value::String(self.node(contact)?.raft.to_string()));
        Ok(fs::write(node.config_path(), config.to_string())?)
    }
}

fn list<'a>(table: &'a mut Table, key: &str) -> anyhow::Result<&'a mut Vec<Value>> {
    let list = table.get_mut(key).and_then(Value::as_array_mut);
    list.with_context(|| format!("the configuration has no list `{key}`"))
}

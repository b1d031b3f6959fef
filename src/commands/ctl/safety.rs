//! What would lose its majority or its redundancy if nodes or a region went out of service.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use tombolo_client::{Admin, Error, proto as v1};
use tombolo_core::roster::list;
use tombolo_text::printable;

use super::confirm::{confirm, is_interactive};
use crate::exit::Failure;
use crate::io::Io;

/// With fewer zones, the loss of one can take a majority.
const ZONES_MIN: usize = 3;

/// The flags of a command that takes something out of service.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Guard {
    /// Change nothing and exit with 4 if something would lose its majority or its redundancy
    #[arg(long)]
    if_safe: bool,
    /// Do not ask on a terminal; without one, the command only warns
    #[arg(short, long, conflicts_with = "if_safe")]
    yes: bool,
}

impl Guard {
    /// Shows the risks, and fails unless the command may proceed.
    pub(super) fn check(
        self,
        risks: Result<Vec<String>, Error>,
        io: &mut Io,
    ) -> Result<(), Failure> {
        let risks = match risks {
            Err(error) if !self.if_safe => {
                vec![format!("cannot check whether that is safe: {error}")]
            }
            known => known?,
        };
        warn(&risks, io)?;
        if risks.is_empty() || self.yes {
            return Ok(());
        } else if self.if_safe {
            return Err(Failure::Unsafe("that is not safe, so nothing was changed".into()));
        } else if is_interactive(io) {
            confirm("Type yes to continue", "yes", "changed", io)?;
        }
        Ok(())
    }
}

pub(super) fn warn(risks: &[String], io: &mut Io) -> std::io::Result<()> {
    risks.iter().try_for_each(|it| writeln!(io.err, "warning: {}", printable(it)))
}

/// The nodes and shards of a region.
pub(super) struct Region {
    pub(super) nodes: Vec<v1::Node>,
    shards: Vec<v1::Shard>,
}

impl Region {
    pub(super) async fn read(admin: &Admin) -> Result<Self, Error> {
        let (nodes, shards) = tokio::try_join!(admin.list_nodes(), admin.list_shards())?;
        Ok(Self { nodes, shards })
    }

    /// The nodes that can store writes, except these. A drained node is not ready, but can.
    fn working(&self, except: &BTreeSet<u64>) -> impl Iterator<Item = &v1::Node> {
        self.nodes.iter().filter(|it| {
            let is_drained = it.drained && it.state() == v1::NodeState::NotReady;
            (is_drained || it.state() == v1::NodeState::Up)
                && it.low_disk_free_bytes.is_none()
                && !except.contains(&it.node_id)
        })
    }

    pub(super) fn risks_of_stop(&self, stopped: &BTreeSet<u64>) -> Vec<String> {
        let working = BTreeSet::from_iter(self.working(stopped).map(|it| it.node_id));
        let mut shards = BTreeMap::<BTreeSet<u64>, BTreeSet<u32>>::new();
        for v1::Shard { shard, voters, .. } in &self.shards {
            let missing =
                BTreeSet::from_iter(voters.iter().copied().filter(|it| !working.contains(it)));
            let is_affected = voters.is_empty() || !missing.is_disjoint(stopped);
            if is_affected && voters.len() <= 2 * missing.len() {
                shards.entry(missing).or_default().insert(*shard);
            }
        }
        let describe = |(missing, shards): (BTreeSet<u64>, BTreeSet<u32>)| match missing.is_empty()
        {
            true => format!("the voters of {} are unknown", list("shard", &shards)),
            false => format!(
                "{} would have no majority without {}",
                list("shard", &shards),
                list("node", &missing)
            ),
        };
        shards.into_iter().map(describe).collect()
    }

    /// The region itself refuses a removal that could cost a majority.
    pub(super) fn risks_of_removal(&self, node: u64) -> Vec<String> {
        if self.nodes.iter().all(|it| it.node_id != node || it.leaving) {
            return Vec::new();
        }
        let staying = || self.nodes.iter().filter(|it| !it.leaving);
        let remaining = Vec::from_iter(staying().filter(|it| it.node_id != node));
        let zones =
            |nodes: &[&v1::Node]| BTreeSet::from_iter(nodes.iter().map(|it| &it.zone)).len();
        // The catalog's shard may have more voters than the others.
        let copies =
            self.shards.iter().map(|it| it.voters.len()).filter(|it| *it > 0).min().unwrap_or(0);
        let (count, mut risks) = (remaining.len(), Vec::new());
        if (1..copies).contains(&count) {
            risks.push(format!(
                "without node {node}, each shard has {count} replicas instead of {copies}, and survives fewer \
                 failures; let a new node join first"
            ));
        }
        if zones(&remaining) < ZONES_MIN && ZONES_MIN <= zones(&Vec::from_iter(staying())) {
            risks.push(format!("node {node} is the last in its zone, and the region would not survive the loss of another"));
        }
        risks
    }
}

/// The namespaces that would have one holder, or none, without a region.
pub(super) async fn risks_without_region(admin: &Admin, name: &str) -> Result<Vec<String>, Error> {
    let (listed, namespaces) = tokio::try_join!(admin.list_regions(), admin.list_namespaces())?;
    let is_active = |it: &&v1::Region| it.membership() == v1::Membership::Active;
    let active = Vec::from_iter(listed.regions.iter().filter(is_active).map(|it| it.name.as_str()));
    let mut left = BTreeMap::<Option<&str>, BTreeSet<String>>::new();
    for namespace in &namespaces {
        let named =
            namespace.policy.as_ref().and_then(|it| it.regions.as_ref()).filter(|it| !it.all);
        let holds = |region: &&str| named.is_none_or(|it| it.names.iter().any(|it| it == region));
        let (going, others): (Vec<_>, Vec<_>) =
            active.iter().copied().filter(holds).partition(|it| *it == name);
        if !going.is_empty() && others.len() < 2 {
            left.entry(others.first().copied())
                .or_default()
                .insert(format!("`{}`", namespace.name));
        }
    }
    let describe = |(holder, names): (Option<&str>, _)| match holder {
        Some(holder) => {
            format!("without {name}, only {holder} holds {}", list("namespace", &names))
        }
        None => format!("without {name}, no active region holds {}", list("namespace", &names)),
    };
    Ok(left.into_iter().map(describe).collect())
}

/// The same for the catalog's home, unless that is the contacted region.
pub(super) async fn risks_without_home(admin: &Admin) -> Result<Vec<String>, Error> {
    match admin.list_regions().await?.regions.iter().find(|it| it.catalog_home && !it.local) {
        Some(home) => risks_without_region(admin, &home.name).await,
        None => Ok(Vec::new()),
    }
}

/// The links of a region that has lost data usually do not open.
pub(super) async fn risks_of_recovery(
    admin: &Admin,
    name: &str,
    is_forced: bool,
) -> Result<Vec<String>, Error> {
    let regions = admin.list_regions().await?.regions;
    let peer = regions.iter().find(|region| region.name == name && !region.local);
    Ok(match peer.map(|region| (region.membership(), region.state())) {
        Some((v1::Membership::Active, v1::RegionState::Up)) => vec![format!(
            "{name} is active and replicates, so it may need no recovery, or have finished it; a recovery stops \
             its clients until it has heard from all other regions"
        )],
        Some((v1::Membership::Recovering, _)) if is_forced => vec![format!(
            "{name} is being recovered; another recovery sets aside for review the writes that it has not \
             replicated yet"
        )],
        _ => Vec::new(),
    })
}

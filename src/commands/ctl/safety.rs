//! What would lose its majority or its redundancy if nodes or a region went out of service.

use std::collections::{BTreeMap, BTreeSet};

use tombolo_client::{Admin, Error, proto as v1};
use tombolo_core::roster::list;

use crate::consent::{Consent, Harm};
use crate::exit::Failure;
use crate::io::Io;

/// With fewer zones, the loss of one can take a majority.
const ZONES_MIN: usize = 3;

/// The flags of a command that takes something out of service.
#[derive(Clone, Debug, clap::Args)]
pub struct OutageConsent {
    #[command(flatten)]
    consent: Consent,
    /// Do not ask on a terminal either, but exit with 4 if there would be any harm
    #[arg(long, conflicts_with = "accept")]
    if_safe: bool,
    /// The same as --accept outage
    #[arg(short, long, conflicts_with = "if_safe")]
    yes: bool,
}

impl OutageConsent {
    pub(super) fn gate(&self) -> Consent {
        self.consent.clone().accepting(Harm::Outage, self.yes).without_asking(self.if_safe)
    }

    /// Fails unless the user accepts these outages, or that they are unknown.
    pub(super) fn check(
        &self,
        risks: Result<Vec<String>, Error>,
        io: &mut Io,
    ) -> Result<(), Failure> {
        let risks = match risks {
            Err(error) if !self.if_safe => {
                vec![format!("cannot check whether that is safe: {error}")]
            }
            known => known?,
        };
        let outages = Vec::from_iter(risks.into_iter().map(|risk| Harm::Outage.of(risk)));
        self.gate().check(&outages, "changed", io)
    }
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

    pub(super) fn risks_of_stop(&self, stopped: &BTreeSet<u64>) -> Vec<String> {
        tombolo_health::risks_of_stop(&self.nodes, &self.shards, stopped)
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

/// The namespaces that would have one holder, no holder or no home without a region.
pub(super) async fn risks_without_region(
    admin: &Admin,
    name: &str,
    is_removal: bool,
) -> Result<Vec<String>, Error> {
    let (listed, namespaces) = tokio::try_join!(admin.list_regions(), admin.list_namespaces())?;
    let is_refused = |region: &v1::Region| {
        region.name == name && (region.local || (is_removal && region.catalog_home))
    };
    if listed.regions.iter().any(is_refused) {
        return Ok(Vec::new());
    }
    let is_active = |it: &&v1::Region| it.membership() == v1::Membership::Active;
    let active = Vec::from_iter(listed.regions.iter().filter(is_active).map(|it| it.name.as_str()));
    let mut left = BTreeMap::<Option<&str>, BTreeSet<String>>::new();
    let mut homeless = BTreeSet::new();
    for namespace in &namespaces {
        let named =
            namespace.policy.as_ref().and_then(|it| it.regions.as_ref()).filter(|it| !it.all);
        let holds = |region: &&str| named.is_none_or(|it| it.names.iter().any(|it| it == region));
        let (going, others): (Vec<_>, Vec<_>) =
            active.iter().copied().filter(holds).partition(|it| *it == name);
        // The removal of the last holder needs `--abandon`, which names that loss.
        if going.is_empty() || (is_removal && others.is_empty()) {
            continue;
        }
        let writes = namespace.policy.as_ref().and_then(|policy| policy.writes.as_ref());
        if writes.is_some_and(|writes| writes.homes.iter().any(|home| home.region == name)) {
            homeless.insert(format!("`{}`", namespace.name));
        }
        if others.len() < 2 {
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
    let unwritten = (!homeless.is_empty()).then(|| {
        format!(
            "{name} is a home of {}, whose writes fail until a failover",
            list("namespace", &homeless)
        )
    });
    Ok(left.into_iter().map(describe).chain(unwritten).collect())
}

/// The same for the catalog's home, unless that is the contacted region.
pub(super) async fn risks_without_home(admin: &Admin) -> Result<Vec<String>, Error> {
    match admin.list_regions().await?.regions.iter().find(|it| it.catalog_home && !it.local) {
        Some(home) => risks_without_region(admin, &home.name, false).await,
        None => Ok(Vec::new()),
    }
}

/// The harm of a forced recovery that replaces a running one.
pub(super) fn risk_of_forced_recovery(region: &v1::Region) -> Option<String> {
    (region.membership() == v1::Membership::Recovering).then(|| {
        format!(
            "{} is being recovered; another recovery sets aside for review the writes that it has not replicated yet",
            region.name
        )
    })
}

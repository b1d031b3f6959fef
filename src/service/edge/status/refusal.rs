//! The statuses for requests that a namespace's policy does not let this region serve. They never
//! contain a key.

use std::collections::BTreeSet;

use tombolo_core::{
    NamespaceId, RegionId, ShardId,
    policy::{NamespacePolicy, Recorded, Refusal},
};
use tombolo_shard::catalog::Topology;
use tonic::Status;

use crate::{convert::region_names, reason::Reason};

/// A refusal, and what this node knows about its namespace.
pub(crate) struct Refused<'a> {
    pub(crate) topology: &'a Topology,
    pub(crate) shard: ShardId,
    pub(crate) namespace: NamespaceId,
    pub(crate) name: String,
    /// The policy that the shard obeys, which may be older or newer than the catalog's.
    pub(crate) recorded: Option<&'a Recorded>,
    /// The regions that delay the shard's next step.
    pub(crate) awaited: BTreeSet<RegionId>,
}

impl Refused<'_> {
    pub(crate) fn status(&self, refusal: Refusal) -> Status {
        let (region, name) = (self.topology.local_name(), &self.name);
        let mut metadata = vec![("namespace", name.clone()), ("shard", self.shard.to_string())];
        let holders = self.holders();
        let (reason, text) = match refusal {
            // Otherwise, the shard is about to record that this region holds the namespace.
            Refusal::NotHolder if !holders.contains(&self.topology.region) => {
                metadata.push(("holders", self.names(&holders, ",")));
                metadata.push(("addresses", self.addresses(&holders)));
                let advice = match holders.is_empty() {
                    true => "no region that is available holds it".to_owned(),
                    false => format!("use a region that does: {}", self.names(&holders, ", ")),
                };
                let text = format!("region `{region}` does not hold namespace `{name}`; {advice}");
                (Reason::NotHolder, text)
            }
            Refusal::NotHolder | Refusal::Seeding
                if self.topology.lacks_encryption_for(self.namespace) =>
            {
                let text = format!(
                    "namespace `{name}` requires encryption, and region `{region}` waits until all of \
                     its nodes are encrypted; see `tombolo ctl encryption status`"
                );
                (Reason::RegionSeeding, text)
            }
            Refusal::NotHolder | Refusal::Seeding => {
                let waits = self.waits("the data");
                let text = format!(
                    "region `{region}` does not have all data of namespace `{name}` yet{waits}"
                );
                (Reason::RegionSeeding, text)
            }
            // Clients must not be sent there.
            Refusal::NotHome(home) if !holders.contains(&home) => {
                let text = format!(
                    "the home of namespace `{name}` is region `{}`, which is fenced or does not hold it; \
                     nobody writes these keys until `tombolo ctl namespace move-home` or `failover`",
                    self.topology.region_name(home)
                );
                (Reason::HomeMoving, text)
            }
            Refusal::NotHome(home) => {
                metadata.push(("addresses", self.addresses(&[home].into())));
                let home = self.topology.region_name(home);
                let text = format!(
                    "region `{region}` may not write these keys of namespace `{name}`; their home is \
                     region `{home}`"
                );
                metadata.push(("home", home));
                (Reason::NotHome, text)
            }
            Refusal::SeveralHomes => {
                let text = format!(
                    "the keys of the commit have different homes in namespace `{name}`; send one commit \
                     for each home"
                );
                (Reason::CrossHomeBatch, text)
            }
            Refusal::HomeMoving => {
                let waits = self.waits("the last writes");
                let text = format!(
                    "the homes of namespace `{name}` are changing, and region `{region}` has not \
                     finished the change{waits}"
                );
                (Reason::HomeMoving, text)
            }
            Refusal::Isolated => {
                let mut others = holders;
                others.remove(&self.topology.region);
                let text = format!(
                    "namespace `{name}` is read-only in region `{region}` until a majority of its \
                     holders confirms this region again; the other holders are: {}",
                    self.names(&others, ", ")
                );
                (Reason::RegionIsolated, text)
            }
        };
        reason.status(text, &metadata)
    }

    /// The holders of the newest known version that are neither fenced nor removed.
    fn holders(&self) -> BTreeSet<RegionId> {
        let listed = self.topology.policies.of(self.namespace);
        let known = [self.recorded.map(|it| &it.policy), listed.as_ref().map(|it| &it.policy)];
        let newest = known.into_iter().flatten().cloned().reduce(|a, b| a.join(&b));
        let newest = newest.unwrap_or_else(|| NamespacePolicy::nowhere(self.namespace));
        let regions = self.topology.regions();
        let present = regions.iter().filter(|region| !region.member().state.is_excluded());
        newest.version.holders(present.map(|region| region.id))
    }

    fn names(&self, regions: &BTreeSet<RegionId>, separator: &str) -> String {
        region_names(self.topology, regions).join(separator)
    }

    /// The client addresses that regions have published, as in `eu=h:p,h:p;ap=h:p`.
    fn addresses(&self, regions: &BTreeSet<RegionId>) -> String {
        // A detached copy must not send its clients to the regions of its original.
        if !self.topology.original_addresses.is_empty() {
            return String::new();
        }
        let listed = self.topology.policies.of(self.namespace);
        let of_region = |region: &RegionId| {
            let addresses = &listed.as_ref()?.progress.get(region)?.client_addresses;
            let name = self.topology.region_name(*region);
            (!addresses.is_empty()).then(|| format!("{name}={}", addresses.join(",")))
        };
        regions.iter().filter_map(of_region).collect::<Vec<_>>().join(";")
    }

    /// The end of a sentence that names the awaited regions.
    fn waits(&self, what: &str) -> String {
        match self.awaited.is_empty() {
            true => String::new(),
            false => format!("; it waits for {what} of: {}", self.names(&self.awaited, ", ")),
        }
    }
}

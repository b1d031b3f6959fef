//! Finds what two homes of the catalog have written at the same time, which earlier releases allowed.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use bytes::Bytes;
use tombolo_core::{
    Content, HybridTime, NamespaceId, RegionId,
    catalog::{Namespace, PolicyEntry as _, Region},
};

use super::read_catalog;
use crate::{error::ShardError, shard::Shard};

/// Entries with this prefix keep the definition of a deleted namespace whose number another one has.
const SHARED_PREFIX: &str = "{catalog}/shared/";

/// Two things in the catalog that should be one, or have different numbers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Collision {
    /// The namespace has the data of another one. It is closed until it is deleted.
    Number {
        id: NamespaceId,
        name: String,
        other: Option<String>,
    },
    /// Two namespaces with this name were created, and one definition was dropped.
    Name(String),
    /// The newest version of the namespace's policy was written twice.
    Version(String, u64),
    Regions(RegionId, String, String),
}

impl fmt::Display for Collision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number { id, name, other } => write!(
                f,
                "namespace `{name}` shares the number {id} and its data with {}, so it is not \
                 replicated, refuses writes, and only administrators can read it: dump it in each \
                 region, delete it, and create it again",
                other.as_ref().map_or("a former namespace".to_owned(), |it| format!("`{it}`"))
            ),
            Self::Name(name) => write!(
                f,
                "two regions created a namespace `{name}`, and one definition was dropped: check its \
                 data, dump it, delete it, and create it again"
            ),
            Self::Version(name, number) => write!(
                f,
                "two regions wrote version {number} of the policy of `{name}`, and only one is in \
                 force: check `tombolo ctl namespace history {name}`, and change the policy"
            ),
            Self::Regions(id, one, two) => write!(
                f,
                "regions `{one}` and `{two}` have the same number {id}: dump their data, remove the \
                 one that `tombolo ctl region list` shows, and add both with new names and numbers"
            ),
        }
    }
}

/// The key under which a deleted namespace keeps others with the same number closed.
pub fn shared_number_key(number: NamespaceId) -> Bytes {
    format!("{SHARED_PREFIX}{:010}", number.0).into()
}

/// Whether a change of this key can make any namespace collide.
pub(super) fn concerns_all(key: &Bytes) -> bool {
    key.starts_with(SHARED_PREFIX.as_bytes()) || Region::catalog_keys().contains(key)
}

/// The collisions of these namespaces and regions. The policies must have been reloaded.
pub(super) fn find(
    shard: &Shard,
    namespaces: &[Namespace],
    regions: &[Region],
) -> Result<BTreeSet<Collision>, ShardError> {
    let keys = Bytes::from(SHARED_PREFIX)..Bytes::from("{catalog}/shared0");
    let deleted = read_catalog(shard, keys, HybridTime::ZERO, Namespace::from_bytes)?;
    let dropped = dropped_definitions(shard)?;
    let mut names = BTreeMap::<NamespaceId, Vec<&String>>::new();
    for namespace in namespaces.iter().chain(&deleted).chain(dropped.iter().map(|(it, _)| it)) {
        names.entry(namespace.id).or_default().push(&namespace.name);
    }
    let (topology, mut found) = (shard.topology(), BTreeSet::new());
    for &Namespace { id, ref name, created, .. } in namespaces {
        let listed = topology.policies.of(id).filter(|it| it.is_authenticated);
        let version = listed.as_ref().map(|it| &it.policy.version);
        let other = names.get(&id).into_iter().flatten().copied().find(|&other| other != name);
        if other.is_some() || version.is_some_and(|it| it.created != created) {
            found.insert(Collision::Number { id, name: name.clone(), other: other.cloned() });
        } else if dropped.iter().any(|(it, won_at)| it.name == *name && created <= *won_at) {
            found.insert(Collision::Name(name.clone()));
        } else if let Some(version) = version {
            // The version of the region with the highest number is in force.
            for region in topology.regions().iter().filter(|it| it.id < version.author.region) {
                let mut twin = version.clone();
                twin.author.region = region.id;
                if shard.store().record(NamespaceId::CATALOG, &twin.catalog_key())?.is_some() {
                    found.insert(Collision::Version(name.clone(), version.number));
                }
            }
        }
    }
    let present = || regions.iter().filter(|it| !it.member().state.is_excluded());
    for one in present() {
        let twins = present().filter(|two| one.id == two.id && one.name < two.name);
        found.extend(
            twins.map(|two| Collision::Regions(one.id, one.name.clone(), two.name.clone())),
        );
    }
    Ok(found)
}

/// The definitions in the catalog's ledger, each with the time of the write that won against it.
pub(super) fn dropped_definitions(
    shard: &Shard,
) -> Result<Vec<(Namespace, HybridTime)>, ShardError> {
    let (store, keys, mut ids) = (shard.store(), Namespace::catalog_keys(), Vec::new());
    store.each_conflict(NamespaceId::CATALOG, HybridTime::ZERO, None, |position, head| {
        ids.extend(keys.contains(&head.key).then_some(position.id));
        true
    })?;
    let mut dropped = Vec::new();
    for id in ids {
        if let Some(entry) = store.ledger_entry(NamespaceId::CATALOG, id)?
            && let Content::Value { data, .. } = entry.loser.content
        {
            dropped.extend(Namespace::from_bytes(data).map(|it| (it, entry.winner_time)));
        }
    }
    Ok(dropped)
}

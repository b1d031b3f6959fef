//! The namespaces, policies and roles at the time of a restore.

use std::collections::BTreeMap;

use bytes::Bytes;
use tombolo_backup::{Summary, describe_policy};
use tombolo_core::{
    HybridTime, NamespaceId, Record,
    access::{Grant, Role},
    catalog::{Namespace, PolicyEntry as _, access_keys, merged},
    level,
    policy::{Failover, NamespacePolicy, Version},
};
use tombolo_proto::v1::NamespaceCut;

use super::RestoreAt;
use crate::{
    Error,
    archive::{Indexes, lowest},
    show,
};

#[derive(Default)]
pub(super) struct Catalog {
    namespaces: Vec<Namespace>,
    /// The last entries, which are the newest.
    versions: BTreeMap<NamespaceId, Version>,
    failovers: BTreeMap<NamespaceId, Failover>,
    roles: Vec<Role>,
}

pub(super) fn cut_of(namespace: &Namespace) -> NamespaceCut {
    NamespaceCut {
        namespace_id: namespace.id.0,
        name: namespace.name.clone(),
        rule: namespace.rule.to_byte().into(),
        level: level::of_region(level::OLDEST),
        ..Default::default()
    }
}

impl Catalog {
    /// Adds a record of a system namespace. They come in the order of their keys.
    pub(super) fn add(
        &mut self,
        namespace: NamespaceId,
        key: &Bytes,
        record: &Record,
    ) -> Result<(), Error> {
        let Some(value) = record.live_at(HybridTime::ZERO).next().map(|(_, value)| value.clone())
        else {
            return Ok(());
        };
        if namespace == NamespaceId::ACCESS {
            self.roles.extend(
                access_keys::<Role>()
                    .contains(key)
                    .then(|| {
                        merged::<Role>(
                            record.live_at(HybridTime::ZERO).map(|(_, value)| value.clone()),
                        )
                        .ok()
                    })
                    .flatten()
                    .flatten(),
            );
        } else if Namespace::catalog_keys().contains(key) {
            self.namespaces.push(Namespace::from_bytes(value)?);
        } else if let Some(id) = Version::namespace_in(key) {
            self.versions.insert(id, Version::with_signature(value)?.0);
        } else if let Some(id) = Failover::namespace_in(key) {
            self.failovers.insert(id, Failover::with_signature(value)?.0);
        }
        Ok(())
    }

    /// A cut without data for each namespace of users. Fails if the archive lacks the last changes of one that is wanted.
    pub(super) fn cuts(
        &self,
        at: &RestoreAt<'_>,
        indexes: &Indexes,
        base: &Summary,
    ) -> Result<BTreeMap<NamespaceId, NamespaceCut>, Error> {
        let (mut cuts, default) = (BTreeMap::new(), Namespace::default_namespace());
        for namespace @ Namespace { id, name, .. } in self.namespaces.iter().chain([&default]) {
            let policy = self
                .versions
                .get(id)
                .map(|version| NamespacePolicy::new(version.clone(), self.failovers.get(id)));
            let mut policy =
                policy.map(|policy| describe_policy(&policy, &indexes.last.regions, false));
            let is_held =
                policy.as_ref().is_none_or(|policy| policy.holders.contains(&base.region));
            let until = indexes.ended.get(&id.0).map(|horizons| lowest(horizons, at.without).0);
            let problem = match until.filter(|&until| until < at.time) {
                _ if !is_held || at.namespace.is_some_and(|only| only != name) => None,
                Some(until) => Some(format!(
                    "region {} gave it up before its last changes were archived. The nearest time that can be restored is {}",
                    base.region,
                    show(until)
                )),
                None if indexes.held.contains(&id.0) => None,
                None => Some("none of its changes were archived. Choose a time before its creation, or a later time".to_owned()),
            };
            if let Some(problem) = problem {
                return Err(Error::Refused(format!(
                    "cannot restore namespace `{name}` as of {}: {problem}",
                    show(at.time)
                )));
            }
            policy.iter_mut().for_each(|policy| policy.missing = !is_held);
            cuts.insert(*id, NamespaceCut { policy, ..cut_of(namespace) });
        }
        Ok(cuts)
    }

    /// By the names of the roles, the grants that name a namespace.
    pub(super) fn grants_for(&self, name: &str) -> Vec<(String, Vec<Grant>)> {
        let id = self
            .namespaces
            .iter()
            .find(|namespace| namespace.name == name)
            .map(|namespace| namespace.id);
        let of_role = |role: &Role| {
            let grants = Vec::from_iter(
                role.grants.iter().filter(|grant| id.is_some() && grant.namespace == id).cloned(),
            );
            (!grants.is_empty()).then(|| (role.name.clone(), grants))
        };
        self.roles.iter().filter_map(of_role).collect()
    }
}

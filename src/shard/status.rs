//! What a node knows of every shard: from its replica, or else from the shard's leader.
//!
//! A status may be some seconds old. It serves routing, quotas, the allocator and displays; a decision
//! that needs the present state of a shard must ask it.
//!
//! Not here: the probes that carry statuses (`tombolo-service`).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use tombolo_core::{
    Member, NamespaceId, NodeId, ShardId,
    allocator::GroupReport,
    recent::{Cursor, Recent},
};
use tombolo_storage::NamespaceSize;

use crate::{dirty_namespaces::DirtyNamespaces, shard::Shard, shards::Shards};

/// Several probes may fail before a shard counts as unknown.
const AGE_MAX: Duration = Duration::from_secs(5);

/// What the leader of a shard reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardStatus {
    pub leader: NodeId,
    pub term: u64,
    /// The state of this region in the shard.
    pub member: Member,
    pub group: GroupReport,
    /// Why the members cannot be changed yet; empty if nothing waits.
    pub waits_for: String,
    /// The room that a split of the leader's replica needs.
    pub split_bytes: u64,
}

/// The sizes of namespaces with a quota in one shard.
pub type QuotaSizes = BTreeMap<NamespaceId, NamespaceSize>;

/// What other nodes have reported. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Statuses(Arc<RwLock<Reported>>);

#[derive(Debug, Default)]
struct Reported {
    /// The last status of each shard, and when it arrived.
    statuses: BTreeMap<ShardId, (ShardStatus, Instant)>,
    /// A report has only some sizes, and a new leader may not have counted yet. So the others are kept.
    sizes: BTreeMap<ShardId, QuotaSizes>,
    changed_sizes: Recent<NamespaceId>,
}

/// For each other node and each shard, the sizes that the node has not been told yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct Untold(Arc<Mutex<BTreeMap<NodeId, BTreeMap<ShardId, DirtyNamespaces>>>>);

impl Statuses {
    /// A replaced leader may still report, so the highest term wins.
    fn record(&self, shard: ShardId, status: ShardStatus, sizes: QuotaSizes, now: Instant) {
        let all = &mut *self.0.write();
        if all.statuses.get(&shard).is_some_and(|(known, _)| status.term < known.term) {
            return;
        }
        all.statuses.insert(shard, (status, now));
        let known = all.sizes.entry(shard).or_default();
        for (namespace, size) in sizes {
            if known.insert(namespace, size) != Some(size) {
                all.changed_sizes.note(namespace);
            }
        }
    }

    fn read<T>(
        &self,
        shard: ShardId,
        now: Instant,
        read: impl FnOnce(&ShardStatus) -> T,
    ) -> Option<T> {
        let all = self.0.read();
        let known = all.statuses.get(&shard);
        known.filter(|(_, at)| now < *at + AGE_MAX).map(|(status, _)| read(status))
    }
}

impl Shard {
    /// False while the replica of a new or damaged node waits for its data.
    pub fn has_data(&self) -> bool {
        self.check_not_rebuilding().is_ok() && self.store().applied().is_some()
    }
}

impl Shards {
    /// All shards of the region, with that of the catalog even if it has split.
    pub fn ids(&self) -> impl ExactSizeIterator<Item = ShardId> + use<> {
        self.topology().splits.map().groups().into_iter()
    }

    /// The shards with users' keys.
    pub fn data_ids(&self) -> impl ExactSizeIterator<Item = ShardId> + use<> {
        self.topology().splits.map().leaves().into_iter()
    }

    /// The status of a shard, if this node leads it and has applied what earlier leaders have committed.
    pub fn status_to_report(&self, id: ShardId) -> Option<ShardStatus> {
        let shard = self.with_data(id)?;
        let leadership = *shard.group().leadership().borrow();
        if !leadership.is_leader || !shard.has_applied_earlier_terms() {
            return None;
        }
        // In this order, so that the members are not older than the version.
        let (roster_version, metrics) = (self.roster().version, shard.group().metrics());
        Some(ShardStatus {
            leader: self.topology().node,
            term: leadership.term,
            member: shard.own_member(),
            group: GroupReport {
                voters: metrics.voters.into_iter().map(NodeId).collect(),
                learners: metrics.learners.into_iter().map(NodeId).collect(),
                is_changing: !metrics.has_settled_members,
                roster_version,
                bytes: shard.store().disk_bytes(),
                copied_bytes: metrics
                    .copies
                    .iter()
                    .map(|(&id, it)| (NodeId(id), it.bytes))
                    .collect(),
            },
            waits_for: metrics.waits_for.unwrap_or_default(),
            split_bytes: shard.store().split_bytes(),
        })
    }

    /// At most `limit` sizes to report with the status of a shard: those that `node` has not been told, as far
    /// as they are counted.
    pub fn sizes_to_report(&self, node: NodeId, id: ShardId, limit: usize) -> QuotaSizes {
        let (mut untold, mut sizes) = (self.untold.0.lock(), QuotaSizes::new());
        let Ok(shard) = self.replica(id) else { return sizes };
        let dirty =
            untold.entry(node).or_default().entry(id).or_insert_with(DirtyNamespaces::with_data);
        dirty.due(std::slice::from_ref(&shard));
        let catalog = self.catalog().current();
        dirty.settle_except(|id| {
            if limit <= sizes.len() {
                return true;
            }
            let has_quota =
                shard.policy(id).is_some_and(|it| it.version().settings.retention.has_quota());
            let namespace = catalog.with_id(id).filter(|_| has_quota);
            sizes.extend(namespace.and_then(|it| Some((id, shard.store().size(id, it.rule)?))));
            false
        });
        sizes
    }

    /// Reports all sizes to a node again, because it may have lost some.
    pub fn report_sizes_again(&self, node: NodeId) {
        self.untold.0.lock().remove(&node);
    }

    /// The namespaces whose [`reported_size`](Self::reported_size) has changed; `None` if any may have.
    pub fn changed_reported_sizes(&self, cursor: &mut Cursor) -> Option<Vec<NamespaceId>> {
        self.statuses.0.read().changed_sizes.since(cursor)
    }

    /// The status of any shard, unless no leader has reported it recently.
    pub fn status_of(&self, id: ShardId) -> Option<ShardStatus> {
        let reported = self.statuses.read(id, Instant::now(), ShardStatus::clone);
        reported.into_iter().chain(self.status_to_report(id)).max_by_key(|status| status.term)
    }

    pub fn record_status(&self, id: ShardId, status: ShardStatus, sizes: QuotaSizes) {
        self.statuses.record(id, status, sizes, Instant::now());
    }

    /// The latest known term of a shard, and its leader.
    pub fn leadership_of(&self, id: ShardId) -> (u64, Option<NodeId>) {
        let local = self.replica(id).ok().map(|shard| *shard.group().leadership().borrow());
        let reported = self.reported(id, |it| (it.term, Some(it.leader)));
        // A replica that has left its group may campaign in vain, with ever higher terms.
        let local = local.filter(|it| it.leader.is_some() || reported.is_none());
        local.map(|it| (it.term, it.leader)).max(reported).unwrap_or_default()
    }

    pub fn leader_of(&self, id: ShardId) -> Option<NodeId> {
        self.leadership_of(id).1
    }

    /// The state of this region in a shard, if it is known.
    pub fn member_in(&self, id: ShardId) -> Option<Member> {
        self.with_data(id).map(|it| it.own_member()).or_else(|| self.reported(id, |it| it.member))
    }

    /// The last size of a namespace with a quota that a leader of the shard has reported, however old.
    pub fn reported_size(&self, id: ShardId, namespace: NamespaceId) -> Option<NamespaceSize> {
        self.statuses.0.read().sizes.get(&id)?.get(&namespace).copied()
    }

    /// Reads the status of a shard, unless this node has its data.
    fn reported<T>(&self, id: ShardId, read: impl FnOnce(&ShardStatus) -> T) -> Option<T> {
        self.with_data(id).is_none().then(|| self.statuses.read(id, Instant::now(), read))?
    }

    pub fn with_data(&self, id: ShardId) -> Option<Shard> {
        self.serving(id).filter(Shard::has_data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_expires_and_a_replaced_leader_cannot_renew_it() {
        let (statuses, shard, start) = (Statuses::default(), ShardId(7), Instant::now());
        for (seconds, leader, term, expected) in [
            (0, 1, 4, Some(1)),
            (1, 2, 5, Some(2)),
            (2, 1, 4, Some(2)),
            (9, 1, 4, None),
            (10, 2, 5, Some(2)),
        ] {
            let (member, group, waits_for, split_bytes) = Default::default();
            let now = start + Duration::from_secs(seconds);
            statuses.record(
                shard,
                ShardStatus { leader: NodeId(leader), term, member, group, waits_for, split_bytes },
                QuotaSizes::new(),
                now,
            );
            assert_eq!(statuses.read(shard, now, |it| it.leader.0), expected, "after {seconds} s");
        }
    }
}

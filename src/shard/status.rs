//! What a node knows of every shard: from its replica, or else from the shard's leader.
//!
//! A status may be some seconds old. It serves routing, quotas, the allocator and displays; a decision
//! that needs the present state of a shard must ask it.
//!
//! Not here: the probes that carry statuses (`tombolo-service`).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::RwLock;
use tokio::time::Instant;
use tombolo_core::{Member, NamespaceId, NodeId, ShardId, allocator::GroupReport};
use tombolo_storage::NamespaceSize;

use crate::{shard::Shard, shards::Shards};

/// Several probes may fail before a shard counts as unknown.
const AGE_MAX: Duration = Duration::from_secs(5);

/// What the leader of a shard reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardStatus {
    pub leader: NodeId,
    pub term: u64,
    /// The state of this region in the shard.
    pub member: Member,
    /// The namespaces with a quota, as far as they are counted.
    pub quota_sizes: BTreeMap<NamespaceId, NamespaceSize>,
    pub group: GroupReport,
    /// Why the members cannot be changed yet; empty if nothing waits.
    pub waits_for: String,
    /// The room that a split of the leader's replica needs.
    pub split_bytes: u64,
}

/// The last status that other nodes have reported of each shard, and when it arrived.
#[derive(Clone, Debug, Default)]
pub(crate) struct Statuses(Arc<RwLock<BTreeMap<ShardId, (ShardStatus, Instant)>>>);

impl Statuses {
    /// A replaced leader may still report, so the highest term wins.
    fn record(&self, shard: ShardId, mut status: ShardStatus, now: Instant) {
        let mut all = self.0.write();
        if let Some((known, _)) = all.get(&shard) {
            if status.term < known.term {
                return;
            }
            // A new leader may not have counted yet.
            for (&namespace, &size) in &known.quota_sizes {
                status.quota_sizes.entry(namespace).or_insert(size);
            }
        }
        all.insert(shard, (status, now));
    }

    fn read<T>(
        &self,
        shard: ShardId,
        now: Instant,
        read: impl FnOnce(&ShardStatus) -> T,
    ) -> Option<T> {
        let all = self.0.read();
        all.get(&shard).filter(|(_, at)| now < *at + AGE_MAX).map(|(status, _)| read(status))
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
        let catalog = self.catalog().current();
        let quota_sizes = catalog.iter().filter_map(|it| {
            shard.policy(it.id).filter(|policy| policy.version().settings.retention.has_quota())?;
            Some((it.id, shard.store().size(it.id, it.rule)?))
        });
        // In this order, so that the members are not older than the version.
        let (roster_version, metrics) = (self.roster().version, shard.group().metrics());
        Some(ShardStatus {
            leader: self.topology().node,
            term: leadership.term,
            member: shard.own_member(),
            quota_sizes: quota_sizes.collect(),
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

    /// The status of any shard, unless no leader has reported it recently.
    pub fn status_of(&self, id: ShardId) -> Option<ShardStatus> {
        let reported = self.statuses.read(id, Instant::now(), ShardStatus::clone);
        reported.into_iter().chain(self.status_to_report(id)).max_by_key(|status| status.term)
    }

    pub fn record_status(&self, id: ShardId, status: ShardStatus) {
        self.statuses.record(id, status, Instant::now());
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
        self.statuses.0.read().get(&id)?.0.quota_sizes.get(&namespace).copied()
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
            let (member, quota_sizes, group, waits_for, split_bytes) = Default::default();
            let now = start + Duration::from_secs(seconds);
            statuses.record(
                shard,
                ShardStatus {
                    leader: NodeId(leader),
                    term,
                    member,
                    quota_sizes,
                    group,
                    waits_for,
                    split_bytes,
                },
                now,
            );
            assert_eq!(statuses.read(shard, now, |it| it.leader.0), expected, "after {seconds} s");
        }
    }
}

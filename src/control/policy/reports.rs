//! Brings the progress of each shard to the leader of the catalog's shard, which publishes it.
//!
//! With placement, a shard's leader reports its progress at once, and again until its own catalog shows it.
//! So a report may be lost at any point.
//!
//! Progress depends on a node's catalog, so two nodes can differ at one log index. They must not replace
//! each other's entries in turn. Therefore only leaders report, and each report is used once.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};
use tombolo_core::{
    MemberState, NamespaceId, ShardId,
    codec::{Codec, DecodeError, Reader, Writer},
    level,
    policy::{ShardProgress, Stage},
};
use tombolo_shard::Shard;

use super::PolicyRollout;

/// Format version of the reports between nodes.
const VERSION: u8 = 1;
/// Limits one message. The next pass sends the rest.
const BYTES_MAX: usize = 256 << 10;
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) type Reports = BTreeMap<NamespaceId, BTreeMap<ShardId, ShardProgress>>;

/// The reports that wait for the next write to the catalog.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    reports: Mutex<Reports>,
    pub(super) arrived: Notify,
}

impl Inbox {
    fn add(&self, reports: Reports) {
        let (mut all, position) =
            (self.reports.lock(), |it: &ShardProgress| (it.incarnation, it.index));
        for (namespace, shards) in reports {
            let known = all.entry(namespace).or_default();
            for (shard, new) in shards {
                if known.get(&shard).is_none_or(|old| position(old) <= position(&new)) {
                    known.insert(shard, new);
                }
            }
        }
        self.arrived.notify_one();
    }

    pub(super) fn take(&self) -> Reports {
        std::mem::take(&mut *self.reports.lock())
    }
}

impl PolicyRollout {
    /// Reports what the catalog lacks on these namespaces. Returns those on which there may be more to report.
    pub(super) async fn report_progress(
        &self,
        namespaces: &BTreeSet<NamespaceId>,
    ) -> BTreeSet<NamespaceId> {
        let catalog = self.shards.catalog_shard();
        if catalog.own_member().state != MemberState::Active {
            return BTreeSet::new();
        }
        let (is_placed, is_publisher) = (self.shards.roster().is_placed(), catalog.is_leader());
        // Without placement, the publisher has every shard.
        let is_source = |it: &Shard| if is_placed { it.is_leader() } else { is_publisher };
        let sources: Vec<_> = self.shards.local_replicas().filter(is_source).collect();
        let (reports, unsettled) = self.unpublished(&sources, namespaces);
        if reports.is_empty() {
            return unsettled;
        }
        if is_publisher {
            self.inbox.add(reports);
        } else if let Some(others) = self.catalog.placement.other_nodes() {
            let encoded = Writer::exact(|writer| {
                writer.u8(VERSION);
                reports.encode(writer);
            });
            catalog.group().expect_entries();
            others.send_progress(encoded, Instant::now() + SEND_TIMEOUT).await;
        }
        unsettled
    }

    fn unpublished(
        &self,
        sources: &[Shard],
        namespaces: &BTreeSet<NamespaceId>,
    ) -> (Reports, BTreeSet<NamespaceId>) {
        let (view, region) =
            (self.shards.topology().policies.current(), self.shards.topology().region);
        let (mut reports, mut bytes) = (Reports::new(), 0);
        let mut unsettled = namespaces.clone();
        // Regions that both wait for the data of version 0 must know that, as with a policy.
        let may_begin = level::PROGRESS_WITHOUT_POLICY <= self.shards.topology().levels.of(region);
        let awaits_data = |id: NamespaceId| {
            let mut stages = sources.iter().map(|shard| shard.policies().stage_of(id));
            may_begin && stages.any(|stage| matches!(stage, Stage::Seeding | Stage::Returning))
        };
        unsettled.retain(|&id| {
            view.namespaces.contains_key(&id)
                || view.deleted.contains_key(&id)
                || view.progress(id, region).is_some()
                || awaits_data(id)
        });
        for namespace in unsettled.clone() {
            // Asked first, so that a step which is taken meanwhile is reported.
            let is_done = sources.iter().all(|shard| match view.deleted.contains_key(&namespace) {
                true => shard.store().policy(namespace).is_some_and(|it| it.is_deleted),
                false => shard.policies().has_carried_out(namespace),
            });
            let published = view.progress(namespace, region);
            for shard in sources.iter().filter(|it| it.check_not_rebuilding().is_ok()) {
                if let Some(state) =
                    shard.holders().with_standing(namespace, |it, index| it.to_publish(index))
                    && published.is_none_or(|it| it.is_news(shard.id(), &state))
                    && shard.check_open().is_ok()
                {
                    bytes += Writer::measure(|writer| state.encode(writer));
                    reports.entry(namespace).or_default().insert(shard.id(), state);
                }
            }
            if is_done && !reports.contains_key(&namespace) {
                unsettled.remove(&namespace);
            }
            if BYTES_MAX <= bytes {
                break;
            }
        }
        (reports, unsettled)
    }

    /// Takes the reports of another node, on the leader of the catalog's shard.
    ///
    /// # Errors
    /// If they cannot be decoded.
    pub fn receive_progress(&self, reports: Bytes) -> Result<(), DecodeError> {
        let reports = Reader::read_all("progress reports", VERSION, reports, Reports::decode)?;
        self.inbox.add(reports);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::{VersionVector, policy::Stamp};

    use super::*;

    fn report(index: u64, is_open: bool) -> Reports {
        let state = ShardProgress {
            incarnation: 1,
            index,
            stamp: Stamp::ZERO,
            stage: Stage::Holding,
            cut: VersionVector::new(),
            is_open,
            takeover: None,
            erasures: 0,
            old_data: None,
            covered: BTreeMap::new(),
            waits_for: BTreeSet::new(),
        };
        [(NamespaceId::FIRST_ASSIGNED, [(ShardId(1), state)].into())].into()
    }

    #[test]
    fn the_last_report_with_the_highest_index_is_used_once() {
        let inbox = Inbox::default();
        for (index, is_open) in [(7, false), (7, true), (6, false)] {
            inbox.add(report(index, is_open));
        }
        assert_eq!(inbox.take(), report(7, true));
        assert_eq!(inbox.take(), Reports::new());
    }
}

//! The deletion of the namespace. Its data must leave every region, whatever its stage, and stay away
//! despite late messages, old images and backups.

use tombolo_core::{Command, command::EraseDeleted, policy::Stage};

use super::World;
use crate::{
    invariant::Invariant,
    policy::{Mutant, catalog::Entry, region::Region},
    region::NAMESPACE,
};

impl World {
    pub(super) fn delete_namespace(&mut self) {
        if self.absent_home.is_none() && !std::mem::replace(&mut self.oracle.is_deleted, true) {
            self.counts.count("deleted namespaces");
            self.put_entry(self.catalog_home, Entry::Deletion);
        }
    }

    /// Erases the namespace in a region whose catalog has the deletion.
    pub(super) fn erase_deleted(&mut self, at: usize) {
        let (region, recorded) = (&self.regions[at], self.regions[at].recorded());
        let is_erased = recorded.is_deleted && recorded.stage == Stage::Absent;
        let is_skipped = self.has_bug(Mutant::KeepSuspended) && recorded.stage == Stage::Suspended;
        if region.is_active() && !is_erased && !is_skipped {
            let erase = EraseDeleted { namespace: NAMESPACE, local: region.actor() };
            self.propose(at, Command::EraseDeleted(erase));
        }
    }

    /// Withdraws a finding that only says that a region lacks data, if nobody needs that data any more.
    pub(super) fn excuse_deleted(&mut self) {
        let is_loss = |it| matches!(it, Invariant::NoLostWrite | Invariant::HandoverComplete);
        self.finding.take_if(|(invariant, _)| self.oracle.is_deleted && is_loss(*invariant));
    }

    pub(super) fn check_deleted(&mut self) {
        let has_data = |it: &&Region| {
            let state = &it.state;
            let (records, staged) = (state.records.len(), state.staged.len());
            0 < records + staged + state.changes.len() + state.ledger.len() + state.review.len()
        };
        let keeper = self.participants().find(has_data).map(|it| it.id);
        if let Some(id) = keeper {
            self.fail(Invariant::Residency, format!("{id} keeps data of the deleted namespace"));
        }
    }
}

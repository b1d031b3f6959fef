//! Chooses the range from which a new namespace gets its number.
//!
//! A process that has just started may run on an old disk image. It continues the stored range only after
//! all other regions have confirmed that they have no later write of this one.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::time::{Instant, sleep};
use tombolo_core::{
    MemberState, NamespaceId,
    catalog::{NumberRange, Numbering},
};
use tombolo_shard::catalog::{read_catalog, wait_end};

use super::{CatalogError, CatalogWriter, tenure::POLL_INTERVAL};

/// How long the first changes of a process wait for the reports of the other regions.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(2);

pub(super) const EXHAUSTED: CatalogError = CatalogError::Internal("all namespace numbers are used");

/// Whether this process knows that the current range was not continued elsewhere.
#[derive(Debug, Default)]
pub(super) struct Confirmation {
    is_given: AtomicBool,
    awaited_until: OnceLock<Instant>,
}

impl Confirmation {
    pub(super) fn give(&self) {
        self.is_given.store(true, Ordering::Relaxed);
    }
}

impl CatalogWriter {
    /// Looks at the reports of the other regions, and returns whether the current range is confirmed.
    pub(super) fn confirm_range(&self) -> bool {
        let (confirmation, shard) = (&self.confirmation, self.shards.catalog_shard());
        if confirmation.is_given.load(Ordering::Relaxed) {
            return true;
        }
        let (reports, own) = (self.catalog_reports(), shard.actor());
        let written = shard.frontier(NamespaceId::CATALOG).get(own);
        let is_confirmed = self.shards.topology().others().iter().all(|other| {
            let mut reports = reports.iter().filter(|it| it.region.region == other.id);
            other.member().state == MemberState::Removed
                || reports.any(|it| it.members.admits(own) && it.frontier.get(own) <= written)
        });
        if is_confirmed {
            confirmation.give();
        }
        is_confirmed
    }

    /// Gives working links the time to show that this region runs on an old disk image.
    pub(super) async fn await_confirmation(&self, deadline: Instant) {
        let until = &self.confirmation.awaited_until;
        let until = *until.get_or_init(|| wait_end(CONFIRMATION_WAIT, deadline));
        while !self.confirm_range() && Instant::now() < until.min(deadline) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The range for the next namespace.
    pub(super) fn next_range(&self) -> Result<NumberRange, CatalogError> {
        let current = self.numbering()?.current();
        // Under an earlier release, a second home may have set the counter back.
        let is_free = self.shards.catalog().current().highest_id().0 < current.next;
        if is_free && self.confirm_range() { Ok(current) } else { self.new_range() }
    }

    pub(super) fn new_range(&self) -> Result<NumberRange, CatalogError> {
        self.numbering()?.new_range(rand::random()).ok_or(EXHAUSTED)
    }

    pub(super) fn numbering(&self) -> Result<Numbering, CatalogError> {
        let (shard, mut values) = (self.shards.catalog_shard(), Vec::new());
        for keys in NumberRange::catalog_keys() {
            values.extend(read_catalog(shard, keys, shard.clock().now(), Ok)?);
        }
        Numbering::from_values(&values).ok_or(CatalogError::Damaged)
    }
}

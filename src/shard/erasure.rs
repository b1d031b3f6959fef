//! Deletes the records of keys that are erased ([`tombolo_core::erasure`]), and reads how far the shard is.
//!
//! Not here: the later steps (`tombolo-upkeep`).

mod later;

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    HybridTime, NamespaceId, Rule,
    annex::{AnnexEntry, AnnexKey},
    catalog::Namespace,
    command::EraseRecords,
    element::{self, user_key},
    erasure::ErasureMarks,
};
use tombolo_storage::{Quota, StorageError};
use tombolo_tasks::blocking;

pub(crate) use self::later::DeletionsAhead;
use crate::{Consistency, error::ShardError, shard::Shard};

/// The records of one command become one change. With the longest keys, it fits the smallest limit on log entries.
const RECORDS_PER_COMMAND: usize = 128;
const STEP: Quota = Quota { items: 4 * RECORDS_PER_COMMAND, bytes: 4 << 20 };

impl Shard {
    /// The marks of the present incarnation.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub async fn erasure_marks(
        &self,
        namespace: NamespaceId,
    ) -> Result<ErasureMarks, StorageError> {
        let store = self.store().clone();
        let marks = match blocking(move || store.annex(namespace, AnnexKey::Erasures)).await? {
            Some(AnnexEntry::Erasures(marks)) => marks,
            _ => ErasureMarks::default(),
        };
        Ok(marks.of_incarnation(self.actor().incarnation))
    }

    /// Deletes all values of the users' keys from `start` up to `end`, but takes no further step after `until`.
    /// Returns the number of keys, and whether they were all.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn delete_to_erase(
        &self,
        namespace: &Namespace,
        (start, end): (&[u8], Option<&[u8]>),
        (until, deadline): (Instant, Instant),
    ) -> Result<(u64, bool), ShardError> {
        let Namespace { id, rule, .. } = *namespace;
        self.check_seeded()?;
        self.prepare_read(id, &Consistency::Linearizable, deadline).await?;
        // The search does not see the records that a repair is merging.
        let folded = tokio::time::timeout_at(until, self.wait_folded(id)).await;
        let bound = |key| if rule.is_typed() { element::lower_bound(key) } else { key.to_vec() };
        let mut search =
            self.store().search_records_in(id, &bound(start), end.map(bound).as_deref());
        let (mut count, mut last) = (0, None);
        while !search.is_done() {
            let found;
            (found, search) =
                blocking(move || search.step(STEP).map(|it| (it.items, search))).await?;
            for key in found.iter().map(|key| Some(user_key(rule, key))) {
                count += u64::from(std::mem::replace(&mut last, key) != last);
            }
            let records = Vec::from_iter(found.into_iter().map(|key| (key, HybridTime::MAX)));
            self.erase_records((id, rule), &records, deadline).await?;
            if until <= Instant::now() {
                break;
            }
        }
        // An erased namespace, and the parent of a split, look empty.
        self.check_unsealed(id)?;
        self.policies().check_held(id)?;
        Ok((count, search.is_done() && folded.is_ok()))
    }

    /// Deletes the values that each record has up to its time.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn erase_records(
        &self,
        (namespace, rule): (NamespaceId, Rule),
        records: &[(Bytes, HybridTime)],
        deadline: Instant,
    ) -> Result<(), ShardError> {
        for records in records.chunks(RECORDS_PER_COMMAND) {
            self.trust().require_trusted(deadline).await?;
            self.policies().check_held(namespace)?;
            let (actor, time) = (self.actor(), self.next_timestamp(deadline).await?);
            let erase = EraseRecords { namespace, rule, actor, time, records: records.to_vec() };
            if !self.execute(erase, deadline).await?.0 {
                return Err(ShardError::NotActive { shard: self.id(), member: self.own_member() });
            }
        }
        Ok(())
    }
}

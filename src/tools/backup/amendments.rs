//! Where a restore deviates from its backup: erased values stay erased, revoked rights stay revoked, and values that
//! have expired since may get a new deadline.
//!
//! The messages are changed on their way to the region, so that no client ever sees what they had.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::SystemTime,
};

use bytes::Bytes;
use tombolo_core::{
    Content, HybridTime, NamespaceId, Rule, VersionVector,
    access::{Role, Token, User},
    catalog::{Entry, access_bytes, access_keys, merged},
    element::user_key,
    erasure::{ErasureSet, written_at},
    ledger::LedgerEntry,
    lock::Term,
    record::Sibling,
    repair::{RecordDiff, SiblingDiff},
};
use tombolo_proto::v1::{BackupItems, ExportShardResponse, export_shard_response::Body};

use crate::{
    Backup, BackupError, Removals, Summary, is_missing, millis,
    values::now,
    verify::{restore, rule_of},
};

/// Changes the messages of a backup. It needs those of each shard in their order.
#[derive(Clone, Debug, Default)]
pub struct Amendments {
    erasures: BTreeMap<NamespaceId, Vec<ErasureSet>>,
    /// The erasures that the restored state itself records.
    heard: BTreeMap<NamespaceId, ErasureSet>,
    access: BTreeMap<Bytes, BTreeMap<tombolo_core::Dot, Bytes>>,
    /// When the backup began, and when it was complete, in milliseconds since the Unix epoch.
    made: (u64, u64),
    /// The time that is restored, if the values that have expired since are of interest.
    restored_time: Option<HybridTime>,
    /// The deadline that these values get.
    new_deadline: Option<HybridTime>,
    /// The namespace whose records follow.
    current: Option<CurrentNamespace>,
    pub amended: Amended,
}

#[derive(Clone, Debug)]
struct CurrentNamespace {
    id: NamespaceId,
    rule: Rule,
    frontier: VersionVector,
}

/// What [`Amendments`] have met so far.
#[derive(Clone, Debug, Default)]
pub struct Amended {
    /// By the ids of namespaces, the number of values that were left out, because they have been erased.
    pub erased: BTreeMap<u32, u64>,
    /// Likewise, the values that have expired since the restored time, whether or not they got a new deadline.
    pub expired: BTreeMap<u32, u64>,
    /// The users, roles and tokens that have lost rights, each with its kind.
    pub restricted: BTreeSet<String>,
}

impl Amendments {
    /// For a backup that was made between two times.
    pub fn new(removals: Removals, made: [SystemTime; 2]) -> Self {
        Self {
            erasures: removals.erasures.into_iter().map(|(id, set)| (id, vec![set])).collect(),
            access: removals.access,
            made: made.map(millis).into(),
            ..Self::default()
        }
    }

    /// Also leaves out what these erasures select in a namespace of the backup.
    pub fn add_erasures(&mut self, namespace: u32, erasures: Vec<ErasureSet>) {
        self.erasures.entry(NamespaceId(namespace)).or_default().extend(erasures);
    }

    /// Reads which erasures the restored state records. Its region has dated its later writes after those. Call it
    /// when all erasures are added.
    ///
    /// # Errors
    /// If a part of the catalog's shard is damaged.
    pub async fn read_heard(
        &mut self,
        backup: &Backup<'_>,
        summary: &Summary,
    ) -> Result<(), BackupError> {
        if self.erasures.values().flatten().any(ErasureSet::has_keys) {
            let mut own = Removals::default();
            own.read(backup, summary).await?;
            self.heard = own.erasures;
        }
        Ok(())
    }

    /// Counts the values that have expired since a time, and gives them the new deadline, if there is one.
    pub fn revive(&mut self, since: SystemTime, new_deadline: Option<SystemTime>) {
        let hybrid = |time| HybridTime::new(millis(time), 0).unwrap_or(HybridTime::MAX);
        self.restored_time = Some(hybrid(since));
        self.new_deadline = new_deadline.map(hybrid);
    }

    /// # Errors
    /// If the message is damaged.
    pub fn apply(&mut self, message: &mut ExportShardResponse) -> Result<(), String> {
        match &mut message.body {
            Some(Body::Cut(cut)) if !is_missing(cut) => {
                let frontier = VersionVector::from_bytes(cut.frontier.clone());
                self.current = Some(CurrentNamespace {
                    id: NamespaceId(cut.namespace_id),
                    rule: rule_of(cut)?,
                    frontier: frontier.map_err(|error| error.to_string())?,
                });
            }
            Some(Body::Cut(_)) | None => self.current = None,
            Some(Body::Items(items)) => {
                if let Some(namespace) = self.current.clone().filter(|next| self.concern(next.id)) {
                    self.amend_items(&namespace, items)?;
                }
            }
        }
        Ok(())
    }

    fn concern(&self, namespace: NamespaceId) -> bool {
        match namespace {
            NamespaceId::ACCESS => !self.access.is_empty(),
            system if system.is_system() => false,
            _ => self.restored_time.is_some() || self.erasures.contains_key(&namespace),
        }
    }

    fn amend_items(
        &mut self,
        namespace: &CurrentNamespace,
        items: &mut BackupItems,
    ) -> Result<(), String> {
        for encoded in std::mem::take(&mut items.records) {
            let mut diff = RecordDiff::from_bytes(encoded).map_err(|error| error.to_string())?;
            let mut is_gone = false;
            if namespace.id == NamespaceId::ACCESS {
                self.restrict::<Role>(&namespace.frontier, &mut diff)?;
                self.restrict::<User>(&namespace.frontier, &mut diff)?;
                self.restrict::<Token>(&namespace.frontier, &mut diff)?;
            } else {
                is_gone = self.erase(namespace, &mut diff)?;
                self.extend_deadlines(namespace, &mut diff)?;
            }
            items.records.extend((!is_gone).then(|| diff.to_bytes()));
        }
        for encoded in std::mem::take(&mut items.ledger) {
            let conflict =
                LedgerEntry::from_bytes(encoded.clone()).map_err(|error| error.to_string())?;
            let key = user_key(namespace.rule, &conflict.key);
            let mut loser = conflict.loser;
            if let Some(until) = self.erased_until(namespace.id, &key) {
                loser.time = self.dating(namespace.id, &key, until)(loser.time);
            }
            let is_erased = self
                .erasures_of(namespace.id)
                .any(|set| set.covers_copy(namespace.rule, &conflict.key, &loser));
            items.ledger.extend((!is_erased).then_some(encoded));
        }
        Ok(())
    }

    fn erasures_of(&self, namespace: NamespaceId) -> impl Iterator<Item = &ErasureSet> {
        self.erasures.get(&namespace).into_iter().flatten()
    }

    fn erased_until(&self, namespace: NamespaceId, key: &[u8]) -> Option<HybridTime> {
        self.erasures_of(namespace).filter_map(|set| set.erased_until(key)).max()
    }

    /// Gives a write of a key the time by which its last erasure judges it, in whole milliseconds.
    ///
    /// Before the region has heard of the erasure, a time after the backup is of a clock that was ahead. So the value
    /// may be older than the backup.
    fn dating(
        &self,
        namespace: NamespaceId,
        key: &[u8],
        until: HybridTime,
    ) -> impl Fn(HybridTime) -> HybridTime + use<> {
        let heard = self.heard.get(&namespace).and_then(|set| set.erased_until(key));
        let (begun, completed) = self.made;
        // A backup may read the catalog last.
        let has_heard = heard.is_some_and(|time| until.physical_ms() <= time.physical_ms())
            && !(begun..=completed).contains(&until.physical_ms());
        move |time| {
            let is_credible = has_heard
                || time.physical_ms() <= completed
                || is_raised_above(time, until.physical_ms());
            HybridTime::new(if is_credible { time.physical_ms() } else { begun }, 0).unwrap_or(time)
        }
    }

    /// Returns whether nothing is left of an erased key's record. A deletion stays beside a later write, because a counter
    /// subtracts what it has deleted.
    fn erase(
        &mut self,
        namespace: &CurrentNamespace,
        diff: &mut RecordDiff,
    ) -> Result<bool, String> {
        let key = user_key(namespace.rule, &diff.key);
        let Some(until) = self.erased_until(namespace.id, &key) else { return Ok(false) };
        let date = self.dating(namespace.id, &key, until);
        let is_old = |held: &Sibling| date(written_at(held)) <= until;
        let is_erased = |held: &Sibling| is_old(held) && held.content.is_present();
        let erased = siblings(diff).filter(|held| is_erased(held)).count();
        *self.amended.erased.entry(namespace.id.0).or_default() += erased as u64;
        if siblings(diff).all(|held| is_old(held)) {
            diff.siblings.clear();
        }
        diff.siblings
            .retain(|sibling| !matches!(sibling, SiblingDiff::Whole(held) if is_erased(held)));
        diff.is_dead = restore(diff, &namespace.frontier, namespace.rule)?.is_dead();
        Ok(diff.siblings.is_empty())
    }

    /// A lock never returns, and nor does a value that an erasure of expired values has removed.
    fn extend_deadlines(
        &mut self,
        namespace: &CurrentNamespace,
        diff: &mut RecordDiff,
    ) -> Result<(), String> {
        let Some(restored_time) = self.restored_time else { return Ok(()) };
        let erased_until = self.erasures_of(namespace.id).filter_map(ErasureSet::expired_until);
        let since = erased_until.fold(restored_time, HybridTime::max);
        let present = now();
        let has_passed = |deadline: HybridTime| since < deadline && deadline <= present;
        let record = restore(diff, &namespace.frontier, namespace.rule)?;
        let has_expired = |held: &Sibling| {
            Term::of(held).is_none() && record.expiry_of(held).is_some_and(has_passed)
        };
        if !record.siblings().iter().any(has_expired) {
            return Ok(());
        }
        *self.amended.expired.entry(namespace.id.0).or_default() += 1;
        let Some(new_deadline) = self.new_deadline else { return Ok(()) };
        for held in siblings(diff) {
            if let Content::Value { expire: Some(deadline), .. }
            | Content::Count { expire: Some(deadline), .. }
            | Content::CounterDeadline { expire: deadline, .. }
            | Content::Root { expire: deadline, .. } = &mut held.content
                && has_passed(*deadline)
            {
                *deadline = new_deadline;
            }
        }
        Ok(())
    }

    /// Lets an entry of this kind allow only what its later versions allow, too.
    fn restrict<T: Entry + PartialEq>(
        &mut self,
        frontier: &VersionVector,
        diff: &mut RecordDiff,
    ) -> Result<(), String> {
        let versions =
            self.access.get(&diff.key).filter(|_| access_keys::<T>().contains(&diff.key));
        let later = versions.into_iter().flatten().filter(|(dot, _)| !frontier.covers(**dot));
        let later = Vec::from_iter(later.map(|(_, value)| value.clone()));
        let merge = |values: Vec<Bytes>| merged::<T>(values).map_err(|error| error.to_string());
        for held in siblings(diff).filter(|_| !later.is_empty()) {
            let Content::Value { data, .. } = &mut held.content else { continue };
            // Merging normalizes the grants, so an entry is compared with its own merger.
            let before = merge(vec![data.clone(), data.clone()])?;
            let after = merge([vec![data.clone()], later.clone()].concat())?;
            if let Some(entry) = after.filter(|entry| Some(entry) != before.as_ref()) {
                *data = access_bytes(&entry);
                self.amended.restricted.insert(format!("{} {}", T::KIND, entry.id().to_string()));
            }
        }
        Ok(())
    }
}

fn siblings(diff: &mut RecordDiff) -> impl Iterator<Item = &mut Sibling> {
    diff.siblings.iter_mut().filter_map(|sibling| match sibling {
        SiblingDiff::Whole(held) => Some(held),
        SiblingDiff::Known(_) => None,
    })
}

/// An erasure's first deletions are made within so many milliseconds after its time.
pub const ERASURE_CALL_MS: u64 = 6000;

/// Whether a leader has given a write this time, instead of that of its clock, because the write follows an erasure.
pub const fn is_raised_above(time: HybridTime, erasure_ms: u64) -> bool {
    let ms = time.physical_ms();
    0 < time.logical() && erasure_ms < ms && ms - erasure_ms <= ERASURE_CALL_MS
}

#[cfg(test)]
mod tests;

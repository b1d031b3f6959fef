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
    erasures: BTreeMap<NamespaceId, Vec<KnownErasures>>,
    /// The erasures that the restored state itself records.
    heard: BTreeMap<NamespaceId, ErasureSet>,
    access: BTreeMap<Bytes, BTreeMap<tombolo_core::Dot, Bytes>>,
    /// The time that is restored, if the values that have expired since are of interest.
    restored_time: Option<HybridTime>,
    /// The deadline that these values get.
    new_deadline: Option<HybridTime>,
    /// The namespace whose records follow.
    current: Option<CurrentNamespace>,
    pub amended: Amended,
}

#[derive(Clone, Debug)]
struct KnownErasures {
    set: ErasureSet,
    /// Whether the backup's cluster has made them, so that its catalog would list them.
    is_own: bool,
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
    pub fn new(removals: Removals) -> Self {
        let mut amendments = Self { access: removals.access, ..Self::default() };
        for (namespace, set) in removals.erasures {
            amendments.add_erasures(namespace.0, vec![set], true);
        }
        amendments
    }

    /// Also leaves out what these erasures select in a namespace of the backup. `is_own`: the backup's cluster has made them.
    pub fn add_erasures(&mut self, namespace: u32, erasures: Vec<ErasureSet>, is_own: bool) {
        let known = erasures.into_iter().map(|set| KnownErasures { set, is_own });
        self.erasures.entry(NamespaceId(namespace)).or_default().extend(known);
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
        if self.erasures.values().flatten().any(|known| known.is_own && known.set.has_keys()) {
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
            let is_erased = self.erased_times(namespace.id, &key)(conflict.loser.time)
                || self
                    .erasures_of(namespace.id)
                    .any(|set| set.covers_copy(namespace.rule, &conflict.key, &conflict.loser));
            items.ledger.extend((!is_erased).then_some(encoded));
        }
        Ok(())
    }

    fn erasures_of(&self, namespace: NamespaceId) -> impl Iterator<Item = &ErasureSet> {
        self.erasures.get(&namespace).into_iter().flatten().map(|known| &known.set)
    }

    /// Tells by its time whether a write of a key is erased.
    ///
    /// A state that has not heard of an erasure has no write that followed it, whatever the clocks have said. The exception
    /// is a write that has seen only the erasure's deletion.
    fn erased_times(
        &self,
        namespace: NamespaceId,
        key: &[u8],
    ) -> impl Fn(HybridTime) -> bool + use<> {
        let mut erasures = Vec::new();
        for KnownErasures { set, is_own } in self.erasures.get(&namespace).into_iter().flatten() {
            let Some(until) = set.erased_until(key).map(HybridTime::physical_ms) else { continue };
            let heard = self.heard.get(&set.namespace()).and_then(|heard| heard.erased_until(key));
            erasures.push((until, *is_own && heard.is_none_or(|time| time.physical_ms() < until)));
        }
        move |time| {
            erasures.iter().any(|&(until, is_unheard)| {
                time.physical_ms() <= until || (is_unheard && !is_raised_above(time, until))
            })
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
        if self.erasures_of(namespace.id).all(|set| set.erased_until(&key).is_none()) {
            return Ok(false);
        }
        let is_erased_time = self.erased_times(namespace.id, &key);
        let is_old = |held: &Sibling| is_erased_time(written_at(held));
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

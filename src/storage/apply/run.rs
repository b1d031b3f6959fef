//! Executes the commands of a run. Reads see the stored data through the run's overlay.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use bytes::Bytes;
use tombolo_core::{
    Actor, Change, Command, Dot, NamespaceId, Outcome, Record, RegionId, RequestId, ShardState,
    VersionVector,
    annex::{AnnexEntry, AnnexKey},
    branch::{Branch, Branches},
    command::{self, Compare, LinkSetting, RequestResult, level_of_batch},
    commit::{Attempt, Marks, Parts, Prepared, Verdict},
    decode_batch,
    execute::{Erasure, execute},
    index::Indexes,
    integrity::Integrity,
    ledger::{LedgerEntry, LedgerPosition, MarkChange},
    members::{Member, Members},
    migrate::{EntryFeatures, format5},
    policy::Recorded,
    record::Sibling,
    repair::RecordDiff,
    roster::Roster,
    split::{self, Sealed},
    staging::Staging,
};
use tombolo_sabotage::Bug;

use super::{
    ApplyEntry, ApplyPayload, ChangedRecord, Overlay, Run, StagedChanges, Tally,
    erase::{DROPPED_BY_REPAIR, encode_review},
    write_batch::RecordState,
};
use crate::{
    StorageError,
    changes::Logged,
    commits::CommitChanges,
    in_memory,
    layout::{Keys, Kind, Meta},
    pairs::{Batch, Key},
    read::Chunks,
    shard::{ApplyState, Shard, View, encode_meta},
};

/// More lookups in the change log would take too long on a thread that must not block.
const LOG_READS_IN_MEMORY_MAX: usize = 64;

impl<'a> Run<'a> {
    pub(super) fn new(
        shard: &'a Shard,
        applying: &'a mut ApplyState,
        entries: &'a [ApplyEntry],
    ) -> Result<Self, StorageError> {
        let view = shard.view.read();
        let (applied, mut is_packed, mut stores_roots) =
            (view.applied, view.is_packed, view.roots.is_some());
        let (seal, position, commits) =
            (view.seal.clone(), view.position, CommitChanges::new(&view));
        drop(view);
        let mut last = applied.map(|applied| applied.index);
        let is_applied = |entry: &&ApplyEntry| Some(entry.position.index) <= last;
        let skipped = entries.iter().take_while(is_applied).count();
        let entries = &entries[skipped..];
        for entry in entries {
            let actual = entry.position.index;
            if let Some(last) = last
                && actual != last + 1
            {
                return Err(StorageError::OutOfOrder {
                    shard: shard.id,
                    expected: last + 1,
                    actual,
                });
            }
            last = Some(actual);
            // An entry that cannot be decoded fails when it is executed.
            if let ApplyPayload::Commands(commands) = &entry.payload
                && let Ok(level) = level_of_batch(commands)
            {
                let features = EntryFeatures::of(level);
                is_packed = is_packed || features.is_packed;
                stores_roots = stores_roots || features.has_healing;
            }
        }
        Ok(Self {
            shard,
            applying,
            entries,
            skipped,
            applied,
            batch: Batch::default(),
            keys: Keys::new(shard.id),
            read_keys: RefCell::new(Keys::new(shard.id)),
            log_reads: Cell::new(0),
            is_packed,
            branch: 0,
            is_format_5: false,
            level: 0,
            stores_roots,
            compare: None,
            overlay: Overlay::default(),
            commits,
            erased: BTreeSet::new(),
            started_over: false,
            links: None,
            members: None,
            policies: BTreeMap::new(),
            roster: None,
            membership: None,
            seal,
            has_changed_seal: false,
            position,
            stored_namespaces: BTreeSet::new(),
            tally: Tally::default(),
            changed_records: 0,
            failure: None,
        })
    }

    /// Appends the outcomes of each entry. The run may end early: before or after a seal, and after a
    /// comparison.
    pub(super) fn execute(mut self, outcomes: &mut Vec<Vec<Outcome>>) -> Result<(), StorageError> {
        outcomes.resize_with(outcomes.len() + self.skipped, Vec::new);
        let mut offset = 0;
        while let Some(entry) = self.entries.get(offset) {
            let (shard, index) = (self.shard.id, entry.position.index);
            let executed = self.execute_entry(entry, offset);
            outcomes.extend(executed.map_err(|source| StorageError::Apply {
                shard,
                index,
                source: Box::new(source),
            })?);
            offset += 1;
        }
        if let Some(last) = self.entries.last().map(|entry| entry.position) {
            let (shard, compare) = (self.shard, self.compare);
            self.write(last)?;
            compare.into_iter().for_each(|it| shard.add_checkpoint(last.index, it));
        }
        Ok(())
    }

    /// Returns `None` if the run ends before the entry.
    fn execute_entry(
        &mut self,
        entry: &ApplyEntry,
        offset: usize,
    ) -> Result<Option<Vec<Outcome>>, StorageError> {
        match &entry.payload {
            ApplyPayload::Blank => Ok(Some(Vec::new())),
            ApplyPayload::Membership(membership) => {
                self.membership = Some((entry.position, membership.clone()));
                Ok(Some(Vec::new()))
            }
            ApplyPayload::Commands(commands) if format5::is_batch(commands) => {
                self.execute_format_5(commands).map(|()| Some(Vec::new()))
            }
            ApplyPayload::Commands(commands) => {
                let command::Batch { level, branch, commands } = decode_batch(commands.clone())?;
                if commands.iter().any(|it| matches!(it, Command::Seal(_)))
                    && !self.isolate(offset)?
                {
                    return Ok(None);
                }
                (self.level, self.branch) = (level, branch);
                let mut outcomes = Vec::with_capacity(commands.len());
                for command in &commands {
                    if let &Command::Compare(Compare { scrubs }) = command {
                        let scrubs = scrubs || self.compare.is_some_and(|it| it.scrubs);
                        (self.compare, self.entries) =
                            (Some(Compare { scrubs }), &self.entries[..=offset]);
                    }
                    self.shard.pairs.named_rules.note(command);
                    outcomes.push(execute(self, command)?);
                    self.tally.count_command(command, std::mem::take(&mut self.changed_records));
                    if let Some(failure) = self.failure.take() {
                        return Err(failure);
                    }
                }
                Ok(Some(outcomes))
            }
        }
    }

    /// Whether this run has erased a namespace, so that its stored data is ignored.
    pub(super) fn has_erased(&self, namespace: NamespaceId) -> bool {
        self.erased.contains(&namespace)
    }

    /// Keeps the first error of the methods that cannot return one. It ends the run after the command.
    pub(super) fn defer_error<T>(&mut self, result: Result<T, StorageError>) -> Option<T> {
        result.map_err(|error| self.failure.get_or_insert(error)).ok()
    }

    /// Reads about a namespace from the shard's view, unless this run has erased it.
    pub(super) fn viewed<T: Default>(
        &self,
        namespace: NamespaceId,
        read: impl FnOnce(&View) -> Option<T>,
    ) -> T {
        if self.has_erased(namespace) {
            return T::default();
        }
        read(&self.shard.view.read()).unwrap_or_default()
    }

    /// Returns the stored state of a record that this run has not changed yet. Usually, the run has
    /// read it to plan the change, and does not read it again.
    fn stored_state(
        &mut self,
        namespace: NamespaceId,
        key: &Bytes,
    ) -> Result<RecordState, StorageError> {
        if let Some(state) = self.overlay.read.get_mut().remove(self.keys.record(namespace, key)) {
            return Ok(state);
        }
        if self.has_erased(namespace) {
            return Ok(RecordState::default());
        }
        let record = self.shard.read_record(&mut self.keys, namespace, key, true)?;
        Ok(RecordState::new(key, record.as_ref()))
    }

    fn current_record(
        &self,
        namespace: NamespaceId,
        key: &[u8],
        checks_absence: bool,
    ) -> Result<Option<Record>, StorageError> {
        let changed = self.overlay.records.get(&namespace);
        if let Some(changed) = changed.and_then(|records| records.get(key)) {
            return Ok(changed.record.clone());
        }
        if self.has_erased(namespace) {
            return Ok(None);
        }
        let mut keys = self.read_keys.borrow_mut();
        let record = self.shard.read_record(&mut keys, namespace, key, checks_absence)?;
        let state = RecordState::new(key, record.as_ref());
        self.overlay.read.borrow_mut().insert(Key::from_slice(keys.record(namespace, key)), state);
        Ok(record)
    }

    /// Returns the shard, unless this run has dropped the results of requests.
    fn stored(&self) -> Option<&'a Shard> {
        (!self.started_over).then_some(self.shard)
    }

    fn change_record(&mut self, namespace: NamespaceId, key: &Bytes, record: Option<Record>) {
        self.changed_records += 1;
        let records = self.overlay.records.get_mut(&namespace);
        if let Some(changed) = records.and_then(|records| records.get_mut(key)) {
            changed.record = record;
            return;
        }
        let before = self.stored_state(namespace, key);
        if let Some(before) = self.defer_error(before) {
            let records = self.overlay.records.entry(namespace).or_default();
            records.insert(key.clone(), ChangedRecord { before, record });
        }
    }

    fn try_append(&mut self, namespace: NamespaceId, change: &Change) -> Result<(), StorageError> {
        let log = (namespace, change.actor);
        let appended = self.overlay.appended.entry(log).or_default();
        let start = match (appended.changes.last(), self.applying.log_ends.get(&log)) {
            (Some(last), _) => last.end,
            _ if self.erased.contains(&namespace) => 0,
            (None, Some(&end)) => end,
            (None, None) => self.shard.log_end(namespace, change.actor)?,
        };
        let mut logged = Logged { first_seq: change.first_seq, end: 0, encoded: change.to_bytes() };
        logged.end = start + logged.size();
        appended.changes.push(logged);
        appended.last_seqs.push(change.last().seq);
        Ok(())
    }

    pub(super) fn trimmed(&self, namespace: NamespaceId) -> VersionVector {
        match self.overlay.trimmed.get(&namespace) {
            Some(trimmed) => trimmed.clone(),
            None => self.viewed(namespace, |view| view.trimmed.get(&namespace).cloned()),
        }
    }

    fn try_trim(
        &mut self,
        namespace: NamespaceId,
        upto: &VersionVector,
    ) -> Result<(), StorageError> {
        let mut trimmed = self.trimmed(namespace);
        let mut has_advanced = false;
        for (actor, seq) in upto.iter() {
            let from = trimmed.get(actor);
            let upto = self.last_complete_seq(namespace, actor, seq)?;
            if from < upto {
                let start = self.keys.change(namespace, actor, from + 1).to_vec();
                self.batch
                    .delete_range(start..self.keys.change(namespace, actor, upto + 1).to_vec());
                trimmed.advance(actor, upto);
                has_advanced = true;
            }
        }
        if has_advanced {
            self.overlay.trimmed.insert(namespace, trimmed);
        }
        Ok(())
    }

    /// Returns the last sequence number up to `seq` at which a change ends, because only whole
    /// changes can be trimmed.
    fn last_complete_seq(
        &self,
        namespace: NamespaceId,
        actor: Actor,
        seq: u64,
    ) -> Result<u64, StorageError> {
        let appended = self.overlay.appended.get(&(namespace, actor));
        let containing = appended.and_then(|all| {
            let mut spans = all.changes.iter().map(|it| it.first_seq).zip(&all.last_seqs);
            spans.find(|&(first, &last)| (first..=last).contains(&seq))
        });
        if let Some((first_seq, &last_seq)) = containing {
            return Ok(if last_seq == seq { seq } else { first_seq - 1 });
        }
        if self.has_erased(namespace) {
            return Ok(seq);
        }
        match self.shard.change_at_or_before(namespace, actor, seq)? {
            Some(change) if seq < change.last().seq => Ok(change.first_seq - 1),
            Some(_) | None => Ok(seq),
        }
    }
}

impl ShardState for Run<'_> {
    type Error = StorageError;

    fn record(&self, namespace: NamespaceId, key: &[u8]) -> Result<Option<Record>, StorageError> {
        self.current_record(namespace, key, true)
    }

    fn record_to_overwrite(
        &self,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Result<Option<Record>, StorageError> {
        self.current_record(namespace, key, false)
    }

    fn elements(
        &self,
        namespace: NamespaceId,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Record)>, StorageError> {
        let records = self.overlay.records.get(&namespace).into_iter();
        let changed: Vec<(&Bytes, &ChangedRecord)> = records
            .flat_map(|records| records.range::<[u8], _>((Bound::Included(from), Bound::Unbounded)))
            .take_while(|(key, _)| to.is_none_or(|to| key[..] < *to))
            .collect();
        let mut stored = Vec::new();
        if !self.has_erased(namespace) {
            let mut chunks = Chunks::default();
            // The run may have removed as many of them as it has changed.
            let limit = limit.saturating_add(changed.len());
            let range = self.read_keys.borrow_mut().range(Kind::Record, namespace, from, to);
            self.shard.each_pair(range, limit, |key, value| {
                let key = chunks.copy(self.shard.user_key(key)?);
                stored.push((key, self.shard.record_from(chunks.copy(value))?));
                Ok(())
            })?;
        }
        if changed.is_empty() {
            return Ok(stored);
        }
        let mut found = BTreeMap::from_iter(stored);
        for (key, changed) in changed {
            match changed.record.as_ref().filter(|record| !record.is_dead()) {
                Some(record) => found.insert(key.clone(), record.clone()),
                None => found.remove(key),
            };
        }
        Ok(found.into_iter().take(limit).collect())
    }

    fn put_record(&mut self, namespace: NamespaceId, key: &Bytes, record: Record) {
        self.change_record(namespace, key, Some(record));
    }

    fn remove_record(&mut self, namespace: NamespaceId, key: &Bytes) {
        self.change_record(namespace, key, None);
    }

    fn frontier(&self, namespace: NamespaceId) -> VersionVector {
        match self.overlay.frontiers.get(&namespace) {
            Some(frontier) => frontier.clone(),
            None => self.viewed(namespace, |view| view.frontiers.get(&namespace).cloned()),
        }
    }

    fn annex(&mut self, namespace: NamespaceId, key: AnnexKey) -> Option<AnnexEntry> {
        match self.overlay.annex.get(&(namespace, key)) {
            Some(changed) => changed.clone(),
            None if self.has_erased(namespace) => None,
            None => self.defer_error(self.shard.annex(namespace, key)).flatten(),
        }
    }

    fn set_annex(&mut self, namespace: NamespaceId, key: AnnexKey, entry: Option<AnnexEntry>) {
        self.overlay.annex.insert((namespace, key), entry);
    }

    fn set_frontier(&mut self, namespace: NamespaceId, frontier: VersionVector) {
        self.overlay.frontiers.insert(namespace, frontier);
    }

    fn branch(&self) -> u32 {
        self.branch
    }

    fn level(&self) -> u32 {
        self.level
    }

    fn is_format_5(&self) -> bool {
        self.is_format_5
    }

    fn last_branch(&self, namespace: NamespaceId, actor: Actor) -> Option<Branch> {
        match self.overlay.branches.get(&namespace) {
            Some(branches) => branches.last(actor),
            None => self.viewed(namespace, |view| Some(view.branches.get(&namespace)?.last(actor))),
        }
    }

    fn branches(&self, namespace: NamespaceId) -> Branches {
        match self.overlay.branches.get(&namespace) {
            Some(branches) => branches.clone(),
            None => self.viewed(namespace, |view| view.branches.get(&namespace).cloned()),
        }
    }

    fn set_branches(&mut self, namespace: NamespaceId, branches: Branches) {
        self.overlay.branches.insert(namespace, branches);
    }

    fn closed(&self, namespace: NamespaceId) -> BTreeSet<Actor> {
        match self.overlay.closed.get(&namespace) {
            Some(closed) => closed.clone(),
            None => self.viewed(namespace, |view| view.closed.get(&namespace).cloned()),
        }
    }

    fn set_closed(&mut self, namespace: NamespaceId, closed: BTreeSet<Actor>) {
        self.overlay.closed.insert(namespace, closed);
    }

    fn integrity(&self, namespace: NamespaceId) -> Option<Arc<Integrity>> {
        let stored =
            || self.viewed(namespace, |view| Some(view.integrity.get(&namespace).cloned()));
        self.overlay.integrity.get(&namespace).cloned().or_else(stored)
    }

    fn set_integrity(&mut self, namespace: NamespaceId, integrity: Integrity) {
        self.overlay.integrity.insert(namespace, Arc::new(integrity));
    }

    fn indexes(&self, namespace: NamespaceId) -> Option<Arc<Indexes>> {
        match self.overlay.indexes.get(&namespace) {
            Some(indexes) => indexes.clone(),
            None => self.viewed(namespace, |view| Some(view.indexes.get(&namespace).cloned())),
        }
    }

    fn set_indexes(&mut self, namespace: NamespaceId, indexes: Option<Indexes>) {
        self.overlay.indexes.insert(namespace, indexes.map(Arc::new));
    }

    fn staging(&self, namespace: NamespaceId) -> Option<Staging> {
        match self.overlay.staging.get(&namespace) {
            Some(staging) => staging.clone(),
            None => self.viewed(namespace, |view| view.staging.get(&namespace).cloned().map(Some)),
        }
    }

    fn set_staging(&mut self, namespace: NamespaceId, staging: Option<Staging>) {
        if staging.is_none() {
            for kind in [Kind::Staged, Kind::StagedLeaf] {
                self.batch.delete_range(self.keys.range(kind, namespace, b"", None));
            }
            let changes = StagedChanges { dropped: true, ..StagedChanges::default() };
            self.overlay.staged.insert(namespace, changes);
        }
        self.overlay.staging.insert(namespace, staging);
    }

    fn staged(
        &self,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Result<Option<RecordDiff>, StorageError> {
        let changes = self.overlay.staged.get(&namespace);
        if let Some(diff) = changes.and_then(|changes| changes.keys.get(key)) {
            return Ok(diff.clone());
        }
        if self.has_erased(namespace) || changes.is_some_and(|changes| changes.dropped) {
            return Ok(None);
        }
        let stored = self.shard.pairs.get(self.read_keys.borrow_mut().staged(namespace, key))?;
        stored.map(|value| self.shard.decode_diff(&value)).transpose()
    }

    fn staged_keys(
        &self,
        namespace: NamespaceId,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Bytes>, StorageError> {
        let changes = self.overlay.staged.get(&namespace);
        let changed = changes.map(|changes| &changes.keys);
        let mut found = BTreeSet::new();
        if !self.has_erased(namespace) && !changes.is_some_and(|changes| changes.dropped) {
            // More than `limit`, as in `elements`.
            let limit = limit.saturating_add(changed.map_or(0, BTreeMap::len));
            let range = self.read_keys.borrow_mut().range(Kind::Staged, namespace, from, to);
            self.shard.each_pair(range, limit, |key, _| {
                found.insert(Bytes::copy_from_slice(self.shard.user_key(key)?));
                Ok(())
            })?;
        }
        for (key, diff) in changed.into_iter().flatten() {
            if diff.is_none() {
                found.remove(key);
            } else if from <= &key[..] && to.is_none_or(|to| key[..] < *to) {
                found.insert(key.clone());
            }
        }
        Ok(found.into_iter().take(limit).collect())
    }

    fn stage(&mut self, namespace: NamespaceId, diff: &RecordDiff) {
        let changes = self.overlay.staged.entry(namespace).or_default();
        changes.keys.insert(diff.key.clone(), Some(diff.clone()));
    }

    fn unstage(&mut self, namespace: NamespaceId, key: &Bytes) {
        self.overlay.staged.entry(namespace).or_default().keys.insert(key.clone(), None);
    }

    fn parts(&self) -> &Parts {
        &self.commits.parts
    }

    fn put_part(&mut self, attempt: Attempt, prepared: Prepared) {
        self.commits.put_part(attempt, prepared);
    }

    fn remove_part(&mut self, attempt: Attempt) -> Option<Prepared> {
        self.commits.remove_part(attempt)
    }

    fn verdict(&self, attempt: Attempt) -> Result<Option<Verdict>, StorageError> {
        let changed = self.commits.verdicts.get(&attempt);
        changed.map_or_else(|| self.shard.verdict(attempt), |it| Ok(it.clone()))
    }

    fn set_verdict(&mut self, attempt: Attempt, verdict: Option<Verdict>) {
        self.commits.verdicts.insert(attempt, verdict);
    }

    fn marks(&self) -> Marks {
        self.commits.marks.unwrap_or_else(|| self.shard.view.read().commit_marks)
    }

    fn set_marks(&mut self, marks: Marks) {
        self.commits.marks = Some(marks);
    }

    fn set_link(&mut self, peer: RegionId, setting: LinkSetting) {
        let links = self.links.get_or_insert_with(|| self.shard.view.read().links.clone());
        links.insert(peer, setting);
    }

    fn roster(&self) -> Roster {
        let changed = self.roster.as_deref().cloned();
        changed.unwrap_or_else(|| (*self.shard.view.read().roster).clone())
    }

    fn set_roster(&mut self, roster: Roster) {
        let result = self.delete_user_data_if_replaced(&roster);
        self.defer_error(result);
        self.roster = Some(Arc::new(roster));
    }

    fn sealed(&self) -> Option<Arc<Sealed>> {
        self.seal.as_ref().map(|it| Arc::clone(&it.sealed))
    }

    fn set_sealed(&mut self, sealed: Sealed) {
        self.record_seal(sealed);
    }

    fn position(&self) -> Option<split::Position> {
        self.position
    }

    fn set_position(&mut self, position: split::Position) {
        self.position = Some(position);
        self.batch.put(self.keys.meta(Meta::Position), encode_meta(&position));
    }

    fn namespaces(&self) -> BTreeSet<NamespaceId> {
        &self.stored_namespaces | &self.overlay.namespaces()
    }

    fn members(&self) -> Members {
        self.members.clone().unwrap_or_else(|| self.shard.view.read().members.clone())
    }

    fn member(&self, region: RegionId) -> Member {
        let changed = self.members.as_ref().map(|members| members.get(region));
        changed.unwrap_or_else(|| self.shard.view.read().members.get(region))
    }

    fn set_members(&mut self, members: Members) {
        self.members = Some(members);
    }

    fn policy(&self, namespace: NamespaceId) -> Option<Arc<Recorded>> {
        match self.policies.get(&namespace) {
            Some(changed) => changed.clone(),
            None => self.shard.view.read().policies.get(&namespace).cloned(),
        }
    }

    fn set_policy(&mut self, namespace: NamespaceId, recorded: Option<Recorded>) {
        self.policies.insert(namespace, recorded.map(Arc::new));
    }

    fn namespaces_with_policy(&self) -> Vec<NamespaceId> {
        let mut all: BTreeSet<_> = self.shard.view.read().policies.keys().copied().collect();
        all.extend(self.policies.keys());
        all.into_iter().filter(|&namespace| self.policy(namespace).is_some()).collect()
    }

    fn erase(&mut self, namespace: NamespaceId, erasure: Erasure<'_>) {
        let result = self.try_erase(namespace, erasure);
        self.defer_error(result);
    }

    fn start_over(&mut self, known: &BTreeMap<NamespaceId, VersionVector>) {
        let result = self.try_start_over(known, None);
        self.defer_error(result);
    }

    fn add_reviewed(&mut self, namespace: NamespaceId, key: &Bytes, sibling: &Sibling) {
        let value = encode_review(DROPPED_BY_REPAIR, sibling);
        self.batch.put(self.keys.review(namespace, key, sibling.dot), value);
    }

    fn remove_reviewed(&mut self, namespace: NamespaceId, key: &Bytes, dot: Dot) {
        self.batch.delete(self.keys.review(namespace, key, dot));
    }

    fn logged(
        &self,
        namespace: NamespaceId,
        actor: Actor,
        first_seq: u64,
    ) -> Result<Option<Bytes>, StorageError> {
        // Trimmed in this run or before. The result must not depend on how entries are grouped into
        // runs.
        let is_trimmed = |trimmed: &VersionVector| first_seq <= trimmed.get(actor);
        let trimmed_here = self.overlay.trimmed.get(&namespace).is_some_and(is_trimmed);
        let trimmed_before = || {
            self.viewed(namespace, |view| {
                Some(view.trimmed.get(&namespace).is_some_and(is_trimmed))
            })
        };
        if trimmed_here || trimmed_before() {
            return Ok(None);
        }
        let is_erased_here = || {
            let erasures = self.overlay.log_erasures.get(&namespace);
            erasures.is_some_and(|all| all.contains_key(&Dot { actor, seq: first_seq }))
        };
        let appended = self.overlay.appended.get(&(namespace, actor));
        match appended.and_then(|all| all.changes.iter().find(|it| it.first_seq == first_seq)) {
            Some(appended) => Ok(appended.erased().is_none().then(|| appended.encoded.clone())),
            None if self.has_erased(namespace) || is_erased_here() => Ok(None),
            None if in_memory::is_active() && LOG_READS_IN_MEMORY_MAX <= self.log_reads.get() => {
                Err(StorageError::WouldBlock)
            }
            None => {
                self.log_reads.update(|count| count + 1);
                self.shard.logged(namespace, actor, first_seq)
            }
        }
    }

    fn append_change(&mut self, namespace: NamespaceId, change: &Change) {
        let result = self.try_append(namespace, change);
        self.defer_error(result);
    }

    fn trim_changes(&mut self, namespace: NamespaceId, upto: &VersionVector) {
        let result = self.try_trim(namespace, upto);
        self.defer_error(result);
    }

    fn erase_logged(&mut self, command: &command::EraseLogged) {
        let result = self.try_erase_logged(command);
        self.defer_error(result);
    }

    fn drop_trimmed(&mut self, namespace: NamespaceId) {
        self.overlay.log_erasures.entry(namespace).or_default();
    }

    fn add_to_ledger(&mut self, namespace: NamespaceId, entry: LedgerEntry) {
        let (shard, is_empty) = (self.shard, self.has_erased(namespace));
        let is_new = self.overlay.ledger.add(shard, is_empty, namespace, &entry);
        if self.defer_error(is_new) == Some(true) {
            self.tally.count_conflict(self.branch, &entry);
        }
    }

    fn remove_from_ledger(&mut self, namespace: NamespaceId, position: LedgerPosition) {
        let (shard, is_empty) = (self.shard, self.has_erased(namespace));
        let result = self.overlay.ledger.remove(shard, is_empty, namespace, position);
        self.defer_error(result);
    }

    fn review_in_ledger(
        &mut self,
        namespace: NamespaceId,
        position: LedgerPosition,
        review: MarkChange,
    ) {
        let (shard, is_empty) = (self.shard, self.has_erased(namespace));
        let result = self.overlay.ledger.review(shard, is_empty, namespace, position, review);
        self.defer_error(result);
    }

    fn request_result(&self, request: RequestId) -> Result<Option<RequestResult>, StorageError> {
        if Bug::ForgottenRequest.is_on() {
            return Ok(None);
        }
        let found = self.overlay.requests.get(self.stored(), &self.applying.marks, request)?;
        found.map(|value| self.shard.decode_request_result(value)).transpose()
    }

    fn put_request_result(&mut self, request: RequestId, result: &RequestResult) {
        let (stored, marks, result) = (self.stored(), &mut self.applying.marks, result.to_bytes());
        let result = self.overlay.requests.put(stored, marks, request, result, self.is_packed);
        self.defer_error(result);
    }

    fn remove_request_result(&mut self, request: RequestId) {
        let stored = self.stored();
        let result = self.overlay.requests.remove(stored, &self.applying.marks, request);
        self.defer_error(result);
    }
}

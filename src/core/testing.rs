//! A shard's state in memory, for tests and simulation.

mod split;

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::Arc,
};

use bytes::Bytes;

use crate::{
    annex::{AnnexEntry, AnnexKey},
    branch::{Branch, Branches},
    change::Change,
    codec::Added,
    command::{Advance, AdvanceOutcome, Command, Fold, LinkSetting, Outcome, RequestResult, Stage},
    commit::{Attempt, Marks, Parts, Prepared, Verdict},
    execute::{Erasure, ShardState, execute, needs_review},
    hlc::HybridTime,
    id::{Actor, Dot, NamespaceId, RegionId, RequestId},
    index::{Assembler, Indexes},
    integrity::Integrity,
    ledger::{LedgerEntry, LedgerId, LedgerPosition, Mark, MarkChange},
    members::Members,
    merkle::{FAN_OUT, Tree, digest, leaf_of},
    policy::Recorded,
    record::{Record, Rule, Sibling},
    repair::{self, Recall, RecordDiff},
    roster::Roster,
    split::{Position, Sealed},
    staging::{Basis, Staging, each_unfolded},
    vector::VersionVector,
};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct MemoryState {
    pub records: BTreeMap<(NamespaceId, Bytes), Record>,
    pub frontiers: BTreeMap<NamespaceId, VersionVector>,
    /// The branch of the region's new writes.
    pub branch: u32,
    /// The release level of the commands.
    pub level: u32,
    pub branches: BTreeMap<NamespaceId, Branches>,
    pub closed: BTreeMap<NamespaceId, BTreeSet<Actor>>,
    pub integrity: BTreeMap<NamespaceId, Arc<Integrity>>,
    pub indexes: BTreeMap<NamespaceId, Arc<Indexes>>,
    pub staging: BTreeMap<NamespaceId, Staging>,
    pub staged: BTreeMap<(NamespaceId, Bytes), RecordDiff>,
    /// Change logs, by actor and first sequence number.
    pub changes: BTreeMap<(NamespaceId, Actor, u64), Change>,
    /// What erasures have removed from those changes.
    pub erased_changes: BTreeMap<(NamespaceId, Actor, u64), crate::erasure::Erased>,
    pub trimmed: BTreeMap<NamespaceId, VersionVector>,
    pub ledger: BTreeMap<(NamespaceId, LedgerId), LedgerEntry>,
    /// The marks of entries of the ledger.
    pub marks: BTreeMap<(NamespaceId, LedgerId), Mark>,
    pub annex: BTreeMap<(NamespaceId, AnnexKey), AnnexEntry>,
    pub links: BTreeMap<RegionId, LinkSetting>,
    pub roster: Roster,
    pub members: Members,
    pub policies: BTreeMap<NamespaceId, Arc<Recorded>>,
    /// Values that were kept for review.
    pub review: BTreeMap<(NamespaceId, Bytes, Dot), Sibling>,
    pub requests: BTreeMap<RequestId, RequestResult>,
    pub sealed: Option<Arc<Sealed>>,
    pub position: Option<Position>,
    pub parts: Parts,
    pub verdicts: BTreeMap<Attempt, Verdict>,
    pub commit_marks: Marks,
}

impl MemoryState {
    /// The changes that `frontier` does not cover, in causal order, up to the first gap of the log.
    pub fn changes_above(&self, namespace: NamespaceId, frontier: &VersionVector) -> Vec<Change> {
        let mut waiting: Vec<&Change> = self
            .changes
            .range((namespace, MIN_ACTOR, 0)..)
            .take_while(|((held, _, _), _)| *held == namespace)
            .filter(|(place, _)| !self.erased_changes.contains_key(place))
            .map(|(_, change)| change)
            .filter(|change| !frontier.covers(change.last()))
            .collect();
        let mut sent = frontier.clone();
        let mut ordered = Vec::new();
        let mut progress = true;
        while progress {
            progress = false;
            let mut done = BTreeSet::new();
            for (index, change) in waiting.iter().enumerate() {
                let is_next = change.first_seq == sent.get(change.actor) + 1;
                if is_next && sent.covers_all(&change.depends_on) {
                    sent.add(change.last());
                    ordered.push((*change).clone());
                    done.insert(index);
                    progress = true;
                }
            }
            let mut index = 0;
            waiting.retain(|_| {
                index += 1;
                !done.contains(&(index - 1))
            });
        }
        ordered
    }

    /// The keys and records of a namespace, in order of the keys.
    pub fn records_in(&self, namespace: NamespaceId) -> impl Iterator<Item = (&Bytes, &Record)> {
        let all = self.records.range((namespace, Bytes::new())..);
        all.take_while(move |((held, _), _)| *held == namespace)
            .map(|((_, key), record)| (key, record))
    }

    /// The entries that a store must have for these records, each with the id of its index.
    pub fn index_entries(&self) -> BTreeSet<(NamespaceId, u64, Bytes)> {
        let mut entries = BTreeSet::new();
        for (&namespace, indexes) in &self.indexes {
            let mut assembler = Assembler::new(indexes.rule);
            let live = self.records_in(namespace).filter(|(_, record)| !record.is_dead());
            let mut values =
                Vec::from_iter(live.filter_map(|(key, record)| assembler.add(key, record)));
            values.extend(assembler.finish());
            for (&id, build) in &indexes.builds {
                let derived =
                    values.iter().flat_map(|value| build.entries(&value.key, &value.parse()));
                entries.extend(derived.map(|entry| (namespace, id, entry)));
            }
        }
        entries
    }

    /// The sum that readers see of the only counter in a namespace.
    pub fn shown_sum(&self, namespace: NamespaceId) -> i128 {
        let all = || self.records_in(namespace).map(|(key, record)| (key.clone(), record.clone()));
        let has_record = |key: &[u8]| self.record(namespace, key).map(|it| it.is_some());
        let amount = |(key, mut record): (Bytes, Record)| {
            let shares = |_| Ok(all().collect());
            let Ok(()) = crate::bounded::hide_duplicates(&key, &mut record, shares, has_record);
            crate::typed::share_amount(&record)
        };
        all().map(amount).sum()
    }

    /// The ledger entries that a receiver which has applied `known` may lack.
    pub fn missing_ledger_entries(
        &self,
        namespace: NamespaceId,
        known: &VersionVector,
        differing: &[u8],
    ) -> Vec<LedgerEntry> {
        let of_namespace = self.ledger.iter().filter(|((held, _), _)| *held == namespace);
        let is_lacking = |entry: &&LedgerEntry| {
            let record = |key: &[u8]| self.record(namespace, key);
            let Ok(lacks) = repair::lacks_entry(known, entry, differing, record);
            lacks
        };
        of_namespace.map(|(_, entry)| entry).filter(is_lacking).cloned().collect()
    }

    /// The records of a namespace as readers see them.
    pub fn visible_records(&self, namespace: NamespaceId) -> BTreeMap<Bytes, Record> {
        let mut records: BTreeMap<Bytes, Record> =
            self.records_in(namespace).map(|(key, record)| (key.clone(), record.clone())).collect();
        if let Some(folding) = self.staging.get(&namespace).and_then(|it| it.folding.as_ref()) {
            self.fold(namespace, &folding.basis, &mut records);
        }
        records
    }

    /// The namespaces with any data or metadata, except a policy.
    fn mentioned_namespaces(&self) -> BTreeSet<NamespaceId> {
        let mut all = self.namespaces();
        all.extend(self.trimmed.keys().chain(self.branches.keys()).chain(self.closed.keys()));
        all.extend(self.annex.keys().map(|(id, _)| *id).chain(self.indexes.keys().copied()));
        all.extend(self.changes.keys().map(|(id, ..)| *id));
        all
    }

    /// See [`Integrity::forgotten`].
    pub fn forgotten(&self, namespace: NamespaceId) -> VersionVector {
        let stored = self.integrity.get(&namespace).map(|it| it.forgotten.clone());
        stored.unwrap_or_else(|| self.frontier(namespace))
    }

    /// The basis of a repair of this state.
    pub fn basis(&self, namespace: NamespaceId, rule: Rule, source: [&VersionVector; 2]) -> Basis {
        let (applied, [source_frontier, forgotten]) = (self.frontier(namespace), source);
        let by_receiver = source_frontier.covers_all(&self.forgotten(namespace));
        let recall =
            Recall { by_receiver, by_source: applied.covers_all(forgotten), is_active: true };
        Basis {
            recall: Added(Some(recall)),
            rule,
            applied,
            source_frontier: source_frontier.clone(),
        }
    }

    /// Whether all visible records are folded in.
    pub fn is_folded(&self, namespace: NamespaceId) -> bool {
        self.staging.get(&namespace).is_none_or(|staging| staging.folding.is_none())
    }

    fn fold(&self, namespace: NamespaceId, basis: &Basis, records: &mut BTreeMap<Bytes, Record>) {
        for ((_, key), diff) in self.staged.iter().filter(|((held, _), _)| *held == namespace) {
            let record = records.entry(key.clone()).or_default();
            *record = basis.fold(record, diff).0;
        }
    }

    /// The Merkle tree, computed from all records.
    pub fn tree(&self, namespace: NamespaceId) -> Tree {
        let mut tree = Tree::default();
        for (key, record) in self.records_in(namespace) {
            tree.toggle(leaf_of(key), digest(key, record));
        }
        tree
    }

    pub fn latest_time(&self) -> HybridTime {
        let records = self.records.values().map(Record::latest_time);
        let ledger = self.ledger.values().map(|entry| entry.recorded_at);
        records.chain(ledger).max().unwrap_or(HybridTime::ZERO)
    }

    /// The keys and records with a value in a leaf.
    pub fn leaf(&self, namespace: NamespaceId, leaf: u16) -> Vec<(Bytes, Record)> {
        let live = self.records_in(namespace).filter(|(_, record)| !record.is_dead());
        let in_leaf = live.filter(|(key, _)| leaf_of(key) == leaf);
        in_leaf.map(|(key, record)| (key.clone(), record.clone())).collect()
    }

    /// A receiver's keys in a leaf, with the digests that they will have when all staged records
    /// are folded in.
    pub fn list(&self, namespace: NamespaceId, leaf: u16, basis: &Basis) -> Vec<(Bytes, u64)> {
        let mut records: BTreeMap<Bytes, Record> =
            self.records_in(namespace).map(|(key, record)| (key.clone(), record.clone())).collect();
        for (key, record) in self.reusable(namespace, basis) {
            records.extend(record.map(|record| (key.clone(), record)));
        }
        let live = records.into_iter().filter(|(key, it)| leaf_of(key) == leaf && !it.is_dead());
        live.map(|(key, record)| (key.clone(), digest(&key, &record))).collect()
    }

    /// The staged keys that this comparison cannot reuse: those outside `leaves`, which no longer
    /// differ, and those for which [`Basis::reusable`] returns `None`.
    pub fn outdated_keys(
        &self,
        namespace: NamespaceId,
        leaves: &[u16],
        basis: &Basis,
    ) -> Vec<Bytes> {
        let staged = self.reusable(namespace, basis);
        let outdated = staged.filter(|(key, it)| it.is_none() || !leaves.contains(&leaf_of(key)));
        outdated.map(|(key, _)| key.clone()).collect()
    }

    fn reusable(
        &self,
        namespace: NamespaceId,
        basis: &Basis,
    ) -> impl Iterator<Item = (&Bytes, Option<Record>)> {
        let staged = self.staged.iter().filter(move |((held, _), _)| *held == namespace);
        staged.map(move |((_, key), diff)| {
            let mine = self.records.get(&(namespace, key.clone())).cloned().unwrap_or_default();
            (key, basis.reusable(&mine, diff))
        })
    }
}

/// A repair of one region from another, while neither changes.
#[derive(Clone, Debug)]
pub struct MemoryRepair {
    pub namespace: NamespaceId,
    pub rule: Rule,
    pub local: Actor,
    pub source: Actor,
}

impl MemoryRepair {
    /// The commands that repair `receiver`, in order: stages of at most `page` records, the
    /// advance, and a fold. The source must have folded in all of its own visible records.
    pub fn commands(
        &self,
        receiver: &MemoryState,
        source: &MemoryState,
        page: usize,
    ) -> Vec<Command> {
        let Self { namespace, rule, local, source: from } = *self;
        let fold = Command::Fold(Fold { namespace, keys: u32::MAX, bytes: u32::MAX });
        let time = receiver.latest_time().max(source.latest_time());
        let stage = |outdated_keys, diffs, ledger| {
            let source = from;
            Command::Stage(Stage { namespace, local, source, time, outdated_keys, diffs, ledger })
        };
        // Completes an earlier repair, and drops what another source had staged.
        let mut commands = vec![fold.clone(), stage(Vec::new(), Vec::new(), Vec::new())];
        let mut receiver = receiver.clone();
        for command in &commands {
            let Ok(_) = execute(&mut receiver, command);
        }
        let (known, source_frontier) = (receiver.frontier(namespace), source.frontier(namespace));
        let forgotten = source.forgotten(namespace);
        let basis = receiver.basis(namespace, rule, [&source_frontier, &forgotten]);
        let (mine, theirs) = (receiver.tree(namespace), source.tree(namespace));
        let nodes = repair::differing_nodes(&mine.nodes(), &theirs.nodes());
        let leaves = nodes.iter().flat_map(|&high| {
            let block = theirs.block(high).unwrap_or([0; FAN_OUT]);
            repair::differing_leaves(&mine, high, &block)
        });
        let leaves: Vec<u16> = leaves.collect();
        let ledger = source.missing_ledger_entries(namespace, &known, &nodes);
        let outdated_keys = receiver.outdated_keys(namespace, &leaves, &basis);
        commands.push(stage(outdated_keys, Vec::new(), ledger));
        let tombstones = source
            .records_in(namespace)
            .filter(|(_, record)| record.is_dead() && repair::lacks_tombstone(&known, record));
        let mut diffs: Vec<RecordDiff> =
            tombstones.map(|(key, record)| RecordDiff::new(key.clone(), record, &known)).collect();
        for leaf in leaves {
            let listed = receiver.list(namespace, leaf, &basis);
            let digests = listed.iter().map(|(_, digest)| *digest).collect();
            let found = repair::compare_leaf(&source.leaf(namespace, leaf), digests, &known);
            let sent_keys: Vec<Bytes> = found.diffs.iter().map(|it| it.key.clone()).collect();
            diffs.extend(repair::absent_diffs(&listed, &sent_keys, &found.unmatched_digests));
            diffs.extend(found.diffs);
        }
        let pages = diffs.chunks(page.max(1));
        commands.extend(pages.map(|page| stage(Vec::new(), page.to_vec(), Vec::new())));
        let branches = source.branches.get(&namespace).cloned().unwrap_or_default();
        let (since, source, forgotten) = (known, from, Added(Some(forgotten)));
        let advance = Advance {
            namespace,
            rule,
            local,
            source,
            time,
            since,
            source_frontier,
            branches,
            forgotten,
        };
        commands.extend([Command::Advance(advance), fold]);
        commands
    }
}

/// Whether a command of a repair was executed.
pub const fn is_repaired(outcome: &Outcome) -> bool {
    matches!(
        outcome,
        Outcome::Stage(Ok(Some(_)))
            | Outcome::Advance(Ok(AdvanceOutcome::Done(_)))
            | Outcome::Fold(_)
    )
}

const MIN_ACTOR: Actor = Actor { region: RegionId(0), incarnation: 0 };

impl ShardState for MemoryState {
    type Error = Infallible;

    fn record(&self, namespace: NamespaceId, key: &[u8]) -> Result<Option<Record>, Infallible> {
        Ok(self.records.get(&(namespace, Bytes::copy_from_slice(key))).cloned())
    }

    fn elements(
        &self,
        namespace: NamespaceId,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Record)>, Infallible> {
        let all = self.records.range((namespace, Bytes::copy_from_slice(from))..);
        let within = all
            .take_while(|((held, key), _)| *held == namespace && to.is_none_or(|to| key[..] < *to));
        let live = within.filter(|(_, record)| !record.is_dead());
        Ok(live.take(limit).map(|((_, key), record)| (key.clone(), record.clone())).collect())
    }

    fn put_record(&mut self, namespace: NamespaceId, key: &Bytes, record: Record) {
        self.records.insert((namespace, key.clone()), record);
    }

    fn remove_record(&mut self, namespace: NamespaceId, key: &Bytes) {
        self.records.remove(&(namespace, key.clone()));
    }

    fn frontier(&self, namespace: NamespaceId) -> VersionVector {
        self.frontiers.get(&namespace).cloned().unwrap_or_default()
    }

    fn annex(&mut self, namespace: NamespaceId, key: AnnexKey) -> Option<AnnexEntry> {
        self.annex.get(&(namespace, key)).cloned()
    }

    fn set_annex(&mut self, namespace: NamespaceId, key: AnnexKey, entry: Option<AnnexEntry>) {
        match entry {
            Some(entry) => self.annex.insert((namespace, key), entry),
            None => self.annex.remove(&(namespace, key)),
        };
    }

    fn set_frontier(&mut self, namespace: NamespaceId, frontier: VersionVector) {
        self.frontiers.insert(namespace, frontier);
    }

    fn level(&self) -> u32 {
        self.level
    }

    fn branch(&self) -> u32 {
        self.branch
    }

    fn last_branch(&self, namespace: NamespaceId, actor: Actor) -> Option<Branch> {
        self.branches.get(&namespace)?.last(actor)
    }

    fn branches(&self, namespace: NamespaceId) -> Branches {
        self.branches.get(&namespace).cloned().unwrap_or_default()
    }

    fn set_branches(&mut self, namespace: NamespaceId, branches: Branches) {
        self.branches.insert(namespace, branches);
    }

    fn closed(&self, namespace: NamespaceId) -> BTreeSet<Actor> {
        self.closed.get(&namespace).cloned().unwrap_or_default()
    }

    fn set_closed(&mut self, namespace: NamespaceId, closed: BTreeSet<Actor>) {
        self.closed.insert(namespace, closed);
    }

    fn integrity(&self, namespace: NamespaceId) -> Option<Arc<Integrity>> {
        self.integrity.get(&namespace).cloned()
    }

    fn set_integrity(&mut self, namespace: NamespaceId, integrity: Integrity) {
        self.integrity.insert(namespace, Arc::new(integrity));
    }

    fn indexes(&self, namespace: NamespaceId) -> Option<Arc<Indexes>> {
        self.indexes.get(&namespace).cloned()
    }

    fn set_indexes(&mut self, namespace: NamespaceId, indexes: Option<Indexes>) {
        match indexes {
            Some(indexes) => self.indexes.insert(namespace, Arc::new(indexes)),
            None => self.indexes.remove(&namespace),
        };
    }

    fn staging(&self, namespace: NamespaceId) -> Option<Staging> {
        self.staging.get(&namespace).cloned()
    }

    fn set_staging(&mut self, namespace: NamespaceId, staging: Option<Staging>) {
        if let Some(staging) = staging {
            self.staging.insert(namespace, staging);
        } else {
            self.staging.remove(&namespace);
            self.staged.retain(|(held, _), _| *held != namespace);
        }
    }

    fn staged(&self, namespace: NamespaceId, key: &[u8]) -> Result<Option<RecordDiff>, Infallible> {
        Ok(self.staged.get(&(namespace, Bytes::copy_from_slice(key))).cloned())
    }

    fn staged_keys(
        &self,
        namespace: NamespaceId,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Bytes>, Infallible> {
        let all = self.staged.range((namespace, Bytes::copy_from_slice(from))..);
        let within = all
            .take_while(|((held, key), _)| *held == namespace && to.is_none_or(|to| key[..] < *to));
        Ok(within.take(limit).map(|((_, key), _)| key.clone()).collect())
    }

    fn stage(&mut self, namespace: NamespaceId, diff: &RecordDiff) {
        self.staged.insert((namespace, diff.key.clone()), diff.clone());
    }

    fn unstage(&mut self, namespace: NamespaceId, key: &Bytes) {
        self.staged.remove(&(namespace, key.clone()));
    }

    fn logged(
        &self,
        namespace: NamespaceId,
        actor: Actor,
        first_seq: u64,
    ) -> Result<Option<Bytes>, Infallible> {
        let place = (namespace, actor, first_seq);
        let whole = self.changes.get(&place).filter(|_| !self.erased_changes.contains_key(&place));
        Ok(whole.map(Change::to_bytes))
    }

    fn parts(&self) -> &Parts {
        &self.parts
    }

    fn put_part(&mut self, attempt: Attempt, prepared: Prepared) {
        self.parts.insert(attempt, prepared);
    }

    fn remove_part(&mut self, attempt: Attempt) -> Option<Prepared> {
        self.parts.remove(attempt)
    }

    fn verdict(&self, attempt: Attempt) -> Result<Option<Verdict>, Infallible> {
        Ok(self.verdicts.get(&attempt).cloned())
    }

    fn set_verdict(&mut self, attempt: Attempt, verdict: Option<Verdict>) {
        self.verdicts.remove(&attempt);
        self.verdicts.extend(verdict.map(|it| (attempt, it)));
    }

    fn marks(&self) -> Marks {
        self.commit_marks
    }

    fn set_marks(&mut self, marks: Marks) {
        self.commit_marks = marks;
    }

    fn set_link(&mut self, peer: RegionId, setting: LinkSetting) {
        self.links.insert(peer, setting);
    }

    fn roster(&self) -> Roster {
        self.roster.clone()
    }

    fn set_roster(&mut self, roster: Roster) {
        self.roster = roster;
    }

    fn members(&self) -> Members {
        self.members.clone()
    }

    fn set_members(&mut self, members: Members) {
        self.members = members;
    }

    fn sealed(&self) -> Option<Arc<Sealed>> {
        self.sealed.clone()
    }

    fn set_sealed(&mut self, sealed: Sealed) {
        self.sealed = Some(Arc::new(sealed));
    }

    fn position(&self) -> Option<Position> {
        self.position
    }

    fn set_position(&mut self, position: Position) {
        self.position = Some(position);
    }

    fn namespaces(&self) -> BTreeSet<NamespaceId> {
        let mut all: BTreeSet<NamespaceId> = self.records.keys().map(|(id, _)| *id).collect();
        all.extend(self.frontiers.keys().chain(self.staging.keys()));
        all.extend(self.ledger.keys().map(|(id, _)| *id));
        all.extend(self.review.keys().map(|(id, ..)| *id));
        all
    }

    fn policy(&self, namespace: NamespaceId) -> Option<Arc<Recorded>> {
        self.policies.get(&namespace).cloned()
    }

    fn set_policy(&mut self, namespace: NamespaceId, recorded: Option<Recorded>) {
        match recorded {
            Some(recorded) => self.policies.insert(namespace, Arc::new(recorded)),
            None => self.policies.remove(&namespace),
        };
    }

    fn namespaces_with_policy(&self) -> Vec<NamespaceId> {
        self.policies.keys().copied().collect()
    }

    fn erase(&mut self, namespace: NamespaceId, erasure: Erasure<'_>) {
        match erasure {
            Erasure::Data => {}
            Erasure::Review(known) => {
                let mut review = Vec::new();
                let mut keep = |key: &Bytes, record: &Record| {
                    let kept = record.siblings().iter().filter(|it| needs_review(it, Some(known)));
                    review.extend(kept.map(|it| ((namespace, key.clone(), it.dot), it.clone())));
                };
                self.records_in(namespace).for_each(|(key, record)| keep(key, record));
                let Ok(()) = each_unfolded(self, namespace, &mut keep);
                self.review.extend(review);
            }
            Erasure::WithReviews => self.review.retain(|(held, ..), _| *held != namespace),
        }
        self.set_staging(namespace, None);
        self.records.retain(|(held, _), _| *held != namespace);
        self.changes.retain(|(held, ..), _| *held != namespace);
        self.erased_changes.retain(|(held, ..), _| *held != namespace);
        self.ledger.retain(|(held, _), _| *held != namespace);
        self.annex.retain(|(held, _), _| *held != namespace);
        self.marks.retain(|(held, _), _| *held != namespace);
        self.frontiers.remove(&namespace);
        self.trimmed.remove(&namespace);
        self.branches.remove(&namespace);
        self.closed.remove(&namespace);
        self.integrity.remove(&namespace);
        self.indexes.remove(&namespace);
    }

    fn start_over(&mut self, known: &BTreeMap<NamespaceId, VersionVector>) {
        let mut all = self.mentioned_namespaces();
        all.retain(|namespace| !self.policies.contains_key(namespace));
        for namespace in all {
            let known = known.get(&namespace).cloned().unwrap_or_default();
            self.erase(namespace, Erasure::Review(&known));
        }
        self.requests.clear();
    }

    fn add_reviewed(&mut self, namespace: NamespaceId, key: &Bytes, sibling: &Sibling) {
        self.review.insert((namespace, key.clone(), sibling.dot), sibling.clone());
    }

    fn remove_reviewed(&mut self, namespace: NamespaceId, key: &Bytes, dot: Dot) {
        self.review.remove(&(namespace, key.clone(), dot));
    }

    fn append_change(&mut self, namespace: NamespaceId, change: &Change) {
        self.changes.insert((namespace, change.actor, change.first_seq), change.clone());
    }

    fn trim_changes(&mut self, namespace: NamespaceId, upto: &VersionVector) {
        let mut trimmed = self.trimmed.get(&namespace).cloned().unwrap_or_default();
        for (actor, seq) in upto.iter() {
            let last =
                self.changes.range((namespace, actor, 0)..=(namespace, actor, seq)).next_back();
            // Changes are trimmed as a whole.
            let end = match last {
                Some((_, change)) if seq < change.last().seq => change.first_seq - 1,
                Some(_) | None => seq,
            };
            trimmed.advance(actor, end);
        }
        if trimmed.is_empty() {
            return;
        }
        let is_gone = |change: &Change| trimmed.covers(change.last());
        self.changes.retain(|(held, ..), change| *held != namespace || !is_gone(change));
        self.erased_changes.retain(|place, _| self.changes.contains_key(place));
        self.trimmed.insert(namespace, trimmed);
    }

    fn erase_logged(&mut self, command: &crate::command::EraseLogged) {
        for (first, seqs) in &command.changes {
            let place = (command.namespace, first.actor, first.seq);
            let Some(change) = self.changes.get_mut(&place) else { continue };
            change.erase(seqs, command.erased);
            // The tags of a request depend on the writes.
            if let Ok(decoded) = Change::from_bytes(change.to_bytes()) {
                *change = decoded;
            }
            let erased = self.erased_changes.entry(place).or_insert(command.erased);
            *erased = command.erased.max(*erased);
        }
    }

    fn add_to_ledger(&mut self, namespace: NamespaceId, entry: LedgerEntry) {
        self.ledger.entry((namespace, entry.id(namespace))).or_insert(entry);
    }

    fn remove_from_ledger(&mut self, namespace: NamespaceId, position: LedgerPosition) {
        let entry = self.ledger.get(&(namespace, position.id));
        if entry.is_some_and(|entry| entry.recorded_at == position.recorded_at) {
            self.ledger.remove(&(namespace, position.id));
            self.marks.remove(&(namespace, position.id));
        }
    }

    fn review_in_ledger(
        &mut self,
        namespace: NamespaceId,
        position: LedgerPosition,
        review: MarkChange,
    ) {
        let id = (namespace, position.id);
        if self.ledger.get(&id).is_some_and(|entry| entry.recorded_at == position.recorded_at) {
            let mark = self.marks.remove(&id).unwrap_or_default().after(review);
            self.marks.extend((mark != Mark::default()).then_some((id, mark)));
        }
    }

    fn request_result(&self, request: RequestId) -> Result<Option<RequestResult>, Infallible> {
        Ok(self.requests.get(&request).cloned())
    }

    fn put_request_result(&mut self, request: RequestId, result: &RequestResult) {
        self.requests.insert(request, result.clone());
    }

    fn remove_request_result(&mut self, request: RequestId) {
        self.requests.remove(&request);
    }
}

/// As `sized` of the tests' support, which would link the server.
#[cfg(test)]
pub(crate) fn sized<T>(small: T, full: T) -> T {
    if std::env::var_os("TOMBOLO_FULL_SIZE").is_some() { full } else { small }
}

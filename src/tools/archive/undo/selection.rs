//! Finds the writes that the plans select, and sorts the histories of their keys.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use tombolo_core::{
    Change, Content, Dot, HybridTime, Record, ShardId, VersionVector,
    codec::{fields, variants},
    element::user_key,
    element::{Element, Part},
    intent::{Intent, IntentKind},
    merkle::position_of,
    record::Delta,
    repair::RecordDiff,
    stamp::Purpose,
};

use super::{
    history::Data,
    plan::{KnownPlans, purpose_of},
};
use crate::{
    Error, Progress,
    log::{CommitId, Entry, Single},
    spool::{Sorter, decode},
};

/// Who has made a write: the user, the number of the region, and the client.
pub type Author = (Bytes, u32, Option<u64>);

/// What one change does to one user's key.
#[derive(Clone, Debug)]
pub(super) struct Event {
    /// What its origin had applied before.
    pub(super) seen: VersionVector,
    pub(super) made: HybridTime,
    /// The same in milliseconds since the Unix epoch, or later if the stamp is provably too early.
    pub(super) not_before: u64,
    /// When the follower read it.
    pub(super) archived: HybridTime,
    pub(super) purpose: Purpose,
    /// The plans that select it by itself, including cancelled ones.
    pub(super) plans: Vec<u64>,
    /// Its position among the [`Selection::commits`].
    pub(super) commit: Option<usize>,
    /// Whether the backup has it already.
    pub(super) is_in_backup: bool,
    /// At least one.
    pub(super) writes: Vec<Single>,
    /// Those of its writes, if the change has recorded them.
    intents: Option<Vec<Intent>>,
}

fields!(Event {
    seen,
    made,
    not_before,
    archived,
    purpose,
    plans,
    commit,
    is_in_backup,
    writes,
    intents
});

impl Event {
    pub(super) fn dot(&self) -> Dot {
        self.writes[0].0.sibling.dot
    }

    /// The additions to this user's key that an erasure had turned into deletions when the follower read them.
    pub(super) fn blank_additions<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = &'a Delta> {
        self.writes.iter().map(|write| &write.0).filter(move |write| {
            self.purpose != Purpose::Upkeep
                && write.sibling.content == Content::Tombstone
                && write.key != key
                && matches!(
                    Element::from_key(&write.key),
                    Some(Element { part: Part::Share(_), .. })
                )
        })
    }

    pub(super) fn has_only_blank_additions(&self, key: &[u8]) -> bool {
        self.blank_additions(key).count() == self.writes.len()
    }

    /// `None` if the change does not say what its request has asked for.
    pub(super) fn intent_of(&self, write: &Delta) -> Option<&Intent> {
        static PLAIN: Intent = Intent {
            first_seq: 0,
            count: 0,
            context: None,
            deadline: None,
            kind: IntentKind::Plain,
        };
        Some(Intent::find(self.intents.as_ref()?, write.sibling.dot.seq).unwrap_or(&PLAIN))
    }
}

fn intents_of(change: &Change, writes: &[&Delta]) -> Option<Vec<Intent>> {
    let all = change.stamp.as_ref()?.intents.as_ref()?;
    let mut found =
        Vec::from_iter(writes.iter().filter_map(|write| Intent::find(all, write.sibling.dot.seq)));
    found.dedup_by_key(|intent| intent.first_seq);
    Some(found.into_iter().cloned().collect())
}

/// The history of a key begins with its records in the backup.
pub(super) enum Item {
    Record(Bytes, Record),
    Event(Event),
}

variants!(Item { 0 = Record(key, record), 1 = Event(event) });

/// A commit with several keys that a plan selects.
#[derive(Debug, Default)]
pub(super) struct Commit {
    /// Including cancelled ones.
    pub(super) plans: Vec<u64>,
    pub(super) keys: Vec<Bytes>,
    /// The hashes of its keys in the shards from which it has no part.
    lacking: Option<Vec<u64>>,
    /// Whether only some of its keys have the prefix of the plan that is run.
    pub(super) is_divided: bool,
}

impl Commit {
    pub(super) fn is_whole(&self) -> bool {
        self.lacking.as_ref().is_none_or(Vec::is_empty)
    }
}

pub(super) struct Selection {
    pub(super) commits: Vec<Commit>,
    /// The items of each affected key.
    pub(super) histories: Sorter,
    /// How many writes of keys the plan that is run selects.
    pub(super) authors: BTreeMap<Author, u64>,
    /// When the last of them was made, by the number of its region.
    pub(super) latest: BTreeMap<u32, u64>,
}

impl Selection {
    pub(super) fn new(
        data: &mut Data,
        (plans, own): (&KnownPlans, u64),
        progress: &mut Progress<'_>,
    ) -> Result<Self, Error> {
        let (tree, mut affected) = (data.log.tree, HashSet::new());
        let (ids, commits) = find_commits(data, (plans, own))?;
        let mut selection = Self {
            commits,
            histories: Sorter::new()?,
            authors: BTreeMap::new(),
            latest: BTreeMap::new(),
        };
        // The plans that select a key of an entry by itself, and its commit if that is selected.
        let judge = |commits: &[Commit], entry: &Entry, key: &[u8]| {
            let commit = ids.get(&entry.commit_id()).copied();
            let mut single = plans.matching(entry, tree);
            single.retain(|(_, filter)| {
                key.starts_with(&filter.prefix) && (commit.is_none() || filter.by_key)
            });
            (
                Vec::from_iter(single.into_iter().map(|(id, _)| id)),
                commit.filter(|&it| !commits[it].plans.is_empty()),
            )
        };
        for entry in data.log.entries()? {
            let entry = entry?;
            for key in entry.writes(tree).into_keys() {
                let (single, commit) = judge(&selection.commits, &entry, &key);
                // A false match only costs time.
                affected
                    .extend((!single.is_empty() || commit.is_some()).then(|| position_of(&key)));
                if single.contains(&own)
                    || commit.is_some_and(|it| selection.commits[it].plans.contains(&own))
                {
                    selection.count(&entry.change);
                }
            }
        }
        for (number, item) in data.records.items()?.enumerate().take_while(|_| !affected.is_empty())
        {
            let (shard, encoded): (ShardId, Bytes) = decode(item?)?;
            let key = user_key(data.rule, &RecordDiff::from_bytes(encoded.clone())?.key);
            if affected.contains(&position_of(&key)) {
                let (stored, record) = data.base.record(shard, data.namespace, encoded)?;
                selection.histories.push(0, &key, &Item::Record(stored, record))?;
            }
            progress.show(|| format!("searched {number} records of the backup"));
        }
        for (number, entry) in data.log.entries()?.enumerate() {
            let entry = entry?;
            for (key, writes) in entry
                .writes(tree)
                .into_iter()
                .filter(|(key, _)| affected.contains(&position_of(key)))
            {
                let (change, (plans, commit)) =
                    (&entry.change, judge(&selection.commits, &entry, &key));
                let is_in_backup = data.base.has(data.namespace, &key, writes[0].sibling.dot);
                let intents = intents_of(change, &writes);
                let writes = writes.into_iter().cloned().map(Single).collect();
                let (seen, made, purpose) =
                    (change.depends_on.clone(), change.made(), purpose_of(change));
                selection.histories.push(
                    0,
                    &key,
                    &Item::Event(Event {
                        seen,
                        made,
                        not_before: data.horizon_of_misdated(&entry).unwrap_or(made.physical_ms()),
                        archived: entry.archived,
                        purpose,
                        plans,
                        commit,
                        is_in_backup,
                        writes,
                        intents,
                    }),
                )?;
            }
            progress.show(|| format!("searched {number} changes"));
        }
        Ok(selection)
    }

    fn count(&mut self, change: &Change) {
        let user = change
            .stamp
            .as_ref()
            .map(|stamp| Bytes::copy_from_slice(&stamp.user))
            .unwrap_or_default();
        *self.authors.entry((user, change.actor.region.0.into(), change.client())).or_default() +=
            1;
        let latest = self.latest.entry(change.actor.region.0.into()).or_default();
        *latest = change.made().physical_ms().max(*latest);
    }
}

/// The commits of which a plan selects a part, and their positions.
fn find_commits(
    data: &mut Data,
    (plans, own): (&KnownPlans, u64),
) -> Result<(BTreeMap<CommitId, usize>, Vec<Commit>), Error> {
    let (tree, mut ids, mut commits) = (data.log.tree, BTreeMap::new(), Vec::<Commit>::new());
    for entry in data.log.entries()? {
        let entry = entry?;
        let mut matching = plans.matching(&entry, tree);
        matching
            .retain(|(_, filter)| !filter.by_key && purpose_of(&entry.change) == Purpose::Request);
        if !matching.is_empty()
            && (entry.writes(tree).len() > 1 || !entry.other_parts(tree).is_empty())
        {
            let position = *ids.entry(entry.commit_id()).or_insert(commits.len());
            commits.resize_with(ids.len(), Commit::default);
            commits[position].plans.extend(matching.into_iter().map(|(id, _)| id));
        }
    }
    // The parts of a commit may have different times.
    for entry in data.log.entries()?.take_while(|_| !ids.is_empty()) {
        let entry = entry?;
        if let Some(commit) = ids.get(&entry.commit_id()).map(|&position| &mut commits[position]) {
            commit
                .keys
                .extend(entry.writes(tree).into_keys().map(|key| Bytes::copy_from_slice(&key)));
            entry.remove_own(tree, commit.lacking.get_or_insert_with(|| entry.other_parts(tree)));
        }
    }
    for Commit { plans: selecting, keys, is_divided, .. } in &mut commits {
        let inside = |id: u64| {
            keys.iter()
                .filter(|key| plans.filter(id).is_some_and(|it| key.starts_with(&it.prefix)))
                .count()
        };
        *is_divided = selecting.contains(&own) && (1..keys.len()).contains(&inside(own));
        selecting.retain(|&id| inside(id) == keys.len());
    }
    Ok((ids, commits))
}

//! Documents. Which nodes an edit writes depends on the whole document that it finds, and that decides how it merges with
//! concurrent edits. So the replay keeps the versions of each node, and carries out an edit on the kept document as the edit's
//! origin would have had it.
//!
//! The rules are those of `core/execute/document.rs`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tombolo_core::{
    Content, Dot, HybridTime, Record, VersionVector,
    document::{Nodes, OBJECT, is_root, node_key, shown},
    element::Element,
    intent::{IntentKind, PatchIntent},
    record::{Delta, Sibling},
    stamp::Purpose,
};

use super::{Class, Event, LACKS_INTENT, Replay, names, seen_before, timeline::Timeline};
use crate::log::Single;

/// The versions of a document are merged when they take this much memory.
const VERSIONS_BYTES_MAX: usize = if cfg!(test) { 64 << 10 } else { 64 << 20 };
/// What a version of a node takes beside its data.
const VERSION_BYTES: usize = 256;

type Path = Vec<Bytes>;
/// The nodes of a document that readers see.
type Fields = BTreeMap<Path, Bytes>;

/// Each version has the siblings that a write has left in its region, and what that write had seen.
#[derive(Default)]
struct NodeVersions {
    first: (VersionVector, Vec<Sibling>),
    later: Timeline<Vec<Sibling>>,
}

impl NodeVersions {
    /// The siblings in a region that has seen these writes.
    fn siblings(&self, seen: &VersionVector) -> Vec<Sibling> {
        let later = self.later.latest(seen).into_iter().map(|(_, version)| version);
        let versions = Vec::from_iter(later.chain([&self.first]));
        let survives = |held: &&Sibling| {
            seen.covers(held.dot)
                && versions.iter().all(|(known, left)| {
                    !known.covers(held.dot) || left.iter().any(|other| other.dot == held.dot)
                })
        };
        let all = versions.iter().flat_map(|(_, left)| left).filter(survives);
        BTreeMap::from_iter(all.map(|held| (held.dot, held))).into_values().cloned().collect()
    }
}

#[derive(Default)]
pub(super) struct KeptDocument {
    nodes: BTreeMap<Path, NodeVersions>,
    writes: VersionVector,
    /// The writes that the first versions have merged.
    merged: VersionVector,
    bytes: usize,
    /// The values that removed writes have assigned.
    removed: BTreeSet<Dot>,
    /// The nodes in which a kept put has repeated such a value.
    repeated: BTreeSet<(Path, Dot)>,
}

impl KeptDocument {
    pub(super) fn begin_with(&mut self, path: Path, record: &Record) {
        self.nodes.entry(path).or_default().first =
            (record.context().clone(), record.siblings().to_vec());
        self.writes.join(record.context());
        self.merged.join(record.context());
    }

    pub(super) fn note_removed(&mut self, write: &Sibling) {
        self.removed.extend(write.content.live_at(HybridTime::ZERO).map(|_| write.dot));
    }

    /// Drops all values that an event has seen.
    pub(super) fn forget(&mut self, event: &Event) {
        self.writes.add(event.dot());
        self.nodes
            .values_mut()
            .for_each(|node| node.later.add(event.dot(), &event.seen, Vec::new()));
    }

    /// Adds a write that replaces the siblings which it has seen, except those for which `is_left` holds.
    fn write(
        &mut self,
        path: Path,
        seen: &VersionVector,
        write: Sibling,
        is_left: impl Fn(&Sibling) -> bool,
    ) {
        let dot = write.dot;
        self.writes.add(dot);
        self.bytes += VERSION_BYTES + write.content.data().map_or(0, Bytes::len);
        let node = self.nodes.entry(path).or_default();
        let mut siblings = node.siblings(seen);
        siblings.retain(|held| held.content.is_present() && is_left(held));
        if write.content.is_present() || write.content == Content::Removed {
            siblings.push(write);
        }
        node.later.add(dot, seen, siblings);
    }

    fn limit_versions(&mut self) {
        if VERSIONS_BYTES_MAX <= self.bytes {
            for node in self.nodes.values_mut() {
                let first = (self.writes.clone(), node.siblings(&self.writes));
                *node = NodeVersions { first, later: Timeline::default() };
            }
            self.merged = self.writes.clone();
            self.bytes = 0;
        }
    }

    /// The siblings of each record in the end. Fails if the key must be left.
    pub(super) fn records(
        &self,
        key: &Bytes,
    ) -> Result<BTreeMap<Bytes, Vec<Sibling>>, &'static str> {
        let mut records = BTreeMap::new();
        for (path, node) in &self.nodes {
            let siblings = node.siblings(&self.writes);
            if siblings.iter().any(|held| self.repeated.contains(&(path.clone(), held.dot))) {
                return Err("a later put has repeated a field that a selected write had changed");
            }
            records.insert(node_key(key, path), siblings);
        }
        Ok(records)
    }
}

fn path_of(key: &[u8]) -> Path {
    Element::from_key(key).map(|element| element.path).unwrap_or_default()
}

fn is_object(value: &Bytes) -> bool {
    *value == OBJECT
}

/// The document in some records, and its deadline.
fn assemble(records: &BTreeMap<Bytes, Record>, now: HybridTime) -> (Fields, Option<HybridTime>) {
    let mut nodes = Nodes::default().at_time(now);
    records.iter().for_each(|(key, record)| nodes.add(key, record));
    let fields = records.keys().filter_map(|key| {
        let path = path_of(key);
        let text = nodes.document().at(&path).to_text();
        let value = if *text.first()? == b'{' { Bytes::from_static(OBJECT) } else { text };
        Some((path, value))
    });
    (fields.collect(), nodes.deadline())
}

/// Makes objects of the nodes above a path, and replaces all at the path.
fn assign(fields: &mut Fields, path: &[Bytes], value: Option<&Bytes>) {
    if !value.is_some_and(is_object) {
        fields.retain(|other, _| !other.starts_with(path));
    }
    fields
        .extend((0..path.len()).map(|depth| (path[..depth].to_vec(), Bytes::from_static(OBJECT))));
    fields.extend(value.map(|value| (path.to_vec(), value.clone())));
}

/// What an edit makes of the kept document.
#[derive(Default)]
struct Edited {
    after: Fields,
    /// The nodes that it assigns even if they have that value already.
    named: BTreeSet<Path>,
    deadline: Option<HybridTime>,
    is_put: bool,
}

/// Applies the patch that has made these writes.
fn apply_patch(before: &Fields, writes: &[Single], patch: &PatchIntent) -> Edited {
    let mut edited = Edited { after: before.clone(), ..Edited::default() };
    let mut parents = BTreeSet::from([Path::new()]);
    // Members precede their object.
    for Delta { key, sibling, .. } in writes.iter().map(|write| &write.0) {
        let value = sibling.content.live_at(HybridTime::ZERO);
        if value.is_some() || patch.removals.contains(&sibling.dot.seq) {
            let path = path_of(key);
            assign(&mut edited.after, &path, value);
            parents.extend(path.split_last().map(|(_, parent)| parent.to_vec()));
            if value.is_some() && !parents.contains(&path) {
                edited.named.insert(path);
            }
        }
    }
    edited
}

impl Replay {
    /// Adds an event whose writes the actual records have already. Fails if the result is unknown.
    pub(super) fn add_edits(&mut self, event: &Event, class: Class) -> Result<(), &'static str> {
        let has_seen_other = self.has_seen_other(event);
        // An edit that is carried out again removes the expired fields itself.
        if class != Class::Kept && (class != Class::Expiry || has_seen_other) {
            return Ok(());
        }
        for writes in event.writes.split_inclusive(|write| is_root(&write.0.key)) {
            let seen = seen_before(event, writes[0].0.sibling.dot);
            if has_seen_other && event.purpose != Purpose::Upkeep {
                self.edit_again(event, writes, &seen)?;
                continue;
            }
            for Single(write) in writes {
                let is_left = |held: &Sibling| !names(write, held);
                self.document.write(path_of(&write.key), &seen, write.sibling.clone(), is_left);
            }
        }
        self.document.limit_versions();
        Ok(())
    }

    /// Carries out the edit that has made these writes on the kept document.
    fn edit_again(
        &mut self,
        event: &Event,
        writes: &[Single],
        seen: &VersionVector,
    ) -> Result<(), &'static str> {
        if !seen.covers_all(&self.document.merged) {
            return Err("a later write was made in a region that was far behind");
        }
        self.touched.extend(writes.iter().map(|write| write.0.key.clone()));
        let records = BTreeMap::from_iter(self.document.nodes.iter().map(|(path, node)| {
            let key = node_key(&self.key, path);
            let record = self.record_of(&key, node.siblings(seen));
            (key, record)
        }));
        let (before, deadline) = assemble(&records, event.made);
        let Some(edited) = self.apply_edit(event, writes, &before, deadline)? else {
            return Ok(());
        };
        let root = &writes[writes.len() - 1].0.sibling;
        for (key, content) in contents(&self.key, &records, &before, &edited) {
            let latest = records.get(&key).map_or(HybridTime::ZERO, Record::latest_time);
            let copied = content.data().filter(|_| content.is_restated()).cloned();
            let is_left = |held: &Sibling| {
                copied.is_some() && held.content.live_at(HybridTime::ZERO) == copied.as_ref()
            };
            let time = event.made.max(latest.next());
            let write = Sibling { dot: root.dot, time, epoch: root.epoch, request: None, content };
            self.document.write(path_of(&key), seen, write, is_left);
            self.touched.insert(key);
        }
        // The put is kept, but its client has probably read that value.
        for Single(write) in writes.iter().filter(|_| edited.is_put && !before.is_empty()) {
            if let Content::Restated { data, dot, .. } = &write.sibling.content
                && self.document.removed.contains(dot)
                && !is_object(data)
                && before.get(&path_of(&write.key)) != Some(data)
            {
                self.document.repeated.insert((path_of(&write.key), root.dot));
            }
        }
        Ok(())
    }

    /// For the kept document `before`, which has this deadline. `None` if the edit would have had no effect.
    fn apply_edit(
        &self,
        event: &Event,
        writes: &[Single],
        before: &Fields,
        deadline: Option<HybridTime>,
    ) -> Result<Option<Edited>, &'static str> {
        let root = &writes[writes.len() - 1].0;
        let Some(value) = root.sibling.content.data() else { return Ok(Some(Edited::default())) };
        let intent = event.intent_of(root).ok_or(LACKS_INTENT)?;
        Ok(Some(match &intent.kind {
            IntentKind::Touch if !is_object(value) => {
                return Err("a later touch may have repeated a selected value");
            }
            IntentKind::Touch if before.is_empty() => return Ok(None),
            IntentKind::Touch => {
                Edited { after: before.clone(), deadline: intent.deadline, ..Edited::default() }
            }
            IntentKind::Patch(patch) => {
                let edited = apply_patch(before, writes, patch);
                let is_alone = writes.len() == event.writes.len();
                if patch.removes_absent
                    && !(is_alone && self.has_same_shape(event, before, &edited))
                {
                    return Err(
                        "a later patch may have meant to remove a field that a selected write had removed",
                    );
                }
                let deadline = match patch.has_default_deadline {
                    true => deadline.or(intent.deadline),
                    false => intent.deadline.or(deadline),
                };
                Edited { deadline, ..edited }
            }
            IntentKind::Plain | IntentKind::Clear(_) => {
                let values = writes.iter().filter_map(|Single(write)| {
                    Some((path_of(&write.key), write.sibling.content.data()?.clone()))
                });
                let deadline = root.sibling.content.expire();
                Edited { after: values.collect(), deadline, is_put: true, ..Edited::default() }
            }
        }))
    }

    /// Whether the removal of any field that the actual document lacks would have had no effect on the kept one either. Such
    /// a removal also creates the objects above the field.
    fn has_same_shape(&self, event: &Event, before: &Fields, edited: &Edited) -> bool {
        let (actual, _) = assemble(&self.actual, event.made);
        let has_object = |fields: &Fields, path: &Path| fields.get(path).is_some_and(is_object);
        event.seen.covers_all(&self.all_writes)
            && edited.after.keys().all(|path| actual.contains_key(path))
            && actual
                .keys()
                .all(|path| !has_object(&actual, path) || has_object(&edited.after, path))
            && !edited
                .named
                .iter()
                .any(|path| has_object(before, path) && has_object(&actual, path))
    }
}

/// What an edit writes into each record of the document `key`, which was `before` in these records.
fn contents(
    key: &Bytes,
    records: &BTreeMap<Bytes, Record>,
    before: &Fields,
    edited: &Edited,
) -> BTreeMap<Bytes, Content> {
    let Edited { after, named, deadline, is_put } = edited;
    let root_key = node_key(key, &[]);
    let mut roots = records.get(&root_key).into_iter().flat_map(Record::siblings);
    let is_whole = *is_put || roots.any(|held| held.content.expire() != *deadline);
    let removal =
        if before.is_empty() || after.is_empty() { Content::Tombstone } else { Content::Removed };
    let mut contents = BTreeMap::new();
    for (stored, record) in records {
        let Some((held, data)) = shown(record) else { continue };
        let is_removed = held.content.is_restated()
            && record.siblings().iter().any(|other| other.content == Content::Removed);
        if !after.contains_key(&path_of(stored)) {
            contents.insert(stored.clone(), removal.clone());
        } else if is_whole || is_removed {
            let copy = match held.content.is_restated() {
                true => held.content.clone(),
                false => Content::Restated { data: data.clone(), time: held.time, dot: held.dot },
            };
            contents.insert(stored.clone(), copy);
        }
    }
    for (path, value) in after {
        if before.get(path) != Some(value) || named.contains(path) {
            for depth in 1..path.len() {
                contents.insert(node_key(key, &path[..depth]), Content::value(OBJECT));
            }
            contents.insert(node_key(key, path), Content::value(value.clone()));
        }
    }
    let root = match (after.get(&Path::new()).cloned(), *deadline) {
        (Some(data), Some(expire)) => Content::Root { data, expire, is_shortened: false },
        (Some(data), None) => Content::value(data),
        (None, _) => Content::Tombstone,
    };
    contents.insert(root_key, root);
    contents
}

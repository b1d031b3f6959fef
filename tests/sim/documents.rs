//! What clients have read and written of documents, and the checks of the regions against it.
//!
//! Unlike [`crate::oracle`], it ignores the deltas of a write, so it notices if they say too little.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tombolo_core::{
    Dot, HybridTime, Record, VersionVector,
    command::{Write, WriteResult},
    document::{Document, Mode, Nodes, node_key},
    element,
    typed::Action,
};

use crate::{
    invariant::Invariant,
    oracle::Finding,
    region::{Data, NAMESPACE},
};

/// All paths that the clients use. A name is one letter.
const PATHS: [&str; 6] = ["", "a", "ax", "ay", "ayz", "b"];

pub type Records = BTreeMap<Bytes, Record>;
/// The values of a document by path; `{}` for any object.
type Fields = BTreeMap<&'static str, Bytes>;

fn names(path: &'static str) -> Vec<Bytes> {
    path.as_bytes().chunks(1).map(Bytes::from_static).collect()
}

fn fields(document: &Document) -> Fields {
    let field = |path| {
        let text = document.at(&names(path)).to_text();
        Some((path, if *text.first()? == b'{' { "{}".into() } else { text }))
    };
    PATHS.into_iter().filter_map(field).collect()
}

/// A document, expired or not, and its deadline.
pub fn read(records: &Records, key: &[u8]) -> (Document, Option<HybridTime>) {
    let (prefix, mut nodes) = (element::prefix(key, &[]), Nodes::default());
    let own = records.iter().filter(|(key, _)| key.starts_with(&prefix));
    own.for_each(|(key, record)| nodes.add(key, record));
    (nodes.document().clone(), nodes.deadline())
}

/// An acknowledged put, patch or deletion, or an expiry.
#[derive(Debug)]
struct Written {
    dot: Dot,
    seen: VersionVector,
    before: Fields,
    after: Fields,
    deadline: Option<HybridTime>,
    /// The paths whose values it has changed or, as a patch, named.
    assigned: BTreeSet<&'static str>,
    /// Whether it is a put, or has changed the deadline.
    is_whole: bool,
    /// Whether it has deleted the document, or found it expired.
    deletes: bool,
}

impl Written {
    fn deletion(dot: Dot, seen: &VersionVector, before: &Document) -> Self {
        let (seen, before, after, assigned) =
            (seen.clone(), fields(before), Fields::new(), BTreeSet::new());
        Self { dot, seen, before, after, deadline: None, assigned, is_whole: false, deletes: true }
    }

    fn follows(&self, other: &Self) -> bool {
        self.seen.covers(other.dot)
    }

    fn leaves_object(&self) -> bool {
        !self.deletes && self.after.get("").is_some_and(|root| root == "{}")
    }
}

/// The writes of each key.
#[derive(Debug, Default)]
pub struct Documents(BTreeMap<Bytes, Vec<Written>>);

impl Documents {
    /// Records a write of a region that had these `records`, and had applied `seen`.
    pub fn write(
        &mut self,
        write: &Write,
        results: &[WriteResult],
        records: &Records,
        seen: &VersionVector,
    ) {
        let (mut present, mut seen) = (BTreeMap::new(), seen.clone());
        for (mutation, result) in write.mutations.iter().zip(results) {
            let key = &mutation.key;
            let (document, deadline) = present.entry(key).or_insert_with(|| read(records, key));
            let mut written = Written::deletion(result.dot, &seen, document);
            written.deletes =
                mutation.action == Action::Clear || deadline.is_some_and(|it| it <= write.time);
            if written.deletes {
                (*document, *deadline) = (Document::default(), None);
            }
            if let Action::Document(edit) = &mutation.action {
                let (before, is_put) = (fields(document), edit.mode == Mode::Put);
                *document = edit.apply(document);
                written.after = fields(document);
                written.deadline = mutation.expire.or(deadline.filter(|_| !is_put));
                written.is_whole = is_put || written.deadline != *deadline;
                *deadline = written.deadline;
                for (&path, value) in &written.after {
                    let is_named = !is_put && edit.document.at(&names(path)).to_text() == value;
                    if is_named || path.is_empty() || before.get(path) != Some(value) {
                        written.assigned.extend((0..=path.len()).map(|depth| &path[..depth]));
                    }
                }
            }
            seen.add(result.dot);
            self.0.entry(key.clone()).or_default().push(written);
        }
    }

    /// Records the expiry of a document at `now`.
    ///
    /// # Errors
    /// If its deadline has not passed.
    pub fn expire(
        &mut self,
        key: Bytes,
        (dot, now): (Dot, HybridTime),
        records: &Records,
        seen: &VersionVector,
    ) -> Result<(), Finding> {
        let (document, deadline) = read(records, &key);
        if deadline.is_none_or(|deadline| now < deadline) {
            return Err((Invariant::NoLostWrite, format!("{dot} expired {key:?} too early")));
        }
        self.0.entry(key).or_default().push(Written::deletion(dot, seen, &document));
        Ok(())
    }

    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.0.keys()
    }

    /// Checks the documents of a region that `has` applied certain writes.
    ///
    /// # Errors
    /// The first violation.
    pub fn check(
        &self,
        data: &Data,
        records: &Records,
        has: impl Fn(Dot) -> bool,
    ) -> Result<(), Finding> {
        for (key, all) in self.0.iter().filter(|(key, _)| data.owns(key)) {
            let applied: Vec<_> = all.iter().filter(|it| has(it.dot)).collect();
            let (document, deadline) = read(records, key);
            let shown = fields(&document);
            let mut deleted = VersionVector::new();
            applied.iter().filter(|it| it.deletes).for_each(|it| deleted.join(&it.seen));
            let remains = |it: &Written| !it.after.is_empty() && !deleted.covers(it.dot);
            if !shown.is_empty() && !applied.iter().any(|it| remains(it)) {
                return Err((Invariant::NoResurrection, format!("deleted {key:?} has {shown:?}")));
            }
            for written in applied.iter().filter(|it| remains(it)) {
                let others =
                    || applied.iter().filter(|it| it.dot != written.dot && !written.follows(it));
                let text = || format!("{key:?} has {shown:?} until {deadline:?} after {written:?}");
                let is_kept = |(path, value): (&&str, &Bytes)| {
                    shown.get(path) == Some(value)
                        || others()
                            .any(|it| !it.after.is_empty() && it.after.get(path) != Some(value))
                };
                let is_whole = match others().any(|it| remains(it)) {
                    true => written.after.iter().all(is_kept),
                    false => shown == written.after && deadline == written.deadline,
                };
                if written.is_whole && !is_whole {
                    return Err((Invariant::PutWhole, text()));
                }
                let is_back = |path: &&str| {
                    !written.after.contains_key(path)
                        && shown.contains_key(path)
                        && others().all(|it| it.leaves_object() && !it.assigned.contains(path))
                };
                if written.leaves_object() && written.before.keys().any(is_back) {
                    return Err((Invariant::NoResurrection, text()));
                }
            }
        }
        Ok(())
    }

    /// Checks that each assigned value is in its document, was replaced by a client that could read it,
    /// or is in the ledger.
    ///
    /// # Errors
    /// If one is not.
    pub fn check_ledger(&self, data: &Data, has: impl Fn(Dot) -> bool) -> Result<(), Finding> {
        let records = data.memory.visible_records(NAMESPACE);
        for (key, all) in self.0.iter().filter(|(key, _)| data.owns(key)) {
            let applied = || all.iter().filter(|it| has(it.dot));
            let shown = fields(&read(&records, key).0);
            for (written, &path) in
                applied().flat_map(|it| it.assigned.iter().map(move |path| (it, path)))
            {
                let (value, node) = (written.after.get(path), node_key(key, &names(path)));
                let replaces = |it: &Written| {
                    it.follows(written)
                        && it.before.get(path) == value
                        && (it.assigned.contains(path) || !it.after.contains_key(path))
                };
                let is_own = |dot: Dot| {
                    dot.actor == written.dot.actor
                        && dot <= written.dot
                        && !written.seen.covers(dot)
                };
                let mut lost = data.memory.ledger.values().filter(|it| it.key == node);
                if shown.get(path) != value
                    && !applied().any(replaces)
                    && !lost.any(|it| is_own(it.loser.dot) && it.loser.content.data() == value)
                {
                    let text = format!("`{path}` of {key:?} from {written:?} is not in the ledger");
                    return Err((Invariant::FieldsRecorded, text));
                }
            }
        }
        Ok(())
    }
}

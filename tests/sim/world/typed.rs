//! Writes of typed values, for histories with a typed rule.

use bytes::Bytes;
use tombolo_core::{
    Record, Rule,
    document::{Document, Edit, Mode, OBJECT, node_key, shown},
    element::Element,
    typed::{Action, Mutation},
};

use super::{Finding, key_of};
use crate::{invariant::Invariant, mutant::Mutant};

/// Returns a put, patch or deletion of one of two documents. Their fields change between objects and leaves.
pub(super) fn document_mutation(
    key: u8,
    delete: bool,
    value: u64,
    mutant: Option<Mutant>,
) -> Mutation {
    let (edit, text): (fn(Document) -> Edit, _) = match (key % 5, delete) {
        (_, false) if value % 4 == 1 => (Edit::put, r#"{"a":{"x":0,"y":{}},"b":0}"#.to_owned()),
        (3, false) if value % 4 == 3 => (Edit::patch, r#"{"a":{"y":{}}}"#.to_owned()),
        (0, false) => (Edit::patch, format!(r#"{{"a":{{"x":{value}}}}}"#)),
        (1, false) => (Edit::patch, format!(r#"{{"a":{value}}}"#)),
        (2, false) => (Edit::put, format!(r#"{{"a":{{"y":{{}}}},"b":{}}}"#, value % 2)),
        (3, false) => (Edit::patch, format!(r#"{{"a":{{"y":{{"z":{value}}}}},"b":[]}}"#)),
        (_, false) => (Edit::put, value.to_string()),
        (1, true) => (Edit::patch, r#"{"a":{"x":null}}"#.to_owned()),
        (_, true) => (Edit::patch, r#"{"a":null}"#.to_owned()),
    };
    let action = match Document::parse(b"", text.as_bytes()) {
        Ok(document) if !(delete && value.is_multiple_of(2)) => {
            let edit = edit(document);
            let bug = if edit.mode == Mode::Put {
                Mutant::PutOnlyDifferences
            } else {
                Mutant::RemoveWithoutMark
            };
            Action::Document(Box::new(Edit { restates: mutant != Some(bug), ..edit }))
        }
        _ => Action::Clear,
    };
    Mutation { path: Vec::new(), action, ..mutation(Rule::Map, key, delete, value) }
}

/// Checks that readers see an object above each assigned node of a document, and that no value outlives
/// its root.
pub(super) fn check_documents(
    records: &std::collections::BTreeMap<Bytes, Record>,
) -> Result<(), Finding> {
    let live = records.iter().filter(|(_, record)| !record.is_dead());
    for (key, record) in live {
        let Some(Element { key, path, .. }) = Element::from_key(key) else { continue };
        let Some((_, above)) = path.split_last() else { continue };
        let above = if record.versions() == 0 { &[] } else { above };
        let parent = records.get(&node_key(&key, above)).and_then(shown);
        if parent.is_none_or(|(_, value)| *value != OBJECT) {
            return Err((Invariant::NoLostWrite, format!("{path:?} of {key:?} is in no object")));
        }
    }
    Ok(())
}

/// Returns a write or deletion of the field that `key` selects, in one of two maps. Instead of the
/// flag, the whole map is deleted. Under another rule, the value itself has the type.
pub(super) fn mutation(rule: Rule, key: u8, delete: bool, value: u64) -> Mutation {
    let key = match rule {
        Rule::Counter => 0,
        Rule::Set => 1,
        Rule::Max | Rule::Min => 3,
        Rule::Flag => 4,
        _ => key,
    };
    let text = |value: u64| Bytes::from(value.to_string());
    let (field, write, deletion) = match key % 5 {
        0 => ("counter", Action::Add(value.cast_signed() % 7 - 2), Action::Clear),
        1 => ("set", Action::Insert(text(value % 3)), Action::Remove(text(value % 2))),
        2 => ("register", Action::Assign(text(value)), Action::Clear),
        // Each write changes the value, as the check of the links expects.
        3 if rule == Rule::Min => ("", Action::Minimum(text(999_999 - value)), Action::Clear),
        3 if rule == Rule::Max => ("", Action::Maximum(text(100_000 + value)), Action::Clear),
        3 => ("maximum", Action::Maximum(text(value % 10)), Action::Clear),
        _ => ("flag", Action::Enable, Action::Clear),
    };
    let is_whole = rule != Rule::Map || (delete && key % 5 == 4);
    let path = if is_whole { Vec::new() } else { vec![Bytes::from_static(field.as_bytes())] };
    let action = if delete { deletion } else { write };
    Mutation {
        key: key_of(u8::from(value.is_multiple_of(3))),
        path,
        action,
        context: None,
        expire: None,
    }
}

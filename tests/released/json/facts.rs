//! Describes documents by one fact for each value, and compares them.
//!
//! | fact | meaning |
//! |---|---|
//! | `.links[0].shard = 3` | this value |
//! | `.nodes[].pid ~ integer` | a value of this form |
//! | `.memory_bytes ~ any` | the field exists |

use std::collections::BTreeSet;

use serde_json::Value;

use super::commands;
use crate::released::listing::Listing;

/// The names of the fields whose values are not compared.
#[derive(Default)]
pub(super) struct Varying {
    /// These, and everything inside them, keep their form.
    pub(super) values: Vec<String>,
    /// Whether these are null depends on the machine.
    pub(super) forms: Vec<String>,
}

impl Varying {
    pub(super) fn facts(&self, path: &str, document: &Value) -> Vec<String> {
        self.walk(path, document, false)
    }

    fn walk(&self, path: &str, value: &Value, varies: bool) -> Vec<String> {
        let field = |(name, value): (&String, &Value)| {
            let path = format!("{path}.{name}");
            match self.forms.contains(name) {
                true => vec![format!("{path} ~ any")],
                false => self.walk(&path, value, varies || self.values.contains(name)),
            }
        };
        let item = |(index, value): (usize, &Value)| match varies {
            true => self.walk(&format!("{path}[]"), value, true),
            false => self.walk(&format!("{path}[{index}]"), value, false),
        };
        match value {
            Value::Object(it) if !it.is_empty() => it.iter().flat_map(field).collect(),
            Value::Array(it) if !it.is_empty() => it.iter().enumerate().flat_map(item).collect(),
            _ if varies => vec![format!("{path} ~ {}", form(value))],
            _ => vec![format!("{path} = {value}")],
        }
    }
}

/// The type of a value. A time also keeps its precision.
pub(super) fn form(value: &Value) -> String {
    match value {
        Value::String(text) if humantime::parse_rfc3339(text).is_ok() => {
            format!("string {}", text.replace(|it: char| it.is_ascii_digit(), "0"))
        }
        Value::String(_) => "string".to_owned(),
        Value::Number(number) if number.is_f64() => "float".to_owned(),
        Value::Number(_) => "integer".to_owned(),
        Value::Bool(_) => "bool".to_owned(),
        Value::Null | Value::Array(_) | Value::Object(_) => value.to_string(),
    }
}

/// The path of a fact without its indexes, and the rest.
pub(super) fn split(fact: &str) -> (String, &str) {
    let end = [" = ", " ~ "].iter().filter_map(|it| fact.find(it)).min().expect("a fact");
    let parts = fact[..end].split('[').map(|it| it.find(']').map_or(it, |end| &it[end..]));
    (parts.collect::<Vec<_>>().join("["), &fact[end + 1..])
}

/// A path, and those of the objects and lists around it.
pub(super) fn with_parents(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices(['.', '[']).map(|(end, _)| &path[..end]).chain([path])
}

/// The released facts that are lost, and the released fields that appear where they were absent.
pub(crate) fn breaks(released: &Listing, current: &Listing) -> Vec<String> {
    let mut known = BTreeSet::new();
    for (subject, facts) in &released.0 {
        let command = commands::name_of(subject);
        for (path, _) in facts.iter().map(|fact| split(fact)) {
            known.extend(with_parents(&path).map(|path| format!("{command} {path}")));
        }
    }
    let (mut breaks, none) = (Vec::new(), BTreeSet::new());
    for (subject, before) in &released.0 {
        let (command, now) = (commands::name_of(subject), current.0.get(subject).unwrap_or(&none));
        let has_grown = |fact: &str| {
            let object = fact.strip_suffix(" = {}").map(|path| format!("{path}."));
            object.is_some_and(|object| now.iter().any(|it| it.starts_with(&object)))
        };
        let lost = before.difference(now).filter(|fact| !has_grown(fact));
        breaks.extend(lost.map(|fact| format!("{subject} | {fact}")));
        let is_known = |fact: &&String| known.contains(&format!("{command} {}", split(fact).0));
        let appeared = now.difference(before).filter(is_known);
        breaks.extend(appeared.map(|fact| format!("{subject} | now {fact}")));
    }
    breaks
}

#[test]
fn changes_of_json_are_noticed() {
    let text = r#"{"links": [
        {"nodeId": "1", "phase": "UP", "lag": 0.0, "hold": "1.5s", "error": null, "size": {"keys": 1}},
        {"nodeId": "2", "labels": {}, "peers": []}
    ], "time": "2026-03-01T12:00:00Z", "pid": 7, "memory": null}"#;
    let breaking = [
        ("links", "items"),
        (r#""nodeId": "1", "#, ""),
        (r#""1""#, "1"),
        ("UP", "up"),
        ("0.0", "0"),
        ("1.5s", "1.500s"),
        (r#""error": null, "#, ""),
        (r#""2", "#, r#""2", "error": null, "#),
        (r#""2", "#, r#""2", "size": null, "#),
        ("[]", "null"),
        ("[]}", r#"[]}, {"nodeId": "3"}"#),
        (":00Z", ":00.000Z"),
        ("7", r#""7""#),
        (r#", "memory": null"#, ""),
    ];
    let harmless = [
        (r#""2", "#, r#""2", "new": null, "#),
        ("{}", r#"{"a": "b"}"#),
        ("2026", "2031"),
        ("7", "8"),
        (r#""memory": null"#, r#""memory": 1"#),
    ];
    let list = |text: &str| {
        let (values, forms) = (vec!["time".into(), "pid".into()], vec!["memory".into()]);
        let document = serde_json::from_str(text).expect("JSON");
        let facts = Varying { values, forms }.facts("", &document);
        Listing([("ctl link list".to_owned(), facts.into_iter().collect())].into())
    };
    let released = Listing::parse(&list(text).render());
    crate::released::guard::check(|new| breaks(&released, &list(new)), text, &breaking, &harmless);
}

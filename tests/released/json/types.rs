//! Releases 0.1 and 0.2 have no recorded output. Their `json.txt` has the fields of each type that
//! they serialized, and the output of the later releases must have all of them.
//!
//! The names of the types are not part of the interface. So a type is intact if one place in the
//! output of one command has all its fields.

use std::collections::BTreeSet;

use tombolo_demo::network::Partition;

use super::{commands, facts};
use crate::released::listing::Listing;
use crate::released::{OUTPUT, releases, source};

/// What no case can print: a part of a subject, and the end of a fact.
const UNRECORDED: [(&str, &str); 4] = [
    // Printed only at the command's deadline, which also limits its calls. The module tests the name.
    ("verify.rs", r#": "MOVING""#),
    // These commands print the keys that they are given, which are text.
    ("commit.rs", ".keyBase64: string"),
    ("data.rs GetJson", ".keyBase64: string"),
    ("data.rs GotJson", ".keyBase64: string"),
];

/// What was printed, as `COMMAND PATH` and as `COMMAND PATH: KIND` in the words of `json.txt`.
#[derive(Default)]
struct Printed {
    places: BTreeSet<String>,
    kinds: BTreeSet<String>,
}

impl Printed {
    fn add(&mut self, command: &str, fact: &str) {
        let (path, rest) = facts::split(fact);
        let place = format!("{command} {path}");
        self.places.extend(facts::with_parents(&place).map(str::to_owned));
        let form = match rest.strip_prefix("= ") {
            Some(value) => {
                self.kinds.insert(format!("{place}: {value}"));
                facts::form(&serde_json::from_str(value).expect("JSON"))
            }
            None => rest[2..].to_owned(),
        };
        let kinds = match form.split(' ').next().expect("a form") {
            "integer" | "float" => vec!["number"],
            "any" => vec!["number", "string"],
            kind => vec![kind],
        };
        let map = place.rsplit_once('.').map_or("", |(map, _)| map);
        for kind in kinds {
            self.kinds.extend([format!("{place}: {kind}"), format!("{map}.*: {kind}")]);
        }
    }

    fn has(&self, place: &str, fact: &str) -> bool {
        let (path, kind) = fact.split_once(": ").expect("a path and a kind");
        match path.find(".value.") {
            // Not every command prints every kind of value. The type of values is listed by itself, too.
            Some(start) => self.places.contains(&format!("{place}{}.value", &path[..start])),
            None if matches!(kind, "other" | "recursive") => {
                self.places.contains(&format!("{place}{path}"))
            }
            None => self.kinds.contains(&format!("{place}{fact}")),
        }
    }

    /// The facts of a type that the most similar place lacks.
    fn lacks<'a>(&self, subject: &str, facts: &'a BTreeSet<String>) -> Vec<&'a String> {
        let exempt = || UNRECORDED.iter().filter(|(part, _)| subject.contains(part));
        let facts = facts.iter().filter(|fact| !exempt().any(|(_, end)| fact.ends_with(end)));
        // The names of lists and of keys, which have no path.
        let (fields, mut names): (Vec<_>, Vec<_>) = facts.partition(|fact| fact.contains(": "));
        names.retain(|name| !self.places.iter().any(|it| it.ends_with(&format!(".{name}"))));
        if !self.places.iter().any(|place| fields.iter().all(|fact| self.has(place, fact))) {
            let missing = |place: &String| {
                Vec::from_iter(fields.iter().copied().filter(|fact| !self.has(place, fact)))
            };
            names.extend(self.places.iter().map(missing).min_by_key(Vec::len).expect("output"));
        }
        names
    }
}

#[test]
fn recorded_output_has_the_fields_of_the_first_releases() {
    let mut printed = Printed::default();
    for release in OUTPUT.releases() {
        for (subject, facts) in &OUTPUT.released(&release).0 {
            let command = commands::name_of(subject);
            facts.iter().for_each(|fact| printed.add(&command, fact));
        }
    }
    // Only the demo's own socket carries it.
    let partition = serde_json::to_value(Partition::default()).expect("JSON");
    facts::Varying::default().facts("", &partition).iter().for_each(|it| printed.add("socket", it));

    let files = releases().into_iter().map(|release| release.join("json.txt"));
    let files: Vec<_> = files.filter(|file| file.exists()).collect();
    assert!(files.len() >= 2, "a release is missing: {files:?}");
    let mut lost = BTreeSet::new();
    for file in files {
        for (subject, facts) in &Listing::parse(&source::read(&file)).0 {
            lost.extend(
                printed.lacks(subject, facts).iter().map(|fact| format!("{subject} | {fact}")),
            );
        }
    }
    assert!(lost.is_empty(), "no recorded case prints:\n{}", Vec::from_iter(lost).join("\n"));
}

//! What release level 5 has added for undos, erasures and secondary indexes.

use tombolo_core::{
    command::EraseRecords,
    erasure::ErasureMarks,
    index::{
        Build, BuildFormats, BuildStep, ChangeIndexes, Definition, Field, IndexChange, Indexes,
    },
    stamp::{Purpose, Stamp},
};

use super::{third::sample_at, *};

fn command(name: &str, command: &Command) -> Sample {
    (format!("level 5, {name}"), command.to_bytes(), |bytes| {
        Ok(Command::from_bytes(bytes)?.to_bytes())
    })
}

pub(super) fn samples() -> [Sample; 6] {
    let (namespace, rule) = (NAMESPACE, Rule::Json);
    let stamp = Stamp {
        made: LATER,
        user: data("ada"),
        client: 300,
        purpose: Purpose::Request,
        intents: None,
    };
    let stamped = Change { stamp: Some(stamp), ..change(None) };
    let erase = EraseRecords {
        namespace,
        rule,
        actor: US,
        time: LATER,
        records: vec![(data("key"), TIME)],
    };
    let marks =
        ErasureMarks { incarnation: 2, deleted: vector(), cleared: vector(), ..Default::default() };
    let fields = vec![Field { path: "/a".to_owned(), descending: true, each: false }];
    let definition = Definition { prefix: data("p"), per_tag: true, fields };
    let step = BuildStep { id: definition.id(), from: data("p"), to: Some(data("q")), keys: 300 };
    let build = Build {
        definition: definition.clone(),
        formats: BuildFormats::Fifth,
        next: step.to.clone(),
        keys: 300,
    };
    let indexes = Indexes { rule, builds: [(step.id, build)].into() };
    let of_indexes = |change| Command::ChangeIndexes(Box::new(ChangeIndexes { namespace, change }));
    [
        ("level 5, stamped change".to_owned(), stamped.to_bytes(), |bytes| {
            Ok(Change::from_bytes(bytes)?.to_bytes())
        }),
        command("erase records", &Command::EraseRecords(erase)),
        sample_at(
            5,
            "erasures",
            &(AnnexEntry::Erasures(marks.clone()), AnnexChange::NoteErasures(marks)),
        ),
        command("define indexes", &of_indexes(IndexChange::Define(rule, vec![definition]))),
        command("step of a build", &of_indexes(IndexChange::Advance(step))),
        sample_at(5, "indexes", &indexes),
    ]
}

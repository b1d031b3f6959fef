//! The commands of today's program.

use std::{collections::BTreeSet, sync::LazyLock};

use clap::{Command, CommandFactory as _};

use super::{case_files, script};
use crate::released::{Version, source};

/// These accept `-o json` for their errors, and print nothing else in JSON.
const WITHOUT_JSON: [&str; 24] = [
    "backup delete",
    "backup follow",
    "backup restore",
    "backup verify",
    "ctl accept-loss",
    "ctl link limit",
    "ctl link pause",
    "ctl link resume",
    "ctl namespace delete",
    "ctl namespace export",
    "ctl node drain",
    "ctl node remove",
    "ctl node safe-to-stop",
    "ctl placement cancel",
    "ctl node replace",
    "ctl node undrain",
    "ctl placement move",
    "ctl placement pause",
    "ctl placement replicas",
    "ctl placement resume",
    "ctl repair",
    "lock",
    "sink delete",
    "sink run",
];

static ROOT: LazyLock<Command> = LazyLock::new(tombolo_cli::cli::Cli::command);

/// The name and the definition of the command with which a line begins.
fn find(line: &str) -> (String, &'static Command) {
    let (mut names, mut command) = (Vec::new(), &*ROOT);
    for word in line.split(' ') {
        let Some(inner) = command.find_subcommand(word) else { break };
        names.push(word);
        command = inner;
    }
    (names.join(" "), command)
}

/// Such as `ctl link list`. Empty if the line is no command.
pub(super) fn name_of(line: &str) -> String {
    find(line).0
}

pub(super) fn has_flag(line: &str, flag: &str) -> bool {
    find(line).1.get_arguments().any(|it| it.get_long() == Some(flag))
}

#[test]
fn every_command_that_prints_json_has_a_case() {
    let (mut open, mut with_json) = (vec![(String::new(), &*ROOT)], BTreeSet::new());
    while let Some((name, command)) = open.pop() {
        let inner = |it: &'static Command| (format!("{name} {}", it.get_name()).trim().into(), it);
        open.extend(command.get_subcommands().map(inner));
        if has_flag(&name, "output") || has_flag(&name, "json") {
            with_json.insert(name);
        }
    }
    let mut known = BTreeSet::new();
    for file in case_files(&Version::current()) {
        known.extend(script::recorded_commands(&source::read(&file)).map(name_of));
    }
    for name in WITHOUT_JSON {
        assert!(with_json.contains(name) && known.insert(name.into()), "needless: {name}");
    }
    let missing: Vec<_> = with_json.difference(&known).collect();
    assert!(missing.is_empty(), "add a case to tests/released/json/cases for: {missing:?}");
}

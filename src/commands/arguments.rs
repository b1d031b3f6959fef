//! Reads the arguments and the environment of the process, with the rules that all commands share.

use std::ffi::OsString;

use anyhow::bail;
use clap::{Arg, Command, Parser};
use tombolo_text::printable;

/// The runtime reads this variable, and panics if it is invalid.
const WORKER_THREADS: &str = "TOKIO_WORKER_THREADS";
const WORKER_THREADS_MAX: usize = 4096;
/// Commands ignore a variable that is not UTF-8. Without one of these, they would use another cluster
/// or identity.
const CONNECTION_VARIABLES: [&str; 8] = [
    "TOMBOLO_ENDPOINTS",
    "TOMBOLO_CONTEXT",
    "TOMBOLO_CONTEXTS_FILE",
    "TOMBOLO_CA",
    "TOMBOLO_CERT",
    "TOMBOLO_KEY",
    "TOMBOLO_SERVER_NAME",
    "TOMBOLO_TOKEN",
];

/// Parses the arguments, or prints the error and exits. Choices can be in any case.
pub fn parse<T: Parser>() -> T {
    let parse = |arguments: Vec<OsString>| {
        let mut command = ignoring_case(T::command());
        let mut matches = command.try_get_matches_from_mut(arguments)?;
        T::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
    };
    parse(std::env::args_os().collect()).unwrap_or_else(|error| {
        // The error quotes arguments in several places, so it is made again from escaped ones.
        let escape = |it: OsString| it.to_str().map_or(it.clone(), |it| (*printable(it)).into());
        parse(std::env::args_os().map(escape).collect()).err().unwrap_or(error).exit()
    })
}

fn ignoring_case(command: Command) -> Command {
    let has_choices =
        |arg: &Arg| arg.get_action().takes_values() && !arg.get_possible_values().is_empty();
    command
        .mut_args(|arg| if has_choices(&arg) { arg.ignore_case(true) } else { arg })
        .mut_subcommands(ignoring_case)
}

/// Checks the variables of the runtime.
pub fn check_runtime_variables() -> anyhow::Result<()> {
    let Some(value) = std::env::var_os(WORKER_THREADS) else { return Ok(()) };
    match value.to_str().and_then(|text| text.parse().ok()) {
        Some(1..=WORKER_THREADS_MAX) => Ok(()),
        _ => bail!("{WORKER_THREADS}: expected a number from 1 to {WORKER_THREADS_MAX}"),
    }
}

/// Checks the variables that select a cluster and an identity.
pub fn check_connection_variables() -> anyhow::Result<()> {
    let is_invalid = |name: &&str| std::env::var_os(name).is_some_and(|it| it.to_str().is_none());
    match CONNECTION_VARIABLES.into_iter().find(is_invalid) {
        Some(name) => bail!("{name}: the value is not UTF-8 text"),
        None => Ok(()),
    }
}

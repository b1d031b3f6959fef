//! Checks whether this machine supports all faults, and reports what is missing.

use crate::plan::{Nemesis, NetworkKind};
use crate::{clock, disk};
use std::io::Write;
use std::path::Path;
use std::process::Command;

/// Returns the best network that this machine supports, and the reason if that is the proxy.
pub(crate) fn network() -> (NetworkKind, Option<String>) {
    match tombolo_jepsen_netsim::unsupported_reason() {
        None => (NetworkKind::Namespaces, None),
        Some(reason) => (NetworkKind::LoopbackProxy, Some(reason)),
    }
}

/// Returns the reason why this machine does not support a fault, if any.
pub(crate) fn unsupported_reason(network: NetworkKind, nemesis: Nemesis) -> Option<String> {
    if network == NetworkKind::Virtual {
        return None;
    }
    let disks = nemesis.needs_disks().then(disk::unsupported_reason).flatten();
    disks.or_else(|| nemesis.needs_clocks().then(clock::unsupported_reason).flatten())
}

/// Prints which faults this machine supports. Returns whether it supports all.
pub(crate) fn examine(program: &Path, out: &mut dyn Write) -> anyhow::Result<bool> {
    let mut complete = true;
    let mut line = |name: &str, problem: Option<String>| -> std::io::Result<()> {
        complete &= problem.is_none();
        match problem {
            None => writeln!(out, "ok       {name}"),
            Some(problem) => writeln!(out, "MISSING  {name}: {problem}"),
        }
    };
    line("network namespaces with a switch", network().1)?;
    line("disks that lose power, fail, fill up and hang", disk::unsupported_reason())?;
    line("clocks that jump and drift", clock::unsupported_reason())?;
    line(&format!("server {}", program.display()), version(program).err())?;
    line("two cores", cores().err())?;
    if !complete {
        writeln!(out, "Runs with unsupported faults are reported as unknown, never as valid.")?;
    }
    Ok(complete)
}

fn version(program: &Path) -> Result<(), String> {
    let output =
        Command::new(program).arg("--version").output().map_err(|error| error.to_string())?;
    if output.status.success() { Ok(()) } else { Err(output.status.to_string()) }
}

fn cores() -> Result<(), String> {
    match std::thread::available_parallelism() {
        Ok(cores) if cores.get() >= 2 => Ok(()),
        Ok(cores) => Err(format!("only {cores}")),
        Err(error) => Err(error.to_string()),
    }
}

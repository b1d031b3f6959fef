//! The guided tour of `tombolo demo`, and the drills. `scripts/drills` runs all of the latter.

use std::{fs::File, path::Path, process::Command};

/// Runs the program, and checks its exit code and that its output contains `expected`.
fn run(arguments: &[&str], code: i32, expected: &str) {
    let output = Command::new(env!("CARGO_BIN_EXE_tombolo")).args(arguments).output();
    let output = output.expect("the program runs");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{stdout}\n{stderr}");
    assert!(stdout.contains(expected), "{stdout}");
}

fn tour(options: &[&str], expected: &str) {
    let data = tempfile::tempdir().expect("a directory");
    let data_dir = data.path().join("demo").display().to_string();
    let demo = ["demo", "--tour", "--tour-load-seconds", "1", "--data-dir", &data_dir];
    let ports = ["--base-port", &crate::reserve_ports().to_string()];
    run(&[&demo[..], &ports, options].concat(), 0, expected);
}

/// Runs one drill at a time, because each takes the first free ports, even those of a node that
/// another one has killed.
fn drill(arguments: &[&str], code: i32, expected: &str) {
    let lock = File::create(Path::new(env!("CARGO_TARGET_TMPDIR")).join("drill.lock"));
    let lock = lock.expect("a file");
    lock.lock().expect("locked");
    run(&[&["drill"], arguments].concat(), code, expected);
}

#[test]
fn the_tour_completes_all_steps() {
    tour(&[], "all 17 steps verified");
}

#[test]
fn the_secure_tour_completes_all_steps() {
    tour(&["--secure"], "all 18 steps verified");
}

#[test]
fn a_lost_node_is_replaced_with_the_commands_of_its_runbook() {
    drill(&["node-loss"], 0, "verified in");
}

#[test]
fn a_home_fails_over_with_the_commands_of_its_runbook() {
    drill(&["failover"], 0, "verified in");
}

#[test]
fn a_drill_fails_without_its_repair() {
    drill(&["restore", "--skip-repair"], 1, "acknowledged writes are lost");
}

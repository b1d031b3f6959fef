//! The command `scheduler`.

use std::process::{Command, Output};

use tempfile::TempDir;

const PROGRAM: &str = env!("CARGO_BIN_EXE_scheduler");

fn run_twice(seed: &str, script: &str) -> Output {
    let (directory, mut command) = (TempDir::new().unwrap(), Command::new(PROGRAM));
    command.args(["--twice", "/bin/sh", "-c", script]).env("TOMBOLO_SEED", seed);
    command.current_dir(directory.path()).output().unwrap()
}

fn errors(output: &Output) -> &str {
    str::from_utf8(&output.stderr).unwrap()
}

#[test]
fn it_passes_on_the_output_and_the_exit_code_and_names_the_seed_of_a_failure() {
    let output = run_twice("7", "mkdir $TMPDIR/new && sleep 600 && date +%s && exit 3");
    assert_eq!((output.status.code(), &output.stdout[..]), (Some(3), &b"1800000600\n"[..]));
    assert!(errors(&output).contains("TOMBOLO_SEED=7 repeats this run"), "{output:?}");
}

#[test]
fn it_fails_if_the_second_run_differs() {
    let output = run_twice("7", "test -e marker || touch marker");
    assert!(!output.status.success());
    assert!(errors(&output).contains("seed 7 does not replay: after "), "{output:?}");
}

#[test]
fn it_refuses_a_seed_that_is_not_a_number() {
    let output = run_twice("seven", "echo started");
    assert_eq!((output.status.code(), output.stdout.len()), (Some(1), 0));
    assert!(errors(&output).contains("TOMBOLO_SEED must be a whole number"), "{output:?}");
}

#[test]
fn bash_can_write_to_the_variable_that_the_scheduler_adds() {
    let output = run_twice("7", "exec bash -c 'echo $OPENSSL_ia32cap'");
    assert_eq!(output.stdout, b"~0x4000000000000000\n", "{output:?}");
}

//! Exit codes and output of the program. `src/commands` tests the commands themselves.

use std::time::{Duration, SystemTime};

use tombolo_authority::{Identity, Root};
use tombolo_testing::{Home, Invocation, Outcome, free_address, program, tombolo};

fn run(line: &str) -> Outcome {
    Home::new().run(line)
}

#[test]
fn an_empty_token_is_an_error_and_not_the_absence_of_one() {
    let get = tombolo("get key -e").arg(free_address()).env("TOMBOLO_TOKEN", "");
    get.run().refuses("this is not a token");
}

#[test]
fn a_node_joins_at_the_default_port_unless_another_is_given() {
    let addresses =
        [("localhost", "localhost:7102"), ("[::1]", "[::1]:7102"), ("localhost:9", "localhost:9")];
    for (given, expected) in addresses {
        run(&format!("config show --join {given}")).shows(&format!("\"{expected}\""));
    }
}

#[test]
fn version_and_completions_need_no_cluster() {
    assert_eq!(run("version").succeeds(), concat!("tombolo ", env!("CARGO_PKG_VERSION"), "\n"));

    for shell in ["bash", "zsh", "fish"] {
        let script = run(&format!("completions {shell}")).succeeds();
        for command in ["server", "demo", "bench", "namespace", "resume-file"] {
            assert!(script.contains(command), "{shell} completes {command}");
        }
    }
}

#[test]
fn invalid_arguments_end_with_code_2() {
    for line in ["", "nonsense", "get", "get k --no-such-flag", "get k --context nowhere"] {
        let error = Home::new().command("").args(line.split(' ')).run().fails(2, "");
        assert!(!error.is_empty(), "`{line}`");
    }
}

#[test]
fn a_malformed_address_ends_with_code_2_and_is_not_blamed_on_tls() {
    for address in ["localhost", "localhost:port", ":7101"] {
        let error = run(&format!("get k -e {address}")).fails(2, "");
        assert!(error.starts_with("error: invalid address"), "{error}");
    }
}

#[test]
fn an_endless_input_is_refused_with_its_limit_in_little_memory() {
    for (line, limit) in [
        ("put k -", "16646144 bytes"),
        ("put k @/dev/zero", "16646144 bytes"),
        ("mutate k assign=-", "16646144 bytes"),
        ("commit -", "50331648 bytes"),
        ("watch --position-file /dev/zero", "4194304 bytes"),
    ] {
        let nobody = free_address();
        let script = format!("ulimit -v 1000000; exec \"$0\" {line} -e {nobody} < /dev/zero");
        let shell = Invocation::of("sh").args(["-c", &script]).arg(program());
        // Each thread reserves address space, and their number depends on the machine.
        shell.env("TOKIO_WORKER_THREADS", "2").run().fails(2, limit);
    }
}

#[test]
fn the_largest_value_needs_one_setting_and_a_larger_one_is_refused() {
    let check = |settings: &str| run(&format!("config check --set limits.{settings}"));
    check("max_value_bytes=16646144").succeeds();
    let refused = check("max_value_bytes=16646145 --set raft_log.segment_bytes=268435456");
    refused.fails(2, "limits.max_value_bytes: invalid value 16646145");
    // Released servers accept this, and it allows no larger value.
    check("max_message_bytes=32MiB --set raft_log.segment_bytes=268435456").succeeds();
}

#[test]
fn an_unreachable_server_ends_with_code_6_and_its_address() {
    let nobody = free_address();
    let output = run(&format!("get k -e {nobody} -o json"));
    assert_eq!(output.out, "");
    let error: serde_json::Value = serde_json::from_str(&output.fails(6, "")).expect("an object");
    assert_eq!(error["code"], "UNAVAILABLE");
    let message = error["message"].as_str().expect("a message");
    assert!(message.contains(&nobody), "{message}");
}

/// `config check` finds the same problems as the start of the server, without starting it.
#[test]
fn the_check_of_a_configuration_includes_its_certificates_and_keys() {
    const HOUR: Duration = Duration::from_secs(3600);
    let home = Home::new();
    // Node 1 of region `us`.
    home.write("t.toml", run("config example").succeeds());
    let root = Root::new("demo-7f3a.tombolo.internal").expect("a root");
    let us = || root.region("us", &[]).expect("an authority");
    home.write("ca", root.certificate().pem.as_bytes());
    let issue = |name: &str, identity: Identity| {
        home.write(&format!("{name}.crt"), identity.cert.as_bytes());
        home.write(&format!("{name}.key"), identity.key.as_bytes());
    };
    issue("own", us().node(1, &[]).expect("issued"));
    issue("other", us().node(2, &[]).expect("issued"));
    let now = SystemTime::now();
    let expired = us().with_validity(now - 2 * HOUR..now - HOUR);
    issue("expired", expired.node(1, &[]).expect("issued"));
    let run = |command: &str, cert: &str, key: &str, more: &str| {
        let tls = format!("--set tls.ca=ca --set tls.cert={cert} --set tls.key={key}");
        home.run(&format!("{command} --config t.toml --data-dir data {tls} --set {more}"))
    };
    run("config check", "own.crt", "own.key", "shards=1").succeeds();
    for (cert, key, more, problem) in [
        ("none.crt", "own.key", "shards=1", "none.crt: No such file"),
        ("own.crt", "other.key", "shards=1", "other.key belongs to another certificate"),
        ("other.crt", "other.key", "shards=1", "belongs to node 2 of region `us`, not to node 1"),
        ("own.crt", "own.key", "cluster_id=other", "no node or user of the domain `other.tombolo"),
        ("expired.crt", "expired.key", "shards=1", "expired.crt: the certificate has expired"),
        ("own.crt", "own.key", "cluster_key_file=none", "invalid cluster_key_file"),
    ] {
        let error = run("config check", cert, key, more).fails(2, problem);
        let started = run("server", cert, key, more).error();
        assert!(started.ends_with(&error), "the server reports: {started}");
    }
    assert!(!home.path("data").exists());
}

#[test]
fn a_server_with_an_invalid_key_or_clock_offset_file_fails_and_creates_no_data() {
    let home = Home::new();
    home.write("t.toml", run("config example").succeeds());
    home.write("offset", "eight hours");
    for (setting, offset, problem) in [
        ("cluster_key_file=/no/such/key", "offset", "invalid cluster_key_file /no/such/key"),
        ("shards=1", "offset", "invalid offset `eight hours`: expected milliseconds"),
        ("shards=1", "/no/such/file", "TOMBOLO_CLOCK_OFFSET_FILE: /no/such/file"),
    ] {
        let line = format!("server --config t.toml --set data_dir=data --set {setting}");
        home.run_with(&line, "TOMBOLO_CLOCK_OFFSET_FILE", offset).refuses(problem);
    }
    assert!(!home.path("data").exists());
}

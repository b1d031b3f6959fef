//! Exit codes and output of the program. `src/commands` tests the commands themselves.

use std::{
    path::Path,
    process::{Command, Output},
    time::{Duration, SystemTime},
};

use tombolo_authority::{Identity, Root};

fn tombolo(line: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tombolo"));
    for name in ["TOMBOLO_ENDPOINTS", "TOMBOLO_CONTEXT", "TOMBOLO_CONTEXTS_FILE"] {
        command.env_remove(name);
    }
    command.args(line.split(' ')).output().expect("the program runs")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("text")
}

#[test]
fn an_empty_token_is_an_error_and_not_the_absence_of_one() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tombolo"));
    command.args(["get", "key", "-e", "127.0.0.1:1"]).env("TOMBOLO_TOKEN", "");
    let errors = text(&command.output().expect("the program runs").stderr);
    assert!(errors.contains("this is not a token"), "{errors}");
}

#[test]
fn a_node_joins_at_the_default_port_unless_another_is_given() {
    let addresses =
        [("localhost", "localhost:7102"), ("[::1]", "[::1]:7102"), ("localhost:9", "localhost:9")];
    for (given, expected) in addresses {
        let shown = tombolo(&format!("config show --join {given}"));
        let (stdout, stderr) = (text(&shown.stdout), text(&shown.stderr));
        assert!(stdout.contains(&format!("\"{expected}\"")), "{given}: {stdout}{stderr}");
    }
}

#[test]
fn version_and_completions_need_no_cluster() {
    let version = tombolo("version");
    assert_eq!(version.status.code(), Some(0));
    let expected = concat!("tombolo ", env!("CARGO_PKG_VERSION"), "\n");
    assert_eq!(text(&version.stdout), expected);

    for shell in ["bash", "zsh", "fish"] {
        let script = tombolo(&format!("completions {shell}"));
        assert_eq!(script.status.code(), Some(0), "{shell}");
        let script = text(&script.stdout);
        for command in ["server", "demo", "bench", "namespace", "resume-file"] {
            assert!(script.contains(command), "{shell} completes {command}");
        }
    }
}

#[test]
fn invalid_arguments_end_with_code_2() {
    for line in ["", "nonsense", "get", "get k --no-such-flag", "get k --context nowhere"] {
        let output = tombolo(line);
        assert_eq!(output.status.code(), Some(2), "`{line}`: {}", text(&output.stderr));
        assert!(!output.stderr.is_empty(), "`{line}`");
    }
}

#[test]
fn a_malformed_address_ends_with_code_2_and_is_not_blamed_on_tls() {
    for address in ["localhost", "localhost:port", ":7101"] {
        let output = tombolo(&format!("get k -e {address}"));
        assert_eq!(output.status.code(), Some(2), "{address}");
        assert!(text(&output.stderr).starts_with("error: invalid address"), "{output:?}");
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
        let script = format!("ulimit -v 1000000; exec \"$0\" {line} -e 127.0.0.1:1 < /dev/zero");
        let mut shell = Command::new("sh");
        shell.args(["-c", &script, env!("CARGO_BIN_EXE_tombolo")]);
        // Each thread reserves address space, and their number depends on the machine.
        let output = shell.env("TOKIO_WORKER_THREADS", "2").output().expect("the shell runs");
        let error = text(&output.stderr);
        assert!(output.status.code() == Some(2) && error.contains(limit), "{line}: {error}");
    }
}

#[test]
fn the_largest_value_needs_one_setting_and_a_larger_one_is_refused() {
    let check = |settings: &str| tombolo(&format!("config check --set limits.{settings}"));
    let largest = check("max_value_bytes=16646144");
    assert_eq!(largest.status.code(), Some(0), "{}", text(&largest.stderr));
    let refused = check("max_value_bytes=16646145 --set raft_log.segment_bytes=268435456");
    let error = text(&refused.stderr);
    assert_eq!(refused.status.code(), Some(2), "{error}");
    assert!(error.contains("limits.max_value_bytes: invalid value 16646145"), "{error}");
    // Released servers accept this, and it allows no larger value.
    let released = check("max_message_bytes=32MiB --set raft_log.segment_bytes=268435456");
    assert_eq!(released.status.code(), Some(0), "{}", text(&released.stderr));
}

#[test]
fn an_unreachable_server_ends_with_code_6_and_its_address() {
    let output = tombolo("get k -e 127.0.0.1:1 -o json");
    assert_eq!(output.status.code(), Some(6));
    assert!(output.stdout.is_empty());
    let error: serde_json::Value = serde_json::from_slice(&output.stderr).expect("an object");
    assert_eq!(error["code"], "UNAVAILABLE");
    let message = error["message"].as_str().expect("a message");
    assert!(message.contains("127.0.0.1:1"), "{message}");
}

/// `config check` finds the same problems as the start of the server, without starting it.
#[test]
fn the_check_of_a_configuration_includes_its_certificates_and_keys() {
    const HOUR: Duration = Duration::from_secs(3600);
    let dir = tempfile::tempdir().expect("a directory");
    let path = |name: &str| dir.path().join(name).display().to_string();
    let write = |name: &str, content: &[u8]| std::fs::write(path(name), content).expect("written");
    // Node 1 of region `us`.
    write("t.toml", &tombolo("config example").stdout);
    let root = Root::new("demo-7f3a.tombolo.internal").expect("a root");
    let us = || root.region("us", &[]).expect("an authority");
    write("ca", root.certificate().pem.as_bytes());
    let issue = |name: &str, identity: Identity| {
        write(&format!("{name}.crt"), identity.cert.as_bytes());
        write(&format!("{name}.key"), identity.key.as_bytes());
    };
    issue("own", us().node(1, &[]).expect("issued"));
    issue("other", us().node(2, &[]).expect("issued"));
    let now = SystemTime::now();
    let expired = us().with_validity(now - 2 * HOUR..now - HOUR);
    issue("expired", expired.node(1, &[]).expect("issued"));
    let run = |command: &[&str], cert: &str, key: &str, more: &str| {
        let mut process = Command::new(env!("CARGO_BIN_EXE_tombolo"));
        process.args(command).args(["--config", &path("t.toml"), "--data-dir", &path("data")]);
        for (key, file) in [("ca", "ca"), ("cert", cert), ("key", key)] {
            process.args(["--set", &format!("tls.{key}={}", path(file))]);
        }
        process.args(["--set", more]).output().expect("the program runs")
    };
    let checked = run(&["config", "check"], "own.crt", "own.key", "shards=1");
    assert_eq!(checked.status.code(), Some(0), "{}", text(&checked.stderr));
    let no_key = format!("cluster_key_file={}", path("none"));
    for (cert, key, more, problem) in [
        ("none.crt", "own.key", "shards=1", "none.crt: No such file"),
        ("own.crt", "other.key", "shards=1", "other.key belongs to another certificate"),
        ("other.crt", "other.key", "shards=1", "belongs to node 2 of region `us`, not to node 1"),
        ("own.crt", "own.key", "cluster_id=other", "no node or user of the domain `other.tombolo"),
        ("expired.crt", "expired.key", "shards=1", "expired.crt: the certificate has expired"),
        ("own.crt", "own.key", &no_key, "invalid cluster_key_file"),
    ] {
        let checked = run(&["config", "check"], cert, key, more);
        assert_eq!(checked.status.code(), Some(2), "{problem}");
        let error = text(&checked.stderr);
        assert!(error.contains(problem), "{error}");
        let started = text(&run(&["server"], cert, key, more).stderr);
        assert!(started.ends_with(&error), "the server reports: {started}");
    }
    assert!(!Path::new(&path("data")).exists());
}

#[test]
fn a_server_with_an_invalid_key_or_clock_offset_file_fails_and_creates_no_data() {
    let dir = tempfile::tempdir().expect("a directory");
    let (config, data) = (dir.path().join("t.toml"), dir.path().join("data"));
    std::fs::write(&config, tombolo("config example").stdout).expect("write file");
    let offset = dir.path().join("offset");
    std::fs::write(&offset, "eight hours").expect("write file");
    let server = |setting: &str, offset: &Path| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tombolo"));
        command.args(["server", "--config"]).arg(&config);
        command.args(["--set", &format!("data_dir={}", data.display())]);
        command.args(["--set", setting]).env("TOMBOLO_CLOCK_OFFSET_FILE", offset);
        let output = command.output().expect("the program runs");
        assert_ne!(output.status.code(), Some(0));
        text(&output.stderr)
    };
    let stderr = server("cluster_key_file=/no/such/key", &offset);
    assert!(stderr.contains("invalid cluster_key_file /no/such/key"), "{stderr}");
    let stderr = server("shards=1", &offset);
    assert!(stderr.contains("invalid offset `eight hours`: expected milliseconds"), "{stderr}");
    let stderr = server("shards=1", Path::new("/no/such/file"));
    assert!(stderr.contains("TOMBOLO_CLOCK_OFFSET_FILE: /no/such/file"), "{stderr}");
    assert!(!data.exists());
}

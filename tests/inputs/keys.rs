//! Comments and byte order marks in the cluster key file.

use tombolo_testing::{Home, server_ports};

const KEY: &str = "example-key-not-a-secret-0123456789";
const COMMENT: &str = "# key of the cluster shop";
const WITH_FILE: &str = "--shards 1 --set cluster_key_file=key";

/// Starts the node with a key file, reads with each session, and writes with a new one. Returns which
/// of the sessions the node has accepted, and saves its output as `log`.
fn start_with(home: &Home, address: &str, file: &str, sessions: &[&str], new: &str) -> Vec<bool> {
    home.write("key", file);
    let server = home.server(address, WITH_FILE);
    home.write("log", server.output());
    let run = |line: String| home.run(&format!("{line} -e {address} --timeout 60s"));
    run(format!("put k v --session-file {new}")).succeeds();
    let is_accepted = |session: &&str| {
        let token = home.read(session);
        let outcome = run(format!("get k --token {}", token.trim()));
        let is_accepted = outcome.code == Some(0);
        assert!(is_accepted || outcome.err.contains("SESSION_TOKEN_INVALID"), "{outcome:?}");
        is_accepted
    };
    sessions.iter().map(is_accepted).collect()
}

#[test]
fn a_new_cluster_skips_a_comment_and_a_mark() {
    let check = |file: String| {
        let (home, address) = (Home::new(), server_ports().to_string());
        home.write("key", &file);
        let checked = home.run("config check --set cluster_key_file=key");
        assert_eq!((checked.code, &*checked.err), (Some(0), ""));
        start_with(&home, &address, &file, &[], "first");
        assert_eq!(start_with(&home, &address, KEY, &["first"], "second"), [true]);
    };
    std::thread::scope(|scope| {
        scope.spawn(|| check(format!("{COMMENT}\n{KEY}\n")));
        check(format!("\u{feff}{KEY}\n"));
    });
}

#[test]
fn an_upgraded_cluster_keeps_its_tokens_and_is_told_how_to_replace_a_comment() {
    let (home, address) = (Home::new(), server_ports().to_string());
    // What an earlier version has made of the file.
    home.write("t.toml", format!("data_dir = 'tombolo-data'\ncluster_key = '{COMMENT}'\n"));
    let server = home.server(&address, "--shards 1 -c t.toml");
    home.run(&format!("put k v -e {address} --timeout 60s --session-file old")).succeeds();
    drop(server);
    std::fs::remove_file(home.path("tombolo-data/first-keys")).unwrap();
    let stored = home.read("tombolo-data/cluster.toml");
    let others = stored.lines().filter(|line| !line.starts_with("cluster_key"));
    home.write("tombolo-data/cluster.toml", others.collect::<Vec<_>>().join("\n"));

    let file = format!("{COMMENT}\n{KEY}\n");
    assert_eq!(start_with(&home, &address, &file, &["old"], "upgraded"), [true]);
    assert!(home.read("log").contains("rotate the key"), "{}", home.read("log"));
    home.run("config check --set cluster_key_file=key").fails(0, "rotate the key");
    let file = format!("{KEY}\n{COMMENT}\n");
    assert_eq!(start_with(&home, &address, &file, &["old"], "swapped"), [true]);
    let sessions = ["old", "upgraded", "swapped"];
    assert_eq!(start_with(&home, &address, KEY, &sessions, "last"), [false, false, true]);
}

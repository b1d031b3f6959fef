//! A node checks its master key before it touches its data directory, and offline tools take the key.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::SystemTime,
};

use rustix::process::Signal;
use tempfile::TempDir;
use tombolo_encryption::{KeySource, Keyring};
use tombolo_testing::{
    Certificates, Cluster, Invocation, KeyFile, SMALL_FILES, Server, encrypted, key_argument,
    server_ports, tombolo, wait_until,
};

use crate::processes::everyday::terminal_session;

/// Every file and directory, with the time of its last change.
fn state(path: &Path) -> BTreeMap<PathBuf, SystemTime> {
    let own = fs::metadata(path).map(|it| (path.to_owned(), it.modified().unwrap()));
    let entries = fs::read_dir(path).into_iter().flatten();
    entries.flat_map(|it| state(&it.unwrap().path())).chain(own).collect()
}

fn on(dir: &Path, line: &str) -> Invocation {
    tombolo(line).arg("--data-dir").arg(dir)
}

/// For a problem that can end without a change of the configuration or the directory.
#[track_caller]
fn refuses(dir: &Path, arguments: &[&str], problem: &str) {
    fails_with(2, dir, arguments, problem);
}

#[track_caller]
fn refuses_for_good(dir: &Path, arguments: &[&str], problem: &str) {
    fails_with(78, dir, arguments, problem);
}

#[track_caller]
fn fails_with(server_code: i32, dir: &Path, arguments: &[&str], problem: &str) {
    let (before, ports) = (state(dir), server_ports());
    for line in ["config check", "server", &format!("server --join={ports}")] {
        let code = if line == "config check" { 2 } else { server_code };
        on(dir, line).arg(format!("--listen={ports}")).args(arguments).run().fails(code, problem);
    }
    assert_eq!(state(dir), before);
}

fn create_keyring(dir: &Path, key: &KeyFile) {
    Keyring::create(dir, &KeySource::File(key.0.clone()).read().unwrap()).unwrap();
}

#[test]
fn a_first_start_with_an_unusable_key_creates_nothing() {
    let home = TempDir::new().unwrap();
    let dir = &home.path().join("node");
    let (key, top) = (key_argument(dir), home.path().display());
    let file = |name| format!("--set=storage.key_file={top}/{name}");

    refuses(dir, &[&file("missing")], "missing: No such file");
    refuses(dir, &[&file("")], "not a regular file");
    refuses_for_good(dir, &[&file("node/key")], "inside data_dir");
    refuses_for_good(dir, &[&key, "--set=storage.key_command=true"], "keep only one");
    refuses(dir, &["--set=storage.key_command=exit 3"], "command failed: exit status: 3");
    refuses(dir, &["--set=storage.key_command=printf %064d $$"], "differs each time");

    fs::create_dir_all(dir.join("raft")).unwrap();
    on(dir, "config check").arg(&key).run().succeeds();
    fs::write(dir.join("raft/lock"), "").unwrap();
    refuses_for_good(dir, &[&key], "only an empty data directory can become encrypted");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_its_own_key_and_keyring_open_a_directory() {
    let home = TempDir::new().unwrap();
    let (dir, other) = (&home.path().join("node"), &home.path().join("other"));
    let mut server = Server::start_encrypted(dir.clone(), None);
    server.process.wait_for_output("node started").await;
    server.command("put colour green").run().succeeds();
    server.process.end_with(Signal::TERM).await.succeeds();
    let (key, file) = (key_argument(dir), server.key_file());

    refuses_for_good(
        dir,
        &[],
        &format!("needs the master key {}: set", file.current_id().unwrap()),
    );
    let absent = format!("--set=storage.key_file={}", home.path().join("absent").display());
    refuses(dir, &[&absent], &format!("needs the master key {}", file.current_id().unwrap()));
    refuses(dir, &[&key_argument(other)], "does not belong to this data directory");
    check_dumps(dir, &file.0, &KeyFile::beside(other).0);

    fs::rename(dir.join("keyring.copy"), other).unwrap();
    fs::remove_file(dir.join("keyring")).unwrap();
    refuses(dir, &[], "both copies of the keyring");
    refuses(dir, &[&key], "both copies of the keyring");
    create_keyring(dir, &file);
    refuses_for_good(dir, &[&key], "that of another directory");

    fs::rename(other, dir.join("keyring")).unwrap();
    server.start_again(&[]);
    server.process.wait_for_output("node started").await;
    server.command("get colour").run().shows("green");
}

fn check_dumps(dir: &Path, key: &Path, wrong: &Path) {
    let store = dir.join("data/db");
    for part in ["data/db", "data/damaged-1", "data/before-incarnation-2"].map(|it| dir.join(it)) {
        fs::rename(&store, &part).unwrap();
        on(&part, "dump").run().fails(2, "add --key-file or --key-command");
        on(&part, "dump").arg("--key-file").arg(wrong).run().fails(2, "does not belong");
        // The output goes to a file.
        on(&part, "dump").arg("--key-file").arg(key).run().fails(4, "--accept exposure");
        on(&part, "dump --accept exposure").arg("--key-file").arg(key).run().shows("green");
        fs::rename(&part, &store).unwrap();
    }
    on(dir, "dump --accept exposure")
        .arg(format!("--key-command=cat {}", key.display()))
        .run()
        .shows("green");
    tombolo("dump --key-file").arg(key).run().fails(2, "require --data-dir");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_first_start_continues_and_hides_the_cluster_key() {
    let home = TempDir::new().unwrap();
    let mut servers = Vec::new();
    for (name, has_one_copy) in [("founder", false), ("joiner", true)] {
        let dir = home.path().join(name);
        fs::create_dir_all(dir.join("lost+found")).unwrap();
        fs::write(dir.join("keyring.new"), "TOMBK").unwrap();
        key_argument(&dir);
        if has_one_copy {
            create_keyring(&dir, &KeyFile::beside(&dir));
            fs::rename(dir.join("keyring.copy"), dir.join("keyring.copy.new")).unwrap();
        }
        let server = Server::start_encrypted(dir, servers.first());
        server.process.wait_for_output("node started").await;
        servers.push(server);
    }

    let key_of = |dir: &Path| on(dir, "config cluster-key").arg(key_argument(dir)).run().succeeds();
    let cluster_key = key_of(&servers[0].data_dir);
    assert_eq!(cluster_key.trim().len(), 64);
    for Server { data_dir: dir, .. } in &servers {
        assert!(!dir.join("keyring.new").exists());
        assert_eq!(key_of(dir), cluster_key);
        for name in ["cluster.toml", "cluster-key", "keyring.copy"] {
            let content = fs::read(dir.join(name)).unwrap();
            assert!(!String::from_utf8_lossy(&content).contains(cluster_key.trim()), "{name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_command_runs_on_request_and_only_its_node_changes_the_keyring() {
    let home = TempDir::new().unwrap();
    let (dir, ports) = (home.path().join("node"), server_ports());
    let (key, file) = (key_argument(&dir), KeyFile::beside(&dir));
    let command = format!("--set=storage.key_command=echo t0ken >&2; cat {}", file.0.display());
    let mut arguments = Server::arguments(ports, None);
    arguments.extend(SMALL_FILES.into_iter().chain([&*command]).map(str::to_owned));
    let mut server = Server::start_with(dir.clone(), ports, &arguments);
    server.process.wait_for_output("node started").await;
    let needed = || Keyring::needed_master_key(&dir).unwrap().unwrap().to_string();
    let first = needed();

    file.add_key().unwrap();
    let second = on(&dir, "server").arg(key).arg(format!("--listen={}", server_ports()));
    second.run().fails(1, "another process uses the data directory");
    assert_eq!(needed(), first);
    server.process.signal(Signal::HUP);
    wait_until("the key has changed", async || needed() == file.current_id().unwrap()).await;

    fs::remove_file(&file.0).unwrap();
    server.command("ctl encryption reload").run().error();
    let nodes = server.client().await.admin().list_nodes().await.unwrap();
    let status = format!("{nodes:?}");
    assert!(status.contains("the key command failed"), "{status}");
    let shown = on(&dir, "config show --origin").arg(command).run().succeeds();
    for text in [status, shown, server.log()] {
        assert!(!text.contains("t0ken"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_file_is_followed_unless_it_lacks_the_present_key() {
    let home = TempDir::new().unwrap();
    let server = Server::start_encrypted(home.path().join("node"), None);
    server.process.wait_for_output("node started").await;
    let (file, admin) = (server.key_file(), server.client().await.admin());
    let status = async || format!("{:?}", admin.list_nodes().await.unwrap());
    let (old, new) = (fs::read_to_string(&file.0).unwrap(), "7".repeat(64));

    fs::write(&file.0, &new).unwrap();
    wait_until("it is refused", async || status().await.contains("keep the old key")).await;
    fs::write(&file.0, format!("{new}\n{old}")).unwrap();
    wait_until("it is taken", async || status().await.contains("key_problem: \"\"")).await;

    assert_eq!(server.stored_keyring().master_key().to_string(), file.current_id().unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_returns_to_a_former_key_on_request_if_the_new_one_is_lost() {
    let home = TempDir::new().unwrap();
    let mut server = Server::start_encrypted(home.path().join("node"), None);
    server.process.wait_for_output("node started").await;
    let (file, admin) = (server.key_file(), server.client().await.admin());
    let status = async || format!("{:?}", admin.list_nodes().await.unwrap());
    let needed = || Keyring::needed_master_key(&server.data_dir).unwrap().unwrap().to_string();
    let old = fs::read_to_string(&file.0).unwrap();
    file.add_key().unwrap();
    let new_id = file.current_id().unwrap();
    wait_until("the key has changed", async || needed() == new_id).await;

    fs::write(&file.0, "7".repeat(64)).unwrap();
    server.command("ctl encryption reload").run().error();
    fs::write(&file.0, old).unwrap();
    wait_until("it offers to go back", async || status().await.contains("to go back")).await;
    assert_eq!(needed(), new_id);
    server.command("ctl encryption reload").run().succeeds();

    assert_eq!(needed(), file.current_id().unwrap());
    server.kill().await;
    on(&server.data_dir, "config cluster-key").arg(key_argument(&server.data_dir)).run().succeeds();
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_administrator_returns_a_secure_node_to_a_former_key() {
    let certificates = Certificates::new();
    let cluster = Cluster::start_configured(&[("us", 1)], 1, |config| {
        certificates.protect(config);
        encrypted(config);
    })
    .await;
    let reload = |user| certificates.command_of(&cluster, "us", user, "ctl encryption reload");
    let (file, dir) = (cluster.nodes[0].key_file(), &cluster.nodes[0].config.data_dir);
    let needed = || Keyring::needed_master_key(dir).unwrap().unwrap().to_string();
    let (old, old_id) = (fs::read(&file.0).unwrap(), needed());
    file.add_key().unwrap();
    let new_id = file.current_id().unwrap();
    reload("admin").await.succeeds();
    fs::write(&file.0, old).unwrap();

    reload("stranger").await.fails(7, "");
    assert_eq!(needed(), new_id);
    reload("admin").await.succeeds();
    assert_eq!(needed(), old_id);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renewal_reports_its_failure_and_continues_after_a_kill() {
    let home = TempDir::new().unwrap();
    let mut server = Server::start_encrypted(home.path().join("node"), None);
    server.process.wait_for_output("node started").await;
    let (admin, obstacle) =
        (server.client().await.admin(), server.data_dir.join("cluster-key.new"));
    fs::create_dir(&obstacle).unwrap();

    admin.renew_data_keys(None).await.unwrap();
    let status = async || format!("{:?}", admin.list_nodes().await.unwrap());
    wait_until("it fails", async || status().await.contains("cannot rewrite")).await;
    server.kill().await;
    assert_eq!(server.stored_keyring().data_keys().len(), 2);
    fs::remove_dir(obstacle).unwrap();
    server.start_again(&[]);

    wait_until("it has ended", async || server.stored_keyring().data_keys().len() == 1).await;
    on(&server.data_dir, "config cluster-key").arg(key_argument(&server.data_dir)).run().succeeds();
}

mod real_time {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_server_hides_the_messages_of_its_key_command_also_on_a_terminal() {
        let home = TempDir::new().unwrap();
        let dir = home.path().join("node");
        let variables = [("TOMBOLO__STORAGE__KEY_COMMAND", "echo t0ken >&2; exit 3")];

        for (command, shows_messages) in [("server", false), ("config check", true)] {
            let line =
                format!("{command} --data-dir {} --listen {}", dir.display(), server_ports());
            let (code, screen) = terminal_session(&variables, &line, "").await;
            assert!(code == 2 && screen.contains("exit status: 3"), "{code}: {screen}");
            assert_eq!(screen.contains("t0ken"), shows_messages, "{screen}");
        }
    }
}

//! Master keys stay secret, and can be replaced when they have leaked or are lost.

use std::{fs, path::Path};

use tempfile::TempDir;
use tombolo_testing::{
    KeyFile, SMALL_FILES, Server, is_running, key_argument, server_ports, tombolo, wait_until,
};

fn start_with_command(dir: &Path, command: &str) -> Server {
    let ports = server_ports();
    let mut arguments = Server::arguments(ports, None);
    arguments.extend(SMALL_FILES.map(str::to_owned));
    arguments.push(format!("--set=storage.key_command={command}"));
    Server::start_with(dir.to_owned(), ports, &arguments)
}

mod real_time {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_renewal_takes_the_new_master_key_first_and_a_lost_one_is_replaced() {
        let home = TempDir::new().unwrap();
        let dir = home.path().join("node");
        let (_, file) = (key_argument(&dir), KeyFile::beside(&dir));
        let server = start_with_command(&dir, &format!("cat {}", file.0.display()));
        server.process.wait_for_output("node started").await;
        let has_current_key =
            || server.stored_keyring().master_key().to_string() == file.current_id().unwrap();
        file.add_key().unwrap();
        server.command("ctl encryption renew").await.succeeds();
        assert!(has_current_key());

        fs::write(&file.0, "7".repeat(64)).unwrap();
        server.command("ctl encryption renew").await.fails(1, "reload --replace");
        server.command("ctl encryption reload --replace").await.succeeds();
        assert!(has_current_key());
        if cfg!(target_os = "linux") {
            let filter =
                fs::read_to_string(format!("/proc/{}/coredump_filter", server.process.id()));
            assert_eq!(filter.unwrap().trim(), "00000000", "a core dump would have the key");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_children_of_a_key_command_end_with_a_server_that_is_killed() {
        let home = TempDir::new().unwrap();
        let id_file = home.path().join("id");
        let command = format!("sleep 100 & echo $! > {}; wait", id_file.display());
        let mut server = start_with_command(&home.path().join("node"), &command);
        let id = || fs::read_to_string(&id_file).unwrap_or_default().trim().to_owned();
        wait_until("the command runs", async || !id().is_empty()).await;
        assert!(is_running(id()));
        server.kill().await;
        wait_until("the command has ended", async || !is_running(id())).await;
    }

    #[test]
    fn no_error_repeats_a_key_in_the_wrong_setting() {
        let (home, key) = (TempDir::new().unwrap(), "5e".repeat(32));
        for setting in ["storage.key_file", "cluster_key_file", "tls.key", "shards", "log.format"] {
            let outcome = tombolo(&format!("config check --set {setting}={key}")).dir(&home).run();
            assert!(!outcome.error().contains(&key), "{setting}");
        }
        let outcome = tombolo(&format!("dump --data-dir . --key-file {key}")).dir(&home).run();
        assert!(!outcome.error().contains(&key));
    }
}

//! `lock`, `delete --prefix`, `count`, `touch` and `ctl namespace`, as a shell runs them.

use std::process::Stdio;

use rustix::process::Signal;
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::timeout,
};
use tombolo_client::Client;
use tombolo_testing::{
    Invocation, Outcome, Server, TIMEOUT, in_time, is_running, program, wait_until,
};

async fn start() -> (TempDir, Server, Client) {
    let dir = TempDir::new().unwrap();
    let server = Server::start(dir.path().join("data"), None);
    let client = server.client().await;
    client.namespace("default").scan().count().await.unwrap();
    (dir, server, client)
}

/// Prepares `lock` with these options, for a script of `sh`.
fn lock(server: &Server, options: &str, script: &str) -> Invocation {
    server.command("lock job").words(options).args(["--", "sh", "-c", script]).in_own_group()
}

/// Runs a command on a new terminal, and types an answer. Returns the exit code and the screen.
pub(crate) async fn run_on_terminal(address: &str, line: &str, answer: &str) -> (i32, String) {
    let line = format!("{line} --timeout 60s");
    terminal_session(&[("TOMBOLO_ENDPOINTS", address)], &line, answer).await
}

/// The same for any command, with these variables.
pub(crate) async fn terminal_session(
    variables: &[(&str, &str)],
    line: &str,
    answer: &str,
) -> (i32, String) {
    let line = format!("\"$PROGRAM\" {line}");
    let mut script = Invocation::of("script")
        .args(["--quiet", "--return", "--command", &line, "/dev/null"])
        .env("SHELL", "/bin/sh")
        .envs(variables)
        .env("PROGRAM", program())
        .in_own_group()
        .into_command();
    let mut process = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut keyboard, mut screen) = (process.stdin.take().unwrap(), String::new());
    keyboard.write_all(answer.as_bytes()).await.unwrap();
    let read = process.stdout.as_mut().unwrap().read_to_string(&mut screen);
    timeout(TIMEOUT, read).await.unwrap().unwrap();
    let status = in_time("the command ends", process.wait()).await.unwrap();
    (status.code().unwrap(), screen)
}

mod real_time {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_control_character_of_a_value_reaches_a_terminal() {
        const VALUE: &str = "a\u{9b}2J\x1b[2Jb";
        let (_dir, server, client) = start().await;
        client.namespace("default").put("note", VALUE).await.unwrap();
        for line in ["get note", "get note -o raw", "scan -o json", "dump", "dump --format csv"] {
            let (code, screen) = run_on_terminal(&server.address(), line, "").await;
            assert!(code == 0 && screen.contains("[2Jb"), "{line}: {screen:?}");
            assert!(
                !screen.contains("\x1b[2Jb") && !screen.contains('\u{9b}'),
                "{line}: {screen:?}"
            );
        }
        assert_eq!(server.command("get note").await.succeeds(), VALUE, "a pipe gets the value");
        assert!(server.command("scan").await.succeeds().contains(r"a\u009b2J\u001b[2Jb"));
        let refused = server.command("get note -o json -n a\u{9b}").await;
        assert!(
            refused.err.contains("reason") && !refused.err.contains('\u{9b}'),
            "{}",
            refused.err
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn lock_passes_on_a_growing_number_signals_and_exit_codes() {
        let (_dir, server, _) = start().await;
        // Each of these fails unless the one before has released the lock.
        let now = "--wait 0s --ttl 10m";
        let print = || lock(&server, now, "echo $TOMBOLO_FENCING_NUMBER; exit 42");
        let (first, second) = (print().await, print().await);
        first.fails(42, "");
        assert!(first.out.trim().parse::<u64>().unwrap() < second.out.trim().parse().unwrap());
        for (path, code) in [("/no/such/program", 127), ("/", 126)] {
            server.command("lock job").words(now).args(["--", path]).await.fails(code, "");
        }
        lock(&server, "--ttl 1ms", "true").await.fails(2, "");
        lock(&server, now, "kill -9 $$").await.fails(137, "");

        for sent in [Signal::TERM, Signal::INT] {
            let script = "trap 'exit 9' TERM INT; sleep 300 & echo $!; wait";
            let mut holder = lock(&server, now, script).spawn();
            let sleeper = holder.first_line().await;
            let refused = lock(&server, now, "echo ran").await;
            refused.fails(124, &format!("held by process {}", holder.id()));
            assert_eq!(refused.out, "");
            let mut waiter = lock(&server, "", &format!("! test -e /proc/{sleeper}/cwd")).spawn();
            holder.end_with(sent).await.fails(9, "");
            assert!(waiter.end().await.is_success(), "the sleeper has ended before the release");
        }

        let mut holder = lock(&server, now, "echo $$; exec sleep 300").spawn();
        let command = holder.first_line().await;
        holder.signal(Signal::KILL);
        wait_until("the command dies with `lock`", async || !is_running(&command)).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_signal_leaves_a_process_running_without_the_lock() {
        let (_dir, server, _) = start().await;
        for sent in [Signal::USR1, Signal::USR2, Signal::ALARM, Signal::KILL] {
            let script = "trap 'exit 9' USR1 USR2 ALRM; sleep 100 & echo $!; wait";
            let mut holder = lock(&server, "--ttl 10m", script).spawn();
            let worker = holder.first_line().await;
            let outcome = holder.end_with(sent).await;
            if sent != Signal::KILL {
                outcome.fails(9, "");
            }
            lock(&server, "", &format!("! test -e /proc/{worker}/cwd")).await.succeeds();
        }

        // The command's parent is the process that renews the lock.
        lock(&server, "--ttl 10m", "kill -STOP $PPID").await.succeeds();
        let killed = lock(&server, "--ttl 10m", "sleep 100 & echo $!; kill -9 $PPID; wait").await;
        killed.fails(137, "");
        assert!(!is_running(killed.out.trim()));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_lost_lock_stops_the_command_and_its_orphans_even_if_they_ignore_sigterm() {
        let (_dir, server, _) = start().await;
        let script = "trap '' TERM; (sleep 300 & echo $!); sleep 300";
        let mut holder = lock(&server, "--ttl 12s -o json", script).spawn();
        let orphan = holder.first_line().await;
        assert!(is_running(&orphan));

        server.command("delete --prefix job@").await.succeeds();

        holder.end().await.fails(125, "\"reason\":\"LOCK_LOST\"");
        assert!(!is_running(&orphan));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn keys_are_counted_touched_and_deleted_by_prefix() {
        let (_dir, server, client) = start().await;
        for key in ["a1", "a2", "a3", "b"] {
            client.namespace("default").put(key, "v").await.unwrap();
        }
        for line in [
            "delete",
            "delete --prefix=",
            "delete --dry-run",
            "delete a1 --dry-run",
            "delete a1 --prefix a",
            "delete a1 --after a",
            "delete --all --prefix a",
            "delete --all --request-id 1-1",
            "delete --all --ack-regions 1",
            "touch a1",
            "touch a1 --ttl 0s",
        ] {
            server.command(line).await.fails(2, "");
        }
        let Outcome { out, err, .. } = server.command("delete --prefix a --dry-run -o raw").await;
        assert_eq!((&*out, &*err), ("a1\na2\na3\n", "dry run: 3 keys would be deleted\n"));
        for (prefix, count) in [("a", 3), ("c", 0)] {
            let line = format!("delete --prefix {prefix} --dry-run -o json");
            let document = server.command(&line).await.json();
            assert_eq!(document["keys"].as_array().unwrap().len(), count);
        }
        assert_eq!(server.command("count").await.succeeds(), "4\n");
        assert_eq!(
            server.command("count a --from a2 -o jsonl").await.succeeds(),
            "{\"count\":\"2\"}\n"
        );
        let size = r#""size":{"keys":"4","bytes":"11","estimated":false}"#;
        let has_size =
            async || server.command("ctl namespace list").await.succeeds().contains(size);
        wait_until("the list has the size", has_size).await;
        assert!(
            server
                .command("ctl namespace list -o table")
                .await
                .succeeds()
                .ends_with("4     11 B\n")
        );

        server.command("touch b --ttl 1h").await.succeeds();
        assert!(server.command("get b -o json").await.succeeds().contains("expireTime"));
        server.command("touch c --ttl 1h").await.fails(3, "");

        let resumed = server.command("delete --prefix a --after a1").await.succeeds();
        assert_eq!(resumed, "{\"deleted\":\"2\",\"kept\":\"0\"}\n");
        assert_eq!(server.command("scan -o raw").await.succeeds(), "a1\nb\n");
        server.command("delete --all").await.fails(4, "-n default");
        assert_eq!(server.command("delete --all -n default -o raw").await.succeeds(), "2\n");
        assert_eq!(server.command("count").await.succeeds(), "0\n");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn deleting_a_namespace_asks_only_on_a_terminal() {
        let (_dir, server, client) = start().await;
        let exists = async || client.admin().get_namespace("carts").await.is_ok();
        let on_terminal = async |flags: &str, answer: &str| {
            let line = format!("ctl namespace delete carts {flags}");
            let (code, screen) = run_on_terminal(&server.address(), &line, answer).await;
            (code, screen.contains("Type its name"))
        };

        server.command("ctl namespace create carts").await.succeeds();
        assert_eq!((on_terminal("", "y\n").await, exists().await), ((1, true), true));
        assert_eq!((on_terminal("", "carts\n").await, exists().await), ((0, true), false));
        for flags in ["--yes", "< /dev/null"] {
            server.command("ctl namespace create carts").await.succeeds();
            assert_eq!((on_terminal(flags, "").await, exists().await), ((0, false), false));
        }
        server.command("ctl namespace create carts").await.succeeds();
        for redirection in ["> /dev/null", "> /dev/null 2>&1"] {
            assert_eq!((on_terminal(redirection, "y\n").await, exists().await), ((1, true), true));
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_cannot_be_undone_has_a_question_and_a_dry_run() {
        let (_dir, server, _client) = start().await;
        server.command("put a1 v").await.succeeds();
        for line in ["delete --all", "erase --prefix a", "ctl accept-loss default"] {
            let piped = format!("{line} > /dev/null");
            let (code, screen) = run_on_terminal(&server.address(), &piped, "no\n").await;
            assert!(code == 1 && screen.contains("cannot be undone"), "{line}: {screen}");
            let (code, screen) =
                run_on_terminal(&server.address(), &format!("{line} --dry-run"), "").await;
            assert!(code == 0 && !screen.contains("Type yes"), "{line}: {screen}");
            assert_eq!(server.command("count").await.succeeds(), "1\n", "{line}");
        }
        assert_eq!(run_on_terminal(&server.address(), "delete --all", "yes\n").await.0, 0);
        assert_eq!(server.command("count").await.succeeds(), "0\n");
    }
}

//! Commands that wait: started during an outage, and ended by signals.

use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tombolo_testing::{Invocation, Server, free_address, in_time, program, server_ports, tombolo};

/// Prints its parent, and a line for each SIGINT or SIGUSR1, until SIGTERM.
const LISTENER: &str = "trap 'echo got' INT USR1; trap 'exit 9' TERM; sleep 100 & echo $PPID; \
                        wait; wait; wait; wait";

fn pid(id: u32) -> Pid {
    Pid::from_raw(id.cast_signed()).unwrap()
}

async fn start() -> (TempDir, Server) {
    let dir = TempDir::new().unwrap();
    let server = Server::start(dir.path().join("data"), None);
    server.command("count").await.succeeds();
    (dir, server)
}

/// A program that runs `$PROGRAM` for this server.
fn shell(name: &str, server: &Server) -> Invocation {
    let variables = [("SHELL", "/bin/sh"), ("TOMBOLO_ENDPOINTS", &server.address())];
    Invocation::of(name).envs(&variables).env("PROGRAM", program()).in_own_group()
}

mod real_time {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn commands_wait_for_their_first_connection_as_long_as_they_are_told() {
        let (dir, ports) = (TempDir::new().unwrap(), server_ports());
        let command = |line: &str| tombolo(line).env("TOMBOLO_ENDPOINTS", ports.to_string());
        let [mut lock, mut watch, mut sink] = [
            "lock a --wait 10m -- echo ran",
            "watch key --snapshot --timeout 10m -o jsonl",
            &format!("sink run feed --timeout 10m --webhook http://{}", free_address()),
        ]
        .map(|line| command(line).spawn());
        let hasty = ["lock b --wait 1s -- true", "lock b -- true", "watch"];
        for mut process in hasty.map(|line| command(line).spawn()) {
            process.end().await.fails(6, &ports.to_string());
        }
        lock.wait_for_output("waiting: ").await;

        let server = Server::start_at(dir.path().join("data"), ports, None);
        server.command("put key lemons").await.succeeds();

        lock.end().await.shows("ran");
        watch.wait_for_output("lemons").await;
        watch.end_with(Signal::TERM).await.fails(130, "resume token");
        // Only the server can have told it.
        sink.end().await.refuses("for the position does not exist");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn ctrl_c_ends_a_shell_loop_around_lock() {
        let (_dir, server) = start().await;
        // bash goes on after SIGINT, unless that has also ended its child.
        let script = "for time in 100 0; do \
                      \"$PROGRAM\" lock job --ttl 10m -- sh -c \"echo ran; exec sleep $time\"; done";
        // The tests may run in the background, where SIGINT is ignored.
        let mut bash =
            shell("env", &server).words("--default-signal=INT bash -c").arg(script).spawn();
        bash.first_line().await;

        kill_process_group(pid(bash.id()), Signal::INT).unwrap();

        let ended = bash.end().await;
        assert_eq!((ended.code, &*ended.out), (None, "ran\n"));
        let next = server.command("lock job --wait 0s").args(["--", "sh", "-c", "exit 130"]);
        next.await.fails(130, "");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn lock_passes_a_signal_on_once_unless_it_comes_from_the_keyboard() {
        let (_dir, server) = start().await;
        let mut holder = server.command("lock job").args(["--", "sh", "-c", LISTENER]).spawn();
        holder.first_line().await;
        holder.signal(Signal::USR1);
        holder.wait_for_output("got").await;
        let ended = holder.end_with(Signal::TERM).await;
        assert_eq!((ended.code, ended.out.matches("got").count()), (Some(9), 1));

        // `script` makes a terminal. In a session of its own, the command gets only what `lock` sends.
        let line = "exec \"$PROGRAM\" lock job -- setsid sh -c \"$LISTENER\" 2>/dev/null";
        let script =
            shell("script", &server).words("--quiet --return /dev/null --command").arg(line);
        let mut script = script.env("LISTENER", LISTENER).into_command();
        let mut terminal = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (mut screen, mut text) =
            (BufReader::new(terminal.stdout.take().unwrap()), String::new());
        in_time("the command runs", screen.read_line(&mut text)).await.unwrap();
        let parent = pid(text.trim().parse().unwrap());
        terminal.stdin.as_mut().unwrap().write_all(b"\x03\n").await.unwrap();
        in_time("the terminal shows ^C", screen.read_line(&mut text)).await.unwrap();
        kill_process(parent, Signal::TERM).unwrap();
        in_time("the command ends", screen.read_to_string(&mut text)).await.unwrap();
        assert!(text.contains("^C") && !text.contains("got"), "{text}");
        assert_eq!(in_time("lock ends", terminal.wait()).await.unwrap().code(), Some(9));
    }
}

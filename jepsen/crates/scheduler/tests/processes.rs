//! Children, signals, and calls that the scheduler cannot handle.

use std::{
    fs::File,
    io::{Read, Write},
    os::unix::process::{CommandExt, ExitStatusExt},
    process::{Command, Stdio},
    thread::{self, sleep},
    time::Instant,
};

use nix::{sys::signal::kill, unistd::Pid};
use tokio::signal::unix::{SignalKind, signal};
use tombolo_scheduler::Signal;

use crate::{HOUR, SECOND, Stage, as_guest};

#[test]
fn children_run_in_virtual_time_and_talk_through_pipes() {
    as_guest(|_| {
        let start = Instant::now();
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "sleep 600; echo $$; cat; exit 3"]).process_group(0);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        // More than a pipe holds.
        let (mut input, data) = (child.stdin.take().unwrap(), "x".repeat(1 << 20));
        let expected = format!("{}\n{data}", child.id());
        thread::spawn(move || input.write_all(data.as_bytes()));
        let output = child.wait_with_output().unwrap();
        assert!(output.stdout == expected.as_bytes());
        println!("{:?} after {} s", output.status.code(), start.elapsed().as_secs());

        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let mut child = tokio::process::Command::new("/bin/sleep").arg("9").spawn().unwrap();
            assert!(tokio::time::timeout(SECOND, child.wait()).await.is_err());
            child.start_kill().unwrap();
            println!("{:?}", child.wait().await.unwrap().signal());
        });
        assert!(Command::new("/no/such/program").spawn().is_err());
    });
    assert_eq!(Stage::new(1).play(0, "parent"), "Some(3) after 600 s\nSome(9)\n");
}

#[test]
fn a_signal_reaches_a_waiting_process_once_it_is_not_paused() {
    as_guest(|_| {
        let start = Instant::now();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async { signal(SignalKind::terminate()).unwrap().recv().await });
        println!("{:.0}", start.elapsed().as_secs_f64());
    });
    let mut stage = Stage::new(1);
    let guest = stage.start(0, "server");
    for signal in [Signal::SIGSTOP, Signal::SIGTERM, Signal::SIGCONT] {
        stage.world.run_for(10 * SECOND).unwrap();
        stage.world.signal(guest, signal).unwrap();
    }
    assert_eq!(stage.finish(guest, "server"), "30\n");
}

#[test]
fn a_fatal_signal_ends_all_threads() {
    as_guest(|role| {
        thread::spawn(|| sleep(HOUR));
        sleep(SECOND);
        if role == "aborting" { std::process::abort() } else { sleep(HOUR) }
    });
    let mut stage = Stage::new(1);
    let guests = [stage.start(0, "aborting"), stage.start(0, "sleeping")];
    stage.world.run_for(2 * SECOND).unwrap();
    stage.world.signal(guests[1], Signal::SIGINT).unwrap();
    let signals = guests.map(|it| stage.world.wait(it, SECOND).unwrap().signal());
    assert_eq!(signals, [Signal::SIGABRT, Signal::SIGINT].map(|it| Some(it as i32)));
}

#[test]
fn a_lock_of_a_file_is_awaited_in_virtual_time() {
    as_guest(|_| {
        let (file, start) = (File::create("lock").unwrap(), Instant::now());
        file.lock().unwrap();
        println!("{:.0}", start.elapsed().as_secs_f64());
        sleep(SECOND);
    });
    let mut stage = Stage::new(1);
    stage.start(0, "holder");
    stage.world.run_for(SECOND / 10).unwrap();
    assert_eq!(stage.play(0, "waiter"), "1\n");
}

#[test]
fn an_unknown_call_ends_the_run_with_its_name() {
    as_guest(|_| nix::unistd::pause());
    let mut stage = Stage::new(1);
    let guest = stage.start(0, "pausing");
    let error = stage.world.wait(guest, HOUR).unwrap_err().to_string();
    assert!(error.contains("has called `pause`, which the scheduler does not support"), "{error}");
}

#[test]
fn a_thread_that_blocks_in_a_known_call_ends_the_run_with_its_name() {
    as_guest(|_| drop(File::open("fifo").unwrap().read(&mut [0])));
    let mut stage = Stage::new(1);
    nix::unistd::mkfifo(&stage.on_disk("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    let guest = stage.start(0, "reader");
    let error = stage.world.wait(guest, HOUR).unwrap_err().to_string();
    assert!(error.contains("blocks in openat, where the scheduler cannot switch"), "{error}");
}

#[test]
fn a_missing_program_is_an_error() {
    let mut stage = Stage::new(1);
    assert!(stage.world.spawn(stage.hosts[0], Command::new("/no/such/program")).is_err());
}

#[test]
fn a_signal_is_not_missed_by_a_thread_that_is_about_to_wait() {
    as_guest(|_| {
        for nanos in (0..3000).step_by(50) {
            let mut child = Command::new("/bin/sleep").arg("600").spawn().unwrap();
            // Meanwhile the child gets a little further each time.
            let start = Instant::now();
            while start.elapsed().as_nanos() < nanos {
                std::hint::black_box(std::process::id());
            }
            kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGTERM).unwrap();
            child.wait().unwrap();
            assert!(start.elapsed() < SECOND);
        }
    });
    for seed in 0..5 {
        Stage::new(seed).play(0, "parent");
    }
}

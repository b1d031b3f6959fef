//! A guest that adds hosts and causes faults, and what it finds of its machine.

use std::{
    env,
    fs::{self, File},
    io::Write,
    net::TcpStream,
    process::Command,
    thread::{self, sleep},
    time::Instant,
};

use tombolo_guest::{HOST_VARIABLE, Host};

use crate::{
    SECOND, Stage, as_guest,
    network::{connect, echo_or, ping, with_echo},
};

#[test]
fn in_real_time_every_request_fails() {
    assert!(!tombolo_guest::is_virtual() && tombolo_guest::add_host().is_err());
}

#[test]
fn a_guest_starts_a_program_on_a_new_host_and_cuts_its_power() {
    as_guest(|_| {
        let host = tombolo_guest::add_host().unwrap();
        tombolo_guest::set_clock_offset(host, 3_600_000).unwrap();
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", "date +%s; sleep 100"]).env(HOST_VARIABLE, host.to_string());
        let mut child = shell.spawn().unwrap();
        sleep(SECOND);
        assert_eq!(tombolo_guest::is_paused(child.id()).unwrap(), Some(false));
        tombolo_guest::cut_power(host).unwrap();
        assert_eq!(child.wait().unwrap().code(), None);
        assert!(tombolo_guest::cut_power(Host(99)).is_err());
    });
    assert_eq!(Stage::new(1).play(0, "operator"), "1800003600\n");
}

#[test]
fn a_sync_waits_while_the_disk_hangs_also_if_that_is_within_another() {
    as_guest(|_| {
        let (host, start) = (tombolo_guest::add_host().unwrap(), Instant::now());
        fs::create_dir("inner").unwrap();
        tombolo_guest::mount(host, "inner".as_ref()).unwrap();
        tombolo_guest::change_disk(host, |it| it.hangs = true).unwrap();
        let sync =
            |name| File::create(name).unwrap().sync_all().map(|()| start.elapsed().as_secs());
        thread::scope(|scope| {
            let inner = scope.spawn(|| sync("inner/file"));
            assert_eq!(sync("outer").unwrap(), 0);
            sleep(7 * SECOND);
            tombolo_guest::change_disk(host, |it| it.hangs = false).unwrap();
            assert_eq!(inner.join().unwrap().unwrap(), 7);
        });
    });
    Stage::new(1).play(0, "writer");
}

#[test]
fn a_starved_thread_stops_once_while_the_other_one_runs() {
    as_guest(|_| {
        let start = Instant::now();
        let work = |is_first| {
            for step in 0..1000 {
                // The main thread waits by now, and so makes no call.
                if is_first && step == 100 {
                    tombolo_guest::starve_thread(Host(0), 5 * SECOND).unwrap();
                }
                sleep(SECOND / 1000);
            }
            start.elapsed().as_secs()
        };
        thread::scope(|scope| {
            let workers = [true, false].map(|it| scope.spawn(move || work(it)));
            let mut ends = workers.map(|it| it.join().unwrap());
            ends.sort_unstable();
            assert_eq!(ends, [1, 6]);
        });
    });
    Stage::new(1).play(0, "workers");
}

#[test]
fn a_slow_link_that_loses_packets_counts_and_records_them() {
    echo_or(|_| {
        let (stream, start): (TcpStream, _) = (connect(), Instant::now());
        tombolo_guest::change_link(Host(1), Host(0), |link| {
            (link.slowness, link.loss) = (Some(SECOND..=SECOND), 1.0);
            link.recording = env::current_dir().ok();
        })
        .unwrap();
        ping(&stream).unwrap();
        assert_eq!(start.elapsed().as_millis() / 10, 120);
        let sent = tombolo_guest::traffic(Some((Host(1), Host(0)))).unwrap();
        assert_eq!((sent.slowed, sent.lost, sent.delivered_bytes), (1, 1, 4));
        assert_eq!(fs::read("1-0-0").unwrap(), b"ping");
    });
    with_echo(1).play(1, "client");
}

#[test]
fn the_order_of_a_directory_does_not_depend_on_its_past() {
    as_guest(|_| {
        let list = |name: &str, numbers: Vec<u32>| {
            fs::create_dir(name).unwrap();
            numbers
                .iter()
                .for_each(|it| File::create(format!("{name}/{it}")).unwrap().flush().unwrap());
            Vec::from_iter(fs::read_dir(name).unwrap().map(|it| it.unwrap().file_name()))
        };
        let up = list("up", (10..30).collect());
        assert_eq!(up, list("down", (10..30).rev().collect()));
        assert_eq!(up[..3], ["14", "25", "29"]);
    });
    Stage::new(1).play(0, "lister");
}

#[test]
fn a_question_about_a_block_device_is_no_event() {
    as_guest(|role| {
        thread::spawn(|| sleep(SECOND));
        assert!(role == "silent" || File::open("/sys/block/vda/queue/logical_block_size").is_err());
    });
    let [first, second] = ["silent", "asking"].map(|role| {
        let mut stage = Stage::new(1);
        stage.play(0, role);
        stage.world.trace().clone()
    });
    assert_eq!(first.difference(&second), None);
}

//! Clocks and waits.

use std::{
    ptr::null_mut,
    sync::{Condvar, Mutex},
    thread::{self, sleep},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use tombolo_scheduler::Error;

use crate::{HOUR, SECOND, Stage, as_guest};

#[test]
fn each_kind_of_wait_takes_its_time_and_no_more() {
    as_guest(|_| {
        let time = |wait: &dyn Fn()| {
            let start = Instant::now();
            wait();
            println!("{}", start.elapsed().as_secs());
        };
        time(&|| sleep(HOUR));
        time(&|| drop(Condvar::new().wait_timeout(Mutex::new(()).lock().unwrap(), 60 * SECOND)));
        time(&|| thread::spawn(|| sleep(7 * SECOND)).join().unwrap());
        let runtime = tokio::runtime::Runtime::new().unwrap();
        time(&|| runtime.block_on(async { tokio::time::sleep(300 * SECOND).await }));
    });
    let mut stage = Stage::new(1);
    assert_eq!(stage.play(0, "waiter"), "3600\n60\n7\n300\n");
    assert_eq!(stage.world.now().as_secs(), 3967);
}

#[test]
fn a_loop_that_watches_the_clock_ends() {
    as_guest(|_| {
        let start = Instant::now();
        while start.elapsed() < Duration::from_millis(1) {}
    });
    Stage::new(1).play(0, "watcher");
}

#[test]
fn an_offset_changes_only_the_wall_clock_of_its_host() {
    as_guest(|_| {
        let (start, wall) = (Instant::now(), SystemTime::now());
        assert_eq!(wall.duration_since(UNIX_EPOCH).unwrap().as_secs(), 1_800_000_000);
        sleep(100 * SECOND);
        println!("{} {}", start.elapsed().as_secs(), wall.elapsed().unwrap().as_secs());
    });
    let mut stage = Stage::new(1);
    let guests = [stage.start(0, "wrong"), stage.start(1, "right")];
    stage.world.run_for(SECOND).unwrap();
    stage.world.set_clock_offset(stage.hosts[0], -30_000).unwrap();
    assert_eq!(stage.finish(guests[0], "wrong"), "100 70\n");
    assert_eq!(stage.finish(guests[1], "right"), "100 100\n");
}

#[test]
fn a_deadlock_is_a_timeout() {
    as_guest(|_| {
        let lock = Mutex::new(());
        let _held = lock.lock();
        thread::scope(|scope| drop(scope.spawn(|| drop(lock.lock()))));
    });
    let mut stage = Stage::new(1);
    let guest = stage.start(0, "stuck");
    assert!(matches!(stage.world.wait(guest, HOUR), Err(Error::TimedOut(HOUR))));
    assert_eq!(stage.world.now(), HOUR);
}

#[test]
#[expect(unsafe_code, reason = "the standard library uses neither function")]
fn the_older_functions_show_the_same_wall_clock() {
    as_guest(|_| {
        sleep(SECOND * 5 / 2);
        let (mut time, mut stored) = (libc::timeval { tv_sec: 0, tv_usec: 0 }, 0);
        // SAFETY: each pointer is valid or null.
        let results = unsafe {
            let result = libc::gettimeofday(&raw mut time, null_mut());
            [result.into(), libc::time(&raw mut stored), libc::time(null_mut())]
        };
        assert_eq!(results, [0, 1_800_000_002, 1_800_000_002]);
        assert_eq!([time.tv_sec, stored, time.tv_usec / 10_000], [results[1], results[1], 50]);
    });
    Stage::new(1).play(0, "reader");
}

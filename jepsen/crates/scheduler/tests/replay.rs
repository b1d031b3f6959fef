//! A seed decides everything, and nothing else does.

use std::{
    collections::HashSet,
    fs::{self, File},
    hint::black_box,
    io::{Read, Write},
    process::{self, Command},
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::SystemTime,
};

use tombolo_scheduler::Trace;

use crate::{
    Stage, as_guest,
    network::{connect, echo_or, ping, with_echo},
};

/// Prints all that differs between two real runs, and the winners of races.
fn run(seed: u64) -> (Trace, String) {
    echo_or(|_| {
        let mut random = [0; 8];
        File::open("/dev/urandom").unwrap().read_exact(&mut random).unwrap();
        println!("{random:?} {:?} {:p} {}", HashSet::<u8>::from_iter(0..9), &random, process::id());
        let (order, file) = (Mutex::new(Vec::new()), File::create("file").unwrap());
        let race = |number: u8| {
            let stream = connect();
            for _ in 0..20 {
                ping(&stream).unwrap();
                (&file).write_all(&[number]).and_then(|()| file.sync_data()).unwrap();
                order.lock().unwrap().push(number);
            }
        };
        thread::scope(|scope| (0..4).for_each(|number| drop(scope.spawn(move || race(number)))));
        let child = Command::new("/bin/sh").args(["-c", "date +%N; echo $$"]).output().unwrap();
        let modified = fs::metadata("file").unwrap().modified().unwrap();
        println!("{order:?} {child:?} {modified:?} {:?}", SystemTime::now());
    });
    let mut stage = with_echo(seed);
    let output = stage.play(0, "racer");
    (stage.world.trace().clone(), output)
}

#[test]
fn a_seed_replays_also_beside_busy_threads() {
    let is_done = AtomicBool::new(false);
    let first = Vec::from_iter((0..20).map(run));
    let second = thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().unwrap().get().min(4) {
            // Bounded, in case a run panics.
            scope.spawn(|| (0..1_u64 << 33).any(|_| is_done.load(Relaxed)));
        }
        let runs = Vec::from_iter((0..20).map(run));
        is_done.store(true, Relaxed);
        runs
    });
    for (seed, ((trace, output), again)) in first.iter().zip(second).enumerate() {
        assert_eq!(trace.difference(&again.0), None, "seed {seed}");
        assert_eq!(*output, again.1, "seed {seed}");
    }
}

#[test]
fn other_seeds_give_other_runs_and_the_first_difference_is_named() {
    let ((trace, output), (other_trace, other_output)) = (run(1), run(2));
    assert!(output.lines().zip(other_output.lines()).all(|(one, other)| one != other));
    let difference = trace.difference(&other_trace).unwrap();
    assert!(difference.contains(" equal events, the first run has "), "{difference}");
}

/// The heap differs with the length of a path, and RocksDB seeds its random numbers with a thread's address.
#[test]
fn the_address_of_a_thread_does_not_depend_on_the_heap() {
    as_guest(|megabytes| {
        let blocks = (0..megabytes.parse().unwrap()).map(|_: u8| Vec::<u8>::with_capacity(1 << 20));
        let _blocks = black_box(Vec::from_iter(blocks));
        thread::spawn(|| println!("{:p}", &black_box(0))).join().unwrap();
    });
    let [small, large] = ["0", "200"].map(|megabytes| Stage::new(1).play(0, megabytes));
    assert!(small.starts_with("0x"), "{small}");
    assert_eq!(small, large);
}

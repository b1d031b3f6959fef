//! Links with a rate and a queue.

use std::{
    io::{self, Read, Write},
    net::Shutdown,
    num::NonZeroU64,
    thread::{self, sleep},
    time::Instant,
};

use tombolo_scheduler::{Bottleneck, Host};

use crate::{
    SECOND, Stage,
    network::{connect, echo_or, ping, print_time, with_echo},
};

const BYTES_PER_SECOND: u64 = 100_000;

/// Limits what a host sends to the echo server. The queue has a second of data.
fn limit(stage: &mut Stage, from: Host, id: usize) {
    let bits_per_second = NonZeroU64::new(8 * BYTES_PER_SECOND).unwrap();
    let bottleneck = Some(Bottleneck { id, bits_per_second, queue: SECOND });
    stage.world.change_link(from, stage.hosts[0], |it| it.bottleneck = bottleneck);
}

/// Sends as much as the link carries in ten seconds. Prints when it is written, and when it has returned.
fn upload() {
    let (start, stream, mut echoed) = (Instant::now(), connect(), Vec::new());
    let data = Vec::from_iter((0..250_000_u32).flat_map(u32::to_le_bytes));
    thread::scope(|scope| {
        scope.spawn(|| {
            (&stream).write_all(&data).and(stream.shutdown(Shutdown::Write)).unwrap();
            print_time(start);
        });
        (&stream).read_to_end(&mut echoed).unwrap();
    });
    assert!(echoed == data);
    print_time(start);
}

fn times(output: &str) -> Vec<u64> {
    output.lines().map(|line| line.parse().unwrap()).collect()
}

#[test]
fn a_stream_arrives_at_the_rate_and_its_sender_waits() {
    echo_or(|_| upload());
    let mut stage = with_echo(1);
    let client = stage.hosts[1];
    limit(&mut stage, client, 0);
    // The queue and the socket hold up to three seconds of data.
    let times = times(&stage.play(1, "client"));
    assert!(matches!(times[..], [7..=9, 10]), "{times:?}");
}

#[test]
fn hosts_share_a_bottleneck_evenly_if_it_has_the_same_id() {
    echo_or(|_| upload());
    for (second_id, expected) in [(0, 19..=20), (1, 10..=10)] {
        let mut stage = with_echo(1);
        let uploads = [("first", 0), ("second", second_id)].map(|(role, id)| {
            let host = stage.world.add_host();
            limit(&mut stage, host, id);
            stage.hosts[1] = host;
            (stage.start(1, role), role)
        });
        for (guest, role) in uploads {
            let times = times(&stage.finish(guest, role));
            assert!(expected.contains(&times[1]), "{role}: {times:?}");
        }
    }
}

#[test]
fn another_connection_waits_only_for_the_queue() {
    echo_or(|_| {
        let (bulk, stream) = (connect(), connect());
        let mut echoes = bulk.try_clone().unwrap();
        thread::spawn(move || io::copy(&mut io::repeat(0), &mut &bulk));
        thread::spawn(move || io::copy(&mut echoes, &mut io::sink()));
        sleep(5 * SECOND);
        let start = Instant::now();
        ping(&stream).unwrap();
        print_time(start);
    });
    let mut stage = with_echo(1);
    let client = stage.hosts[1];
    limit(&mut stage, client, 0);
    assert_eq!(stage.play(1, "client"), "1\n");
}

#[test]
fn a_cut_saves_up_no_rate_and_the_limit_can_end() {
    echo_or(|_| upload());
    let mut stage = with_echo(1);
    let [server, client] = stage.hosts;
    limit(&mut stage, client, 0);
    let guest = stage.start(1, "client");
    stage.world.run_for(SECOND).unwrap();
    stage.world.partition(&[client], &[server]);
    stage.world.run_for(20 * SECOND).unwrap();
    stage.world.heal();
    stage.world.run_for(SECOND / 2).unwrap();
    let delivered = stage.world.traffic(|from, _| from == client).delivered_bytes;
    assert!((2..3).contains(&(delivered / BYTES_PER_SECOND)), "{delivered}");

    stage.world.change_link(client, server, |it| it.bottleneck = None);
    let times = times(&stage.finish(guest, "client"));
    assert!(times[1] <= 23, "{times:?}");
}

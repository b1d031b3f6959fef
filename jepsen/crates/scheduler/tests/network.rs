//! Connections, delays and partitions.

use std::{
    io::{self, ErrorKind, Read, Write},
    net::{Shutdown, TcpListener, TcpStream, UdpSocket},
    thread::{self, sleep},
    time::Instant,
};

use crate::{SECOND, Stage, as_guest};

const ADDRESS: &str = "127.0.0.1:7000";

/// Plays the role `echo`, or else `client`.
pub(crate) fn echo_or(client: impl FnOnce(&str)) {
    as_guest(|role| {
        if role != "echo" {
            return client(role);
        }
        for stream in TcpListener::bind(ADDRESS).unwrap().incoming().flatten() {
            thread::spawn(move || io::copy(&mut &stream, &mut &stream));
        }
    });
}

/// The first host has an echo server.
pub(crate) fn with_echo(seed: u64) -> Stage {
    let mut stage = Stage::new(seed);
    stage.start(0, "echo");
    stage.world.run_for(SECOND).unwrap();
    stage
}

pub(crate) fn connect() -> TcpStream {
    TcpStream::connect(ADDRESS).unwrap()
}

pub(crate) fn ping(mut stream: &TcpStream) -> io::Result<()> {
    stream.write_all(b"ping")?;
    stream.read_exact(&mut [0; 4])
}

pub(crate) fn print_time(start: Instant) {
    println!("{:.0}", start.elapsed().as_secs_f64());
}

#[test]
fn a_stream_that_exceeds_all_buffers_arrives_whole() {
    echo_or(|_| {
        let (stream, mut echoed) = (connect(), Vec::new());
        let data = Vec::from_iter((0..1_000_000_u32).flat_map(u32::to_le_bytes));
        thread::scope(|scope| {
            scope.spawn(|| (&stream).write_all(&data).and(stream.shutdown(Shutdown::Write)));
            sleep(SECOND);
            (&stream).read_to_end(&mut echoed).unwrap();
        });
        assert!(echoed == data);
    });
    with_echo(1).play(1, "client");
}

#[test]
fn sockets_have_the_addresses_and_errors_of_tcp() {
    as_guest(|_| {
        for (bound, ip) in [("0.0.0.0:0", "127.0.0.1"), ("[::1]:0", "::1")] {
            let listener = TcpListener::bind(bound).unwrap();
            let address = listener.local_addr().unwrap();
            assert_eq!(TcpListener::bind(address).unwrap_err().kind(), ErrorKind::AddrInUse);
            let client = TcpStream::connect((ip, address.port())).unwrap();
            client.set_nodelay(true).unwrap();
            assert_eq!(listener.accept().unwrap().1, client.local_addr().unwrap());
            assert_eq!(client.peer_addr().unwrap().port(), address.port());
        }
        assert_eq!(TcpStream::connect(ADDRESS).unwrap_err().kind(), ErrorKind::ConnectionRefused);
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let refused = runtime.block_on(tokio::net::TcpStream::connect(ADDRESS)).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        assert!(UdpSocket::bind("127.0.0.1:0").is_err());
    });
    Stage::new(1).play(0, "both");
}

#[test]
fn each_direction_has_its_delay() {
    echo_or(|_| {
        let start = Instant::now();
        let stream = connect();
        print_time(start);
        ping(&stream).unwrap();
        print_time(start);
    });
    let mut stage = with_echo(1);
    let [server, client] = stage.hosts;
    stage.world.change_link(client, server, |it| it.delay = 2 * SECOND..=2 * SECOND);
    stage.world.change_link(server, client, |it| it.delay = 5 * SECOND..=5 * SECOND);
    assert_eq!(stage.play(1, "client"), "7\n14\n");
}

#[test]
fn a_cut_in_either_direction_holds_data_back_and_lets_connecting_time_out() {
    echo_or(|_| {
        let (start, stream) = (Instant::now(), connect());
        sleep(2 * SECOND);
        let late = TcpStream::connect_timeout(&ADDRESS.parse().unwrap(), 3 * SECOND);
        assert_eq!(late.unwrap_err().kind(), ErrorKind::TimedOut);
        print_time(start);
        ping(&stream).unwrap();
        print_time(start);
    });
    for (from, to) in [(0, 1), (1, 0)] {
        let mut stage = with_echo(1);
        let client = stage.start(1, "client");
        stage.world.run_for(SECOND).unwrap();
        stage.world.change_link(stage.hosts[from], stage.hosts[to], |it| it.is_cut = true);
        stage.world.run_for(59 * SECOND).unwrap();
        stage.world.heal();
        assert_eq!(stage.finish(client, "client"), "5\n60\n");
    }
}

/// A client pings after two seconds, and prints when that has failed.
fn time_of_failure(fault: impl FnOnce(&mut Stage)) -> String {
    echo_or(|_| {
        let (start, stream) = (Instant::now(), connect());
        sleep(2 * SECOND);
        ping(&stream).unwrap_err();
        print_time(start);
        ping(&connect()).unwrap();
    });
    let mut stage = with_echo(1);
    let client = stage.start(1, "client");
    stage.world.run_for(SECOND).unwrap();
    fault(&mut stage);
    stage.finish(client, "client")
}

#[test]
fn a_reset_ends_a_connection_at_once() {
    assert_eq!(time_of_failure(|it| it.world.reset_connections(it.hosts[0])), "2\n");
}

#[test]
fn a_reset_between_two_hosts_spares_other_connections() {
    let time = time_of_failure(|Stage { world, hosts: [server, client], .. }| {
        let third = world.add_host();
        world.reset_between(*server, third);
        assert_eq!(world.traffic(|_, _| true).resets, 0);
        world.reset_between(*server, *client);
        assert_eq!(world.traffic(|_, _| true).resets, 1);
    });
    assert_eq!(time, "2\n");
}

#[test]
fn a_host_without_power_is_silent_until_it_returns() {
    let time = time_of_failure(|stage| {
        stage.world.cut_power(stage.hosts[0]).unwrap();
        stage.world.run_for(29 * SECOND).unwrap();
        stage.start(0, "echo");
    });
    assert_eq!(time, "30\n");
}

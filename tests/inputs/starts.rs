//! A start that is refused changes nothing, so the corrected command works.

use std::{ffi::OsStr, net::TcpListener, os::unix::ffi::OsStrExt as _};

use tombolo_demo::layout::FIRST_PORT;
use tombolo_testing::{Home, demo_ports, port_after, server_ports};

#[test]
fn a_server_that_is_refused_writes_nothing() {
    let (home, address, used) =
        (Home::new(), server_ports().to_string(), server_ports().to_string());
    let _listener = TcpListener::bind(&used).unwrap();
    home.write("full.toml", home.run("config example").succeeds());
    let tls = "--set tls.ca=none --set tls.cert=none --set tls.key=none";
    for (arguments, code, problem) in [
        (format!("{address} --set cluster_key_file=none"), 2, "invalid cluster_key_file"),
        (format!("{address} {tls}"), 2, "cannot read none"),
        (format!("{address} --advertise {address}"), 78, "advertise: is not a host"),
        (format!("{address} -c full.toml --data-dir tombolo-data {tls}"), 2, "cannot read none"),
        (
            format!("{address} -c full.toml --data-dir tombolo-data --set cluster_key_file=none"),
            2,
            "none",
        ),
        (format!("{used} --shards 2"), 1, "cannot listen"),
        (format!("{used} --join {address}"), 1, "cannot listen"),
        (address.replace("127.0.0.1", "0.0.0.0") + " --set insecure=true", 78, "add --advertise"),
    ] {
        home.run(&format!("server --listen {arguments}")).fails(code, problem);
        assert!(!home.path("tombolo-data").exists(), "{arguments}");
    }
}

#[test]
fn a_node_that_joins_with_another_number_of_shards_can_be_corrected() {
    let (home, first, second) = (Home::new(), server_ports(), server_ports().to_string());
    let _first = home.server(&first.to_string(), "--shards 1");
    let join = format!("--data-dir second --join {}", port_after(first, 1));
    let mistake = format!("server --listen {second} {join} --shards 2");
    home.run(&mistake).fails(78, "has shards = 1, but the configuration has 2");
    let _second = home.server(&second, &join);
    home.run(&format!("put k v -e {second} --timeout 60s")).succeeds();
}

/// Without a handler, the first process of a container would ignore the signal.
#[tokio::test]
async fn a_node_that_waits_to_join_handles_sigterm() {
    let (home, own, absent) = (Home::new(), server_ports(), server_ports());
    let mut node = home.command(&format!("server --listen {own} --join {absent}")).spawn();
    node.run_until("it waits", |it| it.output().contains("cannot join yet"));
    node.end_with(rustix::process::Signal::TERM).await.succeeds();
}

#[test]
fn a_demo_that_is_refused_writes_nothing() {
    let (home, port) = (Home::new(), demo_ports());
    home.write("ready", "of another demo");
    for (arguments, problem) in [
        ("--regions us,ue --latency us-eu=80ms --ready-file ready", "unknown region `eu`"),
        ("--nodes 1 --tour --ready-file ready", "at least three nodes"),
        ("--ready-file none/ready", "expected a file in an existing directory"),
    ] {
        home.run(&format!("demo --data-dir data --base-port {port} {arguments}")).fails(2, problem);
        assert!(!home.path("data").exists(), "{arguments}");
        assert_eq!(home.read("ready"), "of another demo");
    }
}

#[test]
fn mistakes_beside_a_running_demo_leave_it_as_it_is() {
    let home = Home::new();
    let start = "demo --data-dir data --ready-file data/ready";
    let line = format!("{start} --regions us --nodes 1 --shards 1 --base-port {}", demo_ports());
    let mut demo = home.command(&line).spawn_demo();
    demo.run_until("the demo is ready", |_| home.path("data/ready").exists());

    home.run(start).fails(1, "already running");
    home.run(&format!("{start} --nodes 3")).fails(2, "contains a demo with nodes 1");
    home.run("demo kill us-9").fails(2, "us-9");
    assert!(home.path("data/ready").exists());
    home.run("demo stop").succeeds();
}

#[test]
fn a_demo_does_not_leave_its_usual_ports_silently() {
    // The port of links, which no command calls by default. If this fails, it is in use, too.
    let _listener = TcpListener::bind(("127.0.0.1", FIRST_PORT + 2));
    let (home, start) = (Home::new(), "demo --regions us --nodes 1 --shards 1");
    for options in ["", "--load --data-dir data"] {
        let outcome = home.run(&format!("{start} {options}"));
        outcome.fails(1, "is in use; stop the program that has it, or choose another --base-port");
        assert!(!outcome.text().contains("the data is kept"), "{outcome:?}");
    }
    // A script learns the ports from its file. The directory keeps them for the next start.
    for options in ["--ready-file ready", ""] {
        let mut demo = home.command(&format!("{start} --data-dir data {options}")).spawn_demo();
        demo.run_until("the demo warns", |it| it.output().contains("may reach another server"));
        home.run("demo stop").succeeds();
    }
}

#[test]
fn a_benchmark_checks_its_arguments_before_it_connects() {
    let (home, address) = (Home::new(), server_ports().to_string());
    for (arguments, problem) in [
        (format!("{address} --server-pids 4294967295"), "--server-pids"),
        (format!("{address} --disk none"), "--disk none"),
        (format!("https://{address}"), "needs TLS"),
    ] {
        home.run(&format!("bench --op get --endpoints {arguments}")).fails(2, problem);
    }
}

#[test]
fn variables_that_are_not_text_are_refused_or_ignored() {
    let (home, address) = (Home::new(), server_ports().to_string());
    let (bytes, _used) = (OsStr::from_bytes(b"\xff"), TcpListener::bind(&address).unwrap());
    let (server, bench) =
        (format!("server --listen {address}"), format!("bench --endpoints {address}"));
    for line in [&*server, &*bench, "demo status"] {
        for value in [bytes, "0".as_ref(), "many".as_ref()] {
            home.run_with(line, "TOKIO_WORKER_THREADS", value).fails(2, "TOKIO_WORKER_THREADS");
        }
    }
    home.run_with(&server, "OTHER", bytes).fails(1, "cannot listen");
    home.run_with(&server, "TOMBOLO__DATA_DIR", bytes).fails(78, "not UTF-8");
    home.run_with("demo", "TMPDIR", bytes).fails(2, "not UTF-8");
    home.run_with(&format!("get k -e {address}"), "TOMBOLO_TOKEN", bytes).fails(2, "not UTF-8");
}

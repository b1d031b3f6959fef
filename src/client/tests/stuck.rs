//! Calls while a node neither replies nor refuses.

use futures::TryStreamExt;
use std::time::Duration;
use tombolo_client::{Client, ClientConfig, ConflictFilter, Result, Session, proto};
use tombolo_testing::fake::stuck::{BlackHole, Switch};
use tombolo_testing::fake::watch::{checkpoint, response};
use tombolo_testing::fake::{self, Fault, Region};

const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

async fn connect(endpoints: &[String], config: ClientConfig) -> Client {
    let endpoints = endpoints.to_vec();
    Client::connect(ClientConfig { endpoints, ..config }).await.expect("connected")
}

/// The deadline ends before the keepalive would close the connection to a stopped node.
fn impatient() -> ClientConfig {
    let deadline = Duration::from_secs(6);
    ClientConfig { attempt_timeout: ATTEMPT_TIMEOUT, deadline, ..Default::default() }
}

/// A single attempt at a stuck node uses up the deadline.
fn patient() -> ClientConfig {
    let hour = Duration::from_secs(3600);
    ClientConfig { attempt_timeout: hour, connect_timeout: hour, ..Default::default() }
}

/// Three nodes, of which the first leads and can be stopped.
async fn region() -> (Region, Switch) {
    let mut region = Region::start(3).await;
    let switch = region.add_switch(1).await;
    region.put("default", "k", "v");
    (region, switch)
}

/// One call of each kind that any node can serve.
const CALLS: [&str; 7] =
    ["scan", "watch", "causal get", "await replication", "conflicts", "create", "delete"];

async fn call(region: &Region, client: &Client, name: &str) -> Result<()> {
    let (keys, admin) = (client.namespace("default"), client.admin());
    let session = Session::from_token(fake::token(b"k", 1));
    let namespace = format!("n{}", client.next_request_id().number);
    match name {
        "scan" => keys.scan().collect().await.map(|entries| assert_eq!(entries.len(), 1)),
        "watch" => {
            region.script_watches([vec![Ok(response("t", vec![checkpoint()]))]]);
            keys.watch().give_up_after(Duration::from_secs(5)).stream().try_next().await.map(drop)
        }
        "causal get" => keys
            .get("k")
            .session(&session)
            .consistency(tombolo_client::Consistency::Causal)
            .await
            .map(drop),
        "await replication" => keys.await_replication(1).session(&session).await.map(drop),
        "conflicts" => {
            client.conflicts("default").list(&ConflictFilter::default(), 9).await.map(drop)
        }
        "create" => admin.create_namespace(namespace, proto::Rule::Lww).await.map(drop),
        "delete" => {
            region.state.lock().namespaces.insert(namespace.clone(), Default::default());
            admin.delete_namespace(namespace, None).await
        }
        "put with acknowledgements" => keys.put("k", "v").ack_regions(1).await.map(drop),
        _ => panic!("unknown call {name}"),
    }
}

#[tokio::test]
async fn a_given_address_that_has_answered_is_preferred_to_a_stopped_node() {
    let (region, switch) = region().await;
    switch.stop();
    let client = connect(&region.addresses[..2], patient()).await;
    for name in CALLS.iter().flat_map(|name| [name; 3]) {
        call(&region, &client, name).await.unwrap_or_else(|error| panic!("{name}: {error}"));
    }
}

#[tokio::test]
async fn a_given_address_is_preferred_to_advertised_ones_that_drop_packets() {
    let region = Region::start(3).await;
    region.put("default", "k", "v");
    let holes = [BlackHole::new().await, BlackHole::new().await, BlackHole::new().await];
    for (node, hole) in (1..).zip(&holes) {
        region.advertise(node, &hole.address);
    }
    let client = connect(&region.addresses[..1], patient()).await;
    for name in CALLS {
        call(&region, &client, name).await.unwrap_or_else(|error| panic!("{name}: {error}"));
    }
    let client = connect(&region.addresses[..1], impatient()).await;
    client.namespace("default").put("k", "v").await.expect("written");
}

#[tokio::test]
async fn every_call_leaves_a_node_that_stops_after_it_has_answered() {
    let leave = async |name: &'static str| {
        let (region, switch) = region().await;
        let client = connect(&region.addresses[..1], impatient()).await;
        switch.stop();
        let called = call(&region, &client, name).await;
        called.err().map(|error| format!("{name}: {error}"))
    };
    let calls = CALLS.into_iter().chain(["put with acknowledgements"]).map(leave);
    let failed: Vec<String> =
        futures::future::join_all(calls).await.into_iter().flatten().collect();
    assert_eq!(failed, [""; 0]);
}

#[tokio::test]
async fn a_stopped_leader_is_avoided_until_it_answers_again() {
    let (region, switch) = region().await;
    let keys = connect(&region.addresses[..1], impatient()).await.namespace("default");
    keys.put("before", "v").await.expect("written");
    switch.stop();
    keys.put("first", "v").await.expect("written");
    // Longer than a node is avoided after any failure.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    keys.put("second", "v").await.expect("written");

    switch.resume();
    let at_leader = |key: &str| region.calls("put").iter().any(|it| it.node == 1 && it.key == key);
    let returned = async {
        while !at_leader("third") {
            keys.put("third", "v").await.expect("written");
        }
    };
    tokio::time::timeout(Duration::from_secs(60), returned).await.expect("the leader is used");
    assert!(!at_leader("second"));
}

#[tokio::test]
async fn a_call_may_wait_long_in_a_node_that_answers() {
    let region = Region::start(3).await;
    let config = ClientConfig { deadline: Duration::from_secs(60), ..Default::default() };
    let delay = config.attempt_timeout + ATTEMPT_TIMEOUT;
    let keys = connect(&region.addresses[..1], config).await.namespace("default");
    region.fail(None, "put", Fault::Delay(delay));
    keys.put("k", "v").ack_regions(1).await.expect("written");
    assert_eq!(region.calls("put").len(), 1);
}

#[tokio::test]
async fn a_call_that_always_takes_longer_than_an_attempt_gets_more_time() {
    let region = Region::start(1).await;
    let keys = connect(&region.addresses, impatient()).await.namespace("default");
    for _ in 0..100 {
        region.fail(None, "get", Fault::Delay(ATTEMPT_TIMEOUT * 3 / 2));
    }
    keys.get("k").await.expect("got");
}

#[tokio::test]
async fn a_call_that_is_unsafe_to_repeat_waits_for_a_node_that_stops_while_it_runs() {
    let (region, switch) = region().await;
    let admin = connect(&region.addresses[..1], impatient()).await.admin();
    region.state.lock().namespaces.insert("carts".into(), Default::default());
    region.fail(None, "delete_namespace", Fault::Delay(ATTEMPT_TIMEOUT));
    let pause = async {
        while region.calls("delete_namespace").is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        switch.stop();
        tokio::time::sleep(3 * ATTEMPT_TIMEOUT).await;
        switch.resume();
    };
    let pause = tokio::time::timeout(Duration::from_secs(60), pause);
    let (deleted, paused) = tokio::join!(admin.delete_namespace("carts", None), pause);
    deleted.expect("deleted");
    paused.expect("the call arrives");
    assert_eq!(region.calls("delete_namespace").len(), 1);
}

#[tokio::test]
async fn a_call_that_no_node_has_received_has_a_known_outcome() {
    let mut region = Region::start(1).await;
    let switch = region.add_switch(1).await;
    let config = ClientConfig { deadline: 4 * ATTEMPT_TIMEOUT, ..impatient() };
    let admin = connect(&region.addresses, config).await.admin();
    switch.stop();
    let error = admin.delete_namespace("carts", None).await.expect_err("no reply");
    assert!(error.is_retryable() && !error.outcome_unknown(), "{error:?}");
    assert!(error.to_string().contains(&region.addresses[0]), "{error}");
}

#[tokio::test]
async fn connections_that_a_nat_has_forgotten_fail_only_one_call_with_a_short_deadline() {
    for (nodes, name) in [(1, "get"), (3, "get"), (3, "scan")] {
        let mut region = Region::start(nodes).await;
        region.put("default", "k", "v");
        let mut switches = Vec::new();
        for node in 1..=nodes {
            switches.push(region.add_switch(node).await);
        }
        let client = connect(&region.addresses, ClientConfig::default()).await;
        let (keys, second) = (client.namespace("default"), Duration::from_secs(1));
        let call = async || match name {
            "get" => keys.get("k").deadline(second).await.map(drop),
            _ => keys.scan().deadline(second).collect().await.map(drop),
        };
        // Each node serves one of these, so that all connections are open.
        for _ in 0..nodes {
            keys.scan().collect().await.expect("scanned");
        }
        switches.iter().for_each(Switch::forget_connections);
        call().await.expect_err("the connection is dead");
        call().await.unwrap_or_else(|error| panic!("{name} with {nodes} nodes: {error}"));
    }
}

#[tokio::test]
async fn the_repeat_of_a_stuck_call_avoids_a_node_that_serves_others() {
    let (region, _switch) = region().await;
    let keys = connect(&region.addresses[..1], impatient()).await.namespace("default");
    region.fail(Some(1), "put", Fault::Hang);
    tokio::select! {
        written = keys.put("k", "v").into_future() => drop(written.expect("repeated")),
        () = async { while keys.get("k").await.is_ok() {} } => panic!("a read failed"),
    }
    let nodes = Vec::from_iter(region.calls("put").iter().map(|it| it.node));
    assert!(nodes[0] == 1 && nodes[1] != 1, "{nodes:?}");
}

#[tokio::test]
async fn a_call_that_is_no_longer_polled_keeps_no_other_at_a_stopped_node() {
    let (region, switch) = region().await;
    let keys = connect(&region.addresses[..1], impatient()).await.namespace("default");
    region.fail(Some(1), "put", Fault::Hang);
    let mut neglected = keys.put("neglected", "v").ack_regions(1).into_future();
    tokio::select! {
        _ = &mut neglected => panic!("a hanging put has ended"),
        () = tokio::time::sleep(ATTEMPT_TIMEOUT) => {}
        () = async { while keys.get("k").await.is_ok() {} } => panic!("a read failed"),
    }
    switch.stop();
    keys.put("k", "v").ack_regions(1).await.expect("written through another node");
}

//! Planned moves of a home.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
};

use tokio::time::Instant;
use tombolo_client::proto::Membership;
use tombolo_demo::network::Partition;
use tombolo_testing::{
    channel, wait_for_membership,
    world::{held_by, held_by_all, with_home},
};

use super::*;

/// What the clients of a counter have observed.
#[derive(Default)]
struct Counter {
    /// The highest value of an operation that has ended.
    floor: AtomicU64,
    /// The values of the increments that have succeeded.
    increments: Mutex<BTreeSet<u64>>,
    is_stopped: AtomicBool,
}

impl Counter {
    /// Increments until it is stopped. Repeats each request until it knows the outcome.
    async fn run(self: Arc<Self>, nodes: Vec<Node>) {
        let mut nodes = nodes.iter().cycle();
        while !self.is_stopped.load(SeqCst) {
            let floor = self.floor.load(SeqCst);
            let read = repeat(&mut nodes, |it| async move { it.values("n", GLOBAL).await }).await;
            let value: u64 = read[0].parse().unwrap();
            assert!(floor <= value, "a global read went back from {floor} to {value}");
            let floor = self.floor.fetch_max(value, SeqCst).max(value);

            let commit = compare_and_set("n", Some(&read[0]), &(value + 1).to_string());
            let send = |node: Node| {
                let commit = commit.clone();
                async move { node.commit(commit).await }
            };
            let reply = repeat(&mut nodes, send).await;
            let seen = if reply.committed {
                assert_eq!(floor, value, "a compare-and-set succeeded on an old value");
                let is_new = self.increments.lock().unwrap().insert(value + 1);
                assert!(is_new, "two increments have the result {}", value + 1);
                value + 1
            } else {
                let seen = text(&reply.failed_checks[0].versions[0]).parse().unwrap();
                assert!(value < seen, "a check for {value} failed against {seen}");
                seen
            };
            self.floor.fetch_max(seen, SeqCst);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn wait_for_more(&self) {
        let wanted = self.floor.load(SeqCst) + 5;
        wait_until("the counter grows", async || wanted <= self.floor.load(SeqCst)).await;
    }
}

/// Sends a call to one node after the other, until it succeeds.
async fn repeat<T, F: Future<Output = Result<T, Status>>>(
    nodes: &mut std::iter::Cycle<std::slice::Iter<'_, Node>>,
    call: impl Fn(Node) -> F,
) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match call(nodes.next().unwrap().impatient()).await {
            Ok(result) => return result,
            Err(status) => {
                let is_final = ["NOT_HOME", "NOT_HOLDER", "INTERNAL"].contains(&&*reason(&status));
                assert!(!is_final && Instant::now() < deadline, "{status}");
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Compare-and-set and global reads are linearizable while the home moves and leaders change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_counter_is_linearizable_while_its_home_moves() {
    let mut world = World::start_with(&[("us", 1), ("eu", 3), ("ap", 1)], |_| {}).await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "us")).await;
    let us = Node::of(&world, "us").await;
    us.put("n", "0").await.unwrap();
    let (counter, mut clients) = (Arc::new(Counter::default()), Vec::new());
    for region in REGIONS {
        let mut nodes = Vec::new();
        for node in world.cluster.nodes.iter().filter(|it| it.config.region == region) {
            nodes.push(Node::new(channel(node).await));
        }
        clients.push(tokio::spawn(Arc::clone(&counter).run(nodes)));
    }

    // Every node restarts once, so each leader does: some as the home, some in the middle of a move.
    for (home, restarted) in [("eu", 1), ("ap", 2), ("eu", 3), ("us", 4), ("eu", 0)] {
        counter.wait_for_more().await;
        world.update(NAME, with_home(held_by_all(), home)).await.unwrap();
        if restarted % 2 == 1 {
            world.wait_finished(NAME).await;
        }
        world.cluster.nodes[restarted].stop().await;
        world.cluster.nodes[restarted].start().await;
        world.cluster.wait_ready().await;
        world.wait_finished(NAME).await;
    }
    counter.wait_for_more().await;
    counter.is_stopped.store(true, SeqCst);
    for client in clients {
        client.await.unwrap();
    }

    let increments = counter.increments.lock().unwrap().clone();
    let total = increments.len() as u64;
    assert_eq!(increments, (1..=total).collect());
    for node in Node::all(&world).await {
        node.wait_for("n", &[&total.to_string()]).await;
        assert_eq!(node.ledger().await, []);
    }
    world.stop().await;
}

/// A request whose reply was lost gets its first result after the home has moved.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_request_gets_its_first_result_in_the_next_home() {
    let world = World::start().await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "us")).await;
    let [us, eu, ap] = Node::all(&world).await;
    eu.put("12A", "free").await.unwrap();

    world.network.partition("us", "eu", Partition { one_way: true, reset: false }).unwrap();
    let sale = compare_and_set("12A", Some("free"), "ada");
    let unknown = refused(eu.impatient().commit(sale.clone()).await, "OUTCOME_UNKNOWN");
    assert_eq!(metadata(&unknown, "write"), "may stand");
    us.wait_for("12A", &["ada"]).await;
    let first = us.read("12A", LINEARIZABLE).await.unwrap().versions[0].dot;

    world.heal();
    world.apply(NAME, with_home(held_by_all(), "ap")).await;
    for node in [&eu, &ap, &us] {
        let again = node.commit(sale.clone()).await.unwrap();
        assert!(again.committed && again.results[0].dot == first, "{again:?}");
    }
    let acknowledged = eu.commit(pb::CommitRequest { ack_regions: 1, ..sale }).await.unwrap();
    assert_eq!(acknowledged.results[0].dot, first);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_gets_a_home_and_gives_it_up() {
    let world = World::start().await;
    // The release level of ap must be known before ap is cut off.
    world.create("other", pb::Rule::Lww, with_home(held_by_all(), "us")).await;
    world.client("us").admin().create_namespace(NAME, pb::Rule::Siblings).await.unwrap();
    let [us, eu, ap] = Node::all(&world).await;
    us.put("ready", "1").await.unwrap();
    eu.wait_for("ready", &["1"]).await;
    ap.wait_for("ready", &["1"]).await;
    refused(eu.read("a", GLOBAL).await, "REQUEST_INVALID");

    // The home opens only with the writes of all former writers.
    world.cut_off("ap");
    ap.put("a", "ap").await.unwrap();
    us.put("a", "us").await.unwrap();
    world.update(NAME, with_home(held_by_all(), "eu")).await.unwrap();
    wait_until("eu waits for ap", async || {
        let status = eu.impatient().read("a", GLOBAL).await.expect_err("eu is not open");
        reason(&status) == "HOME_MOVING" && status.message().ends_with("of: ap")
    })
    .await;
    refused(eu.impatient().put("b", "1").await, "HOME_MOVING");
    refused(us.impatient().put("b", "1").await, "HOME_MOVING");
    world.heal();
    world.wait_finished(NAME).await;

    let both = us.read("a", GLOBAL).await.unwrap();
    assert_eq!(both.versions.len(), 2);
    let choice = both.versions[0].dot.map(pb::resolve_conflict_request::Choice::Dot);
    let (namespace, key, context) = (NAME.into(), bytes("a"), both.context);
    let resolve =
        pb::ResolveConflictRequest { namespace, key, context, choice, ..Default::default() };
    us.conflicts().resolve_conflict(us.request(resolve.clone())).await.unwrap();
    let resolved = us.read("a", LINEARIZABLE).await.unwrap().versions;
    assert!(resolved.len() == 1 && resolved[0].origin_region == "eu", "{resolved:?}");
    let choice = Some(pb::resolve_conflict_request::Choice::Delete(pb::Remove {}));
    let late = ap.request(pb::ResolveConflictRequest { choice, ..resolve });
    refused(ap.conflicts().resolve_conflict(late).await, "CONFLICT_MOVED");

    world.apply(NAME, held_by_all()).await;
    world.cut_off("eu");
    for (node, region) in [&us, &eu, &ap].into_iter().zip(REGIONS) {
        node.put(region, "1").await.unwrap();
        assert_eq!(
            node.read(region, LINEARIZABLE).await.unwrap().versions[0].origin_region,
            region
        );
        refused(node.read("a", GLOBAL).await, "REQUEST_INVALID");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_home_moves_away_from_a_fenced_region_with_what_the_others_have_of_it() {
    let mut world = World::start().await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "ap")).await;
    let [us, eu, ap] = Node::all(&world).await;
    ap.send_put(pb::PutRequest { ack_regions: 1, ..put("a", "1") }).await.unwrap();
    world.cluster.node("ap").stop().await;
    world.client("us").admin().fence_region("ap").await.unwrap();
    wait_for_membership(&world.client("eu"), "ap", Membership::Fenced).await;

    let status = refused(eu.impatient().put("b", "1").await, "HOME_MOVING");
    assert!(status.message().contains("fenced"), "{status}");
    world.apply(NAME, with_home(held_by_all(), "eu")).await;
    assert!(us.commit(compare_and_set("a", Some("1"), "2")).await.unwrap().committed);
    assert_eq!(eu.values("a", GLOBAL).await.unwrap(), ["2"]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_in_an_isolated_home_refuses_global_reads() {
    let world = World::start_with(&[("us", 1), ("eu", 3)], |_| {}).await;
    let policy = pb::NamespacePolicy {
        on_isolation: pb::OnIsolation::ReadOnly.into(),
        isolation_after: Duration::from_secs(5).try_into().ok(),
        ..with_home(held_by_all(), "eu")
    };
    world.create(NAME, pb::Rule::Lww, policy).await;
    Node::of(&world, "eu").await.put_eventually("a", "1").await;
    for is_cut in [false, true] {
        if is_cut {
            world.cut("us", "eu");
        }
        for node in &world.cluster.nodes[1..] {
            let node = Node::new(channel(node).await);
            wait_until("the node follows the lease", async || match node.read("a", GLOBAL).await {
                Ok(_) => !is_cut,
                Err(status) => is_cut && reason(&status) == "REGION_ISOLATED",
            })
            .await;
        }
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_home_does_not_wait_for_a_region_that_has_erased_the_namespace() {
    let world = World::start().await;
    world.create(NAME, pb::Rule::Lww, held_by_all()).await;
    world.apply(NAME, held_by(&["us", "eu"])).await;
    world.cut_off("ap");
    world.update(NAME, with_home(held_by(&["us", "eu"]), "eu")).await.unwrap();
    world.wait_for_progress(("eu", "eu"), NAME, |it| it.home && it.open).await;
    world.stop().await;
}

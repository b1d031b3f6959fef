//! Writes and global reads in holders that are not the home.

use tombolo_testing::world::{held_by_all, with_home};

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_write_is_executed_by_the_home_and_then_visible_here() {
    let world = World::start().await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "us")).await;
    let [us, eu, ap] = Node::all(&world).await;
    let local = Level::Local(pb::Local {});

    let written = eu.put("a", "1").await.unwrap();
    let found = eu.read("a", local).await.unwrap().versions.remove(0);
    assert_eq!((found.dot, &*found.origin_region), (written.dot, "us"));

    let mut in_place = compare_and_set("a", None, "2");
    in_place.checks[0].condition = written.dot.map(pb::check::Condition::ReplacesInPlace);
    assert!(eu.commit(in_place).await.unwrap().committed);
    assert_eq!(eu.values("a", local).await.unwrap(), ["2"]);

    // The loser of a compare-and-set can read what it has lost against.
    us.put("a", "3").await.unwrap();
    let lost = ap.commit(compare_and_set("a", Some("2"), "4")).await.unwrap();
    assert!(!lost.committed && text(&lost.failed_checks[0].versions[0]) == "3");
    assert_eq!(ap.values("a", local).await.unwrap(), ["3"]);

    eu.send_put(pb::PutRequest { ack_regions: 2, ..put("b", "1") }).await.unwrap();
    assert_eq!(ap.values("b", LINEARIZABLE).await.unwrap(), ["1"]);
    us.put("c", "1").await.unwrap();
    let keys = ["a", "b", "c"].map(bytes).to_vec();
    let (namespace, consistency) = (NAME.into(), at(GLOBAL));
    let batch = pb::BatchGetRequest { namespace, keys, consistency, ..Default::default() };
    let results = ap.kv().batch_get(ap.request(batch)).await.unwrap().into_inner().results;
    assert_eq!(results.iter().map(|it| text(&it.versions[0])).collect::<Vec<_>>(), ["3", "1", "1"]);

    ap.delete("a").await.unwrap();
    assert!(ap.values("a", local).await.unwrap().is_empty());
    assert_eq!(eu.scan("", GLOBAL).await.unwrap(), ["b", "c"]);

    let policy = with_home(held_by_all(), "us");
    world.create("counts", pb::Rule::Counter, policy).await;
    for (node, sum) in [(&eu, 1), (&ap, 2), (&us, 3)] {
        let message = pb::MutateRequest { namespace: "counts".into(), ..add("n", 1) };
        let value = node.kv().mutate(node.request(message)).await.unwrap().into_inner().value;
        assert_eq!(value.unwrap().kind, Some(pb::value::Kind::Counter(sum)));
    }
    let read = pb::GetRequest { namespace: "counts".into(), consistency: at(GLOBAL), ..get("n") };
    assert_eq!(text(&eu.kv().get(eu.request(read)).await.unwrap().into_inner().versions[0]), "3");

    // Without the home, regional reads go on.
    world.cut_off("us");
    refused(eu.impatient().read("b", GLOBAL).await, "REGION_UNREACHABLE");
    refused(eu.impatient().put("b", "2").await, "REGION_UNREACHABLE");
    assert_eq!(eu.values("b", LINEARIZABLE).await.unwrap(), ["1"]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_write_that_does_not_come_back_is_pending() {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "us")).await;
    let (us, eu) = (Node::of(&world, "us").await, Node::of(&world, "eu").await);
    eu.put("a", "1").await.unwrap();
    world.client("eu").admin().pause_link("us").await.unwrap();
    tombolo_testing::wait_until_paused(&world.client("eu")).await;

    let pending = refused(eu.impatient().put("a", "2").await, "ACK_REGIONS_PENDING");
    assert_eq!((&*metadata(&pending, "write"), &*metadata(&pending, "missing")), ("stands", "eu"));
    assert_ne!(metadata(&pending, "session_token"), "");
    assert_ne!(metadata(&pending, "dot"), "");
    assert_eq!(us.values("a", LINEARIZABLE).await.unwrap(), ["2"]);
    refused(eu.impatient().read("a", GLOBAL).await, "REGION_UNREACHABLE");
    // A failed check has written nothing, and must not say otherwise.
    let impatient = eu.impatient();
    let stale = impatient.commit(compare_and_set("a", Some("1"), "3"));
    assert!(!stale.await.unwrap().committed);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_that_does_not_forward_names_the_home_but_knows_a_repeated_request() {
    let world = World::start().await;
    let mut policy = with_home(held_by_all(), "eu");
    policy.writes.get_or_insert_default().elsewhere = pb::Elsewhere::Refuse.into();
    world.create(NAME, pb::Rule::Lww, policy).await;
    let [us, eu, _] = Node::all(&world).await;

    let sale = compare_and_set("12A", None, "ada");
    let status = refused(us.commit(sale.clone()).await, "NOT_HOME");
    assert_eq!(metadata(&status, "home"), "eu");
    assert_eq!(metadata(&status, "addresses"), format!("eu={}", world.cluster.addresses("eu")[0]));
    assert!(!status.message().contains("12A"), "{status}");

    let first = eu.commit(sale.clone()).await.unwrap();
    assert_eq!(us.values("12A", GLOBAL).await.unwrap(), ["ada"]);
    let again = us.commit(sale).await.unwrap();
    assert!(again.committed && again.results[0].dot == first.results[0].dot);
    world.stop().await;
}

/// Each prefix is written in its own home, and a commit has one home.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_region_writes_its_own_prefix_during_a_partition() {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    let mut policy = with_home(held_by_all(), "us");
    let home = pb::Home { prefix: bytes("eu/"), region: "eu".into() };
    policy.writes.get_or_insert_default().homes.push(home);
    world.create(NAME, pb::Rule::Lww, policy).await;
    let (us, eu) = (Node::of(&world, "us").await, Node::of(&world, "eu").await);
    us.put("eu/forwarded", "1").await.unwrap();
    assert_eq!(us.read("eu/forwarded", GLOBAL).await.unwrap().versions[0].origin_region, "eu");

    world.cut("us", "eu");
    us.put("us/a", "1").await.unwrap();
    eu.put("eu/a", "1").await.unwrap();
    assert_eq!(eu.scan("eu/", GLOBAL).await.unwrap(), ["eu/a", "eu/forwarded"]);
    refused(eu.impatient().scan("", GLOBAL).await, "REGION_UNREACHABLE");
    refused(eu.impatient().put("us/b", "1").await, "REGION_UNREACHABLE");
    let writes = vec![write("us/{t}", "1"), write("eu/{t}", "1")];
    let both = pb::CommitRequest { namespace: NAME.into(), writes, ..Default::default() };
    for node in [&us, &eu] {
        refused(node.commit(both.clone()).await, "CROSS_HOME_BATCH");
    }

    world.heal();
    for node in [&us, &eu] {
        let scan = async || node.scan("", GLOBAL).await;
        let keys = repeat_until("both homes answer", scan, Result::is_ok).await;
        assert_eq!(keys.unwrap(), ["eu/a", "eu/forwarded", "us/a"]);
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_error_names_the_node_of_the_home_that_does_not_answer() {
    let mut world = World::start_with(&[("us", 2), ("eu", 1)], |_| {}).await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "us")).await;
    let eu = Node::of(&world, "eu").await;
    let [first, second, third] = &mut world.cluster.nodes[..] else { panic!("three nodes") };
    // The second node hands its shards over, and returns without a majority.
    second.stop().await;
    first.stop().await;
    second.start().await;

    let silent = &third.config.regions[0].link[0];
    let read = eu.impatient().read("a", GLOBAL).await;
    let status = refused(read, "REGION_UNREACHABLE");
    assert!(status.message().contains(silent), "{status}");
    world.stop().await;
}

//! Clients of several regions.

mod commands;
mod proxy;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::TryStreamExt as _;
use tokio::time::timeout;
use tombolo_client::{
    Client, ClientConfig, Consistency, Keyspace, PolicyRefusal, RegionEndpoints, Session,
    WatchEvent,
};
use tombolo_proto::v1 as pb;
use tombolo_testing::{
    TIMEOUT, assert_reason, in_time, wait_for_namespace, wait_until,
    world::{World, held_by, held_by_all, marker, with_home},
};

use self::proxy::Proxy;

/// The deadline of calls that are expected to use it up.
const SHORT: Duration = Duration::from_secs(4);

/// Regions that clients reach only through proxies.
struct Proxied {
    world: World,
    proxies: BTreeMap<String, Arc<Proxy>>,
}

impl Proxied {
    async fn start(regions: &[&str]) -> Self {
        let mut proxies = BTreeMap::new();
        for &region in regions {
            proxies.insert(region.to_owned(), Proxy::start().await);
        }
        let regions: Vec<_> = regions.iter().map(|&region| (region, 1)).collect();
        let world = World::start_with(&regions, |config| {
            let proxy = &proxies[&config.region];
            proxy.target.set(config.listen.client.clone()).expect("one node");
            config.nodes[0].client.clone_from(&proxy.address);
        })
        .await;
        Self { world, proxies }
    }

    async fn client(&self, regions: &[&str]) -> Client {
        let region = |&name: &&str| RegionEndpoints::new(name, [&self.proxies[name].address]);
        let regions = regions.iter().map(region).collect();
        let config = ClientConfig { regions, ..ClientConfig::default() };
        Client::connect(config).await.expect("a region responds")
    }

    /// Creates a namespace without a policy.
    async fn create_plain(&self, name: &str, rule: pb::Rule) {
        self.world.client("us").admin().create_namespace(name, rule).await.expect("created");
        for region in self.proxies.keys() {
            wait_for_namespace(&self.world.client(region), name).await;
        }
    }

    /// Waits until the client sends its writes to a region first.
    async fn wait_until_written_in(&self, region: &str, keys: &Keyspace) {
        wait_until(&format!("the client writes in {region}"), async || {
            let key = marker();
            keys.put(&key, "").await.expect("written");
            self.proxies.iter().all(|(name, proxy)| proxy.has_seen(&key) == (name == region))
        })
        .await;
    }
}

fn refusing(mut policy: pb::NamespacePolicy) -> pb::NamespacePolicy {
    policy.writes.get_or_insert_default().set_elsewhere(pb::Elsewhere::Refuse);
    policy
}

/// A client that prefers us uses a namespace of eu. No key goes to us, and the session
/// holds in both regions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_key_goes_to_a_preferred_region_that_is_no_holder() {
    let setup = Proxied::start(&["us", "eu"]).await;
    setup.world.create("people", pb::Rule::Lww, held_by(&["eu"])).await;
    let (client, session, key) = (setup.client(&["us", "eu"]).await, Session::new(), marker());
    let people = client.namespace("people").with_session(&session);
    let shared = client.namespace("default").with_session(&session);
    setup.wait_until_written_in("us", &shared).await;

    shared.put("before", "1").await.unwrap();
    people.put(&key, &key).await.unwrap();
    shared.put("after", "2").await.unwrap();
    assert_eq!(people.get(&key).await.unwrap().value().unwrap(), &key);
    for level in [Consistency::Linearizable, Consistency::Causal] {
        let got = people.batch_get([&key]).consistency(level).await.unwrap();
        assert_eq!(got[0].value().unwrap(), &key);
        assert_eq!(people.scan().prefix(&key).consistency(level).count().await.unwrap(), 1);
    }
    let mut watch = people.watch().prefix(&key).snapshot().stream();
    timeout(TIMEOUT, watch.try_next()).await.unwrap().unwrap();
    assert!(!people.commit().check_absent(&key).put(&key, "").await.unwrap().committed);
    people.touch(&key, Duration::from_secs(3600)).await.unwrap();
    let mut writer = people.bulk_writer();
    writer.put(format!("{key}/2"), "").await.unwrap();
    writer.flush().await.unwrap();
    people.await_replication(0).await.unwrap();
    client.conflicts("people").list_open(&key, 10).await.unwrap();
    assert_eq!(people.lock(&key).await.unwrap_err().reason(), Some("NOT_HOLDER"));
    assert_eq!(people.delete_prefix(&key).await.unwrap().deleted, 2);
    assert!(setup.proxies["eu"].has_seen(&key) && !setup.proxies["us"].has_seen(&key));

    for region in ["eu", "us"] {
        let keys = client.region(region).await.unwrap().namespace("default");
        let got = keys.batch_get(["before", "after"]).session(&session).await.unwrap();
        assert!(got.iter().all(|it| it.value().is_some()));
    }
    assert_eq!(people.get(&key).await.unwrap().value(), None);
    drop(watch);
    setup.world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_follows_a_move_and_a_removal_only_to_listed_regions() {
    let setup = Proxied::start(&["us", "eu", "ap"]).await;
    let policy = |holders: &[&str], home| refusing(with_home(held_by(holders), home));
    setup.world.create("seats", pb::Rule::Lww, policy(&["us", "eu", "ap"], "us")).await;
    let seats = setup.client(&["us", "eu"]).await.namespace("seats").with_session(&Session::new());
    let key = marker();
    let origin = async || seats.get(&key).await.unwrap().versions[0].origin_region.clone();
    seats.put(&key, "1").await.unwrap();
    assert_eq!(origin().await, "us");

    // The write meets the move at any stage.
    setup.world.update("seats", policy(&["us", "eu", "ap"], "eu")).await.unwrap();
    seats.put(&key, "2").await.unwrap();
    setup.world.wait_finished("seats").await;
    seats.put(&key, "3").await.unwrap();
    assert_eq!(origin().await, "eu");

    setup.world.apply("seats", policy(&["eu", "ap"], "eu")).await;
    assert_eq!(seats.get(&key).await.unwrap().value().unwrap(), "3");
    let later = marker();
    seats.get(&later).await.unwrap();
    assert!(!setup.proxies["us"].has_seen(&later));

    setup.world.apply("seats", policy(&["eu", "ap"], "ap")).await;
    let error = seats.put(&key, "4").await.unwrap_err();
    let refusal = error.policy_refusal();
    assert!(
        matches!(refusal, Some(PolicyRefusal::NotHome { home }) if home.name == "ap"),
        "{error}"
    );

    // eu forwards the write.
    setup.world.apply("seats", with_home(held_by(&["eu", "ap"]), "ap")).await;
    seats.put(&key, "5").await.unwrap();
    assert_eq!(origin().await, "ap");
    assert_eq!(seats.get(&key).global().await.unwrap().value().unwrap(), "5");

    setup.world.apply("seats", with_home(held_by(&["ap"]), "ap")).await;
    let error = seats.get(&key).await.unwrap_err();
    let Some(PolicyRefusal::NotHolder { holders }) = error.policy_refusal() else {
        panic!("{error}")
    };
    assert_eq!(holders.iter().map(|it| &it.name).collect::<Vec<_>>(), ["ap"]);
    assert!(!setup.proxies["ap"].has_seen(&key));
    setup.world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_fails_over_with_its_session_and_returns() {
    let mut setup = Proxied::start(&["us", "eu"]).await;
    let (client, session) = (setup.client(&["us", "eu"]).await, Session::new());
    let keys = client.namespace("default").with_session(&session);
    setup.wait_until_written_in("us", &keys).await;
    keys.put("first", "1").await.unwrap();
    keys.await_replication(1).await.unwrap();
    let lock = keys.lock("job").regional().ttl(Duration::from_secs(600)).await.unwrap();

    setup.world.cluster.node("us").stop().await;
    assert_eq!(keys.get("first").await.unwrap().value().unwrap(), "1");
    keys.put("second", "2").await.unwrap();
    let late = setup.client(&["us", "eu"]).await;
    assert_eq!(late.namespace("default").scan().prefix("second").count().await.unwrap(), 1);
    let hasty = late.reconnect(|config| config.deadline = SHORT).await.unwrap();
    let limited = hasty.namespace("default").lock("job").wait(Duration::ZERO);
    assert!(limited.await.unwrap_err().is_retryable());
    assert!(!setup.proxies["eu"].has_seen("job@"));

    setup.world.cluster.start_region("us").await;
    setup.wait_until_written_in("us", &keys).await;
    setup.wait_until_written_in("us", &late.namespace("default")).await;
    assert_eq!(keys.get("second").await.unwrap().value().unwrap(), "2");
    lock.release().await.unwrap();
    setup.world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_causal_read_leaves_a_holder_that_lacks_what_the_session_has_seen() {
    let setup = Proxied::start(&["us", "eu"]).await;
    let session = Session::new();
    setup.world.cut("us", "eu");
    setup.world.client("eu").namespace("default").put("k", "v").session(&session).await.unwrap();

    let keys = setup.client(&["us", "eu"]).await.namespace("default").with_session(&session);
    let got = keys.get("k").consistency(Consistency::Causal);
    let got = got.deadline(Duration::from_secs(16)).await.unwrap();
    assert_eq!(got.value().unwrap(), "v");
    setup.world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_leaves_an_isolated_region() {
    let setup = Proxied::start(&["us", "eu", "ap"]).await;
    let mut policy = held_by_all();
    policy.set_on_isolation(pb::OnIsolation::ReadOnly);
    policy.isolation_after = Some(prost_types::Duration { seconds: 5, nanos: 0 });
    setup.world.create("orders", pb::Rule::Lww, policy).await;
    let orders = setup.client(&["ap", "eu"]).await.namespace("orders");
    setup.wait_until_written_in("ap", &orders).await;

    setup.world.cut_off("ap");
    setup.wait_until_written_in("eu", &orders).await;
    setup.world.heal();
    setup.wait_until_written_in("ap", &orders).await;
    setup.world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_that_saw_a_late_write_fails_until_it_forgets_the_namespace() {
    let mut setup = Proxied::start(&["us", "eu"]).await;
    setup.world.create("seats", pb::Rule::Lww, refusing(with_home(held_by_all(), "us"))).await;
    let (client, session) = (setup.client(&["us", "eu"]).await, Session::new());
    let seats = client.namespace("seats").with_session(&session);
    let other = client.namespace("default").with_session(&session);
    setup.wait_until_written_in("us", &other).await;
    setup.world.cut("us", "eu");
    seats.put("1a", "ada").await.unwrap();
    let us = client.region("us").await.unwrap();
    us.namespace("default").put("k", "v").session(&session).await.unwrap();
    setup.world.cluster.node("us").stop().await;
    setup.world.fail_over("eu", "seats").await;

    let assert_behind = async |keys: &Keyspace, key: &str| {
        assert_reason(&keys.get(key).deadline(SHORT).await.unwrap_err(), "SESSION_NOT_CAUGHT_UP");
    };
    assert_behind(&seats, "1a").await;
    session.forget(&seats).await.unwrap();
    assert_eq!(seats.get("1a").await.unwrap().value(), None);
    seats.put("1a", "bob").await.unwrap();
    assert_behind(&other, "k").await;
    setup.world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_a_scan_and_a_bulk_load_continue_in_another_region() {
    const KEYS: usize = 3000;
    let setup = Proxied::start(&["us", "eu"]).await;
    let client = setup.client(&["us", "eu"]).await;
    let keys = client.namespace("default").with_session(&Session::new());
    setup.wait_until_written_in("us", &keys).await;
    let mut watch = keys.watch().prefix("key/").stream();
    timeout(TIMEOUT, watch.try_next()).await.unwrap().unwrap();
    let name = |number: usize| format!("key/{number:05}");
    let mut seen = BTreeSet::new();
    let mut watch_until = async |count: usize| {
        in_time("the watch has the keys", async {
            while seen.len() < count {
                match watch.try_next().await.unwrap().unwrap().event {
                    WatchEvent::Change(change) => drop(seen.insert(change.key)),
                    event => assert!(matches!(event, WatchEvent::Checkpoint { .. }), "{event:?}"),
                }
            }
        })
        .await;
    };

    let mut writer = keys.bulk_writer();
    for number in 0..KEYS / 2 {
        writer.put(name(number), vec![b'x'; 4000]).await.unwrap();
    }
    writer.flush().await.unwrap();
    keys.await_replication(1).await.unwrap();
    watch_until(KEYS / 4).await;
    let mut scan = keys.scan().prefix("key/").limit(KEYS as u64 / 2).stream();
    let first = scan.try_next().await.unwrap().unwrap();

    // The region goes silent with writes in flight.
    setup.proxies["us"].lose_reply_to(&name(KEYS / 2 + 100));
    for number in KEYS / 2..KEYS {
        writer.put(name(number), "").await.unwrap();
    }
    writer.flush().await.unwrap();
    assert_eq!(writer.acknowledged(), KEYS as u64);
    let rest: Vec<_> = scan.map_ok(|entry| entry.key).try_collect().await.unwrap();
    assert!(std::iter::once(first.key).chain(rest).eq((0..KEYS / 2).map(name)));
    watch_until(KEYS).await;

    drop(watch);
    setup.proxies["us"].restore();
    assert_eq!(keys.scan().prefix("key/").count().await.unwrap(), KEYS as u64);
    setup.world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_whose_reply_is_lost_is_repeated_elsewhere_and_counts_once() {
    let setup = Proxied::start(&["us", "eu"]).await;
    setup.create_plain("likes", pb::Rule::Counter).await;
    let client = setup.client(&["us", "eu"]).await;
    setup.wait_until_written_in("us", &client.namespace("default")).await;
    let key = marker();

    setup.proxies["us"].lose_reply_to(&key);
    client.namespace("likes").add(&key, 1).await.unwrap();
    assert!(setup.proxies["us"].has_seen(&key) && setup.proxies["eu"].has_seen(&key));
    setup.proxies["us"].restore();
    let session = Session::new();
    for region in ["us", "eu"] {
        let likes = setup.world.client(region).namespace("likes");
        likes.get(&key).consistency(Consistency::Linearizable).session(&session).await.unwrap();
    }
    let likes = client.namespace("likes").with_session(&session);
    wait_until("one addition counts", async || likes.get(&key).await.unwrap().counter() == 1).await;
    setup.world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn additions_to_bounded_counters_and_checks_without_a_home_are_not_repeated_elsewhere() {
    let setup = Proxied::start(&["us", "eu"]).await;
    setup.world.create("stock", pb::Rule::Bounded, held_by_all()).await;
    let client = setup.client(&["us", "eu"]).await;
    let (stock, plain) = (client.namespace("stock"), client.namespace("default"));
    let (counter, id) = (marker(), client.next_request_id());

    for (key, is_bounded) in [(counter.clone(), true), (marker(), false)] {
        stock.add("other", 1).await.unwrap();
        setup.wait_until_written_in("us", &plain).await;
        setup.proxies["us"].lose_reply_to(&key);
        let error = match is_bounded {
            true => stock.add(&key, 5).request_id(id).deadline(2 * SHORT).await.unwrap_err(),
            false => plain
                .commit()
                .check_absent(&key)
                .put(&key, "")
                .deadline(2 * SHORT)
                .await
                .unwrap_err(),
        };
        assert!(error.outcome_unknown(), "{error}");
        assert_eq!(error.detail().unwrap().metadata["repeat_in_region"], "us");
        assert!(setup.proxies["us"].has_seen(&key) && !setup.proxies["eu"].has_seen(&key));
        // A new write is not bound to the region.
        stock.add("other", 1).await.unwrap();
        setup.proxies["us"].restore();
    }
    let stock = client.region("us").await.unwrap().namespace("stock");
    stock.add(&counter, 5).request_id(id).await.unwrap();
    assert_eq!(stock.get(&counter).await.unwrap().counter(), 5);
    setup.world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_check_that_fails_in_the_new_home_leaves_the_outcome_in_the_old_one_unknown() {
    let setup = Proxied::start(&["us", "eu"]).await;
    setup.world.create("seats", pb::Rule::Lww, with_home(held_by_all(), "us")).await;
    let (seats, key) = (setup.client(&["us", "eu"]).await.namespace("seats"), marker());
    setup.wait_until_written_in("us", &seats).await;
    setup.world.cut("us", "eu");
    setup.world.fail_over("eu", "seats").await;
    let in_eu = setup.world.client("eu").namespace("seats");
    wait_until("eu sells the seat", async || in_eu.put(&key, "other").await.is_ok()).await;

    setup.proxies["us"].lose_reply_to(&key);
    let error = seats.commit().check_absent(&key).put(&key, "mine").await.unwrap_err();
    assert!(error.outcome_unknown(), "{error}");
    assert!(setup.proxies["us"].has_seen(&key) && setup.proxies["eu"].has_seen(&key));
    setup.proxies["us"].restore();
    setup.world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unknown_outcome_stays_unknown_if_another_region_refuses_the_write() {
    let setup = Proxied::start(&["us", "eu"]).await;
    setup.world.cut("us", "eu");
    setup.world.client("us").admin().create_namespace("new", pb::Rule::Lww).await.unwrap();
    let (keys, key) = (setup.client(&["us", "eu"]).await.namespace("new"), marker());
    keys.put("k", "").await.unwrap();

    setup.proxies["us"].lose_reply_to(&key);
    let error = keys.put(&key, "").await.unwrap_err();
    assert_eq!((error.reason(), error.outcome_unknown()), (Some("NAMESPACE_NOT_FOUND"), true));
    setup.proxies["us"].restore();
    setup.world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prefix_with_several_homes_is_loaded_read_and_deleted() {
    let setup = Proxied::start(&["us", "eu"]).await;
    let mut policy = refusing(with_home(held_by_all(), "us"));
    let home = pb::Home { prefix: "k/eu".into(), region: "eu".to_owned() };
    policy.writes.get_or_insert_default().homes.push(home);
    setup.world.create("split", pb::Rule::Lww, policy).await;
    let keys = setup.client(&["us", "eu"]).await.namespace("split").with_session(&Session::new());
    let names: Vec<_> = (0..40).map(|it| format!("k/{}/{it}", ["us", "eu"][it % 2])).collect();

    let mut writer = keys.bulk_writer();
    for name in &names {
        writer.put(name, "").await.unwrap();
    }
    writer.flush().await.unwrap();
    for got in keys.batch_get(&names).consistency(Consistency::Linearizable).await.unwrap() {
        assert_eq!(got.versions[0].origin_region.as_bytes(), &got.key[2..4]);
    }
    assert_eq!(keys.scan().count().await.unwrap(), 40);
    assert_eq!(keys.delete_prefix("k/").await.unwrap().deleted, 40);
    setup.world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_list_of_regions_is_refused() {
    let region = |name: &str| RegionEndpoints::new(name, [tombolo_testing::free_address()]);
    let empty = RegionEndpoints { name: "us".to_owned(), ..Default::default() };
    for (regions, endpoints, cause) in [
        (vec![region("us"), region("us")], vec![], "listed twice"),
        (vec![region("")], vec![], "has no name"),
        (vec![empty], vec![], "has no endpoints"),
        (vec![region("us")], region("").endpoints, "not both"),
        (vec![region("us"), region("eu")], vec![], "region `eu`"),
    ] {
        let config = ClientConfig { regions, endpoints, deadline: SHORT, ..Default::default() };
        let error = Client::connect(config).await.unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_client_returns_only_to_a_region_that_has_its_writes() {
        let mut setup = Proxied::start(&["us", "eu"]).await;
        let keys = setup.client(&["us", "eu"]).await.namespace("default");
        setup.wait_until_written_in("us", &keys).await;
        setup.world.cluster.node("us").stop().await;
        setup.world.cut("us", "eu");
        // More than the client keeps without a join.
        for number in 0..300 {
            keys.put(format!("photo/{number}"), "v").await.unwrap();
        }
        setup.world.cluster.start_region("us").await;
        for _ in 0..50 {
            assert!(keys.get("photo/0").await.unwrap().value().is_some());
            tokio::time::sleep(Duration::from_millis(200)).await;
        }

        setup.world.heal();
        in_time("the busy client returns", async {
            for number in 0.. {
                let written = keys.put("last", format!("{number}")).await.unwrap();
                let got = keys.get("last").await.unwrap();
                assert_eq!(got.versions[0].dot, written.dot);
                if got.versions[0].origin_region == "us" {
                    break;
                }
            }
        })
        .await;
        assert_eq!(keys.scan().prefix("photo/").count().await.unwrap(), 300);
        setup.world.stop().await;
    }
}

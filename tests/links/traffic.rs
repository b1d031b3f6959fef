//! The bytes between regions follow the changes. The proxies count no packet headers.

use std::time::Duration;

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tokio::time::sleep;

use super::Wan;

/// A JSON document of about 530 bytes, of which about 80 are news.
pub(super) fn order(seed: u64) -> String {
    const WORDS: [&str; 8] =
        ["amber", "birch", "cedar", "delta", "ember", "fjord", "grove", "harbor"];
    let mut random = StdRng::seed_from_u64(seed);
    let id: u128 = random.random();
    let mut item = || {
        let (sku, cents) = (random.random_range(0..99_999), random.random_range(0..20_000));
        let title = [(); 3].map(|()| WORDS[random.random_range(0..WORDS.len())]).join(" ");
        format!(r#"{{"sku":"SKU-{sku}","title":"{title}","quantity":1,"price_cents":{cents}}}"#)
    };
    let items = [(); 5].map(|()| item()).join(",");
    format!(
        r#"{{"order_id":"{id:032x}","status":"pending","items":[{items}],"currency":"EUR","gift":false}}"#
    )
}

/// The bytes per second between each two regions of an idle cluster.
async fn idle_rate(names: &[&str], shards: u16) -> u64 {
    let wan = Wan::start(names, shards, |config| {
        config.replication.repair_interval = Duration::from_secs(86_400)
    })
    .await;
    for name in names {
        wan.run(name, &format!("put {name} v --ack-regions {} --timeout 60s", names.len() - 1))
            .await;
    }
    sleep(Duration::from_secs(30)).await;
    let before = wan.carried_in_all();
    sleep(Duration::from_secs(120)).await;
    let pairs = names.len() * (names.len() - 1) / 2;
    let rate = (wan.carried_in_all() - before) / 120 / pairs as u64;
    wan.stop().await;
    rate
}

/// The bytes that the links carry for each order, if orders are written one by one.
async fn bytes_of_a_write(wan: &Wan, namespace: &str) -> u64 {
    let keys = wan.client("us").await.namespace(namespace);
    let before = wan.carried_in_all();
    for number in 0..150 {
        keys.put(format!("k{number:08}"), order(number)).await.unwrap();
        sleep(Duration::from_millis(200)).await;
    }
    (wan.carried_in_all() - before) / 150
}

#[tokio::test]
async fn a_namespace_that_requires_encryption_is_compressed_neither_in_changes_nor_in_copies() {
    let wan = Wan::start(&["us", "eu"], 3, tombolo_testing::encrypted).await;
    wan.create("orders").await;
    let only_us = "ctl namespace update orders --regions us --erase --require-encryption --wait";
    wan.run("us", only_us).await;
    let keys = wan.client("us").await.namespace("orders");
    keys.put("large", vec![b'a'; 500_000]).await.unwrap();
    let before = wan.carried("us", "eu");
    wan.run("us", "ctl namespace update orders --regions us,eu --wait").await;
    assert!(wan.carried("us", "eu") - before > 500_000);
    let each = bytes_of_a_write(&wan, "orders").await;
    assert!(each > order(0).len() as u64, "{each} bytes for each write");
    assert_eq!(wan.run("eu", "count -n orders").await, "151\n");
    wan.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn twenty_regions_cost_each_pair_no_more_than_three() {
        let names = Vec::from_iter((1..=20).map(|number| format!("r{number}")));
        let rate = idle_rate(&Vec::from_iter(names.iter().map(String::as_str)), 1).await;
        assert!(rate < 60, "{rate} bytes per second");
    }

    #[tokio::test]
    async fn idle_links_cost_the_same_with_any_number_of_shards() {
        let rate = idle_rate(&["us", "eu", "ap"], 6).await;
        assert!(rate < 45, "{rate} bytes per second");
    }

    #[tokio::test]
    async fn regions_that_only_receive_a_trickle_tell_each_other_little_unless_a_request_waits() {
        let wan = Wan::start(&["us", "eu", "ap"], 3, |_| {}).await;
        let (keys, eu) = (wan.client("us").await.namespace("default"), wan.client("eu").await);
        let before = wan.carried("eu", "ap");
        for number in 0..150 {
            keys.put(format!("k{number}"), "v").await.unwrap();
            sleep(Duration::from_millis(400)).await;
        }
        let rate = (wan.carried("eu", "ap") - before) / 60;
        // Reports and the overview need about 90. An acknowledgement of each write would add 50.
        assert!(rate < 110, "{rate} bytes per second");
        let eu = eu.namespace("default").with_session(&eu.session());
        for _ in 0..8 {
            keys.put("k", "v").ack_regions(2).await.unwrap();
            eu.get("k").await.unwrap();
            eu.await_replication(2).deadline(Duration::from_millis(2500)).await.unwrap();
        }
        wan.stop().await;
    }

    #[tokio::test]
    async fn single_writes_are_compressed_with_the_earlier_ones_unless_that_is_off() {
        for (is_shared, expected) in [(true, 100..280), (false, 330..600)] {
            let wan = Wan::start(&["us", "eu"], 3, |config| {
                config.replication.shared_compression = is_shared
            })
            .await;
            let each = bytes_of_a_write(&wan, "default").await;
            assert!(expected.contains(&each), "{each} bytes for each write");
            wan.stop().await;
        }
    }
}

//! Puts that are concurrent with deletions and with changes of fields.

use tombolo_client::ConflictFilter;
use tombolo_testing::{
    wait_until, wait_until_no_tombstones,
    world::{World, held_by, wait_until_no_differences},
};

use super::{NAME, get, next, pb, start};

const ADA: &str = r#"{"home":{"city":"Oslo"},"name":"Ada","plan":"team"}"#;
const LOG_BYTES: u64 = 1 << 10;

async fn merge(by_repair: bool) {
    let world = World::start_with(&[("us", 1), ("eu", 1), ("ap", 1)], |it| {
        if by_repair {
            it.replication.change_log_bytes = LOG_BYTES;
        }
    });
    let world = world.await;
    world.cluster.wait_for_newest_level().await;
    world.create(NAME, pb::Rule::Json, held_by(&["us", "eu"])).await;
    let clients = ["us", "eu", "ap"].map(|region| world.client(region));
    let [us, eu, _] = clients.each_ref().map(|client| client.namespace(NAME));
    let expected =
        [("{k}deleted", ADA), ("{k}both", ADA), ("{k}changed", r#"{"name":"Ada","plan":"solo"}"#)];
    for (key, _) in expected {
        us.put(key, ADA).ack_regions(1).await.unwrap();
    }

    world.cut_off("eu");
    for key in ["{k}changed", "{k}both"] {
        us.patch(key, r#"{"home":null,"plan":"solo"}"#).await.unwrap();
    }
    for key in ["{k}deleted", "{k}both"] {
        us.delete(key).await.unwrap();
    }
    for (key, _) in expected {
        eu.put(key, ADA).await.unwrap();
    }
    for client in clients[..2].iter().filter(|_| by_repair) {
        for text in [format!("\"{}\"", "x".repeat(4000)), "1".to_owned()] {
            client.namespace(NAME).put("{k}filler", text).await.unwrap();
        }
        wait_until("the change log was trimmed", async || {
            let links = client.admin().list_links(None).await.unwrap().links;
            !links.is_empty() && links.iter().all(|link| link.unacknowledged_bytes <= LOG_BYTES)
        })
        .await;
    }
    world.heal();
    for keys in [&us, &eu] {
        keys.put("{k}last", "1").ack_regions(1).await.unwrap();
    }
    wait_until_no_tombstones(&[&clients[0], &clients[1]]).await;
    wait_until_no_differences(&clients[0], "eu", NAME).await;

    world.apply(NAME, held_by(&["us", "eu", "ap"])).await;
    for client in &clients {
        for (key, document) in expected {
            assert_eq!(get(&client.namespace(NAME), key).await, document, "{key}");
        }
        let lost = client.conflicts(NAME).list(&ConflictFilter::default(), 10).await.unwrap().rows;
        assert!(lost.iter().all(|it| it.key == "{k}filler"), "{lost:?}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_survives_a_deletion_whole_and_yields_to_changes_of_other_fields() {
    merge(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_survives_a_deletion_whole_in_a_repair() {
    merge(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_fields_that_a_put_keeps_are_no_writes_for_watches_histories_and_contexts() {
    let world = start(&[("us", 1)], held_by(&["us"])).await;
    world.cluster.wait_for_newest_level().await;
    let keys = world.client("us").namespace(NAME);
    let read = keys.put("k", r#"{"a":1,"b":1}"#).await.unwrap().context;
    let mut fields = keys.watch().snapshot().fields().stream();
    next(&mut fields).await;
    assert!(!keys.put("k", r#"{"a":2,"b":1}"#).await.unwrap().conflict);
    keys.patch("k", r#"{"b":2}"#).context(read).await.unwrap();
    assert_eq!([next(&mut fields).await, next(&mut fields).await], ["k/a 2", "k/b 2"]);
    assert_eq!(keys.history("k").await.unwrap().writes.len(), 4);
    drop(fields);
    world.stop().await;
}

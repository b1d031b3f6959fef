//! Documents in regions that copy them later.

use tombolo_client::ConflictFilter;
use tombolo_testing::{wait_until_no_tombstones, world::held_by};

use super::{NAME, get, start, wait_for};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_holder_copies_merged_documents_and_their_lost_values() {
    let world = start(&[("us", 1), ("eu", 1), ("ap", 1)], held_by(&["us", "eu"])).await;
    let clients = ["us", "eu", "ap"].map(|region| world.client(region));
    let [us, eu, ap] = clients.each_ref().map(|client| client.namespace(NAME));
    for key in ["deleted", "replaced"] {
        us.put(key, r#"{"a":{"x":1},"b":1}"#).ack_regions(1).await.unwrap();
    }

    world.cut_off("eu");
    us.patch("deleted", r#"{"a":{"n":18446744073709551617}}"#).await.unwrap();
    eu.delete("deleted").await.unwrap();
    us.patch("replaced", r#"{"a":{"y":[1,2]}}"#).await.unwrap();
    eu.patch("replaced", r#"{"a":5,"b":null}"#).await.unwrap();
    world.heal();
    let merged =
        [("deleted", r#"{"a":{"n":18446744073709551617}}"#), ("replaced", r#"{"a":{"y":[1,2]}}"#)];
    for (key, document) in merged {
        wait_for(&us, key, document).await;
        wait_for(&eu, key, document).await;
    }
    wait_until_no_tombstones(&[&clients[0], &clients[1]]).await;

    world.apply(NAME, held_by(&["us", "eu", "ap"])).await;
    for (key, document) in merged {
        assert_eq!(get(&ap, key).await, document);
    }
    let ledger = clients[2].conflicts(NAME);
    let rows = ledger.list(&ConflictFilter::default(), 10).await.unwrap().rows;
    let [lost] = &rows[..] else { panic!("{rows:?}") };
    ledger.restore(&lost.id, ledger.get(&lost.id).await.unwrap().context).await.unwrap();
    wait_for(&us, "replaced", r#"{"a":5}"#).await;
    ap.delete("replaced").ack_regions(2).await.unwrap();
    assert_eq!(get(&eu, "replaced").await, "");
    world.stop().await;
}

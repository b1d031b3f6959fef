//! The data of the tests of backups, which is also in the stored backups of `tests/data/backups`.

use tombolo_client::{Client, proto::Rule};

use crate::put_all;

/// A region with every kind of data: plain values, siblings, counters and deletions.
pub async fn fill(client: &Client) {
    let admin = client.admin();
    admin.create_namespace("likes", Rule::Counter).await.expect("created");
    admin.create_namespace("carts", Rule::Siblings).await.expect("created");
    client.namespace("likes").add("post", 5).await.expect("written");
    let carts = client.namespace("carts");
    put_all(&carts, (0..100).map(|number| (format!("cart-{number}"), "apples"))).await;
    carts.delete("cart-7").await.expect("deleted");
}

pub async fn check(client: &Client) {
    let likes = client.namespace("likes").get("post").await.expect("read");
    assert_eq!(likes.counter(), 5);
    let carts = client.namespace("carts");
    assert!(carts.get("cart-7").await.expect("read").versions.is_empty(), "it stays deleted");
    assert_eq!(carts.get("cart-8").await.expect("read").versions.len(), 1);
}

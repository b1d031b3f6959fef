//! Keeps a copy of a namespace up to date from one region, and fails over to another one.
//!
//! Every change arrives at least once, and no key regresses to an older state. The resume token is
//! valid in every region. Start three regions with `tombolo demo`, then:
//!
//! ```text
//! cargo run -p tombolo-client --example follow -- --region 127.0.0.1:7101 --region 127.0.0.1:7113
//! ```
//!
//! Then write, disconnect links and kill nodes. Stop it with Ctrl-C.

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use futures::StreamExt;
use tombolo_client::{Client, ClientConfig, Error, WatchEvent};

/// One node of each region, in order of preference.
#[derive(Parser)]
struct Args {
    #[arg(long, required = true)]
    region: Vec<String>,
    #[arg(long, default_value = "default")]
    namespace: String,
}

/// Key to value and shard.
type Replica = BTreeMap<Bytes, (Bytes, u32)>;

#[tokio::main]
async fn main() -> Result<(), Error> {
    let args = Args::parse();
    // A real consumer would store both in one transaction: the copy, and the token up to which it
    // is complete.
    let (mut copy, mut token) = (Replica::new(), Bytes::new());
    for endpoint in args.region.iter().cycle() {
        let error = follow(endpoint, &args.namespace, &mut copy, &mut token).await;
        println!("{endpoint}: {error}; continuing in the next region");
        if !error.is_retryable() && error.reason() == Some("NAMESPACE_NOT_FOUND") {
            return Err(error);
        }
    }
    Ok(())
}

/// Follows one region until the watch fails; returns the reason.
async fn follow(endpoint: &str, namespace: &str, copy: &mut Replica, token: &mut Bytes) -> Error {
    let config = ClientConfig { endpoints: vec![endpoint.to_owned()], ..Default::default() };
    let client = match Client::connect(config).await {
        Ok(client) => client,
        Err(error) => return error,
    };
    let watch = client.namespace(namespace).watch().give_up_after(Duration::from_secs(10));
    // Start with a snapshot; after that, resume where the copy ends, in any region.
    let watch = if token.is_empty() { watch.snapshot() } else { watch.resume(token.clone()) };
    let mut stream = watch.stream();
    loop {
        let item = match stream.next().await {
            Some(Ok(item)) => item,
            Some(Err(error)) => return error,
            // A watch ends only with an error.
            None => continue,
        };
        apply(copy, item.event);
        // The copy now includes everything that the token covers.
        if let Some(new_token) = item.token {
            *token = new_token;
        }
    }
}

fn apply(copy: &mut Replica, event: WatchEvent) {
    match event {
        // Under `lww`, a change that is not current lost to a concurrent one, which has its own
        // event.
        WatchEvent::Change(change) if !change.current => {}
        WatchEvent::Change(change) => {
            let origin = &change.origin_region;
            match change.value() {
                Some(value) => {
                    println!("{origin}: {:?} = {value:?}, {}", change.key, change.dot);
                    copy.insert(change.key.clone(), (value.clone(), change.shard));
                }
                None => {
                    println!("{origin}: {:?} is deleted, {}", change.key, change.dot);
                    copy.remove(&change.key);
                }
            }
        }
        WatchEvent::Entry { shard, entry, .. } => match entry.versions.first() {
            Some(first) => _ = copy.insert(entry.key.clone(), (first.value.clone(), shard)),
            None => _ = copy.remove(&entry.key),
        },
        // The log no longer has the missing changes of the shard or its children. Its keys are sent again.
        WatchEvent::Reset { shard, reason } => {
            println!("shard {shard} is sent again: {reason:?}");
            copy.retain(|_, (_, key_shard)| *key_shard != shard);
        }
        WatchEvent::SnapshotDone { shards_left: 0, .. } => {
            println!("{} keys; now following", copy.len());
        }
        WatchEvent::SnapshotDone { .. } | WatchEvent::Checkpoint { .. } => {}
    }
}

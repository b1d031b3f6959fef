//! Documents: all regions put, patch and delete the same few at a time. The checker describes their
//! content. Each gets only a few writes, so that most concurrent ones leave a trace in a final read.

use super::{NAMESPACE, Pace, Role, Worker};
use crate::client::Consistency;
use crate::recorder::Operation;
use bytes::Bytes;
use rand::Rng;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tombolo_proto::v1;

/// The number of documents in use, and of the writes after which others take their place.
const KEYS: u64 = 4;
const WRITES: u64 = 40;

/// Runs until the workload is stopped. `writes` counts those of all clients.
pub(crate) async fn run(mut worker: Worker, role: Role, pace: Pace, writes: Arc<AtomicU64>) {
    while pace.next(&mut worker.rng).await {
        let number = writes.fetch_add(u64::from(role == Role::ReadWrite), Ordering::Relaxed);
        let first = number / WRITES * KEYS;
        // During a partition, only older documents exist on both sides.
        let from = if worker.rng.random_ratio(1, 4) { 0 } else { first };
        let key = format!("d{:04}", worker.rng.random_range(from..first + KEYS));
        match role {
            Role::ReadWrite => write(&mut worker, key, number).await,
            Role::ReadOnly => read(&worker, key).await,
        }
    }
}

async fn write(worker: &mut Worker, key: String, number: u64) {
    let f = ["put", "put", "patch", "patch", "delete"][worker.rng.random_range(0..5)];
    let operation = Operation { f, key, value: json!(number) };
    let mut document = json!({ "last": number, "writes": { number.to_string(): number } });
    let (id, key) = (worker.next_id(), &operation.key);
    worker.record_call(&operation);
    let outcome = match f {
        "put" => {
            document["base"] = json!({ "key": key });
            worker.client.put(NAMESPACE, key, document.to_string().into(), id).await
        }
        "patch" => {
            let patch = v1::operation::Action::MergePatch(document.to_string().into());
            worker.client.mutate(NAMESPACE, key, patch, Some(id)).await
        }
        _ => worker.client.delete(NAMESPACE, key, Bytes::new(), id).await,
    };
    worker.record_write(&operation, outcome);
}

async fn read(worker: &Worker, key: String) {
    let operation = Operation { f: "read", key, value: Value::Null };
    worker.record_call(&operation);
    match worker.client.get(NAMESPACE, &operation.key, Consistency::Linearizable).await {
        Ok(reply) => worker.record_read(&operation, document_of(&reply.versions), reply.revision),
        Err(failure) => worker.record_failed_read(&operation, &failure),
    }
}

/// `null` if the key is absent. Anything but one document becomes a string, which nobody has written.
pub(crate) fn document_of(versions: &[v1::Version]) -> Value {
    let document = match versions {
        [] => Some(Value::Null),
        [
            v1::Version {
                value: Some(v1::Value { kind: Some(v1::value::Kind::Data(text)), .. }),
                ..
            },
        ] => serde_json::from_slice(text).ok(),
        _ => None,
    };
    document.unwrap_or_else(|| json!(format!("{versions:?}")))
}

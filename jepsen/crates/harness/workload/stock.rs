//! Stock: bounded counters that all regions sell from faster than they are filled. So they are nearly
//! always empty, and regions must ask each other for rights.

use super::{NAMESPACE, Pace, Role, Worker};
use crate::client::Consistency;
use crate::recorder::Operation;
use rand::Rng;
use serde_json::{Value, json};
use tombolo_proto::v1;

const KEYS: u32 = 4;

/// Runs until the workload is stopped.
pub(crate) async fn run(mut worker: Worker, role: Role, pace: Pace) {
    while pace.next(&mut worker.rng).await {
        let key = format!("stock{}", worker.rng.random_range(0..KEYS));
        match role {
            Role::ReadOnly => read(&worker, key).await,
            Role::ReadWrite if worker.rng.random_ratio(1, 5) => {
                change(&mut worker, "restock", key, 7).await;
            }
            Role::ReadWrite => {
                let amount = worker.rng.random_range(1..=3);
                change(&mut worker, "sell", key, -amount).await;
            }
        }
    }
}

async fn change(worker: &mut Worker, f: &'static str, key: String, amount: i64) {
    let operation = Operation { f, key, value: json!(amount.abs()) };
    worker.record_call(&operation);
    let id = Some(worker.next_id());
    let outcome = worker.client.add_to_counter(NAMESPACE, &operation.key, amount, id).await;
    worker.record_write(&operation, outcome);
}

async fn read(worker: &Worker, key: String) {
    let operation = Operation { f: "read", key, value: Value::Null };
    worker.record_call(&operation);
    match worker.client.get(NAMESPACE, &operation.key, Consistency::Linearizable).await {
        Ok(reply) => {
            let sum = match reply.versions.first().and_then(|it| it.value.clone()?.kind) {
                None => json!(0),
                Some(v1::value::Kind::Counter(sum)) => json!(sum),
                Some(_) => Value::Null,
            };
            worker.record_read(&operation, sum, reply.revision);
        }
        Err(failure) => worker.record_failed_read(&operation, &failure),
    }
}

//! Locks: clients compete for locks across regions, and for those of their region, while the home of
//! the namespace moves. They use the client library, because that is one half of a lock.

use super::{Pace, Role, Worker};
use crate::client::Failure;
use crate::recorder::Operation;
use rand::Rng;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tombolo_client::{Keyspace, Lock};

/// Shorter than a fault, so that locks expire.
const TTL: Duration = Duration::from_secs(2);
const WAIT: Duration = Duration::from_secs(2);
/// The names of the locks, and how long each is held. One changes hands often; the other must be
/// renewed, and so is held when a fault begins.
const SHORT: (&str, Duration) = ("short", Duration::from_millis(50));
const LONG: (&str, Duration) = ("long", Duration::from_secs(4));
const CHECK_INTERVAL: Duration = Duration::from_millis(25);

/// Runs until the workload is stopped. Of the two clients of a node, one takes the global locks.
pub(crate) async fn run(mut worker: Worker, role: Role, pace: Pace, keys: Keyspace) {
    let is_global = role == Role::ReadWrite;
    let scope = if is_global { "*".to_owned() } else { worker.client.region.clone() };
    let compete = async {
        while pace.next(&mut worker.rng).await {
            let (name, time) = if worker.rng.random_ratio(1, 8) { LONG } else { SHORT };
            let operation =
                Operation { f: "acquire", key: format!("{name}@{scope}"), value: Value::Null };
            worker.record_call(&operation);
            let request = keys.lock(name).ttl(TTL).wait(WAIT);
            let request = if is_global { request.global() } else { request.regional() };
            match request.await {
                Ok(lock) => {
                    worker.record_read(&operation, json!(lock.fencing_number()), None);
                    hold(&worker, operation.key, &lock, time).await;
                    // If this fails, the lock expires.
                    Box::pin(lock.release()).await.ok();
                }
                Err(error) => {
                    let reason = error.reason().map_or_else(|| error.to_string(), str::to_owned);
                    worker.record_failed_read(&operation, &Failure::Rejected(reason));
                }
            }
        }
    };
    pace.stop.run_until_cancelled(compete).await;
}

/// Records whether the lock is held, for this time or until it is lost.
async fn hold(worker: &Worker, key: String, lock: &Lock, time: Duration) {
    let operation = Operation { f: "held", key, value: json!(lock.fencing_number()) };
    let until = Instant::now() + time;
    while Instant::now() < until {
        sleep(CHECK_INTERVAL).await;
        worker.record_call(&operation);
        if !lock.is_held() {
            return worker.record_failed_read(&operation, &Failure::Rejected("lost".into()));
        }
        worker.record_read(&operation, operation.value.clone(), None);
    }
}

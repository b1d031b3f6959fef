//! A light load, for tests in which no write may fail or get lost.

use std::time::Duration;

use tokio::{sync::watch, task::JoinHandle};
use tombolo_client::Client;

use crate::in_time;

/// Leaves the cores to what the test does meanwhile.
const PAUSE: Duration = Duration::from_millis(25);

/// Writes numbered keys to the default namespace in the background, until it is dropped.
pub struct Writing {
    client: Client,
    /// The number of acknowledged writes, which the task also returns.
    count: watch::Receiver<usize>,
    task: JoinHandle<usize>,
}

impl Writing {
    pub fn start(client: &Client) -> Self {
        let (keys, (counter, count)) = (client.namespace("default"), watch::channel(0));
        let task = tokio::spawn(async move {
            let mut count = 0;
            loop {
                keys.put(format!("key-{count}"), "value").await.expect("written");
                count += 1;
                if counter.send(count).is_err() {
                    return count;
                }
                tokio::time::sleep(PAUSE).await;
            }
        });
        Self { client: client.clone(), count, task }
    }

    /// Waits until several more writes have begun and ended.
    pub async fn wait_for_more(&mut self) {
        let wanted = *self.count.borrow() + 5;
        let counted = self.count.wait_for(|count| wanted <= *count);
        in_time("more keys are written", counted).await.expect("no write failed");
    }

    /// Checks that no write has failed, and returns their number, which is at least 1.
    pub async fn stop(self) -> usize {
        drop(self.count);
        self.task.await.expect("no write failed")
    }

    /// Stops, and checks that no write has failed or is lost.
    pub async fn finish(self) {
        let client = self.client.clone();
        Self::check(&client, self.stop().await).await;
    }

    /// Checks that a region has all of `count` writes.
    pub async fn check(client: &Client, count: usize) {
        let found = client.namespace("default").scan().prefix("key-").collect().await;
        assert_eq!(found.expect("read").len(), count, "acknowledged writes are lost");
    }
}

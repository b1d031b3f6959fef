//! Change logs that are too short for a region that is down, which then needs a repair.

use std::time::Duration;

use tombolo::config::Config;
use tombolo_client::Client;

use crate::{frequent_cleanup, wait_until};

/// Far less than the tests write while a region is down.
const LOG_BYTES: u64 = 1 << 10;

pub fn small_log(config: &mut Config) {
    frequent_cleanup(config);
    config.replication.change_log_bytes = LOG_BYTES;
    config.replication.repair_interval = Duration::from_secs(2);
}

/// Waits until a region with a [`small_log`] has dropped changes that other regions still need.
pub async fn wait_until_trimmed(client: &Client) {
    wait_until("the change log was trimmed", async || {
        let links = client.admin().list_links(None).await.expect("links").links;
        // A node that has just started has no links yet.
        !links.is_empty() && links.iter().all(|link| link.unacknowledged_bytes <= LOG_BYTES)
    })
    .await;
}

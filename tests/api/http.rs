//! The HTTP/JSON API.

mod access;
mod client;
mod data;
mod port;
mod refusals;
mod streams;

use tombolo::config::Config;

use self::client::{Http, Reply, encoded, items, text};
use crate::support::{Cluster, TIMEOUT};

/// Starts a cluster whose requests have enough time on a busy machine.
async fn start(regions: &[(&str, usize)], shards: u16, configure: impl Fn(&mut Config)) -> Cluster {
    Cluster::start_configured(regions, shards, |config| {
        config.limits.default_deadline = TIMEOUT;
        configure(config);
    })
    .await
}

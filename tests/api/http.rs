//! The HTTP/JSON API.

mod access;
pub(crate) mod client;
mod conditions;
mod data;
mod port;
mod refusals;
mod streams;

use tombolo::config::Config;
use tombolo_testing::{Cluster, TIMEOUT};

use self::client::{Http, Reply, encoded, items, text};

/// Starts a cluster whose requests have enough time on a busy machine.
async fn start(regions: &[(&str, usize)], shards: u16, configure: impl Fn(&mut Config)) -> Cluster {
    Cluster::start_configured(regions, shards, |config| {
        config.limits.default_deadline = TIMEOUT;
        configure(config);
    })
    .await
}

//! `DebugService`: the configuration, metrics and recent log lines of this node.
//!
//! It reads nothing from shards, so it responds without a quorum.
//!
//! Not here: which lines are kept, and how secrets are hidden (the server); the bundle (`tombolo debug zip`).

use std::sync::{Arc, OnceLock, Weak};

use tombolo_metrics::{Format, Registry};
use tombolo_proto::v1::{self as pb, debug_service_server::DebugService};
use tombolo_tasks::blocking;
use tonic::{Request, Response, Status};

/// With the log lines, a response stays below 4 MiB.
const METRICS_BYTES_MAX: usize = 2 << 20;

/// Returns the recent log lines, and the number of earlier ones.
type RecentLines = fn() -> (Vec<String>, u64);

/// Implements `DebugService`. Cheap to clone.
#[derive(Clone)]
pub struct DebugApi(Arc<Sources>);

struct Sources {
    region: String,
    node_id: u64,
    configuration: String,
    /// Weak, because the registry keeps the data store open.
    metrics: OnceLock<Weak<Registry>>,
    log: RecentLines,
}

impl DebugApi {
    /// A service for one node. `configuration` must not contain secrets.
    pub fn new(region: String, node_id: u64, configuration: String, log: RecentLines) -> Self {
        Self(Arc::new(Sources { region, node_id, configuration, metrics: OnceLock::new(), log }))
    }

    /// Adds the metrics, which are assembled after the services.
    pub fn set_metrics(&self, registry: Arc<Registry>) {
        self.0.metrics.get_or_init(|| Arc::downgrade(&registry));
    }
}

#[tombolo_proto::handlers]
impl DebugService for DebugApi {
    async fn get_debug_info(
        &self,
        _: Request<pb::GetDebugInfoRequest>,
    ) -> Result<Response<pb::GetDebugInfoResponse>, Status> {
        let sources = Arc::clone(&self.0);
        blocking(move || {
            let (log_lines, log_lines_dropped) = (sources.log)();
            let registry = sources.metrics.get().and_then(Weak::upgrade);
            Ok(Response::new(pb::GetDebugInfoResponse {
                region: sources.region.clone(),
                node_id: sources.node_id,
                version: env!("CARGO_PKG_VERSION").to_owned(),
                configuration: sources.configuration.clone(),
                metrics: registry.as_deref().map(render).unwrap_or_default(),
                log_lines,
                log_lines_dropped,
            }))
        })
        .await
    }
}

fn render(registry: &Registry) -> String {
    let mut text = Format::accepted("").convert(tombolo_metrics::render(registry));
    if let Some(fitting) = text.as_bytes().get(..METRICS_BYTES_MAX) {
        let end = fitting.iter().rposition(|&byte| byte == b'\n').map_or(0, |index| index + 1);
        text.truncate(end);
        text.push_str("# The other metrics are left out because of their size.\n");
    }
    text
}

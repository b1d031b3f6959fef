//! Counts the stored values of this region that a schema would refuse.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{Rule, catalog::Namespace, document::Nodes, element::user_key};
use tombolo_schema::Schema;
use tombolo_shard::{Consistency, Shard, ShardError};
use tombolo_storage::ScanRange;
use tonic::Status;

use crate::{edge::gateway::halfway_to, values::Values};

const VALUES_MAX: u64 = 100_000;
const DURATION_MAX: Duration = Duration::from_secs(2);
const PAGE_KEYS: usize = 1000;
const PAGE_BYTES: usize = 1 << 20;

struct Counter {
    schema: Arc<Schema>,
    until: Instant,
    tried: u64,
    failed: u64,
}

/// Returns the values that were tried, those that failed, and whether there are no others.
///
/// Cancellation safe: it only reads.
pub(crate) async fn trial(
    values: &Values,
    namespace: &Namespace,
    schema: &Bytes,
    deadline: Instant,
) -> Result<(u64, u64, bool), Status> {
    let schema = values.compile_schema(schema, deadline).await?;
    let shards = values.gateway.all_replicas()?;
    for shard in &shards {
        values
            .gateway
            .prepare_read(shard, namespace.id, &Consistency::Linearizable, deadline)
            .await?;
    }
    let namespace = namespace.clone();
    let count = move || {
        let until = halfway_to(deadline).min(Instant::now() + DURATION_MAX);
        let mut counter = Counter { schema, until, tried: 0, failed: 0 };
        for shard in &shards {
            if !counter.count_shard(shard, &namespace)? {
                return Ok((counter.tried, counter.failed, false));
            }
            shard.check_still_held(namespace.id)?;
        }
        Ok((counter.tried, counter.failed, true))
    };
    values.schemas.work(deadline, count).await?.map_err(|error| values.gateway.status(error))
}

impl Counter {
    /// Returns false if it stopped at a limit.
    fn count_shard(&mut self, shard: &Shard, namespace: &Namespace) -> Result<bool, ShardError> {
        let now = shard.clock().now();
        let mut range = ScanRange { start: Bytes::new(), end: None, reverse: false };
        // Under the rule `json`, the records of a document are adjacent.
        let (mut document_key, mut nodes) = (Bytes::new(), Nodes::default());
        while Instant::now() < self.until {
            let page = shard.scan(namespace.id, &range, PAGE_KEYS, PAGE_BYTES)?;
            for (key, record) in &page.records {
                if namespace.rule != Rule::Json {
                    if !record.live_at(now).all(|(_, value)| self.count(value)) {
                        return Ok(false);
                    }
                    continue;
                }
                let previous = std::mem::replace(&mut document_key, user_key(Rule::Json, key));
                if previous != document_key
                    && !self.count_document(&std::mem::take(&mut nodes).at_time(now))
                {
                    return Ok(false);
                }
                nodes.add(key, record);
            }
            match page.next {
                Some(next) => range.start = next,
                None => return Ok(self.count_document(&nodes.at_time(now))),
            }
        }
        Ok(false)
    }

    fn count_document(&mut self, nodes: &Nodes) -> bool {
        nodes.document().is_absent() || self.count(&nodes.document().to_text())
    }

    /// Returns false if a limit is reached.
    fn count(&mut self, value: &Bytes) -> bool {
        if VALUES_MAX <= self.tried || self.until <= Instant::now() {
            return false;
        }
        let is_valid = self.schema.brief_verdict([value]);
        let is_valid = is_valid.unwrap_or_else(|| self.schema.check(&[value]).is_ok());
        self.tried += 1;
        self.failed += u64::from(!is_valid);
        true
    }
}

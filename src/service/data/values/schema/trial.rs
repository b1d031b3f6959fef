//! Counts the stored values of this region that a schema would refuse.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{Rule, catalog::Namespace, document::Nodes, element::user_key};
use tombolo_edge::{
    ask::{Question, ask_shard},
    gateway::halfway_to,
};
use tombolo_proto::internal::v1::TryAttachmentResponse;
use tombolo_schema::Schema;
use tombolo_shard::{Consistency, Shard, ShardError};
use tombolo_storage::ScanRange;
use tonic::Status;

use crate::values::Values;

const VALUES_MAX: u64 = 100_000;
const DURATION_MAX: Duration = Duration::from_secs(2);
const PAGE_KEYS: usize = 1000;
const PAGE_BYTES: usize = 1 << 20;

struct Counter {
    schema: Arc<Schema>,
    until: Instant,
    values_max: u64,
    tried: u64,
    failed: u64,
}

/// Tries one shard after the other, until a limit is reached.
///
/// Cancellation safe: it only reads.
pub(crate) async fn trial(
    values: &Values,
    namespace: &Namespace,
    schema: &Bytes,
    deadline: Instant,
) -> Result<TryAttachmentResponse, Status> {
    let mut total = TryAttachmentResponse::default();
    let (until, mut time_left) = (halfway_to(deadline), DURATION_MAX);
    let mut left: VecDeque<_> = values.gateway.shards().data_ids().collect();
    while let Some(shard) = left.pop_front() {
        let question = TrySchema {
            namespace: namespace.id.0,
            schema: schema.clone(),
            values_max: VALUES_MAX.saturating_sub(total.tried),
            micros_max: micros(time_left.min(until.saturating_duration_since(Instant::now()))),
        };
        let part = match ask_shard(values, shard, &question, deadline).await {
            Err(_) if values.gateway.routing.has_split(shard) => {
                left.extend(values.gateway.topology().splits.map().leaves_of(shard));
                continue;
            }
            part => part?,
        };
        total.tried += part.tried;
        total.failed += part.failed;
        time_left = time_left.saturating_sub(Duration::from_micros(part.micros.into()));
        if !part.is_complete {
            return Ok(total);
        }
    }
    Ok(TryAttachmentResponse { complete: true, ..total })
}

/// A shard's part of a trial, with what is left of the limits.
#[derive(Clone, prost::Message)]
pub struct TrySchema {
    #[prost(uint32, tag = "1")]
    namespace: u32,
    #[prost(bytes = "bytes", tag = "2")]
    schema: Bytes,
    #[prost(uint64, tag = "3")]
    values_max: u64,
    #[prost(uint32, tag = "4")]
    micros_max: u32,
}

#[derive(Clone, prost::Message)]
pub struct Tried {
    #[prost(uint64, tag = "1")]
    tried: u64,
    #[prost(uint64, tag = "2")]
    failed: u64,
    #[prost(bool, tag = "3")]
    is_complete: bool,
    /// The time for reading and checking.
    #[prost(uint32, tag = "4")]
    micros: u32,
}

impl Question for TrySchema {
    const NAME: &'static str = "try schema";
    type Answer = Tried;
    type Context = Values;

    async fn answer(
        &self,
        values: &Values,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<Tried, Status> {
        let (gateway, shard) = (&values.gateway, shard.clone());
        let namespace = gateway.namespace_of_number(self.namespace, deadline).await?;
        let schema = values.compile_schema(&self.schema, deadline).await?;
        gateway.prepare_read(&shard, namespace.id, &Consistency::Linearizable, deadline).await?;
        let Self { values_max, micros_max, .. } = *self;
        let count = move || {
            let start = Instant::now();
            let until = halfway_to(deadline).min(start + Duration::from_micros(micros_max.into()));
            let mut counter = Counter { schema, until, values_max, tried: 0, failed: 0 };
            let is_complete = counter.count_shard(&shard, &namespace)?;
            shard.policies().check_still_held(namespace.id)?;
            let Counter { tried, failed, .. } = counter;
            Ok(Tried { tried, failed, is_complete, micros: micros(start.elapsed()) })
        };
        values.schemas.work(deadline, count).await?.map_err(|error| gateway.status(error))
    }
}

fn micros(duration: Duration) -> u32 {
    duration.as_micros().try_into().unwrap_or(u32::MAX)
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
        if self.values_max <= self.tried || self.until <= Instant::now() {
            return false;
        }
        let is_valid = self.schema.brief_verdict([value]);
        let is_valid = is_valid.unwrap_or_else(|| self.schema.check(&[value]).is_ok());
        self.tried += 1;
        self.failed += u64::from(!is_valid);
        true
    }
}

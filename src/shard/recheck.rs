//! Judges the checks of a transaction without a log entry.
//!
//! Not here: what follows from the answers of several shards (`tombolo-data`).

use tokio::time::Instant;
use tombolo_core::{command::Write, execute::Recheck};

use crate::{error::ShardError, read::Consistency, shard::Shard};

impl Shard {
    /// On the leader: what a linearizable read says about each of a write's checks, whose keys are all in this shard.
    /// The records are from one moment. Cancellation safe.
    ///
    /// # Errors
    /// If this shard would not execute the write now.
    pub async fn recheck(
        &self,
        write: &Write,
        deadline: Instant,
    ) -> Result<Vec<Recheck>, ShardError> {
        let Write { namespace, rule, ref checks, .. } = *write;
        self.require_trusted(deadline).await?;
        self.admit_write(write, deadline).await?;
        self.prepare_read(namespace, &Consistency::Linearizable, deadline).await?;
        let keys = Vec::from_iter(checks.iter().map(|check| check.key.clone()));
        self.wait_for_writers((namespace, rule), &keys, deadline).await?;
        let frontier = self.frontier(namespace);
        let keys = Vec::from_iter(checks.iter().map(|check| Recheck::record_key(rule, check)));
        let records = self.read(move |store| store.records(namespace, &keys)?.collect());
        let (records, now): (Vec<_>, _) = (records.await?, self.clock().now());
        self.check_active()?;
        self.check_still_held(namespace)?;
        let judged = checks.iter().zip(records).map(|(check, record)| {
            match check.condition.context().is_some_and(|context| frontier.covers_all(context)) {
                true => Recheck::of(rule, check, record.as_ref(), now),
                false => Recheck::Unknown,
            }
        });
        Ok(judged.collect())
    }
}

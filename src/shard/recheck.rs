//! Judges the checks of a transaction without a log entry.
//!
//! Not here: what follows from the answers of several shards (`tombolo-data`).

use tokio::time::Instant;
use tombolo_core::{
    Record,
    command::{Check, Write},
    execute::Recheck,
};

use crate::{error::ShardError, read::Consistency, shard::Shard};

/// What the snapshot has for a check.
enum Found {
    Record(Option<Record>),
    /// Whether its check holds.
    Range(bool),
}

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
        self.trust().require_trusted(deadline).await?;
        self.policies().admit_write(write, deadline).await?;
        self.prepare_read(namespace, &Consistency::Linearizable, deadline).await?;
        let keys = Vec::from_iter(checks.iter().map(|check| check.key.clone()));
        self.commits().wait_for_writers((namespace, rule), &keys, deadline).await?;
        if write.ranges().next().is_some() {
            self.commits().wait_for_present_parts(namespace, deadline).await?;
        }
        let (frontier, begun, own) = (self.frontier(namespace), self.clock().now(), checks.clone());
        let found = self.read(move |store| {
            let records = store.pin_records(namespace)?;
            let find = |check: &Check| match check.condition.range() {
                Some(limit) => {
                    limit.holds(rule, begun, |from, to| records.first(from, to)).map(Found::Range)
                }
                None => records.record(&Recheck::record_key(rule, check)).map(Found::Record),
            };
            own.iter().map(find).collect()
        });
        let (found, now): (Vec<_>, _) = (found.await?, self.clock().now());
        self.check_active()?;
        self.policies().check_still_held(namespace)?;
        let is_applied = |check: &Check| {
            check.condition.context().is_some_and(|context| frontier.covers_all(context))
        };
        let judged = checks.iter().zip(found).map(|(check, found)| match found {
            Found::Range(true) => Recheck::HoldsNow,
            Found::Range(false) => Recheck::FailsNow,
            Found::Record(record) if is_applied(check) => {
                Recheck::of(rule, check, record.as_ref(), now)
            }
            Found::Record(_) => Recheck::Unknown,
        });
        Ok(judged.collect())
    }
}

//! Writes the values of one namespace of a backup to another namespace.
//!
//! A key that the region rejects is reported, and the restore continues. It stops only at errors
//! that would affect other keys, too.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tombolo_backup::{Amendments, Backup, Restored, ShardIndex, Summary, Target, Values};
use tombolo_client::{BulkWriter, Client, FailedWrite, Operations, proto as v1};
use tombolo_core::Rule;
use tombolo_health::show::counted;
use tombolo_text::Warning;

use crate::Error;

/// Long enough to write the largest value.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
/// The reasons of errors that concern only the written key.
const KEY_REASONS: [&str; 10] = [
    "SCHEMA_VIOLATION",
    "TTL_NOT_ALLOWED",
    "DOCUMENT_INVALID",
    "DOCUMENT_TOO_LARGE",
    "VALUE_TOO_LARGE",
    "BATCH_TOO_LARGE",
    "MESSAGE_TOO_LARGE",
    "TOO_MANY_ELEMENTS",
    "TYPE_MISMATCH",
    "COUNTER_OVERFLOW",
];

/// The outcome of a restore. The notes have named the keys that have failed or are inexact.
pub struct Written {
    /// The number of keys that were restored.
    pub restored: u64,
    /// The number of keys that the region has rejected.
    pub failed: u64,
    /// A key was restored with another value than the backup has.
    pub inexact: bool,
}

/// Writes what is restored to a namespace.
pub struct NamespaceWriter<'a> {
    rule: Rule,
    may_read: bool,
    /// The place that gets the notes.
    target: &'a Target,
    values: BulkWriter,
    /// The key of the last typed value, which may have more elements.
    key: Option<Bytes>,
    /// The number of keys that were sent.
    sent: u64,
    failed: BTreeSet<Bytes>,
    /// A key was restored with another value than the backup has.
    inexact: bool,
}

impl<'a> NamespaceWriter<'a> {
    /// `rule` is that of `namespace`. Writing siblings needs the grant to read it.
    ///
    /// # Errors
    /// If the region does not respond.
    pub async fn connect(
        client: &Client,
        target: &'a Target,
        namespace: &str,
        rule: Rule,
        may_read: bool,
    ) -> Result<Self, Error> {
        let patient = client.reconnect(|config| {
            // The region decides which values are too large.
            config.max_message_bytes = usize::MAX;
            config.attempt_timeout = ATTEMPT_TIMEOUT;
        });
        let values = patient.await?.namespace(namespace).bulk_writer().skip_expired().oversized();
        let failed = BTreeSet::new();
        Ok(Self { rule, may_read, target, values, key: None, sent: 0, failed, inexact: false })
    }

    /// Writes the values of the backup's namespace with this id.
    ///
    /// # Errors
    /// If the backup cannot be read, or a write fails for a reason that concerns other keys, too.
    pub async fn write(
        mut self,
        backup: &Backup<'_>,
        summary: &Summary,
        namespace_id: u32,
        amendments: &mut Amendments,
    ) -> Result<Written, Error> {
        let shards = summary.shard_map().leaves();
        for (number, shard) in (1..).zip(&shards) {
            let all = counted(shards.len(), "shard");
            self.target.note(&format!("reading shard {shard} ({number} of {all})"));
            let index = backup.complete_shard(shard.0.into()).await?;
            let mut values = Values::new(namespace_id);
            if matches!(self.rule, Rule::Map | Rule::Bounded) {
                // What the survey meets is counted when it is read.
                let amendments = &mut amendments.clone();
                self.write_shard(backup, &index, amendments, &mut values, Values::survey).await?;
            }
            self.write_shard(backup, &index, amendments, &mut values, Values::read).await?;
        }
        self.finish().await
    }

    /// Writes what `read` makes of the messages of a shard.
    async fn write_shard(
        &mut self,
        backup: &Backup<'_>,
        index: &ShardIndex,
        amendments: &mut Amendments,
        values: &mut Values,
        read: fn(&mut Values, v1::ExportShardResponse) -> Result<Vec<Restored>, String>,
    ) -> Result<(), Error> {
        for number in 0..index.parts.len() {
            for message in backup.part(index, number).await? {
                let mut message = message?;
                amendments.apply(&mut message).map_err(Error::Other)?;
                let found = read(values, message).map_err(Error::Usage)?;
                self.write_all(found).await?;
            }
        }
        self.write_all(values.finish().map_err(Error::Usage)?).await
    }

    async fn write_all(&mut self, found: Vec<Restored>) -> Result<(), Error> {
        for restored in found {
            match restored {
                Restored::Value { key, value, expires_at } => {
                    self.put(key, value, expires_at).await?
                }
                Restored::Siblings { key, values } => self.put_siblings(key, values).await?,
                Restored::Element { key, operation } => self.add_operation(key, operation).await?,
                Restored::Difference { key, text } => {
                    self.inexact = true;
                    self.target.note(&format!("{}: {text}", place_of(&key)));
                }
            }
        }
        Ok(())
    }

    async fn put(
        &mut self,
        key: Bytes,
        value: Bytes,
        expires_at: Option<SystemTime>,
    ) -> Result<(), Error> {
        self.sent += 1;
        let written = match expires_at {
            Some(time) => self.values.put_until(key, value, time).await,
            None => self.values.put(key, value).await,
        };
        written.or_else(|failed| self.handle_failure(failed))
    }

    async fn put_siblings(
        &mut self,
        key: Bytes,
        mut values: Vec<(Bytes, Option<SystemTime>)>,
    ) -> Result<(), Error> {
        let (place, count) = (place_of(&key), values.len());
        if let Some((newest, expires_at)) =
            values.pop_if(|_| self.rule != Rule::Siblings || !self.may_read)
        {
            let text = format!(
                "{place}: of its {count} concurrent values, the restore keeps only the newest; \
                 the others need the rule siblings, and the grant to read"
            );
            self.target.note(&Warning::Accepted.of(text));
            return self.put(key, newest, expires_at).await;
        }
        self.sent += 1;
        let written = self.values.put_siblings(key, values).await;
        written.or_else(|failed| self.handle_failure(failed))
    }

    async fn add_operation(&mut self, key: Bytes, operation: v1::Operation) -> Result<(), Error> {
        self.sent += u64::from(self.key.replace(key.clone()).as_ref() != Some(&key));
        let written = self.values.mutate(key, Operations::new().operation(operation)).await;
        written.or_else(|failed| self.handle_failure(failed))
    }

    /// Fails unless the error concerns only this key.
    fn handle_failure(&mut self, FailedWrite { key, error, .. }: FailedWrite) -> Result<(), Error> {
        let place = place_of(&key);
        if !error.reason().is_some_and(|reason| KEY_REASONS.contains(&reason)) {
            return Err(Error::ClientAt { place, error });
        }
        if self.failed.insert(key) {
            self.target.note(&format!("{place}: {error}"));
        }
        Ok(())
    }

    /// Waits until everything is written.
    async fn finish(mut self) -> Result<Written, Error> {
        while let Err(failed) = self.values.flush().await {
            self.handle_failure(failed)?;
        }
        let (expired, failed) = (self.values.expired(), self.failed.len() as u64);
        if expired > 0 {
            self.target.note(&format!("{expired} values expired during the restore"));
        }
        // A typed value counts as one key, but each of its elements may have expired.
        let restored = self.sent.saturating_sub(expired + failed);
        Ok(Written { restored, failed, inexact: self.inexact })
    }
}

fn place_of(key: &[u8]) -> String {
    format!("key \"{}\"", key.escape_ascii())
}

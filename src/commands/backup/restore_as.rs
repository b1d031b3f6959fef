//! `backup restore --as`: writes the values of one namespace of a backup to another namespace.
//!
//! A key that the region rejects is reported, and the restore continues. It stops only at errors
//! that would affect other keys, too.

use std::collections::BTreeSet;
use std::io::Write;
use std::time::Duration;

use bytes::Bytes;
use tombolo_backup::{Backup, Restored, ShardIndex, Summary, Values};
use tombolo_client::{BulkWriter, Client, FailedWrite, Keyspace, Operations, proto as v1};
use tombolo_core::Rule;
use tombolo_health::show::counted;

use super::{policies::missing_text, shard_of};
use crate::exit::Failure;
use crate::io::Io;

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

/// Writes the values of a namespace to another one.
pub(super) async fn restore_namespace(
    client: &Client,
    backup: &Backup<'_>,
    summary: &Summary,
    name: &str,
    new: &str,
    io: &mut Io,
) -> Result<(), Failure> {
    let client = client.reconnect(|config| {
        // The region decides which values are too large.
        (config.max_message_bytes, config.attempt_timeout) = (usize::MAX, ATTEMPT_TIMEOUT);
    });
    let mut writer = NamespaceWriter::new(&client.await?, new, io).await?;
    let (mut is_known, mut conflicts) = (false, 0);
    let shards = summary.shard_map().leaves();
    for (number, &shard) in (1..).zip(&shards) {
        writeln!(
            writer.io.err,
            "reading shard {shard} ({number} of {})",
            counted(shards.len(), "shard")
        )?;
        let (index, mut values) = (shard_of(backup, shard).await?, Values::new(name));
        if matches!(writer.rule, Rule::Map | Rule::Bounded) {
            writer.write_shard(backup, &index, &mut values, Values::survey).await?;
        }
        writer.write_shard(backup, &index, &mut values, Values::read).await?;
        is_known |= values.rule.is_some();
        conflicts += values.conflicts;
    }
    let inexact = writer.inexact;
    let (restored, failed) = writer.finish().await?;
    let missing = missing_text(summary, name);
    if !is_known {
        if let Some(text) = missing {
            return Err(Failure::Absent(text));
        }
        return Err(Failure::Absent(format!("the backup has no data of namespace `{name}`")));
    }
    writeln!(io.err, "restored {} of `{name}` in `{new}`", counted(restored, "key"))?;
    if conflicts > 0 {
        writeln!(
            io.err,
            "{} had several values; the newest was restored",
            counted(conflicts, "key")
        )?;
    }
    if let Some(text) = missing {
        return Err(Failure::Other(format!("only some shards were restored: {text}")));
    }
    if failed > 0 {
        let text = match failed {
            1 => "1 key, which is named above, is missing or incomplete".to_owned(),
            _ => format!("{failed} keys, which are named above, are missing or incomplete"),
        };
        return Err(Failure::Other(text));
    }
    if inexact {
        return Err(Failure::Other(
            "the keys that are named above were not restored exactly".to_owned(),
        ));
    }
    Ok(())
}

/// Writes what is restored to a namespace.
struct NamespaceWriter<'a> {
    keys: Keyspace,
    rule: Rule,
    io: &'a mut Io,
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
    async fn new(client: &Client, namespace: &str, io: &'a mut Io) -> Result<Self, Failure> {
        let rule = client.admin().get_namespace(namespace).await?.rule;
        let rule = u8::try_from(rule).ok().and_then(Rule::from_byte);
        let unknown = || Failure::Other(format!("the rule of `{namespace}` is unknown"));
        let keys = client.namespace(namespace);
        Ok(Self {
            values: keys.bulk_writer().skip_expired().oversized(),
            keys,
            rule: rule.ok_or_else(unknown)?,
            io,
            key: None,
            sent: 0,
            failed: BTreeSet::new(),
            inexact: false,
        })
    }

    /// Writes what `read` makes of the messages of a shard.
    async fn write_shard(
        &mut self,
        backup: &Backup<'_>,
        index: &ShardIndex,
        values: &mut Values,
        read: fn(&mut Values, v1::ExportShardResponse) -> Result<Vec<Restored>, String>,
    ) -> Result<(), Failure> {
        for number in 0..index.parts.len() {
            for message in backup.part(index, number).await? {
                let found = read(values, message?).map_err(Failure::Usage)?;
                values.rule.map_or(Ok(()), |rule| self.check_rule(rule))?;
                self.write_all(found).await?;
            }
        }
        self.write_all(values.finish().map_err(Failure::Usage)?).await
    }

    /// Otherwise, every key would be rejected.
    fn check_rule(&self, rule: Rule) -> Result<(), Failure> {
        let is_plain = |rule: Rule| rule == Rule::Json || !rule.is_typed();
        if rule == self.rule || (is_plain(rule) && is_plain(self.rule)) {
            return Ok(());
        }
        Err(Failure::Usage(format!(
            "namespace `{}` has the rule {}: restore to one that was created with --rule {}",
            self.keys.name(),
            self.rule.name(),
            rule.name()
        )))
    }

    async fn write_all(&mut self, found: Vec<Restored>) -> Result<(), Failure> {
        for restored in found {
            match restored {
                Restored::Value { key, value, expires_at } => {
                    self.sent += 1;
                    let written = match expires_at {
                        Some(time) => self.values.put_until(key, value, time).await,
                        None => self.values.put(key, value).await,
                    };
                    written.or_else(|failed| self.handle_failure(failed))?;
                }
                Restored::Element { key, operation } => self.add_operation(key, operation).await?,
                Restored::Difference { key, text } => {
                    self.inexact = true;
                    writeln!(self.io.err, "{}: {text}", place_of(&key))?;
                }
            }
        }
        Ok(())
    }

    async fn add_operation(&mut self, key: Bytes, operation: v1::Operation) -> Result<(), Failure> {
        if self.key.is_none() {
            self.check_empty().await?;
        }
        self.sent += u64::from(self.key.replace(key.clone()).as_ref() != Some(&key));
        let written = self.values.mutate(key, Operations::new().operation(operation)).await;
        written.or_else(|failed| self.handle_failure(failed))
    }

    /// Typed values are added to those that exist, so that a second attempt would count twice.
    async fn check_empty(&mut self) -> Result<(), Failure> {
        if self.keys.scan().limit(1).collect().await?.is_empty() {
            return Ok(());
        }
        let text = "the new namespace has data, to which typed values would be added: restore to an \
                    empty one; after an interrupted restore, delete the namespace and create it again";
        Err(Failure::Usage(text.to_owned()))
    }

    /// Fails unless the error concerns only this key.
    fn handle_failure(
        &mut self,
        FailedWrite { key, error, .. }: FailedWrite,
    ) -> Result<(), Failure> {
        let place = place_of(&key);
        if !error.reason().is_some_and(|reason| KEY_REASONS.contains(&reason)) {
            return Err(Failure::Client { place, error });
        }
        if self.failed.insert(key) {
            writeln!(self.io.err, "{place}: {error}")?;
        }
        Ok(())
    }

    /// Waits until everything is written. Returns the numbers of restored and of failed keys.
    async fn finish(mut self) -> Result<(u64, u64), Failure> {
        while let Err(failed) = self.values.flush().await {
            self.handle_failure(failed)?;
        }
        let (expired, failed) = (self.values.expired(), self.failed.len() as u64);
        if expired > 0 {
            writeln!(self.io.err, "{expired} values expired during the restore")?;
        }
        // A typed value counts as one key, but each of its elements may have expired.
        Ok((self.sent.saturating_sub(expired + failed), failed))
    }
}

fn place_of(key: &[u8]) -> String {
    format!("key \"{}\"", key.escape_ascii())
}

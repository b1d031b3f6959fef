//! `backup restore --as`: writes the values of one namespace of a backup to another namespace.
//!
//! A key that the region rejects is reported, and the restore continues. It stops only at errors
//! that would affect other keys, too.

mod target;

use std::collections::BTreeSet;
use std::io::Write;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tombolo_backup::{
    Amendments, Backup, Contents, Restored, ShardIndex, Summary, Values, shard_order,
};
use tombolo_client::{BulkWriter, Client, Code, FailedWrite, Keyspace, Operations, proto as v1};
use tombolo_core::{Rule, erasure::ErasureSet};
use tombolo_health::show::counted;
use tombolo_text::Warning;

use self::target::TargetNamespace;
use super::{policies::missing_text, restore_command::Deviations, shard_of, verdict};
use crate::consent::{Consent, Harm};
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

/// The options of the command.
#[derive(Clone, Copy)]
pub(super) struct RestoreAs<'a> {
    /// The namespace in the backup.
    pub(super) name: &'a str,
    pub(super) new: &'a str,
    /// The region to which the command is connected.
    pub(super) region: &'a str,
    /// Whether the backup is of that region's cluster.
    pub(super) is_own: bool,
    pub(super) may_list_erasures: bool,
    pub(super) rehome: bool,
    pub(super) consent: &'a Consent,
}

/// Writes the values of a namespace to another one.
pub(super) async fn restore_namespace(
    client: &Client,
    backup: &Backup<'_>,
    summary: &Summary,
    mut deviations: Deviations,
    options: &RestoreAs<'_>,
    io: &mut Io,
) -> Result<(), Failure> {
    let (RestoreAs { name, new, .. }, mut contents) = (*options, Contents::default());
    writeln!(io.err, "checking the backup")?;
    for shard in shard_order(&summary.shard_map()) {
        let visit = |mut message| deviations.amendments.apply(&mut message);
        contents.read_shard(backup, &backup.complete_shard(shard).await?, visit).await?;
    }
    let missing = missing_text(summary, name);
    let Some(source) = contents.named(name) else {
        let absent = || {
            format!(
                "the backup has no data of namespace `{name}`; if it was deleted, restore an earlier time with --at, or \
                 name an earlier backup"
            )
        };
        return Err(Failure::Absent(missing.unwrap_or_else(absent)));
    };
    let missing = missing
        .or_else(|| contents.is_partial(source).then(|| verdict::deleted_text(&contents, source)));
    let mut harms = Vec::from_iter(verdict::lost_writes(summary));
    harms.extend(deviations.take_harms(Some(source.id)));
    if let Some(text) = &missing {
        harms.push(Harm::Loss.of(text));
    } else if contents.deleted().any(|deleted| deleted.id == source.id) {
        writeln!(io.err, "this is the `{name}` that was deleted while the backup was made")?;
    }
    verdict::note_partial_commits(summary, io)?;
    let definition = contents.definition(source).map_err(Failure::Other)?;
    let target =
        Box::pin(TargetNamespace::prepare(client, options, source, definition, harms, io)).await?;
    if options.may_list_erasures {
        deviations.amendments.add_erasures(
            source.id,
            erasures_of(client, options, source.id).await?,
            options.is_own,
        );
    }
    Box::pin(deviations.amendments.read_heard(backup, summary)).await?;
    let patient = client.reconnect(|config| {
        // The region decides which values are too large.
        (config.max_message_bytes, config.attempt_timeout) = (usize::MAX, ATTEMPT_TIMEOUT);
    });
    let mut writer = NamespaceWriter::new(&patient.await?.namespace(new), &target, io);
    let shards = summary.shard_map().leaves();
    for (number, &shard) in (1..).zip(&shards) {
        writeln!(
            writer.io.err,
            "reading shard {shard} ({number} of {})",
            counted(shards.len(), "shard")
        )?;
        let index = shard_of(backup, shard).await?;
        let mut values = Values::new(source.id);
        if matches!(writer.rule, Rule::Map | Rule::Bounded) {
            // What the survey meets is counted when it is read.
            let amendments = &mut deviations.amendments.clone();
            writer.write_shard(backup, &index, amendments, &mut values, Values::survey).await?;
        }
        let amendments = &mut deviations.amendments;
        writer.write_shard(backup, &index, amendments, &mut values, Values::read).await?;
    }
    let inexact = writer.inexact;
    let (restored, failed) = writer.finish().await?;
    writeln!(io.err, "restored {} of `{name}` in `{new}`", counted(restored, "key"))?;
    deviations.report(Some(source.id), io)?;
    Box::pin(target.finish(client, io)).await?;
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

/// What the cluster has erased from the namespace with this id, which may be deleted, and from those with its old and its new name.
async fn erasures_of(
    client: &Client,
    options: &RestoreAs<'_>,
    id: u32,
) -> Result<Vec<ErasureSet>, Failure> {
    let (by_id, mut all) = (options.is_own.then(|| format!("#{id}")), Vec::new());
    for name in by_id.as_deref().into_iter().chain([options.name, options.new]) {
        match client.admin().erasures(name).await {
            Err(error) if error.code() == Code::NotFound => {}
            erasures => all.push(erasures?.into_set()),
        }
    }
    Ok(all)
}

/// Writes what is restored to a namespace.
struct NamespaceWriter<'a> {
    rule: Rule,
    may_read: bool,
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
    fn new(keys: &Keyspace, target: &TargetNamespace, io: &'a mut Io) -> Self {
        let values = keys.bulk_writer().skip_expired().oversized();
        Self {
            values,
            rule: target.rule,
            may_read: target.may_read,
            io,
            key: None,
            sent: 0,
            failed: BTreeSet::new(),
            inexact: false,
        }
    }

    /// Writes what `read` makes of the messages of a shard.
    async fn write_shard(
        &mut self,
        backup: &Backup<'_>,
        index: &ShardIndex,
        amendments: &mut Amendments,
        values: &mut Values,
        read: fn(&mut Values, v1::ExportShardResponse) -> Result<Vec<Restored>, String>,
    ) -> Result<(), Failure> {
        for number in 0..index.parts.len() {
            for message in backup.part(index, number).await? {
                let mut message = message?;
                amendments.apply(&mut message).map_err(Failure::Other)?;
                let found = read(values, message).map_err(Failure::Usage)?;
                self.write_all(found).await?;
            }
        }
        self.write_all(values.finish().map_err(Failure::Usage)?).await
    }

    async fn write_all(&mut self, found: Vec<Restored>) -> Result<(), Failure> {
        for restored in found {
            match restored {
                Restored::Value { key, value, expires_at } => {
                    self.put(key, value, expires_at).await?
                }
                Restored::Siblings { key, values } => self.put_siblings(key, values).await?,
                Restored::Element { key, operation } => self.add_operation(key, operation).await?,
                Restored::Difference { key, text } => {
                    self.inexact = true;
                    writeln!(self.io.err, "{}: {text}", place_of(&key))?;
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
    ) -> Result<(), Failure> {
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
    ) -> Result<(), Failure> {
        let (place, count) = (place_of(&key), values.len());
        if let Some((newest, expires_at)) =
            values.pop_if(|_| self.rule != Rule::Siblings || !self.may_read)
        {
            let text = format!(
                "{place}: of its {count} concurrent values, the restore keeps only the newest; \
                 the others need the rule siblings, and the grant to read"
            );
            writeln!(self.io.err, "{}", Warning::Accepted.of(text))?;
            return self.put(key, newest, expires_at).await;
        }
        self.sent += 1;
        let written = self.values.put_siblings(key, values).await;
        written.or_else(|failed| self.handle_failure(failed))
    }

    async fn add_operation(&mut self, key: Bytes, operation: v1::Operation) -> Result<(), Failure> {
        self.sent += u64::from(self.key.replace(key.clone()).as_ref() != Some(&key));
        let written = self.values.mutate(key, Operations::new().operation(operation)).await;
        written.or_else(|failed| self.handle_failure(failed))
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

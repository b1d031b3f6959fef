//! `backup restore --as`: writes the values of one namespace of a backup to another namespace.

use std::io::Write;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use prost::Message;
use tombolo_backup::{Backup, Restored, Summary, Values};
use tombolo_client::{BulkWriter, Client, FailedWrite, Keyspace, Operations, proto as v1};

use super::shard_of;
use crate::exit::Failure;
use crate::io::Io;

/// Writes the values of a namespace to another one.
pub(super) async fn restore_namespace(
    client: &Client,
    backup: &Backup<'_>,
    summary: &Summary,
    name: &str,
    new: &str,
    io: &mut Io,
) -> Result<(), Failure> {
    let mut values = Values::new(name);
    let mut writer = NamespaceWriter::new(client, new);
    for shard in 0..summary.shards {
        writeln!(io.err, "reading shard {shard} ({} of {} shards)", shard + 1, summary.shards)?;
        let index = shard_of(backup, shard).await?;
        for number in 0..index.parts.len() {
            for message in backup.part(&index, number).await? {
                for restored in values.read(message?).map_err(Failure::Usage)? {
                    writer.write(restored).await?;
                }
            }
        }
    }
    let restored = writer.finish().await?;
    if !values.is_known {
        return Err(Failure::Absent(format!("the backup has no data of namespace `{name}`")));
    }
    writeln!(io.err, "restored {restored} keys of `{name}` in `{new}`")?;
    if values.conflicts > 0 {
        writeln!(io.err, "{} keys had several values; the newest was restored", values.conflicts)?;
    }
    Ok(())
}

/// Operations that a mutation may have.
const OPERATIONS_MAX: usize = 1_000;
/// Size of the operations at which a mutation is sent.
const OPERATIONS_BYTES: usize = 256 << 10;
/// Mutations in flight.
const MUTATIONS_MAX: usize = 64;

/// Writes what is restored to a namespace.
struct NamespaceWriter {
    keys: Keyspace,
    values: BulkWriter,
    /// The operations of the last typed value, which may have more.
    key: Option<Bytes>,
    operations: Vec<v1::Operation>,
    bytes: usize,
    mutations: FuturesUnordered<BoxFuture<'static, Result<(), Failure>>>,
    restored: u64,
}

impl NamespaceWriter {
    fn new(client: &Client, namespace: &str) -> Self {
        let keys = client.namespace(namespace);
        Self {
            values: keys.bulk_writer(),
            keys,
            key: None,
            operations: Vec::new(),
            bytes: 0,
            mutations: FuturesUnordered::new(),
            restored: 0,
        }
    }

    async fn write(&mut self, restored: Restored) -> Result<(), Failure> {
        match restored {
            Restored::Value { key, value, ttl } => {
                self.restored += 1;
                match ttl {
                    Some(ttl) => drop(self.keys.put(key, value).ttl(ttl).await?),
                    None => self.values.put(key, value).await.map_err(failed_write)?,
                }
            }
            Restored::Element { key, operation } => {
                if self.key.is_none() {
                    self.check_empty().await?;
                }
                let is_next = self.key.as_ref() != Some(&key);
                let is_full =
                    OPERATIONS_MAX <= self.operations.len() || OPERATIONS_BYTES <= self.bytes;
                if is_next || is_full {
                    self.mutate().await?;
                }
                self.restored += u64::from(is_next);
                self.bytes += operation.encoded_len();
                self.operations.push(operation);
                self.key = Some(key);
            }
        }
        Ok(())
    }

    /// Typed values are added to those that exist, so that a second attempt would count twice.
    async fn check_empty(&self) -> Result<(), Failure> {
        if self.keys.scan().limit(1).collect().await?.is_empty() {
            return Ok(());
        }
        let text = "the new namespace has data, to which typed values would be added: restore to an \
                    empty one; after an interrupted restore, delete the namespace and create it again";
        Err(Failure::Usage(text.to_owned()))
    }

    /// Sends the operations of the last typed value.
    async fn mutate(&mut self) -> Result<(), Failure> {
        let Some(key) = self.key.clone() else { return Ok(()) };
        let operations = std::mem::take(&mut self.operations);
        self.bytes = 0;
        if MUTATIONS_MAX <= self.mutations.len() {
            self.mutations.next().await.transpose()?;
        }
        let operations = operations.into_iter().fold(Operations::new(), Operations::operation);
        let mutation = self.keys.mutate(key.clone(), operations);
        self.mutations.push(Box::pin(async move {
            let failed = |error| Failure::Client { place: place_of(&key), error };
            mutation.await.map(drop).map_err(failed)
        }));
        Ok(())
    }

    /// Waits until everything is written, and returns the number of keys.
    async fn finish(mut self) -> Result<u64, Failure> {
        self.mutate().await?;
        while let Some(done) = self.mutations.next().await {
            done?;
        }
        self.values.flush().await.map_err(failed_write)?;
        Ok(self.restored)
    }
}

fn failed_write(failed: FailedWrite) -> Failure {
    Failure::Client { place: place_of(&failed.key), error: failed.error }
}

fn place_of(key: &[u8]) -> String {
    format!("key \"{}\"", key.escape_ascii())
}

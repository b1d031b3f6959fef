//! Calls to Tombolo through its client library.
//!
//! All clients share one library client, as in an application, so their calls share streams.

use std::time::Duration;

use bytes::Bytes;
use tombolo_client::{Client, ClientConfig, Error, Keyspace};

use crate::args::BenchArgs;
use crate::target::{CALL_TIMEOUT, Failure, Target, TargetClient};
use crate::workload::{Pairs, ScanRange, Workload};

/// Deadline of a batch. Long enough for a leader change.
const PRELOAD_DEADLINE: Duration = Duration::from_secs(30);

pub(crate) struct Library {
    keys: Keyspace,
    connections: usize,
    shard_count: u16,
}

pub(crate) struct LibraryClient(Keyspace);

pub(crate) async fn connect(args: &BenchArgs) -> anyhow::Result<Library> {
    let client = Client::connect(config(args)?).await?;
    let cluster = client.cluster().await?;
    let (connections, shard_count) = (cluster.nodes.len(), cluster.shard_count.try_into()?);
    Ok(Library { keys: client.namespace(&args.namespace), connections, shard_count })
}

fn config(args: &BenchArgs) -> anyhow::Result<ClientConfig> {
    Ok(ClientConfig {
        endpoints: args.endpoints.clone(),
        security: args.security()?,
        token: args.token(),
        deadline: CALL_TIMEOUT,
        ..ClientConfig::default()
    })
}

/// Stores every key once, in batches.
pub(crate) async fn preload(args: &BenchArgs) -> anyhow::Result<()> {
    let config = ClientConfig { deadline: PRELOAD_DEADLINE, ..config(args)? };
    let client = Client::connect(config).await?;
    let mut writer = client.namespace(&args.namespace).bulk_writer();
    let workload = Workload::of(args);
    for number in args.stored_keys..workload.keys {
        let (key, value) = workload.preload(number);
        writer.put(key, value).await?;
    }
    writer.flush().await?;
    Ok(())
}

impl Target for Library {
    type Client = LibraryClient;

    fn client(&self, _number: usize) -> LibraryClient {
        LibraryClient(self.keys.clone())
    }

    fn connections(&self) -> usize {
        self.connections
    }

    fn shard_count(&self) -> u16 {
        self.shard_count
    }
}

impl TargetClient for LibraryClient {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Failure> {
        self.0.put(key, value).await.map(drop).map_err(|error| failure(&error))
    }

    async fn get(&mut self, key: Bytes) -> Result<(), Failure> {
        match self.0.get(key).await {
            Ok(found) if found.versions.is_empty() => Err(Failure::absent()),
            Ok(_) => Ok(()),
            Err(error) => Err(failure(&error)),
        }
    }

    async fn scan(&mut self, range: ScanRange) -> Result<usize, Failure> {
        let scan = self.0.scan().range(range.start..range.end).limit(range.limit);
        scan.collect().await.map(|entries| entries.len()).map_err(|error| failure(&error))
    }

    async fn commit(&mut self, pairs: Pairs) -> Result<(), Failure> {
        let commit = pairs.into_iter().fold(self.0.commit(), |it, (key, value)| it.put(key, value));
        commit.await.map(drop).map_err(|error| failure(&error))
    }

    async fn transfer(&mut self, keys: [Bytes; 2]) -> Result<(), Failure> {
        let [from, to] = &keys;
        let transfer = self.0.transaction(|tx| async move {
            let (source, target) = tokio::try_join!(tx.get(from), tx.get(to))?;
            tx.put(from, balance(source).wrapping_sub(1).to_string());
            tx.put(to, balance(target).wrapping_add(1).to_string());
            Ok::<_, Error>(())
        });
        transfer.deadline(CALL_TIMEOUT).await.map_err(|error| failure(&error))
    }
}

/// 0 for an absent key, and for a value of another kind of run.
fn balance(value: Option<Bytes>) -> i64 {
    value.and_then(|it| serde_json::from_slice(&it).ok()).unwrap_or(0)
}

fn failure(error: &Error) -> Failure {
    Failure::new(error.code(), error.reason())
}

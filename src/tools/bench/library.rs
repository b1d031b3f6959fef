//! Calls to Tombolo through its client library.
//!
//! All clients share one library client, as in an application, so their calls share streams.

use std::time::Duration;

use bytes::Bytes;
use tombolo_client::{Client, ClientConfig, Error, Keyspace};

use crate::args::BenchArgs;
use crate::target::{Failure, Target, TargetClient};
use crate::workload::Workload;

/// Deadline of a batch. Long enough for a leader change.
const PRELOAD_DEADLINE: Duration = Duration::from_secs(30);

pub(crate) struct Library {
    keys: Keyspace,
    connections: usize,
}

pub(crate) struct LibraryClient(Keyspace);

pub(crate) async fn connect(args: &BenchArgs) -> anyhow::Result<Library> {
    let client = Client::connect(config(args)?).await?;
    let nodes = client.cluster().await?.nodes.len();
    Ok(Library { keys: client.namespace(&args.namespace), connections: nodes })
}

fn config(args: &BenchArgs) -> anyhow::Result<ClientConfig> {
    Ok(ClientConfig {
        endpoints: args.endpoints.clone(),
        security: args.security()?,
        token: args.token(),
        ..ClientConfig::default()
    })
}

/// Stores every key once, in batches.
pub(crate) async fn preload(args: &BenchArgs) -> anyhow::Result<()> {
    let config = ClientConfig { deadline: PRELOAD_DEADLINE, ..config(args)? };
    let client = Client::connect(config).await?;
    let mut writer = client.namespace(&args.namespace).bulk_writer();
    let workload = Workload::new(args.keys, args.value_bytes, 0);
    for number in args.stored_keys..workload.keys() {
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
}

fn failure(error: &Error) -> Failure {
    Failure::new(error.code(), error.reason())
}

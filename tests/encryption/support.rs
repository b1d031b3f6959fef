//! Data with markers, and small encrypted servers.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use tombolo_client::{Client, Operations, proto::Rule};
use tombolo_demo::search::files_below;
use tombolo_testing::{
    RULES, Server, key_argument, random_bytes, server_ports, wait_until, world::marker,
};

const SETTINGS: [&str; 8] = [
    "shards=1",
    "raft_log.segment_bytes=1048576",
    "raft_log.retain_bytes=1048576",
    "limits.max_message_bytes=180000",
    "limits.max_value_bytes=100000",
    "replication.max_batch_bytes=100000",
    "storage.ballast_bytes=0",
    "placement.split_delay=0s",
];
/// A value of this size is stored in a blob file.
const BLOB_BYTES: usize = 5000;

/// Starts a server with one shard and a short log.
pub(super) fn start(data_dir: PathBuf, has_key: bool, join: Option<&Server>) -> Server {
    start_at(data_dir, server_ports(), has_key, join)
}

pub(super) fn start_at(
    data_dir: PathBuf,
    ports: SocketAddr,
    has_key: bool,
    join: Option<&Server>,
) -> Server {
    let mut arguments = Server::arguments(ports, join);
    arguments.extend(SETTINGS.map(|setting| format!("--set={setting}")));
    arguments.extend(has_key.then(|| key_argument(&data_dir)));
    Server::start_with(data_dir, ports, &arguments)
}

/// Splits the only shard. Afterwards, no log has the earlier writes, so replicas need the store's files.
pub(super) async fn split(client: &Client) {
    let admin = client.admin();
    wait_until("a split is accepted", async || admin.split_shards(2).await.is_ok()).await;
    wait_until("the split ends", async || admin.split_status().await.is_ok_and(|it| it.finished))
        .await;
}

/// The files below a directory that have a text in their names, in order.
pub(super) fn files_named(dir: &Path, part: &str) -> Vec<PathBuf> {
    let mut files = files_below(dir).unwrap();
    files.retain(|path| path.file_name().unwrap().to_string_lossy().contains(part));
    files.sort();
    assert!(!files.is_empty(), "{} has no {part}", dir.display());
    files
}

pub(super) fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

/// Counts acknowledged writes of small and large values.
#[derive(Default)]
pub(super) struct Written(pub(super) u64);

impl Written {
    fn value(number: u64) -> Vec<u8> {
        random_bytes(number, if number.is_multiple_of(2) { BLOB_BYTES } else { 100 })
    }

    pub(super) async fn add(&mut self, client: &Client) {
        let keys = client.namespace("default");
        for _ in 0..4 {
            keys.put(format!("written-{:04}", self.0), Self::value(self.0)).await.unwrap();
            self.0 += 1;
        }
    }

    pub(super) async fn check(&self, client: &Client) {
        let found = client.namespace("default").scan().prefix("written-").collect().await.unwrap();
        assert_eq!(found.len() as u64, self.0, "acknowledged writes are lost");
        for (entry, number) in found.iter().zip(0..) {
            assert!(entry.versions[0].value == Self::value(number), "value {number} differs");
        }
    }
}

/// Texts of which each occurs in one key or value.
#[derive(Default)]
pub(super) struct Markers(pub(super) Vec<String>);

impl Markers {
    /// Table files omit the start that a key shares with the one before, and compression may take the
    /// end. So only the middle counts.
    fn create(&mut self) -> String {
        let text = marker();
        self.0.push(text[4..20].to_owned());
        text
    }

    pub(super) fn texts(&self) -> Vec<&str> {
        self.0.iter().map(String::as_str).collect()
    }

    /// Writes a small, a large and a deleted value.
    pub(super) async fn write(&mut self, client: &Client, namespace: &str) {
        let (keys, deleted) = (client.namespace(namespace), self.create());
        keys.put(self.create(), self.create()).await.unwrap();
        let large = [random_bytes(0, BLOB_BYTES), self.create().into_bytes()].concat();
        keys.put(self.create(), large).await.unwrap();
        keys.put(deleted.clone(), "v").await.unwrap();
        keys.delete(deleted).await.unwrap();
    }

    /// Creates a namespace of each rule, and writes in it.
    pub(super) async fn write_every_rule(&mut self, client: &Client) {
        for (name, rule) in rules() {
            client.admin().create_namespace(name, rule).await.unwrap();
            let new = Operations::new();
            let operations = match rule {
                Rule::Counter | Rule::Bounded => new.add(1),
                Rule::Set => new.insert(self.create()),
                Rule::Map => new.field([self.create()]).assign(self.create()),
                Rule::Flag => new.enable(),
                Rule::Max => new.maximum(self.create()),
                Rule::Min => new.minimum(self.create()),
                Rule::Json => new.patch(format!(r#"{{"{}":"{}"}}"#, self.create(), self.create())),
                Rule::Lww | Rule::Siblings | Rule::Unspecified => {
                    self.write(client, name).await;
                    continue;
                }
            };
            client.namespace(name).mutate(self.create(), operations).await.unwrap();
        }
    }
}

pub(super) fn rules() -> impl Iterator<Item = (&'static str, Rule)> {
    RULES.into_iter().chain([("json", Rule::Json), ("bounded", Rule::Bounded)])
}

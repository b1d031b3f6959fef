//! Clients' requests under policies: who answers them, where writes go, and what reads see.

mod access;
mod failover;
mod forwarding;
mod holders;
mod moves;
mod pause;

use std::time::Duration;

use bytes::Bytes;
use tombolo_proto::v1::{
    self as pb, conflict_service_client::ConflictServiceClient, kv_service_client::KvServiceClient,
    read_consistency::Level,
};
use tombolo_testing::{
    TIMEOUT, new_request_id, put_request, repeat_until, wait_until,
    world::{World, reason},
};
use tonic::{Request, Response, Status, transport::Channel};
use tonic_types::StatusExt as _;

/// The namespace of most tests.
const NAME: &str = "seats";
const REGIONS: [&str; 3] = ["us", "eu", "ap"];
const GLOBAL: Level = Level::Global(pb::Global {});
const LINEARIZABLE: Level = Level::Linearizable(pb::Linearizable {});

/// Calls to one node, without the retries and redirects of the client library.
#[derive(Clone)]
struct Node {
    channel: Channel,
    timeout: Duration,
}

impl Node {
    fn new(channel: Channel) -> Self {
        Self { channel, timeout: TIMEOUT }
    }

    async fn of(world: &World, region: &str) -> Self {
        Self::new(world.channel(region).await)
    }

    /// One node of us, eu and ap.
    async fn all(world: &World) -> [Self; 3] {
        [Self::of(world, "us").await, Self::of(world, "eu").await, Self::of(world, "ap").await]
    }

    /// For calls that are expected to run into their deadline.
    fn impatient(&self) -> Self {
        Self { timeout: Duration::from_secs(3), ..self.clone() }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.timeout);
        request
    }

    fn kv(&self) -> KvServiceClient<Channel> {
        KvServiceClient::new(self.channel.clone())
    }

    fn conflicts(&self) -> ConflictServiceClient<Channel> {
        ConflictServiceClient::new(self.channel.clone())
    }

    async fn put(&self, key: &str, value: &str) -> Result<pb::PutResponse, Status> {
        self.send_put(put(key, value)).await
    }

    async fn send_put(&self, message: pb::PutRequest) -> Result<pb::PutResponse, Status> {
        self.kv().put(self.request(message)).await.map(Response::into_inner)
    }

    async fn delete(&self, key: &str) -> Result<pb::DeleteResponse, Status> {
        let message =
            pb::DeleteRequest { namespace: NAME.into(), key: bytes(key), ..Default::default() };
        self.kv().delete(self.request(message)).await.map(Response::into_inner)
    }

    async fn commit(&self, message: pb::CommitRequest) -> Result<pb::CommitResponse, Status> {
        self.kv().commit(self.request(message)).await.map(Response::into_inner)
    }

    async fn read(&self, key: &str, level: Level) -> Result<pb::GetResponse, Status> {
        let message = pb::GetRequest { consistency: at(level), ..get(key) };
        self.kv().get(self.request(message)).await.map(Response::into_inner)
    }

    async fn values(&self, key: &str, level: Level) -> Result<Vec<String>, Status> {
        Ok(self.read(key, level).await?.versions.iter().map(text).collect())
    }

    async fn wait_for(&self, key: &str, expected: &[&str]) {
        wait_until(&format!("`{key}` is {expected:?}"), async || {
            self.values(key, LINEARIZABLE).await.is_ok_and(|values| values == expected)
        })
        .await;
    }

    /// Repeats a put until it succeeds, as after a partition or a failover.
    async fn put_eventually(&self, key: &str, value: &str) {
        let message = pb::PutRequest { request_id: new_id(), ..put(key, value) };
        wait_until(&format!("`{key}` is written"), async || {
            self.send_put(message.clone()).await.is_ok()
        })
        .await;
    }

    /// The keys with a prefix.
    async fn scan(&self, prefix: &str, level: Level) -> Result<Vec<Bytes>, Status> {
        let (namespace, prefix, consistency) = (NAME.into(), bytes(prefix), at(level));
        let message = pb::ScanRequest { namespace, prefix, consistency, ..Default::default() };
        let mut pages = self.kv().scan(self.request(message)).await?.into_inner();
        let mut keys = Vec::new();
        while let Some(page) = pages.message().await? {
            keys.extend(page.results.into_iter().map(|result| result.key));
        }
        Ok(keys)
    }

    async fn ledger(&self) -> Vec<pb::Conflict> {
        let message = pb::ListConflictsRequest { namespace: NAME.into(), ..Default::default() };
        self.conflicts().list_conflicts(message).await.unwrap().into_inner().conflicts
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn text(version: &pb::Version) -> String {
    match version.value.as_ref().and_then(|value| value.kind.as_ref()) {
        Some(pb::value::Kind::Data(data)) => String::from_utf8_lossy(data).into_owned(),
        Some(pb::value::Kind::Counter(sum)) => sum.to_string(),
        _ => "no value".to_owned(),
    }
}

fn at(level: Level) -> Option<pb::ReadConsistency> {
    Some(pb::ReadConsistency { level: Some(level) })
}

fn new_id() -> Option<pb::RequestId> {
    Some(new_request_id())
}

fn get(key: &str) -> pb::GetRequest {
    pb::GetRequest { namespace: NAME.into(), key: bytes(key), ..Default::default() }
}

fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest { namespace: NAME.into(), ..put_request(bytes(key), bytes(value)) }
}

fn add(key: &str, amount: i64) -> pb::MutateRequest {
    let action = Some(pb::operation::Action::CounterAdd(amount));
    let operations = vec![pb::Operation { action, ..Default::default() }];
    pb::MutateRequest { namespace: NAME.into(), key: bytes(key), operations, ..Default::default() }
}

fn write(key: &str, value: &str) -> pb::Write {
    let action = put(key, value).value.map(pb::write::Action::Put);
    pb::Write { key: bytes(key), action, ..Default::default() }
}

/// A commit with a new request id that writes a key if it has the value `old`, or is absent.
fn compare_and_set(key: &str, old: Option<&str>, new: &str) -> pb::CommitRequest {
    use pb::check::Condition;
    let condition =
        old.map_or(Condition::Absent(pb::Absent {}), |it| Condition::DataEquals(bytes(it)));
    pb::CommitRequest {
        namespace: NAME.into(),
        checks: vec![pb::Check { key: bytes(key), condition: Some(condition) }],
        writes: vec![write(key, new)],
        request_id: new_id(),
        ..Default::default()
    }
}

/// The error of a call that must fail for this reason.
#[track_caller]
fn refused<T>(result: Result<T, Status>, expected: &str) -> Status {
    let status = result.err().unwrap_or_else(|| panic!("succeeded instead of {expected}"));
    assert_eq!(reason(&status), expected, "{status}");
    status
}

fn metadata(status: &Status, name: &str) -> String {
    let info = status.get_details_error_info();
    info.and_then(|mut info| info.metadata.remove(name)).unwrap_or_default()
}

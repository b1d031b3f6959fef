//! A fake region: in-process servers over one shared map. Tests choose the leader, inject faults,
//! and inspect the recorded calls.

#![allow(clippy::cast_possible_truncation, reason = "the values are small")]

pub mod stuck;
pub mod watch;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio_stream::Stream;
use tombolo_core::id::{Actor, NamespaceId, RegionId};
use tombolo_core::key_hash::shard_of_key;
use tombolo_core::token::{SessionToken, TokenKey};
use tombolo_core::vector::VersionVector;
use tombolo_proto::v1;
use tombolo_proto::v1::cluster_service_server::{ClusterService, ClusterServiceServer};
use tombolo_proto::v1::conflict_service_server::{ConflictService, ConflictServiceServer};
use tombolo_proto::v1::kv_service_server::{KvService, KvServiceServer};
use tombolo_proto::v1::namespace_service_server::{NamespaceService, NamespaceServiceServer};
use tombolo_proto::v1::region_service_server::{RegionService, RegionServiceServer};
use tombolo_proto::v1::watch_service_server::WatchServiceServer;
use tonic::metadata::MetadataValue;
use tonic::transport::server::TcpIncoming;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt};

pub const SHARDS: u16 = 4;
/// The continuation token of partial values.
pub const NEXT_ELEMENTS: Bytes = Bytes::from_static(b"next");
const CLUSTER: &str = "fake";
/// Metadata that the fake adds to multiplexed calls.
const MULTIPLEXED: &str = "x-multiplexed";

/// A fault, injected once into the next matching call.
#[derive(Debug)]
pub enum Fault {
    /// Returns this status without applying the call.
    Reject(Status),
    /// Applies the call, then returns this status.
    ApplyThen(Status),
    /// Never replies.
    Hang,
    /// Applies the call, and replies after this time.
    Delay(Duration),
    /// Breaks the stream of a scan after this many pages.
    BreakScan(usize),
}

/// A call as recorded by a node.
#[derive(Clone, Debug, PartialEq)]
pub struct Call {
    pub node: u64,
    pub method: &'static str,
    pub key: Bytes,
    pub no_forward: bool,
    /// The call shared a stream with others.
    pub is_multiplexed: bool,
    pub has_deadline: bool,
    pub request_id: Option<v1::RequestId>,
    pub token: Bytes,
    pub consistency: Option<v1::ReadConsistency>,
}

#[derive(Default)]
pub struct State {
    /// The node that leads every shard.
    pub leader: u64,
    pub term: u64,
    /// The leader that `GetCluster` reports, if not the real one.
    pub advertised: Option<u64>,
    /// Whether rejections name the leader.
    pub hints: bool,
    pub page_keys: usize,
    pub faults: VecDeque<(Option<u64>, &'static str, Fault)>,
    pub calls: Vec<Call>,
    pub refreshes: usize,
    /// The number of multiplexed streams.
    pub streams: usize,
    /// Replies like a proxy that has no route for `Multiplex`.
    pub is_unary: bool,
    /// Breaks all multiplexed streams.
    pub break_streams: Arc<Notify>,
    pub data: BTreeMap<(String, Bytes), Vec<v1::Version>>,
    /// Keys whose values exceed one reply.
    pub partial: BTreeSet<Bytes>,
    pub namespaces: BTreeMap<String, v1::Namespace>,
    /// The number of requests for a namespace's definition that accept a cached one.
    pub local_definitions: usize,
    /// The request id that created each namespace.
    pub created_by: BTreeMap<String, Option<(u64, u64)>>,
    pub links: Vec<v1::Link>,
    /// The incarnation and membership of `eu` in the next replies.
    pub memberships: VecDeque<(u32, v1::Membership)>,
    /// The state of `eu` in the next replies.
    pub region_states: VecDeque<v1::RegionState>,
    /// Scripted replies to watches.
    pub watches: VecDeque<watch::ScriptedStream>,
    /// Received watches, by node.
    pub watch_requests: Vec<(u64, v1::WatchRequest)>,
    /// Received commits and mutations.
    pub commits: Vec<v1::CommitRequest>,
    pub mutations: Vec<v1::MutateRequest>,
    /// Session tokens to return for the next writes, instead of real ones.
    pub tokens: VecDeque<Bytes>,
    /// Writes applied, without repeats.
    pub applied: u64,
    applied_requests: BTreeMap<(u64, u64), v1::Dot>,
    applied_commits: BTreeMap<(u64, u64), v1::CommitResponse>,
    addresses: Vec<String>,
    /// The ports of dead nodes, which no other process may take.
    closed_ports: Vec<tokio::net::TcpSocket>,
}

/// A running fake region. Its servers stop with the test's runtime.
#[derive(Clone)]
pub struct Region {
    pub state: Arc<Mutex<State>>,
    pub addresses: Vec<String>,
}

impl Region {
    /// Starts nodes 1 to `count`; node 1 leads.
    pub async fn start(count: usize) -> Self {
        Self::start_at(&vec!["127.0.0.1:0"; count]).await
    }

    /// Like [`Region::start`], with a node at each of these addresses.
    pub async fn start_at(listen: &[&str]) -> Self {
        let state = Arc::new(Mutex::new(State {
            leader: 1,
            term: 1,
            hints: true,
            page_keys: 3,
            ..State::default()
        }));
        let mut addresses = Vec::new();
        for (node, listen) in (1..).zip(listen) {
            let listener = tokio::net::TcpListener::bind(listen).await.expect("bound");
            addresses.push(listener.local_addr().expect("bound").to_string());
            let server = Node { node, state: state.clone() };
            tokio::spawn(
                tonic::transport::Server::builder()
                    .add_service(KvServiceServer::new(server.clone()))
                    .add_service(ClusterServiceServer::new(server.clone()))
                    .add_service(NamespaceServiceServer::new(server.clone()))
                    .add_service(WatchServiceServer::new(server.clone()))
                    .add_service(RegionServiceServer::new(server.clone()))
                    .add_service(ConflictServiceServer::new(server))
                    .serve_with_incoming(TcpIncoming::from(listener)),
            );
        }
        state.lock().addresses.clone_from(&addresses);
        Self { state, addresses }
    }

    /// Adds a node that refuses connections to the topology.
    pub fn add_dead_node(&self) -> u64 {
        let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("bound");
        let mut state = self.state.lock();
        state.addresses.push(socket.local_addr().expect("bound").to_string());
        state.closed_ports.push(socket);
        state.addresses.len() as u64
    }

    /// Injects a fault into the next call of `method`, at `node` or at any node.
    pub fn fail(&self, node: Option<u64>, method: &'static str, fault: Fault) {
        self.state.lock().faults.push_back((node, method, fault));
    }

    pub fn calls(&self, method: &str) -> Vec<Call> {
        let state = self.state.lock();
        state.calls.iter().filter(|call| call.method == method).cloned().collect()
    }

    pub fn put(&self, namespace: &str, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.state.lock().write(namespace, key.into(), Some(value.into()), None, true);
    }

    /// Adds a concurrent value.
    pub fn put_concurrent(&self, namespace: &str, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.state.lock().write(namespace, key.into(), Some(value.into()), None, false);
    }

    pub fn values(&self, namespace: &str) -> Vec<(Bytes, Bytes)> {
        let state = self.state.lock();
        let entries = state.data.iter().filter(|((name, _), _)| name == namespace);
        entries.map(|((_, key), versions)| (key.clone(), data_of(&versions[0]))).collect()
    }
}

pub fn rejection(code: Code, reason: &str, metadata: &[(&str, &str)]) -> Status {
    let pairs = metadata.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
    let details = ErrorDetails::with_error_info(
        reason,
        "tombolo",
        pairs.collect::<std::collections::HashMap<_, _>>(),
    );
    Status::with_error_details(code, reason.to_lowercase().replace('_', " "), details)
}

pub fn data_of(version: &v1::Version) -> Bytes {
    match version.value.as_ref().and_then(|value| value.kind.as_ref()) {
        Some(v1::value::Kind::Data(data)) => data.clone(),
        _ => Bytes::new(),
    }
}

/// The token that covers write `seq` of a key.
pub fn token(key: &[u8], seq: u64) -> Bytes {
    let mut seen = VersionVector::default();
    seen.advance(Actor { region: RegionId(1), incarnation: 1 }, seq);
    let mut token = SessionToken::default();
    token.observe(NamespaceId(1), shard_of_key(key, SHARDS), &seen);
    token.encode(&TokenKey::without_secret(CLUSTER))
}

pub fn joined(tokens: &[&[u8]]) -> Bytes {
    tombolo_core::token::merge(tokens).expect("tokens of this fake")
}

impl State {
    fn write(
        &mut self,
        namespace: &str,
        key: Bytes,
        value: Option<Bytes>,
        id: Option<v1::RequestId>,
        replace: bool,
    ) -> v1::Dot {
        let id = id.map(|id| (id.client, id.number));
        if let Some(dot) = id.and_then(|id| self.applied_requests.get(&id)) {
            return *dot;
        }
        self.applied += 1;
        let seq = self.applied;
        let dot = v1::Dot { region: 1, incarnation: 1, seq };
        let key = (namespace.to_owned(), key);
        match value {
            Some(data) => {
                let version = v1::Version {
                    dot: Some(dot),
                    value: Some(v1::Value {
                        kind: Some(v1::value::Kind::Data(data)),
                        ..Default::default()
                    }),
                    origin_region: "us".into(),
                    write_time: Some(prost_types::Timestamp {
                        seconds: 1_700_000_000 + seq as i64,
                        nanos: 0,
                    }),
                    hybrid_time: ((1_700_000_000 + seq) * 1000) << 16,
                    ..Default::default()
                };
                let versions = self.data.entry(key).or_default();
                if replace {
                    versions.clear();
                }
                versions.push(version);
            }
            None => {
                self.data.remove(&key);
            }
        }
        if let Some(id) = id {
            self.applied_requests.insert(id, dot);
        }
        dot
    }

    /// The session token for the reply to a write.
    fn token(&mut self, sent: &Bytes, key: &Bytes, dot: v1::Dot) -> Bytes {
        self.tokens.pop_front().unwrap_or_else(|| joined(&[sent, &token(key, dot.seq)]))
    }

    fn versions(&self, namespace: &str, key: &Bytes, keys_only: bool) -> Vec<v1::Version> {
        let mut versions =
            self.data.get(&(namespace.to_owned(), key.clone())).cloned().unwrap_or_default();
        if keys_only {
            versions.iter_mut().for_each(|version| version.value = None);
        }
        versions
    }

    fn pages(
        &self,
        request: &v1::ScanRequest,
        keys: &[Bytes],
        page_keys: usize,
    ) -> Vec<Result<v1::ScanResponse, Status>> {
        let result = |key: &Bytes| v1::KeyResult {
            key: key.clone(),
            versions: self.versions(&request.namespace, key, request.keys_only),
            context: Bytes::new(),
            ..Default::default()
        };
        let page = |chunk: &[Bytes], last: bool| v1::ScanResponse {
            results: chunk.iter().map(result).collect(),
            incomplete: None,
            count: None,
            page_token: if last { Bytes::new() } else { chunk[chunk.len() - 1].clone() },
            session_token: request.session_token.clone(),
        };
        let pages = keys.len().div_ceil(page_keys);
        let chunks = keys.chunks(page_keys).enumerate();
        let mut pages: Vec<_> =
            chunks.map(|(index, chunk)| Ok(page(chunk, index + 1 == pages))).collect();
        if pages.is_empty() {
            pages.push(Ok(v1::ScanResponse::default()));
        }
        pages
    }

    fn is_met(&self, namespace: &str, check: &v1::Check) -> bool {
        use v1::check::Condition;
        let versions = self.versions(namespace, &check.key, false);
        match check.condition.as_ref().expect("a condition") {
            Condition::KeysAtMost(_) => unimplemented!("the fake checks no ranges"),
            Condition::Absent(_) => versions.is_empty(),
            Condition::Present(_) => !versions.is_empty(),
            Condition::DotEquals(dot) | Condition::ReplacesInPlace(dot) => {
                versions.len() == 1 && versions[0].dot == Some(*dot)
            }
            Condition::DataEquals(data) => versions.len() == 1 && data_of(&versions[0]) == data,
            Condition::ContextCurrent(context) => {
                let current = versions.iter().filter_map(|it| it.dot).map(|dot| dot.seq).max();
                let current = current.map_or_else(String::new, |seq| format!("context-of-{seq}"));
                *context == current.as_bytes()
            }
        }
    }

    fn node_list(&self) -> Vec<v1::Node> {
        let node = |(index, address): (usize, &String)| v1::Node {
            node_id: index as u64 + 1,
            client_address: address.clone(),
            http_address: String::new(),
            state: v1::NodeState::Up.into(),
            last_seen_seconds: 0.0,
            version: "0.1.0".into(),
            clock: v1::ClockState::Inside.into(),
            ..v1::Node::default()
        };
        self.addresses.iter().enumerate().map(node).collect()
    }
}

#[derive(Clone)]
struct Node {
    node: u64,
    state: Arc<Mutex<State>>,
}

impl Node {
    /// Records the call, redirects it if this node does not lead the shard, and takes the fault
    /// injected for it.
    fn accept<T>(&self, request: &Request<T>, call: Call) -> Result<Option<Fault>, Status> {
        let metadata = request.metadata();
        let no_forward = metadata.get("x-tombolo-no-forward").is_some();
        let has_deadline = metadata.get("grpc-timeout").is_some();
        assert!(metadata.get("x-tombolo-client").is_some(), "the client sends its name");
        let method = call.method;
        let mut state = self.state.lock();
        let is_multiplexed = metadata.get(MULTIPLEXED).is_some();
        let node = self.node;
        state.calls.push(Call { node, no_forward, is_multiplexed, has_deadline, ..call });
        let matching = state.faults.iter().position(|(node, name, _)| {
            node.is_none_or(|node| node == self.node) && *name == method
        });
        let fault = matching.and_then(|i| state.faults.remove(i)).map(|(_, _, fault)| fault);
        if let Some(Fault::Reject(status)) = fault {
            return Err(status);
        }
        if fault.is_none() && no_forward && state.leader != self.node {
            let leader = state.addresses[state.leader as usize - 1].clone();
            let hint: &[(&str, &str)] = if state.hints {
                &[("retry", "safe"), ("leader", &leader)]
            } else {
                &[("retry", "safe")]
            };
            return Err(rejection(Code::Unavailable, "NOT_LEADER", hint));
        }
        Ok(fault)
    }
}

/// Rejects the writes of a commit as a node does.
fn check_writes(writes: &[v1::Write]) -> Result<(), Status> {
    let mut keys = BTreeSet::new();
    let mut shards = BTreeSet::new();
    for write in writes {
        shards.insert(shard_of_key(&write.key, SHARDS));
        let value = match &write.action {
            Some(v1::write::Action::Put(value)) => value.kind.as_ref(),
            _ => None,
        };
        if !keys.insert(&write.key) {
            return Err(rejection(Code::InvalidArgument, "REQUEST_INVALID", &[]));
        }
        if matches!(value, Some(v1::value::Kind::Data(data)) if data.len() > 1 << 20) {
            return Err(rejection(Code::InvalidArgument, "VALUE_TOO_LARGE", &[]));
        }
    }
    match shards.len() {
        0 | 1 if writes.len() <= 128 => Ok(()),
        0 | 1 => Err(rejection(Code::InvalidArgument, "BATCH_TOO_LARGE", &[])),
        _ => Err(rejection(Code::FailedPrecondition, "CROSS_SHARD_BATCH", &[])),
    }
}

/// The sums after each operation, for counters that start at 0.
fn sums(operations: &[v1::Operation]) -> Vec<Option<i64>> {
    let sum = |it: &v1::Operation| match it.action {
        Some(v1::operation::Action::CounterAdd(amount)) => Some(amount),
        _ => None,
    };
    operations.iter().map(sum).collect()
}

fn call(method: &'static str, key: &Bytes, token: &Bytes) -> Call {
    Call {
        node: 0,
        method,
        key: key.clone(),
        no_forward: false,
        is_multiplexed: false,
        has_deadline: false,
        request_id: None,
        token: token.clone(),
        consistency: None,
    }
}

async fn finish<T>(fault: Option<Fault>, reply: T) -> Result<Response<T>, Status> {
    match fault {
        None | Some(Fault::BreakScan(_)) => Ok(Response::new(reply)),
        Some(Fault::Reject(status) | Fault::ApplyThen(status)) => Err(status),
        Some(Fault::Hang) => std::future::pending().await,
        Some(Fault::Delay(delay)) => {
            tokio::time::sleep(delay).map(|()| Ok(Response::new(reply))).await
        }
    }
}

impl Node {
    /// Passes a multiplexed call to its method.
    async fn reply_to(self, call: v1::MultiplexedCall) -> v1::MultiplexedReply {
        use v1::multiplexed_call::Request as Call;
        use v1::multiplexed_reply::Response as Reply;
        fn request<T>(message: T, call: &(u32, bool)) -> Request<T> {
            let mut request = Request::new(message);
            request.set_timeout(Duration::from_millis(call.0.into()));
            for name in ["x-tombolo-client", MULTIPLEXED] {
                request.metadata_mut().insert(name, MetadataValue::from_static("1"));
            }
            if call.1 {
                request
                    .metadata_mut()
                    .insert("x-tombolo-no-forward", MetadataValue::from_static("1"));
            }
            request
        }
        let options = (call.timeout_ms, call.no_forward);
        let reply = match call.request.expect("a request") {
            Call::Get(get) => {
                self.get(request(get, &options)).await.map(|it| Reply::Get(it.into_inner()))
            }
            Call::Put(put) => {
                self.put(request(put, &options)).await.map(|it| Reply::Put(it.into_inner()))
            }
            Call::Delete(delete) => self
                .delete(request(delete, &options))
                .await
                .map(|it| Reply::Delete(it.into_inner())),
            Call::Mutate(mutate) => self
                .mutate(request(mutate, &options))
                .await
                .map(|it| Reply::Mutate(it.into_inner())),
            Call::Commit(commit) => self
                .commit(request(commit, &options))
                .await
                .map(|it| Reply::Commit(it.into_inner())),
            Call::Scan(scan) => match self.scan(request(scan, &options)).await {
                Ok(pages) => pages.into_inner().next().await.expect("a page").map(Reply::Scan),
                Err(status) => Err(status),
            },
        };
        let response = reply.unwrap_or_else(|status| {
            let details = Bytes::copy_from_slice(status.details());
            let (code, message) = (status.code().into(), status.message().to_owned());
            Reply::Failed(v1::FailedCall { code, message, details })
        });
        v1::MultiplexedReply { id: call.id, response: Some(response), waited_us: 0 }
    }
}

#[tombolo_proto::handlers]
impl KvService for Node {
    async fn get(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        let body = request.get_ref().clone();
        let recorded =
            Call { consistency: body.consistency, ..call("get", &body.key, &body.session_token) };
        let fault = self.accept(&request, recorded)?;
        let (versions, is_partial) = {
            let state = self.state.lock();
            let versions = state.versions(&body.namespace, &body.key, body.keys_only);
            (versions, state.partial.contains(&body.key))
        };
        let next_element_token = if is_partial { NEXT_ELEMENTS } else { Bytes::new() };
        let seq = versions.iter().filter_map(|version| version.dot).map(|dot| dot.seq).max();
        let new_token = seq.map(|seq| token(&body.key, seq)).unwrap_or_default();
        let reply = v1::GetResponse {
            context: Bytes::from(format!("context-of-{}", seq.unwrap_or(0))),
            session_token: joined(&[&body.session_token, &new_token]),
            revision: Some(v1::Revision { shard: 0, term: 1, index: seq.unwrap_or(0) }),
            versions,
            next_element_token,
            ..Default::default()
        };
        finish(fault, reply).await
    }

    async fn batch_get(
        &self,
        request: Request<v1::BatchGetRequest>,
    ) -> Result<Response<v1::BatchGetResponse>, Status> {
        let body = request.get_ref().clone();
        let recorded = Call {
            consistency: body.consistency,
            ..call("batch_get", &body.keys[0], &body.session_token)
        };
        let fault = self.accept(&request, recorded)?;
        assert!(body.keys.len() <= 128, "at most 128 keys a batch");
        let results = {
            let state = self.state.lock();
            let result = |key: &Bytes| v1::KeyResult {
                key: key.clone(),
                versions: state.versions(&body.namespace, key, body.keys_only),
                context: Bytes::new(),
                partial: state.partial.contains(key),
                ..Default::default()
            };
            body.keys.iter().map(result).collect()
        };
        finish(fault, v1::BatchGetResponse { results, session_token: body.session_token }).await
    }

    type ScanStream = Pin<Box<dyn Stream<Item = Result<v1::ScanResponse, Status>> + Send>>;

    type QueryStream = Self::ScanStream;

    async fn query(
        &self,
        _: Request<v1::QueryRequest>,
    ) -> Result<Response<Self::QueryStream>, Status> {
        Err(Status::unimplemented("not implemented"))
    }

    async fn scan(
        &self,
        request: Request<v1::ScanRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let body = request.get_ref().clone();
        let fault = self.accept(&request, call("scan", &body.start_key, &body.session_token))?;
        let (mut keys, page_keys) = {
            let state = self.state.lock();
            let in_range = |key: &Bytes| {
                key.starts_with(&body.prefix)
                    && *key >= body.start_key
                    && (body.end_key.is_empty() || *key < body.end_key)
            };
            let keys =
                state.data.keys().filter(|(name, key)| *name == body.namespace && in_range(key));
            (keys.map(|(_, key)| key.clone()).collect::<Vec<_>>(), state.page_keys)
        };
        if body.reverse {
            keys.reverse();
        }
        if !body.page_token.is_empty() {
            let last = keys.iter().position(|key| *key == body.page_token).expect("a key as token");
            keys.drain(..=last);
        }
        if body.limit > 0 {
            keys.truncate(body.limit as usize);
        }
        if let Some(Fault::Hang) = fault {
            std::future::pending::<()>().await;
        }
        let mut pages = self.state.lock().pages(&body, &keys, page_keys);
        if let Some(Fault::BreakScan(page_count)) = &fault {
            pages.truncate(*page_count);
            pages.push(Err(Status::unavailable("the node shuts down")));
        }
        Ok(Response::new(Box::pin(tokio_stream::iter(pages))))
    }

    async fn put(
        &self,
        request: Request<v1::PutRequest>,
    ) -> Result<Response<v1::PutResponse>, Status> {
        let body = request.get_ref().clone();
        let recorded =
            Call { request_id: body.request_id, ..call("put", &body.key, &body.session_token) };
        let fault = self.accept(&request, recorded)?;
        if let Some(Fault::Hang) = fault {
            std::future::pending::<()>().await;
        }
        let Some(v1::value::Kind::Data(data)) = body.value.and_then(|value| value.kind) else {
            return Err(Status::unimplemented("only plain data"));
        };
        if data.len() > 1 << 20 {
            return Err(rejection(Code::InvalidArgument, "VALUE_TOO_LARGE", &[]));
        }
        let dot = self.state.lock().write(
            &body.namespace,
            body.key.clone(),
            Some(data),
            body.request_id,
            true,
        );
        let reply = v1::PutResponse {
            context: Bytes::from(format!("context-of-{}", dot.seq)),
            session_token: self.state.lock().token(&body.session_token, &body.key, dot),
            conflict: false,
            dot: Some(dot),
            write_time: None,
            hybrid_time: ((1_700_000_000 + dot.seq) * 1000) << 16,
            revision: Some(v1::Revision { shard: 0, term: 1, index: dot.seq }),
        };
        finish(fault, reply).await
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        let body = request.get_ref().clone();
        let recorded =
            Call { request_id: body.request_id, ..call("delete", &body.key, &body.session_token) };
        let fault = self.accept(&request, recorded)?;
        let dot =
            self.state.lock().write(&body.namespace, body.key.clone(), None, body.request_id, true);
        let reply = v1::DeleteResponse {
            context: Bytes::from(format!("context-of-{}", dot.seq)),
            session_token: self.state.lock().token(&body.session_token, &body.key, dot),
            conflict: false,
            dot: Some(dot),
            write_time: None,
            hybrid_time: ((1_700_000_000 + dot.seq) * 1000) << 16,
            revision: Some(v1::Revision { shard: 0, term: 1, index: dot.seq }),
        };
        finish(fault, reply).await
    }

    /// Supports only counters; other operations are recorded without effect.
    async fn mutate(
        &self,
        request: Request<v1::MutateRequest>,
    ) -> Result<Response<v1::MutateResponse>, Status> {
        let body = request.get_ref().clone();
        let recorded =
            Call { request_id: body.request_id, ..call("mutate", &body.key, &body.session_token) };
        let fault = self.accept(&request, recorded)?;
        let reply = {
            let mut state = self.state.lock();
            state.mutations.push(body.clone());
            let v1::MutateRequest { namespace, key, operations, request_id, .. } = body;
            let value = Some(Bytes::from_static(b"typed"));
            let dot = state.write(&namespace, key.clone(), value, request_id, true);
            let sums = sums(&operations).into_iter();
            v1::MutateResponse {
                context: Bytes::from(format!("context-of-{}", dot.seq)),
                session_token: state.token(&body.session_token, &key, dot),
                dot: Some(dot),
                results: sums
                    .map(|sum| v1::OperationResult { dot: Some(dot), sum, conflict: false })
                    .collect(),
                hybrid_time: ((1_700_000_000 + dot.seq) * 1000) << 16,
                ..Default::default()
            }
        };
        finish(fault, reply).await
    }

    async fn commit(
        &self,
        request: Request<v1::CommitRequest>,
    ) -> Result<Response<v1::CommitResponse>, Status> {
        let body = request.get_ref().clone();
        let recorded = Call {
            request_id: body.request_id,
            ..call(
                "commit",
                &body.writes.first().map(|w| w.key.clone()).unwrap_or_default(),
                &body.session_token,
            )
        };
        let fault = self.accept(&request, recorded)?;
        if let Some(Fault::Hang) = fault {
            std::future::pending::<()>().await;
        }
        check_writes(&body.writes)?;
        let id = body.request_id.map(|id| (id.client, id.number));
        let repeated = id.and_then(|id| self.state.lock().applied_commits.get(&id).cloned());
        if let Some(reply) = repeated {
            return finish(fault, reply).await;
        }
        let reply = {
            let mut state = self.state.lock();
            state.commits.push(body.clone());
            let failed: Vec<v1::FailedCheck> = body
                .checks
                .iter()
                .enumerate()
                .filter(|(_, check)| !state.is_met(&body.namespace, check))
                .map(|(index, check)| v1::FailedCheck {
                    check: index as u32,
                    versions: state.versions(&body.namespace, &check.key, false),
                    context: Bytes::new(),
                })
                .collect();
            let mut results = Vec::new();
            if failed.is_empty() {
                for write in body.writes {
                    let (value, sum) = match write.action.expect("an action") {
                        v1::write::Action::Put(value) => match value.kind {
                            Some(v1::value::Kind::Data(data)) => (Some(data), None),
                            _ => (None, None),
                        },
                        v1::write::Action::Delete(_) => (None, None),
                        v1::write::Action::Mutate(it) => (
                            Some("typed".into()),
                            sums(&it.operations).into_iter().flatten().last(),
                        ),
                    };
                    let dot = state.write(&body.namespace, write.key, value, None, true);
                    results.push(v1::WriteResult {
                        context: Bytes::from(format!("context-of-{}", dot.seq)),
                        conflict: false,
                        dot: Some(dot),
                        hybrid_time: ((1_700_000_000 + dot.seq) * 1000) << 16,
                        write_time: None,
                        sum,
                    });
                }
            }
            let reply = v1::CommitResponse {
                committed: failed.is_empty(),
                failed_checks: failed,
                session_token: body.session_token,
                results,
                ..Default::default()
            };
            state.applied_commits.extend(id.map(|id| (id, reply.clone())));
            reply
        };
        finish(fault, reply).await
    }

    /// Like a node of release 0.4, with which the client library must work.
    async fn touch(
        &self,
        _: Request<v1::TouchRequest>,
    ) -> Result<Response<v1::TouchResponse>, Status> {
        Err(Status::unimplemented("this node has no Touch"))
    }

    async fn delete_prefix(
        &self,
        _: Request<v1::DeletePrefixRequest>,
    ) -> Result<Response<v1::DeletePrefixResponse>, Status> {
        Err(Status::unimplemented("this node has no DeletePrefix"))
    }

    async fn await_replication(
        &self,
        request: Request<v1::AwaitReplicationRequest>,
    ) -> Result<Response<v1::AwaitReplicationResponse>, Status> {
        let body = request.get_ref().clone();
        // A client asks whether the region holds the namespace.
        if body.session_token.is_empty() && body.regions == 0 {
            return Ok(Response::new(v1::AwaitReplicationResponse::default()));
        }
        let recorded = call("await_replication", &Bytes::new(), &body.session_token);
        let fault = self.accept(&request, recorded)?;
        let lacking = v1::LackingRegion { region: "ap".into(), events: Some(3) };
        let reply =
            v1::AwaitReplicationResponse { regions: vec!["eu".into()], lacking: vec![lacking] };
        finish(fault, reply).await
    }

    async fn join_sessions(
        &self,
        request: Request<v1::JoinSessionsRequest>,
    ) -> Result<Response<v1::JoinSessionsResponse>, Status> {
        let fault = self.accept(&request, call("join_sessions", &Bytes::new(), &Bytes::new()))?;
        let session_token = Bytes::from_static(b"left");
        finish(fault, v1::JoinSessionsResponse { session_token }).await
    }

    type MultiplexStream =
        Pin<Box<dyn Stream<Item = Result<v1::MultiplexResponse, Status>> + Send>>;

    async fn multiplex(
        &self,
        request: Request<Streaming<v1::MultiplexRequest>>,
    ) -> Result<Response<Self::MultiplexStream>, Status> {
        let broken = {
            let mut state = self.state.lock();
            if state.is_unary {
                return Err(Status::unimplemented(""));
            }
            state.streams += 1;
            state.break_streams.clone().notified_owned()
        };
        let node = self.clone();
        let start = move |request: v1::MultiplexRequest| {
            let node = node.clone();
            request.calls.into_iter().map(move |call| node.clone().reply_to(call).boxed())
        };
        let respond = |replies| v1::MultiplexResponse { replies };
        let limits = tombolo_net::ServeLimits { calls: 4096, frame_bytes: 1 << 20 };
        let replies = tombolo_net::serve(request.into_inner(), start, limits, |_| 100, respond);
        Ok(Response::new(replies.take_until(broken).boxed()))
    }
}

#[tombolo_proto::handlers]
impl ClusterService for Node {
    async fn get_cluster(
        &self,
        _: Request<v1::GetClusterRequest>,
    ) -> Result<Response<v1::GetClusterResponse>, Status> {
        let mut state = self.state.lock();
        state.refreshes += 1;
        let leader_node_id = state.advertised.unwrap_or(state.leader);
        let term = state.term;
        let leader = |shard: u16| v1::ShardLeader { shard: u32::from(shard), leader_node_id, term };
        Ok(Response::new(v1::GetClusterResponse {
            cluster_id: CLUSTER.into(),
            region: "us".into(),
            node_id: self.node,
            version: "0.1.0".into(),
            shard_count: u32::from(SHARDS),
            nodes: state.node_list(),
            leaders: (0..SHARDS).map(leader).collect(),
            time: None,
            level: 5,
            founding_shard_count: u32::from(SHARDS),
            founding_id: 7,
            incarnation: 1,
            ..Default::default()
        }))
    }

    async fn list_nodes(
        &self,
        _: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesResponse>, Status> {
        Ok(Response::new(v1::ListNodesResponse { nodes: self.state.lock().node_list() }))
    }

    async fn get_placement(
        &self,
        _: Request<v1::GetPlacementRequest>,
    ) -> Result<Response<v1::GetPlacementResponse>, Status> {
        Ok(Response::new(v1::GetPlacementResponse::default()))
    }

    async fn update_placement(
        &self,
        _: Request<v1::UpdatePlacementRequest>,
    ) -> Result<Response<v1::UpdatePlacementResponse>, Status> {
        Err(Status::unimplemented("this server has no placement"))
    }

    async fn move_replica(
        &self,
        _: Request<v1::MoveReplicaRequest>,
    ) -> Result<Response<v1::MoveReplicaResponse>, Status> {
        Err(Status::unimplemented("this server has no placement"))
    }

    async fn cancel_removal(
        &self,
        _: Request<v1::CancelRemovalRequest>,
    ) -> Result<Response<v1::CancelRemovalResponse>, Status> {
        Err(Status::unimplemented("this server has no placement"))
    }

    async fn cancel_move(
        &self,
        _: Request<v1::CancelMoveRequest>,
    ) -> Result<Response<v1::CancelMoveResponse>, Status> {
        Err(Status::unimplemented("this server has no placement"))
    }

    async fn recover_shards(
        &self,
        _: Request<v1::RecoverShardsRequest>,
    ) -> Result<Response<v1::RecoverShardsResponse>, Status> {
        Err(Status::unimplemented("this server has no placement"))
    }

    async fn cancel_split(
        &self,
        _: Request<v1::CancelSplitRequest>,
    ) -> Result<Response<v1::CancelSplitResponse>, Status> {
        Err(Status::unimplemented("this server cannot split"))
    }

    async fn split_shards(
        &self,
        _: Request<v1::SplitShardsRequest>,
    ) -> Result<Response<v1::SplitShardsResponse>, Status> {
        Err(Status::unimplemented("this server cannot split"))
    }

    async fn drain_node(
        &self,
        _: Request<v1::DrainNodeRequest>,
    ) -> Result<Response<v1::DrainNodeResponse>, Status> {
        Ok(Response::new(v1::DrainNodeResponse {}))
    }

    async fn remove_node(
        &self,
        _: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::RemoveNodeResponse>, Status> {
        Ok(Response::new(v1::RemoveNodeResponse {}))
    }

    async fn compact(
        &self,
        _: Request<v1::CompactRequest>,
    ) -> Result<Response<v1::CompactResponse>, Status> {
        Err(Status::unimplemented("this server stores nothing on disk"))
    }

    async fn reload_master_key(
        &self,
        _: Request<v1::ReloadMasterKeyRequest>,
    ) -> Result<Response<v1::ReloadMasterKeyResponse>, Status> {
        Err(Status::unimplemented("this server stores nothing on disk"))
    }

    async fn renew_data_keys(
        &self,
        _: Request<v1::RenewDataKeysRequest>,
    ) -> Result<Response<v1::RenewDataKeysResponse>, Status> {
        Err(Status::unimplemented("this server stores nothing on disk"))
    }

    async fn finish_upgrade(
        &self,
        _: Request<v1::FinishUpgradeRequest>,
    ) -> Result<Response<v1::FinishUpgradeResponse>, Status> {
        Ok(Response::new(v1::FinishUpgradeResponse {}))
    }

    async fn list_shards(
        &self,
        _: Request<v1::ListShardsRequest>,
    ) -> Result<Response<v1::ListShardsResponse>, Status> {
        let state = self.state.lock();
        let shard = |shard: u16| v1::Shard {
            shard: u32::from(shard),
            leader_node_id: state.leader,
            term: state.term,
            commit_index: 7,
            applied_index: 7,
            ..Default::default()
        };
        Ok(Response::new(v1::ListShardsResponse { shards: (0..SHARDS).map(shard).collect() }))
    }
}

/// Version `seq` of `us` (region 1) or `eu` (region 2).
fn version(region: u32, seq: u64, value: Option<&'static str>) -> v1::Version {
    let data = |text: &'static str| v1::Value {
        kind: Some(v1::value::Kind::Data(text.into())),
        ..Default::default()
    };
    let origin_region = if region == 1 { "us" } else { "eu" }.to_owned();
    let ms = 1_700_000_000_000 + seq * 1000;
    v1::Version {
        dot: Some(v1::Dot { region, incarnation: 1, seq }),
        value: value.map(data),
        origin_region,
        hybrid_time: ms << 16,
        ..Default::default()
    }
}

/// Conflict `number`: a write in `eu`, a deletion if `number` is even, lost to a value from `us`.
fn conflict(number: u64, with_values: bool) -> v1::Conflict {
    let loser_is_delete = number.is_multiple_of(2);
    let seconds = 1_700_000_000 + i64::try_from(number).expect("small");
    v1::Conflict {
        id: format!("{number:032x}"),
        namespace: "default".into(),
        key: format!("cart-{number}").into(),
        winner: Some(version(1, number, with_values.then_some("2 lemons"))),
        loser: Some(version(2, number, (with_values && !loser_is_delete).then_some("3 lemons"))),
        resolve_time: Some(prost_types::Timestamp { seconds, nanos: 0 }),
        cause: v1::ConflictCause::Rule.into(),
        loser_is_delete,
        bytes: 64,
        field_path: Vec::new(),
        review: None,
    }
}

/// The only conflict of namespace `profiles`, whose rule is `map`: a field of `ada`.
fn conflict_of_field(with_values: bool) -> v1::Conflict {
    v1::Conflict {
        namespace: "profiles".into(),
        key: "ada".into(),
        field_path: vec!["address".into(), "home town".into()],
        ..conflict(1, with_values)
    }
}

/// The context returned with every conflict.
const CONFLICT_CONTEXT: &[u8] = b"shown";
/// The number of conflicts in the ledger.
const CONFLICTS: u64 = 3;

/// Accepts a settlement only with the context that was returned.
fn settle(context: &Bytes) -> Result<v1::Dot, Status> {
    if context != CONFLICT_CONTEXT {
        return Err(rejection(Code::Aborted, "CONFLICT_MOVED", &[]));
    }
    Ok(v1::Dot { region: 1, incarnation: 1, seq: 9 })
}

#[tombolo_proto::handlers]
impl ConflictService for Node {
    async fn list_conflicts(
        &self,
        request: Request<v1::ListConflictsRequest>,
    ) -> Result<Response<v1::ListConflictsResponse>, Status> {
        let request = request.into_inner();
        if request.namespace == "profiles" {
            let conflicts = vec![conflict_of_field(false)];
            return Ok(Response::new(v1::ListConflictsResponse {
                conflicts,
                ..Default::default()
            }));
        }
        let first = CONFLICTS.min(request.page_token.parse().unwrap_or(CONFLICTS));
        let size = u64::try_from(request.page_size).expect("positive").min(2);
        let matches_prefix =
            |number: &u64| format!("cart-{number}").as_bytes().starts_with(&request.key_prefix);
        let page = (1..=first).rev().take(size as usize);
        let conflicts: Vec<_> =
            page.filter(matches_prefix).map(|number| conflict(number, false)).collect();
        let remaining = first.saturating_sub(size);
        let next_page_token = if remaining == 0 { String::new() } else { remaining.to_string() };
        let unreachable =
            if request.origin_region == "ap" { vec!["shard 3".into()] } else { Vec::new() };
        Ok(Response::new(v1::ListConflictsResponse {
            conflicts,
            next_page_token,
            unreachable,
            removed_time: None,
        }))
    }

    async fn get_conflict(
        &self,
        request: Request<v1::GetConflictRequest>,
    ) -> Result<Response<v1::GetConflictResponse>, Status> {
        let v1::GetConflictRequest { namespace, id } = request.into_inner();
        if namespace == "profiles" {
            return Ok(Response::new(v1::GetConflictResponse {
                conflict: Some(conflict_of_field(true)),
                rule: v1::Rule::Map.into(),
                ..Default::default()
            }));
        }
        let number = u64::from_str_radix(&id, 16).unwrap_or(0);
        if !(1..=CONFLICTS).contains(&number) {
            return Err(rejection(Code::NotFound, "CONFLICT_NOT_FOUND", &[]));
        }
        Ok(Response::new(v1::GetConflictResponse {
            conflict: Some(conflict(number, true)),
            current: vec![version(1, number, Some("2 lemons"))],
            context: Bytes::from_static(CONFLICT_CONTEXT),
            rule: v1::Rule::Lww.into(),
            unreachable: Vec::new(),
        }))
    }

    async fn restore_conflict(
        &self,
        request: Request<v1::RestoreConflictRequest>,
    ) -> Result<Response<v1::RestoreConflictResponse>, Status> {
        let body = request.get_ref().clone();
        let request_id = body.request_id;
        let recorded = Call { request_id, ..call("restore", &Bytes::new(), &Bytes::new()) };
        let fault = self.accept(&request, recorded)?;
        let (dot, hybrid_time) = (Some(settle(&body.context)?), 1_700_000_009_000 << 16);
        let session_token = token(b"cart-1", 9);
        let reply =
            v1::RestoreConflictResponse { dot, hybrid_time, session_token, ..Default::default() };
        finish(fault, reply).await
    }

    async fn list_open_conflicts(
        &self,
        _: Request<v1::ListOpenConflictsRequest>,
    ) -> Result<Response<v1::ListOpenConflictsResponse>, Status> {
        let conflicts = vec![v1::OpenConflict {
            key: "cart-7".into(),
            versions: vec![version(1, 4, None), version(2, 5, None)],
            context: Bytes::from_static(CONFLICT_CONTEXT),
            since_time: Some(prost_types::Timestamp { seconds: 1_700_000_005, nanos: 0 }),
            settle_time: Some(prost_types::Timestamp { seconds: 1_700_604_805, nanos: 0 }),
            merge_error: None,
        }];
        Ok(Response::new(v1::ListOpenConflictsResponse { conflicts, ..Default::default() }))
    }

    async fn resolve_conflict(
        &self,
        request: Request<v1::ResolveConflictRequest>,
    ) -> Result<Response<v1::ResolveConflictResponse>, Status> {
        let body = request.get_ref().clone();
        let request_id = body.request_id;
        let recorded = Call { request_id, ..call("resolve", &body.key, &Bytes::new()) };
        let fault = self.accept(&request, recorded)?;
        let (dot, hybrid_time) = (Some(settle(&body.context)?), 1_700_000_009_000 << 16);
        let session_token = token(&body.key, 9);
        let reply =
            v1::ResolveConflictResponse { dot, hybrid_time, session_token, ..Default::default() };
        finish(fault, reply).await
    }

    async fn review_conflict(
        &self,
        _: Request<v1::ReviewConflictRequest>,
    ) -> Result<Response<v1::ReviewConflictResponse>, Status> {
        Err(Status::unimplemented("not implemented"))
    }

    async fn list_late_writes(
        &self,
        _: Request<v1::ListLateWritesRequest>,
    ) -> Result<Response<v1::ListLateWritesResponse>, Status> {
        Err(Status::unimplemented("not implemented"))
    }

    async fn get_conflict_stats(
        &self,
        request: Request<v1::GetConflictStatsRequest>,
    ) -> Result<Response<v1::GetConflictStatsResponse>, Status> {
        let row = |namespace: &str, count| v1::ConflictStats {
            namespace: namespace.into(),
            winner_region: "us".into(),
            loser_region: "eu".into(),
            cause: v1::ConflictCause::Rule.into(),
            count,
            bytes: 64 * count,
            reviewed_count: 0,
            oldest_time: Some(prost_types::Timestamp { seconds: 1_700_000_001, nanos: 0 }),
            newest_time: Some(prost_types::Timestamp { seconds: 1_700_000_003, nanos: 0 }),
        };
        let mut stats = vec![row("default", CONFLICTS)];
        if request.into_inner().namespace.is_empty() {
            stats.push(row("#17", 1));
        }
        Ok(Response::new(v1::GetConflictStatsResponse { stats, ..Default::default() }))
    }
}

fn joining_region(name: String) -> v1::Region {
    let membership = v1::Membership::Joining.into();
    v1::Region { name, membership, incarnation: 1, number: 2, ..Default::default() }
}

#[tombolo_proto::handlers]
impl RegionService for Node {
    async fn list_regions(
        &self,
        _: Request<v1::ListRegionsRequest>,
    ) -> Result<Response<v1::ListRegionsResponse>, Status> {
        let us = v1::Region {
            name: "us".into(),
            number: 1,
            local: true,
            link_addresses: vec!["127.0.0.1:7103".into()],
            state: v1::RegionState::Up.into(),
            lag_seconds: 0.0,
            shards_with_leader: u32::from(SHARDS),
            nodes_up: 1,
            nodes: 1,
            membership: v1::Membership::Active.into(),
            incarnation: 1,
            shards_active: u32::from(SHARDS),
            ..Default::default()
        };
        let next = self.state.lock().memberships.pop_front();
        let (incarnation, membership) = next.unwrap_or((1, v1::Membership::Active));
        let state = self.state.lock().region_states.pop_front();
        let eu = v1::Region {
            name: "eu".into(),
            number: 2,
            local: false,
            link_addresses: vec!["127.0.0.1:7203".into()],
            state: state.unwrap_or(v1::RegionState::Degraded).into(),
            lag_seconds: 12.5,
            membership: membership.into(),
            incarnation,
            ..Default::default()
        };
        Ok(Response::new(v1::ListRegionsResponse { regions: vec![us, eu], unreachable: vec![] }))
    }

    async fn get_region(
        &self,
        _: Request<v1::GetRegionRequest>,
    ) -> Result<Response<v1::GetRegionResponse>, Status> {
        Err(rejection(Code::NotFound, "REGION_NOT_FOUND", &[]))
    }

    async fn list_links(
        &self,
        _: Request<v1::ListLinksRequest>,
    ) -> Result<Response<v1::ListLinksResponse>, Status> {
        let links = self.state.lock().links.clone();
        Ok(Response::new(v1::ListLinksResponse { links, ..Default::default() }))
    }

    async fn summarize_namespace(
        &self,
        _: Request<v1::SummarizeNamespaceRequest>,
    ) -> Result<Response<v1::SummarizeNamespaceResponse>, Status> {
        let row = |shard| v1::ShardSummary {
            shard,
            node_id: 1,
            frontier: "f".into(),
            root: 0xabc + u64::from(shard),
            ..Default::default()
        };
        let shards = (0..4).map(row).collect();
        Ok(Response::new(v1::SummarizeNamespaceResponse { shards, unreachable: vec![] }))
    }

    async fn list_tombstones(
        &self,
        _: Request<v1::ListTombstonesRequest>,
    ) -> Result<Response<v1::ListTombstonesResponse>, Status> {
        let row = |shard, count, waits_for: &[&str]| v1::Tombstones {
            namespace: "default".into(),
            shard,
            node_id: 1,
            count,
            waits_for_regions: waits_for.iter().map(ToString::to_string).collect(),
        };
        let tombstones = vec![row(0, 7, &["ap", "eu"]), row(1, 3, &["eu"])];
        Ok(Response::new(v1::ListTombstonesResponse { tombstones, unreachable: vec![] }))
    }

    async fn pause_link(
        &self,
        _: Request<v1::PauseLinkRequest>,
    ) -> Result<Response<v1::PauseLinkResponse>, Status> {
        Ok(Response::new(v1::PauseLinkResponse {}))
    }

    async fn resume_link(
        &self,
        _: Request<v1::ResumeLinkRequest>,
    ) -> Result<Response<v1::ResumeLinkResponse>, Status> {
        Ok(Response::new(v1::ResumeLinkResponse {}))
    }

    async fn limit_link(
        &self,
        _: Request<v1::LimitLinkRequest>,
    ) -> Result<Response<v1::LimitLinkResponse>, Status> {
        Ok(Response::new(v1::LimitLinkResponse {}))
    }

    async fn accept_loss(
        &self,
        _: Request<v1::AcceptLossRequest>,
    ) -> Result<Response<v1::AcceptLossResponse>, Status> {
        Ok(Response::new(v1::AcceptLossResponse::default()))
    }

    async fn start_repair(
        &self,
        request: Request<v1::StartRepairRequest>,
    ) -> Result<Response<v1::StartRepairResponse>, Status> {
        let links = if request.into_inner().namespace.is_empty() { 8 } else { 4 };
        Ok(Response::new(v1::StartRepairResponse { links, unreachable: vec![] }))
    }

    async fn list_differences(
        &self,
        _: Request<v1::ListDifferencesRequest>,
    ) -> Result<Response<v1::ListDifferencesResponse>, Status> {
        let dot = v1::Dot { region: 1, incarnation: 1, seq: 7 };
        let key = v1::KeyDifference {
            key: "cart".into(),
            here: vec![dot],
            there: vec![],
            ..Default::default()
        };
        let row = v1::ShardDifferences {
            shard: 1,
            same_point: true,
            keys: vec![key],
            more: false,
            ..Default::default()
        };
        Ok(Response::new(v1::ListDifferencesResponse { shards: vec![row], unreachable: vec![] }))
    }

    async fn add_region(
        &self,
        request: Request<v1::AddRegionRequest>,
    ) -> Result<Response<v1::AddRegionResponse>, Status> {
        let v1::AddRegionRequest { name, number, link_addresses } = request.into_inner();
        if name == "eu" {
            return Err(rejection(Code::InvalidArgument, "REGION_INVALID", &[]));
        }
        let region = Some(v1::Region { number, link_addresses, ..joining_region(name) });
        Ok(Response::new(v1::AddRegionResponse { region }))
    }

    async fn fence_region(
        &self,
        request: Request<v1::FenceRegionRequest>,
    ) -> Result<Response<v1::FenceRegionResponse>, Status> {
        let membership = v1::Membership::Fenced.into();
        let region = Some(v1::Region { membership, ..joining_region(request.into_inner().name) });
        Ok(Response::new(v1::FenceRegionResponse { region, ..Default::default() }))
    }

    async fn remove_region(
        &self,
        request: Request<v1::RemoveRegionRequest>,
    ) -> Result<Response<v1::RemoveRegionResponse>, Status> {
        let membership = v1::Membership::Removed.into();
        let region = Some(v1::Region { membership, ..joining_region(request.into_inner().name) });
        Ok(Response::new(v1::RemoveRegionResponse { region }))
    }

    async fn move_catalog(
        &self,
        _: Request<v1::MoveCatalogRequest>,
    ) -> Result<Response<v1::MoveCatalogResponse>, Status> {
        Err(Status::unimplemented("not implemented"))
    }

    async fn label_region(
        &self,
        _: Request<v1::LabelRegionRequest>,
    ) -> Result<Response<v1::LabelRegionResponse>, Status> {
        Err(Status::unimplemented("not implemented"))
    }

    async fn recover_region(
        &self,
        request: Request<v1::RecoverRegionRequest>,
    ) -> Result<Response<v1::RecoverRegionResponse>, Status> {
        let membership = v1::Membership::Recovering.into();
        let region =
            v1::Region { membership, incarnation: 2, ..joining_region(request.into_inner().name) };
        Ok(Response::new(v1::RecoverRegionResponse { region: Some(region), ..Default::default() }))
    }

    async fn list_reviews(
        &self,
        _: Request<v1::ListReviewsRequest>,
    ) -> Result<Response<v1::ListReviewsResponse>, Status> {
        let dot = v1::Dot { region: 2, incarnation: 1, seq: 7 };
        let row = |key: &'static str, is_delete| v1::Review {
            namespace: "default".into(),
            key: key.into(),
            dot: Some(dot),
            hybrid_time: 0,
            is_delete,
            data: if is_delete { Bytes::new() } else { "v".into() },
            added: None,
        };
        let visits = v1::Review { data: Bytes::new(), added: Some(-3), ..row("visits", false) };
        let reviews = vec![row("cart", false), row("list", true), visits];
        Ok(Response::new(v1::ListReviewsResponse { reviews, ..Default::default() }))
    }

    async fn dismiss_reviews(
        &self,
        _: Request<v1::DismissReviewsRequest>,
    ) -> Result<Response<v1::DismissReviewsResponse>, Status> {
        Ok(Response::new(v1::DismissReviewsResponse { unreachable: vec![] }))
    }

    async fn list_incomplete_commits(
        &self,
        _: Request<v1::ListIncompleteCommitsRequest>,
    ) -> Result<Response<v1::ListIncompleteCommitsResponse>, Status> {
        let time = Some(prost_types::Timestamp { seconds: 1_700_000_000, nanos: 0 });
        let commit = v1::IncompleteCommit {
            namespace: "default".into(),
            request_id: Some(v1::RequestId { client: 77, number: 3 }),
            origin_region: "eu".into(),
            commit_time: time,
            shards: vec![0, 2],
            missing_shards: vec![1],
            keys: vec!["cart".into(), "\x1b[2Jlist".into()],
        };
        Ok(Response::new(v1::ListIncompleteCommitsResponse {
            commits: vec![commit],
            unreachable: vec!["shard 3".into()],
            more: true,
            over_budget_time: time,
            recovery_time: time,
        }))
    }

    async fn dismiss_incomplete_commits(
        &self,
        _: Request<v1::DismissIncompleteCommitsRequest>,
    ) -> Result<Response<v1::DismissIncompleteCommitsResponse>, Status> {
        Ok(Response::new(v1::DismissIncompleteCommitsResponse::default()))
    }

    async fn list_at_risk(
        &self,
        _: Request<v1::ListAtRiskRequest>,
    ) -> Result<Response<v1::ListAtRiskResponse>, Status> {
        let dot = v1::Dot { region: 1, incarnation: 1, seq: 7 };
        let write = v1::AtRiskWrite {
            key: "cart".into(),
            dot: Some(dot),
            hybrid_time: 0,
            is_delete: false,
        };
        let row = v1::AtRisk {
            namespace: "default".into(),
            shard: 1,
            node_id: 1,
            count: 3,
            writes: vec![write],
            unheard_regions: vec!["ap".into()],
        };
        Ok(Response::new(v1::ListAtRiskResponse { shards: vec![row], unreachable: vec![] }))
    }
}

#[tombolo_proto::handlers]
impl NamespaceService for Node {
    async fn create_namespace(
        &self,
        request: Request<v1::CreateNamespaceRequest>,
    ) -> Result<Response<v1::CreateNamespaceResponse>, Status> {
        let body = request.get_ref().clone();
        let (mut namespace, id) = (body.namespace.expect("a namespace"), body.request_id);
        let name = Bytes::from(namespace.name.clone());
        let fault = self.accept(&request, call("create_namespace", &name, &Bytes::new()))?;
        {
            let mut state = self.state.lock();
            let created_by = id.map(|id| (id.client, id.number));
            if state.created_by.get(&namespace.name).is_some_and(|it| *it == created_by) {
                let namespace = state.namespaces.get(&namespace.name).cloned();
                return Ok(Response::new(v1::CreateNamespaceResponse { namespace, plan: None }));
            }
            if state.namespaces.contains_key(&namespace.name) {
                return Err(rejection(Code::AlreadyExists, "NAMESPACE_EXISTS", &[]));
            }
            namespace.id = state.namespaces.len() as u32 + 2;
            namespace.etag = "e1".into();
            namespace.create_time =
                Some(prost_types::Timestamp { seconds: 1_700_000_000, nanos: 0 });
            state.namespaces.insert(namespace.name.clone(), namespace.clone());
            state.created_by.insert(namespace.name.clone(), created_by);
        }
        finish(fault, v1::CreateNamespaceResponse { namespace: Some(namespace), plan: None }).await
    }

    async fn get_namespace(
        &self,
        request: Request<v1::GetNamespaceRequest>,
    ) -> Result<Response<v1::GetNamespaceResponse>, Status> {
        let v1::GetNamespaceRequest { name, local } = request.into_inner();
        self.state.lock().local_definitions += usize::from(local);
        match self.state.lock().namespaces.get(&name).cloned() {
            Some(namespace) => {
                Ok(Response::new(v1::GetNamespaceResponse { namespace: Some(namespace) }))
            }
            None => Err(rejection(Code::NotFound, "NAMESPACE_NOT_FOUND", &[("namespace", &name)])),
        }
    }

    async fn list_namespaces(
        &self,
        request: Request<v1::ListNamespacesRequest>,
    ) -> Result<Response<v1::ListNamespacesResponse>, Status> {
        // Ignores the requested page size, so that clients must follow page tokens.
        let page_token = request.into_inner().page_token;
        let state = self.state.lock();
        let mut remaining = state.namespaces.values().filter(|it| it.name > page_token).cloned();
        let namespaces: Vec<_> = remaining.by_ref().take(2).collect();
        let more = remaining.next().is_some();
        let next_page_token = match namespaces.last() {
            Some(last) if more => last.name.clone(),
            _ => String::new(),
        };
        Ok(Response::new(v1::ListNamespacesResponse { namespaces, next_page_token }))
    }

    async fn list_indexes(
        &self,
        _: Request<v1::ListIndexesRequest>,
    ) -> Result<Response<v1::ListIndexesResponse>, Status> {
        Err(Status::unimplemented("not implemented"))
    }

    async fn list_namespace_sizes(
        &self,
        _: Request<v1::ListNamespaceSizesRequest>,
    ) -> Result<Response<v1::ListNamespaceSizesResponse>, Status> {
        Ok(Response::new(v1::ListNamespaceSizesResponse::default()))
    }

    async fn delete_namespace(
        &self,
        request: Request<v1::DeleteNamespaceRequest>,
    ) -> Result<Response<v1::DeleteNamespaceResponse>, Status> {
        let name = request.get_ref().name.clone();
        let recorded = call("delete_namespace", &Bytes::from(name.clone()), &Bytes::new());
        let fault = self.accept(&request, recorded)?;
        if self.state.lock().namespaces.remove(&name).is_none() {
            return Err(rejection(Code::NotFound, "NAMESPACE_NOT_FOUND", &[("namespace", &name)]));
        }
        finish(fault, v1::DeleteNamespaceResponse {}).await
    }

    async fn get_namespace_status(
        &self,
        _: Request<v1::GetNamespaceStatusRequest>,
    ) -> Result<Response<v1::GetNamespaceStatusResponse>, Status> {
        Err(Status::unimplemented("not implemented"))
    }

    async fn get_sealing_keys(
        &self,
        _: Request<v1::GetSealingKeysRequest>,
    ) -> Result<Response<v1::GetSealingKeysResponse>, Status> {
        Err(Status::unimplemented("not implemented"))
    }

    async fn get_attachment(
        &self,
        _: Request<v1::GetAttachmentRequest>,
    ) -> Result<Response<v1::GetAttachmentResponse>, Status> {
        Err(Status::unimplemented("not implemented"))
    }

    async fn list_policy_versions(
        &self,
        _: Request<v1::ListPolicyVersionsRequest>,
    ) -> Result<Response<v1::ListPolicyVersionsResponse>, Status> {
        Err(Status::unimplemented("not implemented"))
    }

    async fn reclaim_rights(
        &self,
        _: Request<v1::ReclaimRightsRequest>,
    ) -> Result<Response<v1::ReclaimRightsResponse>, Status> {
        Err(Status::unimplemented("not implemented"))
    }

    async fn fail_over(
        &self,
        _: Request<v1::FailOverRequest>,
    ) -> Result<Response<v1::FailOverResponse>, Status> {
        Err(Status::unimplemented("not implemented"))
    }

    async fn update_namespace(
        &self,
        _: Request<v1::UpdateNamespaceRequest>,
    ) -> Result<Response<v1::UpdateNamespaceResponse>, Status> {
        Err(Status::unimplemented("not implemented"))
    }
}

//! A client that attempts each operation once, on one node.
//!
//! The client library retries operations and follows leaders, which would hide the behavior under
//! test. So operations use the protocol directly: one call to one node, with one timeout. Writes
//! have a request id, but only the workload for counters repeats them.
//!
//! A failure is `Rejected` only if nothing can have been written: no connection was established, or
//! the server's reason excludes it. All other failures are `Indeterminate`.

use bytes::Bytes;
use std::error::Error as _;
use std::time::Duration;
use tombolo_demo::layout::NodePlan;
use tombolo_net::{ChannelConfig, ChannelSecurity};
use tombolo_proto::v1;
use tombolo_proto::v1::cluster_service_client::ClusterServiceClient;
use tombolo_proto::v1::kv_service_client::KvServiceClient;
use tombolo_proto::v1::namespace_service_client::NamespaceServiceClient;
use tombolo_proto::v1::region_service_client::RegionServiceClient;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, ConnectError, Request, Response, Status};
use tonic_types::StatusExt;

/// Timeout of writes: longer than an election.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of other calls. Short, so that there are many reads on partitioned nodes.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Additional time for the transport.
const TIMEOUT_SLACK: Duration = Duration::from_millis(250);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval and timeout of pings.
const KEEP_ALIVE: Duration = Duration::from_secs(2);

/// Reasons of requests that are rejected before a proposal (`docs/reference/errors.md`).
const REJECTIONS: [&str; 8] = [
    "CLOCK_OUT_OF_BOUNDS",
    "CONTEXT_AHEAD",
    "DRAINING",
    "HOME_MOVING",
    "NOT_LEADER",
    "NO_LEADER",
    "REGION_UNREACHABLE",
    "RIGHTS_UNAVAILABLE",
];

/// The reason with which a node refuses a token.
pub(crate) const UNAUTHENTICATED: &str = "UNAUTHENTICATED";
/// The reason with which a node refuses a request for which the caller has no grant.
pub(crate) const PERMISSION_DENIED: &str = "PERMISSION_DENIED";

/// Why an operation did not succeed.
#[derive(Clone, Debug)]
pub(crate) enum Failure {
    /// It had no effect.
    Rejected(String),
    /// It may have had an effect.
    Indeterminate(String),
}

impl Failure {
    pub(crate) fn message(&self) -> &str {
        match self {
            Self::Rejected(message) | Self::Indeterminate(message) => message,
        }
    }
}

/// The consistency of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Consistency {
    /// It returns everything that the region has acknowledged.
    Linearizable,
    /// It returns everything that the key's home has acknowledged.
    Global,
    /// It returns everything that the session token covers.
    Causal,
    /// No guarantee: it returns the node's local data.
    Local,
}

impl From<Consistency> for v1::ReadConsistency {
    fn from(consistency: Consistency) -> Self {
        use v1::read_consistency::Level;
        let level = match consistency {
            Consistency::Linearizable => Level::Linearizable(v1::Linearizable {}),
            Consistency::Global => Level::Global(v1::Global {}),
            Consistency::Causal => Level::Causal(v1::Causal {}),
            Consistency::Local => Level::Local(v1::Local {}),
        };
        Self { level: Some(level) }
    }
}

/// A connection to one node. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub(crate) node: String,
    pub(crate) region: String,
    channel: Channel,
    /// The session token, used by `get`, `put` and `scan`.
    token: Bytes,
    authorization: Authorization,
}

/// The access token of reads and writes. Without one, and in other calls, the certificate counts.
#[derive(Clone, Debug, Default)]
struct Authorization(Option<AsciiMetadataValue>);

impl Interceptor for Authorization {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = &self.0 {
            request.metadata_mut().insert("authorization", value.clone());
        }
        Ok(request)
    }
}

/// The result of a write.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteResult {
    pub(crate) dot: Option<v1::Dot>,
    pub(crate) revision: Option<v1::Revision>,
    /// The session's token, including the write.
    pub(crate) token: Bytes,
}

/// The result of a scan.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScanResult {
    pub(crate) results: Vec<v1::KeyResult>,
    /// The session's token, including all results.
    pub(crate) token: Bytes,
}

/// The result of a compare-and-set.
#[derive(Clone, Debug)]
pub(crate) enum CasResult {
    Succeeded(WriteResult),
    /// The value differs; these are the current versions.
    Mismatch(Vec<v1::Version>),
}

impl Client {
    /// Connects on first use. Must be called on the thread whose network namespace the sockets
    /// should be in.
    pub(crate) fn new(node: &NodePlan, security: &ChannelSecurity) -> anyhow::Result<Self> {
        let config = ChannelConfig {
            connect_timeout: CONNECT_TIMEOUT,
            keep_alive_interval: Some(KEEP_ALIVE),
            keep_alive_timeout: KEEP_ALIVE,
            ..ChannelConfig::default()
        };
        let channel = config.open(&node.client.to_string(), security)?;
        Ok(Self {
            node: node.name.clone(),
            region: node.region.clone(),
            channel,
            token: Bytes::new(),
            authorization: Authorization::default(),
        })
    }

    /// Returns the same connection, but reads and writes with an access token.
    pub(crate) fn with_access_token(&self, secret: &str) -> anyhow::Result<Self> {
        let authorization = Authorization(Some(format!("Bearer {secret}").parse()?));
        Ok(Self { authorization, ..self.clone() })
    }

    /// Returns the same connection with a different session token.
    pub(crate) fn with_token(&self, token: &Bytes) -> Self {
        Self { token: token.clone(), ..self.clone() }
    }

    fn kv(&self) -> KvServiceClient<InterceptedService<Channel, Authorization>> {
        KvServiceClient::with_interceptor(self.channel.clone(), self.authorization.clone())
            .max_decoding_message_size(64 << 20)
    }

    /// Reads one key.
    pub(crate) async fn get(
        &self,
        namespace: &str,
        key: &str,
        consistency: Consistency,
    ) -> Result<v1::GetResponse, Failure> {
        let request = v1::GetRequest {
            namespace: namespace.into(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            consistency: Some(consistency.into()),
            session_token: self.token.clone(),
            ..Default::default()
        };
        let mut kv = self.kv();
        call(READ_TIMEOUT, request, async |request| kv.get(request).await).await
    }

    /// Stores a value.
    pub(crate) async fn put(
        &self,
        namespace: &str,
        key: &str,
        value: Bytes,
        id: v1::RequestId,
    ) -> Result<WriteResult, Failure> {
        let request = v1::PutRequest {
            namespace: namespace.into(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Some(data(value)),
            request_id: Some(id),
            session_token: self.token.clone(),
            ..Default::default()
        };
        let mut kv = self.kv();
        let reply = call(WRITE_TIMEOUT, request, async |request| kv.put(request).await).await?;
        Ok(WriteResult { dot: reply.dot, revision: reply.revision, token: reply.session_token })
    }

    /// Adds to a counter. Without an id, a repeated request adds again.
    pub(crate) async fn add_to_counter(
        &self,
        namespace: &str,
        key: &str,
        amount: i64,
        id: Option<v1::RequestId>,
    ) -> Result<WriteResult, Failure> {
        self.mutate(namespace, key, v1::operation::Action::CounterAdd(amount), id).await
    }

    /// Applies one action to a whole typed value or document.
    pub(crate) async fn mutate(
        &self,
        namespace: &str,
        key: &str,
        action: v1::operation::Action,
        id: Option<v1::RequestId>,
    ) -> Result<WriteResult, Failure> {
        let operation = v1::Operation { action: Some(action), ..Default::default() };
        self.apply(namespace, key, operation, id).await
    }

    pub(crate) async fn apply(
        &self,
        namespace: &str,
        key: &str,
        operation: v1::Operation,
        id: Option<v1::RequestId>,
    ) -> Result<WriteResult, Failure> {
        let request = v1::MutateRequest {
            namespace: namespace.into(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            operations: vec![operation],
            request_id: id,
            ..Default::default()
        };
        let mut kv = self.kv();
        let reply = call(WRITE_TIMEOUT, request, async |request| kv.mutate(request).await).await?;
        Ok(WriteResult { dot: reply.dot, revision: reply.revision, token: reply.session_token })
    }

    /// Deletes a key; with a context, only the versions that it covers.
    pub(crate) async fn delete(
        &self,
        namespace: &str,
        key: &str,
        context: Bytes,
        id: v1::RequestId,
    ) -> Result<WriteResult, Failure> {
        let request = v1::DeleteRequest {
            namespace: namespace.into(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            context,
            request_id: Some(id),
            ..Default::default()
        };
        let mut kv = self.kv();
        let reply = call(WRITE_TIMEOUT, request, async |request| kv.delete(request).await).await?;
        Ok(WriteResult { dot: reply.dot, revision: reply.revision, token: reply.session_token })
    }

    /// Stores a value if the key has the value `expected`, or is absent if that is `None`.
    pub(crate) async fn compare_and_set(
        &self,
        namespace: &str,
        key: &str,
        expected: Option<Bytes>,
        value: Bytes,
        id: v1::RequestId,
    ) -> Result<CasResult, Failure> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let condition = match expected {
            Some(expected) => v1::check::Condition::DataEquals(expected),
            None => v1::check::Condition::Absent(v1::Absent {}),
        };
        let write = v1::Write {
            key: key.clone(),
            action: Some(v1::write::Action::Put(data(value))),
            ..Default::default()
        };
        let request = v1::CommitRequest {
            namespace: namespace.into(),
            checks: vec![v1::Check { key, condition: Some(condition) }],
            writes: vec![write],
            request_id: Some(id),
            ..Default::default()
        };
        let reply = self.commit(request).await?;
        if reply.committed {
            let dot = reply.results.into_iter().next().and_then(|result| result.dot);
            return Ok(CasResult::Succeeded(WriteResult {
                dot,
                revision: reply.revision,
                token: reply.session_token,
            }));
        }
        match reply.failed_checks.into_iter().next() {
            Some(failed) => Ok(CasResult::Mismatch(failed.versions)),
            None => Err(Failure::Indeterminate("not committed, but no check failed".into())),
        }
    }

    pub(crate) async fn commit(
        &self,
        request: v1::CommitRequest,
    ) -> Result<v1::CommitResponse, Failure> {
        let mut kv = self.kv();
        call(WRITE_TIMEOUT, request, async |request| kv.commit(request).await).await
    }

    /// Reads all keys with a prefix.
    pub(crate) async fn scan(
        &self,
        namespace: &str,
        prefix: &str,
        consistency: Consistency,
        keys_only: bool,
        max_wait: Duration,
    ) -> Result<ScanResult, Failure> {
        let request = v1::ScanRequest {
            namespace: namespace.into(),
            prefix: Bytes::copy_from_slice(prefix.as_bytes()),
            consistency: Some(consistency.into()),
            keys_only,
            session_token: self.token.clone(),
            ..Default::default()
        };
        let mut kv = self.kv();
        let collect = async {
            let mut stream =
                kv.scan(request).await.map_err(|status| classify(&status))?.into_inner();
            let mut scanned = ScanResult { token: self.token.clone(), ..ScanResult::default() };
            let mut complete = true;
            while let Some(page) = stream.message().await.map_err(|status| classify(&status))? {
                complete = page.page_token.is_empty();
                scanned.results.extend(page.results);
                scanned.token = page.session_token;
            }
            if complete {
                Ok(scanned)
            } else {
                Err(Failure::Indeterminate("the scan ended early".into()))
            }
        };
        let timed_out = |_| Err(Failure::Indeterminate("timeout".into()));
        tokio::time::timeout(max_wait, collect).await.unwrap_or_else(timed_out)
    }

    /// Returns the region's leaders as seen by this node.
    pub(crate) async fn cluster(&self) -> Result<v1::GetClusterResponse, Failure> {
        let mut cluster = ClusterServiceClient::new(self.channel.clone());
        call(READ_TIMEOUT, v1::GetClusterRequest {}, async |request| {
            cluster.get_cluster(request).await
        })
        .await
    }

    /// Returns the hosts of all shards as seen by this node.
    pub(crate) async fn placement(&self) -> Result<v1::GetPlacementResponse, Failure> {
        let mut cluster = ClusterServiceClient::new(self.channel.clone());
        call(READ_TIMEOUT, v1::GetPlacementRequest {}, async |it| cluster.get_placement(it).await)
            .await
    }

    /// Returns the state of this node's replicas.
    pub(crate) async fn shards(&self) -> Result<Vec<v1::Shard>, Failure> {
        let mut cluster = ClusterServiceClient::new(self.channel.clone());
        let request = v1::ListShardsRequest::default();
        Ok(call(READ_TIMEOUT, request, async |it| cluster.list_shards(it).await).await?.shards)
    }

    /// Returns the region's links as seen by this node.
    pub(crate) async fn links(&self) -> Result<Vec<v1::Link>, Failure> {
        let mut regions = RegionServiceClient::new(self.channel.clone());
        let request = v1::ListLinksRequest::default();
        Ok(call(READ_TIMEOUT, request, async |request| regions.list_links(request).await)
            .await?
            .links)
    }

    /// Creates a namespace. Only the catalog's home region accepts this.
    pub(crate) async fn create_namespace(
        &self,
        name: &str,
        rule: v1::Rule,
        policy: Option<v1::NamespacePolicy>,
    ) -> Result<(), Failure> {
        let namespace =
            v1::Namespace { name: name.into(), rule: rule.into(), policy, ..Default::default() };
        let request =
            v1::CreateNamespaceRequest { namespace: Some(namespace), ..Default::default() };
        let mut namespaces = NamespaceServiceClient::new(self.channel.clone());
        call(WRITE_TIMEOUT, request, async |request| namespaces.create_namespace(request).await)
            .await
            .map(drop)
    }
}

pub(crate) fn dot_name(dot: v1::Dot) -> String {
    format!("{}.{}:{}", dot.region, dot.incarnation, dot.seq)
}

pub(crate) fn data(value: Bytes) -> v1::Value {
    v1::Value { kind: Some(v1::value::Kind::Data(value)), ..Default::default() }
}

/// Makes one call, with a timeout on the server and the client.
async fn call<Q, R>(
    timeout: Duration,
    body: Q,
    send: impl AsyncFnOnce(Request<Q>) -> Result<Response<R>, Status>,
) -> Result<R, Failure> {
    let mut request = Request::new(body);
    request.set_timeout(timeout);
    match tokio::time::timeout(timeout + TIMEOUT_SLACK, send(request)).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) => Err(classify(&status)),
        Err(_) => Err(Failure::Indeterminate("timeout".into())),
    }
}

fn classify(status: &Status) -> Failure {
    let reason = status.get_details_error_info().map(|info| info.reason);
    let message = match &reason {
        Some(reason) => reason.clone(),
        None => format!("{:?}: {}", status.code(), status.message()),
    };
    let is_rejection = match status.code() {
        // Only errors of the transport have a source.
        _ if status.source().is_some() => never_connected(status),
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::ResourceExhausted
        | Code::FailedPrecondition
        | Code::Unimplemented
        | Code::Unauthenticated => reason.is_some(),
        Code::Unavailable => reason.is_some_and(|reason| REJECTIONS.contains(&&*reason)),
        Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::DeadlineExceeded
        | Code::Aborted
        | Code::OutOfRange
        | Code::Internal
        | Code::DataLoss => false,
    };
    if is_rejection { Failure::Rejected(message) } else { Failure::Indeterminate(message) }
}

fn never_connected(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        if error.is::<ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;
    use tonic_types::ErrorDetails;

    fn unavailable(reason: &str) -> Status {
        let details = ErrorDetails::with_error_info(reason, "tombolo", HashMap::new());
        Status::with_error_details(Code::Unavailable, "", details)
    }

    #[test]
    fn only_requests_that_fail_before_a_proposal_count_as_rejected() {
        for reason in REJECTIONS {
            assert!(matches!(classify(&unavailable(reason)), Failure::Rejected(_)), "{reason}");
        }
        for reason in ["NO_QUORUM", "OUTCOME_UNKNOWN", "REPLICA_FAILED"] {
            let failure = classify(&unavailable(reason));
            assert!(matches!(failure, Failure::Indeterminate(_)), "{reason}");
        }
        let bare = [Status::unavailable(""), Status::internal(""), Status::resource_exhausted("")];
        for status in bare {
            assert!(matches!(classify(&status), Failure::Indeterminate(_)), "{status}");
        }
    }
}

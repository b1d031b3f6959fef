//! The calls on the keys of one namespace. Each is a builder that runs when awaited.

use crate::await_replication::AwaitReplication;
use crate::bulk::BulkWriter;
use crate::client::{Client, Plan};
use crate::commit::Commit;
use crate::error::{Error, Result};
use crate::kv::KvRequest;
use crate::merge::MergedResult;
use crate::mutate::{Mutate, Operations};
use crate::regions::{Purpose, Trip};
use crate::request_id;
use crate::retry::Safety;
use crate::router::Target;
use crate::scan::Scan;
use crate::session::Session;
use crate::types::{
    Consistency, GetResult, IntoBytes, ReadLevel, Revision, WriteOutcome, proto_duration,
    system_time, versions,
};
use crate::unchanged::{commit_of, write_if_unchanged};
use crate::watch::Watch;
use bytes::Bytes;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_proto::v1;

/// The server's limit for one batch.
const BATCH_KEYS_MAX: usize = 128;
/// Timeout of the call that replaces a session token after a region lost writes. The caller's
/// deadline may have passed, but the region has just replied, so one more short call is cheap.
const JOIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The keys of one namespace. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Keyspace {
    pub(crate) client: Client,
    name: Arc<str>,
    session: Option<Session>,
}

impl Keyspace {
    pub(crate) fn new(client: Client, name: String) -> Self {
        Self { client, name: name.into(), session: None }
    }

    /// Returns a handle whose calls all run in this session.
    ///
    /// ```no_run
    /// # async fn example(client: tombolo_client::Client) -> tombolo_client::Result<()> {
    /// let session = client.session();
    /// let carts = client.namespace("carts").with_session(&session);
    /// carts.put("ada", "3 lemons").await?;
    /// carts.get("ada").await?; // returns the put, whichever node serves it
    /// # Ok(()) }
    /// ```
    pub fn with_session(&self, session: &Session) -> Self {
        Self { session: Some(session.clone()), ..self.clone() }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the namespace's conflict rule.
    ///
    /// # Errors
    /// [`Error::NotFound`], or as any read.
    pub async fn rule(&self) -> Result<v1::Rule> {
        self.read_rule(false).await
    }

    /// With `local`, a node answers without the catalog's quorum.
    pub(crate) async fn read_rule(&self, local: bool) -> Result<v1::Rule> {
        let request = v1::GetNamespaceRequest { name: self.name().to_owned(), local };
        let until = Instant::now() + self.client.deadline(None);
        match &self.client.inner.regions {
            Some(regions) => Box::pin(regions.rule(&self.name, until)).await,
            None => Ok(Box::pin(self.client.admin().read_namespace(request)).await?.rule()),
        }
    }

    /// Returns the namespace's id.
    pub(crate) async fn id(&self) -> Result<u32> {
        let until = Instant::now() + self.client.deadline(None);
        match &self.client.inner.regions {
            Some(regions) => Box::pin(regions.id(&self.name, until)).await,
            None => Ok(Box::pin(self.client.admin().get_namespace(self.name())).await?.id),
        }
    }

    /// Stores a value. Without [`Put::context`] it replaces all versions that the region holds.
    ///
    /// ```no_run
    /// # async fn example(keys: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
    /// let written = keys.put("greeting", "hello").await?;
    /// println!("written as {}", written.dot);
    /// # Ok(()) }
    /// ```
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Put {
        let request = v1::PutRequest {
            namespace: self.name.to_string(),
            key: key.into_bytes(),
            value: Some(data(value.into_bytes())),
            request_id: Some(self.client.next_request_id()),
            ..Default::default()
        };
        Put { call: self.new_call(), request, unchanged_since: None }
    }

    /// Deletes a key. Deleting an absent key succeeds.
    ///
    /// ```no_run
    /// # async fn example(keys: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
    /// let got = keys.get("greeting").await?;
    /// // Deletes only what was read: a value written since stays.
    /// keys.delete("greeting").context(&got.context).await?;
    /// # Ok(()) }
    /// ```
    pub fn delete(&self, key: impl IntoBytes) -> Delete {
        let request = v1::DeleteRequest {
            namespace: self.name.to_string(),
            key: key.into_bytes(),
            request_id: Some(self.client.next_request_id()),
            ..Default::default()
        };
        Delete { call: self.new_call(), request, unchanged_since: None }
    }

    /// Reads a key. The default consistency is linearizable.
    ///
    /// ```no_run
    /// # async fn example(keys: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
    /// match keys.get("greeting").await?.value() {
    ///     Some(value) => println!("{value:?}"),
    ///     None => println!("absent"),
    /// }
    /// # Ok(()) }
    /// ```
    pub fn get(&self, key: impl IntoBytes) -> Get {
        let request = v1::GetRequest {
            namespace: self.name.to_string(),
            key: key.into_bytes(),
            ..Default::default()
        };
        Get { call: self.new_call(), consistency: None, request }
    }

    /// Reads any number of keys; the results are in the order of the keys. The keys are read in
    /// batches, each from a shard leader, so the result is not one snapshot.
    ///
    /// ```no_run
    /// # async fn example(keys: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
    /// for got in keys.batch_get(["ada", "bob"]).await? {
    ///     println!("{:?}: {:?}", got.key, got.value());
    /// }
    /// # Ok(()) }
    /// ```
    pub fn batch_get<I>(&self, keys: I) -> BatchGet
    where
        I: IntoIterator,
        I::Item: IntoBytes,
    {
        let request = v1::BatchGetRequest {
            namespace: self.name.to_string(),
            keys: keys.into_iter().map(IntoBytes::into_bytes).collect(),
            ..Default::default()
        };
        BatchGet { call: self.new_call(), consistency: None, request }
    }

    /// Lists keys in byte order, over all shards.
    ///
    /// ```no_run
    /// # async fn example(keys: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
    /// for entry in keys.scan().prefix("cart:").limit(100).collect().await? {
    ///     println!("{:?}: {:?}", entry.key, entry.value());
    /// }
    /// # Ok(()) }
    /// ```
    pub fn scan(&self) -> Scan {
        Scan::new(self.new_call(), self.name.to_string())
    }

    /// Lists keys in the order of a secondary index; see [`Query`](crate::Query).
    pub fn query(&self, index: impl Into<String>) -> crate::Query {
        crate::Query::new(self.scan(), index.into())
    }

    /// Applies typed operations to a key atomically.
    ///
    /// ```no_run
    /// # async fn example(profiles: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
    /// use tombolo_client::Operations;
    ///
    /// let visit = Operations::new().field(["visits"]).add(1).field(["city"]).assign("Oslo");
    /// let outcome = profiles.mutate("ada", visit).await?;
    /// println!("visit number {:?}", outcome.sum);
    /// # Ok(()) }
    /// ```
    pub fn mutate(&self, key: impl IntoBytes, operations: Operations) -> Mutate {
        Mutate::new(self.new_call(), self.name.to_string(), key.into_bytes(), operations)
    }

    /// Adds to a counter and returns the new sum.
    ///
    /// ```no_run
    /// # async fn example(likes: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
    /// let sum = likes.add("post-7", 1).await?.sum;
    /// assert_eq!(Some(likes.get("post-7").await?.counter()), sum);
    /// # Ok(()) }
    /// ```
    pub fn add(&self, key: impl IntoBytes, amount: i64) -> Mutate {
        self.mutate(key, Operations::new().add(amount))
    }

    /// Changes fields of a document with a JSON merge patch (RFC 7396): objects are merged, `null`
    /// removes a member, and any other value replaces the field. Needs the rule `json`.
    ///
    /// ```no_run
    /// # async fn example(profiles: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
    /// profiles.patch("ada", r#"{"address": {"city": "Oslo"}, "phone": null}"#).await?;
    /// # Ok(()) }
    /// ```
    pub fn patch(&self, key: impl IntoBytes, patch: impl IntoBytes) -> Mutate {
        self.mutate(key, Operations::new().patch(patch))
    }

    /// Follows changes, by default from now on: see [`Watch`].
    pub fn watch(&self) -> Watch {
        Watch::new(self.new_call(), self.name.to_string())
    }

    /// Writes several keys atomically, if all checks hold: see [`Commit`].
    pub fn commit(&self) -> Commit {
        Commit::new(self.new_call(), self.name.to_string())
    }

    /// Starts to write many keys. The writes share calls and log entries, which makes them many
    /// times cheaper than single ones: see [`BulkWriter`].
    ///
    /// ```no_run
    /// # async fn example(keys: tombolo_client::Keyspace, users: Vec<(String, String)>) -> tombolo_client::Result<(), tombolo_client::FailedWrite> {
    /// let mut writer = keys.bulk_writer();
    /// for (name, profile) in users {
    ///     writer.put(name, profile).await?;
    /// }
    /// writer.flush().await?; // now all of them are durable
    /// # Ok(()) }
    /// ```
    pub fn bulk_writer(&self) -> BulkWriter {
        BulkWriter::new(self.clone())
    }

    /// Waits until this many other regions have applied everything that the session has seen of
    /// this namespace, including its own writes, and returns which. At the deadline, the error is
    /// [`crate::Error::Deadline`], and its metadata names the regions that are behind. With 0,
    /// returns at once. Needs a session: without one, it trivially succeeds.
    ///
    /// ```no_run
    /// # async fn example(client: tombolo_client::Client) -> tombolo_client::Result<()> {
    /// let orders = client.namespace("orders").with_session(&client.session());
    /// for number in 1..=100 {
    ///     orders.put(format!("{number}"), "paid").await?;
    /// }
    /// let replicated = orders.await_replication(1).await?;
    /// println!("all of it is safe in {:?}", replicated.regions);
    /// # Ok(()) }
    /// ```
    pub fn await_replication(&self, regions: u32) -> AwaitReplication {
        AwaitReplication::new(self.new_call(), self.name.to_string(), regions)
    }

    pub(crate) fn new_call(&self) -> CallOptions {
        let Self { client, name: namespace, session } = self.clone();
        CallOptions {
            client,
            namespace,
            session,
            deadline: None,
            idempotency_key: None,
            is_in_doubt: false,
            has_given_id: false,
        }
    }
}

/// Options that all builders share.
#[derive(Clone, Debug)]
pub(crate) struct CallOptions {
    pub(crate) client: Client,
    namespace: Arc<str>,
    pub(crate) session: Option<Session>,
    pub(crate) deadline: Option<Duration>,
    /// Of a write: the text from which its request id is made.
    pub(crate) idempotency_key: Option<Arc<str>>,
    /// Of a write: an earlier call may have applied it.
    pub(crate) is_in_doubt: bool,
    /// Of a write: the caller has passed its request id.
    pub(crate) has_given_id: bool,
}

impl CallOptions {
    /// The choice of regions for this call.
    pub(crate) fn trip(&self, purpose: impl FnOnce() -> Purpose) -> Trip {
        Trip::new(&self.client, &self.namespace, self.client.deadline(self.deadline), purpose)
    }

    /// Replaces a session token on the server, which drops writes that were lost with a region, and
    /// all of the namespaces with these ids.
    pub(crate) async fn trim_token(
        &self,
        token: &Bytes,
        forget_namespace_ids: Vec<u32>,
        deadline: Duration,
    ) -> Result<Bytes> {
        let plan = Plan::idempotent(Target::AnyNode, deadline);
        let session_tokens = vec![token.clone()];
        let request = v1::JoinSessionsRequest { session_tokens, forget_namespace_ids };
        let trip = self.trip(|| Purpose::Read).without_keys();
        let reply = self.client.call_on(trip, plan, request, |node, request| async move {
            node.kv().join_sessions(request).await
        });
        Ok(Box::pin(reply).await?.session_token)
    }

    /// The token for a write; empty outside a session.
    pub(crate) fn token(&self) -> Bytes {
        self.session.as_ref().map(Session::token).unwrap_or_default()
    }

    /// Like [`token`](Self::token), for a read: fails if the session's token is incomplete.
    pub(crate) fn read_token(&self) -> Result<Bytes> {
        self.session.as_ref().map_or_else(|| Ok(Bytes::new()), Session::read_token)
    }

    pub(crate) fn observe(&self, sent: &Bytes, reply: &Bytes) {
        if let Some(session) = &self.session {
            session.observe(sent, reply);
        }
    }

    /// After the error `SEEN_WRITES_LOST`, removes the lost writes from the session, so that only
    /// one call fails.
    pub(crate) async fn handle_lost_writes<T>(&self, sent: &Bytes, result: Result<T>) -> Result<T> {
        if let (Err(error), Some(session)) = (&result, &self.session)
            && let Some(detail) = error.detail()
            && detail.reason.as_deref() == Some("SEEN_WRITES_LOST")
        {
            let remaining = match detail.session_token() {
                Some(token) => Some(token),
                // The token was too large to be part of the error.
                None => {
                    let deadline = self.client.deadline(None).min(JOIN_TIMEOUT);
                    self.trim_token(sent, Vec::new(), deadline).await.ok()
                }
            };
            if let Some(token) = remaining {
                session.replace(sent, token);
            }
        }
        result
    }

    /// The consistency of the call, else that of the session, else linearizable.
    pub(crate) fn consistency(&self, requested: Option<ReadLevel>) -> ReadLevel {
        requested
            .or_else(|| self.session.as_ref().and_then(Session::consistency))
            .unwrap_or(ReadLevel::Regional(Consistency::Linearizable))
    }

    pub(crate) fn write_plan(&self, key: &Bytes, ack_regions: u32) -> Plan {
        Plan {
            target: Target::LeaderOf(key.clone()),
            safety: Safety::Deduplicated,
            deadline: self.client.deadline(self.deadline),
            may_wait: ack_regions > 0,
        }
    }

    /// Sends a write. Adds the reply's token to the session, also if the write was applied and only
    /// its acknowledgements are missing.
    pub(crate) async fn write<Q>(&self, plan: Plan, mut body: Q) -> Result<Q::Response>
    where
        Q: WriteRequest,
    {
        if let (Some(text), Some(key)) = (&self.idempotency_key, plan.target.key()) {
            body.set_request_id(request_id::from_text(&self.namespace, key, text)?);
        }
        let token = self.token();
        body.set_session_token(token.clone());
        let trip = self.trip(|| Purpose::Write {
            key: plan.target.key().cloned().unwrap_or_default(),
            is_conditional: body.is_conditional(),
        });
        let trip = trip.with_id(body.id(), self.has_given_id);
        let mut result = self.client.call_kv(trip, plan, &body).await;
        match (&result, &self.session) {
            (Ok(reply), Some(session)) => session.observe(&token, Q::token_of(reply)),
            (Err(Error::Deadline { token, .. }), Some(session)) => session.add(token),
            _ => {}
        }
        if self.is_in_doubt {
            result = result.map_err(Error::with_unknown_outcome);
        }
        self.handle_lost_writes(&token, result).await
    }

    fn read_plan(&self, target: Target, consistency: ReadLevel, token: &Bytes) -> Plan {
        // The server waits until it has applied what the session has seen, or the home has.
        let may_wait = match consistency {
            ReadLevel::Regional(level) => !token.is_empty() && level != Consistency::Local,
            ReadLevel::Global => true,
        };
        Plan { may_wait, ..Plan::idempotent(target, self.client.deadline(self.deadline)) }
    }

    /// The choice of regions for a read of a key, or of the keys with this prefix.
    pub(crate) fn read_trip(&self, consistency: ReadLevel, key: &Bytes) -> Trip {
        self.trip(|| match consistency.needs_leader() {
            true => Purpose::Latest(key.clone()),
            false => Purpose::Read,
        })
    }
}

/// The request of a write.
pub(crate) trait WriteRequest: KvRequest {
    /// Whether it is applied only if checks hold.
    fn is_conditional(&self) -> bool;

    fn id(&self) -> Option<v1::RequestId>;

    fn set_request_id(&mut self, id: v1::RequestId);

    fn set_session_token(&mut self, token: Bytes);

    /// The session token in the reply.
    fn token_of(reply: &Self::Response) -> &Bytes;
}

macro_rules! write_request {
    ($($message:ident $(if $checks:ident)?),*) => {$(
        impl WriteRequest for v1::$message {
            fn is_conditional(&self) -> bool {
                false $(|| !self.$checks.is_empty())?
            }

            fn id(&self) -> Option<v1::RequestId> {
                self.request_id
            }

            fn set_request_id(&mut self, id: v1::RequestId) {
                self.request_id = Some(id);
            }

            fn set_session_token(&mut self, token: Bytes) {
                self.session_token = token;
            }

            fn token_of(reply: &Self::Response) -> &Bytes {
                &reply.session_token
            }
        }
    )*};
}
write_request!(PutRequest, DeleteRequest, MutateRequest, CommitRequest if checks);

/// Linearizable and global reads go to the leader; any replica can serve the others.
fn read_target(consistency: ReadLevel, key: &Bytes) -> Target {
    if consistency.needs_leader() {
        Target::LeaderOf(key.clone())
    } else {
        Target::HostOf(vec![key.clone()])
    }
}

pub(crate) fn data(value: Bytes) -> v1::Value {
    v1::Value { kind: Some(v1::value::Kind::Data(value)), ..Default::default() }
}

/// Options of every call, on each builder.
macro_rules! call_options {
    ($($builder:ty),*) => {$(
        impl $builder {
            /// Runs the call in this session.
            pub fn session(mut self, session: &$crate::Session) -> Self {
                self.call.session = Some(session.clone());
                self
            }

            /// Bounds the call including its retries; for a scan, the wait for each page.
            pub fn deadline(mut self, deadline: std::time::Duration) -> Self {
                self.call.deadline = Some(deadline);
                self
            }
        }
    )*};
}
pub(crate) use call_options;
call_options!(Put, Delete, Get, BatchGet);

/// Options of every write, on each builder.
macro_rules! write_options {
    ($($builder:ty),*) => {$(
        impl $builder {
            /// Waits until this many other regions have applied the write. If the deadline passes
            /// first, the write remains applied, and the error is [`crate::Error::Deadline`] with
            /// its dot.
            pub fn ack_regions(mut self, regions: u32) -> Self {
                self.request.ack_regions = regions;
                self
            }

            /// Gives the write an id, so that it can be repeated. The server applies each id once.
            /// An id that was generated more than ten minutes ago fails with `REQUEST_ID_TOO_OLD`.
            pub fn request_id(mut self, id: tombolo_proto::v1::RequestId) -> Self {
                self.request.request_id = Some(id);
                self.call.idempotency_key = None;
                self.call.has_given_id = true;
                self
            }

            /// Makes the request id from a text that names the write, such as an order number, and from
            /// the namespace and the first key. For a day, the same write with the same text returns
            /// the first result, in any process. Another write fails with `REQUEST_ID_INVALID`.
            pub fn idempotency_key(mut self, text: impl AsRef<str>) -> Self {
                self.call.idempotency_key = Some(text.as_ref().into());
                self
            }

            /// Says that an earlier call with the same request id or idempotency key may have applied the
            /// write. If this call is refused, [the outcome](crate::Error::outcome_unknown) stays unknown,
            /// so limit the repeats. A commit whose checks fail is a result, not a refusal.
            pub fn in_doubt(mut self) -> Self {
                self.call.is_in_doubt = true;
                self
            }
        }
    )*};
}
pub(crate) use write_options;
write_options!(Put, Delete);

/// A put that runs when awaited.
///
/// ```no_run
/// # async fn example(keys: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
/// use std::time::Duration;
///
/// let got = keys.get("lock").await?;
/// keys.put("lock", "me")
///     .if_unchanged(&got.context) // fails if the key was written since
///     .ttl(Duration::from_secs(30))
///     .ack_regions(1) // waits for one other region
///     .deadline(Duration::from_secs(2))
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "does nothing unless awaited"]
pub struct Put {
    call: CallOptions,
    request: v1::PutRequest,
    unchanged_since: Option<Bytes>,
}

impl Put {
    /// For writing back what was read: accepts a document, and keeps siblings, beyond the limits of one
    /// write, as the concurrent writes of regions produce them.
    pub fn oversized(mut self) -> Self {
        self.request.oversized = true;
        self
    }

    /// Writes only if the key was not written or deleted since the reply with this context, in this
    /// region or, if it has one, in its home. Otherwise fails with [`Error::Precondition`], reason
    /// `CONFLICT_MOVED`. Needs the right to read the key.
    pub fn if_unchanged(mut self, context: impl IntoBytes) -> Self {
        self.unchanged_since = Some(context.into_bytes());
        self
    }

    /// Replaces exactly the versions that the reply with this context showed; concurrent ones are
    /// left to the namespace's rule. Under `lww`, the put wins, and the ledger gets the other value.
    pub fn context(mut self, context: impl IntoBytes) -> Self {
        self.request.context = context.into_bytes();
        self
    }

    /// The value expires `ttl` after the leader received the write.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.request.expiration = Some(v1::put_request::Expiration::Ttl(proto_duration(ttl)));
        self
    }
}

impl IntoFuture for Put {
    type Output = Result<WriteOutcome>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { call, request, unchanged_since } = self;
        Box::pin(async move {
            if let Some(context) = unchanged_since {
                let expiration = request.expiration.map(|expiration| match expiration {
                    v1::put_request::Expiration::ExpireTime(time) => {
                        v1::write::Expiration::ExpireTime(time)
                    }
                    v1::put_request::Expiration::Ttl(ttl) => v1::write::Expiration::Ttl(ttl),
                });
                let action = v1::write::Action::Put(request.value.unwrap_or_default());
                let commit = commit_of!(request, action, expiration);
                let commit = v1::CommitRequest { oversized: request.oversized, ..commit };
                return write_if_unchanged(&call, commit, context).await;
            }
            let plan = call.write_plan(&request.key, request.ack_regions);
            WriteOutcome::try_from(call.write(plan, request).await?)
        })
    }
}

/// A delete that runs when awaited.
#[derive(Clone, Debug)]
#[must_use = "does nothing unless awaited"]
pub struct Delete {
    call: CallOptions,
    request: v1::DeleteRequest,
    unchanged_since: Option<Bytes>,
}

impl Delete {
    /// As [`Put::if_unchanged`]. Not for typed values.
    pub fn if_unchanged(mut self, context: impl IntoBytes) -> Self {
        self.unchanged_since = Some(context.into_bytes());
        self
    }

    /// Deletes exactly the versions that the reply with this context showed; concurrent ones stay.
    pub fn context(mut self, context: impl IntoBytes) -> Self {
        self.request.context = context.into_bytes();
        self
    }
}

impl IntoFuture for Delete {
    type Output = Result<WriteOutcome>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { call, request, unchanged_since } = self;
        Box::pin(async move {
            if let Some(context) = unchanged_since {
                let commit = commit_of!(request, v1::write::Action::Delete(v1::Remove {}), None);
                return write_if_unchanged(&call, commit, context).await;
            }
            let plan = call.write_plan(&request.key, request.ack_regions);
            WriteOutcome::try_from(call.write(plan, request).await?)
        })
    }
}

/// A get that runs when awaited.
#[derive(Clone, Debug)]
#[must_use = "does nothing unless awaited"]
pub struct Get {
    call: CallOptions,
    consistency: Option<ReadLevel>,
    request: v1::GetRequest,
}

impl Get {
    /// Returns every write that the key's home acknowledged before the read began, in any holder.
    /// Only for namespaces with homes; fails if the home cannot be reached. Replaces
    /// [`consistency`](Self::consistency).
    pub fn global(mut self) -> Self {
        self.consistency = Some(ReadLevel::Global);
        self
    }

    /// Default: see [`Keyspace::get`].
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = Some(ReadLevel::Regional(consistency));
        self
    }

    /// Returns the versions without their values.
    pub fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Reads only this field of a map, and everything below it.
    pub fn field<I>(mut self, path: I) -> Self
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        self.request.field_path = path.into_iter().map(Into::into).collect();
        self
    }

    /// Limits the number of elements of a set or map, approximately. Default 1000.
    pub fn elements_max(mut self, elements: u32) -> Self {
        self.request.element_limit = elements;
        self
    }

    /// Continues after the reply that returned these [`GetResult::next_elements`].
    pub fn elements_from(mut self, next: impl IntoBytes) -> Self {
        self.request.element_token = next.into_bytes();
        self
    }

    /// Tests a set for these elements, at most 128, and returns those it contains.
    pub fn only_elements<I>(mut self, elements: I) -> Self
    where
        I: IntoIterator,
        I::Item: IntoBytes,
    {
        let elements = elements.into_iter().map(IntoBytes::into_bytes);
        self.request.only_elements = elements.collect();
        self
    }
}

impl IntoFuture for Get {
    type Output = Result<GetResult>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.run(|read, _, _, _| Ok(read))
    }
}

/// Makes the result of a read from its versions and the fields `merged` and `merge_error`.
type Finish<T> = fn(GetResult, Option<v1::Merged>, Option<v1::MergeError>, bool) -> Result<T>;

impl Get {
    /// Runs the get, and also returns what the namespace's merge function makes of several versions.
    ///
    /// # Errors
    /// As any read. The get succeeds even if the function fails.
    pub async fn merged(self) -> Result<MergedResult> {
        self.run(MergedResult::new).await
    }

    fn run<T: 'static>(self, finish: Finish<T>) -> BoxFuture<'static, Result<T>> {
        let Self { call, consistency, mut request } = self;
        Box::pin(async move {
            let token = call.read_token()?;
            let consistency = call.consistency(consistency);
            request.consistency = Some(consistency.to_proto());
            request.session_token = token.clone();
            let plan = call.read_plan(read_target(consistency, &request.key), consistency, &token);
            let trip = call.read_trip(consistency, &request.key);
            let reply = call.client.call_kv(trip, plan, &request).await;
            let reply = call.handle_lost_writes(&token, reply).await?;
            call.observe(&token, &reply.session_token);
            let read = GetResult {
                key: request.key,
                versions: versions(reply.versions)?,
                context: reply.context,
                token: reply.session_token,
                revision: reply.revision.map(Revision::from),
                partial: !reply.next_element_token.is_empty(),
                next_elements: reply.next_element_token,
                settle_time: reply.settle_time.and_then(system_time),
            };
            finish(read, reply.merged, reply.merge_error, reply.outside_home.is_some())
        })
    }
}

/// A batch of gets that runs when awaited.
#[derive(Clone, Debug)]
#[must_use = "does nothing unless awaited"]
pub struct BatchGet {
    call: CallOptions,
    consistency: Option<ReadLevel>,
    request: v1::BatchGetRequest,
}

impl BatchGet {
    /// As [`Get::global`].
    pub fn global(mut self) -> Self {
        self.consistency = Some(ReadLevel::Global);
        self
    }

    /// Default: see [`Keyspace::get`].
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = Some(ReadLevel::Regional(consistency));
        self
    }

    /// Returns the versions without their values.
    pub fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Splits the positions of the keys into batches within the server's limit, one or more per
    /// leader or host.
    async fn batches(&self, consistency: ReadLevel) -> Result<Vec<Vec<usize>>> {
        let (CallOptions { client, namespace, deadline, .. }, keys) =
            (&self.call, &self.request.keys);
        // The position of a region in the client's list, and a node.
        let (router, until) = (&client.inner.router, Instant::now() + client.deadline(*deadline));
        let nodes = match (&client.inner.regions, consistency.needs_leader()) {
            (Some(regions), true) => Box::pin(regions.leaders(namespace, keys, until)).await?,
            (Some(regions), false) => Box::pin(regions.hosts(namespace, keys, until)).await?,
            (None, true) => keys.iter().map(|key| (0, router.leader_of(key))).collect(),
            (None, false) => router.hosts_of(keys).into_iter().map(|host| (0, host)).collect(),
        };
        let mut groups: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        for (position, node) in nodes.into_iter().enumerate() {
            groups.entry(node).or_default().push(position);
        }
        let batches = groups.values().flat_map(|group| group.chunks(BATCH_KEYS_MAX));
        Ok(batches.map(<[usize]>::to_vec).collect())
    }
}

impl IntoFuture for BatchGet {
    type Output = Result<Vec<GetResult>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.run(|read, _, _, _| Ok(read))
    }
}

impl BatchGet {
    /// As [`Get::merged`]. A server merges for about a second and up to 2 MiB in each request; get the
    /// other keys alone.
    ///
    /// # Errors
    /// As any read.
    pub async fn merged(self) -> Result<Vec<MergedResult>> {
        self.run(MergedResult::new).await
    }

    fn run<T: Send + 'static>(self, finish: Finish<T>) -> BoxFuture<'static, Result<Vec<T>>> {
        Box::pin(async move {
            let token = self.call.read_token()?;
            let consistency = self.call.consistency(self.consistency);
            let batches = self.batches(consistency).await?;
            let Self { call, request, .. } = &self;
            let calls = batches.iter().map(|batch| async {
                let keys: Vec<Bytes> =
                    batch.iter().map(|&position| request.keys[position].clone()).collect();
                // A batch may span shards: its node forwards the keys that it does not lead.
                let first = keys.first().cloned().unwrap_or_default();
                let trip = call.read_trip(consistency, &first);
                let target = if consistency.needs_leader() {
                    Target::NodeOf(first)
                } else {
                    Target::HostOf(keys.clone())
                };
                let plan = call.read_plan(target, consistency, &token);
                let request = v1::BatchGetRequest {
                    keys: keys.clone(),
                    consistency: Some(consistency.to_proto()),
                    session_token: token.clone(),
                    ..request.clone()
                };
                let reply = call
                    .client
                    .call_on(trip, plan, request, |node, request| {
                        let mut kv = node.kv();
                        async move { kv.batch_get(request).await }
                    })
                    .await;
                let reply = call.handle_lost_writes(&token, reply).await?;
                call.observe(&token, &reply.session_token);
                let returned: Vec<&Bytes> = reply.results.iter().map(|it| &it.key).collect();
                if returned != keys.iter().collect::<Vec<_>>() {
                    return Err(Error::protocol("the keys of a batch differ from those requested"));
                }
                Ok(reply)
            });
            let replies = futures::future::try_join_all(calls).await?;

            let mut results: BTreeMap<usize, T> = BTreeMap::new();
            for (batch, reply) in batches.iter().zip(replies) {
                for (&position, result) in batch.iter().zip(reply.results) {
                    let got = GetResult {
                        key: result.key,
                        versions: versions(result.versions)?,
                        context: result.context,
                        token: reply.session_token.clone(),
                        revision: None,
                        partial: result.partial,
                        next_elements: Bytes::new(),
                        settle_time: result.settle_time.and_then(system_time),
                    };
                    let is_outside = result.outside_home.is_some();
                    let found = finish(got, result.merged, result.merge_error, is_outside)?;
                    results.insert(position, found);
                }
            }
            Ok(results.into_values().collect())
        })
    }
}

//! Lists and settles the conflicts of one namespace.
//!
//! A settlement carries the *context* of the reply on which the decision is based. If the key has
//! been written since, the server rejects it with reason `CONFLICT_MOVED`.

use crate::client::{Client, Plan};
use crate::error::{Error, Result};
use crate::keyspace::data;
use crate::regions::{Purpose, Trip};
use crate::retry::Safety;
use crate::router::Target;
use crate::session::Session;
use crate::types::{Dot, HybridTime, IntoBytes, Revision, WriteOutcome};
use bytes::Bytes;
use std::sync::Arc;
use std::time::SystemTime;
use tombolo_proto::v1;
use tombolo_proto::v1::conflict_service_client::ConflictServiceClient;
use tombolo_proto::v1::resolve_conflict_request::Choice;

/// The server's limit for one page.
const PAGE_SIZE_MAX: usize = 1000;

/// The conflicts of one namespace, through any node. Cheap to clone.
///
/// Lists show the ledger of the contacted region. A dropped value has the same id in every region.
///
/// ```no_run
/// # async fn example(client: tombolo_client::Client) -> tombolo_client::Result<()> {
/// use tombolo_client::{ConflictFilter, Error};
///
/// let conflicts = client.conflicts("default");
/// for row in conflicts.list(&ConflictFilter::default(), 100).await?.rows {
///     let shown = conflicts.get(&row.id).await?;
///     println!("{:?} holds {:?} and lost {:?}", row.key, shown.current, shown.conflict);
///     match conflicts.restore(&row.id, &shown.context).await {
///         Ok(written) => println!("restored as {}", written.dot),
///         Err(Error::Precondition { .. }) => println!("the key has changed: read it again"),
///         Err(error) => return Err(error),
///     }
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Conflicts {
    client: Client,
    namespace: Arc<str>,
    session: Option<Session>,
}

/// Which dropped values to list. The default is all.
#[derive(Clone, Debug, Default)]
pub struct ConflictFilter {
    /// Only keys with this prefix.
    pub key_prefix: Bytes,
    /// Only values written in this region.
    pub origin_region: Option<String>,
    /// Only values recorded at or after this time.
    pub since: Option<SystemTime>,
}

/// A possibly truncated list.
#[derive(Clone, Debug)]
pub struct ConflictList<T> {
    /// The rows, in the order that the call documents.
    pub rows: Vec<T>,
    /// Whether rows beyond the limit exist.
    pub more: bool,
    /// Shards whose leader did not reply in time; their latest rows may be missing.
    pub unreachable: Vec<String>,
}

impl<T> ConflictList<T> {
    /// Each page may lack the rows of other shards.
    fn add_unreachable(&mut self, mut shards: Vec<String>) {
        shards.retain(|it| !self.unreachable.contains(it));
        self.unreachable.append(&mut shards);
    }
}

/// How to settle a key that holds several values.
#[derive(Clone, Debug)]
pub enum Resolution {
    /// Keep the version that this write created.
    Choose(Dot),
    /// Replace all versions with a new value.
    Value(Bytes),
    /// Delete the key.
    Delete,
}

macro_rules! call_any {
    ($conflicts:expr, $safety:expr, $method:ident, $request:expr) => {
        call_any!($conflicts, $conflicts.trip(None), $safety, $method, $request)
    };
    ($conflicts:expr, $trip:expr, $safety:expr, $method:ident, $request:expr) => {{
        let bytes_max = $conflicts.client.inner.config.max_reply_bytes;
        $conflicts
            .client
            .call_on($trip, $conflicts.plan($safety), $request, |node, request| {
                let service = ConflictServiceClient::new(node.channel);
                async move { service.max_decoding_message_size(bytes_max).$method(request).await }
            })
            .await
    }};
}

impl Conflicts {
    pub(crate) fn new(client: Client, namespace: String) -> Self {
        Self { client, namespace: namespace.into(), session: None }
    }

    /// Adds settlements to the session, so that its later reads see them in every region.
    pub fn with_session(&self, session: &Session) -> Self {
        Self { session: Some(session.clone()), ..self.clone() }
    }

    /// Lists at most `limit` dropped values, newest first, without their bytes.
    ///
    /// # Errors
    /// As any read.
    pub async fn list(
        &self,
        filter: &ConflictFilter,
        limit: usize,
    ) -> Result<ConflictList<v1::Conflict>> {
        self.list_by_review(filter, v1::ReviewFilter::Unspecified, limit).await
    }

    /// If a list with this filter may lack conflicts that the ledger has removed, because of their age or
    /// its size: when the newest of them was recorded.
    ///
    /// # Errors
    /// As any read.
    pub async fn removed_time(&self, filter: &ConflictFilter) -> Result<Option<SystemTime>> {
        let request = v1::ListConflictsRequest {
            namespace: self.namespace.to_string(),
            key_prefix: filter.key_prefix.clone(),
            page_size: 1,
            since_time: filter.since.map(Into::into),
            ..Default::default()
        };
        let reply = call_any!(self, Safety::Idempotent, list_conflicts, request)?;
        Ok(reply.removed_time.and_then(|time| time.try_into().ok()))
    }

    /// Like [`list`](Self::list), but only the conflicts that were reviewed, or only the others.
    ///
    /// # Errors
    /// As any read.
    pub async fn list_by_review(
        &self,
        filter: &ConflictFilter,
        review: v1::ReviewFilter,
        limit: usize,
    ) -> Result<ConflictList<v1::Conflict>> {
        let mut list = ConflictList { rows: Vec::new(), more: false, unreachable: Vec::new() };
        let mut page_token = String::new();
        loop {
            let request = v1::ListConflictsRequest {
                namespace: self.namespace.to_string(),
                key_prefix: filter.key_prefix.clone(),
                page_size: page_size(limit - list.rows.len()),
                page_token,
                origin_region: filter.origin_region.clone().unwrap_or_default(),
                since_time: filter.since.map(Into::into),
                review_filter: review.into(),
            };
            let reply = call_any!(self, Safety::Idempotent, list_conflicts, request)?;
            list.rows.extend(reply.conflicts);
            list.add_unreachable(reply.unreachable);
            page_token = reply.next_page_token;
            list.more = !page_token.is_empty();
            if !list.more || limit <= list.rows.len() {
                return Ok(list);
            }
        }
    }

    /// Returns one dropped value with its bytes, and the current versions of its key.
    ///
    /// # Errors
    /// [`Error::NotFound`] if this region's ledger has no such entry, or as any read.
    pub async fn get(&self, id: impl Into<String>) -> Result<v1::GetConflictResponse> {
        let namespace = self.namespace.to_string();
        let request = v1::GetConflictRequest { namespace, id: id.into() };
        call_any!(self, Safety::Idempotent, get_conflict, request)
    }

    /// Writes a dropped value back, replacing the versions that [`get`](Self::get) returned with
    /// `context`. Restoring a deletion deletes the key. The conflict then counts as reviewed.
    ///
    /// # Errors
    /// [`Error::Precondition`] with reason `CONFLICT_MOVED` if the key was written since, or
    /// `CONFLICT_EXPIRED`; [`Error::NotFound`] as for [`get`](Self::get); otherwise as any write.
    pub async fn restore(
        &self,
        id: impl Into<String>,
        context: impl IntoBytes,
    ) -> Result<WriteOutcome> {
        let request = v1::RestoreConflictRequest {
            namespace: self.namespace.to_string(),
            id: id.into(),
            request_id: Some(self.client.next_request_id()),
            context: context.into_bytes(),
        };
        let trip = self.trip(Some(Bytes::new())).with_id(request.request_id, false);
        let reply = call_any!(self, trip, Safety::Deduplicated, restore_conflict, request)?;
        let token = self.observe(reply.session_token);
        write_outcome(reply.dot, reply.context, token, reply.hybrid_time, reply.revision)
    }

    /// Marks a dropped value as reviewed, and leaves its key as it is. Returns
    /// the conflict with its mark.
    ///
    /// ```no_run
    /// # async fn example(client: tombolo_client::Client) -> tombolo_client::Result<()> {
    /// use tombolo_client::{ConflictFilter, proto::ReviewFilter};
    ///
    /// let (conflicts, all) = (client.conflicts("default"), ConflictFilter::default());
    /// for row in conflicts.list_by_review(&all, ReviewFilter::Unreviewed, 100).await?.rows {
    ///     conflicts.review(row.id).await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::NotFound`] as for [`get`](Self::get); [`Error::Precondition`] with reason
    /// As any write. Safe to repeat.
    pub async fn review(&self, id: impl Into<String>) -> Result<v1::Conflict> {
        self.set_review(id.into(), false).await
    }

    /// Removes the mark of a reviewed conflict.
    ///
    /// # Errors
    /// As [`review`](Self::review).
    pub async fn reopen(&self, id: impl Into<String>) -> Result<v1::Conflict> {
        self.set_review(id.into(), true).await
    }

    async fn set_review(&self, id: String, reopen: bool) -> Result<v1::Conflict> {
        let namespace = self.namespace.to_string();
        let request = v1::ReviewConflictRequest { namespace, id, reopen };
        let reply = call_any!(self, Safety::Idempotent, review_conflict, request)?;
        reply.conflict.ok_or_else(|| Error::protocol("no conflict in a review"))
    }

    /// Settles a dropped value by hand: like [`resolve`](Self::resolve) for its key, with the
    /// `context` of [`get`](Self::get). The conflict then counts as reviewed.
    ///
    /// # Errors
    /// As [`resolve`](Self::resolve) and [`get`](Self::get).
    pub async fn merge(
        &self,
        conflict: &v1::Conflict,
        context: impl IntoBytes,
        resolution: Resolution,
    ) -> Result<WriteOutcome> {
        let (key, id) = (conflict.key.clone(), conflict.id.clone());
        self.settle(key, context.into_bytes(), resolution, id).await
    }

    /// Lists at most `limit` keys that hold several values, oldest conflict first, without the
    /// values' bytes. `key_prefix` restricts the keys.
    ///
    /// ```no_run
    /// # async fn example(client: tombolo_client::Client) -> tombolo_client::Result<()> {
    /// for open in client.conflicts("carts").list_open("", 100).await?.rows {
    ///     println!("{:?} holds {} values", open.key, open.versions.len());
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As any read.
    pub async fn list_open(
        &self,
        key_prefix: impl IntoBytes,
        limit: usize,
    ) -> Result<ConflictList<v1::OpenConflict>> {
        let key_prefix = key_prefix.into_bytes();
        let mut list = ConflictList { rows: Vec::new(), more: false, unreachable: Vec::new() };
        let mut page_token = String::new();
        loop {
            let request = v1::ListOpenConflictsRequest {
                namespace: self.namespace.to_string(),
                key_prefix: key_prefix.clone(),
                page_size: page_size(limit - list.rows.len()),
                page_token,
            };
            let reply = call_any!(self, Safety::Idempotent, list_open_conflicts, request)?;
            list.rows.extend(reply.conflicts);
            list.add_unreachable(reply.unreachable);
            page_token = reply.next_page_token;
            list.more = !page_token.is_empty();
            if !list.more || limit <= list.rows.len() {
                return Ok(list);
            }
        }
    }

    /// Settles a key that holds several values, replacing exactly those that the reply with
    /// `context` showed.
    ///
    /// ```no_run
    /// # async fn example(client: tombolo_client::Client) -> tombolo_client::Result<()> {
    /// use tombolo_client::Resolution;
    ///
    /// let got = client.namespace("carts").get("ada").await?;
    /// if got.in_conflict() {
    ///     let first = Resolution::Choose(got.versions[0].dot);
    ///     client.conflicts("carts").resolve("ada", &got.context, first).await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Precondition`] with reason `CONFLICT_MOVED` if the key was written since; otherwise
    /// as any write.
    pub async fn resolve(
        &self,
        key: impl IntoBytes,
        context: impl IntoBytes,
        resolution: Resolution,
    ) -> Result<WriteOutcome> {
        self.settle(key.into_bytes(), context.into_bytes(), resolution, String::new()).await
    }

    async fn settle(
        &self,
        key: Bytes,
        context: Bytes,
        resolution: Resolution,
        conflict_id: String,
    ) -> Result<WriteOutcome> {
        let choice = match resolution {
            Resolution::Choose(dot) => Choice::Dot(dot.into()),
            Resolution::Value(value) => Choice::Value(data(value)),
            Resolution::Delete => Choice::Delete(v1::Remove {}),
        };
        let request = v1::ResolveConflictRequest {
            namespace: self.namespace.to_string(),
            key,
            context,
            conflict_id,
            choice: Some(choice),
            request_id: Some(self.client.next_request_id()),
        };
        let trip = self.trip(Some(request.key.clone())).with_id(request.request_id, false);
        let reply = call_any!(self, trip, Safety::Deduplicated, resolve_conflict, request)?;
        let token = self.observe(reply.session_token);
        write_outcome(reply.dot, reply.context, token, reply.hybrid_time, reply.revision)
    }

    /// Counts this namespace's dropped values by winning and losing region.
    ///
    /// ```no_run
    /// # async fn example(client: tombolo_client::Client) -> tombolo_client::Result<()> {
    /// for row in client.conflicts("carts").stats().await?.stats {
    ///     println!("{} won over {}: {} values", row.winner_region, row.loser_region, row.count);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As any read.
    pub async fn stats(&self) -> Result<v1::GetConflictStatsResponse> {
        let request = v1::GetConflictStatsRequest { namespace: self.namespace.to_string() };
        call_any!(self, Safety::Idempotent, get_conflict_stats, request)
    }

    /// Like [`stats`](Self::stats), for all namespaces, including deleted ones. Of several regions, it
    /// uses only the first.
    ///
    /// # Errors
    /// As any read.
    pub async fn stats_of_all(&self) -> Result<v1::GetConflictStatsResponse> {
        let request = v1::GetConflictStatsRequest { namespace: String::new() };
        call_any!(self, Trip::default(), Safety::Idempotent, get_conflict_stats, request)
    }

    /// Adds a settlement's token to the session and returns the session's token. Settlement
    /// requests carry no token, so the reply's own covers only the settlement.
    fn observe(&self, token: Bytes) -> Bytes {
        let Some(session) = &self.session else { return token };
        session.add(&token);
        session.token()
    }

    /// The choice of regions for a read, or for a settlement of `settled_key`, which is empty if it
    /// is not known. Both prefer the same region, so that a settlement finds what was read.
    fn trip(&self, settled_key: Option<Bytes>) -> Trip {
        Trip::new(&self.client, &self.namespace, self.client.deadline(None), || match settled_key {
            Some(key) => Purpose::Write { key, is_conditional: true },
            None => Purpose::Latest(Bytes::new()),
        })
    }

    fn plan(&self, safety: Safety) -> Plan {
        let deadline = self.client.deadline(None);
        // The contacted node queries the leaders of all shards before it replies.
        Plan { target: Target::AnyNode, safety, deadline, may_wait: safety == Safety::Idempotent }
    }
}

fn page_size(limit: usize) -> i32 {
    i32::try_from(limit.clamp(1, PAGE_SIZE_MAX)).unwrap_or(0)
}

fn write_outcome(
    dot: Option<v1::Dot>,
    context: Bytes,
    token: Bytes,
    hybrid_time: u64,
    revision: Option<v1::Revision>,
) -> Result<WriteOutcome> {
    Ok(WriteOutcome {
        dot: dot.map(Dot::from).ok_or_else(|| Error::protocol("no dot in a settlement"))?,
        context,
        token,
        // A settlement is rejected if it would miss a concurrent write.
        conflict: false,
        time: HybridTime(hybrid_time),
        revision: revision.map(Revision::from),
    })
}

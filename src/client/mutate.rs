//! Typed operations: counters, sets, maps, flags, maxima and minima.
//!
//! The operations of one mutation are applied atomically, and exactly once even if the call is
//! retried.

use crate::error::{Error, Result};
use crate::keyspace::{CallOptions, call_options, write_options};
use crate::types::{Dot, HybridTime, IntoBytes, Revision, WriteOutcome, proto_duration};
use crate::unchanged::{commit_of, write_if_unchanged};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::time::{Duration, SystemTime};
use tombolo_proto::v1;
use tombolo_proto::v1::operation::{Action, Expiration};

/// Operations on one key, in order. In a map, [`field`](Self::field) selects the target of those
/// that follow.
///
/// ```
/// use tombolo_client::Operations;
///
/// let visit = Operations::new()
///     .field(["visits"]).add(1)
///     .field(["pages"]).insert("/index.html")
///     .field(["last", "agent"]).assign("curl");
/// ```
#[derive(Clone, Debug, Default)]
pub struct Operations {
    path: Vec<String>,
    operations: Vec<v1::Operation>,
}

impl Operations {
    /// An empty list.
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies the following operations to this field of a map. An empty path is the value itself.
    pub fn field<I>(mut self, path: I) -> Self
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        self.path = path.into_iter().map(Into::into).collect();
        self
    }

    /// Adds to a counter; `amount` may be negative.
    #[expect(clippy::should_implement_trait, reason = "adds a number, not two `Operations`")]
    pub fn add(self, amount: i64) -> Self {
        self.push(Action::CounterAdd(amount))
    }

    /// Adds an element to a set.
    pub fn insert(self, element: impl IntoBytes) -> Self {
        self.insert_all([element])
    }

    /// Adds elements to a set.
    pub fn insert_all<I>(self, elements: I) -> Self
    where
        I: IntoIterator,
        I::Item: IntoBytes,
    {
        self.push(Action::SetAdd(set(elements)))
    }

    /// Removes an element from a set.
    pub fn remove(self, element: impl IntoBytes) -> Self {
        self.remove_all([element])
    }

    /// Removes elements from a set.
    pub fn remove_all<I>(self, elements: I) -> Self
    where
        I: IntoIterator,
        I::Item: IntoBytes,
    {
        self.push(Action::SetRemove(set(elements)))
    }

    /// Sets a register.
    pub fn assign(self, value: impl IntoBytes) -> Self {
        self.push(Action::Assign(value.into_bytes()))
    }

    /// Sets a flag.
    pub fn enable(self) -> Self {
        self.push(Action::Enable(true))
    }

    /// Clears a flag.
    pub fn disable(self) -> Self {
        self.push(Action::Enable(false))
    }

    /// Raises a maximum. Two values with only decimal digits are compared as numbers, and all others bytewise.
    pub fn maximum(self, value: impl IntoBytes) -> Self {
        self.push(Action::Maximum(value.into_bytes()))
    }

    /// Lowers a minimum. Values are compared as by [`maximum`](Self::maximum).
    pub fn minimum(self, value: impl IntoBytes) -> Self {
        self.push(Action::Minimum(value.into_bytes()))
    }

    /// Deletes the field and everything below it, or the whole value.
    pub fn delete(self) -> Self {
        self.push(Action::Delete(v1::Remove {}))
    }

    /// Applies a JSON merge patch to a document: see [`Keyspace::patch`](crate::Keyspace::patch).
    pub fn patch(self, patch: impl IntoBytes) -> Self {
        self.push(Action::MergePatch(patch.into_bytes()))
    }

    /// Makes the elements that the preceding operations write expire `ttl` after a node received
    /// them, unless they already have a deadline. A counter keeps the first deadline that it gets.
    /// A patch gives its whole document this deadline.
    ///
    /// Fails with `TTL_NOT_ALLOWED` for maxima, minima and bounded counters.
    pub fn ttl(self, ttl: Duration) -> Self {
        self.expiring(Expiration::Ttl(proto_duration(ttl)))
    }

    /// Like [`ttl`](Self::ttl), with a point in time. Also fails if that has passed.
    pub fn expire_at(self, time: SystemTime) -> Self {
        self.expiring(Expiration::ExpireTime(time.into()))
    }

    fn expiring(mut self, expiration: Expiration) -> Self {
        for operation in &mut self.operations {
            let removes = matches!(
                operation.action,
                Some(Action::SetRemove(_) | Action::Enable(false) | Action::Delete(_))
            );
            if !removes {
                operation.expiration.get_or_insert(expiration);
            }
        }
        self
    }

    /// Adds an operation in the form of the gRPC API.
    pub fn operation(mut self, operation: v1::Operation) -> Self {
        self.operations.push(operation);
        self
    }

    pub(crate) fn append(&mut self, later: Self) {
        self.operations.extend(later.operations);
    }

    pub(crate) fn into_proto(self) -> Vec<v1::Operation> {
        self.operations
    }

    fn push(mut self, action: Action) -> Self {
        let field_path = self.path.clone();
        self.operations.push(v1::Operation { field_path, action: Some(action), expiration: None });
        self
    }
}

fn set<I>(elements: I) -> v1::SetValue
where
    I: IntoIterator,
    I::Item: IntoBytes,
{
    let elements = elements.into_iter().map(IntoBytes::into_bytes).collect();
    v1::SetValue { elements, ..Default::default() }
}

/// A mutation that runs when awaited.
///
/// ```no_run
/// # async fn example(carts: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
/// use tombolo_client::Operations;
///
/// let cart = carts.get("ada").await?;
/// // Removes only what was read: an element added since stays.
/// carts.mutate("ada", Operations::new().delete()).context(&cart.context).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "does nothing unless awaited"]
pub struct Mutate {
    call: CallOptions,
    request: v1::MutateRequest,
    unchanged_since: Option<Bytes>,
}

call_options!(Mutate);
write_options!(Mutate);

impl Mutate {
    pub(crate) fn new(
        call: CallOptions,
        namespace: String,
        key: Bytes,
        operations: Operations,
    ) -> Self {
        let request = v1::MutateRequest {
            namespace,
            key,
            operations: operations.into_proto(),
            request_id: Some(call.client.next_request_id()),
            ..Default::default()
        };
        Self { call, request, unchanged_since: None }
    }

    /// As [`crate::Put::if_unchanged`]. Only for documents; each operation gets the result of the last.
    pub fn if_unchanged(mut self, context: impl IntoBytes) -> Self {
        self.unchanged_since = Some(context.into_bytes());
        self
    }

    /// As [`Operations::ttl`], for all operations.
    pub fn ttl(self, ttl: Duration) -> Self {
        self.expiring(Expiration::Ttl(proto_duration(ttl)))
    }

    /// As [`Operations::expire_at`], for all operations.
    pub fn expire_at(self, time: SystemTime) -> Self {
        self.expiring(Expiration::ExpireTime(time.into()))
    }

    fn expiring(mut self, expiration: Expiration) -> Self {
        let operations = Operations { path: Vec::new(), operations: self.request.operations };
        self.request.operations = operations.expiring(expiration).into_proto();
        self
    }

    /// Removes and replaces exactly what the reply with this context showed. Does not affect
    /// additions to counters.
    pub fn context(mut self, context: impl IntoBytes) -> Self {
        self.request.context = context.into_bytes();
        self
    }
}

impl IntoFuture for Mutate {
    type Output = Result<MutateOutcome>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { call, request, unchanged_since } = self;
        Box::pin(async move {
            if let Some(context) = unchanged_since {
                let (count, operations) = (request.operations.len(), request.operations);
                let action = v1::write::Action::Mutate(v1::Mutation { operations });
                let WriteOutcome { dot, context, token, conflict, time, revision } =
                    write_if_unchanged(&call, commit_of!(request, action, None), context).await?;
                let (sum, results) =
                    (None, vec![OperationResult { dot, sum: None, conflict }; count]);
                return Ok(MutateOutcome { dot, sum, results, context, token, time, revision });
            }
            let plan = call.write_plan(&request.key, request.ack_regions);
            MutateOutcome::try_from(call.write(plan, request).await?)
        })
    }
}

/// The outcome of a mutation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MutateOutcome {
    /// The write of the last operation.
    pub dot: Dot,
    /// The new sum of the last counter that was added to.
    pub sum: Option<i64>,
    /// One result per operation, in order.
    pub results: Vec<OperationResult>,
    /// Everything that the region has applied in the namespace, including this write.
    pub context: Bytes,
    /// Covers this write and everything that the session had seen.
    pub token: Bytes,
    pub time: HybridTime,
    pub revision: Option<Revision>,
}

/// The outcome of one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OperationResult {
    /// The operation's write. If a maximum or minimum did not change, the write that set it.
    pub dot: Dot,
    /// The counter's sum after the operation.
    pub sum: Option<i64>,
    /// For a register: whether concurrent assignments remain. Reads return the latest.
    pub conflict: bool,
}

impl TryFrom<v1::MutateResponse> for MutateOutcome {
    type Error = Error;

    fn try_from(reply: v1::MutateResponse) -> Result<Self> {
        let dot = |dot: Option<v1::Dot>| {
            dot.map(Dot::from).ok_or_else(|| Error::protocol("no dot in a mutation"))
        };
        let result = |it: v1::OperationResult| {
            Ok(OperationResult { dot: dot(it.dot)?, sum: it.sum, conflict: it.conflict })
        };
        let results: Vec<_> = reply.results.into_iter().map(result).collect::<Result<_>>()?;
        Ok(Self {
            dot: dot(reply.dot)?,
            sum: results.iter().rev().find_map(|result| result.sum),
            results,
            context: reply.context,
            token: reply.session_token,
            time: HybridTime(reply.hybrid_time),
            revision: reply.revision.map(Revision::from),
        })
    }
}

//! Deletes the keys with a prefix, in steps that the server takes.

use crate::client::Plan;
use crate::error::{Error, Result};
use crate::keyspace::Keyspace;
use crate::regions::Purpose;
use crate::retry::Safety;
use crate::router::Target;
use crate::types::IntoBytes;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use tombolo_proto::v1;

/// A deletion of many keys that runs when awaited or streamed: see [`Keyspace::delete_prefix`].
#[derive(Clone, Debug)]
#[must_use = "does nothing unless awaited or streamed"]
pub struct DeletePrefix {
    keys: Keyspace,
    /// `None` for all keys.
    prefix: Option<Bytes>,
    /// Empty to start with the first key.
    after: Bytes,
    is_dry_run: bool,
}

/// The outcome of a [`DeletePrefix`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeletePrefixOutcome {
    /// The number of keys that were found, and are gone.
    pub deleted: u64,
    /// The number of keys that were found, and still have a value because of a concurrent write.
    pub kept: u64,
}

/// Consecutive keys that a [`DeletePrefix`] has finished.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeletedPage {
    /// The keys that are gone or, in a dry run, would be deleted.
    pub deleted: Vec<Bytes>,
    /// The keys that still have a value because of a concurrent write.
    pub kept: Vec<Bytes>,
    /// The last key of both lists, for [`DeletePrefix::after`].
    pub last_key: Bytes,
}

impl Keyspace {
    /// Deletes the keys with a prefix, which must not be empty. Needs grants to read and write them.
    ///
    /// It removes only what it has seen at its start, so concurrent writes of all regions survive. It is not
    /// atomic. After an error, run it again, or continue [`after`](DeletePrefix::after) the last
    /// page. To wait for other regions, run it in a session, then call
    /// [`await_replication`](Self::await_replication).
    ///
    /// ```no_run
    /// # async fn example(keys: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
    /// let outcome = keys.delete_prefix("cache:").await?;
    /// println!("{} deleted, {} written again meanwhile", outcome.deleted, outcome.kept);
    /// # Ok(()) }
    /// ```
    pub fn delete_prefix(&self, prefix: impl IntoBytes) -> DeletePrefix {
        DeletePrefix { prefix: Some(prefix.into_bytes()), ..self.delete_all() }
    }

    /// Like [`delete_prefix`](Self::delete_prefix), for all keys of the namespace.
    pub fn delete_all(&self) -> DeletePrefix {
        DeletePrefix { keys: self.clone(), prefix: None, after: Bytes::new(), is_dry_run: false }
    }
}

impl DeletePrefix {
    /// Only keys after this one, in byte order.
    pub fn after(mut self, key: impl IntoBytes) -> Self {
        self.after = key.into_bytes();
        self
    }

    /// Only finds the keys, and deletes nothing.
    pub fn dry_run(mut self) -> Self {
        self.is_dry_run = true;
        self
    }

    /// Deletes the keys page by page, in byte order, while the stream is polled. It ends after an
    /// error; then some keys after the last page may be deleted, too.
    pub fn stream(self) -> impl Stream<Item = Result<DeletedPage>> + Send + Unpin + 'static {
        let Self { keys, prefix, after, is_dry_run } = self;
        let request = v1::DeletePrefixRequest {
            namespace: keys.name().to_owned(),
            all: prefix.is_none(),
            prefix: prefix.unwrap_or_default(),
            after_key: after,
            dry_run: is_dry_run,
            list_keys: true,
            client_number: keys.client.next_request_id().client,
            ..Default::default()
        };
        let first = Step { key: Bytes::new(), keys, request };
        let pages = stream::try_unfold(Some(first), |step| async move {
            match step {
                Some(step) => step.take().await.map(Some),
                None => Ok(None),
            }
        });
        pages.try_filter(|page| std::future::ready(!page.last_key.is_empty())).boxed()
    }
}

impl IntoFuture for DeletePrefix {
    type Output = Result<DeletePrefixOutcome>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.stream().try_fold(DeletePrefixOutcome::default(), |mut outcome, page| {
            outcome.add(&page);
            std::future::ready(Ok(outcome))
        }))
    }
}

impl DeletePrefixOutcome {
    /// Adds the keys of a page.
    pub fn add(&mut self, page: &DeletedPage) {
        self.deleted += page.deleted.len() as u64;
        self.kept += page.kept.len() as u64;
    }
}

/// One call of a deletion.
struct Step {
    keys: Keyspace,
    request: v1::DeletePrefixRequest,
    /// The first key that it deletes; empty if it only finds keys.
    key: Bytes,
}

impl Step {
    /// Also returns the next step, if there is one.
    async fn take(self) -> Result<(DeletedPage, Option<Self>)> {
        let Self { keys, mut request, key } = self;
        if request.prefix.is_empty() && !request.all {
            return Err(Error::invalid("the prefix is empty; `delete_all` deletes all keys"));
        }
        let call = keys.new_call();
        let token = call.read_token()?;
        request.session_token = token.clone();
        let only_reads = key.is_empty();
        let key = if only_reads { request.prefix.clone() } else { key };
        let plan = Plan {
            target: Target::NodeOf(key.clone()),
            safety: if only_reads { Safety::Idempotent } else { Safety::Deduplicated },
            deadline: keys.client.deadline(None),
            // A step can take half of its time.
            may_wait: !only_reads,
        };
        let trip = call.trip(|| match only_reads {
            true => Purpose::Latest(key),
            false => Purpose::Write { key, is_conditional: false },
        });
        let reply = keys.client.call_on(trip, plan, request.clone(), |node, request| async move {
            node.kv().delete_prefix(request).await
        });
        let reply = call.handle_lost_writes(&token, Box::pin(reply).await).await?;
        call.observe(&token, &reply.session_token);
        let page = DeletedPage {
            deleted: reply.deleted_keys,
            kept: reply.kept_keys,
            last_key: reply.last_key,
        };
        request.page_token = reply.page_token;
        let has_next = !request.page_token.is_empty();
        Ok((page, has_next.then_some(Self { keys, request, key: reply.next_key })))
    }
}

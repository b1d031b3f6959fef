//! Transactions: a function reads and writes, and one commit checks that nothing it has read has changed.
//!
//! Invariants:
//! * A result or error of the function is returned only if all its reads were current at one moment.
//! * Only a commit whose checks have failed is followed by another attempt. So the writes apply at most once.

use crate::commit::Commit;
use crate::error::{Error, Result};
use crate::keyspace::Keyspace;
use crate::merge::MergedResult;
use crate::mutate::Operations;
use crate::types::{Consistency, IntoBytes};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_backoff::Backoff;
use tombolo_proto::v1::TransactionAttempt;

/// The pauses after conflicts, for servers that give out no turns. They stay short, because a client that has won does not
/// pause at all.
const PAUSE_FIRST: Duration = Duration::from_millis(3);
const PAUSE_MAX: Duration = Duration::from_millis(50);

type Function<'a, T, E> = dyn FnMut(Transaction) -> BoxFuture<'a, Result<T, E>> + Send + 'a;

/// A transaction that runs when awaited: see [`Keyspace::transaction`].
#[must_use = "does nothing unless awaited"]
pub struct RunTransaction<'a, T, E> {
    keys: Keyspace,
    function: Box<Function<'a, T, E>>,
    deadline: Option<Duration>,
    ack_regions: u32,
}

/// One attempt of a transaction. Its writes stay in the client until the function returns.
#[derive(Clone, Debug)]
pub struct Transaction {
    keys: Keyspace,
    until: Instant,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    reads: BTreeMap<Bytes, MergedResult>,
    writes: BTreeMap<Bytes, Write>,
}

#[derive(Debug)]
enum Write {
    Put(Bytes, Option<Duration>),
    Delete,
    Mutate(Operations),
}

impl Keyspace {
    /// Runs a function, and commits its writes if no key that it has read has changed. Otherwise it runs the
    /// function again, so that must have no other effects. An error of the function writes nothing.
    ///
    /// It can use 128 reads and writes in total. Transactions that conflict take turns. At the deadline, repeated conflicts end with the reason
    /// `CONFLICT_MOVED`.
    ///
    /// ```no_run
    /// # async fn example(keys: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
    /// let is_new = keys
    ///     .transaction(|tx| async move {
    ///         if tx.get("email/ada@example.com").await?.is_some() {
    ///             return Ok(false);
    ///         }
    ///         tx.put("email/ada@example.com", "7");
    ///         tx.put("user/7", "Ada");
    ///         Ok::<_, tombolo_client::Error>(true)
    ///     })
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn transaction<'a, T, E, F>(
        &self,
        mut function: impl FnMut(Transaction) -> F + Send + 'a,
    ) -> RunTransaction<'a, T, E>
    where
        F: Future<Output = Result<T, E>> + Send + 'a,
    {
        let function = Box::new(move |attempt| function(attempt).boxed());
        RunTransaction { keys: self.clone(), function, deadline: None, ack_regions: 0 }
    }
}

impl<T, E: From<Error>> RunTransaction<'_, T, E> {
    /// Bounds the reads and commits of all attempts.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// As [`Commit::ack_regions`].
    pub fn ack_regions(mut self, regions: u32) -> Self {
        self.ack_regions = regions;
        self
    }

    async fn run(mut self) -> Result<T, E> {
        let until = Instant::now() + self.keys.client.deadline(self.deadline);
        let (mut pauses, mut attempts, mut turn) =
            (Backoff::new(PAUSE_FIRST, PAUSE_MAX), 0, Bytes::new());
        loop {
            let attempt = Transaction { keys: self.keys.clone(), until, state: Arc::default() };
            let (begun, result) = (Instant::now(), (self.function)(attempt.clone()).await);
            let State { reads, mut writes } = Arc::into_inner(attempt.state)
                .ok_or_else(|| {
                    Error::invalid(
                        "a transaction must not outlive its function; nothing was written",
                    )
                })?
                .into_inner();
            if result.is_err() {
                writes.clear();
            }
            let only_reads = writes.is_empty();
            // One read is current by itself, but only a commit passes the turn on.
            let is_current = only_reads && reads.len() <= 1;
            if is_current && (turn.is_empty() || reads.is_empty()) {
                return result;
            }
            let commit =
                self.keys.commit().deadline(until.saturating_duration_since(Instant::now()));
            let commit = commit.ack_regions(if only_reads { 0 } else { self.ack_regions });
            let commit = reads.into_values().fold(commit, |it, MergedResult { read, .. }| {
                it.check_context(read.key, read.context)
            });
            let duration_ms = begun.elapsed().as_millis().try_into().unwrap_or(u32::MAX);
            let attempt = Some(TransactionAttempt { turn, duration_ms });
            let changed = match writes.into_iter().fold(commit, add_write).send(attempt).await {
                _ if is_current => return result,
                Ok((outcome, _)) if outcome.committed => return result,
                Ok((outcome, next)) => {
                    turn = next;
                    outcome.failed.into_iter().next().map(|it| it.key).unwrap_or_default()
                }
                Err(error) if only_reads => return Err(error.without_effect().into()),
                Err(error) => return Err(error.into()),
            };
            attempts += 1;
            let pause = if turn.is_empty() { pauses.next_pause() } else { Duration::ZERO };
            // A commit that runs into the deadline would have an unknown outcome.
            if until <= Instant::now() + pause + 2 * begun.elapsed() {
                let text = format!(
                    "the transaction has met a conflict in each of {attempts} attempts, last at key `{}`; nothing was written",
                    changed.escape_ascii()
                );
                return Err(Error::refused("CONFLICT_MOVED", text).into());
            }
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
        }
    }
}

impl<'a, T: Send + 'a, E: From<Error> + Send + 'a> IntoFuture for RunTransaction<'a, T, E> {
    type Output = Result<T, E>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl<T, E> std::fmt::Debug for RunTransaction<'_, T, E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RunTransaction")
            .field("namespace", &self.keys.name())
            .finish_non_exhaustive()
    }
}

fn add_write(commit: Commit, (key, write): (Bytes, Write)) -> Commit {
    match write {
        Write::Put(value, None) => commit.put(key, value),
        Write::Put(value, Some(ttl)) => commit.put_for(key, value, ttl),
        Write::Delete => commit.delete(key),
        Write::Mutate(operations) => commit.mutate(key, operations),
    }
}

impl Transaction {
    /// The value that this attempt has written, or else the stored one. `None` if the key is absent.
    ///
    /// # Errors
    /// As [`read`](Self::read); also if the key has several values that nothing merges, or this attempt has mutated it.
    pub async fn get(&self, key: impl IntoBytes) -> Result<Option<Bytes>> {
        let key = key.into_bytes();
        let refused =
            |cause: &str| Err(Error::invalid(format!("key `{}` {cause}", key.escape_ascii())));
        match self.state.lock().writes.get(&key) {
            Some(Write::Put(value, _)) => return Ok(Some(value.clone())),
            Some(Write::Delete) => return Ok(None),
            Some(Write::Mutate(_)) => {
                return refused("was mutated in this transaction; read it before");
            }
            None => {}
        }
        let read = self.read(&key).await?;
        if read.is_unresolved() {
            return refused("has several concurrent values; `read` returns all");
        }
        Ok(read.value().cloned())
    }

    /// The stored versions of a key, without the writes of this attempt. A second read returns the same.
    ///
    /// # Errors
    /// As any read. Typed values are refused, because no check covers them.
    pub async fn read(&self, key: impl IntoBytes) -> Result<MergedResult> {
        let key = key.into_bytes();
        if let Some(read) = self.state.lock().reads.get(&key) {
            return Ok(read.clone());
        }
        let get = self.keys.get(&key).consistency(Consistency::Linearizable);
        let read =
            get.deadline(self.until.saturating_duration_since(Instant::now())).merged().await?;
        if read.read.typed().is_some() {
            return Err(Error::refused(
                "TYPE_MISMATCH",
                "a transaction can mutate a typed value, but not read it",
            ));
        }
        Ok(self.state.lock().reads.entry(key).or_insert(read).clone())
    }

    /// Stores a value. It replaces an earlier write of the key in this attempt, and so do the other writes.
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) {
        self.write(key, Write::Put(value.into_bytes(), None));
    }

    /// Stores a value that expires `ttl` after the commit.
    pub fn put_for(&self, key: impl IntoBytes, value: impl IntoBytes, ttl: Duration) {
        self.write(key, Write::Put(value.into_bytes(), Some(ttl)));
    }

    pub fn delete(&self, key: impl IntoBytes) {
        self.write(key, Write::Delete);
    }

    /// Applies typed operations or a patch, after those that this attempt already has for the key.
    ///
    /// # Errors
    /// If this attempt has put or deleted the key.
    pub fn mutate(&self, key: impl IntoBytes, operations: Operations) -> Result<()> {
        match self
            .state
            .lock()
            .writes
            .entry(key.into_bytes())
            .or_insert(Write::Mutate(Operations::new()))
        {
            Write::Mutate(earlier) => earlier.append(operations),
            Write::Put(..) | Write::Delete => {
                return Err(Error::invalid(
                    "a transaction cannot mutate a key that it has put or deleted",
                ));
            }
        }
        Ok(())
    }

    fn write(&self, key: impl IntoBytes, write: Write) {
        self.state.lock().writes.insert(key.into_bytes(), write);
    }
}

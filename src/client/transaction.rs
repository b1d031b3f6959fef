//! Transactions: a function reads and writes, and one commit checks that nothing it has read has changed.
//!
//! Invariants:
//! * A result or error of the function is returned only if all its reads were current at one moment.
//! * Only a commit whose checks have failed is followed by another attempt. So the writes apply at most once.
//!
//! Plain writes take no turns, so a slow function could fail forever. If it only reads, its keys are therefore read and
//! checked without it, and it then runs on that *snapshot*.
//!
//! * `reads`: what an attempt has read, and the checks for that.

mod reads;

use self::reads::Reads;
pub use self::reads::TransactionScan;
use crate::client::deadline_error;
use crate::commit::Commit;
use crate::error::{Error, Result};
use crate::keyspace::Keyspace;
use crate::merge::MergedResult;
use crate::mutate::Operations;
use crate::types::IntoBytes;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_backoff::Backoff;
use tombolo_proto::v1::{CommitRequest, CommitResponse, TransactionAttempt};

/// The pauses after conflicts, for servers that give out no turns. They stay short, because a client that has won does not
/// pause at all.
const PAUSE_FIRST: Duration = Duration::from_millis(3);
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// A commit waits for its turn only while this much time is left, besides that for another attempt.
const WAIT_MARGIN: Duration = Duration::from_millis(500);
/// A commit is not sent with less time than this, or than a tenth of the transaction's. Its outcome would be unknown.
const COMMIT_TIME_MIN: Duration = Duration::from_millis(100);
/// A function may run this long after the deadline, so that a read which ends then can report its own error.
const FUNCTION_GRACE: Duration = Duration::from_millis(250);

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
    /// Reads that were current at one moment.
    snapshot: Reads,
    reads: Reads,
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
    /// It can read 1,024 keys, and write 128. Transactions that conflict take turns. At the deadline, repeated conflicts
    /// end with the reason `CONFLICT_MOVED`.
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
        let deadline = self.keys.client.deadline(self.deadline);
        let until = Instant::now() + deadline;
        let (mut pauses, mut attempts, mut turn) =
            (Backoff::new(PAUSE_FIRST, PAUSE_MAX), 0, Bytes::new());
        let (mut snapshot, mut stale) = (Reads::default(), None);
        loop {
            let state = State { snapshot: std::mem::take(&mut snapshot), ..State::default() };
            let state = Arc::new(Mutex::new(state));
            let (attempt, begun) =
                (Transaction { keys: self.keys.clone(), until, state }, Instant::now());
            // `None` if the attempt only takes a snapshot.
            let result = match stale.take() {
                None => {
                    let run = (self.function)(attempt.clone());
                    let run = tokio::time::timeout_at(until + FUNCTION_GRACE, run);
                    Some(run.await.map_err(|_| out_of_time())?)
                }
                Some(stale) => attempt.read_again(stale).await.map(|()| None)?,
            };
            let state = Arc::into_inner(attempt.state).ok_or_else(|| {
                Error::invalid("a transaction must not outlive its function; nothing was written")
            })?;
            let mut state = state.into_inner();
            if matches!(result, Some(Err(_))) {
                state.writes.clear();
            }
            let only_reads = state.writes.is_empty();
            let is_current = only_reads && state.reads.are_current(&state.snapshot);
            let has_time = Instant::now() + COMMIT_TIME_MIN.min(deadline / 10) < until;
            if !is_current && !has_time {
                return Err(out_of_time().into());
            }
            let mut conflict = None;
            // Only a commit passes the turn on.
            if !is_current || (has_time && !turn.is_empty() && !state.reads.is_empty()) {
                let commit =
                    self.keys.commit().ack_regions(if only_reads { 0 } else { self.ack_regions });
                let commit = state.reads.add_checks(commit);
                let commit = state.writes.into_iter().fold(commit, add_write);
                let duration_ms = begun.elapsed().as_millis().try_into().unwrap_or(u32::MAX);
                let attempt = attempt_with(std::mem::take(&mut turn), duration_ms, until);
                let left = until.saturating_duration_since(Instant::now());
                match commit.deadline(left).send(Some(attempt)).await {
                    _ if is_current => {}
                    Ok((outcome, next, waited)) => {
                        turn = next;
                        conflict = (!outcome.committed).then_some((outcome, waited));
                    }
                    Err(error) if only_reads => return Err(error.without_effect().into()),
                    Err(error) => return Err(error.into()),
                }
            }
            let Some((outcome, waited)) = conflict else {
                let Some(result) = result else {
                    snapshot = state.reads;
                    continue;
                };
                return result;
            };
            attempts += 1;
            let pause = if turn.is_empty() { pauses.next_pause() } else { Duration::ZERO };
            // A commit that runs into the deadline would have an unknown outcome.
            // A first snapshot may be much faster than the function.
            let times = if only_reads && attempts == 1 { 0 } else { 2 };
            if until <= Instant::now() + pause + times * begun.elapsed().saturating_sub(waited) {
                let changed =
                    outcome.failed.into_iter().next().map(|it| it.key).unwrap_or_default();
                let text = format!(
                    "the transaction has met a conflict in each of {attempts} attempts, last at key `{}`; nothing was written",
                    changed.escape_ascii()
                );
                return Err(Error::refused("CONFLICT_MOVED", text).into());
            }
            stale = only_reads.then_some(state.reads);
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
        }
    }
}

fn attempt_with(turn: Bytes, duration_ms: u32, until: Instant) -> TransactionAttempt {
    let needed = 2 * Duration::from_millis(duration_ms.into()) + WAIT_MARGIN;
    TransactionAttempt { turn, duration_ms, can_wait: Instant::now() + needed < until }
}

/// The same commit again, if its turn has not come.
pub(crate) fn after_wait(
    commit: &CommitRequest,
    reply: &CommitResponse,
    until: Instant,
) -> Option<CommitRequest> {
    let duration_ms = commit.attempt.as_ref().filter(|_| reply.keep_waiting)?.duration_ms;
    let attempt = Some(attempt_with(reply.turn.clone(), duration_ms, until));
    Some(CommitRequest { attempt, ..commit.clone() })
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

fn out_of_time() -> Error {
    let note = "the transaction has no time left for its commit; nothing was written";
    deadline_error(None, false).with_note(note)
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
        self.read_key(key.into_bytes(), false).await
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

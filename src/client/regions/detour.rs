//! Keeps a namespace's calls in the region to which a failover has led, until a preferred region has the
//! writes that the client has made there.
//!
//! A check in the background asks the region of the detour who has these writes. A busy client always has some
//! that are under way. So once the preferred region keeps up, new calls wait for the last ones.
//!
//! Invariants:
//! * A check ends a detour only while calls wait, no write runs, and all tokens are confirmed.
//! * One job runs at a time, and only a job removes tokens.
//!
//! Not here: leaving a detour whose region has failed (`trip`).

use super::plan;
use crate::client::{Client, deadline_error};
use crate::error::Result;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use tombolo_proto::v1;

/// The lag up to which a region keeps up, and the pause after a check that has failed.
const CHECK_TIME: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A node joins this many tokens into one.
const JOIN_COUNT: usize = 256;

/// The latest detour of each namespace.
#[derive(Default)]
pub(super) struct Detours(Mutex<BTreeMap<Arc<str>, Arc<Detour>>>);

pub(super) struct Detour {
    /// The position of the region in the client's list.
    pub(super) region: usize,
    client: Client,
    namespace: Arc<str>,
    state: Mutex<DetourState>,
    /// Held during a job.
    job: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct DetourState {
    /// The session tokens of the writes that are not confirmed.
    tokens: Vec<Bytes>,
    running_writes: usize,
    calls_wait: bool,
    has_ended: bool,
    failed_at: Option<Instant>,
}

/// A write in the region of a detour. The detour lasts at least until it is dropped.
pub(super) struct DetourWrite(Arc<Detour>);

impl Detours {
    pub(super) fn of(&self, namespace: &str) -> Option<Arc<Detour>> {
        self.0.lock().get(namespace).filter(|detour| !detour.state.lock().has_ended).cloned()
    }

    /// Begins a write in a region other than the first holder.
    pub(super) fn begin_write(
        &self,
        namespace: &Arc<str>,
        region: usize,
        client: &Client,
    ) -> DetourWrite {
        let mut detours = self.0.lock();
        if let Some(detour) = detours.get(namespace).filter(|detour| detour.region == region) {
            let mut state = detour.state.lock();
            if !state.has_ended {
                state.running_writes += 1;
                return DetourWrite(detour.clone());
            }
        }
        let detour = Arc::new(Detour {
            region,
            client: client.clone(),
            namespace: namespace.clone(),
            state: Mutex::new(DetourState { running_writes: 1, ..Default::default() }),
            job: Arc::default(),
        });
        detours.insert(namespace.clone(), detour.clone());
        DetourWrite(detour)
    }
}

impl DetourWrite {
    pub(super) fn add(&self, token: Bytes) {
        let mut state = self.0.state.lock();
        state.tokens.push(token);
        if JOIN_COUNT <= state.tokens.len() {
            drop(state);
            self.0.start_job(None);
        }
    }
}

impl Drop for DetourWrite {
    fn drop(&mut self) {
        self.0.state.lock().running_writes -= 1;
    }
}

impl Detour {
    /// After a write has gone elsewhere, because the detour's region has failed.
    pub(super) fn abandon(&self) {
        self.state.lock().has_ended = true;
    }

    /// Whether calls may return to the region `preferred`. Waits only for the end of a check that is about to succeed.
    pub(super) async fn ends(self: &Arc<Self>, preferred: &str, until: Instant) -> bool {
        let failed_at = self.state.lock().failed_at;
        if failed_at.is_none_or(|time| CHECK_TIME <= time.elapsed()) {
            self.start_job(Some(preferred.to_owned()));
        }
        let calls_wait = self.state.lock().calls_wait;
        if calls_wait {
            drop(timeout_at(until, self.job.lock()).await);
        }
        self.state.lock().has_ended
    }

    /// Checks the region `preferred`, or only joins the tokens. Does nothing while a job runs.
    fn start_job(self: &Arc<Self>, preferred: Option<String>) {
        let Ok(job) = self.job.clone().try_lock_owned() else { return };
        let detour = self.clone();
        tokio::spawn(async move {
            let result = match preferred {
                Some(preferred) => detour.check(&preferred).await,
                None => detour.join(Instant::now() + CHECK_TIME).await.map(drop),
            };
            if let Err(error) = result {
                let mut state = detour.state.lock();
                state.calls_wait = false;
                state.failed_at = Some(Instant::now());
                // The writes are lost, or their namespace is gone.
                state.has_ended |= !error.is_retryable();
            }
            drop(job);
        });
    }

    async fn check(&self, preferred: &str) -> Result<()> {
        let mut until = Instant::now() + CHECK_TIME;
        while Instant::now() < until {
            if let Some(token) = self.join(until).await? {
                while !self.holders_of(&token, until).await?.iter().any(|name| name == preferred) {
                    sleep(POLL_INTERVAL).await;
                }
                self.state.lock().tokens.remove(0);
            }
            {
                let mut state = self.state.lock();
                if !state.calls_wait {
                    state.calls_wait = true;
                    until = Instant::now() + CHECK_TIME;
                } else if state.tokens.is_empty() && state.running_writes == 0 {
                    state.has_ended = true;
                    return Ok(());
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(deadline_error(None, false))
    }

    /// Replaces the present tokens by one, which stays the first.
    async fn join(&self, until: Instant) -> Result<Option<Bytes>> {
        let mut left = self.state.lock().tokens.len();
        while 1 < left {
            let count = left.min(JOIN_COUNT);
            let session_tokens = self.state.lock().tokens[..count].to_vec();
            let request = v1::JoinSessionsRequest { session_tokens, ..Default::default() };
            let reply = self.client.call(plan(until), request, |node, request| async move {
                node.kv().join_sessions(request).await
            });
            let joined = reply.await?.session_token;
            self.state.lock().tokens.splice(..count, [joined]);
            left -= count - 1;
        }
        Ok(self.state.lock().tokens.first().cloned())
    }

    /// The other regions that have what a token covers. Fails from `until` on.
    async fn holders_of(&self, token: &Bytes, until: Instant) -> Result<Vec<String>> {
        let request = v1::AwaitReplicationRequest {
            namespace: self.namespace.to_string(),
            session_token: token.clone(),
            regions: 0,
        };
        let reply = self.client.call(plan(until), request, |node, request| async move {
            node.kv().await_replication(request).await
        });
        Ok(reply.await?.regions)
    }
}

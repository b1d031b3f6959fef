//! A local copy of the keys with a prefix, which a background task keeps up to date from a watch.
//!
//! Invariant: events take effect together with the token that covers them. So the copy can be saved at
//! any moment, and never has a part of a response.
//!
//! Not here: what an event does to the copy, and its saved form (`contents`).

mod contents;

use self::contents::Contents;
use crate::error::{Error, Result};
use crate::keyspace::Keyspace;
use crate::types::IntoBytes;
use crate::watch::{Watch, WatchEvent, WatchStream};
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tombolo_proto::v1::Rule;

/// The reasons for which a mirror cannot continue from its token, as after a restore.
const TOKEN_REFUSALS: [&str; 2] = ["RESUME_TOKEN_INVALID", "RESUME_TOKEN_MISMATCH"];

/// A complete copy, and the watch that continues it.
type Ready = (Contents, WatchStream);

/// A mirror that starts when awaited: see [`Keyspace::mirror`].
#[must_use = "does nothing unless awaited"]
pub struct StartMirror {
    keys: Keyspace,
    watch: Watch,
    saved: Option<String>,
}

/// A local copy of keys that follows their changes. Clones share the copy; dropping the last one ends
/// its watch.
#[derive(Clone)]
pub struct Mirror {
    contents: watch::Receiver<Contents>,
    /// What has ended the watch.
    failure: Arc<OnceLock<Error>>,
}

impl Keyspace {
    /// Copies keys into memory, and follows their changes in the background. Needs the rule `lww`.
    /// Returns when the copy has every write that the region had acknowledged before the call.
    ///
    /// ```no_run
    /// # async fn example(keys: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
    /// let mut config = keys.mirror().prefix("app/").await?;
    /// loop {
    ///     println!("the limit is {:?}", config.get("app/limit"));
    ///     config.changed().await?;
    /// }
    /// # }
    /// ```
    pub fn mirror(&self) -> StartMirror {
        StartMirror { keys: self.clone(), watch: self.watch(), saved: None }
    }
}

impl StartMirror {
    /// Only keys with this prefix.
    pub fn prefix(mut self, prefix: impl IntoBytes) -> Self {
        self.watch = self.watch.prefix(prefix);
        self
    }

    /// Starts with what [`Mirror::save`] has returned for the same namespace and prefix, in any region.
    /// The mirror is then ready as soon as a node has accepted it, and catches up in the background. If
    /// the node refuses it, the mirror starts with a new snapshot. So does a running mirror, which keeps its
    /// values until that snapshot has ended.
    pub fn resume(mut self, saved: impl Into<String>) -> Self {
        self.saved = Some(saved.into());
        self
    }

    /// As [`Watch::give_up_after`].
    pub fn give_up_after(mut self, limit: Duration) -> Self {
        self.watch = self.watch.give_up_after(limit);
        self
    }

    async fn run(self) -> Result<Mirror> {
        let saved = self.saved.as_deref().map(Contents::from_saved).transpose()?;
        self.check_rule(saved.is_some()).await?;
        if let Some(saved) = saved {
            let stream = self.watch.clone().resume(saved.token.clone()).stream();
            match when_ready(saved, stream).await {
                Err(error) if is_token_refused(&error) => {
                    tracing::warn!(%error, "a saved mirror is replaced by a new snapshot");
                }
                result => return result.map(|it| self.into_mirror(it)),
            }
        }
        let ready = self.snapshot().await?;
        Ok(self.into_mirror(ready))
    }

    /// With `local`, it needs no quorum if the node knows the namespace.
    async fn check_rule(&self, local: bool) -> Result<()> {
        let rule = match self.keys.read_rule(local).await {
            Err(Error::NotFound { .. }) if local => self.keys.rule().await?,
            rule => rule?,
        };
        if rule == Rule::Lww {
            return Ok(());
        }
        let text = format!("a mirror needs the rule `lww`, which `{}` lacks", self.keys.name());
        Err(Error::refused("TYPE_MISMATCH", text))
    }

    async fn snapshot(&self) -> Result<Ready> {
        let stream = self.watch.clone().snapshot().linearizable().stream();
        when_ready(Contents::default(), stream).await
    }

    fn into_mirror(mut self, (contents, stream): Ready) -> Mirror {
        // A later snapshot follows a restore, which may have lost what the session has seen.
        self.watch = self.watch.without_session();
        let (sender, contents) = watch::channel(contents);
        let mirror = Mirror { contents, failure: Arc::default() };
        let failure = mirror.failure.clone();
        tokio::spawn(async move {
            tokio::select! {
                Err(error) = self.follow(stream, &sender) => {
                    tracing::warn!(%error, "a mirror has stopped following its keys");
                    failure.set(error).ok();
                }
                () = sender.closed() => {}
            }
        });
        mirror
    }

    async fn follow(
        &self,
        mut stream: WatchStream,
        sender: &watch::Sender<Contents>,
    ) -> Result<Infallible> {
        loop {
            match next_batch(&mut stream).await {
                Ok((events, token)) => sender.send_if_modified(|it| it.apply(events, token)),
                Err(error) if is_token_refused(&error) => {
                    tracing::warn!(%error, "a mirror takes a new snapshot");
                    // The namespace may have been created again.
                    self.check_rule(true).await?;
                    let (contents, next) = self.snapshot().await?;
                    stream = next;
                    sender.send_if_modified(|it| {
                        std::mem::replace(it, contents).entries() != it.entries()
                    })
                }
                Err(error) => return Err(error),
            };
        }
    }
}

impl IntoFuture for StartMirror {
    type Output = Result<Mirror>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl std::fmt::Debug for StartMirror {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StartMirror").field("namespace", &self.keys.name()).finish_non_exhaustive()
    }
}

impl Mirror {
    /// The value of a key, which includes the prefix. `None` if the key is absent or has expired.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Bytes> {
        self.contents.borrow().get(key.as_ref())
    }

    /// All keys with their values, as the copy has them at one moment.
    pub fn entries(&self) -> BTreeMap<Bytes, Bytes> {
        self.contents.borrow().entries()
    }

    /// Waits until the copy has changed since this method last returned, or since the start. Cancel safe.
    ///
    /// # Errors
    /// What has ended the watch, such as the deletion of the namespace. The copy keeps its last state.
    pub async fn changed(&mut self) -> Result<()> {
        let result = self.contents.changed().await;
        let stopped = || Error::invalid("the runtime of the mirror has shut down");
        result.map_err(|_| self.failure.get().cloned().unwrap_or_else(stopped))
    }

    /// The keys, their values and the position of the watch as text, for [`StartMirror::resume`].
    pub fn save(&self) -> String {
        self.contents.borrow().save()
    }
}

impl std::fmt::Debug for Mirror {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mirror").field("failure", &self.failure.get()).finish_non_exhaustive()
    }
}

fn is_token_refused(error: &Error) -> bool {
    error.reason().is_some_and(|it| TOKEN_REFUSALS.contains(&it))
}

/// Waits for the end of a snapshot or, with saved contents, for the first response.
async fn when_ready(mut contents: Contents, mut stream: WatchStream) -> Result<Ready> {
    let is_resumed = !contents.token.is_empty();
    loop {
        let (events, token) = next_batch(&mut stream).await?;
        let is_last =
            |it: &WatchEvent| matches!(it, WatchEvent::SnapshotDone { shards_left: 0, .. });
        let is_ready = is_resumed || events.iter().any(is_last);
        contents.apply(events, token);
        if is_ready {
            return Ok((contents, stream));
        }
    }
}

/// The events up to the next token, and that token.
async fn next_batch(stream: &mut WatchStream) -> Result<(Vec<WatchEvent>, Bytes)> {
    let mut events = Vec::new();
    while let Some(item) = stream.try_next().await? {
        match item.event {
            // The watch has gone back to its last token, so the rest of these events will not follow.
            WatchEvent::Checkpoint { .. } => events.clear(),
            event => events.push(event),
        }
        if let Some(token) = item.token {
            return Ok((events, token));
        }
    }
    Err(Error::protocol("the watch has ended without an error"))
}

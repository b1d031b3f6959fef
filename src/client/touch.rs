//! Gives a value a new time to live.
//!
//! The client reads the value, and writes it again if the key still holds it. If the key has changed
//! meanwhile, it starts over with what the key holds then. A counter has an operation for this.

use crate::error::{Error, Result};
use crate::keyspace::{Keyspace, data};
use crate::mutate::Operations;
use crate::retry::Pauses;
use crate::types::{Consistency, Dot, IntoBytes, proto_duration};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_proto::v1::{
    self,
    write::{Action, Expiration},
};

/// A change of a value's time to live that runs when awaited: see [`Keyspace::touch`].
#[derive(Clone, Debug)]
#[must_use = "does nothing unless awaited"]
pub struct Touch {
    keys: Keyspace,
    key: Bytes,
    ttl: Duration,
    ack_regions: u32,
    is_forced: bool,
}

/// The outcome of a [`Touch`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TouchOutcome {
    /// The value has the new time to live, and this dot.
    Touched(Dot),
    /// The key has no value. Nothing was written.
    Absent,
    /// The key has this many concurrent values, which one write cannot keep. Nothing was written.
    InConflict(usize),
}

impl Keyspace {
    /// Makes the value of a key expire `ttl` from now. Needs grants to read and write the key.
    /// A counter keeps its sum, whatever other regions do. Other typed values fail with the reason
    /// `TYPE_MISMATCH`, because each element has its own deadline; see [`Operations::ttl`].
    ///
    /// It never overwrites a write or undoes a deletion in this region. Under `lww`, that also holds
    /// for concurrent writes of other regions, because the value keeps its place in the order of
    /// writes. Under `siblings` and `json` it does not, so in a cluster with other regions it fails
    /// with the reason `TOUCH_MAY_REVIVE`, unless it is [`force`](Touch::force)d.
    ///
    /// The result is a new version, which earlier contexts and dots do not cover. So it can also
    /// survive a concurrent [`delete_prefix`](Self::delete_prefix), in any region.
    ///
    /// ```no_run
    /// # async fn example(sessions: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
    /// use std::time::Duration;
    /// use tombolo_client::TouchOutcome;
    ///
    /// if sessions.touch("ada", Duration::from_secs(1800)).await? == TouchOutcome::Absent {
    ///     println!("log in again");
    /// }
    /// # Ok(()) }
    /// ```
    pub fn touch(&self, key: impl IntoBytes, ttl: Duration) -> Touch {
        Touch { keys: self.clone(), key: key.into_bytes(), ttl, ack_regions: 0, is_forced: false }
    }
}

impl Touch {
    /// As [`Put::ack_regions`](crate::Put::ack_regions).
    pub fn ack_regions(mut self, regions: u32) -> Self {
        self.ack_regions = regions;
        self
    }

    /// Allows a touch under `siblings` or `json` although there are other regions. They see a put of the
    /// value, which remains next to what they write concurrently, and despite their concurrent deletion.
    pub fn force(mut self) -> Self {
        self.is_forced = true;
        self
    }

    async fn run_on_counter(self) -> Result<TouchOutcome> {
        let action = Some(v1::operation::Action::CounterTouch(v1::Touch {}));
        let touch = Operations::new().operation(v1::Operation { action, ..Default::default() });
        let commit = self.keys.commit().check_present(&self.key).ack_regions(self.ack_regions);
        let reply = commit.mutate(&self.key, touch.ttl(self.ttl)).await?;
        Ok(reply.results.first().map_or(TouchOutcome::Absent, |it| TouchOutcome::Touched(it.dot)))
    }

    async fn run(self) -> Result<TouchOutcome> {
        let rule = self.keys.rule().await?;
        if rule == v1::Rule::Counter {
            return self.run_on_counter().await;
        }
        let Self { keys, key, ttl, ack_regions, is_forced } = self;
        let (is_lww, name) = match rule {
            v1::Rule::Lww => (true, "lww"),
            v1::Rule::Siblings => (false, "siblings"),
            v1::Rule::Json => (false, "json"),
            _ => {
                let text =
                    format!("the typed values of namespace `{}` cannot be touched", keys.name());
                return Err(Error::refused("TYPE_MISMATCH", text));
            }
        };
        if !is_lww && !is_forced && keys.has_other_regions().await? {
            let text = format!(
                "under `{name}`, a touch would revive a value that another region replaces or \
                 deletes concurrently; force it if that is acceptable"
            );
            return Err(Error::refused("TOUCH_MAY_REVIVE", text));
        }
        let (until, mut pauses) = (Instant::now() + keys.client.deadline(None), Pauses::default());
        loop {
            let got = keys.get(&key).consistency(Consistency::Linearizable).await?;
            let version = match &got.versions[..] {
                [] => return Ok(TouchOutcome::Absent),
                [version] => version,
                versions => return Ok(TouchOutcome::InConflict(versions.len())),
            };
            let dot = if rule == v1::Rule::Json {
                // These patches change nothing, and need not carry an object's fields.
                let is_object = version.value.starts_with(b"{");
                let patch = if is_object { "{}".into() } else { version.value.clone() };
                // A document keeps its context when it expires.
                let commit = keys.commit().check_present(&key).check_context(&key, &got.context);
                let commit = commit.mutate(&key, Operations::new().patch(patch).ttl(ttl));
                let reply = commit.ack_regions(ack_regions).await?;
                reply.committed.then(|| reply.results.first().map(|result| result.dot))
            } else {
                let write = v1::Write {
                    key: key.clone(),
                    context: Bytes::new(),
                    action: Some(Action::Put(data(version.value.clone()))),
                    expiration: Some(Expiration::Ttl(proto_duration(ttl))),
                };
                let reply =
                    keys.replace_values(&[(version.dot, write)], is_lww, ack_regions).await?;
                reply.committed.then(|| Some(reply.results.first()?.dot?.into()))
            };
            if let Some(dot) = dot {
                let dot = dot.ok_or_else(|| Error::protocol("no dot in a write result"))?;
                return Ok(TouchOutcome::Touched(dot));
            }
            let pause = pauses.next(None);
            if Instant::now() + pause >= until {
                let text = "the key was written again during every attempt until the deadline";
                return Err(Error::refused("KEY_BUSY", text));
            }
            tokio::time::sleep(pause).await;
        }
    }
}

impl IntoFuture for Touch {
    type Output = Result<TouchOutcome>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

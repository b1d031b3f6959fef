//! Sessions: causal consistency for one user, across calls and regions.
//!
//! The token of a reply covers the request's token and everything that the reply shows. The session
//! joins the tokens of concurrent calls, so the order of replies does not matter.
//!
//! Tokens are opaque. Servers authenticate them; joining needs no key.
//!
//! Invariants:
//! * A reply whose token cannot be joined does not fail its call; the token is kept separately.
//! * While there are such tokens, reads are rejected, because they could miss writes that the
//!   session has seen.

use crate::error::{Error, Result};
use crate::keyspace::Keyspace;
use crate::types::{Consistency, ReadLevel};
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::Instant;
use tombolo_core::codec::DecodeError;
use tombolo_core::token::merge;

/// Everything that one user has seen. Clones share it.
///
/// ```no_run
/// # async fn example(us: tombolo_client::Client, eu: tombolo_client::Client)
/// # -> Result<(), tombolo_client::Error> {
/// let session = us.session();
/// us.namespace("default").put("k", "v").session(&session).await?;
/// // In another region; another process would continue from `session.token()`:
/// eu.namespace("default").get("k").session(&session).await?;
/// # Ok(()) }
/// ```
///
/// A reply's token cannot always be joined to the session's: it may come from another cluster, or
/// more than 1,024 calls may have run concurrently. The call succeeds all the same, but later reads
/// and waits of the session fail with [`Error::Invalid`], because they could miss what the token
/// covers. They work again once the reply to a write has made room for the token, or in a new
/// session; every reply carries a token to start one from.
#[derive(Clone, Debug, Default)]
pub struct Session {
    tokens: Arc<Mutex<Tokens>>,
    consistency: Option<ReadLevel>,
}

/// The joined tokens of all replies.
#[derive(Debug, Default)]
struct Tokens {
    token: Bytes,
    /// Tokens that could not be joined to `token`. If full, some are missing.
    unjoined: Vec<Bytes>,
}

const UNJOINED_TOKENS_MAX: usize = 1024;

impl Session {
    /// An empty session.
    pub fn new() -> Self {
        Self::default()
    }

    /// Continues a session from its token, for example one from a cookie. The first server that
    /// receives the token verifies it.
    pub fn from_token(token: impl Into<Bytes>) -> Self {
        let tokens = Tokens { token: token.into(), unjoined: Vec::new() };
        Self { tokens: Arc::new(Mutex::new(tokens)), consistency: None }
    }

    /// Sets the default consistency of reads through this handle. Otherwise, they are linearizable,
    /// and also return everything that the session has seen.
    ///
    /// [`Consistency::Local`] ignores what the session has seen.
    #[must_use]
    pub fn with_consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = Some(ReadLevel::Regional(consistency));
        self
    }

    /// Like [`with_consistency`](Self::with_consistency), for [global](crate::Get::global) reads.
    #[must_use]
    pub fn with_global_reads(mut self) -> Self {
        self.consistency = Some(ReadLevel::Global);
        self
    }

    pub(crate) fn consistency(&self) -> Option<ReadLevel> {
        self.consistency
    }

    /// The current token; empty if the session is.
    pub fn token(&self) -> Bytes {
        self.tokens.lock().token.clone()
    }

    /// The token for a read.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the token does not cover everything that the session has seen.
    pub(crate) fn read_token(&self) -> Result<Bytes> {
        let tokens = self.tokens.lock();
        let Some(unjoined) = tokens.unjoined.first() else { return Ok(tokens.token.clone()) };
        let cause = match join(&tokens.token, unjoined) {
            Ok(_) => "too many concurrent calls".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(Error::invalid(format!(
            "the session token does not cover every reply, so a read could miss data: {cause}"
        )))
    }

    /// Adds everything that another session has seen, for example that of a message's sender.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the token is malformed; the session is then unchanged.
    pub fn merge(&self, token: &Bytes) -> Result<()> {
        let mut tokens = self.tokens.lock();
        let joined = join(&tokens.token, token);
        tokens.token = joined.map_err(|error| Error::invalid(format!("session token: {error}")))?;
        Ok(())
    }

    /// Gives up the guarantees for everything that the session has seen of one namespace, and keeps
    /// those for the others. Later reads may miss the session's own writes.
    ///
    /// After a forced failover, a session that has seen a write which only the former home has gets
    /// `SESSION_NOT_CAUGHT_UP` until that region is back, or until this is called.
    ///
    /// Only a server can change a token, so this is a call. A concurrent call of the session that
    /// ends later brings the forgotten part back.
    ///
    /// # Errors
    /// As any read; the session is then unchanged. The reason `SESSION_BUSY` if concurrent calls have
    /// changed it during every attempt until the deadline.
    pub async fn forget(&self, namespace: &Keyspace) -> Result<()> {
        let until = Instant::now() + namespace.client.deadline(None);
        let (id, call) = (namespace.id().await?, namespace.new_call());
        while Instant::now() < until {
            let sent = self.token();
            let time_left = until.saturating_duration_since(Instant::now());
            if sent.is_empty()
                || self.replace(&sent, call.trim_token(&sent, vec![id], time_left).await?)
            {
                return Ok(());
            }
        }
        let text = "other calls changed the session during every attempt until the deadline";
        Err(Error::refused("SESSION_BUSY", text))
    }

    /// Adds the token of a reply. It covers `sent`, the token of the request.
    pub(crate) fn observe(&self, sent: &Bytes, reply: &Bytes) {
        if !reply.is_empty() {
            self.tokens.lock().add(sent, reply);
        }
    }

    /// Replaces `sent` by `remaining`, which omits some writes. Returns false if the token has changed.
    pub(crate) fn replace(&self, sent: &Bytes, remaining: Bytes) -> bool {
        let mut tokens = self.tokens.lock();
        let is_current = tokens.token == *sent;
        if is_current {
            tokens.token = remaining;
        }
        is_current
    }

    /// Adds a token that covers no other.
    pub(crate) fn add(&self, token: &Bytes) {
        self.observe(&Bytes::new(), token);
    }
}

impl Tokens {
    fn add(&mut self, sent: &Bytes, reply: &Bytes) {
        // The server has joined `sent`, and no other reply has arrived since.
        if self.token.is_empty() || self.token == *sent || self.token == *reply {
            self.token = reply.clone();
        } else if !self.try_join(reply) {
            self.unjoined.push(reply.clone());
            self.unjoined.truncate(UNJOINED_TOKENS_MAX);
            return;
        }
        // The new token may cover the unjoined ones, or leave room for them.
        if self.unjoined.len() < UNJOINED_TOKENS_MAX {
            let unjoined = std::mem::take(&mut self.unjoined);
            self.unjoined = unjoined.into_iter().filter(|token| !self.try_join(token)).collect();
        }
    }

    /// Returns whether the tokens could be joined.
    fn try_join(&mut self, token: &Bytes) -> bool {
        join(&self.token, token).map(|joined| self.token = joined).is_ok()
    }
}

fn join(left: &Bytes, right: &Bytes) -> Result<Bytes, DecodeError> {
    merge(&[left, right])
}

#[cfg(test)]
mod tests {
    use super::*;
    use tombolo_core::id::{Actor, NamespaceId, RegionId, ShardId};
    use tombolo_core::token::{SessionToken, TOKEN_SET_MAX, TokenKey};
    use tombolo_core::vector::VersionVector;

    fn covering(namespaces: impl IntoIterator<Item = usize>) -> Bytes {
        let seen: VersionVector =
            [(Actor { region: RegionId(1), incarnation: 1 }, 1)].into_iter().collect();
        let mut token = SessionToken::default();
        for namespace in namespaces {
            let namespace = NamespaceId(u32::try_from(namespace).expect("small"));
            token.observe(namespace, ShardId(0), &seen);
        }
        token.encode(&TokenKey::without_secret("test"))
    }

    #[test]
    fn an_unjoined_token_is_joined_when_a_reply_leaves_room() {
        let tokens: Vec<Bytes> = (0..TOKEN_SET_MAX + 2).map(|it| covering([it])).collect();
        let (joined, more) = tokens.split_at(TOKEN_SET_MAX);
        let joined: Vec<&[u8]> = joined.iter().map(|token| &token[..]).collect();
        let token_set = merge(&joined).expect("a token set");
        let session = Session::from_token(token_set.clone());
        more.iter().for_each(|token| session.add(token));
        assert_eq!(session.token(), token_set);
        assert!(matches!(session.read_token(), Err(Error::Invalid { .. })));

        session.observe(&token_set, &covering(0..TOKEN_SET_MAX));
        let token = session.read_token().expect("the token covers everything again");
        let everything = covering(0..tokens.len());
        assert_eq!(join(&token, &everything), Ok(everything));
    }

    #[test]
    fn reads_are_rejected_while_a_token_cannot_be_joined() {
        let session = Session::from_token(covering([1]));
        for number in 0..2 * UNJOINED_TOKENS_MAX {
            session.add(&Bytes::from(format!("junk {number}")));
        }
        session.observe(&session.token(), &covering([1, 2]));
        assert_eq!(session.token(), covering([1, 2]));
        let error = session.read_token().expect_err("the token is incomplete");
        assert!(error.to_string().contains("could miss"), "{error}");
    }
}

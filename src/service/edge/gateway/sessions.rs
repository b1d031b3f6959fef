//! The session tokens of requests and responses.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    DecodeError, NamespaceId, ShardId, VersionVector, catalog::Namespace, token::SessionToken,
    witness::Witnesses,
};
use tombolo_shard::{
    Shard,
    witnesses::{lost_write, without},
};
use tonic::Status;

use crate::{
    ask::{Question, ask_leaves, decode, encode, unreadable},
    gateway::{Gateway, halfway_to},
    reason::Reason,
    status::{token_error_status, with_token},
};

/// How long the hosts of a session's shards have to say which writes are lost.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

impl Gateway {
    /// Decodes a session token.
    pub fn session(&self, token: &Bytes) -> Result<SessionToken, Status> {
        SessionToken::decode(self.token_key(), token).map_err(|error| match error {
            DecodeError::TooLarge { actual, limit, .. } => Reason::SessionTokenTooLarge.status(
                format!("the session token has {actual} bytes or parts; the limit is {limit}"),
                &[("max", limit.to_string())],
            ),
            error => token_error_status(Reason::SessionTokenInvalid, &error),
        })
    }

    /// Encodes a session's token, without deleted namespaces.
    ///
    /// Namespaces are numbered in ascending order, and the catalog's changes arrive in causal
    /// order. So an unknown number below a known one belongs to a deleted namespace. Higher numbers
    /// are kept, because the namespace may not have arrived yet. While the catalog is being
    /// repaired, all are kept, because its records arrive in any order.
    pub fn session_token(&self, mut session: SessionToken) -> Bytes {
        let catalog = self.shards().catalog().current();
        let is_unknown = |id| NamespaceId::FIRST_ASSIGNED <= id && catalog.with_id(id).is_none();
        if session.iter().any(|(id, ..)| is_unknown(id)) {
            let store = self.shards().catalog_shard().store();
            let newest =
                Some(catalog.highest_id()).filter(|_| store.is_exact(NamespaceId::CATALOG));
            session
                .remove_namespaces(|id| is_unknown(id) && newest.is_some_and(|newest| id < newest));
        }
        self.witness_session(&mut session, None);
        session.encode(self.token_key())
    }

    /// Adds the writes that a request has seen to a session, and encodes its token.
    pub fn token(
        &self,
        mut session: SessionToken,
        namespace: &Namespace,
        shard: ShardId,
        seen: &VersionVector,
    ) -> Bytes {
        session.observe(namespace.id, shard, seen);
        self.session_token(session)
    }

    /// If a status reports lost writes, adds a session token without them.
    pub async fn with_valid_token(
        &self,
        status: Status,
        session: &SessionToken,
        deadline: Instant,
    ) -> Status {
        if Reason::of(&status) != Some(Reason::SeenWritesLost) {
            return status;
        }
        // On the heap, because few requests get here.
        let remaining = Box::pin(self.without_lost_writes(session, deadline)).await;
        with_token(&status, "session_token", &self.session_token(remaining))
    }

    /// The session without writes that were lost with their region. Only a holder of a namespace can
    /// tell which those are. It keeps all writes of a shard that does not answer, which weakens no guarantee.
    pub async fn without_lost_writes(
        &self,
        session: &SessionToken,
        deadline: Instant,
    ) -> SessionToken {
        let part = |(namespace, id, seen)| {
            let own = session.witnesses_in(namespace).find(|&(of, _)| of == id);
            let witnesses = own.map(|(_, witnesses)| encode(witnesses)).unwrap_or_default();
            Seen { witnesses, ..Seen::new(namespace, id, seen) }
        };
        let parts = session.iter().map(part);
        let question = SurvivingWrites { parts: parts.collect() };
        let map = self.topology().splits.map();
        let shards: BTreeSet<_> = session.iter().flat_map(|(_, id, _)| map.leaves_of(id)).collect();
        let until = halfway_to(deadline).min(Instant::now() + ASK_TIMEOUT);
        let mut remaining = session.clone();
        for (id, answer) in ask_leaves(self, shards, &question, until).await.answered {
            for part in answer.parts {
                if let Ok(seen) = VersionVector::from_bytes(part.writes) {
                    remaining.limit(map.tree(), NamespaceId(part.namespace), id, &seen);
                }
            }
        }
        remaining
    }
}

/// The parts of a session. The answer has what remains of those that have lost writes.
#[derive(Clone, prost::Message)]
pub struct SurvivingWrites {
    #[prost(message, repeated, tag = "1")]
    parts: Vec<Seen>,
}

#[derive(Clone, prost::Message)]
struct Seen {
    #[prost(uint32, tag = "1")]
    namespace: u32,
    #[prost(uint32, tag = "2")]
    shard: u32,
    /// A version vector.
    #[prost(bytes = "bytes", tag = "3")]
    writes: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    witnesses: Bytes,
}

impl Seen {
    fn new(namespace: NamespaceId, shard: ShardId, writes: &VersionVector) -> Self {
        Self {
            namespace: namespace.0,
            shard: shard.0.into(),
            writes: writes.to_bytes(),
            witnesses: Bytes::new(),
        }
    }
}

impl Question for SurvivingWrites {
    const NAME: &'static str = "surviving writes";
    type Answer = Self;
    type Context = Gateway;

    async fn answer(&self, _: &Gateway, shard: &Shard, deadline: Instant) -> Result<Self, Status> {
        let mut required = BTreeMap::<NamespaceId, (VersionVector, Witnesses)>::new();
        for part in &self.parts {
            let id = ShardId(part.shard.try_into().map_err(|_| unreadable())?);
            if shard.topology().tree().overlap(id, shard.id()) {
                let seen =
                    VersionVector::from_bytes(part.writes.clone()).map_err(|_| unreadable())?;
                let (writes, witnesses) = required.entry(NamespaceId(part.namespace)).or_default();
                writes.join(&seen);
                witnesses.join(&decode(&part.witnesses)?);
            }
        }
        // The system namespaces stay in the catalog's shard.
        required.retain(|id, _| !id.is_system() || shard.id() == shard.topology().catalog_shard());
        let mut parts = Vec::new();
        for (namespace, (seen, witnesses)) in required {
            if !shard.policies().holds(namespace) {
                continue;
            }
            let mut surviving = shard.restore().surviving_part(namespace, &seen);
            if let Some(lost) = lost_write(shard, namespace, &witnesses, deadline).await {
                surviving = Some(without(surviving.as_ref().unwrap_or(&seen), lost));
            }
            // The namespace may be erased meanwhile.
            if let Some(surviving) = surviving.filter(|_| shard.policies().holds(namespace)) {
                parts.push(Seen::new(namespace, shard.id(), &surviving));
            }
        }
        Ok(Self { parts })
    }
}

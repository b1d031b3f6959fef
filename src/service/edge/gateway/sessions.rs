//! The session tokens of requests and responses.

use bytes::Bytes;
use tombolo_core::{
    DecodeError, NamespaceId, ShardId, VersionVector, catalog::Namespace, token::SessionToken,
};
use tonic::Status;

use crate::edge::{
    gateway::Gateway,
    reason::Reason,
    status::{token_error_status, with_token},
};

impl Gateway {
    /// Decodes a session token.
    pub(crate) fn session(&self, token: &Bytes) -> Result<SessionToken, Status> {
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
    pub(crate) fn session_token(&self, mut session: SessionToken) -> Bytes {
        let catalog = self.shards.catalog().current();
        let is_unknown = |id| NamespaceId::FIRST_ASSIGNED <= id && catalog.with_id(id).is_none();
        if session.iter().any(|(id, ..)| is_unknown(id)) {
            let store = self.shards.catalog_shard().store();
            let known = catalog.iter().map(|namespace| namespace.id);
            let newest = known.max().filter(|_| store.is_exact(NamespaceId::CATALOG));
            session
                .remove_namespaces(|id| is_unknown(id) && newest.is_some_and(|newest| id < newest));
        }
        session.encode(self.token_key())
    }

    /// Adds the writes that a request has seen to a session, and encodes its token.
    pub(crate) fn token(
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
    pub(crate) fn with_valid_token(&self, status: Status, session: &SessionToken) -> Status {
        if Reason::of(&status) != Some(Reason::SeenWritesLost) {
            return status;
        }
        let token = self.session_token(self.without_lost_writes(session));
        with_token(&status, "session_token", &token)
    }

    /// The session without writes that were lost with their region. Only a holder of a namespace can
    /// tell which those are.
    pub(crate) fn without_lost_writes(&self, session: &SessionToken) -> SessionToken {
        let mut remaining = session.clone();
        for (namespace, id, seen) in session.iter() {
            let Some(shard) = self.shards().replica(id).ok().filter(|it| it.holds(namespace))
            else {
                continue;
            };
            // The namespace may have been erased meanwhile.
            if let Some(seen) = shard.surviving_part(namespace, seen)
                && shard.holds(namespace)
            {
                remaining.replace(namespace, id, seen);
            }
        }
        remaining
    }
}

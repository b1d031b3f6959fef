//! The session tokens of responses.

use bytes::Bytes;
use tombolo_core::{ShardId, VersionVector, catalog::Namespace, token::SessionToken};
use tonic::Status;

use crate::edge::{gateway::Gateway, reason::Reason, status::with_token};

impl Gateway {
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
            let Some(shard) = self.shards().get(id).filter(|it| it.holds(namespace)) else {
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

//! What a shard contributes to settling conflicts with a merge function.
//!
//! Not here: running the function (`tombolo-service`), and conflicts without one (`tombolo-upkeep`).

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    Command, Dot, HybridTime, MemberState, NamespaceId, Rule,
    command::{Settle, SettleMerged},
    policy::Recorded,
};

use crate::{error::ShardError, shard::Shard};

/// How an overdue conflict ends in a namespace with a merge function.
#[derive(Clone, Debug)]
pub enum Settlement {
    /// The function has merged the siblings with these dots under a version of the policy. `None`
    /// deletes the key.
    Merged { version: u64, inputs: Vec<Dot>, value: Option<Bytes> },
    /// There is nothing to merge: all siblings but one have expired, or are its duplicates. `since` is
    /// the time of the latest.
    Single { since: HybridTime },
}

impl Shard {
    /// Whether the recorded policy has a merge function, or the catalog's, which is recorded next.
    pub fn has_merge_function(&self, namespace: NamespaceId) -> bool {
        let listed = self.topology().policies.of(namespace);
        listed.is_some_and(|it| it.policy.version.settings.merge.is_some())
            || self.policy(namespace).is_some_and(|it| it.version().settings.merge.is_some())
    }

    /// The recorded policy, if this node settles conflicts of the namespace with its merge function.
    pub fn merging_policy(&self, namespace: NamespaceId) -> Option<Arc<Recorded>> {
        let recorded = self.policy(namespace)?;
        let settings = &recorded.version().settings;
        let merges = settings.merge.is_some() && settings.hold_ms.is_some();
        let is_active = || !self.is_sealed() && self.own_member().state == MemberState::Active;
        (merges && self.is_leader() && is_active() && self.holders().settles(namespace))
            .then_some(recorded)
    }

    /// Proposes a settlement, and returns whether the result of a function was written. It is not if the
    /// siblings or the policy have changed.
    ///
    /// Dropping the future does not cancel the settlement: once proposed, it may still be applied.
    ///
    /// # Errors
    /// As [`write`](Self::write).
    pub async fn settle(
        &self,
        namespace: NamespaceId,
        key: Bytes,
        settlement: Settlement,
        deadline: Instant,
    ) -> Result<bool, ShardError> {
        self.trust().require_trusted(deadline).await?;
        let (actor, time) = (self.actor(), self.next_timestamp(deadline).await?);
        // After an erasure, the key must not enter the log.
        self.policies().check_held(namespace)?;
        match settlement {
            Settlement::Merged { version, inputs, value } => {
                let settle = SettleMerged { namespace, actor, time, version, key, inputs, value };
                Ok(self.execute(settle, deadline).await?.0)
            }
            Settlement::Single { since } => {
                let (rule, keys) = (Rule::Siblings, vec![(key, since)]);
                let settle = Command::Settle(Settle { namespace, rule, actor, time, keys });
                self.propose(&settle, deadline).await.map(|_| false)
            }
        }
    }
}

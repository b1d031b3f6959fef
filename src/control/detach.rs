//! Makes a detached copy of a region the only region of its cluster, with the decisions that an operator
//! would take if all others were lost.
//!
//! Invariant: the regions are removed last, so their removal shows that nothing is left to do.

use std::time::Duration;

use tokio::time::Instant;
use tombolo_core::{
    MemberState, Rule,
    access::{Token, TokenId},
    catalog::Namespace,
    members::Decision,
    policy::{Author, EpochKind, FailoverMode},
};

use crate::{AccessError, CatalogError, Control, PolicyChange};

const STEP_TIMEOUT: Duration = Duration::from_secs(5);

fn deadline() -> Instant {
    Instant::now() + STEP_TIMEOUT
}

impl Control {
    /// Returns whether all other regions are removed. If not, the leader of the catalog's shard works on that.
    ///
    /// # Errors
    /// If a step must wait for the effect of an earlier one. Safe to repeat.
    pub async fn give_up_other_regions(&self) -> Result<bool, CatalogError> {
        let (topology, shard) = (self.shards.topology(), self.shards.catalog_shard());
        // Until then, the catalog may lack regions that are in the Raft log.
        let has_started = shard.trust().is_trusted();
        self.shards.reload_catalog()?;
        let mut others = topology.others();
        others.retain(|region| region.member().state != MemberState::Removed);
        if others.is_empty() || !shard.is_leader() {
            return Ok(has_started && others.is_empty());
        }
        shard.await_committed(deadline()).await?;
        for region in &others {
            self.catalog.decide(&region.name, &Decision::Fence, deadline()).await?;
        }
        if shard.own_member().state == MemberState::Regressed {
            self.catalog.decide(&topology.region_name, &Decision::Recover, deadline()).await?;
        }
        if !topology.is_catalog_home() {
            self.catalog.take_catalog(deadline()).await?;
        }
        let namespaces: Vec<_> = self.shards.catalog().current().iter().cloned().collect();
        let mut inherited = Ok(());
        for namespace in namespaces {
            // One namespace must not hold up the others.
            inherited = inherited.and(self.inherit(&namespace).await);
        }
        inherited?;
        for region in &others {
            self.catalog.decide(&region.name, &Decision::Remove, deadline()).await?;
        }
        Ok(false)
    }

    /// Returns whether none of these tokens works any more. If not, the leader of the catalog's shard revokes them.
    ///
    /// # Errors
    /// See [`AccessError`]. Safe to repeat.
    pub async fn revoke_tokens(&self, ids: &[TokenId]) -> Result<bool, AccessError> {
        let policy = self.shards.catalog().access_policy();
        let tokens = ids.iter().filter_map(|&id| policy.token(id));
        let working = Vec::from_iter(tokens.filter(|token| !token.disabled));
        if self.shards.catalog_shard().is_leader() {
            for &token in &working {
                let revoke = |present: Option<Token>| {
                    Ok(Token { disabled: true, ..present.unwrap_or_else(|| token.clone()) })
                };
                self.catalog.change_access(&token.id, deadline(), revoke).await?;
            }
        }
        Ok(working.is_empty())
    }

    /// Makes this region the home of all keys, and the heir of all rights, if it holds the namespace.
    async fn inherit(&self, namespace: &Namespace) -> Result<(), CatalogError> {
        let topology = self.shards.topology();
        let policy = topology.policies.in_force(namespace);
        let (own, writers) = (topology.region, &policy.writers);
        if !policy.version.holds(own) {
            return Ok(());
        }
        let change = PolicyChange {
            name: namespace.name.clone(),
            etag: String::new(),
            author: Author { comment: "detached from its cluster".to_owned(), ..Author::NONE },
            validate_only: false,
            attachments: Vec::new(),
        };
        // Such a home has no lease until it takes over from itself.
        let needs_majority = policy.version.settings.failover == FailoverMode::Auto
            && writers.epoch.kind() != EpochKind::Forced;
        for home in writers.homes.regions() {
            if home != own || needs_majority {
                self.catalog.force_failover(&change, Some(home), deadline()).await?;
            }
        }
        if namespace.rule == Rule::Bounded {
            for region in topology.regions().iter() {
                if region.id != own || region.member().incarnation > 1 {
                    self.catalog
                        .reclaim_rights(&change, (region.id, Some(own)), deadline())
                        .await?;
                }
            }
        }
        Ok(())
    }
}

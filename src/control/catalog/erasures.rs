//! Records erasures of keys ([`tombolo_core::erasure`]). Any region does so, without the catalog's home.

use std::time::Duration;

use tokio::time::Instant;
use tombolo_core::{
    Dot, HybridTime, MemberState, NamespaceId,
    command::WriteOutcome,
    erasure::{KeyErasure, Selection},
    level,
};
use tombolo_shard::ShardError;

use super::{CatalogError, CatalogWriter, delete, put, unchanged};

/// A new namespace gets its first daily erasure after this time.
const FIRST_DAILY_AFTER: Duration = Duration::from_secs(24 * 3600);
const DAILY_PER_COMMIT: usize = 64;

impl CatalogWriter {
    /// Records an erasure with this region's next number.
    ///
    /// # Errors
    /// See [`CatalogError`]. A repetition records another erasure with the same effect.
    pub async fn record_erasure(
        &self,
        namespace: NamespaceId,
        (selection, time): (Selection, HybridTime),
        place: Option<u16>,
        deadline: Instant,
    ) -> Result<KeyErasure, CatalogError> {
        let catalog = self.shards.catalog_shard();
        let _serialized = self.erasures.lock().await;
        self.read_latest_catalog(deadline).await?;
        let (view, actor) = (self.shards.topology().policies.current(), catalog.actor());
        let last = view.key_erasures.get(&namespace).map_or(0, |it| it.made.get(actor));
        let id = Dot { actor, seq: last + 1 };
        let place = place.filter(|_| level::ERASED_LOGS <= self.shards.topology().written_level());
        let erasure = KeyErasure { namespace, id, time, selection, place };
        let key = KeyErasure::catalog_key(namespace, erasure.id);
        let (checks, operations) =
            (vec![unchanged(&key, None)], vec![put(key, erasure.to_bytes())]);
        match self.commit(checks, operations, deadline).await? {
            WriteOutcome::Written(_) => Ok(erasure),
            // An earlier attempt has taken the number after its caller gave up.
            _ => Err(CatalogError::Overloaded),
        }
    }

    /// Records today's erasure of expired values for each namespace with a `max_ttl` whose first holder this region is.
    pub(crate) async fn record_daily_erasures(&self, timeout: Duration) -> Result<(), ShardError> {
        let (topology, catalog) = (self.shards.topology(), self.shards.catalog_shard());
        if !catalog.is_leader() || catalog.own_member().state != MemberState::Active {
            return Ok(());
        }
        let (view, now) = (topology.policies.current(), self.shards.clock().now());
        let mut due = Vec::new();
        for (&namespace, listed) in view.namespaces.iter() {
            let created_ms = view.created.get(&namespace).map_or(0, |it| it.physical_ms());
            let age = Duration::from_millis(now.physical_ms().saturating_sub(created_ms));
            let today = KeyErasure::daily(namespace, topology.region, now);
            let last =
                view.key_erasures.get(&namespace).map_or(0, |it| it.made.get(today.id.actor));
            if listed.policy.version.settings.retention.max_ttl_ms > 0
                && FIRST_DAILY_AFTER <= age
                && last < today.id.seq
                && catalog.holders().is_first(namespace)
            {
                due.push((today, last));
            }
        }
        for due in due.chunks(DAILY_PER_COMMIT) {
            let mut operations = Vec::new();
            for (today, last) in due {
                let key = |seq| KeyErasure::catalog_key(today.namespace, Dot { seq, ..today.id });
                operations.push(put(key(today.id.seq), today.to_bytes()));
                operations.extend((*last > 0).then(|| delete(key(*last))));
            }
            self.commit(Vec::new(), operations, Instant::now() + timeout).await?;
        }
        Ok(())
    }
}

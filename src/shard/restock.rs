//! Confirms the pending restocks of bounded counters. Only the leader knows what the others have applied.
//!
//! Not here: the rules ([`tombolo_core::bounded::restock`]), and the search for restocks that no request
//! waits for (`tombolo-upkeep`).

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    Actor, Dot, NamespaceId, RegionId, Rule,
    bounded::{
        Counter, Shortfall,
        restock::{Clearance, Mark},
        share_keys,
    },
    catalog::Namespace,
    command::{Write, WriteOutcome},
    typed::{Action, Mutation, SHARES_MAX},
};
use tombolo_storage::{ScanRange, ShardStore, StorageError};

use crate::{error::ShardError, shard::Shard};

impl Shard {
    /// A bounded counter on this replica.
    ///
    /// # Errors
    /// If the replica cannot be read.
    pub async fn counter(
        &self,
        namespace: NamespaceId,
        key: &Bytes,
    ) -> Result<Counter, ShardError> {
        let key = key.clone();
        self.read(move |store| read_counter(store, namespace, &key)).await
    }

    /// See [`Clearance::new`]. Without a policy, it covers nothing.
    pub fn clearance(&self, namespace: NamespaceId) -> (Clearance, Vec<RegionId>) {
        // First, so that the clearance is invalid if the policy changes meanwhile.
        let recorded = self.policy(namespace);
        let (local, members) = self.store().frontier_and_members(namespace);
        let Some(recorded) = recorded.filter(|it| it.check_read().is_ok()) else {
            return (Clearance { version: 0, members, upto: 0 }, Vec::new());
        };
        let seen = |other: Actor| {
            let mut seen = self.peers().reports(namespace).effective(other, &local);
            // Faster than a report, unless the region has written more than this one has applied.
            let acknowledged = self.peers().acknowledged(namespace, other);
            let is_applied = |(actor, seq): (Actor, u64)| {
                actor.region != other.region || seq <= local.get(actor)
            };
            if let Some(frontier) = acknowledged.filter(|it| it.iter().all(is_applied)) {
                seen.join(&frontier);
            }
            (other, seen.get(recorded.local))
        };
        let others = self.holders().required(namespace, &members, &local).into_iter().map(seen);
        Clearance::new(&recorded, &members, self.topology().joins, others)
    }

    /// The error of a write that has not got its rights, with the regions that pending restocks wait for.
    pub async fn lacks_rights(
        &self,
        namespace: NamespaceId,
        mut shortfall: Shortfall,
    ) -> ShardError {
        if let Some(account) = self.policy(namespace).and_then(|it| it.account())
            && let Ok(counter) = self.counter(namespace, &shortfall.key).await
            && counter.first_pending(account).is_some()
        {
            let awaited = self.clearance(namespace).1.into_iter();
            shortfall.awaited = awaited.map(|it| self.topology().region_name(it)).collect();
        }
        ShardError::LacksRights { shard: self.id(), shortfall }
    }

    /// Confirms the restocks of a counter that can be confirmed now. Returns whether it has written.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn confirm_restocks(
        &self,
        namespace: NamespaceId,
        key: &Bytes,
        deadline: Instant,
    ) -> Result<bool, ShardError> {
        let Some(recorded) = self.policy(namespace) else { return Ok(false) };
        let (clearance, _) = self.clearance(namespace);
        let action = Action::Confirm(Box::new(clearance.clone()));
        let mutation =
            Mutation { key: key.clone(), path: Vec::new(), action, context: None, expire: None };
        let key = key.clone();
        let due = self.read(move |store| {
            let has_receipt = |tag| {
                let receipt = Mark { key: key.clone(), tag: Some(tag) };
                Ok(store.record(namespace, &receipt.to_key())?.is_some())
            };
            let counter = read_counter(store, namespace, &key)?;
            counter.confirm((&recorded, &clearance.members), &clearance, u64::MAX, has_receipt)
        });
        if due.await?.is_none() {
            return Ok(false);
        }
        let empty = Write::new(&Namespace::default_namespace());
        let write = Write { namespace, rule: Rule::Bounded, mutations: vec![mutation], ..empty };
        Ok(matches!(self.write(&write, deadline).await?.outcome, WriteOutcome::Written(_)))
    }

    /// Confirms this region's restocks of a counter up to a write. Gives up at `until`, or when a region that
    /// this needs has no link.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn await_restocks(
        &self,
        (namespace, key): (NamespaceId, &Bytes),
        upto: Dot,
        until: Instant,
    ) -> Result<(), ShardError> {
        let account = self.policy(namespace).and_then(|it| it.account());
        let Some(account) = account.filter(|it| it.actor == upto.actor) else { return Ok(()) };
        while Instant::now() < until && self.is_leader() {
            let first = self.counter(namespace, key).await?.first_pending(account);
            let has_link = |&region: &RegionId| self.peers().has_link_from(region);
            if first.is_none_or(|seq| upto.seq < seq)
                || !self.clearance(namespace).1.iter().all(has_link)
            {
                break;
            }
            for region in self.clearance(namespace).1 {
                self.policies().send_at_once_to(namespace, region, until);
            }
            if !self.confirm_restocks(namespace, key, until).await? {
                self.pause(until).await;
            }
        }
        Ok(())
    }
}

fn read_counter(
    store: &ShardStore,
    namespace: NamespaceId,
    key: &[u8],
) -> Result<Counter, StorageError> {
    let keys = share_keys(key);
    let range = ScanRange { start: keys.start, end: Some(keys.end), reverse: false };
    let page = store.scan(namespace, &range, SHARES_MAX, usize::MAX)?;
    Ok(Counter::new(page.records.iter().map(|(key, record)| (key, record)), &store.members()))
}

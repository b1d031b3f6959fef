//! What operators see of damage, and what they can do about it.
//!
//! Not here: finding it (`tombolo-storage`), healing a replica (`tombolo-consensus`), and regaining records from other
//! regions (`tombolo-replication`).

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};
use tombolo_core::{
    Command, Member, MemberState, NamespaceId, ShardId,
    integrity::{ChangeIntegrity, IntegrityChange},
};
use tombolo_tasks::blocking;

use crate::{error::ShardError, shard::Shard, shards::Shards};

/// How long damage is reported after it was found, although it is healed.
const HEALED_AGE_MAX: Duration = Duration::from_hours(1);
/// How long a call waits for a reading.
const READING_WAIT: Duration = Duration::from_millis(300);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Damage to the data of a node. No text has keys or values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Damage {
    Healing(ShardId, String),
    Healed(Option<ShardId>, String),
    Disputed(ShardId),
    /// Only the shard's leader reports it.
    Lost(ShardId, NamespaceId),
}

/// By namespace: the id of its last reading, and whether the records have matched the tree. Closed when it has ended.
pub(crate) type Readings = Mutex<BTreeMap<NamespaceId, (u64, watch::Receiver<bool>)>>;

impl Shards {
    /// The damage that this node has now, or else the last that it has healed recently.
    pub fn damage(&self) -> Vec<Damage> {
        let (catalog, mut found) = (self.catalog().current(), Vec::new());
        for shard in self.local_replicas().filter(|it| !it.is_retired()) {
            found.extend(shard.store().finding().map(|it| Damage::Healing(shard.id(), it.text)));
            found.extend(shard.group().is_disputed().then_some(Damage::Disputed(shard.id())));
            let mut lost = shard.store().incomplete_namespaces();
            lost.retain(|&id| shard.is_leader() && shard.has_namespace(id));
            lost.retain(|&id| id.is_system() || catalog.with_id(id).is_some());
            found.extend(lost.into_iter().map(|id| Damage::Lost(shard.id(), id)));
        }
        let last = self.catalog_shard().store().store().last_damage();
        let last = last.filter(|(age, ..)| found.is_empty() && *age < HEALED_AGE_MAX);
        found.extend(last.map(|(_, shard, text)| Damage::Healed(shard, text)));
        found
    }
}

impl Shard {
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn change_integrity(
        &self,
        namespace: NamespaceId,
        change: IntegrityChange,
    ) -> Result<(), ShardError> {
        let command = ChangeIntegrity { namespace, local: self.actor(), change };
        let command = Command::ChangeIntegrity(Box::new(command));
        self.propose(&command, Instant::now() + PROPOSAL_TIMEOUT).await.map(drop)
    }

    /// Compares all records of a namespace with its tree, once for each `id`. Returns false until that has succeeded;
    /// it continues in the background while this node leads. A mismatch becomes a finding.
    pub async fn has_read(&self, namespace: NamespaceId, id: u64) -> bool {
        let mut reading = {
            let mut readings = self.inner.state.readings.lock();
            match readings.get(&namespace).map(|(last, it)| (*last, it.has_changed().is_ok(), it)) {
                Some((last, true, _)) if last != id => return false,
                Some((last, is_running, it)) if last == id && (is_running || *it.borrow()) => {
                    it.clone()
                }
                _ => {
                    let reading = self.start_reading(namespace);
                    readings.insert(namespace, (id, reading.clone()));
                    reading
                }
            }
        };
        matches!(tokio::time::timeout(READING_WAIT, reading.wait_for(|it| *it)).await, Ok(Ok(_)))
    }

    fn start_reading(&self, namespace: NamespaceId) -> watch::Receiver<bool> {
        let ((sender, reading), shard) = (watch::channel(false), self.clone());
        let read = blocking(move || {
            let (snapshot, mut is_leader) = (shard.store().namespace_snapshot(namespace), true);
            let result = snapshot.each_record(|_, _| {
                is_leader = shard.is_leader();
                is_leader
            });
            sender.send_replace(result.is_ok() && is_leader);
        });
        self.group().tasks().spawn_for_request("reading", read);
        reading
    }

    /// Stops the region's writes when a replica turns out to have led with a wrong frontier: other regions may have
    /// its writes under dots that the sound replicas use for different ones. Never returns.
    pub(crate) async fn follow_misleading(self) {
        loop {
            self.group().wait_until_misled().await;
            while self.own_member().state == MemberState::Active
                && !self.topology().peers().is_empty()
                && self.is_leader()
            {
                tracing::error!(shard = %self.id(), "a damaged replica has led; this region must be recovered");
                let regressed = Member { state: MemberState::Regressed, ..self.own_member() };
                let deadline = Instant::now() + PROPOSAL_TIMEOUT;
                if self.set_member(self.topology().region, regressed, deadline).await.is_err() {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
        }
    }
}

//! The keys of a running node: their status, and changes of the master key.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tombolo_encryption::{
    DataKeyId, DataKeyInfo, KeyError, KeySource, KeyUse, Keyring, MasterKeyId, MasterKeys,
};
use tombolo_proto::v1 as pb;
use tombolo_service::Encryption;
use tombolo_tasks::{Failure, Worker, blocking};

use super::start::Lock;

/// Time between two reads of the key file, and between two runs of the key command.
const FILE_INTERVAL: Duration = Duration::from_secs(2);
const COMMAND_INTERVAL: Duration = Duration::from_secs(300);

/// Clones share everything.
#[derive(Clone, Debug)]
pub(crate) struct NodeKeys {
    pub(super) keyring: Keyring,
    pub(super) status: Arc<Mutex<Status>>,
    pub(super) key_added: Arc<Notify>,
    source: KeySource,
    lock: Weak<Lock>,
    /// Keeps an earlier read of the source from overtaking a later one.
    reloading: Arc<tokio::sync::Mutex<()>>,
}

/// What the keyring itself does not know. Texts are empty if there is nothing to report.
#[derive(Debug, Default)]
pub(super) struct Status {
    pub(super) key_use: BTreeMap<DataKeyId, KeyUse>,
    pub(super) renewal_waits_for: &'static str,
    pub(super) renewal_problem: String,
    key_problem: String,
    /// The master keys that this process has replaced.
    former_keys: Vec<MasterKeyId>,
    /// The renewal that has created the newest data key, under the present master key; otherwise 0.
    renewal_id: u64,
}

/// Why the source is read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reload {
    Routine,
    /// The node then also goes back to a former key. An outdated file alone must not undo a change.
    Requested,
    /// The present key is lost, so the node takes any.
    Replacing,
}

impl NodeKeys {
    /// Gives the keyring the current master key. Blocks.
    pub(super) fn new(
        keyring: Keyring,
        source: KeySource,
        masters: MasterKeys,
        lock: Weak<Lock>,
    ) -> Self {
        let (status, key_added, reloading) = Default::default();
        let keys = Self { keyring, status, key_added, source, lock, reloading };
        // The status has the error. A node has to start also on a full disk.
        let _ = keys.apply(Ok(masters), Reload::Routine);
        keys
    }

    /// Reads the source periodically, and so also notices a key that the next start would lack. Never
    /// returns. Cancellation safe.
    pub(crate) async fn follow_source(self, worker: Worker) {
        let is_file = matches!(self.source, KeySource::File(_));
        let interval = if is_file { FILE_INTERVAL } else { COMMAND_INTERVAL };
        let mut worker = worker.after(interval).every(interval);
        while let Some(pass) = worker.next_pass().await {
            let reloaded = self.reload(Reload::Routine).await;
            // It is a problem of its own.
            pass.check(
                "reload the master key",
                reloaded.map_err(|it| Failure::new(it).expected_if(true)),
            );
        }
    }

    pub(super) fn is_renewing(&self) -> bool {
        1 < self.keyring.data_keys().len()
    }

    /// Keeps the directory locked during a change. A key command may outlast its node.
    pub(super) fn hold_lock(&self) -> Result<Arc<Lock>, String> {
        self.lock.upgrade().ok_or_else(|| "the node has stopped".to_owned())
    }

    async fn reload(&self, cause: Reload) -> Result<(), String> {
        let (keys, reloading) = (self.clone(), Arc::clone(&self.reloading).lock_owned().await);
        // In one piece, so that the status gets the result even if the caller has stopped waiting.
        blocking(move || {
            let _reloading = reloading;
            keys.reload_blocking(cause)
        })
        .await
    }

    fn reload_blocking(&self, cause: Reload) -> Result<(), String> {
        let masters = self.source.read();
        let is_same = masters.as_ref().is_ok_and(|it| it.ids()[0] == self.keyring.master_key());
        if is_same && self.status.lock().key_problem.is_empty() {
            return Ok(());
        }
        let _lock = self.hold_lock()?;
        self.apply(masters, cause)
    }

    /// Returns whether the master key has changed.
    fn change_to(&self, masters: &MasterKeys, cause: Reload) -> Result<bool, String> {
        let (present, ids) = (self.keyring.master_key(), masters.ids());
        let has_former = self.status.lock().former_keys.iter().any(|it| ids.contains(it));
        let changed = if cause == Reload::Replacing || (has_former && cause == Reload::Requested) {
            self.keyring.replace_master_key(masters)
        } else {
            self.keyring.use_master_keys(masters)
        };
        let has_changed = changed.map_err(|error| match error {
            KeyError::Wrong { .. } if has_former => format!(
                "{error}; put that key back, or run `tombolo ctl encryption reload` to go back to \
                 the earlier keys"
            ),
            KeyError::Wrong { .. } => format!("{error}; keep the old key below the new one, or if it is lost, run `tombolo ctl encryption reload --replace`"),
            _ => error.to_string(),
        })?;
        if has_changed {
            let mut status = self.status.lock();
            status.former_keys.push(present);
            status.renewal_id = 0;
        }
        Ok(has_changed)
    }

    /// Records and logs the result.
    fn apply(&self, masters: Result<MasterKeys, KeyError>, cause: Reload) -> Result<(), String> {
        let masters = masters.map_err(|error| error.to_string());
        let result = masters.and_then(|it| self.change_to(&it, cause));
        let problem = result.clone().err().unwrap_or_default();
        let earlier = std::mem::replace(&mut self.status.lock().key_problem, problem);
        let id = self.keyring.master_key();
        match &result {
            Ok(true) => tracing::info!(%id, "changed the master key"),
            Ok(false) if !earlier.is_empty() => {
                tracing::info!(%id, "the master key is usable again")
            }
            Err(error) if *error != earlier => {
                tracing::warn!(%id, %error, "cannot reload the master key; keeping the present one");
            }
            Ok(false) | Err(_) => {}
        }
        result.map(drop)
    }
}

#[tonic::async_trait]
impl Encryption for NodeKeys {
    fn status(&self) -> pb::NodeEncryption {
        let status = self.status.lock();
        let data_key = |DataKeyInfo { id, created_seconds }| {
            let KeyUse { files, bytes } = status.key_use.get(&id).copied().unwrap_or_default();
            let created = SystemTime::UNIX_EPOCH + Duration::from_secs(created_seconds);
            pb::DataKey { id, create_time: Some(created.into()), files, bytes }
        };
        let data_keys = Vec::from_iter(self.keyring.data_keys().into_iter().map(data_key));
        let waits_for = if 1 < data_keys.len() { status.renewal_waits_for } else { "" };
        pb::NodeEncryption {
            encrypted: true,
            master_key_id: self.keyring.master_key().to_string(),
            data_keys,
            renewal_waits_for: waits_for.to_owned(),
            renewal_problem: status.renewal_problem.clone(),
            key_problem: status.key_problem.clone(),
            renewal_id: status.renewal_id,
        }
    }

    async fn reload_master_key(&self) -> Result<(), String> {
        self.reload(Reload::Requested).await
    }

    async fn replace_master_key(&self) -> Result<(), String> {
        self.reload(Reload::Replacing).await
    }

    async fn renew_data_keys(&self, renewal_id: u64) -> Result<(), String> {
        // Otherwise, a master key that has leaked would protect the new data key.
        let reloaded = self.reload(Reload::Routine).await;
        reloaded.map_err(|error| format!("cannot read the master key first: {error}"))?;
        let (keys, reloading) = (self.clone(), Arc::clone(&self.reloading).lock_owned().await);
        if renewal_id != 0 && renewal_id == self.status.lock().renewal_id {
            return Ok(());
        }
        blocking(move || {
            let _reloading = reloading;
            let _lock = keys.hold_lock()?;
            let id = keys.keyring.add_data_key().map_err(|error| error.to_string())?;
            keys.status.lock().renewal_id = renewal_id;
            tracing::info!(id, "rewriting all files with a new data key");
            keys.key_added.notify_one();
            Ok(())
        })
        .await
    }
}

//! Changes the keys of encrypted nodes. The evidence comes from their files, not from their reports.

use super::Cluster;
use crate::report::Violation;
use anyhow::{Context, anyhow};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tombolo_encryption::{DataKeyId, Keyring};

/// Time limit for a change of the master key, and for a renewal.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Much shorter than a renewal.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Cluster {
    /// The hosts of a region on which an encrypted node runs.
    pub(crate) fn encrypted_hosts(&self, region: &str) -> Vec<String> {
        let running = self.running_nodes();
        let hosts = self.layout.nodes_of(region).map(|host| host.name.clone());
        hosts
            .filter(|it| running.contains(&&**it) && self.plan.encrypts(self.node_id(it)))
            .collect()
    }

    pub(crate) fn add_master_key(&self, host: &str) -> anyhow::Result<()> {
        Ok(self.node(host)?.key_file().add_key()?)
    }

    pub(crate) async fn reload_master_key(&self, host: &str) -> anyhow::Result<()> {
        self.change_keys(host, "reload").await
    }

    /// Waits until the node uses its newest master key, and destroys the others. Returns its id.
    pub(crate) async fn finish_master_key(&self, host: &str) -> anyhow::Result<String> {
        let file = self.node(host)?.key_file();
        let id = file.current_id()?;
        let is_used = |keyring: &Keyring| keyring.master_key().to_string() == id;
        self.wait_for_keyring(host, is_used)
            .await
            .context(Violation("a new master key is not used"))?;
        file.remove_old_keys()?;
        Ok(id)
    }

    /// Begins to replace a data key, unless the node has done so.
    pub(crate) async fn begin_renewal(&self, host: &str, old: DataKeyId) -> anyhow::Result<()> {
        if self.keyring(host)?.active_key() == old {
            self.change_keys(host, "renew").await?;
        }
        Ok(())
    }

    /// Returns as soon as the node has a newer data key.
    pub(crate) async fn wait_for_renewal(&self, host: &str, old: DataKeyId) -> anyhow::Result<()> {
        self.wait_for_keyring(host, |keyring| keyring.active_key() > old).await
    }

    /// Waits until the node has destroyed this data key and all before it.
    pub(crate) async fn finish_renewal(&self, host: &str, old: DataKeyId) -> anyhow::Result<()> {
        let is_gone = |keyring: &Keyring| keyring.data_keys().iter().all(|key| key.id > old);
        self.wait_for_keyring(host, is_gone).await.context(Violation("a renewal does not end"))
    }

    pub(crate) fn keyring(&self, host: &str) -> anyhow::Result<Keyring> {
        let node = self.node(host)?;
        Ok(node.key_file().open_keyring(&node.data_dir())?)
    }

    async fn change_keys(&self, host: &str, command: &str) -> anyhow::Result<()> {
        let id = self.node_id(host).to_string();
        self.run(host, &["ctl", "encryption", command, "--node", &id]).await.map(drop)
    }

    async fn wait_for_keyring(
        &self,
        host: &str,
        is_expected: impl Fn(&Keyring) -> bool,
    ) -> anyhow::Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        while !is_expected(&self.keyring(host)?) {
            if Instant::now() > deadline {
                let status = self.try_run(host, &["ctl", "encryption", "status"]).await?;
                return Err(anyhow!("{host}: {}", String::from_utf8_lossy(&status.stdout)));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

//! Replaces the root CA, and with it every certificate, while the cluster runs.

use super::{Effect, FaultInjector};
use anyhow::Context;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;

/// Time for all processes to load changed certificates. The nodes look for them every second.
pub(crate) const LOAD_TIME: Duration = Duration::from_secs(3);
const EXPIRY: &str = "tombolo_tls_certificate_expiry_timestamp_seconds";

impl FaultInjector {
    /// Replaces the root in the three steps of `tombolo cert`. Finally, nodes refuse everyone who
    /// still has an old certificate.
    pub(super) async fn replace_root(&self, effect: &mut Effect) -> anyhow::Result<String> {
        let certificates = self.cluster.layout.certificates.as_ref();
        let certificates = certificates.context("the connections are not encrypted")?;
        let before = self.expiries().await?;
        self.recorder.record_fault("add-root", json!(null));
        certificates.add_root()?;
        sleep(LOAD_TIME).await;
        self.recorder.record_fault("switch-root", json!(null));
        certificates.switch_root()?;
        sleep(LOAD_TIME).await;
        self.recorder.record_fault("remove-old-root", json!(null));
        certificates.remove_old_root()?;
        sleep(LOAD_TIME).await;
        // Certificates have random lifetimes.
        let after = self.expiries().await?;
        let renewed = after.iter().filter(|(node, expiry)| before.get(*node) != Some(*expiry));
        let (renewed, count) = (renewed.count(), after.len());
        effect.add(renewed == count, format!("{renewed} of {count} nodes use a new certificate"));
        Ok("replace the root CA and all certificates".into())
    }

    /// When the certificates in use expire, by node.
    async fn expiries(&self) -> anyhow::Result<BTreeMap<String, u64>> {
        let mut expiries = BTreeMap::new();
        for node in &self.cluster.layout.nodes {
            let expiry = self.cluster.metric(&node.name, EXPIRY).await?;
            expiries.insert(node.name.clone(), expiry.to_bits());
        }
        Ok(expiries)
    }
}

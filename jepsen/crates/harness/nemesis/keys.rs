//! Changes the keys of a region's encrypted nodes, with a power loss in the middle.
//!
//! All nodes of the region lose power, so that none can make up for what the others lose.

use super::{Effect, FaultInjector};
use crate::report::Violation;
use anyhow::Context;
use futures::future::{Either, select, select_all, try_join_all};
use rand::Rng;
use serde_json::json;
use std::time::Duration;
use tokio::time::sleep;

/// A small node renews its files in about this time, so a fault within it may hit any step.
const RENEWAL_DURATION: Duration = Duration::from_millis(150);

impl FaultInjector {
    /// The power fails when the first node has changed its key, and the others are about to.
    pub(super) async fn change_master_keys(
        &self,
        region: &str,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let (cluster, hosts) = (&self.cluster, self.cluster.encrypted_hosts(region));
        self.recorder.record_fault("new-master-key", json!(hosts));
        hosts.iter().try_for_each(|host| cluster.add_master_key(host))?;
        let reloads = hosts.iter().map(|host| Box::pin(cluster.reload_master_key(host)));
        let (first, _, unfinished) = select_all(reloads).await;
        first?;
        self.cut_power_of_region(region, effect).await?;
        drop(unfinished);
        self.start_region(region).await?;
        for host in &hosts {
            let id = cluster.finish_master_key(host).await?;
            effect.add(true, format!("{host} has the master key {id}"));
        }
        // The next start has only the new keys.
        self.cut_power_of_region(region, effect).await?;
        Ok(format!("change the master keys of {region}, and cut its power during and after that"))
    }

    pub(super) async fn renew_data_keys(
        &mut self,
        region: &str,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let delay = RENEWAL_DURATION.mul_f64(self.rng.random());
        let (cluster, hosts) = (&self.cluster, self.cluster.encrypted_hosts(region));
        self.recorder.record_fault("renewal", json!(hosts));
        let old_keys =
            hosts.iter().map(|host| anyhow::Ok((host, cluster.keyring(host)?.active_key())));
        let old_keys = old_keys.collect::<anyhow::Result<Vec<_>>>()?;
        let begin =
            || try_join_all(old_keys.iter().map(|&(host, old)| cluster.begin_renewal(host, old)));
        let cut = async {
            cluster.wait_for_renewal(old_keys[0].0, old_keys[0].1).await?;
            sleep(delay).await;
            self.cut_power_of_region(region, effect).await
        };
        // The power loss may interrupt commands; they are repeated below.
        match select(Box::pin(cut), Box::pin(begin())).await {
            Either::Left((result, _)) => result?,
            Either::Right((_, cut)) => cut.await?,
        };
        for host in &hosts {
            let count = cluster.keyring(host)?.data_keys().len();
            effect.evidence.push(format!("{host} lost power with {count} data keys"));
        }
        let offsets = hosts.iter().map(|host| anyhow::Ok(cluster.log(host, 0)?.len()));
        let offsets = offsets.collect::<anyhow::Result<Vec<_>>>()?;
        self.start_region(region).await?;
        begin().await?;
        for &(host, old) in &old_keys {
            cluster.finish_renewal(host, old).await?;
            effect.add(true, format!("{host} has destroyed data key {old}"));
        }
        // No file of a destroyed key may return. A node would take it for damage, and heal.
        self.cut_power_of_region(region, effect).await?;
        self.start_region(region).await?;
        for (host, offset) in hosts.iter().zip(offsets) {
            if cluster.log(host, offset)?.contains("replaced the damaged data store") {
                effect.violations.push(format!("a renewal has damaged the store of {host}"));
            }
        }
        Ok(format!("renew the data keys of {region}, and cut its power during and after that"))
    }

    /// Leaves other regions to the fault that they may have.
    async fn start_region(&self, region: &str) -> anyhow::Result<()> {
        let hosts = self.hosts(region);
        self.recorder.record_fault("start", json!(hosts));
        try_join_all(hosts.iter().map(|host| self.cluster.fleet.start(host))).await?;
        let ready = try_join_all(hosts.iter().map(|host| self.cluster.wait_ready(host))).await;
        ready.map(drop).context(Violation("a node is not ready after a fault"))
    }
}

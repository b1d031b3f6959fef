//! Region `us`, the home of a namespace, is cut off. Region `eu` takes over, and later gives the home back.
//!
//! `us` keeps writing until it hears of the failover. These late writes must not be lost.

use anyhow::{Context as _, ensure};
use tombolo_client::{Keyspace, Session};

use super::{Rehearsal, TIMEOUT, check, region_loss::write, wait_for_writes};
use crate::network::Partition;

const NAMESPACE: &str = "orders";
const POLICY: &str = "name = \"orders\"\nregions = \"all\"\nwrites = { home = \"us\" }\n";

impl Rehearsal<'_> {
    pub(super) async fn fail_over(&mut self) -> anyhow::Result<String> {
        let (network, [us_node, eu_node]) = self.start_regions().await?;
        let (in_us, in_eu) = (us_node.client.to_string(), eu_node.client.to_string());
        let file = self.root.join("orders.toml").display().to_string();
        std::fs::write(&file, POLICY)?;
        self.run_at(&in_us, &["ctl", "namespace", "apply", "-f", &file, "--wait"]).await?;
        let in_old_home = Session::new();
        let us = self.orders_in("us").await?.with_session(&in_old_home);
        let eu = self.orders_in("eu").await?;
        let mut expected = write(&us, "replicated").await?;
        us.await_replication(1).deadline(TIMEOUT).await?;

        writeln!(self.out, "# the home is cut off")?;
        network.partition("us", "eu", Partition { one_way: false, reset: true })?;
        us.put("late", "us").await?;
        us.put("contested", "us").await?;
        if !self.skips_repair {
            self.run_at(&in_eu, &["ctl", "namespace", "failover", NAMESPACE]).await?;
        }
        wait_for_writes(&eu).await.context("region eu")?;
        eu.put("contested", "eu").await?;
        expected.extend(write(&eu, "taken-over").await?);

        writeln!(self.out, "# the old home returns")?;
        network.heal();
        // The reads wait for the late writes, which the session has seen.
        eu.with_session(&in_old_home).batch_get(["late", "contested"]).await?;
        self.run_at(&in_eu, &["ctl", "namespace", "status", NAMESPACE, "--wait"]).await?;
        self.run_at(&in_eu, &["ctl", "namespace", "late-writes", NAMESPACE]).await?;
        let admin = self.connect(&["eu"]).await?.admin();
        let late = admin.list_late_writes(NAMESPACE, String::new()).await?.writes;
        ensure!(!late.is_empty(), "no late write is listed");
        let back = ["ctl", "namespace", "move-home", NAMESPACE, "--to", "us", "--wait"];
        self.run_at(&in_eu, &back).await?;
        wait_for_writes(&us).await.context("region us")?;

        expected.extend([("late".into(), "us".into()), ("contested".into(), "eu".into())]);
        check(&us, &expected).await.context("region us")?;
        check(&eu, &expected).await.context("region eu")?;
        Ok(format!(
            "both regions have all {} keys; one late write took effect, and one lost to the new home",
            expected.len()
        ))
    }

    async fn orders_in(&self, region: &str) -> anyhow::Result<Keyspace> {
        Ok(self.connect(&[region]).await?.namespace(NAMESPACE))
    }
}

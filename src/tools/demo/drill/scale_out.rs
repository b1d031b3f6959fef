//! A region gets a second node in each of its three zones, and then loses a zone.

use std::time::Duration;

use super::{Rehearsal, free_ports, verify};
use crate::tour::growth::{SHARDS, ZONES, check_shares};
use crate::tour::observe::eventually;

/// The node that is asked may have older reports than the one that has called the placement stable.
const REPORTS_TIMEOUT: Duration = Duration::from_secs(15);

impl Rehearsal<'_> {
    pub(super) async fn scale_out(&mut self) -> anyhow::Result<String> {
        // The first node of each zone has the zone's name.
        let [first, others @ ..] = ZONES;
        let flags = ["--zone", first, "--set", &format!("shards={SHARDS}")];
        self.start_with_flags(first, free_ports(1)?, None, &flags).await?;
        for zone in others {
            self.start_with_flags(zone, free_ports(1)?, Some(first), &["--zone", zone]).await?;
        }
        self.wait_for_voters().await?;
        let load = self.load(&ZONES).await?;
        if !self.skips_repair {
            for zone in ZONES {
                let name = format!("{zone}2");
                self.start_with_flags(&name, free_ports(1)?, Some(first), &["--zone", zone])
                    .await?;
            }
            self.run(&["ctl", "placement", "status", "--wait"]).await?;
        }
        let admin = self.connect(&[first]).await?.admin();
        let check = || async { check_shares(&admin.placement().await?) };
        eventually(REPORTS_TIMEOUT, check).await?;
        for name in [first, &format!("{first}2")] {
            self.kill(name, &format!("zone {first} is lost")).await?;
        }
        verify(&self.keys(&others).await?, load).await
    }
}

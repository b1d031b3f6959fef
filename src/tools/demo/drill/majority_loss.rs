//! Two of three machines are lost, and the third one continues with two new ones.

use super::{Rehearsal, free_ports, verify};

impl Rehearsal<'_> {
    pub(super) async fn lose_majority(&mut self) -> anyhow::Result<String> {
        self.start_three().await?;
        let load = self.load(&["a", "b", "c"]).await?;
        self.kill("c", "a machine is lost").await?;
        // Every write that is acknowledged from now on needs the survivor.
        tokio::time::sleep(super::PAUSE).await;
        self.kill("b", "another one is lost").await?;
        if !self.skips_repair {
            self.run(&["ctl", "shards", "recover", "--lost", "2,3", "--yes"]).await?;
            for name in ["d", "e"] {
                self.start(name, free_ports(1)?, Some("a")).await?;
            }
            self.wait_for_nodes("the new nodes have not joined", |nodes| nodes.len() == 3).await?;
            self.run(&["ctl", "placement", "status", "--wait"]).await?;
        }
        verify(&self.keys(&["a"]).await?, load).await
    }
}

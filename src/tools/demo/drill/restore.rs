//! All data is lost, and a new cluster gets it from the continuous backup.
//!
//! As a service would, the follower starts together with the new region, and backs it up while it is empty.

use std::{process::Stdio, time::SystemTime};

use anyhow::Context as _;
use tokio::process::Child;

use super::{Rehearsal, TIMEOUT, check, free_ports, region_loss::write, wait_until};
use crate::demo::own_command;

impl Rehearsal<'_> {
    pub(super) async fn restore(&mut self) -> anyhow::Result<String> {
        let place = self.root.join("backups").display().to_string();
        self.start("a", free_ports(1)?, None).await?;
        let keys = self.keys(&["a"]).await?;
        let before = write(&keys, "before").await?;
        let mut follower = self.follow("a", &place).await?;
        let after = write(&keys, "after").await?;
        self.wait_until_archived(&place).await?;
        self.run(&["backup", "verify", &place]).await?;
        follower.kill().await?;
        self.kill("a", "all nodes are lost").await?;
        self.nodes.clear();

        self.start("b", free_ports(1)?, None).await?;
        let _follower = self.follow("b", &place).await?;
        self.run(&["backup", "list", &place]).await?;
        if !self.skips_repair {
            self.run(&["backup", "restore", &place]).await?;
        }
        let keys = self.keys(&["b"]).await?;
        check(&keys, &before).await?;
        check(&keys, &after).await?;
        Ok(format!(
            "all {} writes in the full backup are there, and all {} that were archived after it",
            before.len(),
            after.len()
        ))
    }

    /// Starts a follower of a node, and waits until it has archived the present.
    async fn follow(&mut self, node: &str, place: &str) -> anyhow::Result<Child> {
        let arguments = ["backup", "follow", place, "--interval", "500ms"];
        writeln!(self.out, "$ tombolo {} &", arguments.join(" "))?;
        let endpoint = self.nodes.get(node).context("a node")?.client();
        let mut command = own_command(&self.program);
        command.args(arguments).args(["-e", &endpoint]).stdout(Stdio::null()).stderr(Stdio::null());
        let follower = command.spawn()?;
        self.wait_until_archived(place).await?;
        Ok(follower)
    }

    async fn wait_until_archived(&mut self, place: &str) -> anyhow::Result<()> {
        let present = SystemTime::now();
        let is_archived = async || {
            let mut list = own_command(&self.program);
            let listed = list.args(["backup", "list", place, "-o", "json"]).output().await?;
            let listed: serde_json::Value = serde_json::from_slice(&listed.stdout)?;
            let until = listed["backups"].as_array().into_iter().flatten().filter_map(|backup| {
                humantime::parse_rfc3339(backup["restorable"]["until"].as_str()?).ok()
            });
            Ok(until.max().is_some_and(|until| present <= until))
        };
        wait_until(TIMEOUT, "the follower does not archive the changes", is_archived).await
    }
}

//! Runs the command line against a node, as an administrator.

use super::{Cluster, command};
use anyhow::{Context, bail};
use std::process::{Output, Stdio};
use std::time::Duration;
use tokio::process::Command;
use tokio::time::timeout;

/// Time limit for a command, also for one that waits until a region has copied its data.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);

impl Cluster {
    /// Runs a command that must succeed, and returns its standard output.
    pub(crate) async fn run(&self, node: &str, arguments: &[&str]) -> anyhow::Result<Vec<u8>> {
        let output = self.try_run(node, arguments).await?;
        if !output.status.success() {
            let errors = String::from_utf8_lossy(&output.stderr);
            bail!("`{}` on {node}: {}", arguments.join(" "), errors.trim());
        }
        Ok(output.stdout)
    }

    /// Runs a command that may fail.
    pub(crate) async fn try_run(&self, node: &str, arguments: &[&str]) -> anyhow::Result<Output> {
        let node = self.node(node)?;
        let mut all: Vec<String> = arguments.iter().map(|&argument| argument.to_owned()).collect();
        all.extend(["-e".to_owned(), node.client.to_string()]);
        for (option, value) in
            self.layout.certificates.iter().flat_map(|it| it.options(&node.region))
        {
            all.extend([option.to_owned(), value]);
        }
        let (program, all) = command(self.net.client_netns(&node.region), &self.plan.program, all)?;
        let mut command = Command::new(program);
        command.args(all).stdin(Stdio::null()).kill_on_drop(true);
        let output = timeout(COMMAND_TIMEOUT, command.output()).await;
        Ok(output.with_context(|| format!("`{}` does not end", arguments.join(" ")))??)
    }
}

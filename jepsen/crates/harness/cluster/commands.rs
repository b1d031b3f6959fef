//! Runs the command line against a node, as an administrator.

use super::{Cluster, command};
use anyhow::{Context, bail};
use std::path::PathBuf;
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

    /// The program and the arguments of a command for these addresses in a region.
    pub(crate) fn command_line(
        &self,
        region: &str,
        endpoints: String,
        arguments: &[&str],
    ) -> anyhow::Result<(PathBuf, Vec<String>)> {
        let mut all: Vec<String> = arguments.iter().map(|&argument| argument.to_owned()).collect();
        all.extend(["-e".to_owned(), endpoints]);
        for (option, value) in self.layout.certificates.iter().flat_map(|it| it.options(region)) {
            all.extend([option.to_owned(), value]);
        }
        command(self.net.client_netns(region), &self.plan.program, all)
    }

    /// Runs a command that may fail.
    pub(crate) async fn try_run(&self, node: &str, arguments: &[&str]) -> anyhow::Result<Output> {
        let node = self.node(node)?;
        let (program, all) = self.command_line(&node.region, node.client.to_string(), arguments)?;
        let mut command = Command::new(program);
        command.args(all).stdin(Stdio::null()).kill_on_drop(true);
        let output = timeout(COMMAND_TIMEOUT, command.output()).await;
        Ok(output.with_context(|| format!("`{}` does not end", arguments.join(" ")))??)
    }
}

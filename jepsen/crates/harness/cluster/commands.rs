//! Runs the command line against a node, as an administrator.

use super::{Cluster, command};
use crate::report::Violation;
use anyhow::{Context, anyhow, bail};
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::time::Duration;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

/// Time limit for a command, also for one that waits until a region has copied its data.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);
const HEALTH_TIMEOUT: Duration = Duration::from_secs(60);
const HEALTH_INTERVAL: Duration = Duration::from_secs(1);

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

    /// Waits until every region reports that it is healthy.
    pub(crate) async fn wait_until_healthy(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + HEALTH_TIMEOUT;
        for region in &self.layout.shape.regions {
            let arguments = ["ctl", "status", "--fail", "-o", "json"];
            loop {
                let status = self.try_run(&self.first_host(region)?.name, &arguments).await?;
                if status.status.success() {
                    break;
                }
                if Instant::now() > deadline {
                    let printed = serde_json::from_slice::<serde_json::Value>(&status.stdout);
                    let problems: Vec<String> = printed
                        .and_then(|mut it| serde_json::from_value(it["problems"].take()))
                        .unwrap_or_else(|_| vec![String::from_utf8_lossy(&status.stderr).into()]);
                    let violation = Violation("a region is not healthy");
                    return Err(anyhow!("{region}: {problems:?}").context(violation));
                }
                sleep(HEALTH_INTERVAL).await;
            }
        }
        Ok(())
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

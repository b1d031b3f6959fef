//! A new version crashes on two of three nodes, and the old one takes over their data.
//!
//! Without `--previous`, this program plays both versions: the new one rehearses the next release
//! level, so finishing the upgrade makes its checks and changes nothing.

use std::path::PathBuf;

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};
use tombolo_client::proto::NodeState;

use super::{Rehearsal, TIMEOUT, Version, verify};

/// The nodes that are upgraded first, with their numbers.
const FIRST: [(&str, &str); 2] = [("b", "2"), ("c", "3")];

impl Rehearsal<'_> {
    /// `previous` is the program of the old version.
    pub(super) async fn roll_back(&mut self, previous: Option<PathBuf>) -> anyhow::Result<String> {
        let mut new = self.version.clone();
        let old = match previous {
            Some(program) => Version { program, arguments: Vec::new() },
            None => {
                new.arguments = ["--set", "rehearse_upgrade=true"].map(str::to_owned).to_vec();
                self.version.clone()
            }
        };

        self.version = old.clone();
        self.start_three().await?;
        let load = self.load(&["a", "b", "c"]).await?;
        self.version = new.clone();
        for (name, id) in FIRST {
            self.upgrade(name, id).await?;
        }
        self.run(&["ctl", "upgrade", "status"]).await?;
        for (name, _) in FIRST {
            self.kill(name, "the new version crashes").await?;
        }
        if !self.skips_repair {
            self.version = old;
            for (name, _) in FIRST {
                self.restart(name).await?;
            }
            self.wait_until_up().await?;
            self.run(&["ctl", "upgrade", "status"]).await?;
        }
        let verified = verify(&self.keys(&["a"]).await?, load).await?;

        // The next attempt succeeds.
        self.version = new;
        for (name, id) in FIRST.into_iter().chain([("a", "1")]) {
            self.upgrade(name, id).await?;
        }
        self.run(&["ctl", "upgrade", "finish"]).await?;
        Ok(verified)
    }

    /// Replaces the program of a running node, as `docs/operate/upgrades.md` says.
    async fn upgrade(&mut self, name: &str, id: &str) -> anyhow::Result<()> {
        self.run(&["ctl", "node", "drain", id, "--wait"]).await?;
        let node = self.nodes.get_mut(name).context("a node")?;
        let process = node.process.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        kill_process(process.context("the node has stopped")?, Signal::TERM)?;
        tokio::time::timeout(TIMEOUT, node.process.wait()).await.context("it does not stop")??;
        self.restart(name).await?;
        self.run(&["ctl", "node", "undrain", id]).await?;
        self.wait_until_up().await
    }

    /// Starts a node again with its data.
    async fn restart(&mut self, name: &str) -> anyhow::Result<()> {
        let port = self.nodes.get(name).context("a node")?.port;
        self.start(name, port, None).await
    }

    async fn wait_until_up(&self) -> anyhow::Result<()> {
        let is_up = |node: &tombolo_client::proto::Node| node.state() == NodeState::Up;
        self.wait_for_nodes("not all nodes are up", |nodes| nodes.iter().all(is_up)).await
    }
}

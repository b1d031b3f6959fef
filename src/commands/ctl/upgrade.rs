//! `ctl upgrade`: shows how far an upgrade is, and finishes it.

use std::{collections::BTreeSet, io::Write, time::Duration};

use clap::Subcommand;
use serde::Serialize;
use tombolo_client::{Client, proto as v1};

use super::{
    confirm::{confirm_named, is_interactive},
    waiting::Waiting,
};
use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{Format, json, table};

/// How long `finish` waits for the responding node to learn the new level.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Subcommand)]
pub enum UpgradeCommand {
    /// Shows the version of each node, and whether the upgrade can be finished
    #[command(after_long_help = "\
Example:
  tombolo ctl upgrade status")]
    Status {
        #[command(flatten)]
        connection: Connection,
    },
    /// Lets the region use everything that its new version can do
    ///
    /// Refused while a node runs an older version or does not respond. Afterwards, no node can
    /// return to the old version.
    #[command(after_long_help = "\
Example:
  tombolo ctl upgrade finish")]
    Finish {
        /// Show whether the upgrade can be finished, and change nothing
        #[arg(long)]
        dry_run: bool,
        /// Do not ask on a terminal
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        connection: Connection,
    },
}

impl UpgradeCommand {
    pub(crate) fn connection(&self) -> &Connection {
        match self {
            Self::Status { connection } | Self::Finish { connection, .. } => connection,
        }
    }
}

pub(crate) async fn upgrade(command: &UpgradeCommand, io: &mut Io) -> Result<Exit, Failure> {
    let connection = command.connection();
    let (client, _) = connection.connect(io, None).await?;
    let finishes = matches!(command, UpgradeCommand::Finish { dry_run: false, .. });
    if finishes {
        if is_interactive(io) && Upgrade::read(&client).await?.state != State::Finished {
            let yes = matches!(command, UpgradeCommand::Finish { yes: true, .. });
            confirm_named(
                "keeps all nodes of the region from returning to the old version",
                yes,
                "changed",
                io,
            )?;
        }
        client.admin().finish_upgrade().await?;
    }
    let mut upgrade = Upgrade::read(&client).await?;
    let waiting = Waiting::with_timeout(APPLY_TIMEOUT).quick();
    while finishes && upgrade.state == State::CanFinish && waiting.next_poll().await {
        upgrade = Upgrade::read(&client).await?;
    }
    upgrade.print(connection.format(io), finishes, &mut io.out)?;
    Ok(Exit::Ok)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Upgrade {
    /// The level of the region.
    level: u32,
    state: State,
    nodes: Vec<NodeJson>,
    /// Regions that have not reported this level. This one sends only what they understand.
    older_regions: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
enum State {
    /// All nodes run one version, which supports no more than the region uses.
    Finished,
    /// Some nodes run an older version than others.
    Running,
    /// All nodes run the new version.
    CanFinish,
    /// Some nodes do not respond, and may run any version.
    Unknown,
}

impl State {
    fn of(region_level: u32, nodes: &[v1::Node]) -> Self {
        let versions: BTreeSet<_> = nodes.iter().map(|node| (node.level, &node.version)).collect();
        match versions.first() {
            None | Some((0, _)) => Self::Unknown,
            Some(_) if versions.len() > 1 => Self::Running,
            Some((level, _)) if region_level < *level => Self::CanFinish,
            Some(_) => Self::Finished,
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NodeJson {
    node_id: String,
    version: String,
    /// The newest level that the node supports; 0 if it does not respond.
    level: u32,
}

impl Upgrade {
    async fn read(client: &Client) -> Result<Self, Failure> {
        let admin = client.admin();
        let (cluster, nodes, regions) =
            tokio::try_join!(admin.cluster(), admin.list_nodes(), admin.list_regions())?;
        let node = |node: &v1::Node| NodeJson {
            node_id: node.node_id.to_string(),
            version: node.version.clone(),
            level: node.level,
        };
        let is_older = |region: &v1::Region| {
            let has_left = matches!(
                region.membership(),
                v1::Membership::Fenced | v1::Membership::Removed | v1::Membership::Joining
            );
            !region.local && !has_left && region.level < cluster.level
        };
        let older_regions = regions.regions.into_iter().filter(is_older).map(|it| it.name);
        Ok(Self {
            level: cluster.level,
            state: State::of(cluster.level, &nodes),
            nodes: nodes.iter().map(node).collect(),
            older_regions: older_regions.collect(),
        })
    }

    fn print(
        &self,
        format: Format,
        is_after_finish: bool,
        out: &mut dyn Write,
    ) -> std::io::Result<()> {
        if format.is_json() {
            return json(out, format, self);
        }
        let row = |node: &NodeJson| match node.version.as_str() {
            "" => [node.node_id.clone(), "no response".to_owned(), String::new()],
            version => [node.node_id.clone(), version.to_owned(), node.level.to_string()],
        };
        table(out, ["NODE", "VERSION", "LEVEL"], self.nodes.iter().map(row))?;
        let level = self.level;
        match self.state {
            State::Finished if !self.older_regions.is_empty() => writeln!(
                out,
                "The region has level {level}. It sends only what the other regions understand, until all report\n\
                 that they have finished the upgrade. Not yet: {}.",
                self.older_regions.join(", ")
            ),
            State::Finished => {
                writeln!(out, "The region uses level {level}. No upgrade is running.")
            }
            State::Running => writeln!(
                out,
                "The region uses level {level}, and any node can return to the old version. Upgrade the others next."
            ),
            State::Unknown => writeln!(
                out,
                "The region uses level {level}, and any node can return to a version that supports it.\n\
                 Some nodes do not respond, so an upgrade may be running."
            ),
            State::CanFinish if is_after_finish => writeln!(
                out,
                "The region still uses level {level}. Nodes with `rehearse_upgrade` never raise it."
            ),
            State::CanFinish => writeln!(
                out,
                "The region uses level {level}, and any node can return to the old version.\n\
                 To use the new features, run `tombolo ctl upgrade finish`. Afterwards, no node can return."
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_is_finished_only_if_all_nodes_report_one_version() {
        let state = |nodes: [(&str, u32); 2]| {
            let node = |(version, level): (&str, u32)| v1::Node {
                version: version.to_owned(),
                level,
                ..Default::default()
            };
            State::of(1, &nodes.map(node))
        };
        assert_eq!(state([("1.0", 1), ("1.0", 1)]), State::Finished);
        assert_eq!(state([("1.0", 1), ("1.1", 1)]), State::Running);
        assert_eq!(state([("1.0", 1), ("2.0", 2)]), State::Running);
        assert_eq!(state([("2.0", 2), ("2.0", 2)]), State::CanFinish);
        assert_eq!(state([("1.0", 1), ("", 0)]), State::Unknown, "the new version has crashed");
    }
}

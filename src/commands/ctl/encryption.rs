//! `ctl encryption`: shows and changes the keys of the region's nodes.

mod show;

use std::time::Duration;

use tombolo_client::{Admin, proto as v1};

pub(super) use self::show::{NodeKeys, print_table};
use super::waiting::Waiting;
use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;

/// Default of `--timeout` with `--wait`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

#[derive(Clone, Debug, clap::Subcommand)]
pub enum EncryptionCommand {
    /// Shows whether each node is encrypted, and which keys it still uses
    #[command(after_long_help = "\
Examples:
  tombolo ctl encryption status
  tombolo ctl encryption status --node 2 --wait")]
    Status {
        /// Wait until the nodes respond and no renewal is running, for a day or --timeout
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        nodes: ChosenNodes,
    },
    /// Lets the nodes read their master keys now, and change to the first one
    ///
    /// The key file, or the output of the key command, must also have a node's present key. Keep
    /// that until this command shows the new one for all nodes. To undo a change, a key that a
    /// node has had since its start is enough. No data is rewritten.
    #[command(after_long_help = "\
Example:
  tombolo ctl encryption reload")]
    Reload {
        /// The present key is lost: take the first one although it is missing
        #[arg(long)]
        replace: bool,
        #[command(flatten)]
        nodes: ChosenNodes,
    },
    /// Replaces the data keys, by rewriting all files in the background
    ///
    /// A node destroys an older data key when no file uses it any more. It continues after a
    /// restart. Clients are served meanwhile, but share the disks with it.
    #[command(after_long_help = "\
Examples:
  tombolo ctl encryption renew --wait
  tombolo ctl encryption renew --node 2")]
    Renew {
        /// Wait until the older keys are destroyed, for a day or --timeout; continues a running renewal
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        nodes: ChosenNodes,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct ChosenNodes {
    /// Only this node [default: all nodes of the region]
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    pub node: Option<u64>,
    #[command(flatten)]
    pub connection: Connection,
}

impl EncryptionCommand {
    pub(super) const fn nodes(&self) -> &ChosenNodes {
        match self {
            Self::Status { nodes, .. } | Self::Reload { nodes, .. } | Self::Renew { nodes, .. } => {
                nodes
            }
        }
    }
}

pub(crate) async fn encryption(command: &EncryptionCommand, io: &mut Io) -> Result<Exit, Failure> {
    let ChosenNodes { node, connection } = command.nodes();
    let admin = connection.admin(io).await?;
    let (mut nodes, wait) = match *command {
        EncryptionCommand::Status { wait, .. } => (read(&admin, *node).await?, wait),
        EncryptionCommand::Reload { replace: true, .. } => {
            (changed(admin.replace_master_key(*node).await?), false)
        }
        EncryptionCommand::Reload { .. } => (changed(admin.reload_master_key(*node).await?), false),
        EncryptionCommand::Renew { wait: true, .. } => {
            (changed(admin.begin_or_continue_renewal(*node).await?), true)
        }
        EncryptionCommand::Renew { .. } => (changed(admin.renew_data_keys(*node).await?), false),
    };
    let timeout = connection.timeout.unwrap_or(DEFAULT_TIMEOUT);
    let is_in_time = !wait || await_renewals(&admin, &mut nodes, timeout, io).await?;
    show::print(&nodes, connection.format(io), &mut io.out)?;
    if !matches!(command, EncryptionCommand::Status { .. }) {
        check_changed(&nodes)?;
    }
    Ok(if is_in_time { Exit::Ok } else { Exit::Unavailable })
}

fn changed(changes: Vec<v1::NodeKeyChange>) -> Vec<NodeKeys> {
    changes.into_iter().map(NodeKeys::from).collect()
}

async fn read(admin: &Admin, only: Option<u64>) -> Result<Vec<NodeKeys>, Failure> {
    let mut nodes = admin.list_nodes().await?;
    if let Some(id) = only {
        nodes.retain(|it| it.node_id == id);
        if nodes.is_empty() {
            return Err(Failure::Other(format!("this region has no node {id}")));
        }
    }
    Ok(nodes.iter().map(NodeKeys::from).collect())
}

/// Updates the nodes until none is awaited. Returns false if the time is up.
async fn await_renewals(
    admin: &Admin,
    nodes: &mut Vec<NodeKeys>,
    timeout: Duration,
    io: &mut Io,
) -> Result<bool, Failure> {
    let (mut waiting, mut outage) = (Waiting::with_timeout(timeout), None);
    while nodes.iter().any(NodeKeys::is_awaited) {
        let lines = nodes.iter().filter(|it| it.is_awaited()).map(NodeKeys::progress);
        waiting.report(lines.chain(outage.take()).collect(), io)?;
        if !waiting.pause("ctl encryption status", io).await? {
            return Ok(false);
        }
        match admin.list_nodes().await {
            Ok(latest) => update(nodes, &latest),
            Err(error) if error.is_retryable() => outage = Some(format!("waiting: {error}")),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(true)
}

/// Replaces the awaited nodes, and drops those that have left the region.
fn update(nodes: &mut Vec<NodeKeys>, latest: &[v1::Node]) {
    nodes.retain_mut(|node| {
        let Some(found) = latest.iter().find(|it| it.node_id == node.id) else { return false };
        if node.is_awaited() {
            *node = found.into();
        }
        true
    });
}

fn check_changed(nodes: &[NodeKeys]) -> Result<(), Failure> {
    let failed = nodes.iter().filter(|it| !it.error.is_empty());
    let failed = Vec::from_iter(failed.map(|it| format!("node {}: {}", it.id, it.error)));
    if !failed.is_empty() {
        return Err(Failure::Other(failed.join("; ")));
    }
    if nodes.iter().all(NodeKeys::is_plain) {
        let text = "no chosen node is encrypted: see docs/operate/encryption-at-rest.md";
        return Err(Failure::Other(text.to_owned()));
    }
    Ok(())
}

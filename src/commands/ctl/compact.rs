//! `ctl compact`.

use std::io::Write;
use std::time::Duration;

use indicatif::DecimalBytes;
use serde::Serialize;
use tombolo_client::proto as v1;

use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{Format, json_list, table};

/// Default of `--timeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Frees the disk space of deleted and expired data now
///
/// Nodes do this automatically after large deletions. The command collects the region's garbage,
/// rewrites all data of its nodes, and waits for the end, for a day or --timeout. Clients are served
/// meanwhile, but share the disks with it.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo ctl compact
  tombolo ctl compact --node 2")]
pub struct Compact {
    /// Rewrite only the data of this node
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    pub node: Option<u64>,
    #[command(flatten)]
    pub connection: Connection,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NodeJson<'a> {
    node_id: String,
    #[serde(flatten)]
    result: ResultJson<'a>,
}

#[derive(Serialize)]
#[serde(untagged, rename_all_fields = "camelCase")]
enum ResultJson<'a> {
    Done { bytes_before: String, bytes_after: String, freed_bytes: String, disk_free_bytes: String },
    Failed { error: &'a str },
}

pub(crate) async fn compact(args: &Compact, io: &mut Io) -> Result<Exit, Failure> {
    let (client, _) = args.connection.connect(io, None).await?;
    let deadline = args.connection.timeout.unwrap_or(DEFAULT_TIMEOUT);
    let nodes = client.admin().compact(args.node, deadline).await?;
    print(&nodes, args.connection.format(io), &mut io.out)?;
    let failed = nodes.iter().filter(|node| !node.error.is_empty());
    let failed: Vec<_> = failed.map(|it| format!("node {}: {}", it.node_id, it.error)).collect();
    if failed.is_empty() {
        return Ok(Exit::Ok);
    }
    Err(Failure::Other(format!("not compacted: {}", failed.join("; "))))
}

/// The sizes before and after, their difference, and the free space. `None` if the node failed.
fn sizes(node: &v1::NodeCompaction) -> Option<[u64; 4]> {
    // Clients may have written more than was freed.
    let freed = node.bytes_before.saturating_sub(node.bytes_after);
    node.error.is_empty().then_some([
        node.bytes_before,
        node.bytes_after,
        freed,
        node.disk_free_bytes,
    ])
}

impl<'a> From<&'a v1::NodeCompaction> for NodeJson<'a> {
    fn from(node: &'a v1::NodeCompaction) -> Self {
        let result = match sizes(node).map(|sizes| sizes.map(|bytes| bytes.to_string())) {
            Some([bytes_before, bytes_after, freed_bytes, disk_free_bytes]) => {
                ResultJson::Done { bytes_before, bytes_after, freed_bytes, disk_free_bytes }
            }
            None => ResultJson::Failed { error: &node.error },
        };
        Self { node_id: node.node_id.to_string(), result }
    }
}

fn print(nodes: &[v1::NodeCompaction], format: Format, out: &mut dyn Write) -> std::io::Result<()> {
    if format.is_json() {
        return json_list(out, format, "nodes", nodes.iter().map(NodeJson::from));
    }
    let row = |node: &v1::NodeCompaction| {
        let [before, after, freed, free] = sizes(node)?.map(|it| DecimalBytes(it).to_string());
        Some([node.node_id.to_string(), before, after, freed, free])
    };
    let header = ["NODE", "BEFORE", "AFTER", "FREED", "DISK FREE"];
    table(out, header, nodes.iter().filter_map(row))
}

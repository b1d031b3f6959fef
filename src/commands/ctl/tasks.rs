//! `ctl tasks`: the background tasks of each node.

use std::io::Write;

use tombolo_client::proto as v1;
use tombolo_text::printable;

use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{Format, MessageJson, json_list, show_seconds, table};

/// A shorter pass is not worth a mention.
const RUNNING_SECONDS_MIN: f64 = 1.0;

/// Lists the background tasks of each node, with their last pass and last error
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo ctl tasks
  tombolo ctl tasks --node 2 -o json")]
pub struct Tasks {
    /// Only this node [default: all nodes of the region]
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    pub node: Option<u64>,
    #[command(flatten)]
    pub connection: Connection,
}

pub(crate) async fn tasks(args: &Tasks, io: &mut Io) -> Result<Exit, Failure> {
    let v1::ListTasksResponse { mut tasks, mut missing_nodes, .. } =
        args.connection.admin(io).await?.list_tasks().await?;
    if let Some(node) = args.node {
        tasks.retain(|it| it.node_id == node);
        missing_nodes.retain(|it| it.node_id == node);
        if tasks.is_empty() && missing_nodes.is_empty() {
            return Err(Failure::Other(format!("this region has no node {node}")));
        }
    }
    match args.connection.format(io) {
        format @ (Format::Json | Format::Jsonl) => {
            json_list(&mut io.out, format, "tasks", tasks.iter().map(MessageJson::new))?;
        }
        Format::Table | Format::Raw => {
            let header = ["NODE", "TASK", "STATE", "LAST PASS", "LAST ERROR"];
            table(&mut io.out, header, tasks.iter().map(row))?;
        }
    }
    for missing in missing_nodes {
        writeln!(io.err, "incomplete: {}", printable(&missing.text))?;
    }
    Ok(Exit::Ok)
}

fn row(task: &v1::BackgroundTask) -> [String; 5] {
    let ago = |seconds| format!("{} ago", show_seconds(seconds));
    let state = match (task.failing_seconds, task.running_seconds) {
        (Some(seconds), _) => format!("failing for {}", show_seconds(seconds)),
        (_, Some(seconds @ RUNNING_SECONDS_MIN..)) => format!("busy for {}", show_seconds(seconds)),
        _ => "ok".to_owned(),
    };
    let error = task.last_error_age_seconds.map(|age| format!("{}: {}", ago(age), task.last_error));
    [
        task.node_id.to_string(),
        task.name.clone(),
        state,
        task.last_pass_age_seconds.map_or_else(|| "none yet".to_owned(), ago),
        error.unwrap_or_default(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_tells_a_failure_from_a_long_pass_and_a_past_error() {
        let show = |failing_seconds, running_seconds| {
            let task = v1::BackgroundTask {
                node_id: 2,
                name: "scrub".to_owned(),
                last_error: "cannot read".to_owned(),
                last_error_age_seconds: Some(3.0),
                failing_seconds,
                running_seconds,
                ..Default::default()
            };
            row(&task).join("|")
        };
        assert_eq!(show(None, Some(0.5)), "2|scrub|ok|none yet|3.0s ago: cannot read");
        assert!(show(None, Some(90.0)).contains("|busy for 1m 30s|"));
        assert!(show(Some(12.0), Some(90.0)).contains("|failing for 12.0s|"));
    }
}

//! `ctl verify`: compares the data of two regions by the roots of their Merkle trees.
//!
//! Roots are comparable only at the same frontier. While writes are being replicated, a shard is
//! polled until both regions report the same one.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use serde::Serialize;
use tokio::time::Instant;
use tombolo_client::proto as v1;

use crate::connection::Connection;
use crate::ctl::repair::list_differences;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{Format, json_list, table};

/// Polling interval for shards whose frontiers differ.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for equal frontiers.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Verifies that two regions hold the same data, or lists the differences
///
/// The exit code is 0 if all shards are equal, 1 if one differs, and 6 if some could not be
/// compared because their replication never caught up.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo ctl verify us eu -n carts
  tombolo ctl verify 10.0.0.1:7101 10.1.0.1:7101")]
pub struct Verify {
    /// A context, or nodes of the region as host:port,host:port
    pub region_a: String,
    /// The other region
    pub region_b: String,
    /// Maximum number of differing keys to list per shard
    #[arg(long, value_name = "NUMBER", default_value_t = 100)]
    pub limit: u32,
    #[command(flatten)]
    pub connection: Connection,
}

/// The result for one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "UPPERCASE")]
enum Verdict {
    Equal,
    Different,
    /// The frontiers still differ.
    Moving,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    shard: u32,
    verdict: Verdict,
    one_root: String,
    other_root: String,
}

pub(crate) async fn verify(args: &Verify, io: &mut Io) -> Result<Exit, Failure> {
    let namespace = args.connection.resolve(io)?.namespace;
    let connect = |place: &str| {
        let mut connection = args.connection.clone();
        (connection.endpoint, connection.context) = if place.contains(':') {
            (place.split(',').map(str::to_owned).collect(), None)
        } else {
            (Vec::new(), Some(place.to_owned()))
        };
        connection
    };
    let (client_a, _) = connect(&args.region_a).connect(io, None).await?;
    let (client_b, _) = connect(&args.region_b).connect(io, None).await?;
    let deadline = Instant::now() + args.connection.timeout.unwrap_or(DEFAULT_TIMEOUT);
    let shards = client_a.cluster().await?.shard_count as usize;
    let mut rows: BTreeMap<u32, Row> = BTreeMap::new();
    loop {
        let (admin_a, admin_b) = (client_a.admin(), client_b.admin());
        let (reply_a, reply_b) = tokio::join!(
            admin_a.summarize_namespace(&namespace),
            admin_b.summarize_namespace(&namespace)
        );
        let shards_b: BTreeMap<u32, v1::ShardSummary> =
            reply_b?.shards.into_iter().map(|row| (row.shard, row)).collect();
        for a in reply_a?.shards {
            let Some(b) = shards_b.get(&a.shard) else { continue };
            let is_decided = rows.get(&a.shard).is_some_and(|row| row.verdict != Verdict::Moving);
            if !is_decided {
                rows.insert(a.shard, compare(&a, b));
            }
        }
        let moving = rows.values().filter(|row| row.verdict == Verdict::Moving).count();
        if (moving == 0 && rows.len() >= shards) || Instant::now() >= deadline {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let rows: Vec<Row> = rows.into_values().collect();
    let format = args.connection.format(io);
    print(&rows, format, &mut io.out)?;
    let count = |verdict| rows.iter().filter(|row| row.verdict == verdict).count();
    let (different, moving) = (count(Verdict::Different), count(Verdict::Moving));
    if different > 0 {
        list_differences(&client_a, &client_b, &namespace, args, io).await?;
        return Err(Failure::Other(format!(
            "{different} of {} shards hold different data at the same frontier",
            rows.len()
        )));
    }
    let missing = shards.saturating_sub(rows.len());
    if missing > 0 {
        writeln!(io.err, "{missing} of {shards} shards have no leader in one of the regions")?;
    }
    if moving > 0 {
        writeln!(
            io.err,
            "{moving} of {shards} shards were never at the same frontier: writes are in progress, \
             or a link is down"
        )?;
    }
    if missing + moving > 0 {
        return Ok(Exit::Unavailable);
    }
    Ok(Exit::Ok)
}

fn compare(a: &v1::ShardSummary, b: &v1::ShardSummary) -> Row {
    let is_comparable = a.frontier == b.frontier && !a.repairing && !b.repairing;
    let verdict = match (is_comparable, a.root == b.root) {
        (false, _) => Verdict::Moving,
        (true, true) => Verdict::Equal,
        (true, false) => Verdict::Different,
    };
    let root = |root: u64| format!("{root:016x}");
    Row { shard: a.shard, verdict, one_root: root(a.root), other_root: root(b.root) }
}

fn print(rows: &[Row], format: Format, out: &mut dyn Write) -> std::io::Result<()> {
    match format {
        Format::Json | Format::Jsonl => json_list(out, format, "shards", rows),
        Format::Table | Format::Raw => {
            let row = |it: &Row| {
                let verdict = match it.verdict {
                    Verdict::Equal => "equal",
                    Verdict::Different => "DIFFERENT",
                    Verdict::Moving => "moving",
                };
                let (root_a, root_b) = (it.one_root.clone(), it.other_root.clone());
                [it.shard.to_string(), verdict.to_owned(), root_a, root_b]
            };
            table(out, ["SHARD", "VERDICT", "ROOT A", "ROOT B"], rows.iter().map(row))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roots_are_compared_only_at_the_same_frontier() {
        let summary = |frontier: &'static [u8], root| v1::ShardSummary {
            frontier: frontier.into(),
            root,
            ..Default::default()
        };
        let verdict = |a, b| compare(&a, &b).verdict;
        assert_eq!(verdict(summary(b"a", 1), summary(b"a", 1)), Verdict::Equal);
        assert_eq!(verdict(summary(b"a", 1), summary(b"a", 2)), Verdict::Different);
        assert_eq!(verdict(summary(b"a", 1), summary(b"b", 2)), Verdict::Moving);
        assert_eq!(verdict(summary(b"a", 1), summary(b"b", 1)), Verdict::Moving);
        let repairing = v1::ShardSummary { repairing: true, ..summary(b"a", 2) };
        assert_eq!(verdict(summary(b"a", 1), repairing), Verdict::Moving);
    }

    #[test]
    fn verdicts_have_their_released_names() {
        let verdicts = [Verdict::Equal, Verdict::Different, Verdict::Moving];
        assert_eq!(serde_json::to_string(&verdicts).unwrap(), r#"["EQUAL","DIFFERENT","MOVING"]"#);
    }
}

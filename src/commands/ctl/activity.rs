//! `ctl top`, `hot-keys`, `slow-requests` and `events`: why requests are slow.

mod show;

use std::{io::Write, time::SystemTime};

use serde::Serialize;
use tombolo_client::proto as v1;
use tombolo_text::printable;

use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{KeyJson, MessageJson, json, json_list};
use crate::since::parse_since;

#[derive(Clone, Debug, clap::Subcommand)]
pub enum ActivityCommand {
    /// Shows request rates and latencies, the resources of each node, and the busiest shards
    #[command(after_long_help = "\
Examples:
  tombolo ctl top
  tombolo ctl top --history -o json")]
    Top {
        /// Add the samples of the last 15 minutes
        #[arg(long)]
        history: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Lists the most requested keys of the last minute, among those that you may read
    #[command(after_long_help = "\
Example:
  tombolo ctl hot-keys carts --limit 5")]
    HotKeys(Listing),
    /// Lists the latest slow requests, and what they waited for
    #[command(after_long_help = "\
Example:
  tombolo ctl slow-requests carts")]
    SlowRequests(Listing),
    /// Lists the latest elections, moves, repairs, policy changes and other events
    #[command(after_long_help = "\
Examples:
  tombolo ctl events --since 1h
  tombolo ctl events --kind election,node")]
    Events {
        /// Only these kinds: election, node, move, split, repair, link, region, policy, backup,
        /// problem
        #[arg(long, value_name = "KIND", value_delimiter = ',')]
        kind: Vec<String>,
        /// Only events after this time, or within this duration, such as 2h
        #[arg(long, value_name = "TIME", value_parser = parse_since)]
        since: Option<SystemTime>,
        /// Only events before this time, or longer ago than this duration
        #[arg(long, value_name = "TIME", value_parser = parse_since)]
        until: Option<SystemTime>,
        /// Maximum number of events, up to 1000
        #[arg(long, value_name = "NUMBER", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1000))]
        limit: u32,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct Listing {
    /// Only this namespace
    #[arg(value_name = "NAMESPACE")]
    pub only: Option<String>,
    /// Maximum number of rows, up to 1000
    #[arg(long, value_name = "NUMBER", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub limit: u32,
    #[command(flatten)]
    pub connection: Connection,
}

impl ActivityCommand {
    pub(crate) const fn connection(&self) -> &Connection {
        match self {
            Self::Top { connection, .. }
            | Self::HotKeys(Listing { connection, .. })
            | Self::SlowRequests(Listing { connection, .. })
            | Self::Events { connection, .. } => connection,
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct HotKeyJson<'a> {
    namespace: &'a str,
    #[serde(flatten)]
    key: KeyJson,
    shard: u32,
    reads_per_second: f64,
    writes_per_second: f64,
    share: f64,
    samples: u32,
}

pub(crate) async fn activity(command: &ActivityCommand, io: &mut Io) -> Result<Exit, Failure> {
    let missing = print(command, io).await?;
    missing.iter().try_for_each(|it| writeln!(io.err, "incomplete: {}", printable(&it.text)))?;
    Ok(Exit::Ok)
}

/// Returns the nodes whose part is missing.
async fn print(command: &ActivityCommand, io: &mut Io) -> Result<Vec<v1::MissingNode>, Failure> {
    let connection = command.connection();
    let (admin, format) = (connection.admin(io).await?, connection.format(io));
    let is_json = format.is_json();
    match command {
        ActivityCommand::Top { history, .. } => {
            let request = v1::GetLoadRequest { include_history: *history, ..Default::default() };
            let reply = admin.load(request).await?;
            match is_json {
                true => json(&mut io.out, format, &MessageJson::new(&reply))?,
                false => show::load(&reply, &mut io.out)?,
            }
            Ok(reply.missing_nodes)
        }
        ActivityCommand::HotKeys(Listing { only, limit, .. }) => {
            let reply = admin.list_hot_keys(only.as_deref(), *limit).await?;
            let rows = reply.keys.iter().map(|it| HotKeyJson {
                namespace: &it.namespace,
                key: connection.key_encoding.json(&it.key),
                shard: it.shard,
                reads_per_second: it.reads_per_second,
                writes_per_second: it.writes_per_second,
                share: (it.reads_per_second + it.writes_per_second) / reply.total_per_second,
                samples: it.samples,
            });
            match is_json {
                true => json_list(&mut io.out, format, "keys", rows)?,
                false => show::hot_keys(&reply, connection.key_encoding, &mut io.out)?,
            }
            Ok(reply.missing_nodes)
        }
        ActivityCommand::SlowRequests(Listing { only, limit, .. }) => {
            let reply = admin.list_slow_requests(only.as_deref(), *limit).await?;
            let rows = reply.requests.iter().map(MessageJson::new);
            match is_json {
                true => json_list(&mut io.out, format, "requests", rows)?,
                false => show::slow_requests(&reply.requests, &mut io.out)?,
            }
            if reply.threshold_seconds == 0.0 {
                writeln!(io.err, "the contacted node records none, because log.slow_request is 0")?;
            } else if reply.requests.is_empty() && !is_json {
                let threshold = show::time(reply.threshold_seconds);
                writeln!(io.err, "no request took longer than {threshold} (log.slow_request)")?;
            }
            Ok(reply.missing_nodes)
        }
        ActivityCommand::Events { kind, since, until, limit, .. } => {
            let (after_time, before_time) = (since.map(Into::into), until.map(Into::into));
            let request = v1::ListEventsRequest {
                limit: *limit,
                kinds: kind.clone(),
                after_time,
                before_time,
            };
            let reply = admin.list_events(request).await?;
            let rows = reply.events.iter().map(MessageJson::new);
            match is_json {
                true => json_list(&mut io.out, format, "events", rows)?,
                false => show::events(&reply.events, &mut io.out)?,
            }
            if reply.more {
                writeln!(io.err, "there are earlier events; see --limit and --until")?;
            }
            Ok(reply.missing_nodes)
        }
    }
}

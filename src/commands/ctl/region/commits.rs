//! `ctl region incomplete-commits`.

use std::{collections::BTreeMap, io::Write};

use serde::Serialize;
use tombolo_client::{Admin, proto as v1};
use tombolo_text::Warning;

use crate::connection::Connection;
use crate::ctl::confirm::confirm_named;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{
    Format, KeyEncoding, fail_if_unreachable, json, json_list, show_timestamp, table,
};

#[derive(Clone, Debug, clap::Args)]
pub struct IncompleteArgs {
    /// Only this namespace
    #[arg(value_name = "NAMESPACE")]
    only: Option<String>,
    /// Only the commits that this region executed
    #[arg(long, value_name = "REGION")]
    origin: Option<String>,
    /// Maximum number of commits
    #[arg(long, value_name = "NUMBER", default_value_t = 100)]
    limit: u32,
    /// Take the listed commits off the list; no key changes
    #[arg(long)]
    dismiss: bool,
    /// With --dismiss: do not ask on a terminal
    #[arg(short, long, requires = "dismiss")]
    yes: bool,
    #[command(flatten)]
    pub(super) connection: Connection,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ListJson<'a> {
    commits: &'a [CommitJson],
    more: bool,
    unreachable: &'a [String],
    #[serde(skip_serializing_if = "str::is_empty")]
    over_budget_time: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    recovery_time: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct CommitJson {
    namespace: String,
    request_id: RequestIdJson,
    origin_region: String,
    commit_time: String,
    shards: Vec<u32>,
    missing_shards: Vec<u32>,
    keys: Vec<String>,
}

#[derive(Serialize)]
struct RequestIdJson {
    client: String,
    number: String,
}

impl CommitJson {
    fn new(it: &v1::IncompleteCommit, keys: KeyEncoding) -> Self {
        let v1::RequestId { client, number } = it.request_id.unwrap_or_default();
        Self {
            namespace: it.namespace.clone(),
            request_id: RequestIdJson { client: client.to_string(), number: number.to_string() },
            origin_region: it.origin_region.clone(),
            commit_time: show_timestamp(it.commit_time),
            shards: it.shards.clone(),
            missing_shards: it.missing_shards.clone(),
            keys: it.keys.iter().map(|key| keys.show(key)).collect(),
        }
    }

    fn row(&self) -> [String; 7] {
        let join = |shards: &[u32]| Vec::from_iter(shards.iter().map(u32::to_string)).join(",");
        [
            self.namespace.clone(),
            format!("{}-{}", self.request_id.client, self.request_id.number),
            self.origin_region.clone(),
            self.commit_time.clone(),
            join(&self.shards),
            join(&self.missing_shards),
            self.keys.join(" "),
        ]
    }
}

pub(super) async fn list(
    admin: &Admin,
    args: &IncompleteArgs,
    io: &mut Io,
) -> Result<Exit, Failure> {
    let request = v1::ListIncompleteCommitsRequest {
        namespace: args.only.clone().unwrap_or_default(),
        origin_region: args.origin.clone().unwrap_or_default(),
        limit: args.limit,
    };
    let v1::ListIncompleteCommitsResponse {
        commits,
        mut unreachable,
        more,
        over_budget_time,
        recovery_time,
    } = admin.list_incomplete_commits(request).await?;
    let keys = args.connection.key_encoding;
    let rows = Vec::from_iter(commits.iter().map(|it| CommitJson::new(it, keys)));
    let over_budget_time = &show_timestamp(over_budget_time);
    let recovery_time = &show_timestamp(recovery_time);
    match args.connection.format(io) {
        Format::Json => {
            let all = ListJson {
                commits: &rows,
                more,
                unreachable: &unreachable,
                over_budget_time,
                recovery_time,
            };
            json(&mut io.out, Format::Json, &all)?;
        }
        Format::Jsonl => json_list(&mut io.out, Format::Jsonl, "commits", &rows)?,
        Format::Table | Format::Raw => {
            let header = ["NAMESPACE", "REQUEST", "ORIGIN", "TIME", "SHARDS", "MISSING", "KEYS"];
            table(&mut io.out, header, rows.iter().map(CommitJson::row))?;
        }
    }
    for (time, reason) in [
        (over_budget_time, "a shard had more than `replication.change_log_bytes` allows"),
        (recovery_time, "this region was recovered or restored, and may have lost parts of them"),
    ] {
        if !time.is_empty() {
            let text = format!("the list may lack commits from before {time}: {reason}");
            writeln!(io.err, "{}", Warning::Finding.of(text))?;
        }
    }
    if more {
        let advice =
            if args.dismiss { "repeat the command" } else { "raise --limit, or dismiss these" };
        writeln!(io.err, "note: there are more commits; {advice}")?;
    }
    if args.dismiss && !commits.is_empty() {
        confirm_named("takes the listed commits off the list", args.yes, "dismissed", io)?;
        let mut ids = BTreeMap::<String, Vec<v1::RequestId>>::new();
        for commit in commits {
            ids.entry(commit.namespace).or_default().extend(commit.request_id);
        }
        for (namespace, ids) in ids {
            unreachable.extend(admin.dismiss_incomplete_commits(namespace, ids).await?.unreachable);
        }
        unreachable.sort();
        unreachable.dedup();
        if unreachable.is_empty() {
            writeln!(io.err, "dismissed the listed commits")?;
        }
    }
    fail_if_unreachable(&unreachable, io)
}

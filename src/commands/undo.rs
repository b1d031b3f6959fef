//! `undo`: removes the writes of a mistake, and keeps all others.

use std::{
    io::Write,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use serde_json::{Value, json};
use tombolo_archive::{
    Archive, millis, show,
    undo::{self, Filter, Left, Outcome, Preview},
};
use tombolo_backup::{Identities, PlanState};
use tombolo_client::Client;
use tombolo_health::show::counted;
use tombolo_text::{Warning, printable};

use crate::backup::open_target;
use crate::connection::{Connection, DEFAULT_NAMESPACE};
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{json, show_value, table, text_or_base64};
use crate::since::parse_moment;

/// Long enough for a leader change.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Removes the writes of a mistake and keeps all others, while applications keep writing
///
/// With --since, it only shows what it would do, and stores that selection as a plan. --apply carries the plan out in
/// all regions, and can be repeated. It exits with 1 if it has left keys that it cannot repair, and lists them.
///
/// It needs `backup follow`, or a backup from before the mistake to which the region's change log still reaches back.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo undo /mnt/backups -n carts --since 2026-12-24T14:05:00Z --user nightly-job
  tombolo undo /mnt/backups -n carts --since 20m --until 15m --prefix cart- --origin eu
  tombolo undo /mnt/backups --apply 5f3a9c0e12b47d68
  tombolo undo /mnt/backups --apply 5f3a9c0e12b47d68 --without ship
  tombolo undo /mnt/backups --cancel 5f3a9c0e12b47d68")]
#[command(group = clap::ArgGroup::new("step").required(true))]
pub struct Undo {
    /// The backups of this region: a directory, or a URL such as s3://bucket/folder
    #[arg(value_name = "PLACE")]
    pub place: String,
    /// Select the writes from this time on, or from this duration ago
    #[arg(long, value_name = "TIME", value_parser = parse_moment, group = "step")]
    pub since: Option<SystemTime>,
    /// Select no later writes [default: now]
    #[arg(long, value_name = "TIME", value_parser = parse_moment, conflicts_with_all = ["apply", "cancel"])]
    pub until: Option<SystemTime>,
    /// Select only keys with this prefix
    #[arg(long, conflicts_with_all = ["apply", "cancel"])]
    pub prefix: Option<String>,
    /// Select only the writes of this user; repeat for several
    #[arg(long, value_name = "NAME", conflicts_with_all = ["apply", "cancel"])]
    pub user: Vec<String>,
    /// Select only the writes of the client with this number, which the preview shows; repeat for several
    #[arg(long, value_name = "NUMBER", conflicts_with_all = ["apply", "cancel"])]
    pub client: Vec<u64>,
    /// Select only the writes that this region has executed; repeat for several
    #[arg(long, value_name = "REGION", conflicts_with_all = ["apply", "cancel"])]
    pub origin: Vec<String>,
    /// Judge each key of a commit by itself, instead of reversing the commit whole or not at all
    #[arg(long, conflicts_with_all = ["apply", "cancel"])]
    pub by_key: bool,
    /// Carry out this plan
    #[arg(long, value_name = "PLAN", value_parser = parse_plan, group = "step")]
    pub apply: Option<u64>,
    /// Bring back the writes that this plan has removed
    #[arg(long, value_name = "PLAN", value_parser = parse_plan, group = "step")]
    pub cancel: Option<u64>,
    /// Maximum number of rows in each list of the preview; 0 for no limit
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub limit: usize,
    /// How long to wait each time for the other regions
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = tombolo_text::parse_duration)]
    pub wait: Duration,
    /// Do not wait for these regions; good writes of theirs may stay hidden until you repeat the command without this option
    #[arg(long, value_name = "REGIONS", value_delimiter = ',', conflicts_with = "since")]
    pub without: Vec<String>,
    /// The private key of encrypted backups, in a file of age-keygen
    #[arg(long, value_name = "FILE")]
    pub identity: Option<PathBuf>,
    #[command(flatten)]
    pub connection: Connection,
}

fn parse_plan(text: &str) -> Result<u64, String> {
    let id = u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16);
    id.ok_or_else(|| "expected the 16 hexadecimal digits that a preview has printed".to_owned())
}

pub(crate) async fn undo(args: &Undo, io: &mut Io) -> Result<Exit, Failure> {
    let identities = args.identity.as_deref().map(Identities::read).transpose()?;
    let target = open_target(&args.place, io)?;
    let (client, _) = args.connection.connect(io, Some(TIMEOUT)).await?;
    let archive = Archive::open(&target).await?;
    // Without patience, the undo would not wait for the other regions at all.
    let patience = args.wait.max(Duration::from_millis(1));
    let without = args.absent_regions(&client).await?;
    let undo = undo::Undo {
        client: &client,
        archive: &archive,
        identities: identities.as_ref(),
        patience,
        without: &without,
    };
    let step = args
        .apply
        .map(|id| (id, PlanState::Applied))
        .or(args.cancel.map(|id| (id, PlanState::Cancelled)));
    let Some((id, state)) = step else {
        let (namespace, filter) = (
            args.connection.namespace.as_deref().unwrap_or(DEFAULT_NAMESPACE),
            args.filter(&client).await?,
        );
        args.print_preview(Box::pin(undo.preview(namespace, filter)).await?, io)?;
        return Ok(Exit::Ok);
    };
    let Outcome { namespace, written, left } = Box::pin(undo.run(id, state)).await?;
    match args.connection.format(io) {
        format if format.is_json() => {
            let result = json!({"plan": format!("{id:016x}"), "namespace": namespace, "written": written, "left": args.left_json(&left), "without": args.without});
            json(&mut io.out, format, &result)?;
        }
        _ => args.print_left(&left, usize::MAX, io)?,
    }
    io.out.flush()?;
    let (done, written) = (
        if state == PlanState::Applied { "applied" } else { "cancelled" },
        counted(written, "write"),
    );
    let namespace = printable(&namespace);
    match args.without.join(", ") {
        absent if absent.is_empty() => writeln!(
            io.err,
            "plan {id:016x} is {done} in all regions, with {written} to `{namespace}`"
        )?,
        absent => writeln!(
            io.err,
            "plan {id:016x} is {done} in all regions except {absent}, with {written} to `{namespace}`; when \
             they are back, finish it by repeating the command without --without"
        )?,
    }
    match left.iter().flat_map(|left| &left.keys).collect::<std::collections::BTreeSet<_>>().len() {
        0 => Ok(Exit::Ok),
        count => Err(Failure::Other(format!(
            "{} could not be repaired; see the list",
            counted(count, "key")
        ))),
    }
}

impl Undo {
    /// The numbers of the regions in `--without`.
    async fn absent_regions(&self, client: &Client) -> Result<Vec<u32>, Failure> {
        let mut numbers = Vec::new();
        for name in &self.without {
            let region = client.admin().get_region(name).await?;
            if region.local {
                return Err(Failure::Usage(format!(
                    "--without needs other regions, but the command is connected to `{name}`"
                )));
            }
            numbers.push(region.number);
        }
        Ok(numbers)
    }

    async fn filter(&self, client: &Client) -> Result<Filter, Failure> {
        let (since, until, mut origins) =
            (self.since.map_or(0, millis), self.until.map(millis), Vec::new());
        if let Some(until) = until.filter(|&until| until < since) {
            return Err(Failure::Usage(format!(
                "--until is {}, which precedes --since, {}",
                show(until),
                show(since)
            )));
        }
        for name in &self.origin {
            origins.push(client.admin().get_region(name).await?.number);
        }
        let prefix = self.prefix.as_deref().unwrap_or_default();
        Ok(Filter {
            since,
            until,
            prefix: self.connection.key_encoding.parse(prefix)?.to_vec(),
            users: self.user.clone(),
            clients: self.client.clone(),
            origins,
            by_key: self.by_key,
            ..Filter::default()
        })
    }

    fn print_preview(&self, mut preview: Preview, io: &mut Io) -> Result<(), Failure> {
        let (keys, limit) =
            (self.connection.key_encoding, if self.limit == 0 { usize::MAX } else { self.limit });
        let repairs = preview.repairs()?.take(limit).collect::<Result<Vec<_>, _>>()?;
        let Preview { id, plan, findings, regions, warning, .. } = preview;
        let mut authors =
            Vec::from_iter(findings.authors.iter().map(|((user, region, client), &count)| {
                let region = regions.get(region).cloned().unwrap_or_else(|| region.to_string());
                (
                    count,
                    String::from_utf8_lossy(user).into_owned(),
                    region,
                    client.map(|it| it.to_string()).unwrap_or_default(),
                )
            }));
        authors.sort_by_key(|(count, ..)| std::cmp::Reverse(*count));
        let (writes, until) = (
            authors.iter().map(|(count, ..)| count).sum::<u64>(),
            show(plan.filter.until.unwrap_or(0)),
        );
        let format = self.connection.format(io);
        if format.is_json() {
            let value = |value: &Option<Bytes>| {
                value.as_ref().map(|value| match text_or_base64(value) {
                    (Some(text), _) => json!({"value": text}),
                    (None, base64) => json!({"valueBase64": base64}),
                })
            };
            let result = json!({
                "plan": format!("{id:016x}"), "namespace": plan.namespace, "since": show(plan.filter.since), "until": until,
                "writes": writes, "keys": findings.keys,
                "authors": Vec::from_iter(authors.iter().map(|(count, user, region, client)| json!({"user": user, "region": region, "client": client, "writes": count}))),
                "repairs": Vec::from_iter(repairs.iter().map(|it| {
                    let mut row = json!(keys.json(&it.key));
                    (row["present"], row["future"]) = (json!(value(&it.present)), json!(value(&it.future)));
                    row
                })),
                "left": self.left_json(&findings.left),
                "rewritten": self.keys_json(&findings.rewritten),
                "largeGroups": Vec::from_iter(findings.large_groups.iter().map(|group| self.keys_json(group))),
            });
            json(&mut io.out, format, &result)?;
        } else if writes > 0 || !findings.left.is_empty() {
            let authors = if limit < authors.len() { by_user(authors) } else { authors };
            let rows = authors
                .iter()
                .take(limit)
                .cloned()
                .map(|(count, user, region, client)| [user, region, client, count.to_string()]);
            table(&mut io.out, ["USER", "REGION", "CLIENT", "WRITES"], rows)?;
            print_more(authors.len() as u64, limit, io)?;
            if !repairs.is_empty() {
                let value = |value: &Option<Bytes>| {
                    value.as_ref().map_or("(none)".to_owned(), |value| show_value(value))
                };
                writeln!(io.out)?;
                table(
                    &mut io.out,
                    ["KEY", "NOW", "AFTER THE UNDO"],
                    repairs
                        .iter()
                        .map(|it| [keys.show(&it.key), value(&it.present), value(&it.future)]),
                )?;
                print_more(findings.keys, limit, io)?;
            }
            if !findings.left.is_empty() {
                writeln!(io.out)?;
                self.print_left(&findings.left, limit, io)?;
            }
            if !findings.rewritten.is_empty() {
                let list = self.show_keys(&findings.rewritten, limit);
                writeln!(
                    io.out,
                    "\nWritten again since, perhaps from a bad value; the undo keeps those writes: {list}"
                )?;
            }
            for group in findings.large_groups.iter().take(limit) {
                writeln!(
                    io.out,
                    "\nConnected by commits, but too many to be reversed atomically: {}",
                    self.show_keys(group, limit)
                )?;
            }
        }
        io.out.flush()?;
        if let Some(warning) = warning {
            let text = format!("the preview may lack writes: {warning}");
            writeln!(io.err, "{}", Warning::Finding.of(text))?;
        }
        if !plan.filter.misdated.is_empty() {
            let text = "a clock was set back, so some writes have times before the backup; they count from when they were archived, so check the selection";
            writeln!(io.err, "{}", Warning::Finding.of(text))?;
        }
        let (name, since) = (printable(&plan.namespace), show(plan.filter.since));
        let (writes, repaired) = (counted(writes, "write"), counted(findings.keys, "key"));
        writeln!(
            io.err,
            "selected {writes} to `{name}` from {since} to {until}; the undo would repair {repaired}"
        )?;
        Ok(writeln!(
            io.err,
            "nothing was changed; to carry this plan out, repeat the command with only --apply {id:016x}"
        )?)
    }

    fn print_left(&self, left: &[Left], limit: usize, io: &mut Io) -> Result<(), Failure> {
        if !left.is_empty() {
            let rows = left
                .iter()
                .take(limit)
                .map(|left| [self.show_keys(&left.keys, limit), left.reason.clone()]);
            table(&mut io.out, ["KEYS THAT ARE LEFT", "BECAUSE"], rows)?;
        }
        print_more(left.len() as u64, limit, io)
    }

    fn show_keys(&self, keys: &[Bytes], limit: usize) -> String {
        let mut shown = Vec::from_iter(
            keys.iter().take(limit).map(|key| self.connection.key_encoding.show(key)),
        );
        shown.extend((limit < keys.len()).then(|| format!("and {} more", keys.len() - limit)));
        printable(&shown.join(", ")).into_owned()
    }

    fn keys_json(&self, keys: &[Bytes]) -> Value {
        keys.iter().map(|key| json!(self.connection.key_encoding.json(key))).collect()
    }

    fn left_json(&self, left: &[Left]) -> Value {
        left.iter()
            .map(|Left { keys, reason }| json!({"keys": self.keys_json(keys), "reason": reason}))
            .collect()
    }
}

/// The number of writes, and their user, region and client.
type Author = (u64, String, String, String);

/// Joins the clients of each user in a region, so that a script with many short runs does not hide the other users.
fn by_user(authors: Vec<Author>) -> Vec<Author> {
    let mut users = std::collections::BTreeMap::<_, (u64, Vec<String>)>::new();
    for (count, user, region, client) in authors {
        let (writes, clients) = users.entry((user, region)).or_default();
        *writes += count;
        clients.push(client);
    }
    let mut rows = Vec::from_iter(users.into_iter().map(|((user, region), (writes, clients))| {
        let client = match &clients[..] {
            [client] => client.clone(),
            _ => format!("{} clients", clients.len()),
        };
        (writes, user, region, client)
    }));
    rows.sort_by_key(|(count, ..)| std::cmp::Reverse(*count));
    rows
}

fn print_more(rows: u64, limit: usize, io: &mut Io) -> Result<(), Failure> {
    if let Some(more @ 1..) = rows.checked_sub(limit as u64) {
        writeln!(io.out, "and {more} more; --limit 0 shows all")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_many_clients_of_one_user_share_a_row() {
        let author =
            |count, user: &str, client: &str| (count, user.into(), "eu".into(), client.into());
        let authors = vec![author(3, "app", "7"), author(2, "job", "8"), author(2, "job", "9")];

        assert_eq!(by_user(authors), [author(4, "job", "2 clients"), author(3, "app", "7")]);
    }
}

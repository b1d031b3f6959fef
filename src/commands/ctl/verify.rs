//! `ctl verify`: compares the data of two regions by the roots of their Merkle trees, after each has
//! compared its records with its trees.
//!
//! Roots are comparable only at the same frontier. Under constant writes there may be none, so such shards
//! are compared key by key. They are equal only if each region has all writes that the other had at the
//! start, because scripts wait for replication with this command, and if each key was equal in some
//! comparison, because a write in flight hides damage of its key.
//!
//! During a split, only shards that both regions have are compared. Those must cover all keys.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::io::Write;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use serde::Serialize;
use tokio::time::Instant;
use tombolo_client::{Client, Code, proto as v1};
use tombolo_core::VersionVector;
use tombolo_text::printable;

use crate::connection::Connection;
use crate::ctl::lineage::Lineage;
use crate::ctl::repair::list_differences;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{Format, json_list, table_with_optional};

/// Polling interval for shards whose frontiers differ.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time before each comparison of keys, which costs more.
const KEYS_INTERVAL: Duration = Duration::from_secs(1);
/// The most keys that a node lists for a shard.
const KEYS_MAX: u32 = 10_000;
const NAMESPACES_AT_ONCE: usize = 8;
/// How long to wait for replication.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Verifies that two regions hold the same data, or lists the differences
///
/// Without -n, it verifies every namespace that both regions hold. Each region reads all records of these.
/// The exit code is 0 if all shards are equal, 1 if one differs, and 6 if some could not be
/// compared because their replication never caught up, a key always had a write in flight, or a
/// replica is being healed.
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
    /// Compare only the stored Merkle trees, without reading the records
    #[arg(long)]
    pub quick: bool,
    #[command(flatten)]
    pub connection: Connection,
}

/// The result for one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "UPPERCASE")]
enum Verdict {
    Equal,
    Different,
    /// Replication has not caught up.
    Moving,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    shard: u32,
    verdict: Verdict,
    one_root: String,
    other_root: String,
    /// If it was compared key by key.
    #[serde(skip_serializing_if = "Option::is_none")]
    in_flight_keys: Option<String>,
    namespace: String,
    /// Whether a region has lost records.
    #[serde(skip)]
    is_incomplete: bool,
    /// Whether both regions have all writes that either had at the start.
    #[serde(skip)]
    has_caught_up: bool,
}

/// By shard, the keys that have differed in every comparison.
#[derive(Default)]
struct Unproven(BTreeMap<u32, BTreeSet<Bytes>>);

impl Unproven {
    /// Adds a comparison, and returns whether each key of its shard has now been equal in one.
    fn narrow(&mut self, found: &v1::ShardDifferences) -> bool {
        if found.more {
            return false;
        }
        let differing = BTreeSet::from_iter(found.keys.iter().map(|it| it.key.clone()));
        let keys = self.0.entry(found.shard);
        keys.and_modify(|it| *it = &*it & &differing).or_insert(differing).is_empty()
    }
}

/// The two regions.
struct Pair {
    clients: [Client; 2],
    clusters: [v1::GetClusterResponse; 2],
}

/// The result for one namespace.
struct Report {
    namespace: String,
    rows: Vec<Row>,
    /// Why it is not known to be equal.
    notes: Vec<String>,
}

pub(crate) async fn verify(args: &Verify, io: &mut Io) -> Result<Exit, Failure> {
    let first = args.connection.resolve(io)?.namespace;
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
    let clusters = tokio::try_join!(client_a.cluster(), client_b.cluster())?.into();
    let pair = Pair { clients: [client_a, client_b], clusters };
    let (reports, mut notes) = match &args.connection.namespace {
        Some(name) => (vec![verify_namespace(&pair, name, args).await?], Vec::new()),
        None => verify_all(&pair, &first, args, io).await?,
    };
    let rows = Vec::from_iter(reports.iter().flat_map(|it| &it.rows));
    print(&rows, args.connection.format(io), &mut io.out)?;
    for Report { namespace, rows, notes: own } in &reports {
        let place =
            if reports.len() == 1 { String::new() } else { format!("namespace {namespace}: ") };
        notes.extend(own.iter().map(|it| format!("{place}{it}")));
        if rows.iter().any(|it| it.verdict == Verdict::Different) {
            list_differences(&pair.clients[0], &pair.clients[1], namespace, args, io).await?;
        }
    }
    notes.extend(damaged_replicas(&pair).await?);
    notes.iter().try_for_each(|it| writeln!(io.err, "{}", printable(it)))?;
    let different = rows.iter().filter(|it| it.verdict == Verdict::Different).count();
    if different > 0 {
        return Err(Failure::Other(format!(
            "{different} of {} shards hold different data after the same writes",
            rows.len()
        )));
    }
    Ok(if notes.is_empty() { Exit::Ok } else { Exit::Unavailable })
}

/// Verifies the namespaces that both regions hold, beginning with `first`. Also names those that one does not know.
async fn verify_all(
    pair: &Pair,
    first: &str,
    args: &Verify,
    io: &mut Io,
) -> Result<(Vec<Report>, Vec<String>), Failure> {
    let [a, b] = pair.clients.each_ref().map(Client::admin);
    let (a, b) = tokio::try_join!(a.list_namespaces(), b.list_namespaces())?;
    let mut names =
        BTreeSet::from_iter(a.into_iter().chain(b).map(|it| (it.name != first, it.name)));
    // If none is listed, the check of `first` says why.
    names.extend(names.is_empty().then(|| (false, first.to_owned())));
    let verify =
        async |(_, name): (bool, String)| (verify_namespace(pair, &name, args).await, name);
    let mut results = pin!(stream::iter(names).map(verify).buffered(NAMESPACES_AT_ONCE));
    let (mut reports, mut notes) = (Vec::new(), Vec::new());
    while let Some((result, name)) = results.next().await {
        match result {
            Ok(report) => reports.push(report),
            Err(Failure::Remote(error)) if error.reason() == Some("NOT_HOLDER") => {
                writeln!(io.err, "skipped namespace {name}, which only one of the regions holds")?;
            }
            Err(Failure::Remote(error)) if error.reason() == Some("NAMESPACE_NOT_FOUND") => {
                notes.push(format!("one of the regions does not have namespace {name}"));
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok((reports, notes))
}

/// The leaders do not know of the findings of their followers. A caller without the grant `observe` gets none.
async fn damaged_replicas(pair: &Pair) -> Result<Vec<String>, Failure> {
    let mut notes = Vec::new();
    for (client, cluster) in pair.clients.iter().zip(&pair.clusters) {
        let is_open = |it: &v1::Damage| {
            matches!(it.state(), v1::DamageState::Healing | v1::DamageState::Disputed)
        };
        let nodes = match client.admin().list_nodes().await {
            Err(error) if error.code() == Code::PermissionDenied => continue,
            listed => listed?,
        };
        let damaged = nodes.into_iter().filter(|it| it.damage.iter().any(is_open));
        notes.extend(damaged.map(|it| {
            format!("node {} of region `{}` has damaged data", it.node_id, cluster.region)
        }));
    }
    Ok(notes)
}

async fn verify_namespace(pair: &Pair, namespace: &str, args: &Verify) -> Result<Report, Failure> {
    let Pair { clients: [client_a, client_b], clusters: [one, other] } = pair;
    let timeout = args.connection.timeout.unwrap_or(DEFAULT_TIMEOUT);
    let (mut deadline, mut read) = (Instant::now() + timeout, BTreeMap::<u32, [bool; 2]>::new());
    let reading_id = if args.quick { 0 } else { RandomState::new().hash_one(namespace).max(1) };
    let (lineage, are_peers) =
        (Lineage::of(one), one.cluster_id == other.cluster_id && one.region != other.region);
    let (mut at_start, mut keys_due) = (BTreeMap::new(), Instant::now() + KEYS_INTERVAL);
    let (mut obstacles, mut unproven) = (None, Unproven::default());
    let mut rows: BTreeMap<u32, Row> = BTreeMap::new();
    let (gaps, listed) = loop {
        let (admin_a, admin_b) = (client_a.admin(), client_b.admin());
        let (reply_a, reply_b) = tokio::join!(
            admin_a.summarize_after_reading(namespace, reading_id),
            admin_b.summarize_after_reading(namespace, reading_id)
        );
        let shards_b: BTreeMap<u32, v1::ShardSummary> =
            reply_b?.shards.into_iter().map(|row| (row.shard, row)).collect();
        let shards_a = reply_a?.shards;
        let listed: [Vec<u32>; 2] =
            [shards_a.iter().map(|it| it.shard).collect(), shards_b.keys().copied().collect()];
        rows.retain(|&shard, row| {
            row.verdict != Verdict::Moving || !listed.iter().any(|it| has_split(lineage, it, shard))
        });
        for a in shards_a {
            let Some(b) = shards_b.get(&a.shard) else { continue };
            let is_decided = rows.get(&a.shard).is_some_and(|row| row.verdict != Verdict::Moving);
            if is_decided {
                continue;
            }
            let mut row = Row { namespace: namespace.to_owned(), ..compare(&a, b) };
            let has_read = read.entry(a.shard).or_default();
            *has_read = [has_read[0] || !a.reading, has_read[1] || !b.reading];
            if has_read.contains(&false) {
                // Reading takes as long as the data needs.
                (row.verdict, deadline) = (Verdict::Moving, Instant::now() + timeout);
            } else if row.verdict == Verdict::Moving && !a.repairing && !b.repairing {
                let now = [frontier(&a)?, frontier(b)?];
                let first = at_start.entry(a.shard).or_insert_with(|| now.clone());
                row.has_caught_up = now[0].covers_all(&first[1]) && now[1].covers_all(&first[0]);
            }
            rows.insert(a.shard, row);
        }
        // Behind a backlog, one search for damage is enough.
        let is_open = |row: &Row| {
            row.verdict == Verdict::Moving && (row.has_caught_up || obstacles.is_none())
        };
        if are_peers && keys_due <= Instant::now() && rows.values().any(is_open) {
            let compared =
                compare_keys(client_a, &other.region, namespace, &mut rows, &mut unproven);
            obstacles = tokio::time::timeout_at(deadline, compared).await.ok().or(obstacles);
            keys_due = Instant::now() + KEYS_INTERVAL;
        }
        let moving = rows.values().filter(|row| row.verdict == Verdict::Moving).count();
        let gaps = lineage.gaps(&Vec::from_iter(rows.keys().copied()));
        if (moving == 0 && gaps.is_empty()) || Instant::now() >= deadline {
            break (gaps, listed);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let (rows, mut notes): (Vec<Row>, _) = (rows.into_values().collect(), Vec::new());
    for Row { shard, .. } in rows.iter().filter(|it| it.is_incomplete) {
        notes.push(format!("a region has lost records of shard {shard}; see `tombolo ctl status`"));
    }
    let moving = rows.iter().filter(|row| row.verdict == Verdict::Moving).count();
    let (shards, mut missing) = (rows.len() + gaps.len(), 0);
    for &gap in &gaps {
        match region_behind(lineage, &listed, gap) {
            Some((index, shard)) => {
                let region = [&one.region, &other.region][index];
                notes.push(format!(
                    "cannot compare shard {shard}: region `{region}` must split it first"
                ));
            }
            None => missing += 1,
        }
    }
    if missing > 0 {
        notes.push(format!("{missing} of {shards} shards have no leader in one of the regions"));
    }
    if moving > 0 {
        notes.push(format!(
            "{moving} of {shards} shards were never at the same frontier: writes are in progress, \
             or a link is down"
        ));
        for Row { shard, .. } in rows.iter().filter(|it| it.verdict == Verdict::Moving) {
            notes.extend(unproven.0.get(shard).map(BTreeSet::len).map(|count| {
                format!("shard {shard} is equal apart from keys that always had a write in flight: {count}")
            }));
        }
        notes.extend(
            obstacles.into_iter().flatten().map(|it| format!("cannot compare their keys: {it}")),
        );
    }
    Ok(Report { namespace: namespace.to_owned(), rows, notes })
}

/// Whether a region that lists these shards has replaced one.
fn has_split(lineage: Lineage, listed: &[u32], shard: u32) -> bool {
    !listed.contains(&shard) && listed.iter().any(|&it| lineage.is_ancestor(shard, it))
}

/// The index of a region, and a shard of it within `gap` that only the other region has split.
fn region_behind(lineage: Lineage, listed: &[Vec<u32>; 2], gap: u32) -> Option<(usize, u32)> {
    (0..2).find_map(|index| {
        let mut within =
            listed[index].iter().filter(|&&it| it == gap || lineage.is_ancestor(gap, it));
        within.find(|&&it| has_split(lineage, &listed[1 - index], it)).map(|&it| (index, it))
    })
}

fn frontier(summary: &v1::ShardSummary) -> Result<VersionVector, Failure> {
    VersionVector::from_bytes(summary.frontier.clone())
        .map_err(|error| Failure::Other(format!("shard {}: {error}", summary.shard)))
}

/// Decides moving shards by the causes of their differences. Returns why some could not be compared.
async fn compare_keys(
    client: &Client,
    peer: &str,
    namespace: &str,
    rows: &mut BTreeMap<u32, Row>,
    unproven: &mut Unproven,
) -> Vec<String> {
    let reply = match client.admin().list_differences(peer, namespace, KEYS_MAX).await {
        Ok(reply) => reply,
        Err(error) => return vec![error.to_string()],
    };
    for found in reply.shards {
        let Some(row) = rows.get_mut(&found.shard).filter(|it| it.verdict == Verdict::Moving)
        else {
            continue;
        };
        if found.cause() == v1::DifferenceCause::Damage {
            row.verdict = Verdict::Different;
        } else if row.has_caught_up && unproven.narrow(&found) {
            row.verdict = Verdict::Equal;
            row.in_flight_keys = Some(found.in_flight_keys.to_string());
        }
    }
    reply.unreachable
}

fn compare(a: &v1::ShardSummary, b: &v1::ShardSummary) -> Row {
    let is_comparable = a.frontier == b.frontier && !a.repairing && !b.repairing;
    let is_incomplete = a.incomplete || b.incomplete;
    let verdict = match (is_comparable, a.root == b.root) {
        _ if is_incomplete => Verdict::Different,
        (false, _) => Verdict::Moving,
        (true, true) => Verdict::Equal,
        (true, false) => Verdict::Different,
    };
    let root = |root: u64| format!("{root:016x}");
    Row {
        shard: a.shard,
        verdict,
        one_root: root(a.root),
        other_root: root(b.root),
        in_flight_keys: None,
        namespace: String::new(),
        is_incomplete,
        has_caught_up: false,
    }
}

fn print(rows: &[&Row], format: Format, out: &mut dyn Write) -> std::io::Result<()> {
    if format.is_json() {
        return json_list(out, format, "shards", rows);
    }
    let has_several = rows.windows(2).any(|it| it[0].namespace != it[1].namespace);
    let row = |it: &&Row| {
        let verdict = match it.verdict {
            Verdict::Equal => "equal",
            Verdict::Different => "DIFFERENT",
            Verdict::Moving => "moving",
        };
        let (root_a, root_b) = (it.one_root.clone(), it.other_root.clone());
        [
            it.shard.to_string(),
            verdict.to_owned(),
            root_a,
            root_b,
            it.in_flight_keys.clone().unwrap_or_default(),
            if has_several { it.namespace.clone() } else { String::new() },
        ]
    };
    let header = ["SHARD", "VERDICT", "ROOT A", "ROOT B", "KEYS IN FLIGHT", "NAMESPACE"];
    table_with_optional(out, header, rows.iter().map(row), &header[4..])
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
    fn a_shard_is_equal_only_when_each_key_has_been() {
        let mut unproven = Unproven::default();
        let mut narrow = |keys: &[&'static str], more| {
            let keys =
                keys.iter().map(|&it| v1::KeyDifference { key: it.into(), ..Default::default() });
            unproven.narrow(&v1::ShardDifferences {
                keys: keys.collect(),
                more,
                ..Default::default()
            })
        };
        assert!(!narrow(&["hot", "a"], false));
        assert!(!narrow(&["hot", "b"], false));
        assert!(!narrow(&["b"], true), "the list is incomplete");
        assert!(narrow(&["a", "b"], false));
    }

    #[test]
    fn verdicts_have_their_released_names() {
        let verdicts = [Verdict::Equal, Verdict::Different, Verdict::Moving];
        assert_eq!(serde_json::to_string(&verdicts).unwrap(), r#"["EQUAL","DIFFERENT","MOVING"]"#);
    }
}

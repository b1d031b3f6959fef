//! Checks a configuration: each value on its own, then the relations between values.
//!
//! Not here: reading values ([`super::load`]), bounds ([`super::Key`]), the files that a value names
//! ([`crate::node::check_files`]), and problems that only the start of the server finds, such as a
//! port in use.

use super::load::Origin;
use super::{ClusterKeyMode, Config, Kind};
use crate::{cluster_key, migrate, telemetry};
use std::collections::BTreeMap;
use std::fmt;
use tombolo_core::is_address;
use tombolo_net::{USER_LABEL, is_loopback};
use toml::Value;

/// Largest size of a log entry without its request.
const ENTRY_OVERHEAD_BYTES: u64 = tombolo_core::limits::ENTRY_OVERHEAD_BYTES as u64;
const _: () =
    assert!(tombolo_raftlog::MAX_ENTRY_BYTES == tombolo_core::limits::ENTRY_BYTES_MAX as u64);

/// Longest name in a list of names.
const NAME_CHARACTERS_MAX: usize = 64;

/// A problem of the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Dotted path of the key, with the position in a list: `nodes[1].raft`.
    pub key: String,
    /// The layer that set the value; `None` if the key is not set.
    pub origin: Option<Origin>,
    pub problem: String,
    /// The remedy.
    pub action: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let origin = self.origin.as_ref().map(|it| format!("{it}: ")).unwrap_or_default();
        let line = format!("{origin}{}: {}; {}", self.key, self.problem, self.action);
        f.write_str(&tombolo_text::printable(&line))
    }
}

/// Checks one value on its own. `Err` is (problem, action).
pub(super) fn value(kind: &Kind, value: &Value) -> Result<(), (String, String)> {
    let text = value.as_str();
    let accepted = match kind {
        Kind::Text => text.is_some_and(|text| !text.is_empty()),
        Kind::Secret { min_bytes } => text.is_some_and(|text| *min_bytes <= text.len()),
        Kind::Name { max } => text.is_some_and(|text| is_name(text, *max)),
        Kind::Choice(words) => text.is_some_and(|text| words.contains(&text)),
        Kind::Bool => value.is_bool(),
        Kind::Integer { min, max } | Kind::Size { min, max } => {
            value.as_integer().is_some_and(|number| (*min..=*max).contains(&number))
        }
        Kind::Duration { min, max } => text
            .and_then(|text| tombolo_text::parse_duration(text).ok())
            .is_some_and(|duration| (*min..=*max).contains(&duration)),
        Kind::Address => text.is_some_and(|text| is_address(text, 1)),
        Kind::Listen => text.is_some_and(|text| is_address(text, 0)),
        Kind::Addresses => value.as_array().is_some_and(|list| {
            !list.is_empty()
                && list.iter().all(|item| item.as_str().is_some_and(|text| is_address(text, 1)))
        }),
        Kind::Names => value.as_array().is_some_and(|list| {
            let is_name = |text: &str| is_name(&text.replace('_', "-"), NAME_CHARACTERS_MAX);
            list.iter().all(|item| item.as_str().is_some_and(is_name))
        }),
        Kind::Hosts => value.as_array().is_some_and(|list| {
            let is_host = |text: &str| is_address(&format!("{text}:1"), 1);
            list.iter().all(|item| item.as_str().is_some_and(is_host))
        }),
        // The keys of each table are checked one by one.
        Kind::Tables => value.is_array(),
    };
    if accepted {
        return Ok(());
    }
    let action = format!("expected {}", kind.describe());
    if matches!(kind, Kind::Secret { .. }) {
        return Err(("invalid value (hidden)".to_owned(), action));
    }
    let hint = if matches!(kind, Kind::Duration { .. }) {
        ", such as \"200ms\" or \"5s\""
    } else if matches!(kind, Kind::Size { .. }) {
        ", in bytes or with a unit, such as \"64MiB\""
    } else if matches!(kind, Kind::Address | Kind::Listen | Kind::Addresses) {
        ", such as \"10.0.0.5:7101\" or \"[::1]:7101\""
    } else {
        ""
    };
    let text = value.to_string().replace('\n', " ");
    let shown: String = text.chars().take(80).collect();
    let ellipsis = if shown.len() < text.len() { "…" } else { "" };
    Err((format!("invalid value {shown}{ellipsis}"), format!("{action}{hint}")))
}

fn is_name(text: &str, max: usize) -> bool {
    (1..=max).contains(&text.len())
        && text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

/// Checks the relations between keys. `origin` returns the layer that set a key.
pub(super) fn relations(config: &Config, origin: &dyn Fn(&str) -> Option<Origin>) -> Vec<Problem> {
    let mut report = Report { origin, problems: Vec::new() };
    check_members(config, &mut report);
    check_cluster_keys(config, &mut report);
    let mut add = |key: &str, problem: String, action: &str| report.add(key, problem, action);
    config.access.check(has_key(config), config.tls.is_required(), &mut add);
    config.raft.check(&mut add);
    config.raft_log.check(&mut add);
    config.storage.check(&config.data_dir, &mut add);
    config.replication.check(&mut add);
    config.limits.check(&mut add);
    config.tls.check(&mut add);
    config.tracing.check(&mut add);
    check_exposure(config, &mut report);
    check_entry_sizes(config, &mut report);
    if let Err(error) = telemetry::parse_filter(&config.log.filter) {
        report.add(
            "log.filter",
            error.to_string(),
            "write it as \"info,tombolo_replication=debug\"",
        );
    }
    report.problems
}

struct Report<'a> {
    origin: &'a dyn Fn(&str) -> Option<Origin>,
    problems: Vec<Problem>,
}

impl Report<'_> {
    fn add(&mut self, key: &str, problem: impl Into<String>, action: impl Into<String>) {
        self.problems.push(Problem {
            key: key.to_owned(),
            origin: (self.origin)(key),
            problem: problem.into(),
            action: action.into(),
        });
    }

    /// Reports every key of `entries` whose value an earlier entry already has.
    fn add_duplicates(
        &mut self,
        entries: impl IntoIterator<Item = (String, String)>,
        action: &str,
    ) {
        let mut first: BTreeMap<String, String> = BTreeMap::new();
        for (key, value) in entries {
            match first.get(&value) {
                Some(earlier) => {
                    let problem = format!("{value} is already used by {earlier}");
                    self.add(&key, problem, action);
                }
                None => drop(first.insert(value, key)),
            }
        }
    }
}

/// Checks that this node, its region and the catalog's home are listed, and that ids, names and addresses
/// are unique.
fn check_members(config: &Config, report: &mut Report<'_>) {
    let nodes = || config.nodes.iter().enumerate();
    let regions = || config.regions.iter().enumerate();

    if config.local_node().is_none() {
        report.add(
            "node_id",
            format!("no [[nodes]] entry has id = {}", config.node_id),
            "add this node to [[nodes]] or correct node_id",
        );
    }
    // The addresses that are derived from it have not been checked as values.
    if config.advertise.is_some() && config.local_node().is_some_and(|it| !is_address(&it.raft, 0))
    {
        let action =
            "write a name, an IPv4 address, or an IPv6 address in brackets, without a port";
        report.add("advertise", "is not a host", action);
    }
    if config.local_region().is_none() {
        report.add(
            "region",
            format!("no [[regions]] entry has name = \"{}\"", config.region),
            "add this region to [[regions]] or correct region",
        );
    }
    let is_reserved = || !migrate::may_use_reserved_name(config);
    for (i, _) in regions().filter(|(_, region)| region.name == USER_LABEL && is_reserved()) {
        let problem =
            format!("\"{USER_LABEL}\" is reserved, because certificates use it for users");
        report.add(&format!("regions[{i}].name"), problem, "choose another name");
    }
    report.add_duplicates(
        nodes().map(|(i, node)| (format!("nodes[{i}].id"), node.id.to_string())),
        "give each node of the region its own id",
    );
    report.add_duplicates(
        nodes().flat_map(|(i, node)| {
            [
                (format!("nodes[{i}].client"), node.client.clone()),
                (format!("nodes[{i}].raft"), node.raft.clone()),
                (format!("nodes[{i}].link"), node.link.clone()),
                (format!("nodes[{i}].http"), node.http.clone()),
            ]
        }),
        "give each node and each port its own address",
    );
    report.add_duplicates(
        regions().map(|(i, region)| (format!("regions[{i}].name"), region.name.clone())),
        "give each region its own name",
    );
    report.add_duplicates(
        regions().map(|(i, region)| (format!("regions[{i}].number"), region.number.to_string())),
        "give each region its own number",
    );
    report.add_duplicates(
        regions().flat_map(|(i, region)| {
            region.link.iter().map(move |address| (format!("regions[{i}].link"), address.clone()))
        }),
        "list each link address once, in the region of its node",
    );
    let ports = config.listen.ports().into_iter();
    report.add_duplicates(
        ports
            .filter(|(_, address)| !address.ends_with(":0"))
            .map(|(key, address)| (key.to_owned(), address.to_owned())),
        "bind each service to its own port",
    );
    let home = &config.catalog.home;
    if config.regions.iter().all(|region| region.name != *home) {
        let problem = format!("no [[regions]] entry has name = \"{home}\"");
        report.add("catalog.home", problem, "set one of the regions, the same on every node");
    }
}

fn has_key(config: &Config) -> bool {
    has_key_value(config) || config.cluster_key_file.is_some()
}

/// Whether `cluster_key` is set, or the data directory has its value.
fn has_key_value(config: &Config) -> bool {
    config.cluster_key.is_some()
        || (config.cluster_key_file.is_none() && cluster_key::has_encrypted_key(&config.data_dir))
}

/// Checks that the cluster key has only one source, and that a cluster without one gets it safely.
fn check_cluster_keys(config: &Config, report: &mut Report<'_>) {
    if config.cluster_key_file.is_some() && config.cluster_key.is_some() {
        report.add(
            "cluster_key_file",
            "cluster_key is also set",
            "keep only one of them, preferably the file",
        );
    }
    if config.accepted_cluster_key.is_some() && !has_key_value(config) {
        report.add(
            "accepted_cluster_key",
            "cluster_key is not set",
            "set it, or write both keys to cluster_key_file, one per line",
        );
    }
    if config.cluster_key_mode == ClusterKeyMode::Require {
        return;
    }
    let mut add = |problem, action| report.add("cluster_key_mode", problem, action);
    if !has_key(config) {
        add("the cluster has no key yet", "set cluster_key_file, too");
    }
    if config.accepted_cluster_key.is_some() {
        add("accepted_cluster_key is also set", "remove it: a key can be replaced afterwards");
    }
    if !config.access.admins.is_empty() {
        add(
            "access control needs \"require\", because other nodes accept forged tokens",
            "remove access.admins until all nodes have \"require\"",
        );
    }
}

/// Checks that ports that other machines can reach have TLS, access control and a cluster key, unless `insecure` is set.
fn check_exposure(config: &Config, report: &mut Report<'_>) {
    const INSECURE: &str =
        "insecure = true if everyone in this network may read and change all data";
    if config.insecure {
        return;
    }
    let ports = config.listen.ports().into_iter();
    let exposed = Vec::from_iter(ports.filter(|(_, address)| !is_loopback(address)));
    let Some((key, _)) = exposed.first() else { return };
    let addresses = Vec::from_iter(exposed.iter().map(|(_, address)| *address)).join(", ");
    let (lacking, remedy) = if !config.tls.is_required() {
        let remedy = if config.tls.cert.is_some() {
            "set insecure = true until all nodes require TLS and have access control".to_owned()
        } else {
            format!(
                "set tls.ca, tls.cert and tls.key (`tombolo cert create` makes the files), \
                 cluster_key_file and access.admins, or {INSECURE}"
            )
        };
        ("TLS", remedy)
    } else if !config.access.admins.is_empty() {
        // Access control is refused without a cluster key.
        return;
    } else if has_key(config) {
        ("access control", format!("name an administrator in access.admins, or set {INSECURE}"))
    } else {
        let remedy = format!(
            "set cluster_key_file and access.admins (for a running cluster, see \
             docs/operate/secure.md), or {INSECURE}"
        );
        ("access control and without a cluster key", remedy)
    };
    report.add(key, format!("other machines can connect to {addresses} without {lacking}"), remedy);
}

/// Checks that requests and batches fit into a log entry, which has at most a quarter of a segment.
fn check_entry_sizes(config: &Config, report: &mut Report<'_>) {
    let (segment, message) = (config.raft_log.segment_bytes, config.limits.request_bytes_max());
    let batch = config.replication.max_batch_bytes;
    if segment / 4 < message as u64 + ENTRY_OVERHEAD_BYTES {
        report.add(
            "raft_log.segment_bytes",
            format!(
                "{segment} is less than four times the sum of limits.max_message_bytes \
                 ({message}) and {ENTRY_OVERHEAD_BYTES}"
            ),
            "raise it, or lower limits.max_message_bytes",
        );
    }
    if segment / 4 < batch as u64 + ENTRY_OVERHEAD_BYTES {
        report.add(
            "replication.max_batch_bytes",
            format!(
                "{batch} plus {ENTRY_OVERHEAD_BYTES} is more than a quarter of \
                 raft_log.segment_bytes ({segment})"
            ),
            "lower it, or raise raft_log.segment_bytes: a batch becomes one log entry",
        );
    }
}

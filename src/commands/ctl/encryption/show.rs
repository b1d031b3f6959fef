//! The keys of nodes, as text and JSON.

use std::io::{self, Write};

use indicatif::DecimalBytes;
use serde::Serialize;
use tombolo_client::proto as v1;
use tombolo_health::show::show_age;
use tombolo_text::printable;

use crate::output::{Format, MessageJson, json_list, table_with_optional};

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Encrypted,
    Plain,
    /// It did not respond.
    Unknown,
}

/// What is known of one node's keys.
pub(crate) struct NodeKeys {
    pub(super) id: u64,
    state: State,
    keys: v1::NodeEncryption,
    /// Why it has not confirmed a change.
    pub(super) error: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NodeJson {
    node_id: String,
    state: State,
    #[serde(skip_serializing_if = "Option::is_none")]
    encryption: Option<MessageJson>,
    #[serde(skip_serializing_if = "String::is_empty")]
    error: String,
}

impl From<&v1::Node> for NodeKeys {
    fn from(node: &v1::Node) -> Self {
        Self::new(node.node_id, node.encryption.clone())
    }
}

impl From<v1::NodeKeyChange> for NodeKeys {
    fn from(change: v1::NodeKeyChange) -> Self {
        let node = Self::new(change.node_id, change.encryption);
        Self { error: change.error, ..node }
    }
}

impl NodeKeys {
    fn new(id: u64, keys: Option<v1::NodeEncryption>) -> Self {
        let state = match &keys {
            Some(keys) if keys.encrypted => State::Encrypted,
            Some(_) => State::Plain,
            None => State::Unknown,
        };
        Self { id, state, keys: keys.unwrap_or_default(), error: String::new() }
    }

    pub(super) const fn is_plain(&self) -> bool {
        matches!(self.state, State::Plain)
    }

    /// Whether `--wait` waits for it. A silent node may be restarting in the middle of a renewal.
    pub(super) fn is_awaited(&self) -> bool {
        self.error.is_empty() && (self.state == State::Unknown || self.keys.data_keys.len() > 1)
    }

    /// The line of an awaited node.
    pub(super) fn progress(&self) -> String {
        let text = self.renewal().unwrap_or_else(|| "no response".to_owned());
        format!("node {}: {text}", self.id)
    }

    fn renewal(&self) -> Option<String> {
        let v1::NodeEncryption { data_keys, renewal_problem, renewal_waits_for, .. } = &self.keys;
        let [_, .., active] = &data_keys[..] else { return None };
        let total: u128 = data_keys.iter().map(|it| u128::from(it.bytes)).sum();
        let percent = (100 * u128::from(active.bytes) / total.max(1)).min(99);
        Some(match (&**renewal_problem, &**renewal_waits_for) {
            ("", "") => format!("{percent}% rewritten"),
            ("", reason) => format!("{percent}% rewritten, waiting: {reason}"),
            (problem, _) => format!("{percent}% rewritten, failing: {problem}"),
        })
    }

    fn row(&self) -> [String; 5] {
        let encrypted = match self.state {
            State::Encrypted => "yes",
            State::Plain => "no",
            State::Unknown => "unknown (no response)",
        };
        let key = |it: &v1::DataKey| {
            format!(
                "key {} ({}, created {})",
                it.id,
                DecimalBytes(it.bytes),
                show_age(it.create_time)
            )
        };
        [
            self.id.to_string(),
            encrypted.to_owned(),
            self.keys.master_key_id.clone(),
            Vec::from_iter(self.keys.data_keys.iter().map(key)).join(", "),
            self.renewal().unwrap_or_default(),
        ]
    }

    fn json(&self) -> NodeJson {
        let encryption = (self.state == State::Encrypted).then(|| MessageJson::new(&self.keys));
        let (node_id, error) = (self.id.to_string(), self.error.clone());
        NodeJson { node_id, state: self.state, encryption, error }
    }
}

pub(crate) fn print_table(nodes: &[NodeKeys], out: &mut dyn Write) -> io::Result<()> {
    let header = ["NODE", "ENCRYPTED", "MASTER KEY", "DATA KEYS", "RENEWAL"];
    table_with_optional(out, header, nodes.iter().map(NodeKeys::row), &header[2..])
}

pub(super) fn print(nodes: &[NodeKeys], format: Format, out: &mut dyn Write) -> io::Result<()> {
    if format.is_json() {
        return json_list(out, format, "nodes", nodes.iter().map(NodeKeys::json));
    }
    print_table(nodes, out)?;
    // The command's error repeats the problem that a reload has found.
    let is_news = |it: &&NodeKeys| !["", &*it.error].contains(&&*it.keys.key_problem);
    nodes.iter().filter(is_news).try_for_each(|it| {
        writeln!(out, "! node {} would not start again: {}", it.id, printable(&it.keys.key_problem))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewal_shows_its_progress_and_what_holds_it_up() {
        let progress = |sizes: [u64; 2], waits_for: &str, problem: &str| {
            let keys = v1::NodeEncryption {
                encrypted: true,
                data_keys: sizes.map(|bytes| v1::DataKey { bytes, ..Default::default() }).into(),
                renewal_waits_for: waits_for.to_owned(),
                renewal_problem: problem.to_owned(),
                ..Default::default()
            };
            NodeKeys::new(1, Some(keys)).progress()
        };
        assert_eq!(progress([0, 0], "", ""), "node 1: 0% rewritten");
        assert_eq!(progress([3, 1], "a split", ""), "node 1: 25% rewritten, waiting: a split");
        assert_eq!(progress([0, 9], "a split", "full"), "node 1: 99% rewritten, failing: full");
    }

    #[test]
    fn a_silent_node_is_awaited() {
        let silent = NodeKeys::new(1, None);
        assert_eq!((&*silent.row()[1], silent.is_awaited()), ("unknown (no response)", true));
    }
}

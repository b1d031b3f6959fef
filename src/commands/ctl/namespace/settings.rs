//! The flags of `ctl namespace update`, and the words for the values of a policy.

use std::time::Duration;

use tombolo_client::proto as v1;
use tombolo_text::{parse_duration, parse_size};

use super::Values;
use crate::ctl::region::parse_label;
use crate::exit::Failure;

/// The settings to change.
#[derive(Clone, Debug, clap::Args)]
pub struct Settings {
    /// The holders, separated by commas, or `all`
    #[arg(long, value_name = "REGIONS", value_delimiter = ',')]
    pub regions: Option<Vec<String>>,
    /// All labels that every holder must have; none if the list is empty
    #[arg(long, value_name = "NAME=VALUE", value_delimiter = ',', num_args = 0..=1, value_parser = parse_label)]
    pub require: Option<Vec<(String, String)>>,
    /// Require that every node of every holder encrypts its files
    #[arg(long)]
    pub require_encryption: bool,
    /// Allow nodes without encryption again
    #[arg(long, conflicts_with = "require_encryption")]
    pub no_require_encryption: bool,
    /// All labels of the namespace; none if the list is empty
    #[arg(long, value_name = "NAME=VALUE", value_delimiter = ',', num_args = 0..=1, value_parser = parse_label)]
    pub labels: Option<Vec<(String, String)>>,
    /// The only region that writes
    #[arg(long, value_name = "REGION")]
    pub home: Option<String>,
    /// Let every holder write
    #[arg(long, conflicts_with = "home")]
    pub no_home: bool,
    /// What other holders do with a write
    #[arg(long, value_name = "ACTION", value_parser = ["forward", "refuse"])]
    pub elsewhere: Option<String>,
    /// Who replaces a home that cannot be reached
    #[arg(long, value_name = "MODE", value_parser = ["manual", "auto"])]
    pub failover: Option<String>,
    /// What a holder does while it cannot reach a majority of the holders
    #[arg(long, value_name = "ACTION", value_parser = ["continue", "read_only"])]
    pub on_isolation: Option<String>,
    /// The time after which a holder is isolated
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub isolation_after: Option<Duration>,
    /// The order in which links send namespaces
    #[arg(long, value_name = "PRIORITY", value_parser = ["low", "normal", "high"])]
    pub priority: Option<String>,
    /// The limit of replication from one region to another; 0 removes it
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub bytes_per_second: Option<u64>,
    /// The time between two transfers; 0s sends changes at once
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub interval: Option<Duration>,
    /// Refuse writes while a write of this age has reached no other holder; 0s removes the limit
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub max_lag: Option<Duration>,
    /// With the rule siblings: how long conflicts stay open; 0s keeps them until they are resolved
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub hold: Option<Duration>,
    /// Remove the schema
    #[arg(long, conflicts_with = "schema")]
    pub no_schema: bool,
    /// Remove the merge function
    #[arg(long, conflicts_with = "merge")]
    pub no_merge: bool,
}

impl Settings {
    /// The namespace of an update, and the paths of its mask.
    pub(super) fn to_update(
        &self,
        name: &str,
        values: &Values,
    ) -> Result<(v1::Namespace, Vec<String>), Failure> {
        let given = [
            ("policy.regions", self.regions.is_some()),
            ("policy.require", self.require.is_some()),
            ("policy.require_encryption", self.require_encryption || self.no_require_encryption),
            ("policy.labels", self.labels.is_some()),
            ("policy.writes.homes", self.home.is_some() || self.no_home),
            ("policy.writes.elsewhere", self.elsewhere.is_some()),
            ("policy.writes.failover", self.failover.is_some()),
            ("policy.on_isolation", self.on_isolation.is_some()),
            ("policy.isolation_after", self.isolation_after.is_some()),
            ("policy.replication.priority", self.priority.is_some()),
            ("policy.replication.bytes_per_second", self.bytes_per_second.is_some()),
            ("policy.replication.interval", self.interval.is_some()),
            ("policy.replication.max_lag", self.max_lag.is_some()),
            ("hold", self.hold.is_some()),
            ("policy.schema", self.no_schema),
            ("policy.merge", self.no_merge),
        ];
        let given = given.into_iter().chain(values.given()).filter(|it| it.1);
        let paths: Vec<_> = given.map(|it| it.0.to_owned()).collect();
        // An empty mask would replace the whole policy.
        if paths.is_empty() {
            let text = "a setting to change is required, such as --regions; --help lists them";
            return Err(Failure::Usage(text.to_owned()));
        }
        let policy = Some(self.add_to(values.to_policy()?).map_err(Failure::Usage)?);
        let hold = encode_duration(self.hold.filter(|hold| !hold.is_zero()));
        Ok((v1::Namespace { name: name.to_owned(), policy, hold, ..Default::default() }, paths))
    }

    fn add_to(&self, policy: v1::NamespacePolicy) -> Result<v1::NamespacePolicy, String> {
        let holders = |names: &Vec<String>| match &names[..] {
            [all] if all == "all" => v1::Holders { all: true, names: Vec::new() },
            _ => v1::Holders { all: false, names: names.clone() },
        };
        let home = |region: &String| v1::Home { region: region.clone(), ..Default::default() };
        Ok(v1::NamespacePolicy {
            regions: self.regions.as_ref().map(holders),
            require: self.require.iter().flatten().cloned().collect(),
            require_encryption: self.require_encryption.then_some(true),
            labels: self.labels.iter().flatten().cloned().collect(),
            writes: Some(v1::Writes {
                homes: self.home.iter().map(home).collect(),
                elsewhere: ELSEWHERE.number(self.elsewhere.as_deref())?,
                failover: FAILOVER.number(self.failover.as_deref())?,
            }),
            on_isolation: ON_ISOLATION.number(self.on_isolation.as_deref())?,
            isolation_after: encode_duration(self.isolation_after),
            replication: Some(v1::ReplicationSchedule {
                priority: PRIORITY.number(self.priority.as_deref())?,
                bytes_per_second: self.bytes_per_second.unwrap_or(0),
                interval: encode_duration(self.interval),
                max_lag: encode_duration(self.max_lag),
            }),
            ..policy
        })
    }
}

/// Parsed durations are at most 1,000 years, so they fit.
pub(super) fn encode_duration(duration: Option<Duration>) -> Option<prost_types::Duration> {
    duration?.try_into().ok()
}

/// A setting, and the words for the values 1, 2, ... of its enum in the protocol.
pub(super) struct Choice(&'static str, &'static [&'static str]);

pub(super) const ELSEWHERE: Choice = Choice("elsewhere", &["forward", "refuse"]);
pub(super) const FAILOVER: Choice = Choice("failover", &["manual", "auto"]);
pub(super) const ON_ISOLATION: Choice = Choice("on_isolation", &["continue", "read_only"]);
pub(super) const PRIORITY: Choice = Choice("priority", &["low", "normal", "high"]);
pub(super) const RULE: Choice = Choice(
    "rule",
    &["lww", "siblings", "counter", "set", "map", "flag", "max", "min", "bounded", "json"],
);

impl Choice {
    /// 0 without a word.
    pub(super) fn number(&self, word: Option<&str>) -> Result<i32, String> {
        let (Self(name, words), Some(word)) = (self, word) else { return Ok(0) };
        let found = (1..).zip(*words).find(|(_, it)| it.eq_ignore_ascii_case(word));
        let unknown = || format!("`{name}` is `{word}`; expected one of {}", words.join(", "));
        found.map(|(number, _)| number).ok_or_else(unknown)
    }

    pub(super) fn word(&self, number: i32) -> Option<&'static str> {
        (1..).zip(self.1).find(|(it, _)| *it == number).map(|(_, word)| *word)
    }
}

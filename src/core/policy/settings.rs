//! What an operator chooses for a namespace, apart from its homes.

use std::collections::{BTreeMap, BTreeSet};

use super::AttachmentId;
use crate::{
    catalog::Region,
    codec::{Added, AddedFlag, Codec, DecodeError, Reader, Writer, fields, variants},
    id::RegionId,
    index::{self, Definitions},
    members::MemberState,
    record::Rule,
};

/// Names and values that describe a region or a namespace.
pub type Labels = BTreeMap<String, String>;

const LABELS_MAX: usize = 32;
const LABEL_BYTES_MAX: usize = 63;
pub const ISOLATION_AFTER_DEFAULT_MS: u64 = 30_000;
/// Five times the interval at which regions confirm each other.
const ISOLATION_AFTER_MIN_MS: u64 = 5_000;
const ISOLATION_AFTER_MAX_MS: u64 = 24 * 3_600_000;
const INTERVAL_MIN_MS: u64 = 1_000;
const INTERVAL_MAX_MS: u64 = 24 * 3_600_000;
const MAX_LAG_MAX_MS: u64 = 30 * 24 * 3_600_000;
const BYTES_PER_SECOND_MIN: u64 = 1024;
/// Ten years with their leap days, so that `10y` is allowed.
const TTL_MAX_MS: u64 = 3653 * 24 * 3_600_000;

/// What a holder does with a write whose home is another region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Elsewhere {
    #[default]
    Forward,
    Refuse,
}

/// Who replaces a home that cannot be reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FailoverMode {
    #[default]
    Manual,
    Auto,
}

/// What a holder does while it cannot reach a majority of the holders.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnIsolation {
    #[default]
    Continue,
    ReadOnly,
}

/// The order in which a link sends namespaces; the greatest is first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    Low,
    #[default]
    Normal,
    High,
}

/// When a region sends a namespace's changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Schedule {
    pub priority: Priority,
    /// The limit from one region to another; 0 for no limit.
    pub bytes_per_second: u64,
    /// The time between two transfers; 0 to send at once.
    pub interval_ms: u64,
}

/// How long a namespace keeps values, and how much it may store in each region. 0 means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// The TTL of writes that name none.
    pub default_ttl_ms: u64,
    pub max_ttl_ms: u64,
    pub quota_bytes: u64,
    pub quota_keys: u64,
}

/// The settings of a namespace. The default is the behavior without a policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The holders; `None` for all regions, also future ones.
    pub regions: Option<BTreeSet<RegionId>>,
    /// The labels that every holder must have.
    pub require: Labels,
    /// Whether every node of every holder must encrypt its files.
    pub require_encryption: bool,
    pub labels: Labels,
    pub elsewhere: Elsewhere,
    pub failover: FailoverMode,
    pub on_isolation: OnIsolation,
    pub isolation_after_ms: u64,
    pub schedule: Schedule,
    /// A region refuses writes while it alone has a write of this age.
    pub max_lag_ms: Option<u64>,
    /// Replaces [`Namespace::hold_ms`](crate::catalog::Namespace::hold_ms).
    pub hold_ms: Option<u64>,
    pub retention: Retention,
    pub indexes: Definitions,
    /// The JSON Schema that written values must satisfy.
    pub schema: Option<AttachmentId>,
    /// The WebAssembly module that merges siblings.
    pub merge: Option<AttachmentId>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            regions: None,
            require: Labels::new(),
            require_encryption: false,
            labels: Labels::new(),
            elsewhere: Elsewhere::default(),
            failover: FailoverMode::default(),
            on_isolation: OnIsolation::default(),
            isolation_after_ms: ISOLATION_AFTER_DEFAULT_MS,
            schedule: Schedule::default(),
            max_lag_ms: None,
            hold_ms: None,
            retention: Retention::default(),
            indexes: Definitions::new(),
            schema: None,
            merge: None,
        }
    }
}

impl Settings {
    /// The regions that hold the namespace in a cluster of `regions`.
    pub fn holders(&self, regions: &[Region]) -> BTreeSet<RegionId> {
        let present = regions.iter().filter(|it| it.member().state != MemberState::Removed);
        self.regions.clone().unwrap_or_else(|| present.map(|it| it.id).collect())
    }

    /// The regions whose nodes must encrypt their files.
    pub fn encrypted_holders(&self) -> BTreeSet<RegionId> {
        self.regions.clone().filter(|_| self.require_encryption).unwrap_or_default()
    }

    /// The schema and the module.
    pub fn attachments(&self) -> impl Iterator<Item = &AttachmentId> {
        self.schema.iter().chain(&self.merge)
    }

    /// The names of the indexes that `next` removes, or defines otherwise.
    pub fn dropped_indexes(&self, next: &Self) -> Vec<&str> {
        let dropped =
            self.indexes.iter().filter(|&(name, index)| next.indexes.get(name) != Some(index));
        dropped.map(|(name, _)| name.as_str()).collect()
    }

    /// Checks that a namespace with this rule can have the settings.
    pub(super) fn check_rule(&self, rule: Rule) -> Result<(), String> {
        use Rule::{Bounded, Counter, Flag, Json, Lww, Map, Max, Min, Set, Siblings};
        let expires = matches!(rule, Lww | Siblings | Json | Counter | Set | Map | Flag);
        let has_documents = !matches!(rule, Counter | Set | Map | Flag | Max | Min | Bounded);
        let expiring = "`lww`, `siblings`, `json`, `counter`, `set`, `map` or `flag`";
        let (field, rules) = if self.hold_ms.is_some() && rule != Siblings {
            ("hold", "`siblings`")
        } else if self.merge.is_some() && rule != Siblings {
            ("merge", "`siblings`")
        } else if self.schema.is_some() && !has_documents {
            ("schema", "`lww`, `siblings` or `json`")
        } else if !self.indexes.is_empty() && !has_documents {
            ("indexes", "`lww`, `siblings` or `json`")
        } else if self.retention.default_ttl_ms > 0 && !expires {
            ("default_ttl", expiring)
        } else if self.retention.max_ttl_ms > 0 && !expires {
            ("max_ttl", expiring)
        } else {
            return Ok(());
        };
        Err(format!("`{field}` requires rule {rules}, but the rule is `{}`", rule.name()))
    }

    /// Checks each value by itself. The error is a sentence for the operator.
    pub(super) fn check(&self) -> Result<(), String> {
        check_labels(&self.require).map_err(|error| format!("`require`: {error}"))?;
        check_labels(&self.labels).map_err(|error| format!("`labels`: {error}"))?;
        index::check(&self.indexes)?;
        let Schedule { bytes_per_second, interval_ms, .. } = self.schedule;
        let Retention { default_ttl_ms, max_ttl_ms, .. } = self.retention;
        let problem = if self.regions.as_ref().is_some_and(BTreeSet::is_empty) {
            "`regions` is empty: name at least one region, or write \"all\""
        } else if self.regions.is_none() && !self.require.is_empty() {
            "`require` needs a list in `regions`: with \"all\", a new region would hold the \
             namespace without the labels"
        } else if self.regions.is_none() && self.require_encryption {
            "`require_encryption` needs a list in `regions`: with \"all\", a new region would be a \
             holder even without encryption"
        } else if !(ISOLATION_AFTER_MIN_MS..=ISOLATION_AFTER_MAX_MS)
            .contains(&self.isolation_after_ms)
        {
            "`isolation_after` must be between 5 s and 24 h"
        } else if interval_ms != 0 && !(INTERVAL_MIN_MS..=INTERVAL_MAX_MS).contains(&interval_ms) {
            "`replication.interval` must be between 1 s and 24 h"
        } else if self
            .max_lag_ms
            .is_some_and(|ms| !(INTERVAL_MIN_MS..=MAX_LAG_MAX_MS).contains(&ms))
        {
            "`replication.max_lag` must be between 1 s and 30 days"
        } else if self.max_lag_ms.is_some_and(|ms| ms <= interval_ms) {
            "`replication.max_lag` must be longer than `replication.interval`, or writes are refused before each transfer"
        } else if (1..BYTES_PER_SECOND_MIN).contains(&bytes_per_second) {
            "`replication.bytes_per_second` must be at least 1 KiB"
        } else if TTL_MAX_MS < default_ttl_ms.max(max_ttl_ms) {
            "`default_ttl` and `max_ttl` must be at most ten years"
        } else if (1..default_ttl_ms).contains(&max_ttl_ms) {
            "`default_ttl` must not be longer than `max_ttl`"
        } else {
            return Ok(());
        };
        Err(problem.to_owned())
    }
}

/// Checks the number, the lengths and the characters of labels.
///
/// # Errors
/// A sentence for the operator.
pub fn check_labels(labels: &Labels) -> Result<(), String> {
    if labels.len() > LABELS_MAX {
        return Err(format!("{} labels exceed the limit of {LABELS_MAX}", labels.len()));
    }
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
    let is_valid =
        |text: &&String| (1..=LABEL_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_legal);
    match labels.iter().flat_map(|(name, value)| [name, value]).find(|text| !is_valid(text)) {
        Some(text) => {
            let shown = &text.as_bytes()[..text.len().min(LABEL_BYTES_MAX + 1)];
            Err(format!(
                "invalid label `{}`: expected 1 to {LABEL_BYTES_MAX} letters, digits, `-`, `_`, `.` \
                 or `/`",
                shown.escape_ascii()
            ))
        }
        None => Ok(()),
    }
}

variants!(Elsewhere { 0 = Forward, 1 = Refuse });
variants!(FailoverMode { 0 = Manual, 1 = Auto });
variants!(OnIsolation { 0 = Continue, 1 = ReadOnly });
variants!(Priority { 0 = Low, 1 = Normal, 2 = High });
fields!(Schedule { priority, bytes_per_second, interval_ms });
fields!(Retention { default_ttl_ms, max_ttl_ms, quota_bytes, quota_keys });

impl Codec for Settings {
    const BYTES_MIN: usize = 10 + Schedule::BYTES_MIN + Retention::BYTES_MIN;

    fn encode(&self, writer: &mut Writer) {
        AddedFlag(self.require_encryption).encode(writer);
        self.regions.encode(writer);
        self.require.encode(writer);
        self.labels.encode(writer);
        self.elsewhere.encode(writer);
        self.failover.encode(writer);
        self.on_isolation.encode(writer);
        self.isolation_after_ms.encode(writer);
        self.schedule.encode(writer);
        Added(self.max_lag_ms).encode(writer);
        self.hold_ms.encode(writer);
        self.retention.encode(writer);
        Added(Some(self.indexes.clone()).filter(|indexes| !indexes.is_empty())).encode(writer);
        self.schema.encode(writer);
        self.merge.encode(writer);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            require_encryption: AddedFlag::decode(reader)?.0,
            regions: Codec::decode(reader)?,
            require: Codec::decode(reader)?,
            labels: Codec::decode(reader)?,
            elsewhere: Codec::decode(reader)?,
            failover: Codec::decode(reader)?,
            on_isolation: Codec::decode(reader)?,
            isolation_after_ms: Codec::decode(reader)?,
            schedule: Codec::decode(reader)?,
            max_lag_ms: Added::decode(reader)?.0,
            hold_ms: Codec::decode(reader)?,
            retention: Codec::decode(reader)?,
            indexes: Added::decode(reader)?.0.unwrap_or_default(),
            schema: Codec::decode(reader)?,
            merge: Codec::decode(reader)?,
        })
    }
}

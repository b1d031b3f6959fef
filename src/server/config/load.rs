//! Reads the five layers of the configuration, and records the origin of each value.
//!
//! Layers are merged as TOML values by dotted path, not as typed structs, so that "not set" differs
//! from "set to the default". Only values that pass [`super::check`] become a [`Config`].

use super::check::{self, Problem};
use super::keys::{self, KEYS};
use super::{Config, Key, Kind, Preset};
use crate::assignment::{self, Assignment};
use crate::{detach, directory};
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use tombolo_net::{CertifiedNode, default_domain};
use tombolo_settings::{Setting as _, Values};
use tombolo_text::{ReadError, SMALL_FILE_BYTES_MAX, printable};
use toml::de::{DeTable, DeValue};
use toml::{Spanned, Table, Value};

/// Prefix of environment variables that set a key.
const ENV_PREFIX: &str = "TOMBOLO__";
/// Further problems are only counted: the file is probably not a configuration at all.
const PROBLEMS_SHOWN_MAX: usize = 100;

/// The layer that a value came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    Default,
    /// The data directory has recorded the value.
    Data,
    /// `line` and `column` start at 1; columns are characters.
    File {
        path: PathBuf,
        line: usize,
        column: usize,
    },
    /// Name of the environment variable.
    Env(String),
    /// Argument of `--set`.
    Set(String),
    /// Name of the flag.
    Flag(String),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => write!(f, "default"),
            Self::Data => write!(f, "data directory"),
            Self::File { path, line, column } => write!(f, "{}:{line}:{column}", path.display()),
            Self::Env(name) => write!(f, "env {name}"),
            Self::Set(text) => write!(f, "--set {text}"),
            Self::Flag(name) => write!(f, "{name}"),
        }
    }
}

impl Origin {
    /// As `config show --origin` prints it: the file with the line only.
    fn brief(&self) -> String {
        match self {
            Self::File { path, line, column: _ } => format!("{}:{line}", show_path(path)),
            Self::Set(_) => "--set".into(),
            Self::Default | Self::Data | Self::Env(_) | Self::Flag(_) => self.to_string(),
        }
    }
}

/// A named flag that sets a key: `--shards 3` is `shards = 3`.
#[derive(Clone, Debug)]
pub struct FlagValue {
    pub flag: &'static str,
    pub key: &'static str,
    pub value: String,
}

/// The reason a configuration cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("{}: cannot read the configuration file: {source}", show_path(path))]
    Read { path: PathBuf, source: ReadError },
    #[error("{}:{line}:{column}: {}", show_path(path), printable(message))]
    Syntax { path: PathBuf, line: usize, column: usize, message: String },
    #[error("{}", join_lines(.0))]
    Invalid(Vec<Problem>),
}

fn show_path(path: &Path) -> String {
    printable(&path.to_string_lossy()).into_owned()
}

fn join_lines(problems: &[Problem]) -> String {
    let mut lines: Vec<_> =
        problems.iter().take(PROBLEMS_SHOWN_MAX).map(Problem::to_string).collect();
    if lines.len() < problems.len() {
        lines.push(format!("and {} more problems", problems.len() - lines.len()));
    }
    lines.join("\n")
}

/// A checked configuration and the origin of each of its values.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    pub config: Config,
    /// Whether neither the configuration nor the data directory says which node this is. It then
    /// belongs to a region that does not exist yet.
    pub is_unassigned: bool,
    values: Values,
    origins: BTreeMap<String, Origin>,
}

impl LoadedConfig {
    /// The origin of the value at `path`, such as `raft.lease_reads` or `nodes[0].id`.
    pub fn origin(&self, path: &str) -> Option<&Origin> {
        self.origins.get(path)
    }

    /// The whole configuration as TOML, which can be loaded again after its secrets are filled in.
    /// If `with_origins`, a comment in each line has the origin of its value.
    pub fn show(&self, with_origins: bool) -> String {
        let longest = self.values.iter().map(|(path, value)| assignment(path, value).len()).max();
        let width = longest.unwrap_or_default().min(COMMENT_COLUMN_MAX);
        let line = |name: &str, path: &str| {
            let Some(value) = self.values.get(path) else { return String::new() };
            let text = assignment(name, value);
            let text = if is_secret(path) { format!("{name} = {HIDDEN}") } else { text };
            match self.origins.get(path).filter(|_| with_origins) {
                Some(origin) => format!("{text:width$}  # {}\n", origin.brief()),
                None => format!("{text}\n"),
            }
        };

        let mut out: String = KEYS.iter().map(|key| line(&key.path, &key.path)).collect();
        for list in KEYS.iter().filter(|key| matches!(key.kind, Kind::Tables)) {
            for index in 0..self.config.list_len(&list.path) {
                out += &format!("\n[[{}]]\n", list.path);
                for (field, _) in keys::fields(&list.path) {
                    out += &line(field, &format!("{}[{index}].{field}", list.path));
                }
            }
        }
        out
    }
}

/// Replaces secrets. Too short to be accepted as a secret if the output is loaded again.
const HIDDEN: &str = "\"(hidden)\"";

fn is_secret(path: &str) -> bool {
    keys::find(path).is_some_and(|key| matches!(key.kind, Kind::Secret { .. }))
}

/// Comments of `config show --origin` are aligned up to this column.
const COMMENT_COLUMN_MAX: usize = 48;

fn assignment(name: &str, value: &Value) -> String {
    format!("{name} = {value}")
}

/// The environment variables that set keys, for [`Config::load`].
///
/// Bytes that are not UTF-8 become U+FFFD, which `load` rejects.
pub fn process_env() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .map(|(name, value)| {
            (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned())
        })
        .filter(|(name, _)| name.starts_with(ENV_PREFIX))
}

impl Config {
    /// Reads all layers and checks the result.
    ///
    /// `env` may contain any variables; those that do not start with `TOMBOLO__` are ignored.
    /// `sets` are the arguments of `--set`.
    pub fn load(
        file: Option<&Path>,
        env: impl Iterator<Item = (String, String)>,
        sets: &[String],
        flags: &[FlagValue],
    ) -> Result<LoadedConfig, ConfigError> {
        let mut layers = Layers::default();
        layers.add_defaults();
        match file {
            Some(path) => layers.add_file(path)?,
            // A file has to name the directory: services start in folders that are not writable.
            None => layers.add_text("data_dir", "tombolo-data", Origin::Default),
        }
        layers.add_env(env);
        for text in sets {
            layers.add_set(text);
        }
        for flag in flags {
            layers.add_text(flag.key, &flag.value, Origin::Flag(flag.flag.to_owned()));
        }
        layers.finish()
    }

    fn list_len(&self, list: &str) -> usize {
        if list == "nodes" { self.nodes.len() } else { self.regions.len() }
    }
}

/// The merged layers, by concrete path (`raft.lease_reads`, `nodes[0].id`).
#[derive(Default)]
struct Layers {
    values: Values,
    origins: BTreeMap<String, Origin>,
    /// Length of each list of tables that is set.
    list_lens: BTreeMap<&'static str, usize>,
    problems: Vec<Problem>,
}

impl Layers {
    fn add_defaults(&mut self) {
        for key in KEYS.iter() {
            if let Preset::Default(value) = &key.preset {
                self.add(key.path.clone(), key, value.clone(), Origin::Default);
            }
        }
    }

    fn add_file(&mut self, path: &Path) -> Result<(), ConfigError> {
        let text = tombolo_text::read_text(path, SMALL_FILE_BYTES_MAX)
            .map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
        self.add_file_text(path, &text, |(line, column)| Origin::File {
            path: path.to_owned(),
            line,
            column,
        })
    }

    fn add_file_text(
        &mut self,
        path: &Path,
        text: &str,
        origin: impl Fn((usize, usize)) -> Origin,
    ) -> Result<(), ConfigError> {
        let positions = Positions::of(text);
        let error_at = |offset: usize, message: &str| {
            let (line, column) = positions.at(offset);
            ConfigError::Syntax { path: path.to_owned(), line, column, message: message.to_owned() }
        };
        if text.trim().is_empty() {
            let message = "the file is empty; `tombolo config example` prints a template";
            return Err(error_at(0, message));
        }
        if let Some(nul) = text.find('\0') {
            return Err(error_at(nul, "the file contains a NUL byte; it may be damaged"));
        }
        let syntax = |error: toml::de::Error| {
            let start = error.span().map_or(0, |span| span.start);
            let mut message = error.message().replace('\n', ", ");
            if let Some(hint) = tombolo_text::lookalike_hint(text, start) {
                message += &format!("; {hint}");
            } else if text.trim_end().len() <= start {
                message += "; the file ends here: is it truncated?";
            }
            error_at(start, &message)
        };
        // Parsed twice: first for the positions, then for the values.
        let spans = DeTable::parse(text).map_err(syntax)?;
        let table: Table = toml::from_str(text).map_err(syntax)?;
        let origin_at = |offset: usize| origin(positions.at(offset));
        self.add_table("", "", spans.get_ref(), &table, &origin_at);
        Ok(())
    }

    /// Adds the keys of one table. `concrete` and `pattern` are the prefixes of their paths:
    /// `nodes[0].` and `nodes[].`.
    fn add_table(
        &mut self,
        concrete: &str,
        pattern: &str,
        spans: &DeTable<'_>,
        table: &Table,
        origin_at: &dyn Fn(usize) -> Origin,
    ) {
        for (name, span) in spans {
            let origin = origin_at(name.span().start);
            let name: &str = name.get_ref();
            let Some(value) = table.get(name) else { continue };
            let (path, key_path) = (format!("{concrete}{name}"), format!("{pattern}{name}"));
            match (keys::find(&key_path), span.get_ref(), value) {
                (Some(key), DeValue::Array(spans), Value::Array(items))
                    if matches!(key.kind, Kind::Tables) =>
                {
                    self.list_lens.insert(&key.path, items.len());
                    for (index, (span, item)) in spans.iter().zip(items).enumerate() {
                        self.add_element(key, index, span, item, origin_at);
                    }
                }
                (Some(key), _, value) => self.add(path, key, value.clone(), origin),
                (None, DeValue::Table(spans), Value::Table(table))
                    if pattern.is_empty() && keys::is_section(name) =>
                {
                    let prefix = format!("{name}.");
                    self.add_table(&prefix, &prefix, spans, table, origin_at);
                }
                (None, _, _) if pattern.is_empty() && keys::is_section(name) => {
                    let action = format!("write [{name}] above its keys");
                    self.report(&path, origin, "is a section", action);
                }
                (None, _, _) => self.report_unknown(&path, &key_path, origin),
            }
        }
    }

    fn add_element(
        &mut self,
        list: &'static Key,
        index: usize,
        span: &Spanned<DeValue<'_>>,
        item: &Value,
        origin_at: &dyn Fn(usize) -> Origin,
    ) {
        let path = format!("{}[{index}]", list.path);
        let origin = origin_at(span.span().start);
        match (span.get_ref(), item) {
            (DeValue::Table(spans), Value::Table(table)) => {
                self.origins.insert(path.clone(), origin);
                let pattern = format!("{}[].", list.path);
                self.add_table(&format!("{path}."), &pattern, spans, table, origin_at);
            }
            (_, item) => {
                let action = format!("write [[{}]] above its keys", list.path);
                self.report(&path, origin, format!("{item} is not a table"), action);
            }
        }
    }

    fn add_env(&mut self, env: impl Iterator<Item = (String, String)>) {
        // Sorted, so that the order of problems is deterministic.
        for (name, value) in env.collect::<BTreeMap<_, _>>() {
            let Some(rest) = name.strip_prefix(ENV_PREFIX) else { continue };
            let path = rest.to_ascii_lowercase().replace("__", ".");
            self.add_text(&path, &value, Origin::Env(name));
        }
    }

    fn add_set(&mut self, text: &str) {
        let Some((path, value)) = text.split_once('=') else {
            let origin = Origin::Set(text.to_owned());
            return self.report(text, origin, "missing `=`", "write --set section.key=value");
        };
        let path = path.trim();
        // The key may be misspelled.
        let may_be_secret = keys::nearest(path).is_some_and(is_secret);
        let shown = if may_be_secret { format!("{path}=(hidden)") } else { text.to_owned() };
        self.add_text(path, value.trim(), Origin::Set(shown));
    }

    /// Adds a value that is given as text: a TOML value if it can be parsed, otherwise a string.
    fn add_text(&mut self, path: &str, text: &str, origin: Origin) {
        if text.contains(char::REPLACEMENT_CHARACTER) {
            let action = match origin {
                Origin::Env(_) => "correct the variable",
                _ => "correct the argument",
            };
            return self.report(path, origin, "the value is not UTF-8 text", action);
        }
        let list = path.split(['.', '[']).next().and_then(keys::find);
        if let Some(list) = list.filter(|key| matches!(key.kind, Kind::Tables)) {
            let problem = format!("the list {} can only be set in the file", list.path);
            return self.report(path, origin, problem, "set it in the file given by --config");
        }
        let Some(key) = keys::find(path) else {
            if keys::is_section(path) {
                let action = format!("set one of its keys, as in {path}.key");
                return self.report(path, origin, "is a section", action);
            }
            return self.report_unknown(path, path, origin);
        };
        // A variable from a file may end with a part of its line end. In a key or a path, that has
        // always been a part of the value.
        let text = match key.kind {
            Kind::Text | Kind::Secret { .. } => text.to_owned(),
            Kind::Bool => text.trim().to_ascii_lowercase(),
            _ => text.trim().to_owned(),
        };
        // `--set cluster_id=1234` is a string, as a shell user expects.
        let is_text = !matches!(
            key.kind,
            Kind::Bool
                | Kind::Integer { .. }
                | Kind::Size { .. }
                | Kind::Addresses
                | Kind::Names
                | Kind::Hosts
        );
        let value = match text.parse::<Value>() {
            Ok(value) if value.is_str() || !is_text => value,
            Ok(_) | Err(_) => Value::String(text),
        };
        self.add(path.to_owned(), key, value, origin);
    }

    fn add(&mut self, path: String, key: &Key, value: Value, origin: Origin) {
        let value = key.kind.normalize(value);
        if let Err((problem, action)) = check::value(&key.kind, &value) {
            self.report(&path, origin.clone(), problem, action);
        }
        // Kept even if it is invalid, so that it is not also reported as missing.
        self.values.insert(path.clone(), value);
        self.origins.insert(path, origin);
    }

    fn report_unknown(&mut self, path: &str, pattern: &str, origin: Origin) {
        // The search compares the key with all others.
        let nearest = (self.problems.len() < PROBLEMS_SHOWN_MAX).then(|| keys::nearest(pattern));
        let action = match nearest.flatten() {
            // A key of the whole node that follows a section.
            Some(key) if path.ends_with(&format!(".{key}")) => {
                format!("move `{key}` above the first section")
            }
            Some(key) => format!("did you mean `{key}`?"),
            None => "`tombolo config example` lists all keys".to_owned(),
        };
        self.report(path, origin, "unknown key", action);
    }

    fn report(
        &mut self,
        key: &str,
        origin: Origin,
        problem: impl Into<String>,
        action: impl Into<String>,
    ) {
        let (key, origin) = (key.to_owned(), Some(origin));
        self.problems.push(Problem { key, origin, problem: problem.into(), action: action.into() });
    }

    fn finish(mut self) -> Result<LoadedConfig, ConfigError> {
        self.check_detached_name();
        let is_unassigned = self.add_assignment()?;
        self.add_detachment();
        self.add_shard_count();
        self.report_missing();
        self.problems.sort_by_key(|problem| match problem.origin {
            Some(Origin::File { line, column, .. }) => (line, column),
            Some(_) | None => (usize::MAX, usize::MAX),
        });
        if !self.problems.is_empty() {
            return Err(ConfigError::Invalid(self.problems));
        }
        self.derive_catalog_home();
        self.derive_memory();
        let mut config = Config::read(&self.values, "").expect("checked values fit their fields");
        let problems = check::relations(&config, &|path| self.origins.get(path).cloned());
        if !problems.is_empty() {
            return Err(ConfigError::Invalid(problems));
        }
        // A cloned disk knows the other regions, and must record that they are gone.
        if config.detach_as.is_some() && !detach::is_cloned(&config) {
            config.regions.retain(|region| region.name == config.region);
        }
        Ok(LoadedConfig { config, is_unassigned, values: self.values, origins: self.origins })
    }

    fn check_detached_name(&mut self) {
        if let Some(origin) = self.origins.get("detach_as").cloned()
            && self.values.get("detach_as") == self.values.get("cluster_id")
        {
            let action =
                "keep the cluster_id of the original, and choose another name for the copy";
            self.report("detach_as", origin, "equals cluster_id", action);
        }
    }

    /// Lets `detach_as` override the settings that tie a copy to its original. Its certificates stay valid.
    fn add_detachment(&mut self) {
        let Some(origin) = self.origins.get("detach_as").cloned() else { return };
        if !self.is_set("tls.domain")
            && self.text("tls.domain") == self.text("detach_as").map(default_domain).as_deref()
        {
            let action = "choose another name for the copy; if the certificate was made for the copy, \
                          set tls.domain";
            self.report("detach_as", origin.clone(), "is the cluster in tls.cert", action);
        }
        let original = self.text("cluster_id");
        if let Some(domain) = original.filter(|_| self.is_set("tls.cert")).map(default_domain) {
            self.add_default("tls.domain", domain.into());
        }
        for (path, value) in [
            ("cluster_id", self.values.get("detach_as").cloned()),
            ("catalog.home", self.values.get("region").cloned()),
            ("join", Some(false.into())),
        ] {
            if let Some(value) = value {
                self.values.insert(path.to_owned(), value);
                self.origins.insert(path.to_owned(), origin.clone());
            }
        }
    }

    /// Whether a layer above the defaults sets the key.
    fn is_set(&self, path: &str) -> bool {
        self.list_lens.contains_key(path)
            || self.origins.get(path).is_some_and(|origin| *origin != Origin::Default)
    }

    fn text(&self, path: &str) -> Option<&str> {
        self.values.get(path)?.as_str()
    }

    fn data_dir(&self) -> PathBuf {
        self.text("data_dir").unwrap_or_default().into()
    }

    /// Takes the number of shards from the data, unless a layer sets it: the default is only for new
    /// directories, and has changed between versions.
    fn add_shard_count(&mut self) {
        if !self.is_set("shards")
            && let Some(key) = keys::find("shards")
            && let Some(count) = directory::shard_count(&self.data_dir())
        {
            self.add(key.path.clone(), key, Value::Integer(count.into()), Origin::Data);
        }
    }

    /// Adds what the data directory says about the cluster. Which node it belongs to is certain, so
    /// that overrides the other layers; the rest is only used if they do not mention it.
    ///
    /// Returns whether the directory does not belong to any node yet, and the other layers do not say
    /// to which one.
    fn add_assignment(&mut self) -> Result<bool, ConfigError> {
        let data_dir = self.data_dir();
        let file = data_dir.join(assignment::FILE);
        let has_lists = self.is_set("nodes") || self.is_set("regions");
        let advertises = self.is_set("advertise") && !self.is_set("nodes");
        let mut assigned = Self::default();
        if file.exists() {
            assigned.add_file(&file)?;
            self.add_lower(assigned);
            if !has_lists || advertises {
                self.add_own_addresses();
            }
            return Ok(false);
        }
        let is_empty = !data_dir.join("raft").exists();
        let joins = self.is_set("join_at") && is_empty;
        let names_node = ["cluster_id", "region", "node_id"].iter().any(|key| self.is_set(key));
        let needs_lists = has_lists || (names_node && !joins);
        let is_certified = self.is_set("tls.cert") && !self.is_set("node_id");
        if needs_lists && !(advertises && is_empty && (joins || is_certified)) {
            // Without its lists, each node would create a region of its own.
            return Ok(joins);
        }
        let certificate = self
            .text("tls.cert")
            .and_then(|cert| CertifiedNode::read(Path::new(cert), self.text("tls.domain")));
        let region = self.text("region").filter(|_| self.problems.is_empty());
        let assignment = Assignment::of_new_region(certificate, region);
        if needs_lists && !joins {
            self.check_founder(assignment.node_id);
        }
        assigned.add_file_text(&file, &assignment.to_toml(), |_| Origin::Default)?;
        // It follows from the regions, which may be configured.
        assigned.values.remove("catalog.home");
        self.add_lower(assigned);
        self.add_own_addresses();
        Ok(true)
    }

    /// Checks that a node without `[[nodes]]` may create the region that its configuration names. Only
    /// node 1 may, so nodes with the same file and their own certificates create one region.
    fn check_founder(&mut self, certified_id: u64) {
        let joins_cluster = self.values.get("join").and_then(Value::as_bool) == Some(true);
        let (key, action) = if certified_id != 1 {
            let action = format!(
                "this is node {certified_id}, and only node 1 creates a region: set the Raft \
                 address of a running node, such as \"10.0.0.1:7102\""
            );
            ("join_at", action)
        } else if joins_cluster && !self.is_set("regions") {
            ("regions", "with join = true, list this region and all others in [[regions]]".into())
        } else {
            return;
        };
        let (key, problem) = (key.to_owned(), "is missing".to_owned());
        self.problems.push(Problem { key, origin: None, problem, action });
    }

    /// Adds the values of a layer below this one, except for the node: there, the lower one counts.
    fn add_lower(&mut self, mut lower: Self) {
        self.problems.append(&mut lower.problems);
        let is_default = |origin: Option<&Origin>| origin.is_none_or(|it| *it == Origin::Default);
        let is_file = !is_default(lower.origins.get("node_id"));
        if is_file && lower.list_lens.contains_key("nodes") {
            self.values.retain(|path, _| !path.starts_with("nodes["));
            self.origins.retain(|path, _| !path.starts_with("nodes["));
            self.list_lens.remove("nodes");
        }
        let has_regions = self.list_lens.contains_key("regions");
        for (path, value) in lower.values {
            let names_node = path == "node_id" || path.starts_with("nodes[");
            let has_key_file = path == "cluster_key" && self.is_set("cluster_key_file");
            let is_known =
                has_key_file || self.is_set(&path) || (has_regions && path.starts_with("regions["));
            if (is_file && names_node) || !is_known {
                let origin = lower.origins.get(&path).cloned().unwrap_or(Origin::Default);
                self.origins.insert(path.clone(), origin);
                self.values.insert(path, value);
            }
        }
        for (list, len) in lower.list_lens {
            if !self.list_lens.contains_key(list) {
                self.list_lens.insert(list, len);
                for index in 0..len {
                    let element = format!("{list}[{index}]");
                    let origin = lower.origins.get(&element).cloned();
                    self.origins.insert(element, origin.unwrap_or(Origin::Default));
                }
            }
        }
    }

    /// Derives the addresses of this node from those that it binds.
    fn add_own_addresses(&mut self) {
        let own_id = self.values.get("node_id").cloned();
        let advertised = self.text("advertise").map(str::to_owned);
        let len = self.list_lens.get("nodes").copied().unwrap_or_default();
        let own = (0..len)
            .find(|index| self.values.get(&format!("nodes[{index}].id")) == own_id.as_ref());
        let Some(own) = own else { return };
        for port in ["client", "raft", "link", "http"] {
            let Some(bound) = self.text(&format!("listen.{port}")) else { continue };
            let address = match (&advertised, bound.rsplit_once(':')) {
                (Some(host), Some((_, port))) => format!("{host}:{port}"),
                (Some(_) | None, _) => bound.to_owned(),
            };
            self.values.insert(format!("nodes[{own}].{port}"), Value::String(address));
        }
    }

    fn report_missing(&mut self) {
        for key in KEYS.iter().filter(|key| matches!(key.preset, Preset::Required(_))) {
            if key.path.contains("[]") || self.values.contains_key(&key.path) {
                continue;
            }
            let Some(&len) = self.list_lens.get(&*key.path) else {
                let action = if matches!(key.kind, Kind::Tables) {
                    format!("add [[{}]] tables to the file given by --config", key.path)
                } else {
                    format!("expected {}", key.kind.describe())
                };
                let (key, problem) = (key.path.clone(), "is missing".to_owned());
                self.problems.push(Problem { key, origin: None, problem, action });
                continue;
            };
            for index in 0..len {
                let element = format!("{}[{index}]", key.path);
                // An element that is not a table has already been reported.
                let Some(origin) = self.origins.get(&element).cloned() else { continue };
                for (field, kind) in keys::fields(&key.path) {
                    let path = format!("{element}.{field}");
                    if !self.values.contains_key(&path) {
                        let action = format!("expected {}", kind.describe());
                        self.report(&path, origin.clone(), "is missing", action);
                    }
                }
            }
        }
    }

    fn derive_catalog_home(&mut self) {
        let len = self.list_lens.get("regions").copied().unwrap_or_default();
        let lowest = (0..len).min_by_key(|index| {
            self.values.get(&format!("regions[{index}].number")).and_then(Value::as_integer)
        });
        let name = match lowest {
            Some(index) => self.values.get(&format!("regions[{index}].name")),
            None => self.values.get("region"),
        };
        if let Some(name) = name.cloned() {
            self.add_default("catalog.home", name);
        }
    }

    fn derive_memory(&mut self) {
        let budget = self.values.get("memory_bytes").and_then(Value::as_integer);
        let budget = budget.unwrap_or_else(super::memory::default_budget);
        self.add_default("memory_bytes", budget.into());
        let reserve = self.values.get("storage.reserve_bytes").and_then(Value::as_integer);
        for key in KEYS.iter() {
            if let Preset::Share(share) = key.preset {
                let bytes = super::memory::bounded(&key.path, share.of(budget), reserve);
                self.add_default(&key.path, bytes.into());
            }
        }
    }

    /// Sets a key that no layer has set.
    fn add_default(&mut self, path: &str, value: Value) {
        if !self.values.contains_key(path) {
            self.values.insert(path.to_owned(), value);
            self.origins.insert(path.to_owned(), Origin::Default);
        }
    }
}

/// Finds the line and column of byte offsets without reading the text again.
struct Positions {
    /// The offsets at which lines begin.
    lines: Vec<usize>,
    /// The offsets of the bytes at which no character begins.
    continuations: Vec<usize>,
}

impl Positions {
    fn of(text: &str) -> Self {
        let later_lines = text.match_indices('\n').map(|(newline, _)| newline + 1);
        Self {
            lines: std::iter::once(0).chain(later_lines).collect(),
            continuations: (0..text.len()).filter(|at| !text.is_char_boundary(*at)).collect(),
        }
    }

    /// Line and column. Both start at 1; columns are characters.
    fn at(&self, offset: usize) -> (usize, usize) {
        let line = self.lines.partition_point(|start| *start <= offset);
        let characters = |end: usize| end - self.continuations.partition_point(|at| *at < end);
        (line, characters(offset) - characters(self.lines[line - 1]) + 1)
    }
}

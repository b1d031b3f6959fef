//! The list of all configuration keys, and the example file and reference page generated from it.
//!
//! Not here: the declarations of the keys; they are in [`super::Config`] and its sections.

use std::sync::LazyLock;

use tombolo_settings::{FALLBACK_MEMORY_BYTES, Key, Kind, Preset, Setting};

/// Every key, in the order of the example file: keys without a section first.
pub static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| {
    let mut keys = Vec::new();
    super::Config::add_keys("", &mut keys);
    keys
});

/// The keys for operators: all but one that only tests set.
pub fn documented_keys() -> impl Iterator<Item = &'static Key> {
    KEYS.iter().filter(|key| key.path != "placement.ignore_local_replicas")
}

/// The key with this exact path.
pub(super) fn find(path: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.path == path)
}

/// Whether a section has this name.
pub(super) fn is_section(name: &str) -> bool {
    KEYS.iter().any(|key| key.path.split_once('.').is_some_and(|(section, _)| section == name))
}

/// The keys in the tables of `list`, without its prefix.
pub(super) fn fields(list: &str) -> impl Iterator<Item = (&'static str, &'static Kind)> {
    KEYS.iter()
        .filter_map(move |key| Some((key.path.strip_prefix(list)?.strip_prefix("[].")?, &key.kind)))
}

/// The key or section whose name is most similar to an unknown one.
///
/// At most a third of the characters may differ. Otherwise, a key with the same last part in
/// another section is returned, because a missing section header is the most common mistake.
pub(super) fn nearest(unknown: &str) -> Option<&'static str> {
    let leaf = |path: &str| path.rsplit(['.', ']']).next().unwrap_or_default().to_owned();
    let by_leaf = KEYS.iter().find(|key| leaf(&key.path) == leaf(unknown)).map(|key| &*key.path);
    let sections = KEYS.iter().filter_map(|key| key.path.split_once('.')).map(|(name, _)| name);
    let by_edits = KEYS
        .iter()
        .map(|key| &*key.path)
        .chain(sections.filter(|name| !name.ends_with("[]")))
        .map(|path| (edit_distance(path, unknown), path))
        .min()
        .filter(|(distance, path)| *distance <= (path.len() / 3).clamp(1, 4))
        .map(|(_, path)| path);
    by_edits.or(by_leaf)
}

/// Levenshtein distance in bytes. Only the first 128 bytes of `b` count, which limits the time.
fn edit_distance(a: &str, b: &str) -> usize {
    let b = &b.as_bytes()[..b.len().min(128)];
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.bytes().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, y) in b.iter().enumerate() {
            let substituted = diagonal + usize::from(x != *y);
            diagonal = row[j + 1];
            row[j + 1] = substituted.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[b.len()]
}

/// The example file. See [`super::Config::example`].
pub(super) fn render_example() -> String {
    let mut out = String::from(
        "# Configuration of one Tombolo node: tombolo server --config FILE\n\
         # Lines with \"#key =\" show defaults, and lines with \"# key =\" show examples.\n\
         # Later layers override earlier ones: this file, TOMBOLO__SECTION__KEY, \
         --set section.key=value, flags.\n",
    );
    let mut section = String::new();
    for key in documented_keys() {
        let (parent, leaf) = key.path.rsplit_once('.').unwrap_or(("", &key.path));
        if matches!(key.kind, Kind::Tables) {
            out += &format!("\n# {}\n[[{}]]\n", key.help, key.path);
            section = format!("{}[]", key.path);
            continue;
        }
        if parent != section {
            out += &format!("\n[{parent}]\n");
            section = parent.to_owned();
        }
        out += &match &key.preset {
            Preset::Required(example) => format!("# {}\n{leaf} = {example}\n", key.help),
            Preset::Default(default) => format!("# {}\n#{leaf} = {default}\n", key.help),
            Preset::Derived(rule) => {
                format!("# {} Default: {rule}.\n#{leaf} = \"us\"\n", key.help)
            }
            Preset::Share(share) => {
                let (rule, example) = (share.describe(), share.of(FALLBACK_MEMORY_BYTES));
                format!("# {} Default: {rule}.\n# {leaf} = {example}\n", key.help)
            }
            Preset::Optional(rule, example) => {
                format!("# {} Default: {rule}.\n# {leaf} = {example}\n", key.help)
            }
        };
    }
    out
}

/// The reference page `docs/reference/config.md`.
pub fn render_markdown() -> String {
    let mut out = String::from(
        "# Configuration keys\n\n\
         <!-- Generated from src/server/config/keys.rs; \
         update with: UPDATE=1 cargo test --test basic config:: -->\n\n\
         `tombolo server --config FILE` reads TOML. Each layer overrides the ones before it:\n\n\
         1. defaults (the table below)\n\
         2. the file\n\
         3. the environment: `TOMBOLO__RAFT__LEASE_READS=true` sets `raft.lease_reads`\n\
         4. `--set raft.lease_reads=true`\n\
         5. named flags\n\n\
         An unknown key is an error in every layer. The lists `nodes` and `regions` can only be\n\
         set in the file.\n\n\
         The file in [Deploy a region](../operate/deploy.md) has `advertise` instead of `node_id` and `nodes`,\n\
         and needs `regions` only in a cluster of several regions.\n\
         [Nodes and placement](placement.md#configuration-files) says when these keys are required.\n\n\
         `tombolo config check` reports all problems at once, also those of the certificates and\n\
         keys. Run it as a user who may read them. `tombolo config show --origin` prints each value\n\
         with its origin, `tombolo config example` prints a commented file.\n\n\
         Durations are strings such as `\"200ms\"`, `\"5s\"`, `\"1m 30s\"`. Sizes are numbers of bytes, or\n\
         strings such as `\"256MiB\"` and `\"1.5GB\"`; `MB` and `M` are 1,000,000 bytes. Choices such as\n\
         `log.format` can be in any case.\n\n\
         The file is UTF-8 or UTF-16, with any line ends, and has at most 4 MiB. If the configuration, a\n\
         key or a certificate is invalid, `config check` exits with code 2. `server` writes nothing, and exits\n\
         with 78, or with 2 if the cause may be temporary, such as a file that it cannot read.\n\
         If the start fails for another reason, such as a port in use, the code is 1.\n\n\
         | Key | Value | Default | Meaning |\n\
         |---|---|---|---|\n",
    );
    for key in documented_keys() {
        let default = match &key.preset {
            Preset::Required(_) => "required".into(),
            Preset::Share(share) => share.describe(),
            Preset::Default(default) => format!("`{default}`"),
            Preset::Derived(rule) | Preset::Optional(rule, _) => (*rule).into(),
        };
        let (path, value, help) = (&key.path, key.kind.describe(), key.help);
        out += &format!("| `{path}` | {value} | {default} | {help} |\n");
    }
    out + SHARED_SETTINGS
}

/// The last section of the reference page.
const SHARED_SETTINGS: &str = "
## Settings that nodes share

`cluster_id`, `region`, `shards`, `node_id` and `regions[].number` are fixed: the data directory
or the other nodes refuse another value. The nodes of a new region must also agree on `join`.
All other keys can be changed node by node. These matter while nodes differ:

- `nodes` counts only for the first start, which needs a majority with the same list.
- `regions`: a region is forgotten only when no node lists it. A node that has joined has its
  list in `cluster.toml`.
- `catalog.home`: no namespace can be created and no region added (`NOT_CATALOG_HOME`).
- `raft.heartbeat_interval`: raise election timeouts on all nodes before the interval, and lower
  the interval before them. A node warns if its timeout is below three intervals of another.
- `raft_log.segment_bytes`: a link waits at a change that exceeds a quarter of the receiver's
  segments. Raise it in all regions before `limits.max_value_bytes` and `limits.max_message_bytes`.
  A write must fit the limits of both the receiving node and the leader.
- Cluster keys and `tls.*` must [change in rounds](../operate/add-tls.md).
- `ledger.*`, `watch.history_*`, `replication.change_log_bytes`: each shard's leader decides.
- `placement.*`: the leader of the catalog's shard decides, except for `bytes_per_second` and
  `purge_delay`.
- `clock.max_offset`, `storage.reserve_bytes`: each node applies its own value.
";

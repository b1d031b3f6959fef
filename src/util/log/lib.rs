//! The macros of `tracing`, for modules that have moved since a release.
//!
//! Operators name log targets in filters and queries, so a module keeps the target of its first release. The
//! compiler looks it up, so filters and all formats of the log see only the released target.
//!
//! Not here: the subscriber (`tombolo-server`).

#[doc(hidden)]
pub use tracing;

/// Today's path of a module, and its released target. A row also covers the modules below it, which append
/// the rest of their path. The longest match wins.
const MOVED: &[(&str, &str)] = &[
    ("tombolo::node::place", "tombolo::node"),
    ("tombolo::node::ports", "tombolo::node"),
    ("tombolo::node::start", "tombolo::node"),
    ("tombolo::node::stop", "tombolo::node"),
    ("tombolo_admin", "tombolo_service::api"),
    ("tombolo_cli", "tombolo"),
    ("tombolo_control", "tombolo_shard"),
    ("tombolo_control::catalog", "tombolo_shard::catalog::write"),
    ("tombolo_control::catalog::membership", "tombolo_shard::catalog::membership"),
    ("tombolo_control::catalog::takeover", "tombolo_shard::policy::lease::failover"),
    ("tombolo_control::placement", "tombolo_shard::catalog::roster"),
    ("tombolo_control::split::decision", "tombolo_shard::split"),
    ("tombolo_data", "tombolo_service::api"),
    ("tombolo_data::values", "tombolo_service::values"),
    ("tombolo_data::values::ledger", "tombolo_service::api::conflict"),
    ("tombolo_data::values::merge::settle", "tombolo_service::merge::settle"),
    ("tombolo_edge", "tombolo_service::edge"),
    ("tombolo_peers", "tombolo_service"),
    ("tombolo_peers::nodes::keys", "tombolo_service::edge::gateway"),
    ("tombolo_peers::nodes::peer_monitor", "tombolo_service::edge::peer_monitor"),
    ("tombolo_peers::regions", "tombolo_service::holders"),
    ("tombolo_service::http::serve", "tombolo_service::http"),
    ("tombolo_storage::damage::findings", "tombolo_storage::findings"),
    ("tombolo_storage::snapshot::export", "tombolo_storage::snapshot_export"),
    ("tombolo_storage::snapshot::install", "tombolo_storage::snapshot_install"),
    ("tombolo_topology", "tombolo_shard"),
    ("tombolo_upkeep", "tombolo_shard"),
    ("tombolo_upkeep::purge", "tombolo_shard::policy::erasure"),
];

/// The released target of a module. It has a fixed capacity, because constants cannot allocate.
#[doc(hidden)]
pub struct Target {
    bytes: [u8; 96],
    len: usize,
}

impl Target {
    pub const fn of(module: &str) -> Self {
        let (mut path, mut released) = ("", "");
        let mut rows = MOVED;
        while let [row, later @ ..] = rows {
            if row.0.len() > path.len() && is_within(module.as_bytes(), row.0.as_bytes()) {
                (path, released) = *row;
            }
            rows = later;
        }
        Self { bytes: [0; _], len: 0 }.append(released).append(module.split_at(path.len()).1)
    }

    const fn append(mut self, text: &str) -> Self {
        let free = self.bytes.split_at_mut(self.len).1;
        free.split_at_mut(text.len()).0.copy_from_slice(text.as_bytes());
        self.len += text.len();
        self
    }

    pub const fn as_str(&self) -> &str {
        match str::from_utf8(self.bytes.split_at(self.len).0) {
            Ok(text) => text,
            Err(_) => panic!("a target consists of whole strings"),
        }
    }
}

/// Whether `module` is `parent`, or a module below it.
const fn is_within(mut module: &[u8], mut parent: &[u8]) -> bool {
    while let ([found, module_rest @ ..], [expected, parent_rest @ ..]) = (module, parent)
        && *found == *expected
    {
        (module, parent) = (module_rest, parent_rest);
    }
    parent.is_empty() && matches!(module, [] | [b':', ..])
}

/// The released target of the calling module.
#[macro_export]
macro_rules! target {
    () => {{
        const TARGET: &str = $crate::Target::of(module_path!()).as_str();
        TARGET
    }};
}

#[macro_export]
macro_rules! error {
    ($($event:tt)+) => { $crate::tracing::error!(target: $crate::target!(), $($event)+) };
}

#[macro_export]
macro_rules! warn {
    ($($event:tt)+) => { $crate::tracing::warn!(target: $crate::target!(), $($event)+) };
}

#[macro_export]
macro_rules! info {
    ($($event:tt)+) => { $crate::tracing::info!(target: $crate::target!(), $($event)+) };
}

#[macro_export]
macro_rules! debug {
    ($($event:tt)+) => { $crate::tracing::debug!(target: $crate::target!(), $($event)+) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_row_that_matches_whole_names_gives_the_target() {
        for (module, released) in [
            ("tombolo_control", "tombolo_shard"),
            ("tombolo_control::split::seal", "tombolo_shard::split::seal"),
            ("tombolo_control::split::decision", "tombolo_shard::split"),
            ("tombolo_control::catalog::tenure", "tombolo_shard::catalog::write::tenure"),
            ("tombolo_control::catalog::takeover", "tombolo_shard::policy::lease::failover"),
            ("tombolo_cli::cli", "tombolo::cli"),
            ("tombolo_client::watch", "tombolo_client::watch"),
            ("tombolo::node", "tombolo::node"),
        ] {
            assert_eq!(Target::of(module).as_str(), released);
        }
    }

    #[test]
    fn a_module_without_a_row_keeps_its_path() {
        assert_eq!(target!(), module_path!());
    }
}

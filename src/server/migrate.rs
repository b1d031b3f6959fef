//! Starts a node on the data directory of an earlier release, or beside nodes of such a release.
//!
//! Not here: the rules ([`tombolo_core::migrate`]), and the upgrade of the data store (`tombolo-storage`).

use std::collections::BTreeSet;

use futures::future::join_all;
use tombolo_core::{
    NodeId, level,
    migrate::{must_stop_first, stop_first_advice},
    roster::list,
};
use tombolo_net::Security;
use tonic::Code;

use crate::{assignment, config::Config, directory, original, refusal::refuse, roster_file};

/// The releases 0.3 to 0.6 wrote this file into a new data directory. This version writes none.
pub(crate) const FIRST_LEVEL_FILE: &str = "first-level";

/// The newest release level at which this node lets its region begin. A region that an earlier release has begun to
/// create can still return to 0.6.
pub(crate) fn first_level(config: &Config) -> u32 {
    if config.data_dir.join(FIRST_LEVEL_FILE).exists() { level::OLDEST } else { config.level() }
}

/// Whether a region may have the name that certificates use for users. Release 0.1 allowed it, and no region can be
/// renamed.
pub(crate) fn may_use_reserved_name(config: &Config) -> bool {
    config.tls.cert.is_none() && directory::shard_count(&config.data_dir).is_some()
}

/// Fails if another node of the region runs a release that must stop first. Changes nothing. Silent nodes do not count:
/// such a node stops by itself at the first log entry of this version.
pub(crate) async fn check_other_nodes(config: &Config, security: &Security) -> anyhow::Result<()> {
    let roster = roster_file::stored(config).unwrap_or_default();
    // A detached copy has the addresses of its original.
    if (0 < roster.version && !roster.needs_lift()) || config.detach_as.is_some() {
        return Ok(());
    }
    // The directories of an older release keep a region without a roster at their level. A node that joins, and a new
    // directory, cannot tell yet whether the region has a roster.
    let lacks_roster = roster.version == 0
        && directory::shard_count(&config.data_dir).is_some()
        && !assignment::has_joined(&config.data_dir);
    let recorded = roster.nodes.iter().map(|(&id, node)| (id, &node.addresses.raft));
    let configured = config.nodes.iter().map(|node| (NodeId(node.id), &node.raft));
    let others = BTreeSet::from_iter(
        recorded.chain(configured).filter(|(id, _)| *id != NodeId(config.node_id)),
    );
    let probes = others.iter().map(|&(id, address)| original::probe(config, security, id, address));
    let responses = join_all(probes).await;
    let mut old = BTreeSet::new();
    for (&(id, _), response) in others.iter().zip(responses) {
        let is_old = match response {
            Ok(response) if lacks_roster => {
                must_stop_first(response.level.min(response.first_level), &roster)
            }
            Ok(response) => must_stop_first(response.level, &roster),
            // Release 0.1 lacks the call. So does a wrong port, which is no reason to refuse other directories.
            Err(status) => {
                status.code() == Code::Unimplemented
                    && tombolo_storage::has_format_5(&config.data_dir.join("data"))
            }
        };
        if is_old {
            old.insert(id);
        }
    }
    if !old.is_empty() {
        refuse!(
            "{}; if only this node has missed the end of the upgrade to 0.6, start it once with 0.6",
            stop_first_advice(&list("node", &old))
        );
    }
    Ok(())
}

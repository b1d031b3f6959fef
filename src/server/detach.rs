//! Turns a copy of a node into a node of a cluster of its own: the setting `detach_as`.
//!
//! The new cluster id separates the two. Every call between nodes or regions names it, and the key for tokens
//! and decisions is derived from it. The copy then gives up the other regions, as if they were lost.
//!
//! Invariants:
//! * The directory has the new id before the node acts as a member of any cluster.
//! * A node at an address of the original is never detached, because it may be the original.
//! * A copy begins with certificates of its own, and revokes the access tokens on its cloned disks.
//!
//! Not here: the settings that `detach_as` overrides (`config`).

use std::{fs, time::Duration};

use anyhow::Context;
use tokio_util::sync::CancellationToken;
use tombolo_control::Control;
use tombolo_core::access::TokenId;
use tombolo_files::if_found;
use tombolo_raftlog::RaftLog;
use tombolo_shard::Shards;
use tombolo_tasks::Failure;

use crate::{
    assignment::{planned_directory_id, write_durably},
    config::Config,
    original,
    refusal::refuse,
    roster_file,
};

/// Its lines are the new cluster id, and the Raft addresses of the original's nodes.
const FILE: &str = "detached";
/// Exists until the other regions are removed, and the tokens that it lists are revoked. Regions and tokens that are
/// added later must stay.
const UNFINISHED_FILE: &str = "detaching";
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The Raft addresses of the original's nodes; none if the directory began empty. `None` unless it is detached.
pub(crate) fn original_addresses(config: &Config) -> Option<Vec<String>> {
    let text = fs::read_to_string(config.data_dir.join(FILE)).ok()?;
    let mut lines = text.lines().map(str::to_owned);
    (lines.next()? == config.cluster_id).then(|| lines.collect())
}

/// Whether the directory of a node with `detach_as` comes from the original.
pub(crate) fn is_cloned(config: &Config) -> bool {
    match original_addresses(config) {
        Some(addresses) => !addresses.is_empty(),
        None => RaftLog::identity_in(&config.data_dir.join("raft")).is_some(),
    }
}

/// Gives the data directory to the cluster in `detach_as`, if that is set. Safe to repeat.
pub(crate) fn claim(config: &Config, log: &RaftLog) -> anyhow::Result<()> {
    let (Some(name), dir) = (&config.detach_as, &config.data_dir) else { return Ok(()) };
    let Some(owner) = log.identity() else {
        // A node that joins needs the certificates that its region has.
        if planned_directory_id(dir).is_none() {
            check_certificates(config)?;
        }
        return write_durably(dir, FILE, name);
    };
    if owner.cluster_id == *name {
        if original_addresses(config).is_none() {
            refuse!("the original is cluster `{name}`, too: choose another name in detach_as");
        }
        return Ok(());
    }
    let Some(roster) = roster_file::stored(config) else {
        refuse!("cannot detach a directory without the file peers/roster: copy the node again");
    };
    let addresses = Vec::from_iter(roster.nodes.values().map(|node| node.addresses.raft.as_str()));
    if let Some(own) = config.local_node().filter(|own| addresses.contains(&own.raft.as_str())) {
        refuse!(
            "detach_as is set, but {} is the address of a node of cluster `{}`: if this is that node, \
             remove detach_as; if it is a copy, give it its own address in `advertise` or [[nodes]]",
            own.raft,
            owner.cluster_id
        );
    }
    check_certificates(config)?;
    write_durably(dir, FILE, format!("{name}\n{}\n", addresses.join("\n")))?;
    if_found(fs::remove_file(dir.join(original::FILE))).context("cannot unmark the copy")?;
    write_durably(dir, UNFINISHED_FILE, "")?;
    log.set_cluster(name.clone()).context("writing the node's identity")
}

/// With the original's certificates, its users could call the copy, and the copy's machines could call the original.
fn check_certificates(config: &Config) -> anyhow::Result<()> {
    let (name, domain) = (&config.cluster_id, config.tls.domain_of(&config.cluster_id));
    if config.tls.cert.is_some() && domain.split('.').next() != Some(name) {
        refuse!(
            "a copy needs certificates of its own, but these are for `{domain}`: create them with `tombolo \
             cert create --cluster {name}` in a new directory, install them in place of the original's, and \
             set tls.domain = \"{}\"",
            tombolo_net::default_domain(name)
        );
    }
    Ok(())
}

/// Lists the original's access tokens, at the first start of a cloned disk. Call it before the node tells the others
/// its address: until then, it gets no token that was created in the copy.
pub(crate) fn note_tokens(config: &Config, shards: &Shards) -> anyhow::Result<()> {
    let file = config.data_dir.join(UNFINISHED_FILE);
    if !fs::metadata(file).is_ok_and(|file| file.len() == 0) {
        return Ok(());
    }
    let ids =
        Vec::from_iter(shards.catalog().access_policy().tokens().map(|token| token.id.to_string()));
    write_durably(&config.data_dir, UNFINISHED_FILE, ids.join("\n") + "\n")
}

fn noted_tokens(config: &Config) -> std::io::Result<Vec<TokenId>> {
    let text = fs::read_to_string(config.data_dir.join(UNFINISHED_FILE))?;
    Ok(text.lines().filter_map(|line| line.parse().ok()).collect())
}

pub(crate) fn is_unfinished(config: &Config) -> bool {
    config.data_dir.join(UNFINISHED_FILE).exists() && original_addresses(config).is_some()
}

/// Runs until this region is the only one of its cluster and has revoked the original's tokens, or `stop` fires.
pub(crate) async fn finish(config: Config, control: Control, stop: CancellationToken) {
    let mut worker = control.shards.tasks().worker("detach").every(RETRY_INTERVAL).until(stop);
    while let Some(pass) = worker.next_pass().await {
        let is_alone = control.give_up_other_regions().await.map_err(Failure::new);
        if pass.check("give up the other regions", is_alone) != Some(true) {
            continue;
        }
        let Some(tokens) = pass.check("read the original's tokens", noted_tokens(&config)) else {
            continue;
        };
        let are_revoked = control.revoke_tokens(&tokens).await.map_err(Failure::new);
        if pass.check("revoke the original's tokens", are_revoked) != Some(true) {
            continue;
        }
        let removed = if_found(fs::remove_file(config.data_dir.join(UNFINISHED_FILE)));
        if pass.check("record the end", removed).is_some() {
            tracing::info!(cluster = config.cluster_id, "this copy is now a cluster of its own");
            return;
        }
    }
}

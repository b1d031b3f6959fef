//! Loads the cluster key, which authenticates tokens and the decisions on regions.
//!
//! All nodes of all regions need the same key. Without a configured one, it is derived from the
//! cluster id, which is not secret: damaged tokens are still detected, but forged ones are not.
//! [`ClusterKeyMode`] lets a running cluster change from that key to a secret one.
//!
//! Invariant: an upgrade does not change the keys. Earlier versions took every line of the key file
//! literally, also a comment or a byte order mark. The data directory records which keys its node had
//! at the first start of a later version, and these lines remain keys for as long as the file has them.
//!
//! Not here: the tokens (`tombolo_core::token`), and the settings (`config`).

mod file;
mod stored;

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
};

use anyhow::{Context, bail};
use tombolo_core::token::TokenKey;
use tombolo_encryption::{SmallFile, SmallFiles};

use self::file::{KeyFile, MARK, is_comment, keys_in};
pub(crate) use self::stored::has_encrypted_key;
use crate::{
    assignment,
    config::{ClusterKeyMode, Config},
    directory,
};

/// The file in the data directory with the fingerprints of the first keys, one per line.
const FIRST_KEYS_FILE: SmallFile = SmallFile::FirstKeys;

/// The context of every error of the key file.
#[derive(Debug, thiserror::Error)]
#[error("invalid cluster_key_file {}", .0.display())]
pub struct InvalidKeyFile(PathBuf);

/// The keys of a node.
pub(crate) struct ClusterKeys {
    pub(crate) token_key: TokenKey,
    /// What the operator should change.
    pub(crate) warnings: Vec<String>,
    /// The key, then the accepted one, if any. Empty if the cluster has no key.
    secrets: Vec<String>,
}

impl ClusterKeys {
    /// Reads the keys. Writes nothing.
    ///
    /// # Errors
    /// If the key file cannot be read, contains no valid key, or is accessible to all users.
    pub(crate) fn load(config: &Config, files: &SmallFiles) -> anyhow::Result<Self> {
        let (secrets, spare) = match &config.cluster_key_file {
            Some(path) => {
                read(config, path, files).with_context(|| InvalidKeyFile(path.clone()))?
            }
            None => {
                let current = match &config.cluster_key {
                    Some(key) => Some(key.expose().to_owned()),
                    None => stored::read_encrypted(&config.data_dir, files)?,
                };
                let accepted = config.accepted_cluster_key.iter().map(|it| it.expose().to_owned());
                (current.into_iter().chain(accepted).collect(), None)
            }
        };
        let key = |secret: &str| TokenKey::new(&config.cluster_id, secret.as_bytes());
        let derived = TokenKey::without_secret(&config.cluster_id);
        let spare = spare
            .filter(|_| secrets.len() == 1 && config.cluster_key_mode == ClusterKeyMode::Require);
        let token_key = match (config.cluster_key_mode, &secrets[..]) {
            (_, []) => derived,
            (ClusterKeyMode::Require, [current, rest @ ..]) => {
                match rest.first().or(spare.as_ref()) {
                    Some(accepted) => key(current).accepting(&key(accepted)),
                    None => key(current),
                }
            }
            (ClusterKeyMode::Accept, [current, ..]) => derived.accepting(&key(current)),
            (ClusterKeyMode::Prefer, [current, ..]) => key(current).accepting(&derived),
        };
        let warnings = warnings(config, &secrets, spare.as_deref());
        Ok(Self { token_key, warnings, secrets })
    }

    /// The key for nodes that join the region; empty if the cluster has none.
    pub(crate) fn secret(&self) -> String {
        self.secrets.first().cloned().unwrap_or_default()
    }

    /// Records the keys in the data directory, unless it has a record. Call it before the Raft log is
    /// created, because a log without the record counts as that of an earlier version.
    ///
    /// # Errors
    /// If a new directory cannot be written. In an existing one, the next start tries again.
    pub(crate) fn record_first(&self, config: &Config, files: &SmallFiles) -> anyhow::Result<()> {
        let (dir, path) = (&config.data_dir, files.path(FIRST_KEYS_FILE));
        if path.exists() {
            return Ok(());
        }
        let lines: String = self.secrets.iter().map(|it| fingerprint(config, it) + "\n").collect();
        directory::create(dir)?;
        let written = files.write(FIRST_KEYS_FILE, lines.as_bytes());
        match written.with_context(|| format!("cannot write {}", path.display())) {
            // The node has to start also on a full disk.
            Err(error) if directory::shard_count(dir).is_some() => {
                tracing::warn!("{error:#}");
                Ok(())
            }
            result => result,
        }
    }
}

fn fingerprint(config: &Config, secret: &str) -> String {
    let key = TokenKey::new(&config.cluster_id, secret.as_bytes());
    key.fingerprints().iter().map(|fingerprint| format!("{fingerprint:016x}")).collect()
}

/// Returns the keys in the file, and a spare one: the key with which nodes that read the same file
/// differently authenticate tokens.
fn read(
    config: &Config,
    path: &Path,
    files: &SmallFiles,
) -> anyhow::Result<(Vec<String>, Option<String>)> {
    let file = KeyFile::open(path)?;
    let dir = &config.data_dir;
    let mut literal = file.literal_keys();
    let allows_two = config.cluster_key_mode == ClusterKeyMode::Require;
    if literal.len() > 1 && !allows_two {
        literal.clear();
    }
    let recorded = match files.read(FIRST_KEYS_FILE) {
        // No earlier version has written an encrypted directory.
        Err(error) if error.kind() == ErrorKind::InvalidData => Some(String::new()),
        read => read.ok().and_then(|bytes| String::from_utf8(bytes).ok()),
    };
    let is_upgraded = recorded.is_none()
        && directory::shard_count(dir).is_some()
        // The version of that format had no keys.
        && !tombolo_storage::has_format_5(&dir.join("data"));
    // The cluster of a node that joins has a key, so it must be one of these lines.
    let joins = config.join || config.join_at.is_some();
    let is_literal = is_upgraded || (joins && literal.iter().all(|line| is_comment(line)));
    let of_region = assignment::stored_text(dir, "cluster_key")
        .or_else(|| stored::read_encrypted(dir, files).ok()?);
    let is_in_use = |line: &str| {
        (is_literal && literal.contains(&line))
            || of_region.as_deref() == Some(line)
            || recorded.iter().flat_map(|it| it.lines()).any(|it| it == fingerprint(config, line))
    };
    let keys = file.keys(is_in_use, recorded.is_none())?;
    if keys.len() > 1 && !allows_two {
        bail!(
            "it has two keys, which needs cluster_key_mode = \"require\": remove the second one; a \
             key can be replaced afterwards"
        );
    }

    let current = keys[0].as_str();
    // A comment can be guessed. It is accepted only by a region that cannot know whether the cluster
    // that it joins uses it.
    let first_line = literal.first().filter(|line| config.join || line.contains(current));
    let spare = [
        keys_in(current).next().map(str::to_owned),
        first_line.map(|line| (*line).to_owned()),
        Some(format!("{MARK}{current}")).filter(|marked| is_in_use(marked)),
    ];
    let spare = spare.into_iter().flatten().find(|key| key != current);
    Ok((keys, spare))
}

fn warnings(config: &Config, secrets: &[String], spare: Option<&str>) -> Vec<String> {
    const ROTATION: &str = "Do each step on all nodes of all regions, and restart them one by one: \
        (1) if the file has only one line, add a second one with a new random key; (2) if the line to \
        replace is the first, swap the two lines, and move a byte order mark with its line; \
        (3) delete it when no client has older tokens";
    let mut warnings = Vec::new();
    if secrets.is_empty() {
        let text = "no cluster_key is set: anyone who knows the cluster_id can forge session tokens, \
                    contexts and page tokens";
        warnings.push(text.to_owned());
    } else if config.cluster_key_mode != ClusterKeyMode::Require {
        let text = "forged tokens are still accepted: set cluster_key_mode to require when clients \
                    have no tokens from before the cluster had a key";
        warnings.push(text.to_owned());
    }
    let Some(path) = config.cluster_key_file.as_ref().map(|path| path.display()) else {
        // A node that joins without a key file gets the key from its region.
        if secrets.first().is_some_and(|key| key.starts_with("# ") || key.starts_with(MARK)) {
            warnings.push(format!(
                "cluster_key seems to be a comment, or begins with a byte order mark. To replace it, \
                 first give this node the cluster_key_file of the other nodes. {ROTATION}"
            ));
        }
        return warnings;
    };
    if secrets.iter().any(|key| is_comment(key)) {
        warnings.push(format!(
            "a line of {path} that begins with # is a key of this cluster, because earlier versions \
             did not skip comments; whoever guesses it can forge tokens. Deleting it now would \
             invalidate tokens, so rotate the key. {ROTATION}"
        ));
    } else if secrets.iter().any(|key| !keys_in(key).eq([key.as_str()])) {
        warnings.push(format!(
            "a byte order mark or a carriage return in {path} is part of a key of this cluster, \
             because earlier versions did not skip them. Rotate the key. {ROTATION}"
        ));
    } else if spare.is_some_and(is_comment) {
        warnings.push(format!(
            "tokens made with the comment in {path} are accepted, because this region has joined a \
             cluster whose earlier version may have taken it for the key; delete the comment unless \
             the other regions report that they use it"
        ));
    }
    warnings
}

#[cfg(test)]
mod tests;

//! The cluster key that a node has created, or received from its region.
//!
//! It is a line of `cluster.toml`. An encrypted directory has it in a file of its own instead, which is
//! empty if the cluster has no key. So `cluster.toml` can be read and edited without the master key.

use std::{fs, path::Path};

use anyhow::Context;
use tombolo_encryption::{SmallFile, SmallFiles};

use crate::assignment;

/// Whether [`read_encrypted`] would return a key.
pub(crate) fn has_encrypted_key(data_dir: &Path) -> bool {
    let file = fs::metadata(data_dir.join(SmallFile::ClusterKey.name()));
    file.is_ok_and(|it| SmallFile::EMPTY_BYTES < it.len())
}

pub(super) fn read_encrypted(
    data_dir: &Path,
    files: &SmallFiles,
) -> anyhow::Result<Option<String>> {
    if files.keyring().is_none() || !data_dir.join(assignment::FILE).exists() {
        return Ok(None);
    }
    let key = files.read(SmallFile::ClusterKey).with_context(|| {
        format!(
            "cannot read {} (to start without it, save the output of `tombolo config cluster-key` \
             on another node as this node's cluster_key_file)",
            files.path(SmallFile::ClusterKey).display()
        )
    })?;
    Ok(Some(String::from_utf8(key)?).filter(|key| !key.is_empty()))
}

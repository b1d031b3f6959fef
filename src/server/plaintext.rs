//! The permission of a data directory of format 5 to listen beyond loopback without TLS.
//!
//! The version that created such a directory had no TLS, so its configuration has no `insecure = true`.
//! A file in the directory keeps the permission after the store is upgraded, until the node first
//! starts with TLS required.

use std::{fs, io::ErrorKind, path::Path};

use anyhow::Context;
use tombolo_net::is_loopback;

use crate::config::Config;

const FILE: &str = "created-without-tls";
const TEXT: &str = "A version without TLS created this directory. While this file exists, the node may \
                    listen beyond\nloopback without TLS. The first start with TLS required deletes it.\n";

/// Whether the node of a data directory may listen beyond loopback without `insecure = true`.
pub(crate) fn is_permitted(data_dir: &Path) -> bool {
    data_dir.join(FILE).exists() || tombolo_storage::has_format_5(&data_dir.join("data"))
}

/// The keys and addresses of the ports that other machines can reach, unless `insecure` is set.
pub(crate) fn exposed_ports(config: &Config) -> Vec<(&'static str, &str)> {
    if config.insecure {
        return Vec::new();
    }
    config.listen.ports().into_iter().filter(|(_, address)| !is_loopback(address)).collect()
}

/// Records the permission durably, and warns if the node uses it. Call it before the store is upgraded.
pub(crate) fn keep_permission(config: &Config) -> anyhow::Result<()> {
    let path = config.data_dir.join(FILE);
    if !is_permitted(&config.data_dir) {
        return Ok(());
    }
    let record = || {
        if !path.exists() {
            fs::write(&path, TEXT)?;
        }
        fs::File::open(&path)?.sync_all()?;
        tombolo_files::sync_dir(&config.data_dir)
    };
    record().with_context(|| format!("cannot write {}", path.display()))?;
    let addresses: Vec<&str> = exposed_ports(config).iter().map(|(_, address)| *address).collect();
    if !addresses.is_empty() && !config.tls.is_required() {
        tracing::warn!(
            addresses = addresses.join(", "),
            "INSECURE: other machines can connect without TLS, and read and change all data; this is \
             allowed only because a version without TLS created the data directory; turn on TLS, or \
             set insecure = true if you trust everyone in this network"
        );
    }
    Ok(())
}

/// Ends the permission if the node requires TLS. Call it after the store is upgraded, then sync the
/// directory.
pub(crate) fn end_permission(config: &Config) -> anyhow::Result<()> {
    let path = config.data_dir.join(FILE);
    if config.tls.is_required()
        && let Err(error) = fs::remove_file(&path)
        && error.kind() != ErrorKind::NotFound
    {
        return Err(error).with_context(|| format!("cannot delete {}", path.display()));
    }
    Ok(())
}

//! Encrypted data directories of earlier formats, in `stores` with their keys: this version must open them.
//!
//! After a change of the format, `UPDATE=1 cargo test --test cluster encryption::stored::` adds a directory.
//! Never change the others.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path};

use tombolo_storage::NEWEST_FORMAT_VERSION;
use tombolo_testing::{KeyFile, copy_dir, wait_until};

use super::support::{Written, split, start};

const WRITTEN: Written = Written(8);

/// Stores a node that was killed: half of the writes are only in its store, and half only in its log.
async fn add_store(target: &Path) {
    let mut node = start(target.join("node"), true, None);
    let (client, mut written) = (node.client().await, Written::default());
    written.add(&client).await;
    split(&client).await;
    written.add(&client).await;
    node.kill().await;
}

#[tokio::test]
async fn encrypted_data_of_earlier_versions_can_be_used_and_renewed() {
    let stores = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/encryption/stores");
    let newest = stores.join(NEWEST_FORMAT_VERSION.to_string());
    if !newest.exists() {
        assert!(std::env::var_os("UPDATE").is_some(), "{} is missing", newest.display());
        fs::create_dir_all(&newest).unwrap();
        add_store(&newest).await;
    }
    for store in fs::read_dir(stores).unwrap() {
        let data = tempfile::tempdir().unwrap();
        copy_dir(&store.unwrap().path(), data.path());
        let dir = data.path().join("node");
        // Git does not keep this.
        fs::set_permissions(KeyFile::beside(&dir).0, fs::Permissions::from_mode(0o600)).unwrap();
        let node = start(dir, true, None);
        let (client, mut written) = (node.client().await, WRITTEN);
        written.check(&client).await;

        node.command("ctl encryption renew").await.succeeds();
        wait_until("the renewal ends", async || node.stored_keyring().data_keys()[0].id == 2).await;
        written.add(&client).await;
        written.check(&client).await;
    }
}

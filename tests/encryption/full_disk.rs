//! An encrypted node treats a full disk as a plain one does.

use std::fs;

use tombolo_encryption::{Keyring, MasterKeys};
use tombolo_storage::{Renewal, StorageError, Store, StoreConfig};
use tombolo_testing::{SmallDisk, random_bytes, wait_until};

use super::support::start;

mod real_time {
    use super::*;

    #[tokio::test]
    async fn a_start_on_a_full_small_disk_uses_the_ballast_to_change_the_master_key() {
        let Some(disk) = SmallDisk::mount(32 << 20) else { return };
        let mut node = start(disk.path.join("node"), true, None);
        node.process.wait_for_output("node started").await;
        node.kill().await;
        let keys = node.key_file();
        keys.add_key().unwrap();
        fs::write(node.data_dir.join("ballast"), vec![1_u8; 16 << 20]).unwrap();
        disk.fill();

        node.start_again(&[]);
        node.process.wait_for_output("node started").await;

        assert!(!node.log().contains("cannot reload the master key"), "{}", node.log());
        assert_eq!(node.stored_keyring().master_key().to_string(), keys.current_id().unwrap());
    }

    #[tokio::test]
    async fn flushes_and_a_renewal_continue_once_a_full_small_disk_has_space() {
        let Some(disk) = SmallDisk::mount(16 << 20) else { return };
        let masters = MasterKeys::parse(MasterKeys::generate_line().as_bytes(), "keys").unwrap();
        let keyring = Keyring::create(&disk.path, &masters).unwrap();
        let config =
            StoreConfig { memtable_bytes: 2 << 20, reserve_bytes: 0, ..StoreConfig::default() };
        let open =
            || Store::open_with(&disk.path.join("data"), config, Some(keyring.clone())).unwrap();
        let store = open();
        keyring.add_data_key().unwrap();
        let filler = disk.fill();

        // Larger than the files that RocksDB may still delete in the background.
        let error = store.claim(&String::from_utf8_lossy(&random_bytes(0, 200_000))).unwrap_err();
        assert!(error.to_string().contains("No space left") && !error.is_corruption(), "{error}");
        fs::remove_file(filler).unwrap();

        // RocksDB resumes only after a second without a failed flush.
        wait_until("RocksDB repeats the flush", async || 100_000 < store.file_bytes()).await;
        wait_until("the store flushes", async || store.flush().is_ok()).await;
        wait_until("the renewal ends", async || store.renew().unwrap() == Renewal::Done).await;
        assert_eq!(Vec::from_iter(store.key_use().unwrap().into_keys()), [2]);
        drop(store);
        assert!(matches!(open().claim("other"), Err(StorageError::WrongOwner { .. })));
    }
}

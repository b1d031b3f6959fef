//! A renewal reaches every file, and loses nothing.

use std::{fs, os::unix::fs::MetadataExt as _, thread};

use tombolo_encryption::{FileKey, KeyError, Keyring};

use super::*;
use crate::{StoreConfig, files::tests::Directory, testing::*};

fn encrypted() -> (Directory, Keyring) {
    let dir = Directory::new(true);
    let keyring = dir.keyring.clone().unwrap();
    (dir, keyring)
}

/// Takes steps until only the active key is left. Removes keys as early as the store allows.
fn finish(store: &Store, keyring: &Keyring) {
    for _ in 0..10_000 {
        let used = || Ok::<_, KeyError>(store.key_use().unwrap().into_keys().collect());
        keyring.remove_unused(used).unwrap();
        if store.renew().unwrap() == Renewal::Done && keyring.data_keys().len() == 1 {
            return;
        }
    }
    panic!("the renewal does not end");
}

#[test]
fn every_kind_of_file_is_usable_without_the_old_key() {
    let (dir, keyring) = encrypted();
    let (store, shard) = dir.with_every_kind_of_file();
    let (state, _reader) = (dump(&shard), shard.export().unwrap());

    keyring.add_data_key().unwrap();
    finish(&store, &keyring);

    assert_eq!(fs::metadata(dir.file(".blob")).unwrap().nlink(), 2, "the kept copy shares it");
    let copy = crashed(&store);
    for path in listing(copy.path()).into_keys() {
        assert_eq!(FileKey::data_key_in(&fs::read(&path).unwrap()), Some(2), "{path:?}");
    }
    let (store, restarted) = dir.open_at(copy.path());
    assert_eq!(dump(&restarted), state);
    let kept = Store::open_read_only_with(&store.copies().unwrap()[0].dir, Some(keyring)).unwrap();
    assert_eq!(dump(&kept.shards().unwrap()[0]), state);
    assert_eq!(store.begin_install(SHARD, "copy").unwrap().next_chunk(), 1);
    restarted.install(copy_of(&shard, &store)).unwrap();
    assert_eq!(dump(&restarted), state);
    restarted.install(store.salvage(SHARD, 1).unwrap().unwrap()).unwrap();
    assert_eq!(dump(&restarted), state);
}

#[test]
fn a_renewal_continues_after_a_crash_at_any_step() {
    let (dir, keyring) = encrypted();
    let (store, shard) = dir.with_every_kind_of_file();
    keyring.add_data_key().unwrap();
    let mut steps = 0;
    while store.renew().unwrap() != Renewal::Done {
        steps += 1;
        assert!(steps < 100);
        // Appends to the manifest, before and after its rewrite.
        run_write(&shard, write(1 + steps, vec![put("step", steps.to_string())]));
        store.flush().unwrap();
        let copy = crashed(&store);
        let leftovers = ["rewritten.tmp", "rewritten-link.tmp"].map(|it| copy.path().join(it));
        fs::copy(dir.file(".blob"), &leftovers[0]).unwrap();
        fs::hard_link(&leftovers[0], &leftovers[1]).unwrap();

        let (store, restarted) = dir.open_at(copy.path());

        assert!(!leftovers.iter().any(|it| it.exists()));
        assert!((0..100).any(|_| store.renew().unwrap() == Renewal::Done));
        assert_eq!(Vec::from_iter(store.key_use().unwrap().into_keys()), [2]);
        assert_eq!(dump(&restarted), dump(&shard));
    }
    assert!(1 < steps);
}

#[test]
fn renewals_lose_nothing_of_concurrent_flushes_compactions_and_snapshots() {
    let (dir, keyring) = encrypted();
    let (store, shard) = dir.open();
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for at in 1..=20u32 {
                run_write(
                    &shard,
                    write(at.into(), vec![put(&at.to_string(), incompressible(at, 9000))]),
                );
                store.flush().unwrap();
                shard.install(copy_of(&shard, &store)).unwrap();
            }
        });
        while !writer.is_finished() {
            keyring.add_data_key().unwrap();
            finish(&store, &keyring);
        }
    });
    let state = dump(&shard);
    drop((store, shard));

    assert_eq!(state.records.len(), 20);
    assert_eq!(dump(&dir.open().1), state);
}

#[test]
fn a_renewal_does_not_use_the_reserve() {
    let (dir, keyring) = encrypted();
    let config = StoreConfig { reserve_bytes: u64::MAX, ..small_config() };
    let store = Store::open_with(&dir.data, config, dir.keyring.clone()).unwrap();
    keyring.add_data_key().unwrap();

    assert!(matches!(store.renew(), Err(StorageError::InsufficientSpace { .. })));
    assert_eq!(Vec::from_iter(store.key_use().unwrap().into_keys()), [1]);
}

#[test]
#[cfg(target_os = "linux")]
fn a_renewal_keeps_the_store_locked() {
    let (dir, keyring) = encrypted();
    let (store, _shard) = dir.open();
    keyring.add_data_key().unwrap();

    finish(&store, &keyring);

    let lock = dir.data.join("db/LOCK").canonicalize().unwrap();
    let mut descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
    let found = descriptors.find(|it| fs::read_link(it.path()).is_ok_and(|it| it == lock)).unwrap();
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", found.file_name().display()));
    assert!(info.unwrap().contains("lock:"));
}

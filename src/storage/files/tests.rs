//! Encrypted stores: what their files reveal, wrong keyrings, damage and erasure.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use tempfile::TempDir;
use tombolo_core::{Actor, Command, Members, command::StartOver};
use tombolo_encryption::MasterKeys;

use super::*;
use crate::{ShardStore, Store, StoreConfig, damage, testing::*};

const MARKERS: [&str; 3] = ["Zq8XkP2mVw7RtY4b", "B1oWi0yMxKzQ7vTr", "p4EuS8aHn2CjD5lF"];

/// A data directory.
pub(crate) struct Directory {
    _parent: TempDir,
    pub(crate) data: PathBuf,
    pub(crate) keyring: Option<Keyring>,
}

impl Directory {
    pub(crate) fn new(is_encrypted: bool) -> Self {
        let parent = tempfile::tempdir().unwrap();
        let masters = MasterKeys::parse(MasterKeys::generate_line().as_bytes(), "keys").unwrap();
        let keyring = is_encrypted.then(|| Keyring::create(parent.path(), &masters).unwrap());
        Self { data: parent.path().join("data"), _parent: parent, keyring }
    }

    pub(crate) fn open(&self) -> (Store, ShardStore) {
        self.open_at(&self.data)
    }

    pub(crate) fn open_at(&self, dir: &Path) -> (Store, ShardStore) {
        let store = Store::open_with(dir, small_config(), self.keyring.clone()).unwrap();
        let shard = store.shard(SHARD).unwrap();
        (store, shard)
    }

    /// Opens the store, and writes the markers to a table file and a blob file.
    pub(crate) fn filled(&self) -> (Store, ShardStore) {
        let (store, shard) = self.open();
        store.engine.db.set_options(&[("disable_auto_compactions", "true")]).unwrap();
        let [key, value, blob] = MARKERS;
        let blob = [incompressible(1, 5000), blob.into()].concat();
        run_write(&shard, write(1, vec![put("small", value), put("large", blob), delete(key)]));
        store.flush().unwrap();
        (store, shard)
    }

    /// Like `filled`, with the same data in a damaged store, a kept copy and a partial snapshot.
    pub(crate) fn with_every_kind_of_file(&self) -> (Store, ShardStore) {
        let files = self.filled().0.engine.db.files.clone();
        damage::mark_damaged(&files, &self.data.join("db"), MARKERS[0]);
        let (store, shard) = self.filled();
        let local = Actor { incarnation: 2, ..LOCAL };
        let start_over = StartOver { local, known: BTreeMap::new(), members: Members::new() };
        run(&store.shard(tombolo_core::ShardId(9)).unwrap(), &[Command::StartOver(start_over)]);
        let chunk = shard.export().unwrap().chunk(0).unwrap().unwrap();
        store.begin_install(SHARD, "copy").unwrap().write(0, &chunk.data, chunk.crc).unwrap();
        store.flush().unwrap();
        (store, shard)
    }

    /// Returns the newest file of the database with this in its name.
    pub(crate) fn file(&self, part: &str) -> PathBuf {
        let has_part = |path: &PathBuf| path.file_name().unwrap().to_str().unwrap().contains(part);
        listing(&self.data.join("db")).into_keys().rfind(has_part).unwrap()
    }

    /// Returns the kinds of files that have a marker, if they are read with this keyring.
    fn kinds_with_markers(&self, keyring: Option<Keyring>) -> BTreeSet<String> {
        let files = Files::new(&self.data, keyring);
        let has_marker = |path: &PathBuf| {
            let content = files.read(path).unwrap_or_default();
            MARKERS.iter().any(|marker| String::from_utf8_lossy(&content).contains(marker))
        };
        let kind = |path: PathBuf| {
            path.file_name().unwrap().to_str().unwrap().replace(|c: char| !c.is_alphabetic(), "")
        };
        listing(&self.data).into_keys().filter(has_marker).map(kind).collect()
    }
}

fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

#[test]
fn no_file_of_an_encrypted_store_has_a_key_or_a_value() {
    let [plain, encrypted] = [false, true].map(Directory::new);
    drop((plain.with_every_kind_of_file(), encrypted.with_every_kind_of_file()));

    let kinds = ["DAMAGED", "MANIFEST", "blob", "progress", "sst"].map(str::to_owned).into();
    assert_eq!(plain.kinds_with_markers(None), kinds);
    assert_eq!(encrypted.kinds_with_markers(encrypted.keyring.clone()), kinds);
    assert_eq!(encrypted.kinds_with_markers(None), [].into());
    assert!(!encrypted.data.join("db/LOG").exists());
}

#[test]
fn a_wrong_missing_or_needless_keyring_changes_nothing_and_is_not_damage() {
    let [plain, encrypted, other] = [false, true, true].map(Directory::new);
    drop((plain.filled(), encrypted.filled()));
    for (dir, keys, problem) in [
        (&encrypted, &other, "another keyring"),
        (&encrypted, &plain, "`keyring` is missing"),
        (&plain, &other, "not encrypted"),
    ] {
        let before = listing(&dir.data);
        let writing =
            Store::open_with(&dir.data, StoreConfig::default(), keys.keyring.clone()).err();
        let reading = Store::open_read_only_with(&dir.data, keys.keyring.clone()).err();
        for error in [writing.unwrap(), reading.unwrap()] {
            assert!(error.to_string().contains(problem) && !error.is_corruption(), "{error}");
        }
        assert!(!crate::has_format_5(&dir.data));
        assert_eq!(listing(&dir.data), before);
    }
}

/// Whether a change to a file gets the store set aside. Otherwise, checks that it has all data.
fn is_damage(is_encrypted: bool, file: &str, change: impl FnOnce(&mut Vec<u8>)) -> bool {
    let dir = Directory::new(is_encrypted);
    let state = dump(&dir.filled().1);
    edit(&dir.file(file), change);
    let store = Store::open_with(&dir.data, small_config(), dir.keyring.clone()).unwrap();
    if let Err(error) = store.shard(SHARD).and_then(|shard| shard.record(LWW, b"large")) {
        assert!(error.is_corruption(), "{file}: {error}");
    }
    drop(store);
    let (store, shard) = dir.open();
    let is_set_aside = !store.damaged_dirs().unwrap().is_empty();
    assert!(is_set_aside || dump(&shard) == state, "{file}");
    is_set_aside
}

#[test]
fn flipped_bits_and_truncation_are_damage_in_files_with_data() {
    for file in [".sst", ".blob", "MANIFEST"] {
        assert!(is_damage(true, file, |it| it[30] ^= 1), "{file}");
        assert!(is_damage(true, file, |it| it[HEADER_BYTES + 2] ^= 1), "{file}");
    }
    for file in [".sst", ".blob"] {
        assert!(is_damage(true, file, |it| it.truncate(10)), "{file}");
    }
}

#[test]
fn a_flipped_bit_in_a_file_without_data_costs_nothing() {
    for file in [CURRENT, "IDENTITY", "OPTIONS", ".log"] {
        assert!(!is_damage(true, file, |it| it[30] ^= 1), "{file}");
    }
    assert!(!is_damage(true, CURRENT, |it| it[HEADER_BYTES] ^= 1));
}

#[test]
fn torn_writes_are_not_damage_with_or_without_encryption() {
    for is_encrypted in [false, true] {
        assert!(!is_damage(is_encrypted, "MANIFEST", |it| it.extend(vec![0; 70_000])));
        assert!(!is_damage(is_encrypted, "MANIFEST", |it| it.extend([1, 2, 3])));
        assert!(!is_damage(is_encrypted, ".log", |it| it.truncate(10)));
    }
}

#[test]
fn a_damaged_marker_still_marks_damage() {
    for dir in [false, true].map(Directory::new) {
        drop(dir.filled());
        fs::write(dir.data.join("db/DAMAGED"), [0xff; 100]).unwrap();
        assert_eq!(dir.open().0.damaged_dirs().unwrap().len(), 1);
    }
}

#[test]
fn after_a_purge_not_even_the_keyring_reveals_erased_data() {
    let dir = Directory::new(true);
    let (store, shard) = dir.filled();
    fs::copy(dir.file(".blob"), dir.data.join("rewritten.tmp")).unwrap();
    assert_eq!(dir.kinds_with_markers(dir.keyring.clone()).len(), 4);
    run(&shard, &[erase_deleted(LWW, LOCAL)]);

    finish_purge(&mut store.purge(&[(LWW, SHARD)], [].into()).unwrap());

    assert_eq!(dir.kinds_with_markers(dir.keyring.clone()), [].into());
}

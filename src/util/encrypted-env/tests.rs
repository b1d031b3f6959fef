use std::{
    fs::{self, File},
    io::ErrorKind,
    os::unix::fs::MetadataExt as _,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use rocksdb::{DB, InfoLogger, LogLevel, Options};
use tempfile::TempDir;
use tombolo_encryption::{FileKey, HEADER_BYTES, Keyring, MasterKeys};

use crate::{open_file::OpenFile, *};

fn fresh() -> (TempDir, Arc<EncryptedFiles>) {
    let dir = tempfile::tempdir().unwrap();
    let masters = MasterKeys::parse(MasterKeys::generate_line().as_bytes(), "keys").unwrap();
    let (keyring, root) = (Keyring::create(dir.path(), &masters).unwrap(), dir.path().join("data"));
    fs::create_dir(&root).unwrap();
    (dir, EncryptedFiles::new(&root, keyring))
}

fn write(files: &EncryptedFiles, name: &str, content: &[u8]) -> PathBuf {
    let path = files.root.join(name);
    files.create(&path).unwrap().append(content).unwrap();
    path
}

fn only_file(files: &EncryptedFiles) -> ListedFile {
    let [file] = files.list().unwrap().try_into().unwrap();
    file
}

#[test]
fn a_database_keeps_its_env_alive_and_then_releases_the_files() {
    let (_dir, files) = fresh();
    let open = || {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_env(&files.env());
        options.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Error, |_, _| {}));
        DB::open(&options, &files.root).unwrap()
    };
    open().put("key", "value").unwrap();
    let db = open();
    // On a thread of the first `Env`.
    db.put("other", "value").and_then(|()| db.flush()).unwrap();
    assert_eq!(db.get("key").unwrap().unwrap(), b"value");
    drop(db);

    assert_eq!(Arc::strong_count(&files), 1);
    assert!(files.opened.lock().values().all(|file| file.strong_count() == 0));
}

#[test]
fn a_file_with_a_torn_header_is_empty_and_one_with_a_flipped_header_is_damaged() {
    let (_dir, files) = fresh();
    let path = write(&files, "1.sst", b"content");
    let whole = fs::read(&path).unwrap();
    for at in 0..HEADER_BYTES {
        for torn in [&whole[..at], &vec![0; at + 1]] {
            fs::write(&path, torn).unwrap();
            assert_eq!(files.read(&path).unwrap(), b"");
        }
        let mut flipped = whole.clone();
        flipped[at] ^= 1;
        fs::write(&path, flipped).unwrap();
        assert_eq!(files.read(&path).unwrap_err().kind(), ErrorKind::InvalidData);
        assert!(files.list().unwrap().is_empty());
    }
}

#[test]
fn nothing_is_appended_after_a_failed_append() {
    let (_dir, files) = fresh();
    let writable = files.create(&files.root.join("file")).unwrap();
    let key = FileKey::generate(files.keyring());
    let file = OpenFile::new(&writable.path, File::open(&writable.path).unwrap(), Some(&key));
    file.append(b"first").unwrap_err();

    *file.stored.write() = writable.stored();

    file.append(b"other").unwrap_err();
    assert_eq!(file.size().unwrap(), 0);
}

#[test]
fn zeros_after_a_manifest_stay_zeros_even_if_its_last_record_ends_with_one_on_disk() {
    let (_dir, files) = fresh();
    let path = write(&files, "MANIFEST-1", &[9, 9, 9, 9, 2, 0, 1, 5, 5]);
    let mut stored = fs::read(&path).unwrap();
    *stored.last_mut().unwrap() = 0;
    fs::write(&path, &stored).unwrap();
    let record = files.read(&path).unwrap();

    for zeros in [7, 100, 70_000].map(|count| vec![0; count]) {
        fs::write(&path, [&stored[..], &zeros].concat()).unwrap();
        assert!(files.read(&path).unwrap() == [&record[..], &zeros].concat());
        let mut part = [1; 4];
        files.open(&path).unwrap().read_at(7, &mut part).unwrap();
        assert_eq!(part, [5, record[8], 0, 0]);
    }
}

#[test]
fn a_rewrite_changes_the_file_key_and_keeps_links_readers_and_writers() {
    let (_dir, files) = fresh();
    let (path, link) = (files.root.join("file"), files.root.join("link"));
    let (writer, content) = (files.create(&path).unwrap(), b"0123456".repeat(200_000));
    writer.append(&content).unwrap();
    fs::hard_link(&path, &link).unwrap();
    let (reader, before) = (files.open(&link).unwrap(), fs::read(&path).unwrap());

    for _ in 0..2 {
        files.keyring().add_data_key().unwrap();
        assert!(files.rewrite(&only_file(&files)).unwrap());
        writer.append(b"!").unwrap();
    }

    assert_eq!(only_file(&files).data_key, 3);
    assert_ne!(fs::read(&path).unwrap()[HEADER_BYTES..200], before[HEADER_BYTES..200]);
    assert_eq!(reader.stored().file.metadata().unwrap().nlink(), 2);
    drop((reader, writer));
    assert!(files.read(&link).unwrap() == [&content[..], b"!!"].concat());
}

#[test]
fn a_file_that_changes_during_its_rewrite_is_left_alone() {
    let changes: [fn(&EncryptedFiles, &OpenFile); 4] = [
        |_, file| file.append(b"more").unwrap(),
        |_, file| fs::remove_file(&file.path).unwrap(),
        |files, file| fs::hard_link(&file.path, files.root.join("link")).unwrap(),
        |files, file| fs::rename(write(files, "other", b"new"), &file.path).unwrap(),
    ];
    for change in changes {
        let (_dir, files) = fresh();
        let file = files.create(&files.root.join("file")).unwrap();
        file.append(b"old").unwrap();
        let listed = only_file(&files);
        let copy = files.copy(&listed).unwrap().unwrap();
        change(&files, &file);
        let changed = fs::read(&file.path).ok();

        assert!(!files.replace(&listed, &copy).unwrap());

        assert_eq!(fs::read(&file.path).ok(), changed);
    }
}

#[test]
fn a_listing_has_a_file_that_is_renamed_all_the_time() {
    let (_dir, files) = fresh();
    fs::create_dir(files.root.join("dir")).unwrap();
    let mut paths = [write(&files, "file", b"content"), files.root.join("dir/file")];
    files.keyring().add_data_key().unwrap();
    let is_done = AtomicBool::new(false);

    let counts = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                files.changing_names(|| fs::rename(&paths[0], &paths[1])).unwrap();
                paths.reverse();
            }
        });
        let counts = [(); 50].map(|()| files.list().map(|it| it.len()).ok());
        is_done.store(true, Ordering::Relaxed);
        counts
    });

    assert_eq!(counts, [Some(1); 50]);
}

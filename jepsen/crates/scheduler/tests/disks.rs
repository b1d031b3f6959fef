//! Power losses, and full or failing disks.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{ErrorKind, Write},
    os::unix::fs::{FileExt, MetadataExt, symlink},
    thread::sleep,
    time::Instant,
};

use tombolo_scheduler::FileOperation;

use crate::{HOUR, SECOND, Stage, as_guest};

const SEEDS: u64 = 40;

/// What `look` finds for each seed, after the guest has ended and the power was cut.
fn after_power_cuts<T: Ord>(
    prepare: impl Fn(&mut Stage),
    look: impl Fn(&Stage) -> T,
) -> BTreeSet<T> {
    BTreeSet::from_iter((0..SEEDS).map(|seed| {
        let mut stage = Stage::new(seed);
        prepare(&mut stage);
        stage.play(0, "writer");
        stage.world.cut_power(stage.hosts[0]).unwrap();
        look(&stage)
    }))
}

fn text(stage: &Stage, name: &str) -> String {
    fs::read_to_string(stage.on_disk(name)).unwrap_or_else(|_| "none".into())
}

fn put(stage: &mut Stage, name: &str, content: &str) {
    fs::write(stage.on_disk(name), content).unwrap();
}

fn set<const N: usize>(texts: [&str; N]) -> BTreeSet<String> {
    texts.map(String::from).into()
}

fn sync_directory() {
    File::open(".").unwrap().sync_all().unwrap();
}

fn append_with_one_sync() {
    as_guest(|_| {
        let mut file = File::options().append(true).open("log").unwrap();
        file.write_all(b"a").unwrap();
        file.sync_data().unwrap();
        file.write_all(b"b").unwrap();
        file.write_all(b"c").unwrap();
    });
}

#[test]
fn a_power_cut_keeps_synced_appends_and_a_beginning_of_the_others() {
    append_with_one_sync();
    let found = after_power_cuts(|it| put(it, "log", ""), |it| text(it, "log"));
    assert_eq!(found, set(["a", "ab", "abc"]));
}

#[test]
fn a_disk_that_ignores_syncs_loses_synced_writes() {
    append_with_one_sync();
    let prepare = |stage: &mut Stage| {
        put(stage, "log", "");
        stage.world.disk_faults(stage.hosts[0]).ignores_syncs = true;
    };
    assert_eq!(after_power_cuts(prepare, |it| text(it, "log")), set(["", "a", "ab", "abc"]));
}

#[test]
fn a_sync_takes_time_and_covers_no_later_write() {
    as_guest(|_| {
        let (file, start) = (File::options().append(true).open("log").unwrap(), Instant::now());
        (&file).write_all(b"a").unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| file.sync_data());
            sleep(SECOND);
            (&file).write_all(b"b").unwrap();
        });
        assert_eq!(start.elapsed().as_secs(), 5);
    });
    let prepare = |stage: &mut Stage| {
        put(stage, "log", "");
        stage.world.disk_faults(stage.hosts[0]).sync_time = 5 * SECOND..=5 * SECOND;
    };
    assert_eq!(after_power_cuts(prepare, |it| text(it, "log")), set(["a", "ab"]));
}

#[test]
fn an_overwrite_is_torn_between_sectors() {
    as_guest(|_| {
        File::options().write(true).open("file").unwrap().write_all_at(&[b'n'; 1024], 0).unwrap();
    });
    let found = after_power_cuts(
        |it| put(it, "file", &"o".repeat(1024)),
        |it| text(it, "file").replace(&"o".repeat(512), "old ").replace(&"n".repeat(512), "new "),
    );
    assert_eq!(found, set(["old old ", "old new ", "new old ", "new new "]));
}

#[test]
fn a_file_that_is_replaced_without_syncs_can_be_empty() {
    as_guest(|_| {
        fs::write("truncated", "new").unwrap();
        fs::write("next", "new").unwrap();
        fs::rename("next", "renamed").unwrap();
    });
    for name in ["truncated", "renamed"] {
        let found = after_power_cuts(|it| put(it, name, "old"), |it| text(it, name));
        assert!(found.is_superset(&set(["", "new", "old"])), "{name}: {found:?}");
    }
}

#[test]
fn changes_of_names_are_lost_from_the_end_until_their_directory_is_synced() {
    as_guest(|_| {
        File::create("synced").unwrap();
        sync_directory();
        fs::remove_file("removed").unwrap();
        fs::create_dir("directory").unwrap();
        File::create("directory/file").unwrap().sync_all().unwrap();
    });
    let look = |it: &Stage| {
        assert_eq!(text(it, "synced"), "");
        (
            text(it, "removed"),
            it.on_disk("directory").exists(),
            it.on_disk("directory/file").exists(),
        )
    };
    let found = after_power_cuts(|it| put(it, "removed", "kept"), look);
    let states = [
        ("kept", false, false),
        ("none", false, false),
        ("none", true, false),
        ("none", true, true),
    ];
    assert_eq!(found, states.map(|(text, one, other)| (text.to_owned(), one, other)).into());
}

#[test]
fn a_careful_replacement_survives_a_power_cut_at_each_operation() {
    as_guest(|_| {
        let mut file = File::create("next").unwrap();
        file.write_all(b"new").and_then(|()| file.sync_all()).unwrap();
        fs::rename("next", "file").unwrap();
        sync_directory();
    });
    for operations in 0..=5 {
        let found = BTreeSet::from_iter((0..SEEDS).map(|seed| {
            let mut stage = Stage::new(seed);
            put(&mut stage, "file", "old");
            stage.world.disk_faults(stage.hosts[0]).operations_until_power_cut = Some(operations);
            let writer = stage.start(0, "writer");
            assert_eq!(stage.world.wait(writer, HOUR).unwrap().success(), operations == 5);
            stage.world.cut_power(stage.hosts[0]).unwrap();
            text(&stage, "file")
        }));
        let expected = match operations {
            ..4 => set(["old"]),
            4 => set(["new", "old"]),
            5.. => set(["new"]),
        };
        assert_eq!(found, expected, "after {operations} operations");
    }
}

#[test]
fn a_full_disk_says_so_and_accepts_overwrites() {
    as_guest(|_| {
        let free = || nix::sys::statvfs::statvfs(".").unwrap().blocks_available();
        let file = File::create("file").unwrap();
        assert_eq!(free(), 3);
        file.write_all_at(&[1; 3 * 4096], 0).unwrap();
        assert_eq!(free(), 0);
        assert_eq!(file.write_at(&[1], 3 * 4096).unwrap_err().kind(), ErrorKind::StorageFull);
        file.write_all_at(&[2; 4096], 0).unwrap();
        fs::remove_file("file").unwrap();
        fs::write("other", "fits").unwrap();
    });
    let mut stage = Stage::new(1);
    stage.world.disk_faults(stage.hosts[0]).capacity = 3 * 4096;
    stage.play(0, "writer");
}

#[test]
fn only_the_chosen_operation_fails() {
    as_guest(|_| {
        let file = File::options().read(true).write(true).open("file").unwrap();
        let results = [
            file.read_exact_at(&mut [0], 0),
            file.write_all_at(b"x", 0),
            file.sync_all(),
            fs::create_dir("directory"),
        ];
        println!("{:?}", results.map(|it| it.err().and_then(|it| it.raw_os_error())));
    });
    use FileOperation::{Name, Read, Sync, Write};
    for (index, operation) in [Read, Write, Sync, Name].into_iter().enumerate() {
        let (mut stage, mut expected) = (Stage::new(1), [None; 4]);
        put(&mut stage, "file", "x");
        stage.world.disk_faults(stage.hosts[0]).failing.insert(operation);
        expected[index] = Some(libc::EIO);
        assert_eq!(stage.play(0, "user"), format!("{expected:?}\n"));
    }
}

#[test]
fn links_and_renamed_directories_are_durable_like_other_names() {
    as_guest(|_| {
        fs::create_dir("next").and_then(|()| File::create("next/file")).unwrap();
        fs::rename("next", "last").unwrap();
        File::open("last").unwrap().sync_all().unwrap();
        fs::hard_link("one", "same").and_then(|()| fs::rename("one", "same")).unwrap();
        fs::remove_file("link").and_then(|()| symlink("two", "link")).unwrap();
    });
    let prepare = |stage: &mut Stage| {
        ["one", "two"].into_iter().for_each(|it| put(stage, it, it));
        symlink("one", stage.on_disk("link")).unwrap();
    };
    let look = |it: &Stage| {
        assert!(it.on_disk("last/file").exists() || it.on_disk("next/file").exists());
        text(it, "link")
    };
    assert_eq!(after_power_cuts(prepare, look), set(["none", "one", "two"]));
}

#[test]
fn a_new_file_does_not_get_the_inode_of_a_removed_one() {
    as_guest(|_| {
        let inodes = (0..20).map(|_| {
            let inode = File::create("file").unwrap().metadata().unwrap().ino();
            fs::remove_file("file").unwrap();
            File::open(".").unwrap().sync_all().unwrap();
            inode
        });
        print!("{}", BTreeSet::from_iter(inodes).len());
    });
    assert_eq!(Stage::new(1).play(0, "creator"), "20");
}

#[test]
fn resolving_a_path_in_the_working_directory_does_not_reveal_the_real_one() {
    as_guest(|_| {
        symlink(".", "link").unwrap();
        let path = format!("{}/link", tombolo_guest::WORKING_DIRECTORY);
        print!("{}", fs::canonicalize(path).unwrap().display());
    });
    assert_eq!(Stage::new(1).play(0, "resolver"), tombolo_guest::WORKING_DIRECTORY);
}

#[test]
fn a_path_in_the_working_directory_ignores_the_directory_of_its_call() {
    as_guest(|_| {
        let path = format!("{}/new", tombolo_guest::WORKING_DIRECTORY);
        rustix::fs::mkdirat(File::open("/").unwrap(), path, rustix::fs::Mode::RWXU).unwrap();
    });
    assert_eq!(after_power_cuts(|_| (), |it| it.on_disk("new").exists()), [false, true].into());
}

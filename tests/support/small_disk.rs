//! A small file system for a test that fills a disk.
//!
//! The test runs itself again in a mount namespace of its own, which needs no root on most Linux
//! systems. Elsewhere it fails; `scripts/test` skips such tests there, by `small_disk` in their names.

use std::{
    fs::File,
    io::{ErrorKind, Write as _},
    path::PathBuf,
    process::Command,
};

/// Tells the second run its directory.
const DIRECTORY: &str = "TOMBOLO_TEST_SMALL_DISK";

pub struct SmallDisk {
    pub path: PathBuf,
}

impl SmallDisk {
    /// Returns the disk in the second run of the test. In the first, returns `None` after the second
    /// has passed.
    pub fn mount(bytes: u64) -> Option<Self> {
        if let Some(path) = std::env::var_os(DIRECTORY) {
            return Some(Self { path: path.into() });
        }
        let test = std::thread::current().name().expect("the name of the test").to_owned();
        assert!(test.contains("small_disk"), "`scripts/test` could not skip {test}");
        let is_allowed = |flags: &&str| {
            let probe = Command::new("unshare").args([flags, "true"]).output();
            probe.is_ok_and(|output| output.status.success())
        };
        let flags = ["-m", "-rm"].into_iter().find(is_allowed);
        let dir = tempfile::tempdir().expect("a directory");
        let script =
            format!("mount -t tmpfs -o size={bytes} none \"${DIRECTORY}\" && exec \"$0\" \"$@\"");
        let output = Command::new("unshare")
            .args([flags.expect("this process may not mount a file system"), "sh", "-c", &script])
            .arg(std::env::current_exe().expect("a path"))
            .args(["--exact", &test, "--nocapture"])
            .env(DIRECTORY, dir.path())
            .output()
            .expect("the test runs");
        let text = [output.stdout, output.stderr].concat();
        let text = String::from_utf8_lossy(&text);
        assert!(output.status.success() && text.contains("1 passed"), "{text}");
        None
    }

    /// Fills the disk with a file, and returns its path.
    pub fn fill(&self) -> PathBuf {
        let path = self.path.join("filler");
        let mut file = File::create(&path).expect("created");
        let error = loop {
            if let Err(error) = file.write_all(&[1; 4096]) {
                break error;
            }
        };
        assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
        path
    }
}

//! The log on a full disk.
//!
//! The test runs itself again on a small file system. Where containers must not mount one, a limit
//! on the size of files takes its place.

use std::{
    fs::{self, File},
    io::Write as _,
    path::Path,
    process::Command,
};

use rustix::process::{Resource, Rlimit, setrlimit};
use tombolo_audit::{AuditError, AuditLog, Event, read, verify};
use tombolo_settings::defaults;

const NAME: &str = "a_full_disk_refuses_urgent_events_and_damages_nothing";
/// Tells the second run its directory.
const DISK: &str = "AUDIT_TEST_DISK";
/// Set if the directory is a file system of its own.
const MOUNTED: &str = "AUDIT_TEST_MOUNTED";
/// More lines than fit into the last block of a file.
const LINES_MAX: u64 = 100;

#[test]
fn a_full_disk_refuses_urgent_events_and_damages_nothing() {
    if let Some(disk) = std::env::var_os(DISK) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        return runtime.expect("a runtime").block_on(use_disk(Path::new(&disk)));
    }
    let dir = tempfile::tempdir().expect("a directory");
    let can_mount =
        Command::new("unshare").args(["-rm", "true"]).status().is_ok_and(|it| it.success());
    let mut command = if can_mount {
        let script = "mount -t tmpfs -o size=256k none \"$AUDIT_TEST_DISK\" && exec \"$0\" \"$@\"";
        let mut command = Command::new("unshare");
        command.args(["-rm", "sh", "-c", script]).env(MOUNTED, "1");
        command
    } else {
        // Without the trap, the signal for too large files would end the process.
        let mut command = Command::new("sh");
        command.args(["-c", "trap '' XFSZ; exec \"$0\" \"$@\""]);
        command
    };
    command.arg(std::env::current_exe().expect("a path")).args(["--exact", NAME, "--nocapture"]);
    let output = command.env(DISK, dir.path()).output().expect("the test runs");
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}

/// Takes all free space of the disk, or returns it.
fn set_full(disk: &Path, is_full: bool) {
    let filler = disk.join("filler");
    if std::env::var_os(MOUNTED).is_none() {
        setrlimit(Resource::Fsize, Rlimit { current: is_full.then_some(0), maximum: None })
            .expect("a limit");
    } else if is_full {
        let mut file = File::create(filler).expect("a file");
        while file.write_all(&[0; 512]).is_ok() {}
    } else {
        fs::remove_file(filler).expect("removed");
    }
}

async fn use_disk(disk: &Path) {
    let dir = disk.join("audit");
    let log = AuditLog::start(dir.clone(), "us-1".to_owned(), &defaults()).expect("a thread");
    let event = || Event::of_node("Test");
    assert_eq!(log.record_synced(event()).await.expect("a line"), 1);

    set_full(disk, true);
    let mut last = 1;
    let error = loop {
        match log.record_synced(event()).await {
            Ok(line) => last = line,
            Err(error) => break error,
        }
        assert!(last < LINES_MAX, "the disk is not full");
    };
    assert!(matches!(error, AuditError::Write(_)), "{error}");
    log.record(event());
    log.record_synced(event()).await.expect_err("the disk is full");
    let report = verify(&dir, &[log.head()]).expect("a log");
    assert_eq!((report.lines, report.head.seq, report.problems.len()), (last, last, 0));

    set_full(disk, false);
    log.record_synced(event()).await.expect("a line");
    log.close();
    let mut lost = Vec::new();
    read(&dir, |line| lost.extend(line.event.count)).expect("a log");
    assert_eq!(lost, [1], "the event that could not wait");
    assert_eq!(verify(&dir, &[log.head()]).expect("a log").problems, []);
}

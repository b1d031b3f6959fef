//! The log on a full disk.

use std::{fs, path::Path, process::Command};

use rustix::process::{Resource, Rlimit, setrlimit};
use tombolo_audit::{AuditError, AuditLog, Event, read, verify};
use tombolo_settings::defaults;
use tombolo_testing::SmallDisk;

/// Set in the process that may limit the size of its files.
const OWN_PROCESS: &str = "AUDIT_TEST_OWN_PROCESS";
/// More lines than fit into the last block of a file.
const LINES_MAX: u64 = 100;

#[tokio::test]
async fn a_full_small_disk_refuses_urgent_events_and_damages_nothing() {
    let Some(disk) = SmallDisk::mount(256 << 10) else { return };
    use_disk(&disk.path, || disk.fill(), |filler| fs::remove_file(filler).expect("removed")).await;
}

/// Also runs where no file system can be mounted.
#[tokio::test]
async fn a_limit_on_the_size_of_files_refuses_urgent_events_and_damages_nothing() {
    if std::env::var_os(OWN_PROCESS).is_some() {
        let dir = tempfile::tempdir().expect("a directory");
        let limit = |current| {
            setrlimit(Resource::Fsize, Rlimit { current, maximum: None }).expect("a limit")
        };
        return use_disk(dir.path(), || limit(Some(0)), |()| limit(None)).await;
    }
    let output = Command::new("sh")
        // Without the trap, the signal for too large files would end the process.
        .args(["-c", "trap '' XFSZ; exec \"$0\" \"$@\""])
        .arg(std::env::current_exe().expect("a path"))
        .args(["--exact", std::thread::current().name().expect("a test"), "--nocapture"])
        .env(OWN_PROCESS, "1")
        .output()
        .expect("the test runs");
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}

/// `fill` takes all free space of the disk, and `free` returns it.
async fn use_disk<T>(disk: &Path, fill: impl FnOnce() -> T, free: impl FnOnce(T)) {
    let dir = disk.join("audit");
    let log = AuditLog::start(dir.clone(), "us-1".to_owned(), &defaults()).expect("a thread");
    let event = || Event::of_node("Test");
    assert_eq!(log.record_synced(event()).await.expect("a line"), 1);

    let filler = fill();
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

    free(filler);
    log.record_synced(event()).await.expect("a line");
    log.close();
    let mut lost = Vec::new();
    read(&dir, |line| lost.extend(line.event.count)).expect("a log");
    assert_eq!(lost, [1], "the event that could not wait");
    assert_eq!(verify(&dir, &[log.head()]).expect("a log").problems, []);
}

//! Writing a log, changing its files, and verifying it.

use std::{
    collections::BTreeSet,
    fs,
    io::Write as _,
    path::{Path, PathBuf},
};

use tempfile::TempDir;
use tombolo_audit::{
    AuditConfig, AuditError, AuditLog, Event, Head, Line, ProblemKind, read, verify,
};
use tombolo_settings::defaults;

/// Small enough that a test can fill it.
const SMALL_LOG_BYTES: u64 = 1 << 20;

fn start(dir: &Path) -> AuditLog {
    let config = AuditConfig { max_bytes: SMALL_LOG_BYTES, ..defaults() };
    AuditLog::start(dir.to_owned(), "us-1".to_owned(), &config).expect("a thread")
}

fn event(namespace: impl Into<String>) -> Event {
    Event { namespace: namespace.into(), ..Event::of_node("Test") }
}

/// Creates a log with this many lines, and returns its head.
async fn write(dir: &Path, lines: u64) -> Head {
    let log = start(dir);
    for number in 1..=lines {
        log.record_synced(event(number.to_string())).await.expect("a line");
    }
    log.close();
    log.head()
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).expect("a directory");
    let mut files: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    files.sort();
    files
}

fn lines(dir: &Path) -> Vec<Line> {
    let mut lines = Vec::new();
    assert_eq!(read(dir, |line| lines.push(line)).expect("a log"), 0);
    lines
}

/// The problems after `change` was applied to the lines of a log with ten lines.
async fn problems_after(change: impl FnOnce(&mut Vec<String>)) -> Vec<(u64, ProblemKind)> {
    let dir = TempDir::new().expect("a directory");
    let head = write(dir.path(), 10).await;
    let [file] = &files(dir.path())[..] else { panic!("several files") };
    let text = fs::read_to_string(file).expect("text");
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    change(&mut lines);
    fs::write(file, lines.join("\n") + "\n").expect("written");
    let report = verify(dir.path(), &[head]).expect("a log");
    report.problems.iter().map(|problem| (problem.seq, problem.kind)).collect()
}

#[tokio::test]
async fn changed_lines_are_found() {
    use ProblemKind::{CutOff, Edited, Missing, Moved, Repeated, Replaced, Unreadable};
    assert_eq!(problems_after(|_| {}).await, []);
    for line in 1..10 {
        let edit =
            |lines: &mut Vec<String>| lines[line - 1] = lines[line - 1].replace("us-1", "us-2");
        assert_eq!(problems_after(edit).await, [(line as u64, Edited)]);
    }
    let renumber =
        |lines: &mut Vec<String>| lines[4] = lines[4].replace("\"seq\":5", "\"seq\":500");
    assert_eq!(problems_after(renumber).await, [(5, Edited)]);
    let edit_last = |lines: &mut Vec<String>| lines[9] = lines[9].replace("us-1", "us-2");
    assert_eq!(problems_after(edit_last).await, [(10, Replaced)]);
    let destroy = |lines: &mut Vec<String>| lines[4].truncate(20);
    assert_eq!(problems_after(destroy).await, [(5, Unreadable)]);

    let remove = |lines: &mut Vec<String>| drop(lines.drain(3..6));
    assert_eq!(problems_after(remove).await, [(4, Missing { through: 6 })]);
    let remove_first = |lines: &mut Vec<String>| drop(lines.remove(0));
    assert_eq!(problems_after(remove_first).await, [(1, Missing { through: 1 })]);
    assert_eq!(problems_after(|lines| lines.truncate(7)).await, [(10, CutOff)]);

    assert_eq!(problems_after(|lines| lines.swap(2, 3)).await, [(3, Moved)]);
    assert_eq!(problems_after(|lines| lines.swap(0, 1)).await, [(1, Moved)]);
    let repeat = |lines: &mut Vec<String>| lines.insert(7, lines[2].clone());
    assert_eq!(problems_after(repeat).await, [(3, Repeated)]);
}

#[tokio::test]
async fn a_known_head_proves_that_a_log_was_written_anew() {
    let dir = TempDir::new().expect("a directory");
    let head = write(dir.path(), 3).await;
    for file in files(dir.path()) {
        fs::remove_file(file).expect("removed");
    }
    // The same events in the same millisecond would be the same log.
    let log = start(dir.path());
    for _ in 0..5 {
        log.record_synced(event("forged")).await.expect("a line");
    }
    log.close();

    assert_eq!(verify(dir.path(), &[]).expect("a log").problems, []);
    let problems = verify(dir.path(), &[head]).expect("a log").problems;
    assert_eq!(problems.len(), 1);
    assert_eq!((problems[0].seq, problems[0].kind), (3, ProblemKind::Replaced));
}

#[tokio::test]
async fn a_crash_in_the_middle_of_a_line_is_no_problem() {
    let dir = TempDir::new().expect("a directory");
    for lines in [2, 3, 0, 1] {
        let head = write(dir.path(), lines).await;
        let file = files(dir.path()).pop().expect("a file");
        let mut file = fs::File::options().append(true).open(file).expect("a file");
        file.write_all(b"{\"seq\":99,\"time\":\"20").expect("written");

        let report = verify(dir.path(), &[head]).expect("a log");
        assert!(report.is_unfinished && report.problems.is_empty(), "{report:?}");
    }
    let head = write(dir.path(), 1).await;
    let report = verify(dir.path(), &[head]).expect("a log");
    assert!(!report.is_unfinished && report.problems.is_empty(), "{report:?}");
    assert_eq!((report.lines, head.seq), (7, 7));
}

#[tokio::test]
async fn the_oldest_lines_are_deleted_and_the_chain_continues() {
    let dir = TempDir::new().expect("a directory");
    let log = start(dir.path());
    for _ in 0..80 {
        for _ in 0..100 {
            log.record(event("x".repeat(200)));
        }
        log.record_synced(event("")).await.expect("a line");
    }
    log.close();

    let report = verify(dir.path(), &[log.head()]).expect("a log");
    assert_eq!(report.problems, []);
    assert!(1000 < report.first_seq, "{report:?}");
    let bytes: u64 = files(dir.path()).iter().map(|it| it.metadata().expect("a file").len()).sum();
    assert!((SMALL_LOG_BYTES / 2..SMALL_LOG_BYTES * 5 / 4).contains(&bytes), "{bytes}");

    // Files that were deleted by someone else are missing.
    fs::remove_file(&files(dir.path())[0]).expect("removed");
    let problems = verify(dir.path(), &[]).expect("a log").problems;
    assert!(matches!(problems[..], [ref it] if it.seq == report.first_seq), "{problems:?}");
}

#[test]
fn the_log_says_how_many_events_were_lost() {
    const EVENTS: u64 = 50_000;
    let dir = TempDir::new().expect("a directory");
    let log = AuditLog::start(dir.path().to_owned(), "us-1".to_owned(), &defaults());
    let log = log.expect("a thread");
    for _ in 0..EVENTS {
        log.record(event(""));
    }
    log.close();

    let (mut written, mut lost) = (0, 0);
    for line in lines(dir.path()) {
        match &*line.event.method {
            "Test" => written += 1,
            _ => lost += line.event.count.expect("a number"),
        }
    }
    assert_eq!(written + lost, EVENTS);
    let metrics = tombolo_metrics::render_one(log);
    assert!(metrics.contains(&format!("tombolo_audit_lost_total {lost}\n")), "{metrics}");
}

#[tokio::test]
async fn an_unusable_directory_is_tried_again() {
    let dir = TempDir::new().expect("a directory");
    let path = dir.path().join("audit");
    fs::write(&path, "a file").expect("written");
    let log = start(&path);
    log.record(event("lost"));
    let refused = log.record_synced(event("refused")).await;
    assert!(matches!(refused, Err(AuditError::Write(_))), "{refused:?}");

    fs::remove_file(&path).expect("removed");
    log.record_synced(event("kept")).await.expect("a line");
    log.close();

    let lines = lines(&path);
    let events = lines.iter().map(|line| (&*line.event.method, line.event.count));
    let events: BTreeSet<_> = events.collect();
    assert_eq!(events, BTreeSet::from([("EventsLost", Some(1)), ("Test", None)]));
    assert!(matches!(log.record_synced(event("late")).await, Err(AuditError::Refused)));
}

//! Load and dump: any bytes, any size, interruption and resumption.

mod exports;
mod files;
mod inputs;
mod limits;
mod losses;

use crate::harness::line;
use std::fmt::Write as _;
use std::path::Path;
use tombolo_client::Code;
use tombolo_commands::Exit;
use tombolo_testing::fake::{Fault, Region, rejection};

fn numbered(count: usize) -> String {
    (0..count).fold(String::new(), |mut text, n| {
        writeln!(text, "key-{n:05}\tvalue {n}").expect("written");
        text
    })
}

/// Leaves the files of a dump that was interrupted after `content`.
fn leave_unfinished(file: &Path, format: &str, content: impl AsRef<[u8]>) {
    let origin = format!("namespace default of region us (7) in cluster fake, --format {format}");
    std::fs::write(format!("{}.tombolo-args", file.display()), origin).expect("write file");
    std::fs::write(format!("{}.tombolo-dump", file.display()), content).expect("write file");
}

fn exists(path: &Path) -> bool {
    path.try_exists().expect("readable")
}

#[tokio::test]
async fn a_dump_round_trips_in_all_formats() {
    let region = Region::start(1).await;
    for n in 0..=255u8 {
        region.put("default", vec![n, b'\t', b'{'], vec![b'\n', n, b'\\']);
    }
    for format in ["jsonl", "tsv", "csv"] {
        let dump = line("dump --format").word(format).at(&region).await;
        assert_eq!(dump.exit, Exit::Ok, "{}", dump.err);
        let lines: Vec<&[u8]> = dump.out.split(|&byte| byte == b'\n').collect();
        assert_eq!(lines.len(), 257 + usize::from(format == "csv"));

        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join(format!("data.{format}"));
        std::fs::write(&file, &dump.out).expect("write file");
        let load = line(if format == "tsv" { "load --escapes" } else { "load" });
        let load = load.word(&file).word("-n").word(format).at(&region).await;
        assert_eq!(load.exit, Exit::Ok, "{}", load.err);
        assert!(load.err.contains("\n256 records, "), "{}", load.err);
        assert_eq!(region.values(format), region.values("default"));
        let again = line("dump -n").word(format).word("--format").word(format).at(&region).await;
        assert_eq!(again.out, dump.out);
    }
}

#[tokio::test]
async fn a_dump_is_sorted_and_leaves_out_concurrent_values_only_on_request() {
    let region = Region::start(1).await;
    for key in ["b", "a\u{7f}", "a", "Z", "é"] {
        region.put("default", key, "old");
    }
    region.put_concurrent("default", "a", "new");
    let all = line("dump --prefix a").at(&region).await.out;
    assert!(all.starts_with(br#"{"key":"a","value":"new","siblings":[{"value":"old"}]}"#));
    let refused = line("dump --format tsv").at(&region).await;
    assert!(refused.exit == Exit::Usage && refused.err.contains("--newest"), "{}", refused.err);
    let dump = line("dump --format tsv --newest").at(&region).await;
    assert_eq!(String::from_utf8_lossy(&dump.out), "Z\told\na\tnew\na\\x7f\told\nb\told\né\told\n");
    let prefixed = line("dump --format tsv --newest --prefix a").at(&region).await;
    assert_eq!(String::from_utf8_lossy(&prefixed.out), "a\tnew\na\\x7f\told\n");

    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("out.tsv");
    line("dump --format tsv --newest").word(&file).at(&region).await;
    assert_eq!(std::fs::read(&file).expect("read file"), dump.out);
}

#[tokio::test]
async fn an_interrupted_dump_resumes_after_its_last_complete_line() {
    let region = Region::start(1).await;
    for n in 0..30 {
        // Some lines exceed the block size for reading backwards.
        let value = "v".repeat(if n % 7 == 0 { 70_000 } else { n });
        region.put("default", format!("k{n:02}"), value);
    }
    let dir = tempfile::tempdir().expect("a directory");
    for format in ["jsonl", "tsv", "csv"] {
        let dump = |file: &Path| line("dump --resume --format").word(format).word(file);
        let whole = line("dump --format").word(format).at(&region).await.out;
        let lines: Vec<usize> = whole
            .iter()
            .enumerate()
            .filter(|(_, byte)| **byte == b'\n')
            .map(|(index, _)| index)
            .collect();
        let mut lengths = vec![0, 1, whole.len() - 1, whole.len()];
        lengths.extend(lines.iter().flat_map(|&index| [index, index + 1]).step_by(5));
        for length in lengths {
            let file = dir.path().join(format!("{format}-{length}"));
            leave_unfinished(&file, format, &whole[..length]);
            let resumed = dump(&file).at(&region).await;
            assert!(length <= lines[1] || resumed.err.contains("continuing at"), "{}", resumed.err);
            assert_eq!(resumed.exit, Exit::Ok, "{}", resumed.err);
            assert!(std::fs::read(&file).expect("read file") == whole, "{format}, {length} bytes");
        }
        let fresh = dir.path().join(format!("{format}-fresh"));
        assert_eq!(dump(&fresh).at(&region).await.exit, Exit::Ok);
        assert!(std::fs::read(&fresh).expect("read file") == whole);
    }
}

#[tokio::test]
async fn a_dump_does_not_resume_a_file_of_another_format_or_prefix() {
    let region = Region::start(1).await;
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("notes");
    leave_unfinished(&file, "jsonl", "something else\n");
    let refused = line("dump --resume").word(&file).at(&region).await;
    assert_eq!(refused.exit, Exit::Other);
    assert!(refused.err.contains("does --format match?"), "{}", refused.err);
    leave_unfinished(&file, "tsv", "key\tvalue\n");
    let refused = line("dump --resume --format tsv --prefix x").word(&file).at(&region).await;
    assert!(refused.err.contains("does not match --prefix"), "{}", refused.err);
    assert_eq!(
        std::fs::read(dir.path().join("notes.tombolo-dump")).expect("there"),
        b"key\tvalue\n"
    );
    let refused = line("dump --resume").at(&region).await;
    assert_eq!(refused.exit, Exit::Usage);
}

#[tokio::test]
async fn a_dump_resumes_after_broken_streams() {
    let region = Region::start(2).await;
    for n in 0..30 {
        region.put("default", format!("k{n:02}"), "v");
    }
    let whole = line("dump").at(&region).await;
    region.fail(None, "scan", Fault::BreakScan(3));
    region.fail(None, "scan", Fault::BreakScan(1));
    let broken = line("dump").at(&region).await;
    assert_eq!(broken.exit, Exit::Ok, "{}", broken.err);
    assert_eq!(broken.out, whole.out);
}

#[tokio::test]
async fn the_last_of_several_records_with_one_key_wins_if_that_is_allowed() {
    let region = Region::start(1).await;
    let text: String = (0..300).map(|n| format!("same\t{n}\nother-{n}\tx\n")).collect();
    let load = line("load - --allow repeated-keys").input(text).at(&region).await;
    assert_eq!(load.exit, Exit::Ok, "{}", load.err);
    let values = region.values("default");
    let same = values.iter().find(|(key, _)| key == "same").expect("loaded");
    assert_eq!(same.1, "299");
    assert_eq!(values.len(), 301);
}

#[tokio::test]
async fn concurrency_limits_the_records_in_flight() {
    let region = Region::start(1).await;
    let load = line("load - --concurrency 3").input(numbered(100)).at(&region).await;
    assert_eq!(load.exit, Exit::Ok, "{}", load.err);
    assert_eq!(region.values("default").len(), 100);

    for _ in 0..100 {
        region.fail(None, "commit", Fault::Hang);
    }
    let sent = region.calls("commit").len();
    let load = line("load - --concurrency 1 --timeout 1s").input(numbered(100)).at(&region).await;
    assert_eq!(load.exit, Exit::Unavailable, "{}", load.err);
    assert_eq!(region.calls("commit").len(), sent + 1);
}

#[tokio::test]
async fn a_malformed_record_is_reported_with_file_and_line() {
    let region = Region::start(1).await;
    let load = line("load -").input("a\t1\n\nb\t2\nno tab here\nc\t3\n").at(&region).await;
    assert_eq!(load.exit, Exit::Other);
    assert!(
        load.err.contains("error: standard input:4: no TAB between key and value"),
        "{}",
        load.err
    );
    assert!(load.err.contains("the first 2 records are loaded"), "{}", load.err);
    assert_eq!(region.values("default").len(), 2);

    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("data.jsonl");
    let text = "{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\"}\n";
    std::fs::write(&file, text).expect("write file");
    let load = line("load").word(&file).at(&region).await;
    assert!(load.err.contains("data.jsonl:2: neither `value` nor `value_b64`"), "{}", load.err);
    let none = line("load /no/such/file").at(&region).await;
    assert_eq!(none.exit, Exit::Other);
    assert!(none.err.contains("/no/such/file: No such file"), "{}", none.err);
}

#[tokio::test]
async fn a_load_that_stopped_at_a_rejected_record_can_be_resumed() {
    let region = Region::start(1).await;
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("data.tsv");
    let oversized = format!("\t{}\n", "v".repeat((1 << 20) + 1));
    let text = numbered(1000).replace("\tvalue 20\n", &oversized);
    std::fs::write(&file, text.replace("\tvalue 90\n", &oversized)).expect("write file");
    let resume_file = dir.path().join("data.tsv.tombolo-load");

    let load = line("load").word(&file).at(&region).await;
    assert_eq!(load.exit, Exit::Other, "{}", load.err);
    assert!(
        load.err.contains("data.tsv:21: key \"key-00020\": value too large (VALUE_TOO_LARGE)"),
        "{}",
        load.err
    );
    assert!(load.err.contains("the first 20 records are loaded; continue with --resume"));
    let saved = std::fs::read_to_string(&resume_file).expect("saved");
    assert!(saved.starts_with("{\"records\":20,\"namespace\":\"default\","), "{saved}");

    let other = line("load --resume -n other").word(&file).at(&region).await;
    assert_eq!(other.exit, Exit::Usage, "{}", other.err);

    std::fs::write(&file, numbered(1000)).expect("write file");
    let load = line("load --resume -o json").word(&file).at(&region).await;
    assert_eq!(load.exit, Exit::Ok, "{}", load.err);
    let summary: serde_json::Value = serde_json::from_slice(&load.out).expect("JSON");
    assert_eq!(summary["records"], 980);
    assert_eq!(region.values("default").len(), 1000);
    assert!(!exists(&resume_file), "a finished load removes its resume file");
}

#[tokio::test]
async fn a_load_into_a_region_without_disk_space_stops_at_the_first_missing_record() {
    let region = Region::start(1).await;
    for _ in 0..1000 {
        let full = rejection(Code::ResourceExhausted, "DISK_FULL", &[]);
        region.fail(None, "commit", Fault::Reject(full));
    }
    let load = line("load -").input(numbered(1000)).at(&region).await;
    assert_eq!(load.exit, Exit::Unavailable, "{}", load.err);
    assert!(
        load.err.contains("standard input:1: key \"key-00000\": disk full (DISK_FULL)"),
        "{}",
        load.err
    );
    assert!(load.err.contains("the first 0 records are loaded"), "{}", load.err);
}

#[tokio::test]
async fn an_interrupted_load_can_be_resumed() {
    let region = Region::start(1).await;
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("data.tsv");
    std::fs::write(&file, numbered(40_000)).expect("write file");
    let resume_file = dir.path().join("count");

    let state = region.state.clone();
    let interrupt = async move {
        while state.lock().applied < 50 {
            tokio::task::yield_now().await;
        }
    };
    let load = line("load").word(&file).word("--resume-file").word(&resume_file);
    let load = load.interrupted_by(interrupt).at(&region).await;
    assert_eq!(load.exit, Exit::Interrupted, "{}", load.err);
    assert!(load.err.contains("records are loaded; continue with --resume-file"), "{}", load.err);
    let applied = region.state.lock().applied;
    assert!((50..40_000).contains(&applied), "{applied}");

    let load = line("load").word(&file).word("--resume-file").word(&resume_file).at(&region).await;
    assert_eq!(load.exit, Exit::Ok, "{}", load.err);
    assert_eq!(region.values("default").len(), 40_000);
    // No record is written twice, because the interrupted load finished those it had begun.
    assert_eq!(region.state.lock().applied, 40_000);
    assert!(!exists(&resume_file));
}

#[tokio::test]
async fn a_load_survives_leader_changes() {
    let region = Region::start(3).await;
    for _ in 0..5 {
        let lost = rejection(Code::Unavailable, "OUTCOME_UNKNOWN", &[]);
        region.fail(None, "commit", Fault::ApplyThen(lost));
    }
    let state = region.state.clone();
    let mover = tokio::spawn(async move {
        for leader in [2, 3, 1] {
            let from = state.lock().applied;
            while state.lock().applied < from + 100 {
                tokio::task::yield_now().await;
            }
            let mut state = state.lock();
            (state.leader, state.term) = (leader, state.term + 1);
        }
    });
    let load = line("load -").input(numbered(20_000)).at(&region).await;
    assert_eq!(load.exit, Exit::Ok, "{}", load.err);
    mover.await.expect("moved");
    assert_eq!(region.values("default").len(), 20_000);
    assert_eq!(region.state.lock().applied, 20_000, "repeats are applied once");
}

#[tokio::test]
async fn invalid_options_are_rejected() {
    let region = Region::start(1).await;
    for option in
        ["--rate 0", "--rate 1e-300", "--rate 1e-19", "--rate NaN", "--resume-file /no/such/f"]
    {
        let load = line(&format!("load - {option}")).input("a\t1\n").at(&region).await;
        assert_eq!(load.exit, Exit::Usage, "{}", load.err);
    }
    assert_eq!(line("dump --siblings --format tsv").at(&region).await.exit, Exit::Usage);
    assert_eq!(line("load - --resume").at(&region).await.exit, Exit::Usage);
    let rated = line("load - --rate 500").input(numbered(20)).at(&region).await;
    assert_eq!(rated.exit, Exit::Ok);
    assert_eq!(region.values("default").len(), 20);
}

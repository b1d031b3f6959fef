//! What load and dump do to files: names, earlier dumps, and saved progress.

use super::{exists, leave_unfinished, numbered};
use crate::harness::line;
use std::fs;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use tombolo_client::Code;
use tombolo_commands::Exit;
use tombolo_testing::fake::{Fault, Region, rejection};

const BAD_LINE_4: &str = "a\t1\nb\t2\nc\t3\nno tab\n";

#[tokio::test]
async fn both_commands_choose_format_and_compression_by_the_name() {
    let (region, dir) = (Region::start(1).await, tempfile::tempdir().unwrap());
    for (key, value) in [("\u{feff}", "=1+1"), ("\u{feff}key", "-5; @x\n"), ("\u{feff}z", "'=\\")] {
        region.put("default", key, value);
    }
    for (name, start) in [
        ("x.tsv", &b"\\xef\\xbb\\xbf\t=1+1\n"[..]),
        (
            "x.CSV",
            "\u{feff}key,value,expires,type,field,siblings,escaped\n\u{feff},\\=1+1,,,,,yes\n"
                .as_bytes(),
        ),
        ("x.json", b"{\"key\":"),
        ("x.csv.gz", b"\x1f\x8b"),
        ("x.tsv.zst", b"\x28\xb5\x2f\xfd"),
    ] {
        let file = dir.path().join(name);
        assert_eq!(line("dump").word(&file).at(&region).await.exit, Exit::Ok);
        assert!(fs::read(&file).unwrap().starts_with(start), "{name}");
        let load = line(if name.contains("tsv") { "load --escapes -n" } else { "load -n" })
            .word(name)
            .word(&file)
            .at(&region)
            .await;
        assert_eq!(region.values(name), region.values("default"), "{}", load.err);
    }
    assert_eq!(dir.path().read_dir().unwrap().count(), 5);
}

#[tokio::test]
async fn only_a_complete_dump_replaces_the_earlier_file() {
    let (region, dir) = (Region::start(1).await, tempfile::tempdir().unwrap());
    for n in 0..30 {
        region.put("default", format!("k{n:02}"), "v");
    }
    let (file, link) = (dir.path().join("nightly.jsonl"), dir.path().join("latest.jsonl"));
    fs::write(&file, "earlier").unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    symlink(&file, &link).unwrap();
    let missing = || Fault::Reject(rejection(Code::NotFound, "NAMESPACE_NOT_FOUND", &[]));

    region.fail(None, "scan", missing());
    assert_eq!(line("dump -n typo").word(&link).at(&region).await.exit, Exit::Other);
    region.fail(None, "scan", missing());
    assert_eq!(line("dump --resume").word(&link).at(&region).await.exit, Exit::Other);
    assert_eq!(dir.path().read_dir().unwrap().count(), 2);

    region.fail(None, "scan", Fault::BreakScan(1));
    region.fail(None, "scan", missing());
    let broken = line("dump").word(&link).at(&region).await;
    assert!(broken.err.contains("nightly.jsonl.tombolo-dump is incomplete"), "{}", broken.err);
    assert_eq!(fs::read(&file).unwrap(), b"earlier");

    let other = fs::File::open(dir.path().join("nightly.jsonl.tombolo-dump")).unwrap();
    other.lock().unwrap();
    let second = line("dump").word(&link).at(&region).await;
    assert!(second.err.contains("another dump is writing it"), "{}", second.err);
    drop(other);

    let resumed = line("dump --resume").word(&link).at(&region).await;
    assert!(resumed.exit == Exit::Ok && !resumed.err.contains("30 records"), "{}", resumed.err);
    assert_eq!(fs::read(&file).unwrap(), line("dump").at(&region).await.out);
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(link.is_symlink() && dir.path().read_dir().unwrap().count() == 2);
}

#[tokio::test]
async fn a_dump_that_cannot_be_resumed_is_not_truncated() {
    let (region, dir) = (Region::start(1).await, tempfile::tempdir().unwrap());
    for (name, text) in [
        ("a.jsonl", "{\"key\":\"a\",\"value\":\"\"}\nnotes\nmore"),
        ("a.csv", "id,name\n1,Ada"),
        ("a.tsv", "notes\nmore"),
        ("a.jsonl.gz", "{\"key"),
    ] {
        let file = dir.path().join(name);
        leave_unfinished(&file, "jsonl", text);
        assert_ne!(line("dump --resume").word(&file).at(&region).await.exit, Exit::Ok, "{name}");
        let unfinished = dir.path().join(format!("{name}.tombolo-dump"));
        assert_eq!(fs::read_to_string(unfinished).unwrap(), text);
    }
    let endless = dir.path().join("zeros.tsv");
    fs::File::create(dir.path().join("zeros.tsv.tombolo-dump")).unwrap().set_len(1 << 30).unwrap();
    let refused = line("dump --resume").word(&endless).at(&region).await;
    assert!(refused.err.contains("exceeds the limit of 100 MiB"), "{}", refused.err);
}

#[tokio::test]
async fn a_load_from_a_pipe_reports_the_bad_line_and_then_the_unsaved_progress() {
    let region = Region::start(1).await;
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(BAD_LINE_4.as_bytes()).unwrap();
    let load = line(&format!("load /dev/fd/{}", reader.as_raw_fd())).at(&region).await;
    let expected = ":4: no TAB between key and value; the first 3 records are loaded; the progress was not saved";
    assert!(load.exit == Exit::Other && load.err.contains(expected), "{}", load.err);
}

#[tokio::test]
async fn a_load_is_not_resumed_with_other_records() {
    let (region, dir) = (Region::start(1).await, tempfile::tempdir().unwrap());
    let (file, progress) = (dir.path().join("f"), dir.path().join("f.tombolo-load"));
    let load = async |command: &str, text: &str| {
        fs::write(&file, text).unwrap();
        line(command).word(&file).at(&region).await
    };
    let stream = async |text: &str| {
        line("load - --resume-file").word(&progress).input(text).at(&region).await.exit
    };
    assert_eq!(stream(BAD_LINE_4).await, Exit::Other);
    for changed in ["a\t1\nb\t9\nc\t3\nd\t4\n", "a\t1\nb\t2\n"] {
        let refused = load("load --resume", changed).await;
        assert_eq!(refused.exit, Exit::Usage, "{}", refused.err);
        assert!(refused.err.contains("the first 3 records differ"), "{}", refused.err);
    }
    assert_eq!(region.values("default").len(), 3);

    // The digest continues over several runs.
    assert_eq!(stream(BAD_LINE_4).await, Exit::Other);
    assert_eq!(stream("a\t1\r\nb\t2\nc\t3\nd\t4\nbad\n").await, Exit::Other);
    assert_eq!(load("load --resume", "a\t0\nb\t2\nc\t3\nd\t4\n").await.exit, Exit::Usage);

    assert_eq!(load("load", "a\t1\nb\t2\nc\t3\nd\t4\n").await.exit, Exit::Ok);
    assert!(!exists(&progress));
    assert_eq!(load("load --resume", &numbered(5)).await.exit, Exit::Ok);
    assert_eq!(region.values("default").len(), 9);

    // Without a digest, a changed input could not be noticed.
    fs::write(&progress, r#"{"records":1,"namespace":"default"}"#).unwrap();
    let resumed = load("load --resume", "x\t1\ny\t2\n").await;
    assert!(
        resumed.exit == Exit::Other && resumed.err.contains("delete this file"),
        "{}",
        resumed.err
    );
    assert_eq!(region.values("default").len(), 9);
}

#[tokio::test]
async fn an_unfinished_dump_is_continued_only_with_its_options() {
    let (region, dir) = (Region::start(1).await, tempfile::tempdir().unwrap());
    for n in 0..30 {
        region.put("a", format!("k{n:02}"), "1");
        region.put("b", format!("k{n:02}"), "2");
    }
    let [file, unfinished, saved] =
        ["f", "f.tombolo-dump", "f.tombolo-args"].map(|name| dir.path().join(name));
    region.fail(None, "scan", Fault::BreakScan(1));
    region.fail(None, "scan", Fault::Reject(rejection(Code::NotFound, "NAMESPACE_NOT_FOUND", &[])));
    assert_eq!(line("dump -n a").word(&file).at(&region).await.exit, Exit::Other);
    let (begun, options) = (fs::read(&unfinished).unwrap(), fs::read(&saved).unwrap());
    let resume =
        async |args: &str| line(&format!("dump --resume {args}")).word(&file).at(&region).await;

    for other in ["-n b", "-n a --newest", "-n a --prefix k"] {
        let refused = resume(other).await;
        let cause = "begun with `namespace a of region us (7) in cluster fake, --format jsonl`";
        assert!(refused.exit == Exit::Other && refused.err.contains(cause), "{}", refused.err);
    }
    fs::remove_file(&saved).unwrap();
    assert!(resume("-n a").await.err.contains("its options are unknown"));
    assert!(fs::read(&unfinished).unwrap() == begun && !exists(&file));

    fs::write(&saved, options).unwrap();
    let resumed = resume("-n a").await;
    assert!(resumed.exit == Exit::Ok && !resumed.err.contains("warning"), "{}", resumed.err);
    assert_eq!(fs::read(&file).unwrap(), line("dump -n a").at(&region).await.out);
    assert_eq!(dir.path().read_dir().unwrap().count(), 1);

    // A finished file may come from anywhere.
    assert_eq!(resume("-n b").await.exit, Exit::Ok);
    assert_eq!(fs::read(&file).unwrap(), line("dump -n b").at(&region).await.out);
}

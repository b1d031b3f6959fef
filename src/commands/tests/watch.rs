//! Output, saved tokens and exit codes of `watch`.

use crate::harness::{Line, line};
use insta::assert_snapshot;
use std::path::Path;
use tombolo_client::Code;
use tombolo_client::proto::{self, watch_event::Body, watch_request::Start};
use tombolo_commands::Exit;
use tombolo_testing::fake::watch::{change, checkpoint, dot, response, version};
use tombolo_testing::fake::{self, Region, rejection};
use tombolo_testing::wait_until;

fn scripted_events() -> fake::watch::ScriptedStream {
    let lost = proto::Change {
        supersedes: vec![dot(1)],
        previous: vec![proto::Previous {
            dot: Some(dot(1)),
            state: proto::PreviousState::Value.into(),
            version: Some(version("one", 1)),
        }],
        conflict: Some(proto::ChangeConflict {
            lost_to: Some(dot(9)),
            ledger_id: "0abc".into(),
            ..Default::default()
        }),
        current: false,
        ..change("a", Some("two"), 2)
    };
    let reset = proto::Reset { reason: proto::ResetReason::HistoryGone.into() };
    let entry = proto::SnapshotEntry {
        key: "b".into(),
        versions: vec![version("x", 3), version("y", 4)],
        ..Default::default()
    };
    vec![
        Ok(response("t0", vec![checkpoint()])),
        Ok(response("t1", vec![Body::Change(change("a", Some("one"), 1)), Body::Change(lost)])),
        Ok(response("t2", vec![Body::Change(change("a", None, 3))])),
        Ok(response("t3", vec![Body::Reset(reset), Body::SnapshotEntry(entry)])),
        Ok(response("t4", vec![Body::SnapshotDone(proto::SnapshotDone { shards_left: 0 })])),
    ]
}

#[tokio::test]
async fn events_are_lines_of_text_followed_by_the_token() {
    let region = Region::start(1).await;
    region.script_watches([scripted_events()]);
    let output = line("watch --limit 6").on_tty().at(&region).await;
    assert_eq!((output.exit, output.err.as_str()), (Exit::Ok, "resume token: dDQ=\n"));
    assert_snapshot!(String::from_utf8(output.out).expect("text"), @"
    put     a = one  us 2023-11-14T22:13:21.000Z 1.1:1
    put     a = two  us 2023-11-14T22:13:22.000Z 1.1:2  lost to 1.1:9 (0abc)
    delete  a  us 2023-11-14T22:13:23.000Z 1.1:3
    reset   shard 1: the change log no longer reaches back
    entry   b = x | y
    done    shard 1, 0 left
    ");
}

#[tokio::test]
async fn json_follows_the_proto3_mapping_with_one_object_per_line() {
    let region = Region::start(1).await;
    region.script_watches([scripted_events()]);
    let output = line("watch -o jsonl --checkpoints --limit 7").at(&region).await;
    assert_snapshot!(String::from_utf8(output.out).expect("text"), @r#"
    {"shard":0,"checkpoint":{"shardsWaiting":0},"resumeToken":"dDA="}
    {"shard":1,"change":{"key":"a","kind":"CHANGE_KIND_PUT","dot":{"region":1,"incarnation":1,"seq":"1"},"version":{"dot":{"region":1,"incarnation":1,"seq":"1"},"value":{"data":"one"},"originRegion":"us","writeTime":"2023-11-14T22:13:21.000Z","hybridTime":"111411200065536000"},"originRegion":"us","writeTime":"2023-11-14T22:13:21.000Z","hybridTime":"111411200065536000","supersedes":[],"group":{"firstSeq":"1","size":1},"current":true}}
    {"shard":1,"change":{"key":"a","kind":"CHANGE_KIND_PUT","dot":{"region":1,"incarnation":1,"seq":"2"},"version":{"dot":{"region":1,"incarnation":1,"seq":"2"},"value":{"data":"two"},"originRegion":"us","writeTime":"2023-11-14T22:13:22.000Z","hybridTime":"111411200131072000"},"originRegion":"us","writeTime":"2023-11-14T22:13:22.000Z","hybridTime":"111411200131072000","supersedes":[{"region":1,"incarnation":1,"seq":"1"}],"previous":[{"dot":{"region":1,"incarnation":1,"seq":"1"},"state":"PREVIOUS_STATE_VALUE","version":{"dot":{"region":1,"incarnation":1,"seq":"1"},"value":{"data":"one"},"originRegion":"us","writeTime":"2023-11-14T22:13:21.000Z","hybridTime":"111411200065536000"}}],"conflict":{"lostTo":{"region":1,"incarnation":1,"seq":"9"},"ledgerId":"0abc"},"group":{"firstSeq":"2","size":1},"current":false},"resumeToken":"dDE="}
    {"shard":1,"change":{"key":"a","kind":"CHANGE_KIND_DELETE","dot":{"region":1,"incarnation":1,"seq":"3"},"originRegion":"us","writeTime":"2023-11-14T22:13:23.000Z","hybridTime":"111411200196608000","supersedes":[],"group":{"firstSeq":"3","size":1},"current":true},"resumeToken":"dDI="}
    {"shard":1,"reset":{"reason":"RESET_REASON_HISTORY_GONE"}}
    {"shard":1,"snapshotEntry":{"key":"b","versions":[{"dot":{"region":1,"incarnation":1,"seq":"3"},"value":{"data":"x"},"originRegion":"us","writeTime":"2023-11-14T22:13:23.000Z","hybridTime":"111411200196608000"},{"dot":{"region":1,"incarnation":1,"seq":"4"},"value":{"data":"y"},"originRegion":"us","writeTime":"2023-11-14T22:13:24.000Z","hybridTime":"111411200262144000"}]},"resumeToken":"dDM="}
    {"shard":1,"snapshotDone":{"shardsLeft":0},"resumeToken":"dDQ="}
    "#);
}

#[tokio::test]
async fn a_watch_saves_its_token_on_interrupt_and_resumes_from_it() {
    let region = Region::start(1).await;
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("pos");
    region.script_watches([scripted_events(), vec![Ok(response("t9", vec![checkpoint()]))]]);
    let first = line("watch --snapshot --limit 3 -o raw --position-file").word(&file);
    let output = first.on_tty().at(&region).await;
    assert_eq!((output.exit, output.out.as_slice()), (Exit::Ok, &b"a\na\na\n"[..]));
    assert_eq!(std::fs::read_to_string(&file).expect("saved"), "dDI=\n");

    let state = region.state.clone();
    let interrupt = async move {
        while state.lock().watch_requests.len() < 2 {
            tokio::task::yield_now().await;
        }
    };
    let again = line("watch --snapshot --position-file").word(&file).interrupted_by(interrupt);
    let output = again.on_tty().at(&region).await;
    assert_eq!(output.exit, Exit::Interrupted);
    assert!(output.err.starts_with("resume token: "), "{}", output.err);
    let starts: Vec<_> = region.watch_requests().into_iter().map(|(_, sent)| sent.start).collect();
    let snapshot = Some(Start::Snapshot(proto::Snapshot {}));
    assert_eq!(starts, [snapshot, Some(Start::ResumeToken("t2".into()))]);
}

#[tokio::test]
async fn a_position_is_saved_behind_a_pipe_only_with_consent() {
    let region = Region::start(1).await;
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("pos");
    region.script_watches([scripted_events()]);
    let refused = line("watch --limit 3 --position-file").word(&file).at(&region).await;
    assert!(refused.err.contains("--exec instead; to go ahead anyway"), "{refused:?}");
    assert!(refused.exit != Exit::Ok && !file.exists() && region.watch_requests().is_empty());
    let accepted = line("watch --limit 3 --accept loss --position-file").word(&file);
    assert_eq!(accepted.at(&region).await.exit, Exit::Ok);
    assert_eq!(read(directory.path(), "pos"), "dDI=\n");
}

#[tokio::test]
async fn a_token_file_never_holds_the_position() {
    let region = Region::start(1).await;
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("token");
    for (content, exit) in [("tbl1_secret\n", Exit::Ok), ("", Exit::Usage), ("a b", Exit::Usage)] {
        std::fs::write(&file, content).expect("written");
        region.script_watches([scripted_events()]);
        let output = line("watch --limit 3 -o raw --token-file").word(&file).at(&region).await;
        assert_eq!(output.exit, exit, "{}", output.err);
        assert_eq!(std::fs::read_to_string(&file).expect("kept"), content);
    }
    let missing = directory.path().join("missing");
    assert_eq!(line("watch --token-file").word(&missing).at(&region).await.exit, Exit::Usage);
    assert!(!missing.exists());
    let output = line("watch --token-file tbl1_secret").at(&region).await;
    assert_eq!(output.exit, Exit::Usage);
    assert!(!output.err.contains("secret"), "{}", output.err);
}

#[tokio::test]
async fn a_rejected_watch_prints_the_error_and_the_token() {
    let region = Region::start(1).await;
    let fenced = || rejection(Code::FailedPrecondition, "REGION_FENCED", &[]);
    region.script_watches([vec![Err(fenced())]]);
    let output = line("watch --from-token dDE= --local").at(&region).await;
    assert_eq!(output.exit, Exit::CheckFailed);
    assert_snapshot!(output.err, @"
    resume token: dDE=
    error: region fenced (REGION_FENCED)
    ");
    let (_, sent) = region.watch_requests().remove(0);
    assert_eq!(sent.start, Some(Start::ResumeToken("t1".into())));
    assert_eq!(sent.origin_filter(), proto::OriginFilter::Local);

    let output = line("watch --from-token not*base64").at(&region).await;
    assert_eq!(output.exit, Exit::Usage);
}

#[tokio::test]
async fn a_watch_does_not_start_if_its_position_file_is_not_writable() {
    let region = Region::start(1).await;
    let output = line("watch --position-file /nonexistent/x").at(&region).await;
    assert_eq!(output.exit, Exit::Other);
    assert!(output.err.contains("/nonexistent/x cannot be written"), "{}", output.err);
}

#[tokio::test]
async fn a_position_file_may_be_empty_or_saved_by_an_editor() {
    let region = Region::start(1).await;
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("pos");
    let resumed = Start::ResumeToken("t1".into());
    for (content, start) in [
        (&b""[..], Start::Snapshot(proto::Snapshot {})),
        (b"\xef\xbb\xbfdDE=\r\n\r\n", resumed.clone()),
        (b"\xff\xfed\0D\0E\0=\0\r\0\n\0", resumed),
    ] {
        std::fs::write(&file, content).expect("written");
        region.script_watches([scripted_events()]);
        let output = line("watch --snapshot --limit 3 --position-file")
            .word(&file)
            .on_tty()
            .at(&region)
            .await;
        assert_eq!(output.exit, Exit::Ok, "{}", output.err);
        assert_eq!(region.watch_requests().pop().expect("a request").1.start, Some(start));
    }
}

#[tokio::test]
async fn a_word_after_two_dashes_is_a_prefix_and_not_a_command() {
    let region = Region::start(1).await;
    region.script_watches([scripted_events()]);
    let output = line("watch --limit 1 -o raw -- true").at(&region).await;
    assert_eq!((output.exit, &output.out[..]), (Exit::Ok, &b"a\n"[..]), "{}", output.err);
}

/// A watch with the position file `pos`, whose command is a shell script that runs in `directory`.
fn feeding(options: &str, directory: &Path, script: &str) -> Line {
    let watch = line(&format!("watch {options} --position-file")).word(directory.join("pos"));
    watch.word("--exec").word("sh").word("-c").word(format!("cd \"$0\"; {script}")).word(directory)
}

fn read(directory: &Path, name: &str) -> String {
    std::fs::read_to_string(directory.join(name)).unwrap_or_default()
}

#[tokio::test]
async fn the_position_advances_only_when_the_command_has_succeeded() {
    let region = Region::start(1).await;
    let directory = tempfile::tempdir().expect("a directory");
    let directory = directory.path();
    for script in ["cat > /dev/null; exit 3", "kill -9 $$"] {
        region.script_watches([scripted_events()]);
        let failed = feeding("--checkpoints", directory, script).at(&region).await;
        assert_eq!(failed.exit, Exit::Other);
        assert!(failed.err.starts_with("resume token: dDA=\nerror: `sh` failed ("), "{failed:?}");
        // The start of the watch, so that the next one does not begin at a later time.
        assert_eq!(read(directory, "pos"), "dDA=\n");
    }

    region.script_watches([scripted_events()]);
    let output = feeding("--limit 6", directory, "cat >> seen").on_tty().at(&region).await;
    assert_eq!((output.exit, output.out.len()), (Exit::Ok, 0), "{}", output.err);
    assert_eq!(region.watch_requests()[2].1.start, Some(Start::ResumeToken("t0".into())));
    let seen = read(directory, "seen");
    assert_eq!(seen.lines().filter(|line| line.starts_with("{\"shard\":1,")).count(), 6, "{seen}");
    assert_eq!(read(directory, "pos"), "dDQ=\n");
}

#[tokio::test]
async fn a_full_batch_ends_at_a_token_and_a_later_failure_keeps_its_position() {
    let region = Region::start(1).await;
    let directory = tempfile::tempdir().expect("a directory");
    let large = || Body::Change(change("large", Some("v".repeat(600_000).leak()), 1));
    let small = |key| Body::Change(change(key, Some("v"), 2));
    region.script_watches([vec![
        Ok(response("", vec![large(), large()])),
        Ok(response("t1", vec![small("end")])),
        Ok(response("t2", vec![small("poison")])),
    ]]);
    let script = "cat > batch; ! grep -q poison batch && wc -l < batch >> sizes";
    let output = feeding("-o jsonl", directory.path(), script).at(&region).await;
    assert_eq!(output.exit, Exit::Other, "{}", output.err);
    assert_eq!(read(directory.path(), "sizes").trim(), "3");
    assert_eq!(read(directory.path(), "pos"), "dDE=\n");
}

#[tokio::test]
async fn the_command_gets_the_events_before_an_error() {
    let region = Region::start(1).await;
    let directory = tempfile::tempdir().expect("a directory");
    let mut events = scripted_events();
    events.push(Err(rejection(Code::FailedPrecondition, "REGION_FENCED", &[])));
    region.script_watches([events]);
    let output = feeding("-o raw", directory.path(), "cat >> seen").at(&region).await;
    assert_eq!(output.exit, Exit::CheckFailed, "{}", output.err);
    assert_eq!(read(directory.path(), "seen"), "a\na\na\nb\n");
    assert_eq!(read(directory.path(), "pos"), "dDQ=\n");
}

#[tokio::test]
async fn an_interrupted_watch_ends_its_command_and_keeps_its_position() {
    let region = Region::start(1).await;
    let directory = tempfile::tempdir().expect("a directory");
    region.script_watches([scripted_events()]);
    let started = directory.path().join("started");
    let interrupt = async move {
        wait_until("the program runs", move || std::future::ready(started.exists())).await;
    };
    let watch = feeding("-o raw", directory.path(), "touch started; exec sleep 600");
    let output = watch.interrupted_by(interrupt).at(&region).await;
    assert_eq!(output.exit, Exit::Interrupted, "{}", output.err);
    assert_eq!(read(directory.path(), "pos"), "dDA=\n");
}

#[tokio::test]
async fn a_watch_does_not_start_if_its_command_does_not_exist() {
    let region = Region::start(1).await;
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("pos");
    for program in ["./no-such-program", "no-such-program"] {
        let output = line("watch --position-file").word(&file).word("--exec").word(program);
        let output = output.at(&region).await;
        assert_eq!(output.exit, Exit::Usage, "{}", output.err);
        assert!(!file.exists() && region.watch_requests().is_empty());
    }
}

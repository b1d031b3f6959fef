//! Output, saved tokens and exit codes of `watch`.

#[path = "../../client/tests/fake/mod.rs"]
mod fake;
mod harness;

use fake::watch::{change, checkpoint, dot, response, version};
use fake::{Region, rejection};
use harness::line;
use insta::assert_snapshot;
use tombolo_client::Code;
use tombolo_client::proto::{self, watch_event::Body, watch_request::Start};
use tombolo_commands::Exit;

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
    let output = first.at(&region).await;
    assert_eq!((output.exit, output.out.as_slice()), (Exit::Ok, &b"a\na\na\n"[..]));
    assert_eq!(std::fs::read_to_string(&file).expect("saved"), "dDI=\n");

    let state = region.state.clone();
    let interrupt = async move {
        while state.lock().watch_requests.len() < 2 {
            tokio::task::yield_now().await;
        }
    };
    let again = line("watch --snapshot --position-file").word(&file).interrupted_by(interrupt);
    let output = again.at(&region).await;
    assert_eq!(output.exit, Exit::Interrupted);
    assert!(output.err.starts_with("resume token: "), "{}", output.err);
    let starts: Vec<_> = region.watch_requests().into_iter().map(|(_, sent)| sent.start).collect();
    let snapshot = Some(Start::Snapshot(proto::Snapshot {}));
    assert_eq!(starts, [snapshot, Some(Start::ResumeToken("t2".into()))]);
}

#[tokio::test]
async fn a_token_file_without_an_access_token_holds_the_position() {
    let region = Region::start(1).await;
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("pos");
    let watch = async || {
        region.script_watches([scripted_events()]);
        line("watch --limit 3 -o raw --token-file").word(&file).at(&region).await
    };
    for _ in 0..2 {
        let output = watch().await;
        assert_eq!(output.exit, Exit::Ok, "{}", output.err);
        assert!(output.err.contains("use --position-file"), "{}", output.err);
        assert_eq!(std::fs::read_to_string(&file).expect("saved"), "dDI=\n");
    }
    let starts: Vec<_> = region.watch_requests().into_iter().map(|(_, sent)| sent.start).collect();
    assert_eq!(starts, [None, Some(Start::ResumeToken("t2".into()))]);

    for (content, exit) in [("tbl1_secret\n", Exit::Ok), ("", Exit::Other), ("a b", Exit::Other)] {
        std::fs::write(&file, content).expect("written");
        let output = watch().await;
        assert_eq!(output.exit, exit, "{}", output.err);
        assert!(!output.err.contains("--position-file"), "{}", output.err);
        assert_eq!(std::fs::read_to_string(&file).expect("kept"), content);
    }
    let missing = directory.path().join("missing");
    let with_other_token =
        line("watch --token-file").word(&missing).env("TOMBOLO_TOKEN", "tbl1_admin");
    assert_eq!(with_other_token.at(&region).await.exit, Exit::Other);
    assert!(!missing.exists());
    let output = line("watch --token-file tbl1_secret").at(&region).await;
    assert_eq!(output.exit, Exit::Other);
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

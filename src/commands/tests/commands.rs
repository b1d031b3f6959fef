//! Output and exit codes of the commands, against a fake region.

use crate::harness::{Cli, CommandOutput, Line, line};
use clap::CommandFactory;
use clap::Parser;
use insta::assert_snapshot;
use std::time::Duration;
use tombolo_audit::{AuditConfig, AuditLog, Event};
use tombolo_client::proto::write::Action;
use tombolo_client::{Code, proto};
use tombolo_commands::Exit;
use tombolo_testing::fake::{self, Fault, Region, rejection};
use tombolo_testing::free_address;
use tonic::Status;

#[tokio::test]
async fn put_get_and_delete_print_tables_on_a_terminal() {
    let region = Region::start(1).await;
    assert_snapshot!(line("put greeting hello").on_tty().at(&region).await.text(), @"
    DOT    TIME                      CONFLICT
    1.1:1  2023-11-14T22:13:21.000Z  no
    ");
    assert_snapshot!(line("get greeting").on_tty().at(&region).await.text(), @"
    KEY       VALUE  REGION  TIME                      DOT
    greeting  hello  us      2023-11-14T22:13:21.000Z  1.1:1
    ");
    assert_snapshot!(line("delete greeting").on_tty().at(&region).await.text(), @"
    DOT    TIME                      CONFLICT
    1.1:2  2023-11-14T22:13:22.000Z  no
    ");
}

#[tokio::test]
async fn json_follows_the_proto3_mapping() {
    let region = Region::start(1).await;
    assert_snapshot!(line("put greeting hello -o json").at(&region).await.text(), @r#"
    {
      "context": "Y29udGV4dC1vZi0x",
      "sessionToken": "Im/xzc0BAQABAQEBTr6aPod28iw=",
      "conflict": false,
      "dot": {
        "region": 1,
        "incarnation": 1,
        "seq": "1"
      },
      "writeTime": "2023-11-14T22:13:21.000Z",
      "hybridTime": "111411200065536000",
      "revision": {
        "shard": 0,
        "term": "1",
        "index": "1"
      }
    }
    "#);
    assert_snapshot!(line("get greeting -o json").at(&region).await.text(), @r#"
    {
      "key": "greeting",
      "versions": [
        {
          "dot": {
            "region": 1,
            "incarnation": 1,
            "seq": "1"
          },
          "value": {
            "data": "hello"
          },
          "originRegion": "us",
          "writeTime": "2023-11-14T22:13:21.000Z",
          "hybridTime": "111411200065536000"
        }
      ],
      "context": "Y29udGV4dC1vZi0x",
      "sessionToken": "Im/xzc0BAQABAQEBTr6aPod28iw=",
      "revision": {
        "shard": 0,
        "term": "1",
        "index": "1"
      }
    }
    "#);
    region.put("default", &b"\xff\x00"[..], "bytes");
    region.put("default", "image", &b"\xff\xd8"[..]);
    assert_snapshot!(line("scan -o jsonl").at(&region).await.text(), @r#"
    {"key":"greeting","versions":[{"dot":{"region":1,"incarnation":1,"seq":"1"},"value":{"data":"hello"},"originRegion":"us","writeTime":"2023-11-14T22:13:21.000Z","hybridTime":"111411200065536000"}],"context":""}
    {"key":"image","versions":[{"dot":{"region":1,"incarnation":1,"seq":"3"},"value":{"dataBase64":"/9g="},"originRegion":"us","writeTime":"2023-11-14T22:13:23.000Z","hybridTime":"111411200196608000"}],"context":""}
    {"keyBase64":"/wA=","versions":[{"dot":{"region":1,"incarnation":1,"seq":"2"},"value":{"data":"bytes"},"originRegion":"us","writeTime":"2023-11-14T22:13:22.000Z","hybridTime":"111411200131072000"}],"context":""}
    "#);
}

#[tokio::test]
async fn piped_get_writes_the_raw_value() {
    let region = Region::start(1).await;
    let value: Vec<u8> = (0..=255).collect();
    let put = line("put bytes -").input(value.clone()).at(&region).await;
    assert_eq!(put.exit, Exit::Ok);
    assert_eq!(line("get bytes").at(&region).await.out, value);
    assert_eq!(line("get bytes -o raw").on_tty().at(&region).await.out, value);

    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("value");
    std::fs::write(&file, b"from a file").expect("write file");
    let put = line("put bytes").word(format!("@{}", file.display())).at(&region).await;
    assert_eq!(put.exit, Exit::Ok);
    assert_eq!(line("get bytes").at(&region).await.out, b"from a file");
}

#[tokio::test]
async fn several_keys_are_printed_like_a_scan() {
    let region = Region::start(1).await;
    region.put("default", "a", "1");
    region.put("default", "b", "2");
    region.put_concurrent("default", "b", "3");
    region.state.lock().partial.insert("a".into());
    let mixed = line("get b none a gone").on_tty().at(&region).await;
    assert_eq!(mixed.exit, Exit::Absent);
    assert_snapshot!(String::from_utf8_lossy(&mixed.out), @"
    KEY   VALUE     REGION  TIME                      DOT
    b     2         us      2023-11-14T22:13:22.000Z  1.1:2
    b     3         us      2023-11-14T22:13:23.000Z  1.1:3
    none  (absent)
    a     1         us      2023-11-14T22:13:21.000Z  1.1:1
    gone  (absent)
    ");
    assert_snapshot!(mixed.err, @"
    a: there are more elements; get this key alone to read all
    error: keys none, gone are absent
    ");
    // This server never sends the last page.
    assert!(line("get a b").at(&region).await.err.contains("the same page again"));
    region.state.lock().partial.clear();
    let piped = line("get a b").at(&region).await;
    assert_eq!(piped.err, "");
    assert_snapshot!(String::from_utf8_lossy(&piped.out), @r#"
    {"key":"a","versions":[{"dot":{"region":1,"incarnation":1,"seq":"1"},"value":{"data":"1"},"originRegion":"us","writeTime":"2023-11-14T22:13:21.000Z","hybridTime":"111411200065536000"}],"context":""}
    {"key":"b","versions":[{"dot":{"region":1,"incarnation":1,"seq":"2"},"value":{"data":"2"},"originRegion":"us","writeTime":"2023-11-14T22:13:22.000Z","hybridTime":"111411200131072000"},{"dot":{"region":1,"incarnation":1,"seq":"3"},"value":{"data":"3"},"originRegion":"us","writeTime":"2023-11-14T22:13:23.000Z","hybridTime":"111411200196608000"}],"context":""}
    "#);
    let document = line("get a none -o json").at(&region).await;
    assert_eq!(document.exit, Exit::Absent);
    let document: serde_json::Value = serde_json::from_slice(&document.out).expect("one document");
    assert_eq!(document["results"][1]["key"], "none");
    assert_eq!(document["results"][1]["versions"].as_array().map(Vec::len), Some(0));

    assert_eq!(line("get a b --one").at(&region).await.exit, Exit::Conflict);
    for flag in ["--field x", "--elements 3", "--elements-from AA==", "--element x", "-o raw"] {
        let refused = line(&format!("get a b {flag}")).at(&region).await;
        assert_eq!(refused.exit, Exit::Usage, "{flag}");
        assert!(refused.err.contains("get the keys one by one"), "{}", refused.err);
    }
    let batches = region.calls("batch_get");
    line("get a b --consistency local").at(&region).await;
    assert_ne!(region.calls("batch_get")[batches.len()].consistency, batches[0].consistency);
}

#[tokio::test]
async fn keys_use_the_requested_encoding() {
    let region = Region::start(1).await;
    for (word, encoding) in [("00ff5c", "hex"), ("AP9c", "base64")] {
        let put = line("put --key-encoding").word(encoding).word(word).word("v").at(&region).await;
        assert_eq!(put.exit, Exit::Ok);
        let listed = line("scan -o raw --key-encoding").word(encoding).at(&region).await.text();
        assert_eq!(listed.trim_end(), word);
    }
    assert_eq!(line("scan -o raw").at(&region).await.text(), "\\0\\xff\\\\\n");
    let bad = line("get xyz --key-encoding hex").at(&region).await;
    assert_eq!(bad.exit, Exit::Usage);
    assert_snapshot!(bad.err, @"error: key `xyz` is not hex: Odd number of digits");
}

#[tokio::test]
async fn a_scan_supports_ranges_in_every_format() {
    let region = Region::start(1).await;
    for key in ["a/1", "a/2", "a/3", "b/1"] {
        region.put("default", key, format!("value of {key}"));
    }
    region.put_concurrent("default", "a/2", "another");
    assert_snapshot!(line("scan a/").on_tty().at(&region).await.text(), @"
    KEY  VALUE         REGION  TIME                      DOT
    a/1  value of a/1  us      2023-11-14T22:13:21.000Z  1.1:1
    a/2  value of a/2  us      2023-11-14T22:13:22.000Z  1.1:2
    a/2  another       us      2023-11-14T22:13:25.000Z  1.1:5
    a/3  value of a/3  us      2023-11-14T22:13:23.000Z  1.1:3
    ");
    assert_snapshot!(line("scan --from a/2 --to b --keys-only --reverse").on_tty().at(&region).await.text(), @"
    KEY  REGION  TIME                      DOT
    a/3  us      2023-11-14T22:13:23.000Z  1.1:3
    a/2  us      2023-11-14T22:13:22.000Z  1.1:2
    a/2  us      2023-11-14T22:13:25.000Z  1.1:5
    ");
    assert_snapshot!(line("scan --limit 2 -o raw").at(&region).await.text(), @"
    a/1
    a/2
    ");
    let json = line("scan -o json --keys-only").at(&region).await.text();
    let parsed: serde_json::Value = serde_json::from_str(&json).expect("one document");
    assert_eq!(parsed["results"].as_array().map(Vec::len), Some(4));
    assert_snapshot!(line("scan nothing -o json").at(&region).await.text(), @r#"{"results":[]}"#);
    assert_eq!(line("scan nothing").on_tty().at(&region).await.text(), "");
}

#[tokio::test]
async fn a_commit_writes_all_keys_or_reports_the_failed_checks() {
    let region = Region::start(1).await;
    let done =
        line("commit --check-absent {t}a --put {t}a=1 --put {t}b=2").on_tty().at(&region).await;
    assert_eq!(done.exit, Exit::Ok);
    assert_snapshot!(done.text(), @"
    KEY   WRITE  DOT    SUM
    {t}a  put    1.1:1
    {t}b  put    1.1:2
    ");

    let refused = line("commit --check-value {t}a=9 --check-absent {t}c --delete {t}b")
        .on_tty()
        .at(&region)
        .await;
    assert_eq!(refused.exit, Exit::CheckFailed);
    assert_snapshot!(String::from_utf8_lossy(&refused.out), @"
    FAILED CHECK  KEY   FOUND  DOT
    1             {t}a  1      1.1:1
    ");
    assert_snapshot!(refused.err, @"error: 1 of the commit's checks failed; nothing was written");

    let document = r#"{
        "checks": [{"key": "{t}a", "dot": "1.1:1"}, {"key": "{t}b", "value": "2"}],
        "writes": [{"key": "{t}a", "valueBase64": "AP8="}, {"key": "{t}b", "delete": true}]
    }"#;
    let done = line("commit - -o json").input(document).at(&region).await;
    assert_eq!(done.exit, Exit::Ok);
    assert_snapshot!(done.text(), @r#"
    {
      "committed": true,
      "failedChecks": [],
      "results": [
        {
          "context": "Y29udGV4dC1vZi0z",
          "conflict": false,
          "dot": {
            "region": 1,
            "incarnation": 1,
            "seq": "3"
          },
          "hybridTime": "111411200196608000"
        },
        {
          "context": "Y29udGV4dC1vZi00",
          "conflict": false,
          "dot": {
            "region": 1,
            "incarnation": 1,
            "seq": "4"
          },
          "hybridTime": "111411200262144000"
        }
      ],
      "sessionToken": ""
    }
    "#);
    assert_eq!(region.values("default"), [("{t}a".into(), b"\x00\xff"[..].to_vec().into())]);

    for nonsense in [
        "{}",
        "[",
        r#"{"checks":[{"key":"a"}]}"#,
        r#"{"checks":[{"key":"a","absent":true,"value":"x"}]}"#,
        r#"{"writes":[{"key":"a","delete":true,"value":"x"}]}"#,
        r#"{"writes":[{"key":"a","value":"x","ttl":1}]}"#,
        r#"{"writes":[{"key":"a","value":"x","ttl":"soon"}]}"#,
        r#"{"writes":[{"key":"a","delete":true,"ttl":"9s"}]}"#,
        r#"{"checks":[{"key":"a","context":"***"}]}"#,
        r#"{"checks":[{"key":"a","absent":true,"context":"AA=="}]}"#,
        r#"{"writes":[{"key":"a","value":"x","mutate":["add=1"]}]}"#,
        r#"{"writes":[{"key":"a","mutate":["add=1"],"ttl":"soon"}]}"#,
        r#"{"writes":[{"key":"a","mutate":["grow=1"]}]}"#,
        r#"{"writes":[{"key":"a","value":"x","context":"***"}]}"#,
    ] {
        let bad = line("commit -").input(nonsense).at(&region).await;
        assert_eq!(bad.exit, Exit::Usage, "{nonsense}: {}", bad.err);
    }
}

#[tokio::test]
async fn a_commit_is_read_in_every_usual_encoding_but_a_value_is_not_decoded() {
    let region = Region::start(1).await;
    let utf16 = |text: &str, bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    };
    for (mark, end) in [("\u{feff}", "\n"), ("\u{feff}", "\r\n"), ("", "\r")] {
        let text = "{\"writes\": [\n\n{\"key\": \"k\", \"value\": \"Zoë\"}]}\n".replace('\n', end);
        let text = format!("{mark}{text}");
        let marked = format!("\u{feff}{}", text.trim_start_matches(mark));
        for saved in
            [utf16(&marked, u16::to_le_bytes), utf16(&marked, u16::to_be_bytes), text.into()]
        {
            line("put k -").input(saved.clone()).at(&region).await.text();
            assert_eq!(line("get k").at(&region).await.out, saved);
            line("commit -").input(saved).at(&region).await.text();
            assert_eq!(region.values("default"), [("k".into(), "Zoë".into())]);
        }
    }
    let latin1 = b"{\"writes\": [\n{\"key\": \"k\", \"value\": \"Zo\xeb\"}]}";
    let refused = line("commit -").input(*latin1).at(&region).await;
    assert_eq!(refused.exit, Exit::Usage);
    assert_snapshot!(refused.err, @"error: standard input: line 2 is not UTF-8; save the file as UTF-8");
}

#[tokio::test]
async fn inputs_that_no_server_accepts_are_refused_before_connecting() {
    let refusal = async |command: Line| {
        let output = command.env("TOMBOLO_ENDPOINTS", free_address()).run().await;
        assert_eq!(output.exit, Exit::Usage, "{}", output.err);
        output.err
    };
    let many = format!(r#"{{"checks":[{}]}}"#, [r#"{"key":""}"#; 5000].join(","));
    assert!(refusal(line("commit -").input(many)).await.contains("more than 4096 entries"));
    assert!(refusal(line("mutate k insert=- insert=-")).await.contains("only one value"));

    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("value");
    std::fs::write(&file, vec![0; 9 << 20]).expect("write file");
    let assign = format!("assign=@{}", file.display());
    assert!(refusal(line("mutate k").word(&assign).word(&assign)).await.contains("16711680 bytes"));

    for command in [
        "put k v --context-token *** --session-file",
        "delete k --context-token *** --session-file",
        "mutate k add=1 --context-token *** --session-file",
        "get k --elements-from *** --session-file",
        "scan --from xyz --key-encoding hex --session-file",
        "watch --from xyz --key-encoding hex --position-file",
    ] {
        refusal(line(command).word(dir.path().join("new"))).await;
    }
    assert_eq!(std::fs::read_dir(dir.path()).expect("a directory").count(), 1);
}

#[tokio::test]
async fn a_ttl_in_months_that_may_mean_minutes_is_refused() {
    let region = Region::start(1).await;
    for line in [
        "put k v --ttl 1h30M",
        "commit --put a=1 --ttl 30M",
        "ctl namespace create n --default-ttl 30M",
    ] {
        let refused = Cli::try_parse_from(["tombolo"].into_iter().chain(line.split(' ')));
        assert!(refused.is_err_and(|error| error.to_string().contains("min or months")), "{line}");
    }
    let document = r#"{"writes":[{"key":"k","value":"v","ttl":"30M"}]}"#;
    assert_eq!(line("commit -").input(document).at(&region).await.exit, Exit::Usage);
    for ttl in ["30m", "30months", "30ms"] {
        assert_eq!(line("put k v --ttl").word(ttl).at(&region).await.err, "", "{ttl}");
    }
    assert!(Cli::try_parse_from(["tombolo", "put", "k", "v", "--ttl", "9000years"]).is_err());
}

#[tokio::test]
async fn errors_and_tables_escape_what_would_act_on_a_terminal() {
    let region = Region::start(1).await;
    let field = line("commit -").input(r#"{"\u001b[2J\nx": 1}"#).at(&region).await;
    assert!(
        field.err.starts_with(r"error: standard input: unknown field `\x1b[2J\nx`"),
        "{field:?}"
    );
    region.fail(None, "get", Fault::Reject(Status::not_found("a\x1b[2J\nb")));
    assert_eq!(line("get k").at(&region).await.err, "error: a\\x1b[2J\\nb\n");
    let long = line("commit -").input(format!("\"{}\"", "é".repeat(1 << 20))).at(&region).await;
    assert!(long.err.len() < 10_000 && long.err.contains("at line 1"), "{}", long.err.len());

    add_links(&region);
    region.state.lock().links[2].last_error = "a\x1b[2J\nb".into();
    let links = line("ctl link list").on_tty().at(&region).await.text();
    assert!(links.ends_with("a\\x1b[2J\\nb\n") && links.lines().count() == 4, "{links}");
    region.put("default", "k\u{202e}", "v");
    assert!(line("scan").on_tty().at(&region).await.text().contains(r"k\u{202e}"));
}

#[tokio::test]
async fn a_commit_accepts_typed_operations_and_contexts_as_arguments_and_json() {
    let region = Region::start(1).await;
    let flags =
        line("commit --put {t}a=1 --delete {t}b --mutate {t}c=add=2 --mutate {t}d=x/y:assign=@z")
            .word("--mutate")
            .word("{t}c=add=3")
            .word("--context-token")
            .word("{t}c=c2Vlbg==")
            .on_tty()
            .at(&region)
            .await;
    assert_snapshot!(flags.text(), @"
    KEY   WRITE   DOT    SUM
    {t}a  put     1.1:1
    {t}b  delete  1.1:2
    {t}c  mutate  1.1:3  3
    {t}d  mutate  1.1:4
    ");
    let document = r#"{"writes": [
        {"key": "{t}a", "value": "1"},
        {"key": "{t}b", "delete": true},
        {"key": "{t}c", "mutate": ["add=2", "add=3"], "context": "c2Vlbg=="},
        {"key": "{t}d", "mutate": ["x/y:assign=@z"]}
    ]}"#;
    let json = line("commit -").input(document).at(&region).await;
    assert!(json.text().contains(r#""sum":"3""#), "{json:?}");

    let commits = region.state.lock().commits.clone();
    assert_eq!(commits[0].writes, commits[1].writes);
    let counter = &commits[0].writes[2];
    assert_eq!(counter.context, "seen");
    let Some(Action::Mutate(mutation)) = &counter.action else { panic!("{counter:?}") };
    assert_eq!(mutation.operations.len(), 2);
    let stray = line("commit --put a=1 --context-token b=c2Vlbg==").at(&region).await;
    assert_eq!(stray.exit, Exit::Usage);
    assert_snapshot!(stray.err, @"error: --context-token: the commit does not write `b`");
}

#[tokio::test]
async fn a_write_of_unknown_outcome_can_be_repeated_with_its_request_id() {
    let region = Region::start(1).await;
    for (method, command) in [
        ("put", "put k v"),
        ("delete", "delete k"),
        ("mutate", "mutate k add=1"),
        ("commit", "commit --put k=v"),
    ] {
        region.fail(None, method, Fault::ApplyThen(Status::internal("disk")));
        let lost = line(command).at(&region).await;
        let id = region.calls(method)[0].request_id.expect("an id");
        let repeat = format!("--request-id {}-{}", id.client, id.number);
        assert_eq!(
            lost.err,
            format!(
                "error: disk; whether the write was applied is unknown; repeat the command with \
                 {repeat} to find out\n"
            )
        );
        let retried = line(&format!("{command} {repeat}")).at(&region).await;
        assert_eq!(retried.exit, Exit::Ok, "{}", retried.err);
        assert_eq!(region.calls(method)[1].request_id, Some(id));
    }
    region.fail(None, "put", Fault::ApplyThen(Status::internal("disk")));
    let lost = line("put k v --request-id 4711-3 -o json").at(&region).await;
    assert_snapshot!(lost.err, @r#"{"code":"INTERNAL","reason":"","message":"disk","details":{"outcome":"unknown","request_id":"4711-3"}}"#);
    let sent = region.calls("put").len();
    let number = region.calls("put")[0].request_id.expect("an id").number - (601 << 24);
    let late = line(&format!("put k v --request-id 4711-{number}")).at(&region).await;
    assert!(late.err.contains("(REQUEST_ID_TOO_OLD); whether the write was applied is unknown"));
    assert!(!late.err.contains("repeat the command"), "{}", late.err);
    assert_eq!(region.calls("put").len(), sent);
    for bad in ["4711", "4711-", "-1", "a-1", "4711-1-1"] {
        let parsed = Cli::try_parse_from(["tombolo", "delete", "k", "--request-id", bad]);
        assert!(parsed.is_err(), "{bad}");
    }
}

#[tokio::test]
async fn a_context_check_fails_if_the_key_has_changed() {
    let region = Region::start(1).await;
    let put = line("commit --check-context k= --put k=1 --ttl 1h").on_tty().at(&region).await;
    assert_eq!(put.exit, Exit::Ok, "{}", put.err);
    // base64 of `context-of-1`.
    let current = line("commit --check-context k=Y29udGV4dC1vZi0x --put k=2").at(&region).await;
    assert_eq!(current.exit, Exit::Ok, "{}", current.err);
    let late = line("commit --check-context k=Y29udGV4dC1vZi0x --put k=3").at(&region).await;
    assert_eq!(late.exit, Exit::CheckFailed);
    let document = r#"{
        "checks": [{"key": "k", "context": "Y29udGV4dC1vZi0y"}],
        "writes": [{"key": "k", "value": "4", "ttl": "90s"}]
    }"#;
    assert_eq!(line("commit -").input(document).at(&region).await.exit, Exit::Ok);
    assert_eq!(region.values("default"), [("k".into(), "4".into())]);
}

#[tokio::test]
async fn await_replication_reports_which_regions_have_caught_up() {
    let region = Region::start(1).await;
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("session");
    line("put k v --session-file").word(&file).at(&region).await;
    let has = line("await-replication --session-file").word(&file).on_tty().at(&region).await;
    assert_snapshot!(has.text(), @"
    REGION  MISSING EVENTS
    eu      0
    ap      3
    ");
    assert_eq!(region.calls("await_replication")[0].token, fake::token(b"k", 1));
    let raw = line("await-replication -o raw --session-file").word(&file).at(&region).await;
    assert_eq!(raw.text(), "eu\n");

    let missing = [("missing", "ap"), ("behind", "ap=3")];
    let status = rejection(Code::DeadlineExceeded, "REPLICATION_PENDING", &missing);
    region.fail(None, "await_replication", Fault::Reject(status));
    let late = line("await-replication -o json --session-file").word(&file).at(&region).await;
    assert_eq!(late.exit, Exit::Unavailable);
    let error: serde_json::Value = serde_json::from_str(&late.err).expect("an object");
    assert_eq!(error["details"]["missing"], "ap");
    assert_eq!(line("await-replication").at(&region).await.exit, Exit::Usage, "it needs a session");
}

#[tokio::test]
async fn a_session_file_covers_a_write_whose_acknowledgements_are_missing() {
    let region = Region::start(1).await;
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("session");
    // The token of the first write of `greeting`.
    let metadata = [("dot", "1.1:1"), ("session_token", "Im/xzc0BAQABAQEBTr6aPod28iw=")];
    let status = rejection(Code::DeadlineExceeded, "ACK_REGIONS_PENDING", &metadata);
    region.fail(None, "put", Fault::ApplyThen(status));
    let put = line("put greeting v --ack-regions 2 --session-file").word(&file).at(&region).await;
    assert_eq!(put.exit, Exit::Unavailable);
    line("await-replication --session-file").word(&file).at(&region).await;
    assert_eq!(region.calls("await_replication")[0].token, fake::token(b"greeting", 1));

    let refused = rejection(Code::InvalidArgument, "KEY_TOO_LONG", &[]);
    region.fail(None, "put", Fault::Reject(refused));
    let other = dir.path().join("other");
    line("put k v --session-file").word(&other).at(&region).await;
    assert!(!other.exists(), "the session is empty");
}

#[tokio::test]
async fn commands_continue_a_session_through_a_file() {
    let region = Region::start(1).await;
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("session");
    let put = line("put k v --session-file").word(&file).at(&region).await;
    assert_eq!(put.exit, Exit::Ok);
    line("get k --session-file").word(&file).at(&region).await;
    let gets = region.calls("get");
    assert_eq!(gets[0].token, fake::token(b"k", 1));
    let level = gets[0].consistency.and_then(|it| it.level);
    assert_eq!(level, Some(proto::read_consistency::Level::Linearizable(proto::Linearizable {})));

    let saved = std::fs::read_to_string(&file).expect("saved");
    line("get k --consistency stale:10s --token").word(saved.trim()).at(&region).await;
    assert_eq!(region.calls("get")[1].token, fake::token(b"k", 1));
    assert_eq!(line("get k --token ***").at(&region).await.exit, Exit::Usage);
}

#[tokio::test]
async fn every_kind_of_error_has_its_exit_code() {
    let region = Region::start(1).await;
    region.put("default", "k", "1");
    region.put_concurrent("default", "k", "2");
    let exit_code = async |text: &str| line(text).at(&region).await.exit.code();

    assert_eq!(exit_code("get k -o json").await, 0);
    assert_eq!(exit_code("put k @/no/such/file").await, 1);
    assert_eq!(exit_code("get k --context nowhere").await, 2);
    assert_eq!(exit_code("get k -e no-port").await, 2);
    assert_eq!(exit_code("get k --token-file /no/such/file").await, 2);
    assert_eq!(exit_code("get absent").await, 3);
    assert_eq!(exit_code("commit --check-absent k --put k=3").await, 4);
    assert_eq!(exit_code("ctl namespace create twice").await, 0);
    assert_eq!(exit_code("ctl namespace create twice").await, 4);
    assert_eq!(exit_code("get k --one").await, 5);
    assert_eq!(line("get k --timeout 500ms -e").word(free_address()).run().await.exit.code(), 6);
    region.fail(None, "get", Fault::Hang);
    assert_eq!(exit_code("get k --timeout 50ms").await, 6);
    let denied = rejection(Code::PermissionDenied, "NAMESPACE_DENIED", &[]);
    region.fail(None, "get", Fault::Reject(denied));
    assert_eq!(exit_code("get k").await, 7);
    assert_eq!(exit_code("ctl status").await, 0);
    assert_eq!(exit_code("ctl status --fail").await, 8);
    region.fail(None, "get", Fault::Hang);
    let interrupted = line("get k").interrupted_by(async {}).at(&region).await;
    assert_eq!(interrupted.exit.code(), 130);
    assert_eq!(Cli::try_parse_from(["tombolo", "get"]).err().map(|it| it.exit_code()), Some(2));
}

#[tokio::test]
async fn errors_are_text_or_json_on_request() {
    let region = Region::start(1).await;
    let refuse = || {
        let metadata = [("limit", "4096"), ("size", "5000")];
        let status = rejection(Code::InvalidArgument, "KEY_TOO_LONG", &metadata);
        region.fail(None, "put", Fault::Reject(status));
    };
    refuse();
    assert_snapshot!(line("put k v").at(&region).await.err, @"error: key too long (KEY_TOO_LONG)");
    refuse();
    assert_snapshot!(line("put k v -o json").at(&region).await.err, @r#"{"code":"INVALID_ARGUMENT","reason":"KEY_TOO_LONG","message":"key too long","details":{"limit":"4096","size":"5000"}}"#);
    let status = rejection(Code::DeadlineExceeded, "ACK_REGIONS_PENDING", &[("dot", "1.1:9")]);
    region.fail(None, "put", Fault::ApplyThen(status));
    assert_snapshot!(line("put k v -o json --ack-regions 2").at(&region).await.err, @r#"{"code":"DEADLINE_EXCEEDED","reason":"ACK_REGIONS_PENDING","message":"ack regions pending","details":{"dot":"1.1:9"}}"#);
    assert_snapshot!(line("get absent -o jsonl").at(&region).await.err, @r#"{"code":"NOT_FOUND","reason":"KEY_ABSENT","message":"key absent is absent","details":{}}"#);
}

#[tokio::test]
async fn flags_override_the_environment_which_overrides_the_file() {
    let [flag, named, env, env_named, current] = [1, 2, 3, 4, 5].map(|_| Region::start(1));
    let (flag, named, env, env_named, current) = tokio::join!(flag, named, env, env_named, current);
    let address = |region: &Region| region.addresses[0].clone();
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("contexts.toml");
    let text = format!(
        "current = \"current\"\n\
         [contexts.current]\nendpoints = [\"{}\"]\n\
         [contexts.named]\nendpoints = [\"{}\"]\nnamespace = \"carts\"\n\
         [contexts.env-named]\nendpoints = [\"{}\"]\n",
        address(&current),
        address(&named),
        address(&env_named),
    );
    std::fs::write(&file, text).expect("write file");
    let run = async |text: &str, vars: &[(&str, String)]| {
        let start = line(text).env("TOMBOLO_CONTEXTS_FILE", file.display().to_string());
        let start = vars.iter().fold(start, |it, (name, value)| it.env(name, value));
        let output = start.run().await;
        assert_eq!(output.exit, Exit::Ok, "{}", output.err);
    };
    let endpoints = ("TOMBOLO_ENDPOINTS", address(&env));
    let context = ("TOMBOLO_CONTEXT", "env-named".to_owned());

    let with_flag = format!("put k flag --context named -e {}", address(&flag));
    run(&with_flag, &[endpoints.clone(), context.clone()]).await;
    run("put k named --context named", &[endpoints.clone(), context.clone()]).await;
    run("put k other --context named -n other", &[]).await;
    run("put k env", &[endpoints, context.clone()]).await;
    run("put k env-named", &[context]).await;
    run("put k current", &[]).await;

    for (region, namespace, value) in [
        // With the rest of the context.
        (&flag, "carts", "flag"),
        (&named, "carts", "named"),
        (&named, "other", "other"),
        (&env, "default", "env"),
        (&env_named, "default", "env-named"),
        (&current, "default", "current"),
    ] {
        assert_eq!(region.values(namespace), [("k".into(), value.as_bytes().to_vec().into())]);
    }

    for variable in ["TOMBOLO_ENDPOINTS", "TOMBOLO_CONTEXT", "TOMBOLO_CONTEXTS_FILE"] {
        let start = line("put k empty").env("TOMBOLO_CONTEXTS_FILE", file.display().to_string());
        let empty = start.env(variable, "").run().await;
        assert_eq!(empty.exit, Exit::Usage);
        assert!(empty.err.contains(&format!("{variable} is empty")), "{}", empty.err);
    }

    let missing = line("get k --context nowhere")
        .env("TOMBOLO_CONTEXTS_FILE", file.display().to_string())
        .run()
        .await;
    assert_eq!(missing.exit, Exit::Usage);
    assert!(missing.err.contains("no context `nowhere`"), "{}", missing.err);
    assert!(missing.err.contains("current, env-named, named"), "{}", missing.err);
    std::fs::write(&file, "[contexts.a]\nendpoint = 1\n").expect("write file");
    let wrong = line("get k").env("TOMBOLO_CONTEXTS_FILE", file.display().to_string()).run().await;
    assert_eq!(wrong.exit, Exit::Usage);
    assert!(wrong.err.contains("contexts.toml: TOML parse error at line 2"), "{}", wrong.err);
}

#[tokio::test]
async fn the_contexts_file_is_found_in_the_home_directory() {
    let region = Region::start(1).await;
    let home = tempfile::tempdir().expect("a directory");
    let dir = home.path().join(".config/tombolo");
    std::fs::create_dir_all(&dir).expect("created");
    let text = format!("[contexts.here]\nendpoints = [\"{}\"]\n", region.addresses[0]);
    std::fs::write(dir.join("contexts.toml"), text).expect("write file");
    let put = line("put k v --context here").env("HOME", home.path().display().to_string());
    assert_eq!(put.run().await.exit, Exit::Ok);
}

fn add_links(region: &Region) {
    let link = |shard: u32, phase: proto::LinkPhase, lag_seconds: f64, error: &str| proto::Link {
        peer_region: "eu".into(),
        namespace: "default".into(),
        shard,
        node_id: 1,
        phase: phase.into(),
        lag_events: 3,
        lag_seconds,
        unacknowledged_events: 5,
        last_error: error.into(),
        received_events: 100,
        received_bytes: 4096,
        ..Default::default()
    };
    region.state.lock().links = vec![
        link(0, proto::LinkPhase::Streaming, 0.035, ""),
        link(1, proto::LinkPhase::Streaming, 0.0, ""),
        link(2, proto::LinkPhase::Blocked, 252.0, "connection refused"),
    ];
}

#[tokio::test]
async fn status_summarizes_problems() {
    let region = Region::start(2).await;
    add_links(&region);
    assert_snapshot!(line("ctl status").on_tty().at(&region).await.text(), @"
    cluster fake, region us, 4 shards, version 0.1.0: 1 problem
    no backup

    NODE  ADDRESS          STATE  LEADS  SEEN  CLOCK   VERSION
    1     127.0.0.1:NODE1  up     4      0s    +0.0ms  0.1.0
    2     127.0.0.1:NODE2  up     0      0s    +0.0ms  0.1.0

    REGION  NUMBER        STATE     LAG    LINK ADDRESSES
    us      1       here  up               127.0.0.1:7103
    eu      2             degraded  12.5s  127.0.0.1:7203

    LINKS WITH  PHASES                  LAG     BEHIND  UNACKED  LAST ERROR
    eu          1 blocked, 2 streaming  4m 12s  9       15       connection refused

    ! region eu is degraded
    ");
    let json = line("ctl status -o json").at(&region).await.text();
    let status: serde_json::Value = serde_json::from_str(&json).expect("one document");
    assert_eq!(status["healthy"], false);
    assert_eq!(status["problems"][0], "region eu is degraded");
    assert_eq!(status["links"].as_array().map(Vec::len), Some(3));
    let failed = line("ctl status --fail").on_tty().at(&region).await;
    assert_eq!(failed.exit, Exit::Unhealthy);
    assert_snapshot!(failed.err, @"error: the cluster is not healthy");
}

#[tokio::test]
async fn administrative_lists_are_printed_as_tables_and_json() {
    let region = Region::start(1).await;
    add_links(&region);
    assert_snapshot!(line("ctl region list").on_tty().at(&region).await.text(), @"
    REGION  NUMBER        STATE     LAG    LINK ADDRESSES
    us      1       here  up               127.0.0.1:7103
    eu      2             degraded  12.5s  127.0.0.1:7203
    ");
    assert_snapshot!(line("ctl region list").at(&region).await.text(), @r#"
    {"name":"us","number":1,"local":true,"linkAddresses":["127.0.0.1:7103"],"clientAddresses":[],"membership":"MEMBERSHIP_ACTIVE","incarnation":1,"state":"REGION_STATE_UP","lagSeconds":0.0,"shardsActive":4,"shardsWithLeader":4,"nodesUp":1,"nodes":1,"clockAheadSeconds":0.0,"clockRejectedChanges":"0","catalogHome":false}
    {"name":"eu","number":2,"local":false,"linkAddresses":["127.0.0.1:7203"],"clientAddresses":[],"membership":"MEMBERSHIP_ACTIVE","incarnation":1,"state":"REGION_STATE_DEGRADED","lagSeconds":12.5,"shardsActive":0,"shardsWithLeader":0,"nodesUp":0,"nodes":0,"clockAheadSeconds":0.0,"clockRejectedChanges":"0","catalogHome":false}
    "#);
    assert_snapshot!(line("ctl region add ap --number 3 --link a:1,b:2").on_tty().at(&region).await.text(), @"
    REGION  NUMBER     STATE    LAG  LINK ADDRESSES
    ap      3          joining  0s   a:1,b:2
    ");
    let refused = line("ctl region add eu").at(&region).await;
    assert!(refused.exit != Exit::Ok && refused.err.contains("REGION_INVALID"), "{}", refused.err);
    for (command, state) in [("fence", "fenced"), ("remove", "removed"), ("recover", "recovering")]
    {
        let output = line(&format!("ctl region {command} eu")).on_tty().at(&region).await;
        let text = String::from_utf8_lossy(&output.out);
        assert!(text.contains(state), "{text}");
        let note = "note: commits of eu may have arrived in part; run `tombolo ctl region \
                    incomplete-commits --origin eu` in each remaining region\n";
        assert_eq!(output.err, if command == "fence" { note } else { "" });
    }
    // At first, the contacted node does not have the decision yet.
    let (active, recovering) = (proto::Membership::Active, proto::Membership::Recovering);
    region.state.lock().memberships = [(1, active), (2, recovering), (2, active)].into();
    let unlinked = line("ctl region recover eu --wait").on_tty().at(&region).await;
    assert!(unlinked.err.contains("eu is active, but not all links"), "{}", unlinked.err);
    let text = String::from_utf8_lossy(&unlinked.out);
    assert!(text.contains("degraded") && region.state.lock().memberships.is_empty(), "{text}");
    // The links connect a moment after the region has become active.
    region.state.lock().memberships = [(2, active); 3].into();
    region.state.lock().region_states =
        [proto::RegionState::Unreachable, proto::RegionState::Degraded, proto::RegionState::Up]
            .into();
    let text = line("ctl region recover eu --wait").on_tty().at(&region).await.text();
    assert!(text.contains(" up "), "{text}");
    assert_snapshot!(line("ctl region review").on_tty().at(&region).await.text(), @"
    NAMESPACE  KEY     DOT    VALUE
    default    cart    2.1:7  v
    default    list    2.1:7  (deleted)
    default    visits  2.1:7  -3
    ");
    assert_snapshot!(line("ctl region review --dismiss").at(&region).await.text().lines().next().expect("a line"), @r#"{"namespace":"default","key":"cart","dot":"2.1:7","isDelete":false,"data":"v"}"#);
    let link = region.state.lock().links[1].clone();
    region.state.lock().links[1] = proto::Link {
        phase: proto::LinkPhase::Repairing.into(),
        repair: Some(proto::RepairProgress {
            share: 0.429,
            seconds_left: 75.2,
            ..Default::default()
        }),
        ..link
    };
    assert_snapshot!(line("ctl link list").on_tty().at(&region).await.text(), @"
    PEER  NAMESPACE  SHARD  NODE  PHASE      BEHIND  LAG     UNACKED  REPAIR            ERROR
    eu    default    0      1     streaming  3       35ms    5
    eu    default    1      1     repairing  3       0s      5        42%, 1m 15s left
    eu    default    2      1     blocked    3       4m 12s  5                          connection refused
    ");
    assert_snapshot!(line("ctl link list").at(&region).await.text().lines().next().expect("a line"), @r#"{"peerRegion":"eu","namespace":"default","shard":0,"nodeId":"1","phase":"LINK_PHASE_STREAMING","lagEvents":"3","lagSeconds":0.035,"unacknowledgedEvents":"5","lastError":"","receivedEvents":"100","receivedBytes":"4096","unacknowledgedBytes":"0","bytesPerSecond":0.0,"roundTripSeconds":0.0,"catchUpSeconds":0.0,"sentBytes":"0"}"#);
    let here = region.addresses[0].clone();
    let verify = line("ctl verify").word(&here).word(&here).on_tty().at(&region).await;
    assert_eq!(verify.exit, Exit::Ok, "{}", verify.err);
    assert_snapshot!(verify.text(), @"
    SHARD  VERDICT  ROOT A            ROOT B
    0      equal    0000000000000abc  0000000000000abc
    1      equal    0000000000000abd  0000000000000abd
    2      equal    0000000000000abe  0000000000000abe
    3      equal    0000000000000abf  0000000000000abf
    ");
    let repair = line("ctl repair eu default").on_tty().at(&region).await;
    assert_snapshot!(repair.err, @"repairing 4 links; `ctl link list` shows the progress");
    assert_snapshot!(line("ctl at-risk --list 5").on_tty().at(&region).await.text(), @"
    NAMESPACE  SHARD  NODE  WRITES  NO REPORT FROM  KEYS
    default    1      1     3       ap              cart
    ");
    assert_snapshot!(line("ctl at-risk --list 5").at(&region).await.text(), @r#"{"namespace":"default","shard":1,"nodeId":"1","count":"3","unheardRegions":["ap"],"writes":[{"key":"cart","dot":"1.1:7","isDelete":false}]}"#);
    let incomplete = line("ctl region incomplete-commits").on_tty().at(&region).await;
    assert_snapshot!(String::from_utf8_lossy(&incomplete.out), @r"
    NAMESPACE  REQUEST  ORIGIN  TIME                  SHARDS  MISSING  KEYS
    default    77-3     eu      2023-11-14T22:13:20Z  0,2     1        cart \x1b[2Jlist
    ");
    assert_snapshot!(incomplete.err, @"
    warning: the list may lack commits from before 2023-11-14T22:13:20Z: a shard had more than `replication.change_log_bytes` allows
    warning: the list may lack commits from before 2023-11-14T22:13:20Z: this region was recovered or restored, and may have lost parts of them
    note: there are more commits; raise --limit, or dismiss these
    incomplete: no response from shard 3
    ");
    assert_snapshot!(line("ctl tombstones").on_tty().at(&region).await.text(), @"
    NAMESPACE  SHARD  NODE  TOMBSTONES  WAITING FOR
    default    0      1     7           ap,eu
    default    1      1     3           eu
    ");
    assert_snapshot!(line("ctl tombstones default").at(&region).await.text().lines().next().expect("a line"), @r#"{"namespace":"default","shard":0,"nodeId":"1","count":"7","waitsForRegions":["ap","eu"]}"#);
    assert_snapshot!(line("ctl namespace create carts --rule siblings").on_tty().at(&region).await.text(), @"
    NAME   ID  RULE      CREATED               ETAG
    carts  2   siblings  2023-11-14T22:13:20Z  e1
    ");
    assert_snapshot!(line("ctl namespace list -o json").at(&region).await.text(), @r#"
    {
      "namespaces": [
        {
          "name": "carts",
          "id": 2,
          "rule": "RULE_SIBLINGS",
          "createTime": "2023-11-14T22:13:20Z",
          "etag": "e1"
        }
      ]
    }
    "#);
    assert_snapshot!(line("ctl namespace get carts").at(&region).await.text(), @r#"{"name":"carts","id":2,"rule":"RULE_SIBLINGS","createTime":"2023-11-14T22:13:20Z","etag":"e1"}"#);
    assert_eq!(line("ctl namespace delete carts").at(&region).await.exit, Exit::Ok);
    assert_snapshot!(line("ctl namespace get carts").at(&region).await.err, @"error: namespace not found (NAMESPACE_NOT_FOUND)");
}

#[test]
fn help_texts_match_their_snapshots() {
    let help = |name: &str| {
        let mut root = Cli::command().term_width(100);
        root.build();
        let command = match name {
            "" => &mut root,
            name => root.find_subcommand_mut(name).expect("a command"),
        };
        command.render_help().to_string()
    };
    assert_snapshot!(help(""), @"
    Client commands for a Tombolo cluster

    Usage: tombolo <COMMAND>

    Commands:
      put                Stores a value
      get                Reads one or more keys
      delete             Deletes a key, or the keys with a prefix
      erase              Erases keys from the records, histories, ledgers, logs and files of every
                         region
      scan               Lists keys in byte order
      query              Lists the keys whose JSON values match, in the order of an index
      count              Counts keys
      history            Shows who wrote a key, when, and why a write won
      touch              Gives a value a new time to live
      lock               Runs a command while holding a lock
      mutate             Applies typed operations to a key atomically
      patch              Changes fields of a document in a namespace with the rule json
      watch              Prints changes, one line per event, until interrupted
      sink               Delivers the changes and conflicts of a namespace to Kafka or a webhook
      commit             Writes several keys atomically, if all checks hold
      await-replication  Waits until other regions have applied everything that a session has seen
      load               Writes the records of a JSON, CSV or TSV file, or another database's export
      dump               Writes all records, one per line, sorted by key
      backup             Creates, verifies and restores backups
      undo               Removes the writes of a mistake and keeps all others, while applications keep
                         writing
      ctl                Administers a cluster
      audit              Reads and checks the audit log of a node, on its machine
      debug              Collects information for finding the cause of a problem
      cert               Creates, renews and shows certificates
      key                Creates and edits the file with a node's master keys, for encryption at rest
      completions        Prints shell completions, to be sourced or installed
      man-pages          Writes manual pages for all commands into a directory
      version            Prints the version
      help               Print this message or the help of the given subcommand(s)

    Options:
      -h, --help  Print help
    ");
    assert_snapshot!(help("get"), @r#"
    Reads one or more keys

    Usage: tombolo get [OPTIONS] <KEY>...

    Arguments:
      <KEY>...  One or more keys

    Options:
          --consistency <LEVEL>    linearizable, causal, local, global, or stale:DURATION [default:
                                   linearizable]
          --one                    Exit with code 5 if the key has several concurrent values; the raw
                                   output always does
          --field <PATH>           Return only this field of a map, and everything below it; separate
                                   names with /
          --elements <N>           Maximum number of elements of a set or map; 0 for all [default: 0]
          --elements-from <TOKEN>  Continue after the last element of an earlier reply (base64,
                                   nextElementToken of -o json)
          --element <ELEMENT>      Test whether a set contains this element; repeat for several
          --session-file <FILE>    Continue the session in FILE, and save it there; created if missing
          --token <TOKEN>          Continue the session of this token (base64, from -o json)
      -h, --help                   Print help (see more with '--help')

    Connection:
      -e, --endpoint <ADDRESS>  Nodes of one region, as host:port; repeat or separate by commas. For
                                several regions, in the order of preference: us=host:port,eu=host:port
                                [env: TOMBOLO_ENDPOINTS]
          --context <NAME>      A connection from the contexts file [env: TOMBOLO_CONTEXT]
          --ca <FILE>           Certificates of the authorities to trust (PEM); turns on TLS [env:
                                TOMBOLO_CA]
          --cert <FILE>         Certificate that identifies you (PEM) [env: TOMBOLO_CERT]
          --key <FILE>          Private key of the certificate (PEM) [env: TOMBOLO_KEY]
          --server-name <NAME>  Name that the servers' certificates have, if not their host [env:
                                TOMBOLO_SERVER_NAME]
          --token-file <FILE>   A file with a token, instead of a certificate [env: TOMBOLO_TOKEN, the
                                token itself]
      -n, --namespace <NAME>    Namespace [default: that of the context, else "default"]
          --timeout <DURATION>  Timeout of each call, including retries [default: 5s; load and dump:
                                30s]

    Output:
      -o, --output <FORMAT>          Output format [default: table on a terminal, else jsonl] [possible
                                     values: table, json, jsonl, raw]
          --key-encoding <ENCODING>  Encoding of keys on the command line and in output [default: utf8]
                                     [possible values: utf8, hex, base64]
    "#);
    assert_snapshot!(help("load"), @r#"
    Writes the records of a JSON, CSV or TSV file, or another database's export

    Usage: tombolo load [OPTIONS] <FILE>

    Arguments:
      <FILE>  Input file; - for standard input

    Options:
          --resume              Skip the leading records that an earlier run has loaded, and save the
                                progress for the next one
          --resume-file <FILE>  File for the progress [default: FILE.tombolo-load]; implies --resume
          --replace             Sets and maps: afterwards, remove the elements that the file lacks from
                                the keys that it names
          --merge               Sets and maps: keep the elements that the file lacks
          --rate <N>            Maximum number of records per second
          --concurrency <N>     Maximum number of records in flight; a low one slows the load
          --format <FORMAT>     auto decides by the file's name and content; jsonl also reads arrays,
                                and etcdctl's JSON [default: auto] [possible values: auto, jsonl, tsv,
                                csv, dynamodb, cqlsh, mongodb, consul, couchdb]
          --allow <KIND>        Go on despite these doubts and losses; the error of each names its value
      -h, --help                Print help (see more with '--help')

    Tables:
          --skip-lines <N>         Skip so many lines at the start, such as details above the header
          --header                 TSV: skip the first line
          --no-header              The first row is data; the columns are called 1, 2, ...
          --literal                Backslashes are data, not escapes
          --escapes                Backslashes begin the escapes \t \n \r \\ \0 \xHH, as in a TSV dump
          --quotes <QUOTES>        CSV: whether a quote at the start of a cell encloses it, or is data
                                   [default: yes, but stop where that is doubtful] [possible values:
                                   yes, no]
          --key-column <NAME>      CSV: the column with the keys [default: key]
          --value-column <NAME>    CSV: the column with the values [default: value if there is one, else
                                   the whole row]
          --whole-row              CSV: the value is the whole row, as a JSON object
          --delimiter <CHARACTER>  CSV: comma, semicolon, tab, or another character [default: detected]

    Exports:
          --key-field <NAME>          The field with the key; repeat it for a key of several fields. The
                                      value is the whole item
          --key-separator <TEXT>      What stands between the fields of a key [default: /]
          --expires-field <NAME>      The field with the time at which an item expires
          --expires-after <DURATION>  Items expire so long after --expires-field, or else after they are
                                      loaded
          --ttl-field <NAME>          The field with the seconds that an item has left; 0 means no
                                      expiry

    Connection:
      -e, --endpoint <ADDRESS>  Nodes of one region, as host:port; repeat or separate by commas. For
                                several regions, in the order of preference: us=host:port,eu=host:port
                                [env: TOMBOLO_ENDPOINTS]
          --context <NAME>      A connection from the contexts file [env: TOMBOLO_CONTEXT]
          --ca <FILE>           Certificates of the authorities to trust (PEM); turns on TLS [env:
                                TOMBOLO_CA]
          --cert <FILE>         Certificate that identifies you (PEM) [env: TOMBOLO_CERT]
          --key <FILE>          Private key of the certificate (PEM) [env: TOMBOLO_KEY]
          --server-name <NAME>  Name that the servers' certificates have, if not their host [env:
                                TOMBOLO_SERVER_NAME]
          --token-file <FILE>   A file with a token, instead of a certificate [env: TOMBOLO_TOKEN, the
                                token itself]
      -n, --namespace <NAME>    Namespace [default: that of the context, else "default"]
          --timeout <DURATION>  Timeout of each call, including retries [default: 5s; load and dump:
                                30s]

    Output:
      -o, --output <FORMAT>          Output format [default: table on a terminal, else jsonl] [possible
                                     values: table, json, jsonl, raw]
          --key-encoding <ENCODING>  Encoding of keys on the command line and in output [default: utf8]
                                     [possible values: utf8, hex, base64]
    "#);
    Cli::command().debug_assert();
}

/// The words of an example, from `tombolo` to the end of the command.
fn words_of(example: &str) -> Vec<String> {
    let start = example.find("tombolo").expect("a command of this program");
    let mut words = vec![String::new()];
    let mut quote = None;
    for c in example[start..].chars() {
        match (c, quote) {
            ('|' | '<' | '>', None) => break,
            (' ', None) => words.push(String::new()),
            ('"' | '\'', None) => quote = Some(c),
            _ if quote == Some(c) => quote = None,
            _ => words.last_mut().expect("one").push(c),
        }
    }
    words.retain(|word| !word.is_empty());
    words
}

fn check_examples(command: &clap::Command, path: &str) {
    let path = format!("{path} {}", command.get_name());
    command.get_subcommands().for_each(|command| check_examples(command, &path));
    if command.has_subcommands() {
        return;
    }
    let help = command.get_after_long_help().expect(&path).to_string();
    let examples: Vec<&str> = help.lines().filter(|line| line.starts_with("  ")).collect();
    assert!(!examples.is_empty(), "{path}");
    for example in examples {
        assert!(example.contains(path.trim()), "an example of `{path}`: {example}");
        let parsed = Cli::try_parse_from(words_of(example));
        assert!(parsed.is_ok(), "{example}: {:?}", parsed.err());
    }
}

#[test]
fn no_command_has_two_options_with_the_same_name() {
    fn check(command: &clap::Command) {
        let mut names = std::collections::BTreeSet::new();
        for name in command.get_arguments().filter_map(clap::Arg::get_long) {
            assert!(names.insert(name), "{} --{name}", command.get_name());
        }
        command.get_subcommands().for_each(check);
    }
    check(&Cli::command());
}

#[test]
fn every_command_has_valid_examples() {
    check_examples(&Cli::command(), "");
}

#[tokio::test]
async fn completions_and_version_need_no_cluster() {
    let bash: CommandOutput = line("completions bash").run().await;
    assert_eq!(bash.exit, Exit::Ok);
    assert!(bash.text().contains("--resume-file"));
    assert_eq!(line("version").run().await.text(), "tombolo 0.7.0\n");
    assert_eq!(
        line("version -o json").run().await.text(),
        "{\n  \"name\": \"tombolo\",\n  \"version\": \"0.7.0\"\n}\n"
    );
}

#[tokio::test]
async fn every_command_has_a_manual_page() {
    let dir = tempfile::tempdir().expect("a directory");
    let pages = dir.path().join("man1");

    let written = line("man-pages").word(&pages).run().await;

    assert_eq!(written.exit, Exit::Ok, "{}", written.err);
    for page in ["tombolo.1", "tombolo-put.1", "tombolo-ctl-namespace-create.1"] {
        let text = std::fs::read_to_string(pages.join(page)).expect(page);
        assert!(text.contains(".SH SYNOPSIS"), "{page}: {text}");
    }
}

#[tokio::test]
async fn conflicts_are_listed_shown_and_counted() {
    let region = Region::start(1).await;
    assert_snapshot!(line("ctl conflict list").on_tty().at(&region).await.text(), @"
    ID                                KEY     LOST            WRITTEN                   WON  WRITTEN                   CAUSE
    00000000000000000000000000000003  cart-3  value of eu     2023-11-14T22:13:23.000Z  us   2023-11-14T22:13:23.000Z  rule
    00000000000000000000000000000002  cart-2  deletion of eu  2023-11-14T22:13:22.000Z  us   2023-11-14T22:13:22.000Z  rule
    00000000000000000000000000000001  cart-1  value of eu     2023-11-14T22:13:21.000Z  us   2023-11-14T22:13:21.000Z  rule
    ");
    assert_snapshot!(line("ctl conflict list --key-prefix cart-2").at(&region).await.text(), @r#"{"id":"00000000000000000000000000000002","namespace":"default","key":"cart-2","winner":{"dot":{"region":1,"incarnation":1,"seq":"2"},"originRegion":"us","writeTime":"2023-11-14T22:13:22.000Z","hybridTime":"111411200131072000"},"loser":{"dot":{"region":2,"incarnation":1,"seq":"2"},"originRegion":"eu","writeTime":"2023-11-14T22:13:22.000Z","hybridTime":"111411200131072000"},"loserIsDelete":true,"cause":"CONFLICT_CAUSE_RULE","resolveTime":"2023-11-14T22:13:22.000Z","bytes":"64"}"#);
    let limited = line("ctl conflict list --limit 2 -o raw").at(&region).await;
    assert_snapshot!(limited.err, @"there are more than 2; see --limit");
    assert_eq!(limited.out.split(|byte| *byte == b'\n').count(), 3);
    let partial = line("ctl conflict list --origin ap --since 2h").at(&region).await;
    assert_eq!(partial.exit, Exit::Unavailable);
    assert_snapshot!(partial.err, @"incomplete: no response from shard 3");
    assert_snapshot!(line("ctl conflict list --open").on_tty().at(&region).await.text(), @"
    KEY     VALUES  REGIONS  LATEST                    SETTLES
    cart-7  2       eu,us    2023-11-14T22:13:25.000Z  2023-11-21T22:13:25.000Z
    ");
    assert_snapshot!(line("ctl conflict list --open").at(&region).await.text(), @r#"{"key":"cart-7","versions":[{"dot":{"region":1,"incarnation":1,"seq":"4"},"originRegion":"us","writeTime":"2023-11-14T22:13:24.000Z","hybridTime":"111411200262144000"},{"dot":{"region":2,"incarnation":1,"seq":"5"},"originRegion":"eu","writeTime":"2023-11-14T22:13:25.000Z","hybridTime":"111411200327680000"}],"context":"c2hvd24=","sinceTime":"2023-11-14T22:13:25.000Z","settleTime":"2023-11-21T22:13:25.000Z"}"#);

    let first = format!("{:032x}", 1);
    let show = || line("ctl conflict show").word(&first);
    assert_snapshot!(show().on_tty().at(&region).await.text(), @"
    key      cart-1
    rule     lww
    cause    rule
    recorded 2023-11-14T22:13:21.000Z

          VALUE     REGION  TIME                      DOT
    lost  3 lemons  eu      2023-11-14T22:13:21.000Z  2.1:1
    won   2 lemons  us      2023-11-14T22:13:21.000Z  1.1:1
    now   2 lemons  us      2023-11-14T22:13:21.000Z  1.1:1

    to restore the lost value, if the key has not changed since:
      tombolo ctl conflict restore 00000000000000000000000000000001 -n default --context-token 'c2hvd24='
    ");
    assert_snapshot!(show().word("-o").word("json").at(&region).await.text(), @r#"
    {
      "conflict": {
        "id": "00000000000000000000000000000001",
        "namespace": "default",
        "key": "cart-1",
        "winner": {
          "dot": {
            "region": 1,
            "incarnation": 1,
            "seq": "1"
          },
          "value": {
            "data": "2 lemons"
          },
          "originRegion": "us",
          "writeTime": "2023-11-14T22:13:21.000Z",
          "hybridTime": "111411200065536000"
        },
        "loser": {
          "dot": {
            "region": 2,
            "incarnation": 1,
            "seq": "1"
          },
          "value": {
            "data": "3 lemons"
          },
          "originRegion": "eu",
          "writeTime": "2023-11-14T22:13:21.000Z",
          "hybridTime": "111411200065536000"
        },
        "loserIsDelete": false,
        "cause": "CONFLICT_CAUSE_RULE",
        "resolveTime": "2023-11-14T22:13:21.000Z",
        "bytes": "64"
      },
      "current": [
        {
          "dot": {
            "region": 1,
            "incarnation": 1,
            "seq": "1"
          },
          "value": {
            "data": "2 lemons"
          },
          "originRegion": "us",
          "writeTime": "2023-11-14T22:13:21.000Z",
          "hybridTime": "111411200065536000"
        }
      ],
      "context": "c2hvd24=",
      "rule": "RULE_LWW"
    }
    "#);
    assert_eq!(show().word("-o").word("raw").at(&region).await.out, b"3 lemons");
    assert_snapshot!(line("ctl conflict list -n profiles").on_tty().at(&region).await.text(), @"
    ID                                KEY  FIELD              LOST         WRITTEN                   WON  WRITTEN                   CAUSE
    00000000000000000000000000000001  ada  address/home town  value of eu  2023-11-14T22:13:21.000Z  us   2023-11-14T22:13:21.000Z  rule
    ");
    let listed = line("ctl conflict list -n profiles").at(&region).await.text();
    assert!(listed.contains(r#""key":"ada","fieldPath":["address","home town"],"#), "{listed}");
    assert_snapshot!(show().word("-n").word("profiles").on_tty().at(&region).await.text(), @"
    key      ada
    field    address/home town
    rule     map
    cause    rule
    recorded 2023-11-14T22:13:21.000Z

          VALUE     REGION  TIME                      DOT
    lost  3 lemons  eu      2023-11-14T22:13:21.000Z  2.1:1
    won   2 lemons  us      2023-11-14T22:13:21.000Z  1.1:1
    now: the field is absent

    to restore the lost value, overwriting the field's current value:
      tombolo ctl conflict show 00000000000000000000000000000001 -n profiles -o raw | tombolo mutate ada 'address/home town:assign=-' -n profiles
    ");
    let deleted = line("ctl conflict show").word(format!("{:032x}", 2)).on_tty().at(&region).await;
    assert!(deleted.text().contains("lost  (deletion)"));
    assert_snapshot!(line("ctl conflict stats").on_tty().at(&region).await.text(), @"
    NAMESPACE  WON  LOST  CAUSE  COUNT  BYTES  OLDEST                    NEWEST
    default    us   eu    rule   3      192    2023-11-14T22:13:21.000Z  2023-11-14T22:13:23.000Z
    ");
    assert_snapshot!(line("ctl conflict stats --all").at(&region).await.text(), @r##"
    {"namespace":"default","winnerRegion":"us","loserRegion":"eu","cause":"CONFLICT_CAUSE_RULE","count":"3","bytes":"192","oldestTime":"2023-11-14T22:13:21.000Z","newestTime":"2023-11-14T22:13:23.000Z"}
    {"namespace":"#17","winnerRegion":"us","loserRegion":"eu","cause":"CONFLICT_CAUSE_RULE","count":"1","bytes":"64","oldestTime":"2023-11-14T22:13:21.000Z","newestTime":"2023-11-14T22:13:23.000Z"}
    "##);
}

#[tokio::test]
async fn settling_a_conflict_requires_its_current_context() {
    let region = Region::start(1).await;
    let first = format!("{:032x}", 1);
    let restore = |context: &str| {
        line("ctl conflict restore").word(&first).word("--context-token").word(context).on_tty()
    };
    assert_snapshot!(restore("c2hvd24=").at(&region).await.text(), @"
    DOT    TIME                      CONFLICT
    1.1:9  2023-11-14T22:13:29.000Z  no
    ");
    let moved = restore("b2xk").at(&region).await;
    assert_eq!(moved.exit, Exit::CheckFailed);
    assert!(moved.err.contains("CONFLICT_MOVED"), "{}", moved.err);
    let latest = line("ctl conflict restore --latest").word(&first).at(&region).await;
    assert_eq!(latest.exit, Exit::Ok, "{}", latest.err);
    let unknown = line("ctl conflict restore --latest ffff").at(&region).await;
    assert_eq!(unknown.exit, Exit::Other);
    assert!(unknown.err.contains("CONFLICT_NOT_FOUND"), "{}", unknown.err);

    for choice in ["--choose 2.1:5", "--value both", "--delete"] {
        let resolve = format!("ctl conflict resolve cart-7 --context-token c2hvd24= {choice}");
        assert_eq!(line(&resolve).at(&region).await.exit, Exit::Ok);
    }
    assert_eq!(region.calls("resolve").len(), 3);
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("session");
    let settle = |words: &str| line(&format!("ctl conflict {words} --session-file")).word(&file);
    settle("resolve cart-7 --context-token c2hvd24= --delete").at(&region).await;
    settle("restore --latest").word(&first).at(&region).await;
    line("get k --session-file").word(&file).at(&region).await;
    let seen = fake::joined(&[&fake::token(b"cart-7", 9), &fake::token(b"cart-1", 9)]);
    assert_eq!(region.calls("get")[0].token, seen);
    let held = line("ctl namespace create held --rule siblings --hold 7d").at(&region).await.text();
    assert!(held.contains(r#""hold":"604800s""#), "{held}");
    let lww = line("ctl namespace create lww --hold 7d").at(&region).await;
    assert_eq!(lww.exit, Exit::Usage, "{}", lww.err);
    let garbled = line("ctl conflict resolve k --context-token *** --delete").at(&region).await;
    assert_eq!(garbled.exit, Exit::Usage, "{}", garbled.err);

    let parse = |words: &str| Cli::try_parse_from(format!("tombolo {words}").split(' '));
    for bad in [
        format!("ctl conflict restore {first}"),
        format!("ctl conflict restore {first} --latest --context-token c2hvd24="),
        "ctl conflict resolve k --context-token c2hvd24=".to_owned(),
        "ctl conflict resolve k --context-token c2hvd24= --delete --value v".to_owned(),
        "ctl conflict resolve k --delete".to_owned(),
        "ctl conflict list --open --origin us".to_owned(),
        "ctl conflict list --since yesterday".to_owned(),
    ] {
        assert!(parse(&bad).is_err(), "{bad}");
    }
}

#[tokio::test]
async fn a_write_is_not_sent_if_its_session_cannot_be_saved() {
    let region = Region::start(1).await;
    let put = line("put k v --session-file /nonexistent/s").at(&region).await;
    assert_eq!(put.exit, Exit::Other);
    assert!(put.err.contains("/nonexistent/s cannot be written"), "{}", put.err);
    assert_eq!(line("get k").at(&region).await.exit, Exit::Absent);
}

#[tokio::test]
async fn an_empty_context_is_rejected() {
    let region = Region::start(1).await;
    for command in ["put k v", "delete k", "mutate k add=1"] {
        let refused = line(command).word("--context-token").word("").at(&region).await;
        assert_eq!(refused.exit, Exit::Usage, "{command}");
        assert!(refused.err.contains("the context is empty"), "{}", refused.err);
    }
    let option = line("commit --put k=v --context-token k=").at(&region).await;
    let document = r#"{"writes":[{"key":"k","value":"v","context":""}]}"#;
    let document = line("commit -").input(document).at(&region).await;
    assert_eq!((option.exit, document.exit), (Exit::Usage, Exit::Usage));
}

#[tokio::test]
async fn await_replication_rejects_an_empty_session() {
    let region = Region::start(1).await;
    let dir = tempfile::tempdir().expect("a directory");
    let missing = line("await-replication --session-file").word(dir.path().join("typo"));
    let empty = line("await-replication --token").word("");
    for command in [missing, empty] {
        let refused = command.at(&region).await;
        assert_eq!(refused.exit, Exit::Usage);
        assert!(refused.err.contains("session is empty"), "{}", refused.err);
    }
}

#[tokio::test]
async fn a_piped_value_that_has_siblings_is_refused() {
    let region = Region::start(1).await;
    region.put("default", "b", "2");
    region.put_concurrent("default", "b", "3");
    let got = line("get b").at(&region).await;
    assert_eq!((got.exit, got.out.as_slice()), (Exit::Conflict, &b""[..]));
    assert!(got.err.contains("has 2 concurrent values; -o json"), "{}", got.err);
}

#[tokio::test]
async fn the_error_names_a_missing_field_or_element() {
    let region = Region::start(1).await;
    let field = line("get ada --field nope").at(&region).await;
    assert_eq!(field.err, "error: field nope of key ada is absent\n");
    let element = line("get s --element zz").at(&region).await;
    assert_eq!(element.err, "error: key s has no element zz\n");
}

#[test]
fn a_ttl_requires_a_put_or_a_typed_operation() {
    for words in ["commit --check-absent k --ttl 5s", "commit --delete k --ttl 5s"] {
        let words = std::iter::once("tombolo").chain(words.split(' '));
        assert!(Cli::try_parse_from(words).is_err());
    }
}

#[tokio::test]
async fn an_error_of_the_server_determines_the_exit_code() {
    let region = Region::start(1).await;
    for (code, reason, exit) in [
        (Code::InvalidArgument, "KEY_EMPTY", Exit::Usage),
        (Code::FailedPrecondition, "SESSION_NOT_CAUGHT_UP", Exit::Unavailable),
        (Code::FailedPrecondition, "NAMESPACE_EXISTS", Exit::CheckFailed),
        (Code::InvalidArgument, "TTL_INVALID", Exit::Usage),
        (Code::InvalidArgument, "CONTEXT_INVALID", Exit::Usage),
        (Code::NotFound, "NAMESPACE_NOT_FOUND", Exit::Other),
        (Code::ResourceExhausted, "DISK_FULL", Exit::Unavailable),
        (Code::Unauthenticated, "UNAUTHENTICATED", Exit::Denied),
    ] {
        region.fail(None, "get", Fault::Reject(rejection(code, reason, &[])));
        assert_eq!(line("get k").at(&region).await.exit, exit, "{reason}");
    }
}

#[tokio::test]
async fn a_list_succeeds_if_its_reader_stops_early() {
    let region = Region::start(1).await;
    region.put("default", "k", "v");
    for list in ["scan", "dump"] {
        let output = line(list).closed().at(&region).await;
        assert_eq!((output.exit, output.err.as_str()), (Exit::Ok, ""), "{list}");
    }
    assert_eq!(line("get k").closed().at(&region).await.exit, Exit::Other);
}

#[tokio::test]
async fn the_audit_log_of_a_node_is_shown_and_verified() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = AuditConfig {
        enabled: true,
        data_namespaces: Vec::new(),
        max_bytes: 1 << 20,
        keep: Duration::from_secs(3600),
    };
    let log = AuditLog::start(dir.path().join("audit"), "us-1".to_owned(), &config);
    let log = log.expect("a thread");
    for (caller, method) in [("user:ada", "AddRegion"), ("user:eve", "AddRegion"), ("", "Get")] {
        let target = format!("node:1 {caller}");
        let event = Event { caller: caller.to_owned(), target, ..Event::of_node(method) };
        log.record_synced(event).await.expect("a line");
    }
    log.close();
    let audit = |command: &str| line(&format!("audit {command}")).word(dir.path());

    let shown = audit("show --method AddRegion --caller user:eve --since 1h").run().await.text();
    let shown: serde_json::Value = serde_json::from_str(&shown).expect("one line");
    assert_eq!((&shown["seq"], &shown["caller"]), (&2.into(), &"user:eve".into()));
    assert_eq!(audit("show --target user:ada").run().await.text().lines().count(), 1);
    assert_eq!(audit("show --since 2100-01-01T00:00:00Z").run().await.text(), "");
    let table = audit("show --limit 2 -o table").run().await.text();
    assert_eq!(table.lines().count(), 3, "{table}");

    let head = log.head();
    let verified = audit(&format!("verify --head {head}")).on_tty().run().await;
    assert_eq!(verified.exit, Exit::Ok);
    assert_eq!(verified.text(), format!("3 lines, from 1 to 3\nhead {head}\n"));

    let file = dir.path().join("audit/00000000000000000001.jsonl");
    let text = std::fs::read_to_string(&file).expect("text");
    std::fs::write(&file, text.replace("user:eve", "user:ada")).expect("written");
    let edited = audit("verify").run().await;
    assert_eq!(
        (edited.exit, &*edited.err),
        (Exit::CheckFailed, "the audit log was changed or damaged\n")
    );
    let report: serde_json::Value = serde_json::from_slice(&edited.out).expect("JSON");
    let problem = &report["problems"][0];
    assert_eq!((&problem["seq"], &problem["line"]), (&"2".into(), &"2".into()));
    assert_eq!(report["problems"].as_array().map(Vec::len), Some(1));

    let missing = line("audit verify /no/such/directory").run().await;
    assert_eq!(missing.exit, Exit::Other);
    assert!(missing.err.contains("/no/such/directory"), "{}", missing.err);
}

//! `jepsen check` on the files of a run.

use serde_json::json;
use std::fs;
use std::process::Command;

#[test]
fn a_stored_history_with_write_skew_is_invalid_and_the_cycle_is_printed() {
    let dir = tempfile::tempdir().unwrap();
    let plan = json!({
        "workload": "list-append", "nemesis": "none", "rule": "lww", "network": "virtual", "regions": 1,
        "nodes": 1, "shards": 2, "secs": 5, "seed": 1, "round_trip_ms": 1, "program": "tombolo",
    });
    let events = [
        (0, "invoke", json!({"x": 1})),
        (1, "invoke", json!({"y": 2})),
        (0, "ok", json!({"x": [], "y": []})),
        (1, "ok", json!({"x": [], "y": []})),
    ];
    let lines = (0..).zip(events).map(|(index, (process, kind, value))| {
        let event = json!({
            "index": index, "time": index, "process": process, "type": kind, "f": "append", "key": "us1-000",
            "value": value,
        });
        event.to_string() + "\n"
    });
    fs::write(dir.path().join("test.json"), plan.to_string()).unwrap();
    fs::write(dir.path().join("history.jsonl"), String::from_iter(lines)).unwrap();

    let output =
        Command::new(env!("CARGO_BIN_EXE_jepsen")).arg("check").arg(dir.path()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(text.contains("rw of list x") && text.contains("rw of list y"), "{text}");
}

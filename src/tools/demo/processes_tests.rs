//! Supervision of processes, with small shell scripts as nodes.

use tombolo_testing::process_state;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(20);

struct Fixture {
    fleet: Fleet,
    directory: tempfile::TempDir,
}

fn fixture(scripts: &[(&str, &str)]) -> Fixture {
    let directory = tempfile::tempdir().unwrap();
    let process_specs = scripts.iter().map(|(name, script)| ProcessSpec {
        name: (*name).into(),
        program: "/bin/sh".into(),
        arguments: vec!["-c".into(), (*script).into()],
        log: directory.path().join(format!("{name}.log")),
        worker_threads: None,
    });
    Fixture { fleet: Fleet::new(process_specs.collect()).unwrap(), directory }
}

impl Fixture {
    fn pid(&self, name: &str) -> u32 {
        self.fleet.state(name).unwrap().pid().unwrap()
    }

    async fn wait_for_log(&self, name: &str, text: &str) {
        let path = self.directory.path().join(format!("{name}.log"));
        timeout(TIMEOUT, async {
            while !log_tail(&path).contains(text) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await
        .unwrap();
    }
}

async fn wait_for_process_state(pid: u32, expected: &[Option<char>]) {
    timeout(TIMEOUT, async {
        while !expected.contains(&process_state(pid)) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .unwrap_or_else(|_| panic!("{pid} is {:?}, not {expected:?}", process_state(pid)));
}

#[tokio::test]
async fn an_unexpected_exit_is_reported_with_the_end_of_the_log() {
    let fixture = fixture(&[("us-1", "echo line one; echo disk on fire >&2; exit 3")]);
    let mut crashes = fixture.fleet.crashes();

    fixture.fleet.start("us-1").await.unwrap();
    timeout(TIMEOUT, crashes.wait_for(|all| !all.is_empty())).await.unwrap().unwrap();

    let crash = crashes.borrow()[0].clone();
    assert_eq!(crash.name, "us-1");
    assert!(crash.exit_status.contains('3'), "{}", crash.exit_status);
    assert!(crash.log_tail.contains("disk on fire"), "{}", crash.log_tail);
    assert_eq!(fixture.fleet.state("us-1").unwrap().name(), "crashed");
}

#[tokio::test]
async fn a_requested_kill_is_not_a_crash_and_the_process_can_be_restarted() {
    let fixture = fixture(&[("us-1", "exec sleep 1000")]);
    fixture.fleet.start("us-1").await.unwrap();
    let first = fixture.pid("us-1");

    fixture.fleet.kill("us-1").await.unwrap();
    assert_eq!(process_state(first), None);
    fixture.fleet.start("us-1").await.unwrap();

    assert_ne!(fixture.pid("us-1"), first);
    assert!(fixture.fleet.crashes().borrow().is_empty());
    fixture.fleet.kill_all().await.unwrap();
}

#[tokio::test]
async fn pause_freezes_a_process_and_resume_continues_it() {
    let fixture = fixture(&[("us-1", "exec sleep 1000")]);
    fixture.fleet.start("us-1").await.unwrap();
    let pid = fixture.pid("us-1");

    fixture.fleet.pause("us-1").await.unwrap();
    wait_for_process_state(pid, &[Some('T')]).await;
    assert_eq!(fixture.fleet.state("us-1").unwrap(), State::Paused { pid });
    fixture.fleet.resume("us-1").await.unwrap();
    wait_for_process_state(pid, &[Some('S'), Some('R')]).await;

    assert_eq!(fixture.fleet.state("us-1").unwrap(), State::Up { pid });
    fixture.fleet.kill_all().await.unwrap();
}

#[tokio::test]
async fn stop_sends_sigterm_then_sigkill_even_to_paused_processes() {
    let graceful = "trap 'echo bye; exit 0' TERM; echo up; while :; do sleep 0.01; done";
    let ignoring = "trap '' TERM; echo up; while :; do sleep 0.01; done";
    let scripts = [("graceful", graceful), ("ignoring", ignoring), ("paused", "exec sleep 1000")];
    let fixture = fixture(&scripts);
    fixture.fleet.start_all().await.unwrap();
    fixture.wait_for_log("graceful", "up").await;
    fixture.wait_for_log("ignoring", "up").await;
    fixture.fleet.pause("paused").await.unwrap();
    let pids = ["graceful", "ignoring", "paused"].map(|name| fixture.pid(name));

    timeout(TIMEOUT, fixture.fleet.stop(Duration::from_secs(3))).await.unwrap();

    assert_eq!(pids.map(process_state), [None; 3]);
    fixture.wait_for_log("graceful", "bye").await;
    assert!(fixture.fleet.crashes().borrow().is_empty());
}

#[tokio::test]
async fn dropping_the_fleet_kills_all_processes() {
    let fixture = fixture(&[("a", "exec sleep 1000"), ("b", "exec sleep 1000")]);
    fixture.fleet.start_all().await.unwrap();
    fixture.fleet.pause("b").await.unwrap();
    let pids = ["a", "b"].map(|name| fixture.pid(name));

    drop(fixture);

    for pid in pids {
        wait_for_process_state(pid, &[None, Some('Z')]).await;
    }
}

#[tokio::test]
async fn invalid_requests_are_rejected_with_the_reason() {
    let fixture = fixture(&[("us-1", "exec sleep 1000"), ("us-2", "exit 0")]);

    let unknown = fixture.fleet.kill("us-9").await.unwrap_err().to_string();
    let down = fixture.fleet.kill("us-1").await.unwrap_err().to_string();
    fixture.fleet.start("us-1").await.unwrap();
    let up = fixture.fleet.start("us-1").await.unwrap_err().to_string();
    let not_paused = fixture.fleet.resume("us-1").await.unwrap_err().to_string();

    assert_eq!(unknown, "unknown node `us-9`; the nodes are us-1, us-2");
    assert_eq!(down, "us-1 is down");
    assert_eq!(up, "us-1 is up");
    assert_eq!(not_paused, "us-1 is up");
    fixture.fleet.kill_all().await.unwrap();
}

#[tokio::test]
async fn a_missing_program_is_an_error_and_not_a_crash() {
    let directory = tempfile::tempdir().unwrap();
    let spec = ProcessSpec {
        name: "us-1".into(),
        program: directory.path().join("nothing"),
        arguments: Vec::new(),
        log: directory.path().join("log"),
        worker_threads: None,
    };
    let fleet = Fleet::new(vec![spec]).unwrap();

    let error = fleet.start("us-1").await.unwrap_err();

    assert!(matches!(error, ProcessError::System { .. }), "{error}");
    assert_eq!(fleet.state("us-1").unwrap(), State::Down);
}

//! Mirrors against scripted watches. `tests/feeds/mirror.rs` has those with real servers.

use std::time::{Duration, SystemTime};
use tombolo_client::proto::watch_event::Body;
use tombolo_client::proto::watch_request::Start;
use tombolo_client::{Code, Error, Keyspace, Mirror, proto};
use tombolo_testing::fake::watch::{change, checkpoint, response, version};
use tombolo_testing::fake::{Region, rejection};
use tombolo_testing::{assert_reason, connect, in_time};
use tonic::Status;

type Response = Result<proto::WatchResponse, Status>;

async fn start(rule: proto::Rule) -> (Region, Keyspace) {
    let region = Region::start(1).await;
    let client = connect(region.addresses.clone()).await;
    client.admin().create_namespace("config", rule).await.expect("created");
    (region, client.namespace("config"))
}

fn of_shard(shard: u32, token: &'static str, bodies: Vec<Body>) -> Response {
    let mut response = response(token, bodies);
    response.events.iter_mut().for_each(|event| event.shard = shard);
    Ok(response)
}

fn entry(key: &'static str, value: &'static str) -> Body {
    let versions = vec![version(value, 1)];
    Body::SnapshotEntry(proto::SnapshotEntry { key: key.into(), versions, ..Default::default() })
}

fn write(key: &'static str, value: Option<&'static str>) -> Body {
    Body::Change(change(key, value, 2))
}

fn reset() -> Body {
    Body::Reset(proto::Reset::default())
}

fn done(shards_left: u32) -> Body {
    Body::SnapshotDone(proto::SnapshotDone { shards_left })
}

/// Ends a script, so that a test knows when the mirror has applied all of it.
fn end() -> Response {
    Err(rejection(Code::NotFound, "NAMESPACE_NOT_FOUND", &[]))
}

/// Returns the number of changes that the mirror has reported.
async fn follow_to_end(mirror: &mut Mirror) -> usize {
    let following = async {
        let mut changes = 0;
        while mirror.changed().await.is_ok() {
            changes += 1;
        }
        changes
    };
    let changes = in_time("the mirror stops", following).await;
    assert_reason(&mirror.changed().await.expect_err("stopped"), "NAMESPACE_NOT_FOUND");
    changes
}

fn text(mirror: &Mirror) -> String {
    let entries = mirror.entries();
    let pairs =
        entries.iter().map(|(key, it)| format!("{}={}", key.escape_ascii(), it.escape_ascii()));
    pairs.collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn a_mirror_has_all_shards_at_its_start_and_only_current_and_live_values() {
    let (region, keys) = start(proto::Rule::Lww).await;
    let lost = proto::Change { current: false, ..change("a", Some("lost"), 2) };
    let expiring = |key, time: SystemTime| {
        let version = proto::Version { expire_time: Some(time.into()), ..version("1", 3) };
        Body::Change(proto::Change { version: Some(version), ..change(key, Some("1"), 3) })
    };
    let (now, day) = (SystemTime::now(), Duration::from_secs(86_400));
    region.script_watches([vec![
        of_shard(0, "t1", vec![entry("a", "1"), entry("deleted", "1"), done(1)]),
        of_shard(0, "t2", vec![Body::Change(lost), write("deleted", None)]),
        of_shard(0, "t3", vec![expiring("expired", now - day), expiring("live", now + day)]),
        of_shard(1, "t4", vec![entry("b", "1"), done(0)]),
    ]]);
    let mirror = keys.mirror().await.expect("started");
    assert_eq!(text(&mirror), "a=1 b=1 live=1");
    assert_eq!((mirror.get("a"), mirror.get("expired")), (Some("1".into()), None));
}

#[tokio::test]
async fn a_mirror_that_is_saved_during_the_reset_of_a_split_shard_drops_only_the_deleted_keys() {
    let (region, keys) = start(proto::Rule::Lww).await;
    let before = ["early", "gone", "late"].map(|key| entry(key, "1"));
    region.script_watches([
        vec![
            of_shard(0, "t1", [before.to_vec(), vec![done(1)]].concat()),
            of_shard(1, "t2", vec![entry("other", "1"), done(0)]),
            of_shard(0, "t3", vec![reset()]),
            of_shard(3, "t4", vec![reset()]),
            of_shard(4, "t5", vec![reset()]),
            of_shard(3, "t6", vec![entry("early", "1"), done(2)]),
            end(),
        ],
        vec![
            of_shard(0, "t6", vec![checkpoint()]),
            of_shard(4, "t7", vec![entry("late", "2"), done(1)]),
            of_shard(0, "t8", vec![done(0)]),
            end(),
        ],
    ]);
    let mut first = keys.mirror().await.expect("started");
    assert_eq!(follow_to_end(&mut first).await, 0);
    assert_eq!(text(&first), "early=1 gone=1 late=1 other=1");

    let mut second = keys.mirror().resume(first.save()).await.expect("resumed");
    assert!(follow_to_end(&mut second).await > 0);
    assert_eq!(text(&second), "early=1 late=2 other=1");
    assert_eq!(region.watch_requests()[1].1.start, Some(Start::ResumeToken("t6".into())));
    assert_eq!(region.state.lock().local_definitions, 1, "resuming needs no quorum");
}

#[tokio::test]
async fn a_running_mirror_whose_token_is_refused_keeps_its_values_until_a_new_snapshot_has_ended() {
    for (last, expected) in [(done(0), "new=1"), (done(1), "old=1")] {
        let (region, keys) = start(proto::Rule::Lww).await;
        region.script_watches([
            vec![of_shard(0, "t1", vec![entry("old", "1"), done(0)]), Err(Status::unavailable(""))],
            vec![Err(rejection(Code::InvalidArgument, "RESUME_TOKEN_INVALID", &[]))],
            vec![of_shard(1, "u1", vec![entry("new", "1"), last]), end()],
        ]);
        let mut mirror = keys.mirror().await.expect("started");
        assert_eq!(follow_to_end(&mut mirror).await, usize::from(expected == "new=1"));
        assert_eq!(text(&mirror), expected);
        assert_eq!(region.watch_requests()[2].1.start, Some(Start::Snapshot(proto::Snapshot {})));
    }
}

#[tokio::test]
async fn a_mirror_never_has_a_part_of_a_commit() {
    let (region, keys) = start(proto::Rule::Lww).await;
    let part = || of_shard(0, "", vec![write("a", Some("2"))]);
    region.script_watches([
        vec![of_shard(0, "t1", vec![done(0)]), part(), Err(Status::unavailable("stopping"))],
        vec![
            of_shard(0, "t1", vec![checkpoint()]),
            of_shard(1, "t2", vec![write("c", Some("1"))]),
            part(),
            end(),
        ],
    ]);
    let mut mirror = keys.mirror().await.expect("started");
    follow_to_end(&mut mirror).await;
    assert_eq!(text(&mirror), "c=1");
}

#[tokio::test]
async fn a_mirror_refuses_another_rule_and_a_saved_text_that_was_cut_off() {
    let (_region, counters) = start(proto::Rule::Counter).await;
    assert_reason(&counters.mirror().await.expect_err("refused"), "TYPE_MISMATCH");

    let (region, keys) = start(proto::Rule::Lww).await;
    let snapshot = vec![entry("a", "1"), entry("b", "2"), done(0)];
    region.script_watches([vec![of_shard(0, "t", snapshot)]]);
    let saved = keys.mirror().await.expect("started").save();
    for length in 0..saved.len() {
        let refused =
            in_time("it is refused", keys.mirror().resume(&saved[..length]).into_future());
        let error = refused.await.expect_err("refused");
        assert!(matches!(error, Error::Invalid { .. }), "{length}: {error}");
    }
}

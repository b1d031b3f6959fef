//! The bulk writer against an in-process region with injected faults.

use bytes::Bytes;
use std::time::Duration;
use tombolo_client::proto::{self, value::Kind, write::Action};
use tombolo_client::{BulkWriter, Client, ClientConfig, Code, Keyspace, Operations};
use tombolo_testing::fake::{Fault, Region, rejection};

fn config(region: &Region) -> ClientConfig {
    ClientConfig { endpoints: vec![region.addresses[0].clone()], ..Default::default() }
}

async fn connect(region: &Region) -> Keyspace {
    Client::connect(config(region)).await.expect("connected").namespace("default")
}

async fn put_numbered(writer: &mut BulkWriter, count: usize) {
    for number in 0..count {
        writer.put(format!("k{number}"), number.to_string()).await.expect("accepted");
    }
}

#[tokio::test]
async fn writes_share_commits() {
    let region = Region::start(1).await;
    let mut writer = connect(&region).await.bulk_writer();
    put_numbered(&mut writer, 20_000).await;
    writer.delete("k7").await.expect("accepted");
    writer.flush().await.expect("written");

    assert_eq!(writer.acknowledged(), 20_001);
    assert_eq!(region.values("default").len(), 19_999);
    let commits = region.calls("commit").len();
    assert!((157..2000).contains(&commits), "{commits}");
}

#[tokio::test]
async fn the_writes_of_a_key_keep_their_order() {
    let region = Region::start(1).await;
    let mut writer = connect(&region).await.bulk_writer();
    for number in 0..300 {
        writer.put("same", number.to_string()).await.expect("accepted");
        writer.put(format!("other-{number}"), "x").await.expect("accepted");
    }
    writer.flush().await.expect("written");

    let state = region.state.lock();
    let writes = state.commits.iter().flat_map(|commit| &commit.writes);
    let value = |write: &proto::Write| match &write.action {
        Some(Action::Put(proto::Value { kind: Some(Kind::Data(data)), .. })) => data.clone(),
        other => panic!("{other:?}"),
    };
    let values: Vec<Bytes> = writes.filter(|write| write.key == "same").map(value).collect();
    let expected: Vec<Bytes> = (0..300).map(|number| number.to_string().into()).collect();
    assert_eq!(values, expected);
}

#[tokio::test]
async fn an_invalid_write_is_reported_and_all_others_are_written() {
    let region = Region::start(1).await;
    let mut writer = connect(&region).await.bulk_writer();
    let mut failures = Vec::new();
    for number in 0..1000 {
        let value = if number == 700 { vec![0; (1 << 20) + 1] } else { vec![0; 10] };
        failures.extend(writer.put(format!("k{number}"), value).await.err());
    }
    while let Err(failed) = writer.flush().await {
        failures.push(failed);
    }

    assert_eq!(failures.len(), 1, "{failures:?}");
    assert_eq!((failures[0].number, &failures[0].key[..]), (700, &b"k700"[..]));
    assert_eq!(failures[0].error.reason(), Some("VALUE_TOO_LARGE"));
    assert_eq!(region.values("default").len(), 999);
    assert_eq!(writer.acknowledged(), 700);
}

#[tokio::test]
async fn an_expired_write_hides_no_other_one_after_an_attempt_without_an_answer() {
    let region = Region::start(1).await;
    let mut writer = connect(&region).await.bulk_writer().skip_expired();
    // The others form a batch while the first write is under way.
    region.fail(None, "commit", Fault::Delay(Duration::from_millis(1)));
    let lost = rejection(Code::Unavailable, "OUTCOME_UNKNOWN", &[]);
    region.fail(None, "commit", Fault::Reject(lost));
    let expired = rejection(Code::InvalidArgument, "TTL_INVALID", &[]);
    region.fail(None, "commit", Fault::Reject(expired));
    for key in ["{a}first", "{a}second", "{a}third"] {
        writer.put(key, "v").await.expect("accepted");
    }
    writer.mutate("{a}sum", Operations::new().add(1)).await.expect("accepted");

    let failed = writer.flush().await.expect_err("an addition is not repeated");
    assert_eq!((&failed.key[..], failed.error.outcome_unknown()), (&b"{a}sum"[..], true));
    writer.flush().await.expect("written");
    assert_eq!((region.values("default").len(), writer.expired()), (3, 0));
}

#[tokio::test]
async fn repeated_batches_are_applied_once() {
    let region = Region::start(3).await;
    let mut writer = connect(&region).await.bulk_writer();
    for _ in 0..5 {
        let lost = rejection(Code::Unavailable, "OUTCOME_UNKNOWN", &[]);
        region.fail(None, "commit", Fault::ApplyThen(lost));
    }
    for leader in [2, 3, 1] {
        put_numbered(&mut writer, 1000).await;
        let mut state = region.state.lock();
        (state.leader, state.term) = (leader, state.term + 1);
    }
    writer.flush().await.expect("written");

    assert_eq!(writer.acknowledged(), 3000);
    assert_eq!(region.state.lock().applied, 3000);
}

#[tokio::test]
async fn writes_to_a_region_that_refuses_them_are_all_reported() {
    let region = Region::start(1).await;
    let mut writer = connect(&region).await.bulk_writer();
    for _ in 0..100 {
        let full = rejection(Code::ResourceExhausted, "DISK_FULL", &[]);
        region.fail(None, "commit", Fault::Reject(full));
    }
    let mut failures = 0;
    for number in 0..100 {
        failures += usize::from(writer.put(format!("k{number}"), "v").await.is_err());
    }
    while writer.flush().await.is_err() {
        failures += 1;
    }
    assert_eq!((failures, writer.acknowledged()), (100, 0));
}

#[tokio::test]
async fn calls_can_be_dropped_while_the_writer_waits() {
    let region = Region::start(1).await;
    let timeout = Duration::from_secs(600);
    let config = ClientConfig { deadline: timeout, attempt_timeout: timeout, ..config(&region) };
    let client = Client::connect(config).await.expect("connected");
    let mut writer = client.namespace("default").bulk_writer();
    region.fail(None, "commit", Fault::Hang);
    let wait = Duration::from_millis(1);
    let mut accepted = 0;
    // The first batch does not finish, so the writer stops accepting writes at some point.
    while let Ok(written) =
        tokio::time::timeout(wait, writer.put(format!("k{accepted}"), "v")).await
    {
        written.expect("accepted");
        accepted += 1;
    }
    // The stream can be broken only after the first batch has arrived.
    for attempt in 0.. {
        assert!(attempt < 60_000, "no batch has arrived");
        assert!(tokio::time::timeout(wait, writer.flush()).await.is_err());
        if !region.calls("commit").is_empty() {
            break;
        }
    }
    region.state.lock().break_streams.notify_waiters();
    writer.flush().await.expect("written by the second attempt");

    assert_eq!(writer.acknowledged(), accepted);
    assert_eq!(region.state.lock().applied, accepted);
}

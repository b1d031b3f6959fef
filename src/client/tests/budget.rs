//! More concurrent calls than the retry budget has tokens.

use futures::future::join_all;
use std::time::{Duration, Instant};
use tombolo_client::{Client, ClientConfig, Code, Error, Keyspace, Status};
use tombolo_testing::fake::{Fault, Region};
use tonic_types::{ErrorDetails, StatusExt};

const CALLS: usize = 400;

async fn connect(region: &Region) -> Keyspace {
    let (endpoints, attempt_timeout) = (region.addresses[..1].to_vec(), Duration::from_secs(1));
    let config = ClientConfig { endpoints, attempt_timeout, ..Default::default() };
    Client::connect(config).await.expect("connected").namespace("default")
}

/// The errors of concurrent puts.
async fn put_all(keys: &Keyspace, deadline: Duration) -> Vec<Error> {
    let put = |key: usize| keys.put(key.to_string(), "v").deadline(deadline).into_future();
    join_all((0..CALLS).map(put)).await.into_iter().filter_map(Result::err).collect()
}

/// The errors of puts whose attempts all meet `fault`. Checks that the budget has limited their repeats.
async fn errors_after(fault: impl Fn() -> Fault) -> Vec<Error> {
    let region = Region::start(1).await;
    let (keys, started) = (connect(&region).await, Instant::now());
    (0..20 * CALLS).for_each(|_| region.fail(None, "put", fault()));
    let errors = put_all(&keys, Duration::from_secs(2)).await;
    let tokens = 100 + usize::try_from(started.elapsed().as_millis() / 100).expect("small");
    let attempts = region.calls("put").len();
    assert!(attempts <= CALLS + tokens, "{attempts} attempts with {tokens} tokens");
    assert_eq!(errors.len(), CALLS);
    errors
}

fn overloaded() -> Fault {
    let details = ErrorDetails::with_retry_info(Some(Duration::from_millis(10)));
    Fault::Reject(Status::with_error_details(Code::ResourceExhausted, "full", details))
}

#[tokio::test]
async fn slow_attempts_are_awaited_when_the_budget_is_empty() {
    assert!(errors_after(|| Fault::Hang).await.iter().all(Error::outcome_unknown));
}

#[tokio::test]
async fn refusals_are_returned_when_the_budget_stays_empty() {
    let is_refusal = |it: &Error| it.code() == Code::ResourceExhausted && !it.outcome_unknown();
    assert!(errors_after(overloaded).await.iter().any(is_refusal));
}

#[tokio::test]
async fn a_refused_burst_follows_when_the_node_has_room() {
    let region = Region::start(1).await;
    let keys = connect(&region).await;
    (0..CALLS).for_each(|_| region.fail(None, "put", overloaded()));
    // The allowance alone would need longer.
    assert_eq!(put_all(&keys, Duration::from_secs(20)).await.len(), 0);
}

#[tokio::test]
async fn all_calls_leave_a_silent_node() {
    let mut region = Region::start(3).await;
    let switch = region.add_switch(1).await;
    let keys = connect(&region).await;
    keys.put("before", "v").await.expect("written");
    switch.stop();
    // Before the keepalive closes the connection.
    assert_eq!(put_all(&keys, Duration::from_secs(6)).await.len(), 0);
}

#[tokio::test]
async fn calls_wait_in_the_client_before_a_node_would_stop_reading_them() {
    const MANY: usize = 4000;
    let region = Region::start(1).await;
    let keys = connect(&region).await;
    let put_many = async |seconds| {
        let deadline = Duration::from_secs(seconds);
        let put = |key: usize| keys.put(key.to_string(), "v").deadline(deadline).into_future();
        join_all((0..MANY).map(put)).await.iter().filter(|it| it.is_ok()).count()
    };
    assert_eq!(put_many(60).await, MANY);

    region.state.lock().calls.clear();
    (0..2 * MANY).for_each(|_| region.fail(None, "put", Fault::Hang));
    assert_eq!(put_many(2).await, 0);
    let sent = region.calls("put").iter().filter(|it| it.is_multiplexed).count();
    assert!(sent <= 3072, "{sent}");
}

use tokio::sync::mpsc;

use super::*;
use crate::{Attribute, Sampling};

const OK: Outcome = Outcome { code: "OK", reason: None, is_failure: false };

fn tracer(one_in: u64, follows_callers: bool, capacity: usize) -> (Tracer, mpsc::Receiver<Span>) {
    let (spans, received) = mpsc::channel(capacity);
    (Tracer::new(Some(Sampling { one_in, follows_callers, spans }), Duration::ZERO), received)
}

fn put(parent: Parent) -> Request {
    Request { path: "/tombolo.v1.KvService/Put", parent, is_data: true, is_forwarded: false }
}

fn caller(is_sampled: bool, is_decided: bool) -> Parent {
    Parent { context: TraceContext::new([1; 16], [2; 8], is_sampled), is_decided }
}

fn drain(spans: &mut mpsc::Receiver<Span>) -> Vec<Span> {
    std::iter::from_fn(|| spans.try_recv().ok()).collect()
}

#[test]
fn the_decision_of_a_node_always_counts_and_that_of_a_client_if_configured() {
    let samples = |one_in, follows, parent| tracer(one_in, follows, 1).0.samples(&put(parent));
    assert!(samples(1, true, Parent::default()) && !samples(0, true, Parent::default()));
    assert!(samples(0, true, caller(true, false)) && !samples(1, true, caller(false, false)));
    assert!(!samples(0, false, caller(true, false)) && samples(1, false, caller(false, false)));
    assert!(samples(0, false, caller(true, true)) && !samples(1, false, caller(false, true)));
    assert!(!samples(1, true, Parent { context: None, is_decided: true }));
    let status = Request { is_data: false, ..put(Parent::default()) };
    assert!(!tracer(1, true, 1).0.samples(&status));
}

#[tokio::test]
async fn a_node_passes_on_its_own_decision_or_else_what_it_has_received() {
    let forward = async || enter(Stage::Forward).as_parent();
    let asked = caller(true, false);
    let off = Tracer::default();
    assert_eq!(off.run(put(asked), forward()).await, asked);
    assert_eq!(tracer(0, false, 1).0.run(put(asked), forward()).await, caller(false, true));
}

#[tokio::test]
async fn a_cancelled_request_exports_its_open_stage_and_itself() {
    let (tracer, mut spans) = tracer(1, true, 8);
    let stuck = tracer.run(put(Parent::default()), async {
        let _stage = enter(Stage::Raft);
        std::future::pending::<()>().await;
    });
    tokio::time::timeout(Duration::ZERO, stuck).await.unwrap_err();
    let [stage, request] = &drain(&mut spans)[..] else { panic!("expected two spans") };
    assert_eq!((stage.name, stage.parent), ("raft", Some(request.context)));
    assert!(request.attributes.contains(&("rpc.response.status_code", "CANCELLED".into())));
}

#[tokio::test]
async fn the_spans_of_a_request_and_of_the_queue_are_bounded() {
    let retry = async || {
        (0..100).for_each(|_| drop(enter(Stage::Retry)));
        finish(|| OK);
    };
    let (tracer, mut spans) = tracer(1, true, 100);
    tracer.clone().run(put(Parent::default()), retry()).await;
    tracer.clone().run(put(Parent::default()), retry()).await;
    let omitted = ("tombolo.omitted_spans", Attribute::Number(36));
    assert!(drain(&mut spans)[64].attributes.contains(&omitted));
    assert_eq!(tracer.counts().dropped_spans, 30);
}

#[test]
fn a_requested_wait_does_not_make_a_request_slow() {
    let is_slow = |stage| {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let mut times = Times::new(start);
        times.enter(stage, start);
        times.leave(stage, start + 2 * second);
        let record = Record {
            tracer: Tracer::new(None, second),
            request: put(Parent::default()),
            start,
            times,
            target: Target { name: [0; NAME_BYTES_MAX], name_bytes: 0, shard: None },
            sampled: None,
            is_finished: true,
        };
        record.tracer.slow_log().is_slow(&record, start + 2 * second)
    };
    assert!(is_slow(Stage::Raft));
    assert!(!is_slow(Stage::AwaitRegions) && !is_slow(Stage::AwaitSession));
}

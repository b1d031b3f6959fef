//! The log of slow requests, and trace ids in log lines.

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use serde_json::Value;
use tombolo_proto::v1::{self as pb, kv_service_client::KvServiceClient};
use tombolo_testing::{
    channel, metric,
    world::{World, marker},
};
use tracing::{Dispatch, Level, subscriber::NoSubscriber};

use super::{caller, export, put, receiver::Receiver, trace_text, traced};

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Log {
    fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }

    fn slow_requests(&self) -> Vec<Value> {
        let text = self.text();
        let lines = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        lines.filter(|line| line["message"] == "slow request").collect()
    }
}

/// All nodes run on this thread, so that its subscriber gets their lines and no others.
#[tokio::test]
async fn slow_requests_are_logged_with_their_stages_whether_or_not_they_are_traced() {
    // With only one subscriber, a thread of another test could disable a message for all threads.
    let _second = Dispatch::new(NoSubscriber::new());
    let log = Log::default();
    let writer = log.clone();
    let lines = tracing_subscriber::fmt().json().flatten_event(true).with_max_level(Level::WARN);
    let _lines =
        tracing::subscriber::set_default(lines.with_writer(move || writer.clone()).finish());
    let receiver = Receiver::start().await;
    let world = World::start_with(&[("us", 2), ("eu", 1)], |config| {
        // Of two puts, exactly one must be forwarded.
        config.raft.balance = false;
        // Every request is slow.
        config.log.slow_request = Duration::from_nanos(1);
        if config.region == "eu" {
            export(config, &receiver.address, 0);
        }
    })
    .await;
    let (nodes, secret) = (&world.cluster.nodes, marker());

    // Without tracing, through a follower and the leader.
    let asked = caller();
    for node in &nodes[..2] {
        // Another thread applies a large value, which takes time even in virtual time.
        let put = pb::PutRequest { ack_regions: 1, ..put(&secret, &secret.repeat(10_000)) };
        KvServiceClient::new(channel(node).await).put(traced(put, asked)).await.unwrap();
    }
    let lines = log.slow_requests();
    let with = |field: &str| {
        let found = lines.iter().find(|line| line["code"] == "OK" && line[field].is_number());
        found.unwrap_or_else(|| panic!("no line has {field}: {lines:?}"))
    };
    let leader = with("raft_apply_ms");
    assert!(leader["await_regions_ms"].is_number() && leader["shard"].is_number(), "{leader}");
    for line in [leader, with("forward_ms"), with("await_remote_ms")] {
        assert_eq!((&line["method"], &line["namespace"]), (&"Put".into(), &"default".into()));
        assert_eq!(line["trace_id"], trace_text(asked));
        let fields = line.as_object().unwrap().iter();
        let stages = fields.filter(|(name, _)| name.ends_with("_ms") && *name != "total_ms");
        let sum: f64 = stages.map(|(_, time)| time.as_f64().unwrap()).sum();
        assert!((sum - line["total_ms"].as_f64().unwrap()).abs() < 0.01, "{line}");
    }

    // Each line inside a traced request has its id.
    let (sampled, mut eu) = (caller(), KvServiceClient::new(channel(&nodes[2]).await));
    eu.put(traced(put(&secret, &secret), sampled)).await.unwrap();
    assert_eq!(log.slow_requests().last().unwrap()["span"]["trace_id"], trace_text(sampled));

    // All are counted, but not all are logged.
    let (before, keys) = (log.slow_requests().len(), world.client("eu").namespace("default"));
    futures::future::try_join_all((0..200).map(|_| keys.get(secret.clone()).into_future()))
        .await
        .unwrap();
    assert!(metric(&nodes[2], "tombolo_slow_requests_total").await > 200.0);
    assert!(log.slow_requests().len() - before < 100);
    drop(eu);
    world.stop().await;
    assert!(!log.text().contains(&secret));
}

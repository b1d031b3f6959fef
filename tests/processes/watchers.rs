//! The memory that idle watchers use in a server process.

use futures::{StreamExt, stream};
use tokio::time::Instant;
use tombolo_client::proto::{self, watch_event::Body, watch_service_client::WatchServiceClient};
use tombolo_testing::{TIMEOUT, connect, demo::start, metric_at};
use tonic::{
    Streaming,
    transport::{Channel, Endpoint},
};

const WATCHERS: usize = 10_000;
const CONNECTIONS: usize = 8;
/// The limit for all watchers together.
const BYTES_MAX: f64 = 200.0 * 1024.0 * 1024.0;

type WatchStream = Streaming<proto::WatchResponse>;

async fn open(channel: Channel) -> WatchStream {
    let request = proto::WatchRequest {
        namespace: "default".into(),
        // Longer than the test.
        checkpoint_interval: Some(prost_types::Duration { seconds: 600, nanos: 0 }),
        ..Default::default()
    };
    let mut client = WatchServiceClient::new(channel);
    let mut stream = client.watch(request).await.expect("a stream").into_inner();
    stream.next().await.expect("a checkpoint").expect("a response");
    stream
}

async fn wait_for_change(stream: &mut WatchStream) {
    loop {
        let response = stream.next().await.expect("a change").expect("a response");
        if response.events.iter().any(|event| matches!(event.body, Some(Body::Change(_)))) {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_idle_watchers_use_less_than_200_mib_and_receive_the_next_write() {
    let data = tempfile::tempdir().expect("a directory");
    let demo = start(&data, &["us"], 1, 16).await;
    let node = demo.layout().nodes_of("us").next().expect("a node").clone();
    let (address, http) = (node.client.to_string(), node.http.to_string());
    let client = connect(vec![address.clone()]).await;
    let mut writer = client.namespace("default").bulk_writer();
    for number in 0..1000 {
        writer.put(format!("k{number}"), vec![1; 100]).await.unwrap();
    }
    writer.flush().await.unwrap();

    let memory = "process_resident_memory_bytes";
    let before = metric_at(&http, memory).await;
    let channels: Vec<Channel> = (0..CONNECTIONS)
        .map(|_| Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy())
        .collect();
    let started_at = Instant::now();
    let opening = (0..WATCHERS).map(|number| open(channels[number % CONNECTIONS].clone()));
    let mut streams: Vec<WatchStream> = stream::iter(opening).buffer_unordered(64).collect().await;
    let opened_in = started_at.elapsed();
    assert_eq!(metric_at(&http, "tombolo_watchers").await, WATCHERS as f64);
    let idle = metric_at(&http, memory).await - before;

    let started_at = Instant::now();
    client.namespace("default").put("now", "v").await.unwrap();
    let changes = stream::iter(streams.iter_mut().map(wait_for_change));
    let received = changes.buffer_unordered(WATCHERS).collect::<Vec<_>>();
    tokio::time::timeout(TIMEOUT, received).await.expect("all watchers receive the write");
    let received_in = started_at.elapsed();
    let after = metric_at(&http, memory).await - before;
    println!(
        "{WATCHERS} watchers: opened in {opened_in:?}, {:.1} MiB idle, received a write in \
         {received_in:?}, {:.1} MiB after it",
        idle / 1048576.0,
        after / 1048576.0
    );
    assert!(idle < BYTES_MAX, "{idle} bytes for {WATCHERS} idle watchers");
    assert!(after < BYTES_MAX, "{after} bytes after one write");
    demo.stop().await;
}

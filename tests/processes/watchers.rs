//! The memory that idle watchers use in a server process.

use futures::{StreamExt, stream};
use tokio::time::Instant;
use tombolo_client::proto::{self, watch_event::Body, watch_service_client::WatchServiceClient};
use tombolo_testing::{TIMEOUT, connect, demo::start, metric_at, put_all, sized};
use tonic::{
    Streaming,
    transport::{Channel, Endpoint},
};

const CONNECTIONS: usize = 8;
/// With the fixed part, 200 MiB for 10,000.
const BYTES_MAX_PER_WATCHER: f64 = 18.0 * 1024.0;
/// For connections, and for the threads that read a change.
const FIXED_BYTES: f64 = 24.0 * 1024.0 * 1024.0;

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
async fn idle_watchers_use_little_memory_and_receive_the_next_write() {
    let watchers = sized(1000, 10_000);
    let bytes_max = FIXED_BYTES + watchers as f64 * BYTES_MAX_PER_WATCHER;
    let data = tempfile::tempdir().expect("a directory");
    let demo = start(&data, &["us"], 1, 16).await;
    let node = demo.layout().nodes_of("us").next().expect("a node").clone();
    let (address, http) = (node.client.to_string(), node.http.to_string());
    let client = connect(vec![address.clone()]).await;
    let pairs = (0..1000).map(|number| (format!("k{number}"), vec![1; 100]));
    put_all(&client.namespace("default"), pairs).await;

    let memory = "process_resident_memory_bytes";
    let before = metric_at(&http, memory).await;
    let channels: Vec<Channel> = (0..CONNECTIONS)
        .map(|_| Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy())
        .collect();
    let started_at = Instant::now();
    let opening = (0..watchers).map(|number| open(channels[number % CONNECTIONS].clone()));
    let mut streams: Vec<WatchStream> = stream::iter(opening).buffer_unordered(64).collect().await;
    let opened_in = started_at.elapsed();
    assert_eq!(metric_at(&http, "tombolo_watchers").await, watchers as f64);
    let idle = metric_at(&http, memory).await - before;

    let started_at = Instant::now();
    client.namespace("default").put("now", "v").await.unwrap();
    let changes = stream::iter(streams.iter_mut().map(wait_for_change));
    let received = changes.buffer_unordered(watchers).collect::<Vec<_>>();
    tokio::time::timeout(TIMEOUT, received).await.expect("all watchers receive the write");
    let received_in = started_at.elapsed();
    let after = metric_at(&http, memory).await - before;
    println!(
        "{watchers} watchers: opened in {opened_in:?}, {:.1} MiB idle, received a write in \
         {received_in:?}, {:.1} MiB after it",
        idle / 1048576.0,
        after / 1048576.0
    );
    assert!(idle < bytes_max, "{idle} bytes for {watchers} idle watchers");
    assert!(after < bytes_max, "{after} bytes after one write");
    demo.stop().await;
}

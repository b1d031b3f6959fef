//! Both ends of streams, over a modelled connection.

#![expect(clippy::disallowed_types, reason = "a test breaks a connection by ending its tasks")]

use std::num::NonZeroU32;

use bytes::Bytes;
use futures::{StreamExt as _, stream::select_all};
use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use tokio::{sync::mpsc, task::JoinSet};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tombolo_core::ShardId;
use tombolo_net::Motion;

use super::*;

const PEER: RegionId = RegionId(2);
const NAMESPACE: Option<NamespaceId> = Some(NamespaceId(16));

/// Dropping it breaks it.
struct Connection {
    streams: Vec<(Arc<Outbound<pb::PullResponse>>, Inbound<pb::PullResponse>)>,
    /// The bytes that the link has carried.
    carried: Arc<Mutex<usize>>,
    tasks: JoinSet<()>,
    _requests: Vec<mpsc::Sender<pb::PullRequest>>,
}

/// Calls `deliver` with each item at its time. The items are in the order of their times.
async fn delay<T>(mut items: mpsc::UnboundedReceiver<(Instant, T)>, deliver: impl Fn(T)) {
    while let Some((due, item)) = items.recv().await {
        tokio::time::sleep_until(due).await;
        deliver(item);
    }
}

/// A connection with an unbounded queue. `receiver` outlasts it.
fn connect(
    receiver: &Arc<Transfers>,
    streams: u16,
    bits_per_second: u32,
    round_trip: Duration,
) -> Connection {
    let (sender, mut tasks) = (Transfers::default(), JoinSet::new());
    let (mut ends, mut all_responses, mut all_requests) = (Vec::new(), Vec::new(), Vec::new());
    for shard in (0..streams).map(ShardId) {
        let mut call = Call::new(receiver, PEER, shard);
        let (outbound, responses) = sender.respond((PEER, None), Some(call.transfer()), true);
        let ((requests, sent), (back, on_the_way)) = (mpsc::channel(1), mpsc::unbounded_channel());
        let receipts = call.request(sent).into_inner();
        tasks.spawn(receipts.for_each(move |receipt| {
            let _ = back.send((Instant::now() + round_trip / 2, receipt));
            async {}
        }));
        let (arrived, incoming) = mpsc::unbounded_channel();
        tasks.spawn(delay(on_the_way, move |receipt| drop(arrived.send(Ok(receipt)))));
        tasks.spawn(outbound.read::<pb::PullRequest>(UnboundedReceiverStream::new(incoming)).1);
        let (arrived, incoming) = mpsc::unbounded_channel();
        let (inbound, read) =
            call.receive(UnboundedReceiverStream::new(incoming), Motion::default(), None);
        tasks.spawn(read);
        all_responses.push(responses.map(move |response| (arrived.clone(), response)));
        ends.push((Arc::new(outbound), inbound));
        all_requests.push(requests);
    }
    let (carried, (forth, on_the_way)) = (Arc::new(Mutex::new(0)), mpsc::unbounded_channel());
    let mut free_at = Instant::now();
    tasks.spawn(select_all(all_responses).for_each(move |(to, response)| {
        let bytes = response.as_ref().map_or(0, Message::encoded_len);
        free_at =
            free_at.max(Instant::now()) + Duration::from_secs(8 * bytes as u64) / bits_per_second;
        let _ = forth.send((free_at + round_trip / 2, (to, response, bytes)));
        async {}
    }));
    let count = Arc::clone(&carried);
    tasks.spawn(delay(on_the_way, move |(to, response, bytes)| {
        *count.lock() += bytes;
        let _ = to.send(response);
    }));
    Connection { streams: ends, carried, tasks, _requests: all_requests }
}

fn changes(value: impl Into<Bytes>) -> pb::PullResponse {
    let changes = pb::Changes { changes: vec![value.into()], ..Default::default() };
    pb::PullResponse { body: Some(pb::pull_response::Body::Changes(changes)) }
}

fn random(seed: u64, length: usize) -> pb::PullResponse {
    let mut value = vec![0; length];
    StdRng::seed_from_u64(seed).fill_bytes(&mut value);
    changes(value)
}

impl Connection {
    /// Keeps a lane of the first stream full. Returns the count of the bytes that have arrived in whole messages.
    fn flood(&mut self, lane: Lane, size: Option<NonZeroU32>) -> Arc<Mutex<usize>> {
        let ((outbound, mut inbound), arrived) = (self.streams.remove(0), Arc::new(Mutex::new(0)));
        self.tasks.spawn(async move {
            let mut room = outbound.watch_room();
            for seed in 0..u64::MAX {
                let length = size.map_or(outbound.batch_bytes(lane), |size| size.get() as usize);
                outbound.push(lane, None, random(seed, length));
                while !outbound.has_room_for_batch(lane) && room.changed().await.is_ok() {}
            }
        });
        let count = Arc::clone(&arrived);
        self.tasks.spawn(async move {
            while let Ok(Some(message)) = inbound.message().await {
                *count.lock() += message.encoded_len();
            }
        });
        arrived
    }
}

async fn pass(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

#[tokio::test(start_paused = true)]
async fn backlogs_fill_any_link_and_an_urgent_message_waits_only_for_a_short_queue() {
    for (bits_per_second, trip_ms, streams, seconds, wait_ms) in
        [(64_000, 80, 48, 300, 1500), (4_000_000, 80, 3, 40, 250), (10_000_000, 600, 3, 60, 2000)]
    {
        let mut connection =
            connect(&Arc::default(), streams + 1, bits_per_second, Duration::from_millis(trip_ms));
        let floods = Vec::from_iter(
            (0..streams).map(|_| connection.flood(Lane::Normal, NonZeroU32::new(50_000))),
        );
        let (end, (outbound, inbound)) =
            (Instant::now() + Duration::from_secs(seconds), &mut connection.streams[0]);
        let mut waits = Vec::new();
        while Instant::now() < end {
            let sent_at = Instant::now();
            outbound.push(Lane::Urgent, NAMESPACE, changes("urgent"));
            assert_eq!(inbound.message().await.unwrap(), Some(changes("urgent")));
            assert!(
                sent_at.elapsed() < Duration::from_millis(wait_ms),
                "{:?} at {bits_per_second}",
                sent_at.elapsed()
            );
            waits.push(sent_at.elapsed());
            tokio::time::sleep_until(end.min(sent_at + Duration::from_secs(1))).await;
        }
        waits.sort();
        // The thinnest link needs longer for a single part.
        let (median, trip) = (waits[waits.len() / 2], Duration::from_millis(trip_ms));
        assert!(median < trip * 4 / 5 || bits_per_second < 1_000_000, "{median:?} of {trip:?}");
        let arrived: usize = floods.iter().map(|arrived| *arrived.lock()).sum();
        let share = arrived as f64 * 8.0 / f64::from(bits_per_second) / seconds as f64;
        assert!(share > 0.88, "{share} of {bits_per_second} bit/s");
    }
}

#[tokio::test(start_paused = true)]
async fn each_lane_gets_four_times_the_share_of_the_next() {
    let mut connection = connect(&Arc::default(), 3, 1_000_000, Duration::from_millis(80));
    let floods = [Lane::High, Lane::Normal, Lane::Low]
        .map(|lane| connection.flood(lane, NonZeroU32::new(20_000)));
    pass(60).await;
    let [high, normal, low] = floods.map(|arrived| *arrived.lock() as f64);
    assert!(
        (3.0..5.0).contains(&(high / normal)) && (3.0..5.0).contains(&(normal / low)),
        "{high} {normal} {low}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_is_not_read_leaves_the_link_to_the_others() {
    let mut connection = connect(&Arc::default(), 2, 8_000_000, Duration::from_millis(80));
    let arrived = connection.flood(Lane::Low, None);
    let (outbound, inbound) = &mut connection.streams[0];
    (0..100).for_each(|seed| outbound.push(Lane::High, None, random(seed, 50_000)));
    tokio::time::sleep(Duration::from_secs(20)).await;
    let (carried, arrived) = (*connection.carried.lock(), *arrived.lock());
    assert!(arrived > 16_000_000 && carried - arrived < 2_000_000, "{arrived} of {carried}");
    for seed in 0..100 {
        assert!(inbound.message().await.unwrap() == Some(random(seed, 50_000)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_that_no_connection_can_finish_arrives_and_is_sent_once() {
    let (receiver, mut carried) = (Arc::default(), 0);
    for connections in 1..=20 {
        let mut connection = connect(&receiver, 1, 64_000, Duration::from_millis(80));
        let (outbound, inbound) = &mut connection.streams[0];
        outbound.push(Lane::Normal, NAMESPACE, random(1, 1 << 20));
        let arrived = tokio::time::timeout(Duration::from_secs(20), inbound.message()).await;
        carried += *connection.carried.lock();
        if let Ok(message) = arrived {
            assert!(message.unwrap() == Some(random(1, 1 << 20)));
            return assert!(
                connections == 7 && carried < 1_070_000,
                "{carried} bytes in {connections} connections"
            );
        }
        connection.tasks.shutdown().await;
    }
    panic!("the message never arrives");
}

#[tokio::test(start_paused = true)]
async fn only_the_messages_of_one_namespace_are_compressed_together() {
    let mut connection = connect(&Arc::default(), 1, 1_000_000, Duration::from_millis(80));
    let mut cost = async |namespace: u32| {
        let ((outbound, inbound), before) =
            (&mut connection.streams[0], *connection.carried.lock());
        outbound.push(Lane::Urgent, Some(NamespaceId(namespace)), random(1, 1000));
        assert!(inbound.message().await.unwrap() == Some(random(1, 1000)));
        *connection.carried.lock() - before
    };
    assert!(cost(16).await > 1000 && cost(17).await > 1000 && cost(16).await < 50);
    assert!(cost(NamespaceId::ACCESS.0).await > 1000 && cost(NamespaceId::ACCESS.0).await > 1000);
    // More namespaces than contexts, and a pause after which both sides have dropped theirs.
    for namespace in (16..24).chain(16..24) {
        cost(namespace).await;
    }
    pass(3600).await;
    assert!(cost(23).await > 1000 && cost(23).await < 50);
}

#[test]
fn the_length_of_a_secret_part_does_not_depend_on_its_content() {
    let orders = NamespaceId(16);
    let mut compressor = compression::Compressor::new(Some(ContextSlots::default()));
    compressor.require_encryption(orders, true);
    compressor.require_encryption(NamespaceId::ACCESS, false);
    for namespace in [orders, NamespaceId::ACCESS] {
        for length in [0, 1000, 128 << 10, (128 << 10) + 1, window::PART_BYTES_MAX] {
            let data = vec![7; length];
            let part = compressor.compress(Some(namespace), &data).unwrap();
            assert!((9..=12).contains(&(part.data.len() - length)), "{length}");
            assert!(Decompressor::default().decompress(&part).unwrap() == data);
        }
    }
    compressor.require_encryption(orders, false);
    assert!(compressor.compress(Some(orders), &[7; 1000]).unwrap().data.len() < 50);
}

#[test]
fn damaged_parts_are_errors() {
    let part = |data: Vec<u8>, context, restarts| pb::Part {
        data: data.into(),
        context,
        restarts,
        ..Default::default()
    };
    let frame = |length| zstd::bulk::compress(&vec![0; length], 1).unwrap();
    assert_eq!(Decompressor::default().decompress(&part(frame(9), 1, true)).unwrap(), [0; 9]);
    for damaged in [
        part(vec![1; 9], 0, false),
        part(frame(9), 1, false),
        part(frame(9), 5, true),
        part(frame(1 << 20), 0, false),
        part(frame(1 << 20), 1, true),
    ] {
        assert!(Decompressor::default().decompress(&damaged).is_err());
    }
}

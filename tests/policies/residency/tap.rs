//! A proxy on the links between regions that reads their HTTP/2 frames and decompresses their messages.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};
use tombolo::config::Config;
use tombolo_core::ShardId;
use tombolo_proto::internal::v1::{PullRequest, PullResponse, pull_request, pull_response};
use tombolo_replication::Decompressor;

const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const MESSAGE_HEADER_BYTES: usize = 5;
const DATA: u8 = 0;
const PADDED: u8 = 8;

#[derive(Clone, Default)]
pub(super) struct Tap(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The messages, and the frames without any, that have reached each region.
    delivered: BTreeMap<String, Vec<Vec<u8>>>,
    /// The regions and shards whose pulls get no responses.
    delayed: BTreeSet<(String, u32)>,
    pulls: usize,
}

/// The shard of each pull on a connection, by the number of its stream.
type Pulls = Arc<Mutex<BTreeMap<u32, u32>>>;

impl Tap {
    /// Routes the links of a node through the tap.
    pub(super) fn insert(&self, config: &mut Config) {
        let caller = config.region.clone();
        for peer in config.regions.iter_mut().filter(|peer| peer.name != caller) {
            for address in &mut peer.link {
                let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
                listener.set_nonblocking(true).expect("a socket");
                let own = listener.local_addr().expect("an address").to_string();
                let listener = TcpListener::from_std(listener).expect("a runtime");
                let regions = (caller.clone(), peer.name.clone());
                tokio::spawn(self.clone().serve(
                    listener,
                    std::mem::replace(address, own),
                    regions,
                ));
            }
        }
    }

    /// Whether a link has carried a text to a region, in a request or a response.
    pub(super) fn has_delivered(&self, region: &str, text: &str) -> bool {
        let (state, finder) = (self.state(), memchr::memmem::Finder::new(text));
        state.delivered.get(region).into_iter().flatten().any(|it| finder.find(it).is_some())
    }

    /// Delays all that one shard of a region pulls, until [`release`](Self::release).
    pub(super) fn delay(&self, region: &str, shard: ShardId) {
        self.state().delayed.insert((region.to_owned(), shard.0.into()));
    }

    pub(super) fn release(&self) {
        self.state().delayed.clear();
    }

    /// The number of times that a link was opened.
    pub(super) fn pulls(&self) -> usize {
        self.state().pulls
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no test panicked here")
    }

    async fn serve(self, listener: TcpListener, target: String, regions: (String, String)) {
        while let Ok((caller, _)) = listener.accept().await {
            tokio::spawn(self.clone().connect(caller, target.clone(), regions.clone()));
        }
    }

    async fn connect(
        self,
        mut caller: TcpStream,
        target: String,
        regions: (String, String),
    ) -> io::Result<()> {
        let mut peer = TcpStream::connect(target).await?;
        caller.set_nodelay(true)?;
        peer.set_nodelay(true)?;
        let mut preface = [0; PREFACE_BYTES];
        caller.read_exact(&mut preface).await?;
        peer.write_all(&preface).await?;
        let ((requests, to_caller), (responses, to_peer)) =
            (caller.into_split(), peer.into_split());
        let pulls = Pulls::default();
        let direction = |region, is_response| Direction {
            tap: self.clone(),
            region,
            is_response,
            pulls: Arc::clone(&pulls),
            partial: BTreeMap::new(),
            parts: BTreeMap::new(),
        };
        tokio::select! {
            result = direction(regions.1, false).forward(requests, to_peer) => result,
            result = direction(regions.0, true).forward(responses, to_caller) => result,
        }
    }
}

/// One direction of a connection.
struct Direction {
    tap: Tap,
    /// The region that receives.
    region: String,
    is_response: bool,
    pulls: Pulls,
    /// The beginning of the next message of each stream.
    partial: BTreeMap<u32, Vec<u8>>,
    /// For each stream, the data of each lane's unfinished response.
    parts: BTreeMap<u32, (Decompressor, [Vec<u8>; 4])>,
}

impl Direction {
    async fn forward(mut self, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) -> io::Result<()> {
        let (mut buffer, mut waiting) = (Vec::new(), Vec::new());
        loop {
            let read = tokio::time::timeout(Duration::from_millis(100), from.read_buf(&mut buffer));
            if read.await.ok().transpose()? == Some(0) {
                return Ok(());
            }
            while let Some(&[a, b, c]) = buffer.first_chunk() {
                let length = FRAME_HEADER_BYTES + u32::from_be_bytes([0, a, b, c]) as usize;
                if buffer.len() < length {
                    break;
                }
                waiting.push(buffer.drain(..length).collect::<Vec<u8>>());
            }
            let delayed = self.delayed_streams();
            let is_due = |it: &mut Vec<u8>| it[3] != DATA || !delayed.contains(&stream_of(it));
            let due: Vec<_> = waiting.extract_if(.., is_due).collect();
            due.iter().for_each(|frame| self.record(frame));
            to.write_all(&due.concat()).await?;
        }
    }

    fn delayed_streams(&self) -> BTreeSet<u32> {
        let delayed = self.tap.state().delayed.clone();
        let is_delayed =
            |shard| self.is_response && delayed.contains(&(self.region.clone(), shard));
        let pulls = self.pulls.lock().expect("no test panicked here");
        pulls.iter().filter(|(_, shard)| is_delayed(**shard)).map(|(&stream, _)| stream).collect()
    }

    fn record(&mut self, frame: &[u8]) {
        let (stream, payload) = (stream_of(frame), &frame[FRAME_HEADER_BYTES..]);
        let mut state = self.tap.state();
        if frame[3] != DATA {
            return state.delivered.entry(self.region.clone()).or_default().push(payload.to_vec());
        }
        assert_eq!(frame[4] & PADDED, 0, "the tap cannot read padded frames");
        let partial = self.partial.entry(stream).or_default();
        partial.extend(payload);
        while let Some(&[is_compressed, a, b, c, d]) = partial.first_chunk() {
            let length = MESSAGE_HEADER_BYTES + u32::from_be_bytes([a, b, c, d]) as usize;
            if partial.len() < length {
                break;
            }
            let mut message: Vec<u8> = partial.drain(..length).skip(MESSAGE_HEADER_BYTES).collect();
            if is_compressed == 1 {
                message = zstd::decode_all(&message[..]).expect("a message in zstd");
            }
            // The responses of repairs have their parts in the same field.
            if self.is_response
                && let Ok(response) = PullResponse::decode(&message[..])
                && let Some(pull_response::Body::Part(part)) = response.body
            {
                let (decompressor, lanes) = self.parts.entry(stream).or_default();
                let lane = &mut lanes[part.lane as usize];
                lane.extend(decompressor.decompress(&part).expect("a part"));
                message = if part.more { lane.clone() } else { std::mem::take(lane) };
            }
            if !self.is_response
                && let Ok(request) = PullRequest::decode(&message[..])
                && let Some(pull_request::Body::Open(open)) = request.body
                && !open.link_addresses.is_empty()
            {
                self.pulls.lock().expect("no test panicked here").insert(stream, open.shard);
                state.pulls += 1;
            }
            state.delivered.entry(self.region.clone()).or_default().push(message);
        }
    }
}

fn stream_of(frame: &[u8]) -> u32 {
    u32::from_be_bytes([frame[5], frame[6], frame[7], frame[8]])
}

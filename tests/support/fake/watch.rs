//! Watches of the fake region. Each call returns the next scripted stream.

use super::{Node, Region};
use bytes::Bytes;
use std::pin::Pin;
use tokio_stream::{Stream, StreamExt};
use tombolo_proto::v1;
use tombolo_proto::v1::watch_event::Body;
use tombolo_proto::v1::watch_service_server::WatchService;
use tonic::{Request, Response, Status};

/// The items of one stream. Unless the last is an error, the stream then stays open and silent.
pub type ScriptedStream = Vec<Result<v1::WatchResponse, Status>>;

impl Region {
    /// Scripts the next watches, in order. Later ones stay silent.
    pub fn script_watches(&self, streams: impl IntoIterator<Item = ScriptedStream>) {
        self.state.lock().watches.extend(streams);
    }

    pub fn watch_requests(&self) -> Vec<(u64, v1::WatchRequest)> {
        self.state.lock().watch_requests.clone()
    }
}

/// A response with events of shard 1.
pub fn response(token: &'static str, bodies: Vec<Body>) -> v1::WatchResponse {
    let event = |body| v1::WatchEvent { shard: 1, body: Some(body) };
    let events = bodies.into_iter().map(event).collect();
    v1::WatchResponse { resume_token: Bytes::from_static(token.as_bytes()), events }
}

pub fn dot(seq: u64) -> v1::Dot {
    v1::Dot { region: 1, incarnation: 1, seq }
}

fn time(seq: u64) -> u64 {
    (1_700_000_000_000 + seq * 1000) << 16
}

pub fn version(value: &'static str, seq: u64) -> v1::Version {
    v1::Version {
        dot: Some(dot(seq)),
        value: Some(v1::Value {
            kind: Some(v1::value::Kind::Data(value.into())),
            ..Default::default()
        }),
        origin_region: "us".into(),
        write_time: None,
        hybrid_time: time(seq),
        ..Default::default()
    }
}

/// Write number `seq`; `None` for a deletion.
pub fn change(key: &'static str, value: Option<&'static str>, seq: u64) -> v1::Change {
    let kind = match value {
        Some(_) => v1::ChangeKind::Put,
        None => v1::ChangeKind::Delete,
    };
    v1::Change {
        key: key.into(),
        kind: kind.into(),
        dot: Some(dot(seq)),
        version: value.map(|value| version(value, seq)),
        origin_region: "us".into(),
        hybrid_time: time(seq),
        group: Some(v1::ChangeGroup { first_seq: seq, size: 1 }),
        current: true,
        ..Default::default()
    }
}

pub fn checkpoint() -> Body {
    Body::Checkpoint(v1::Checkpoint::default())
}

#[tombolo_proto::handlers]
impl WatchService for Node {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::WatchResponse, Status>> + Send>>;

    async fn keep_changes(
        &self,
        _: Request<v1::KeepChangesRequest>,
    ) -> Result<Response<v1::KeepChangesResponse>, Status> {
        Ok(Response::new(v1::KeepChangesResponse {}))
    }

    async fn watch(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let items = {
            let mut state = self.state.lock();
            state.watch_requests.push((self.node, request.into_inner()));
            state.watches.pop_front().unwrap_or_default()
        };
        Ok(Response::new(Box::pin(tokio_stream::iter(items).chain(tokio_stream::pending()))))
    }
}

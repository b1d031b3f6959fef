//! A gRPC server whose replies a case dictates, so that every value in them is the same in each run.
//!
//! It has no state: a repeated call gets the same reply.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::{HeaderMap, Request, Response, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use prost_reflect::DynamicMessage;
use tokio::{net::TcpListener, runtime::Runtime};
use tombolo_testing::free_address;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

/// Encoded messages, and the status after them.
type Reply = (Vec<Bytes>, Status);

/// Serves until its runtime is dropped.
#[derive(Clone)]
pub(super) struct Node {
    pub(super) address: String,
    replies: Arc<Mutex<BTreeMap<String, Reply>>>,
}

impl Node {
    pub(super) fn start(runtime: &Runtime) -> Self {
        let node = Self { address: free_address(), replies: Arc::default() };
        let listener = runtime.block_on(TcpListener::bind(&node.address)).expect("bound");
        runtime.spawn(node.clone().serve(listener));
        // Commands ask whether the region holds a namespace.
        node.set("AwaitReplication", "{}");
        node
    }

    /// Sets the reply to a method: messages in JSON, or `CODE REASON` and pairs `KEY=VALUE` for an error.
    pub(super) fn set(&self, method: &str, text: &str) {
        let reply = match text.starts_with('{') {
            true => (messages(method, text), Status::ok("")),
            false => (Vec::new(), error(text)),
        };
        self.replies.lock().expect("not poisoned").insert(method.to_owned(), reply);
    }

    async fn serve(self, listener: TcpListener) {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).ok();
            let node = self.clone();
            let service = service_fn(move |request| node.clone().respond(request));
            let server = http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
        }
    }

    async fn respond(self, request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
        let method = request.uri().path().rsplit('/').next().expect("a path");
        let reply = self.replies.lock().expect("not poisoned").get(method).cloned();
        let Some((messages, status)) = reply else {
            // Also for `Multiplex`, so that clients make a call for each request.
            return Ok(Status::unimplemented(method).into_http::<()>().map(|()| body(Vec::new())));
        };
        request.into_body().collect().await.ok();
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers).expect("a valid status");
        let frames = messages.into_iter().map(Frame::data).chain([Frame::trailers(trailers)]);
        let response = Response::builder().header("content-type", "application/grpc");
        Ok(response.body(body(frames.collect())).expect("a response"))
    }
}

type Body = http_body_util::combinators::BoxBody<Bytes, Infallible>;

fn body(frames: Vec<Frame<Bytes>>) -> Body {
    StreamBody::new(tokio_stream::iter(frames.into_iter().map(Ok))).boxed()
}

fn messages(method: &str, text: &str) -> Vec<Bytes> {
    let services = tombolo_json::descriptors().services();
    let mut methods = services.flat_map(|it| Vec::from_iter(it.methods()));
    let found = methods.find(|it| it.name() == method);
    let output = found.unwrap_or_else(|| panic!("there is no method {method}")).output();
    let encode = |document: serde_json::Result<serde_json::Value>| {
        let json = document.unwrap_or_else(|error| panic!("{error}: {text}")).to_string();
        let mut message = DynamicMessage::new(output.clone());
        let merged = tombolo_json::merge(&mut message, json.as_bytes());
        merged.unwrap_or_else(|error| panic!("{method}: {error}"));
        let length = u32::try_from(message.encoded_len()).expect("a small message");
        [&[0][..], &length.to_be_bytes(), &message.encode_to_vec()].concat().into()
    };
    serde_json::Deserializer::from_str(text).into_iter().map(encode).collect()
}

fn error(text: &str) -> Status {
    let mut words = text.split(' ');
    let (code, reason) = words.next().zip(words.next()).expect("a code and a reason");
    let code = (0..=16).map(Code::from_i32).find(|it| format!("{it:?}") == code).expect("a code");
    let pairs = words.map(|pair| pair.split_once('=').expect("KEY=VALUE"));
    let metadata: HashMap<_, _> = pairs.map(|(key, value)| (key.into(), value.into())).collect();
    let details = ErrorDetails::with_error_info(reason, "tombolo", metadata);
    Status::with_error_details(code, "refused", details)
}

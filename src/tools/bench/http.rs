//! Calls to Tombolo's HTTP/JSON API, on one HTTP/1.1 connection for each client.
//!
//! Like most HTTP clients, it does not know the leaders, so the servers forward calls.

use std::sync::Arc;

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{ACCEPT, AUTHORIZATION, HOST};
use hyper::http::request::Builder;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::task::JoinSet;
use tombolo_client::Token;
use tombolo_net::{ChannelSecurity, address_of};
use tonic::metadata::MetadataMap;

use crate::args::BenchArgs;
use crate::target::{CALL_TIMEOUT, Failure, Target, TargetClient};
use crate::workload::{ScanRange, Workload};

const PRELOAD_CLIENTS: usize = 64;

pub(crate) struct Http {
    args: BenchArgs,
    security: ChannelSecurity,
    authorization: Option<String>,
}

pub(crate) struct HttpClient {
    address: String,
    http: Arc<Http>,
    /// Opened by the first call, and again after a failure.
    connection: Option<SendRequest<Full<Bytes>>>,
}

/// A line of the reply to a scan. An error has no results.
#[derive(Deserialize)]
struct Page {
    #[serde(default)]
    results: Vec<IgnoredAny>,
}

/// Checks the options. Connections are opened later.
pub(crate) fn connect(args: &BenchArgs) -> anyhow::Result<Arc<Http>> {
    ensure!(!args.endpoints.is_empty(), "no endpoint given");
    let (token, mut metadata) = (args.token(), MetadataMap::new());
    token.as_ref().map(Token::check).transpose()?;
    token.inspect(|token| token.add_to(&mut metadata));
    let authorization = metadata.get(AUTHORIZATION.as_str()).and_then(|it| it.to_str().ok());
    let authorization = authorization.map(str::to_owned);
    Ok(Arc::new(Http { args: args.clone(), security: args.security()?, authorization }))
}

/// Stores every key once, except those of an earlier run.
pub(crate) async fn preload(http: &Arc<Http>, args: &BenchArgs) -> anyhow::Result<()> {
    let mut clients = JoinSet::new();
    for number in 0..PRELOAD_CLIENTS {
        let (mut client, first) =
            (http.client(number), args.stored_keys.saturating_add(number as u64));
        let workload = Workload::of(args);
        clients.spawn(async move {
            for number in (first..workload.keys).step_by(PRELOAD_CLIENTS) {
                let (key, value) = workload.preload(number);
                client.put(key, value).await.map_err(|failure| anyhow!(failure.0))?;
            }
            anyhow::Ok(())
        });
    }
    clients.join_all().await.into_iter().collect()
}

impl Target for Arc<Http> {
    type Client = HttpClient;

    fn client(&self, number: usize) -> HttpClient {
        let endpoints = &self.args.endpoints;
        let address = address_of(&endpoints[number % endpoints.len()]).to_owned();
        HttpClient { address, http: Arc::clone(self), connection: None }
    }

    fn connections(&self) -> usize {
        self.args.clients as usize
    }
}

impl HttpClient {
    /// A request to a path below the namespace. The keys of a workload need no escaping.
    fn request(&self, method: Method, parts: &[&[u8]]) -> Builder {
        let namespace = &self.http.args.namespace;
        let path = format!("/v1/kv/{namespace}{}", String::from_utf8_lossy(&parts.concat()));
        let request = Request::builder().method(method).uri(path).header(HOST, &self.address);
        match &self.http.authorization {
            Some(authorization) => request.header(AUTHORIZATION, authorization),
            None => request,
        }
    }

    /// Returns the body of the reply.
    async fn call(&mut self, request: Builder, body: Bytes) -> Result<Bytes, Failure> {
        let is_get = request.method_ref() == Some(&Method::GET);
        match tokio::time::timeout(CALL_TIMEOUT, self.exchange(request, body)).await {
            Ok(Ok((StatusCode::OK, body))) => Ok(body),
            Ok(Ok((StatusCode::NOT_FOUND, _))) if is_get => Err(Failure::absent()),
            Ok(Ok((status, _))) => Err(Failure(status.to_string())),
            Ok(Err(_)) => Err(Failure("connection failed".to_owned())),
            Err(_) => Err(Failure("no reply in time".to_owned())),
        }
    }

    async fn exchange(
        &mut self,
        request: Builder,
        body: Bytes,
    ) -> anyhow::Result<(StatusCode, Bytes)> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Box::pin(self.open()).await?,
        };
        connection.ready().await?;
        let (head, body) = connection.send_request(request.body(body.into())?).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        self.connection = Some(connection);
        Ok((head.status, body))
    }

    async fn open(&mut self) -> anyhow::Result<SendRequest<Full<Bytes>>> {
        let stream = self.http.security.connect_http(&self.address).await?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // Ends when the sender is dropped.
        tokio::spawn(connection);
        Ok(sender)
    }
}

impl TargetClient for HttpClient {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Failure> {
        let request = self.request(Method::PUT, &[b"/", &key]);
        self.call(request, value).await.map(drop)
    }

    async fn get(&mut self, key: Bytes) -> Result<(), Failure> {
        let request = self.request(Method::GET, &[b"/", &key]);
        self.call(request, Bytes::new()).await.map(drop)
    }

    async fn scan(&mut self, range: ScanRange) -> Result<usize, Failure> {
        let limit = format!("?limit={}", range.limit);
        let query: [&[u8]; 5] =
            [limit.as_bytes(), b"&startKey=", &range.start, b"&endKey=", &range.end];
        // As lines, the reply has all keys, however large their values are.
        let request = self.request(Method::GET, &query).header(ACCEPT, "application/x-ndjson");
        let lines = self.call(request, Bytes::new()).await?;
        let pages = serde_json::Deserializer::from_slice(&lines).into_iter::<Page>();
        Ok(pages.map_while(Result::ok).map(|page| page.results.len()).sum())
    }
}

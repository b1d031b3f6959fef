//! Calls to Tombolo's HTTP/JSON API, on one HTTP/1.1 connection for each client.
//!
//! Like most HTTP clients, it does not know the leaders, so the servers forward calls.

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{AUTHORIZATION, HOST};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::task::JoinSet;
use tombolo_client::Token;
use tombolo_net::{ChannelSecurity, address_of};
use tonic::metadata::MetadataMap;

use crate::args::BenchArgs;
use crate::target::{CALL_TIMEOUT, Failure, Target, TargetClient};
use crate::workload::Workload;

const PRELOAD_CLIENTS: usize = 64;

pub(crate) struct Http {
    args: BenchArgs,
    security: ChannelSecurity,
    authorization: Option<String>,
}

pub(crate) struct HttpClient {
    address: String,
    namespace: String,
    security: ChannelSecurity,
    authorization: Option<String>,
    /// Opened by the first call, and again after a failure.
    connection: Option<SendRequest<Full<Bytes>>>,
}

/// Checks the options. Connections are opened later.
pub(crate) fn connect(args: &BenchArgs) -> anyhow::Result<Http> {
    ensure!(!args.endpoints.is_empty(), "no endpoint given");
    let (token, mut metadata) = (args.token(), MetadataMap::new());
    token.as_ref().map(Token::check).transpose()?;
    token.inspect(|token| token.add_to(&mut metadata));
    let authorization = metadata.get(AUTHORIZATION.as_str()).and_then(|it| it.to_str().ok());
    let authorization = authorization.map(str::to_owned);
    Ok(Http { args: args.clone(), security: args.security()?, authorization })
}

/// Stores every key once, except those of an earlier run.
pub(crate) async fn preload(http: &Http, args: &BenchArgs) -> anyhow::Result<()> {
    let mut clients = JoinSet::new();
    for number in 0..PRELOAD_CLIENTS {
        let (mut client, first) =
            (http.client(number), args.stored_keys.saturating_add(number as u64));
        let workload = Workload::new(args.keys, args.value_bytes, 0);
        clients.spawn(async move {
            for number in (first..workload.keys()).step_by(PRELOAD_CLIENTS) {
                let (key, value) = workload.preload(number);
                client.put(key, value).await.map_err(|failure| anyhow!(failure.0))?;
            }
            anyhow::Ok(())
        });
    }
    clients.join_all().await.into_iter().collect()
}

impl Target for Http {
    type Client = HttpClient;

    fn client(&self, number: usize) -> HttpClient {
        let endpoints = &self.args.endpoints;
        HttpClient {
            address: address_of(&endpoints[number % endpoints.len()]).to_owned(),
            namespace: self.args.namespace.clone(),
            security: self.security.clone(),
            authorization: self.authorization.clone(),
            connection: None,
        }
    }

    fn connections(&self) -> usize {
        self.args.clients as usize
    }
}

impl HttpClient {
    async fn call(&mut self, method: Method, key: &[u8], body: Bytes) -> Result<(), Failure> {
        let is_get = method == Method::GET;
        match tokio::time::timeout(CALL_TIMEOUT, self.exchange(method, key, body)).await {
            Ok(Ok(StatusCode::OK)) => Ok(()),
            Ok(Ok(StatusCode::NOT_FOUND)) if is_get => Err(Failure::absent()),
            Ok(Ok(status)) => Err(Failure(status.to_string())),
            Ok(Err(_)) => Err(Failure("connection failed".to_owned())),
            Err(_) => Err(Failure("no reply in time".to_owned())),
        }
    }

    async fn exchange(
        &mut self,
        method: Method,
        key: &[u8],
        body: Bytes,
    ) -> anyhow::Result<StatusCode> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Box::pin(self.open()).await?,
        };
        // The keys of a workload need no escaping.
        let path = format!("/v1/kv/{}/{}", self.namespace, String::from_utf8_lossy(key));
        let mut request = Request::builder().method(method).uri(path).header(HOST, &self.address);
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        connection.ready().await?;
        let (head, body) = connection.send_request(request.body(body.into())?).await?.into_parts();
        body.collect().await?;
        self.connection = Some(connection);
        Ok(head.status)
    }

    async fn open(&mut self) -> anyhow::Result<SendRequest<Full<Bytes>>> {
        let stream = self.security.connect_http(&self.address).await?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // Ends when the sender is dropped.
        tokio::spawn(connection);
        Ok(sender)
    }
}

impl TargetClient for HttpClient {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Failure> {
        self.call(Method::PUT, &key, value).await
    }

    async fn get(&mut self, key: Bytes) -> Result<(), Failure> {
        self.call(Method::GET, &key, Bytes::new()).await
    }
}

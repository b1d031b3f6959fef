//! The HTTP client of a bucket. It limits stalls instead of whole requests, and the size of responses.
//!
//! The client of `object_store` cannot do that: its read timeout counts a whole upload as one read.

use std::{
    convert::Infallible,
    error::Error,
    iter::successors,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use object_store::{
    ClientConfigKey as Key, ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    },
};
use reqwest::{Body, Certificate, NoProxy, Proxy, Response, StatusCode};
use tokio::{sync::watch, time::timeout};
use tombolo_text::{ReadError, parse_duration};

/// The default of `AWS_READ_TIMEOUT`: how long a request may make no progress.
pub(super) const STALL_TIMEOUT: &str = "30s";
/// An upload makes progress whenever the connection takes this much.
const CHUNK_BYTES: usize = 16 << 10;
/// What the connection has taken may still wait in buffers, where its progress is invisible. Each
/// mebibyte, up to the largest send buffer of Linux, gets another stall timeout.
const BUFFERED_MEBIBYTES_MAX: u32 = 4;
/// For responses other than objects. A page of a list has less than 2 MiB.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;
/// How much of an error response is shown.
const MESSAGE_CHARS_MAX: usize = 300;
/// Marks the request after whose refusal `object_store` may fall back to `IMDSv1`.
const METADATA_TOKEN_HEADER: &str = "x-aws-ec2-metadata-token-ttl-seconds";

/// In the extensions of a request: the size of the largest object that it may return.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResponseLimit(pub(super) u64);

/// Why a request has failed. The errors of `object_store` do not reveal a status.
#[derive(Debug, thiserror::Error)]
pub(super) enum HttpFailure {
    #[error("{host}: {cause}")]
    Transport { host: String, cause: String },
    #[error("{host} made no progress for {} (AWS_READ_TIMEOUT)", humantime::format_duration(*time))]
    Stalled { host: String, time: Duration },
    #[error("{host} answered {status}{}{code}{}{message}", colon(code), colon(message))]
    Refused { host: String, status: StatusCode, code: String, message: String },
    #[error("{0}")]
    Invalid(String),
}

fn colon(text: &str) -> &'static str {
    if text.is_empty() { "" } else { ": " }
}

impl HttpFailure {
    pub(super) fn of(error: &object_store::Error) -> Option<&Self> {
        causes(error).find_map(|cause| cause.downcast_ref())
    }

    /// Whether the same request may succeed later.
    pub(super) fn may_pass(&self) -> bool {
        match self {
            Self::Transport { .. } | Self::Stalled { .. } => true,
            Self::Refused { status, code, .. } => {
                !self.is_denial()
                    && (matches!(status.as_u16(), 408 | 409 | 429 | 500 | 502..=504 | 520..)
                        || code == "RequestTimeout")
            }
            Self::Invalid(_) => false,
        }
    }

    /// Whether credentials, a policy or a lock forbid the request. Stores have no common code for locks.
    pub(super) fn is_denial(&self) -> bool {
        let Self::Refused { status, code, message, .. } = self else { return false };
        let is_locked = ["ObjectLocked", "Immutable", "WORM"];
        matches!(status.as_u16(), 401 | 403)
            || ["ExpiredToken", "InvalidToken"].contains(&code.as_str())
            || is_locked.iter().any(|word| code.contains(word) || message.contains(word))
    }

    pub(super) fn demands_checksum(&self) -> bool {
        let Self::Refused { status: StatusCode::BAD_REQUEST, message, .. } = self else {
            return false;
        };
        let message = message.to_ascii_lowercase();
        message.contains("md5") || message.contains("checksum")
    }

    /// Whether the store may have refused a header that it does not know.
    pub(super) fn is_unsupported(&self) -> bool {
        matches!(self, Self::Refused { status, .. } if matches!(status.as_u16(), 400 | 501))
            && !self.may_pass()
    }

    fn transport(host: &str, error: &reqwest::Error) -> Self {
        let cause = causes(error).last().map(ToString::to_string).unwrap_or_default();
        if error.is_builder() || error.is_redirect() {
            return Self::Invalid(format!("{host}: {cause}"));
        }
        Self::Transport { host: host.to_owned(), cause }
    }

    fn refused(host: &str, status: StatusCode, body: &[u8]) -> Self {
        let body = String::from_utf8_lossy(body);
        let element = |name: &str| {
            let (_, rest) = body.split_once(&format!("<{name}>"))?;
            Some(rest.split('<').next()?.chars().take(MESSAGE_CHARS_MAX).collect::<String>())
        };
        let (code, message) = (element("Code"), element("Message"));
        let text = || body.trim().chars().take(MESSAGE_CHARS_MAX).collect();
        let message =
            message.unwrap_or_else(|| if code.is_some() { String::new() } else { text() });
        Self::Refused { host: host.to_owned(), status, code: code.unwrap_or_default(), message }
    }
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    successors(Some(error), |&error| error.source())
}

/// Parses a boolean as `object_store` does.
pub(super) fn parse_flag(text: &str) -> Option<bool> {
    match &*text.to_ascii_lowercase() {
        "1" | "true" | "on" | "yes" | "y" => Some(true),
        "0" | "false" | "off" | "no" | "n" => Some(false),
        _ => None,
    }
}

#[derive(Debug)]
pub(super) struct Connector {
    /// Set when the store answers with a delete marker.
    pub(super) keeps_versions: Arc<AtomicBool>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = Client::new(options, Arc::clone(&self.keeps_versions));
        let failed = |source| object_store::Error::Generic { store: "HTTP client", source };
        client.map(HttpClient::new).map_err(failed)
    }
}

#[derive(Debug)]
struct Client {
    http: reqwest::Client,
    stall: Duration,
    keeps_versions: Arc<AtomicBool>,
}

impl Client {
    fn new(
        options: &ClientOptions,
        keeps_versions: Arc<AtomicBool>,
    ) -> Result<Self, Box<dyn Error + Send + Sync>> {
        let get = |key| options.get_config_value(&key);
        let is_on = |key| get(key).and_then(|it| parse_flag(&it)) == Some(true);
        let duration = |key| parse_duration(get(key).as_deref().unwrap_or(STALL_TIMEOUT));
        let agent = concat!("tombolo/", env!("CARGO_PKG_VERSION"));
        let mut builder = reqwest::Client::builder()
            .user_agent(get(Key::UserAgent).as_deref().unwrap_or(agent))
            .http1_only()
            .https_only(!is_on(Key::AllowHttp))
            .danger_accept_invalid_certs(is_on(Key::AllowInvalidCertificates))
            .connect_timeout(duration(Key::ConnectTimeout)?)
            .timeout(duration(Key::Timeout)?);
        if let Some(url) = get(Key::ProxyUrl) {
            let excluded = get(Key::ProxyExcludes).and_then(|it| NoProxy::from_string(&it));
            builder = builder.proxy(Proxy::all(url)?.no_proxy(excluded));
        }
        let authority = get(Key::ProxyCaCertificate).filter(|_| get(Key::ProxyUrl).is_some());
        let authority = authority.map(|pem| Certificate::from_pem(pem.as_bytes())).transpose()?;
        builder = if is_on(Key::NoSystemCertificates) {
            builder.tls_certs_only(authority)
        } else {
            builder.tls_certs_merge(authority)
        };
        let http = builder
            .build()
            .map_err(|error| causes(&error).last().map(ToString::to_string).unwrap_or_default())?;
        Ok(Self { http, stall: duration(Key::ReadTimeout)?, keeps_versions })
    }

    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, HttpFailure> {
        let (head, body) = request.into_parts();
        let host = head.uri.authority().map(ToString::to_string).unwrap_or_default();
        let body = body.collect().await.map_err(|it| HttpFailure::Invalid(it.to_string()))?;
        let may_fall_back = head.headers.contains_key(METADATA_TOKEN_HEADER);
        let request = self.http.request(head.method, head.uri.to_string()).headers(head.headers);
        let mut response = self.send(&host, request, body.to_bytes()).await?;
        let status = response.status();
        let limit = head.extensions.get::<ResponseLimit>().filter(|_| status.is_success());
        let limit = limit.map_or(RESPONSE_BYTES_MAX, |limit| limit.0);
        let body = self.receive(&host, &mut response, limit).await?;
        if status.is_client_error() || status.is_server_error() {
            let failure = HttpFailure::refused(&host, status, &body);
            let has_bucket =
                !matches!(&failure, HttpFailure::Refused { code, .. } if code == "NoSuchBucket");
            // These are answers that `object_store` interprets.
            match status {
                StatusCode::PRECONDITION_FAILED => {}
                StatusCode::NOT_FOUND if has_bucket => {}
                StatusCode::FORBIDDEN if may_fall_back => {}
                _ => return Err(failure),
            }
        }
        if response.headers().get("x-amz-delete-marker").is_some_and(|it| it == "true") {
            self.keeps_versions.store(true, Relaxed);
        }
        let mut answer = HttpResponse::new(body.into());
        *answer.status_mut() = status;
        *answer.headers_mut() = std::mem::take(response.headers_mut());
        Ok(answer)
    }

    /// Sends a request, and waits for the head of its response.
    async fn send(
        &self,
        host: &str,
        request: reqwest::RequestBuilder,
        body: Bytes,
    ) -> Result<Response, HttpFailure> {
        // This sender outlives the body, so that waiting for progress never fails.
        let (progress, mut taken) = watch::channel(0);
        let body = if body.len() <= CHUNK_BYTES {
            Body::from(body)
        } else {
            let progress = progress.clone();
            let chunks = (0..body.len()).step_by(CHUNK_BYTES).map(move |start| {
                let end = body.len().min(start + CHUNK_BYTES);
                progress.send_replace(end);
                Ok::<_, Infallible>(body.slice(start..end))
            });
            Body::wrap_stream(futures::stream::iter(chunks))
        };
        let mut response = Box::pin(request.body(body).send());
        loop {
            let mebibytes = u32::try_from(*taken.borrow_and_update() >> 20).unwrap_or(u32::MAX);
            let time = self.stall * (1 + mebibytes.min(BUFFERED_MEBIBYTES_MAX));
            tokio::select! {
                biased;
                response = &mut response => {
                    return response.map_err(|error| HttpFailure::transport(host, &error));
                }
                _ = taken.changed() => {}
                () = tokio::time::sleep(time) => {
                    return Err(HttpFailure::Stalled { host: host.to_owned(), time });
                }
            }
        }
    }

    /// Reads the body of a response.
    async fn receive(
        &self,
        host: &str,
        response: &mut Response,
        limit: u64,
    ) -> Result<Vec<u8>, HttpFailure> {
        let mut body = Vec::new();
        let mut size = response.content_length().unwrap_or(0);
        while size <= limit {
            let chunk = timeout(self.stall, response.chunk()).await;
            let stalled = |_| HttpFailure::Stalled { host: host.to_owned(), time: self.stall };
            match chunk.map_err(stalled)?.map_err(|error| HttpFailure::transport(host, &error))? {
                Some(chunk) => body.extend_from_slice(&chunk),
                None => return Ok(body),
            }
            size = body.len() as u64;
        }
        Err(HttpFailure::Invalid(ReadError::TooLarge { limit }.to_string()))
    }
}

#[async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.exchange(request).await;
        response.map_err(|failure| HttpError::new(HttpErrorKind::Unknown, failure))
    }
}

//! Posts events as the Standard Webhooks specification describes.
//!
//! The path and query of the URL may be secret, and a response may quote the request. So errors have
//! only the origin and the status.

mod message;
mod signature;

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use aws_lc_rs::digest::{SHA256, digest};
use chrono::DateTime;
use reqwest::{
    Client, Response, StatusCode, Url,
    header::{self, HeaderMap, HeaderName, HeaderValue},
    redirect::Policy,
};

pub use message::EVENT_TYPES;

use self::{
    message::{Message, may_be_of},
    signature::{Key, sign},
};
use super::{Failure, Overload, TlsOptions, files::Files, read_file, read_secret, tls::Expiry};
use crate::{Error, Result, event::Event, monitor::Monitor, now_ms};

const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);
/// A 503 that takes less time means an outage, and not the timeout of a handler.
const SLOW_ANSWER: Duration = Duration::from_secs(5);
/// A longer response is not read to its end, which closes the connection.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// The headers that the sink sets itself.
const RESERVED: [&str; 6] = [
    "content-length",
    "content-type",
    "transfer-encoding",
    "webhook-id",
    "webhook-signature",
    "webhook-timestamp",
];

/// How to reach a webhook.
#[derive(Clone)]
pub struct WebhookOptions {
    /// A URL, or `@` and the path of a file that has it.
    pub url: String,
    /// Whether that file may change the host or the path while the sink runs.
    pub is_same_receiver: bool,
    /// A file with one `Name: value` in each line.
    pub headers_file: Option<PathBuf>,
    /// Files with one key each. A request has the signatures of all.
    pub secret_files: Vec<PathBuf>,
    pub format: WebhookFormat,
    /// Which of [`EVENT_TYPES`] are sent; all if this is empty.
    pub types: Vec<String>,
    /// The time limit of one request.
    pub timeout: Duration,
    pub tls: TlsOptions,
}

/// What a request contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WebhookFormat {
    /// An array of events.
    Batch,
    /// One event, with `type`, `timestamp` and `data`.
    Standard,
}

pub(super) struct Webhook {
    client: Client,
    url: Url,
    keys: Vec<Key>,
    files: Files,
    expiry: Expiry,
    /// Credentials that have worked are taken to fail only until they are renewed.
    has_delivered: bool,
    pub(super) options: WebhookOptions,
}

impl Webhook {
    pub(super) fn new(options: &WebhookOptions) -> Result<Self> {
        let invalid = |text: &str| Error::Options(text.to_owned());
        let url_file = options.url.strip_prefix('@').map(PathBuf::from);
        let url = match &url_file {
            Some(path) => Url::parse(&read_secret("--webhook", path)?),
            None => Url::parse(&options.url),
        };
        let url = url.ok().filter(|it| matches!(it.scheme(), "http" | "https"));
        let url = url.ok_or_else(|| invalid("--webhook takes a URL with http:// or https://"))?;
        if !url.username().is_empty() || url.password().is_some() {
            return Err(invalid("the URL has credentials; put them into --webhook-headers-file"));
        }
        if options.timeout.is_zero() {
            return Err(invalid("--webhook-timeout must be above zero"));
        }
        let secrets = options.headers_file.iter().chain(&options.secret_files).chain(&url_file);
        let files = Files::new(secrets.chain(options.tls.files()));
        let headers = match &options.headers_file {
            Some(path) => parse_headers(&read_file("--webhook-headers-file", path)?)?,
            None => HeaderMap::new(),
        };
        let read_key = |path: &PathBuf| Key::parse(&read_secret("--webhook-secret-file", path)?);
        let keys = options.secret_files.iter().map(read_key).collect::<Result<_>>()?;
        let mut builder = Client::builder()
            .user_agent(concat!("tombolo/", env!("CARGO_PKG_VERSION")))
            .default_headers(headers)
            .redirect(Policy::none())
            .timeout(options.timeout);
        let mut expiry = Expiry::default();
        builder = if url.scheme() == "https" {
            let config;
            (config, expiry) = options.tls.config()?;
            builder.tls_backend_preconfigured(config)
        } else if options.tls == TlsOptions::default() {
            // Works on a system without certificates.
            builder.tls_certs_only([])
        } else {
            return Err(invalid("--receiver-ca and --receiver-cert need a URL with https://"));
        };
        if tombolo_net::is_loopback(&format!("{}:0", url.host_str().unwrap_or_default())) {
            builder = builder.no_proxy();
        }
        let client = builder.build().map_err(|error| Error::Options(describe(error)))?;
        Ok(Self {
            client,
            url,
            keys,
            files,
            expiry,
            has_delivered: false,
            options: options.clone(),
        })
    }

    pub(super) fn origin(&self) -> String {
        self.url.origin().ascii_serialization()
    }

    /// Of the host and the path. It is too short to confirm a guess of a secret path.
    pub(super) fn hash(&self) -> String {
        let host = self.url.host_str().unwrap_or_default();
        let address = format!("{host}:{}{}", self.url.port().unwrap_or(0), self.url.path());
        tombolo_json::base64(&digest(&SHA256, address.as_bytes()).as_ref()[..3])
    }

    pub(super) fn warning(&self) -> Option<&'static str> {
        if !self.keys.iter().all(Key::is_standard) {
            Some("Standard Webhooks expects a secret of 24 to 64 bytes, in base64 after whsec_")
        } else if self.keys.is_empty() && self.options.format == WebhookFormat::Standard {
            Some("requests are not signed; add --webhook-secret-file")
        } else {
            None
        }
    }

    pub(super) fn wants(&self, event: &Event) -> bool {
        self.options.types.is_empty() || may_be_of(event, &self.options.types)
    }

    pub(super) async fn send(
        &mut self,
        events: &[Event],
        monitor: &Monitor,
    ) -> Result<(), Failure> {
        let hash = self.hash();
        let read = || {
            let renewed = Self::new(&self.options)?;
            if renewed.hash() != hash && !self.options.is_same_receiver {
                let text = "the URL has another host or path, which needs --same-receiver";
                return Err(Error::Options(text.to_owned()));
            }
            Ok(renewed)
        };
        if let Some(renewed) = self.files.renew(monitor, read) {
            *self = Self { has_delivered: self.has_delivered, ..renewed };
            monitor.update(|progress| progress.report.receiver_hash = self.hash());
        }
        let Message { id, body } = match (self.options.format, events) {
            (WebhookFormat::Standard, [event]) => Message::standard(event),
            _ => Message::array(events),
        };
        let (started, time) = (Instant::now(), now_ms() / 1000);
        let mut request = (self.client.post(self.url.clone()))
            .header(header::CONTENT_TYPE, "application/json")
            .header("webhook-id", &id)
            .header("webhook-timestamp", time);
        if !self.keys.is_empty() {
            request = request.header("webhook-signature", sign(&self.keys, &id, time, &body));
        }
        let response = request.body(body).send().await;
        let response = response.map_err(|error| classify(error, self.expiry))?;
        let status = response.status();
        let retry_after = response.headers().get(header::RETRY_AFTER);
        let retry_after = retry_after.and_then(|it| parse_retry_after(it.to_str().ok()?, now_ms()));
        drain(response).await;
        if status.is_success() {
            self.has_delivered = true;
            Ok(())
        } else {
            Err(self.failure(status, retry_after, started.elapsed()))
        }
    }

    fn failure(
        &self,
        status: StatusCode,
        retry_after: Option<Duration>,
        time: Duration,
    ) -> Failure {
        let mut cause = format!("the answer is {status}");
        if status.is_redirection() {
            cause += ", but redirects are not followed";
        }
        let overload = match status.as_u16() {
            413 => return Failure::TooLarge,
            400 | 409 | 422 => return Failure::Refused(cause),
            410 => return Failure::Permanent(cause),
            408 | 504 => Overload::Likely,
            425 | 429 => Overload::Unlikely,
            401 | 403 if self.has_delivered => Overload::Unlikely,
            503 if time < SLOW_ANSWER => Overload::Unlikely,
            // Servers also answer so when they have ended a slow handler.
            500..600 => Overload::Possible,
            _ if self.options.format == WebhookFormat::Standard => Overload::Unlikely,
            _ => return Failure::Permanent(cause),
        };
        Failure::Transient { cause, retry_after, overload }
    }
}

fn classify(error: reqwest::Error, expiry: Expiry) -> Failure {
    let overload = match (error.is_connect(), error.is_timeout()) {
        (true, _) => Overload::Unlikely,
        (_, true) => Overload::Likely,
        _ => Overload::Possible,
    };
    Failure::Transient { cause: expiry.explain(describe(error)), retry_after: None, overload }
}

/// Reads a short response, so that its connection can be used again.
async fn drain(mut response: Response) {
    let mut bytes = 0;
    while bytes <= RESPONSE_BYTES_MAX
        && let Ok(Some(chunk)) = response.chunk().await
    {
        bytes += chunk.len();
    }
}

/// The innermost cause of an error, without the URL.
fn describe(error: reqwest::Error) -> String {
    if error.is_timeout() {
        return "no answer within --webhook-timeout".to_owned();
    }
    let error = error.without_url();
    let mut cause: &dyn std::error::Error = &error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

fn parse_headers(text: &str) -> Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (line, number) in text.lines().map(str::trim).zip(1_usize..) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let invalid =
            |text| Error::Options(format!("line {number} of --webhook-headers-file {text}"));
        let parsed = line.split_once(':').and_then(|(name, value)| {
            Some((name.parse::<HeaderName>().ok()?, value.trim().parse::<HeaderValue>().ok()?))
        });
        let (name, mut value) = parsed.ok_or_else(|| invalid("is not `Name: value`"))?;
        if RESERVED.contains(&name.as_str()) {
            return Err(invalid("has a header that the sink sets itself"));
        }
        if headers.contains_key(&name) {
            return Err(invalid("repeats a header"));
        }
        value.set_sensitive(true);
        headers.try_insert(name, value).map_err(|_| invalid("exceeds the number of headers"))?;
    }
    Ok(headers)
}

/// Seconds, or a date.
fn parse_retry_after(text: &str, now_ms: u64) -> Option<Duration> {
    let pause = match text.trim().parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let time = DateTime::parse_from_rfc2822(text).ok()?.timestamp_millis();
            Duration::from_millis(u64::try_from(time).ok()?.saturating_sub(now_ms))
        }
    };
    Some(pause.min(RETRY_AFTER_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date_and_limited() {
        let seconds = |text| parse_retry_after(text, 60_000).map(|it| it.as_secs());
        assert_eq!(
            [seconds("7"), seconds("99999999999"), seconds("soon")],
            [Some(7), Some(3600), None]
        );
        assert_eq!(seconds("Thu, 01 Jan 1970 00:01:30 GMT"), Some(30));
        assert_eq!(seconds("Thu, 01 Jan 1970 00:00:30 GMT"), Some(0));
    }
}

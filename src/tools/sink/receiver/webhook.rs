//! Posts batches as JSON arrays, signed as the Standard Webhooks specification describes.
//!
//! The path and query of the URL may be secret, and a response may quote the request. So errors have
//! only the origin and the status.

use std::{path::PathBuf, time::Duration};

use aws_lc_rs::hmac;
use chrono::DateTime;
use reqwest::{
    Client, Response, StatusCode, Url,
    header::{self, HeaderMap, HeaderName, HeaderValue},
    redirect::Policy,
};
use tombolo_json::{base64, unbase64};

use super::{Failure, TlsOptions, read_file, read_secret};
use crate::{Error, Result, event::Event, now_ms};

const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);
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
    pub url: String,
    /// A file with one `Name: value` in each line.
    pub headers_file: Option<PathBuf>,
    /// A file with the key of the signature.
    pub secret_file: Option<PathBuf>,
    /// The time limit of one request.
    pub timeout: Duration,
    pub tls: TlsOptions,
}

pub(super) struct Webhook {
    client: Client,
    url: Url,
    key: Option<hmac::Key>,
}

impl Webhook {
    pub(super) fn new(options: &WebhookOptions) -> Result<Self> {
        let invalid = |text: &str| Error::Options(text.to_owned());
        let url =
            Url::parse(&options.url).ok().filter(|it| matches!(it.scheme(), "http" | "https"));
        let url = url.ok_or_else(|| invalid("--webhook takes a URL with http:// or https://"))?;
        if !url.username().is_empty() || url.password().is_some() {
            return Err(invalid("the URL has credentials; put them into --webhook-headers-file"));
        }
        if options.timeout.is_zero() {
            return Err(invalid("--webhook-timeout must be above zero"));
        }
        let headers = match &options.headers_file {
            Some(path) => parse_headers(&read_file("--webhook-headers-file", path)?)?,
            None => HeaderMap::new(),
        };
        let secret =
            options.secret_file.as_ref().map(|it| read_secret("--webhook-secret-file", it));
        let key = secret.transpose()?.as_deref().map(parse_key).transpose()?;
        let mut builder = Client::builder()
            .user_agent(concat!("tombolo/", env!("CARGO_PKG_VERSION")))
            .default_headers(headers)
            .redirect(Policy::none())
            .timeout(options.timeout);
        builder = if url.scheme() == "https" {
            builder.tls_backend_preconfigured(options.tls.config()?)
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
        Ok(Self { client, url, key })
    }

    pub(super) fn origin(&self) -> String {
        self.url.origin().ascii_serialization()
    }

    pub(super) async fn send(&self, events: &[Event]) -> Result<(), Failure> {
        let mut body =
            Vec::with_capacity(events.iter().map(|it| it.json.len() + 1).sum::<usize>() + 1);
        for event in events {
            body.push(if body.is_empty() { b'[' } else { b',' });
            body.extend_from_slice(&event.json);
        }
        body.push(b']');
        let (id, time) = (format!("msg_{:032x}", rand::random::<u128>()), now_ms() / 1000);
        let mut request = (self.client.post(self.url.clone()))
            .header(header::CONTENT_TYPE, "application/json")
            .header("webhook-id", &id)
            .header("webhook-timestamp", time);
        if let Some(key) = &self.key {
            request = request.header("webhook-signature", sign(key, &id, time, &body));
        }
        let response = request.body(body).send().await;
        let response = response.map_err(|error| Failure::transient(describe(error)))?;
        let status = response.status();
        let retry_after = response.headers().get(header::RETRY_AFTER);
        let retry_after = retry_after.and_then(|it| parse_retry_after(it.to_str().ok()?, now_ms()));
        drain(response).await;
        let cause = format!("the answer is {status}");
        match status {
            _ if status.is_success() => Ok(()),
            StatusCode::PAYLOAD_TOO_LARGE => Err(Failure::TooLarge),
            _ if status.is_server_error() || matches!(status.as_u16(), 408 | 425 | 429) => {
                Err(Failure::Transient { cause, retry_after })
            }
            _ if status.is_redirection() => {
                Err(Failure::Permanent(format!("{cause}, but redirects are not followed")))
            }
            _ => Err(Failure::Permanent(cause)),
        }
    }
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

/// After `whsec_`, a secret is in base64. Any other text is the key itself.
fn parse_key(secret: &str) -> Result<hmac::Key> {
    let key = match secret.strip_prefix("whsec_") {
        Some(encoded) => unbase64(encoded).ok().filter(|it| !it.is_empty()).ok_or_else(|| {
            Error::Options("the secret begins with whsec_, but no base64 follows".to_owned())
        })?,
        None => secret.to_owned().into(),
    };
    Ok(hmac::Key::new(hmac::HMAC_SHA256, &key))
}

fn sign(key: &hmac::Key, id: &str, time: u64, body: &[u8]) -> String {
    let mut context = hmac::Context::with_key(key);
    context.update(format!("{id}.{time}.").as_bytes());
    context.update(body);
    format!("v1,{}", base64(context.sign().as_ref()))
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

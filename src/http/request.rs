//! Builds the request message from the path, the query, the headers and the body.

use std::{
    borrow::Cow,
    sync::Arc,
    time::{Duration, SystemTime},
};

use axum::{
    body::{Body, HttpBody as _},
    extract::Request,
    http::{HeaderMap, HeaderName, StatusCode, Uri, header::IF_MATCH},
};
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use prost_reflect::{DynamicMessage, FieldDescriptor, ReflectMessage as _, Value};
use tombolo_json::{assign, assign_text, parse_switch, unbase64};
use tombolo_proto::v1 as pb;
use tombolo_text::parse_duration;
use tonic::Status;

use crate::{
    Shared, body,
    call::{self, offload},
    error::{Refusal, WriteAttempt, invalid},
    events::{self, LAST_EVENT_ID},
    reply::{ABSENT, EVENTS, Format, LINES, SESSION, accepts},
    request_id,
    routes::{Route, Shape},
};

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const RAW_STATUS: HeaderName = HeaderName::from_static("tombolo-raw-status");
const TOKENS: HeaderName = HeaderName::from_static("tombolo-tokens");

/// The keys in a page of a scan, unless the request has a limit.
const PAGE_KEYS_DEFAULT: u64 = 100;
const COUNTED_KEYS_DEFAULT: u64 = 1_000_000;
/// The base64 of 64 MiB for `ImportShard`, and room for the rest. Larger records need gRPC.
const IMPORT_BYTES_MAX: usize = 96 << 20;
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The service refuses longer ones.
const CHECKPOINT_INTERVAL_MAX: Duration = Duration::from_secs(60 * 60);

/// What a request says about the call, as opposed to its message.
pub(crate) struct Options {
    pub(crate) timeout: Option<Duration>,
    pub(crate) format: Format,
    /// The status of a raw value. Some generated clients choose their decoder by the status alone.
    pub(crate) raw_status: StatusCode,
    /// Whether a reply in JSON has its tokens only in the body. A proxy may have little room for headers.
    pub(crate) omits_token_headers: bool,
    /// See [`events::last_id_line`].
    pub(crate) last_id_line: String,
    /// Whether a complete stream says so in a last message. In HTTP/1.0, it ends like one that was cut.
    pub(crate) marks_end: bool,
}

impl Options {
    pub(crate) fn of(route: &Route, request: &Request) -> Result<Self, Status> {
        let (uri, headers) = (request.uri(), request.headers());
        let format = match route.shape {
            Shape::Watch | Shape::Stream if wants_events(request)? => Format::Events,
            Shape::Watch | Shape::Stream => Format::Lines,
            Shape::Scan if accepts(headers, LINES) => Format::Lines,
            Shape::Get if has_switch(uri, "raw")? => Format::Raw,
            Shape::Usual | Shape::Get | Shape::Put | Shape::Patch | Shape::Scan => Format::Json,
        };
        let mut timeout = None;
        for (_, text) in parameters(uri).filter(|(name, _)| **name == *b"timeout") {
            timeout = Some(parse_timeout(&text)?);
        }
        let raw_status = match headers.get(RAW_STATUS) {
            Some(value) if value == "203" => StatusCode::NON_AUTHORITATIVE_INFORMATION,
            Some(value) if value != "200" => {
                return Err(invalid("the header tombolo-raw-status must be 200 or 203"));
            }
            Some(_) | None => StatusCode::OK,
        };
        let omits_token_headers = match headers.get(TOKENS) {
            Some(value) if value != "body" => {
                return Err(invalid("the header tombolo-tokens must be `body`"));
            }
            value => value.is_some(),
        };
        let last_id_line = events::last_id_line(headers);
        let marks_end = route.shape == Shape::Stream && has_switch(uri, "markEnd")?;
        Ok(Self { timeout, format, raw_status, omits_token_headers, last_id_line, marks_end })
    }
}

/// Whether a stream is to be server-sent events. Their standard does not oblige clients to send `Accept`.
pub(crate) fn wants_events(request: &Request) -> Result<bool, Status> {
    Ok(has_switch(request.uri(), "sse")? || accepts(request.headers(), EVENTS))
}

/// Whether a boolean of the query is true.
fn has_switch(uri: &Uri, wanted: &str) -> Result<bool, Status> {
    let mut texts = parameters(uri).filter(|(name, _)| **name == *wanted.as_bytes());
    let is_on = texts.try_fold(false, |is_on, (_, text)| Some(parse_switch(&text)? || is_on));
    is_on.ok_or_else(|| invalid(format!("`{wanted}`: expected true or false")))
}

/// Lines of JSON have no comments, so checkpoints keep a proxy from closing a silent watch.
fn limit_silence(watch: &mut DynamicMessage) -> Result<(), String> {
    let request: pb::WatchRequest = watch.transcode_to().map_err(|error| error.to_string())?;
    let interval = request.checkpoint_interval.and_then(|it| Duration::try_from(it).ok());
    if interval.is_some_and(|it| (events::SILENCE_MAX..=CHECKPOINT_INTERVAL_MAX).contains(&it)) {
        let shorter = format!("{}s", events::SILENCE_MAX.as_secs());
        watch.clear_field_by_name("checkpoint_interval");
        assign_text(watch, "checkpoint_interval", shorter.as_bytes())?;
    }
    Ok(())
}

/// Sets a field of the only operation of a patch.
fn add_to_patch(message: &mut DynamicMessage, name: &str, text: &[u8]) -> Result<(), String> {
    let operations = message.get_field_by_name_mut("operations").and_then(Value::as_list_mut);
    let mut patches = operations.into_iter().flatten().filter_map(Value::as_message_mut);
    patches.try_for_each(|patch| assign_text(patch, name, text))
}

fn parse_timeout(text: &[u8]) -> Result<Duration, Status> {
    let timeout = parse_duration(&String::from_utf8_lossy(text)).ok();
    let timeout = timeout.filter(|it| (Duration::from_millis(1)..=TIMEOUT_MAX).contains(it));
    timeout.ok_or_else(|| invalid("`timeout`: expected a duration from 1ms to 24h"))
}

/// The decoded names and values of the query. They may be any bytes.
fn parameters(uri: &Uri) -> impl Iterator<Item = (Cow<'_, [u8]>, Cow<'_, [u8]>)> {
    fn decode(text: &str) -> Cow<'_, [u8]> {
        match text.contains('+') {
            true => percent_decode_str(&text.replace('+', " ")).collect(),
            false => percent_decode_str(text).into(),
        }
    }
    let pairs = uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
    pairs
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
        .map(|(name, text)| (decode(name), decode(text)))
}

/// A request without its body.
pub(crate) struct Input {
    pub(crate) shared: Arc<Shared>,
    pub(crate) route: &'static Route,
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    pub(crate) format: Format,
    pub(crate) attempt: Option<WriteAttempt>,
}

impl Input {
    /// Reads the body, and returns the message as gRPC sends it.
    pub(crate) async fn into_message(self, body: Body) -> Result<Bytes, Status> {
        let message_bytes_max = self.shared.settings.message_bytes_max;
        let bytes_max = match self.route.shape {
            Shape::Put | Shape::Patch => message_bytes_max,
            _ if self.route.rpc.name() == "ImportShard" => IMPORT_BYTES_MAX,
            // Base64 and escapes make JSON longer than its message.
            _ if self.route.has_json_body() => 2 * message_bytes_max,
            _ if body.is_end_stream() => return self.build(Bytes::new()),
            _ => message_bytes_max,
        };
        let mut memory = self.shared.settings.memory.requests.charge(0);
        // Boxed, so that requests without a body have a small future.
        let body = Box::pin(body::read(body, &self.headers, bytes_max, &mut memory)).await?;
        offload(body.len(), move || self.build(body)).await
    }

    fn build(&self, body: Bytes) -> Result<Bytes, Status> {
        let mut message = DynamicMessage::new(self.route.rpc.input());
        // The path comes after the body, because a zero in it would count as not set.
        self.add_body(&mut message, body)?;
        self.add_query(&mut message)
            .and_then(|()| self.add_path(&mut message))
            .and_then(|()| self.add_headers(&mut message))
            .map_err(invalid)?;
        self.add_request_id(&mut message)?;
        if self.format == Format::Raw && !message.has_field_by_name("element_limit") {
            message.set_field_by_name("all_elements", Value::Bool(true));
        }
        if self.route.shape == Shape::Watch && self.format == Format::Lines {
            limit_silence(&mut message).map_err(invalid)?;
        }
        let is_page = self.route.shape == Shape::Scan && self.format == Format::Json;
        if is_page && !message.has_field_by_name("limit") {
            let is_count = message.has_field_by_name("count_only");
            let limit = if is_count { COUNTED_KEYS_DEFAULT } else { PAGE_KEYS_DEFAULT };
            message.set_field_by_name("limit", Value::U64(limit));
        }
        Ok(call::frame(&message))
    }

    fn add_body(&self, message: &mut DynamicMessage, body: Bytes) -> Result<(), Status> {
        if self.route.shape == Shape::Put {
            assign_text(message, "value.data", &body).map_err(invalid)
        } else if self.route.shape == Shape::Patch {
            let action = Some(pb::operation::Action::MergePatch(body));
            let operations = vec![pb::Operation { action, ..Default::default() }];
            let request = pb::MutateRequest { operations, ..Default::default() };
            message.transcode_from(&request).map_err(|error| invalid(error.to_string()))
        } else if body.trim_ascii().is_empty() {
            Ok(())
        } else if self.route.has_json_body() {
            tombolo_json::merge(message, &body).map_err(|error| match error.has_too_many_parts {
                true => Refusal::BatchTooLarge.status(error),
                false => invalid(error),
            })
        } else {
            Err(invalid(format!("a {} has no body; use query parameters", self.route.method)))
        }
    }

    fn add_query(&self, message: &mut DynamicMessage) -> Result<(), String> {
        for (name, text) in parameters(&self.uri) {
            let has_field = |name| message.descriptor().get_field_by_name(name).is_some();
            let result = match &*String::from_utf8_lossy(&name) {
                "timeout" => Ok(()),
                "raw" if self.route.shape == Shape::Get => Ok(()),
                "sse" if matches!(self.route.shape, Shape::Watch | Shape::Stream) => Ok(()),
                "markEnd" if self.route.shape == Shape::Stream => Ok(()),
                "consistency" if has_field("consistency") => add_consistency(message, &text),
                "since" if has_field("since_time") => add_since(message, &text),
                name @ ("ttl" | "expireTime" | "expire_time")
                    if self.route.shape == Shape::Patch =>
                {
                    add_to_patch(message, name, &text)
                }
                name => assign_text(message, name, &text),
            };
            result.map_err(|problem| format!("query parameter {problem}"))?;
        }
        Ok(())
    }

    fn add_path(&self, message: &mut DynamicMessage) -> Result<(), String> {
        for (field, text) in self.route.arguments(self.uri.path()).unwrap_or_default() {
            let has_digits = |rest: &str| {
                rest.get(..2).is_some_and(|digits| digits.bytes().all(|it| it.is_ascii_hexdigit()))
            };
            if !text.split('%').skip(1).all(has_digits) {
                return Err(format!(
                    "`{field}` in the path has a `%` without two hex digits; write `%25`"
                ));
            }
            let (field, text) = match text.strip_prefix('=') {
                Some(encoded) if field == "key" => ("keyBase64", encoded),
                Some(_) | None => (field, text),
            };
            let result = assign_text(message, field, &Cow::from(percent_decode_str(text)));
            result.map_err(|problem| format!("path parameter {problem}"))?;
        }
        Ok(())
    }

    fn add_headers(&self, message: &mut DynamicMessage) -> Result<(), String> {
        let fields = &self.route.request;
        if self.route.rpc.name() == "Multiplex" {
            for (header, field) in [(IDEMPOTENCY_KEY, "requestId"), (SESSION, "sessionToken")] {
                if self.headers.contains_key(&header) {
                    return Err(format!(
                        "the header {header} cannot apply to several calls; set `{field}` in each"
                    ));
                }
            }
        }
        // A write must not ignore a condition.
        if !self.route.is_read && !self.route.takes_conditions {
            let tag = self.header(&IF_MATCH)?;
            match (
                tag.map(|tag| tag.strip_prefix(ABSENT.as_bytes()).unwrap_or(tag)),
                &fields.context,
            ) {
                (Some(b""), _) => return Err("the header if-match is empty".to_owned()),
                (Some(tag), Some(field)) => add_token(message, field, &IF_MATCH, tag)?,
                (Some(_), None) => return Err("this route has no use for If-Match".to_owned()),
                (None, _) => {}
            }
        }
        if let (Some(token), Some(field)) = (self.header(&SESSION)?, &fields.session_token) {
            add_token(message, field, &SESSION, token)?;
        }
        // An `EventSource` repeats its first URL, so this replaces the start that the URL has.
        if self.route.shape == Shape::Watch
            && let Some(token) = self.header(&LAST_EVENT_ID)?.filter(|token| !token.is_empty())
        {
            message.set_field_by_name("resume_token", decode_token(&LAST_EVENT_ID, token)?);
        }
        Ok(())
    }

    fn add_request_id(&self, message: &mut DynamicMessage) -> Result<(), Status> {
        let Some(field) = &self.route.request.request_id else { return Ok(()) };
        let id = match self.header(&IDEMPOTENCY_KEY).map_err(invalid)? {
            Some(b"") => return Err(invalid("the header idempotency-key is empty")),
            Some(_) if message.has_field(field) => {
                return Err(invalid("Idempotency-Key cannot be combined with `requestId`"));
            }
            Some(text) => {
                let id = request_id::of_text(text, message, (self.shared.settings.written_level)());
                request_id::check_repeatable(id)?;
                let named = request_id::parse(text).filter(|named| *named != id);
                if let Some(named) = named
                    && let Some(field) = message.descriptor().get_field_by_name("client_number")
                    && !message.has_field(&field)
                {
                    message.set_field(&field, Value::U64(named.client));
                }
                Some(id)
            }
            None if message.has_field(field) => None,
            None => Some(self.shared.request_ids.next()),
        };
        let Some(nested) = message.get_field_mut(field).as_message_mut() else { return Ok(()) };
        let id = match id {
            Some(id) => nested.transcode_from(&id).map(|()| id),
            None => nested.transcode_to(),
        };
        if let (Some(WriteAttempt(known)), Ok(id)) = (&self.attempt, id) {
            known.get_or_init(|| id);
        }
        Ok(())
    }

    /// The only value of a header, without quotes. Proxies that compress make an `ETag` weak.
    fn header(&self, name: &HeaderName) -> Result<Option<&[u8]>, String> {
        let mut values = self.headers.get_all(name).iter();
        let Some(value) = values.next().map(|value| value.as_bytes()) else { return Ok(None) };
        if values.next().is_some() {
            return Err(format!("the header {name} occurs twice"));
        }
        let quoted = value.strip_prefix(b"W/").unwrap_or(value).strip_prefix(b"\"");
        Ok(Some(quoted.and_then(|rest| rest.strip_suffix(b"\"")).unwrap_or(value)))
    }
}

fn add_token(
    message: &mut DynamicMessage,
    field: &FieldDescriptor,
    header: &HeaderName,
    token: &[u8],
) -> Result<(), String> {
    let result = assign(message, field, decode_token(header, token)?);
    result.map_err(|problem| format!("the header {header} is `{}`: {problem}", field.json_name()))
}

fn decode_token(header: &HeaderName, token: &[u8]) -> Result<Value, String> {
    let problem =
        |_| format!("the header {header} is not base64; send it as a reply has returned it");
    unbase64(token).map(Value::Bytes).map_err(problem)
}

/// Accepts what `--consistency` accepts.
fn add_consistency(message: &mut DynamicMessage, text: &[u8]) -> Result<(), String> {
    let text = String::from_utf8_lossy(text);
    let (level, age) =
        text.split_once(':').map_or((&*text, None), |(level, age)| (level, Some(age)));
    match (&*level.to_ascii_lowercase(), age) {
        ("stale", Some(age)) => assign_text(message, "consistency.maxStaleness", age.as_bytes()),
        (level @ ("linearizable" | "causal" | "local" | "global"), None) => {
            assign_text(message, &format!("consistency.{level}"), b"")
        }
        _ => Err("`consistency`: expected linearizable, causal, local, global, or stale:DURATION"
            .to_owned()),
    }
}

/// Accepts what `--since` accepts: a time, or a duration before now.
fn add_since(message: &mut DynamicMessage, text: &[u8]) -> Result<(), String> {
    let Ok(ago) = parse_duration(&String::from_utf8_lossy(text)) else {
        let result = assign_text(message, "sinceTime", text);
        return result.map_err(|problem| format!("{problem}, or a duration such as 2h"));
    };
    let time = SystemTime::now().checked_sub(ago).unwrap_or(SystemTime::UNIX_EPOCH);
    let time = prost_types::Timestamp::from(time.max(SystemTime::UNIX_EPOCH));
    assign_text(message, "sinceTime", time.to_string().as_bytes())
}

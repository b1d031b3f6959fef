//! Turns the messages of a call into a response.

use std::{io, sync::Arc};

use axum::{
    body::Body,
    http::{
        HeaderMap, HeaderName, HeaderValue, StatusCode,
        header::{ACCEPT, CONTENT_TYPE, ETAG},
    },
    response::Response,
};
use bytes::Bytes;
use prost::Message as _;
use prost_reflect::{FieldDescriptor, MessageDescriptor};
use tombolo_json::{Json, base64, bytes_in};
use tombolo_memory::{COPIES, Pool, Reply};
use tombolo_proto::v1::{self as pb, value::Kind};
use tonic::Status;

use crate::{
    call::{Replies, offload},
    error::{self, Refusal, invalid},
    request::Options,
    routes::{Route, Shape},
    stream,
};

pub(crate) const JSON: &str = "application/json";
pub(crate) const MERGE_PATCH: &str = "application/merge-patch+json";
pub(crate) const LINES: &str = "application/x-ndjson";
pub(crate) const EVENTS: &str = "text/event-stream";
pub(crate) const RAW: &str = "application/octet-stream";
pub(crate) const SESSION: HeaderName = HeaderName::from_static("tombolo-session");

/// Begins the `ETag` of a key without a value, because a value keeps its context when it expires.
pub(crate) const ABSENT: &str = "absent:";

/// A page of a scan ends when its messages have this size.
const PAGE_BYTES_MAX: usize = 4 << 20;

/// The JSON of one message. An escaped byte takes six, so this has room for the largest value.
const JSON_BYTES_MAX: usize = 128 << 20;

/// The form of a successful response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Json,
    /// Only the value of a key.
    Raw,
    /// One message in each line.
    Lines,
    /// Server-sent events.
    Events,
}

/// Whether the header `Accept` names this type itself.
pub(crate) fn accepts(headers: &HeaderMap, kind: &str) -> bool {
    lists(headers, &ACCEPT, kind)
}

/// Whether a header with a list has this item, and does not give it the weight 0.
pub(crate) fn lists(headers: &HeaderMap, name: &HeaderName, item: &str) -> bool {
    let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|entry| {
        let mut parts = entry.split(';').map(str::trim);
        parts.next().is_some_and(|first| first.eq_ignore_ascii_case(item))
            && !parts.any(|part| part.strip_prefix("q=").is_some_and(|it| it.parse() == Ok(0.0)))
    })
}

pub(crate) fn with_type(kind: &'static str, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    response.headers_mut().reserve(8);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// Appends a message and a line break.
pub(crate) fn write_line(
    out: &mut Vec<u8>,
    descriptor: &MessageDescriptor,
    message: &[u8],
) -> Result<(), Status> {
    match serde_json::to_writer(Capped(out), &Json::new(descriptor, message)) {
        Ok(()) => {
            out.push(b'\n');
            Ok(())
        }
        Err(error) if error.is_io() => Err(Refusal::ReplyTooLarge.status_with(
            "the request has succeeded, but its reply is too large as JSON; ask for fewer keys, or \
             use `raw` or gRPC",
            &[("max_bytes", JSON_BYTES_MAX.to_string())],
        )),
        Err(error) => Err(Status::internal(format!("cannot encode the reply: {error}"))),
    }
}

/// Refuses to grow beyond [`JSON_BYTES_MAX`].
struct Capped<'a>(&'a mut Vec<u8>);

impl io::Write for Capped<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if JSON_BYTES_MAX < self.0.len() + bytes.len() {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) async fn respond(
    route: &'static Route,
    options: Options,
    mut replies: Replies,
    pool: &Pool,
) -> Result<Response, Status> {
    let format = options.format;
    let encoded = match format {
        Format::Lines | Format::Events => {
            // Such a call starts before it reads its request, which may be malformed.
            if route.rpc.is_client_streaming() {
                replies.wait_for_message().await?;
            }
            return Ok(stream::respond(route, options, replies, pool));
        }
        Format::Json if route.shape == Shape::Scan => page(&mut replies).await?,
        Format::Json | Format::Raw => {
            replies.next().await?.ok_or_else(|| Status::internal("the call has no reply"))?
        }
    };
    let memory = pool.charge(COPIES * encoded.len());
    drop(replies);
    let mut response = offload(encoded.len(), move || convert(route, format, encoded)).await?;
    if format == Format::Raw && response.status() == StatusCode::OK {
        *response.status_mut() = options.raw_status;
    }
    if options.omits_token_headers && format == Format::Json {
        response.headers_mut().remove(ETAG);
        response.headers_mut().remove(SESSION);
    }
    Ok(match memory.is_small() {
        true => response,
        false => response.map(|body| Body::new(Reply::new(pool, body, Some(Arc::new(memory))))),
    })
}

/// The fields of a `ScanResponse` that do not merge by themselves. An empty token is encoded, too.
#[derive(prost::Message)]
struct PageEnd {
    #[prost(bytes = "bytes", required, tag = "2")]
    page_token: Bytes,
    #[prost(uint64, optional, tag = "5")]
    count: Option<u64>,
}

/// Joins the messages of a scan to one. In protobuf, that is their concatenation, in which the last value of a field counts.
async fn page(replies: &mut Replies) -> Result<Bytes, Status> {
    let mut parts = Vec::new();
    let mut bytes = 0;
    let mut end = PageEnd::default();
    while bytes < PAGE_BYTES_MAX
        && let Some(encoded) = replies.next().await?
    {
        let PageEnd { page_token, count } = decode(&encoded)?;
        end =
            PageEnd { page_token, count: count.map(|count| count + end.count.unwrap_or_default()) };
        bytes += encoded.len();
        parts.push(encoded);
    }
    parts.push(end.encode_to_vec().into());
    Ok(parts.concat().into())
}

fn convert(route: &Route, format: Format, encoded: Bytes) -> Result<Response, Status> {
    let length = encoded.len();
    let descriptor = route.rpc.output();
    // Only these replies decide more than their tokens.
    let get =
        (route.shape == Shape::Get).then(|| decode::<pb::GetResponse>(&encoded)).transpose()?;
    let is_deleted =
        route.rpc.name() == "Delete" && !decode::<pb::DeleteResponse>(&encoded)?.conflict;
    let token = |field: &Option<FieldDescriptor>| {
        bytes_in(&encoded, field.as_ref()?.number()).filter(|bytes| !bytes.is_empty()).map(base64)
    };
    let (context, session) = (token(&route.reply.context), token(&route.reply.session_token));
    let about_key = |refusal: Refusal, text: String| {
        let mut details = vec![("context", context.clone().unwrap_or_default())];
        let failure = get.as_ref().and_then(|get| get.merge_error.as_ref());
        details.extend(failure.map(|it| ("merge_error", it.reason().as_str_name().to_owned())));
        error::response(&refusal.status_with(text, &details), None)
    };
    let is_absent = get.as_ref().is_some_and(|get| get.versions.is_empty());
    let mut response = match (&get, format) {
        _ if is_absent => about_key(Refusal::KeyAbsent, "the key is absent".to_owned()),
        (Some(get), Format::Raw) if get.versions.len() == 1 => with_type(RAW, raw_value(get)?),
        (Some(pb::GetResponse { versions, merged, .. }), Format::Raw) => match merged.clone() {
            Some(pb::Merged {
                value: Some(pb::Value { kind: Some(Kind::Data(data)), .. }),
                ..
            }) => with_type(RAW, data),
            Some(pb::Merged { deleted: true, .. }) => {
                about_key(Refusal::KeyAbsent, "the merge function deletes the key".to_owned())
            }
            Some(_) | None => {
                let count = versions.len();
                let text =
                    format!("the key has {count} concurrent values; read them without `raw`");
                about_key(Refusal::Conflict, text)
            }
        },
        _ => {
            let mut json = Vec::with_capacity(JSON_BYTES_MAX.min(length + length / 2 + 384));
            write_line(&mut json, &descriptor, &encoded)?;
            with_type(JSON, json)
        }
    };
    let mark = if is_absent || is_deleted { ABSENT } else { "" };
    for (name, text) in
        [(ETAG, context.map(|it| ["\"", mark, &it, "\""].concat())), (SESSION, session)]
    {
        if let Some(Ok(value)) = text.map(HeaderValue::try_from) {
            response.headers_mut().insert(name, value);
        }
    }
    Ok(response)
}

fn decode<T: prost::Message + Default>(encoded: &Bytes) -> Result<T, Status> {
    T::decode(encoded.clone())
        .map_err(|error| Status::internal(format!("cannot decode the reply: {error}")))
}

/// The value of the only version without anything around it.
fn raw_value(reply: &pb::GetResponse) -> Result<Bytes, Status> {
    if !reply.next_element_token.is_empty() {
        let text = "the value has more elements than one reply; read its pages without `raw`";
        return Err(Refusal::TooManyElements.status(text));
    }
    let value = reply.versions.first().and_then(|version| version.value.as_ref());
    match value.and_then(|value| Some((value, value.kind.as_ref()?))) {
        Some((_, Kind::Data(data))) => Ok(data.clone()),
        Some((_, Kind::Counter(sum))) => Ok(sum.to_string().into()),
        Some((_, Kind::Flag(is_on))) => Ok(is_on.to_string().into()),
        Some((value, Kind::Set(_) | Kind::Map(_))) => {
            let descriptor = tombolo_json::descriptors().get_message_by_name("tombolo.v1.Value");
            let descriptor =
                descriptor.ok_or_else(|| Status::internal("values have no descriptor"))?;
            let mut json = Vec::new();
            write_line(&mut json, &descriptor, &value.encode_to_vec()).map(|()| json.into())
        }
        None => Err(invalid("`raw` cannot be combined with parameters that omit the value")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_ends_at_its_limit() {
        let kind = tombolo_json::descriptors().get_message_by_name("tombolo.v1.Value").unwrap();
        let data = Some(Kind::Data(vec![0; 1000].into()));
        let value = pb::Value { kind: data, ..Default::default() }.encode_to_vec();
        let mut json = vec![0; JSON_BYTES_MAX - 10_000];
        write_line(&mut json, &kind, &value).unwrap();
        let refusal = write_line(&mut json, &kind, &value).unwrap_err();
        assert!(error::to_line(&refusal, None).contains("REPLY_TOO_LARGE"));
        assert!(json.len() <= JSON_BYTES_MAX);
    }
}

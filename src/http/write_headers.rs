//! The headers that change what a write means. A write obeys each of them, or is refused.
//!
//! Not here: evaluating the conditions (`tombolo-service`), and `Content-Encoding` (`body`).

use axum::http::{
    HeaderMap, HeaderName,
    header::{IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE},
};
use tombolo_json::unbase64;
use tombolo_net::{Conditions, Tag, Tags};

use crate::{reply::ABSENT, routes::Route};

/// The tags of one header. Each may cost a commit.
const TAGS_MAX: usize = 16;

/// Headers that no write obeys, their values that change nothing, and what to do instead.
const REFUSED: [(&[&str], &[&str], &str); 9] = [
    (&["content-range", "range", "if-range", "upload-offset"], &[], "write the whole value"),
    (&["upload-complete"], &["?1"], "write the whole value"),
    (&["if", "if-schedule-tag-match", "lock-token"], &[], "use If-Match"),
    (&["overwrite"], &["t"], "use If-None-Match: *"),
    (&["content-digest", "repr-digest", "digest", "content-md5"], &[], "TLS protects the body"),
    (
        &["transfer-encoding", "content-transfer-encoding"],
        &["chunked", "binary", "8bit", "7bit"],
        "send the bytes as they are",
    ),
    (&["x-http-method-override", "x-http-method", "x-method-override"], &[], "use that method"),
    (&["repeatability-request-id"], &[], "use Idempotency-Key"),
    (&["expect"], &["100-continue"], "leave it out"),
];

/// Returns the conditions that the service must evaluate, or why the request is refused.
pub(crate) fn read(route: &Route, headers: &HeaderMap) -> Result<Option<Conditions>, String> {
    if route.is_read {
        return Ok(None);
    }
    let refuse =
        |name: &str, remedy| Err(format!("this write cannot obey the header {name}; {remedy}"));
    for (name, value) in headers {
        let is_value = |text: &&str| value.as_bytes().eq_ignore_ascii_case(text.as_bytes());
        let row = REFUSED.iter().find(|(names, ..)| names.contains(&name.as_str()));
        if let Some(&(_, harmless, remedy)) = row
            && !harmless.iter().any(is_value)
        {
            return refuse(name.as_str(), remedy);
        }
    }
    // If-Match overrules it.
    if headers.contains_key(IF_UNMODIFIED_SINCE) && !headers.contains_key(IF_MATCH) {
        return refuse("if-unmodified-since", "seconds do not identify a version, so use If-Match");
    }
    if matches!(route.rpc.name(), "CreateToken" | "RotateToken")
        && headers.contains_key("idempotency-key")
    {
        return refuse("idempotency-key", "secrets are not stored, so each request creates one");
    }
    if !route.takes_conditions {
        return match headers.contains_key(IF_NONE_MATCH) {
            true => refuse("if-none-match", "it applies to a put, deletion or mutation of one key"),
            false => Ok(None),
        };
    }
    Ok(match (tags(headers, &IF_MATCH)?, tags(headers, &IF_NONE_MATCH)?) {
        (None, None) => None,
        (if_match, if_none_match) => Some(Conditions { if_match, if_none_match }),
    })
}

/// Several lines of a header are one list.
fn tags(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Tags>, String> {
    let mut items = Vec::new();
    for line in headers.get_all(name) {
        let mut is_quoted = false;
        let parts = line.as_bytes().split(|&byte| {
            is_quoted ^= byte == b'"';
            byte == b',' && !is_quoted
        });
        items.extend(parts.map(<[u8]>::trim_ascii).filter(|item| !item.is_empty()));
    }
    let tags = match items[..] {
        [] if !headers.contains_key(name) => return Ok(None),
        [b"*"] => Some(Tags::Any),
        _ if (1..=TAGS_MAX).contains(&items.len()) => {
            items.into_iter().map(tag).collect::<Option<_>>().map(Tags::List)
        }
        _ => None,
    };
    let problem = || format!("the header {name} must be `*`, or 1 to {TAGS_MAX} ETags in quotes");
    tags.map(Some).ok_or_else(problem)
}

/// Also accepts a context without quotes, as the JSON of a reply has it.
fn tag(item: &[u8]) -> Option<Tag> {
    let (is_weak, text) = match item {
        [b'W', b'/', b'"', text @ .., b'"'] => (true, text),
        [b'"', text @ .., b'"'] => (false, text),
        _ if item.starts_with(ABSENT.as_bytes()) || unbase64(item).is_ok() => (false, item),
        _ => return None,
    };
    let unmarked = text.strip_prefix(ABSENT.as_bytes());
    let context = unbase64(unmarked.unwrap_or(text)).unwrap_or_default().into();
    (!text.contains(&b'"')).then_some(Tag { context, is_weak, is_absent: unmarked.is_some() })
}

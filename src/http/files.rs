//! The files that anyone may get: the console, the runbooks that it shows, and the OpenAPI document.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    io::Read as _,
    sync::{LazyLock, OnceLock},
};

use axum::{
    body::Body,
    extract::Request,
    http::{
        HeaderMap, HeaderValue, Method, StatusCode,
        header::{
            ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, ETAG,
            IF_NONE_MATCH, REFERRER_POLICY, VARY,
        },
    },
    response::{IntoResponse as _, Redirect, Response},
};
use bytes::Bytes;
use flate2::{Compression, bufread::GzEncoder};
use rust_embed::{Embed, EmbeddedFile};

use crate::{
    error::{self, Refusal},
    openapi,
    reply::{JSON, lists, with_type},
};

pub(crate) const CONSOLE: &str = "/console/";
pub(crate) const OPENAPI: &str = "/v1/openapi.json";

/// The console runs only its own files, talks only to its node, and cannot be put in a frame.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      font-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'self'; \
                      frame-ancestors 'none'";

#[derive(Embed)]
#[folder = "console"]
struct Console;

/// In the program, because they are needed when other sites may be unreachable.
#[derive(Embed)]
#[folder = "../../docs/operate/runbooks"]
struct Runbooks;

struct File {
    kind: &'static str,
    content: Bytes,
    /// Weak, because it is the same with and without compression.
    tag: String,
    /// Made for the first request that accepts it.
    compressed: OnceLock<Option<Bytes>>,
}

/// The response to a request for a path outside the routes.
pub(crate) fn respond(request: &Request) -> Response {
    static DOCUMENT: LazyLock<File> = LazyLock::new(|| File::new(JSON, openapi::document().into()));
    static FILES: LazyLock<BTreeMap<String, File>> = LazyLock::new(|| {
        // Only the type checker needs the declarations.
        let console = Console::iter().filter(|name| !name.ends_with(".d.ts"));
        let console = console.map(|name| (Console::get(&name), name.into_owned()));
        let runbooks =
            Runbooks::iter().map(|name| (Runbooks::get(&name), format!("runbooks/{name}")));
        let entry = |(file, name): (Option<EmbeddedFile>, String)| {
            let content = match file?.data {
                Cow::Borrowed(bytes) => Bytes::from_static(bytes),
                Cow::Owned(bytes) => bytes.into(),
            };
            Some((format!("{CONSOLE}{name}"), File::new(content_type(&name), content)))
        };
        console.chain(runbooks).filter_map(entry).collect()
    });
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return error::method_not_allowed(&[Method::GET]);
    }
    let file = match request.uri().path() {
        // Relative, so that it keeps the prefix of a proxy.
        "/" | "/console" => return Redirect::temporary("console/").into_response(),
        OPENAPI => Some(&*DOCUMENT),
        CONSOLE => FILES.get("/console/index.html"),
        path => FILES.get(path),
    };
    match file {
        Some(file) => file.respond(request.headers()),
        None => {
            error::response(&Refusal::RouteNotFound.status("the console has no such file"), None)
        }
    }
}

impl File {
    fn new(kind: &'static str, content: Bytes) -> Self {
        let tag = format!("W/\"{}\"", &blake3::hash(&content).to_hex()[..24]);
        Self { kind, content, tag, compressed: OnceLock::new() }
    }

    fn respond(&self, request: &HeaderMap) -> Response {
        let mut response = with_type(self.kind, Body::empty());
        if lists(request, &IF_NONE_MATCH, &self.tag) {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
        } else if lists(request, &ACCEPT_ENCODING, "gzip")
            && let Some(compressed) = self.compressed.get_or_init(|| compress(&self.content))
        {
            *response.body_mut() = compressed.clone().into();
            response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        } else {
            *response.body_mut() = self.content.clone().into();
        }
        let headers = response.headers_mut();
        headers.extend(HeaderValue::from_str(&self.tag).map(|tag| (ETAG, tag)));
        for (name, value) in [
            // Browsers ask again each time, so they get the new files after an upgrade.
            (CACHE_CONTROL, "no-cache"),
            (VARY, "Accept-Encoding"),
            (CONTENT_SECURITY_POLICY, POLICY),
            (REFERRER_POLICY, "no-referrer"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        response
    }
}

/// `None` if it would not be shorter.
fn compress(content: &[u8]) -> Option<Bytes> {
    let mut compressed = Vec::new();
    GzEncoder::new(content, Compression::best()).read_to_end(&mut compressed).ok()?;
    (compressed.len() < content.len()).then(|| compressed.into())
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit('.').next().unwrap_or_default() {
        "html" => "text/html; charset=utf-8",
        "js" | "mjs" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "json" => JSON,
        "svg" => "image/svg+xml",
        "png" => "image/png",
        "woff2" => "font/woff2",
        _ => "text/plain; charset=utf-8",
    }
}

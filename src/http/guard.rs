//! Keeps web pages of other sites away from the port, and applies `api.http`.
//!
//! A browser lends its place in the network, and its client certificate, to any page. The checks of
//! `Host` (against DNS rebinding), `Origin` and `Content-Type` make it refuse that for this port.

use axum::{
    extract::Request,
    http::{
        HeaderMap, HeaderName, HeaderValue,
        header::{CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS},
    },
};
use tombolo_net::{
    Caller,
    sites::{ForeignSite, check_host, check_origin},
};
use tonic::Status;

use crate::{
    Mode, Settings,
    error::Refusal,
    files::CONSOLE,
    reply::{JSON, MERGE_PATCH},
    routes::{Route, Shape},
};

const RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");

/// The checks of every request for the API or the console.
pub(crate) fn check_request(settings: &Settings, request: &Request) -> Result<(), Status> {
    if settings.mode == Mode::Off {
        return Err(Refusal::HttpOff.status(
            "this node serves neither the HTTP API nor the console; set api.http to full or read",
        ));
    }
    check_host(request, &settings.hosts).map_err(refusal)?;
    // Browsers send `Origin` for the console's modules, and a page cannot add headers there. These
    // files are the same in every cluster.
    if !request.uri().path().starts_with(CONSOLE) {
        check_origin(request, &settings.hosts).map_err(refusal)?;
    }
    // The service would close the connection without a response.
    if request.extensions().get::<Caller>().is_some_and(|caller| caller.spare().is_some()) {
        return Err(
            Refusal::Overloaded.status("there are too many connections (limits.max_connections)")
        );
    }
    Ok(())
}

/// The checks of the other requests on the port, such as those for metrics and the log filter.
pub(crate) fn check_other(settings: &Settings, request: &Request) -> Result<(), Status> {
    let path = request.uri().path();
    // These replies are constant, or send a gRPC client to its port.
    if matches!(path, "/" | "/livez") || path.starts_with("/tombolo.") || path.starts_with("/grpc.")
    {
        return Ok(());
    }
    // Scrapers use any name of a machine. Over TLS, a browser refuses a name that the certificate lacks.
    if !request.extensions().get::<Caller>().is_some_and(|caller| caller.is_encrypted) {
        check_host(request, &settings.hosts).map_err(refusal)?;
    }
    check_origin(request, &settings.hosts).map_err(refusal)
}

fn refusal(foreign: ForeignSite) -> Status {
    match foreign {
        ForeignSite::Host => Refusal::HostRefused.status(
            "the header Host is not a name of this node; use its IP address, or add the name to \
             api.http_hosts",
        ),
        ForeignSite::PageHost => Refusal::OriginRefused
            .status("the page's host is not a name of this node; add it to api.http_hosts"),
        ForeignSite::Origin => {
            Refusal::OriginRefused.status("pages of other sites may not use this API")
        }
    }
}

/// The checks that depend on the route.
pub(crate) fn check_route(
    settings: &Settings,
    route: &Route,
    request: &Request,
) -> Result<(), Status> {
    if settings.mode == Mode::Read && !route.is_read {
        let text = "this node serves only reads over HTTP, because api.http is read";
        return Err(Refusal::HttpReadOnly.status(text));
    }
    let needed = match route.shape {
        Shape::Patch => MERGE_PATCH,
        _ if route.has_json_body() => JSON,
        _ => return Ok(()),
    };
    let is_needed = |kind: &HeaderValue| {
        let kind = kind.to_str().ok().and_then(|it| it.split(';').next());
        kind.is_some_and(|kind| kind.trim().eq_ignore_ascii_case(needed))
    };
    if !request.headers().get(CONTENT_TYPE).is_some_and(is_needed) {
        let text = format!("the request needs the header Content-Type: {needed}");
        return Err(Refusal::ContentTypeInvalid.status(text));
    }
    Ok(())
}

/// Keeps browsers from guessing the type of a response, and from giving it to other sites. Unless it
/// says otherwise, they must not store it either.
pub(crate) fn protect(headers: &mut HeaderMap) {
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(RESOURCE_POLICY, HeaderValue::from_static("same-origin"));
    headers.entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
}

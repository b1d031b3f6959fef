//! Keeps web pages of other sites away from the port, and applies `api.http`.
//!
//! A browser lends its place in the network, and its client certificate, to any page. The checks of
//! `Host` (against DNS rebinding), `Origin` and `Content-Type` make it refuse that for this port.

use std::net::IpAddr;

use axum::{
    extract::Request,
    http::{
        HeaderMap, HeaderName, HeaderValue,
        header::{CACHE_CONTROL, CONTENT_TYPE, HOST, ORIGIN, X_CONTENT_TYPE_OPTIONS},
    },
};
use tombolo_net::Caller;
use tonic::Status;

use crate::{
    Mode, Settings,
    error::Refusal,
    files::CONSOLE,
    reply::{JSON, MERGE_PATCH},
    routes::{Route, Shape},
};

const RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");
const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const SAME_ORIGIN: HeaderName = HeaderName::from_static("tombolo-same-origin");

/// The checks of every request for the API or the console.
pub(crate) fn check_request(settings: &Settings, request: &Request) -> Result<(), Status> {
    if settings.mode == Mode::Off {
        return Err(Refusal::HttpOff.status(
            "this node serves neither the HTTP API nor the console; set api.http to full or read",
        ));
    }
    let host = host_of(request);
    check_host(host, &settings.hosts)?;
    // Browsers send `Origin` for the console's modules, and a page cannot add headers there. These
    // files are the same in every cluster.
    if !request.uri().path().starts_with(CONSOLE) {
        check_origin(request.headers(), host, &settings.hosts)?;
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
    let host = host_of(request);
    // Scrapers use any name of a machine. Over TLS, a browser refuses a name that the certificate lacks.
    if !request.extensions().get::<Caller>().is_some_and(|caller| caller.is_encrypted) {
        check_host(host, &settings.hosts)?;
    }
    check_origin(request.headers(), host, &settings.hosts)
}

fn host_of(request: &Request) -> &str {
    // HTTP/2 has it in the URI.
    match request.uri().authority() {
        Some(authority) => authority.as_str(),
        None => request.headers().get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default(),
    }
}

fn check_host(host: &str, names: &[String]) -> Result<(), Status> {
    if is_own(host, names) {
        return Ok(());
    }
    Err(Refusal::HostRefused.status(
        "the header Host is not a name of this node; use its IP address, or add the name to \
         api.http_hosts",
    ))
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

/// Whether `HOST` or `HOST:PORT` is one that no other site can have.
fn is_own(host: &str, names: &[String]) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        Some(_) | None => host,
    };
    let address = name.strip_prefix('[').and_then(|it| it.strip_suffix(']')).unwrap_or(name);
    let is_name =
        |own: &str| name.trim_end_matches('.').eq_ignore_ascii_case(own.trim_end_matches('.'));
    address.parse::<IpAddr>().is_ok()
        || is_name("localhost")
        || names.iter().any(|own| is_name(own))
}

/// `Origin` must be that of `Host`. If a proxy has replaced `Host`, a page that calls its own origin has
/// the original in `Origin`, which must then pass the check of `Host`.
fn check_origin(headers: &HeaderMap, host: &str, names: &[String]) -> Result<(), Status> {
    for origin in headers.get_all(ORIGIN) {
        // Both schemes, because a proxy may have ended TLS.
        let origin = origin.to_str().unwrap_or_default();
        let site = origin.strip_prefix("http://").or_else(|| origin.strip_prefix("https://"));
        let problem = match site {
            Some(site) if site.eq_ignore_ascii_case(host) => continue,
            Some(site) if is_same_origin(headers) => match is_own(site, names) {
                true => continue,
                false => "the page's host is not a name of this node; add it to api.http_hosts",
            },
            Some(_) | None => "pages of other sites may not use this API",
        };
        return Err(Refusal::OriginRefused.status(problem));
    }
    Ok(())
}

/// Whether a page has sent the request to its own origin. Browsers say so only over TLS and on
/// loopback. Elsewhere, a custom header proves it: another origin would need a preflight, which fails.
fn is_same_origin(headers: &HeaderMap) -> bool {
    match headers.get(FETCH_SITE) {
        Some(site) => site == "same-origin",
        None => headers.contains_key(SAME_ORIGIN),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_addresses_localhost_or_configured() {
        let names = ["db.example".to_owned()];
        for host in
            ["10.0.0.1", "127.0.0.1:7104", "[::1]", "[::1]:80", "LocalHost:1", "DB.example.:443"]
        {
            assert!(is_own(host, &names), "{host}");
        }
        for host in [
            "",
            ":80",
            "a.db.example",
            "localhost.example",
            "127.0.0.1.example:80",
            "localhost:1@example",
        ] {
            assert!(!is_own(host, &names), "{host}");
        }
    }
}

//! Recognizes the HTTP requests that a web page of another site makes a browser send.
//!
//! `names` are the host names of the port, besides IP addresses and `localhost`.

use std::net::IpAddr;

use tonic::codegen::http::{
    HeaderMap, HeaderName, Request,
    header::{HOST, ORIGIN},
};

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const SAME_ORIGIN: HeaderName = HeaderName::from_static("tombolo-same-origin");

/// What is foreign about a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForeignSite {
    /// The header `Host`, as in DNS rebinding.
    Host,
    /// The host of a page that has called its own origin through a proxy.
    PageHost,
    /// The page that has sent it.
    Origin,
}

/// # Errors
/// If another site can have the name in `Host`.
pub fn check_host<B>(request: &Request<B>, names: &[String]) -> Result<(), ForeignSite> {
    if is_own(host_of(request), names) { Ok(()) } else { Err(ForeignSite::Host) }
}

/// `Origin` must be that of `Host`. If a proxy has replaced `Host`, a page that calls its own origin has
/// the original in `Origin`, which must then pass the check of `Host`.
///
/// # Errors
/// If a page of another site has sent the request.
pub fn check_origin<B>(request: &Request<B>, names: &[String]) -> Result<(), ForeignSite> {
    for origin in request.headers().get_all(ORIGIN) {
        // Both schemes, because a proxy may have ended TLS.
        let origin = origin.to_str().unwrap_or_default();
        match origin.strip_prefix("http://").or_else(|| origin.strip_prefix("https://")) {
            Some(site) if site.eq_ignore_ascii_case(host_of(request)) => {}
            Some(site) if is_same_origin(request.headers()) => {
                if !is_own(site, names) {
                    return Err(ForeignSite::PageHost);
                }
            }
            Some(_) | None => return Err(ForeignSite::Origin),
        }
    }
    Ok(())
}

fn host_of<B>(request: &Request<B>) -> &str {
    // HTTP/2 has it in the URI.
    match request.uri().authority() {
        Some(authority) => authority.as_str(),
        None => request.headers().get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default(),
    }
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

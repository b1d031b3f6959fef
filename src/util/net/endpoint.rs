//! Endpoints as users write them: `HOST:PORT`, or a URL with `http://` or `https://`.

use crate::security::ChannelSecurity;

fn strip_scheme<'a>(endpoint: &'a str, scheme: &str) -> Option<&'a str> {
    let (start, rest) = endpoint.trim().split_at_checked(scheme.len())?;
    start.eq_ignore_ascii_case(scheme).then_some(rest)
}

/// The `HOST:PORT` of an endpoint.
pub fn address_of(endpoint: &str) -> &str {
    let address = strip_scheme(endpoint, "http://").or_else(|| strip_scheme(endpoint, "https://"));
    address.unwrap_or(endpoint.trim()).trim_end_matches('/')
}

/// Checks that connections are encrypted if the endpoint promises it. `http://` promises nothing.
///
/// # Errors
/// The message for the user.
pub fn check_scheme(endpoint: &str, security: &ChannelSecurity) -> Result<(), String> {
    if security.is_encrypted() || strip_scheme(endpoint, "https://").is_none() {
        return Ok(());
    }
    Err(format!("`{endpoint}` needs TLS, but no certificate authority (ca) is set"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_may_have_a_scheme() {
        for endpoint in ["a:1", " http://a:1/ ", "https://a:1", "HTTPS://a:1/"] {
            assert_eq!(address_of(endpoint), "a:1");
            let checked = check_scheme(endpoint, &ChannelSecurity::default());
            assert_eq!(checked.is_err(), endpoint.contains(['s', 'S']), "{endpoint}");
        }
    }
}

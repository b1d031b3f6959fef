//! DNS names and IP addresses in certificates.

use std::fmt::{self, Display, Formatter};
use std::net::IpAddr;
use std::str::FromStr;

use rustls_pki_types::DnsName;
use tombolo_net::{Principal, USER_LABEL};

use crate::Error;

/// A DNS name or an IP address.
///
/// Tombolo verifies the names of nodes and regions, not hosts. Certificates contain hosts for other
/// tools, such as browsers and load balancers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Host {
    Name(String),
    Address(IpAddr),
}

impl FromStr for Host {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        if let Ok(address) = text.parse() {
            return Ok(Self::Address(address));
        }
        let name = text.to_ascii_lowercase();
        match is_dns_name(&name) {
            true => Ok(Self::Name(name)),
            false => Err(Error::Name(format!(
                "invalid host `{text}`: expected a DNS name or an IP address, without a port"
            ))),
        }
    }
}

impl Display for Host {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => f.write_str(name),
            Self::Address(address) => address.fmt(f),
        }
    }
}

impl Host {
    pub(crate) const fn is_address(&self) -> bool {
        matches!(self, Self::Address(_))
    }

    pub(crate) fn is_inside(&self, domain: &str) -> bool {
        match self {
            Self::Name(name) => is_inside(name, domain),
            Self::Address(_) => false,
        }
    }

    /// Checks that the host says nothing about the names of nodes and users.
    ///
    /// Name constraints permit a name with everything below it. A region whose constraints permit
    /// `example.com` could issue certificates for all regions below `db.example.com`.
    pub(crate) fn check(&self, domain: &str) -> Result<(), Error> {
        match self {
            Self::Name(name) if is_inside(name, domain) || is_inside(domain, name) => {
                Err(Error::Name(format!(
                    "invalid host `{name}`: hosts must be outside of the cluster's domain, \
                     {domain}, and not above it"
                )))
            }
            Self::Name(_) | Self::Address(_) => Ok(()),
        }
    }
}

/// Whether `name` is `domain` or below it.
fn is_inside(name: &str, domain: &str) -> bool {
    name.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

fn is_dns_name(name: &str) -> bool {
    !name.ends_with('.') && DnsName::try_from(name).is_ok()
}

pub(crate) fn check_domain(domain: &str) -> Result<(), Error> {
    if is_dns_name(domain) && domain == domain.to_ascii_lowercase() {
        return Ok(());
    }
    Err(Error::Name(format!(
        "invalid domain `{domain}`: expected a DNS name in lower case; each part has at most 63 \
         characters of a-z, 0-9 and -, and does not begin or end with -"
    )))
}

/// The owner's DNS name, if it identifies the owner.
pub(crate) fn dns_name(owner: &Principal, domain: &str) -> Result<String, Error> {
    if matches!(owner, Principal::Node { region, .. } if region == USER_LABEL) {
        return Err(Error::Name(format!(
            "invalid region `{USER_LABEL}`: the names of users are below it; choose another name"
        )));
    }
    let name = owner.dns_name(domain);
    if is_dns_name(&name) && Principal::parse(&name, domain).as_ref() == Some(owner) {
        return Ok(name);
    }
    Err(Error::Name(format!(
        "invalid name `{name}`: each part has 1 to 63 characters of a-z, 0-9 and -, and does not \
         begin or end with -; nodes have numbers from 1"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_a_name_or_an_address() {
        for (text, host) in [
            ("10.0.0.5", Host::Address([10, 0, 0, 5].into())),
            ("::1", Host::Address(std::net::Ipv6Addr::LOCALHOST.into())),
            ("DB1.Example.com", Host::Name("db1.example.com".to_owned())),
            ("localhost", Host::Name("localhost".to_owned())),
        ] {
            assert_eq!(text.parse::<Host>().unwrap(), host);
        }
        for text in ["", "a:7101", "10.0.0.300", "*.example.com", "a b", "a.", "-a", "10.0.0.5/8"] {
            assert!(text.parse::<Host>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_host_inside_or_above_the_domain_is_invalid() {
        for (host, is_valid) in [
            ("example.com", false),
            ("com", false),
            ("db.example.com", false),
            ("node-1.us.db.example.com", false),
            ("www.example.com", true),
            ("mydb.example.com", true),
            ("10.0.0.5", true),
        ] {
            let checked = host.parse::<Host>().unwrap().check("db.example.com");
            assert_eq!(checked.is_ok(), is_valid, "{host}");
        }
    }

    #[test]
    fn names_that_do_not_identify_their_owner_are_invalid() {
        let node = |region: &str, id| Principal::Node { region: region.to_owned(), id };
        assert_eq!(dns_name(&node("eu", 2), "d").unwrap(), "node-2.eu.d");
        for owner in [
            node("user", 1),
            node("eu", 0),
            node("", 1),
            node("-eu", 1),
            node("EU", 1),
            node("eu.us", 1),
            node(&"x".repeat(64), 1),
            Principal::User("a.b".to_owned()),
            Principal::User("*".to_owned()),
        ] {
            assert!(dns_name(&owner, "d").is_err(), "{owner}");
        }
    }
}

//! The names in certificates, which say who their owners are.
//!
//! All are DNS names under the cluster's domain `D`:
//!
//! | owner | names |
//! |---|---|
//! | node 2 of the region `eu` | `node-2.eu.D`, and `eu.D` for callers that accept every node of the region |
//! | user `app` | `app.user.D` |
//!
//! They are subject alternative names of the type DNS, because name constraints of a certificate
//! authority bind only those.

use std::fmt::{self, Display, Formatter};

/// A region cannot have this name, because names of users are below it.
pub const USER_LABEL: &str = "user";
const NODE_PREFIX: &str = "node-";

/// The owner of a certificate.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Principal {
    Node { region: String, id: u64 },
    User(String),
}

impl Principal {
    /// The owner that a name in a certificate identifies. `None` for names of regions, and outside
    /// of `domain`.
    pub fn parse(name: &str, domain: &str) -> Option<Self> {
        let (first, second) = name.strip_suffix(domain)?.strip_suffix('.')?.split_once('.')?;
        if !is_label(first) || !is_label(second) {
            return None;
        }
        if second == USER_LABEL {
            return Some(Self::User(first.to_owned()));
        }
        let id = first.strip_prefix(NODE_PREFIX)?;
        let is_number = !id.starts_with(['0', '+']);
        Some(Self::Node { region: second.to_owned(), id: id.parse().ok().filter(|_| is_number)? })
    }

    /// The name in its certificate.
    pub fn dns_name(&self, domain: &str) -> String {
        match self {
            Self::Node { region, id } => format!("{NODE_PREFIX}{id}.{region}.{domain}"),
            Self::User(name) => format!("{name}.{USER_LABEL}.{domain}"),
        }
    }
}

impl Display for Principal {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node { region, id } => write!(f, "node {id} of region `{region}`"),
            Self::User(name) => write!(f, "user `{name}`"),
        }
    }
}

/// Excludes wildcards, and two spellings of one name.
fn is_label(text: &str) -> bool {
    let is_valid =
        |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_".contains(&byte);
    !text.is_empty() && text.bytes().all(is_valid)
}

/// The name that all nodes of a region have in their certificates.
pub fn region_dns_name(region: &str, domain: &str) -> String {
    format!("{region}.{domain}")
}

/// The domain of a cluster that does not configure another one.
pub fn default_domain(cluster_id: &str) -> String {
    format!("{cluster_id}.tombolo.internal")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_identifies_a_node_or_a_user() {
        let domain = default_domain("shop");
        let node = Principal::Node { region: "eu".to_owned(), id: 12 };
        assert_eq!(node.dns_name(&domain), "node-12.eu.shop.tombolo.internal");
        let user = Principal::User("app".to_owned());
        assert_eq!(user.dns_name(&domain), "app.user.shop.tombolo.internal");
        for principal in [node, user] {
            assert_eq!(Principal::parse(&principal.dns_name(&domain), &domain), Some(principal));
        }
    }

    #[test]
    fn other_names_identify_nobody() {
        for name in [
            "eu.d",
            "d",
            "node-1.eu.other",
            "node-1.eu.xd",
            "node-1.a.eu.d",
            "node-x.eu.d",
            "node-+1.eu.d",
            "node-01.eu.d",
            "db.eu.d",
            ".user.d",
            "*.user.d",
            "App.user.d",
        ] {
            assert_eq!(Principal::parse(name, "d"), None, "{name}");
        }
    }
}

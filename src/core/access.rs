//! Access control: decides what a caller may do.
//!
//! A [`Grant`] allows one [`Verb`], for data in one namespace or in all, and for the keys with a
//! prefix. Roles are sets of grants, users have roles, and tokens act for their owner
//! ([`policy`]).
//!
//! Invariants:
//! * What no grant allows is forbidden.
//! * A range of keys is allowed exactly if all of its keys are. Callers refuse the others; they
//!   never reduce a request to its allowed part.
//! * Concurrent versions of an entry merge into one that allows only what each of them allows.
//!
//! Not here: the stored format ([`crate::catalog`]), and who sent a request (`tombolo-service`).

pub mod policy;
pub mod secret;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::{
    codec::{fields, variants},
    element::prefix_end,
    id::NamespaceId,
};

pub use policy::{AccessPolicy, Role, Token, TokenError, User};
pub use secret::{Secret, TokenId};

/// Most grants of a role or token, and most roles of a user.
pub const GRANTS_MAX: usize = 256;

/// What a grant allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verb {
    /// Read keys.
    Read,
    /// Write keys. Does not include reading them.
    Write,
    /// See the state of nodes, shards, regions and links, and metrics.
    Observe,
    /// Control links, repairs and nodes. Includes [`Verb::Observe`].
    Operate,
    /// Make and follow backups. Includes [`Verb::Observe`]. Needs [`crate::level::BACKUP_GRANTS`].
    Backup,
    /// Everything, because an administrator can change any grant.
    Admin,
}

impl Verb {
    /// No verb includes a later one.
    pub const ALL: [Self; 6] =
        [Self::Read, Self::Write, Self::Observe, Self::Operate, Self::Backup, Self::Admin];

    /// The name in output, errors and commands.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Observe => "observe",
            Self::Operate => "operate",
            Self::Backup => "backup",
            Self::Admin => "admin",
        }
    }

    /// Whether its grants have a namespace and a prefix. The others concern the whole cluster.
    pub const fn is_for_keys(self) -> bool {
        matches!(self, Self::Read | Self::Write)
    }

    /// Whether a grant of this verb also allows `other`.
    pub const fn includes(self, other: Self) -> bool {
        match self {
            Self::Admin => true,
            Self::Operate => matches!(other, Self::Operate | Self::Observe),
            Self::Backup => matches!(other, Self::Backup | Self::Observe),
            Self::Read => matches!(other, Self::Read),
            Self::Write => matches!(other, Self::Write),
            Self::Observe => matches!(other, Self::Observe),
        }
    }
}

variants!(Verb { 1 = Read, 2 = Write, 3 = Observe, 4 = Operate, 5 = Admin, 6 = Backup });

/// Allows one verb.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Grant {
    pub verb: Verb,
    /// By number, because names are reused. `None` stands for every namespace, except those of the
    /// system.
    pub namespace: Option<NamespaceId>,
    /// The first bytes of the keys; empty for all keys.
    pub prefix: Bytes,
}

fields!(Grant { verb, namespace, prefix });

impl Grant {
    /// A grant for the whole cluster: all keys of all namespaces, if the verb is for keys.
    pub const fn everywhere(verb: Verb) -> Self {
        Self { verb, namespace: None, prefix: Bytes::new() }
    }

    /// Whether the verb can have this namespace and prefix. Other grants allow nothing.
    pub fn is_valid(&self) -> bool {
        self.verb.is_for_keys() || (self.namespace.is_none() && self.prefix.is_empty())
    }

    /// Whether this grant allows everything that `other` allows.
    fn includes(&self, other: &Self) -> bool {
        self.verb.includes(other.verb)
            && (self.namespace.is_none() || self.namespace == other.namespace)
            && other.prefix.starts_with(&self.prefix)
    }

    /// The grant for everything that both allow; `None` if there is nothing.
    fn intersect(&self, other: &Self) -> Option<Self> {
        let is_in_both = |&verb: &Verb| self.verb.includes(verb) && other.verb.includes(verb);
        let verb = Verb::ALL.into_iter().rfind(is_in_both)?;
        let namespace = match (self.namespace, other.namespace) {
            (Some(left), Some(right)) if left != right => return None,
            (left, right) => left.or(right),
        };
        let (short, long) = if self.prefix.len() <= other.prefix.len() {
            (&self.prefix, &other.prefix)
        } else {
            (&other.prefix, &self.prefix)
        };
        long.starts_with(short).then(|| Self { verb, namespace, prefix: long.clone() })
    }
}

/// What both sets of grants allow.
fn intersect(left: &BTreeSet<Grant>, right: &BTreeSet<Grant>) -> BTreeSet<Grant> {
    let pairs = left.iter().flat_map(|left| right.iter().map(move |right| left.intersect(right)));
    Grants::new(pairs.flatten()).0.into_iter().collect()
}

/// Everything that a caller may do: a set of grants that is fast to search.
///
/// Sorted, and without grants that a previous one of the same verb and namespace includes. So the
/// only grant that can allow a key is the last one that is not after it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grants(Vec<Grant>);

impl Grants {
    /// Ignores invalid grants.
    pub fn new(grants: impl IntoIterator<Item = Grant>) -> Self {
        let mut grants: Vec<Grant> = grants.into_iter().filter(Grant::is_valid).collect();
        grants.sort_unstable();
        grants.dedup_by(|next, kept| kept.includes(next));
        Self(grants)
    }

    /// The grants, in order.
    pub fn iter(&self) -> impl Iterator<Item = &Grant> {
        self.0.iter()
    }

    /// The grant that allows a verb in the whole cluster.
    pub fn for_cluster(&self, verb: Verb) -> Option<&Grant> {
        Verb::ALL
            .into_iter()
            .filter(|granted| granted.includes(verb))
            .find_map(|granted| self.find(granted, None, b""))
    }

    /// The grant that allows a verb for a key. Only administrators have access to the system's own
    /// namespaces.
    pub fn for_key(&self, verb: Verb, namespace: NamespaceId, key: &[u8]) -> Option<&Grant> {
        if namespace.is_system() {
            return self.for_cluster(Verb::Admin);
        }
        if !verb.is_for_keys() {
            return self.for_cluster(verb);
        }
        self.find(verb, None, key)
            .or_else(|| self.find(verb, Some(namespace), key))
            .or_else(|| self.for_cluster(Verb::Admin))
    }

    /// The first key from `start` up to but excluding `end` for which no grant allows the verb.
    /// `None` if the whole range is allowed. Without `end`, the range is unbounded.
    pub fn first_forbidden(
        &self,
        verb: Verb,
        namespace: NamespaceId,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Option<Bytes> {
        let mut next = start.to_vec();
        while end.is_none_or(|end| &next[..] < end) {
            match self.for_key(verb, namespace, &next) {
                None => return Some(next.into()),
                // Continues after the keys of the grant. If there are none, all others are allowed.
                Some(grant) => next = prefix_end(&grant.prefix)?,
            }
        }
        None
    }

    /// Whether some key in some namespace is allowed, or for other verbs, the cluster.
    pub fn has(&self, verb: Verb) -> bool {
        self.0.iter().any(|grant| grant.verb.includes(verb))
    }

    /// Whether a verb is allowed for some key in a namespace.
    pub fn has_in(&self, verb: Verb, namespace: NamespaceId) -> bool {
        let is_in = |grant: &Grant| grant.namespace.is_none_or(|granted| granted == namespace);
        if namespace.is_system() {
            return self.for_cluster(Verb::Admin).is_some();
        }
        self.0.iter().any(|grant| grant.verb.includes(verb) && is_in(grant))
    }

    fn find(&self, verb: Verb, namespace: Option<NamespaceId>, key: &[u8]) -> Option<&Grant> {
        let position = (verb, namespace, key);
        let after =
            self.0.partition_point(|it| (it.verb, it.namespace, &it.prefix[..]) <= position);
        let last = self.0.get(after.checked_sub(1)?)?;
        let is_for_key = (last.verb, last.namespace) == (verb, namespace);
        (is_for_key && key.starts_with(&last.prefix)).then_some(last)
    }
}

/// Whether `name` can be the name of a user or role: a DNS label, because certificates contain the
/// names of users.
pub fn is_name(name: &str) -> bool {
    let is_valid =
        |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_valid)
}

/// Maximum length of the name of a user or role.
pub const NAME_BYTES_MAX: usize = 63;

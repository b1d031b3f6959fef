//! Which regions can serve a call, according to a namespace's policy. Pure.

use crate::error::Error;
use bytes::Bytes;
use tombolo_proto::v1;

/// What a call needs from its region.
#[derive(Clone, Debug)]
pub(crate) enum Purpose {
    /// A read that any holder can serve.
    Read,
    /// A read that prefers the region to which writes of this key go, so that it sees them.
    Latest(Bytes),
    /// A read whose meaning depends on the region, so that it cannot continue in another.
    Regional,
    /// A write with a request id.
    Write { key: Bytes, is_conditional: bool },
}

/// The parts of a namespace and its policy that decide where calls go.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Placement {
    pub(super) id: u32,
    pub(super) rule: v1::Rule,
    version: u64,
    /// `None` if all regions hold the namespace.
    holders: Option<Vec<String>>,
    homes: Vec<v1::Home>,
    /// Whether other holders forward writes to the home.
    forwards: bool,
}

impl Placement {
    pub(super) fn of(namespace: v1::Namespace) -> Self {
        let (id, rule, version) = (namespace.id, namespace.rule(), namespace.policy_version);
        let policy = namespace.policy.unwrap_or_default();
        let holders = policy.regions.filter(|regions| !regions.all).map(|regions| regions.names);
        let writes = policy.writes.unwrap_or_default();
        let forwards = writes.elsewhere() != v1::Elsewhere::Refuse;
        Self { id, rule, version, holders, homes: writes.homes, forwards }
    }

    /// The same, with the holders that an error has named.
    pub(super) fn with_holders(&self, holders: Vec<String>) -> Self {
        Self { holders: Some(holders), ..self.clone() }
    }

    /// The same, with the home that an error has named for the keys of one call.
    pub(super) fn with_home(&self, region: String) -> Self {
        Self { homes: vec![v1::Home { region, ..Default::default() }], ..self.clone() }
    }

    /// Whether this comes from a region that has not received what `other` has.
    pub(super) fn is_older_than(&self, other: &Self) -> bool {
        (self.id, self.version) < (other.id, other.version)
    }

    pub(super) fn is_held_by(&self, region: &str) -> bool {
        self.holders.as_ref().is_none_or(|holders| holders.iter().any(|it| it == region))
    }

    /// The home of the call's key.
    pub(super) fn home(&self, purpose: &Purpose) -> Option<&str> {
        let (Purpose::Latest(key) | Purpose::Write { key, .. }) = purpose else { return None };
        let homes = self.homes.iter().filter(|home| key.starts_with(&home.prefix));
        homes.max_by_key(|home| home.prefix.len()).map(|home| home.region.as_str())
    }

    /// The positions in `listed` of the regions that can serve a call, best first.
    pub(super) fn candidates(&self, listed: &[&str], purpose: &Purpose) -> Vec<usize> {
        let home = self.home(purpose);
        let mut found: Vec<_> =
            (0..listed.len()).filter(|&it| self.is_held_by(listed[it])).collect();
        found.sort_by_key(|&index| home != Some(listed[index]));
        match purpose {
            Purpose::Write { .. } if home.is_some() && !self.forwards => {
                found.retain(|&index| home == Some(listed[index]));
            }
            Purpose::Regional => found.truncate(1),
            Purpose::Write { .. } | Purpose::Latest(_) | Purpose::Read => {}
        }
        found
    }

    /// Whether a write of unknown outcome may be sent to another region, which may execute it again.
    /// A duplicate on a bounded counter cannot always be reverted, and without a home, another region
    /// evaluates checks on other data.
    pub(super) fn may_repeat_elsewhere(&self, purpose: &Purpose) -> bool {
        let is_conditional = matches!(purpose, Purpose::Write { is_conditional: true, .. });
        self.rule != v1::Rule::Bounded && (!is_conditional || self.home(purpose).is_some())
    }

    /// The error for a call without candidates.
    pub(super) fn refusal(&self, namespace: &str, listed: &[&str], purpose: &Purpose) -> Error {
        match self.home(purpose) {
            Some(home) if listed.iter().any(|region| self.is_held_by(region)) => {
                let text = format!(
                    "only region `{home}` may write this key of namespace `{namespace}`, but the \
                     client may use only {}",
                    listed.join(", ")
                );
                Error::refused("NOT_HOME", text).with_metadata("home", home)
            }
            Some(_) | None => self.not_holder(namespace, listed),
        }
    }

    /// The error if none of the `listed` regions is a holder.
    pub(super) fn not_holder(&self, namespace: &str, listed: &[&str]) -> Error {
        let holders = self.holders.as_deref().unwrap_or_default();
        let text = format!(
            "namespace `{namespace}` is held by {}, but the client may use only {}",
            holders.join(", "),
            listed.join(", ")
        );
        Error::refused("NOT_HOLDER", text).with_metadata("holders", &holders.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LISTED: [&str; 3] = ["us", "eu", "ap"];

    fn placement(holders: &[&str], homes: &[(&'static str, &str)]) -> Placement {
        let home = |&(prefix, region): &(&'static str, &str)| v1::Home {
            prefix: prefix.into(),
            region: region.to_owned(),
        };
        let holders = holders.iter().map(|&name| name.to_owned()).collect();
        let all = Placement::of(v1::Namespace::default());
        Placement { homes: homes.iter().map(home).collect(), ..all.with_holders(holders) }
    }

    fn write(key: &'static str, is_conditional: bool) -> Purpose {
        Purpose::Write { key: key.into(), is_conditional }
    }

    #[test]
    fn holders_are_used_in_the_order_of_the_list_after_the_home_of_the_longest_prefix() {
        let all = Placement::of(v1::Namespace::default());
        assert_eq!(all.candidates(&LISTED, &write("k", false)), [0, 1, 2]);
        let held = placement(&["ap", "eu", "uk"], &[("", "ap"), ("e/", "eu"), ("e/u/", "uk")]);
        assert_eq!(held.candidates(&LISTED, &Purpose::Read), [1, 2]);
        assert_eq!(held.candidates(&LISTED, &Purpose::Regional), [1]);
        assert_eq!(held.candidates(&LISTED, &Purpose::Latest("k".into())), [2, 1]);
        assert_eq!(held.candidates(&LISTED, &write("e/1", false)), [1, 2]);
        assert_eq!(held.candidates(&LISTED, &write("e/u/1", false)), [1, 2]);

        let refusing = Placement { forwards: false, ..held };
        assert_eq!(refusing.candidates(&LISTED, &write("k", false)), [2]);
        assert!(refusing.candidates(&LISTED, &write("e/u/1", false)).is_empty());
        let error = refusing.refusal("n", &LISTED, &write("e/u/1", false));
        assert_eq!(error.reason(), Some("NOT_HOME"));
        assert_eq!(refusing.refusal("n", &["us"], &Purpose::Read).reason(), Some("NOT_HOLDER"));
    }

    #[test]
    fn bounded_counters_and_checks_without_a_home_are_not_repeated_elsewhere() {
        let (any, homed) = (placement(&LISTED, &[]), placement(&LISTED, &[("", "eu")]));
        assert!(any.may_repeat_elsewhere(&write("k", false)));
        assert!(!any.may_repeat_elsewhere(&write("k", true)));
        assert!(homed.may_repeat_elsewhere(&write("k", true)));
        let bounded = Placement { rule: v1::Rule::Bounded, ..any };
        assert!(!bounded.may_repeat_elsewhere(&write("k", false)));
    }
}

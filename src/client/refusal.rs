//! The errors that a namespace's policy or the rule `bounded` causes, as a type.

use crate::config::RegionEndpoints;
use crate::error::{Detail, Error};

/// Why a namespace's policy, or a bounded counter, does not allow a call: see
/// [`Error::policy_refusal`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PolicyRefusal {
    /// `NOT_HOLDER`: only these regions hold the namespace. Their endpoints may be unknown.
    NotHolder { holders: Vec<RegionEndpoints> },
    /// `NOT_HOME`: only this region may write the key. Its endpoints may be unknown.
    NotHome { home: RegionEndpoints },
    /// `HOME_MOVING`: the new home did not open before the deadline.
    HomeMoving,
    /// `CROSS_HOME_BATCH`: the keys of a commit have different homes.
    CrossHomeBatch,
    /// `REGION_ISOLATED`: the region is cut off from most holders, and only serves reads.
    RegionIsolated,
    /// `COUNTER_INSUFFICIENT`: the counter is less than the subtraction.
    CounterInsufficient,
    /// `RIGHTS_UNAVAILABLE`: the counter is large enough, but other regions have the rights to it.
    RightsUnavailable,
    /// `QUOTA_EXCEEDED`: the namespace has no room for more bytes or keys in this region.
    QuotaExceeded,
}

impl Error {
    /// The cause, if the last attempt was refused because of a policy or a bounded counter. An earlier
    /// attempt may still have been applied: see [`outcome_unknown`](Self::outcome_unknown).
    ///
    /// ```no_run
    /// # async fn example(stock: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
    /// use tombolo_client::PolicyRefusal;
    ///
    /// match stock.add("lemons", -3).await {
    ///     Ok(_) => println!("sold"),
    ///     Err(error) if error.policy_refusal() == Some(PolicyRefusal::CounterInsufficient) => {
    ///         println!("sold out");
    ///     }
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(()) }
    /// ```
    pub fn policy_refusal(&self) -> Option<PolicyRefusal> {
        let detail = self.detail()?;
        Some(match detail.reason.as_deref()? {
            "NOT_HOLDER" => {
                let holders = items(metadata(detail, "holders")).map(|name| region(detail, name));
                PolicyRefusal::NotHolder { holders: holders.collect() }
            }
            "NOT_HOME" => PolicyRefusal::NotHome { home: region(detail, metadata(detail, "home")) },
            "HOME_MOVING" => PolicyRefusal::HomeMoving,
            "CROSS_HOME_BATCH" => PolicyRefusal::CrossHomeBatch,
            "REGION_ISOLATED" => PolicyRefusal::RegionIsolated,
            "COUNTER_INSUFFICIENT" => PolicyRefusal::CounterInsufficient,
            "RIGHTS_UNAVAILABLE" => PolicyRefusal::RightsUnavailable,
            "QUOTA_EXCEEDED" => PolicyRefusal::QuotaExceeded,
            _ => return None,
        })
    }
}

fn metadata<'a>(detail: &'a Detail, name: &str) -> &'a str {
    detail.metadata.get(name).map_or("", String::as_str)
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// A region with its part of the metadata `addresses`: `REGION=HOST:PORT,...;REGION=...`.
fn region(detail: &Detail, name: &str) -> RegionEndpoints {
    let mut regions = metadata(detail, "addresses").split(';').filter_map(|it| it.split_once('='));
    let addresses = regions.find(|(region, _)| *region == name).map_or("", |(_, list)| list);
    RegionEndpoints::new(name, items(addresses))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holders_are_returned_with_the_addresses_that_are_known() {
        let error = Error::refused("NOT_HOLDER", "no")
            .with_metadata("holders", "ap,eu")
            .with_metadata("addresses", "eu=a:1,b:2;us=c:3");
        let ap = RegionEndpoints { name: "ap".into(), endpoints: Vec::new() };
        let holders = vec![ap, RegionEndpoints::new("eu", ["a:1", "b:2"])];
        assert_eq!(error.policy_refusal(), Some(PolicyRefusal::NotHolder { holders }));
        assert_eq!(Error::refused("KEY_BUSY", "no").policy_refusal(), None);
    }
}

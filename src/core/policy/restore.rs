//! The policy with which a new cluster restores a namespace.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Account, Author, Epoch, EpochKind, FailoverMode, Homes, NamespacePolicy, Settings, Version,
    Writers,
};
use crate::{hlc::HybridTime, id::Actor, record::Rule};

impl NamespacePolicy {
    /// The policy that follows that of a backup in the cluster that `local` begins. It is the only
    /// holder and home, unless all regions hold or write. A namespace whose data is missing gets no holder,
    /// so that nobody takes it for empty. `None` if no version or epoch can follow.
    pub fn after_restore(
        &self,
        (local, time): (Actor, HybridTime),
        rule: Rule,
        has_data: bool,
    ) -> Option<Self> {
        let Self { version, writers } = self;
        let mut settings = Settings { failover: FailoverMode::Manual, ..version.settings.clone() };
        if !has_data {
            settings.regions = Some(BTreeSet::new());
        } else if settings.regions.is_some() {
            settings.regions = Some([local.region].into());
        }
        let has_home = has_data && !writers.homes.is_any();
        // New writes must win against the restored ones, whose epochs are at most the former.
        let epoch = match writers.epoch {
            Epoch::ZERO => Epoch::ZERO,
            last => Some(last.next(EpochKind::Planned, local.region)).filter(|&it| last < it)?,
        };
        let mut heirs = BTreeMap::new();
        if has_data && rule == Rule::Bounded {
            // The rights in a backup are those of an ended incarnation of the region that restores it.
            let ended = Actor { incarnation: local.incarnation.saturating_sub(1), ..local };
            heirs.insert(Account::all_up_to(ended), Account { actor: local, since: 0 });
        }
        let comment = match has_data {
            true => "restored in a new cluster",
            false => "restored in a new cluster, from a backup that lacks the data",
        };
        let region = local.region;
        let homes = if has_home { Homes::one(region) } else { Homes::default() };
        let next = Version {
            namespace: version.namespace,
            created: version.created,
            number: version.number.checked_add(1)?,
            author: Author { region, time, comment: comment.to_owned(), ..Author::NONE },
            settings,
            added: BTreeMap::new(),
            leavers: BTreeMap::new(),
            writers: Writers { epoch, homes, ..Writers::default() },
            failover_switched: 0,
            heirs,
        };
        Some(Self::new(next, None))
    }
}

//! Heirs: the accounts that take over the rights of ended ones ([`crate::bounded`]).
//!
//! A key of [`Version::heirs`] is the account of a leaver, or stands for all other accounts of a region
//! up to an incarnation: the catalog does not know which of these exist.
//!
//! Invariants:
//! * An account has at most one heir, and keeps it.
//! * A shard uses an account only if it has all of that account's writes, and uses its heir, too. An heir
//!   that has ended may have spent the inheritance, and only its own balance shows that.

use std::collections::BTreeSet;

use super::{Account, Author, Planner, PolicyError, Recorded, Stage, Standing, Version};
use crate::{
    id::{Actor, RegionId},
    members::Members,
    record::Rule,
};

impl Account {
    /// Stands for all accounts of `ended`, and of the earlier incarnations of its region.
    pub const fn all_up_to(ended: Actor) -> Self {
        Self { actor: ended, since: u64::MAX }
    }

    /// Whether this stands for [all accounts up to an incarnation](Self::all_up_to).
    pub const fn is_range(self) -> bool {
        self.since == u64::MAX
    }
}

impl Version {
    /// The entry of [`heirs`](Self::heirs) that applies to an account: its key, and the heir.
    pub fn heir_entry(&self, account: Account) -> Option<(Account, Account)> {
        let mut of_region = self
            .heirs
            .range(account..)
            .take_while(|(it, _)| it.actor.region == account.actor.region);
        let entry = of_region.find(|&(&ended, _)| ended == account || ended.is_range());
        entry.map(|(&ended, &heir)| (ended, heir))
    }

    /// The account that the rights of an account reach in the end; itself if it has no heir.
    pub fn last_heir(&self, account: Account) -> Account {
        self.succession(account).last().map_or(account, |(_, heir)| heir)
    }

    /// The entries that lead from an account to its last heir.
    fn succession(&self, account: Account) -> impl Iterator<Item = (Account, Account)> {
        let next = |&(_, heir): &(Account, Account)| self.heir_entry(heir);
        std::iter::successors(self.heir_entry(account), next).take(self.heirs.len())
    }
}

impl Recorded {
    /// Whether the balance of an account is part of this shard's rights: it is the region's own, or the
    /// shard has inherited every account from it to the region's own.
    pub fn uses(&self, account: Account) -> bool {
        let version = self.version();
        let last = version.last_heir(account);
        self.account() == Some(last)
            && version.heir_entry(last).is_none()
            && version.succession(account).all(|(ended, _)| self.inherited.contains(&ended))
    }
}

impl Planner<'_> {
    /// The version that gives the rights of a region's lost incarnations to `heir`, or to any holder;
    /// `None` if they already have heirs. In a cluster that began with a restore, the rights in the
    /// backup are those of a lost incarnation of the region that has restored it.
    ///
    /// # Errors
    /// See [`PolicyError`].
    pub fn reclaim(
        &self,
        lost: RegionId,
        heir: Option<RegionId>,
        author: Author,
    ) -> Result<Option<Version>, PolicyError> {
        let (present, name) = (&self.present.version, self.name(lost));
        if self.namespace.rule != Rule::Bounded {
            let rule = self.namespace.rule.name();
            let text = format!("only the rule `bounded` has rights, but the rule is `{rule}`");
            return Err(PolicyError::Invalid(text));
        }
        let members: Members = [(lost, self.member(lost))].into_iter().collect();
        let Some(ended) = members.last_ended(lost).map(Account::all_up_to) else {
            return Err(PolicyError::Invalid(format!(
                "region `{name}` still uses its rights; if it is lost, first run `tombolo ctl region \
                 fence {name}`"
            )));
        };
        if present.heir_entry(ended).is_some() {
            return Ok(None);
        }
        let writers = self.present.writers.clone();
        let mut next = Version { number: present.number + 1, author, writers, ..present.clone() };
        let candidates = match heir {
            Some(heir) if !present.holds(heir) || !self.is_present(heir) => {
                return Err(PolicyError::Invalid(format!(
                    "region `{}` cannot be the heir: it does not hold the namespace, or is fenced",
                    self.name(heir)
                )));
            }
            Some(heir) => [heir].into(),
            None => self.holders(&present.settings),
        };
        let Some(heir) = self.first_heir(&next, &candidates) else {
            let text =
                "the heir must be a holder that has confirmed that it has all data".to_owned();
            return Err(PolicyError::Busy { text, regions: candidates });
        };
        next.heirs.insert(ended, heir);
        Ok(Some(next))
    }

    /// Names an heir for each region that `next` removes. A removal leaves a confirmed holder.
    pub(super) fn appoint_heirs(&self, next: &mut Version, leavers: &BTreeSet<RegionId>) {
        if self.namespace.rule != Rule::Bounded {
            return;
        }
        let Some(heir) = self.first_heir(next, &self.holders(&next.settings)) else { return };
        for leaver in leavers.iter().filter_map(|&region| self.account(region)) {
            if next.heir_entry(leaver).is_none() {
                next.heirs.insert(leaver, heir);
            }
        }
    }

    /// The account of the first of these holders that has confirmed that it has all data.
    fn first_heir(&self, next: &Version, holders: &BTreeSet<RegionId>) -> Option<Account> {
        let confirmed = holders.iter().filter(|&&region| self.is_holding(region));
        confirmed.filter_map(|&it| self.account(it)).find(|&it| next.heir_entry(it).is_none())
    }

    /// The present account of a holder.
    fn account(&self, region: RegionId) -> Option<Account> {
        let actor = Actor { region, incarnation: self.member(region).incarnation };
        Some(Account { actor, since: self.present.version.held_since(region)? })
    }
}

impl Standing<'_> {
    /// The regions with an ended incarnation that may have had rights, and has no heir.
    pub fn unclaimed(&self) -> BTreeSet<RegionId> {
        let version = self.recorded.version();
        let has_ended = |&actor: &Actor| {
            self.members.last_ended(actor.region).is_some_and(|it| it.is_or_follows(actor))
        };
        let has_heir = |&actor: &Actor| {
            let since = version.held_since(actor.region);
            version.heir_entry(Account { actor, since: since.unwrap_or(u64::MAX) }).is_some()
                || (since.is_none() && version.heirs.keys().any(|it| it.actor == actor))
        };
        // A holder may have been given rights without writing.
        let holders = self.holders().into_iter().filter(|&it| self.of(it).is_some());
        let writers = self.frontier.iter().map(|(actor, _)| actor);
        let owners = writers.chain(holders.map(|it| self.members.actor(it)));
        owners.filter(|it| has_ended(it) && !has_heir(it)).map(|it| it.region).collect()
    }

    /// An ended account whose rights this shard may begin to use.
    pub(super) fn next_inheritance(&self) -> Option<Account> {
        let recorded = self.recorded;
        let is_due = |&(&ended, &heir): &(&Account, &Account)| {
            !recorded.inherited.contains(&ended) && recorded.uses(heir) && self.has_all_of(ended)
        };
        recorded.version().heirs.iter().find(is_due).map(|(&ended, _)| ended)
    }

    /// Whether this shard has all writes of an ended account that will ever arrive.
    fn has_all_of(&self, ended: Account) -> bool {
        let (version, Account { actor, since }) = (self.recorded.version(), ended);
        if ended.is_range() || !self.members.admits(actor) {
            return self.closed.iter().any(|it| it.is_or_follows(actor));
        }
        // A region is added again only after every holder has covered its cut.
        let has_returned = |next: Account| next.actor == actor && !next.is_range();
        let mut later = version.heirs.keys().filter(|it| since < it.since);
        if version.held_since(actor.region) > Some(since) || later.any(|&it| has_returned(it)) {
            return true;
        }
        let left = version.leavers.get(&actor.region);
        left.zip(self.of(actor.region)).is_some_and(|(&left, it)| {
            let is_covered = it.stage == Stage::Leaving && self.frontier.covers_all(&it.cut);
            left <= it.stamp.version && (is_covered || it.stage == Stage::Absent)
        })
    }
}

//! Why a namespace cannot be written or read as its policy intends, from the view of one region. In each
//! text, the remedy follows a semicolon.
//!
//! Not here: faults that stop all namespaces of a region, such as a full disk (`rules`).

#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, time::Duration};

use tombolo_proto::{
    internal::v1::NamespaceFaults,
    v1::{self, Membership, Problem, ProblemSubject, RegionState, Severity},
};

use crate::{code::Code, show::show_state};

/// A move or a copy that nothing is known to block is only a warning for this long.
const PATIENCE: Duration = Duration::from_secs(60);

/// The problems of a region that affect every namespace that it holds.
const OF_HOLDERS: [Code; 11] = [
    Code::DiskLow,
    Code::ClockOutside,
    Code::ShardNoLeader,
    Code::RegionUnreachable,
    Code::RegionJoining,
    Code::RegionRecovering,
    Code::RegionRegressed,
    Code::RegionFenced,
    Code::LinkPaused,
    Code::LinkStalled,
    Code::LinkDown,
];

/// What one region knows about a namespace with a policy.
#[derive(Clone, Debug, Default)]
pub struct NamespaceFacts<'a> {
    pub name: &'a str,
    /// The reply to `ListRegions`.
    pub regions: &'a [v1::Region],
    /// With fenced and removed ones.
    pub holders: BTreeSet<String>,
    /// Empty if every holder may write.
    pub homes: BTreeSet<String>,
    /// The holders that have reported that they lack data.
    pub incomplete: BTreeSet<String>,
    /// The homes that have not reported the present epoch.
    pub uninformed: BTreeSet<String>,
    pub is_authenticated: bool,
    pub fails_over: bool,
    pub is_bounded: bool,
    /// What the nodes of this region have found.
    pub faults: Vec<&'a NamespaceFaults>,
}

/// Whether a problem is that of a namespace, or of its holders.
pub fn concerns(problem: &Problem, namespace: &str, is_holder: impl Fn(&str) -> bool) -> bool {
    problem.subject.as_ref().is_some_and(|it| {
        let are_holders =
            is_holder(&it.region) && (it.peer_region.is_empty() || is_holder(&it.peer_region));
        it.namespace == namespace || (are_holders && OF_HOLDERS.iter().any(|it| it.is_of(problem)))
    })
}

/// Makes an error of a move or a copy that has lasted too long.
pub fn escalate(problem: &mut Problem, age: Duration) {
    let is_change = Code::HomeMoving.is_of(problem) || Code::NamespaceSeeding.is_of(problem);
    if is_change && PATIENCE <= age {
        problem.set_severity(problem.severity().max(Severity::Error));
    }
}

impl<'a> NamespaceFacts<'a> {
    /// All problems and warnings. None has a `since_time`.
    pub fn problems(&self) -> Vec<Problem> {
        let Some(local) = self.regions.iter().find(|it| it.local) else { return Vec::new() };
        let own = local.name.as_str();
        let mut problems = Vec::new();
        if self.has(|it| it.lacks_encryption) && !is_excluded(local) {
            // It also keeps a region from becoming active.
            problems.push(self.not_encrypted(own));
        } else if local.membership() != Membership::Active {
            // Its policies may be outdated, and its membership is the problem.
        } else if !self.is_authenticated {
            problems.push(self.unauthenticated(own));
        } else if self.among(&self.holders).all(is_excluded) {
            problems.push(self.no_holder());
        } else if !self.holders.contains(own) {
            problems.extend(self.out_of_reach(own));
        } else {
            problems.extend(self.seeding(own));
            problems.extend(self.among(&self.homes).filter_map(|it| self.lost_home(it)));
            problems.extend(self.only_holder(own));
            problems.extend(self.moving(own));
            problems.extend(self.isolated(own));
            problems.extend(self.full_quota(own));
            problems.extend(self.missing_file(own));
            problems.extend(self.regions.iter().filter_map(|it| self.stranded_rights(it)));
        }
        for problem in &mut problems {
            own.clone_into(&mut problem.reporter_region);
        }
        problems
    }

    fn among(&self, names: &BTreeSet<String>) -> impl Iterator<Item = &'a v1::Region> {
        self.regions.iter().filter(|it| names.contains(&it.name))
    }

    fn has(&self, fault: impl Fn(&NamespaceFaults) -> bool) -> bool {
        self.faults.iter().any(|it| fault(it))
    }

    fn problem(&self, code: Code, region: &str, text: String) -> Problem {
        let (region, namespace) = (region.to_owned(), self.name.to_owned());
        code.problem(ProblemSubject { region, namespace, ..Default::default() }, text)
    }

    /// The command that replaces a home.
    fn failover(&self, home: &str) -> String {
        let from = if self.homes.len() > 1 { format!(" --from {home}") } else { String::new() };
        format!("`tombolo ctl namespace failover {}{from}`", self.name)
    }

    fn unauthenticated(&self, own: &str) -> Problem {
        let text = format!(
            "region {own} cannot read or authenticate the policy of namespace {}, and does not carry \
             it out; give all regions the same cluster key and release",
            self.name
        );
        self.problem(Code::PolicyUnreadable, own, text)
    }

    fn not_encrypted(&self, own: &str) -> Problem {
        let text = format!(
            "namespace {} requires encryption, so region {own} neither receives nor writes it; replace \
             the nodes that `tombolo ctl encryption status` does not show as encrypted",
            self.name
        );
        self.problem(Code::HolderNotEncrypted, own, text)
    }

    /// If no other region is left at all, the region has this problem instead.
    fn only_holder(&self, own: &str) -> Option<Problem> {
        let text = single_copy(
            self.among(&self.holders),
            &format!("new writes to namespace {}", self.name),
        )?;
        single_copy(self.regions.iter(), "")
            .is_none()
            .then(|| self.problem(Code::SingleCopy, own, text))
    }

    fn no_holder(&self) -> Problem {
        let fenced = self.among(&self.holders).find(|it| it.membership() == Membership::Fenced);
        let remedy = fenced.map_or_else(|| RESTORE.to_owned(), remedy);
        let text = format!("namespace {} has no holder left; {remedy}", self.name);
        // All regions name the same subject.
        let region = fenced.or(self.regions.first()).map_or("", |it| &it.name);
        self.problem(Code::NamespaceNoHolder, region, text)
    }

    /// Holders that can be reached report their own problems.
    fn out_of_reach(&self, own: &str) -> Option<Problem> {
        let holders = Vec::from_iter(self.among(&self.holders).filter(|it| !is_excluded(it)));
        let first = holders.first().filter(|_| holders.iter().all(|it| is_lost(it)))?;
        let (name, states, remedy) = (self.name, states(&holders), remedy(first));
        let text =
            format!("region {own} reaches no holder of namespace {name}: {states}; {remedy}");
        Some(self.problem(Code::NamespaceUnreachable, &first.name, text))
    }

    fn seeding(&self, own: &str) -> Option<Problem> {
        if !self.has(|it| it.incomplete) {
            return None;
        }
        let refusal = format!("region {own} does not serve namespace {}", self.name);
        let others = Vec::from_iter(self.among(&self.holders).filter(|it| !it.local));
        let has_source =
            others.iter().any(|it| !is_lost(it) && !self.incomplete.contains(&it.name));
        let may_return = |it: &&v1::Region| is_lost(it) && it.membership() != Membership::Removed;
        let lost = Vec::from_iter(others.into_iter().filter(may_return));
        if let Some(first) = lost.first().filter(|_| !has_source) {
            let (states, remedy) = (states(&lost), remedy(first));
            let text = format!("{refusal}, and has no source for its copy: {states}; {remedy}");
            return Some(self.problem(Code::NamespaceNoSource, own, text));
        }
        let remedy = if self.has(|it| it.may_have_lost_own_writes) {
            format!(
                "if the copy never ends, its earlier writes were lost with another region: run \
                 `tombolo ctl region recover {own} --force` in another region"
            )
        } else {
            "use another holder meanwhile, and see `tombolo ctl link list` if it lasts".to_owned()
        };
        let text = format!("{refusal} until it has copied all data; {remedy}");
        Some(self.problem(Code::NamespaceSeeding, own, text))
    }

    fn lost_home(&self, home: &v1::Region) -> Option<Problem> {
        let (name, region, failover) = (self.name, &home.name, self.failover(&home.name));
        let (state, repair) = if !self.holders.contains(region) {
            ("is no holder".to_owned(), None)
        } else if is_lost(home) {
            (format!("is {}", show_state(home)), (!is_excluded(home)).then(|| remedy(home)))
        } else if self.uninformed.contains(region) && is_impaired(home) {
            ("has not reported that it is the home".to_owned(), Some(remedy(home)))
        } else {
            return None;
        };
        let replace = match self.fails_over {
            true => format!(
                "wait until a majority of the holders replaces it; if no majority is left, fence the \
                 lost holders, and run {failover}"
            ),
            false => format!("run {failover} in another holder"),
        };
        let remedy = repair.map(|it| it + ", or ").unwrap_or_default() + &replace;
        let text =
            format!("writes to namespace {name} fail, because its home {region} {state}; {remedy}");
        Some(self.problem(Code::HomeUnavailable, region, text))
    }

    fn moving(&self, own: &str) -> Option<Problem> {
        if !self.has(|it| it.closed) {
            return None;
        }
        let awaited = self.faults.iter().flat_map(|it| &it.awaited_regions).cloned().collect();
        let blockers = Vec::from_iter(self.among(&awaited).filter(|it| is_impaired(it)));
        let refusal = format!("region {own} refuses writes to namespace {}", self.name);
        let Some(first) = blockers.first() else {
            let text = format!(
                "{refusal} until the former writers have stopped and their writes have arrived; wait, \
                 and see `tombolo ctl link list` if it lasts"
            );
            return Some(self.problem(Code::HomeMoving, own, text));
        };
        let force = match (self.homes.is_empty(), self.fails_over) {
            (true, _) => "fence the lost regions".to_owned(),
            (false, true) => format!("fence the lost regions and run {}", self.failover(own)),
            (false, false) => format!("stop waiting with {} in {own}", self.failover(own)),
        };
        let (region, states, remedy) = (&first.name, states(&blockers), remedy(first));
        let text = format!(
            "{refusal} until it has the last writes of {region}, but {states}; {remedy}, or {force}"
        );
        let mut problem = self.problem(Code::HomeMoving, own, text);
        // Links are also degraded for a moment while they catch up.
        if blockers.iter().any(|it| is_lost(it)) {
            problem.set_severity(Severity::Critical);
        }
        Some(problem)
    }

    fn isolated(&self, own: &str) -> Option<Problem> {
        self.has(|it| it.isolated).then(|| {
            let then = self.fails_over.then(|| format!(", and then {}", self.failover(own)));
            let text = format!(
                "namespace {} is read-only in region {own}, which no majority of the holders confirms; \
                 restore the links, or run `tombolo ctl region fence` for each lost holder{}",
                self.name,
                then.unwrap_or_default()
            );
            self.problem(Code::NamespaceIsolated, own, text)
        })
    }

    fn full_quota(&self, own: &str) -> Option<Problem> {
        let quota = self.faults.iter().find_map(|it| it.full_quota.as_ref())?;
        let (name, kind, used, limit) = (self.name, &quota.kind, quota.used, quota.limit);
        let text = format!(
            "region {own} refuses writes that enlarge namespace {name}, which has {used} of {limit} \
             {kind}; delete keys, or raise the quota with `tombolo ctl namespace update {name} \
             --quota-{kind}`"
        );
        Some(self.problem(Code::QuotaFull, own, text))
    }

    fn missing_file(&self, own: &str) -> Option<Problem> {
        let (file, effect, flag) = if self.has(|it| it.lacks_schema) {
            ("schema", "refuses puts", "schema")
        } else if self.has(|it| it.lacks_module) {
            ("merge function", "returns unmerged values", "merge")
        } else {
            return None;
        };
        let name = self.name;
        let text = format!(
            "region {own} lacks the {file} of namespace {name}, and {effect}; if its links work, run \
             `tombolo ctl namespace update {name}` with `--no-{flag}`, and then with `--{flag} FILE`"
        );
        Some(self.problem(Code::AttachmentMissing, own, text))
    }

    fn stranded_rights(&self, owner: &v1::Region) -> Option<Problem> {
        let (name, region) = (self.name, &owner.name);
        let is_away = self.holders.contains(region) && is_impaired(owner) && !is_excluded(owner);
        let text = if self.has(|it| it.unclaimed_regions.contains(region)) {
            format!(
                "in namespace {name}, nobody can use the rights that {region} had before it was fenced \
                 or recovered; run `tombolo ctl namespace reclaim {name} --from {region}`"
            )
        } else if self.is_bounded && is_away {
            let (state, remedy) = (show_state(owner), remedy(owner));
            format!(
                "in namespace {name}, subtractions fail if they need the rights of {region}, which is \
                 {state}, or of a junior holder's restock that it has not received; {remedy}, or if it \
                 is lost, run `tombolo ctl region fence {region}`"
            )
        } else {
            return None;
        };
        Some(self.problem(Code::RightsStranded, region, text))
    }
}

const RESTORE: &str = "restore it from a backup under another name, or delete it";

/// The text of the problem if a fence has left the contacted region as the only one of `regions` that gets `writes`.
pub(crate) fn single_copy<'a>(
    regions: impl Iterator<Item = &'a v1::Region>,
    writes: &str,
) -> Option<String> {
    let (excluded, present): (Vec<_>, Vec<_>) = regions.partition(|region| is_excluded(region));
    let fenced = excluded.iter().find(|region| region.membership() == Membership::Fenced)?;
    let [own] = present[..] else { return None };
    (own.local && own.membership() == Membership::Active).then(|| {
        format!(
            "region {} has the only copy of {writes}, because {} is fenced; back it up often, and add a region",
            own.name, fenced.name
        )
    })
}

fn is_excluded(region: &v1::Region) -> bool {
    matches!(region.membership(), Membership::Fenced | Membership::Removed)
}

/// Whether a region serves no requests of this one.
fn is_lost(region: &v1::Region) -> bool {
    region.membership() != Membership::Active || region.state() == RegionState::Unreachable
}

/// Whether another region's changes may not arrive.
fn is_impaired(region: &v1::Region) -> bool {
    !region.local && (is_lost(region) || region.state() != RegionState::Up)
}

/// "eu is fenced, ap is unreachable".
fn states(regions: &[&v1::Region]) -> String {
    Vec::from_iter(regions.iter().map(|it| format!("{} is {}", it.name, show_state(it)))).join(", ")
}

/// What makes a region work again.
pub(crate) fn remedy(region: &v1::Region) -> String {
    let name = &region.name;
    match region.membership() {
        Membership::Fenced => format!("when {name} is back, run `tombolo ctl region add {name}`"),
        Membership::Regressed => format!("run `tombolo ctl region recover {name}`"),
        Membership::Joining | Membership::Recovering => format!("wait until {name} is active"),
        Membership::Removed => format!("wait until all holders have the last writes of {name}"),
        Membership::Active | Membership::Unspecified => format!("restore {name} or its links"),
    }
}

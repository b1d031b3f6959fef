//! Reports: what each region has applied, and which members it had recorded then.
//!
//! Reports determine when tombstones can be dropped, and which incarnations are closed. A report
//! comes from its region directly, or is forwarded by other regions if there is no link.
//!
//! Invariants:
//! * A report is ignored if it names members that are not recorded here. Otherwise, a tombstone
//!   could be dropped that a new region has not seen.
//! * A new incarnation of a region starts without reports.
//! * A fenced region counts until this region has applied every write of it that any other region
//!   has. The others must have reported this after they fenced every region that is fenced here:
//!   one that has not recorded a fence could still forward writes of a region that was fenced
//!   earlier.
//!
//! Not here: storing reports (`tombolo-shard`), and sending them (`tombolo-replication`).

use std::collections::BTreeMap;

use crate::{
    id::{Actor, RegionId},
    members::Members,
    stability::ReportedFrontier,
    vector::VersionVector,
};

/// A region's report on one namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub region: Actor,
    /// What the region has applied.
    pub frontier: VersionVector,
    /// The members that the region had recorded.
    pub members: Members,
}

/// The last report of each other region.
#[derive(Clone, Debug, Default)]
pub struct Reports(BTreeMap<Actor, (Report, ReportedFrontier)>);

impl Reports {
    /// Records a report in a region with these `members` and the frontier `local`. Returns `false`
    /// if the report is ignored.
    pub fn record(&mut self, report: Report, members: &Members, local: &VersionVector) -> bool {
        if !members.covers(&report.members) {
            return false;
        }
        let region = report.region;
        let new = || (report.clone(), ReportedFrontier::default());
        let (last, reported) = self.0.entry(region).or_insert_with(new);
        // Reports can arrive over several links, so an older one may follow a newer one.
        if report.frontier.covers_all(&last.frontier) && report.members.covers(&last.members) {
            reported.record(region.region, report.frontier.clone(), local);
            *last = report;
        }
        true
    }

    /// The last report of each region.
    pub fn iter(&self) -> impl Iterator<Item = &Report> {
        self.0.values().map(|(report, _)| report)
    }

    /// The frontier that every event that can still arrive from `region` has seen; empty if it has
    /// reported nothing yet.
    pub fn effective(&mut self, region: Actor, local: &VersionVector) -> VersionVector {
        let last = self.0.get_mut(&region);
        last.map(|(_, it)| it.effective(region.region, local).clone()).unwrap_or_default()
    }

    /// The regions whose reports a region with these `members` requires before it drops anything:
    /// all of `regions`, except fenced and removed ones of which no more events can arrive.
    pub fn required(
        &self,
        regions: impl IntoIterator<Item = RegionId>,
        members: &Members,
        local: &VersionVector,
    ) -> Vec<Actor> {
        self.required_among(regions, [], members, local)
    }

    /// Like [`required`](Self::required), for a namespace that only the regions `counted` hold or hand
    /// over. The `others` count like fenced regions, because their writes may be in only some holders.
    pub fn required_among(
        &self,
        counted: impl IntoIterator<Item = RegionId>,
        others: impl IntoIterator<Item = RegionId>,
        members: &Members,
        local: &VersionVector,
    ) -> Vec<Actor> {
        let is_excluded = |region: &RegionId| members.get(*region).state.is_excluded();
        let (excluded, present): (Vec<_>, Vec<_>) = counted.into_iter().partition(is_excluded);
        let mut required: Vec<Actor> =
            present.into_iter().map(|region| members.actor(region)).collect();
        let may_arrive = |region: &RegionId| {
            !self.all_report(&required, members, |report| {
                let events = report.frontier.iter();
                let mut events = events.filter(|(actor, _)| actor.region == *region);
                members.last_ended(*region) <= report.members.last_ended(*region)
                    && events.all(|(actor, seq)| seq <= local.get(actor))
            })
        };
        // If a report is missing, its own region is the one to wait for.
        let has_all = required.iter().all(|region| self.0.contains_key(region));
        let others = others.into_iter().filter(|_| has_all);
        let awaited: Vec<RegionId> =
            excluded.into_iter().chain(others).filter(may_arrive).collect();
        required.extend(awaited.into_iter().map(|region| members.actor(region)));
        required
    }

    /// The closed incarnations; all earlier ones of their regions are closed, too. An incarnation
    /// is closed if none of the other regions (`regions`) has more events of it than this one, or
    /// still accepts any.
    pub fn closed(
        &self,
        regions: impl IntoIterator<Item = RegionId>,
        members: &Members,
        local: &VersionVector,
    ) -> Vec<Actor> {
        let is_present = |region: &RegionId| !members.get(*region).state.is_excluded();
        let present = regions.into_iter().filter(is_present).map(|region| members.actor(region));
        let present: Vec<Actor> = present.collect();
        let is_closed = |ended: &Actor| {
            self.all_report(&present, members, |report| {
                let mut events =
                    report.frontier.iter().filter(|(actor, _)| ended.is_or_follows(*actor));
                report.members.last_ended(ended.region) >= Some(*ended)
                    && events.all(|(actor, seq)| seq <= local.get(actor))
            })
        };
        let ended = members.iter().filter_map(|(region, _)| members.last_ended(region));
        ended.filter(is_closed).collect()
    }

    /// Whether the last report of each region satisfies `condition`, and was sent after the region
    /// fenced every region that is fenced in `members`.
    fn all_report(
        &self,
        regions: &[Actor],
        members: &Members,
        condition: impl Fn(&Report) -> bool,
    ) -> bool {
        let excluded = members.excluded();
        regions.iter().all(|region| {
            let last = self.0.get(region);
            last.is_some_and(|(it, _)| it.members.excluded().covers(&excluded) && condition(it))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::{MemberState, tests::member};

    const A: RegionId = RegionId(1);
    const B: RegionId = RegionId(2);
    const C: RegionId = RegionId(3);

    fn events_of_c(seq: u64) -> VersionVector {
        [(Actor { region: C, incarnation: 1 }, seq)].into_iter().collect()
    }

    /// Records that `region`, with these `members`, has applied `seq` events of C.
    fn record(reports: &mut Reports, region: Actor, seq: u64, members: &Members) -> bool {
        let report = Report { region, frontier: events_of_c(seq), members: members.clone() };
        reports.record(report, members, &VersionVector::new())
    }

    #[test]
    fn a_report_that_includes_an_unknown_member_is_ignored() {
        let mut reports = Reports::default();
        let more: Members = [(C, member(1, MemberState::Joining))].into_iter().collect();
        let region = more.actor(B);
        let report = Report { region, frontier: events_of_c(0), members: more.clone() };
        assert!(!reports.record(report.clone(), &Members::new(), &events_of_c(0)));
        assert!(reports.record(report, &more, &events_of_c(0)));
    }

    #[test]
    fn an_older_report_does_not_replace_a_newer_one() {
        let (mut reports, members) = (Reports::default(), Members::new());
        let b = members.actor(B);
        record(&mut reports, b, 7, &members);
        record(&mut reports, b, 5, &members);
        let frontiers: Vec<_> = reports.iter().map(|it| it.frontier.clone()).collect();
        assert_eq!(frontiers, [events_of_c(7)]);
        assert_eq!(reports.effective(b, &VersionVector::new()), events_of_c(7));
        assert!(reports.effective(members.actor(A), &VersionVector::new()).is_empty());
    }

    #[test]
    fn a_fenced_region_is_required_until_no_other_region_has_more_of_its_events() {
        let mut members = Members::new();
        members.record(C, member(1, MemberState::Fenced));
        let mut reports = Reports::default();
        let (b, c) = (members.actor(B), members.actor(C));
        let required =
            |seq, reports: &Reports| reports.required([B, C], &members, &events_of_c(seq));
        assert_eq!(required(9, &reports), [b, c], "B has not reported");
        record(&mut reports, b, 7, &Members::new());
        assert_eq!(required(9, &reports), [b, c], "B has not fenced C");
        record(&mut reports, b, 7, &members);
        assert_eq!(required(6, &reports), [b, c], "B has more events of C");
        assert_eq!(required(7, &reports), [b]);
        let alone = Reports::default().required([C], &members, &events_of_c(0));
        assert_eq!(alone, [], "there is no other region");
    }

    #[test]
    fn reports_from_before_a_fence_or_on_an_earlier_incarnation_do_not_release_a_fenced_region() {
        let mut members = Members::new();
        members.record(C, member(1, MemberState::Fenced));
        let mut reports = Reports::default();
        record(&mut reports, members.actor(A), 7, &members);
        let required = |members: &Members, reports: &Reports| {
            reports.required([A, B, C], members, &events_of_c(7)).len()
        };
        let with_report_of_b = |members: &Members| {
            let mut reports = reports.clone();
            record(&mut reports, members.actor(B), 7, members);
            reports
        };
        assert_eq!(required(&members, &with_report_of_b(&members)), 2, "C is not required");
        let mut more = members.clone();
        more.record(B, member(1, MemberState::Fenced));
        assert_eq!(required(&more, &reports), 3, "B may forward C's writes to A");
        let mut again = members.clone();
        again.record(C, member(2, MemberState::Fenced));
        let earlier = with_report_of_b(&members);
        assert_eq!(required(&again, &earlier), 3, "the reports are on C's earlier incarnation");
    }

    #[test]
    fn an_ended_incarnation_is_closed_when_no_region_has_or_accepts_more_of_it() {
        let mut members = Members::new();
        let (b, first_c) = (members.actor(B), members.actor(C));
        members.record(C, member(2, MemberState::Active));
        let mut reports = Reports::default();
        let closed = |reports: &Reports, seq| reports.closed([B, C], &members, &events_of_c(seq));
        record(&mut reports, members.actor(C), 3, &members);
        assert_eq!(closed(&reports, 9), [], "B has not reported");
        record(&mut reports, b, 7, &Members::new());
        assert_eq!(closed(&reports, 9), [], "B may still accept more events");
        record(&mut reports, b, 7, &members);
        assert_eq!((closed(&reports, 6), closed(&reports, 7)), (vec![], vec![first_c]));
    }
}

//! The decisions that bring a region back, on the leader of the catalog's shard.
//!
//! The catalog cannot tell a repeated command from one that follows a further loss, so the region is asked
//! first. If it does not answer, the catalog alone decides: operators may decide before they start a region.

use std::collections::{BTreeMap, BTreeSet};

use tombolo_core::{Member, MemberState, ShardId, members::Decision};
use tombolo_edge::{
    ask::decode,
    gateway::{CallOptions, halfway_to},
    reason::Reason,
    status::region_not_found,
};
use tombolo_peers::regions::describe;
use tombolo_proto::{internal::v1::DescribeRequest, v1 as pb};
use tombolo_shard::catalog::Region;
use tonic::Status;

use super::{RegionApi, exclusion::unaccepted};

/// What a region's answer means for a decision on it.
#[derive(Default)]
struct Finding {
    /// See [`Member::corrected`].
    corrected: Option<Member>,
    /// Whether it is as its last recovery has left it.
    is_recovered: bool,
    /// Whether all its shards have a leader, and are active.
    is_active: bool,
    leaderless: Option<u32>,
}

impl RegionApi {
    /// `AddRegion`.
    pub(super) async fn add_here(
        &self,
        name: &str,
        decision: &Decision,
        call: &CallOptions,
    ) -> Result<pb::AddRegionResponse, Status> {
        if let Some(region) = self.latest_entry(name, call).await? {
            let finding = self.examine(&region, call).await?;
            self.correct(&region, finding.corrected, call).await?;
        }
        Ok(pb::AddRegionResponse { region: self.decide_here(name, decision, call).await? })
    }

    /// `RecoverRegion`.
    pub(super) async fn recover_here(
        &self,
        request: &pb::RecoverRegionRequest,
        call: &CallOptions,
    ) -> Result<pb::RecoverRegionResponse, Status> {
        let (name, topology) = (&request.name, self.gateway.topology());
        let region = self.latest_entry(name, call).await?.ok_or_else(|| region_not_found(name))?;
        let listed = region.member();
        let is_left_to_peers = region.id == topology.region && !topology.peers().is_empty();
        if !is_left_to_peers && !listed.state.is_excluded() {
            let mut finding = self.examine(&region, call).await?;
            if request.force && listed.state.is_joining() {
                finding.corrected.get_or_insert(Member { state: MemberState::Regressed, ..listed });
            }
            let is_done = request.unless_recovered && !request.force && finding.is_recovered;
            if let Some(shard) = finding.leaderless.filter(|_| is_done) {
                let text = format!(
                    "region `{name}` is recovered, but its shard {shard} has no leader; start its nodes, \
                     or if they are lost, run `tombolo ctl shards recover` there first"
                );
                return Err(Reason::RegionUnreachable.status(text, &[("region", name.clone())]));
            }
            // A running recovery may have ended meanwhile, and a decision would then begin another.
            if is_done || (listed.state.is_joining() && finding.corrected.is_none()) {
                return Ok(pb::RecoverRegionResponse {
                    already_recovered: is_done,
                    region: Some(self.encode_decided(&region)),
                });
            }
            if request.spare_active && finding.is_active {
                let text = format!(
                    "{name} is active, so it may need no recovery; a recovery stops its clients until it has \
                     heard from all other regions"
                );
                return Err(unaccepted(text, "clear `spare_active`"));
            }
            self.correct(&region, finding.corrected, call).await?;
        }
        let region = self.decide_here(name, &Decision::Recover, call).await?;
        Ok(pb::RecoverRegionResponse { region, already_recovered: false })
    }

    pub(super) async fn latest_entry(
        &self,
        name: &str,
        call: &CallOptions,
    ) -> Result<Option<Region>, Status> {
        let read = self.gateway.catalog().read_latest_catalog(call.deadline).await;
        read.map_err(|error| self.gateway.status(error))?;
        Ok(self.gateway.topology().region_named(name))
    }

    async fn examine(&self, region: &Region, call: &CallOptions) -> Result<Finding, Status> {
        let (listed, mut written) = (region.member(), BTreeSet::new());
        if listed.state.is_joining() {
            let all = self.gateway.placement().all_facts(halfway_to(call.deadline)).await;
            let mut all = all.unwrap_or_default();
            all.retain(|_, facts| facts.writers.get(&region.id) == Some(&listed.incarnation));
            written.extend(all.into_keys());
        }
        let message = DescribeRequest { asks_membership: true, ..Default::default() };
        let answer = Box::pin(describe::ask(&self.calls, region.id, message, call.deadline)).await;
        let answer = answer.and_then(|answer| answer.membership);
        let Some(answer) = answer else { return Ok(Finding::default()) };
        let reported: BTreeMap<ShardId, Member> = decode(&answer.members)?;
        Ok(Finding {
            corrected: listed.corrected(&reported, &written),
            is_recovered: listed.state == MemberState::Active
                && answer.has_run_since_recovery
                && reported.values().all(|member| *member == listed),
            is_active: listed.state == MemberState::Active
                && answer.leaderless.is_empty()
                && reported.values().all(|member| *member == listed),
            leaderless: answer.leaderless.first().copied(),
        })
    }

    async fn correct(
        &self,
        region: &Region,
        corrected: Option<Member>,
        call: &CallOptions,
    ) -> Result<(), Status> {
        // A region that recovers itself looks at its own shards.
        let is_peer = region.id != self.gateway.topology().region;
        let Some(member) = corrected.filter(|_| is_peer) else { return Ok(()) };
        let written = self.gateway.catalog().correct_entry(region, member, call.deadline).await;
        written.map_err(|error| self.gateway.status(error))
    }
}

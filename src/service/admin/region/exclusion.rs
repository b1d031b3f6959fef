//! Fences and removes a region, on the leader of the catalog's shard.
//!
//! 1. The region pauses its writes, until other regions have them all.
//! 2. It is fenced, and its shards record that. Unlike the pause, this outlasts elections and restarts.
//! 3. A removal follows only if the region then still has no writes of its own.
//!
//! So a write that gets past the pause stays in a fenced region, where it can be reviewed.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tombolo_core::{
    MemberState,
    members::{Decision, DecisionError},
};
use tombolo_edge::{
    gateway::{CallOptions, halfway_to},
    reason::Reason,
    status::catalog_error_status,
};
use tombolo_health::show::counted;
use tombolo_peers::regions::handover::PAUSE_MAX;
use tombolo_proto::{internal::v1::HandOverResponse, v1 as pb};
use tombolo_shard::catalog::Region;
use tonic::Status;

use super::RegionApi;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a step waits without progress. The region's clients wait meanwhile, by default for at most five seconds.
const PATIENCE: Duration = Duration::from_secs(3);

/// The refusal of a request with this consequence. `consent` says how to accept it.
pub(crate) fn unaccepted(consequence: String, consent: &str) -> Status {
    let text = format!("{consequence}; to go ahead anyway, {consent}");
    Reason::HarmNotAccepted.status(text, &[("consequence", consequence)])
}

/// What a step of the handover waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Awaited {
    Writes,
    Fence,
}

impl RegionApi {
    /// `FenceRegion`.
    pub(super) async fn fence_here(
        &self,
        request: &pb::FenceRegionRequest,
        call: &CallOptions,
    ) -> Result<pb::FenceRegionResponse, Status> {
        let name = &request.name;
        let (sole_holder_of, home_of) = self.dependents_of(name, call).await?;
        let mut answering = None;
        if let Some(leaver) = self.leaver(name, &Decision::Fence, call).await? {
            let left = self.follow(&leaver, Awaited::Writes, call).await;
            if let Some(kept) = kept_by_fence(name, &left).filter(|_| request.require_handover) {
                if left.is_ok() {
                    self.resume(&leaver, call).await;
                }
                return Err(unaccepted(kept, "clear `require_handover`"));
            }
            answering = left.is_ok().then_some(leaver);
        }
        let region = self.decide_here(name, &Decision::Fence, call).await?;
        let mut unreplicated_writes = None;
        if let Some(leaver) = answering {
            let left = self.follow(&leaver, Awaited::Fence, call).await;
            unreplicated_writes = left.ok().map(|left| left.writes);
        }
        Ok(pb::FenceRegionResponse { region, sole_holder_of, home_of, unreplicated_writes })
    }

    /// `RemoveRegion`.
    pub(super) async fn remove_here(
        &self,
        request: &pb::RemoveRegionRequest,
        call: &CallOptions,
    ) -> Result<pb::RemoveRegionResponse, Status> {
        let name = &request.name;
        let (lost, _) = self.dependents_of(name, call).await?;
        if !lost.is_empty() && !request.abandon {
            let text = format!(
                "add a holder first, or confirm with --abandon: no other active region than `{name}` has all data \
                 of `{}`",
                lost.join("`, `")
            );
            let error = DecisionError::Invalid(text).into();
            return Err(catalog_error_status(self.gateway.topology(), error));
        }
        if let Some(leaver) = self.leaver(name, &Decision::Remove, call).await? {
            let left = self.follow(&leaver, Awaited::Writes, call).await;
            if let Some(loss) = loss_of(name, &left).filter(|_| !request.accept_loss) {
                if left.is_ok() {
                    self.resume(&leaver, call).await;
                }
                return Err(unaccepted(loss, "set `accept_loss`"));
            }
            if left.is_ok() {
                self.decide_here(name, &Decision::Fence, call).await?;
                let left = self.follow(&leaver, Awaited::Fence, call).await;
                let is_writing = left.as_ref().is_ok_and(|left| left.writing_shards > 0);
                let unaware =
                    || format!("{name} does not know that yet, so its next writes would be lost");
                let loss = loss_of(name, &left).or_else(|| is_writing.then(unaware));
                if let Some(loss) = loss.filter(|_| !request.accept_loss) {
                    let text = format!("{name} is fenced, but {loss}");
                    return Err(unaccepted(text, "set `accept_loss`"));
                }
            }
        }
        let region = self.decide_here(name, &Decision::Remove, call).await?;
        Ok(pb::RemoveRegionResponse { region })
    }

    /// The region whose writes a decision would end; `None` if the decision is impossible or changes nothing.
    async fn leaver(
        &self,
        name: &str,
        decision: &Decision,
        call: &CallOptions,
    ) -> Result<Option<Region>, Status> {
        let entry = self.latest_entry(name, call).await?;
        let topology = self.gateway.topology();
        let decided = topology.cluster(&topology.regions()).decide(name, decision);
        // All data of a joining region comes from the others.
        Ok(entry.filter(|region| {
            matches!(decided, Ok(Some(_))) && region.member().state != MemberState::Joining
        }))
    }

    /// Keeps a region's writes paused while a step makes progress, for at most half of the call's time. Returns the
    /// region's last answer.
    async fn follow(
        &self,
        leaver: &Region,
        awaited: Awaited,
        call: &CallOptions,
    ) -> Result<HandOverResponse, Status> {
        let end = halfway_to(call.deadline);
        let mut give_up = end.min(Instant::now() + PATIENCE);
        let mut fewest = u64::MAX;
        loop {
            let deadline = halfway_to(call.deadline).min(Instant::now() + PATIENCE);
            let answer = Box::pin(self.calls.hand_over(leaver.id, PAUSE_MAX, deadline)).await;
            match &answer {
                Ok(left) => {
                    let open = match awaited {
                        Awaited::Writes => left.writes + left.catalog_writes,
                        Awaited::Fence => left.writing_shards.into(),
                    };
                    // The shards answer at different moments, so only a second answer shows that no commit is under way.
                    if left.writing_shards == 0 || (open == 0 && fewest == 0) {
                        return answer;
                    } else if open < fewest {
                        fewest = open;
                        give_up = end.min(Instant::now() + PATIENCE);
                    }
                }
                // The fence of a lost region must not wait.
                Err(status)
                    if fewest == u64::MAX && Reason::of(status) != Some(Reason::RegionBusy) =>
                {
                    return answer;
                }
                Err(_) => {}
            }
            if give_up <= Instant::now() {
                if awaited == Awaited::Fence || answer.is_err() {
                    self.resume(leaver, call).await;
                }
                return answer;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Ends the pause of a region's writes. If that fails, the pause soon ends by itself.
    async fn resume(&self, leaver: &Region, call: &CallOptions) {
        let deadline = halfway_to(call.deadline).min(Instant::now() + PATIENCE);
        Box::pin(self.calls.hand_over(leaver.id, Duration::ZERO, deadline)).await.ok();
    }
}

/// What a fence would set aside in a region that runs, according to its answer.
fn kept_by_fence(name: &str, left: &Result<HandOverResponse, Status>) -> Option<String> {
    let (writes, cause) = match left {
        Ok(left) if left.writes > 0 => {
            (counted(left.writes, "write"), "see `tombolo ctl link list`")
        }
        Err(status)
            if matches!(Reason::of(status), Some(Reason::RegionBusy | Reason::UpgradeNeeded)) =>
        {
            ("its last writes".to_owned(), status.message())
        }
        Ok(_) | Err(_) => return None,
    };
    Some(format!(
        "{name} cannot hand over {writes}, which the fence would set aside for review ({cause})"
    ))
}

/// What the removal of a region would lose, according to its answer.
fn loss_of(name: &str, left: &Result<HandOverResponse, Status>) -> Option<String> {
    match left {
        Ok(left) => (left.writes > 0).then(|| {
            let writes = counted(left.writes, "write");
            format!(
                "{name} has {writes} that it cannot hand over, which would be lost (see `tombolo ctl at-risk` there, \
                 and `tombolo ctl link list`)"
            )
        }),
        Err(status) => Some(format!(
            "{name} may have writes that no other region has, which would be lost ({})",
            status.message()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fence_needs_consent_if_the_region_answers_but_cannot_count_its_writes() {
        let is_refused =
            |reason: Reason| kept_by_fence("eu", &Err(reason.status("", &[]))).is_some();
        assert!(is_refused(Reason::UpgradeNeeded) && is_refused(Reason::RegionBusy));
        assert!(!is_refused(Reason::RegionUnreachable));
    }
}

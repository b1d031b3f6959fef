//! Chooses the region for each attempt of one call, and decides when the call leaves it.
//!
//! A call leaves a region that refuses it, in which no node answers, or that has failed for a part of
//! the deadline. It then reads the policy again, and takes the best region that it has not tried. After
//! the last one, it pauses and starts over.
//!
//! Invariants:
//! * An unknown outcome stays unknown if the call fails in another region, which may not have received
//!   the write.
//! * After an unknown outcome, a write that is unsafe to execute twice is sent only to the same region.
//!
//! Not here: the choice of a node, and the pauses within a region (`client`, `scan`, `watch`).

use super::Regions;
use super::detour::{Detour, DetourWrite};
use super::holder::HolderCheck;
use super::placement::{Placement, Purpose};
use super::policies::optional_until;
use crate::client::{Client, deadline_error};
use crate::error::{Error, Result};
use crate::patience::Patience;
use crate::refusal::PolicyRefusal;
use crate::request_id::check_repeatable;
use crate::retry::{Pauses, Safety, Verdict, classify};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use tombolo_proto::v1::RequestId;
use tonic::{Code, Status};

/// The regions that one call uses, and what it may send to them.
#[derive(Default)]
pub(crate) struct Trip {
    /// For a client of several regions.
    state: Option<Box<State>>,
    /// For a client of one region.
    holder: Option<HolderCheck>,
    request_id: Option<RequestId>,
    /// Whether the caller has passed the id, and so may have sent it before.
    has_given_id: bool,
}

struct State {
    regions: Arc<Regions>,
    namespace: Arc<str>,
    purpose: Purpose,
    /// The call's time limit, of which one region may use only a part.
    deadline: Duration,
    placement: Option<Arc<Placement>>,
    /// Regions are named by their position in the list.
    current: Option<usize>,
    /// The regions that the call has left since its last pause.
    tried: Vec<usize>,
    /// The first failure in the current region.
    failing_since: Option<Instant>,
    /// Whether the current attempt ends early, to leave time for another region.
    is_shortened: bool,
    unknown: Option<Unknown>,
    /// Why the call has left its last region.
    failure: Option<Error>,
    pauses: Pauses,
    detour_write: Option<DetourWrite>,
    /// The detour that ends if this write succeeds in the first holder.
    left_detour: Option<Arc<Detour>>,
}

/// The first attempt that may have been applied.
#[derive(Clone, Copy)]
struct Unknown {
    region: usize,
    /// Whether the write must not go to another region.
    is_pinned: bool,
    /// Whether it has done so.
    has_moved: bool,
}

impl Trip {
    /// The trip of a call on a namespace that has the time limit `deadline`.
    pub(crate) fn new(
        client: &Client,
        namespace: &Arc<str>,
        deadline: Duration,
        purpose: impl FnOnce() -> Purpose,
    ) -> Self {
        let state = client.inner.regions.as_ref().map(|regions| {
            Box::new(State {
                regions: regions.clone(),
                namespace: namespace.clone(),
                purpose: purpose(),
                deadline,
                placement: None,
                current: None,
                tried: Vec::new(),
                failing_since: None,
                is_shortened: false,
                unknown: None,
                failure: None,
                pauses: Pauses::default(),
                detour_write: None,
                left_detour: None,
            })
        });
        let holder = state
            .is_none()
            .then(|| HolderCheck { client: client.clone(), namespace: namespace.clone() });
        Self { state, holder, ..Self::default() }
    }

    /// For a call that reveals no key, so that a client of one region can send it to any region.
    pub(crate) fn without_keys(self) -> Self {
        Self { holder: None, ..self }
    }

    /// For a write, whose repeats must be recognized.
    pub(crate) fn with_id(self, request_id: Option<RequestId>, has_given_id: bool) -> Self {
        Self { request_id, has_given_id, ..self }
    }

    /// Refuses a repeat that could execute the write again.
    pub(crate) fn check_id(&self, may_have_applied: bool) -> Result<()> {
        let repeated = self.request_id.filter(|_| self.has_given_id || may_have_applied);
        repeated.map_or(Ok(()), check_repeatable)
    }

    /// The limit of the first attempt. Two attempts in one region leave time for another region.
    pub(crate) fn patience(&self, client: &Client) -> Patience {
        let patience = Patience::new(&client.inner.config);
        self.state.as_ref().map_or(patience, |state| patience.at_most(state.deadline / 4))
    }

    /// The client for the next attempt; `None` if there is only one region.
    pub(crate) async fn region(&mut self, until: Instant) -> Result<Option<Client>> {
        if let Some(holder) = self.holder.as_ref().filter(|holder| !holder.is_confirmed()) {
            holder.confirm(until).await?;
        }
        match &mut self.state {
            Some(state) => state.region(until).await.map(Some),
            None => Ok(None),
        }
    }

    /// The deadline for the server of an attempt that may wait there. A read that waits for its
    /// session leaves time for another holder, which may have what the session has seen.
    pub(crate) fn wait_until(&mut self, until: Instant) -> Instant {
        let Some(state) = &mut self.state else { return until };
        state.is_shortened = matches!(state.purpose, Purpose::Read) && state.has_alternative();
        let time_left = until.saturating_duration_since(Instant::now());
        if state.is_shortened { until - time_left / 2 } else { until }
    }

    /// Records a failed attempt. Returns whether the call leaves its region, so that the next attempt
    /// needs no pause. `may_have_applied` covers all attempts so far.
    pub(crate) async fn leaves(
        &mut self,
        status: &Status,
        may_have_applied: bool,
        until: Instant,
    ) -> bool {
        if let Some(holder) = &self.holder {
            holder.failed(status);
        }
        match &mut self.state {
            Some(state) => state.leaves(status, may_have_applied, until).await,
            None => false,
        }
    }

    /// Records the session token of a write's reply.
    pub(crate) fn has_written(&self, token: Option<&Bytes>) {
        if let Some(state) = &self.state {
            state.has_written(token.cloned());
        }
    }

    /// Forgets the failures of a stream that works again.
    pub(crate) fn succeeded(&mut self) {
        if let Some(state) = &mut self.state {
            state.tried.clear();
            (state.failing_since, state.failure) = (None, None);
            state.pauses = Pauses::default();
        }
    }

    /// Whether an attempt may have been applied in a region that no longer answers the call. Only
    /// that region has the attempt's result for certain.
    pub(crate) fn is_in_doubt(&self) -> bool {
        let Some(state) = &self.state else { return false };
        let Some(unknown) = state.unknown else { return false };
        let home = state.placement.as_ref().and_then(|it| it.home(&state.purpose));
        let is_forwarded = home.is_some_and(|it| it != state.regions.members[unknown.region].name);
        unknown.has_moved || state.current.is_none() || is_forwarded
    }

    /// The error with which the call ends.
    pub(crate) fn conclude(&self, error: Error) -> Error {
        let Some(state) = &self.state else { return error };
        let Some(unknown) = state.unknown else { return error };
        let error = if self.is_in_doubt() { error.with_unknown_outcome() } else { error };
        if !unknown.is_pinned || !error.outcome_unknown() {
            return error;
        }
        let name = &state.regions.members[unknown.region].name;
        error
            .with_note(&format!("repeat the write only in region `{name}`"))
            .with_metadata("repeat_in_region", name)
    }
}

impl State {
    fn has_written(&self, token: Option<Bytes>) {
        let Some(token) = token else { return };
        if let Some(write) = &self.detour_write {
            write.add(token);
        } else if let Some(detour) = &self.left_detour {
            detour.abandon();
        }
    }

    // Boxed, because reading a policy is a call, too.
    fn region(&mut self, until: Instant) -> BoxFuture<'_, Result<Client>> {
        Box::pin(async move {
            let index = match self.current {
                Some(index) => index,
                None => self.choose(until).await?,
            };
            self.current = Some(index);
            if let Some(unknown) = &mut self.unknown {
                unknown.has_moved |= unknown.region != index;
            }
            Ok(self.regions.members[index].client.clone())
        })
    }

    /// The best region that has not been tried, and that has confirmed its name.
    async fn choose(&mut self, until: Instant) -> Result<usize> {
        let regions = self.regions.clone();
        regions.members.iter().for_each(|member| member.probe(&self.namespace));
        if self.placement.is_none() {
            self.placement = Some(regions.placement(&self.namespace, until).await?);
        }
        if self.candidates().is_empty() {
            // The refusal is final, so a slow region gets more time to correct the cached policy.
            let now = Instant::now();
            self.refresh_within(None, now + until.saturating_duration_since(now) / 3).await;
        }
        while Instant::now() < until {
            let mut candidates = self.candidates();
            if candidates.is_empty() {
                return Err(self.refusal());
            }
            candidates.retain(|index| !self.tried.contains(index));
            let Some(index) = candidates.iter().copied().min_by_key(|&it| self.rank(it)) else {
                let pause = self.pauses.next(None);
                if Instant::now() + pause >= until {
                    break;
                }
                sleep(pause).await;
                self.tried.clear();
                continue;
            };
            let index = self.unless_detoured(index, &candidates, until).await;
            self.track_write(index);
            let member = &regions.members[index];
            let limit = if candidates.len() > 1 { self.answer_until(index, until) } else { until };
            let error = match timeout_at(limit, member.router().reach()).await {
                Ok(Ok(())) => return Ok(index),
                Ok(Err(error)) => error,
                Err(_) => Error::from_status(&Status::unavailable("no reply in time"), false),
            };
            member.mark_down();
            self.tried.push(index);
            // What another region has answered says more.
            self.failure.get_or_insert(error.in_region(&member.name));
            self.refresh(None, until).await;
        }
        Err(self.failure.clone().unwrap_or_else(|| deadline_error(None, false)))
    }

    /// A home has all writes of its keys, so only calls without one need detours.
    fn has_home(&self) -> bool {
        self.placement.as_ref().is_some_and(|placement| placement.home(&self.purpose).is_some())
    }

    /// The region of the namespace's detour while that works and `best` lacks its writes, or else `best`.
    async fn unless_detoured(&self, best: usize, untried: &[usize], until: Instant) -> usize {
        let Some(detour) = self.regions.detours.of(&self.namespace) else { return best };
        let works = untried.contains(&detour.region) && self.rank(detour.region) <= self.rank(best);
        if detour.region == best || !works || self.has_home() {
            return best;
        }
        let now = Instant::now();
        let limit = now + until.saturating_duration_since(now) / 3;
        if detour.ends(&self.regions.members[best].name, limit).await {
            best
        } else {
            detour.region
        }
    }

    /// Lets the namespace's detour follow a write to its region.
    fn track_write(&mut self, region: usize) {
        self.detour_write = None;
        // Only this call moves to the rights of a counter.
        let seeks_rights =
            self.failure.as_ref().and_then(Error::reason) == Some("RIGHTS_UNAVAILABLE");
        if !matches!(self.purpose, Purpose::Write { .. }) || self.has_home() || seeks_rights {
            return;
        }
        let Regions { members, detours, .. } = &*self.regions;
        let Some(placement) = &self.placement else { return };
        if members[..region].iter().any(|member| placement.is_held_by(&member.name)) {
            self.detour_write =
                Some(detours.begin_write(&self.namespace, region, &members[region].client));
        } else {
            self.left_detour = detours.of(&self.namespace);
        }
    }

    /// The regions that can serve the call, best first.
    fn candidates(&self) -> Vec<usize> {
        let Some(placement) = &self.placement else { return Vec::new() };
        let mut candidates = placement.candidates(&self.regions.names(), &self.purpose);
        if let Some(unknown) = self.unknown.filter(|unknown| unknown.is_pinned) {
            candidates.retain(|&index| index == unknown.region);
        }
        candidates
    }

    /// Lower is better. The home is not avoided, because the other holders would only forward to it.
    fn rank(&self, index: usize) -> (bool, bool) {
        let member = &self.regions.members[index];
        let home = self.placement.as_ref().and_then(|it| it.home(&self.purpose));
        let is_avoided = self.regions.policies.is_avoided(&self.namespace, index);
        (member.is_down(), is_avoided && home != Some(member.name.as_str()))
    }

    fn has_alternative(&self) -> bool {
        self.candidates().into_iter().any(|index| {
            let is_new = self.current != Some(index) && !self.tried.contains(&index);
            is_new && !self.regions.members[index].is_down()
        })
    }

    /// The error if no listed region can serve the call. That of a server also has addresses.
    fn refusal(&self) -> Error {
        let is_pinned = self.unknown.is_some_and(|unknown| unknown.is_pinned);
        let names_regions =
            |error: &Error| matches!(error.reason(), Some("NOT_HOLDER" | "NOT_HOME"));
        match (&self.failure, &self.placement) {
            (Some(failure), _) if is_pinned || names_regions(failure) => failure.clone(),
            (_, Some(it)) => it.refusal(&self.namespace, &self.regions.names(), &self.purpose),
            (_, None) => deadline_error(None, false),
        }
    }

    /// The end of the wait for any sign of life from a region.
    fn answer_until(&self, index: usize, until: Instant) -> Instant {
        let config = &self.regions.members[index].client.inner.config;
        until.min(Instant::now() + config.connect_timeout.min(self.deadline / 5))
    }

    /// Reads the policy again. Returns whether a region has answered.
    async fn refresh(&mut self, first: Option<usize>, until: Instant) -> bool {
        self.refresh_within(first, optional_until(until)).await
    }

    async fn refresh_within(&mut self, first: Option<usize>, limit: Instant) -> bool {
        let read = self.regions.refresh(&self.namespace, first, limit).await;
        let Ok(placement) = read else { return false };
        self.placement = Some(placement);
        self.pin_if_needed();
        true
    }

    fn pin_if_needed(&mut self) {
        if let (Some(unknown), Some(placement)) = (&mut self.unknown, &self.placement) {
            unknown.is_pinned |= !placement.may_repeat_elsewhere(&self.purpose);
        }
    }

    fn leaves<'a>(
        &'a mut self,
        status: &'a Status,
        may_have_applied: bool,
        until: Instant,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let Some(region) = self.current else { return false };
            if may_have_applied {
                self.unknown.get_or_insert(Unknown { region, is_pinned: false, has_moved: false });
                self.pin_if_needed();
            }
            let error = Error::from_status(status, false);
            // A write that only lacks the confirmations of other regions.
            self.has_written(error.detail().and_then(|detail| detail.session_token()));
            if !self.should_leave(region, status, &error, until).await {
                return false;
            }
            let name = &self.regions.members[region].name;
            tracing::debug!(region = %name, %status, "leaving the region");
            self.failure = Some(error.clone().in_region(name));
            self.tried.push(region);
            (self.current, self.failing_since, self.is_shortened) = (None, None, false);
            self.follow(region, error.policy_refusal(), until).await;
            true
        })
    }

    async fn should_leave(
        &mut self,
        region: usize,
        status: &Status,
        error: &Error,
        until: Instant,
    ) -> bool {
        let is_late = matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled);
        let avoids = match error.reason() {
            Some("NOT_HOLDER" | "NOT_HOME" | "REGION_UNREACHABLE") => return true,
            Some("RIGHTS_UNAVAILABLE") => return self.has_alternative(),
            // These would be the same in another region.
            Some("HOME_MOVING" | "CONTEXT_AHEAD" | "USER_LIMIT_REACHED") => return false,
            // All regions build at once, and the region's other calls work.
            Some("INDEX_NOT_READY") => return false,
            Some(
                "LAG_EXCEEDED" | "REGION_ISOLATED" | "REGION_SEEDING" | "REGION_FENCED"
                | "COUNTERS_WENT_BACK",
            ) => true,
            Some("SESSION_NOT_CAUGHT_UP") => {
                matches!(self.purpose, Purpose::Read) && self.has_alternative()
            }
            _ if is_late && self.is_shortened => true,
            _ => return self.is_down(region, status, error, until).await,
        };
        if avoids {
            self.regions.policies.avoid(&self.namespace, region);
        }
        avoids
    }

    /// Whether a failure means that the whole region is down. Records it if so.
    async fn is_down(
        &mut self,
        region: usize,
        status: &Status,
        error: &Error,
        until: Instant,
    ) -> bool {
        let node_failed = match classify(status, Safety::Idempotent).verdict {
            // Load that moves to another region could overload that one, too.
            _ if status.code() == Code::ResourceExhausted => return false,
            Verdict::GiveUp | Verdict::Redirect(Some(_)) => return false,
            Verdict::Redirect(None) => false,
            Verdict::Retry { node_failed, .. } => node_failed || error.reason().is_none(),
        };
        let (now, answer_until) = (Instant::now(), self.answer_until(region, until));
        if until <= now {
            return false;
        }
        let member = &self.regions.members[region];
        // Long enough for an election.
        let attempt_timeout = member.client.inner.config.attempt_timeout;
        let tolerance = attempt_timeout.saturating_mul(2).min(self.deadline * 2 / 5);
        let mut is_down = tolerance <= now - *self.failing_since.get_or_insert(now);
        if node_failed && !is_down {
            let router = member.router();
            let refresh = timeout_at(answer_until, router.refresh(router.generation()));
            is_down = refresh.await.is_err() || router.is_unreachable();
        }
        if is_down {
            member.mark_down();
        }
        is_down
    }

    /// Reads the policy after the call has left a region, and adds what the region's refusal says.
    async fn follow(&mut self, region: usize, refusal: Option<PolicyRefusal>, until: Instant) {
        let update = match refusal {
            Some(PolicyRefusal::NotHolder { holders }) => {
                // The error has no version, so it may be older than a policy that was read.
                if self.refresh(Some(region), until).await || holders.is_empty() {
                    return;
                }
                let holders = holders.into_iter().map(|holder| holder.name).collect();
                self.placement.as_ref().map(|placement| placement.with_holders(holders))
            }
            Some(PolicyRefusal::NotHome { home }) if !home.name.is_empty() => {
                let is_read = self.refresh(Some(region), until).await;
                // Without the key, as for a conflict's id, the policy does not tell the home.
                let has_key =
                    matches!(&self.purpose, Purpose::Write { key, .. } if !key.is_empty());
                if is_read && has_key {
                    return;
                }
                self.placement.as_ref().map(|placement| placement.with_home(home.name))
            }
            Some(_) | None => {
                self.refresh(None, until).await;
                return;
            }
        };
        self.placement = update.map(Arc::new);
    }
}

//! The gate through which a namespace's data leaves a shard for another region, and enters from one.
//!
//! Invariants:
//! * A sender asks after it has read the data, and sends the stamp that it gets with the answer.
//! * A receiver asks before it proposes anything, because the Raft log would keep the data.
//! * Regions record a policy at different times, so a closed gate is normal. Only a message that the
//!   peer's own stamp forbids counts as a refusal.
//!
//! Not here: who holds a namespace ([`tombolo_core::policy`]).

use std::sync::Arc;

use tombolo_core::{
    HybridTime, NamespaceId, RegionId,
    policy::{Recorded, Stage, Stamp},
};
use tombolo_shard::Shard;

use crate::{
    split::region_behind,
    status::{LinkKey, LinkStatuses},
};

/// What crosses a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Payload {
    Changes,
    /// Reports and trim positions.
    Reports,
    /// The pages and hashes of repairs, seeding and comparisons.
    Repair,
}

impl Payload {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Changes => "changes",
            Self::Reports => "reports",
            Self::Repair => "repair",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Side {
    Sender,
    Receiver,
}

impl Side {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Sender => "sender",
            Self::Receiver => "receiver",
        }
    }
}

/// The reason that nothing passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Closed {
    #[error("the two regions have not recorded the same policy of the namespace yet")]
    Unrecorded,
    #[error("one of the two regions has the namespace in the stage `{}`", .0.name())]
    Stage(Stage),
    #[error("one of the two regions does not hold the namespace")]
    NotHolder,
    #[error("the two regions have given this number to different namespaces")]
    OtherNamespace,
    /// Its data is being deleted, so what was read may be incomplete.
    #[error("the replica has moved to another node")]
    Moved,
    #[error("only one of the two regions has split the shard")]
    Split,
    /// The peer should have known this.
    #[error("the policy of the namespace excludes one of the two regions")]
    Forbidden,
}

/// The gate between one shard and one other region. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Gate {
    pub(crate) shard: Shard,
    pub(crate) peer: RegionId,
    pub(crate) statuses: Arc<LinkStatuses>,
}

impl Gate {
    /// Checks that a number, whose namespace the peer knows as `created` then, means no other one here.
    /// Two histories of the catalog can have assigned the same. Earlier releases send no time.
    pub(crate) fn check_same(&self, id: NamespaceId, created: HybridTime) -> Result<(), Closed> {
        let is_other = created != HybridTime::ZERO
            && match self.shard.topology().policies.current().created.get(&id) {
                Some(&own) => own != created,
                // Data without an entry is that of a deleted or abandoned namespace.
                None => !self.shard.frontier(id).is_empty(),
            };
        if is_other { Err(Closed::OtherNamespace) } else { Ok(()) }
    }

    fn check_unsplit(&self, namespace: NamespaceId) -> Result<(), Closed> {
        region_behind(&self.shard, self.peer, namespace).map_or(Ok(()), |_| Err(Closed::Split))
    }

    /// Checks that the peer, which has asked under the stamp `asked`, may get data. Returns this
    /// shard's stamp.
    pub(crate) fn may_serve(&self, namespace: NamespaceId, asked: Stamp) -> Result<Stamp, Closed> {
        self.check_unsplit(namespace)?;
        self.shard.check_open().map_err(|_| Closed::Moved)?;
        match self.shard.policy(namespace) {
            Some(recorded) => may_serve(&recorded, self.peer, asked),
            None => check_covers(Stamp::ZERO, asked).map(|()| Stamp::ZERO),
        }
    }

    /// Lets data that was read before leave, and counts it. Returns the stamp to send with it.
    pub(crate) fn release(
        &self,
        namespace: NamespaceId,
        asked: Stamp,
        payload: Payload,
        bytes: usize,
    ) -> Result<Stamp, Closed> {
        let stamp = self.may_serve(namespace, asked)?;
        self.statuses.count_egress(self.peer, namespace, payload, bytes);
        if payload != Payload::Reports {
            let key = LinkKey { peer: self.peer, namespace, shard: self.shard.id() };
            self.statuses.update_existing(key, |status| status.sent_bytes += bytes as u64);
        }
        Ok(stamp)
    }

    pub(crate) fn requires_encryption(&self, namespace: NamespaceId) -> bool {
        let recorded = self.shard.policy(namespace);
        recorded.is_some_and(|recorded| recorded.version().settings.require_encryption)
    }

    /// Whether this shard subscribes to a namespace of the peer.
    pub(crate) fn pulls(&self, namespace: NamespaceId) -> bool {
        self.check_unsplit(namespace).is_ok()
            && self.shard.policy(namespace).is_none_or(|recorded| {
                recorded.stage == Stage::Holding
                    && self.shard.holders().counted(namespace).contains(&self.peer)
            })
    }

    /// Checks that this shard may repair from the peer, and compare with it. Returns its stamp.
    pub(crate) fn may_repair(&self, namespace: NamespaceId) -> Result<Stamp, Closed> {
        self.check_unsplit(namespace)?;
        self.shard.check_open().map_err(|_| Closed::Moved)?;
        let Some(recorded) = self.shard.policy(namespace) else { return Ok(Stamp::ZERO) };
        if !recorded.stage.takes_repairs() {
            return Err(Closed::Stage(recorded.stage));
        }
        let is_counted = self.shard.holders().counted(namespace).contains(&self.peer);
        is_counted.then(|| recorded.stamp()).ok_or(Closed::NotHolder)
    }

    /// Lets hashes that were read before leave, and counts them. Returns the stamp to send with them.
    pub(crate) fn release_hashes(
        &self,
        namespace: NamespaceId,
        bytes: usize,
    ) -> Result<Stamp, Closed> {
        let stamp = self.may_repair(namespace)?;
        self.statuses.count_egress(self.peer, namespace, Payload::Repair, bytes);
        Ok(stamp)
    }

    /// Checks that this shard may use what the peer has sent under the stamp `sent`.
    pub(crate) fn may_use(
        &self,
        namespace: NamespaceId,
        sent: Stamp,
        payload: Payload,
    ) -> Result<(), Closed> {
        self.check_unsplit(namespace)?;
        match self.shard.policy(namespace) {
            Some(recorded) => may_use(&recorded, self.peer, sent, payload),
            None => check_covers(Stamp::ZERO, sent),
        }
    }

    /// Like [`may_use`](Self::may_use), for a message that has just arrived: counts a refusal.
    pub(crate) fn admit(
        &self,
        namespace: NamespaceId,
        sent: Stamp,
        payload: Payload,
    ) -> Result<(), Closed> {
        let verdict = self.may_use(namespace, sent, payload);
        if verdict == Err(Closed::Forbidden) {
            self.count_refusal(namespace, Side::Receiver, payload);
        }
        verdict
    }

    /// Counts a message of the peer that is [`Closed::Forbidden`]. Logs ever fewer of them.
    pub(crate) fn count_refusal(&self, namespace: NamespaceId, side: Side, payload: Payload) {
        let count = self.statuses.count_refusal(side, payload);
        if count.is_power_of_two() {
            tracing::warn!(
                shard = %self.shard.id(),
                peer = %self.shard.topology().region_name(self.peer),
                %namespace,
                side = side.name(),
                path = payload.name(),
                count,
                "refused a message of another region that the namespace's policy forbids"
            );
        }
    }
}

fn may_serve(recorded: &Recorded, peer: RegionId, asked: Stamp) -> Result<Stamp, Closed> {
    if recorded.stage == Stage::Suspended {
        return Err(Closed::Stage(recorded.stage));
    }
    check_covers(recorded.stamp(), asked)?;
    match recorded.version().held_since(peer) {
        None if is_excluded_under(recorded, peer, asked) => Err(Closed::Forbidden),
        None => Err(Closed::NotHolder),
        // The request is from before the peer left and was added again.
        Some(since) if asked.version < since => Err(Closed::Unrecorded),
        Some(_) if recorded.may_send_to(peer) => Ok(recorded.stamp()),
        Some(_) => Err(Closed::Stage(recorded.stage)),
    }
}

fn may_use(
    recorded: &Recorded,
    peer: RegionId,
    sent: Stamp,
    payload: Payload,
) -> Result<(), Closed> {
    let stage = recorded.stage;
    if stage == Stage::Suspended {
        return Err(Closed::Stage(stage));
    }
    if is_excluded_under(recorded, recorded.local.region, sent) {
        return Err(Closed::Forbidden);
    }
    if stage != Stage::Holding && !(payload == Payload::Repair && stage.takes_repairs()) {
        return Err(Closed::Stage(stage));
    }
    check_covers(recorded.stamp(), sent)?;
    if recorded.may_copy_from(peer) { Ok(()) } else { Err(Closed::Forbidden) }
}

fn check_covers(own: Stamp, other: Stamp) -> Result<(), Closed> {
    if own.covers(other) { Ok(()) } else { Err(Closed::Unrecorded) }
}

/// Whether a region is no holder, and was none in the version of `stamp` either.
fn is_excluded_under(recorded: &Recorded, region: RegionId, stamp: Stamp) -> bool {
    let version = recorded.version();
    !recorded.is_deleted
        && !version.holds(region)
        && version.leavers.get(&region).is_none_or(|&since| since <= stamp.version)
}

#[cfg(test)]
mod tests {
    use tombolo_core::{Actor, catalog::Namespace, policy::NamespacePolicy};

    use super::*;

    const HOLDER: RegionId = RegionId(1);
    const NEWCOMER: RegionId = RegionId(2);
    const LEAVER: RegionId = RegionId(3);
    const STRANGER: RegionId = RegionId(4);

    /// Version 3. The leaver was removed by version 2, and the newcomer added by version 3.
    fn recorded(region: RegionId, stage: Stage) -> Recorded {
        let mut policy = NamespacePolicy::initial(&Namespace::default_namespace());
        policy.version.number = 3;
        policy.version.settings.regions = Some([HOLDER, NEWCOMER].into());
        policy.version.leavers.insert(LEAVER, 2);
        policy.version.added.insert(NEWCOMER, 3);
        Recorded::new(policy, Actor { region, incarnation: 1 }, stage)
    }

    fn stamp(version: u64) -> Stamp {
        Stamp { version, ..Stamp::ZERO }
    }

    #[test]
    fn only_a_source_serves_and_only_a_holder_whose_stamp_it_has_recorded() {
        let serves = |stage, peer, asked| may_serve(&recorded(HOLDER, stage), peer, stamp(asked));
        assert_eq!(serves(Stage::Holding, NEWCOMER, 3), Ok(stamp(3)));
        assert_eq!(serves(Stage::Leaving, NEWCOMER, 3), Ok(stamp(3)));
        assert_eq!(serves(Stage::Seeding, NEWCOMER, 3), Err(Closed::Stage(Stage::Seeding)));
        assert_eq!(serves(Stage::Holding, NEWCOMER, 4), Err(Closed::Unrecorded));
        assert_eq!(serves(Stage::Holding, NEWCOMER, 1), Err(Closed::Unrecorded));
        assert_eq!(serves(Stage::Holding, LEAVER, 1), Err(Closed::NotHolder));
        assert_eq!(serves(Stage::Holding, LEAVER, 2), Err(Closed::Forbidden));
        assert_eq!(serves(Stage::Holding, STRANGER, 0), Err(Closed::Forbidden));
    }

    #[test]
    fn only_a_holder_uses_data_and_only_after_it_has_recorded_the_stamp() {
        let uses = |(own, stage), peer, sent, payload| {
            may_use(&recorded(own, stage), peer, stamp(sent), payload)
        };
        let (holder, newcomer) = ((HOLDER, Stage::Holding), (NEWCOMER, Stage::Seeding));
        assert_eq!(uses(holder, LEAVER, 2, Payload::Changes), Ok(()));
        assert_eq!(uses(holder, NEWCOMER, 4, Payload::Reports), Err(Closed::Unrecorded));
        assert_eq!(uses(holder, STRANGER, 3, Payload::Changes), Err(Closed::Forbidden));
        assert_eq!(uses(newcomer, HOLDER, 3, Payload::Repair), Ok(()));
        assert_eq!(uses(newcomer, HOLDER, 3, Payload::Changes), Err(Closed::Stage(Stage::Seeding)));
        let leaver = (LEAVER, Stage::Leaving);
        assert_eq!(uses(leaver, HOLDER, 1, Payload::Changes), Err(Closed::Stage(Stage::Leaving)));
        assert_eq!(uses(leaver, HOLDER, 2, Payload::Changes), Err(Closed::Forbidden));
        let stranger = (STRANGER, Stage::Absent);
        assert_eq!(uses(stranger, HOLDER, 9, Payload::Repair), Err(Closed::Forbidden));
    }
}

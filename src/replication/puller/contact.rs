//! The first exchange on a link: what the peer says about its members, its namespaces and their policies.
//! All of it is metadata, which every region may get.
//!
//! Not here: what follows from it (`connect`, `seed`).

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::mpsc;
use tombolo_core::{
    HybridTime, Member, NamespaceId, RegionId, VersionVector,
    members::{Handshake, Histories, Mismatch},
    policy::{Stage, Stamp},
};
use tombolo_proto::internal::v1 as pb;
use tonic::{Code, Status};

use super::{PullError, Puller, broken};
use crate::{
    channels::link_client,
    config::STREAM_MESSAGES_MAX,
    leader_search::leader_hint,
    split,
    transfer::{Call, Inbound},
    wire,
};

/// The two directions of a stream.
pub(super) type Halves = (mpsc::Sender<pb::PullRequest>, Inbound<pb::PullResponse>);

/// The state of both regions at a contact.
pub(crate) struct Contact {
    /// With the histories of the namespaces that have no policy in either region.
    pub(crate) handshake: Handshake,
    /// The histories of the others, each with whether this shard held the namespace while it was read.
    pub(super) governed: BTreeMap<NamespaceId, (Histories, bool)>,
    /// The policies that the peer has recorded.
    pub(crate) policies: BTreeMap<NamespaceId, PeerPolicy>,
    /// When each of the peer's namespaces was created. Empty if the peer takes this region for active.
    pub(super) created: BTreeMap<NamespaceId, HybridTime>,
    /// The namespaces that the peer knows to be deleted, unless it takes this region for active.
    pub(super) deleted: BTreeSet<NamespaceId>,
    /// The number of shards that the peer should have; 0 if it has never split.
    pub(super) wanted_count: u16,
    /// Whether one of the two regions has sealed the shard. The catalog's shard then deletes users' data,
    /// which must not look like lost writes, so their histories and policies are left out.
    pub(crate) omits_users: bool,
}

pub(crate) struct PeerPolicy {
    pub(crate) stamp: Stamp,
    pub(crate) is_holding: bool,
    pub(crate) created: HybridTime,
}

impl Contact {
    pub(super) fn omits(&self, id: NamespaceId) -> bool {
        self.omits_users && !id.is_system()
    }

    /// The peer's policies and grants, if this is the catalog's shard.
    pub(super) fn catalog_frontiers(&self) -> Vec<(NamespaceId, VersionVector)> {
        let of_peer = |id| Some((id, self.handshake.histories.get(&id)?.peer_frontier.clone()));
        [NamespaceId::CATALOG, NamespaceId::ACCESS].into_iter().filter_map(of_peer).collect()
    }

    /// The handshake on some of the namespaces that have a policy.
    pub(crate) fn handshake_on(&self, includes: impl Fn(NamespaceId) -> bool) -> Handshake {
        let included = self.governed.iter().filter(|(id, _)| includes(**id));
        let histories = included.map(|(&id, (histories, _))| (id, histories.clone())).collect();
        Handshake { histories, ..self.handshake.clone() }
    }

    /// The handshake on the namespaces with a policy that this shard holds. In every other stage, it
    /// lacks writes without having lost them.
    pub(super) fn handshake_on_held(&self) -> Handshake {
        self.handshake_on(|id| self.governed.get(&id).is_some_and(|&(_, is_held)| is_held))
    }

    /// The proof that this shard has lost writes, if the handshake has one.
    pub(super) fn regression(&self) -> Option<Mismatch> {
        self.handshake.regression().or_else(|| self.handshake_on_held().regression())
    }
}

impl Puller {
    /// Asks the peer for its present state, on a stream that ends at once.
    pub(crate) async fn contact(&self, address: &str) -> Result<Contact, PullError> {
        let own = self.shard.own_member();
        let (_, opened) = self.request_stream(address, own).await?;
        if !opened.refused.is_empty() {
            return Err(broken(format!("{address}: {}", opened.refused)));
        }
        self.read_contact(own, opened).map_err(|status| classify(address, &status))
    }

    /// Opens a stream, and returns it with its first response.
    pub(super) async fn request_stream(
        &self,
        address: &str,
        own: Member,
    ) -> Result<(Halves, pb::OpenResponse), PullError> {
        self.send_open(address, self.first_message(own)).await
    }

    pub(super) fn first_message(&self, own: Member) -> pb::Open {
        let topology = self.shard.topology();
        pb::Open {
            identity: Some(wire::link_identity(topology, own, &self.peer)),
            shard: u32::from(self.shard.id().0),
            link_addresses: topology.link_addresses(),
            split: split::state_of(&self.shard),
            split_only: false,
            transfer: None,
        }
    }

    /// Fails with [`PullError::Splitting`] unless both regions have the shard.
    pub(super) async fn send_open(
        &self,
        address: &str,
        open: pb::Open,
    ) -> Result<(Halves, pb::OpenResponse), PullError> {
        let (halves, opened) = self.call_peer(address, open).await?;
        self.hear_split(&opened.split.clone().unwrap_or_default())?;
        Ok((halves, opened))
    }

    pub(super) async fn call_peer(
        &self,
        address: &str,
        open: pb::Open,
    ) -> Result<(Halves, pb::OpenResponse), PullError> {
        let channel = self.channels.with_motion(&self.peer.name, address);
        let (channel, motion) = channel.map_err(|error| broken(error.to_string()))?;
        let mut call = Call::new(&self.statuses.transfers, self.peer.id, self.shard.id());
        let (requests, receiver) = mpsc::channel(STREAM_MESSAGES_MAX);
        let open = pb::Open { transfer: Some(call.transfer()), ..open };
        // The channel is new and has room.
        let _ =
            requests.try_send(pb::PullRequest { body: Some(pb::pull_request::Body::Open(open)) });
        let (mut client, request) = (link_client(channel), call.request(receiver));
        let tasks = self.control.shards.tasks();
        let opened = call.open(client.pull(request), motion, Some(self.limit()), tasks).await;
        let silent = || PullError::Unavailable {
            reason: format!("{address} did not respond in time"),
            leader: None,
        };
        let (stream, first) =
            opened.ok_or_else(silent)?.map_err(|status| classify(address, &status))?;
        let Some(pb::pull_response::Body::Opened(opened)) = first.and_then(|first| first.body)
        else {
            return Err(broken(format!("{address}: the peer did not open the stream")));
        };
        wire::check_identity(self.shard.topology(), opened.identity.clone())
            .map_err(|status| classify(address, &status))?;
        Ok(((requests, stream), opened))
    }

    pub(super) fn read_contact(
        &self,
        own: Member,
        opened: pb::OpenResponse,
    ) -> Result<Contact, Status> {
        let (topology, store) = (self.shard.topology(), self.shard.store());
        let peer = wire::check_identity(topology, opened.identity)?;
        let before = store.policies();
        // Each region may have writes in a namespace in which the other has none.
        let mut histories = BTreeMap::<NamespaceId, Histories>::new();
        for (id, frontier) in store.frontiers() {
            let branches = store.branches(id);
            histories.insert(id, Histories { frontier, branches, ..Histories::default() });
        }
        for known in opened.known {
            let both = histories.entry(NamespaceId(known.namespace)).or_default();
            both.peer_frontier = wire::decode_frontier(known.events)?;
            both.peer_branches = wire::decode_branches(known.branches)?;
            both.peer_closed = wire::decode_actors(&known.closed)?;
            both.acknowledged = wire::decode_frontier(known.acknowledged)?;
        }
        let mut policies = BTreeMap::new();
        for policy in opened.policies {
            let (stamp, is_holding) = (wire::decode_stamp(policy.stamp)?, policy.holding);
            let created = HybridTime::from_bits(policy.created);
            policies
                .insert(NamespaceId(policy.namespace), PeerPolicy { stamp, is_holding, created });
        }
        let after = store.policies();
        // After the frontiers were read, because the seal precedes their deletion.
        let split = opened.split.unwrap_or_default();
        let omits_users = self.shard.is_sealed() || split.stage() == pb::LinkSplitStage::Sealed;
        if omits_users {
            histories.retain(|id, _| id.is_system());
            policies.clear();
        }
        let is_held = |id: NamespaceId| {
            [&before, &after]
                .iter()
                .all(|it| it.get(&id).is_none_or(|it| it.stage == Stage::Holding))
        };
        let governed = histories
            .extract_if(.., |id, _| after.contains_key(id) || policies.contains_key(id))
            .map(|(id, histories)| (id, (histories, is_held(id))))
            .collect();
        let decisions: Vec<_> = opened.members.iter().map(|it| it.decision.clone()).collect();
        let peer_members = wire::decode_members(opened.members)?;
        let is_authenticated = |&(id, member): &(RegionId, Member)| {
            decisions.iter().any(|decision| topology.is_authenticated(id, member, decision))
        };
        let authenticated = peer_members.iter().filter(is_authenticated).collect();
        let (region, members) = (topology.region, store.members());
        let handshake =
            Handshake { region, own, members, peer, peer_members, authenticated, histories };
        let listed = opened.namespaces.iter();
        let created = listed
            .map(|it| (NamespaceId(it.namespace), HybridTime::from_bits(it.created)))
            .collect();
        let deleted = opened.deleted_namespaces.into_iter().map(NamespaceId).collect();
        let wanted_count = u16::try_from(split.wanted_count).unwrap_or(u16::MAX);
        Ok(Contact { handshake, governed, policies, created, deleted, wanted_count, omits_users })
    }
}

pub(super) fn classify(address: &str, status: &Status) -> PullError {
    let text = format!("{address}: {}", status.message());
    match status.code() {
        Code::Unavailable => {
            PullError::Unavailable { reason: text, leader: leader_hint(status).map(str::to_owned) }
        }
        _ => broken(text),
    }
}

//! Opens a link: finds the peer's leader, and reconciles the membership of both regions.
//!
//! Not here: the membership rules ([`tombolo_core::members`]).

use std::collections::{BTreeMap, BTreeSet};

use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::ReceiverStream;
use tombolo_core::{
    Actor, Member, MemberState, Members, NamespaceId, RegionId,
    members::{Handshake, Histories, Mismatch, NextStep},
};
use tombolo_proto::internal::v1 as pb;
use tombolo_sabotage::Bug;
use tonic::{Code, Status, Streaming};

use super::{PullError, Puller, broken};
use crate::{
    channels::link_client,
    config::{CONNECT_TIMEOUT, INGEST_TIMEOUT, STREAM_MESSAGES_MAX},
    wire,
};

impl Puller {
    /// Opens a stream. Also returns the peer in its current incarnation.
    pub(super) async fn open(
        &self,
        address: &str,
    ) -> Result<(mpsc::Sender<pb::PullRequest>, Streaming<pb::PullResponse>, Actor), PullError>
    {
        let channel = self.channels.get(&self.peer.name, address);
        let channel = channel.map_err(|error| broken(error.to_string()))?;
        let mut client = link_client(channel);
        let (requests, receiver) = mpsc::channel(STREAM_MESSAGES_MAX);
        let own = self.shard.own_member();
        let topology = self.shard.topology();
        let identity = wire::link_identity(topology, own, &self.peer);
        let open = wire::open(identity, u32::from(self.shard.id().0), topology.link_addresses());
        // The channel is new and has room.
        let _ = requests.try_send(open);
        let opening = async {
            let mut stream = client.pull(ReceiverStream::new(receiver)).await?.into_inner();
            let first = stream.message().await?;
            match first.and_then(|first| first.body) {
                Some(pb::pull_response::Body::Opened(opened)) => Ok((stream, opened)),
                Some(_) | None => Err(Status::internal("the peer did not open the stream")),
            }
        };
        let (stream, mut opened) = match tokio::time::timeout(CONNECT_TIMEOUT, opening).await {
            Ok(Ok(opened)) => opened,
            Ok(Err(status)) => return Err(classify(address, &status)),
            Err(_) => {
                let text = format!("{address} did not respond in time");
                return Err(PullError::Unavailable(text));
            }
        };
        let refusal = std::mem::take(&mut opened.refused);
        let client_addresses = std::mem::take(&mut opened.client_addresses);
        let fingerprints = opened.identity.as_ref().map(|it| it.key_fingerprints.clone());
        let link_addresses = std::mem::take(&mut opened.link_addresses);
        let deleted = opened.deleted_namespaces.drain(..).map(NamespaceId).collect();
        let handshake = self.handshake(own, opened);
        let handshake = handshake.map_err(|status| classify(address, &status))?;
        self.statuses.set_client_addresses(self.peer.id, client_addresses);
        let key_fits = self.shard.topology().key.fits(&fingerprints.unwrap_or_default());
        self.statuses.record_key(&self.peer, self.shard.id(), key_fits);
        self.reconcile_membership(&handshake, &deleted).await?;
        if !refusal.is_empty() {
            return Err(broken(format!("{address}: {refusal}")));
        }
        if !self.shard.store().members().admits(handshake.peer) {
            let (name, incarnation) = (&self.peer.name, handshake.peer.incarnation);
            return Err(broken(format!(
                "this shard does not accept region `{name}` in incarnation {incarnation}: it has \
                 recorded another incarnation, or that the region is fenced"
            )));
        }
        topology.regions.report(self.peer.id, link_addresses);
        Ok((requests, stream, handshake.peer))
    }

    fn handshake(&self, own: Member, opened: pb::OpenResponse) -> Result<Handshake, Status> {
        let (topology, store) = (self.shard.topology(), self.shard.store());
        let peer = wire::check_identity(topology, opened.identity)?;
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
        let decisions: Vec<_> = opened.members.iter().map(|it| it.decision.clone()).collect();
        let peer_members = wire::decode_members(opened.members)?;
        let is_authenticated = |&(id, member): &(RegionId, Member)| {
            decisions.iter().any(|decision| topology.is_authenticated(id, member, decision))
        };
        let authenticated = peer_members.iter().filter(is_authenticated).collect();
        let (region, members) = (topology.region, store.members());
        Ok(Handshake { region, own, members, peer, peer_members, authenticated, histories })
    }

    /// Adopts the membership decisions that the peer has and this region lacks: other regions may
    /// have fenced or readmitted this one. Also detects lost writes.
    async fn reconcile_membership(
        &self,
        handshake: &Handshake,
        deleted: &BTreeSet<NamespaceId>,
    ) -> Result<(), PullError> {
        let deadline = Instant::now() + INGEST_TIMEOUT;
        let mismatch = |mismatch| self.mismatch(&mismatch);
        if let Some(others) = handshake.missing_members().map_err(mismatch)? {
            self.shard.record_members(others, deadline).await?;
        }
        match handshake.next_step().map_err(mismatch)? {
            NextStep::Pull => return Ok(()),
            NextStep::SetMembership(member) => {
                self.adopt(handshake, deleted, member, deadline).await?
            }
            NextStep::StartOver(start) => self.shard.start_over(start, deadline).await?,
        }
        Err(broken("this region has adopted a membership decision of the peer: the link reopens"))
    }

    /// Records the region's own membership. A region that is recovered starts over instead, if its data
    /// is of a history that the cluster has given up.
    async fn adopt(
        &self,
        handshake: &Handshake,
        deleted: &BTreeSet<NamespaceId>,
        member: Member,
        deadline: Instant,
    ) -> Result<(), PullError> {
        let _lock = self.shard.lock_imports().await;
        if handshake.own.state == MemberState::Joining {
            // The empty command follows all that an import has proposed.
            self.shard.record_members(Members::new(), deadline).await?;
            let is_checked = |(id, frontier)| {
                handshake.histories.get(&id).is_some_and(|it| it.frontier == frontier)
            };
            if !self.shard.store().frontiers().into_iter().all(is_checked) {
                return Err(broken("the data has changed since the handshake: the link reopens"));
            }
        }
        // The peer may never have had the writes of a deleted namespace, and they do not matter.
        let mut live = handshake.clone();
        live.histories.retain(|id, _| !deleted.contains(id));
        let abandoned = live.abandoned_write(member).filter(|_| !Bug::AbandonedBackup.is_on());
        // No frontier says which history such records are of.
        let is_unchecked = member.state == MemberState::Recovering
            && handshake.own.incarnation < member.incarnation
            && !self.shard.store().partly_imported().is_empty();
        if abandoned.is_none() && !is_unchecked {
            return Ok(self.shard.set_member(handshake.region, member, deadline).await?);
        }
        let start = handshake.start_over(member.incarnation).map_err(|it| self.mismatch(&it))?;
        let (shard, peer) = (self.shard.id(), &self.peer.name);
        match abandoned {
            Some((namespace, dot)) => tracing::warn!(
                %shard,
                %peer,
                %namespace,
                first = %dot,
                "this shard has writes of a history that the cluster has given up, and copies all \
                 data again: `tombolo ctl region review` lists them"
            ),
            None => tracing::warn!(%shard, "a restore was interrupted: copying all data again"),
        }
        Ok(self.shard.start_over(start, deadline).await?)
    }

    fn mismatch(&self, mismatch: &Mismatch) -> PullError {
        let peer = &self.peer.name;
        let text = match mismatch {
            Mismatch::Unauthenticated(region, _) => {
                let region = self.shard.topology().region_name(*region);
                format!("region `{peer}` reports that region `{region}` {mismatch}")
            }
            _ => format!("region `{peer}` {mismatch}"),
        };
        if mismatch.is_regression() { PullError::Regressed(text) } else { broken(text) }
    }

    /// Records that this region has regressed, so that it rejects writes: they would reuse the
    /// identities of existing ones. Returns whether this is recorded.
    pub(super) async fn stop_writing(&self, reason: &str) -> bool {
        tracing::error!(
            shard = %self.shard.id(),
            peer = %self.peer.name,
            reason,
            "this region has lost writes that other regions have, and rejects new ones: run \
             `tombolo ctl region recover` in another region"
        );
        let own = self.shard.own_member();
        if own.state != MemberState::Active {
            return true;
        }
        let regressed = Member { state: MemberState::Regressed, ..own };
        let region = self.shard.topology().region;
        let deadline = Instant::now() + INGEST_TIMEOUT;
        let result = self.shard.set_member(region, regressed, deadline).await;
        if let Err(error) = &result {
            tracing::warn!(%error, "cannot record that this region has regressed, will retry");
        }
        result.is_ok()
    }
}

fn classify(address: &str, status: &Status) -> PullError {
    let text = format!("{address}: {}", status.message());
    match status.code() {
        Code::Unavailable => PullError::Unavailable(text),
        _ => broken(text),
    }
}

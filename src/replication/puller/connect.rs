//! Opens a link: finds the peer's leader, and reconciles the membership of both regions.
//!
//! Not here: the membership rules ([`tombolo_core::members`]).

use tokio::time::Instant;
use tombolo_core::{
    Member, MemberState, Members,
    catalog::Namespace,
    command::StartOver,
    members::{Mismatch, NextStep},
    policy::NamespacePolicy,
};
use tombolo_sabotage::Bug;

use super::{
    PullError, Puller, broken,
    contact::{Contact, Halves, classify},
};
use crate::{callers::runs_elsewhere, config::INGEST_TIMEOUT};

impl Puller {
    /// Opens a stream.
    pub(super) async fn open(&self, address: &str) -> Result<(Halves, Contact), PullError> {
        let (own, topology) = (self.shard.own_member(), self.shard.topology());
        let (halves, mut opened) = self.request_checked_stream(address, own).await?;
        let (refusal, has_regressed) = (std::mem::take(&mut opened.refused), opened.regressed);
        let client_addresses = std::mem::take(&mut opened.client_addresses);
        self.statuses.set_limits(self.peer.id, std::mem::take(&mut opened.limits));
        let fingerprints = opened.identity.as_ref().map(|it| it.key_fingerprints.clone());
        let link_addresses = std::mem::take(&mut opened.link_addresses);
        let contact =
            self.read_contact(own, opened).map_err(|status| classify(address, &status))?;
        let handshake = &contact.handshake;
        self.statuses.set_client_addresses(self.peer.id, client_addresses);
        let key_fits = self.shard.topology().key.fits(&fingerprints.unwrap_or_default());
        self.statuses.record_key(&self.peer, self.shard.id(), key_fits);
        self.reconcile_membership(&contact).await?;
        if self.shard.store().has_parts() && !contact.omits_users {
            let mut whole = contact.handshake_on(|_| true);
            whole.histories.extend(handshake.histories.clone());
            self.shard.commits().look_for_lost_writes(&whole, refusal.is_empty());
        }
        let is_vouched = topology.regions.is_vouched(self.peer.id, address);
        // A copy of the peer has regressed, too, and must not stop its original.
        if has_regressed && is_vouched {
            self.list_as_regressed(handshake.peer.incarnation, &link_addresses).await?;
        }
        if !refusal.is_empty() {
            return Err(broken(format!("{address}: {refusal}")));
        }
        let members = self.shard.store().members();
        let is_regressed = members.get(self.peer.id).state == MemberState::Regressed;
        if is_regressed || !members.admits(handshake.peer) {
            let (name, incarnation) = (&self.peer.name, handshake.peer.incarnation);
            return Err(broken(format!(
                "this shard does not accept region `{name}` in incarnation {incarnation}: it has \
                 recorded another incarnation, or that the region is fenced or regressed"
            )));
        }
        if is_vouched {
            topology.regions.report(self.peer.id, link_addresses);
        } else {
            topology.regions.claim(self.peer.id, &link_addresses);
        }
        if own.state.is_joining() {
            self.check_split_finished(&contact)?;
        }
        Ok((halves, contact))
    }

    /// Adopts the decisions that the peer has recorded since the link was opened.
    pub(crate) async fn follow_decisions(&self, address: &str) -> Result<(), PullError> {
        self.open(address).await.map(drop)
    }

    /// Tells all regions that the peer has regressed, through the catalog.
    async fn list_as_regressed(
        &self,
        incarnation: u32,
        link_addresses: &[String],
    ) -> Result<(), PullError> {
        self.shard.trust().record_contact(self.peer.id, Vec::new());
        // The peer may have moved, and left its old disks behind.
        if self.shard.id() == self.shard.topology().catalog_shard()
            && !runs_elsewhere(&self.control.shards, &self.channels, &self.peer, link_addresses)
                .await
        {
            let deadline = Instant::now() + INGEST_TIMEOUT;
            self.control.catalog.list_as_regressed(&self.peer, incarnation, deadline).await?;
        }
        Ok(())
    }

    /// Adopts the membership decisions that the peer has and this region lacks: other regions may
    /// have fenced or readmitted this one. Also detects lost writes.
    async fn reconcile_membership(&self, contact: &Contact) -> Result<(), PullError> {
        let deadline = Instant::now() + INGEST_TIMEOUT;
        let handshake = &contact.handshake;
        let mismatch = |mismatch| self.mismatch(&mismatch);
        self.remember_incarnation(handshake);
        if let Some(others) = handshake.missing_members().map_err(mismatch)? {
            self.shard.record_members(others, deadline).await?;
        }
        let adopted = match handshake.next_step().map_err(mismatch)? {
            NextStep::Pull => {
                return contact.handshake_on_held().next_step().map(drop).map_err(mismatch);
            }
            NextStep::SetMembership(member) => {
                if member.state.is_excluded() {
                    contact.handshake_on_held().next_step().map_err(mismatch)?;
                }
                self.adopt(contact, member, deadline).await
            }
            NextStep::StartOver(start) => self.start_over(contact, start, deadline).await,
        };
        // While the decision waits, as for a split, the region must not write on old data.
        adopted.map_err(|error| contact.regression().map_or(error, mismatch))?;
        Err(broken("this region has adopted a membership decision of the peer: the link reopens"))
    }

    async fn start_over(
        &self,
        contact: &Contact,
        start: StartOver,
        deadline: Instant,
    ) -> Result<(), PullError> {
        self.check_split_before_incarnation(contact, deadline).await?;
        self.check_catalog_is_last(contact, start.local.incarnation, deadline).await?;
        self.mark_governed(contact, deadline).await?;
        Ok(self.shard.start_over(start, deadline).await?)
    }

    /// Before a new incarnation, records version 0 for the namespaces that have a policy only in the
    /// peer. Their data is then suspended and compared with a holder's, because the peer may have none.
    async fn mark_governed(&self, contact: &Contact, deadline: Instant) -> Result<(), PullError> {
        for (&id, theirs) in &contact.policies {
            if self.shard.store().policy(id).is_none() && !self.shard.frontier(id).is_empty() {
                // This region may have used the number for another namespace.
                let own = self.control.shards.catalog().current().with_id(id).map(|it| it.created);
                let created = own.unwrap_or(theirs.created);
                let namespace = Namespace { id, created, ..Namespace::default_namespace() };
                self.shard
                    .policies()
                    .record_policy(NamespacePolicy::initial(&namespace), false, deadline)
                    .await?;
            }
        }
        Ok(())
    }

    /// Records the region's own membership. A region that is recovered starts over instead, if its data
    /// is of a history that the cluster has given up.
    async fn adopt(
        &self,
        contact: &Contact,
        member: Member,
        deadline: Instant,
    ) -> Result<(), PullError> {
        let handshake = &contact.handshake;
        let _lock = self.shard.restore().lock_imports().await;
        if member.state == MemberState::Recovering {
            self.check_restore_can_end(member.incarnation)?;
            self.check_split_before_incarnation(contact, deadline).await?;
            self.check_all_shards_can_begin(member.incarnation)?;
        }
        if handshake.own.state == MemberState::Joining {
            // The empty command follows all that an import has proposed.
            self.shard.record_members(Members::new(), deadline).await?;
            let is_checked = |(id, frontier)| {
                contact.omits(id)
                    || contact.governed.contains_key(&id)
                    || handshake.histories.get(&id).is_some_and(|it| it.frontier == frontier)
            };
            if !self.shard.store().frontiers().into_iter().all(is_checked) {
                return Err(broken("the data has changed since the handshake: the link reopens"));
            }
        }
        let begins = member.state == MemberState::Recovering
            && handshake.own.incarnation < member.incarnation;
        if member.state == MemberState::Recovering {
            self.check_catalog_is_last(contact, member.incarnation, deadline).await?;
            self.mark_governed(contact, deadline).await?;
        }
        // The peer may never have had the writes of a deleted namespace, and they do not matter.
        let mut live = handshake.clone();
        live.histories.retain(|id, _| !contact.deleted.contains(id));
        let abandoned = live.abandoned_write(member).filter(|_| !Bug::AbandonedBackup.is_on());
        // No frontier says which history such records are of.
        let is_unchecked = begins && !self.shard.store().partly_imported().is_empty();
        if abandoned.is_none() && !is_unchecked {
            if begins {
                self.mark_unshared(contact, deadline).await?;
                let is_intact = handshake.is_intact_before(member.incarnation)
                    && contact.regression().is_none();
                self.shard.note_intact(member.incarnation, is_intact, deadline).await?;
            }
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
            None if is_unchecked => {
                tracing::warn!(%shard, "a restore was interrupted: copying all data again")
            }
            None => {
                tracing::warn!(%shard, "two namespaces have one number: copying all data again")
            }
        }
        Ok(self.shard.start_over(start, deadline).await?)
    }

    pub(super) fn mismatch(&self, mismatch: &Mismatch) -> PullError {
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
    /// identities of existing ones.
    pub(super) async fn stop_writing(&self, reason: &str) {
        tracing::error!(
            shard = %self.shard.id(),
            peer = %self.peer.name,
            reason,
            "this region has lost writes that other regions have, and rejects new ones: run \
             `tombolo ctl region recover` in another region"
        );
        let own = self.shard.own_member();
        if own.state != MemberState::Active {
            return;
        }
        let regressed = Member { state: MemberState::Regressed, ..own };
        let region = self.shard.topology().region;
        let deadline = Instant::now() + INGEST_TIMEOUT;
        if let Err(error) = self.shard.set_member(region, regressed, deadline).await {
            tracing::warn!(%error, "cannot record that this region has regressed, will retry");
        }
    }
}

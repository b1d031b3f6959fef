//! Makes this region the catalog's home, and hands the catalog over to another.
//!
//! Not here: the rules ([`Candidate`]).

use std::{collections::BTreeSet, time::Duration};

use tokio::time::{Instant, sleep};
use tombolo_core::{
    NamespaceId, RegionId,
    catalog::{Candidate, Duty, Succession, Tenure},
    command::{Check, Condition, Operation},
    members::DecisionError,
    reports::Report,
};
use tombolo_shard::{ShardError, catalog::wait_end};

use super::{CatalogError, CatalogWriter, put};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// How long a change waits for a handover: longer than links take to connect.
const HANDOVER_WAIT: Duration = Duration::from_secs(10);

impl CatalogWriter {
    /// This region's view of the catalog's homes.
    pub fn candidate(&self) -> Candidate {
        let (topology, shard) = (self.shards.topology(), self.shards.catalog_shard());
        let members = shard.store().members();
        let mut others: BTreeSet<_> = topology.others().iter().map(|it| it.id).collect();
        // A restored cluster has no region that it has not added, whatever the configuration lists.
        if members.restored().is_some() {
            others.retain(|&it| {
                members.recorded(it).is_some() || topology.decided().recorded(it).is_some()
            });
        }
        Candidate { succession: topology.succession(), local: shard.actor(), others, members }
    }

    /// Checks that this region may change namespaces, policies and labels, and add regions. A commit also
    /// needs the checks of a basis that was read before.
    ///
    /// # Errors
    /// With the remedy.
    pub fn check_home(&self) -> Result<(), CatalogError> {
        let (topology, shard) = (self.shards.topology(), self.shards.catalog_shard());
        if !topology.is_catalog_home() {
            let home = topology.region_name(topology.catalog_home());
            return Err(DecisionError::NotCatalogHome(home).into());
        }
        self.check_agreement()?;
        if topology.succession().is_held_by(shard.actor()) {
            return Ok(());
        }
        self.shards.catalog_shard().check_active()?;
        Err(self.handover_error(&self.candidate().witnesses()))
    }

    /// Checks that no node or region has reported another `catalog.home`.
    ///
    /// # Errors
    /// [`CatalogError::HomeDiffers`].
    pub fn check_agreement(&self) -> Result<(), CatalogError> {
        let topology = self.shards.topology();
        let Some((other, theirs)) = topology.dissenter() else { return Ok(()) };
        let [home, theirs] = [topology.configured_home, theirs].map(|it| topology.region_name(it));
        Err(CatalogError::HomeDiffers { home, other, theirs })
    }

    /// The error of a change that must wait for these regions.
    fn handover_error(&self, awaited: &BTreeSet<RegionId>) -> CatalogError {
        if awaited.is_empty() {
            return CatalogError::Overloaded;
        }
        let awaited = awaited.iter().map(|&it| self.shards.topology().region_name(it)).collect();
        CatalogError::Handover { home: self.shards.topology().local_name(), awaited }
    }

    /// Waits a moment until [`check_home`](Self::check_home) passes, and takes the steps towards that.
    pub(super) async fn await_home(&self, deadline: Instant) -> Result<(), CatalogError> {
        self.await_handover(wait_end(HANDOVER_WAIT, deadline), deadline).await?;
        self.await_confirmation(deadline).await;
        Ok(())
    }

    async fn await_handover(&self, until: Instant, deadline: Instant) -> Result<(), CatalogError> {
        self.read_latest_catalog(deadline).await?;
        loop {
            let awaited = self.follow_succession(deadline).await?;
            match self.check_home() {
                Err(CatalogError::Handover { .. } | CatalogError::Overloaded) => {}
                result => return result,
            }
            if until <= Instant::now() {
                return Err(self.handover_error(&awaited));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Makes this region the catalog's home, whatever `catalog.home` says. The caller has checked that all
    /// regions have the level [`CATALOG_MOVES`].
    ///
    /// # Errors
    /// After [`CatalogError::Handover`], the move continues in the background. Safe to repeat.
    pub async fn take_catalog(&self, deadline: Instant) -> Result<(), CatalogError> {
        let serialized = self.changes.lock().await;
        self.read_latest_catalog(deadline).await?;
        self.shards.catalog_shard().check_active()?;
        let candidate = self.candidate();
        if self.shards.topology().chosen_home() != Some(candidate.local.region) {
            self.write_tenure(&candidate, candidate.claim(true), None, deadline).await?;
        }
        drop(serialized);
        let margin = deadline.saturating_duration_since(Instant::now()) / 10;
        self.await_handover(deadline - margin, deadline).await
    }

    /// Takes this region's next step, on the leader of the catalog's shard. Returns the regions for which
    /// it waits.
    pub(super) async fn follow_succession(
        &self,
        deadline: Instant,
    ) -> Result<BTreeSet<RegionId>, CatalogError> {
        if self.duty(&self.candidate()).is_none() {
            return Ok(BTreeSet::new());
        }
        let (topology, shard) = (self.shards.topology(), self.shards.catalog_shard());
        let _serialized = self.changes.lock().await;
        let frontier = shard.frontier(NamespaceId::CATALOG);
        self.read_latest_catalog(deadline).await?;
        let (candidate, mut awaited) = (self.candidate(), BTreeSet::new());
        let (tenure, range) = match self.duty(&candidate) {
            None => return Ok(awaited),
            Some(Duty::Write(tenure)) => (tenure, None),
            Some(Duty::Claim) => {
                // A claim stops the present home, so one wrong configuration file must not be enough.
                self.check_agreement()?;
                awaited = candidate.witnesses();
                awaited.retain(|&it| !topology.regions.homes.has_reported(it));
                (candidate.claim(false), None)
            }
            Some(Duty::Open) => {
                let tenure = candidate.opening();
                let claim = self.read_entry(&Tenure::catalog_key(tenure.rank()), deadline).await?;
                let Some((claim, _)) = claim else { return Ok(candidate.witnesses()) };
                awaited = candidate.awaited(claim, &frontier, &self.catalog_reports());
                let range = candidate.may_lack_numbers().then(|| self.new_range()).transpose()?;
                (tenure, range.map(|it| put(it.catalog_key(), it.to_bytes())))
            }
        };
        if awaited.is_empty() {
            self.write_tenure(&candidate, tenure, range, deadline).await?;
        }
        Ok(awaited)
    }

    fn duty(&self, candidate: &Candidate) -> Option<Duty> {
        self.shards.catalog_shard().check_active().ok()?;
        let (topology, succession) = (self.shards.topology(), &candidate.succession);
        let chosen = succession.chosen(&topology.regions());
        // The cluster's key was replaced.
        let is_outdated =
            succession.is_held_by(candidate.local) && !topology.is_home_authenticated();
        let renewal = is_outdated.then(|| Duty::Write(succession.latest()));
        candidate.duty(chosen.unwrap_or(topology.configured_home)).or(renewal)
    }

    /// Writes nothing if a later claim has arrived.
    async fn write_tenure(
        &self,
        candidate: &Candidate,
        tenure: Tenure,
        range: Option<Operation>,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let entry =
            put(Tenure::catalog_key(tenure.rank()), tenure.to_entry(&self.shards.topology().key));
        let checks = self.no_later_claim(&candidate.succession);
        tombolo_log::info!(?tenure, "writing this region's tenure as the catalog's home");
        self.commit(checks, std::iter::once(entry).chain(range).collect(), deadline).await?;
        self.shards.reload_catalog()
    }

    /// The checks that no claim has arrived since a succession was read.
    pub(super) fn no_later_claim(&self, succession: &Succession) -> Vec<Check> {
        let absent = |rank| Check { key: Tenure::catalog_key(rank), condition: Condition::Absent };
        succession.next_ranks(&self.shards.topology().regions()).into_iter().map(absent).collect()
    }

    pub(super) fn catalog_reports(&self) -> Vec<Report> {
        self.shards.catalog_shard().peers().reports(NamespaceId::CATALOG).iter().cloned().collect()
    }

    /// Brings the cached catalog up to date.
    ///
    /// # Errors
    /// Also if this node does not lead the catalog's shard.
    pub async fn read_latest_catalog(&self, deadline: Instant) -> Result<(), ShardError> {
        self.shards.catalog_shard().await_committed(deadline).await?;
        self.shards.reload_catalog()
    }
}

//! The state in a place that a restore brings back, and what the place knows about later times.
//!
//! Without a name and a time, that state is the latest that the place can prove. If the place shows that it once had
//! more, or if it may be another cluster's, the user must consent.

use std::{collections::BTreeSet, time::SystemTime};

use tombolo_archive::{Archive, Period, Rebuilt, RestoreAt, millis, rebuild, show};
use tombolo_backup::{
    Backup, BackupError, Identities, Listing, Removals, Summary, Target, begun_at,
    choose_for_restore, complete_backups,
};
use tombolo_client::proto::GetClusterResponse;
use tombolo_core::cluster_id;

use super::at::RestoreTime;
use crate::consent::{Consent, Consequence, Harm};
use crate::exit::Failure;
use crate::io::Io;

/// Healthy links and busy followers lag by less.
const HEALTHY_LAG_MS: u64 = 90_000;
/// The name of a backup has whole seconds.
const NAME_ROUNDING_MS: u64 = 1000;

/// A complete backup, with its name.
type NamedBackup = (String, Summary);

/// The state that a restore will bring back, before anything is replayed.
enum RestorePlan {
    Stored(Box<NamedBackup>),
    Time(SystemTime),
    /// The last archived state of a period.
    End(Box<Period>),
}

/// What the user has asked for.
pub(super) struct Wanted<'a> {
    pub(super) name: Option<&'a str>,
    pub(super) at: Option<RestoreTime>,
    pub(super) without: &'a [String],
    /// With `--as`, the namespace that is restored.
    pub(super) namespace: Option<&'a str>,
    /// With `--as`, the ids of the namespaces that have other names in that region.
    pub(super) other_namespaces: &'a [u32],
    /// The region into which it is restored.
    pub(super) cluster: &'a GetClusterResponse,
    /// Whether all data is restored into a region that has others.
    pub(super) fills_member: bool,
}

/// A backup, or a time that was replayed from it.
pub(super) struct Source {
    name: String,
    summary: Summary,
    pub(super) rebuilt: Option<Rebuilt>,
    /// It has all writes that its region had acknowledged by then.
    pub(super) proven_ms: u64,
}

impl Source {
    fn stored((name, summary): NamedBackup) -> Self {
        Self { proven_ms: begun_ms(&name), name, summary, rebuilt: None }
    }

    pub(super) async fn open<'a>(
        &'a self,
        target: &'a Target,
        identities: Option<&Identities>,
    ) -> Result<(Backup<'a>, Summary), BackupError> {
        let (opened, identities) = match &self.rebuilt {
            Some(rebuilt) => (Backup::open(&rebuilt.target, None).await, Some(&rebuilt.identities)),
            None => (Backup::open(target, Some(&self.name)).await, identities),
        };
        let (mut backup, summary) = opened?;
        backup.unlock(&summary, identities.cloned())?;
        Ok((backup, summary))
    }
}

/// All backups and archived times of a place.
pub(super) struct Sources<'a> {
    target: &'a Target,
    identities: Option<&'a Identities>,
    listing: Listing,
    /// Each replay leaves only its own periods in it.
    archive: Archive<'a>,
    periods: Vec<Period>,
}

impl<'a> Sources<'a> {
    pub(super) async fn read(
        target: &'a Target,
        identities: Option<&'a Identities>,
    ) -> Result<Self, Failure> {
        let listing = complete_backups(target).await?;
        let archive = Archive::of(target, listing.complete.clone()).await?;
        let periods = archive.periods.clone();
        Ok(Self { target, identities, listing, archive, periods })
    }

    /// Asks for consent before a replay, which can take long.
    pub(super) async fn find(
        &mut self,
        wanted: &Wanted<'_>,
        consent: &Consent,
        io: &mut Io,
    ) -> Result<Source, Failure> {
        let (chosen, mut harms) = self.choose(wanted).await?;
        let mut periods = self.periods.clone();
        periods.retain(|period| period.summary.is_of_same_cluster(&chosen.1));
        let (plan, losses) = match wanted.at {
            Some(RestoreTime::At(_)) if wanted.fills_member => {
                let text = "this region has others, which would send it the later writes again: restore a time in a \
                            new cluster, or one namespace with --as";
                return Err(Failure::Usage(text.to_owned()));
            }
            Some(RestoreTime::At(time)) => (RestorePlan::Time(time), Vec::new()),
            None if wanted.name.is_some() => self.plan_named(&chosen, &periods, wanted),
            _ if wanted.fills_member => self.plan_member(&chosen, &periods, wanted),
            _ => self.plan_latest(&chosen, &periods, wanted).await,
        };
        harms.extend(losses.iter().map(|text| Harm::Loss.of(tombolo_text::printable(text))));
        consent.check(&harms, "restored", io)?;
        match plan {
            RestorePlan::Stored(backup) => Ok(Source::stored(*backup)),
            RestorePlan::Time(time) => self.find_time(time, &chosen.1, periods, wanted).await,
            RestorePlan::End(period) => {
                for (region, horizon) in &period.horizons {
                    self.target.note(&tombolo_text::printable(&format!(
                        "the archive has all writes of region {region} up to {}",
                        show(horizon.ms)
                    )));
                }
                self.replay_all(&period, wanted.namespace).await
            }
        }
    }

    /// With a name, the newest backup of its cluster. Without a name, the chosen backup is the newest that suits.
    fn newest<'b>(&'b self, chosen: &'b NamedBackup, wanted: &Wanted<'_>) -> &'b NamedBackup {
        let mut backups = self.listing.complete.iter();
        let newest = backups.rfind(|(_, summary)| summary.is_of_same_cluster(&chosen.1));
        newest.filter(|_| wanted.name.is_some()).unwrap_or(chosen)
    }

    /// Whoever names an older backup wants an older state. The name of the newest may only choose the cluster.
    fn plan_named(
        &self,
        named: &NamedBackup,
        periods: &[Period],
        wanted: &Wanted<'_>,
    ) -> (RestorePlan, Vec<String>) {
        let starts_cluster = wanted.namespace.is_none() && !wanted.fills_member;
        let may_mean_latest = starts_cluster && self.newest(named, wanted).0 == named.0;
        let later = latest_period(periods, &named.0, wanted).filter(|_| may_mean_latest);
        let loss = later.map(|period| {
            format!(
                "backup {} lacks the changes that are archived up to {}; --at latest restores them, too",
                named.0,
                show(reach(period))
            )
        });
        (RestorePlan::Stored(Box::new(named.clone())), Vec::from_iter(loss))
    }

    /// A region that has others is filled from a full backup, because only that has exact frontiers.
    fn plan_member(
        &self,
        chosen: &NamedBackup,
        periods: &[Period],
        wanted: &Wanted<'_>,
    ) -> (RestorePlan, Vec<String>) {
        let newest = self.newest(chosen, wanted);
        let mut own = periods.to_vec();
        own.retain(|period| period.summary.region == wanted.cluster.region);
        let later = latest_period(&own, &newest.0, wanted);
        let loss = later.and_then(|period| unreplicated_writes(period, wanted.cluster));
        (RestorePlan::Stored(Box::new(newest.clone())), Vec::from_iter(loss))
    }

    /// The latest state, for a new cluster or for one namespace.
    async fn plan_latest(
        &self,
        chosen: &NamedBackup,
        periods: &[Period],
        wanted: &Wanted<'_>,
    ) -> (RestorePlan, Vec<String>) {
        let newest = self.newest(chosen, wanted);
        let latest = latest_period(periods, &newest.0, wanted);
        let mut losses = self.damaged_changes(periods, latest);
        // A full backup has all that its region had archived before.
        let region = latest.map_or(&newest.1.region, |period| &period.summary.region);
        let archived = latest.or_else(|| last_period_of(periods, region));
        losses.extend(self.writes_elsewhere(periods, region, archived, wanted).await);
        match latest {
            Some(period) => (RestorePlan::End(Box::new(period.clone())), losses),
            None => (RestorePlan::Stored(Box::new(newest.clone())), losses),
        }
    }

    /// The named backup, or the newest that suits the region, and the reasons to doubt that choice.
    async fn choose(
        &self,
        wanted: &Wanted<'_>,
    ) -> Result<(NamedBackup, Vec<Consequence>), Failure> {
        let cluster = wanted.cluster;
        if wanted.name.is_some() {
            let (backup, summary) = Backup::open(self.target, wanted.name).await?;
            return Ok(((backup.name().to_owned(), summary), Vec::new()));
        }
        let choice = choose_for_restore(self.target, cluster, wanted.namespace.is_none()).await?;
        choice.ambiguity.map_or(Ok(()), Err)?;
        let (_, summary) = Backup::open(self.target, Some(&choice.name)).await?;
        let mut doubts = Vec::from_iter(choice.rival.map(|rival| {
            format!(
                "another cluster or a copy has written {rival} to the same place; if you want that backup, name it, \
                 and add --at latest for the changes after it"
            )
        }));
        // A new cluster with a random id cannot have backups of its own.
        let is_unnamed = |id: &str| wanted.namespace.is_none() && cluster_id::is_generated(id);
        if summary.cluster_id != cluster.cluster_id
            && !(cluster.detached
                || is_unnamed(&cluster.cluster_id)
                || is_unnamed(&summary.cluster_id))
        {
            doubts.push(format!(
                "the place has no backup of cluster {}, and the newest is of cluster {}; if you want that backup, \
                 name it: {}",
                cluster.cluster_id, summary.cluster_id, choice.name
            ));
        }
        if choice.is_of_empty_destination {
            doubts.push(
                "the place has only backups that this region has made while it was empty"
                    .to_owned(),
            );
        }
        let harm = |doubt: String| Harm::Loss.of(tombolo_text::printable(&doubt));
        Ok(((choice.name, summary), doubts.into_iter().map(harm).collect()))
    }

    /// `periods` are those of the cluster that has made the backup `like`.
    async fn find_time(
        &mut self,
        time: SystemTime,
        like: &Summary,
        periods: Vec<Period>,
        wanted: &Wanted<'_>,
    ) -> Result<Source, Failure> {
        let Wanted { without, namespace, .. } = *wanted;
        let time = millis(time);
        let is_known = |name: &&String| {
            periods.iter().any(|period| {
                period.horizons.contains_key(*name) && period.summary.region != **name
            })
        };
        if let Some(name) = without.iter().find(|name| !is_known(name) && !periods.is_empty()) {
            return Err(Failure::Usage(format!(
                "--without needs another active region than the one that was backed up, but `{name}` is none"
            )));
        }
        let has_time = |period: &&Period| (period.from..=period.until(without)).contains(&time);
        if !periods.iter().any(|period| has_time(&period)) {
            // `backup list` shows both times of a backup.
            let is_shown = |(name, summary): &&(String, Summary)| {
                summary.is_of_same_cluster(like)
                    && [begun_ms(name), millis(summary.completed()) - NAME_ROUNDING_MS]
                        .contains(&time)
            };
            if let Some(backup) = self.listing.complete.iter().rfind(is_shown) {
                return Ok(Source::stored(backup.clone()));
            }
            if let Some(Period { backup, summary, .. }) = self.periods.iter().rfind(has_time) {
                return Err(Failure::Usage(tombolo_text::printable(&format!(
                    "only another cluster, or an earlier one with the same name, has archived {}: if you want the data \
                     of {}, also name its backup {backup}",
                    show(time),
                    summary.source()
                )).into_owned()));
            }
        }
        self.archive.periods = periods;
        let at = RestoreAt { time, without, namespace, identities: self.identities };
        let rebuilt = Box::pin(rebuild(&self.archive, &at)).await?;
        let period = self.periods.iter().find(|period| period.backup == rebuilt.base);
        let summary = period.map_or(like, |period| &period.summary).clone();
        Ok(Source { name: rebuilt.base.clone(), summary, rebuilt: Some(rebuilt), proven_ms: time })
    }

    /// Like a full backup, the result lacks the writes of other regions that had not arrived.
    async fn replay_all(
        &mut self,
        period: &Period,
        namespace: Option<&str>,
    ) -> Result<Source, Failure> {
        let without = other_regions(period);
        let time = reach(period);
        self.archive.periods = vec![period.clone()];
        let at = RestoreAt { time, without: &without, namespace, identities: self.identities };
        let rebuilt = Box::pin(rebuild(&self.archive, &at)).await?;
        let name = period.backup.clone();
        Ok(Source {
            name,
            summary: period.summary.clone(),
            rebuilt: Some(rebuilt),
            proven_ms: time,
        })
    }

    /// The signs that the place once had changes that the restore of the `latest` period lacks.
    fn damaged_changes(&self, periods: &[Period], latest: Option<&Period>) -> Vec<String> {
        let damage =
            latest.into_iter().chain(periods.last()).find_map(|period| period.damage.as_ref());
        let mut texts =
            Vec::from_iter(damage.map(|damage| format!("later changes cannot be used: {damage}")));
        if self.target.has_damaged_chain() {
            texts.push(
                "the continuous backup that is named above may have later changes".to_owned(),
            );
        }
        texts
    }

    /// What only the followers of other regions may have archived, also of regions that were fenced since. The restored
    /// region is known to have all that is `archived`. Times cannot show a loss: the horizons of two followers always
    /// differ, by minutes if they are idle.
    async fn writes_elsewhere(
        &self,
        periods: &[Period],
        restored_region: &str,
        archived: Option<&Period>,
        wanted: &Wanted<'_>,
    ) -> Vec<String> {
        let mut texts = Vec::new();
        let mut regions = BTreeSet::from_iter(periods.iter().map(|period| &*period.summary.region));
        regions.remove(restored_region);
        for region in regions {
            let Some(other) = last_period_of(periods, region) else { continue };
            let has_more = match archived {
                Some(own)
                    if own.horizons.contains_key(region) && reach(other) <= own.until(&[]) =>
                {
                    Ok(false)
                }
                Some(own) => {
                    let has_same_ids = was_made_by(&own.summary, wanted.cluster);
                    let unwanted = if has_same_ids { wanted.other_namespaces } else { &[] };
                    self.archive.has_writes_beyond(other, own, unwanted).await
                }
                None => Ok(true),
            };
            match has_more {
                Ok(false) => {}
                Ok(true) => texts.push(format!(
                    "region {region} has archived writes up to {0} that may not have reached region \
                     {restored_region}; afterwards, get them with `{1} --at {0} --without {2} -n NAMESPACE --as NEW_NAME`",
                    show(reach(other)),
                    other.backup,
                    other_regions(other).join(",")
                )),
                Err(error) => {
                    texts.push(format!("region {region} may have archived further writes: {error}"))
                }
            }
        }
        texts
    }

    /// The erasures and revocations that the source's cluster, or one that was restored from it, has recorded later.
    /// What cannot be read is a harm. A new cluster repeats the erasures that the source itself records, but a copy
    /// of a namespace needs them, too: that is `includes_own`.
    pub(super) async fn removals_after(
        &mut self,
        source: &Source,
        includes_own: bool,
    ) -> (Removals, Vec<Consequence>) {
        let mut removals = Removals::default();
        let mut problems = Vec::new();
        for (name, error) in &self.listing.unreadable {
            problems.extend((source.name < *name).then(|| error.to_string()));
        }
        let is_related = |summary: &Summary| summary.shares_past_with(&source.summary);
        let mut later = Vec::new();
        for backup in self.listing.complete.iter().filter(|(_, summary)| is_related(summary)) {
            later.push((begun_ms(&backup.0), backup.clone(), None));
        }
        for period in self.periods.iter().filter(|period| is_related(&period.summary)) {
            let backup = (period.backup.clone(), period.summary.clone());
            later.extend(is_usable(period).then(|| (reach(period), backup, Some(period.clone()))));
        }
        later.retain(|(time, ..)| source.proven_ms < *time);
        later.sort_by_key(|(time, ..)| *time);
        // The latest state of a region that can be read has all that its earlier ones have.
        let mut read_regions = BTreeSet::new();
        for (_, backup, period) in later.into_iter().rev() {
            let founding_id = backup.1.instance.as_ref().map(|known| known.founding_id.clone());
            let region = (backup.1.region.clone(), founding_id);
            if read_regions.contains(&region) {
                continue;
            }
            let read = async {
                let state = match &period {
                    // No namespace has this name, so only those of the system are replayed.
                    Some(period) => self.replay_all(period, Some("")).await?,
                    None => Source::stored(backup),
                };
                self.read_removals(&state, &mut removals).await
            };
            match Box::pin(read).await {
                Ok(()) => _ = read_regions.insert(region),
                Err(failure) => problems.push(failure.to_string()),
            }
        }
        if includes_own && let Err(failure) = self.read_removals(source, &mut removals).await {
            problems.push(failure.to_string());
        }
        let harm = problems.first().map(|problem| {
            Harm::Exposure.of(tombolo_text::printable(&format!(
                "erased values and revoked rights may return, because a later backup cannot be read: {problem}"
            )))
        });
        (removals, Vec::from_iter(harm))
    }

    async fn read_removals(&self, state: &Source, removals: &mut Removals) -> Result<(), Failure> {
        let (backup, summary) = state.open(self.target, self.identities).await?;
        Ok(removals.read(&backup, &summary).await?)
    }
}

/// Only the region that has made a backup can tell that its cluster was not restored since.
pub(super) fn was_made_by(summary: &Summary, cluster: &GetClusterResponse) -> bool {
    summary.cluster_id == cluster.cluster_id
        && summary.region == cluster.region
        && !summary.is_of_namesake(cluster)
}

fn begun_ms(name: &str) -> u64 {
    begun_at(name).map_or(0, millis)
}

/// The time up to which a period has all that its own region had acknowledged.
fn reach(period: &Period) -> u64 {
    period.horizons.get(&period.summary.region).map_or(0, |horizon| horizon.ms)
}

fn last_period_of<'a>(periods: &'a [Period], region: &str) -> Option<&'a Period> {
    let own = periods.iter().filter(|period| period.summary.region == region);
    own.filter(|period| is_usable(period)).max_by_key(|period| reach(period))
}

fn other_regions(period: &Period) -> Vec<String> {
    period.horizons.keys().filter(|name| **name != period.summary.region).cloned().collect()
}

fn is_usable(period: &Period) -> bool {
    period.from <= reach(period)
}

/// The period that reaches furthest, unless the backup `newest` is later. It prefers the periods that have the wanted
/// namespace, or all that the restored region held.
fn latest_period<'a>(
    periods: &'a [Period],
    newest: &str,
    wanted: &Wanted<'_>,
) -> Option<&'a Period> {
    let is_wanted = |name: &str, holders: &[String]| match wanted.namespace {
        Some(only) => only == name,
        None => holders.contains(&wanted.cluster.region),
    };
    let has_all = |period: &Period| {
        let mut policies = period.summary.policies.iter();
        !policies.any(|(name, residency)| residency.missing && is_wanted(name, &residency.holders))
    };
    let is_later = |period: &Period| begun_ms(newest) + NAME_ROUNDING_MS <= reach(period);
    let candidates = periods.iter().filter(|period| is_usable(period) && is_later(period));
    candidates.max_by_key(|period| (has_all(period), reach(period)))
}

/// The other regions supply what the full backup of a region lacks, unless they never got it.
fn unreplicated_writes(period: &Period, cluster: &GetClusterResponse) -> Option<String> {
    let region = &cluster.region;
    let has_own_namespace =
        period.summary.policies.values().any(|residency| residency.holders == [region.as_str()]);
    let was_cut_off = period.until(&[]) + HEALTHY_LAG_MS < reach(period);
    (has_own_namespace || was_cut_off).then(|| {
        format!(
            "a region that has others gets only the full backup, but the place has later writes that no other region \
             may have; after the recovery, get them with `{} --at latest -n NAMESPACE --as NEW_NAME`",
            period.backup
        )
    })
}

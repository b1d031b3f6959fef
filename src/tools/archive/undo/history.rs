//! The history of one namespace: a backup, the archived changes since, and those that only the region has yet.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::{Instant, sleep};
use tombolo_backup::{Cursor, Recipients, SegmentIndex, Summary};
use tombolo_client::Client;
use tombolo_core::{HybridTime, NamespaceId, Rule, ShardId, VersionVector};
use tombolo_proto::v1::{
    BackupItems, ChangeCursor, ExportChangesRequest, GetClusterResponse, OriginMark,
};

use super::Undo;
use crate::{
    Error, Period, Progress,
    archive::lowest,
    base::Base,
    horizon::has_writes,
    log::{Entry, Log},
    millis,
    position::{Position, shard_id},
    show,
    spool::{Spool, encode},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// An undo does not begin if a holder is silent for this long.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// What a pass reads.
pub(super) struct Data {
    pub(super) namespace: NamespaceId,
    pub(super) rule: Rule,
    pub(super) base: Base,
    /// When the backup began, and when it was complete, in milliseconds since the Unix epoch.
    pub(super) begun: u64,
    pub(super) from: u64,
    /// Its encoded records, each with its shard.
    pub(super) records: Spool,
    pub(super) log: Log,
    /// By the numbers of segments, the lowest horizon after each.
    pub(super) horizons: BTreeMap<u64, u64>,
    /// The region's clock.
    pub(super) now: HybridTime,
}

impl Data {
    /// For a write that is stamped before the backup, although it provably followed it: the horizon before it was archived.
    pub(super) fn horizon_of_misdated(&self, entry: &Entry) -> Option<u64> {
        let (_, &horizon) = self.horizons.range(..entry.segment).next_back()?;
        (entry.change.made().physical_ms() < self.from && self.from <= horizon).then_some(horizon)
    }
}

pub(super) struct History<'a> {
    pub(super) data: Data,
    pub(super) recipients: Recipients,
    pub(super) regions: BTreeMap<u32, String>,
    client: &'a Client,
    without: &'a [u32],
    position: Position,
    progress: Progress<'a>,
}

impl<'a> History<'a> {
    /// Starts from the newest backup of the region that was complete at a time, and that has no gap until the present.
    pub(super) async fn open(
        undo: &Undo<'a>,
        cluster: &GetClusterResponse,
        namespace: (NamespaceId, Rule),
        before: u64,
    ) -> Result<Self, Error> {
        let is_own = |summary: &Summary| {
            (&summary.cluster_id, &summary.region) == (&cluster.cluster_id, &cluster.region)
                && !summary.is_of_namesake(cluster)
                && !summary.from_survivors
        };
        let own =
            Vec::from_iter(undo.archive.backups.iter().filter(|(_, summary)| is_own(summary)));
        let newest = own
            .iter()
            .rfind(|(_, summary)| millis(summary.completed()) <= before)
            .map(|(name, _)| name);
        let followed = undo
            .archive
            .periods
            .iter()
            .rfind(|period| is_own(&period.summary) && period.from <= before);
        let plain = newest
            .filter(|&name| followed.is_none_or(|period| period.backup != *name))
            .map(|name| (name, None));
        let mut gap = None;
        for (backup, period) in
            plain.into_iter().chain(followed.map(|period| (&period.backup, Some(period))))
        {
            match Box::pin(Self::read(undo, namespace, backup, period)).await {
                Err(error) if error.is_gap() => {
                    gap = Some(
                        period
                            .and_then(|it| it.damage.clone())
                            .unwrap_or_else(|| error.to_string()),
                    )
                }
                result => return result,
            }
        }
        let later =
            own.iter().map(|(_, summary)| millis(summary.completed())).find(|&from| before < from);
        let later = later
            .map(|from| format!(". The next backup was complete at {}", show(from)))
            .unwrap_or_default();
        Err(Error::Refused(match gap {
            None => format!(
                "the place has no backup of region {} that was complete by {}{later}",
                cluster.region,
                show(before)
            ),
            Some(gap) => format!(
                "an undo needs all changes since a backup before {}, but some are missing: {gap}. `tombolo backup restore` \
                 can still restore a copy{later}",
                show(before)
            ),
        }))
    }

    async fn read(
        undo: &Undo<'a>,
        (namespace, rule): (NamespaceId, Rule),
        backup: &str,
        period: Option<&Period>,
    ) -> Result<Self, Error> {
        let (target, mut records) = (undo.archive.target, Spool::new()?);
        let add = |shard: ShardId, _, items: BackupItems| {
            Ok(items
                .records
                .into_iter()
                .try_for_each(|record| records.push(&encode(&(shard, record))))?)
        };
        let (base, summary) =
            Base::read(target, backup, undo.identities, |cut| cut.namespace_id == namespace.0, add)
                .await?;
        let (mut log, mut position) =
            (Log::new(base.map.tree())?, Position::new(base.map.tree(), base.map.leaves()));
        for ((shard, _), (cut, _)) in
            base.cuts.iter().filter(|((shard, _), _)| base.map.is_leaf(*shard))
        {
            let cursor = Cursor(ChangeCursor {
                frontier: cut.frontier.clone(),
                branches: cut.branches.clone(),
            });
            position.cursors.insert(shard.0.into(), [(namespace.0, cursor)].into());
        }
        let mut horizons = BTreeMap::new();
        if let Some(period) = period {
            let add = |segment, response| {
                log.add(segment, response, |changes| changes.namespace_id == namespace.0)
            };
            let advance = |index: &SegmentIndex| {
                horizons.insert(index.number, lowest(&index.horizons, &[]).0);
                position.add(index);
                false
            };
            undo.archive.read(period, undo.identities, add, advance).await?;
            position.restrict(namespace);
        }
        let data = Data {
            namespace,
            rule,
            base,
            begun: tombolo_backup::begun_at(backup).map_or(0, millis),
            from: millis(summary.completed()),
            records,
            log,
            horizons,
            now: HybridTime::ZERO,
        };
        let (recipients, regions, progress) =
            (summary.recipients, BTreeMap::new(), Progress::new(target));
        let mut history = Self {
            data,
            recipients,
            regions,
            client: undo.client,
            without: undo.without,
            position,
            progress,
        };
        history.catch_up(false).await?;
        Ok(history)
    }

    /// Reads all that the region has applied. Returns the marks of each shard, if they are wanted.
    async fn catch_up(
        &mut self,
        with_marks: bool,
    ) -> Result<BTreeMap<u32, Vec<OriginMark>>, Error> {
        let (namespace, mut marks, mut finished) =
            (self.data.namespace.0, BTreeMap::new(), Vec::new());
        while let Some(shard) =
            self.position.shards().into_iter().find(|shard| !finished.contains(shard))
        {
            let with_marks = with_marks && !marks.contains_key(&shard);
            let request = ExportChangesRequest {
                namespace_id: Some(namespace),
                with_marks,
                ..Default::default()
            };
            let Some(mut response) = self.position.read(self.client, shard, &request).await? else {
                marks.remove(&shard);
                continue;
            };
            if !response.ended_namespace_ids.is_empty()
                || !self.position.cursors[&shard].contains_key(&namespace)
            {
                return Err(Error::Refused(
                    "this region does not hold the namespace; run the undo in a holder".to_owned(),
                ));
            }
            marks.entry(shard).or_insert_with(|| std::mem::take(&mut response.marks));
            self.regions.extend(response.regions.drain());
            match response.more {
                true => {
                    self.progress.show(|| format!("reading the latest changes of shard {shard}"))
                }
                false => finished.push(shard),
            }
            self.data.now = HybridTime::from_bits(response.hybrid_time);
            self.data.log.add(u64::MAX, response, |_| true)?;
        }
        Ok(marks)
    }

    /// Waits until this region has all that the other holders have written. With `is_mutual`, that is what they have
    /// written before they applied what this region has now. It does not wait for the regions in [`Undo::without`].
    pub(super) async fn settle(
        &mut self,
        is_mutual: bool,
        patience: Duration,
    ) -> Result<(), Error> {
        self.catch_up(false).await.map_err(explain_gap)?;
        let (namespace, sent, begun) =
            (self.data.namespace.0, self.position.clone(), Instant::now());
        let has_sent = |shard: u32, mark: &OriginMark| {
            let applied = mark
                .frontiers
                .get(&namespace)
                .and_then(|it| VersionVector::from_bytes(it.clone()).ok());
            let ancestor = sent
                .tree
                .lineage(shard_id(shard))
                .map(|id| u32::from(id.0))
                .find(|id| sent.cursors.contains_key(id));
            !is_mutual
                || applied
                    .unwrap_or_default()
                    .covers_all(&sent.frontier(ancestor.unwrap_or(shard), namespace))
        };
        // The first mark that will do, because later ones have ever more writes.
        let mut awaited = BTreeMap::<(u32, u32), OriginMark>::new();
        loop {
            let (mut problem, mut is_silent) = (None, false);
            let mut late = BTreeSet::new();
            for (shard, mark) in self
                .catch_up(true)
                .await
                .map_err(explain_gap)?
                .into_iter()
                .flat_map(|(shard, all)| all.into_iter().map(move |it| (shard, it)))
            {
                if self.without.contains(&mark.region) {
                    continue;
                }
                let (place, name) = (
                    (shard, mark.region),
                    self.regions.get(&mark.region).cloned().unwrap_or_default(),
                );
                if mark.hybrid_time != 0 && has_sent(shard, &mark) {
                    awaited.entry(place).or_insert_with(|| mark.clone());
                }
                match awaited.get(&place) {
                    Some(mark) if has_writes(&self.position, shard, mark) => continue,
                    None if mark.hybrid_time == 0 => {
                        (problem, is_silent) = (
                            Some(format!("region {name} does not answer ({})", mark.problem)),
                            true,
                        );
                    }
                    None => {
                        problem =
                            problem.or(Some(format!("region {name} lacks writes of the undo")))
                    }
                    Some(_) => {
                        problem =
                            problem.or(Some(format!("writes of region {name} have not arrived")))
                    }
                }
                late.insert(name);
            }
            let Some(problem) = problem else { return Ok(()) };
            if (if is_silent && !is_mutual { patience.min(SILENCE_MAX) } else { patience })
                <= begun.elapsed()
            {
                let late = Vec::from_iter(late).join(",");
                return Err(Error::Waiting(match is_mutual {
                    true => format!(
                        "the undo is not finished, because {problem}. Until you repeat the command, it may hide good writes of that region"
                    ),
                    false => format!(
                        "{problem}, so an undo could hide its good writes. Wait for that region, or fence it if it is lost. \
                         To repair the other regions now, add --without {late} to --apply or --cancel"
                    ),
                }));
            }
            self.progress.show(|| format!("waiting: {problem}"));
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// The change log can lose changes while an undo runs, too.
fn explain_gap(error: Error) -> Error {
    if !error.is_gap() {
        return error;
    }
    Error::Refused(format!(
        "the undo cannot finish, because it needs all changes, but some are missing: {error}. `tombolo backup restore` can still \
         restore a copy"
    ))
}

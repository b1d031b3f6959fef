//! The chains of a place, and the times that they can restore.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use futures::future::try_join_all;
use tombolo_backup::{
    Chain, Horizon, Identities, Segment, SegmentIndex, Summary, Target, complete_backups,
};
use tombolo_proto::v1::ExportChangesResponse;

use crate::{Error, Progress, millis, position::Position, show};

/// The chains whose ends are read at once.
const CHAINS_AT_ONCE: usize = 16;

/// The times that one backup and the changes after it can restore.
#[derive(Clone, Debug)]
pub struct Period {
    pub backup: String,
    pub summary: Summary,
    /// In milliseconds since the Unix epoch.
    pub from: u64,
    /// Those of the last segment that follows the backup without a gap.
    pub horizons: BTreeMap<String, Horizon>,
    /// Why later segments cannot be used.
    pub damage: Option<String>,
    /// The positions of its chains in the archive, each with the batches of its segments.
    chains: Vec<(usize, Vec<Range<u64>>)>,
}

/// The lowest horizon, and its region. The writes of the regions in `without` may be missing.
pub(crate) fn lowest<'a>(
    horizons: &'a BTreeMap<String, Horizon>,
    without: &[String],
) -> (u64, &'a str) {
    let counted = horizons.iter().filter(|(name, _)| !without.contains(name));
    counted.map(|(name, horizon)| (horizon.ms, name.as_str())).min().unwrap_or_default()
}

impl Period {
    /// The last time that it can restore, which precedes `from` if there is none yet.
    pub fn until(&self, without: &[String]) -> u64 {
        lowest(&self.horizons, without).0
    }
}

pub struct Archive<'a> {
    pub(crate) target: &'a Target,
    chains: Vec<Chain<'a>>,
    /// One for each chain with a complete backup, the newest last.
    pub periods: Vec<Period>,
    /// All complete backups, the newest last.
    pub(crate) backups: Vec<(String, Summary)>,
}

/// How a chain ends.
struct End {
    batches: Vec<Range<u64>>,
    /// The checksum of the segment before its first one, and of its last one.
    link: Option<(String, String)>,
    horizons: BTreeMap<String, Horizon>,
    damage: Option<String>,
}

impl End {
    async fn of(chain: &Chain<'_>) -> Result<Self, Error> {
        let extent = chain.extent().await?;
        let damage =
            extent.has_gap.then(|| format!("{} lacks segment {}", chain.name(), extent.end));
        let mut end = Self { batches: Vec::new(), link: None, horizons: BTreeMap::new(), damage };
        if extent.end == chain.first() {
            return Ok(end);
        }
        let Some(first) = end.read(chain, chain.first()).await? else { return Ok(end) };
        for number in (chain.first()..extent.end).rev() {
            if let Some(last) = end.read(chain, number).await? {
                end.batches = extent.batches();
                end.batches.retain(|batch| batch.start <= number);
                end.batches.iter_mut().for_each(|batch| batch.end = batch.end.min(number + 1));
                end.link = Some((first.index.previous, last.checksum));
                end.horizons = last.index.horizons;
                break;
            }
        }
        Ok(end)
    }

    /// `None` if the segment is damaged, which ends the chain before it.
    async fn read(&mut self, chain: &Chain<'_>, number: u64) -> Result<Option<Segment>, Error> {
        match chain.segment(number).await {
            Err(error @ tombolo_backup::BackupError::Damaged { .. }) => {
                self.damage = Some(error.to_string());
                Ok(None)
            }
            segment => Ok(Some(segment?)),
        }
    }
}

impl<'a> Archive<'a> {
    /// Reads the first and the last segment of each chain. It needs no private key.
    ///
    /// # Errors
    /// If the place cannot be read.
    pub async fn open(target: &'a Target) -> Result<Self, Error> {
        Self::of(target, complete_backups(target).await?.complete).await
    }

    /// The same, if the complete backups are known.
    ///
    /// # Errors
    /// If the place cannot be read.
    pub async fn of(target: &'a Target, backups: Vec<(String, Summary)>) -> Result<Self, Error> {
        let (chains, mut ends, mut periods) = (Chain::all(target).await?, Vec::new(), Vec::new());
        for some in chains.chunks(CHAINS_AT_ONCE) {
            ends.extend(try_join_all(some.iter().map(End::of)).await?);
        }
        let successor = |&earlier: &usize| {
            let (_, last) =
                ends[earlier].link.as_ref().filter(|_| ends[earlier].damage.is_none())?;
            (earlier + 1..chains.len()).rfind(|&later| {
                ends[later].link.as_ref().is_some_and(|(previous, _)| previous == last)
            })
        };
        for (position, chain) in chains.iter().enumerate() {
            let Some((backup, summary)) =
                backups.iter().find(|(name, _)| Some(name) == chain.base.as_ref()).cloned()
            else {
                continue;
            };
            // The segments have all changes that a backup lacks only if it began after the chain.
            let (source, begun) = (chain.source(), tombolo_backup::begun_at(&backup));
            if begun < Some(chain.begun())
                || (&source.cluster_id, &source.region) != (&summary.cluster_id, &summary.region)
            {
                target.note_damaged_chain(format!(
                    "{} is damaged: it cannot follow backup {backup}",
                    chain.name()
                ));
                continue;
            }
            let linked = Vec::from_iter(
                std::iter::successors(Some(position), successor)
                    .map(|chain| (chain, ends[chain].batches.clone())),
            );
            let End { horizons, damage, .. } =
                &ends[linked.last().map_or(position, |(last, _)| *last)];
            let (from, horizons, damage) =
                (millis(summary.completed()), horizons.clone(), damage.clone());
            periods.push(Period { backup, summary, from, horizons, damage, chains: linked });
        }
        Ok(Self { target, chains, periods, backups })
    }

    /// Whether some backup can restore the times at the end of the chain with this name.
    pub fn reaches_end_of(&self, chain: &str) -> bool {
        self.periods.iter().any(|period| {
            period.damage.is_none()
                && period.chains.last().is_some_and(|(last, _)| self.chains[*last].name() == chain)
        })
    }

    /// Whether the end of a period has writes that the end of `restored` lacks, in the namespaces that both follow,
    /// except the `unwanted` ones. It needs no private key.
    ///
    /// # Errors
    /// If the last segments cannot be read.
    pub async fn has_writes_beyond(
        &self,
        period: &Period,
        restored: &Period,
        unwanted: &[u32],
    ) -> Result<bool, Error> {
        Ok(self.end_of(period).await?.exceeds(&self.end_of(restored).await?, unwanted))
    }

    async fn end_of(&self, period: &Period) -> Result<Position, Error> {
        let tree = period.summary.shard_map().tree();
        let mut chains = period.chains.iter().rev();
        let last = chains.find_map(|(chain, batches)| Some((*chain, batches.last()?.end - 1)));
        let Some((chain, number)) = last else { return Ok(Position::new(tree, [])) };
        let chain = &self.chains[chain];
        Position::after(tree, chain, &chain.segment(number).await?).await
    }

    /// The period with the newest backup that can restore a time.
    pub(crate) fn period_at(&self, time: u64, without: &[String]) -> Result<&Period, Error> {
        let usable = || self.periods.iter().filter(|period| period.from <= period.until(without));
        if let Some(period) =
            usable().rfind(|period| (period.from..=period.until(without)).contains(&time))
        {
            return Ok(period);
        }
        let Some(newest) = self.periods.last() else {
            return Err(Error::Refused(
                "the place has no backup of `tombolo backup follow`, which --at needs".to_owned(),
            ));
        };
        let last = self.periods.iter().rfind(|period| period.from <= time);
        let behind = last
            .into_iter()
            .flat_map(|period| &period.horizons)
            .filter(|(name, it)| it.ms < time && !without.contains(name));
        let behind = Vec::from_iter(behind.map(|(name, _)| name.as_str()));
        let cause = match last {
            None => "it precedes the first backup".to_owned(),
            Some(Period { damage: Some(damage), .. }) => damage.clone(),
            Some(last) if !behind.contains(&last.summary.region.as_str()) => format!(
                "writes of region {} may not have arrived; --without {} accepts that they are missing",
                behind.join(" and "),
                behind.join(",")
            ),
            Some(last) if last.backup == newest.backup => {
                "later changes are not archived".to_owned()
            }
            Some(_) => "the archive has a gap there".to_owned(),
        };
        let before =
            usable().map(|period| period.until(without)).filter(|&until| until < time).max();
        let after = usable().map(|period| period.from).filter(|&from| time < from).min();
        let nearest = match Vec::from_iter(before.into_iter().chain(after).map(show)).as_slice() {
            [] => "No time can be restored".to_owned(),
            [one] => format!("The nearest time that can be restored is {one}"),
            both => format!("The nearest times that can be restored are {}", both.join(" and ")),
        };
        Err(Error::Refused(format!(
            "cannot prove that the archive is complete at {}: {cause}. {nearest}",
            show(time)
        )))
    }

    /// Passes on the changes of a period, each response with the number of its segment, until `is_enough`, or up to a damaged
    /// segment.
    pub(crate) async fn read(
        &self,
        period: &Period,
        identities: Option<&Identities>,
        mut visit: impl FnMut(u64, ExportChangesResponse) -> Result<(), Error>,
        mut is_enough: impl FnMut(&SegmentIndex) -> bool,
    ) -> Result<Indexes, Error> {
        let (mut read, mut checksum, mut progress) =
            (Indexes::default(), None, Progress::new(self.target));
        let mut batches = Vec::new();
        for (position, of_chain) in &period.chains {
            batches.extend(of_chain.iter().map(|batch| (&self.chains[*position], batch.clone())));
        }
        for (chain, batch) in batches {
            let segments = chain.segments(batch.clone()).await;
            for (number, segment) in batch.zip(segments) {
                let segment = match segment {
                    Err(error @ tombolo_backup::BackupError::Damaged { .. }) => {
                        return Ok(Indexes { damage: Some(error.to_string()), ..read });
                    }
                    segment => segment?,
                };
                if checksum.is_some_and(|checksum| checksum != segment.index.previous) {
                    let damage = format!(
                        "segment {number} of {} does not follow the one before it",
                        chain.name()
                    );
                    return Ok(Indexes { damage: Some(damage), ..read });
                }
                for response in chain.changes(&segment, identities)? {
                    visit(number, response?)?;
                }
                let Segment { index, checksum: own, .. } = segment;
                progress.show(|| {
                    format!("read the changes up to {}", show(lowest(&index.horizons, &[]).0))
                });
                read.held.extend(index.cursors.values().flat_map(BTreeMap::keys));
                read.ended.extend(
                    index
                        .ended
                        .clone()
                        .into_iter()
                        .filter(|(id, _)| !read.ended.contains_key(id))
                        .collect::<Vec<_>>(),
                );
                (read.last, checksum) = (index, Some(own));
                if is_enough(&read.last) {
                    return Ok(read);
                }
            }
        }
        Ok(read)
    }

    /// Reads the changes that follow a backup in its own chain. Returns the last time that they can restore, if it has a chain.
    ///
    /// # Errors
    /// If a segment is damaged or missing.
    pub async fn verify(
        &self,
        backup: &str,
        identities: Option<&Identities>,
    ) -> Result<Option<u64>, Error> {
        let Some(period) = self.periods.iter().find(|period| period.backup == backup) else {
            return Ok(None);
        };
        let own = Period { chains: period.chains[..1].to_vec(), ..period.clone() };
        let read = self.read(&own, identities, |_, _| Ok(()), |_| false).await?;
        match read.damage.or(own.damage.filter(|_| period.chains.len() == 1)) {
            Some(damage) => Err(Error::Refused(format!(
                "the changes after backup {backup} cannot all be used: {damage}"
            ))),
            None => Ok(Some(lowest(&read.last.horizons, &[]).0)),
        }
    }
}

/// What the indexes of the segments that were read say.
#[derive(Default)]
pub(crate) struct Indexes {
    pub(crate) last: SegmentIndex,
    /// Why the next one could not be read.
    pub(crate) damage: Option<String>,
    /// The namespaces that were followed.
    pub(crate) held: BTreeSet<u32>,
    /// As [`SegmentIndex::ended`].
    pub(crate) ended: BTreeMap<u32, BTreeMap<String, Horizon>>,
}

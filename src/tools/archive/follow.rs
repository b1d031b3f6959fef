//! Adds a region's changes to a chain, one segment in each round. While nothing changes, rounds are rare.
//!
//! All state is in the place. A round that fails or is dropped has no effect, unless its segment was written; then the
//! next round notices that, and the follower must resume.

mod schedule;

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;
use tombolo_backup::{
    BackupError, BaseObjects, Begin, Chain, ObjectSizes, PartWriter, SegmentIndex, Target,
};
use tombolo_client::Client;
use tombolo_core::{Change, HybridTime, NamespaceId, catalog::RegionBackups, split::ShardMap};
use tombolo_proto::v1::{ExportChangesRequest, ExportChangesResponse};

use self::schedule::SegmentSchedule;
use crate::{Error, archive::lowest, horizon::Horizons, position::Position};

/// A follower that resumes reads at most this many segments.
const CHECKPOINT_INTERVAL: u64 = 64;

/// What a round has archived.
#[derive(Debug, Default)]
pub struct Round {
    /// The archive has everything that the region had applied by this time; `None` if there was more, or a failure.
    pub archived_ms: Option<u64>,
    /// The lowest horizon.
    pub restorable_ms: u64,
    /// By the names of the regions that have not answered, the reasons.
    pub silent: BTreeMap<String, String>,
    /// Why a shard could not be read. The others were.
    pub failure: Option<Error>,
}

pub(crate) struct FollowOptions {
    /// The name under which the region keeps its change log for the follower.
    pub(crate) reader: String,
    /// How often the caller asks [`Follower::needs_round`].
    pub(crate) interval: Duration,
}

pub(crate) struct Follower<'a> {
    target: &'a Target,
    reader: String,
    pub(crate) chain: Chain<'a>,
    /// The size of the chain's segments.
    pub(crate) bytes: u64,
    /// The index of the next segment, as far as it is known.
    next: SegmentIndex,
    position: Position,
    horizons: Horizons,
    schedule: SegmentSchedule,
    /// As [`BaseObjects::needed`].
    base_objects: ObjectSizes,
}

impl<'a> Follower<'a> {
    fn new(
        target: &'a Target,
        options: FollowOptions,
        chain: Chain<'a>,
        position: Position,
    ) -> Self {
        Self {
            target,
            reader: options.reader,
            bytes: 0,
            next: SegmentIndex { number: chain.first(), ..Default::default() },
            chain,
            position,
            horizons: Horizons::default(),
            schedule: SegmentSchedule::new(options.interval, Instant::now()),
            base_objects: ObjectSizes::new(),
        }
    }

    /// Continues the latest chain of a region; `None` if there is none.
    ///
    /// # Errors
    /// If the place cannot be read, or that chain [is damaged](Error::is_damage).
    pub(crate) async fn resume(
        target: &'a Target,
        region: &Begin,
        map: &ShardMap,
        options: FollowOptions,
    ) -> Result<Option<Self>, Error> {
        let chains = Chain::all(target).await?;
        for chain in
            chains.into_iter().rev().filter(|chain| region.is_of_same_region(chain.source()))
        {
            let extent = chain.extent().await?;
            if extent.has_gap {
                let problem = format!("it lacks segment {}", extent.end);
                return Err(
                    BackupError::Damaged { object: chain.name().to_owned(), problem }.into()
                );
            }
            if extent.end == chain.first() {
                continue;
            }
            let last = chain.segment(extent.end - 1).await?;
            let position = Position::after(map.tree(), &chain, &last).await?;
            let SegmentIndex { horizons, regions, .. } = last.index;
            let next = SegmentIndex {
                number: extent.end,
                previous: last.checksum,
                regions,
                ..Default::default()
            };
            return Ok(Some(Self {
                bytes: extent.bytes,
                next,
                horizons: Horizons::new(horizons),
                ..Self::new(target, options, chain, position)
            }));
        }
        Ok(None)
    }

    /// Begins a chain after the region's present changes. It needs a round, and then a backup.
    ///
    /// # Errors
    /// If a shard cannot be read, or the place cannot be written.
    pub(crate) async fn begin(
        target: &'a Target,
        client: &Client,
        region: Begin,
        map: &ShardMap,
        options: FollowOptions,
    ) -> Result<Self, Error> {
        let (mut position, mut read) = (Position::new(map.tree(), map.groups()), Vec::new());
        let reader = options.reader.clone();
        let request = ExportChangesRequest { from_now: true, reader, ..Default::default() };
        while let Some(shard) = position.shards().into_iter().find(|shard| !read.contains(shard)) {
            read.extend(position.read(client, shard, &request).await?.map(|_| shard));
        }
        Ok(Self::new(target, options, Chain::begin(target, region, 1).await?, position))
    }

    /// Continues without a gap in a new chain. It needs a round, and then a backup.
    ///
    /// # Errors
    /// If the place cannot be written.
    pub(crate) async fn roll(&mut self, region: Begin) -> Result<(), Error> {
        (self.chain, self.bytes) = (Chain::begin(self.target, region, self.next.number).await?, 0);
        self.base_objects.clear();
        self.schedule.note_check(Instant::now(), 0);
        self.wake();
        Ok(())
    }

    pub(crate) fn age(&self) -> Duration {
        self.target.now().duration_since(self.chain.begun()).unwrap_or_default()
    }

    /// Makes the next rounds follow soon, as after a change.
    pub(crate) fn wake(&mut self) {
        self.schedule.wake();
    }

    /// Whether the region has changes, or it is time to record that it has none. This asks neither the place nor other
    /// regions.
    pub(crate) async fn needs_round(&self, client: &Client) -> bool {
        if self.schedule.is_segment_due(Instant::now()) {
            return true;
        }
        let mut position = self.position.clone();
        let request = ExportChangesRequest { reader: self.reader.clone(), ..Default::default() };
        for shard in self.position.shards() {
            match position.read(client, shard, &request).await {
                Ok(Some(response)) if !has_news(&response) => {}
                // The round reports a failure.
                _ => return true,
            }
        }
        position.shards() != self.position.shards()
    }

    /// Checks the chain and its backup `base`, if that is due. Returns whether it was.
    ///
    /// # Errors
    /// If the place cannot be read, or the chain [is damaged](Error::is_damage).
    pub(crate) async fn check(&mut self, base: Option<&str>) -> Result<bool, Error> {
        let segments = self.next.number - self.chain.first();
        if !self.schedule.is_check_due(Instant::now(), segments) {
            // Values must not gather in a chain that was deleted.
            if self.schedule.is_busy() {
                self.chain.check_head().await?;
            }
            return Ok(false);
        }
        let base = base.map(|backup| BaseObjects { backup, needed: &mut self.base_objects });
        self.chain.check(self.next.number, self.bytes, base).await?;
        self.schedule.note_check(Instant::now(), segments);
        Ok(true)
    }

    /// Writes the next segment, unless a shard has failed and the others have no changes. Returns `None` if the place
    /// already has another segment with its number.
    ///
    /// # Errors
    /// If the place cannot be written, or a namespace requires encryption and the chain has none.
    pub(crate) async fn round(&mut self, client: &Client) -> Result<Option<Round>, Error> {
        let (mut position, mut horizons, mut index) =
            (self.position.clone(), self.horizons.clone(), self.next.clone());
        let (mut round, mut changes, mut is_full) =
            (Round::default(), PartWriter::default(), false);
        let (mut finished, mut asked, mut may_need_encryption) =
            (BTreeMap::new(), Vec::new(), false);
        let begun = Instant::now();
        let mut has_changes = false;
        while !is_full {
            let mut shards = position.shards();
            shards.retain(|shard| !finished.contains_key(shard));
            if shards.is_empty() {
                break;
            }
            for shard in shards {
                // The region may trim its log up to a reader's cursors, so those must be in the place.
                let is_stored = position.cursors.get(&shard) == self.position.cursors.get(&shard);
                let request = ExportChangesRequest {
                    with_marks: !asked.contains(&shard),
                    reader: if is_stored { self.reader.clone() } else { String::new() },
                    ..Default::default()
                };
                let mut response = match position.read(client, shard, &request).await {
                    Ok(Some(response)) => response,
                    Ok(None) => continue,
                    Err(error) => {
                        round.failure = round.failure.take().filter(Error::is_gap).or(Some(error));
                        finished.insert(shard, None);
                        continue;
                    }
                };
                if request.with_marks {
                    asked.push(shard);
                    horizons.add(&response, &self.chain.source().region, index.number);
                    index.regions = response.regions.drain().collect();
                    let silent = response.marks.drain(..).filter(|mark| mark.hybrid_time == 0);
                    round.silent.extend(silent.filter_map(|mark| {
                        Some((index.regions.get(&mark.region)?.clone(), mark.problem))
                    }));
                }
                index.ended.extend(
                    response
                        .ended_namespace_ids
                        .iter()
                        .map(|&id| (id, self.horizons.stored.clone())),
                );
                finished.extend((!response.more).then_some((shard, Some(response.hybrid_time))));
                has_changes |= has_news(&response);
                may_need_encryption |= may_change_policies(&response);
                response.namespaces.retain(|namespace| !namespace.changes.is_empty());
                response.namespaces.iter_mut().for_each(|namespace| namespace.cursor = None);
                is_full |= !response.namespaces.is_empty() && changes.add(&response);
            }
        }
        if round.failure.is_some() && !has_changes {
            round.restorable_ms = lowest(&self.horizons.stored, &[]).0;
            self.wake();
            return Ok(Some(round));
        }
        if may_need_encryption {
            check_encryption(client, self.chain.source()).await?;
        }
        let is_due =
            index.number == self.chain.first() || index.number.is_multiple_of(CHECKPOINT_INTERVAL);
        let advanced = position.since(&self.position).filter(|_| !is_due);
        index.is_checkpoint = advanced.is_none();
        index.cursors = advanced.unwrap_or_else(|| position.cursors.clone());
        index.horizons = horizons.advance(&position).clone();
        let Some((previous, bytes)) = self.chain.add(&index, changes).await? else {
            return Ok(None);
        };
        let read_at = position
            .shards()
            .iter()
            .map(|shard| finished.get(shard).copied().flatten())
            .min()
            .flatten();
        round.archived_ms = read_at.map(|time| HybridTime::from_bits(time).physical_ms());
        round.restorable_ms = lowest(&index.horizons, &[]).0;
        self.schedule.note_segment(begun, has_changes);
        self.next = SegmentIndex {
            number: index.number + 1,
            previous,
            regions: index.regions,
            ..Default::default()
        };
        (self.position, self.horizons, self.bytes) = (position, horizons, self.bytes + bytes);
        Ok(Some(round))
    }
}

/// Whether a response is worth a segment. The reports of backups are not: each segment leads to another report.
fn has_news(response: &ExportChangesResponse) -> bool {
    let reports = RegionBackups::catalog_keys();
    let is_report = |encoded: &bytes::Bytes| {
        Change::from_bytes(encoded.clone())
            .is_ok_and(|change| change.deltas.iter().all(|delta| reports.contains(&delta.key)))
    };
    response.more
        || !response.ended_namespace_ids.is_empty()
        || response.namespaces.iter().any(|namespace| {
            namespace.namespace_id != NamespaceId::CATALOG.0
                || !namespace.changes.iter().all(is_report)
        })
}

/// Whether the catalog has changed, or a namespace is read for the first time.
fn may_change_policies(response: &ExportChangesResponse) -> bool {
    response
        .namespaces
        .iter()
        .any(|it| it.namespace_id == NamespaceId::CATALOG.0 || it.changes.is_empty())
}

/// Fails if the region holds a namespace that requires encryption, and the archive has none.
///
/// # Errors
/// Also if the namespaces cannot be listed.
pub async fn check_encryption(client: &Client, region: &Begin) -> Result<(), Error> {
    if !region.recipients.is_empty() {
        return Ok(());
    }
    for namespace in client.admin().list_namespaces().await? {
        let policy = namespace.policy.unwrap_or_default();
        let is_held = policy
            .regions
            .as_ref()
            .is_none_or(|holders| holders.all || holders.names.contains(&region.region));
        if is_held && policy.require_encryption() {
            let text = format!(
                "namespace `{}` requires encryption, so its changes need --encrypt-to",
                namespace.name
            );
            return Err(Error::Usage(text));
        }
    }
    Ok(())
}

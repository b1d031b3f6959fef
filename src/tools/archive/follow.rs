//! Adds a region's changes to a chain, one segment in each round.
//!
//! All state is in the place. A round that fails or is dropped has no effect, unless its segment was written; then the
//! next round notices that, and the follower must resume.

use std::{collections::BTreeMap, time::Duration};

use tombolo_backup::{BackupError, Begin, Chain, PartWriter, SegmentIndex, Target};
use tombolo_client::Client;
use tombolo_core::{HybridTime, NamespaceId, split::ShardMap};
use tombolo_proto::v1::{ExportChangesRequest, ExportChangesResponse};

use crate::{Error, horizon::Horizons, position::Position};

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

pub struct Follower<'a> {
    target: &'a Target,
    pub chain: Chain<'a>,
    /// The size of the chain's segments.
    pub bytes: u64,
    /// The index of the next segment, as far as it is known.
    next: SegmentIndex,
    position: Position,
    horizons: Horizons,
}

impl<'a> Follower<'a> {
    /// Continues the latest chain of a region; `None` if there is none, or it is damaged.
    ///
    /// # Errors
    /// If the place cannot be read.
    pub async fn resume(
        target: &'a Target,
        region: &Begin,
        map: &ShardMap,
    ) -> Result<Option<Self>, Error> {
        let chains = Chain::all(target).await?;
        for chain in
            chains.into_iter().rev().filter(|chain| region.is_of_same_region(chain.source()))
        {
            let extent = chain.extent().await?;
            if extent.has_gap {
                target.note_damaged_chain(format!("{} lacks segment {}", chain.name(), extent.end));
                return Ok(None);
            }
            if extent.end == chain.first() {
                continue;
            }
            let read = async {
                let last = chain.segment(extent.end - 1).await?;
                Ok((Position::after(map.tree(), &chain, &last).await?, last))
            };
            return match read.await {
                Ok((position, last)) => {
                    let SegmentIndex { horizons, regions, .. } = last.index;
                    let next = SegmentIndex {
                        number: extent.end,
                        previous: last.checksum,
                        regions,
                        ..Default::default()
                    };
                    Ok(Some(Self {
                        target,
                        chain,
                        bytes: extent.bytes,
                        next,
                        position,
                        horizons: Horizons::new(horizons),
                    }))
                }
                Err(Error::Backup(error @ BackupError::Damaged { .. })) => {
                    target.note_damaged_chain(error);
                    Ok(None)
                }
                Err(error) => Err(error),
            };
        }
        Ok(None)
    }

    /// Begins a chain after the region's present changes. It needs a round, and then a backup.
    ///
    /// # Errors
    /// If a shard cannot be read, or the place cannot be written.
    pub async fn begin(
        target: &'a Target,
        client: &Client,
        region: Begin,
        map: &ShardMap,
    ) -> Result<Self, Error> {
        let (mut position, mut read) = (Position::new(map.tree(), map.groups()), Vec::new());
        let request = ExportChangesRequest { from_now: true, ..Default::default() };
        while let Some(shard) = position.shards().into_iter().find(|shard| !read.contains(shard)) {
            read.extend(position.read(client, shard, &request).await?.map(|_| shard));
        }
        let (chain, next) = (
            Chain::begin(target, region, 1).await?,
            SegmentIndex { number: 1, ..Default::default() },
        );
        Ok(Self { target, chain, bytes: 0, next, position, horizons: Horizons::default() })
    }

    /// Continues without a gap in a new chain. It needs a round, and then a backup.
    ///
    /// # Errors
    /// If the place cannot be written.
    pub async fn roll(&mut self, region: Begin) -> Result<(), Error> {
        (self.chain, self.bytes) = (Chain::begin(self.target, region, self.next.number).await?, 0);
        Ok(())
    }

    pub fn age(&self) -> Duration {
        self.target.now().duration_since(self.chain.begun()).unwrap_or_default()
    }

    /// Writes the next segment. Returns `None` if another follower has written it.
    ///
    /// # Errors
    /// If the place cannot be written, or a namespace requires encryption and the chain has none.
    pub async fn round(&mut self, client: &Client) -> Result<Option<Round>, Error> {
        let (mut position, mut horizons, mut index) =
            (self.position.clone(), self.horizons.clone(), self.next.clone());
        let (mut round, mut changes, mut is_full) =
            (Round::default(), PartWriter::default(), false);
        let (mut finished, mut asked, mut may_need_encryption) =
            (BTreeMap::new(), Vec::new(), false);
        while !is_full {
            let mut shards = position.shards();
            shards.retain(|shard| !finished.contains_key(shard));
            if shards.is_empty() {
                break;
            }
            for shard in shards {
                let request = ExportChangesRequest {
                    with_marks: !asked.contains(&shard),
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
                may_need_encryption |= may_change_policies(&response);
                response.namespaces.retain(|namespace| !namespace.changes.is_empty());
                response.namespaces.iter_mut().for_each(|namespace| namespace.cursor = None);
                is_full |= !response.namespaces.is_empty() && changes.add(&response);
            }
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
        round.restorable_ms = index.horizons.values().map(|horizon| horizon.ms).min().unwrap_or(0);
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
            return Err(Error::Refused(text));
        }
    }
    Ok(())
}

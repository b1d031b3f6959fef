//! Restores all data of a backup in a region that has none, or the values of one namespace in another namespace.

mod import;
mod namespace;
mod policies;
mod region;

use std::collections::BTreeSet;

use tombolo_backup::{
    Amendments, Backup, Contents, ShardIndex, Summary, Target, is_missing, shard_order,
};
use tombolo_client::Client;
use tombolo_core::{RegionId, ShardId, VersionVector, split::ShardMap};
use tombolo_health::show::counted;
use tombolo_proto::v1::{self, export_shard_response::Body};
use tombolo_text::printable;

use self::import::Import;
pub use self::namespace::{NamespaceWriter, Written};
use self::policies::{Destination, Policies, wait_for_level};
pub use self::policies::{Plan, check_copy, is_incomplete, missing_text};
use self::region::{send_to_all, split_like};
use crate::{Error, map_of_region};

/// The restore of a region, after all checks and before the first change.
pub struct RegionRestore<'a> {
    client: &'a Client,
    /// The place that gets the notes. A replayed backup is in another place.
    target: &'a Target,
    backup: &'a Backup<'a>,
    pub summary: &'a Summary,
    pub contents: Contents,
    pub plan: Plan,
    /// The name of the region that is filled.
    pub region: String,
    /// Otherwise it begins a new cluster.
    pub has_peers: bool,
    rehome: bool,
    /// Whether the region is a detached copy, and the backup is of another cluster.
    is_copy: bool,
    indexes: Vec<(ShardId, ShardIndex)>,
    /// The incarnations of the region that have writes in the backup.
    used: BTreeSet<u32>,
}

impl<'a> RegionRestore<'a> {
    /// Reads the whole backup through the amendments, and changes nothing in the region.
    ///
    /// # Errors
    /// If the backup is damaged, or does not suit the region.
    pub async fn check(
        client: &'a Client,
        target: &'a Target,
        backup: &'a Backup<'a>,
        summary: &'a Summary,
        amendments: &mut Amendments,
        rehome: bool,
    ) -> Result<Self, Error> {
        let regions = client.admin().list_regions().await?.regions;
        let has_peers = regions.iter().any(|region| !region.local);
        let cluster = client.cluster().await?;
        check_cluster(&cluster, summary, has_peers)?;
        let local = regions.into_iter().find(|region| region.local).unwrap_or_default();
        let region = RegionId(u16::try_from(local.number).unwrap_or(u16::MAX));
        let mut indexes = Vec::new();
        let mut used = BTreeSet::new();
        let mut policies = Policies::default();
        let mut contents = Contents::default();
        for shard in summary.shard_map().groups() {
            // Nothing is restored if a part is damaged.
            target.note(&format!("checking shard {shard} of the backup"));
            let index = backup.complete_shard(shard.0.into()).await?;
            let visit = |mut message: v1::ExportShardResponse| {
                amendments.apply(&mut message)?;
                if let Some(Body::Cut(cut)) = message.body {
                    policies.add(index.shard, &cut);
                    used.extend(incarnations(cut, region)?);
                }
                Ok(())
            };
            contents.read_shard(backup, &index, visit).await?;
            indexes.push((shard, index));
        }
        wait_for_level(client, summary).await?;
        let destination = Destination { region: &local.name, has_peers, rehome };
        let plan = policies.plan(summary, &contents, destination)?;
        let is_copy = cluster.detached && cluster.cluster_id != summary.cluster_id;
        Ok(Self {
            client,
            target,
            backup,
            summary,
            contents,
            plan,
            region: local.name,
            has_peers,
            rehome,
            is_copy,
            indexes,
            used,
        })
    }

    /// Returns false if the region already had the writes of the backup.
    ///
    /// # Errors
    /// If the region has other data, or the region or the place fails. The restore can be repeated.
    pub async fn run(&self, amendments: &mut Amendments) -> Result<bool, Error> {
        let Self { client, target, backup, summary, has_peers, .. } = *self;
        let mut map = split_like(client, &summary.shard_map(), has_peers, target).await?;
        let (incarnation, before) = self.begin(&mut map).await?;
        let mut has_changed =
            before.iter().any(|shard| shard.incarnation != incarnation || shard.restoring);
        let request = |shard| v1::ImportShardRequest { incarnation, ..import_request(shard) };
        if has_changed && !has_peers {
            target.note(&format!("region {} has no others, and starts a new cluster", self.region));
        }
        for cut in &self.plan.recorded {
            let record = |shard| v1::ImportShardRequest {
                cut: Some(cut.clone()),
                record_policy: true,
                rehome: self.rehome,
                ..request(shard)
            };
            send_to_all(client, &mut map, record).await?;
        }
        let import = Import { client, map: &map, incarnation, left_out: &self.plan.left_out };
        for (number, (shard, index)) in (1..).zip(&self.indexes) {
            has_changed |= import.shard(backup, *shard, index, amendments).await?;
            if has_changed {
                let records = counted(index.records, "record");
                let shards = counted(self.indexes.len(), "shard");
                target.note(&format!("shard {shard}: {records} ({number} of {shards})"));
            }
        }
        // In a new cluster, the catalog's shard goes first, so that it has the new policies before the region is ready. With
        // other regions it goes last, because a recovery asks it whether the restore is running.
        let finish = v1::ImportShardRequest { finish: true, ..request(map.tree().catalog()) };
        let mut order = Vec::from_iter(shard_order(&map));
        if !has_peers {
            order.reverse();
        }
        for shard in order {
            client.admin().import_part(v1::ImportShardRequest { shard, ..finish.clone() }).await?;
        }
        if self.is_copy {
            // A repeated command spares the tokens that the copy has created since.
            let until = (!has_changed).then(|| summary.completed());
            revoke_tokens(client, until).await.map_err(|error| {
                let place =
                    "the original's access tokens still work in this copy; repeat the command";
                Error::ClientAt { place: place.to_owned(), error }
            })?;
        }
        Ok(has_changed)
    }

    /// Begins the restore in all shards. Returns its incarnation, and the earlier states of the shards.
    async fn begin(
        &self,
        map: &mut ShardMap,
    ) -> Result<(u32, Vec<v1::ImportShardResponse>), Error> {
        let Self { client, backup, has_peers, .. } = *self;
        let mut before = send_to_all(client, map, import_request).await?;
        loop {
            // An interrupted restore may have begun in some shards only.
            let present = before.iter().map(|shard| shard.incarnation).max().unwrap_or(1);
            let incarnation = if has_peers {
                // The region never writes in this one. It must precede the one in which the region is recovered,
                // even if the backup is of a history with later ones.
                (2..u32::MAX).find(|it| !self.used.contains(it)).unwrap_or(u32::MAX)
            } else {
                backup.claim_incarnation(self.used.last().copied().unwrap_or(1), present).await?
            };
            // Nothing is restored if one of the shards has data. From now on, none splits.
            let begin = |shard| v1::ImportShardRequest {
                incarnation,
                await_finish: true,
                ..import_request(shard)
            };
            let Err(error) = send_to_all(client, map, begin).await else {
                return Ok((incarnation, before));
            };
            if !has_peers
                && error.reason() == Some("REGION_NOT_EMPTY")
                && let Ok(after) = send_to_all(client, map, import_request).await
            {
                if after.iter().all(|it| it.incarnation != incarnation) {
                    backup.release_incarnation(incarnation).await;
                }
                // The last request of an interrupted command can take effect after that command has ended.
                if after.iter().any(|it| it.incarnation > present.max(incarnation)) {
                    before = after;
                    continue;
                }
            }
            return Err(error.into());
        }
    }
}

/// A request that only reads the state of a shard.
fn import_request(shard: ShardId) -> v1::ImportShardRequest {
    v1::ImportShardRequest { shard: shard.0.into(), knows_splits: true, ..Default::default() }
}

/// Revokes all tokens, or those that were created until a time.
async fn revoke_tokens(
    client: &Client,
    until: Option<std::time::SystemTime>,
) -> Result<(), tombolo_client::Error> {
    let admin = client.admin();
    // Also those of a disabled owner, who may be enabled again.
    for token in admin.list_tokens(None).await? {
        let created = token.create_time.and_then(|time| time.try_into().ok());
        if until.is_none() || created <= until {
            admin.revoke_token(token.id).await?;
        }
    }
    Ok(())
}

fn check_cluster(
    cluster: &v1::GetClusterResponse,
    summary: &Summary,
    has_peers: bool,
) -> Result<(), Error> {
    let founding = u32::from(map_of_region(cluster).tree().founding());
    if founding != summary.shards {
        let has_split = founding != cluster.shard_count || !summary.shard_ids.is_empty();
        let note = if has_split { ", not counting splits" } else { "" };
        return Err(Error::Usage(format!(
            "the backup has {} shards, but the region has {founding}{note}: create a new region with --shards {0}",
            summary.shards
        )));
    }
    if has_peers && cluster.cluster_id != summary.cluster_id {
        return Err(Error::Usage(format!(
            "the backup is of cluster {}, but this region and the others belong to {}",
            printable(&summary.cluster_id),
            printable(&cluster.cluster_id)
        )));
    }
    Ok(())
}

/// The incarnations of `region` that have written to a namespace.
fn incarnations(cut: v1::NamespaceCut, region: RegionId) -> Result<Vec<u32>, String> {
    if is_missing(&cut) {
        return Ok(Vec::new());
    }
    let frontier = VersionVector::from_bytes(cut.frontier).map_err(|error| error.to_string())?;
    let own = frontier.iter().filter(|(actor, _)| actor.region == region);
    Ok(own.map(|(actor, _)| actor.incarnation).collect())
}

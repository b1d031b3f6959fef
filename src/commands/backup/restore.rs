//! `backup restore`: restores all data in a region that has none.

use std::{collections::BTreeSet, io::Write};

use tombolo_backup::{Backup, ShardIndex, Summary, is_missing, shard_order};
use tombolo_client::{
    Client,
    proto::{self as v1, export_shard_response::Body},
};
use tombolo_core::{RegionId, VersionVector};
use tombolo_text::printable;

use super::{
    policies::{Destination, Policies, wait_for_level},
    shard_of,
};
use crate::exit::Failure;
use crate::io::Io;

pub(super) async fn restore_region(
    client: &Client,
    backup: &Backup<'_>,
    summary: &Summary,
    rehome: bool,
    io: &mut Io,
) -> Result<(), Failure> {
    let admin = client.admin();
    let regions = admin.list_regions().await?.regions;
    let has_peers = regions.iter().any(|region| !region.local);
    check_cluster(&client.cluster().await?, summary, has_peers)?;
    let local = regions.into_iter().find(|region| region.local).unwrap_or_default();
    let region = RegionId(u16::try_from(local.number).unwrap_or(u16::MAX));
    let (mut indexes, mut used, mut before) = (Vec::new(), BTreeSet::new(), Vec::new());
    let mut policies = Policies::default();
    for shard in 0..summary.shards {
        // Nothing is restored if a part is damaged.
        writeln!(io.err, "checking shard {shard} of the backup")?;
        let index = shard_of(backup, shard).await?;
        used.extend(incarnations(backup, &index, region, &mut policies).await?);
        indexes.push(index);
        let read = v1::ImportShardRequest { shard, ..Default::default() };
        before.push(admin.import_part(read).await?);
    }
    wait_for_level(client, summary).await?;
    let plan = policies.plan(summary, Destination { region: &local.name, has_peers, rehome })?;
    super::policies::note_missing(summary, io)?;
    let incarnation = if has_peers {
        // The region never writes in this one. It must precede the one in which the region is recovered,
        // even if the backup is of a history with later ones.
        (2..u32::MAX).find(|it| !used.contains(it)).unwrap_or(u32::MAX)
    } else {
        // An interrupted restore may have begun in some shards only.
        let present = before.iter().map(|shard| shard.incarnation).max().unwrap_or(1);
        backup.claim_incarnation(used.last().copied().unwrap_or(1), present).await?
    };
    let mut has_changed = before.iter().any(|it| it.incarnation != incarnation || it.restoring);
    if has_changed && !has_peers {
        writeln!(io.err, "region {} has no others, and starts a new cluster", local.name)?;
    }
    let request = |shard| v1::ImportShardRequest { shard, incarnation, ..Default::default() };
    // Nothing is restored if one of the shards has data.
    for shard in 0..summary.shards {
        let begin = v1::ImportShardRequest { await_finish: true, ..request(shard) };
        if let Err(error) = admin.import_part(begin).await {
            let is_unused = shard == 0 && before.iter().all(|it| it.incarnation != incarnation);
            if is_unused && !has_peers && error.reason() == Some("REGION_NOT_EMPTY") {
                backup.release_incarnation(incarnation).await;
            }
            return Err(error.into());
        }
    }
    for index in &indexes {
        let ShardIndex { shard, records, .. } = *index;
        for cut in &plan.recorded {
            let cut = Some(cut.clone());
            let record =
                v1::ImportShardRequest { cut, record_policy: true, rehome, ..request(shard) };
            admin.import_part(record).await?;
        }
        has_changed |= import_shard(client, backup, index, &plan.left_out, request(shard)).await?;
        if has_changed {
            let (number, count) = (shard + 1, summary.shards);
            writeln!(io.err, "shard {shard}: {records} records ({number} of {count} shards)")?;
        }
    }
    // The catalog's shard goes first, so that it has the new policies before the region is ready.
    let order: Vec<u32> = shard_order(summary.shards).collect();
    for &shard in order.iter().rev() {
        admin.import_part(v1::ImportShardRequest { finish: true, ..request(shard) }).await?;
    }
    let name = &local.name;
    for note in plan.notes.iter().filter(|_| has_changed) {
        writeln!(io.err, "{}", printable(note))?;
    }
    if !has_changed {
        writeln!(
            io.err,
            "nothing was restored: region {name} already has the writes of this backup, and keeps \
             all later ones; to return to the backup, start it with empty data directories"
        )?;
    }
    if has_peers {
        writeln!(
            io.err,
            "now run `tombolo ctl region recover {name} --wait` in another region: {name} then copies \
             what is newer there, and serves requests. If the backup has writes that the cluster has \
             given up, `tombolo ctl region review` in {name} lists them afterwards"
        )?;
    }
    Ok(())
}

fn check_cluster(
    cluster: &v1::GetClusterResponse,
    summary: &Summary,
    has_peers: bool,
) -> Result<(), Failure> {
    if cluster.shard_count != summary.shards {
        return Err(Failure::Usage(format!(
            "the backup has {} shards, but the region has {}: create a new region with --shards {0}",
            summary.shards, cluster.shard_count
        )));
    }
    if has_peers && cluster.cluster_id != summary.cluster_id {
        return Err(Failure::Usage(format!(
            "the backup is of cluster {}, but this region and the others belong to {}",
            printable(&summary.cluster_id),
            printable(&cluster.cluster_id)
        )));
    }
    Ok(())
}

/// Reads all parts of a shard, and returns the incarnations of `region` that have written. Adds the
/// policies in the shard to `policies`.
async fn incarnations(
    backup: &Backup<'_>,
    index: &ShardIndex,
    region: RegionId,
    policies: &mut Policies,
) -> Result<BTreeSet<u32>, Failure> {
    let name = printable(backup.name());
    let damaged = |error| Failure::Other(format!("{name} is damaged: {error}"));
    let mut found = BTreeSet::new();
    for number in 0..index.parts.len() {
        for message in backup.part(index, number).await? {
            let Some(Body::Cut(cut)) = message?.body else { continue };
            policies.add(index.shard, &cut);
            if is_missing(&cut) {
                continue;
            }
            let frontier = VersionVector::from_bytes(cut.frontier).map_err(damaged)?;
            let own = frontier.iter().filter(|(actor, _)| actor.region == region);
            found.extend(own.map(|(actor, _)| actor.incarnation));
        }
    }
    Ok(found)
}

/// Imports the namespaces that a shard lacks, except those in `left_out`. Returns whether there were any.
async fn import_shard(
    client: &Client,
    backup: &Backup<'_>,
    index: &ShardIndex,
    left_out: &BTreeSet<u32>,
    mut import: v1::ImportShardRequest,
) -> Result<bool, Failure> {
    let (admin, mut has_changed) = (client.admin(), false);
    for number in 0..index.parts.len() {
        for message in backup.part(index, number).await? {
            match message?.body {
                Some(Body::Cut(cut)) => {
                    complete_namespace(client, &mut import).await?;
                    if left_out.contains(&cut.namespace_id) {
                        continue;
                    }
                    import.cut = Some(cut);
                    if admin.import_part(import.clone()).await?.skipped {
                        import.cut = None;
                    } else {
                        has_changed = true;
                    }
                }
                Some(Body::Items(items)) if import.cut.is_some() => {
                    let request = v1::ImportShardRequest { items: Some(items), ..import.clone() };
                    admin.import_part(request).await?;
                }
                Some(Body::Items(_)) | None => {}
            }
        }
    }
    complete_namespace(client, &mut import).await?;
    Ok(has_changed)
}

/// Completes the namespace that is being imported, if any.
async fn complete_namespace(
    client: &Client,
    import: &mut v1::ImportShardRequest,
) -> Result<(), Failure> {
    if let Some(cut) = import.cut.take() {
        let request = v1::ImportShardRequest { cut: Some(cut), complete: true, ..import.clone() };
        client.admin().import_part(request).await?;
    }
    Ok(())
}

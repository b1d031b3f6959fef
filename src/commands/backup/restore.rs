//! `backup restore`: restores all data in a region that has none.

mod import;
mod region;

use std::{collections::BTreeSet, io::Write};

use tombolo_backup::{Backup, Contents, Summary, is_missing, shard_order};
use tombolo_client::{
    Client,
    proto::{self as v1, export_shard_response::Body},
};
use tombolo_core::{RegionId, VersionVector};
use tombolo_health::show::counted;
use tombolo_text::printable;

use self::{
    import::Import,
    region::{send_to_all, split_like},
};
use super::{
    import_request, map_of_region,
    policies::{Destination, Policies, wait_for_level},
    restore_command::Deviations,
    shard_of, verdict,
};
use crate::consent::Consent;
use crate::exit::{Exit, Failure};
use crate::io::Io;

pub(super) async fn restore_region(
    client: &Client,
    backup: &Backup<'_>,
    summary: &Summary,
    mut deviations: Deviations,
    rehome: bool,
    consent: &Consent,
    io: &mut Io,
) -> Result<Exit, Failure> {
    let admin = client.admin();
    let regions = admin.list_regions().await?.regions;
    let has_peers = regions.iter().any(|region| !region.local);
    let cluster = client.cluster().await?;
    check_cluster(&cluster, summary, has_peers)?;
    let local = regions.into_iter().find(|region| region.local).unwrap_or_default();
    let region = RegionId(u16::try_from(local.number).unwrap_or(u16::MAX));
    let (mut indexes, mut used, stored) = (Vec::new(), BTreeSet::new(), summary.shard_map());
    let (mut policies, mut contents) = (Policies::default(), Contents::default());
    for shard in stored.groups() {
        // Nothing is restored if a part is damaged.
        writeln!(io.err, "checking shard {shard} of the backup")?;
        let index = shard_of(backup, shard).await?;
        let visit = |mut message: v1::ExportShardResponse| {
            deviations.amendments.apply(&mut message)?;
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
    let mut plan = policies.plan(
        summary,
        &contents,
        Destination { region: &local.name, has_peers, rehome },
    )?;
    verdict::note_missing_namespaces(summary, io)?;
    verdict::note_partial_commits(summary, io)?;
    verdict::note_deleted(&contents, io)?;
    plan.harms.extend(verdict::lost_writes(summary).filter(|_| !has_peers));
    plan.harms.extend(deviations.take_harms(None));
    consent.check(&plan.harms, "restored", io)?;
    let mut map = split_like(client, &stored, has_peers, io).await?;
    let mut before = send_to_all(client, &mut map, import_request).await?;
    let incarnation = loop {
        // An interrupted restore may have begun in some shards only.
        let present = before.iter().map(|shard| shard.incarnation).max().unwrap_or(1);
        let incarnation = if has_peers {
            // The region never writes in this one. It must precede the one in which the region is recovered,
            // even if the backup is of a history with later ones.
            (2..u32::MAX).find(|it| !used.contains(it)).unwrap_or(u32::MAX)
        } else {
            backup.claim_incarnation(used.last().copied().unwrap_or(1), present).await?
        };
        // Nothing is restored if one of the shards has data. From now on, none splits.
        let begin = |shard| v1::ImportShardRequest {
            incarnation,
            await_finish: true,
            ..import_request(shard)
        };
        let Err(error) = send_to_all(client, &mut map, begin).await else { break incarnation };
        if !has_peers
            && error.reason() == Some("REGION_NOT_EMPTY")
            && let Ok(after) = send_to_all(client, &mut map, import_request).await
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
    };
    let mut has_changed = before.iter().any(|it| it.incarnation != incarnation || it.restoring);
    let request = |shard| v1::ImportShardRequest { incarnation, ..import_request(shard) };
    if has_changed && !has_peers {
        writeln!(io.err, "region {} has no others, and starts a new cluster", local.name)?;
    }
    for cut in &plan.recorded {
        let record = |shard| v1::ImportShardRequest {
            cut: Some(cut.clone()),
            record_policy: true,
            rehome,
            ..request(shard)
        };
        send_to_all(client, &mut map, record).await?;
    }
    let import = Import { client, map: &map, incarnation, left_out: &plan.left_out };
    for (number, (shard, index)) in (1..).zip(&indexes) {
        has_changed |= import.shard(backup, *shard, index, &mut deviations.amendments).await?;
        if has_changed {
            let records = counted(index.records, "record");
            let shards = counted(indexes.len(), "shard");
            writeln!(io.err, "shard {shard}: {records} ({number} of {shards})")?;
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
        admin.import_part(v1::ImportShardRequest { shard, ..finish.clone() }).await?;
    }
    if cluster.detached && cluster.cluster_id != summary.cluster_id {
        // A repeated command spares the tokens that the copy has created since.
        let until = (!has_changed).then(|| summary.completed());
        revoke_tokens(client, until).await.map_err(|error| {
            let place = "the original's access tokens still work in this copy; repeat the command";
            Failure::Client { place: place.to_owned(), error }
        })?;
    }
    let name = &local.name;
    if has_changed {
        deviations.report(None, io)?;
    }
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
    // With peers, the region copies what the backup lacks.
    Ok(if !has_peers && super::policies::is_incomplete(summary) { Exit::Other } else { Exit::Ok })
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
) -> Result<(), Failure> {
    let founding = u32::from(map_of_region(cluster).tree().founding());
    if founding != summary.shards {
        let has_split = founding != cluster.shard_count || !summary.shard_ids.is_empty();
        let note = if has_split { ", not counting splits" } else { "" };
        return Err(Failure::Usage(format!(
            "the backup has {} shards, but the region has {founding}{note}: create a new region with --shards {0}",
            summary.shards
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

/// The incarnations of `region` that have written to a namespace.
fn incarnations(cut: v1::NamespaceCut, region: RegionId) -> Result<Vec<u32>, String> {
    if is_missing(&cut) {
        return Ok(Vec::new());
    }
    let frontier = VersionVector::from_bytes(cut.frontier).map_err(|error| error.to_string())?;
    let own = frontier.iter().filter(|(actor, _)| actor.region == region);
    Ok(own.map(|(actor, _)| actor.incarnation).collect())
}

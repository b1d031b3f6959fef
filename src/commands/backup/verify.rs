//! `backup verify`: restores a backup in memory, and reports a success to the region, or damage of a continuous backup.

use std::{collections::BTreeMap, io::Write, path::PathBuf};

use tombolo_archive::{Archive, reports, restore::is_incomplete};
use tombolo_backup::{Backup, Contents, Identities, Summary, Verifier, choose};
use tombolo_health::show::counted;
use tombolo_text::printable;

use super::{connect, notes::open_target, open, status, verdict};
use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;

/// Restores a backup in memory, and compares the result with the checksums of the region
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Example:
  tombolo backup verify /mnt/backups")]
pub struct Verify {
    /// A directory, or a URL such as s3://bucket/folder
    #[arg(value_name = "PLACE")]
    place: String,
    /// The backup [default: the newest, preferably of the region's own cluster]
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// The private key of an encrypted backup, in a file of age-keygen
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
    #[command(flatten)]
    pub(super) connection: Connection,
}

/// Needs no region. If one responds, it decides whose backup is the newest.
pub(super) async fn verify(args: &Verify, io: &mut Io) -> Result<Exit, Failure> {
    let Verify { place, name, identity, connection } = args;
    let (target, region) = (open_target(place, io)?, connect(connection, None, io).await);
    let name = match name {
        Some(name) => name.to_owned(),
        None => choose(&target, region.as_ref().ok().map(|(_, cluster)| cluster)).await?.name,
    };
    let identities = identity.as_deref().map(Identities::read).transpose()?;
    let (backup, summary) = open(&target, &name, identities.clone()).await?;
    let name = printable(backup.name());
    writeln!(io.err, "verifying {name} of {}", printable(&summary.source()))?;
    let archive = Archive::of(&target, vec![(backup.name().to_owned(), summary.clone())]).await?;
    let checked = async {
        let contents = check(&backup, &summary, io).await?;
        Ok::<_, Failure>((contents, archive.verify(backup.name(), identities.as_ref()).await?))
    };
    let (contents, until) = match Box::pin(checked).await {
        Ok(checked) => checked,
        Err(failure) => {
            // The follower then begins a new chain.
            if let Ok((client, cluster)) = &region
                && matches!(failure.exit(), Exit::Other)
                && !matches!(failure, Failure::PipeClosed)
                && !archive.periods.is_empty()
                && (&cluster.cluster_id, &cluster.region) == (&summary.cluster_id, &summary.region)
                && !summary.is_of_namesake(cluster)
            {
                let report = reports::damaged(place, backup.name(), &failure.to_string());
                status::report(client, report, io).await?;
            }
            return Err(failure);
        }
    };
    verdict::note_missing(&summary, io)?;
    verdict::note_deleted(&contents, io)?;
    if is_incomplete(&summary) || contents.deleted().any(|deleted| contents.is_partial(deleted)) {
        writeln!(io.err, "{name} is undamaged, but lacks data of the region")?;
        return Ok(Exit::Other);
    }
    if let Some(until) = until {
        writeln!(
            io.err,
            "the changes that follow it are undamaged up to {}",
            tombolo_archive::show(until)
        )?;
    }
    if target.has_damaged_chain() {
        writeln!(
            io.err,
            "{name} can be restored, but the continuous backup that is named above cannot"
        )?;
        return Ok(Exit::Other);
    }
    let source = if summary.from_survivors { "the surviving replicas" } else { "the region" };
    writeln!(io.err, "{name} can be restored, and equals {source} at that time")?;
    match region {
        Ok((_, cluster)) if cluster.cluster_id != summary.cluster_id => {
            let other = printable(&cluster.cluster_id);
            writeln!(io.err, "not recorded in the region, which belongs to cluster {other}")?;
        }
        Ok((_, cluster)) if summary.is_of_namesake(&cluster) => {
            writeln!(
                io.err,
                "not recorded in the region: the backup is of another region with the same name"
            )?;
        }
        Ok((client, _)) => {
            status::report(&client, reports::verified(place, backup.name()), io).await?
        }
        Err(failure) => {
            writeln!(io.err, "not recorded in the region: {}", printable(&failure.to_string()))?;
        }
    }
    Ok(Exit::Ok)
}

/// Compares all records with their checksums, and prints their numbers.
async fn check(backup: &Backup<'_>, summary: &Summary, io: &mut Io) -> Result<Contents, Failure> {
    let (name, mut records) = (printable(backup.name()), BTreeMap::<String, u64>::new());
    let (mut contents, mut bytes) = (Contents::default(), 0_u64);
    for shard in summary.shard_map().groups() {
        let failed = |problem: String| {
            Failure::Other(format!("{name}, shard {shard}: {}", printable(&problem)))
        };
        let index = backup.complete_shard(shard.0.into()).await?;
        let mut verifier = Verifier::default();
        contents.read_shard(backup, &index, |message| verifier.add(message)).await?;
        for (namespace, count) in verifier.finish().map_err(failed)? {
            *records.entry(namespace).or_default() += count;
        }
        bytes = index.parts.iter().fold(bytes, |sum, part| sum.saturating_add(part.bytes));
    }
    if bytes != summary.bytes {
        return Err(Failure::Other(format!(
            "{name} is damaged: its shards have {bytes} bytes instead of {}",
            summary.bytes
        )));
    }
    for (namespace, count) in records {
        writeln!(io.out, "{}: {}", printable(&namespace), counted(count, "record"))?;
    }
    Ok(contents)
}

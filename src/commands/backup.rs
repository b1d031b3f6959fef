//! `backup`: creates, lists, verifies, restores and deletes backups.

mod cut;
mod export;
mod notes;
mod policies;
mod restore;
mod restore_as;
pub(crate) mod status;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::Subcommand;
use indicatif::DecimalBytes;
use tombolo_backup::{
    Backup, BackupError, Identities, Recipients, ShardIndex, StoreError, Summary, Target, Verifier,
    complete_backups, delete_backup, delete_old, shard_map,
};
use tombolo_client::{
    Client,
    proto::{self as v1, record_backup_request::Report},
};
use tombolo_core::{ShardId, split::ShardMap};
use tombolo_health::show::counted;
use tombolo_text::printable;

use self::cut::store_at_one_cut;
use self::export::store_shards;
use self::notes::open_target;
use self::restore::restore_region;
use self::restore_as::restore_namespace;
use crate::connection::{Connection, DEFAULT_NAMESPACE};
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{Format, json, json_list, table};

/// Long enough for a leader change, and to merge the last records of a namespace.
const TIMEOUT: Duration = Duration::from_secs(120);
/// For reaching the region only to report invalid settings.
const SETTINGS_REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The reason of a call to a shard that its children have replaced.
const SHARD_SPLIT: &str = "SHARD_SPLIT";
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Creates, verifies and restores backups
#[derive(Clone, Debug, Subcommand)]
pub enum BackupCommand {
    /// Writes all data of the region to a directory or an object storage
    ///
    /// Clients can continue to write. The backup has all or nothing of each commit that
    /// this region has executed. If the command is interrupted, repeat it. The command names the
    /// namespaces that the region does not hold, and the regions to back up for them.
    #[command(after_long_help = "\
Examples:
  tombolo backup create /mnt/backups
  tombolo backup create s3://bucket/tombolo --keep 7
  tombolo backup create /mnt/backups --encrypt-to age1...")]
    Create {
        /// A directory, or a URL such as s3://bucket/folder
        #[arg(value_name = "PLACE")]
        place: String,
        /// Afterwards, delete all but the newest N backups
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        keep: Option<u32>,
        /// Encrypt to this public key of age-keygen; repeat for several keys, each of which can decrypt
        #[arg(long, value_name = "PUBLIC_KEY")]
        encrypt_to: Vec<String>,
        /// Encrypt to the public keys in this file, one per line
        #[arg(long, value_name = "FILE")]
        recipients_file: Vec<PathBuf>,
        /// Read the surviving replicas as they are, without a majority; the backup may lack acknowledged writes, and parts of commits
        #[arg(long, conflicts_with = "keep")]
        from_survivors: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Lists the complete backups, the newest last
    #[command(after_long_help = "\
Example:
  tombolo backup list /mnt/backups")]
    List {
        /// A directory, or a URL such as s3://bucket/folder
        #[arg(value_name = "PLACE")]
        place: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Restores a backup in memory, and compares the result with the checksums of the region
    #[command(after_long_help = "\
Example:
  tombolo backup verify /mnt/backups")]
    Verify {
        /// A directory, or a URL such as s3://bucket/folder
        #[arg(value_name = "PLACE")]
        place: String,
        /// The backup [default: the newest]
        #[arg(value_name = "NAME")]
        name: Option<String>,
        /// The private key of an encrypted backup, in a file of age-keygen
        #[arg(long, value_name = "FILE")]
        identity: Option<PathBuf>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Restores a backup in a new region, or one namespace under another name
    #[command(after_long_help = "\
Examples:
  tombolo backup restore /mnt/backups -e 10.0.0.1:7101
  tombolo backup restore /mnt/backups --namespace carts --as carts-old")]
    Restore {
        /// A directory, or a URL such as s3://bucket/folder
        #[arg(value_name = "PLACE")]
        place: String,
        /// The backup [default: the newest]
        #[arg(value_name = "NAME")]
        name: Option<String>,
        /// Restore only the namespace of -n, as ordinary writes to this one, which must exist
        #[arg(long = "as", value_name = "NEW_NAME", requires = "namespace")]
        target: Option<String>,
        /// Also restore namespaces whose policy names other regions: in a new cluster, this region becomes their only holder and home; with --as, the new namespace may have other holders
        #[arg(long)]
        rehome: bool,
        /// The private key of an encrypted backup, in a file of age-keygen
        #[arg(long, value_name = "FILE")]
        identity: Option<PathBuf>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Shows the last backup of each region, and when one was last verified
    #[command(after_long_help = "\
Example:
  tombolo backup status")]
    Status {
        #[command(flatten)]
        connection: Connection,
    },
    /// Deletes a backup
    #[command(after_long_help = "\
Example:
  tombolo backup delete /mnt/backups 2026-12-24T02-50-11Z")]
    Delete {
        /// A directory, or a URL such as s3://bucket/folder
        #[arg(value_name = "PLACE")]
        place: String,
        /// The backup, by its name in `backup list`
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        connection: Connection,
    },
}

impl BackupCommand {
    pub(crate) fn connection(&self) -> &Connection {
        match self {
            Self::Create { connection, .. }
            | Self::List { connection, .. }
            | Self::Verify { connection, .. }
            | Self::Restore { connection, .. }
            | Self::Status { connection }
            | Self::Delete { connection, .. } => connection,
        }
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        // The text may quote a manifest, or the response of a store.
        let text = printable(&error.to_string()).into_owned();
        match error {
            BackupError::Place(_)
            | BackupError::Settings(_)
            | BackupError::Store { source: StoreError::NotADirectory, .. }
            | BackupError::Recipient(_)
            | BackupError::MixedRecipients
            | BackupError::KeyFile { .. }
            | BackupError::Encrypted { .. }
            | BackupError::WrongKey { .. } => Self::Usage(text),
            BackupError::NotFound { .. } | BackupError::Empty(_) => Self::Absent(text),
            BackupError::Store { source: StoreError::Unavailable(_), .. } => {
                Self::Unreachable(text)
            }
            BackupError::Store { source: StoreError::Denied(_), .. } => Self::Denied(text),
            BackupError::Store { source: StoreError::Other(_), .. }
            | BackupError::Taken { .. }
            | BackupError::Damaged { .. }
            | BackupError::Mixed(_)
            | BackupError::Version(_) => Self::Other(text),
        }
    }
}

pub(crate) async fn backup(command: &BackupCommand, io: &mut Io) -> Result<Exit, Failure> {
    let (connection, mut is_incomplete) = (command.connection(), false);
    match command {
        BackupCommand::Create {
            place, keep, encrypt_to, recipients_file, from_survivors, ..
        } => {
            if connection.namespace.is_some() {
                writeln!(io.err, "warning: a backup has all namespaces, not only the chosen one")?;
            }
            let mut keys = encrypt_to.clone();
            for file in recipients_file {
                keys.extend(Recipients::read_keys(file)?);
            }
            let recipients = Recipients::new(keys)?;
            let target = match open_target(place, io) {
                Err(error @ BackupError::Settings(_)) => {
                    let failure = error.into();
                    report_settings(connection, status::failed(place, &failure), io).await;
                    return Err(failure);
                }
                target => target?,
            };
            let (client, _) = connection.connect(io, Some(TIMEOUT)).await?;
            let created = match create(&client, &target, &recipients, *from_survivors, io).await {
                Ok(created) => created,
                Err(failure) => {
                    status::report(&client, status::failed(place, &failure), io).await?;
                    return Err(failure);
                }
            };
            let (name, summary) = &created;
            policies::note_missing(summary, io)?;
            policies::note_plain(summary, io)?;
            // The region cannot record it, and it must not silence the alert for old backups.
            if !from_survivors {
                status::report(&client, status::complete(place, name, summary), io).await?;
            }
            is_incomplete = policies::is_incomplete(summary);
            if keep.is_some() && is_incomplete {
                writeln!(io.err, "older backups were kept, because this one lacks a namespace")?;
            } else if let Some(keep) = keep {
                prune(&target, &created, *keep, io).await?;
            }
            match connection.format(io) {
                Format::Json => json(&mut io.out, Format::Json, &row(&created))?,
                format => print(&[created], format, io)?,
            }
        }
        BackupCommand::List { place, .. } => {
            let target = open_target(place, io)?;
            print(&complete_backups(&target).await?, connection.format(io), io)?;
        }
        BackupCommand::Verify { place, name, identity, .. } => {
            let target = open_target(place, io)?;
            let (backup, summary) = open(&target, name.as_deref(), identity.as_deref()).await?;
            verify(&backup, &summary, io).await?;
            is_incomplete = policies::is_incomplete(&summary);
            report_verified(connection, &summary, status::verified(place, backup.name()), io)
                .await?;
        }
        BackupCommand::Restore { place, name, target: new_name, rehome, identity, .. } => {
            if new_name.is_none() && connection.namespace.is_some() {
                let text = "to restore only one namespace, name the new one with --as";
                return Err(Failure::Usage(text.to_owned()));
            }
            let namespace = connection.namespace.as_deref().unwrap_or(DEFAULT_NAMESPACE);
            let target = open_target(place, io)?;
            let (backup, summary) = open(&target, name.as_deref(), identity.as_deref()).await?;
            let (client, _) = connection.connect(io, Some(TIMEOUT)).await?;
            let (name, region) = (printable(backup.name()), printable(&summary.region));
            writeln!(io.err, "restoring {name} of region {region}")?;
            match new_name {
                Some(new) => {
                    policies::check_copy(&client, &summary, (namespace, new), *rehome).await?;
                    restore_namespace(&client, &backup, &summary, namespace, new, io).await?
                }
                None => return restore_region(&client, &backup, &summary, *rehome, io).await,
            }
        }
        BackupCommand::Status { .. } => {
            let reply = connection.admin(io).await?.list_regions().await?;
            status::print(&reply.regions, connection.format(io), &mut io.out)?;
        }
        BackupCommand::Delete { place, name, .. } => {
            delete_backup(&open_target(place, io)?, name).await?;
        }
    }
    Ok(if is_incomplete { Exit::Other } else { Exit::Ok })
}

/// Reports invalid settings to the region, if it responds soon: they can break a schedule that has worked.
async fn report_settings(connection: &Connection, report: Report, io: &mut Io) {
    let reported = async {
        let (client, _) = connection.connect(io, None).await?;
        Ok::<_, Failure>(status::report(&client, report, io).await?)
    };
    // The user needs the error of the settings, not that of the report.
    let _ = tokio::time::timeout(SETTINGS_REPORT_TIMEOUT, reported).await;
}

/// Opens a complete backup, and the file with its private key.
async fn open<'a>(
    target: &'a Target,
    name: Option<&str>,
    identity: Option<&Path>,
) -> Result<(Backup<'a>, Summary), Failure> {
    let identities = identity.map(Identities::read).transpose()?;
    let (mut backup, summary) = Backup::open(target, name).await?;
    backup.unlock(&summary, identities)?;
    Ok((backup, summary))
}

async fn create(
    client: &Client,
    target: &Target,
    recipients: &Recipients,
    from_survivors: bool,
    io: &mut Io,
) -> Result<(String, Summary), Failure> {
    let cluster = client.cluster().await?;
    let map = map_of_region(&cluster);
    let (v1::GetClusterResponse { cluster_id, region, .. }, shards) =
        (cluster, map.tree().founding().into());
    let mut backup = Backup::begin(target, &cluster_id, &region, shards, recipients).await?;
    match from_survivors {
        true => store_shards(client, &mut backup, map, None, io).await?,
        false => store_at_one_cut(client, (target, &mut backup), &map, io).await?,
    }
    let summary = backup.finish(VERSION).await?;
    Ok((backup.name().to_owned(), summary))
}

/// Deletes all but the newest `keep` backups.
async fn prune(
    target: &Target,
    created: &(String, Summary),
    keep: u32,
    io: &mut Io,
) -> Result<(), Failure> {
    let keep = usize::try_from(keep).unwrap_or(usize::MAX);
    let deleted = delete_old(target, created, keep, SystemTime::now()).await;
    if deleted.is_err() {
        writeln!(io.err, "{} is complete, but deleting older backups failed", created.0)?;
    }
    for old in deleted? {
        writeln!(io.err, "deleted {}", printable(&old))?;
    }
    Ok(())
}

async fn verify(backup: &Backup<'_>, summary: &Summary, io: &mut Io) -> Result<(), Failure> {
    let name = printable(backup.name());
    let mut records = std::collections::BTreeMap::<String, u64>::new();
    for shard in summary.shard_map().groups() {
        let failed = |problem: String| {
            Failure::Other(format!("{name}, shard {shard}: {}", printable(&problem)))
        };
        let index = shard_of(backup, shard).await?;
        let mut verifier = Verifier::default();
        for number in 0..index.parts.len() {
            for message in backup.part(&index, number).await? {
                verifier.add(message?).map_err(failed)?;
            }
        }
        for (namespace, count) in verifier.finish().map_err(failed)? {
            *records.entry(namespace).or_default() += count;
        }
    }
    for (namespace, count) in records {
        writeln!(io.out, "{}: {}", printable(&namespace), counted(count, "record"))?;
    }
    policies::note_missing(summary, io)?;
    let source = if summary.from_survivors { "the surviving replicas" } else { "the region" };
    writeln!(io.err, "{name} can be restored, and equals {source} at that time")?;
    Ok(())
}

/// Reports a verified backup to the region, if it responds. Backups can be verified without one.
async fn report_verified(
    connection: &Connection,
    summary: &Summary,
    report: Report,
    io: &mut Io,
) -> Result<(), Failure> {
    let region = async {
        let (client, _) = connection.connect(io, None).await?;
        let cluster_id = client.cluster().await?.cluster_id;
        Ok::<_, Failure>((client, cluster_id))
    };
    match region.await {
        Ok((client, cluster_id)) if cluster_id == summary.cluster_id => {
            status::report(&client, report, io).await?;
        }
        Ok((_, other)) => {
            let other = printable(&other);
            writeln!(io.err, "not recorded in the region, which belongs to cluster {other}")?;
        }
        Err(failure) => {
            writeln!(io.err, "not recorded in the region: {}", printable(&failure.to_string()))?;
        }
    }
    Ok(())
}

async fn shard_of(backup: &Backup<'_>, shard: ShardId) -> Result<ShardIndex, Failure> {
    Ok(backup.complete_shard(shard.0.into()).await?)
}

fn map_of_region(cluster: &v1::GetClusterResponse) -> ShardMap {
    match cluster.founding_shard_count {
        // The server is of a release without splits.
        0 => shard_map(cluster.shard_count, &[]),
        founding => shard_map(founding, &cluster.shard_ids),
    }
}

/// A request that only reads the state of a shard.
fn import_request(shard: ShardId) -> v1::ImportShardRequest {
    v1::ImportShardRequest { shard: shard.0.into(), knows_splits: true, ..Default::default() }
}

fn print(backups: &[(String, Summary)], format: Format, io: &mut Io) -> Result<(), Failure> {
    match format {
        Format::Json | Format::Jsonl => {
            json_list(&mut io.out, format, "backups", backups.iter().map(row))?;
        }
        Format::Table | Format::Raw => {
            let row = |(name, summary): &(String, Summary)| {
                let Summary { region, complete_time, records, bytes, .. } = summary.clone();
                let size = DecimalBytes(bytes).to_string();
                let region =
                    if summary.from_survivors { region + " (from survivors)" } else { region };
                [name.clone(), region, complete_time, records.to_string(), size]
            };
            let header = ["NAME", "REGION", "COMPLETE", "RECORDS", "SIZE"];
            table(&mut io.out, header, backups.iter().map(row))?;
        }
    }
    Ok(())
}

/// A backup in JSON.
fn row((name, summary): &(String, Summary)) -> serde_json::Value {
    let mut row = serde_json::to_value(summary).unwrap_or_default();
    row["name"] = name.clone().into();
    row
}

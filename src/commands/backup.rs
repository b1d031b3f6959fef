//! `backup`: creates, follows, lists, verifies, restores and deletes backups.

mod at;
mod create;
mod cut;
mod delete;
mod export;
mod follow;
mod list;
mod notes;
mod policies;
pub(crate) mod protection;
mod restore;
mod restore_as;
mod restore_command;
mod source;
pub(crate) mod status;
mod verdict;
mod verify;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use tombolo_backup::{
    Backup, BackupError, Identities, Recipients, ShardIndex, StoreError, Summary, Target, shard_map,
};
use tombolo_client::{
    Client,
    proto::{self as v1, record_backup_request::Report},
};
use tombolo_core::{ShardId, split::ShardMap};
use tombolo_text::printable;

use self::at::RestoreTime;
use self::create::Create;
use self::delete::Delete;
use self::follow::Follow;
pub(crate) use self::notes::open_target;
use self::restore_command::RestoreCommand;
use crate::connection::Connection;
use crate::consent::{Consent, Harm};
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{Format, json};

/// Long enough for a leader change, and to merge the last records of a namespace.
const TIMEOUT: Duration = Duration::from_secs(120);
/// For reaching the region only to report invalid settings.
const SETTINGS_REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The reason of a call to a shard that its children have replaced.
const SHARD_SPLIT: &str = "SHARD_SPLIT";

/// Creates, verifies and restores backups
#[derive(Clone, Debug, Subcommand)]
pub enum BackupCommand {
    /// Writes all data of the region to a directory or an object storage
    ///
    /// Clients can continue to write. The backup has all or nothing of each commit, or the command warns.
    /// If the command is interrupted, repeat it. The command names the
    /// namespaces that the region does not hold, and the regions to back up for them.
    /// If the nodes encrypt their files, it needs --encrypt-to, or --accept exposure.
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
        consent: Consent,
        #[command(flatten)]
        connection: Connection,
    },
    /// Backs up every change continuously, for `backup restore --at` and `undo`
    ///
    /// It runs until it is stopped, and continues where it was. It makes a full backup at the start, every day, and
    /// after a gap. Run one for each region that you back up.
    #[command(after_long_help = "\
Examples:
  tombolo backup follow /mnt/backups
  tombolo backup follow s3://bucket/tombolo --keep-for 30d --encrypt-to age1...")]
    Follow {
        /// A directory, or a URL such as s3://bucket/folder
        #[arg(value_name = "PLACE", required_unless_present = "forget")]
        place: Option<String>,
        /// Keep what is needed to restore any time in this period, and delete the rest
        #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = parse_period)]
        keep_for: Duration,
        /// Write the new changes this often
        #[arg(long, value_name = "DURATION", default_value = "3s", value_parser = parse_interval)]
        interval: Duration,
        /// Encrypt to this public key of age-keygen; repeat for several keys, each of which can decrypt
        #[arg(long, value_name = "PUBLIC_KEY")]
        encrypt_to: Vec<String>,
        /// Encrypt to the public keys in this file, one per line
        #[arg(long, value_name = "FILE")]
        recipients_file: Vec<PathBuf>,
        /// Only tell the region that it is no longer followed; it ends its alerts, and keeps no more changes for a follower
        #[arg(long, conflicts_with = "place")]
        forget: bool,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        connection: Connection,
    },
    /// Lists the complete backups, the newest last, and the times that can be restored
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
        /// The backup [default: the newest, preferably of the region's own cluster]
        #[arg(value_name = "NAME")]
        name: Option<String>,
        /// The private key of an encrypted backup, in a file of age-keygen
        #[arg(long, value_name = "FILE")]
        identity: Option<PathBuf>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Restores a backup in a new region, or one namespace under another name
    ///
    /// Without NAME and --at, it restores the latest state in the place, including the changes that `backup follow` has
    /// archived. What later backups record as erased or revoked stays so.
    #[command(after_long_help = "\
Examples:
  tombolo backup restore /mnt/backups -e 10.0.0.1:7101
  tombolo backup restore /mnt/backups --namespace carts --as carts-old
  tombolo backup restore /mnt/backups --at 2026-12-24T14:05:00Z --namespace carts --as carts-old")]
    Restore {
        /// A directory, or a URL such as s3://bucket/folder
        #[arg(value_name = "PLACE")]
        place: String,
        /// The backup [default: the latest state, preferably of the region's own cluster]
        #[arg(value_name = "NAME")]
        name: Option<String>,
        /// Restore only the namespace of -n, as ordinary writes to this one; if it does not exist, it is created with the rule and policy in the backup
        #[arg(long = "as", value_name = "NEW_NAME", requires = "namespace")]
        target: Option<String>,
        /// Restore the data as of this time, which needs an offset such as Z, or of this duration ago, or `latest`; NAME then only chooses the cluster
        #[arg(long, value_name = "TIME", value_parser = RestoreTime::parse)]
        at: Option<RestoreTime>,
        /// Bring back the values that have expired since the restored time, with this time to live
        #[arg(long, value_name = "DURATION", value_parser = parse_period)]
        revive_for: Option<Duration>,
        /// With --at, accept that writes of these regions may be missing
        #[arg(long, value_name = "REGIONS", value_delimiter = ',', requires = "at")]
        without: Vec<String>,
        /// Also restore namespaces whose policy names other regions: in a new cluster, this region becomes their only holder and home; with --as, the new namespace may have other holders
        #[arg(long)]
        rehome: bool,
        /// Do not ask, for example before values are replaced; the same as --accept overwrite,loss
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        consent: Consent,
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
    /// Deletes a backup, with the changes that `backup follow` has added to it
    ///
    /// It asks on a terminal. A script needs --accept loss if the backup has such changes.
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
        /// Only show what would be deleted
        #[arg(long)]
        dry_run: bool,
        /// Do not ask before the named backup is deleted
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        connection: Connection,
    },
}

impl BackupCommand {
    pub(crate) fn connection(&self) -> &Connection {
        match self {
            Self::Create { connection, .. }
            | Self::Follow { connection, .. }
            | Self::List { connection, .. }
            | Self::Verify { connection, .. }
            | Self::Restore { connection, .. }
            | Self::Status { connection }
            | Self::Delete { connection, .. } => connection,
        }
    }
}

fn parse_period(text: &str) -> Result<Duration, String> {
    let period = tombolo_text::parse_duration(text)?;
    if period < Duration::from_secs(1) {
        Err("expected at least 1s".to_owned())
    } else {
        Ok(period)
    }
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let (interval, allowed) =
        (tombolo_text::parse_duration(text)?, Duration::from_millis(100)..=Duration::from_secs(60));
    if allowed.contains(&interval) { Ok(interval) } else { Err("expected 100ms to 1m".to_owned()) }
}

impl From<tombolo_archive::Error> for Failure {
    fn from(error: tombolo_archive::Error) -> Self {
        use tombolo_archive::Error;
        match error {
            Error::Backup(error) => error.into(),
            Error::Client(error) => error.into(),
            Error::Waiting(text) => Self::Unreachable(printable(&text).into_owned()),
            other => Self::Other(printable(&other.to_string()).into_owned()),
        }
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        // The text may quote a manifest, or the response of a store.
        let text = printable(&error.to_string()).into_owned();
        match error {
            BackupError::Place(_)
            | BackupError::Ambiguous { .. }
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
    let connection = command.connection();
    match command {
        BackupCommand::Create {
            place,
            keep,
            encrypt_to,
            recipients_file,
            from_survivors,
            consent,
            ..
        } => {
            refuse_namespace(connection)?;
            let recipients = read_recipients(encrypt_to, recipients_file)?;
            let target = match open_target(place, io) {
                Err(error @ BackupError::Settings(_)) => {
                    let failure = error.into();
                    report_settings(connection, status::failed(place, &failure), io).await;
                    return Err(failure);
                }
                target => target?,
            };
            let (client, _) = connection.connect(io, Some(TIMEOUT)).await?;
            let create = Create {
                place,
                recipients,
                from_survivors: *from_survivors,
                keep: *keep,
                not_before: None,
                consent: Some(consent),
            };
            let (created, exit) = Box::pin(create.run(&client, target, io)).await?;
            match connection.format(io) {
                Format::Json => json(&mut io.out, Format::Json, &list::row(&created))?,
                format => list::print(&[created], &[], format, io)?,
            }
            return Ok(exit);
        }
        BackupCommand::Follow { place: None, .. } => {
            let (client, _) = connection.connect(io, Some(TIMEOUT)).await?;
            Box::pin(follow::forget(&client)).await?;
        }
        BackupCommand::Follow {
            place: Some(place),
            keep_for,
            interval,
            encrypt_to,
            recipients_file,
            consent,
            ..
        } => {
            refuse_namespace(connection)?;
            let (recipients, target) =
                (read_recipients(encrypt_to, recipients_file)?, open_target(place, io)?);
            let (client, _) = connection.connect(io, Some(TIMEOUT)).await?;
            let follow = Follow {
                client: &client,
                place,
                recipients,
                keep_for: *keep_for,
                interval: *interval,
            };
            let Err(failure) = Box::pin(follow.run(target, consent, io)).await;
            return Err(failure);
        }
        BackupCommand::List { place, .. } => {
            list::list(&open_target(place, io)?, connection.format(io), io).await?
        }
        BackupCommand::Verify { place, name, identity, .. } => {
            return Box::pin(verify::verify(
                place,
                name.as_deref(),
                identity.as_deref(),
                connection,
                io,
            ))
            .await;
        }
        BackupCommand::Restore {
            place,
            name,
            target: new_name,
            at,
            without,
            revive_for,
            rehome,
            yes,
            identity,
            consent,
            ..
        } => {
            let consent =
                &consent.clone().accepting(Harm::Overwrite, *yes).accepting(Harm::Loss, *yes);
            let restore = RestoreCommand {
                place,
                name: name.as_deref(),
                new_namespace: new_name.as_deref(),
                at: *at,
                without,
                revive_for: *revive_for,
                rehome: *rehome,
                identity: identity.as_deref(),
                consent,
                connection,
            };
            return Box::pin(restore.run(io)).await;
        }
        BackupCommand::Status { .. } => {
            let reply = connection.admin(io).await?.list_regions().await?;
            status::print(&reply.regions, connection.format(io), &mut io.out)?;
        }
        BackupCommand::Delete { place, name, dry_run, yes, consent, .. } => {
            let delete = Delete { name, dry_run: *dry_run, yes: *yes, consent };
            delete.run(&open_target(place, io)?, io).await?;
        }
    }
    Ok(Exit::Ok)
}

fn refuse_namespace(connection: &Connection) -> Result<(), Failure> {
    let text = "a backup has all namespaces, so leave out -n; `tombolo dump` writes only one";
    if connection.namespace.is_some() { Err(Failure::Usage(text.to_owned())) } else { Ok(()) }
}

fn read_recipients(keys: &[String], files: &[PathBuf]) -> Result<Recipients, BackupError> {
    let mut keys = keys.to_vec();
    for file in files {
        keys.extend(Recipients::read_keys(file)?);
    }
    Recipients::new(keys)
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
    name: &str,
    identity: Option<&Path>,
) -> Result<(Backup<'a>, Summary), Failure> {
    let identities = identity.map(Identities::read).transpose()?;
    let (mut backup, summary) = Backup::open(target, Some(name)).await?;
    backup.unlock(&summary, identities)?;
    Ok((backup, summary))
}

/// Connects to the region, and asks whose it is.
async fn connect(
    connection: &Connection,
    timeout: Option<Duration>,
    io: &Io,
) -> Result<(Client, v1::GetClusterResponse), Failure> {
    let (client, _) = connection.connect(io, timeout).await?;
    let cluster = client.cluster().await?;
    Ok((client, cluster))
}

async fn shard_of(backup: &Backup<'_>, shard: ShardId) -> Result<ShardIndex, Failure> {
    Ok(backup.complete_shard(shard.0.into()).await?)
}

fn map_of_region(cluster: &v1::GetClusterResponse) -> ShardMap {
    shard_map(cluster.founding_shard_count, &cluster.shard_ids)
}

/// A request that only reads the state of a shard.
fn import_request(shard: ShardId) -> v1::ImportShardRequest {
    v1::ImportShardRequest { shard: shard.0.into(), knows_splits: true, ..Default::default() }
}

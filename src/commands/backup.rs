//! `backup`: creates, follows, lists, verifies, restores and deletes backups.
//!
//! Not here: how the data is copied (`tombolo-archive`).

mod at;
mod create;
mod delete;
mod follow;
mod list;
mod notes;
pub(crate) mod protection;
mod restore;
mod restore_as;
mod restore_command;
mod source;
pub(crate) mod status;
mod verdict;
mod verify;

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use tombolo_backup::{Backup, BackupError, Identities, Recipients, StoreError, Summary, Target};
use tombolo_client::{Client, Code, proto as v1};
use tombolo_text::printable;

use self::create::CreateCommand;
use self::delete::Delete;
use self::follow::Follow;
pub(crate) use self::notes::open_target;
use self::restore_command::RestoreCommand;
use self::verify::Verify;
use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;

/// Long enough for a leader change, and to merge the last records of a namespace.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Creates, verifies and restores backups
#[derive(Clone, Debug, Subcommand)]
pub enum BackupCommand {
    Create(CreateCommand),
    Follow(Follow),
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
    Verify(Verify),
    Restore(RestoreCommand),
    /// Shows the last backup of each region, and when one was last verified
    #[command(after_long_help = "\
Example:
  tombolo backup status")]
    Status {
        #[command(flatten)]
        connection: Connection,
    },
    Delete(Delete),
}

impl BackupCommand {
    pub(crate) fn connection(&self) -> &Connection {
        match self {
            Self::Create(CreateCommand { connection, .. })
            | Self::Follow(Follow { connection, .. })
            | Self::List { connection, .. }
            | Self::Verify(Verify { connection, .. })
            | Self::Restore(RestoreCommand { connection, .. })
            | Self::Status { connection }
            | Self::Delete(Delete { connection, .. }) => connection,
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

impl From<tombolo_archive::Error> for Failure {
    fn from(error: tombolo_archive::Error) -> Self {
        use tombolo_archive::Error;
        let text = printable(&error.to_string()).into_owned();
        match error {
            Error::Backup(error) => error.into(),
            Error::Client(error) => error.into(),
            Error::ClientAt { place, error } => Self::Client { place, error },
            Error::ExportEnded(status) => match status.code() {
                Code::PermissionDenied | Code::Unauthenticated => Self::Denied(text),
                // A broken connection has this code, too, but no details from the server.
                Code::Internal if !status.details().is_empty() => Self::Other(text),
                _ => Self::Unreachable(text),
            },
            Error::Waiting(_) => Self::Unreachable(text),
            Error::Temporary(_) | Error::Damaged(_) | Error::Refused(_) => Self::Other(text),
            Error::Usage(text) => Self::Usage(text),
            Error::Other(text) => Self::Other(text),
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
        BackupCommand::Create(args) => return Box::pin(args.run(io)).await,
        BackupCommand::Follow(args) => Box::pin(args.run(io)).await?,
        BackupCommand::List { place, .. } => {
            list::list(&open_target(place, io)?, connection.format(io), io).await?
        }
        BackupCommand::Verify(args) => return Box::pin(verify::verify(args, io)).await,
        BackupCommand::Restore(args) => return Box::pin(args.run(io)).await,
        BackupCommand::Status { .. } => {
            let reply = connection.admin(io).await?.list_regions().await?;
            status::print(&reply.regions, connection.format(io), &mut io.out)?;
        }
        BackupCommand::Delete(args) => args.run(io).await?,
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

/// Opens a complete backup with its private key.
async fn open<'a>(
    target: &'a Target,
    name: &str,
    identities: Option<Identities>,
) -> Result<(Backup<'a>, Summary), Failure> {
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

//! `backup create`: makes a backup, reports it to the region, and deletes old ones.

use std::time::{Duration, SystemTime};
use std::{io::Write, path::PathBuf};

use tombolo_archive::create::{Created, ask_region, create};
use tombolo_archive::{reports, restore::is_incomplete};
use tombolo_backup::{BackupError, Recipients, Summary, Target, delete_old};
use tombolo_client::{Client, proto::record_backup_request::Report};
use tombolo_text::{Warning, printable};

use super::{
    TIMEOUT, list, open_target, protection, read_recipients, refuse_namespace, status, verdict,
};
use crate::connection::Connection;
use crate::consent::Consent;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{Format, json};

/// For reaching the region only to report invalid settings.
const SETTINGS_REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Writes all data of the region to a directory or an object storage
///
/// Clients can continue to write. The backup has all or nothing of each commit, or the command warns.
/// If the command is interrupted, repeat it. The command names the
/// namespaces that the region does not hold, and the regions to back up for them.
/// If the nodes encrypt their files, it needs --encrypt-to, or --accept exposure.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo backup create /mnt/backups
  tombolo backup create s3://bucket/tombolo --keep 7
  tombolo backup create /mnt/backups --encrypt-to age1...")]
pub struct CreateCommand {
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
    pub(super) connection: Connection,
}

impl CreateCommand {
    pub(super) async fn run(&self, io: &mut Io) -> Result<Exit, Failure> {
        let Self { place, connection, .. } = self;
        refuse_namespace(connection)?;
        let recipients = read_recipients(&self.encrypt_to, &self.recipients_file)?;
        let target = match open_target(place, io) {
            Err(error @ BackupError::Settings(_)) => {
                let failure = Failure::from(error);
                report_settings(connection, reports::failed(place, &failure.to_string()), io).await;
                return Err(failure);
            }
            target => target?,
        };
        let (client, _) = connection.connect(io, Some(TIMEOUT)).await?;
        let create = Create {
            place,
            recipients,
            from_survivors: self.from_survivors,
            keep: self.keep,
            not_before: None,
            consent: Some(&self.consent),
        };
        let (created, exit) = Box::pin(create.run(&client, target, io)).await?;
        match connection.format(io) {
            Format::Json => json(&mut io.out, Format::Json, &list::row(&created))?,
            format => list::print(&[created], &[], format, io)?,
        }
        Ok(exit)
    }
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

/// One backup of `backup create` or `backup follow`.
pub(super) struct Create<'a> {
    pub(super) place: &'a str,
    pub(super) recipients: Recipients,
    pub(super) from_survivors: bool,
    pub(super) keep: Option<u32>,
    /// When the backup's chain began.
    pub(super) not_before: Option<SystemTime>,
    /// `None` if the command has passed the gate before.
    pub(super) consent: Option<&'a Consent>,
}

impl Create<'_> {
    /// Returns the backup, and an exit code that says whether it is durable and has all namespaces of the region.
    pub(super) async fn run(
        &self,
        client: &Client,
        mut target: Target,
        io: &mut Io,
    ) -> Result<((String, Summary), Exit), Failure> {
        let (created, fault) = match self.store(client, &mut target, io).await {
            Ok(stored) => stored,
            Err(failure) => {
                let report = reports::failed(self.place, &failure.to_string());
                status::report(client, report, io).await?;
                return Err(failure);
            }
        };
        let (name, summary) = &created;
        verdict::note_missing(summary, io)?;
        if let Some(fault) = &fault {
            writeln!(io.err, "error: {}", printable(fault))?;
        }
        let is_whole = fault.is_none();
        // The region cannot record it, and it must not silence the alert for old backups.
        if !self.from_survivors {
            let report = match fault {
                None => reports::complete(self.place, name, summary),
                Some(fault) => reports::failed(self.place, &fault),
            };
            status::report(client, report, io).await?;
        }
        match self.keep {
            Some(keep) if is_whole => prune(&target, &created, keep, io).await?,
            Some(_) => {
                writeln!(io.err, "older backups were kept, because this one does not count")?
            }
            None => {}
        }
        Ok((created, if is_whole { Exit::Ok } else { Exit::Other }))
    }

    /// Also returns the reason if it does not count as the region's last backup.
    async fn store(
        &self,
        client: &Client,
        target: &mut Target,
        io: &mut Io,
    ) -> Result<((String, Summary), Option<String>), Failure> {
        let cluster = ask_region(client, target).await?;
        if let Some(consent) = self.consent {
            protection::check_exposure(&cluster, &self.recipients, consent, io)?;
        }
        let volatile = protection::volatile_text(&cluster, target, self.place);
        // The region's clock may have been set back, but a chain cannot use a backup that seems older.
        if let Some(time) = self.not_before.filter(|&time| target.now() < time) {
            target.set_time(time);
        }
        let Created { name, summary, is_partial } =
            create(client, target, &cluster, &self.recipients, self.from_survivors).await?;
        if is_partial {
            let text = "the backup may have only some keys of a namespace that was deleted meanwhile; \
                        `tombolo backup verify` names it";
            writeln!(io.err, "{}", Warning::Failing.of(text))?;
        }
        let lack = (is_partial || is_incomplete(&summary))
            .then(|| format!("{name} lacks data of a namespace"));
        Ok(((name, summary), lack.or(volatile)))
    }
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

//! `backup follow`: runs a continuous backup, repeats what fails, and tells the user about problems.

use std::{path::PathBuf, time::Duration};

use tokio::time::{Instant, sleep, sleep_until};
use tombolo_archive::check_encryption;
use tombolo_archive::continuous::{Continuous, Rounds, Shared, forget};
use tombolo_archive::create::{ask_region, begin_of};
use tombolo_backup::{Chain, delete_backup};
use tombolo_text::Warning;

use super::create::Create;
use super::{TIMEOUT, open_target, parse_period, protection, read_recipients, refuse_namespace};
use crate::connection::Connection;
use crate::consent::Consent;
use crate::exit::{Exit, Failure};
use crate::io::Io;

const RETRY_PAUSE_MAX: Duration = Duration::from_secs(300);

/// Backs up every change continuously, for `backup restore --at` and `undo`
///
/// It runs until it is stopped, and continues where it was. It makes a full backup at the start, every day, and
/// after a gap. Run one for each region that you back up.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo backup follow /mnt/backups
  tombolo backup follow s3://bucket/tombolo --keep-for 30d --encrypt-to age1...")]
pub struct Follow {
    /// A directory, or a URL such as s3://bucket/folder
    #[arg(value_name = "PLACE", required_unless_present = "forget")]
    pub(crate) place: Option<String>,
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
    pub(super) connection: Connection,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let (interval, allowed) =
        (tombolo_text::parse_duration(text)?, Duration::from_millis(100)..=Duration::from_secs(60));
    if allowed.contains(&interval) { Ok(interval) } else { Err("expected 100ms to 1m".to_owned()) }
}

impl Follow {
    /// With a place, it runs until it is interrupted.
    pub(super) async fn run(&self, io: &mut Io) -> Result<(), Failure> {
        let Some(place) = &self.place else {
            let (client, _) = self.connection.connect(io, Some(TIMEOUT)).await?;
            return Ok(forget(&client).await?);
        };
        refuse_namespace(&self.connection)?;
        let recipients = read_recipients(&self.encrypt_to, &self.recipients_file)?;
        let mut target = open_target(place, io)?;
        let (client, _) = self.connection.connect(io, Some(TIMEOUT)).await?;
        let cluster = ask_region(&client, &mut target).await?;
        if let Some(text) = protection::volatile_text(&cluster, &target, place) {
            return Err(Failure::Usage(text));
        }
        let (region, _) = begin_of(&cluster, &recipients);
        check_encryption(&client, &region).await?;
        protection::check_exposure(&cluster, &recipients, &self.consent, io)?;
        let continuous = Continuous {
            client: &client,
            target: &target,
            place,
            recipients,
            keep_for: self.keep_for,
            interval: self.interval,
            shared: Shared::default(),
        };
        tokio::select! {
            failure = Box::pin(archive_changes(&continuous)) => Err(failure),
            failure = Box::pin(make_backups(&continuous, io)) => Err(failure),
        }
    }
}

/// Repeating would not help.
fn is_final(failure: &Failure) -> bool {
    matches!(failure.exit(), Exit::Usage | Exit::Denied)
}

async fn archive_changes(continuous: &Continuous<'_>) -> Failure {
    let mut rounds = Rounds::default();
    // The problem that the user was last told.
    let mut told: Option<String> = None;
    loop {
        let due = Instant::now() + continuous.interval;
        let mut has_more = false;
        let problem = match continuous.round(&mut rounds).await.map_err(Failure::from) {
            Ok(Some(round)) => {
                let silent = round.silent.iter().next().map(|(region, why)| {
                    format!("later times cannot be restored until region {region} answers: {why}")
                });
                has_more = round.archived_ms.is_none() && round.failure.is_none();
                round.failure.map(|error| Failure::from(error).to_string()).or(silent)
            }
            Ok(None) => told.clone(),
            Err(failure) if is_final(&failure) => return failure,
            Err(failure) => Some(failure.to_string()),
        };
        match (&told, &problem) {
            (None, Some(problem)) => continuous.target.note(&Warning::Retry.of(problem)),
            (Some(_), None) => continuous.target.note("all changes are archived again"),
            _ => {}
        }
        told = problem;
        if !has_more {
            sleep_until(due).await;
        }
    }
}

/// Gives each new chain its backup.
async fn make_backups(continuous: &Continuous<'_>, io: &mut Io) -> Failure {
    let mut pause = continuous.interval;
    loop {
        let Some(chain) = continuous.chain_without_backup().await else { continue };
        match Box::pin(make_backup(continuous, &chain, io)).await {
            Ok(()) => pause = continuous.interval,
            Err(failure) if is_final(&failure) => return failure,
            Err(failure) => {
                continuous.target.note(&Warning::Retry.of(format!(
                    "the backup has failed, and is repeated in {} s: {failure}",
                    pause.as_secs()
                )));
                sleep(pause).await;
                pause = RETRY_PAUSE_MAX.min(pause * 2);
            }
        }
    }
}

async fn make_backup(
    continuous: &Continuous<'_>,
    chain: &Chain<'_>,
    io: &mut Io,
) -> Result<(), Failure> {
    let Continuous { client, target, place, .. } = *continuous;
    let create = Create {
        place,
        recipients: continuous.recipients.clone(),
        from_survivors: false,
        keep: None,
        not_before: Some(chain.begun()),
        consent: None,
    };
    let (created, exit) = create.run(client, open_target(place, io)?, io).await?;
    if exit != Exit::Ok {
        delete_backup(target, &created.0).await?;
        return Err(Failure::Other("it lacked data of a namespace".to_owned()));
    }
    Ok(continuous.set_base(chain, &created).await?)
}

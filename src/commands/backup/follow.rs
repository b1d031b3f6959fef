//! `backup follow`: archives the region's changes, makes the backups that they follow, and deletes old ones.
//!
//! Changes are archived while a backup is made, so that a long backup needs no long change log.

use std::{convert::Infallible, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};
use tombolo_archive::{
    Archive, Error, FollowOptions, Follower, Round, check_encryption, instant, millis, show,
};
use tombolo_backup::{Begin, Chain, Plans, Recipients, Target, delete_backup, delete_old};
use tombolo_client::{
    Client,
    proto::{ContinuousBackup, ExportChangesRequest, record_backup_request::Report},
};
use tombolo_core::split::ShardMap;
use tombolo_text::Warning;

use super::{
    create::{Create, ask_region, begin_of},
    map_of_region, protection, status,
};
use crate::consent::Consent;
use crate::exit::{Exit, Failure};
use crate::io::Io;

/// A chain gets a new backup after this time, or when it has outgrown its backup. That limits the time of a replay.
const CHAIN_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// A smaller chain is not worth a new backup.
const CHAIN_BYTES_MIN: u64 = 64 << 20;
/// Each report is a write to the catalog, and follows a segment.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(300);

pub(super) struct Follow<'a> {
    pub(super) client: &'a Client,
    pub(super) place: &'a str,
    pub(super) recipients: Recipients,
    pub(super) keep_for: Duration,
    pub(super) interval: Duration,
}

/// What the two loops tell each other.
struct Shared<'a> {
    /// The chain that is being written, once it has a segment.
    chain: watch::Sender<Option<Chain<'a>>>,
    based: watch::Sender<Based>,
}

/// The last chain that has got its backup.
#[derive(Clone, Default)]
struct Based {
    chain: String,
    backup: String,
    /// The size of the backup.
    bytes: u64,
}

/// What the loop that archives changes knows.
#[derive(Default)]
struct Archiving<'a> {
    follower: Option<Follower<'a>>,
    /// Whether the next follower begins a chain, because the last chain cannot be continued.
    begins_again: bool,
    /// Whether a backup leads to the follower's segments without a gap. Only then does the status advance.
    is_restorable: bool,
    /// The last chain whose backup this loop has noticed.
    based: String,
    /// Whether a round has failed since the last segment. The place may have stored its segment all the same.
    is_in_doubt: bool,
}

/// What the user and the region were last told.
#[derive(Default)]
struct Told {
    problem: Option<String>,
    reported: Option<Instant>,
    archived_ms: u64,
}

/// Repeating would not help.
fn is_final(failure: &Failure) -> bool {
    matches!(failure.exit(), Exit::Usage | Exit::Denied)
}

impl Follow<'_> {
    /// Runs until it is interrupted.
    pub(super) async fn run(
        &self,
        mut target: Target,
        consent: &Consent,
        io: &mut Io,
    ) -> Result<Infallible, Failure> {
        let cluster = ask_region(self.client, &mut target).await?;
        if let Some(text) = protection::volatile_text(&cluster, &target, self.place) {
            return Err(Failure::Usage(text));
        }
        let (region, _) = begin_of(&cluster, &self.recipients);
        check_encryption(self.client, &region).await.map_err(usage_if_refused)?;
        protection::check_exposure(&cluster, &self.recipients, consent, io)?;
        let shared = Shared { chain: watch::Sender::new(None), based: watch::Sender::default() };
        tokio::select! {
            failure = Box::pin(self.archive_changes(&target, &shared)) => Err(failure),
            failure = Box::pin(self.make_backups(&target, &shared, io)) => Err(failure),
        }
    }

    async fn archive_changes<'a>(&self, target: &'a Target, shared: &Shared<'a>) -> Failure {
        let mut state = Archiving::default();
        let mut told = Told::default();
        loop {
            let due = Instant::now() + self.interval;
            let (problem, has_more) = match self.step(target, shared, &mut state).await {
                Ok(Some(round)) => {
                    match state.is_restorable {
                        true => self.report(target, &round, &mut told).await,
                        false => told.reported = None,
                    }
                    let silent = round.silent.iter().next().map(|(region, why)| {
                        format!(
                            "later times cannot be restored until region {region} answers: {why}"
                        )
                    });
                    let has_more = round.archived_ms.is_none() && round.failure.is_none();
                    (
                        round.failure.map(|error| Failure::from(error).to_string()).or(silent),
                        has_more,
                    )
                }
                Ok(None) => (told.problem.clone(), false),
                Err(failure) if is_final(&failure) => return failure,
                Err(failure) => (Some(failure.to_string()), false),
            };
            match (&told.problem, &problem) {
                (None, Some(problem)) => target.note(&Warning::Retry.of(problem)),
                (Some(_), None) => target.note("all changes are archived again"),
                _ => {}
            }
            told.problem = problem;
            if !has_more {
                sleep_until(due).await;
            }
        }
    }

    /// Makes one round. `None` if there is no need, or the follower must be replaced.
    async fn step<'a>(
        &self,
        target: &'a Target,
        shared: &Shared<'a>,
        state: &mut Archiving<'a>,
    ) -> Result<Option<Round>, Failure> {
        let follower = match &mut state.follower {
            Some(follower) => follower,
            None => {
                let follower = Box::pin(self.start(target, shared, state)).await?;
                state.follower.insert(follower)
            }
        };
        let based = Some(shared.based.borrow().clone());
        let based = based.filter(|based| based.chain == follower.chain.name());
        if let Some(based) = based.as_ref().filter(|based| based.chain != state.based) {
            state.based.clone_from(&based.chain);
            state.is_restorable = true;
            follower.wake();
        }
        let is_due = based.as_ref().is_some_and(|based| {
            self.keep_for.min(CHAIN_AGE_MAX) <= follower.age()
                || based.bytes.max(CHAIN_BYTES_MIN) < follower.bytes
        });
        if is_due || follower.chain.source().recipients != self.recipients {
            follower.roll(self.region().await?.0).await?;
        } else if !follower.needs_round(self.client).await {
            return Ok(None);
        } else if let Some(damage) = self.find_damage(follower, based.as_ref()).await? {
            // If the place refuses all requests for a while, this fails, and the chain continues later.
            follower.roll(self.region().await?.0).await?;
            state.is_restorable = false;
            self.report_loss(target, &damage).await;
        }
        let was_in_doubt = std::mem::replace(&mut state.is_in_doubt, true);
        let bytes = follower.bytes;
        let Some(round) = follower.round(self.client).await.map_err(usage_if_refused)? else {
            if !was_in_doubt {
                let text = "another follower has written the next segment; run only one for each region and place";
                target.note(&Warning::Retry.of(text));
            }
            *state = Archiving::default();
            return Ok(None);
        };
        state.is_in_doubt = was_in_doubt && follower.bytes == bytes;
        if let Some(gap) = round.failure.as_ref().filter(|failure| failure.is_gap()) {
            let text = format!("it has a gap after {}: {gap}", show(round.restorable_ms));
            self.report_loss(target, &text).await;
            *state = Archiving { begins_again: true, ..Default::default() };
            return Ok(None);
        }
        if 0 < follower.bytes {
            shared.chain.send_replace(Some(follower.chain.clone()));
        }
        Ok(Some(round))
    }

    /// What the follower's own check or a verification has found in its chain.
    async fn find_damage(
        &self,
        follower: &mut Follower<'_>,
        based: Option<&Based>,
    ) -> Result<Option<String>, Failure> {
        let backup = based.map(|based| based.backup.as_str());
        let mut checked = follower.check(backup).await;
        // A read that fails once is not worth a full backup.
        if checked.as_ref().is_err_and(Error::is_damage) {
            sleep(self.interval).await;
            checked = follower.check(backup).await;
        }
        match (checked, backup) {
            (Ok(true), Some(backup)) => Ok(status::damage_of(self.client, backup).await),
            (Ok(_), _) => Ok(None),
            (Err(error), _) if error.is_damage() => Ok(Some(error.to_string())),
            (Err(error), _) => Err(error.into()),
        }
    }

    /// Tells the user and the region that some times cannot be restored.
    async fn report_loss(&self, target: &Target, problem: &str) {
        let text = format!("the continuous backup is incomplete: {problem}; beginning again");
        target.note(&Warning::KnownLoss.of(&text));
        let report = status::failed(self.place, &Failure::Other(text));
        status::report_to(target, self.client, report).await;
    }

    async fn region(&self) -> Result<(Begin, ShardMap), Failure> {
        Ok(begin_of(&self.client.cluster().await?, &self.recipients))
    }

    async fn start<'a>(
        &self,
        target: &'a Target,
        shared: &Shared<'a>,
        state: &mut Archiving<'a>,
    ) -> Result<Follower<'a>, Failure> {
        let (region, map) = self.region().await?;
        let options =
            || FollowOptions { reader: status::reader_name(self.place), interval: self.interval };
        if !state.begins_again {
            match Follower::resume(target, &region, &map, options()).await {
                Ok(Some(mut follower)) => {
                    state.is_restorable = self.find_backup(target, shared, &mut follower).await?;
                    return Ok(follower);
                }
                Ok(None) => {}
                Err(error) if error.is_damage() => {
                    self.report_loss(target, &error.to_string()).await;
                    state.begins_again = true;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Follower::begin(target, self.client, region, &map, options()).await?)
    }

    /// Looks for the backup of a chain that is continued. Returns whether its next times can be restored.
    async fn find_backup(
        &self,
        target: &Target,
        shared: &Shared<'_>,
        follower: &mut Follower<'_>,
    ) -> Result<bool, Failure> {
        let chain = follower.chain.name().to_owned();
        target.note(&format!("continuing {chain}"));
        let archive = Archive::open(target).await?;
        let Some(backup) = follower.chain.base.clone() else {
            return Ok(archive.reaches_end_of(&chain));
        };
        let period = archive.periods.iter().find(|period| period.backup == backup);
        let Some(period) = period else {
            follower.roll(self.region().await?.0).await?;
            self.report_loss(target, &format!("backup {backup} is damaged or was deleted")).await;
            return Ok(false);
        };
        shared.based.send_replace(Based { chain, backup, bytes: period.summary.bytes });
        Ok(true)
    }

    async fn report(&self, target: &Target, round: &Round, told: &mut Told) {
        told.archived_ms = round.archived_ms.unwrap_or(told.archived_ms);
        if told.archived_ms > 0
            && told.reported.is_none_or(|at| REPORT_INTERVAL.max(self.interval) <= at.elapsed())
        {
            told.reported = Some(Instant::now());
            let report = status::continuous(
                self.place,
                instant(told.archived_ms),
                instant(round.restorable_ms),
            );
            status::report_to(target, self.client, report).await;
        }
    }

    /// Gives each new chain its backup.
    async fn make_backups(&self, target: &Target, shared: &Shared<'_>, io: &mut Io) -> Failure {
        let (mut chains, mut pause) = (shared.chain.subscribe(), self.interval);
        loop {
            let lacks_backup = |chain: &Option<Chain<'_>>| {
                chain.as_ref().is_some_and(|it| it.name() != shared.based.borrow().chain)
            };
            let Some(chain) =
                chains.wait_for(lacks_backup).await.ok().and_then(|chain| chain.clone())
            else {
                continue;
            };
            match Box::pin(self.make_backup(target, &chain, io)).await {
                Ok(based) => {
                    shared.based.send_replace(based);
                    pause = self.interval;
                }
                Err(failure) if is_final(&failure) => return failure,
                Err(failure) => {
                    target.note(&Warning::Retry.of(format!(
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
        &self,
        target: &Target,
        chain: &Chain<'_>,
        io: &mut Io,
    ) -> Result<Based, Failure> {
        let (place, recipients) = (self.place, self.recipients.clone());
        let create = Create {
            place,
            recipients,
            from_survivors: false,
            keep: None,
            not_before: Some(chain.begun()),
            consent: None,
        };
        let (created, exit) = create.run(self.client, super::open_target(place, io)?, io).await?;
        let (name, summary) = &created;
        if exit != Exit::Ok {
            delete_backup(target, name).await?;
            return Err(Failure::Other("it lacked data of a namespace".to_owned()));
        }
        chain.set_base(name).await?;
        target.note(&format!(
            "backup {name} is complete; times from {} on can be restored",
            show(millis(summary.completed()))
        ));
        let pruned = async {
            self.delete_expired(target, chain.source()).await?;
            // It keeps all complete backups, and deletes what interrupted ones have left.
            Ok::<_, Error>(delete_old(target, &created, usize::MAX, target.now()).await?)
        };
        if let Err(error) = pruned.await {
            target
                .note(&Warning::Housekeeping.of(format!("old backups were not deleted: {error}")));
        }
        Ok(Based { chain: chain.name().to_owned(), backup: name.clone(), bytes: summary.bytes })
    }

    /// Deletes the chains before the newest one whose backup was complete `keep_for` ago.
    async fn delete_expired(&self, target: &Target, region: &Begin) -> Result<(), Error> {
        let oldest_ms =
            millis(target.now()).saturating_sub(millis(std::time::UNIX_EPOCH + self.keep_for));
        let mut chains = Chain::all(target).await?;
        let founding_id =
            |begin: &Begin| begin.instance.as_ref().map(|instance| instance.founding_id.clone());
        let names =
            |begin: &Begin| (begin.cluster_id.clone(), begin.region.clone(), founding_id(begin));
        chains.retain(|chain| names(chain.source()) == names(region));
        let periods = Archive::open(target).await?.periods;
        let is_old_enough = |chain: &Chain<'_>| {
            periods.iter().any(|it| Some(&it.backup) == chain.base.as_ref() && it.from <= oldest_ms)
        };
        let Some(needed) = chains.iter().rposition(is_old_enough) else { return Ok(()) };
        for chain in &chains[..needed] {
            chain.delete().await?;
            target.note(&format!(
                "deleted {}",
                Vec::from_iter(chain.base.as_deref().into_iter().chain([chain.name()]))
                    .join(" and ")
            ));
        }
        // No replay meets their writes any more.
        let region = founding_id(region)
            .and_then(|id| u64::from_str_radix(&id, 16).ok())
            .unwrap_or_default();
        Ok(Plans(target).delete_before(region, chains[needed].begun() - CHAIN_AGE_MAX).await?)
    }
}

/// Tells the region that it is no longer followed.
pub(super) async fn forget(client: &Client) -> Result<(), Failure> {
    client.admin().record_backup(Report::Continuous(ContinuousBackup::default())).await?;
    for shard in map_of_region(&client.cluster().await?).groups() {
        let request = ExportChangesRequest {
            shard: shard.0.into(),
            from_now: true,
            release_readers: true,
            ..Default::default()
        };
        client.admin().export_changes(request).await?;
    }
    Ok(())
}

/// The follower refuses only a missing option.
fn usage_if_refused(error: Error) -> Failure {
    match error {
        Error::Refused(text) => Failure::Usage(text),
        other => other.into(),
    }
}

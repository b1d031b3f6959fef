//! `backup follow`: archives the region's changes, makes the backups that they follow, and deletes old ones.
//!
//! Changes are archived while a backup is made, so that a long backup needs no long change log.

use std::{convert::Infallible, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};
use tombolo_archive::{Archive, Error, Follower, Round, check_encryption, instant, millis, show};
use tombolo_backup::{Begin, Chain, Plans, Recipients, Target, delete_backup, delete_old};
use tombolo_client::Client;
use tombolo_core::split::ShardMap;
use tombolo_text::Warning;

use super::{
    create::{Create, ask_region, begin_of},
    protection, status,
};
use crate::consent::Consent;
use crate::exit::{Exit, Failure};
use crate::io::Io;

/// A chain gets a new backup after this time, or when it has outgrown its backup. That limits the time of a replay.
const CHAIN_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// A smaller chain is not worth a new backup.
const CHAIN_BYTES_MIN: u64 = 64 << 20;
/// Each report is a write to the catalog.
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
    /// The name of the last chain that has got its backup, and the size of that backup.
    based: watch::Sender<(String, u64)>,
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
        let (mut follower, mut told, mut resumes) = (None, Told::default(), true);
        loop {
            let due = Instant::now() + self.interval;
            let (problem, has_more) =
                match self.step(target, shared, &mut follower, &mut resumes).await {
                    Ok(Some(round)) => {
                        self.report(target, &round, &mut told).await;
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

    /// Makes one round. `None` if the follower must be replaced.
    async fn step<'a>(
        &self,
        target: &'a Target,
        shared: &Shared<'a>,
        slot: &mut Option<Follower<'a>>,
        resumes: &mut bool,
    ) -> Result<Option<Round>, Failure> {
        let follower = match slot {
            Some(follower) => follower,
            None => slot.insert(self.start(target, shared, *resumes).await?),
        };
        let (name, bytes) = shared.based.borrow().clone();
        let is_due = self.keep_for.min(CHAIN_AGE_MAX) <= follower.age()
            || bytes.max(CHAIN_BYTES_MIN) < follower.bytes;
        let is_deleted = !follower.chain.still_exists().await?;
        if is_deleted {
            let text =
                format!("{} or its backup was deleted; beginning again", follower.chain.name());
            target.note(&Warning::Retry.of(text));
        }
        if is_deleted
            || (name == follower.chain.name() && is_due)
            || follower.chain.source().recipients != self.recipients
        {
            follower.roll(self.region().await?.0).await?;
        }
        let Some(round) = follower.round(self.client).await.map_err(usage_if_refused)? else {
            let text = "another follower has written the next segment; run only one for each region and place";
            target.note(&Warning::Retry.of(text));
            (*slot, *resumes) = (None, true);
            return Ok(None);
        };
        *resumes = !round.failure.as_ref().is_some_and(Error::is_gap);
        if let Some(gap) = round.failure.as_ref().filter(|_| !*resumes) {
            let text = format!(
                "the continuous backup has a gap after {}, and begins again: {gap}",
                show(round.restorable_ms)
            );
            target.note(&Warning::KnownLoss.of(&text));
            status::report_to(
                target,
                self.client,
                status::failed(self.place, &Failure::Other(text)),
            )
            .await;
            *slot = None;
            return Ok(None);
        }
        shared.chain.send_replace(Some(follower.chain.clone()));
        Ok(Some(round))
    }

    async fn region(&self) -> Result<(Begin, ShardMap), Failure> {
        Ok(begin_of(&self.client.cluster().await?, &self.recipients))
    }

    async fn start<'a>(
        &self,
        target: &'a Target,
        shared: &Shared<'a>,
        resumes: bool,
    ) -> Result<Follower<'a>, Failure> {
        let (region, map) = self.region().await?;
        if resumes && let Some(mut follower) = Follower::resume(target, &region, &map).await? {
            target.note(&format!("continuing {}", follower.chain.name()));
            let periods = Archive::open(target).await?.periods;
            match periods
                .into_iter()
                .find(|period| Some(&period.backup) == follower.chain.base.as_ref())
            {
                Some(period) => {
                    _ = shared
                        .based
                        .send_replace((follower.chain.name().to_owned(), period.summary.bytes))
                }
                // Its backup was deleted, or is damaged.
                None if follower.chain.base.is_some() => follower.roll(region).await?,
                None => {}
            }
            return Ok(follower);
        }
        Ok(Follower::begin(target, self.client, region, &map).await?)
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
                chain.as_ref().is_some_and(|it| it.name() != shared.based.borrow().0)
            };
            let Some(chain) =
                chains.wait_for(lacks_backup).await.ok().and_then(|chain| chain.clone())
            else {
                continue;
            };
            match Box::pin(self.make_backup(target, &chain, io)).await {
                Ok(bytes) => {
                    shared.based.send_replace((chain.name().to_owned(), bytes));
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

    /// Returns its size.
    async fn make_backup(
        &self,
        target: &Target,
        chain: &Chain<'_>,
        io: &mut Io,
    ) -> Result<u64, Failure> {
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
        Ok(summary.bytes)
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

/// The follower refuses only a missing option.
fn usage_if_refused(error: Error) -> Failure {
    match error {
        Error::Refused(text) => Failure::Usage(text),
        other => other.into(),
    }
}

//! A continuous backup: archives the region's changes in chains, gives each chain its backup, and deletes old chains.
//!
//! The caller runs two loops. One makes [rounds](Continuous::round), and the other makes the backups. So changes are
//! archived while a backup is made, and a long backup needs no long change log.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tombolo_backup::{Begin, Chain, Plans, Recipients, Summary, Target, delete_old};
use tombolo_client::Client;
use tombolo_core::split::ShardMap;
use tombolo_proto::v1::{ContinuousBackup, ExportChangesRequest, record_backup_request::Report};
use tombolo_text::Warning;

use crate::follow::{FollowOptions, Follower, Round};
use crate::{Archive, Error, create::begin_of, instant, map_of_region, millis, reports, show};

/// A chain gets a new backup after this time, or when it has outgrown its backup. That limits the time of a replay.
const CHAIN_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// A smaller chain is not worth a new backup.
const CHAIN_BYTES_MIN: u64 = 64 << 20;
/// Each report is a write to the catalog, and follows a segment.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

pub struct Continuous<'a> {
    pub client: &'a Client,
    pub target: &'a Target,
    /// The name of `target` in reports.
    pub place: &'a str,
    pub recipients: Recipients,
    pub keep_for: Duration,
    /// The time between two rounds.
    pub interval: Duration,
    pub shared: Shared<'a>,
}

/// What the loop that archives changes and the loop that makes backups tell each other.
#[derive(Default)]
pub struct Shared<'a> {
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

/// What lasts from one round to the next.
#[derive(Default)]
pub struct Rounds<'a> {
    archiving: Archiving<'a>,
    /// When the region was last told how far the archive reaches.
    reported: Option<Instant>,
    archived_ms: u64,
}

impl<'a> Continuous<'a> {
    /// Makes one round if there is a need, and reports the progress to the region.
    ///
    /// # Errors
    /// If the region or the place fails, or a namespace requires encryption and the chain has none.
    pub async fn round(&self, rounds: &mut Rounds<'a>) -> Result<Option<Round>, Error> {
        let Some(round) = self.step(&mut rounds.archiving).await? else { return Ok(None) };
        match rounds.archiving.is_restorable {
            true => self.report(&round, rounds).await,
            false => rounds.reported = None,
        }
        Ok(Some(round))
    }

    /// Makes one round. `None` if there is no need, or the follower must be replaced.
    async fn step(&self, state: &mut Archiving<'a>) -> Result<Option<Round>, Error> {
        let follower = match &mut state.follower {
            Some(follower) => follower,
            None => {
                let follower = Box::pin(self.start(state)).await?;
                state.follower.insert(follower)
            }
        };
        let based = Some(self.shared.based.borrow().clone());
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
            self.report_loss(&damage).await;
        }
        let was_in_doubt = std::mem::replace(&mut state.is_in_doubt, true);
        let bytes = follower.bytes;
        let Some(round) = follower.round(self.client).await? else {
            if !was_in_doubt {
                let text = "another follower has written the next segment; run only one for each region and place";
                self.target.note(&Warning::Retry.of(text));
            }
            *state = Archiving::default();
            return Ok(None);
        };
        state.is_in_doubt = was_in_doubt && follower.bytes == bytes;
        if let Some(gap) = round.failure.as_ref().filter(|failure| failure.is_gap()) {
            let text = format!("it has a gap after {}: {gap}", show(round.restorable_ms));
            self.report_loss(&text).await;
            *state = Archiving { begins_again: true, ..Default::default() };
            return Ok(None);
        }
        if 0 < follower.bytes {
            self.shared.chain.send_replace(Some(follower.chain.clone()));
        }
        Ok(Some(round))
    }

    /// What the follower's own check or a verification has found in its chain.
    async fn find_damage(
        &self,
        follower: &mut Follower<'_>,
        based: Option<&Based>,
    ) -> Result<Option<String>, Error> {
        let backup = based.map(|based| based.backup.as_str());
        let mut checked = follower.check(backup).await;
        // A read that fails once is not worth a full backup.
        if checked.as_ref().is_err_and(Error::is_damage) {
            sleep(self.interval).await;
            checked = follower.check(backup).await;
        }
        match (checked, backup) {
            (Ok(true), Some(backup)) => Ok(reports::damage_of(self.client, backup).await),
            (Ok(_), _) => Ok(None),
            (Err(error), _) if error.is_damage() => Ok(Some(error.to_string())),
            (Err(error), _) => Err(error),
        }
    }

    /// Tells the user and the region that some times cannot be restored.
    async fn report_loss(&self, problem: &str) {
        let text = format!("the continuous backup is incomplete: {problem}; beginning again");
        self.target.note(&Warning::KnownLoss.of(&text));
        self.send(reports::failed(self.place, &text)).await;
    }

    async fn send(&self, report: Report) {
        if let Some(problem) = reports::send(self.client, report).await {
            self.target.note(&problem);
        }
    }

    async fn region(&self) -> Result<(Begin, ShardMap), Error> {
        Ok(begin_of(&self.client.cluster().await?, &self.recipients))
    }

    async fn start(&self, state: &mut Archiving<'a>) -> Result<Follower<'a>, Error> {
        let (region, map) = self.region().await?;
        let options =
            || FollowOptions { reader: reports::reader_name(self.place), interval: self.interval };
        if !state.begins_again {
            match Follower::resume(self.target, &region, &map, options()).await {
                Ok(Some(mut follower)) => {
                    state.is_restorable = self.find_backup(&mut follower).await?;
                    return Ok(follower);
                }
                Ok(None) => {}
                Err(error) if error.is_damage() => {
                    self.report_loss(&error.to_string()).await;
                    state.begins_again = true;
                }
                Err(error) => return Err(error),
            }
        }
        Follower::begin(self.target, self.client, region, &map, options()).await
    }

    /// Looks for the backup of a chain that is continued. Returns whether its next times can be restored.
    async fn find_backup(&self, follower: &mut Follower<'_>) -> Result<bool, Error> {
        let chain = follower.chain.name().to_owned();
        self.target.note(&format!("continuing {chain}"));
        let archive = Archive::open(self.target).await?;
        let Some(backup) = follower.chain.base.clone() else {
            return Ok(archive.reaches_end_of(&chain));
        };
        let period = archive.periods.iter().find(|period| period.backup == backup);
        let Some(period) = period else {
            follower.roll(self.region().await?.0).await?;
            self.report_loss(&format!("backup {backup} is damaged or was deleted")).await;
            return Ok(false);
        };
        self.shared.based.send_replace(Based { chain, backup, bytes: period.summary.bytes });
        Ok(true)
    }

    async fn report(&self, round: &Round, rounds: &mut Rounds<'_>) {
        rounds.archived_ms = round.archived_ms.unwrap_or(rounds.archived_ms);
        if rounds.archived_ms > 0
            && rounds.reported.is_none_or(|at| REPORT_INTERVAL.max(self.interval) <= at.elapsed())
        {
            rounds.reported = Some(Instant::now());
            let archived = instant(rounds.archived_ms);
            self.send(reports::continuous(self.place, archived, instant(round.restorable_ms)))
                .await;
        }
    }

    /// Waits until there is a chain without a backup.
    pub async fn chain_without_backup(&self) -> Option<Chain<'a>> {
        let lacks_backup = |chain: &Option<Chain<'_>>| {
            chain.as_ref().is_some_and(|chain| chain.name() != self.shared.based.borrow().chain)
        };
        self.shared.chain.subscribe().wait_for(lacks_backup).await.ok()?.clone()
    }

    /// Gives a chain its backup, and deletes what is no longer needed.
    ///
    /// # Errors
    /// If the place cannot be written.
    pub async fn set_base(
        &self,
        chain: &Chain<'_>,
        created: &(String, Summary),
    ) -> Result<(), Error> {
        let (name, summary) = created;
        chain.set_base(name).await?;
        self.target.note(&format!(
            "backup {name} is complete; times from {} on can be restored",
            show(millis(summary.completed()))
        ));
        let pruned = async {
            self.delete_expired(chain.source()).await?;
            // It keeps all complete backups, and deletes what interrupted ones have left.
            Ok::<_, Error>(delete_old(self.target, created, usize::MAX, self.target.now()).await?)
        };
        if let Err(error) = pruned.await {
            let text = format!("old backups were not deleted: {error}");
            self.target.note(&Warning::Housekeeping.of(text));
        }
        let chain = chain.name().to_owned();
        self.shared.based.send_replace(Based { chain, backup: name.clone(), bytes: summary.bytes });
        Ok(())
    }

    /// Deletes the chains before the newest one whose backup was complete `keep_for` ago.
    async fn delete_expired(&self, region: &Begin) -> Result<(), Error> {
        let target = self.target;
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
pub async fn forget(client: &Client) -> Result<(), Error> {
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

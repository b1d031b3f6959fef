//! `backup create`: makes a backup, reports it to the region, and deletes old ones.

use std::{io::Write, time::SystemTime};

use tombolo_backup::{Backup, Begin, Instance, Recipients, Summary, Target, delete_old};
use tombolo_client::{Client, proto::GetClusterResponse};
use tombolo_core::split::ShardMap;
use tombolo_text::{Warning, printable};

use super::{
    cut::store_at_one_cut, export::store_shards, map_of_region, policies, protection, status,
    verdict,
};
use crate::consent::Consent;
use crate::exit::{Exit, Failure};
use crate::io::Io;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The options of the command.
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
                status::report(client, status::failed(self.place, &failure), io).await?;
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
                None => status::complete(self.place, name, summary),
                Some(fault) => status::failed(self.place, &Failure::Other(fault)),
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
        let (begin, map) = begin_of(&cluster, &self.recipients);
        // The region's clock may have been set back, but a chain cannot use a backup that seems older.
        if let Some(time) = self.not_before.filter(|&time| target.now() < time) {
            target.set_time(time);
        }
        let mut backup = Backup::begin(target, begin).await?;
        let stored = match self.from_survivors {
            true => store_shards(client, &mut backup, map, None, io).await,
            false => store_at_one_cut(client, &mut backup, &map, io).await,
        };
        if stored.is_err() {
            backup.abandon().await;
        }
        stored?;
        let summary = backup.finish(VERSION).await?;
        let is_partial =
            !self.from_survivors && has_part_of_deleted(client, &backup, &summary).await?;
        if is_partial {
            let text = "the backup may have only some keys of a namespace that was deleted meanwhile; \
                        `tombolo backup verify` names it";
            writeln!(io.err, "{}", Warning::Failing.of(text))?;
        }
        let name = backup.name().to_owned();
        let lack = (is_partial || policies::is_incomplete(&summary))
            .then(|| format!("{name} lacks data of a namespace"));
        Ok(((name, summary), lack.or(volatile)))
    }
}

/// Also gives the region's clock to the place.
pub(super) async fn ask_region(
    client: &Client,
    target: &mut Target,
) -> Result<GetClusterResponse, Failure> {
    let cluster = client.cluster().await?;
    if let Some(now) = cluster.time.and_then(|time| time.try_into().ok()) {
        target.set_time(now);
    }
    Ok(cluster)
}

pub(super) fn begin_of(cluster: &GetClusterResponse, recipients: &Recipients) -> (Begin, ShardMap) {
    let map = map_of_region(cluster);
    let begin =
        Begin::new(&cluster.cluster_id, &cluster.region, map.tree().founding().into(), recipients);
    (Begin { instance: Instance::of(cluster), ..begin }, map)
}

async fn has_part_of_deleted(
    client: &Client,
    backup: &Backup<'_>,
    summary: &Summary,
) -> Result<bool, Failure> {
    let mut changed = backup.changed_namespaces(summary).await?;
    if !changed.is_empty() {
        for namespace in client.admin().list_namespaces().await? {
            changed.remove(&namespace.id);
        }
    }
    Ok(!changed.is_empty())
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

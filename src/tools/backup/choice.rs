//! Which backup a command takes if its user names none. Other clusters, and copies, may write to the same place.

use std::collections::BTreeSet;

use tombolo_proto::v1::GetClusterResponse;

use crate::backup::BEGIN;
use crate::{Backup, BackupError, Begin, Chain, Listing, Summary, Target, complete_backups};

/// The newest backup that suits a region.
#[derive(Debug)]
pub struct Choice {
    pub name: String,
    /// Describes an older backup of another cluster or of a copy, which suits the region as well.
    pub rival: Option<String>,
    /// The reason not to guess: the two clusters have written in turns, so neither has replaced the other.
    pub ambiguity: Option<BackupError>,
    /// The region that is to be filled has made it while it was empty, and the place has nothing better.
    pub is_of_empty_destination: bool,
}

/// Prefers the backups of the region's cluster, and passes over those of its copies and of empty regions.
///
/// # Errors
/// If there is no backup, or if a newer one that may suit the region cannot be read.
pub async fn choose(
    target: &Target,
    region: Option<&GetClusterResponse>,
) -> Result<Choice, BackupError> {
    choose_among(target, region, None).await
}

/// The same for a restore into `region`. If it `fills` the region, that is empty, whatever its follower archives.
///
/// # Errors
/// As [`choose`].
pub async fn choose_for_restore(
    target: &Target,
    region: &GetClusterResponse,
    fills: bool,
) -> Result<Choice, BackupError> {
    choose_among(target, Some(region), fills.then_some(region)).await
}

async fn choose_among(
    target: &Target,
    region: Option<&GetClusterResponse>,
    filled: Option<&GetClusterResponse>,
) -> Result<Choice, BackupError> {
    let Listing { mut complete, unreadable } = complete_backups(target).await?;
    let used = regions_with_keys(target, &complete, filled).await?;
    if !used.is_empty() {
        complete.retain(|(_, summary)| used.contains(&founding_id(summary)));
    }
    let mut suitable = Vec::from_iter(&complete);
    let own = region.filter(|region| {
        complete.iter().any(|(_, summary)| summary.cluster_id == region.cluster_id)
    });
    if let Some(own) = own {
        suitable.retain(|(_, summary)| summary.cluster_id == own.cluster_id);
        let has_made = |summary: &Summary| {
            summary.region == own.region
                && summary.instance.is_some()
                && !summary.is_of_namesake(own)
        };
        if suitable.iter().any(|(_, summary)| has_made(summary)) {
            suitable.retain(|(_, summary)| !summary.is_of_namesake(own));
        }
    }
    let newest = suitable.pop();
    for (name, error) in unreadable.into_iter().rev() {
        if newest.is_some_and(|(newest, _)| name < *newest) {
            break;
        }
        let begin = Backup::new(target, name).read::<Begin>(BEGIN).await.ok().flatten();
        if begin.zip(own).is_none_or(|(begin, own)| begin.cluster_id == own.cluster_id) {
            target.note("the newest backup cannot be read; to use an older backup, name it");
            return Err(error);
        }
    }
    let newest @ (name, summary) =
        newest.ok_or_else(|| BackupError::Empty(target.place().to_owned()))?;
    if let Some(last) = complete.last().filter(|(last, _)| last != name) {
        target.note(&format!(
            "passing over {}, which another cluster or a copy has written",
            describe(last)
        ));
    }
    suitable.retain(|(_, other)| {
        other.cluster_id != summary.cluster_id || other.region == summary.region
    });
    let (past, rivals): (Vec<_>, Vec<_>) =
        suitable.into_iter().partition(|(_, other)| summary.continues(other));
    let rival = rivals.last().copied();
    let concurrent = rival.filter(|(time, rival)| {
        past.iter().any(|(before, own)| before < time && !rival.continues(own))
    });
    let ambiguity = concurrent.map(|other| BackupError::Ambiguous {
        place: target.place().to_owned(),
        newest: describe(newest),
        other: describe(other),
    });
    Ok(Choice {
        name: name.clone(),
        rival: rival.map(describe),
        ambiguity,
        is_of_empty_destination: used.is_empty() && is_made_by(summary, filled),
    })
}

/// The founding ids of the regions whose backups, or the changes after them, may have keys. A timer or a follower that
/// starts together with a new region makes backups without any.
async fn regions_with_keys(
    target: &Target,
    backups: &[(String, Summary)],
    filled: Option<&GetClusterResponse>,
) -> Result<BTreeSet<Option<String>>, BackupError> {
    let mut used = BTreeSet::new();
    let mut keyless = Vec::new();
    for (name, summary) in backups.iter().rev() {
        if used.contains(&founding_id(summary)) || may_have_keys(target, name, summary).await {
            used.insert(founding_id(summary));
        } else if !is_made_by(summary, filled) {
            keyless.push((name, founding_id(summary)));
        }
    }
    keyless.retain(|(_, id)| !used.contains(id));
    if !keyless.is_empty() {
        let chains = Chain::all(target).await?;
        keyless.retain(|(name, _)| chains.iter().any(|chain| chain.base.as_ref() == Some(*name)));
    }
    used.extend(keyless.into_iter().map(|(_, id)| id));
    Ok(used)
}

/// Backups without an instance list no namespaces.
async fn may_have_keys(target: &Target, name: &str, summary: &Summary) -> bool {
    let backup = Backup::new(target, name.to_owned());
    for shard in summary.shard_map().leaves() {
        let index = backup.complete_shard(shard.0.into()).await;
        if summary.instance.is_none() || !index.is_ok_and(|index| index.namespaces.is_empty()) {
            return true;
        }
    }
    false
}

fn founding_id(summary: &Summary) -> Option<String> {
    summary.instance.as_ref().map(|instance| instance.founding_id.clone())
}

fn is_made_by(summary: &Summary, region: Option<&GetClusterResponse>) -> bool {
    region.is_some_and(|region| {
        summary.has_names(&region.cluster_id, &region.region) && !summary.is_of_namesake(region)
    })
}

fn describe(backup: &(String, Summary)) -> String {
    format!("{} of {}", backup.0, backup.1.source())
}

#[cfg(test)]
mod tests;

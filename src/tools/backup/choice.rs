//! Which backup a command takes if its user names none. Other clusters, and copies, may write to the same place.

use tombolo_proto::v1::GetClusterResponse;

use crate::backup::BEGIN;
use crate::{Backup, BackupError, Begin, Listing, Summary, Target, complete_backups};

/// The newest backup that suits a region.
#[derive(Debug)]
pub struct Choice {
    pub name: String,
    /// Describes an older backup of another cluster or of a copy, which suits the region as well.
    pub rival: Option<String>,
    /// The reason not to guess: the two clusters have written in turns, so neither has replaced the other.
    pub ambiguity: Option<BackupError>,
}

/// Prefers the backups of the region's cluster, and passes over those of its copies.
///
/// # Errors
/// If there is no backup, or if a newer one that may suit the region cannot be read.
pub async fn choose(
    target: &Target,
    region: Option<&GetClusterResponse>,
) -> Result<Choice, BackupError> {
    let Listing { complete, unreadable } = complete_backups(target).await?;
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
    Ok(Choice { name: name.clone(), rival: rival.map(describe), ambiguity })
}

fn describe(backup: &(String, Summary)) -> String {
    format!("{} of {}", backup.0, backup.1.source())
}

#[cfg(test)]
mod tests;

//! Which backups a place has, and which of them are no longer needed.
//!
//! Every backup is complete in itself, so none needs an earlier one. The place may have backups of other
//! regions, of other clusters and of copies, and folders of other programs.

use std::time::{Duration, SystemTime};
use tombolo_text::Warning;

use crate::backup::{BEGIN, INDEX, SUMMARY};
use crate::{Backup, BackupError, Begin, Chain, StoreError, Summary, Target};

/// An incomplete backup to which nothing was added for this long is never completed.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);

/// The backups in a place that were completed, with their names, the newest last.
#[derive(Debug, Default)]
pub struct Listing {
    pub complete: Vec<(String, Summary)>,
    /// The backups whose summary cannot be read.
    pub unreadable: Vec<(String, BackupError)>,
}

/// Reads the summaries of all backups.
///
/// # Errors
/// If the place cannot be read.
pub async fn complete_backups(target: &Target) -> Result<Listing, BackupError> {
    let mut found = Listing::default();
    for name in target.folders().await? {
        match Backup::new(target, name.clone()).summary().await {
            Ok(summary) => found.complete.extend(summary.map(|summary| (name, summary))),
            Err(error @ BackupError::Store { source: StoreError::Unavailable(_), .. }) => {
                return Err(error);
            }
            Err(error) => found.unreadable.push((name, error)),
        }
    }
    Ok(found)
}

/// Deletes all but the newest `keep` backups of a region after it has made `latest`, and what its
/// interrupted ones have left. Returns their names. A backup that a lock or a policy protects is noted,
/// and left to a later call. Backups that cannot be read, or are not of the region's past, are noted and kept.
///
/// # Errors
/// If an object cannot be read or deleted.
pub async fn delete_old(
    target: &Target,
    (latest, region): &(String, Summary),
    keep: usize,
    now: SystemTime,
) -> Result<Vec<String>, BackupError> {
    let leave = |text: String| target.note(&Warning::Housekeeping.of(text));
    let Listing { complete, unreadable } = complete_backups(target).await?;
    let (mut old, mut foreign, mut incomplete) = (Vec::new(), Vec::new(), target.folders().await?);
    for (name, error) in unreadable {
        leave(format!("{name} cannot be read, and is neither counted nor deleted: {error}"));
        incomplete.retain(|other| *other != name);
    }
    // A long partition must not cost the last backup with whole commits.
    let is_whole =
        |summary: &Summary| summary.partial_commits_of.is_empty() && !summary.from_survivors;
    let spared =
        complete.iter().rfind(|(_, summary)| is_whole(summary) && region.continues(summary));
    let spared = spared.filter(|_| !is_whole(region)).map(|(name, _)| name.clone());
    for (name, summary) in complete {
        incomplete.retain(|other| *other != name);
        // The clock that gave the latest one its name may have been behind.
        if name != *latest && summary.has_names(&region.cluster_id, &region.region) {
            let list = if region.continues(&summary) { &mut old } else { &mut foreign };
            list.push(name);
        }
    }
    if !foreign.is_empty() {
        leave(format!(
            "these backups are of a copy of the region, or from before its restore or recovery, so only \
             `tombolo backup delete` deletes them: {}",
            foreign.join(", ")
        ));
    }
    // `backup follow` deletes its own.
    let bases =
        Vec::from_iter(Chain::all(target).await?.into_iter().filter_map(|chain| chain.base));
    old.retain(|name| !bases.contains(name));
    old.truncate((old.len() + 1).saturating_sub(keep));
    old.retain(|name| Some(name) != spared.as_ref());
    for name in incomplete {
        match Backup::new(target, name.clone()).read::<Begin>(BEGIN).await {
            Ok(Some(begin)) if region.has_names(&begin.cluster_id, &begin.region) => {
                if is_abandoned(target, &name, now).await? {
                    old.push(name);
                }
            }
            Ok(_) => {}
            Err(error) => leave(format!("{name} is incomplete, and cannot be read: {error}")),
        }
    }
    let mut deleted = Vec::new();
    for name in old {
        match delete_backup(target, &name).await {
            Ok(()) => deleted.push(name),
            Err(error @ BackupError::Store { source: StoreError::Denied(_), .. }) => {
                leave(format!("{name} could not be deleted: {error}"));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(deleted)
}

async fn is_abandoned(target: &Target, name: &str, now: SystemTime) -> Result<bool, BackupError> {
    let objects = target.objects(name).await?;
    let last = objects.iter().map(|object| object.modified).max();
    let age = last.and_then(|last| now.duration_since(last).ok());
    Ok(age.is_some_and(|age| ABANDONED_AFTER < age))
}

/// The backup with this name, which may be incomplete.
pub(crate) async fn find_backup<'a>(
    target: &'a Target,
    name: &str,
) -> Result<Backup<'a>, BackupError> {
    let backup = Backup::new(target, name.to_owned());
    // Only a name from the list cannot lead out of the place.
    let is_backup = target.folders().await?.iter().any(|folder| folder == name)
        && (backup.has(BEGIN).await? || backup.has(SUMMARY).await?);
    if !is_backup {
        let place = target.place().to_owned();
        return Err(BackupError::NotFound { place, name: name.to_owned() });
    }
    Ok(backup)
}

/// Deletes a backup, which may be incomplete.
///
/// # Errors
/// If there is none, or an object cannot be deleted. The deletion can then be repeated.
pub async fn delete_backup(target: &Target, name: &str) -> Result<(), BackupError> {
    let name = name.trim_end_matches('/');
    let backup = find_backup(target, name).await?;
    let mut objects = target.objects(name).await?;
    // Whatever an interruption leaves is incomplete, has no index of a part that is missing, and shows
    // whose it is. The summary was written last, so a backup that is still locked stays complete.
    objects.sort_by_key(|object| match &*object.name {
        SUMMARY => 0,
        BEGIN => 3,
        name if name.ends_with(INDEX) => 1,
        _ => 2,
    });
    for object in objects {
        target.delete(&backup.object(&object.name)).await?;
    }
    target.finish_deletion(name).await
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use tombolo_proto::v1::{BackupItems, ExportShardResponse, export_shard_response::Body};

    use super::*;
    use crate::{PartWriter, Recipients, ShardIndex};

    const SHARDS: u32 = 2;

    #[derive(Clone, Debug)]
    enum Step {
        /// The region writes this many shards of a new backup, and completes it if these are all.
        Create { region: &'static str, shards: u32 },
        /// The region makes a backup, and keeps this many. A day later, it also deletes incomplete ones.
        Retain { region: &'static str, keep: usize, is_later: bool },
        /// The deletion of the region's oldest backup is interrupted after its first objects.
        DeletePartly { region: &'static str },
    }

    fn step() -> impl Strategy<Value = Step> {
        let region = || prop::sample::select(&["eu", "us"]);
        prop_oneof![
            4 => (region(), prop::sample::select(&[0, 1, SHARDS, SHARDS, SHARDS]))
                .prop_map(|(region, shards)| Step::Create { region, shards }),
            2 => (region(), 1..4_usize, any::<bool>())
                .prop_map(|(region, keep, is_later)| Step::Retain { region, keep, is_later }),
            1 => region().prop_map(|region| Step::DeletePartly { region }),
        ]
    }

    fn message(name: &str, shard: u32) -> ExportShardResponse {
        let records = vec![format!("{name} {shard}").into()];
        let body = Some(Body::Items(BackupItems { records, ..Default::default() }));
        ExportShardResponse { body, ..Default::default() }
    }

    async fn create(target: &Target, name: &str, region: &str, shards: u32) {
        let backup = Backup::new(target, name.to_owned());
        let begin = Begin::new("test", region, SHARDS, &Recipients::default());
        let begin = serde_json::to_vec(&begin).unwrap();
        target.create(&format!("{name}/{BEGIN}"), begin).await.unwrap();
        for shard in 0..shards {
            let mut index = ShardIndex { shard, ..ShardIndex::default() };
            let mut part = PartWriter::default();
            part.add(&message(name, shard));
            backup.add_part(&mut index, &mut part).await.unwrap();
            backup.finish_shard(&index).await.unwrap();
        }
        assert_eq!(backup.finish("1").await.is_ok(), shards == SHARDS);
    }

    async fn check_readable(target: &Target, name: &str) {
        let (backup, summary) = Backup::open(target, Some(name)).await.unwrap();
        for shard in 0..summary.shards {
            let index = backup.shard(shard).await.unwrap().expect("an index");
            let part = backup.part(&index, 0).await.unwrap();
            let messages: Vec<_> = part.map(Result::unwrap).collect();
            assert_eq!(messages, [message(name, shard)]);
        }
    }

    /// The names of a region's backups that must be there.
    #[derive(Default)]
    struct Expected {
        complete: Vec<String>,
        incomplete: Vec<String>,
    }

    async fn run(steps: Vec<Step>) {
        let target = Target::in_memory();
        let foreign = "2026-01-01T00-00-00Z";
        target.put(&format!("{foreign}/dump.sql"), "of another program").await.unwrap();
        let mut expected = BTreeMap::<&str, Expected>::new();
        for (number, step) in (10..).zip(steps) {
            let name = format!("2026-01-02T00-00-{number}Z");
            match step {
                Step::Create { region, shards } => {
                    create(&target, &name, region, shards).await;
                    let expected = expected.entry(region).or_default();
                    match shards {
                        SHARDS => expected.complete.push(name),
                        _ => expected.incomplete.push(name),
                    }
                }
                Step::Retain { region, keep, is_later } => {
                    create(&target, &name, region, SHARDS).await;
                    let (_, summary) = Backup::open(&target, Some(&name)).await.unwrap();
                    let now = SystemTime::now() + ABANDONED_AFTER * if is_later { 2 } else { 0 };
                    delete_old(&target, &(name.clone(), summary), keep, now).await.unwrap();
                    let expected = expected.entry(region).or_default();
                    expected.complete.push(name);
                    expected.complete.drain(..expected.complete.len().saturating_sub(keep));
                    if is_later {
                        expected.incomplete.clear();
                    }
                }
                Step::DeletePartly { region } => {
                    let expected = expected.entry(region).or_default();
                    if !expected.complete.is_empty() {
                        let name = expected.complete.remove(0);
                        for object in [SUMMARY, "shard-0000/index"] {
                            target.delete(&format!("{name}/{object}")).await.unwrap();
                        }
                        expected.incomplete.push(name);
                    }
                }
            }
            let found = complete_backups(&target).await.unwrap().complete;
            let found: Vec<String> = found.into_iter().map(|(name, _)| name).collect();
            let mut names: Vec<_> = expected.values().flat_map(|it| it.complete.clone()).collect();
            names.sort_unstable();
            assert_eq!(found, names);
            for name in &found {
                check_readable(&target, name).await;
            }
            names.extend(expected.values().flat_map(|it| it.incomplete.clone()));
            names.push(foreign.to_owned());
            names.sort_unstable();
            assert_eq!(target.folders().await.unwrap(), names, "what else is there");
        }
    }

    #[tokio::test]
    async fn a_deleted_backup_leaves_nothing_in_a_directory() {
        let directory = tempfile::tempdir().unwrap();
        let target = Target::open(directory.path().to_str().unwrap()).unwrap();
        let name = "2026-01-02T00-00-00Z";
        create(&target, name, "eu", 1).await;
        // A process was killed while it wrote a part.
        std::fs::write(directory.path().join(name).join("shard-0001#1"), "half").unwrap();
        delete_backup(&target, name).await.unwrap();
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
        assert!(matches!(delete_backup(&target, name).await, Err(BackupError::NotFound { .. })));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn every_kept_backup_is_readable_and_nothing_else_remains(
            steps in prop::collection::vec(step(), 1..24),
        ) {
            futures::executor::block_on(run(steps));
        }
    }
}

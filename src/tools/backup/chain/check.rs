//! Finds out whether a chain that is being written can still be restored. It reads listings, and hardly any objects.

use std::collections::BTreeMap;

use super::{BASE, Chain, HEAD, missing, unreadable};
use crate::{
    Backup, BackupError,
    backup::{INDEX, SUMMARY},
};

/// By the names of objects in the place, their sizes.
pub type ObjectSizes = BTreeMap<String, u64>;

/// The backup of a chain, and the objects that a restore needs besides the segments.
pub struct BaseObjects<'a> {
    pub backup: &'a str,
    /// Empty until the first check has read the backup's indexes.
    pub needed: &'a mut ObjectSizes,
}

impl Chain<'_> {
    /// Requires the segments before the number `end`, which have so many bytes, and the backup if it is complete.
    ///
    /// # Errors
    /// [`BackupError::Damaged`] if an object is missing, has another size, or cannot be read.
    pub async fn check(
        &self,
        end: u64,
        bytes: u64,
        base: Option<BaseObjects<'_>>,
    ) -> Result<(), BackupError> {
        let objects = self.target.objects(&self.name).await?;
        let extent = self.extent_of(&objects);
        let mut present = ObjectSizes::new();
        for object in objects {
            present.insert(format!("{}/{}", self.name, object.name), object.bytes);
        }
        if !present.contains_key(&format!("{}/{HEAD}", self.name)) {
            self.check_head().await?;
        }
        if let Some(BaseObjects { backup, needed }) = base {
            for object in self.target.objects(backup).await? {
                present.insert(format!("{backup}/{}", object.name), object.bytes);
            }
            if needed.is_empty() {
                *needed = self.needed_objects(backup, &present).await.map_err(unreadable)?;
            }
            compare(needed, &present)?;
        }
        if extent.end < end {
            return Err(missing(self.object(extent.end)));
        }
        // Another follower may have added segments.
        if extent.end == end && extent.bytes != bytes {
            let problem = format!("its segments have {} bytes instead of {bytes}", extent.bytes);
            return Err(BackupError::Damaged { object: self.name.clone(), problem });
        }
        // A listing also has the objects that a lifecycle rule has archived. Such a rule takes the oldest first.
        if self.first() < end {
            self.segment(self.first()).await?;
        }
        Ok(())
    }

    /// Requires that the chain was not deleted. If it was, this deletes the segments that were added meanwhile.
    ///
    /// # Errors
    /// [`BackupError::Damaged`] if it was deleted, or its description is lost.
    pub async fn check_head(&self) -> Result<(), BackupError> {
        let folder = Backup::new(self.target, self.name.clone());
        if folder.has(HEAD).await.map_err(unreadable)? {
            return Ok(());
        }
        // A deletion takes the head last. If only the head is lost, the bucket may still have a version of it.
        if !folder.has(BASE).await.map_err(unreadable)? {
            Self::delete_folder(self.target, &self.name).await?;
        }
        Err(missing(folder.object(HEAD)))
    }

    async fn needed_objects(
        &self,
        backup: &str,
        present: &ObjectSizes,
    ) -> Result<ObjectSizes, BackupError> {
        let base = Backup::new(self.target, backup.to_owned());
        let summary = base.summary().await?.ok_or_else(|| missing(base.object(SUMMARY)))?;
        let mut needed = present.clone();
        needed.retain(|object, _| object.ends_with(INDEX));
        let descriptions = [HEAD, BASE].map(|name| format!("{}/{name}", self.name));
        for object in descriptions.into_iter().chain([base.object(SUMMARY)]) {
            let bytes = present.get(&object).copied().unwrap_or_default();
            needed.insert(object, bytes);
        }
        for shard in summary.shard_map().groups() {
            for part in base.complete_shard(shard.0.into()).await?.parts {
                needed.insert(base.object(&part.name), part.bytes);
            }
        }
        Ok(needed)
    }
}

fn compare(needed: &ObjectSizes, present: &ObjectSizes) -> Result<(), BackupError> {
    for (object, expected) in needed {
        let bytes = present.get(object).ok_or_else(|| missing(object.clone()))?;
        if bytes != expected {
            let problem = format!("it has {bytes} bytes instead of {expected}");
            return Err(BackupError::Damaged { object: object.clone(), problem });
        }
    }
    Ok(())
}

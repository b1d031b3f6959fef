//! Chains: the changes that follow a backup.
//!
//! ```text
//! changes-2026-12-24T02-50-10Z/chain.json      the region, and the number of the first segment
//! changes-2026-12-24T02-50-10Z/000000000001    segments: a checksum, a readable index, and the changes as in a part
//! changes-2026-12-24T02-50-10Z/base.json       names the backup; written when that is complete
//! ```
//!
//! Invariants:
//! * The base began after the first segment was read, so the segments have every change that it lacks.
//! * Each segment has the checksum of the one before it, also across chains, unless changes are missing between them.
//! * An index has no keys or values, so a follower resumes without a private key.
//! * An object that the place refuses to return is damage of its own chain, and of no other.

mod check;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    ops::Range,
    time::{Duration, SystemTime},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use tombolo_proto::v1::{ChangeCursor, ExportChangesResponse};

pub use self::check::{BaseObjects, ObjectSizes};
use crate::{
    Backup, BackupError, Begin, Identities, PartReader, PartWriter, StoreError, Target,
    backup::{ATTEMPTS, taken},
    begun_at,
    part::PART_BYTES_MAX,
    store::Object,
};

const FORMAT: u32 = 1;
const PREFIX: &str = "changes-";
const HEAD: &str = "chain.json";
const BASE: &str = "base.json";
/// Of the segments that are fetched at once, unless that is only one.
const BATCH_SEGMENTS_MAX: u64 = 64;
const BATCH_BYTES_MAX: u64 = 64 << 20;

/// The readable part of a segment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SegmentIndex {
    pub number: u64,
    /// The checksum of the segment before it; empty if changes may be missing there.
    pub previous: String,
    /// By the names of the active regions.
    pub horizons: BTreeMap<String, Horizon>,
    /// The names of the regions, by their numbers.
    pub regions: BTreeMap<u32, String>,
    /// By the ids of the namespaces that the region has given up since the last segment, their last horizons.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ended: BTreeMap<u32, BTreeMap<String, Horizon>>,
    /// Whether it has all cursors. Otherwise it has those that have advanced.
    pub is_checkpoint: bool,
    /// By shard and namespace.
    pub cursors: BTreeMap<u32, BTreeMap<u32, Cursor>>,
}

/// The segments so far have every write that a region had acknowledged by a time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Horizon {
    /// Since the Unix epoch.
    pub ms: u64,
    /// The region was asked after all segments before the one with this number.
    pub asked: u64,
}

/// In base64.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Cursor(pub ChangeCursor);

impl From<Cursor> for String {
    fn from(cursor: Cursor) -> Self {
        STANDARD.encode(cursor.0.encode_to_vec())
    }
}

impl TryFrom<String> for Cursor {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let decoded =
            STANDARD.decode(text).ok().and_then(|bytes| ChangeCursor::decode(&bytes[..]).ok());
        decoded.map(Self).ok_or("a cursor is invalid")
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Head {
    format: u32,
    begin: Begin,
    first: u64,
}

/// A segment whose checksum was compared.
#[derive(Debug)]
pub struct Segment {
    pub index: SegmentIndex,
    pub checksum: String,
    object: String,
    changes: Bytes,
}

/// One folder of segments.
#[derive(Clone, Debug)]
pub struct Chain<'a> {
    target: &'a Target,
    name: String,
    head: Head,
    /// The name of its backup; `None` until that is complete.
    pub base: Option<String>,
}

/// The segments that a chain has.
#[derive(Clone, Debug)]
pub struct Extent {
    /// The number after the last segment that follows the first one without a gap.
    pub end: u64,
    /// Whether the segment with that number is missing, although other ones exist.
    pub has_gap: bool,
    pub bytes: u64,
    /// Of each segment before `end`.
    sizes: Vec<u64>,
}

impl Extent {
    /// Divides the numbers of the segments before `end` into ranges for [`Chain::segments`].
    pub fn batches(&self) -> Vec<Range<u64>> {
        let mut batches = Vec::<Range<u64>>::new();
        let mut bytes = 0;
        for (number, size) in (self.end - self.sizes.len() as u64..self.end).zip(&self.sizes) {
            bytes += size;
            match batches.last_mut() {
                Some(last)
                    if number - last.start < BATCH_SEGMENTS_MAX && bytes <= BATCH_BYTES_MAX =>
                {
                    last.end += 1
                }
                _ => {
                    batches.push(number..number + 1);
                    bytes = *size;
                }
            }
        }
        batches
    }
}

impl<'a> Chain<'a> {
    /// The chains in a place, the newest last. Notes those that cannot be read.
    ///
    /// # Errors
    /// If the place cannot be read.
    pub async fn all(target: &'a Target) -> Result<Vec<Self>, BackupError> {
        let mut chains = Vec::new();
        for name in target.folders_where(Self::is_name).await? {
            let folder = Backup::new(target, name.clone());
            let read = async { Ok((folder.read::<Head>(HEAD).await?, folder.read(BASE).await?)) };
            match read.await.map_err(unreadable) {
                Ok((Some(head), _)) if head.format > FORMAT => {
                    return Err(BackupError::Version(name));
                }
                Ok((None, Some(_))) => target.note_damaged_chain(missing(folder.object(HEAD))),
                Ok((head, base)) => {
                    chains.extend(head.map(|head| Self { target, name, head, base }))
                }
                Err(error @ BackupError::Damaged { .. }) => target.note_damaged_chain(error),
                Err(error) => return Err(error),
            }
        }
        Ok(chains)
    }

    /// Begins a chain whose first segment gets this number.
    ///
    /// # Errors
    /// If the place cannot be written.
    pub async fn begin(target: &'a Target, begin: Begin, first: u64) -> Result<Self, BackupError> {
        let head = Head { format: FORMAT, begin, first };
        for _ in 0..ATTEMPTS {
            let time = humantime::format_rfc3339_seconds(target.now()).to_string();
            let name = format!("{PREFIX}{}", time.replace(':', "-"));
            if target.create(&format!("{name}/{HEAD}"), crate::backup::json(&head)).await? {
                target.sync(&name).await?;
                return Ok(Self { target, name, head, base: None });
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        Err(taken(target, "names"))
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn begun(&self) -> SystemTime {
        self.name.strip_prefix(PREFIX).and_then(begun_at).unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// Whose changes it has, and to whom they are encrypted.
    pub const fn source(&self) -> &Begin {
        &self.head.begin
    }

    /// The number of its first segment.
    pub const fn first(&self) -> u64 {
        self.head.first
    }

    /// Names its backup, unless another follower has named one.
    ///
    /// # Errors
    /// If the place cannot be written.
    pub async fn set_base(&self, backup: &str) -> Result<(), BackupError> {
        self.target
            .create(&format!("{}/{BASE}", self.name), crate::backup::json(&backup))
            .await
            .map(drop)
    }

    /// # Errors
    /// If the place cannot be read.
    pub async fn extent(&self) -> Result<Extent, BackupError> {
        Ok(self.extent_of(&self.target.objects(&self.name).await?))
    }

    fn extent_of(&self, objects: &[Object]) -> Extent {
        let sizes = BTreeMap::<u64, u64>::from_iter(
            objects.iter().filter_map(|it| Some((it.name.parse().ok()?, it.bytes))),
        );
        // Earlier segments show that its `chain.json` is wrong.
        let is_whole = sizes.range(..self.first()).next().is_none();
        let end = (self.first()..u64::MAX)
            .find(|number| !is_whole || !sizes.contains_key(number))
            .unwrap_or(u64::MAX);
        Extent {
            end,
            has_gap: !is_whole || sizes.range(end..).next().is_some(),
            bytes: sizes.values().sum(),
            sizes: sizes.range(self.first()..end).map(|(_, &bytes)| bytes).collect(),
        }
    }

    /// Writes a segment, and returns its checksum and its size; `None` if it exists with other contents.
    ///
    /// # Errors
    /// If the place cannot be written.
    pub async fn add(
        &self,
        index: &SegmentIndex,
        mut changes: PartWriter,
    ) -> Result<Option<(String, u64)>, BackupError> {
        let (object, mut content) =
            (self.object(index.number), serde_json::to_vec(index).unwrap_or_default());
        content.push(b'\n');
        if !changes.is_empty() {
            content.extend(changes.finish(object.clone(), &self.source().recipients)?.1);
        }
        let checksum = blake3::hash(&content).to_hex().to_string();
        let stored = Bytes::from([checksum.as_bytes(), b"\n", &content].concat());
        let bytes = stored.len() as u64;
        // A store may keep an object but answer with an error. The repeated request then finds the object.
        let is_own = self.target.create(&object, stored.clone()).await?
            || self.target.get(&object, PART_BYTES_MAX).await? == Some(stored);
        Ok(is_own.then_some((checksum, bytes)))
    }

    /// Fetches one of the [`Extent::batches`] at once.
    pub async fn segments(&self, numbers: Range<u64>) -> Vec<Result<Segment, BackupError>> {
        futures::future::join_all(numbers.map(|number| self.segment(number))).await
    }

    /// # Errors
    /// [`BackupError::Damaged`] if the segment is missing or damaged, or the place refuses to return it.
    pub async fn segment(&self, number: u64) -> Result<Segment, BackupError> {
        let object = self.object(number);
        let damaged = |problem: &str| BackupError::Damaged {
            object: object.clone(),
            problem: problem.to_owned(),
        };
        let stored = self
            .target
            .get(&object, PART_BYTES_MAX)
            .await
            .map_err(unreadable)?
            .ok_or_else(|| missing(object.clone()))?;
        let (stated, content) = split_line(&stored);
        let checksum = blake3::hash(&content).to_hex().to_string();
        if stated != checksum {
            return Err(damaged("its checksum differs: it is damaged"));
        }
        let (index, changes) = split_line(&content);
        let index: SegmentIndex =
            serde_json::from_slice(&index).map_err(|error| damaged(&error.to_string()))?;
        if index.number != number {
            return Err(damaged(&format!("it is segment {}", index.number)));
        }
        Ok(Segment { index, checksum, object, changes })
    }

    /// The changes in one of its segments.
    ///
    /// # Errors
    /// If they cannot be decrypted.
    pub fn changes(
        &self,
        segment: &Segment,
        identities: Option<&Identities>,
    ) -> Result<PartReader<ExportChangesResponse>, BackupError> {
        let recipients = &self.source().recipients;
        Identities::check(identities, &self.name, recipients)?;
        PartReader::unpack(
            &segment.object,
            &segment.changes,
            identities.filter(|_| !recipients.is_empty()),
        )
    }

    /// Deletes the chain with its backup. An interrupted deletion can be repeated.
    ///
    /// # Errors
    /// If an object cannot be deleted.
    pub async fn delete(&self) -> Result<(), BackupError> {
        Self::delete_folders(self.target, &self.folders()).await
    }

    async fn delete_folder(target: &Target, name: &str) -> Result<(), BackupError> {
        let mut objects = target.objects(name).await?;
        objects.sort_by_key(|object| object.name == HEAD);
        for object in objects {
            target.delete(&format!("{name}/{}", object.name)).await?;
        }
        target.finish_deletion(name).await
    }

    /// Whether a folder is that of a chain, and not of a backup.
    pub fn is_name(name: &str) -> bool {
        name.strip_prefix(PREFIX).and_then(begun_at).is_some()
    }

    /// The folders of the backup or chain with this name, even of a damaged one: a backup, and then the changes that
    /// follow it.
    ///
    /// # Errors
    /// If there is no such backup or chain, or the place cannot be read.
    pub async fn folders_of(target: &Target, name: &str) -> Result<Vec<String>, BackupError> {
        let is_named =
            |chain: &Chain<'_>| chain.name == name || chain.base.as_deref() == Some(name);
        if let Some(chain) = Chain::all(target).await?.into_iter().find(is_named) {
            return Ok(chain.folders());
        }
        if !Self::is_name(name) || target.objects(name).await?.is_empty() {
            crate::retention::find_backup(target, name).await?;
        }
        Ok(vec![name.to_owned()])
    }

    fn folders(&self) -> Vec<String> {
        self.base.iter().chain([&self.name]).cloned().collect()
    }

    /// Deletes the result of [`folders_of`](Self::folders_of). An interrupted deletion can be repeated.
    ///
    /// # Errors
    /// If an object cannot be deleted.
    pub async fn delete_folders(target: &Target, folders: &[String]) -> Result<(), BackupError> {
        for name in folders {
            if Self::is_name(name) {
                Self::delete_folder(target, name).await?;
                continue;
            }
            match crate::delete_backup(target, name).await {
                Ok(()) | Err(BackupError::NotFound { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn object(&self, number: u64) -> String {
        format!("{}/{number:012}", self.name)
    }
}

fn missing(object: String) -> BackupError {
    BackupError::Damaged { object, problem: "it is missing or was deleted".to_owned() }
}

/// Turns the refusal to return an object, such as one in an archive class, into damage. An outage is none.
fn unreadable(error: BackupError) -> BackupError {
    match error {
        BackupError::Store { object, source: StoreError::Denied(why) | StoreError::Other(why) } => {
            BackupError::Damaged { object, problem: format!("it cannot be read: {why}") }
        }
        other => other,
    }
}

fn split_line(bytes: &Bytes) -> (Bytes, Bytes) {
    let end = bytes.iter().position(|&byte| byte == b'\n').unwrap_or(bytes.len());
    (bytes.slice(..end), bytes.slice(bytes.len().min(end + 1)..))
}

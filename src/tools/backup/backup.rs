//! One backup in a [`Target`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tombolo_core::{
    key_hash::SHARDS_MAX, lock::fencing, members::RESTORED_INCARNATION_MIN, split::ShardMap,
};

use crate::layout::{listed_ids, map_of_indexes, shard_map, shard_order};
use crate::part::PART_BYTES_MAX;
use crate::target::is_inside;
use crate::{
    BackupError, Cut, History, Identities, Instance, PartReader, PartWriter, Recipients, Residency,
    ShardIndex, Target,
};

/// The format of backups that are not encrypted. Earlier versions can read them.
const FORMAT: u32 = 1;
const ENCRYPTED_FORMAT: u32 = 2;
/// The format of backups, encrypted or not, that need a release level. Only `backup.json` has it.
const POLICIES_FORMAT: u32 = 3;
/// The format of backups in which a shard has split. Only `backup.json` has it.
const SPLIT_FORMAT: u32 = 4;
/// A place that takes longer to answer may be why a backup has failed.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Backups that begin in such an interval would have the same name.
const NAME_INTERVAL: Duration = Duration::from_secs(1);
/// Names that a new backup or chain tries, and incarnations that a restore tries.
pub(crate) const ATTEMPTS: u32 = 16;
/// Of `begin.json` and `backup.json`.
const MANIFEST_BYTES_MAX: u64 = 4 << 20;
/// Enough for a shard of 6 TB.
const INDEX_BYTES_MAX: u64 = 64 << 20;
/// Backups whose restores have different incarnations.
const BACKUPS: u32 = RESTORED_INCARNATION_MIN;
/// Restores of a backup that have different incarnations. Of 32 bits, one restore uses up 27.
const RESTORES: u32 = 1 << 17;
pub(crate) const BEGIN: &str = "begin.json";
pub(crate) const SUMMARY: &str = "backup.json";
/// In the folder of a shard.
pub(crate) const INDEX: &str = "index";

/// What is known before the data is read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Begin {
    pub format: u32,
    pub cluster_id: String,
    pub region: String,
    pub shards: u32,
    #[serde(default, skip_serializing_if = "Recipients::is_empty")]
    pub recipients: Recipients,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<Instance>,
}

impl Begin {
    pub fn new(cluster_id: &str, region: &str, shards: u32, recipients: &Recipients) -> Self {
        let format = if recipients.is_empty() { FORMAT } else { ENCRYPTED_FORMAT };
        let (cluster_id, region) = (cluster_id.to_owned(), region.to_owned());
        Self { format, cluster_id, region, shards, recipients: recipients.clone(), instance: None }
    }

    /// Whether both are of the same servers with the same past.
    pub fn is_of_same_region(&self, other: &Self) -> bool {
        self.instance
            .as_ref()
            .zip(other.instance.as_ref())
            .is_none_or(|(own, other)| own.is_same(other))
            && (&self.cluster_id, &self.region, self.shards)
                == (&other.cluster_id, &other.region, other.shards)
    }
}

/// A complete backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Summary {
    pub format: u32,
    pub cluster_id: String,
    pub region: String,
    /// The number of shards with which the cluster was created.
    pub shards: u32,
    /// The shards with users' keys, in ascending order; only if one has split.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shard_ids: Vec<u32>,
    /// The version that has written it.
    pub version: String,
    /// When the last shard was read.
    pub complete_time: String,
    pub records: u64,
    pub bytes: u64,
    #[serde(default, skip_serializing_if = "Recipients::is_empty")]
    pub recipients: Recipients,
    /// The release level that a restore needs; only with policies, or from level 3 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub level: Option<u32>,
    /// The namespaces with a policy, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub policies: BTreeMap<String, Residency>,
    /// Whether a shard was read without a majority, so that it may lack acknowledged writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_survivors: bool,
    /// The regions of whose commits it may have only parts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub partial_commits_of: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<Instance>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<History>,
}

impl Summary {
    /// The backup has no write that was made after this time.
    pub fn completed(&self) -> SystemTime {
        let second =
            humantime::parse_rfc3339(&self.complete_time).unwrap_or_else(|_| SystemTime::now());
        second + Duration::from_secs(1)
    }

    /// The backup has an index for each group of this map.
    pub fn shard_map(&self) -> ShardMap {
        shard_map(self.shards, &self.shard_ids)
    }

    fn check_shards(&self) -> Result<(), String> {
        if !(1..=u32::from(SHARDS_MAX)).contains(&self.shards) {
            return Err(format!("no region has {} shards", self.shards));
        }
        let lacks_ids = self.format == SPLIT_FORMAT && self.shard_ids.is_empty();
        if lacks_ids || self.shard_ids != listed_ids(&self.shard_map()) {
            return Err("its shards do not cover every key once".to_owned());
        }
        Ok(())
    }
}

/// A backup that is being written or read.
#[derive(Debug)]
pub struct Backup<'a> {
    target: &'a Target,
    name: String,
    /// Distinguishes the parts of concurrent attempts to write the same backup.
    attempt: String,
    recipients: Recipients,
    identities: Option<Identities>,
    cut: Option<Cut>,
}

fn new_attempt() -> String {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    // Processes in different containers have the same id.
    format!("{:x}-{}", now.as_nanos(), rand::random::<u32>())
}

impl<'a> Backup<'a> {
    pub(crate) fn new(target: &'a Target, name: String) -> Self {
        let attempt = new_attempt();
        let recipients = Recipients::default();
        Self { target, name, attempt, recipients, identities: None, cut: None }
    }

    /// Begins a new backup like this one.
    ///
    /// # Errors
    /// If the target cannot be used.
    pub async fn begin_again(&self) -> Result<Self, BackupError> {
        let begin = self.read(BEGIN).await?.ok_or_else(|| self.missing(BEGIN))?;
        Self::begin(self.target, begin).await
    }

    /// Begins a backup. An interrupted one is never continued: its other shards would be newer than its name says.
    ///
    /// # Errors
    /// If the target cannot be used.
    pub async fn begin(target: &'a Target, begin: Begin) -> Result<Self, BackupError> {
        for _ in 0..ATTEMPTS {
            let time = humantime::format_rfc3339_seconds(target.now()).to_string();
            let backup = Self::new(target, time.replace(':', "-"));
            if backup.claim_name(&begin).await? {
                return Ok(Self { recipients: begin.recipients, ..backup });
            }
            // Another backup began in this second, for example that of another region.
            target.note(&format!("the name {} is taken; trying a later one", backup.name));
            tokio::time::sleep(NAME_INTERVAL.mul_f64(rand::random_range(0.5..2.0))).await;
        }
        Err(taken(target, "names"))
    }

    /// Deletes an incomplete backup, if the place lets it. Otherwise, that is left to [`delete_old`](crate::delete_old).
    pub async fn abandon(&self) {
        if let Ok(Ok(false)) = tokio::time::timeout(PROBE_TIMEOUT, self.has(SUMMARY)).await {
            let _ = crate::delete_backup(self.target, &self.name).await;
        }
    }

    /// Sets the cut that all shards must belong to.
    pub fn set_cut(&mut self, cut: Cut) {
        self.cut = Some(cut);
    }

    fn is_at_cut(&self, indexes: &[ShardIndex]) -> bool {
        self.cut.as_ref().is_none_or(|cut| indexes.iter().all(|it| cut.includes(it)))
    }

    /// The indexes that were written so far.
    async fn indexes(&self) -> Result<Vec<ShardIndex>, BackupError> {
        let mut indexes = Vec::new();
        for object in self.target.objects(&self.name).await? {
            if let Some(shard) = shard_of_index(&object.name) {
                indexes.extend(self.shard(shard).await?);
            }
        }
        Ok(indexes)
    }

    /// Requires every part that the indexes name, with its size.
    async fn check_parts(&self, indexes: &[ShardIndex]) -> Result<(), BackupError> {
        let objects = self.target.objects(&self.name).await?;
        let sizes: BTreeMap<_, _> = objects.iter().map(|it| (&it.name, it.bytes)).collect();
        for part in indexes.iter().flat_map(|index| &index.parts) {
            let bytes = *sizes.get(&part.name).ok_or_else(|| self.missing(&part.name))?;
            if bytes != part.bytes {
                let problem = format!("it has {bytes} bytes instead of {}", part.bytes);
                return Err(self.damaged(&part.name, &problem));
            }
        }
        Ok(())
    }

    /// Writes `begin.json`, unless another backup has or wants this name.
    ///
    /// Not every place can create an object atomically, and two regions in one folder would mix their
    /// shards. So each writes a claim, and continues only if it then sees nothing else in the folder.
    async fn claim_name(&self, begin: &Begin) -> Result<bool, BackupError> {
        let (target, claim) = (self.target, format!("claim-{}", self.attempt));
        if !target.objects(&self.name).await?.is_empty() {
            return Ok(false);
        }
        target.put(&self.object(&claim), Bytes::new()).await?;
        let is_alone = target.objects(&self.name).await?.iter().all(|it| it.name == claim);
        let is_own = is_alone && target.create(&self.object(BEGIN), json(begin)).await?;
        // The place may forbid deletions. A claim that remains is empty, and no reader looks at it.
        let _ = target.delete(&self.object(&claim)).await;
        Ok(is_own)
    }

    /// Opens a complete backup; the latest one if `name` is `None`.
    ///
    /// # Errors
    /// If there is none, or this version cannot read it.
    pub async fn open(
        target: &'a Target,
        name: Option<&str>,
    ) -> Result<(Self, Summary), BackupError> {
        // A shell completes the name of a folder with a slash.
        let name = name.map(|name| name.trim_end_matches('/'));
        let names = match name {
            Some(name) if is_inside(name) => vec![name.to_owned()],
            Some(_) => Vec::new(),
            None => target.folders().await?,
        };
        for name in names.into_iter().rev() {
            let backup = Self::new(target, name);
            if let Some(summary) = backup.summary().await? {
                return Ok((backup, summary));
            }
        }
        let place = target.place().to_owned();
        Err(match name {
            Some(name) => BackupError::NotFound { place, name: name.to_owned() },
            None => BackupError::Empty(place),
        })
    }

    /// `None` if the backup is incomplete.
    pub(crate) async fn summary(&self) -> Result<Option<Summary>, BackupError> {
        let Some(summary) = self.read::<Summary>(SUMMARY).await? else { return Ok(None) };
        if summary.format > SPLIT_FORMAT {
            return Err(BackupError::Version(self.name.clone()));
        }
        summary.check_shards().map_err(|problem| self.damaged(SUMMARY, &problem))?;
        Ok(Some(summary))
    }

    /// The namespaces in the backup of which some shard knew nothing: they were created or deleted meanwhile.
    ///
    /// # Errors
    /// If an index cannot be read.
    pub async fn changed_namespaces(
        &self,
        summary: &Summary,
    ) -> Result<BTreeSet<u32>, BackupError> {
        let (mut changed, mut known) = (BTreeSet::new(), Vec::new());
        for shard in summary.shard_map().leaves() {
            let index = self.complete_shard(shard.0.into()).await?;
            changed.extend(&index.namespaces);
            known.push(&index.namespaces | &index.empty_namespaces);
        }
        changed.retain(|id| !known.iter().all(|of_shard| of_shard.contains(id)));
        Ok(changed)
    }

    /// Provides the private keys with which parts are decrypted. Backups without encryption ignore them.
    ///
    /// # Errors
    /// If the backup is encrypted, and not to one of these keys.
    pub fn unlock(
        &mut self,
        summary: &Summary,
        identities: Option<Identities>,
    ) -> Result<(), BackupError> {
        Identities::check(identities.as_ref(), &self.name, &summary.recipients)?;
        self.identities = identities.filter(|_| !summary.recipients.is_empty());
        Ok(())
    }

    /// The name: the time at which it began.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn object(&self, name: &str) -> String {
        format!("{}/{name}", self.name)
    }

    pub(crate) fn damaged(&self, name: &str, problem: &str) -> BackupError {
        BackupError::Damaged { object: self.object(name), problem: problem.to_owned() }
    }

    fn missing(&self, name: &str) -> BackupError {
        self.damaged(name, "it is missing")
    }

    /// Whether `begin.json` or `backup.json` exists.
    pub(crate) async fn has(&self, name: &str) -> Result<bool, BackupError> {
        Ok(self.target.get(&self.object(name), MANIFEST_BYTES_MAX).await?.is_some())
    }

    pub(crate) async fn read<T: DeserializeOwned>(
        &self,
        name: &str,
    ) -> Result<Option<T>, BackupError> {
        let limit = if name.ends_with(INDEX) { INDEX_BYTES_MAX } else { MANIFEST_BYTES_MAX };
        let Some(bytes) = self.target.get(&self.object(name), limit).await? else {
            return Ok(None);
        };
        let text = tombolo_text::decode(&bytes).map_err(|error| error.to_string());
        let read = text.and_then(|text| serde_json::from_str(&text).map_err(|it| it.to_string()));
        read.map(Some).map_err(|problem| self.damaged(name, &problem))
    }

    /// The index of a shard; `None` if the shard is not complete.
    ///
    /// # Errors
    /// If it cannot be read.
    pub async fn shard(&self, shard: u32) -> Result<Option<ShardIndex>, BackupError> {
        let name = index_name(shard);
        match self.read::<ShardIndex>(&name).await? {
            Some(index) if index.shard != shard => {
                Err(self.damaged(&name, &format!("it is the index of shard {}", index.shard)))
            }
            index => Ok(index),
        }
    }

    /// The index of a shard that must be complete.
    ///
    /// # Errors
    /// If it is missing or cannot be read.
    pub async fn complete_shard(&self, shard: u32) -> Result<ShardIndex, BackupError> {
        self.shard(shard).await?.ok_or_else(|| self.missing(&index_name(shard)))
    }

    /// Writes the messages that were added, if there are any, as the next part of a shard.
    ///
    /// # Errors
    /// If it cannot be written.
    pub async fn add_part(
        &self,
        index: &mut ShardIndex,
        part: &mut PartWriter,
    ) -> Result<(), BackupError> {
        if part.is_empty() {
            return Ok(());
        }
        let number = index.parts.len() + 1;
        let name = format!("{}/{number:05}-{}", folder(index.shard), self.attempt);
        let (entry, compressed) = part.finish(name, &self.recipients)?;
        self.target.put(&self.object(&entry.name), compressed).await?;
        index.parts.push(entry);
        Ok(())
    }

    /// Gives up the parts of an incomplete shard, so that it can be written again.
    pub async fn abandon_shard(&mut self, index: &ShardIndex) {
        for part in &index.parts {
            // The place may forbid deletions. No reader looks at a part that no index names.
            let _ = self.target.delete(&self.object(&part.name)).await;
        }
        self.attempt = new_attempt();
    }

    /// Completes a shard, unless a concurrent attempt has.
    ///
    /// # Errors
    /// If its index cannot be written.
    pub async fn finish_shard(&self, index: &ShardIndex) -> Result<(), BackupError> {
        self.target.create(&self.object(&index_name(index.shard)), json(index)).await.map(drop)
    }

    /// The incarnation in which a region restores this backup. In the backup, the last one was `last`,
    /// and the region is now in `present`.
    ///
    /// Every restore has its own, or regions that restore the same backup would write the same dots. The
    /// lowest bits are those of the backup: an interrupted restore of it continues in its incarnation, and
    /// two backups are not mixed.
    ///
    /// # Errors
    /// If no incarnation is left.
    pub async fn claim_incarnation(&self, last: u32, present: u32) -> Result<u32, BackupError> {
        let [low, high, ..] = *blake3::hash(self.name.as_bytes()).as_bytes();
        let own_bits = u32::from(u16::from_le_bytes([low, high])) % BACKUPS;
        if last / BACKUPS < present / BACKUPS && present % BACKUPS == own_bits {
            return Ok(present);
        }
        let used = last.max(fencing::INCARNATION_MAX) / BACKUPS;
        let free = (u32::MAX / BACKUPS - used).clamp(1, RESTORES);
        for _ in 0..ATTEMPTS {
            let restore = used + rand::random_range(1..=free);
            let incarnation = restore.saturating_mul(BACKUPS).saturating_add(own_bits);
            match self.target.create(&self.restore_claim(incarnation), Bytes::new()).await {
                Ok(false) => self.target.note(&format!("incarnation {incarnation} is taken")),
                // The place may be read-only. A random number is then the only protection.
                Ok(true) | Err(_) => return Ok(incarnation),
            }
        }
        Err(taken(self.target, "incarnations"))
    }

    /// Undoes [`claim_incarnation`](Self::claim_incarnation), if no shard has begun the incarnation.
    pub async fn release_incarnation(&self, incarnation: u32) {
        // A claim that remains only uses up a number.
        let _ = self.target.delete(&self.restore_claim(incarnation)).await;
    }

    fn restore_claim(&self, incarnation: u32) -> String {
        self.object(&format!("restored-in-{incarnation}"))
    }

    /// Reads a part of a shard.
    ///
    /// # Errors
    /// If it is missing or damaged.
    pub async fn part(&self, index: &ShardIndex, number: usize) -> Result<PartReader, BackupError> {
        let missing = || self.missing(&format!("{}, part {number}", folder(index.shard)));
        let entry = index.parts.get(number).ok_or_else(missing)?;
        let limit = entry.bytes.min(PART_BYTES_MAX);
        let stored = self.target.get(&self.object(&entry.name), limit).await?;
        let stored = stored.ok_or_else(|| self.missing(&entry.name))?;
        PartReader::open(entry, &stored, self.identities.as_ref())
    }

    /// Completes the backup, and makes it durable.
    ///
    /// # Errors
    /// If a shard or a part is missing, a part has another size than its index says, or a shard is of another cut.
    pub async fn finish(&self, version: &str) -> Result<Summary, BackupError> {
        let begin: Begin = self.read(BEGIN).await?.ok_or_else(|| self.missing(BEGIN))?;
        let (mut records, mut bytes, mut indexes) = (0, 0, Vec::new());
        let (mut level, mut policies) = (None, BTreeMap::<String, Residency>::new());
        let map = map_of_indexes(begin.shards, &self.indexes().await?);
        for shard in shard_order(&map) {
            let index = self.complete_shard(shard).await?;
            level = index.level.max(level);
            for (name, later) in &index.policies {
                let missing = later.missing || policies.get(name).is_some_and(|it| it.missing);
                policies.insert(name.clone(), Residency { missing, ..later.clone() });
            }
            records = index.records.saturating_add(records);
            bytes = index.parts.iter().fold(bytes, |sum, part| part.bytes.saturating_add(sum));
            indexes.push(index);
        }
        if !self.is_at_cut(&indexes) {
            return Err(BackupError::Mixed(self.name.clone()));
        }
        self.check_parts(&indexes).await?;
        self.target.sync(&self.name).await?;
        let Begin { format, cluster_id, region, shards, recipients, instance } = begin;
        let complete_time = humantime::format_rfc3339_seconds(self.target.now()).to_string();
        let version = version.to_owned();
        let shard_ids = listed_ids(&map);
        let format = if level.is_some() { POLICIES_FORMAT } else { format };
        let summary = Summary {
            format: if shard_ids.is_empty() { format } else { SPLIT_FORMAT },
            cluster_id,
            region,
            shards,
            shard_ids,
            version,
            complete_time,
            records,
            bytes,
            recipients,
            level,
            policies,
            from_survivors: indexes.iter().any(|it| it.from_survivors),
            partial_commits_of: self
                .cut
                .iter()
                .flat_map(|cut| cut.partial_commits_of.clone())
                .collect(),
            instance,
            history: indexes.pop().and_then(|catalog| catalog.history),
        };
        if self.target.create(&self.object(SUMMARY), json(&summary)).await? {
            return Ok(summary);
        }
        self.read(SUMMARY).await?.ok_or_else(|| self.missing(SUMMARY))
    }
}

pub(crate) fn taken(target: &Target, names: &'static str) -> BackupError {
    BackupError::Taken { place: target.place().to_owned(), names, attempts: ATTEMPTS }
}

/// The time in the name of a backup; `None` if it is not one.
pub fn begun_at(name: &str) -> Option<SystemTime> {
    let (date, time) = name.split_once('T')?;
    humantime::parse_rfc3339(&format!("{date}T{}", time.replace('-', ":"))).ok()
}

fn folder(shard: u32) -> String {
    format!("shard-{shard:04}")
}

fn index_name(shard: u32) -> String {
    format!("{}/{INDEX}", folder(shard))
}

fn shard_of_index(name: &str) -> Option<u32> {
    name.strip_prefix("shard-")?.strip_suffix(INDEX)?.strip_suffix('/')?.parse().ok()
}

pub(crate) fn json(value: &impl Serialize) -> Bytes {
    // These types have only fields that JSON can express.
    serde_json::to_vec_pretty(value).unwrap_or_default().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::delete_backup;

    #[tokio::test]
    async fn every_restore_has_its_own_incarnation_and_can_continue() {
        let target = Target::in_memory();
        let backup = |name: &str| Backup::new(&target, name.to_owned());
        let (first, other) = (backup("2026-01-01T00-00-00Z"), backup("2026-01-02T00-00-00Z"));
        let begun = first.claim_incarnation(4, 1).await.unwrap();
        assert!(begun > 4);
        assert_eq!(first.claim_incarnation(4, begun).await.unwrap(), begun, "it continues");
        assert_ne!(first.claim_incarnation(4, 1).await.unwrap(), begun, "another region");
        assert_ne!(other.claim_incarnation(4, begun).await.unwrap(), begun, "another backup");
        assert!(
            first.claim_incarnation(begun, 1).await.unwrap() > begun,
            "a backup of the restored region"
        );
        for recovered in 1..BACKUPS {
            assert_ne!(
                first.claim_incarnation(1, recovered).await.unwrap(),
                recovered,
                "it has data"
            );
        }
    }

    #[tokio::test]
    async fn an_incomplete_backup_is_not_opened_and_a_complete_one_does_not_change() {
        let directory = tempfile::tempdir().unwrap();
        let target = Target::open(directory.path().to_str().unwrap()).unwrap();
        let none = Recipients::default();
        let first = Backup::begin(&target, Begin::new("c", "us", 2, &none)).await.unwrap();
        let index = ShardIndex { records: 5, ..ShardIndex::default() };
        first.finish_shard(&index).await.unwrap();
        assert!(Backup::open(&target, None).await.is_err(), "it is incomplete");

        assert!(first.finish("1").await.is_err(), "a shard is missing");
        let index = ShardIndex { shard: 1, records: 7, ..ShardIndex::default() };
        first.finish_shard(&index).await.unwrap();
        assert_eq!(first.finish("1").await.unwrap().records, 12);
        assert_eq!(first.finish("2").await.unwrap().version, "1", "it was complete");
        first.abandon().await;

        let other = Backup::begin(&target, Begin::new("c", "eu", 2, &none)).await.unwrap();
        assert_ne!(other.name(), first.name());
        delete_backup(&target, other.name()).await.unwrap();

        let (found, summary) = Backup::open(&target, None).await.unwrap();
        assert_eq!((found.name(), summary.shards), (first.name(), 2));
        std::fs::create_dir(directory.path().join("lost+found")).unwrap();
        assert_eq!(target.folders().await.unwrap(), [first.name()]);
        delete_backup(&target, found.name()).await.unwrap();
        assert!(Backup::open(&target, None).await.is_err());
    }

    #[tokio::test]
    async fn a_backup_with_a_lost_or_shortened_part_is_not_completed() {
        for (rest, problem) in [(None, "it is missing"), (Some("x"), "it has 1 bytes instead of")] {
            let (target, none) = (Target::in_memory(), Recipients::default());
            let backup = Backup::begin(&target, Begin::new("c", "us", 1, &none)).await.unwrap();
            let (mut index, mut part) = (ShardIndex::default(), PartWriter::default());
            part.add(&tombolo_proto::v1::ExportShardResponse::default());
            backup.add_part(&mut index, &mut part).await.unwrap();
            backup.finish_shard(&index).await.unwrap();
            let object = backup.object(&index.parts[0].name);
            match rest {
                Some(rest) => target.put(&object, rest).await.unwrap(),
                None => target.delete(&object).await.unwrap(),
            }
            let error = backup.finish("1").await.unwrap_err().to_string();
            assert!(error.starts_with(&format!("{object}: {problem}")), "{error}");
            assert!(Backup::open(&target, None).await.is_err(), "it is incomplete");
            backup.abandon().await;
            assert_eq!(target.folders().await.unwrap(), [""; 0]);
        }
    }

    #[tokio::test]
    async fn only_policies_change_the_format_and_one_shard_makes_a_namespace_missing() {
        let target = Target::in_memory();
        let none = Recipients::default();
        let finish = async |indexes: [ShardIndex; 2]| {
            let backup = Backup::begin(&target, Begin::new("c", "us", 2, &none)).await.unwrap();
            for (shard, index) in shard_order(&shard_map(2, &[])).zip(indexes) {
                backup.finish_shard(&ShardIndex { shard, ..index }).await.unwrap();
            }
            let summary = backup.finish("1").await.unwrap();
            assert_eq!(Backup::open(&target, None).await.unwrap().1, summary);
            delete_backup(&target, backup.name()).await.unwrap();
            summary
        };
        let plain = finish(Default::default()).await;
        assert_eq!(plain.format, FORMAT);
        for stored in [json(&plain), json(&ShardIndex::default())] {
            let text = String::from_utf8_lossy(&stored);
            assert!(!text.contains("level") && !text.contains("policies"), "{text}");
        }

        let index = |holder: &str, missing| {
            let residency =
                Residency { holders: vec![holder.into()], missing, ..Residency::default() };
            let policies = [("orders".to_owned(), residency)].into();
            ShardIndex { level: Some(2), policies, ..ShardIndex::default() }
        };
        let summary = finish([index("eu", true), index("us", false)]).await;
        assert!(summary.format > ENCRYPTED_FORMAT, "earlier versions refuse it");
        assert_eq!(summary.policies, index("us", true).policies);
    }

    #[tokio::test]
    async fn the_search_for_an_incarnation_ends_when_none_is_left() {
        let target = Target::in_memory();
        let backup = Backup::new(&target, "2026-01-01T00-00-00Z".to_owned());
        let last = u32::MAX - BACKUPS;
        let only = backup.claim_incarnation(last, 1).await.unwrap();
        let error = backup.claim_incarnation(last, 1).await.unwrap_err();
        assert!(matches!(error, BackupError::Taken { .. }), "{error}");
        backup.release_incarnation(only).await;
        assert_eq!(backup.claim_incarnation(last, 1).await.unwrap(), only);
    }

    #[tokio::test]
    async fn regions_that_begin_at_once_get_their_own_folders_without_atomic_creation() {
        let (target, none) = (Target::in_memory(), Recipients::default());
        let begin = |region| Backup::begin(&target, Begin::new("c", region, 1, &none));
        let (eu, us) = futures::try_join!(begin("eu"), begin("us")).unwrap();
        for (backup, region) in [(eu, "eu"), (us, "us")] {
            assert_eq!(backup.read::<Begin>(BEGIN).await.unwrap().unwrap().region, region);
            assert_eq!(target.objects(backup.name()).await.unwrap().len(), 1, "no claim remains");
        }
    }
}

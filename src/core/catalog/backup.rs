//! The last backups of a region, as the catalog stores them.
//!
//! Each region has one entry, which only the region itself writes, so that concurrent reports cannot
//! replace each other. The entries replicate, because a backup of one region protects the data of all.
//! Versions that do not know these keys ignore them, so they need no release level.

use std::ops::Range;

use bytes::Bytes;

use crate::{
    codec::{Added, Codec, DecodeError, Reader, Writer, fields},
    hlc::HybridTime,
};

/// Prefix of the catalog keys of all entries. Its hash tag determines the shard.
const PREFIX: &str = "{catalog}/backup/";
const VERSION: u8 = 1;

/// The last backups of a region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegionBackups {
    pub region: String,
    /// The complete backup that began last.
    pub complete: Option<CompleteBackup>,
    /// The last successful verification of a backup.
    pub verified: Option<VerifiedBackup>,
    /// The last attempt to create a backup, if it failed.
    pub failed: Option<FailedBackup>,
    pub continuous: Option<ContinuousBackup>,
}

/// The last report of `backup follow`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContinuousBackup {
    pub place: String,
    /// The backup has every change that the region had applied by then.
    pub archived: HybridTime,
    /// The latest time that can be restored.
    pub restorable: HybridTime,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompleteBackup {
    pub name: String,
    /// A directory or URL, without credentials.
    pub place: String,
    /// Later writes may be missing.
    pub begun: HybridTime,
    pub records: u64,
    pub bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedBackup {
    pub name: String,
    pub place: String,
    pub time: HybridTime,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedBackup {
    pub place: String,
    pub time: HybridTime,
    pub problem: String,
}

/// What a backup command reports to the region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupReport {
    Complete(CompleteBackup),
    Verified(VerifiedBackup),
    Failed(FailedBackup),
    /// `None` if the operator has ended it.
    Continuous(Option<ContinuousBackup>),
}

impl Codec for RegionBackups {
    const BYTES_MIN: usize = 4;

    fn encode(&self, writer: &mut Writer) {
        self.region.encode(writer);
        self.complete.encode(writer);
        self.verified.encode(writer);
        Added(self.continuous.clone()).encode(writer);
        self.failed.encode(writer);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let ((region, complete), (verified, Added(continuous))) = Codec::decode(reader)?;
        Ok(Self { region, complete, verified, failed: Codec::decode(reader)?, continuous })
    }
}

fields!(ContinuousBackup { place, archived, restorable });
fields!(CompleteBackup { name, place, begun, records, bytes });
fields!(VerifiedBackup { name, place, time });
fields!(FailedBackup { place, time, problem });

impl RegionBackups {
    /// Adds a report. An older backup does not replace a newer one.
    pub fn add(&mut self, report: BackupReport) {
        match report {
            BackupReport::Complete(new) => {
                if self.complete.as_ref().is_none_or(|last| last.begun <= new.begun) {
                    self.complete = Some(new);
                }
                self.failed = None;
            }
            BackupReport::Verified(new) => self.verified = Some(new),
            BackupReport::Failed(new) => self.failed = Some(new),
            BackupReport::Continuous(new) => self.continuous = new,
        }
    }

    pub fn catalog_key(region: &str) -> Bytes {
        Bytes::from([PREFIX, region].concat())
    }

    /// The range of the catalog keys of all entries.
    pub fn catalog_keys() -> Range<Bytes> {
        Bytes::from_static(PREFIX.as_bytes())..Bytes::from_static(b"{catalog}/backup0")
    }

    /// The encoding, with its format version.
    pub fn to_bytes(&self) -> Bytes {
        Writer::versioned(VERSION, self)
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding, or of a newer version.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        Reader::read_all("backups of a region", VERSION, bytes, Self::decode)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{catalog::NEXT_ID_KEY, key_hash::shard_of_key};

    fn complete(begun: u64) -> CompleteBackup {
        let (name, place) = (format!("backup-{begun}"), "/mnt".to_owned());
        CompleteBackup { name, place, begun: HybridTime::from_bits(begun), records: 300, bytes: 9 }
    }

    fn failed() -> FailedBackup {
        let (place, problem) = ("s3://b".to_owned(), "403".to_owned());
        FailedBackup { place, time: HybridTime::from_bits(7), problem }
    }

    #[test]
    fn the_newest_backup_is_kept_and_a_complete_one_ends_a_failure() {
        let mut backups = RegionBackups::default();
        backups.add(BackupReport::Complete(complete(5)));
        backups.add(BackupReport::Failed(failed()));
        assert_eq!((&backups.complete, &backups.failed), (&Some(complete(5)), &Some(failed())));
        backups.add(BackupReport::Complete(complete(4)));
        assert_eq!((&backups.complete, &backups.failed), (&Some(complete(5)), &None));
        backups.add(BackupReport::Complete(complete(6)));
        assert_eq!(backups.complete, Some(complete(6)));
    }

    #[test]
    fn the_stored_form_does_not_change() {
        let time = HybridTime::from_bits(8);
        let (name, place) = ("b".to_owned(), "/".to_owned());
        let backups = RegionBackups {
            continuous: Some(ContinuousBackup {
                place: "/mnt".to_owned(),
                archived: HybridTime::from_bits(9),
                restorable: HybridTime::from_bits(8),
            }),
            region: "us".to_owned(),
            complete: Some(complete(5)),
            verified: Some(VerifiedBackup { name, place, time }),
            failed: Some(failed()),
        };
        let expected = [
            &b"\x01\x02us"[..],
            b"\x01\x08backup-5\x04/mnt\x05\0\0\0\0\0\0\0\xac\x02\x09",
            b"\x01\x01b\x01/\x08\0\0\0\0\0\0\0",
            b"\x01\x06s3://b\x07\0\0\0\0\0\0\0\x03403",
        ];
        let released = RegionBackups { continuous: None, ..backups.clone() };
        assert_eq!(released.to_bytes(), expected.concat());
        let continuous = b"\xe5\x04/mnt\x09\0\0\0\0\0\0\0\x08\0\0\0\0\0\0\0";
        let expected = [&expected[..3], &[continuous], &expected[3..]].concat();
        assert_eq!(backups.to_bytes(), expected.concat());
        assert_eq!(RegionBackups::from_bytes(backups.to_bytes()), Ok(backups));
    }

    proptest! {
        #[test]
        fn decoding_random_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = RegionBackups::from_bytes(Bytes::from([vec![VERSION], bytes].concat()));
        }

        #[test]
        fn entries_are_in_the_catalogs_shard(name in "[a-z][a-z0-9-]{0,20}", count in 1u16..1025) {
            let key = RegionBackups::catalog_key(&name);
            prop_assert_eq!(shard_of_key(&key, count), shard_of_key(NEXT_ID_KEY, count));
            prop_assert!(RegionBackups::catalog_keys().contains(&key));
        }
    }
}

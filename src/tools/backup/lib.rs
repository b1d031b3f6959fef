//! Backups of a region: their format, and where they are stored.
//!
//! A backup is a folder of objects in a directory or an object storage. It holds what clients and
//! other regions can observe, not files of the storage engine, so that later versions can read it:
//!
//! ```text
//! 2026-12-24T02-50-11Z/begin.json           the cluster, and the number of shards at its founding
//! 2026-12-24T02-50-11Z/shard-0000/00001     parts: compressed messages of `BackupService`, encrypted on demand
//! 2026-12-24T02-50-11Z/shard-0000/index     the parts of a shard, with their checksums
//! 2026-12-24T02-50-11Z/backup.json          written last; without it, there is no backup
//! ```
//!
//! A place may also have the changes that follow a backup ([`Chain`]), and the plans of undos ([`Plans`]).
//!
//! Invariants:
//! * An object of a backup is never changed. A backup that was interrupted is never completed.
//! * The shards of a complete backup belong to one [`Cut`], unless they were read without a majority.
//! * A backup has all its parts, and is durable, before `backup.json` is written.
//! * A backup of a cluster that uses policies has a format that earlier versions refuse, because they
//!   would restore its namespaces in any region.
//! * So has a backup with the children of a shard, because earlier versions count ids from 0.
//! * Nothing that was read is used before its checksum was compared.
//!
//! Not here: how a region reads and restores its data (`tombolo-service`), the steps that create and restore a
//! backup (`tombolo-archive`), and the commands (`tombolo-commands`).

mod amendments;
mod backup;
mod bucket;
mod chain;
mod choice;
mod contents;
mod cut;
mod definition;
mod directory;
mod encryption;
mod fields;
mod index;
mod layout;
mod lineage;
#[cfg(test)]
mod memory;
mod part;
mod place;
mod plans;
mod removals;
mod retention;
mod store;
mod target;
mod values;
mod verify;

use std::path::PathBuf;

pub use amendments::{Amended, Amendments, ERASURE_CALL_MS, is_raised_above};
pub use backup::{Backup, Begin, Summary, begun_at};
pub use chain::{BaseObjects, Chain, Cursor, Extent, Horizon, ObjectSizes, Segment, SegmentIndex};
pub use choice::{Choice, choose, choose_for_restore};
pub use contents::{Contents, StoredNamespace};
pub use cut::Cut;
pub use definition::describe_policy;
pub use encryption::{Identities, Recipients};
pub use index::{PartEntry, Residency, ShardIndex, is_missing};
pub use layout::{divide_items, shard_map, shard_order};
pub use lineage::{History, Instance};
pub use part::{PartReader, PartWriter};
pub use plans::{PlanState, Plans, Step};
pub use removals::Removals;
pub use retention::{Listing, complete_backups, delete_backup, delete_old};
pub use store::{Notes, StoreError};
pub use target::Target;
pub use values::{Restored, Values, millis};
pub use verify::{Verifier, restore, rule_of};

/// The reason a backup cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("invalid place for backups: {0}")]
    Place(String),
    #[error("invalid settings of the object storage: {0}")]
    Settings(String),
    #[error("{object}: {source}")]
    Store { object: String, source: StoreError },
    #[error("{place}: all {attempts} {names} that were tried are taken")]
    Taken { place: String, names: &'static str, attempts: u32 },
    #[error("{object}: {problem}")]
    Damaged { object: String, problem: String },
    #[error(
        "{0} is incomplete: another command has written to it at the same time; repeat the command"
    )]
    Mixed(String),
    #[error("there is no backup `{name}` in {place}")]
    NotFound { place: String, name: String },
    #[error(
        "several clusters write backups to {place}: the newest is {newest}, and another cluster or a copy has written \
         {other}; name the backup that you want"
    )]
    Ambiguous { place: String, newest: String, other: String },
    #[error("there is no complete backup in {0}")]
    Empty(String),
    #[error(
        "invalid public key `{0}`: expected one that `age-keygen` has printed, such as age1..."
    )]
    Recipient(String),
    #[error(
        "keys that withstand quantum computers (age1pq1...) protect a backup only if all of --encrypt-to \
         are such keys"
    )]
    MixedRecipients,
    #[error("{}: {problem}", file.display())]
    KeyFile { file: PathBuf, problem: String },
    #[error("{name} is encrypted to {recipients}: name the file with the private key (--identity)")]
    Encrypted { name: String, recipients: Recipients },
    #[error("{name} is encrypted to {recipients}, and {} has no private key for it", file.display())]
    WrongKey { name: String, recipients: Recipients, file: PathBuf },
    #[error("{0}: this version cannot read it; use the one that has written it, or a later one")]
    Version(String),
}

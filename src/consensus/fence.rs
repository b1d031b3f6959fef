//! The data directories that must never serve again.
//!
//! A forced recovery ([`crate::force`]) declares nodes lost. If they return, they may be a majority of their own, and
//! could even adopt the region's next incarnation from another region. So every probe and every link carries the lost
//! directories, every node stores them, and one that finds its own among them *retires*: it stops, and does not start
//! again. A node also retires when it learns that it was removed, or that it stands in for a node of another region.
//!
//! The fence also has the region's highest incarnation, because a survivor's replicas may lag behind it.
//!
//! Invariant: a fence only grows.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use parking_lot::{Mutex, RwLock};
use prost::Message;
use tombolo_core::merkle::position_of;
use tombolo_files::{Access, if_found, replace_own};
use tombolo_proto::internal::v1 as pb;

use crate::group::Failures;

const FILE: &str = "fence";
/// Has the reason, as text.
const RETIRED_FILE: &str = "retired";
/// Calls between regions have the list in a header.
const LOST_MAX: usize = 256;

/// What this node knows of forced recoveries. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Fence(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    dir: PathBuf,
    own: u64,
    failures: Failures,
    known: RwLock<pb::Fence>,
    /// Locked while a file is written.
    writing: Mutex<()>,
}

impl Fence {
    /// Fails if the node has retired.
    pub(crate) fn open(
        dir: &Path,
        own_directory: &str,
        failures: Failures,
    ) -> Result<Self, String> {
        let (file, retired) = (dir.join(FILE), dir.join(RETIRED_FILE));
        if let Ok(reason) = fs::read_to_string(&retired) {
            return Err(format!("{reason} (recorded in {})", retired.display()));
        }
        let damaged = |error: &dyn std::fmt::Display| {
            format!("{}: {error}; delete it, and the other nodes will send it", file.display())
        };
        let stored = if_found(fs::read(&file)).map_err(|it| damaged(&it))?.unwrap_or_default();
        let known = pb::Fence::decode(&stored[..]).map_err(|it| damaged(&it))?.into();
        let (dir, own) = (dir.to_owned(), Self::mark_of(own_directory));
        Ok(Self(Arc::new(Inner { dir, own, failures, known, writing: Mutex::default() })))
    }

    /// What stands for a data directory in a fence. It differs from a region's founding id, which is public.
    pub fn mark_of(directory: &str) -> u64 {
        position_of(format!("lost {directory}").as_bytes())
    }

    pub fn current(&self) -> pb::Fence {
        self.0.known.read().clone()
    }

    /// Whether a data directory was declared lost.
    pub fn has(&self, directory: &str) -> bool {
        let lost = &self.0.known.read().lost_directories;
        !lost.is_empty() && lost.contains(&Self::mark_of(directory))
    }

    /// Adds what another node knows, durably. Blocks on the disk if that is news.
    ///
    /// # Errors
    /// If it cannot be stored, or this node is among the lost ones.
    pub fn join(&self, other: &pb::Fence) -> io::Result<()> {
        if other.lost_directories.contains(&self.0.own) {
            let reason = "this node was declared lost by `tombolo ctl shards recover`; to return, it \
                          needs an empty data directory and `--join`";
            self.retire(reason);
            return Err(io::Error::other(reason));
        }
        if self.joined(other).is_none() {
            return Ok(());
        }
        let _writing = self.0.writing.lock();
        let Some(joined) = self.joined(other) else { return Ok(()) };
        replace_own(&self.0.dir.join(FILE), &joined.encode_to_vec(), Access::Default)?;
        *self.0.known.write() = joined;
        Ok(())
    }

    /// Records that this region may have written in an incarnation. Blocks on the disk if that is news.
    ///
    /// # Errors
    /// If it cannot be stored.
    pub fn record_incarnation(&self, incarnation: u32) -> io::Result<()> {
        if incarnation == 1 {
            return Ok(());
        }
        self.join(&pb::Fence { incarnation, ..Default::default() })
    }

    /// `None` if `other` has nothing new.
    fn joined(&self, other: &pb::Fence) -> Option<pb::Fence> {
        let mut joined = self.current();
        joined.locks_resume_ms = joined.locks_resume_ms.max(other.locks_resume_ms);
        joined.incarnation = joined.incarnation.max(other.incarnation);
        for mark in &other.lost_directories {
            if joined.lost_directories.len() < LOST_MAX && !joined.lost_directories.contains(mark) {
                joined.lost_directories.push(*mark);
            }
        }
        Some(joined).filter(|it| *it != *self.0.known.read())
    }

    /// Whether this process has retired the node.
    pub fn has_retired(&self) -> bool {
        self.0.dir.join(RETIRED_FILE).exists()
    }

    /// Stops the node, and keeps it from starting again.
    pub(crate) fn retire(&self, reason: &str) {
        let (_writing, file) = (self.0.writing.lock(), self.0.dir.join(RETIRED_FILE));
        if !file.exists()
            && let Err(error) = replace_own(&file, reason.as_bytes(), Access::Default)
        {
            tracing::warn!(%error, "cannot record that this node must not start again");
        }
        self.0.failures.report(reason.to_owned());
    }
}

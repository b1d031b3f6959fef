//! The directory or object storage that holds backups.

use std::{
    fmt::Display,
    sync::atomic::{AtomicBool, Ordering},
    time::{Instant, SystemTime},
};

use bytes::Bytes;
use tombolo_text::Warning;

use crate::{
    BackupError,
    backup::begun_at,
    bucket::Bucket,
    directory::Directory,
    place::Place,
    store::{Notes, Object, Store, StoreError},
};

/// A place for backups. Credentials of an object storage come from the environment, as for its own
/// tools: `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_REGION`, `AWS_ENDPOINT`.
#[derive(Debug)]
pub struct Target {
    store: Box<dyn Store>,
    /// As the user has named it. It has no credentials.
    place: String,
    notes: Notes,
    /// A reading of the region's clock, and when it arrived.
    clock: Option<(SystemTime, Instant)>,
    has_damaged_chain: AtomicBool,
}

impl Target {
    /// Checks the name of a directory or a URL, and the settings of an object storage. Nothing is
    /// created or sent yet.
    ///
    /// # Errors
    /// If one of them is invalid.
    pub fn open(place: &str) -> Result<Self, BackupError> {
        Self::with_notes(place, Notes::default())
    }

    /// Like [`open`](Self::open), with a receiver for retries and warnings.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn with_notes(place: &str, notes: Notes) -> Result<Self, BackupError> {
        let store: Box<dyn Store> = match Place::parse(place).map_err(BackupError::Place)? {
            Place::Directory(path) => Box::new(Directory::new(path, notes.clone())),
            Place::Bucket(url) => Box::new(Bucket::open(&url, std::env::vars_os(), notes.clone())?),
        };
        Ok(Self::new(store, place, notes))
    }

    fn new(store: Box<dyn Store>, place: &str, notes: Notes) -> Self {
        Self { store, place: place.to_owned(), notes, clock: None, has_damaged_chain: false.into() }
    }

    /// A place in memory, for tests.
    #[cfg(test)]
    pub(crate) fn in_memory() -> Self {
        Self::new(Box::new(crate::memory::Memory::default()), "memory", Notes::default())
    }

    /// Dates new backups by the region's clock, which shows `now`. The clock of this machine may be wrong.
    pub fn set_time(&mut self, now: SystemTime) {
        self.clock = Some((now, Instant::now()));
    }

    /// The region's clock, if it was set.
    pub fn now(&self) -> SystemTime {
        self.clock.map_or_else(SystemTime::now, |(time, read)| time + read.elapsed())
    }

    /// Whether a reboot loses the backups.
    pub fn is_in_memory(&self) -> bool {
        self.store.is_in_memory()
    }

    pub(crate) fn place(&self) -> &str {
        &self.place
    }

    /// Tells the user something while the command continues.
    pub fn note(&self, note: &str) {
        self.notes.add(note);
    }

    /// Says that a chain is passed over. A command that needs the chain fails for lack of it.
    pub fn note_damaged_chain(&self, problem: impl Display) {
        self.has_damaged_chain.store(true, Ordering::Relaxed);
        self.note(&Warning::Finding.of(problem));
    }

    /// Whether [`Self::note_damaged_chain`] was called.
    pub fn has_damaged_chain(&self) -> bool {
        self.has_damaged_chain.load(Ordering::Relaxed)
    }

    /// Writes an object.
    pub(crate) async fn put(
        &self,
        object: &str,
        bytes: impl Into<Bytes>,
    ) -> Result<(), BackupError> {
        self.store.put(checked(object)?, bytes.into()).await.map_err(self.failure(object))
    }

    /// Writes an object, or returns false if it exists. In some places, concurrent calls all succeed.
    pub(crate) async fn create(
        &self,
        object: &str,
        bytes: impl Into<Bytes>,
    ) -> Result<bool, BackupError> {
        self.store.create(checked(object)?, bytes.into()).await.map_err(self.failure(object))
    }

    /// Reads an object of at most `limit` bytes; `None` if there is none.
    pub(crate) async fn get(&self, object: &str, limit: u64) -> Result<Option<Bytes>, BackupError> {
        self.store.get(checked(object)?, limit).await.map_err(self.failure(object))
    }

    /// The names of the backups, in order. Other folders are ignored.
    pub(crate) async fn folders(&self) -> Result<Vec<String>, BackupError> {
        self.folders_where(|name| begun_at(name).is_some()).await
    }

    pub(crate) async fn folders_where(
        &self,
        is_wanted: fn(&str) -> bool,
    ) -> Result<Vec<String>, BackupError> {
        let mut names = self.store.folders().await.map_err(self.failure(""))?;
        names.retain(|name| is_wanted(name));
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }

    /// The objects in a folder.
    pub(crate) async fn objects(&self, folder: &str) -> Result<Vec<Object>, BackupError> {
        self.store.objects(checked(folder)?).await.map_err(self.failure(folder))
    }

    /// Makes a folder durable, also what an interrupted attempt has written.
    pub(crate) async fn sync(&self, folder: &str) -> Result<(), BackupError> {
        self.store.sync(checked(folder)?).await.map_err(self.failure(folder))
    }

    /// Deletes an object, if it exists.
    pub(crate) async fn delete(&self, object: &str) -> Result<(), BackupError> {
        self.store.delete(checked(object)?).await.map_err(self.failure(object))
    }

    /// Frees what remains of a folder whose objects are deleted.
    pub(crate) async fn finish_deletion(&self, folder: &str) -> Result<(), BackupError> {
        self.store.finish_deletion(checked(folder)?).await;
        Ok(())
    }

    fn failure(&self, object: &str) -> impl FnOnce(StoreError) -> BackupError {
        move |source| {
            let object = if object.is_empty() || matches!(source, StoreError::NotADirectory) {
                self.place.clone()
            } else {
                format!("{}/{object}", self.place.trim_end_matches('/'))
            };
            BackupError::Store { object, source }
        }
    }
}

/// Whether a name stays inside the place.
pub(crate) fn is_inside(name: &str) -> bool {
    name.split('/').all(|part| !["", ".", ".."].contains(&part))
}

/// Names of parts come from the index of a backup.
fn checked(object: &str) -> Result<&str, BackupError> {
    if is_inside(object) {
        return Ok(object);
    }
    let problem = "this is not the name of an object in a backup".to_owned();
    Err(BackupError::Damaged { object: object.to_owned(), problem })
}

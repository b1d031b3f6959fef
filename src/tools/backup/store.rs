//! What backups need from a directory or a bucket.

use std::{fmt, sync::Arc, time::SystemTime};

use async_trait::async_trait;
use bytes::Bytes;

/// Named objects. A name consists of parts between slashes, none of which is empty, `.` or `..`.
#[async_trait]
pub(crate) trait Store: fmt::Debug + Send + Sync {
    /// Writes an object completely or not at all.
    async fn put(&self, object: &str, bytes: Bytes) -> Result<(), StoreError>;

    /// Like `put`, but returns false if the object exists. In some stores, several concurrent calls
    /// succeed.
    async fn create(&self, object: &str, bytes: Bytes) -> Result<bool, StoreError>;

    /// Reads an object of at most `limit` bytes; `None` if there is none.
    async fn get(&self, object: &str, limit: u64) -> Result<Option<Bytes>, StoreError>;

    /// The names of the folders at the top.
    async fn folders(&self) -> Result<Vec<String>, StoreError>;

    /// The objects at any depth of a folder.
    async fn objects(&self, folder: &str) -> Result<Vec<Object>, StoreError>;

    /// Deletes an object, if it exists.
    async fn delete(&self, object: &str) -> Result<(), StoreError>;

    /// Makes a folder durable, whoever has written its objects.
    async fn sync(&self, _folder: &str) -> Result<(), StoreError> {
        Ok(())
    }

    /// Whether a reboot loses the objects.
    fn is_in_memory(&self) -> bool {
        false
    }

    /// Frees what remains of a folder whose objects are deleted, or says that it cannot.
    async fn finish_deletion(&self, _folder: &str) {}
}

/// An object in a folder.
#[derive(Debug)]
pub(crate) struct Object {
    /// Its name in the folder.
    pub(crate) name: String,
    pub(crate) bytes: u64,
    pub(crate) modified: SystemTime,
}

/// Why a directory or a bucket has failed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("it is neither a directory nor a URL such as s3://bucket/folder")]
    NotADirectory,
    /// Permissions or a lock forbid the request.
    #[error("{0}")]
    Denied(String),
    /// The store did not respond in time, or was out of service.
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    Other(String),
}

/// Receives what the user should know while a command continues, one line per call.
#[derive(Clone)]
pub struct Notes(Arc<dyn Fn(&str) + Send + Sync>);

impl Notes {
    pub fn new(show: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self(Arc::new(show))
    }

    pub(crate) fn add(&self, note: &str) {
        (self.0)(&tombolo_text::printable(note));
    }
}

impl Default for Notes {
    /// Discards them.
    fn default() -> Self {
        Self::new(|_| {})
    }
}

impl fmt::Debug for Notes {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Notes")
    }
}

//! Backups in an object storage with the S3 API.
//!
//! `object_store` signs the requests and parses the responses. Its retries are off: they are silent, and
//! end three minutes after a request began, however slow the link is.
//!
//! Stores differ in what they demand and accept, and credentials may not allow asking them. So a write
//! adapts to the first refusal: see [`Bucket::write`].

mod http;
mod settings;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    ffi::OsString,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use object_store::{
    Error, GetOptions, ListResult, ObjectStore as _, ObjectStoreExt as _, ObjectStoreScheme,
    PutMode, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder, Checksum},
    list::{PaginatedListOptions, PaginatedListStore as _},
    path::Path,
};
use parking_lot::Mutex;
use tombolo_backoff::Backoff;
use url::Url;

use self::{
    http::{Connector, HttpFailure, ResponseLimit},
    settings::Settings,
};
use crate::{
    BackupError,
    store::{Notes, Object, Store, StoreError},
};

/// Attempts of a request that fails for a reason that may pass.
const ATTEMPTS: u32 = 8;
/// Doubles after each attempt, for 13 seconds in all.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
/// A page has up to 1,000 names.
const PAGES_MAX: usize = 10_000;

pub(crate) struct Bucket {
    builder: AmazonS3Builder,
    store: Mutex<AmazonS3>,
    root: Path,
    has_keys: bool,
    /// Whether the store has demanded checksums.
    sends_checksums: AtomicBool,
    /// Until the store has refused one.
    has_conditional_puts: AtomicBool,
    /// Whether the store has answered a deletion with a delete marker.
    keeps_versions: Arc<AtomicBool>,
    notes: Notes,
}

impl fmt::Debug for Bucket {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The builder has the secret key.
        out.debug_struct("Bucket").field("root", &self.root).finish_non_exhaustive()
    }
}

impl Bucket {
    /// Checks the settings in the environment `variables`. Sends nothing.
    pub(crate) fn open(
        url: &Url,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
        notes: Notes,
    ) -> Result<Self, BackupError> {
        let root = ObjectStoreScheme::parse(url).map_err(|it| BackupError::Place(it.to_string()));
        let (_, root) = root?;
        let settings = Settings::read(variables).map_err(BackupError::Settings)?;
        let keeps_versions = Arc::default();
        let connector = Connector { keeps_versions: Arc::clone(&keeps_versions) };
        let builder = (settings.builder.with_url(url.as_str()).with_http_connector(connector))
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            // Every store can delete a single object, and reports a refusal by its status.
            .with_disable_bulk_delete(true);
        let store = builder.clone().build();
        let store = store.map_err(|error| BackupError::Settings(error.to_string()))?;
        Ok(Self {
            builder,
            store: Mutex::new(store),
            root,
            has_keys: settings.has_keys,
            sends_checksums: AtomicBool::new(false),
            has_conditional_puts: AtomicBool::new(true),
            keeps_versions,
            notes,
        })
    }

    fn path(&self, object: &str) -> Path {
        object.split('/').fold(self.root.clone(), |path, part| path.join(part))
    }

    /// Repeats a request while its failure may pass, and reports each retry.
    async fn retry<T, F: Future<Output = Result<T, Error>>>(
        &self,
        path: &Path,
        request: impl Fn(AmazonS3) -> F,
    ) -> Result<T, Error> {
        let (mut attempt, mut backoff) = (1, Backoff::new(FIRST_PAUSE, Duration::MAX));
        loop {
            let store = self.store.lock().clone();
            let error = match request(store).await {
                Err(error) if attempt < ATTEMPTS => error,
                result => return result,
            };
            let Some(failure) = HttpFailure::of(&error).filter(|it| it.may_pass()) else {
                return Err(error);
            };
            attempt += 1;
            self.notes.add(&format!("/{path}: {failure}; attempt {attempt} of {ATTEMPTS} follows"));
            tokio::time::sleep(backoff.next_bound()).await;
        }
    }

    /// Writes an object, with a checksum if the store demands one, as it does with Object Lock.
    async fn write(&self, path: &Path, bytes: &Bytes, mode: &PutMode) -> Result<(), Error> {
        let put = |store: AmazonS3| async move {
            store.put_opts(path, bytes.clone().into(), mode.clone().into()).await.map(drop)
        };
        match self.retry(path, put).await {
            Err(error)
                if HttpFailure::of(&error).is_some_and(HttpFailure::demands_checksum)
                    && !self.sends_checksums.swap(true, Relaxed) =>
            {
                let builder = self.builder.clone().with_checksum_algorithm(Checksum::SHA256);
                *self.store.lock() = builder.build()?;
                self.retry(path, put).await
            }
            result => result,
        }
    }

    async fn list(&self, folder: &Path, is_deep: bool) -> Result<Vec<ListResult>, StoreError> {
        let prefix = (!folder.is_root()).then(|| format!("{folder}/"));
        let (prefix, mut pages, mut tokens) = (prefix.as_deref(), Vec::new(), BTreeSet::new());
        let delimiter = (!is_deep).then_some("/".into());
        let mut options = PaginatedListOptions { delimiter, ..PaginatedListOptions::default() };
        while pages.len() < PAGES_MAX {
            let list = |store: AmazonS3| {
                let options = options.clone();
                async move { store.list_paginated(prefix, options).await }
            };
            let page = self.retry(folder, list).await.map_err(|error| self.failure(&error))?;
            pages.push(page.result);
            match page.page_token.filter(|token| !token.is_empty()) {
                None => return Ok(pages),
                Some(token) if tokens.insert(token.clone()) => options.page_token = Some(token),
                Some(_) => break,
            }
        }
        Err(StoreError::Other(format!("the list does not end after {} pages", pages.len())))
    }

    fn failure(&self, error: &Error) -> StoreError {
        let failure = HttpFailure::of(error);
        let mut text = failure.map_or_else(|| error.to_string(), HttpFailure::to_string);
        if !self.has_keys {
            text += " (AWS_ACCESS_KEY_ID is not set, so the role of this machine or pod was tried)";
        }
        match failure {
            Some(failure) if failure.is_denial() => StoreError::Denied(text),
            Some(failure) if failure.may_pass() => {
                StoreError::Unavailable(format!("{text}; gave up after {ATTEMPTS} attempts"))
            }
            _ => StoreError::Other(text),
        }
    }
}

#[async_trait]
impl Store for Bucket {
    async fn put(&self, object: &str, bytes: Bytes) -> Result<(), StoreError> {
        let written = self.write(&self.path(object), &bytes, &PutMode::Overwrite).await;
        written.map_err(|error| self.failure(&error))
    }

    async fn create(&self, object: &str, bytes: Bytes) -> Result<bool, StoreError> {
        let path = &self.path(object);
        // Some stores accept the condition of a put, and ignore it.
        match self.retry(path, |store| async move { store.head(path).await }).await {
            Ok(_) => return Ok(false),
            Err(Error::NotFound { .. }) => {}
            Err(error) => return Err(self.failure(&error)),
        }
        if self.has_conditional_puts.load(Relaxed) {
            match self.write(path, &bytes, &PutMode::Create).await {
                Ok(()) => return Ok(true),
                Err(Error::AlreadyExists { .. }) => return Ok(false),
                // `AWS_CONDITIONAL_PUT=disabled`.
                Err(Error::NotImplemented { .. }) => {}
                Err(error) if HttpFailure::of(&error).is_some_and(HttpFailure::is_unsupported) => {}
                Err(error) => return Err(self.failure(&error)),
            }
        }
        self.put(object, bytes).await?;
        self.has_conditional_puts.store(false, Relaxed);
        Ok(true)
    }

    async fn get(&self, object: &str, limit: u64) -> Result<Option<Bytes>, StoreError> {
        let path = &self.path(object);
        let get = |store: AmazonS3| async move {
            let mut options = GetOptions::default();
            options.extensions.insert(ResponseLimit(limit));
            store.get_opts(path, options).await?.bytes().await
        };
        match self.retry(path, get).await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failure(&error)),
        }
    }

    async fn folders(&self) -> Result<Vec<String>, StoreError> {
        let pages = self.list(&self.root, false).await?;
        let folders = pages.iter().flat_map(|page| &page.common_prefixes);
        Ok(folders.filter_map(|path| path.filename().map(str::to_owned)).collect())
    }

    async fn objects(&self, folder: &str) -> Result<Vec<Object>, StoreError> {
        let path = self.path(folder);
        let (pages, prefix) = (self.list(&path, true).await?, format!("{path}/"));
        // Some stores list the folder itself, too.
        let objects = pages.into_iter().flat_map(|page| page.objects).filter_map(|object| {
            let name = object.location.as_ref().strip_prefix(&prefix)?.to_owned();
            Some(Object { name, bytes: object.size, modified: object.last_modified.into() })
        });
        Ok(objects.collect())
    }

    async fn delete(&self, object: &str) -> Result<(), StoreError> {
        let path = &self.path(object);
        match self.retry(path, |store| async move { store.delete(path).await }).await {
            Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failure(&error)),
        }
    }

    async fn finish_deletion(&self, folder: &str) {
        if self.keeps_versions.load(Relaxed) {
            self.notes.add(&format!(
                "the bucket keeps versions: {folder} is hidden, but takes space until a lifecycle \
                 rule removes noncurrent versions"
            ));
        }
    }
}

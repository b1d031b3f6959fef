//! A store for tests. Like a bucket without conditional puts, it cannot create an object atomically.

use std::{collections::BTreeMap, task::Poll, time::SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::store::{Object, Store, StoreError};

#[derive(Debug, Default)]
pub(crate) struct Memory(Mutex<BTreeMap<String, (Bytes, SystemTime)>>);

/// Lets concurrent calls interleave.
async fn pause() {
    let mut has_paused = false;
    std::future::poll_fn(|context| {
        context.waker().wake_by_ref();
        if std::mem::replace(&mut has_paused, true) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

#[async_trait]
impl Store for Memory {
    async fn put(&self, object: &str, bytes: Bytes) -> Result<(), StoreError> {
        pause().await;
        self.0.lock().insert(object.to_owned(), (bytes, SystemTime::now()));
        Ok(())
    }

    async fn create(&self, object: &str, bytes: Bytes) -> Result<bool, StoreError> {
        if self.0.lock().contains_key(object) {
            return Ok(false);
        }
        self.put(object, bytes).await.map(|()| true)
    }

    async fn get(&self, object: &str, _: u64) -> Result<Option<Bytes>, StoreError> {
        Ok(self.0.lock().get(object).map(|(bytes, _)| bytes.clone()))
    }

    async fn folders(&self) -> Result<Vec<String>, StoreError> {
        let folder = |name: &String| Some(name.split_once('/')?.0.to_owned());
        Ok(self.0.lock().keys().filter_map(folder).collect())
    }

    async fn objects(&self, folder: &str) -> Result<Vec<Object>, StoreError> {
        let (objects, prefix) = (self.0.lock(), format!("{folder}/"));
        let found = objects.iter().filter_map(|(name, (bytes, modified))| {
            let name = name.strip_prefix(&prefix)?.to_owned();
            Some(Object { name, bytes: bytes.len() as u64, modified: *modified })
        });
        Ok(found.collect())
    }

    async fn delete(&self, object: &str) -> Result<(), StoreError> {
        self.0.lock().remove(object);
        Ok(())
    }
}

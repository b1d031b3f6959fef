//! Writes the history of a run, and assigns time and order to its events.

use anyhow::Context;
use serde_json::Value;
use std::fs::File;
use std::io::BufWriter;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;
use tombolo_jepsen_history::{Details, Event, History, Kind, Process, Writer};

/// Records events in a file and in memory.
#[derive(Debug)]
pub(crate) struct Recorder {
    started: Instant,
    next_process: AtomicU64,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    writer: Writer<BufWriter<File>>,
    history: History,
    error: Option<std::io::Error>,
}

/// The operation of an event.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) f: &'static str,
    pub(crate) key: String,
    pub(crate) value: Value,
}

impl Recorder {
    pub(crate) fn create(path: &Path) -> anyhow::Result<Self> {
        let file = File::create(path).with_context(|| path.display().to_string())?;
        let writer = Writer::new(BufWriter::new(file));
        let inner = Inner { writer, history: History::default(), error: None };
        let next_process = AtomicU64::new(0);
        Ok(Self { started: Instant::now(), next_process, inner: Mutex::new(inner) })
    }

    /// Returns a new process number.
    pub(crate) fn new_process(&self) -> u64 {
        self.next_process.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the time since the start of the run, in milliseconds.
    pub(crate) fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Records an event of an operation: before its request is sent, or after its response.
    pub(crate) fn record_operation(
        &self,
        process: u64,
        kind: Kind,
        op: &Operation,
        details: Details,
    ) {
        let key = Some(op.key.clone());
        self.append(Process::Client(process), kind, op.f, key, op.value.clone(), details);
    }

    /// Records a fault, or another event that is no operation of a client.
    pub(crate) fn record_fault(&self, f: &str, value: Value) {
        self.append(Process::Nemesis, Kind::Info, f, None, value, Details::default());
    }

    /// Returns the number of operations that have failed with this error.
    pub(crate) fn error_count(&self, error: &str) -> usize {
        let events = &self.lock().history.events;
        events.iter().filter(|event| event.details.error.as_deref() == Some(error)).count()
    }

    /// Returns all events so far, after writing them to the file.
    pub(crate) fn history(&self) -> anyhow::Result<History> {
        let mut inner = self.lock();
        inner.writer.flush().context("writing the history")?;
        if let Some(error) = inner.error.take() {
            return Err(error).context("writing the history");
        }
        Ok(inner.history.clone())
    }

    fn append(
        &self,
        process: Process,
        kind: Kind,
        f: &str,
        key: Option<String>,
        value: Value,
        details: Details,
    ) {
        let mut inner = self.lock();
        // Read under the lock, so that times match the order of the events.
        let time = u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let mut event = Event { index: 0, time, process, kind, f: f.into(), key, value, details };
        if let Err(error) = inner.writer.append(&mut event) {
            inner.error.get_or_insert(error);
        }
        inner.history.events.push(event);
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // No code panics while holding the lock.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

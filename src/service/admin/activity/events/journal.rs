//! The latest events that this node has seen, and their file.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use prost::Message as _;
use tombolo_core::NodeId;
use tombolo_encryption::{SmallFile, SmallFiles};
use tombolo_proto::v1::{ClusterEvent, ListEventsResponse};
use tombolo_tasks::Worker;

use super::event;

const FILE: SmallFile = SmallFile::Events;
/// For each kind, so that a storm of elections does not displace its cause.
const EVENTS_MAX: usize = 200;
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct Journal {
    files: SmallFiles,
    node: NodeId,
    /// By kind, oldest first.
    events: Mutex<BTreeMap<String, VecDeque<ClusterEvent>>>,
    is_unsaved: AtomicBool,
}

impl Journal {
    /// Reads the file, and records the node's start. Nothing depends on the file, so a damaged one is ignored.
    pub(crate) fn open(files: SmallFiles, node: NodeId) -> Self {
        let journal =
            Self { files, node, events: Mutex::default(), is_unsaved: AtomicBool::new(false) };
        let decode = |it: Vec<u8>| ListEventsResponse::decode(&*it).map_err(io::Error::other);
        match journal.files.read(FILE).and_then(decode) {
            Ok(stored) => stored.events.into_iter().for_each(|it| journal.record(it)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tombolo_log::warn!(%error, file = %journal.files.path(FILE).display(), "ignoring the stored events")
            }
        }
        journal.record_own(concat!("started with version ", env!("CARGO_PKG_VERSION")));
        journal
    }

    fn record_own(&self, what: &str) {
        let text = format!("node {} {what}", self.node);
        self.record(ClusterEvent { node_id: self.node.0, ..event("node", "", "", text) });
    }

    /// Adds an event, which happens now unless it has a time.
    pub(super) fn record(&self, mut event: ClusterEvent) {
        event.time.get_or_insert_with(|| {
            // Callers pass times back, and many languages have no nanoseconds.
            let now = prost_types::Timestamp::from(SystemTime::now());
            prost_types::Timestamp { nanos: now.nanos / 1000 * 1000, ..now }
        });
        event.reporter_node_id = self.node.0;
        let mut all = self.events.lock();
        let events = all.entry(event.kind.clone()).or_default();
        if events.len() == EVENTS_MAX {
            events.pop_front();
        }
        events.push_back(event);
        self.is_unsaved.store(true, Ordering::Relaxed);
    }

    /// The events of these kinds, or of all.
    pub(crate) fn events(&self, kinds: &[String]) -> Vec<ClusterEvent> {
        let all = self.events.lock();
        let wanted = all.iter().filter(|(kind, _)| kinds.is_empty() || kinds.contains(kind));
        wanted.flat_map(|(_, events)| events).cloned().collect()
    }

    /// Writes the file after changes, and for the last time when `worker` ends.
    pub(crate) async fn keep_stored(self: Arc<Self>, worker: Worker) {
        let mut worker = worker.after(SAVE_INTERVAL).every(SAVE_INTERVAL);
        while let Some(pass) = worker.next_pass().await {
            pass.check("store the events", self.save().await);
        }
        self.record_own("stopped");
        if let Err(error) = self.save().await {
            tombolo_log::warn!(%error, "cannot store the events");
        }
    }

    async fn save(&self) -> io::Result<()> {
        if !self.is_unsaved.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        let stored = ListEventsResponse { events: self.events(&[]), ..Default::default() };
        let files = self.files.clone();
        let write = move || files.write(FILE, &stored.encode_to_vec());
        let written = tombolo_tasks::try_blocking(write).await.map_err(io::Error::other).flatten();
        written.inspect_err(|_| self.is_unsaved.store(true, Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_file_is_ignored_and_one_kind_displaces_no_other() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE.name()), "damaged").unwrap();
        let journal = Journal::open(SmallFiles::new(dir.path(), None), NodeId(1));
        (0..1000).for_each(|term| journal.record(event("election", term, "", String::new())));
        assert_eq!(journal.events(&[]).len(), EVENTS_MAX + 1);
        assert_eq!(journal.events(&["node".to_owned()]).len(), 1);
    }
}

//! The thread that writes the log.

use std::{
    io,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use tokio::sync::oneshot;

use crate::{
    chain::Head,
    config::AuditConfig,
    denials::Denials,
    files::Files,
    line::{Event, Line},
    log::{AuditError, Shared},
    queue::{Batch, Entry},
};

/// Events without a waiting sender are written at this interval.
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval of the log lines that show the head.
const HEAD_INTERVAL: Duration = Duration::from_secs(3600);

pub(crate) struct Writer {
    shared: Arc<Shared>,
    dir: PathBuf,
    node: String,
    config: AuditConfig,
    /// `None` until the log could be opened.
    files: Option<Files>,
    denials: Denials,
    /// Lost events that the log does not mention yet.
    lost: u64,
    is_failing: bool,
    /// The head that was last logged, and when.
    logged: Option<(Head, Instant)>,
}

impl Writer {
    pub(crate) fn new(
        shared: Arc<Shared>,
        dir: PathBuf,
        node: String,
        config: AuditConfig,
    ) -> Self {
        let (files, denials, logged) = (None, Denials::default(), None);
        Self { shared, dir, node, config, files, denials, lost: 0, is_failing: false, logged }
    }

    /// Writes until the queue is closed.
    pub(crate) fn run(mut self) {
        loop {
            let Batch { entries, lost, is_closed, .. } = self.shared.queue.take(INTERVAL);
            self.lost += lost;
            self.process(entries, is_closed);
            self.log_head(is_closed);
            if is_closed {
                return;
            }
        }
    }

    fn process(&mut self, entries: Vec<(SystemTime, Entry)>, is_last: bool) {
        let (mut events, mut replies) = (Vec::with_capacity(entries.len()), Vec::new());
        for (time, entry) in entries {
            match entry {
                Entry::Plain(event) => events.push((time, event)),
                Entry::Denial(event) => self.denials.add(time, event),
                Entry::Urgent(event, reply) => {
                    replies.push((events.len() as u64, reply));
                    events.push((time, event));
                }
            }
        }
        events.extend(self.denials.take(is_last));
        let count = |(_, event): &(SystemTime, Event)| event.count.unwrap_or(1);
        let unconfirmed = events.iter().map(count).sum::<u64>() - replies.len() as u64;
        let written = self.write(events);
        if let Err(error) = &written {
            self.lost += unconfirmed;
            self.shared.counters.lost.inc_by(unconfirmed);
            self.shared.counters.failures.inc();
            if !self.is_failing {
                tracing::error!(%error, dir = %self.dir.display(), "cannot write the audit log");
            }
        } else if self.is_failing {
            tracing::info!("the audit log is written again");
        }
        self.is_failing = written.is_err();
        reply_all(replies, written);
    }

    /// Appends a line for each event and returns the number of the first one. On error, there is no
    /// line for any of them.
    fn write(&mut self, events: Vec<(SystemTime, Event)>) -> io::Result<u64> {
        let files = match &mut self.files {
            Some(files) => files,
            None => self.files.insert(Files::open(&self.dir, &self.config)?),
        };
        let now = SystemTime::now();
        files.rotate(now)?;
        let (old, expired) = (files.head(), files.expired(now));
        let lost = (0 < self.lost)
            .then(|| Event { count: Some(self.lost), ..Event::of_node("EventsLost") });
        let deleted = expired
            .map(|last| Event { deleted_through: Some(last), ..Event::of_node("LinesDeleted") });
        let own = [lost, deleted].into_iter().flatten().map(|event| (now, event));
        let (mut lines, mut head) = (Vec::new(), old);
        for (time, event) in events.into_iter().chain(own) {
            head = Line::append(&mut lines, head, time, &self.node, event);
        }
        if !lines.is_empty() {
            files.append(&lines, head)?;
        }
        if let Some(last) = expired {
            files.delete_through(last);
        }
        self.lost = 0;
        *self.shared.head.lock() = head;
        self.shared.counters.lines.inc_by(head.seq - old.seq);
        self.shared.counters.bytes.inc_by(lines.len() as u64);
        Ok(old.seq.saturating_add(1))
    }

    /// Logs the head, so that it is also where the node's log is collected.
    fn log_head(&mut self, is_last: bool) {
        let head = *self.shared.head.lock();
        let is_due = match self.logged {
            Some((logged, at)) => logged != head && (is_last || HEAD_INTERVAL <= at.elapsed()),
            None => head != Head::START,
        };
        if is_due {
            tracing::info!(%head, "audit log head");
            self.logged = Some((head, Instant::now()));
        }
    }
}

type Reply = oneshot::Sender<Result<u64, AuditError>>;

/// Tells the senders of urgent events their lines. Each reply has its position in the batch.
fn reply_all(replies: Vec<(u64, Reply)>, written: io::Result<u64>) {
    let written = written.map_err(|error| AuditError::Write(error.to_string()));
    for (position, reply) in replies {
        // The caller may have stopped waiting.
        reply.send(written.clone().map(|first| first.saturating_add(position))).ok();
    }
}

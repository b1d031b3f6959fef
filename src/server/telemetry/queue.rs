//! The lines of the log on their way to standard error.
//!
//! One thread writes them, and it is the only one that ever waits for the reader. If the queue is
//! full, new lines are dropped and counted.

use std::{
    collections::VecDeque,
    io::{self, Write},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tombolo_service::metrics::count_dropped_log_line;
use tracing_subscriber::fmt::MakeWriter;

const BYTES_MAX: usize = 1 << 20;
/// How long the process waits for the reader before it exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Accepts lines without waiting. Cheap to clone.
#[derive(Clone, Default)]
pub struct LogQueue(Arc<(Mutex<State>, Condvar)>);

#[derive(Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    /// Of these lines, and of the one that is being written.
    bytes: usize,
    /// Dropped lines that the log has not reported yet.
    dropped: u64,
}

/// Waits a short time for the remaining lines when it is dropped, also after a panic.
#[must_use]
pub struct FlushGuard(LogQueue);

impl LogQueue {
    /// Starts the thread that writes to `out`. It runs until the process exits.
    #[expect(clippy::disallowed_methods, reason = "it belongs to the process, not to a node")]
    pub fn start(out: impl Write + Send + 'static) -> io::Result<(Self, FlushGuard)> {
        let queue = Self::default();
        let writer = queue.clone();
        std::thread::Builder::new().name("log".to_owned()).spawn(move || writer.write_to(out))?;
        Ok((queue.clone(), FlushGuard(queue)))
    }

    /// Adds a line, or drops it if the queue is full.
    pub fn push(&self, line: &[u8]) {
        self.push_within(line, BYTES_MAX);
    }

    /// Adds the reason for which the process exits, even if the queue is full.
    pub fn push_last(&self, line: &[u8]) {
        self.push_within(line, usize::MAX);
    }

    fn push_within(&self, line: &[u8], bytes_max: usize) {
        let mut state = self.state();
        if bytes_max < state.bytes + line.len() {
            state.dropped += 1;
            return count_dropped_log_line();
        }
        state.bytes += line.len();
        state.lines.push_back(line.to_vec());
        self.changed().notify_all();
    }

    fn write_to(&self, mut out: impl Write) {
        loop {
            let line = {
                let state = self.changed().wait_while(self.state(), |it| it.lines.is_empty());
                state.unwrap_or_else(PoisonError::into_inner).lines.pop_front().unwrap_or_default()
            };
            if out.write_all(&line).is_err() {
                count_dropped_log_line();
            }
            let mut state = self.state();
            state.bytes -= line.len();
            if state.lines.is_empty() {
                self.changed().notify_all();
                let lines = std::mem::take(&mut state.dropped);
                drop(state);
                if lines > 0 {
                    tracing::warn!(lines, "log lines were dropped: standard error was not read");
                }
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn changed(&self) -> &Condvar {
        &self.0.1
    }
}

impl Drop for FlushGuard {
    fn drop(&mut self) {
        let queue = &self.0;
        drop(queue.changed().wait_timeout_while(queue.state(), FLUSH_TIMEOUT, |it| it.bytes > 0));
    }
}

/// The subscriber writes each line with one call.
impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogQueue {
    type Writer = &'a Self;

    fn make_writer(&'a self) -> &'a Self {
        self
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn a_reader_that_pauses_gets_the_first_lines_whole_and_the_last_one() {
        const LINES: usize = 3000;
        let (reader, writer) = io::pipe().unwrap();
        let (queue, _flushed) = LogQueue::start(writer).unwrap();
        for number in 0..LINES {
            queue.push(format!("{number:0999}\n").as_bytes());
        }
        let dropped = usize::try_from(queue.state().dropped).unwrap();
        queue.push_last(format!("{:1999}\n", "last").as_bytes());

        let lines = BufReader::new(reader).lines().map(Result::unwrap);
        let numbers: Vec<usize> =
            lines.take_while(|it| !it.starts_with("last")).map(|it| it.parse().unwrap()).collect();
        assert!(dropped > 0 && numbers.is_sorted() && numbers[0] == 0);
        assert_eq!(numbers.len() + dropped, LINES);
    }
}

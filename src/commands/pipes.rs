//! Standard streams that do not keep a command from reacting to a signal.
//!
//! A read or write of a pipe waits for the other end, and cannot be cancelled. So a thread does it.
//! The command waits for that thread without a limit before a signal, and for a short time after it.
//!
//! Invariant: no control character reaches standard error, or a standard output that is a terminal.

mod terminal;

use std::{
    io::{self, IsTerminal as _, Read, Write},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    time::{Duration, Instant},
};

use futures::future::select_all;
use tokio::signal::unix::{Signal, SignalKind, signal};

pub(crate) use self::terminal::without_controls;

/// How long a command waits for each stream after a signal, in total.
const PATIENCE: Duration = Duration::from_secs(1);
/// How often a command that waits looks for a signal.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
const READ_BYTES_MAX: usize = 64 << 10;

/// The standard streams of this process. Cheap to clone.
#[derive(Clone, Default)]
pub struct Pipes {
    has_signal: Arc<AtomicBool>,
}

/// The error of a stream for which the command no longer waits.
#[derive(Debug, thiserror::Error)]
#[error("interrupted")]
struct Abandoned;

/// Whether a stream has failed because of a signal.
pub(crate) fn is_abandoned(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|error| error.is::<Abandoned>())
}

impl Pipes {
    /// Installs handlers for these signals. The result waits for one of them, and then limits the time
    /// for the streams. It must run in a task of its own, because a command that waits blocks its task.
    pub fn listen(&self, kinds: &[SignalKind]) -> impl Future<Output = ()> + Send + use<> {
        // Without a handler, the signal terminates the process.
        let mut signals: Vec<Signal> = kinds.iter().filter_map(|it| signal(*it).ok()).collect();
        let has_signal = Arc::clone(&self.has_signal);
        async move {
            if signals.is_empty() {
                return std::future::pending().await;
            }
            let next: Vec<_> = signals.iter_mut().map(|signal| Box::pin(signal.recv())).collect();
            select_all(next).await;
            has_signal.store(true, Ordering::Relaxed);
        }
    }

    /// Standard output, for data: a write that is given up fails, and so does every later call.
    pub fn data(&self) -> impl Write + Send + use<> {
        Output { worker: self.worker(), write: write_to_stdout, is_optional: false }
    }

    /// Standard output, for messages: a write that is given up counts as done.
    pub fn messages(&self) -> impl Write + Send + use<> {
        Output { worker: self.worker(), write: write_to_stdout, is_optional: true }
    }

    /// Standard error: a write that is given up counts as done.
    pub fn errors(&self) -> impl Write + Send + use<> {
        let write = |bytes: &[u8]| io::stderr().write_all(&without_controls(bytes));
        Output { worker: self.worker(), write, is_optional: true }
    }

    /// Standard input: a read that is given up fails.
    pub(crate) fn input(&self) -> impl Read + Send + use<> {
        Input(self.worker())
    }

    fn worker(&self) -> Worker {
        Worker { pipes: self.clone(), thread: None, patience: PATIENCE, is_abandoned: false }
    }
}

fn write_to_stdout(bytes: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    let shown = if out.is_terminal() { without_controls(bytes) } else { bytes.into() };
    out.write_all(&shown)?;
    out.flush()
}

/// A read or write.
type Job = Box<dyn FnOnce() -> Outcome + Send>;
/// The bytes that a job has read.
type Outcome = io::Result<Vec<u8>>;

/// Runs the reads or writes of one stream.
struct Worker {
    pipes: Pipes,
    /// Started on first use.
    thread: Option<(Sender<Job>, Receiver<Outcome>)>,
    /// What is left of [`PATIENCE`].
    patience: Duration,
    is_abandoned: bool,
}

impl Worker {
    fn check(&self) -> io::Result<()> {
        if self.is_abandoned { Err(io::Error::other(Abandoned)) } else { Ok(()) }
    }

    fn run(&mut self, job: Job) -> io::Result<Vec<u8>> {
        self.check()?;
        let (jobs, results) = match &mut self.thread {
            Some(thread) => thread,
            none @ None => {
                let ((jobs, queue), (done, results)) = (mpsc::channel::<Job>(), mpsc::channel());
                let run = move || queue.into_iter().try_for_each(|job| done.send(job()));
                std::thread::Builder::new().name("pipe".to_owned()).spawn(run)?;
                none.insert((jobs, results))
            }
        };
        // If the thread has ended, there is no result either.
        jobs.send(job).ok();
        while !self.patience.is_zero() {
            let since = self.pipes.has_signal.load(Ordering::Relaxed).then(Instant::now);
            let result = results.recv_timeout(CHECK_INTERVAL);
            if let Some(since) = since {
                self.patience = self.patience.saturating_sub(since.elapsed());
            }
            match result {
                Ok(result) => return result,
                Err(RecvTimeoutError::Timeout) => {}
                Err(error @ RecvTimeoutError::Disconnected) => return Err(io::Error::other(error)),
            }
        }
        self.is_abandoned = true;
        Err(io::Error::other(Abandoned))
    }
}

struct Output {
    worker: Worker,
    write: fn(&[u8]) -> io::Result<()>,
    /// Whether the command continues without this output.
    is_optional: bool,
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (write, copy) = (self.write, bytes.to_vec());
        match self.worker.run(Box::new(move || write(&copy).map(|()| Vec::new()))) {
            Err(error) if !(self.is_optional && is_abandoned(&error)) => Err(error),
            Ok(_) | Err(_) => Ok(bytes.len()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.is_optional { Ok(()) } else { self.worker.check() }
    }
}

struct Input(Worker);

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut bytes = vec![0; buffer.len().min(READ_BYTES_MAX)];
        let bytes = self.0.run(Box::new(move || {
            let length = io::stdin().read(&mut bytes)?;
            bytes.truncate(length);
            Ok(bytes)
        }))?;
        buffer[..bytes.len()].copy_from_slice(&bytes);
        Ok(bytes.len())
    }
}

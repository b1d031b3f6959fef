//! The signals that `lock` handles.

use crate::processes::{Process, send};
use futures::future::select_all;
use rustix::process::{Signal, getpid};
use std::io;
use std::ops::RangeInclusive;
use tokio::signal::unix::{self, SignalKind};

const STANDARD: RangeInclusive<i32> = 1..=31;
const REAL_TIME: RangeInclusive<i32> = 34..=64;
/// With these, a terminal stops a process group.
const JOB_CONTROL: [Signal; 3] = [Signal::TSTP, Signal::TTIN, Signal::TTOU];
/// These cannot be handled, report a fault of this process, or do not end it.
const UNHANDLED: [Signal; 12] = [
    Signal::KILL,
    Signal::STOP,
    Signal::BUS,
    Signal::FPE,
    Signal::ILL,
    Signal::SEGV,
    Signal::SYS,
    Signal::TRAP,
    Signal::CONT,
    Signal::PIPE,
    Signal::URG,
    Signal::WINCH,
];

/// Handlers for the signals that would end this process, and for SIGCHLD.
pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub(super) fn listen() -> io::Result<Self> {
        discard(REAL_TIME);
        let named = not_ignored(STANDARD).filter_map(Signal::from_named_raw);
        let forwarded = named.filter(|it| {
            !UNHANDLED.contains(it) && !JOB_CONTROL.contains(it) && *it != Signal::CHILD
        });
        let listen = |it: Signal| Ok((it, unix::signal(SignalKind::from_raw(it.as_raw()))?));
        forwarded.chain([Signal::CHILD]).map(listen).collect::<io::Result<_>>().map(Self)
    }

    /// Cancel safe.
    pub(super) async fn next(&mut self) -> Signal {
        let next = self.0.iter_mut().map(|(signal, handler)| {
            Box::pin(async move {
                handler.recv().await;
                *signal
            })
        });
        select_all(next).await.0
    }

    /// The next signal other than SIGCHLD. Cancel safe.
    pub(super) async fn next_fatal(&mut self) -> Signal {
        loop {
            let signal = self.next().await;
            if signal != Signal::CHILD {
                return signal;
            }
        }
    }
}

/// Ends this process by SIGINT. Returns if it is the first of a container, which the system protects.
#[expect(unsafe_code, reason = "tokio cannot remove a handler")]
pub(super) fn raise_interrupt() {
    // SAFETY: the default action runs no code of this process.
    unsafe { libc::signal(libc::SIGINT, libc::SIG_DFL) };
    send(Signal::INT, [getpid()]);
}

/// Keeps this process running when Ctrl-Z stops its group.
pub(super) fn discard_job_control() {
    discard(JOB_CONTROL.into_iter().map(Signal::as_raw));
}

/// Installs handlers that do nothing, which a command does not inherit.
fn discard(numbers: impl Iterator<Item = i32>) {
    for number in not_ignored(numbers) {
        // The handler outlasts its stream. The system may lack the signal.
        unix::signal(SignalKind::from_raw(number)).ok();
    }
}

/// With a handler, the command would not inherit that a signal is ignored, as under `nohup`.
fn not_ignored(numbers: impl Iterator<Item = i32>) -> impl Iterator<Item = i32> {
    let ignored = Process::read(getpid()).map_or(0, |this| this.ignored_signals);
    numbers.filter(move |number| (ignored >> (number - 1)) & 1 == 0)
}

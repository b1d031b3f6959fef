//! Why a run cannot continue.

use std::{io, time::Duration};

use nix::errno::Errno;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A world cannot be used after any of these but [`TimedOut`](Self::TimedOut).
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{thread} has called {call}, which the scheduler does not support")]
    UnknownCall { thread: String, call: String },
    #[error("{thread} blocks in {call}, where the scheduler cannot switch threads")]
    Blocked { thread: String, call: String },
    #[error("{thread} has computed for {:?} without a system call", crate::watchdog::SPIN_MAX)]
    Spinning { thread: String },
    #[error("a program should start on the host `{0}`, which does not exist")]
    UnknownHost(String),
    #[error("the process still runs after {0:?} of virtual time")]
    TimedOut(Duration),
    #[error("the virtual clock ends after {:?}", crate::clock::END)]
    EndOfTime,
    #[error("this machine cannot run programs in virtual time: {0}")]
    Unavailable(String),
    #[error("the scheduler has failed: {0}")]
    System(#[from] io::Error),
}

impl From<Errno> for Error {
    fn from(errno: Errno) -> Self {
        Self::System(errno.into())
    }
}

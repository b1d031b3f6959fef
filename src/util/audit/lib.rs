//! The audit log of a node: who changed its cluster, and who was refused.
//!
//! [`AuditLog`] appends one JSON line per [`Event`] to the files in `DATA_DIR/audit`. Each line has
//! the hash of the line before it, so [`verify()`] finds lines that were edited, moved or removed.
//! The last line has no successor that vouches for it. Therefore [`AuditLog::head`] identifies it,
//! to be recorded where an intruder cannot change it.
//!
//! Invariants:
//! * A call that needs its line waits until the line is on disk. Other calls never wait, and the log
//!   says how many of their lines were lost.
//! * One thread writes. It appends all waiting lines with one sync, or none of them.
//! * Lines never contain keys, values or secrets.
//!
//! Not here: which calls are recorded (`tombolo-service`).

mod chain;
mod config;
mod denials;
mod files;
mod line;
mod log;
mod metrics;
mod queue;
mod verify;
mod writer;

pub use chain::Head;
pub use config::AuditConfig;
pub use line::{Event, Line};
pub use log::{AuditError, AuditLog};
pub use verify::{Place, Problem, ProblemKind, Report, read, verify};

//! Checkers, which verify the database's guarantees in a history. They are pure functions.
//!
//! The verdict is `valid`, `invalid`, or `unknown` if a checker gave up or the history lacks data.
//! Only `valid` is a success.
//!
//! Invariants:
//! * An indeterminate operation (`info`) may take effect at any time after its call, or never. No
//!   checker rejects a history that such operations can explain.
//! * Every `invalid` has a finding with keys and times, so that it can be investigated.
//!
//! Each checker is tested with histories of a correct database, which must pass, and with corrupted
//! ones, which must not (`testing`).
//!
//! Not here: the format of histories (`tombolo-jepsen-history`), whether the planned faults were
//! injected (the harness).

mod bank;
mod document;
mod lists;
mod lock;
mod op;
mod recovery;
mod register;
mod report;
mod revision;
mod session;
mod set;
mod sink;
mod stock;
#[cfg(test)]
mod testing;
mod undo;
mod wgl;

pub use bank::check_banks;
pub use document::check_documents;
pub use lists::check_lists;
pub use lock::check_locks;
pub use op::{MalformedHistory, Op, Outcome, pair};
pub use recovery::{Counts, Holding, Observation, check_recoveries};
pub use register::check_registers;
pub use report::{Finding, FindingKind, Report, Verdict};
pub use session::check_sessions;
pub use set::check_sets;
pub use sink::{DELIVER, Delivered, Delivery, PEOPLE, check_deliveries, copy_of_people};
pub use stock::check_stock;
pub use undo::{Contents, Phase, Table, UNDO_STATISTICS, UndoEvent, View, check_undos};
pub use wgl::{Action, Call, CheckResult, STEPS_MAX, check_calls};

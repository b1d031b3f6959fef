//! Tests that need separate processes: for SIGKILL, the memory use of a server, and the tour.

pub(crate) mod backups;
mod clones;
mod disks;
pub(crate) mod everyday;
mod moves;
mod nodes;
mod object_storage;
mod overload;
mod pipes;
mod retries;
mod secrets;
mod seeding;
mod stopped;
mod tour;
mod waiting;
mod watchers;

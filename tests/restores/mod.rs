//! Backups, restores and undo.

mod backups;
mod restore_as;
mod undo;

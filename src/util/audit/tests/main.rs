//! The audit log on a real disk.

mod full_disk;
mod log;

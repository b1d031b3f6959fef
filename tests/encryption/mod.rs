//! Nodes that encrypt their files.

mod backups;
mod commands;
mod damage;
mod erasure;
mod full_disk;
mod kills;
mod markers;
mod mixed;
mod policy;
mod secrets;
mod start;
mod stored;
mod support;

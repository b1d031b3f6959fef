//! Clusters whose shards split.

mod backups;
mod commands;
mod nodes;
mod policies;
mod regions;
mod requests;
mod stored;
mod watchers;

//! Clusters whose shards split.

mod backups;
mod cancel;
mod commands;
mod feeds;
mod nodes;
mod policies;
mod regions;
mod registers;
mod requests;
mod stored;
mod upgrade;
mod watchers;

//! Watches and mirrors.

mod many_watchers;
mod mirror;
mod watch;

//! The client against a fake region.

mod bulk;
mod client;
mod mirror;
mod slow;
mod stuck;
mod watch;

//! The client against a fake region.

mod bulk;
mod client;
mod slow;
mod stuck;
mod watch;

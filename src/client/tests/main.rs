//! The client against a fake region.

mod bulk;
mod client;
mod stuck;
mod watch;

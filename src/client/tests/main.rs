//! The client against a fake region.

mod budget;
mod bulk;
mod client;
mod mirror;
mod slow;
mod stuck;
mod watch;

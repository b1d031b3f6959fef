//! Command lines that run in this process, most of them against a fake region.

mod cert;
mod commands;
mod harness;
mod load_dump;
mod watch;

//! Reading and writing keys and values, on clusters that run in the test process.

mod command_line;
mod conflicts;
mod delete_prefix;
mod delimiter;
mod exactly_once;
pub(crate) mod indexes;
pub(crate) mod keys;
mod load_dump;
mod lock;
mod requests;
mod scan_pages;
mod sessions;
mod touch;
mod typed;

//! The HTTP/JSON API.

mod access;
pub(crate) mod client;
mod conditions;
mod data;
mod idempotency;
mod port;
mod refusals;
mod streams;

use self::client::{Http, Reply, encoded, items, text};

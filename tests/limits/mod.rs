//! The largest data and requests, and what requests cost.

mod costs;
mod large_values;
mod memory;
mod probes;
mod reply_sizes;
mod sizes;
mod streams;

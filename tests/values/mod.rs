//! Tests of what a policy says about values, and of sinks. A number in the documentation of a test is that
//! of a history in the design of policies.

mod guards;
mod http;
mod json;
mod large;
mod merge;
mod retention;
mod schema;
pub(crate) mod sink;
mod unchanged;

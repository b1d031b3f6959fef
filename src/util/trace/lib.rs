//! Traces of requests, and the times of their stages.
//!
//! [`Tracer::run`] gives the future of a request a task-local record. Code that waits calls [`enter`]
//! with its [`Stage`]; outside of a request, that does nothing. The record sums the time of each stage
//! for the log of slow requests. If the request is sampled, each stage also becomes a [`Span`].
//!
//! Invariants:
//! * A request that is neither sampled nor slow allocates nothing here, and takes no lock.
//! * Nothing here waits. If the queue of spans is full, spans are dropped and counted.
//! * The only texts in spans and log lines are constants and the names of namespaces and regions.
//!   Messages of errors are left out, because they may quote keys.
//!
//! Not here: OTLP (`tombolo::traces`), gRPC metadata (`tombolo-service`), and the traces of writes on
//! their way to other regions (`tombolo-shard`).

mod context;
mod request;
mod slow;
mod span;
mod stage;
mod tracer;

pub use context::{InvalidTraceparent, TRACEPARENT, TraceContext};
pub use request::{
    Entered, Outcome, Request, Scoped, add_remote_wait, enter, finish, requested_wait, sampled,
    set_target,
};
pub use slow::SlowRequest;
pub use span::{Attribute, Span, SpanKind};
pub use stage::Stage;
pub use tracer::{Counts, Parent, Sampling, Tracer};

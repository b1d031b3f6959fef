//! What requests and replies reserve in the node's [`Pools`].
//!
//! A request without room is refused, because it has its memory already. A read waits.

mod arrival;
mod read;
mod stream;

use std::{fmt, sync::Arc};

use prost::Message;
use tokio::time::{Instant, timeout_at};
use tombolo_memory::{COPIES, Pool, Pools, Reservation};
use tombolo_metrics::{Collector, DescriptorEncoder, Exposition};
use tombolo_trace::Stage;
use tonic::{Response, Status};

pub use self::{
    arrival::Arrival,
    read::{ReadMemory, record_bytes, sibling_bytes},
    stream::{Placeholder, reserved_stream, with_stream},
};
use crate::reason::Reason;

/// A message, and the memory that it has until it is encoded.
pub type Reserved<T> = (T, Reservation);

/// Admits a write, which needs the reservation while it runs.
pub fn admit_write(pools: &Pools, message: &impl Message) -> Result<Reservation, Status> {
    pools.requests.try_reserve(COPIES * message.encoded_len()).ok_or_else(requests_full)
}

fn requests_full() -> Status {
    let text = "all memory for requests is in use (limits.request_memory_bytes)";
    Reason::Overloaded.status(text, &[])
}

/// Waits for room in the pool of replies.
pub async fn reserve_until(
    replies: &Pool,
    bytes: usize,
    deadline: Instant,
) -> Result<Reservation, Status> {
    let _stage = tombolo_trace::enter(Stage::Admission);
    timeout_at(deadline, replies.reserve(bytes)).await.map_err(|_| {
        let text = "all memory for replies is in use (limits.reply_memory_bytes)";
        Reason::Overloaded.status(text, &[])
    })
}

/// A response that passes its memory on to the port.
pub fn reserved_response<T>(message: T, memory: Reservation) -> Response<T> {
    let mut response = Response::new(message);
    if !memory.is_small() {
        response.extensions_mut().insert(Arc::new(memory));
    }
    response
}

/// Marks a response that does not count, and so is never ended for others.
#[derive(Clone)]
pub struct Uncounted;

/// Exports the state of the pools.
#[derive(Debug)]
pub struct MemoryMetrics(pub Pools);

impl Collector for MemoryMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (mut out, Pools { requests, replies, forwarded }) = (Exposition(encoder), &self.0);
        out.each(
            ["pool"],
            [(["requests"], requests), (["replies"], replies), (["forwarded"], forwarded)],
        )
        .gauge(
            "tombolo_memory_used_bytes",
            "Memory of large requests or replies in flight",
            |it| it.used() as u64,
        )?
        .gauge(
            "tombolo_memory_limit_bytes",
            "Memory in flight from which large requests are refused, or reads wait",
            |it| it.capacity() as u64,
        )?
        .counter(
            "tombolo_memory_shortages_total",
            "Attempts to get memory that found none free",
            |it| it.shortages(),
        )?;
        out.counter(
            "tombolo_memory_ended_replies_total",
            "Replies and streams of slow clients that were ended to free memory",
            replies.ended_replies(),
        )
    }
}

//! Reads the body of a request, within limits of size, time and memory.

use std::time::Duration;

use axum::{
    body::{Body, HttpBody as _},
    http::{HeaderMap, header::CONTENT_ENCODING},
};
use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;
use tokio::time::{Instant, timeout_at};
use tombolo_memory::Reservation;
use tonic::Status;

use crate::error::{Refusal, invalid};

/// A body has this time, and one more second for each [`BYTES_PER_SECOND_MIN`] that have arrived.
const GRACE_TIME: Duration = Duration::from_secs(10);
const BYTES_PER_SECOND_MIN: u64 = 16 << 10;

pub(crate) async fn read(
    body: Body,
    headers: &HeaderMap,
    bytes_max: usize,
    memory: &mut Reservation,
) -> Result<Bytes, Status> {
    if headers.get_all(CONTENT_ENCODING).iter().any(|encoding| encoding != "identity") {
        return Err(Refusal::ContentTypeInvalid.status("the body must not have a Content-Encoding"));
    }
    if (bytes_max as u64) < body.size_hint().lower() {
        return Err(too_large(bytes_max));
    }
    let (mut chunks, mut data) = (body.into_data_stream(), BytesMut::new());
    let start = Instant::now();
    loop {
        let earned = Duration::from_secs(data.len() as u64 / BYTES_PER_SECOND_MIN);
        let next = tokio::select! {
            biased;
            next = timeout_at(start + GRACE_TIME + earned, chunks.next()) => next,
            () = memory.overdue(start) => return Err(no_memory()),
        };
        match next {
            Ok(None) => return Ok(data.freeze()),
            Ok(Some(Ok(chunk))) if bytes_max < data.len() + chunk.len() => {
                return Err(too_large(bytes_max));
            }
            Ok(Some(Ok(chunk))) if !memory.try_grow_to(data.len() + chunk.len()) => {
                return Err(no_memory());
            }
            Ok(Some(Ok(chunk))) => data.extend_from_slice(&chunk),
            Ok(Some(Err(error))) => return Err(invalid(format!("cannot read the body: {error}"))),
            Err(_) => {
                let (bytes, seconds) = (data.len(), start.elapsed().as_secs());
                let text =
                    format!("only {bytes} bytes of the body have arrived in {seconds} seconds");
                return Err(Refusal::BodyTooSlow.status(text));
            }
        }
    }
}

fn no_memory() -> Status {
    Refusal::Overloaded.status("all memory for requests is in use (limits.request_memory_bytes)")
}

fn too_large(bytes_max: usize) -> Status {
    let text = format!(
        "the body has more than {bytes_max} bytes; `limits.max_value_bytes` limits a value, and \
         `limits.max_message_bytes` a request"
    );
    Refusal::MessageTooLarge.status_with(text, &[("max_bytes", bytes_max.to_string())])
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures::stream;
    use tonic_types::StatusExt as _;

    use super::*;

    /// Reads 100 chunks of this size, one every second. Returns the reason of a failure.
    async fn read_chunks(bytes: usize, bytes_max: usize) -> Result<usize, String> {
        let chunks = stream::iter(0..100).then(move |_| async move {
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok::<_, Infallible>(vec![0; bytes])
        });
        let memory = &mut tombolo_memory::Pool::new(usize::MAX).charge(0);
        let result = read(Body::from_stream(chunks), &HeaderMap::new(), bytes_max, memory).await;
        result.map(|data| data.len()).map_err(|it| it.get_details_error_info().unwrap().reason)
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_must_keep_arriving_and_stay_within_the_limit() {
        assert_eq!(read_chunks(20_000, 2_000_000).await, Ok(2_000_000));
        assert_eq!(read_chunks(20_000, 1_999_999).await.unwrap_err(), "MESSAGE_TOO_LARGE");
        assert_eq!(read_chunks(1_000, 2_000_000).await.unwrap_err(), "BODY_TOO_SLOW");
    }
}

//! Collects what an HTTP/2 connection writes, so that concurrent calls share a system call and a TLS record.
//!
//! h2 flushes after every message of 256 bytes or more, and Tokio runs a connection's task directly after each task that
//! has a message for it. So the first write puts the connection's task behind the others that are ready, and the bytes are
//! sent in its next turn. No timer is involved.
//!
//! In each turn, h2 reads until a read has to wait, and then writes and flushes. Such a read thus marks a new turn. Other
//! protocols need not read after they flush, and must not use this.
//!
//! Invariants:
//! * Bytes are held only while the task is due for another turn, or the socket is full.
//! * While the socket is full, flushes wait. Reads do not, because the peer may be in the same state.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::AsyncWrite;

/// Further writes wait until these bytes are sent.
const BYTES_MAX: usize = 64 << 10;
/// An idle connection has no buffer.
const FIRST_CAPACITY: usize = 4 << 10;

#[derive(Debug, Default)]
pub(crate) struct Outbox {
    bytes: Vec<u8>,
    sent: usize,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Empty,
    /// The first bytes were written in this turn.
    Begun,
    /// The next turn has begun. If it adds nothing, its flush sends the bytes.
    Resumed,
    /// It has added some. No flush says that it is the last one, so they are sent when the third turn begins.
    Grown,
    Sending,
}

impl Outbox {
    pub(crate) fn poll_write(
        &mut self,
        io: &mut (impl AsyncWrite + Unpin),
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if BYTES_MAX <= self.bytes.len() {
            ready!(self.poll_send(io, context))?;
        }
        if let Stage::Empty | Stage::Resumed = self.stage {
            self.stage = if self.stage == Stage::Empty { Stage::Begun } else { Stage::Grown };
            self.bytes.reserve(FIRST_CAPACITY.saturating_sub(self.bytes.len()));
            context.waker().wake_by_ref();
        }
        let before = self.bytes.len();
        for buffer in buffers {
            let room = BYTES_MAX - self.bytes.len();
            self.bytes.extend_from_slice(&buffer[..buffer.len().min(room)]);
        }
        Poll::Ready(Ok(self.bytes.len() - before))
    }

    pub(crate) fn poll_flush(
        &mut self,
        io: &mut (impl AsyncWrite + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        match self.stage {
            Stage::Begun | Stage::Grown => Poll::Ready(Ok(())),
            Stage::Empty | Stage::Resumed | Stage::Sending => self.poll_send(io, context),
        }
    }

    /// To be called when a read has to wait.
    pub(crate) fn begin_turn(
        &mut self,
        io: &mut (impl AsyncWrite + Unpin),
        context: &mut Context<'_>,
    ) -> io::Result<()> {
        match self.stage {
            Stage::Empty => {}
            Stage::Begun => self.stage = Stage::Resumed,
            Stage::Resumed | Stage::Grown | Stage::Sending => {
                let _ = self.poll_send(io, context)?;
            }
        }
        Ok(())
    }

    /// Sends and flushes everything now.
    pub(crate) fn poll_send(
        &mut self,
        io: &mut (impl AsyncWrite + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        self.stage = Stage::Sending;
        while self.sent < self.bytes.len() {
            // Linux counts only vectored writes to sockets in /proc, where the benchmarks look.
            let unsent = [IoSlice::new(&self.bytes[self.sent..])];
            match ready!(Pin::new(&mut *io).poll_write_vectored(context, &unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => self.sent += sent,
            }
        }
        ready!(Pin::new(io).poll_flush(context))?;
        *self = Self::default();
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, duplex};

    use super::*;

    #[test]
    fn a_full_socket_stops_writes_and_flushes_but_not_reads_and_loses_nothing() {
        let (mut socket, mut peer) = duplex(1000);
        let context = &mut Context::from_waker(Waker::noop());
        let mut outbox = Outbox::default();
        let bytes = Vec::from_iter((0..=250).cycle().take(3 * BYTES_MAX));
        let mut taken = 0;
        let mut received = Vec::new();
        while received.len() < bytes.len() {
            while taken < bytes.len()
                && let Poll::Ready(written) =
                    outbox.poll_write(&mut socket, context, &[IoSlice::new(&bytes[taken..])])
            {
                taken += written.unwrap();
            }
            assert!(taken <= received.len() + 1000 + BYTES_MAX);
            outbox.begin_turn(&mut socket, context).unwrap();
            let is_flushed = outbox.poll_flush(&mut socket, context).is_ready();
            peer.read_buf(&mut received).now_or_never().unwrap().unwrap();
            assert!(!is_flushed || taken <= received.len() + 1000);
        }
        assert_eq!(received, bytes);
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn concurrent_calls_share_writes_in_both_directions() {
        use tonic::{
            body::Body,
            codegen::{Body as _, http},
        };
        use tower::ServiceExt as _;

        use crate::{Callers, ChannelConfig, ChannelSecurity, Listener, Security};

        let writes = || -> u64 {
            let counts = std::fs::read_to_string("/proc/thread-self/io").unwrap();
            counts.lines().find_map(|line| line.strip_prefix("syscw: ")).unwrap().parse().unwrap()
        };
        let port = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = port.local_addr().unwrap().to_string();
        let port = Listener::new(port, &Security::default(), Callers::Anyone);
        let echo = tower::service_fn(async |request: http::Request<Body>| {
            io::Result::Ok(http::Response::new(request.into_body()))
        });
        tokio::spawn(crate::server().serve_with_incoming(echo, port.into_stream()));
        let security = ChannelSecurity::default();
        let channel = ChannelConfig::default().connect(&address, &security).await.unwrap();
        let call = async |_| {
            let request = http::Request::new(Body::new("x".repeat(300)));
            let mut body = channel.clone().oneshot(request).await.unwrap().into_body();
            let frame =
                std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await;
            assert_eq!(frame.unwrap().unwrap().into_data().unwrap().len(), 300);
        };
        call(0).await;

        let before = writes();
        futures::future::join_all((0..64).map(call)).await;

        let writes = writes() - before;
        assert!(writes <= 32, "{writes} writes for 64 requests and 64 replies");
    }
}

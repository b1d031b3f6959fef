//! Begins HTTP/2 on a connection before the transport has it, to learn whether the server answers.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};

use crate::{
    connection::{Connection, PREFACE},
    motion::Silence,
    outbox::Outbox,
};

/// A connection for the HTTP/2 transport, which does not send again what has been sent for it.
pub(crate) struct Http2Connection {
    connection: Connection,
    /// The number of bytes that were sent before the transport wrote them.
    sent_ahead: usize,
    silence: Option<Silence>,
}

impl Http2Connection {
    pub(crate) fn new(mut connection: Connection) -> Self {
        connection.outbox = Some(Outbox::default());
        Self { connection, sent_ahead: 0, silence: None }
    }

    /// Waits for the first bytes of a server that speaks only after the client, because it has to
    /// detect the protocol.
    pub(crate) async fn answered(mut connection: Connection) -> io::Result<Self> {
        connection.write_all(PREFACE).await?;
        connection.wait_for_server().await?;
        Ok(Self { sent_ahead: PREFACE.len(), ..Self::new(connection) })
    }

    pub(crate) fn end_after(&mut self, silence: Silence) {
        self.connection.keep_send_queue_short();
        self.silence = Some(silence);
    }
}

impl AsyncRead for Http2Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled = buffer.filled().len();
        let read = Pin::new(&mut self.connection).poll_read(context, buffer);
        match &mut self.silence {
            Some(silence) if read.is_pending() => return silence.poll_end(context).map(Err),
            Some(silence) => silence.record_read(buffer.filled().len() - filled),
            None => {}
        }
        read
    }
}

impl AsyncWrite for Http2Connection {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if 0 < self.sent_ahead {
            let skipped = self.sent_ahead.min(buffers.iter().map(|buffer| buffer.len()).sum());
            self.sent_ahead -= skipped;
            return Poll::Ready(Ok(skipped));
        }
        let written = Pin::new(&mut self.connection).poll_write_vectored(context, buffers);
        self.silence.iter_mut().for_each(|silence| silence.record_write(&written));
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(context)
    }
}

//! A stream with buffers, for a protocol machine that does no I/O itself.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const RECEIVE_BUFFER: usize = 128 << 10;

/// Sends and receives at the same time, because an NBD peer may stop reading until its own output has been read.
pub struct Duplex<S> {
    stream: S,
    incoming: Vec<u8>,
    unread: Range<usize>,
    outgoing: Vec<u8>,
    sent: usize,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Duplex<S> {
    pub fn new(stream: S) -> Duplex<S> {
        Duplex { stream, incoming: vec![0; RECEIVE_BUFFER], unread: 0..0, outgoing: Vec::new(), sent: 0 }
    }

    pub fn into_stream(self) -> S {
        self.stream
    }

    /// Offers the received bytes to `consumer`, which returns how many it has taken. Returns that number too.
    pub fn consume(&mut self, consumer: impl FnOnce(&[u8]) -> usize) -> usize {
        let taken = consumer(&self.incoming[self.unread.clone()]);
        self.unread.start += taken;
        taken
    }

    /// Lets `producer` append bytes to send, unless earlier ones are still being sent.
    pub fn produce(&mut self, producer: impl FnOnce(&mut Vec<u8>)) {
        if self.is_flushed() {
            producer(&mut self.outgoing);
        }
    }

    pub fn is_flushed(&self) -> bool {
        self.outgoing.is_empty()
    }

    /// Waits until bytes have arrived or all output has been sent. Nothing is lost if the future is dropped.
    pub async fn transfer(&mut self) -> io::Result<()> {
        std::future::poll_fn(|cx| match (self.poll_send(cx)?, self.poll_receive(cx)?) {
            (Poll::Pending, Poll::Pending) => Poll::Pending,
            _ => Poll::Ready(Ok(())),
        })
        .await
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_flushed() {
            return Poll::Pending;
        }
        while self.sent < self.outgoing.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.outgoing[self.sent..]))? {
                0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                written => self.sent += written,
            }
        }
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.outgoing.clear();
        self.sent = 0;
        Poll::Ready(Ok(()))
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.unread.is_empty() {
            return Poll::Pending;
        }
        let mut buffer = ReadBuf::new(&mut self.incoming);
        let result = ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer));
        self.unread = 0..buffer.filled().len();
        Poll::Ready(match result {
            Ok(()) if !self.unread.is_empty() => Ok(()),
            // blockd ends a connection without a TLS alert, which NBD's framing makes safe.
            Err(error) if error.kind() != ErrorKind::UnexpectedEof => Err(error),
            _ => Err(io::Error::other("the connection was closed")),
        })
    }
}

//! Sends the HTTP/2 frames of a small call in one packet.
//!
//! hyper flushes a request's headers before the task that supplies its body has run. Each call would therefore take two
//! or three TLS records and packets, and each packet would wake the server.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// A stream whose flush first lets the other runnable tasks add their output. It never waits for a timer.
pub(crate) struct Coalescing<S> {
    stream: BufWriter<S>,
    /// Whether bytes were written since the last attempt to flush.
    has_new_bytes: bool,
    /// A second descriptor of the socket, which must be closed together with the stream.
    _observed: Option<Arc<OwnedFd>>,
}

impl<S: AsyncWrite> Coalescing<S> {
    pub fn new(stream: S, observed: Option<Arc<OwnedFd>>) -> Self {
        Coalescing { stream: BufWriter::new(stream), has_new_bytes: false, _observed: observed }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Coalescing<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context, buffer: &mut ReadBuf) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Coalescing<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.has_new_bytes = true;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context) -> Poll<io::Result<()>> {
        // Continuous writes cannot postpone their bytes for long, because a full buffer is sent without a flush.
        if std::mem::take(&mut self.has_new_bytes) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;
    use tokio::io::AsyncWriteExt;

    #[tokio::test]
    async fn a_flush_yields_once_and_then_includes_later_writes() {
        let mut stream = Coalescing::new(Vec::new(), None);
        stream.write_all(b"headers ").await.unwrap();
        assert!(Pin::new(&mut stream).poll_flush(&mut Context::from_waker(Waker::noop())).is_pending());
        assert_eq!(stream.stream.get_ref(), b"");

        stream.write_all(b"body").await.unwrap();
        stream.flush().await.unwrap();
        assert_eq!(stream.stream.get_ref(), b"headers body");
    }
}

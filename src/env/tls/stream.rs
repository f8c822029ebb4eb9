//! Established connections: with TLS, and with a first byte that was read to find out whether TLS follows.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};

use crate::Stream;
use crate::tls::Failure;
use crate::tls::counters::OpenConnection;

/// The first byte of a TLS handshake. No Redis command, HTTP request or peer hello starts with it.
const HANDSHAKE_RECORD: u8 = 0x16;
/// How long the input of a refused connection is drained.
const LINGER: Duration = Duration::from_secs(1);

/// A stream whose first byte can be inspected and is then read again.
pub struct PeekedStream {
    first: Option<u8>,
    stream: Box<dyn Stream>,
    pub(super) open: Option<OpenConnection>,
}

impl PeekedStream {
    /// Wraps `stream` without reading from it.
    #[must_use]
    pub fn new(stream: Box<dyn Stream>) -> Self {
        PeekedStream { first: None, stream, open: None }
    }

    /// Waits for the first byte, and returns whether it starts a TLS handshake.
    ///
    /// # Errors
    /// Fails if the connection ends first.
    pub async fn starts_tls(&mut self) -> io::Result<bool> {
        if self.first.is_none() {
            self.first = Some(self.stream.read_u8().await?);
        }
        Ok(self.first == Some(HANDSHAKE_RECORD))
    }
}

impl AsyncRead for PeekedStream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Some(first) = self.first.take_if(|_| into.remaining() > 0) {
            into.put_slice(&[first]);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut *self.stream).poll_read(context, into)
    }
}

impl AsyncWrite for PeekedStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream).poll_write(context, bytes)
    }

    // rustls writes all its records with one vectored call.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_shutdown(context)
    }
}

/// Closes the sending side and briefly drains the input. Closing with unread input would reset the connection, and the other end
/// might not learn why it was refused.
pub async fn linger(stream: &mut dyn Stream) {
    let closing = async {
        stream.shutdown().await?;
        let mut ignored = vec![0; 1024];
        while stream.read(&mut ignored).await? > 0 {}
        io::Result::Ok(())
    };
    drop(tokio::time::timeout(LINGER, closing).await);
}

/// A connection after its TLS handshake.
///
/// A write may leave up to 64 KB in a buffer if the socket is full, so writers must flush. Reading sends that buffer too, so a
/// request that is followed by a wait for its reply cannot get stuck.
pub struct TlsStream {
    stream: tokio_rustls::TlsStream<PeekedStream>,
    open: Option<OpenConnection>,
    /// Whether any data has arrived, which shows that the other end has accepted the handshake.
    is_confirmed: bool,
}

impl TlsStream {
    pub(super) fn new(stream: impl Into<tokio_rustls::TlsStream<PeekedStream>>, open: Option<OpenConnection>) -> Self {
        TlsStream { stream: stream.into(), open, is_confirmed: false }
    }

    /// Returns bytes that only the two ends of this TLS session know (RFC 9266). A proof that covers them cannot be relayed to another
    /// session.
    ///
    /// # Errors
    /// Fails only if the handshake is incomplete.
    pub fn channel_binding(&self) -> io::Result<[u8; 32]> {
        const LABEL: &[u8] = b"EXPORTER-Channel-Binding";
        let exported = match &self.stream {
            tokio_rustls::TlsStream::Client(stream) => stream.get_ref().1.export_keying_material([0; 32], LABEL, None),
            tokio_rustls::TlsStream::Server(stream) => stream.get_ref().1.export_keying_material([0; 32], LABEL, None),
        };
        exported.map_err(io::Error::other)
    }

    #[cold]
    fn describe(&self, error: io::Error) -> io::Error {
        let Some(failure) = Failure::of_protocol(&error) else { return error };
        if let Some(open) = self.open.as_ref().filter(|_| !self.is_confirmed) {
            open.counters.count_failure(failure.kind);
        }
        failure.into()
    }
}

impl AsyncRead for TlsStream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.stream.get_ref().1.wants_write() {
            // A broken connection fails the read too.
            drop(Pin::new(&mut self.stream).poll_flush(context));
        }
        Poll::Ready(match ready!(Pin::new(&mut self.stream).poll_read(context, into)) {
            Ok(()) => {
                self.is_confirmed = true;
                Ok(())
            }
            // Many clients close without a TLS alert. All protocols here delimit their messages, so nothing can be truncated.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            Err(error) => Err(self.describe(error)),
        })
    }
}

impl AsyncWrite for TlsStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl Drop for TlsStream {
    /// Sends the closing alert if the socket has room. Without it, OpenSSL reports an error instead of the end of the stream.
    fn drop(&mut self) {
        drop(Pin::new(&mut self.stream).poll_shutdown(&mut Context::from_waker(Waker::noop())));
    }
}

//! A lingering close lets a client read the response to a request that was not read in full, such
//! as an oversized one. After an immediate close the kernel would send a reset, and the response
//! would be lost (RFC 9112 §9.6). This module also sets deadlines for the first bytes and for each
//! request head, and answers malformed requests.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Bytes;
use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};

use crate::connection::OpenConnection;
use crate::frames::Frames;
use crate::framing::Framing;
use crate::{half_close, malformed};
use ringfort_base::limits::{HEAD_READ_TIMEOUT, LINGER_TIMEOUT};

/// This many bytes of input are discarded at a time.
const DISCARD_BYTES: usize = 16 * 1024;

/// The start of an HTTP/2 connection. The first byte that differs identifies HTTP/1.
const H2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Protocol {
    /// The protocol is not known yet. The client has sent this many bytes of the HTTP/2 preface.
    Preface(usize),
    Http1,
    Http2,
}

/// A stream with deadlines for its first bytes and for each HTTP/1 request head. It lingers on
/// shutdown, unless the node is stopping.
pub struct Lingering<S> {
    stream: S,
    /// Bytes that were already read from the stream.
    buffered: BytesMut,
    protocol: Protocol,
    framing: Framing,
    frames: Frames,
    connection: Arc<OpenConnection>,
    /// The deadline for the current request head. hyper has a single limit for a head and the idle
    /// time before it, and none until it knows the protocol.
    head_deadline: Option<Pin<Box<Sleep>>>,
    stop: watch::Receiver<bool>,
    /// The unsent part of the response to a malformed request.
    refusal: Bytes,
    closed_for_writing: bool,
    /// The deadline for discarding input after the shutdown.
    linger_deadline: Option<Pin<Box<Sleep>>>,
    /// hyper learns of the end of the input only after the next flush.
    ends_after_flush: bool,
    /// When the last bytes arrived.
    last_received_at: Instant,
    /// The end of the input is hidden from hyper until this deadline.
    half_close_deadline: Option<Pin<Box<Sleep>>>,
}

impl<S> Lingering<S> {
    pub fn new(stream: S, connection: Arc<OpenConnection>, stop: watch::Receiver<bool>) -> Self {
        let head_deadline = Some(head_timer());
        Self {
            stream,
            buffered: BytesMut::new(),
            protocol: Protocol::Preface(0),
            framing: Framing::default(),
            frames: Frames::default(),
            connection,
            head_deadline,
            stop,
            refusal: Bytes::new(),
            closed_for_writing: false,
            linger_deadline: None,
            ends_after_flush: false,
            last_received_at: Instant::now(),
            half_close_deadline: None,
        }
    }

    /// Puts bytes that were already read back in front of the stream.
    #[must_use]
    pub fn with_buffered(self, buffered: BytesMut) -> Self {
        Self { buffered, ..self }
    }

    /// Inspects incoming bytes, and updates the deadline for the head.
    fn inspect_input(&mut self, new: &mut [u8]) {
        if !new.is_empty() {
            self.last_received_at = Instant::now();
        }

        // The offset after the preface, if it ends in these bytes.
        let mut begin = 0;
        if let Protocol::Preface(seen) = self.protocol {
            let rest = H2_PREFACE.get(seen..).unwrap_or_default();
            self.protocol = if new.starts_with(rest) {
                begin = rest.len();
                Protocol::Http2
            } else if rest.starts_with(new) {
                Protocol::Preface(seen + new.len())
            } else {
                // The bytes that matched the preface were the start of an HTTP/1 request.
                self.framing
                    .inspect(&mut H2_PREFACE.get(..seen).unwrap_or_default().to_vec());
                Protocol::Http1
            };
        }

        match self.protocol {
            Protocol::Preface(_) => {}
            Protocol::Http1 => self.framing.inspect(new),
            Protocol::Http2 => self
                .frames
                .inspect(new.get_mut(begin..).unwrap_or_default()),
        }

        let head_follows =
            self.protocol == Protocol::Http1 && self.connection.idle_since().is_some();

        match self.protocol {
            Protocol::Preface(_) => {}
            Protocol::Http1 if head_follows && !new.is_empty() => {
                self.head_deadline.get_or_insert_with(head_timer);
            }
            Protocol::Http1 | Protocol::Http2 => self.head_deadline = None,
        }
    }

    /// Whether a client whose input has ended still waits for its response ([`half_close`]). hyper
    /// would give up at once.
    fn awaits_response(&mut self, context: &mut Context<'_>) -> bool {
        if self.protocol == Protocol::Http1 && self.connection.is_sending() {
            // hyper would drop the rest of the response. If the client is gone, the write fails.
            self.ends_after_flush = true;
            return true;
        }
        if self.protocol != Protocol::Http1 || self.connection.idle_since().is_some() {
            return false;
        }

        if self.half_close_deadline.is_none() {
            self.half_close_deadline = half_close::grace_period(self.last_received_at.elapsed())
                .map(tokio::time::sleep)
                .map(Box::pin);
        }
        self.half_close_deadline
            .as_mut()
            .is_some_and(|deadline| deadline.as_mut().poll(context).is_pending())
    }

    /// Whether the deadline for the head has passed.
    fn is_head_overdue(&mut self, context: &mut Context<'_>) -> bool {
        let Some(deadline) = &mut self.head_deadline else {
            return false;
        };
        if self.connection.idle_since().is_none() {
            // The head became a request.
            self.head_deadline = None;
            return false;
        }
        deadline.as_mut().poll(context).is_ready()
    }
}

fn head_timer() -> Pin<Box<Sleep>> {
    Box::pin(tokio::time::sleep(HEAD_READ_TIMEOUT))
}

impl<S: AsyncRead + Unpin> AsyncRead for Lingering<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        let read = if self.buffered.is_empty() {
            Pin::new(&mut self.stream).poll_read(context, buffer)
        } else {
            let bytes = self.buffered.len().min(buffer.remaining());
            buffer.put_slice(&self.buffered.split_to(bytes));
            Poll::Ready(Ok(()))
        };

        if matches!(read, Poll::Ready(Ok(())))
            && buffer.filled().len() == start
            && self.awaits_response(context)
        {
            return Poll::Pending;
        }

        if read.is_ready() {
            self.inspect_input(buffer.filled_mut().get_mut(start..).unwrap_or_default());
        } else if self.is_head_overdue(context) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> Lingering<S> {
    /// Replaces a refusal that hyper generated with one that has a problem document, and returns
    /// whether it did. hyper writes nothing after a refusal.
    fn replace_refusal(&mut self, output: &[u8]) -> bool {
        // The bytes of a value may look like a refusal, so no other response may be in progress.
        if !malformed::may_be_refusal(output)
            || self.protocol != Protocol::Http1
            || !self.connection.is_flushed()
        {
            return false;
        }

        let Some(explained) = malformed::explain(output, self.framing.is_over()) else {
            return false;
        };
        self.refusal = explained.into();
        true
    }

    fn poll_refusal(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.refusal.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(context, &self.refusal))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.refusal.advance(written);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Lingering<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.replace_refusal(data) {
            return Poll::Ready(Ok(data.len()));
        }
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let Some(first) = data.first()
            && self.replace_refusal(first)
        {
            return Poll::Ready(Ok(first.len()));
        }
        Pin::new(&mut self.stream).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_refusal(context))?;
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        if flushed.is_ready() {
            self.connection.flushed();
            if std::mem::take(&mut self.ends_after_flush) {
                context.waker().wake_by_ref();
            }
        }
        flushed
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.closed_for_writing {
            ready!(this.poll_refusal(context))?;
            ready!(Pin::new(&mut this.stream).poll_shutdown(context))?;
            this.closed_for_writing = true;
        }
        if *this.stop.borrow() {
            return Poll::Ready(Ok(()));
        }

        let deadline = this
            .linger_deadline
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER_TIMEOUT)));
        let mut discarded = [0; DISCARD_BYTES];
        while deadline.as_mut().poll(context).is_pending() {
            let mut discarded = ReadBuf::new(&mut discarded);
            let read = ready!(Pin::new(&mut this.stream).poll_read(context, &mut discarded));
            if read.is_err() || discarded.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
    use tokio::sync::watch;

    use super::Lingering;
    use crate::connection::OpenConnection;
    use ringfort_base::time;

    struct Line {
        client: DuplexStream,
        server: Lingering<DuplexStream>,
        connection: Arc<OpenConnection>,
        _stop: watch::Sender<bool>,
    }

    fn line() -> Line {
        let (client, server) = tokio::io::duplex(64);
        let (stop, stopped) = watch::channel(false);
        let connection = Arc::new(OpenConnection::new(time::mono()));
        Line {
            client,
            server: Lingering::new(server, Arc::clone(&connection), stopped),
            connection,
            _stop: stop,
        }
    }

    async fn end(line: &mut Line) -> io::ErrorKind {
        let mut read = vec![0; 64];
        loop {
            match line.server.read(&mut read).await {
                Ok(_) => {}
                Err(error) => break error.kind(),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_does_not_begin_to_speak_or_not_end_its_head_is_given_up() {
        for begun in [&b""[..], b"PRI * HT", b"GET / HTTP/1.1\r\nhost:"] {
            let mut line = line();
            line.client.write_all(begun).await.unwrap();
            assert_eq!(end(&mut line).await, io::ErrorKind::TimedOut);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_head_that_comes_byte_by_byte_is_given_up_too() {
        let Line {
            mut client,
            mut server,
            ..
        } = line();
        let began = tokio::time::Instant::now();
        let trickle = async {
            while client.write_all(b"G").await.is_ok() {
                tokio::time::sleep(super::HEAD_READ_TIMEOUT / 5).await;
            }
        };
        let read = async {
            let mut read = [0; 1];
            while server.read_exact(&mut read).await.is_ok() {}
        };
        tokio::select! { () = trickle => {}, () = read => {} }
        assert_eq!(began.elapsed(), super::HEAD_READ_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_in_a_request_or_speaking_http2_may_take_its_time() {
        for begun in [&b"PUT /"[..], super::H2_PREFACE] {
            let mut line = line();
            line.client.write_all(begun).await.unwrap();
            let mut read = vec![0; begun.len()];
            line.server.read_exact(&mut read).await.unwrap();
            let _request = line.connection.begin();
            let late =
                tokio::time::timeout(3 * super::HEAD_READ_TIMEOUT, line.server.read(&mut read))
                    .await;
            assert!(late.is_err(), "nothing more came, and nothing is wrong");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_ends_its_side_behind_a_request_is_waited_with_for_a_while() {
        for answered in [true, false] {
            let mut line = line();
            line.client.write_all(b"a whole head").await.unwrap();
            line.client.shutdown().await.unwrap();
            let mut read = vec![0; 12];
            line.server.read_exact(&mut read).await.unwrap();
            let request = line.connection.begin();
            let began = tokio::time::Instant::now();
            let end =
                tokio::time::timeout(super::LINGER_TIMEOUT / 2, line.server.read(&mut read)).await;
            assert!(end.is_err(), "the answer is still to come");
            if answered {
                drop(request);
                let end =
                    tokio::time::timeout(super::LINGER_TIMEOUT / 4, line.server.read(&mut read))
                        .await;
                assert!(
                    end.is_err(),
                    "the last bytes of the answer are not sent yet"
                );
                line.server.flush().await.unwrap();
            }
            assert_eq!(line.server.read(&mut read).await.unwrap(), 0);
            assert_eq!(began.elapsed() < super::LINGER_TIMEOUT, answered);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_request_the_next_head_has_its_own_time() {
        let mut line = line();
        line.client.write_all(b"a whole head").await.unwrap();
        let mut read = vec![0; 12];
        line.server.read_exact(&mut read).await.unwrap();
        drop(line.connection.begin());
        let request = line.connection.begin();
        let rest =
            tokio::time::timeout(3 * super::HEAD_READ_TIMEOUT, line.server.read(&mut read)).await;
        assert!(rest.is_err());
        drop(request);
        let rest =
            tokio::time::timeout(3 * super::HEAD_READ_TIMEOUT, line.server.read(&mut read)).await;
        assert!(rest.is_err(), "between two requests it may rest");
        line.client.write_all(b"G").await.unwrap();
        assert_eq!(end(&mut line).await, io::ErrorKind::TimedOut);
    }
}

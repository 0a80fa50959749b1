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
use crate::frames::ControlFrameLimiter;
use crate::framing::FramingChecker;
use crate::{half_close, malformed};
use ringfort_base::limits::{HEAD_READ_TIMEOUT, LINGER_TIMEOUT};

/// The size of the buffer into which unread input is discarded.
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
pub struct LingeringStream<S> {
    stream: S,
    /// Bytes that were already read from the stream.
    buffered: BytesMut,
    protocol: Protocol,
    framing: FramingChecker,
    frame_limiter: ControlFrameLimiter,
    connection: Arc<OpenConnection>,
    /// The deadline for the current request head. hyper's own timeout is not enough: it also counts
    /// the idle time before a head, and does not start until hyper knows the protocol.
    head_deadline: Option<Pin<Box<Sleep>>>,
    stop: watch::Receiver<bool>,
    /// The unsent part of the response to a malformed request.
    error_response: Bytes,
    is_closed_for_writing: bool,
    /// The deadline for discarding input after the shutdown.
    linger_deadline: Option<Pin<Box<Sleep>>>,
    /// Whether the input has ended while a response is being sent. hyper learns of the end only
    /// after the next flush.
    reports_eof_after_flush: bool,
    /// When the last bytes arrived.
    last_received_at: Instant,
    /// After the client has closed its sending side, the end of the input is hidden from hyper
    /// until this deadline, so that the request can finish.
    half_close_deadline: Option<Pin<Box<Sleep>>>,
}

impl<S> LingeringStream<S> {
    pub fn new(stream: S, connection: Arc<OpenConnection>, stop: watch::Receiver<bool>) -> Self {
        let head_deadline = Some(start_head_timer());
        Self {
            stream,
            buffered: BytesMut::new(),
            protocol: Protocol::Preface(0),
            framing: FramingChecker::default(),
            frame_limiter: ControlFrameLimiter::default(),
            connection,
            head_deadline,
            stop,
            error_response: Bytes::new(),
            is_closed_for_writing: false,
            linger_deadline: None,
            reports_eof_after_flush: false,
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
    fn inspect_input(&mut self, input: &mut [u8]) {
        if !input.is_empty() {
            self.last_received_at = Instant::now();
        }

        // The offset in `input` after the HTTP/2 preface, if the preface ends there.
        let mut frames_start = 0;
        if let Protocol::Preface(matched_bytes) = self.protocol {
            let rest = H2_PREFACE.get(matched_bytes..).unwrap_or_default();
            self.protocol = if input.starts_with(rest) {
                frames_start = rest.len();
                Protocol::Http2
            } else if rest.starts_with(input) {
                Protocol::Preface(matched_bytes + input.len())
            } else {
                // The bytes that matched the preface were the start of an HTTP/1 request.
                self.framing
                    .inspect(&mut H2_PREFACE.get(..matched_bytes).unwrap_or_default().to_vec());
                Protocol::Http1
            };
        }

        match self.protocol {
            Protocol::Preface(_) => {}
            Protocol::Http1 => self.framing.inspect(input),
            Protocol::Http2 => self
                .frame_limiter
                .inspect(input.get_mut(frames_start..).unwrap_or_default()),
        }

        let expects_head =
            self.protocol == Protocol::Http1 && self.connection.idle_since().is_some();

        match self.protocol {
            Protocol::Preface(_) => {}
            Protocol::Http1 if expects_head && !input.is_empty() => {
                self.head_deadline.get_or_insert_with(start_head_timer);
            }
            Protocol::Http1 | Protocol::Http2 => self.head_deadline = None,
        }
    }

    /// Whether a client whose input has ended still waits for its response ([`half_close`]). On its
    /// own, hyper would drop the request at once.
    fn client_awaits_response(&mut self, context: &mut Context<'_>) -> bool {
        if self.protocol == Protocol::Http1 && self.connection.is_sending() {
            // Hide the end of the input, or hyper would drop the rest of the response. If the
            // client really is gone, the next write fails.
            self.reports_eof_after_flush = true;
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
            // The head has arrived in full, and its request is running.
            self.head_deadline = None;
            return false;
        }
        deadline.as_mut().poll(context).is_ready()
    }
}

fn start_head_timer() -> Pin<Box<Sleep>> {
    Box::pin(tokio::time::sleep(HEAD_READ_TIMEOUT))
}

impl<S: AsyncRead + Unpin> AsyncRead for LingeringStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        let read_result = if self.buffered.is_empty() {
            Pin::new(&mut self.stream).poll_read(context, buffer)
        } else {
            let bytes = self.buffered.len().min(buffer.remaining());
            buffer.put_slice(&self.buffered.split_to(bytes));
            Poll::Ready(Ok(()))
        };

        if matches!(read_result, Poll::Ready(Ok(())))
            && buffer.filled().len() == start
            && self.client_awaits_response(context)
        {
            return Poll::Pending;
        }

        if read_result.is_ready() {
            self.inspect_input(buffer.filled_mut().get_mut(start..).unwrap_or_default());
        } else if self.is_head_overdue(context) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        read_result
    }
}

impl<S: AsyncWrite + Unpin> LingeringStream<S> {
    /// If `output` is hyper's own error response to a malformed request, replaces it with a
    /// response that has a problem document. Returns whether it did. hyper writes nothing after
    /// such a response.
    fn replace_error_response(&mut self, output: &[u8]) -> bool {
        // A stored value in a response body may look like an error response, so `output` is
        // replaced only while no handler's response is in progress.
        if !malformed::starts_with_4xx_status(output)
            || self.protocol != Protocol::Http1
            || !self.connection.is_flushed()
        {
            return false;
        }

        let Some(explained_response) =
            malformed::add_problem_document(output, self.framing.has_corrupted_request())
        else {
            return false;
        };
        self.error_response = explained_response.into();
        true
    }

    fn poll_write_error_response(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.error_response.is_empty() {
            let written =
                ready!(Pin::new(&mut self.stream).poll_write(context, &self.error_response))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.error_response.advance(written);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for LingeringStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.replace_error_response(data) {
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
            && self.replace_error_response(first)
        {
            return Poll::Ready(Ok(first.len()));
        }
        Pin::new(&mut self.stream).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_error_response(context))?;
        let flush_result = Pin::new(&mut self.stream).poll_flush(context);
        if flush_result.is_ready() {
            self.connection.record_flush();
            if std::mem::take(&mut self.reports_eof_after_flush) {
                context.waker().wake_by_ref();
            }
        }
        flush_result
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.is_closed_for_writing {
            ready!(this.poll_write_error_response(context))?;
            ready!(Pin::new(&mut this.stream).poll_shutdown(context))?;
            this.is_closed_for_writing = true;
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
            let read_result = ready!(Pin::new(&mut this.stream).poll_read(context, &mut discarded));
            if read_result.is_err() || discarded.filled().is_empty() {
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

    use super::LingeringStream;
    use crate::connection::OpenConnection;
    use ringfort_base::time;

    struct TestConnection {
        client: DuplexStream,
        server: LingeringStream<DuplexStream>,
        connection: Arc<OpenConnection>,
        _stop: watch::Sender<bool>,
    }

    fn connect() -> TestConnection {
        let (client, server) = tokio::io::duplex(64);
        let (stop, stop_receiver) = watch::channel(false);
        let connection = Arc::new(OpenConnection::new(time::mono()));
        TestConnection {
            client,
            server: LingeringStream::new(server, Arc::clone(&connection), stop_receiver),
            connection,
            _stop: stop,
        }
    }

    async fn read_until_error(test_connection: &mut TestConnection) -> io::ErrorKind {
        let mut buffer = vec![0; 64];
        loop {
            match test_connection.server.read(&mut buffer).await {
                Ok(_) => {}
                Err(error) => break error.kind(),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn connection_times_out_without_a_complete_request_head() {
        for initial_bytes in [&b""[..], b"PRI * HT", b"GET / HTTP/1.1\r\nhost:"] {
            let mut test_connection = connect();
            test_connection
                .client
                .write_all(initial_bytes)
                .await
                .unwrap();
            assert_eq!(
                read_until_error(&mut test_connection).await,
                io::ErrorKind::TimedOut
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn request_head_that_trickles_in_times_out() {
        let TestConnection {
            mut client,
            mut server,
            ..
        } = connect();
        let started = tokio::time::Instant::now();
        let trickle = async {
            while client.write_all(b"G").await.is_ok() {
                tokio::time::sleep(super::HEAD_READ_TIMEOUT / 5).await;
            }
        };
        let reading = async {
            let mut buffer = [0; 1];
            while server.read_exact(&mut buffer).await.is_ok() {}
        };
        tokio::select! { () = trickle => {}, () = reading => {} }
        assert_eq!(started.elapsed(), super::HEAD_READ_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn head_deadline_does_not_apply_during_a_request_or_to_http2() {
        for initial_bytes in [&b"PUT /"[..], super::H2_PREFACE] {
            let mut test_connection = connect();
            test_connection
                .client
                .write_all(initial_bytes)
                .await
                .unwrap();
            let mut buffer = vec![0; initial_bytes.len()];
            test_connection
                .server
                .read_exact(&mut buffer)
                .await
                .unwrap();
            let _request = test_connection.connection.begin_request();
            let timed_read = tokio::time::timeout(
                3 * super::HEAD_READ_TIMEOUT,
                test_connection.server.read(&mut buffer),
            )
            .await;
            assert!(
                timed_read.is_err(),
                "nothing more came, and nothing is wrong"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn half_close_is_hidden_until_the_response_is_flushed_or_the_grace_period_ends() {
        for is_answered in [true, false] {
            let mut test_connection = connect();
            test_connection
                .client
                .write_all(b"a whole head")
                .await
                .unwrap();
            test_connection.client.shutdown().await.unwrap();
            let mut buffer = vec![0; 12];
            test_connection
                .server
                .read_exact(&mut buffer)
                .await
                .unwrap();
            let request = test_connection.connection.begin_request();
            let started = tokio::time::Instant::now();
            let timed_read = tokio::time::timeout(
                super::LINGER_TIMEOUT / 2,
                test_connection.server.read(&mut buffer),
            )
            .await;
            assert!(timed_read.is_err(), "the answer is still to come");
            if is_answered {
                drop(request);
                let timed_read = tokio::time::timeout(
                    super::LINGER_TIMEOUT / 4,
                    test_connection.server.read(&mut buffer),
                )
                .await;
                assert!(
                    timed_read.is_err(),
                    "the last bytes of the answer are not sent yet"
                );
                test_connection.server.flush().await.unwrap();
            }
            assert_eq!(test_connection.server.read(&mut buffer).await.unwrap(), 0);
            assert_eq!(started.elapsed() < super::LINGER_TIMEOUT, is_answered);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_for_the_next_head_starts_with_its_first_byte() {
        let mut test_connection = connect();
        test_connection
            .client
            .write_all(b"a whole head")
            .await
            .unwrap();
        let mut buffer = vec![0; 12];
        test_connection
            .server
            .read_exact(&mut buffer)
            .await
            .unwrap();
        drop(test_connection.connection.begin_request());
        let request = test_connection.connection.begin_request();
        let timed_read = tokio::time::timeout(
            3 * super::HEAD_READ_TIMEOUT,
            test_connection.server.read(&mut buffer),
        )
        .await;
        assert!(timed_read.is_err());
        drop(request);
        let timed_read = tokio::time::timeout(
            3 * super::HEAD_READ_TIMEOUT,
            test_connection.server.read(&mut buffer),
        )
        .await;
        assert!(timed_read.is_err(), "between two requests it may rest");
        test_connection.client.write_all(b"G").await.unwrap();
        assert_eq!(
            read_until_error(&mut test_connection).await,
            io::ErrorKind::TimedOut
        );
    }
}

//! Implements the lingering close: after its last response, the server reads and discards input for
//! a while. Closing with unread input would make the kernel send a reset, and the client would lose
//! the response (RFC 9112 §9.6).
//!
//! This module also sets deadlines for the first bytes and for each request head, and responds to
//! malformed requests.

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
const DISCARD_BUFFER_BYTES: usize = 16 * 1024;

/// The first bytes of every HTTP/2 connection. Any other start means HTTP/1.
const H2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Protocol {
    /// The protocol is not known yet. The client has sent this many bytes of the HTTP/2 preface.
    Preface(usize),
    Http1,
    Http2,
}

/// A stream with deadlines for its first bytes and for each HTTP/1 request head. Its shutdown is a
/// lingering close, unless the node is stopping.
pub struct LingeringStream<S> {
    stream: S,
    /// Bytes that were read from `stream` before it was wrapped. Reads return them first.
    buffered: BytesMut,
    protocol: Protocol,
    framing_checker: FramingChecker,
    frame_limiter: ControlFrameLimiter,
    connection: Arc<OpenConnection>,
    /// The deadline for the current request head. hyper's own header timeout is unsuitable: it
    /// includes the idle time before a head, and it starts only once hyper knows the protocol.
    head_deadline: Option<Pin<Box<Sleep>>>,
    node_stop_signal: watch::Receiver<bool>,
    /// The unsent part of the response to a malformed request.
    error_response: Bytes,
    is_closed_for_writing: bool,
    /// The deadline for discarding input after the shutdown.
    linger_deadline: Option<Pin<Box<Sleep>>>,
    /// Whether the input reached EOF while a response was being sent. The EOF is hidden from hyper
    /// until the next flush.
    has_deferred_eof: bool,
    /// When the last bytes arrived.
    last_received_at: Instant,
    /// After a half-close (the client has closed its sending side), the EOF is hidden from hyper
    /// until this deadline, so that the request can finish.
    half_close_deadline: Option<Pin<Box<Sleep>>>,
}

impl<S> LingeringStream<S> {
    pub fn new(
        stream: S,
        connection: Arc<OpenConnection>,
        node_stop_signal: watch::Receiver<bool>,
    ) -> Self {
        let head_deadline = Some(start_head_timer());
        Self {
            stream,
            buffered: BytesMut::new(),
            protocol: Protocol::Preface(0),
            framing_checker: FramingChecker::default(),
            frame_limiter: ControlFrameLimiter::default(),
            connection,
            head_deadline,
            node_stop_signal,
            error_response: Bytes::new(),
            is_closed_for_writing: false,
            linger_deadline: None,
            has_deferred_eof: false,
            last_received_at: Instant::now(),
            half_close_deadline: None,
        }
    }

    /// Prepends bytes that were already read from the stream.
    #[must_use]
    pub fn with_buffered(self, buffered: BytesMut) -> Self {
        Self { buffered, ..self }
    }

    /// Detects the protocol, passes incoming bytes to that protocol's checker, and updates the head
    /// deadline.
    fn inspect_input(&mut self, input: &mut [u8]) {
        if !input.is_empty() {
            self.last_received_at = Instant::now();
        }

        // The offset of the first HTTP/2 frame in `input`. It is nonzero if `input` contains the
        // end of the preface.
        let mut frames_start = 0;
        if let Protocol::Preface(matched_bytes) = self.protocol {
            let remaining_preface = H2_PREFACE.get(matched_bytes..).unwrap_or_default();
            self.protocol = if input.starts_with(remaining_preface) {
                frames_start = remaining_preface.len();
                Protocol::Http2
            } else if remaining_preface.starts_with(input) {
                Protocol::Preface(matched_bytes + input.len())
            } else {
                // The input is HTTP/1. The framing checker has not seen the earlier bytes that
                // happened to match the start of the HTTP/2 preface. Pass them to it now.
                self.framing_checker
                    .inspect(&mut H2_PREFACE.get(..matched_bytes).unwrap_or_default().to_vec());
                Protocol::Http1
            };
        }

        match self.protocol {
            Protocol::Preface(_) => {}
            Protocol::Http1 => self.framing_checker.inspect(input),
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

    /// Called at EOF. Returns whether the client still waits for its response (see [`half_close`]).
    /// If so, the EOF must be hidden, because hyper drops the request as soon as it sees an EOF.
    fn client_awaits_response(&mut self, context: &mut Context<'_>) -> bool {
        if self.protocol == Protocol::Http1 && self.connection.is_sending() {
            // Hide the EOF, so that hyper sends the rest of the response. If the client has really
            // disconnected, the next write fails.
            self.has_deferred_eof = true;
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
        let input_start = buffer.filled().len();
        let read_result = if self.buffered.is_empty() {
            Pin::new(&mut self.stream).poll_read(context, buffer)
        } else {
            let copy_len = self.buffered.len().min(buffer.remaining());
            buffer.put_slice(&self.buffered.split_to(copy_len));
            Poll::Ready(Ok(()))
        };

        if matches!(read_result, Poll::Ready(Ok(())))
            && buffer.filled().len() == input_start
            && self.client_awaits_response(context)
        {
            return Poll::Pending;
        }

        if read_result.is_ready() {
            self.inspect_input(
                buffer
                    .filled_mut()
                    .get_mut(input_start..)
                    .unwrap_or_default(),
            );
        } else if self.is_head_overdue(context) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        read_result
    }
}

impl<S: AsyncWrite + Unpin> LingeringStream<S> {
    /// Checks whether `output` is hyper's own error response to a malformed request. If so, queues
    /// a replacement with a JSON problem document (RFC 9457), and returns true. hyper writes
    /// nothing after such a response.
    fn replace_error_response(&mut self, output: &[u8]) -> bool {
        // Never replace `output` while a handler's response is in progress. A stored value in that
        // response's body could resemble an error response.
        if !malformed::starts_with_4xx_status(output)
            || self.protocol != Protocol::Http1
            || !self.connection.is_flushed()
        {
            return false;
        }

        let Some(problem_response) =
            malformed::add_problem_document(output, self.framing_checker.has_corrupted_request())
        else {
            return false;
        };
        self.error_response = problem_response.into();
        true
    }

    fn poll_write_error_response(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.error_response.is_empty() {
            let written_bytes =
                ready!(Pin::new(&mut self.stream).poll_write(context, &self.error_response))?;
            if written_bytes == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.error_response.advance(written_bytes);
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
        if let Some(first_slice) = data.first()
            && self.replace_error_response(first_slice)
        {
            return Poll::Ready(Ok(first_slice.len()));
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
            if std::mem::take(&mut self.has_deferred_eof) {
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
        if *this.node_stop_signal.borrow() {
            return Poll::Ready(Ok(()));
        }

        let deadline = this
            .linger_deadline
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER_TIMEOUT)));
        let mut discard_buffer = [0; DISCARD_BUFFER_BYTES];
        while deadline.as_mut().poll(context).is_pending() {
            let mut discard_buffer = ReadBuf::new(&mut discard_buffer);
            let read_result =
                ready!(Pin::new(&mut this.stream).poll_read(context, &mut discard_buffer));
            if read_result.is_err() || discard_buffer.filled().is_empty() {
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
        let started_at = tokio::time::Instant::now();
        let trickle = async {
            while client.write_all(b"G").await.is_ok() {
                tokio::time::sleep(super::HEAD_READ_TIMEOUT / 5).await;
            }
        };
        let read_until_failure = async {
            let mut buffer = [0; 1];
            while server.read_exact(&mut buffer).await.is_ok() {}
        };
        tokio::select! { () = trickle => {}, () = read_until_failure => {} }
        assert_eq!(started_at.elapsed(), super::HEAD_READ_TIMEOUT);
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
        for sends_response in [true, false] {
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
            let started_at = tokio::time::Instant::now();
            let timed_read = tokio::time::timeout(
                super::LINGER_TIMEOUT / 2,
                test_connection.server.read(&mut buffer),
            )
            .await;
            assert!(timed_read.is_err(), "the answer is still to come");
            if sends_response {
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
            assert_eq!(started_at.elapsed() < super::LINGER_TIMEOUT, sends_response);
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

//! Reads and writes the frames of a connection to another node. The two nodes take turns sending
//! during the handshake, and afterwards send concurrently.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ringfort_base::tasks::request_queue;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use crate::wire;
use crate::wire::decode::Decoder;
use crate::wire::hello::{Hello, Purpose, Refusal};
use crate::wire::{Frame, FrameError, FrameKind, NoResponseReason};
use ringfort_base::time;

/// The size of the read buffer, which holds one TLS record.
const READ_BUFFER_BYTES: usize = 16 * 1024;
/// How long sent bytes may stay unacknowledged by the peer's TCP stack before the connection is
/// dropped.
const UNACKED_DATA_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub enum Disconnect {
    #[error("the other side closed the connection")]
    ClosedByPeer,
    /// An error of the operating system or of TLS.
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    InvalidFrame(#[from] FrameError),
    #[error("the other side was silent for too long")]
    IdleTimedOut,
    /// A different process with the peer's node id has been admitted, and replaces the connected
    /// process.
    #[error("another machine with the peer's number was started later")]
    Replaced,
    /// This node closes the connection deliberately.
    #[error("it is not needed any more")]
    ClosedLocally,
}

/// A connection, split into a frame reader and a byte writer.
pub(super) struct FramedStream<S> {
    pub(super) reader: FrameReader<S>,
    pub(super) writer: WriteHalf<S>,
}

pub(super) struct FrameReader<S> {
    read_half: ReadHalf<S>,
    decoder: Decoder,
    read_buffer: Box<[u8]>,
    /// `read_buffer[undecoded_start..undecoded_end]` is not decoded yet.
    undecoded_start: usize,
    undecoded_end: usize,
}

impl<S: AsyncRead + AsyncWrite + Unpin> FramedStream<S> {
    pub(super) fn new(stream: S) -> Self {
        let (read_half, writer) = tokio::io::split(stream);
        let read_buffer = vec![0; READ_BUFFER_BYTES].into_boxed_slice();
        Self {
            reader: FrameReader {
                read_half,
                decoder: Decoder::default(),
                read_buffer,
                undecoded_start: 0,
                undecoded_end: 0,
            },
            writer,
        }
    }

    /// Writes and flushes one message, without a send queue.
    pub(super) async fn send(
        &mut self,
        kind: FrameKind,
        id: u64,
        body: &[u8],
    ) -> Result<(), Disconnect> {
        let frame = wire::encode(kind, id, body).ok_or(FrameError::TooLong {
            length: 0,
            max: wire::BODY_BYTES_MAX,
        })?;
        self.writer.write_all(&frame).await?;
        Ok(self.writer.flush().await?)
    }

    pub(super) async fn send_hello(&mut self, hello: &Hello) -> Result<(), Disconnect> {
        self.send(FrameKind::Hello, 0, &hello.encode()).await
    }

    /// Exchanges Hellos (the first frame from each side), and then sends a single request: a join
    /// request or a crash report. Returns the kind and body of the reply. The reply may be a
    /// refusal of the connection.
    pub(super) async fn request_once(
        &mut self,
        purpose: Purpose,
        body: &[u8],
    ) -> Result<(FrameKind, Vec<u8>), Disconnect> {
        let hello = Hello::without_incarnation(purpose);
        self.send_hello(&hello).await?;

        let mut frame = self.reader.next().await?;
        if frame.kind == FrameKind::Hello {
            self.send(FrameKind::Request, 1, body).await?;
            frame = self.reader.next().await?;
        }

        match frame.kind {
            FrameKind::Refusal | FrameKind::Response | FrameKind::NoResponse => {
                Ok((frame.kind, frame.body))
            }
            FrameKind::Hello
            | FrameKind::Message
            | FrameKind::Request
            | FrameKind::Ping
            | FrameKind::Pong
            | FrameKind::Part => Err(FrameError::UnexpectedKind.into()),
        }
    }

    /// Sends the peer the reason why its request gets no response.
    pub(super) async fn decline_request(
        &mut self,
        id: u64,
        reason: NoResponseReason,
    ) -> Result<(), Disconnect> {
        self.send(FrameKind::NoResponse, id, &reason.encode()).await
    }

    /// Sends a refusal, if the peer is still connected, and closes the connection.
    pub(super) async fn refuse_and_close(mut self, refusal: &Refusal) {
        if self
            .send(FrameKind::Refusal, 0, &refusal.encode())
            .await
            .is_ok()
        {
            self.close().await;
        }
    }

    /// Shuts down the write side, and then discards incoming bytes until the other side closes, for
    /// at most four reads. Closing a socket with unread bytes would reset the connection, and the
    /// other side could lose data that was sent to it.
    pub(super) async fn close(mut self) {
        let _shutdown_result = self.writer.shutdown().await;
        for _ in 0..4 {
            if !matches!(
                self.reader
                    .read_half
                    .read(&mut self.reader.read_buffer)
                    .await,
                Ok(1..)
            ) {
                return;
            }
        }
    }
}

impl<S: AsyncRead> FrameReader<S> {
    /// Receives the next frame. This method is cancellation safe.
    pub(super) async fn next(&mut self) -> Result<Frame, Disconnect> {
        self.next_tracked(&ReceiveActivity::default()).await
    }

    /// Like [`Self::next`], but also updates `receive_activity` whenever bytes arrive.
    pub(super) async fn next_tracked(
        &mut self,
        receive_activity: &ReceiveActivity,
    ) -> Result<Frame, Disconnect> {
        let mut has_read_once = false;
        loop {
            let mut undecoded_bytes = self
                .read_buffer
                .get(self.undecoded_start..self.undecoded_end)
                .unwrap_or_default();
            let frame = self.decoder.next(&mut undecoded_bytes)?;
            self.undecoded_start = self.undecoded_end - undecoded_bytes.len();
            if let Some(frame) = frame {
                return Ok(frame);
            }

            // A frame that needs more than one read counts as long.
            if has_read_once {
                receive_activity.record_long_frame();
            }
            has_read_once = true;

            (self.undecoded_start, self.undecoded_end) = (0, 0);
            self.undecoded_end = match self.read_half.read(&mut self.read_buffer).await {
                // TLS reports a close without `close_notify` as an error. Treat it as a normal end
                // of the stream, because the decoder detects a truncated frame itself.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => 0,
                read_result => read_result?,
            };
            if self.undecoded_end == 0 {
                self.decoder.check_end_of_stream()?;
                return Err(Disconnect::ClosedByPeer);
            }
            receive_activity.record_arrival();
        }
    }

    /// Raises the frame size limit. Call it once the sender is authenticated.
    pub(super) fn allow_large_frames(&mut self) {
        self.decoder.allow_large_frames();
    }
}

/// Records when bytes last arrived on a lane (a peer's connection for one class of traffic). Tasks
/// share this value without a lock.
#[derive(Debug)]
pub(super) struct ReceiveActivity {
    created_at: Instant,
    /// The time of the last arrival, in microseconds since `created_at`. 0 means never.
    last_arrival_us: AtomicU64,
    /// When a long frame was last in transit in either direction, in microseconds since
    /// `created_at`. A frame is long if receiving it takes several reads. For an outgoing frame,
    /// the peer reports the progress.
    last_long_frame_us: AtomicU64,
}

impl Default for ReceiveActivity {
    fn default() -> Self {
        Self {
            created_at: time::mono(),
            last_arrival_us: AtomicU64::new(0),
            last_long_frame_us: AtomicU64::new(0),
        }
    }
}

impl ReceiveActivity {
    pub(super) fn record_arrival(&self) {
        let offset_us = u64::try_from(self.created_at.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.last_arrival_us
            .store(offset_us.max(1), Ordering::Relaxed);
    }

    /// Records that a long frame was still in transit at the time of the last arrival.
    pub(super) fn record_long_frame(&self) {
        self.last_long_frame_us.store(
            self.last_arrival_us.load(Ordering::Relaxed),
            Ordering::Relaxed,
        );
    }

    pub(super) fn has_long_frame_within(&self, window: Duration) -> bool {
        match self.last_long_frame_us.load(Ordering::Relaxed) {
            0 => false,
            offset_us => (self.created_at + Duration::from_micros(offset_us)).elapsed() < window,
        }
    }

    pub(super) fn last_arrival(&self) -> Option<Instant> {
        match self.last_arrival_us.load(Ordering::Relaxed) {
            0 => None,
            offset_us => Some(self.created_at + Duration::from_micros(offset_us)),
        }
    }

    /// The time since the last arrival, or since the creation of `self` if nothing has arrived.
    pub(super) fn idle_time(&self) -> Duration {
        time::mono().saturating_duration_since(self.last_arrival().unwrap_or(self.created_at))
    }
}

/// The send queue of a connection.
pub(super) trait SendQueue {
    /// Moves all queued bytes into `batch`. Returns false if there are none.
    fn take_batch(&self, batch: &mut Vec<u8>) -> bool;
    /// Whether nothing more will be queued.
    fn is_done(&self) -> bool;
    /// The signal on which [`write_queue`] waits. The queue notifies it when it becomes non-empty,
    /// or when nothing more will be queued.
    fn writer_wakeup(&self) -> &Notify;
}

/// Writes the queued frames in batches. Returns when the queue is empty and nothing more will be
/// queued.
pub(super) async fn write_queue<S: AsyncWrite>(
    writer: &mut WriteHalf<S>,
    queue: &impl SendQueue,
) -> Result<(), Disconnect> {
    let mut batch = Vec::new();
    loop {
        if queue.take_batch(&mut batch) {
            writer.write_all(&batch).await?;
            writer.flush().await?;
        } else if queue.is_done() {
            return Ok(());
        } else {
            queue.writer_wakeup().notified().await;
            // Let other ready tasks queue their frames, so that one write covers them all.
            request_queue::yield_to_ready_tasks().await;
        }
    }
}

/// Disables Nagle's algorithm and limits how long sent bytes may stay unacknowledged.
pub(super) fn configure_socket(tcp: &TcpStream) -> io::Result<()> {
    tcp.set_nodelay(true)?;
    let timeout_ms = u32::try_from(UNACKED_DATA_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
    rustix::net::sockopt::set_tcp_user_timeout(tcp, timeout_ms)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::configure_socket;

    #[tokio::test]
    async fn peer_socket_has_nodelay_and_a_user_timeout() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tcp = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        configure_socket(&tcp).unwrap();
        assert!(tcp.nodelay().unwrap());
        assert_eq!(rustix::net::sockopt::tcp_user_timeout(&tcp).unwrap(), 2000);
    }
}

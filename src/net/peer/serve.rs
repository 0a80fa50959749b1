//! Serves one incoming connection from an authenticated peer. A peer has one connection per *lane*,
//! which is a class of traffic: gossip, control, requests or bulk. One-way messages are passed in
//! order to the node's handler (the `Inbox`), and requests are handled concurrently.

use std::net::IpAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures_util::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio_rustls::server::TlsStream;

use crate::peer::arrive::{IncomingStream, UnidentifiedCaller};
use crate::peer::count::TransportEvent;
use crate::peer::dial::PEER_PING_INTERVAL;
use crate::peer::stream::{Disconnect, FrameReader, FramedStream, ReceiveActivity, SendQueue};
use crate::peer::waiting::SendBuffer;
use crate::peer::{LaneState, Peer, Shared, dial, stream};
use crate::task;
use crate::wire::hello::Incarnation;
use crate::wire::{EncodedMessage, Frame, FrameError, FrameKind, Lane, NoResponseReason};
use ringfort_base::id::NodeId;
use ringfort_base::limits::{PEER_CLOSE_TIMEOUT, PEER_SILENCE_MAX};
use ringfort_base::tick;

/// The limit on running requests per peer and lane. It is twice the sender's limit on pending
/// calls, because a request keeps running after its caller has abandoned it.
pub(crate) const PEER_REQUESTS_MAX: usize = 4096;
/// The limit on the total size of the running requests per peer and lane. It equals the limit that
/// each node applies to its clients' in-flight request bodies.
const PEER_REQUEST_BYTES_MAX: usize = 96 * 1024 * 1024;

/// The state of one incoming lane of a peer. It outlives the individual connections.
#[derive(Default)]
pub(super) struct IncomingLane {
    /// The number of running requests, including those of replaced connections.
    running_request_count: AtomicUsize,
    running_request_bytes: AtomicUsize,
    /// The newest connection. When the peer reconnects, the previous connection is closed, because
    /// the peer has abandoned it.
    connection: Mutex<Option<Arc<Connection>>>,
    pub(super) receive_activity: ReceiveActivity,
}

impl IncomingLane {
    fn connection(&self) -> MutexGuard<'_, Option<Arc<Connection>>> {
        self.connection.lock()
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connection().is_some()
    }

    pub(super) fn source_ip(&self) -> Option<IpAddr> {
        self.connection()
            .as_ref()
            .map(|connection| connection.source_ip)
    }

    /// Reserves room for one request with a body of `body_len` bytes. Returns false if that would
    /// exceed a limit.
    fn try_reserve(&self, body_len: usize) -> bool {
        let previous_request_count = self.running_request_count.fetch_add(1, Ordering::Relaxed);
        let previous_request_bytes = self
            .running_request_bytes
            .fetch_add(body_len, Ordering::Relaxed);

        let is_within_limits = previous_request_count < PEER_REQUESTS_MAX
            && previous_request_bytes + body_len <= PEER_REQUEST_BYTES_MAX;
        if !is_within_limits {
            self.release(body_len);
        }
        is_within_limits
    }

    fn release(&self, body_len: usize) {
        self.running_request_count.fetch_sub(1, Ordering::Relaxed);
        self.running_request_bytes
            .fetch_sub(body_len, Ordering::Relaxed);
    }
}

/// The response side of an incoming connection.
struct Connection {
    source_ip: IpAddr,
    send_buffer: Mutex<SendBuffer>,
    /// Wakes the writer, which is the loop that moves queued frames to the socket.
    writer_wakeup: Notify,
    running_request_count: AtomicUsize,
    is_closing: AtomicBool,
    /// Whether a frame was queued since [`keep_alive_until_idle`] last cleared this flag.
    has_sent_recently: AtomicBool,
    /// Notified when a newer connection replaces this one.
    replaced_signal: Notify,
}

impl Connection {
    fn new(source_ip: IpAddr) -> Self {
        Self {
            source_ip,
            send_buffer: Mutex::new(SendBuffer::for_responses()),
            writer_wakeup: Notify::new(),
            running_request_count: AtomicUsize::new(0),
            is_closing: AtomicBool::new(false),
            has_sent_recently: AtomicBool::new(false),
            replaced_signal: Notify::new(),
        }
    }

    fn send_buffer(&self) -> MutexGuard<'_, SendBuffer> {
        self.send_buffer.lock()
    }

    /// Queues a frame. Returns false if it is too long or the queue is full.
    fn send(&self, kind: FrameKind, id: u64, body: &[u8]) -> bool {
        let Some(frame) = EncodedMessage::new(kind, id, body) else {
            return false;
        };

        let mut send_buffer = self.send_buffer();
        let was_empty = send_buffer.is_empty();
        let is_queued = send_buffer.push(&frame).is_ok();
        drop(send_buffer);

        self.has_sent_recently.store(true, Ordering::Relaxed);

        // The writer needs a notification only when the buffer stops being empty.
        if is_queued && was_empty {
            self.writer_wakeup.notify_one();
        }
        is_queued
    }
}

impl SendQueue for Arc<Connection> {
    fn take_batch(&self, batch: &mut Vec<u8>) -> bool {
        self.send_buffer().take(batch)
    }

    fn is_done(&self) -> bool {
        self.is_closing.load(Ordering::Acquire)
            && self.running_request_count.load(Ordering::Acquire) == 0
    }

    fn writer_wakeup(&self) -> &Notify {
        &self.writer_wakeup
    }
}

/// An incoming connection from a peer that has been authenticated and admitted.
pub(super) struct AdmittedConnection {
    peer: Arc<Peer>,
    lane: Lane,
    incarnation: Option<Incarnation>,
    stream: IncomingStream,
    connection: Arc<Connection>,
}

impl AdmittedConnection {
    /// Registers the connection as the lane's newest, and signals the previous one to close.
    pub(super) fn new(
        shared: &Shared,
        peer: Arc<Peer>,
        lane: Lane,
        incarnation: Option<Incarnation>,
        caller: UnidentifiedCaller,
    ) -> Self {
        let UnidentifiedCaller {
            mut stream, from, ..
        } = caller;
        stream.reader.allow_large_frames();

        let connection = Arc::new(Connection::new(from.ip()));
        let older_connection = peer
            .inbound
            .for_lane(lane)
            .connection()
            .replace(Arc::clone(&connection));
        if let Some(older_connection) = older_connection {
            older_connection.replaced_signal.notify_one();
        }

        peer.inbound
            .for_lane(lane)
            .receive_activity
            .record_arrival();
        shared.notify_connection_change();

        // The peer is evidently up, so redial it at once.
        if peer.outbound.for_lane(lane).status().state == LaneState::Down {
            peer.outbound.for_lane(lane).redial_signal.notify_one();
        }

        Self {
            peer,
            lane,
            incarnation,
            stream,
            connection,
        }
    }

    pub(super) fn start(self, shared: &Arc<Shared>) {
        let task_shared = Arc::clone(shared);
        shared
            .tasks
            .spawn_incoming_lane(self.lane, async move { self.serve(&task_shared).await });
    }

    async fn serve(self, shared: &Arc<Shared>) {
        let Self {
            peer,
            lane,
            incarnation,
            stream,
            connection,
        } = self;

        let disconnect = tokio::select! {
            disconnect = run_connection(shared, &peer, lane, stream, &connection) => disconnect,
            // Another process (incarnation) took over the peer's node id, so the replaced process
            // gets no more responses.
            () = peer.incarnation_tracker.wait_until_replaced(incarnation) => Disconnect::Replaced,
        };
        shared.count_disconnect(&disconnect);
        tracing::debug!(node = %peer.node, lane = lane.name(), ended = %disconnect, "a connection of a peer ended");

        // Unregister the connection, unless a newer one has replaced it.
        let mut newest_connection = peer.inbound.for_lane(lane).connection();
        if newest_connection
            .as_ref()
            .is_some_and(|newest_connection| Arc::ptr_eq(newest_connection, &connection))
        {
            *newest_connection = None;
        }
        drop(newest_connection);
        shared.notify_connection_change();
    }
}

/// Runs a connection until it ends.
async fn run_connection(
    shared: &Arc<Shared>,
    peer: &Arc<Peer>,
    lane: Lane,
    stream: IncomingStream,
    connection: &Arc<Connection>,
) -> Disconnect {
    let FramedStream {
        mut reader,
        mut writer,
    } = stream;

    let disconnect = {
        let mut write_loop = std::pin::pin!(stream::write_queue(&mut writer, connection));
        let disconnect = tokio::select! {
            disconnect = receive_frames(shared, peer, lane, &mut reader, connection) => disconnect,
            write_result = &mut write_loop => return write_result.err().unwrap_or(Disconnect::ClosedLocally),
            () = keep_alive_until_idle(&peer.inbound.for_lane(lane).receive_activity, connection, lane) => Disconnect::IdleTimedOut,
            () = connection.replaced_signal.notified() => Disconnect::ClosedLocally,
            () = shared.wait_until_peer_closed(peer) => Disconnect::ClosedLocally,
        };

        // If this side closes the connection, running requests get a moment to respond.
        if matches!(disconnect, Disconnect::ClosedLocally) {
            connection.is_closing.store(true, Ordering::Release);
            connection.writer_wakeup.notify_one();
            let _timeout_result = tokio::time::timeout(PEER_CLOSE_TIMEOUT, write_loop).await;
        }
        disconnect
    };

    if matches!(disconnect, Disconnect::ClosedLocally) {
        let _timeout_result =
            tokio::time::timeout(PEER_CLOSE_TIMEOUT, FramedStream { reader, writer }.close()).await;
    }
    disconnect
}

/// Waits until the peer has been silent for twice `PEER_SILENCE_MAX`, so that the dialling peer
/// times out first. Meanwhile, sends keep-alive pongs while a long frame (one that takes several
/// socket reads) is arriving.
async fn keep_alive_until_idle(
    receive_activity: &ReceiveActivity,
    connection: &Connection,
    lane: Lane,
) {
    while receive_activity.idle_time() < 2 * PEER_SILENCE_MAX {
        tick::next(PEER_PING_INTERVAL).await;

        // On a slow link, the peer's pings are stuck behind its long frame. Without an unsolicited
        // pong or another frame, the peer would consider this node dead. `ROUND_TRIP_LANE` is
        // exempt, because extra pongs would distort its round-trip times.
        let has_sent_recently = connection.has_sent_recently.swap(false, Ordering::Relaxed);
        if lane != dial::ROUND_TRIP_LANE
            && !has_sent_recently
            && receive_activity.has_long_frame_within(PEER_PING_INTERVAL)
        {
            let _is_queued = connection.send(FrameKind::Pong, 0, dial::STILL_RECEIVING_PONG);
        }
    }
}

/// Receives messages, requests and pings until the connection fails.
async fn receive_frames(
    shared: &Arc<Shared>,
    peer: &Arc<Peer>,
    lane: Lane,
    reader: &mut FrameReader<TlsStream<TcpStream>>,
    connection: &Arc<Connection>,
) -> Disconnect {
    loop {
        let frame = match reader
            .next_tracked(&peer.inbound.for_lane(lane).receive_activity)
            .await
        {
            Ok(frame) => frame,
            Err(disconnect) => return disconnect,
        };
        if let Err(error) = handle_frame(shared, peer, lane, connection, frame) {
            return Disconnect::InvalidFrame(error);
        }
    }
}

fn handle_frame(
    shared: &Arc<Shared>,
    peer: &Arc<Peer>,
    lane: Lane,
    connection: &Arc<Connection>,
    frame: Frame,
) -> Result<(), FrameError> {
    let Frame {
        kind,
        request_id,
        body,
    } = frame;
    // Fault injection may discard the frame, to simulate a network partition or message loss.
    if peer.outbound.for_lane(lane).is_cut()
        || (matches!(kind, FrameKind::Message | FrameKind::Request) && shared.should_drop_frame())
    {
        return Ok(());
    }

    match kind {
        FrameKind::Message => {
            let result = catch_unwind(AssertUnwindSafe(|| {
                shared.inbox.on_message(peer.node, lane, body)
            }));
            if result.is_err() {
                shared.counters.add(TransportEvent::HandlerFailed);
            }
        }
        FrameKind::Request => {
            match RunningRequest::begin(shared, peer, lane, connection, request_id, body.len()) {
                // Poll the handler once inline, and spawn a task only if the handler has to wait.
                Some(request) => {
                    let mut handler = Box::pin(request.run(peer.node, body));
                    match catch_unwind(AssertUnwindSafe(|| handler.as_mut().now_or_never())) {
                        // The handler finished or panicked. After a panic, dropping
                        // `RunningRequest` reports the failure to the caller.
                        Ok(Some(())) | Err(_) => {}
                        Ok(None) => task::spawn_handler(lane, handler),
                    }
                }
                None => {
                    shared.counters.add(TransportEvent::RequestOverLimit);
                    // If this refusal does not fit in the send queue, the caller times out.
                    let _is_queued = connection.send(
                        FrameKind::NoResponse,
                        request_id,
                        &NoResponseReason::Busy.encode(),
                    );
                }
            }
        }
        FrameKind::Ping => {
            // The pong may be dropped: a full queue means that the peer has stopped reading, so the
            // connection is dead.
            let _is_queued = connection.send(FrameKind::Pong, 0, b"");
        }
        FrameKind::Hello
        | FrameKind::Refusal
        | FrameKind::Response
        | FrameKind::NoResponse
        | FrameKind::Pong
        | FrameKind::Part => {
            return Err(FrameError::UnexpectedKind);
        }
    }
    Ok(())
}

/// A request whose handler is running. Dropping it before the response is queued reports a failure
/// to the caller.
struct RunningRequest {
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    lane: Lane,
    connection: Arc<Connection>,
    request_id: u64,
    body_len: usize,
    has_responded: bool,
}

impl RunningRequest {
    /// Counts the request as running. Returns `None` if that would exceed a limit of the lane.
    fn begin(
        shared: &Arc<Shared>,
        peer: &Arc<Peer>,
        lane: Lane,
        connection: &Arc<Connection>,
        request_id: u64,
        body_len: usize,
    ) -> Option<Self> {
        if !peer.inbound.for_lane(lane).try_reserve(body_len) {
            return None;
        }

        connection
            .running_request_count
            .fetch_add(1, Ordering::AcqRel);
        Some(Self {
            shared: Arc::clone(shared),
            peer: Arc::clone(peer),
            lane,
            connection: Arc::clone(connection),
            request_id,
            body_len,
            has_responded: false,
        })
    }

    /// Whether fault injection drops all traffic of this lane.
    fn is_cut(&self) -> bool {
        self.peer.outbound.for_lane(self.lane).is_cut()
    }

    async fn run(mut self, from: NodeId, body: Vec<u8>) {
        let response = self.shared.inbox.on_request(from, self.lane, body).await;
        self.has_responded = self.is_cut()
            || self
                .connection
                .send(FrameKind::Response, self.request_id, &response);
    }
}

impl Drop for RunningRequest {
    fn drop(&mut self) {
        if !self.has_responded && !self.is_cut() {
            self.shared.counters.add(TransportEvent::HandlerFailed);
            let _is_queued = self.connection.send(
                FrameKind::NoResponse,
                self.request_id,
                &NoResponseReason::HandlerFailed.encode(),
            );
        }

        self.peer.inbound.for_lane(self.lane).release(self.body_len);
        self.connection
            .running_request_count
            .fetch_sub(1, Ordering::AcqRel);

        // Wake the writer of a closing connection, because it waits for the last running request to
        // end.
        if self.connection.is_closing.load(Ordering::Acquire) {
            self.connection.writer_wakeup.notify_one();
        }
    }
}

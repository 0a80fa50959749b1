//! Serves one incoming lane of an admitted node. It passes messages on in order and answers
//! requests concurrently.

use std::net::IpAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures_util::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio_rustls::server::TlsStream;

use crate::peer::arrive::{Arrival, Incoming};
use crate::peer::count::Count;
use crate::peer::dial::PEER_PING_EVERY;
use crate::peer::stream::{Ended, LastReceived, Queue, Reader, Stream};
use crate::peer::waiting::Waiting;
use crate::peer::{LaneState, Peer, Shared, dial, stream};
use crate::task;
use crate::wire::hello::Incarnation;
use crate::wire::{Frame, FrameError, Kind, Lane, Ready, Silence};
use ringfort_base::id::NodeId;
use ringfort_base::limits::{PEER_CLOSE_TIMEOUT, PEER_SILENCE_MAX};
use ringfort_base::tick;

/// Limit on running requests per peer and lane: as many as it may have pending, and as many again
/// that it abandoned.
pub(crate) const PEER_QUESTIONS_MAX: usize = 4096;
/// Limit on the bytes of those requests: more than the sending node admits.
const PEER_QUESTION_BYTES_MAX: usize = 96 * 1024 * 1024;

/// One incoming lane of a peer, across its connections.
#[derive(Default)]
pub(super) struct InLane {
    /// Running requests and their bytes.
    running: AtomicUsize,
    running_bytes: AtomicUsize,
    /// The newest connection. An older one is closed, because the peer has abandoned it.
    connection: Mutex<Option<Arc<Connection>>>,
    pub(super) heard: LastReceived,
}

impl InLane {
    fn connection(&self) -> MutexGuard<'_, Option<Arc<Connection>>> {
        self.connection.lock()
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connection().is_some()
    }

    pub(super) fn from(&self) -> Option<IpAddr> {
        self.connection().as_ref().map(|connection| connection.from)
    }

    fn begin(&self, bytes: usize) -> bool {
        let others = self.running.fetch_add(1, Ordering::Relaxed);
        let other_bytes = self.running_bytes.fetch_add(bytes, Ordering::Relaxed);
        let fits = others < PEER_QUESTIONS_MAX && other_bytes + bytes <= PEER_QUESTION_BYTES_MAX;
        if !fits {
            self.end(bytes);
        }
        fits
    }

    fn end(&self, bytes: usize) {
        self.running.fetch_sub(1, Ordering::Relaxed);
        self.running_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// The response side of an incoming connection.
struct Connection {
    from: IpAddr,
    waiting: Mutex<Waiting>,
    wake: Notify,
    running: AtomicUsize,
    is_closing: AtomicBool,
    /// Whether a frame was queued since the last check of [`watch_silence`].
    has_responded: AtomicBool,
    /// Notified when a newer connection replaces this one.
    replaced: Notify,
}

impl Connection {
    fn new(from: IpAddr) -> Self {
        Self {
            from,
            waiting: Mutex::new(Waiting::answers()),
            wake: Notify::new(),
            running: AtomicUsize::new(0),
            is_closing: AtomicBool::new(false),
            has_responded: AtomicBool::new(false),
            replaced: Notify::new(),
        }
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock()
    }

    /// Queues a frame. Returns false if it is too long or the queue is full.
    fn say(&self, kind: Kind, id: u64, body: &[u8]) -> bool {
        let Some(frame) = Ready::new(kind, id, body) else {
            return false;
        };
        let mut waiting = self.waiting();
        let was_empty = waiting.is_empty();
        let put = waiting.push(&frame).is_ok();
        drop(waiting);
        self.has_responded.store(true, Ordering::Relaxed);
        if put && was_empty {
            self.wake.notify_one();
        }
        put
    }
}

impl Queue for Arc<Connection> {
    fn take(&self, batch: &mut Vec<u8>) -> bool {
        self.waiting().take(batch)
    }

    fn is_done(&self) -> bool {
        self.is_closing.load(Ordering::Acquire) && self.running.load(Ordering::Acquire) == 0
    }

    fn wake(&self) -> &Notify {
        &self.wake
    }
}

/// An incoming lane of an authenticated, admitted node.
pub(super) struct Admitted {
    peer: Arc<Peer>,
    lane: Lane,
    incarnation: Option<Incarnation>,
    stream: Incoming,
    connection: Arc<Connection>,
}

impl Admitted {
    pub(super) fn new(
        shared: &Shared,
        peer: Arc<Peer>,
        lane: Lane,
        incarnation: Option<Incarnation>,
        arrival: Arrival,
    ) -> Self {
        let Arrival {
            mut stream, from, ..
        } = arrival;
        stream.reader.trust();
        let connection = Arc::new(Connection::new(from.ip()));
        let older = peer
            .inbound
            .of(lane)
            .connection()
            .replace(Arc::clone(&connection));
        if let Some(older) = older {
            older.replaced.notify_one();
        }
        peer.inbound.of(lane).heard.now();
        shared.changed();
        // The peer is evidently up, so redial it at once.
        if peer.out.of(lane).seen().link == LaneState::Down {
            peer.out.of(lane).redial.notify_one();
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
        let own = Arc::clone(shared);
        shared
            .tasks
            .serve(self.lane, async move { self.serve(&own).await });
    }

    async fn serve(self, shared: &Arc<Shared>) {
        let Self {
            peer,
            lane,
            incarnation,
            stream,
            connection,
        } = self;
        let ended = tokio::select! {
            ended = converse(shared, &peer, lane, stream, &connection) => ended,
            // Another incarnation took over the node id, so this one gets no more responses.
            () = peer.incarnations.end(incarnation) => Ended::Replaced,
        };
        shared.count_end(&ended);
        tracing::debug!(node = %peer.node, lane = lane.name(), %ended, "a connection of a peer ended");
        let mut newest = peer.inbound.of(lane).connection();
        if newest
            .as_ref()
            .is_some_and(|newest| Arc::ptr_eq(newest, &connection))
        {
            *newest = None;
        }
        drop(newest);
        shared.changed();
    }
}

/// Runs a connection until it ends.
async fn converse(
    shared: &Arc<Shared>,
    peer: &Arc<Peer>,
    lane: Lane,
    stream: Incoming,
    connection: &Arc<Connection>,
) -> Ended {
    let Stream {
        mut reader,
        mut writer,
    } = stream;
    let ended = {
        let mut writing = std::pin::pin!(stream::write(&mut writer, connection));
        let ended = tokio::select! {
            ended = listen(shared, peer, lane, &mut reader, connection) => ended,
            written = &mut writing => return written.err().unwrap_or(Ended::Unneeded),
            () = watch_silence(&peer.inbound.of(lane).heard, connection, lane) => Ended::Silent,
            () = connection.replaced.notified() => Ended::Unneeded,
            () = shared.is_left_by(peer) => Ended::Unneeded,
        };
        if matches!(ended, Ended::Unneeded) {
            connection.is_closing.store(true, Ordering::Release);
            connection.wake.notify_one();
            let _late = tokio::time::timeout(PEER_CLOSE_TIMEOUT, writing).await;
        }
        ended
    };
    if matches!(ended, Ended::Unneeded) {
        let _late =
            tokio::time::timeout(PEER_CLOSE_TIMEOUT, Stream { reader, writer }.close()).await;
    }
    ended
}

/// Returns when the peer has been silent for twice as long as it would tolerate itself.
///
/// On a slow line its pings wait behind a long frame, and it would take this node for dead. So the
/// parts of such a frame are acknowledged with pongs. On the timed lane that would falsify the
/// round trip.
async fn watch_silence(heard: &LastReceived, connection: &Connection, lane: Lane) {
    while heard.ago() < 2 * PEER_SILENCE_MAX {
        tick::next(PEER_PING_EVERY).await;
        let has_responded = connection.has_responded.swap(false, Ordering::Relaxed);
        if lane != dial::TIMED && !has_responded && heard.has_long_frame_within(PEER_PING_EVERY) {
            let _full = connection.say(Kind::Pong, 0, dial::STILL_RECEIVING);
        }
    }
}

async fn listen(
    shared: &Arc<Shared>,
    peer: &Arc<Peer>,
    lane: Lane,
    reader: &mut Reader<TlsStream<TcpStream>>,
    connection: &Arc<Connection>,
) -> Ended {
    loop {
        let frame = match reader.next_heard(&peer.inbound.of(lane).heard).await {
            Ok(frame) => frame,
            Err(ended) => return ended,
        };
        if let Err(error) = take(shared, peer, lane, connection, frame) {
            return Ended::Frame(error);
        }
    }
}

fn take(
    shared: &Arc<Shared>,
    peer: &Arc<Peer>,
    lane: Lane,
    connection: &Arc<Connection>,
    frame: Frame,
) -> Result<(), FrameError> {
    let Frame { kind, id, body } = frame;
    if peer.out.of(lane).is_cut()
        || matches!(kind, Kind::Message | Kind::Question) && shared.loses()
    {
        return Ok(());
    }
    match kind {
        Kind::Message => {
            let handing = catch_unwind(AssertUnwindSafe(|| {
                shared.inbox.message(peer.node, lane, body)
            }));
            if handing.is_err() {
                shared.counters.add(Count::HandlerFailed);
            }
        }
        Kind::Question => match Answering::begin(shared, peer, lane, connection, id, body.len()) {
            // Poll once inline, and spawn a task only if the handler has to wait.
            Some(answering) => {
                let mut running = Box::pin(answering.run(peer.node, body));
                match catch_unwind(AssertUnwindSafe(|| running.as_mut().now_or_never())) {
                    // `Answering` has already sent the response or reported the failure.
                    Ok(Some(())) | Err(_) => {}
                    Ok(None) => task::answer(lane, running),
                }
            }
            None => {
                shared.counters.add(Count::QuestionBusy);
                // If the queue is full too, the caller times out.
                let _full = connection.say(Kind::Unanswered, id, &Silence::Busy.encode());
            }
        },
        Kind::Ping => {
            // If the queue is full, the peer is not reading and the connection is dead.
            let _full = connection.say(Kind::Pong, 0, b"");
        }
        Kind::Hello | Kind::Refusal | Kind::Answer | Kind::Unanswered | Kind::Pong | Kind::Part => {
            return Err(FrameError::Unexpected);
        }
    }
    Ok(())
}

/// A running request. If it is dropped without a response, it reports a failure to the caller.
struct Answering {
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    lane: Lane,
    connection: Arc<Connection>,
    id: u64,
    bytes: usize,
    is_answered: bool,
}

impl Answering {
    fn begin(
        shared: &Arc<Shared>,
        peer: &Arc<Peer>,
        lane: Lane,
        connection: &Arc<Connection>,
        id: u64,
        bytes: usize,
    ) -> Option<Self> {
        if !peer.inbound.of(lane).begin(bytes) {
            return None;
        }
        connection.running.fetch_add(1, Ordering::AcqRel);
        Some(Self {
            shared: Arc::clone(shared),
            peer: Arc::clone(peer),
            lane,
            connection: Arc::clone(connection),
            id,
            bytes,
            is_answered: false,
        })
    }

    fn is_cut(&self) -> bool {
        self.peer.out.of(self.lane).is_cut()
    }

    async fn run(mut self, from: NodeId, body: Vec<u8>) {
        let answer = self.shared.inbox.question(from, self.lane, body).await;
        self.is_answered = self.is_cut() || self.connection.say(Kind::Answer, self.id, &answer);
    }
}

impl Drop for Answering {
    fn drop(&mut self) {
        if !self.is_answered && !self.is_cut() {
            self.shared.counters.add(Count::HandlerFailed);
            let _full = self
                .connection
                .say(Kind::Unanswered, self.id, &Silence::Failed.encode());
        }
        self.peer.inbound.of(self.lane).end(self.bytes);
        self.connection.running.fetch_sub(1, Ordering::AcqRel);
        if self.connection.is_closing.load(Ordering::Acquire) {
            self.connection.wake.notify_one();
        }
    }
}

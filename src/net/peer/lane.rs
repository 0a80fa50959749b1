//! An outgoing lane is the connection to a peer for one of the four classes of traffic. It holds
//! the queued messages and the pending calls (requests that await a response). A closed connection
//! or a failed dial drops the messages and fails the calls. Each caller learns whether its request
//! may have reached the peer.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};

use crate::peer::round_trips::{PingCounts, RoundTrips};
use crate::peer::stream::{ReceiveActivity, SendQueue};
use crate::peer::trouble::ConnectionFailure;
use crate::peer::waiting::SendBuffer;
use crate::peer::{CallError, LaneState, NotSent};
use crate::wire::{EncodedMessage, FrameKind, Lane};
use ringfort_base::time;

/// The limit on pending calls per peer and lane. It is twice a node's limit on concurrent client
/// requests.
pub(crate) const PEER_CALLS_MAX: usize = 2048;

pub(super) type CallResult = Result<Vec<u8>, CallError>;

/// One value for each lane.
#[derive(Debug)]
pub(super) struct PerLane<T> {
    gossip: T,
    control: T,
    requests: T,
    bulk: T,
}

impl<T> PerLane<T> {
    pub(super) fn new(mut create_value: impl FnMut(Lane) -> T) -> Self {
        Self {
            gossip: create_value(Lane::Gossip),
            control: create_value(Lane::Control),
            requests: create_value(Lane::Requests),
            bulk: create_value(Lane::Bulk),
        }
    }

    pub(super) fn for_lane(&self, lane: Lane) -> &T {
        match lane {
            Lane::Gossip => &self.gossip,
            Lane::Control => &self.control,
            Lane::Requests => &self.requests,
            Lane::Bulk => &self.bulk,
        }
    }
}

/// The sending side of one lane to a peer. It outlives the individual connections.
#[derive(Debug)]
pub(super) struct OutgoingLane {
    state: Mutex<OutgoingLaneState>,
    next_request_id: AtomicU64,
    /// Wakes the writer, which is the loop that moves queued frames to the socket.
    writer_wakeup: Notify,
    /// Triggers the next connection attempt without waiting for the backoff.
    pub(super) redial_signal: Notify,
    pub(super) receive_activity: ReceiveActivity,
    round_trips: Mutex<RoundTrips>,
    /// Whether fault injection silently drops all traffic of this lane. See `Peers::set_cut`.
    pub(super) is_cut: AtomicBool,
}

#[derive(Debug)]
struct OutgoingLaneState {
    send_buffer: SendBuffer,
    pending_calls: HashMap<u64, PendingCallEntry>,
    lane_state: LaneState,
    /// When the lane entered `lane_state`.
    state_since: Instant,
    address: Option<SocketAddr>,
    /// The most recent connection failure. `None` while the lane is connected.
    last_failure: Option<ConnectionFailure>,
    is_closed: bool,
}

#[derive(Debug)]
struct PendingCallEntry {
    result_sender: oneshot::Sender<CallResult>,
    /// The position of the request's frame in the stream of all bytes ever queued on this lane.
    stream_offset: u64,
}

pub(super) struct LaneStatus {
    pub(super) state: LaneState,
    /// When the lane entered `state`.
    pub(super) state_since: Instant,
    pub(super) address: Option<SocketAddr>,
    /// The most recent connection failure. `None` while the lane is connected.
    pub(super) last_failure: Option<ConnectionFailure>,
}

impl OutgoingLane {
    pub(super) fn new(lane: Lane, is_cut: bool) -> Self {
        let state = OutgoingLaneState {
            send_buffer: SendBuffer::for_outgoing_lane(lane),
            pending_calls: HashMap::new(),
            lane_state: LaneState::Dialling,
            state_since: time::mono(),
            address: None,
            last_failure: None,
            is_closed: false,
        };
        Self {
            state: Mutex::new(state),
            next_request_id: AtomicU64::new(1),
            writer_wakeup: Notify::new(),
            redial_signal: Notify::new(),
            receive_activity: ReceiveActivity::default(),
            round_trips: Mutex::default(),
            is_cut: AtomicBool::new(is_cut),
        }
    }

    fn state(&self) -> MutexGuard<'_, OutgoingLaneState> {
        self.state.lock()
    }

    /// Queues a message. Returns how many older messages were dropped to make room.
    pub(super) fn send_message(&self, body: &[u8]) -> Result<usize, NotSent> {
        let message = EncodedMessage::new(FrameKind::Message, 0, body).ok_or(NotSent::TooLarge)?;

        let mut state = self.state();
        state.check_can_send()?;
        self.enqueue(&mut state, &message)
            .map(|(_, dropped_count)| dropped_count)
    }

    /// Queues a request. Returns the request id, the channel that receives the result, and how many
    /// older frames were dropped to make room.
    pub(super) fn send_request(
        &self,
        body: &[u8],
    ) -> Result<(u64, oneshot::Receiver<CallResult>, usize), NotSent> {
        let request_id = self.next_request_id.fetch_add(1, Ordering::Relaxed);
        let message =
            EncodedMessage::new(FrameKind::Request, request_id, body).ok_or(NotSent::TooLarge)?;
        let (result_sender, result_receiver) = oneshot::channel();

        let mut state = self.state();
        state.check_can_send()?;
        if state.pending_calls.len() >= PEER_CALLS_MAX {
            return Err(NotSent::QueueFull);
        }

        let (stream_offset, dropped_count) = self.enqueue(&mut state, &message)?;
        state.pending_calls.insert(
            request_id,
            PendingCallEntry {
                result_sender,
                stream_offset,
            },
        );
        Ok((request_id, result_receiver, dropped_count))
    }

    /// Queues a ping if the queue is empty. Returns whether the ping was queued.
    pub(super) fn send_ping_if_idle(&self) -> bool {
        let mut state = self.state();
        let Some(ping) = EncodedMessage::new(FrameKind::Ping, 0, b"") else {
            return false;
        };

        // An empty queue always accepts a frame.
        state.send_buffer.is_empty() && self.enqueue(&mut state, &ping).is_ok()
    }

    /// Queues a ping if the queue is empty, and records the time to measure the round trip.
    pub(super) fn send_timed_ping(&self) {
        // Lock first, so that the pong cannot be handled before the ping is recorded.
        let mut round_trips = self.round_trips();
        if self.send_ping_if_idle() {
            round_trips.record_ping(time::mono());
        }
    }

    pub(super) fn record_pong(&self) {
        self.round_trips().record_pong(time::mono());
    }

    /// The median of the recent round-trip times.
    pub(super) fn median_round_trip(&self) -> Option<Duration> {
        self.round_trips().median()
    }

    pub(super) fn ping_counts(&self) -> PingCounts {
        self.round_trips().ping_counts()
    }

    fn round_trips(&self) -> MutexGuard<'_, RoundTrips> {
        self.round_trips.lock()
    }

    /// Appends a frame and wakes the writer. Returns the frame's position in the stream of all
    /// bytes ever queued, and how many older frames were dropped to make room.
    fn enqueue(
        &self,
        state: &mut OutgoingLaneState,
        message: &EncodedMessage<'_>,
    ) -> Result<(u64, usize), NotSent> {
        let was_empty = state.send_buffer.is_empty();
        let offset_and_drop_count = state
            .send_buffer
            .push(message)
            .map_err(|_full| NotSent::QueueFull)?;
        if was_empty {
            self.writer_wakeup.notify_one();
        }
        Ok(offset_and_drop_count)
    }

    /// Delivers the result of a call. Returns false if the caller no longer waits for it.
    pub(super) fn complete_call(&self, request_id: u64, result: CallResult) -> bool {
        let call = self.state().pending_calls.remove(&request_id);
        call.is_some_and(|call| call.result_sender.send(result).is_ok())
    }

    pub(super) fn remove_pending_call(&self, request_id: u64) {
        self.state().pending_calls.remove(&request_id);
    }

    pub(super) fn set_connected(&self, address: SocketAddr) {
        self.receive_activity.record_arrival();
        self.round_trips().reset_for_new_connection();
        self.state().transition(LaneState::Up, Some(address), None);
    }

    /// Records that there is no connection, and fails everything queued or pending. `new_state` is
    /// `Dialling` if a redial follows at once.
    pub(super) fn set_disconnected(&self, new_state: LaneState, failure: ConnectionFailure) {
        let mut state = self.state();
        state.transition(new_state, None, Some(failure));
        state.fail_all(NotSent::Down);
    }

    /// Refuses new messages. Messages that are already queued may still be written.
    pub(super) fn close_after_flush(&self) {
        self.state().is_closed = true;
        self.writer_wakeup.notify_one();
    }

    /// Refuses new messages and drops the queued ones.
    pub(super) fn close_and_discard(&self) {
        let mut state = self.state();
        state.is_closed = true;
        state.fail_all(NotSent::Closed);
        self.writer_wakeup.notify_one();
    }

    pub(super) fn status(&self) -> LaneStatus {
        let state = self.state();
        LaneStatus {
            state: state.lane_state,
            state_since: state.state_since,
            address: state.address,
            last_failure: state.last_failure.clone(),
        }
    }

    pub(super) fn queued_bytes(&self) -> usize {
        self.state().send_buffer.len()
    }

    pub(super) fn is_cut(&self) -> bool {
        self.is_cut.load(Ordering::Relaxed)
    }
}

impl OutgoingLaneState {
    fn check_can_send(&self) -> Result<(), NotSent> {
        if self.is_closed {
            return Err(NotSent::Closed);
        }

        match self.lane_state {
            LaneState::Down => Err(NotSent::Down),
            LaneState::Dialling | LaneState::Up => Ok(()),
        }
    }

    fn transition(
        &mut self,
        state: LaneState,
        address: Option<SocketAddr>,
        last_failure: Option<ConnectionFailure>,
    ) {
        if self.lane_state != state {
            self.state_since = time::mono();
        }

        self.lane_state = state;
        self.address = address;
        self.last_failure = last_failure;
    }

    /// Drops the queued frames and fails all pending calls. A request that is still queued fails
    /// with `unsent_reason`. Any other request may have reached the peer, so it fails with
    /// `ConnectionLost`.
    fn fail_all(&mut self, unsent_reason: NotSent) {
        let first_unsent_offset = self.send_buffer.clear();
        for (_, call) in self.pending_calls.drain() {
            let error = if call.stream_offset >= first_unsent_offset {
                CallError::NotSent(unsent_reason)
            } else {
                CallError::ConnectionLost
            };
            // The send fails if the caller no longer waits, which is harmless.
            let _send_result = call.result_sender.send(Err(error));
        }
    }
}

impl SendQueue for OutgoingLane {
    fn take_batch(&self, batch: &mut Vec<u8>) -> bool {
        let has_frames = self.state().send_buffer.take(batch);
        if self.is_cut() {
            batch.clear();
        }
        has_frames
    }

    fn is_done(&self) -> bool {
        self.state().is_closed
    }

    fn writer_wakeup(&self) -> &Notify {
        &self.writer_wakeup
    }
}

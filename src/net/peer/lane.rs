//! An outgoing lane holds the queued messages and pending calls for one peer. A closed connection
//! or a failed dial drops them. Each caller learns whether its request may have arrived.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};

use crate::peer::round_trips::{Pings, RoundTrips};
use crate::peer::stream::{LastReceived, Queue};
use crate::peer::trouble::Trouble;
use crate::peer::waiting::Waiting;
use crate::peer::{CallError, LaneState, NotSent};
use crate::wire::{Kind, Lane, Ready};
use ringfort_base::time;

/// Limit on pending calls per peer and lane: twice the number of requests that a node admits.
pub(crate) const PEER_CALLS_MAX: usize = 2048;

pub(super) type Answer = Result<Vec<u8>, CallError>;

#[derive(Debug)]
pub(super) struct PerLane<T> {
    gossip: T,
    control: T,
    requests: T,
    bulk: T,
}

impl<T> PerLane<T> {
    pub(super) fn new(mut make: impl FnMut(Lane) -> T) -> Self {
        Self {
            gossip: make(Lane::Gossip),
            control: make(Lane::Control),
            requests: make(Lane::Requests),
            bulk: make(Lane::Bulk),
        }
    }

    pub(super) fn of(&self, lane: Lane) -> &T {
        match lane {
            Lane::Gossip => &self.gossip,
            Lane::Control => &self.control,
            Lane::Requests => &self.requests,
            Lane::Bulk => &self.bulk,
        }
    }
}

#[derive(Debug)]
pub(super) struct OutLane {
    state: Mutex<State>,
    next_id: AtomicU64,
    /// Wakes the writer.
    wake: Notify,
    /// Ends the backoff early.
    pub(super) redial: Notify,
    pub(super) heard: LastReceived,
    round_trips: Mutex<RoundTrips>,
    /// Drops all traffic silently. See `Peers::cut`.
    pub(super) cut: AtomicBool,
}

#[derive(Debug)]
struct State {
    waiting: Waiting,
    calls: HashMap<u64, Pending>,
    link: LaneState,
    since: Instant,
    address: Option<SocketAddr>,
    why: Option<Trouble>,
    done: bool,
}

#[derive(Debug)]
struct Pending {
    tell: oneshot::Sender<Answer>,
    /// The offset of its frame in all bytes ever queued on this lane.
    at: u64,
}

pub(super) struct LaneView {
    pub(super) link: LaneState,
    pub(super) since: Instant,
    pub(super) address: Option<SocketAddr>,
    pub(super) why: Option<Trouble>,
}

impl OutLane {
    pub(super) fn new(lane: Lane, cut: bool) -> Self {
        let state = State {
            waiting: Waiting::to_peer(lane),
            calls: HashMap::new(),
            link: LaneState::Dialling,
            since: time::mono(),
            address: None,
            why: None,
            done: false,
        };
        Self {
            state: Mutex::new(state),
            next_id: AtomicU64::new(1),
            wake: Notify::new(),
            redial: Notify::new(),
            heard: LastReceived::default(),
            round_trips: Mutex::default(),
            cut: AtomicBool::new(cut),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Queues a message. Returns how many older ones were dropped to make room.
    pub(super) fn say(&self, body: &[u8]) -> Result<usize, NotSent> {
        let frame = Ready::new(Kind::Message, 0, body).ok_or(NotSent::TooLarge)?;
        let mut state = self.state();
        state.check()?;
        self.put(&mut state, &frame).map(|(_, dropped)| dropped)
    }

    pub(super) fn ask(
        &self,
        body: &[u8],
    ) -> Result<(u64, oneshot::Receiver<Answer>, usize), NotSent> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let frame = Ready::new(Kind::Question, id, body).ok_or(NotSent::TooLarge)?;
        let (tell, answer) = oneshot::channel();
        let mut state = self.state();
        state.check()?;
        if state.calls.len() >= PEER_CALLS_MAX {
            return Err(NotSent::Full);
        }
        let (at, dropped) = self.put(&mut state, &frame)?;
        state.calls.insert(id, Pending { tell, at });
        Ok((id, answer, dropped))
    }

    /// Queues a ping if the queue is empty, and returns whether it did.
    pub(super) fn ping(&self) -> bool {
        let mut state = self.state();
        let ping = Ready::new(Kind::Ping, 0, b"").filter(|_| state.waiting.is_empty());
        // An empty queue always accepts a frame.
        ping.is_some_and(|ping| self.put(&mut state, &ping).is_ok())
    }

    /// Sends a ping to measure the round trip.
    pub(super) fn time_a_round_trip(&self) {
        // Lock first, so that the pong cannot be handled before the ping is recorded.
        let mut round_trips = self.round_trips();
        if self.ping() {
            round_trips.ask(time::mono());
        }
    }

    pub(super) fn ponged(&self) {
        self.round_trips().answered(time::mono());
    }

    /// The median of the recent round trips.
    pub(super) fn round_trip(&self) -> Option<Duration> {
        self.round_trips().middle()
    }

    pub(super) fn pings(&self) -> Pings {
        self.round_trips().pings()
    }

    fn round_trips(&self) -> MutexGuard<'_, RoundTrips> {
        self.round_trips.lock()
    }

    fn put(&self, state: &mut State, frame: &Ready<'_>) -> Result<(u64, usize), NotSent> {
        let was_empty = state.waiting.is_empty();
        let put = state.waiting.push(frame).map_err(|_full| NotSent::Full)?;
        if was_empty {
            self.wake.notify_one();
        }
        Ok(put)
    }

    /// Completes a call. Returns false if its caller has given up.
    pub(super) fn end_call(&self, id: u64, answer: Answer) -> bool {
        let pending = self.state().calls.remove(&id);
        pending.is_some_and(|pending| pending.tell.send(answer).is_ok())
    }

    pub(super) fn forget_call(&self, id: u64) {
        self.state().calls.remove(&id);
    }

    pub(super) fn up(&self, address: SocketAddr) {
        self.heard.now();
        self.round_trips().reconnected();
        self.state().turn(LaneState::Up, Some(address), None);
    }

    /// Records that there is no connection, and fails everything queued or pending. `link` is
    /// `Dialling` if a redial follows at once.
    pub(super) fn lost(&self, link: LaneState, why: Trouble) {
        let mut state = self.state();
        state.turn(link, None, Some(why));
        state.drop_all(NotSent::Down);
    }

    /// Refuses new messages. Queued ones may still be written.
    pub(super) fn finish(&self) {
        self.state().done = true;
        self.wake.notify_one();
    }

    /// Refuses new messages and drops the queued ones.
    pub(super) fn end(&self) {
        let mut state = self.state();
        state.done = true;
        state.drop_all(NotSent::Closed);
        self.wake.notify_one();
    }

    pub(super) fn seen(&self) -> LaneView {
        let state = self.state();
        LaneView {
            link: state.link,
            since: state.since,
            address: state.address,
            why: state.why.clone(),
        }
    }

    pub(super) fn waiting_bytes(&self) -> usize {
        self.state().waiting.len()
    }

    pub(super) fn is_cut(&self) -> bool {
        self.cut.load(Ordering::Relaxed)
    }
}

impl State {
    fn check(&self) -> Result<(), NotSent> {
        match self.link {
            _ if self.done => Err(NotSent::Closed),
            LaneState::Down => Err(NotSent::Down),
            LaneState::Dialling | LaneState::Up => Ok(()),
        }
    }

    fn turn(&mut self, link: LaneState, address: Option<SocketAddr>, why: Option<Trouble>) {
        if self.link != link {
            self.since = time::mono();
        }
        (self.link, self.address, self.why) = (link, address, why);
    }

    fn drop_all(&mut self, unsent: NotSent) {
        let untaken = self.waiting.clear();
        for (_, pending) in self.calls.drain() {
            let end = if pending.at >= untaken {
                CallError::NotSent(unsent)
            } else {
                CallError::Lost
            };
            // The caller may have given up.
            let _gone = pending.tell.send(Err(end));
        }
    }
}

impl Queue for OutLane {
    fn take(&self, batch: &mut Vec<u8>) -> bool {
        let some = self.state().waiting.take(batch);
        if self.is_cut() {
            batch.clear();
        }
        some
    }

    fn is_done(&self) -> bool {
        self.state().done
    }

    fn wake(&self) -> &Notify {
        &self.wake
    }
}

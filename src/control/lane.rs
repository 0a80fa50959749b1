//! Defines the lane (the transport between the nodes of the Raft group), and sends requests over
//! it. `replication` implements openraft's network, and `fragments` splits large requests.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::lane::fragments::OutgoingTransfers;
use crate::log::Log;
use crate::machine::StateView;
use crate::match_index::MatchIndexes;
use crate::message::{Request, Response, ResponseFrame};
use crate::types::Ballot;
use ringfort_base::id::NodeId;
use ringfort_base::limits::CONTROL_THROUGHPUT_MIN;
use ringfort_proto::control::history::LogSummary;
use ringfort_proto::level::Level;

pub(crate) mod fragments;
pub(crate) mod replication;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LaneError {
    /// The request was not sent.
    #[error("there is no connection to that node")]
    NotSent,
    /// The request was sent, but no response came.
    #[error("that node did not answer")]
    NoAnswer,
}

/// The future that [`RaftLane::call`] returns. It yields the encoded response.
pub type CallFuture<'a> = Pin<Box<dyn Future<Output = Result<Vec<u8>, LaneError>> + Send + 'a>>;

/// The transport between the group's nodes. The bytes given to [`RaftLane::call`] reach
/// `Group::handle_request` on the peer, with the node id from the caller's certificate.
pub trait RaftLane: Send + Sync + 'static {
    fn call(&self, to: NodeId, body: Vec<u8>, timeout: Duration) -> CallFuture<'_>;
}

/// A lane without peers, on which every call fails.
pub struct NoPeers;

impl RaftLane for NoPeers {
    fn call(&self, _to: NodeId, _body: Vec<u8>, _timeout: Duration) -> CallFuture<'_> {
        Box::pin(std::future::ready(Err(LaneError::NotSent)))
    }
}

/// Returns the time to allow for sending this many bytes to a peer.
pub(crate) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 * 1000 / CONTROL_THROUGHPUT_MIN)
}

/// Sends requests over the lane. Each request carries the cluster's generation, a number that rises
/// with each recovery.
pub struct Link {
    lane: Arc<dyn RaftLane>,
    view: watch::Receiver<StateView>,
    log: Log,
    match_indexes: Arc<MatchIndexes>,
    peers: Mutex<BTreeMap<NodeId, Arc<PeerLink>>>,
}

/// The state of the link to one peer.
#[derive(Default)]
struct PeerLink {
    transfers: OutgoingTransfers,
    /// The duration of the last heartbeat that got a response.
    round_trip: Mutex<Option<Duration>>,
    /// The ballot (term and leader) under which the peer has checked that this node's log continues
    /// its own. See [`Request::Introduce`].
    introduced_ballot: tokio::sync::Mutex<Option<Ballot>>,
}

impl Link {
    pub fn new(
        lane: Arc<dyn RaftLane>,
        view: watch::Receiver<StateView>,
        log: Log,
        match_indexes: Arc<MatchIndexes>,
    ) -> Self {
        Self {
            lane,
            view,
            log,
            match_indexes,
            peers: Mutex::default(),
        }
    }

    /// The cluster's generation in this node's applied state.
    pub fn generation(&self) -> u64 {
        self.view.borrow().state.generation
    }

    /// Sends a request and waits for its response. For a large request, the timeout begins after
    /// the transfer. An invalid response counts as `NoAnswer`. So does a response from an older
    /// generation, unless it answers a replication request.
    pub async fn send(
        &self,
        to: NodeId,
        request: Request,
        timeout: Duration,
    ) -> Result<Response, LaneError> {
        let body = request.seal(self.generation());
        self.call(to, body, timeout).await
    }

    /// Requests a peer's status. The request claims the highest generation, so that a peer of a
    /// later generation responds too. That matters for a voter that has lost entries: its
    /// generation may be outdated, and it cannot accept entries again until it knows the peer's
    /// term.
    pub async fn request_status(
        &self,
        to: NodeId,
        timeout: Duration,
    ) -> Result<Response, LaneError> {
        self.call(to, Request::Status.seal(u64::MAX), timeout).await
    }

    /// The throughput of the last large request to a peer in bytes per second, or `None` without a
    /// recent measurement.
    pub fn throughput(&self, to: NodeId) -> Option<u64> {
        self.peers.lock().get(&to)?.transfers.throughput()
    }

    /// A summary of this node's log, by which a peer can detect that their logs have diverged. The
    /// summary includes the entries that are not applied yet.
    pub(crate) fn lineage(&self) -> LogSummary {
        let view = self.view.borrow().clone();
        self.log.lineage(&view.state, view.next_index)
    }

    fn peer(&self, node: NodeId) -> Arc<PeerLink> {
        Arc::clone(self.peers.lock().entry(node).or_default())
    }

    /// Whether a peer supports format level 4, the version of the formats in release 0.6.0. That
    /// level added the requests for fragments and for comparing histories.
    pub(crate) fn supports_format_level_4(&self, node: NodeId) -> bool {
        self.view
            .borrow()
            .state
            .node_understands_level(node, Level::FOUR)
    }

    async fn call(
        &self,
        to: NodeId,
        mut body: Vec<u8>,
        mut timeout: Duration,
    ) -> Result<Response, LaneError> {
        // An older release cannot assemble fragments, so it gets the whole request and more time.
        if body.len() > fragments::FRAGMENT_BYTES {
            if self.supports_format_level_4(to) {
                body = self.peer(to).transfers.send(&*self.lane, to, &body).await?;
            } else {
                timeout += transfer_time(body.len());
            }
        }

        let response = exchange(&*self.lane, to, body, timeout).await?;

        // Accept replication responses from an older generation, so that such a node can catch up.
        let is_accepted = response.generation >= self.generation()
            || matches!(
                response.response,
                Response::Appended(_)
                    | Response::SnapshotChunk(_)
                    | Response::ResendSnapshot
                    | Response::Ack
                    | Response::NeedsIntroduction
                    | Response::Diverged
            );
        if is_accepted {
            Ok(response.response)
        } else {
            Err(LaneError::NoAnswer)
        }
    }
}

/// Sends an encoded request and decodes the response, without checking its generation.
async fn exchange(
    lane: &dyn RaftLane,
    to: NodeId,
    body: Vec<u8>,
    timeout: Duration,
) -> Result<ResponseFrame, LaneError> {
    let call = tokio::time::timeout(timeout, lane.call(to, body, timeout));
    let bytes = call.await.unwrap_or(Err(LaneError::NoAnswer))?;
    ResponseFrame::unseal(&bytes).ok_or(LaneError::NoAnswer)
}

//! Defines the transport between the nodes of the Raft group, and a client that sends requests over
//! it. `replication` implements openraft's network traits, and `fragments` splits large requests.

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
use crate::match_index::ReplicationProgress;
use crate::message::{Request, Response, ResponseFrame};
use crate::types::Ballot;
use ringfort_base::id::NodeId;
use ringfort_base::limits::CONTROL_THROUGHPUT_MIN;
use ringfort_proto::control::history::LogSummary;
use ringfort_proto::level::FormatLevel;

pub(crate) mod fragments;
pub(crate) mod replication;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// The request was not sent.
    #[error("there is no connection to that node")]
    NotSent,
    /// The request was sent, but no response came.
    #[error("that node did not answer")]
    NoResponse,
}

/// The future that [`RaftTransport::call`] returns. It yields the encoded response.
pub type CallFuture<'a> =
    Pin<Box<dyn Future<Output = Result<Vec<u8>, TransportError>> + Send + 'a>>;

/// The transport between Raft nodes. [`RaftTransport::call`] delivers a request to
/// `Group::handle_request` on the peer. The sender's certificate tells the peer who sent the
/// request.
pub trait RaftTransport: Send + Sync + 'static {
    fn call(&self, to: NodeId, body: Vec<u8>, timeout: Duration) -> CallFuture<'_>;
}

/// A transport without peers, on which every call fails.
pub struct NoPeers;

impl RaftTransport for NoPeers {
    fn call(&self, _to: NodeId, _body: Vec<u8>, _timeout: Duration) -> CallFuture<'_> {
        Box::pin(std::future::ready(Err(TransportError::NotSent)))
    }
}

/// Returns the time to allow for sending this many bytes to a peer.
pub(crate) fn transfer_time(byte_count: usize) -> Duration {
    Duration::from_millis(byte_count as u64 * 1000 / CONTROL_THROUGHPUT_MIN)
}

/// Sends requests to all peers over the transport. Each request carries the cluster's generation, a
/// number that each disaster recovery increases.
pub struct RaftClient {
    transport: Arc<dyn RaftTransport>,
    state_view: watch::Receiver<StateView>,
    log: Log,
    match_indexes: Arc<ReplicationProgress>,
    peers: Mutex<BTreeMap<NodeId, Arc<PeerState>>>,
}

/// The client's state for one peer.
#[derive(Default)]
struct PeerState {
    transfers: OutgoingTransfers,
    /// The round-trip time of the last heartbeat that got a response.
    round_trip: Mutex<Option<Duration>>,
    /// The ballot (term and leader) under which the peer last accepted this node's log summary.
    /// Accepting the summary means that the two logs have not diverged.
    log_verified_ballot: tokio::sync::Mutex<Option<Ballot>>,
}

impl RaftClient {
    pub fn new(
        transport: Arc<dyn RaftTransport>,
        state_view: watch::Receiver<StateView>,
        log: Log,
        match_indexes: Arc<ReplicationProgress>,
    ) -> Self {
        Self {
            transport,
            state_view,
            log,
            match_indexes,
            peers: Mutex::default(),
        }
    }

    /// The cluster's generation in this node's applied state.
    pub fn generation(&self) -> u64 {
        self.state_view.borrow().state.generation
    }

    /// Sends a request and waits for its response. A large request is sent in fragments if the peer
    /// supports them. The timeout then starts after the last fragment.
    ///
    /// An invalid response is reported as `NoResponse`. So is a response from a peer with an older
    /// generation, unless it is a replication response.
    pub async fn send(
        &self,
        to: NodeId,
        request: Request,
        timeout: Duration,
    ) -> Result<Response, TransportError> {
        let body = request.encode(self.generation());
        self.call(to, body, timeout).await
    }

    /// Requests a peer's status. The request carries the generation `u64::MAX`, so that no peer
    /// rejects it as outdated.
    ///
    /// This matters after a data loss. The node's own generation may then be outdated, yet it must
    /// learn its peers' terms before it can accept entries again.
    pub async fn request_status(
        &self,
        to: NodeId,
        timeout: Duration,
    ) -> Result<Response, TransportError> {
        self.call(to, Request::Status.encode(u64::MAX), timeout)
            .await
    }

    /// The throughput of the last large request to a peer in bytes per second, or `None` without a
    /// recent measurement.
    pub fn throughput(&self, to: NodeId) -> Option<u64> {
        self.peers.lock().get(&to)?.transfers.throughput()
    }

    /// A summary of this node's log, including the entries that are not applied yet. A peer uses it
    /// to detect whether the two logs have diverged.
    pub(crate) fn log_summary(&self) -> LogSummary {
        let view = self.state_view.borrow().clone();
        self.log.summary(&view.state, view.applied_end_index)
    }

    fn peer(&self, node: NodeId) -> Arc<PeerState> {
        Arc::clone(self.peers.lock().entry(node).or_default())
    }

    /// Whether a peer understands the messages of format level 4 (release 0.6.0). That level added
    /// fragmented requests and the check for diverged logs.
    pub(crate) fn supports_format_level_4(&self, node: NodeId) -> bool {
        self.state_view
            .borrow()
            .state
            .node_understands_level(node, FormatLevel::FOUR)
    }

    async fn call(
        &self,
        to: NodeId,
        mut body: Vec<u8>,
        mut timeout: Duration,
    ) -> Result<Response, TransportError> {
        // A peer that does not support format level 4 cannot reassemble fragments. Send it the
        // whole request, with a longer timeout.
        if body.len() > fragments::FRAGMENT_BYTES {
            if self.supports_format_level_4(to) {
                body = self
                    .peer(to)
                    .transfers
                    .send(&*self.transport, to, &body)
                    .await?;
            } else {
                timeout += transfer_time(body.len());
            }
        }

        let response = exchange(&*self.transport, to, body, timeout).await?;

        // Accept replication responses from a peer with an older generation, so that the peer can
        // catch up.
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
            Err(TransportError::NoResponse)
        }
    }
}

/// Sends an encoded request and decodes the response, without checking its generation.
async fn exchange(
    transport: &dyn RaftTransport,
    to: NodeId,
    body: Vec<u8>,
    timeout: Duration,
) -> Result<ResponseFrame, TransportError> {
    let call = tokio::time::timeout(timeout, transport.call(to, body, timeout));
    let response_bytes = call.await.unwrap_or(Err(TransportError::NoResponse))?;
    ResponseFrame::decode(&response_bytes).ok_or(TransportError::NoResponse)
}

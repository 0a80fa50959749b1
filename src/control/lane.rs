//! Defines the transport that the group needs, and sends requests over it. `replication` implements
//! openraft's network, and `fragments` splits large requests.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::lane::fragments::Outgoing;
use crate::log::Log;
use crate::machine::View;
use crate::match_index::Matched;
use crate::message::{Request, RequestFrame, Response, ResponseFrame};
use crate::types::Ballot;
use ringfort_base::id::NodeId;
use ringfort_base::limits::CONTROL_THROUGHPUT_MIN;
use ringfort_proto::control::format::Level;
use ringfort_proto::control::history::Lineage;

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

pub type Call<'a> = Pin<Box<dyn Future<Output = Result<Vec<u8>, LaneError>> + Send + 'a>>;

/// The transport between the group's nodes. The bytes given to [`RaftLane::call`] reach
/// `Group::handle` on the peer, with the node id from the caller's certificate.
pub trait RaftLane: Send + Sync + 'static {
    fn call(&self, to: NodeId, body: Vec<u8>, within: Duration) -> Call<'_>;
}

/// A lane with no peers.
pub struct Nobody;

impl RaftLane for Nobody {
    fn call(&self, _to: NodeId, _body: Vec<u8>, _within: Duration) -> Call<'_> {
        Box::pin(std::future::ready(Err(LaneError::NotSent)))
    }
}

/// The time to allow for sending this many bytes to a peer.
pub(crate) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 * 1000 / CONTROL_THROUGHPUT_MIN)
}

/// Sends requests over the lane, tagged with the cluster's generation.
pub struct Link {
    lane: Arc<dyn RaftLane>,
    view: watch::Receiver<View>,
    log: Log,
    matched: Arc<Matched>,
    peers: Mutex<BTreeMap<NodeId, Arc<PeerLink>>>,
}

#[derive(Default)]
struct PeerLink {
    transfers: Outgoing,
    /// The duration of the last heartbeat that got a response.
    round_trip: Mutex<Option<Duration>>,
    /// The ballot under which the peer has accepted this node's history.
    introduced: tokio::sync::Mutex<Option<Ballot>>,
}

impl Link {
    pub fn new(
        lane: Arc<dyn RaftLane>,
        view: watch::Receiver<View>,
        log: Log,
        matched: Arc<Matched>,
    ) -> Self {
        Self {
            lane,
            view,
            log,
            matched,
            peers: Mutex::default(),
        }
    }

    pub fn generation(&self) -> u64 {
        self.view.borrow().state.generation
    }

    /// The timeout begins when a large request has been transferred. An invalid response, or one
    /// from an older generation, counts as `NoAnswer`.
    pub async fn ask(
        &self,
        to: NodeId,
        ask: Request,
        within: Duration,
    ) -> Result<Response, LaneError> {
        self.call(
            to,
            RequestFrame {
                generation: self.generation(),
                ask,
            },
            within,
        )
        .await
    }

    /// A peer of a later generation responds too. A voter that has lost entries needs its term
    /// before it can follow it.
    pub async fn ask_status(&self, to: NodeId, within: Duration) -> Result<Response, LaneError> {
        self.call(
            to,
            RequestFrame {
                generation: u64::MAX,
                ask: Request::Status,
            },
            within,
        )
        .await
    }

    /// The bytes per second of the last large request to a peer, if that was recent.
    pub fn throughput(&self, to: NodeId) -> Option<u64> {
        self.peers.lock().get(&to)?.transfers.throughput()
    }

    pub(crate) fn lineage(&self) -> Lineage {
        let view = self.view.borrow().clone();
        self.log.lineage(&view.state, view.next)
    }

    fn peer(&self, node: NodeId) -> Arc<PeerLink> {
        Arc::clone(self.peers.lock().entry(node).or_default())
    }

    /// Whether a peer knows the requests that release 0.6.0 has added.
    pub(crate) fn is_up_to_date(&self, node: NodeId) -> bool {
        self.view.borrow().state.understands(node, Level::FOUR)
    }

    async fn call(
        &self,
        to: NodeId,
        request: RequestFrame,
        mut within: Duration,
    ) -> Result<Response, LaneError> {
        let mut body = request.seal();
        if body.len() > fragments::FRAGMENT_BYTES {
            if self.is_up_to_date(to) {
                body = self.peer(to).transfers.send(&*self.lane, to, &body).await?;
            } else {
                within += transfer_time(body.len());
            }
        }

        let reply = exchange(&*self.lane, to, body, within).await?;
        // Accept replication responses from an older generation, so that such a node can catch up.
        let heeded = reply.generation >= self.generation()
            || matches!(
                reply.answer,
                Response::Appended(_) | Response::Piece(_) | Response::PieceFromStart
            )
            || matches!(
                reply.answer,
                Response::Heard | Response::NotIntroduced | Response::Diverged
            );
        if heeded {
            Ok(reply.answer)
        } else {
            Err(LaneError::NoAnswer)
        }
    }
}

async fn exchange(
    lane: &dyn RaftLane,
    to: NodeId,
    body: Vec<u8>,
    within: Duration,
) -> Result<ResponseFrame, LaneError> {
    let call = tokio::time::timeout(within, lane.call(to, body, within));
    let bytes = call.await.unwrap_or(Err(LaneError::NoAnswer))?;
    ResponseFrame::unseal(&bytes).ok_or(LaneError::NoAnswer)
}

//! Defines the transport that the group needs, and implements openraft's network on it.

#![expect(clippy::wildcard_enum_match_arm, reason = "an answer to another question is as good as none")]

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use openraft::error::{
    InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError, SnapshotMismatch, Unreachable,
};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
    VoteResponse,
};
use openraft::{AnyError, EmptyNode, RaftNetwork, RaftNetworkFactory, SnapshotSegmentId};
use tokio::sync::watch;

use crate::machine::View;
use crate::match_index::Matched;
use crate::message::{Appended, Request, RequestFrame, Response, ResponseFrame};
use crate::types::{Ballot, Id, Line, Types};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::CONTROL_HEARTBEAT;
use ringfort_base::time;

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

/// The transport between the group's nodes. The bytes given to [`RaftLane::call`] reach `Group::handle` on the peer,
/// with the node id from the caller's certificate.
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

/// Sends requests over the lane, tagged with the cluster's generation.
pub struct Link {
    lane: Arc<dyn RaftLane>,
    view: watch::Receiver<View>,
    matched: Arc<Matched>,
}

impl Link {
    #[must_use]
    pub fn new(lane: Arc<dyn RaftLane>, view: watch::Receiver<View>, matched: Arc<Matched>) -> Self {
        Self { lane, view, matched }
    }

    #[must_use]
    pub fn generation(&self) -> u64 {
        self.view.borrow().state.generation
    }

    /// An invalid response, or one from an older generation, counts as `NoAnswer`.
    pub async fn ask(&self, to: NodeId, ask: Request, within: Duration) -> Result<Response, LaneError> {
        self.call(to, RequestFrame { generation: self.generation(), ask }, within).await
    }

    /// A peer of a later generation responds too. A voter that has lost entries needs its term before it can follow it.
    pub async fn ask_status(&self, to: NodeId, within: Duration) -> Result<Response, LaneError> {
        self.call(to, RequestFrame { generation: u64::MAX, ask: Request::Status }, within).await
    }

    async fn call(&self, to: NodeId, request: RequestFrame, within: Duration) -> Result<Response, LaneError> {
        let body = request.seal();
        let call = tokio::time::timeout(within, self.lane.call(to, body, within));
        let bytes = call.await.unwrap_or(Err(LaneError::NoAnswer))?;
        let reply = ResponseFrame::unseal(&bytes).ok_or(LaneError::NoAnswer)?;
        // Accept replication responses from an older generation, so that such a node can catch up.
        let heeded = reply.generation >= self.generation()
            || matches!(reply.answer, Response::Appended(_) | Response::Piece(_) | Response::PieceFromStart);
        if heeded { Ok(reply.answer) } else { Err(LaneError::NoAnswer) }
    }
}

pub struct Network(pub Arc<Link>);

/// openraft's connection to one node.
pub struct Peer {
    to: u64,
    link: Arc<Link>,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> Peer {
        Peer { to: target, link: Arc::clone(&self.0) }
    }
}

type RpcError<E = openraft::error::Infallible> = RPCError<u64, EmptyNode, RaftError<u64, E>>;

fn unreachable<E: std::error::Error>(error: LaneError) -> RpcError<E> {
    match error {
        LaneError::NotSent => RPCError::Unreachable(Unreachable::new(&error)),
        LaneError::NoAnswer => RPCError::Network(NetworkError::new(&error)),
    }
}

fn unexpected<E: std::error::Error>(answer: &Response) -> RpcError<E> {
    let said = AnyError::error(match answer {
        Response::Unable(reason) => reason.as_str(),
        Response::Over => "that node is of a later generation",
        _ => "that node answered something else",
    });
    RPCError::Network(NetworkError::new(&said))
}

impl RaftNetwork<Types> for Peer {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RpcError> {
        let ballot = Ballot::from(rpc.vote);
        let lines: Vec<Line> = rpc.entries.iter().map(Into::into).collect();
        let before = rpc.prev_log_id.map(Into::into);
        let last = lines.last().map(|line| line.id).or(before).map(|id: Id| id.index);
        let ask = Request::Append { ballot, before, lines, committed: rpc.leader_commit.map(Into::into) };
        let asked = time::mono();
        let answer = self.link.ask(NodeId(self.to), ask, option.hard_ttl()).await.map_err(unreachable)?;
        // Record the match index before openraft sees the response, so that the commit check finds it.
        match answer {
            Response::Appended(Appended::All) => {
                self.link.matched.has(ballot, self.to, last, asked);
                Ok(AppendEntriesResponse::Success)
            }
            Response::Appended(Appended::UpTo(upto)) => {
                self.link.matched.has(ballot, self.to, upto.map(|id| id.index), asked);
                Ok(AppendEntriesResponse::PartialSuccess(upto.map(Into::into)))
            }
            Response::Appended(Appended::Conflict) => {
                self.link.matched.has(ballot, self.to, None, asked);
                Ok(AppendEntriesResponse::Conflict)
            }
            Response::Appended(Appended::Higher(vote)) if openraft::Vote::from(vote) > rpc.vote => {
                Ok(AppendEntriesResponse::HigherVote(vote.into()))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<Types>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, RpcError<InstallSnapshotError>> {
        let ballot = Ballot::from(rpc.vote);
        let last = rpc.meta.last_log_id.map(Id::from);
        let offset = rpc.offset;
        let done = rpc.done;
        let membership = (&rpc.meta.last_membership).into();
        let ask = Request::Piece { ballot, last, membership, offset, bytes: Blob(rpc.data.into()), done };
        let asked = time::mono();
        match self.link.ask(NodeId(self.to), ask, option.hard_ttl()).await.map_err(unreachable)? {
            Response::Piece(vote) => {
                if done && vote == ballot {
                    self.link.matched.has(ballot, self.to, last.map(|id| id.index), asked);
                }
                Ok(InstallSnapshotResponse { vote: vote.into() })
            }
            Response::PieceFromStart => {
                let segment = |offset| SnapshotSegmentId { id: rpc.meta.snapshot_id.clone(), offset };
                let mismatch = SnapshotMismatch { expect: segment(0), got: segment(offset) };
                let source = RaftError::APIError(InstallSnapshotError::SnapshotMismatch(mismatch));
                Err(RPCError::RemoteError(RemoteError::new(self.to, source)))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn vote(&mut self, rpc: VoteRequest<u64>, option: RPCOption) -> Result<VoteResponse<u64>, RpcError> {
        let ask = Request::Vote { ballot: rpc.vote.into(), last: rpc.last_log_id.map(Into::into) };
        match self.link.ask(NodeId(self.to), ask, option.hard_ttl()).await.map_err(unreachable)? {
            Response::Vote { ballot, granted, last } => {
                Ok(VoteResponse { vote: ballot.into(), vote_granted: granted, last_log_id: last.map(Into::into) })
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Retries an unreachable node quickly, or its lease would expire after it comes back.
    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(CONTROL_HEARTBEAT))
    }
}

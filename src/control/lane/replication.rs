//! Implements openraft's network. openraft gives up on an append after one heartbeat interval, and
//! at once sends the same entries again. So each append runs in a task that outlives the call, and
//! a retry waits for that task.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "a response to another request is as good as none"
)]

use std::sync::Arc;
use std::time::Duration;

use openraft::error::{
    InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError, SnapshotMismatch,
    Unreachable,
};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{AnyError, EmptyNode, RaftNetwork, RaftNetworkFactory, SnapshotSegmentId, Vote};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::group::spawn;
use crate::lane::{LaneError, Link};
use crate::message::{Appended, Request, Response};
use crate::types::{Ballot, Id, Line, Types};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::CONTROL_HEARTBEAT;
use ringfort_base::time;

/// The timeout of an append is three round trips within these bounds. A heartbeat has the longest,
/// because it measures the round trip.
const APPEND_TIMEOUT_MIN: Duration = Duration::from_millis(500);
const APPEND_TIMEOUT_MAX: Duration = Duration::from_secs(4);
/// No round trip is measured before the first introduction.
const INTRODUCTION_TIMEOUT_MIN: Duration = Duration::from_millis(1500);

pub struct Network(pub Arc<Link>);

/// openraft's connection to one node.
pub struct Peer {
    to: u64,
    link: Arc<Link>,
    /// The last append with entries, until openraft has its response.
    pending: Option<PendingAppend>,
    /// A higher vote in a response that openraft may no longer have waited for.
    higher: Arc<Mutex<Option<Ballot>>>,
}

struct PendingAppend {
    ballot: Ballot,
    before: Option<Id>,
    last: Option<Id>,
    task: JoinHandle<Result<Response, LaneError>>,
}

impl Drop for PendingAppend {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> Peer {
        Peer {
            to: target,
            link: Arc::clone(&self.0),
            pending: None,
            higher: Arc::default(),
        }
    }
}

impl Link {
    /// Sends entries or a part of a snapshot, once the peer has checked that they continue its
    /// history.
    async fn replicate(
        &self,
        to: NodeId,
        ballot: Ballot,
        request: Request,
        within: Duration,
    ) -> Result<Response, LaneError> {
        if self.is_up_to_date(to) {
            self.introduce(to, ballot).await?;
        }

        let response = self.ask(to, request, within).await?;
        if response == Response::NotIntroduced {
            // The peer has restarted, or this node has not applied its announcement of a new
            // release yet.
            *self.peer(to).introduced.lock().await = None;
            self.introduce(to, ballot).await?;
        }
        Ok(response)
    }

    async fn introduce(&self, to: NodeId, ballot: Ballot) -> Result<(), LaneError> {
        let peer = self.peer(to);
        let exchange = async {
            let mut introduced = peer.introduced.lock().await;
            if *introduced == Some(ballot) {
                return Ok(());
            }

            let request = Request::Introduce {
                ballot,
                lineage: self.lineage(),
            };
            match self
                .ask(
                    to,
                    request,
                    self.append_timeout(to).max(INTRODUCTION_TIMEOUT_MIN),
                )
                .await?
            {
                // An older release does not know the request, and has no history.
                Response::Heard | Response::Unable(_) => *introduced = Some(ballot),
                _ => return Err(LaneError::NotSent),
            }
            Ok(())
        };
        // Heartbeats queue up behind an introduction.
        tokio::time::timeout(APPEND_TIMEOUT_MAX, exchange)
            .await
            .unwrap_or(Err(LaneError::NotSent))
    }

    fn append_timeout(&self, to: NodeId) -> Duration {
        let round_trip = self.peer(to).round_trip.lock().unwrap_or_default();
        (3 * round_trip).clamp(APPEND_TIMEOUT_MIN, APPEND_TIMEOUT_MAX)
    }

    async fn append(
        &self,
        to: NodeId,
        ballot: Ballot,
        before: Option<Id>,
        lines: Vec<Line>,
        committed: Option<Id>,
    ) -> Result<Response, LaneError> {
        let is_heartbeat = lines.is_empty();
        let last = lines.last().map(|line| line.id).or(before);
        let within = if is_heartbeat {
            APPEND_TIMEOUT_MAX
        } else {
            self.append_timeout(to)
        };

        let asked = time::mono();
        let response = self
            .replicate(
                to,
                ballot,
                Request::Append {
                    ballot,
                    before,
                    lines,
                    committed,
                },
                within,
            )
            .await?;
        if is_heartbeat {
            *self.peer(to).round_trip.lock() = Some(asked.elapsed());
        }

        // Record the match index before openraft sees the response, so that the commit check finds
        // it.
        let matched = match response {
            Response::Appended(Appended::All) => last,
            Response::Appended(Appended::UpTo(upto)) => upto,
            Response::Appended(Appended::Conflict) => None,
            _ => return Ok(response),
        };
        self.matched
            .has(ballot, to.0, matched.map(|id| id.index), asked);
        Ok(response)
    }
}

impl Peer {
    fn spawn_append(
        &self,
        ballot: Ballot,
        before: Option<Id>,
        lines: Vec<Line>,
        committed: Option<Id>,
    ) -> JoinHandle<Result<Response, LaneError>> {
        let (to, link, higher) = (
            NodeId(self.to),
            Arc::clone(&self.link),
            Arc::clone(&self.higher),
        );
        spawn("heartbeat", async move {
            let response = link.append(to, ballot, before, lines, committed).await;
            if let Ok(Response::Appended(Appended::Higher(vote))) = response {
                *higher.lock() = Some(vote);
            }
            response
        })
    }

    /// Returns the response, and the last entry of the request that it belongs to. A retry may have
    /// more entries.
    async fn append(
        &mut self,
        rpc: &AppendEntriesRequest<Types>,
    ) -> Result<(Response, Option<Id>), LaneError> {
        let ballot = Ballot::from(rpc.vote);
        let before = rpc.prev_log_id.map(Id::from);
        let committed = rpc.leader_commit.map(Id::from);
        let last = rpc.entries.last().map(|entry| Id::from(entry.log_id));

        if last.is_none() {
            let response = self
                .spawn_append(ballot, before, Vec::new(), committed)
                .await;
            return Ok((response.unwrap_or(Err(LaneError::NoAnswer))?, None));
        }

        let is_retry = |sent: &PendingAppend| {
            sent.ballot == ballot && sent.before == before && sent.last <= last
        };
        let pending = match self.pending.take().filter(is_retry) {
            Some(pending) => {
                // openraft sends no heartbeats while it retries.
                drop(self.spawn_append(ballot, None, Vec::new(), None));
                pending
            }
            None => {
                let task = self.spawn_append(
                    ballot,
                    before,
                    rpc.entries.iter().map(Into::into).collect(),
                    committed,
                );
                PendingAppend {
                    ballot,
                    before,
                    last,
                    task,
                }
            }
        };

        let pending = self.pending.insert(pending);
        let response = (&mut pending.task)
            .await
            .unwrap_or(Err(LaneError::NoAnswer));
        let sent = pending.last;
        self.pending = None;
        Ok((response?, sent))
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
    let cause = AnyError::error(match answer {
        Response::Unable(reason) => reason.as_str(),
        Response::Over => "that node is of a later generation",
        _ => "that node answered something else",
    });
    RPCError::Network(NetworkError::new(&cause))
}

impl RaftNetwork<Types> for Peer {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RpcError> {
        let higher = self.higher.lock().take();
        if let Some(vote) = higher.map(Vote::from).filter(|vote| *vote > rpc.vote) {
            return Ok(AppendEntriesResponse::HigherVote(vote));
        }

        let (response, sent) = self.append(&rpc).await.map_err(unreachable)?;
        let is_whole = sent == rpc.entries.last().map(|entry| entry.log_id.into());
        match response {
            Response::Appended(Appended::All) if is_whole => Ok(AppendEntriesResponse::Success),
            Response::Appended(Appended::All) => {
                Ok(AppendEntriesResponse::PartialSuccess(sent.map(Into::into)))
            }
            Response::Appended(Appended::UpTo(upto)) => {
                Ok(AppendEntriesResponse::PartialSuccess(upto.map(Into::into)))
            }
            Response::Appended(Appended::Conflict) => Ok(AppendEntriesResponse::Conflict),
            Response::Appended(Appended::Higher(vote)) if Vote::from(vote) > rpc.vote => {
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
        let ask = Request::Piece {
            ballot,
            last,
            membership,
            offset,
            bytes: Blob(rpc.data.into()),
            done,
        };
        let asked = time::mono();
        match self
            .link
            .replicate(NodeId(self.to), ballot, ask, option.hard_ttl())
            .await
            .map_err(unreachable)?
        {
            Response::Piece(vote) => {
                if done && vote == ballot {
                    self.link
                        .matched
                        .has(ballot, self.to, last.map(|id| id.index), asked);
                }
                Ok(InstallSnapshotResponse { vote: vote.into() })
            }
            Response::PieceFromStart => {
                let segment = |offset| SnapshotSegmentId {
                    id: rpc.meta.snapshot_id.clone(),
                    offset,
                };
                let mismatch = SnapshotMismatch {
                    expect: segment(0),
                    got: segment(offset),
                };
                let source = RaftError::APIError(InstallSnapshotError::SnapshotMismatch(mismatch));
                Err(RPCError::RemoteError(RemoteError::new(self.to, source)))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, RpcError> {
        let ask = Request::Vote {
            ballot: rpc.vote.into(),
            last: rpc.last_log_id.map(Into::into),
        };
        match self
            .link
            .ask(NodeId(self.to), ask, option.hard_ttl())
            .await
            .map_err(unreachable)?
        {
            Response::Vote {
                ballot,
                granted,
                last,
            } => Ok(VoteResponse {
                vote: ballot.into(),
                vote_granted: granted,
                last_log_id: last.map(Into::into),
            }),
            other => Err(unexpected(&other)),
        }
    }

    /// Retries an unreachable node quickly, or its lease would expire after it comes back.
    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(CONTROL_HEARTBEAT))
    }
}

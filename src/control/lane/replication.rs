//! Implements openraft's network traits, which send entries, snapshots and vote requests to other
//! nodes. openraft gives up on an append after one heartbeat interval, and at once sends the same
//! entries again. So each append runs in a task that outlives the call, and a retry waits for that
//! task.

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

use crate::lane::{LaneError, Link};
use crate::message::{AppendOutcome, Request, Response};
use crate::task::spawn;
use crate::types::{Ballot, EntryId, LogEntry, RaftTypes};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::CONTROL_HEARTBEAT_INTERVAL;
use ringfort_base::time;

/// The timeout of an append is three round trips, within these bounds. A heartbeat always gets the
/// maximum, because it measures the round trip.
const APPEND_TIMEOUT_MIN: Duration = Duration::from_millis(500);
const APPEND_TIMEOUT_MAX: Duration = Duration::from_secs(4);
/// The minimum timeout of [`Request::Introduce`], which lets the peer check that its log has not
/// diverged from the leader's. That is a leader's first request, so no round trip may have been
/// measured yet.
const INTRODUCTION_TIMEOUT_MIN: Duration = Duration::from_millis(1500);

/// Creates openraft's connections to other nodes.
pub struct Network(pub Arc<Link>);

/// openraft's connection to one node.
pub struct PeerConnection {
    node_id: u64,
    link: Arc<Link>,
    /// The last append that had entries. It stays here until openraft has received the response.
    pending_append: Option<PendingAppend>,
    /// A higher vote from a response. openraft may have stopped waiting for that response, so the
    /// next call reports the vote.
    higher_vote: Arc<Mutex<Option<Ballot>>>,
}

/// An append that runs in its own task. Dropping it aborts the task.
struct PendingAppend {
    ballot: Ballot,
    previous_entry: Option<EntryId>,
    last_entry: Option<EntryId>,
    task: JoinHandle<Result<Response, LaneError>>,
}

impl Drop for PendingAppend {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl RaftNetworkFactory<RaftTypes> for Network {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> PeerConnection {
        PeerConnection {
            node_id: target,
            link: Arc::clone(&self.0),
            pending_append: None,
            higher_vote: Arc::default(),
        }
    }
}

impl Link {
    /// Sends entries or a snapshot chunk, once the peer has checked that this leader's log
    /// continues its own.
    async fn replicate(
        &self,
        to: NodeId,
        ballot: Ballot,
        request: Request,
        timeout: Duration,
    ) -> Result<Response, LaneError> {
        if self.supports_format_level_4(to) {
            self.introduce(to, ballot).await?;
        }

        let response = self.send(to, request, timeout).await?;
        if response == Response::NeedsIntroduction {
            // Either the peer has restarted and forgotten the introduction, or this node has
            // skipped the introduction because it does not know yet that the peer was updated to a
            // release that supports it.
            *self.peer(to).introduced_ballot.lock().await = None;
            self.introduce(to, ballot).await?;
        }
        Ok(response)
    }

    /// Sends a summary of this leader's log (its lineage) to the peer, unless the peer has already
    /// accepted it under this ballot (term and leader).
    async fn introduce(&self, to: NodeId, ballot: Ballot) -> Result<(), LaneError> {
        let peer = self.peer(to);
        let introduction = async {
            let mut introduced_ballot = peer.introduced_ballot.lock().await;
            if *introduced_ballot == Some(ballot) {
                return Ok(());
            }

            let request = Request::Introduce {
                ballot,
                lineage: self.lineage(),
            };
            let timeout = self.append_timeout(to).max(INTRODUCTION_TIMEOUT_MIN);
            match self.send(to, request, timeout).await? {
                // `Unable` comes from an older release, which does not know the request and has no
                // lineage to compare.
                Response::Ack | Response::Unable(_) => *introduced_ballot = Some(ballot),
                _ => return Err(LaneError::NotSent),
            }
            Ok(())
        };

        // The timeout includes the wait for the lock, because heartbeats queue up behind an
        // introduction in progress.
        tokio::time::timeout(APPEND_TIMEOUT_MAX, introduction)
            .await
            .unwrap_or(Err(LaneError::NotSent))
    }

    fn append_timeout(&self, to: NodeId) -> Duration {
        let round_trip = self.peer(to).round_trip.lock().unwrap_or_default();
        (3 * round_trip).clamp(APPEND_TIMEOUT_MIN, APPEND_TIMEOUT_MAX)
    }

    /// Sends one append request, and records the peer's match index from the response.
    async fn append(
        &self,
        to: NodeId,
        ballot: Ballot,
        previous_entry: Option<EntryId>,
        entries: Vec<LogEntry>,
        last_committed: Option<EntryId>,
    ) -> Result<Response, LaneError> {
        let is_heartbeat = entries.is_empty();
        let last_entry = entries.last().map(|entry| entry.id).or(previous_entry);
        let timeout = if is_heartbeat {
            APPEND_TIMEOUT_MAX
        } else {
            self.append_timeout(to)
        };

        let sent_at = time::mono();
        let request = Request::Append {
            ballot,
            previous_entry,
            entries,
            last_committed,
        };
        let response = self.replicate(to, ballot, request, timeout).await?;
        if is_heartbeat {
            *self.peer(to).round_trip.lock() = Some(sent_at.elapsed());
        }

        // Record the match index before openraft sees the response, because
        // `MatchIndexes::check_commit` needs it when openraft commits.
        let last_matched = match response {
            Response::Appended(AppendOutcome::All) => last_entry,
            Response::Appended(AppendOutcome::UpTo(last_matched)) => last_matched,
            Response::Appended(AppendOutcome::Conflict) => None,
            _ => return Ok(response),
        };
        self.match_indexes
            .record_response(ballot, to.0, last_matched.map(|id| id.index), sent_at);
        Ok(response)
    }
}

impl PeerConnection {
    fn spawn_append(
        &self,
        ballot: Ballot,
        previous_entry: Option<EntryId>,
        entries: Vec<LogEntry>,
        committed: Option<EntryId>,
    ) -> JoinHandle<Result<Response, LaneError>> {
        let to = NodeId(self.node_id);
        let link = Arc::clone(&self.link);
        let higher_vote = Arc::clone(&self.higher_vote);

        spawn("heartbeat", async move {
            let response = link
                .append(to, ballot, previous_entry, entries, committed)
                .await;
            if let Ok(Response::Appended(AppendOutcome::HigherVote(vote))) = response {
                *higher_vote.lock() = Some(vote);
            }
            response
        })
    }

    /// Sends an append, or resumes waiting for the pending one if `rpc` retries it. Returns the
    /// response and the last entry that was actually sent. A retry may have more entries than the
    /// pending append.
    async fn append(
        &mut self,
        rpc: &AppendEntriesRequest<RaftTypes>,
    ) -> Result<(Response, Option<EntryId>), LaneError> {
        let ballot = Ballot::from(rpc.vote);
        let previous_entry = rpc.prev_log_id.map(EntryId::from);
        let committed = rpc.leader_commit.map(EntryId::from);
        let last_entry = rpc.entries.last().map(|entry| EntryId::from(entry.log_id));

        // A heartbeat does not replace the pending append.
        if last_entry.is_none() {
            let response = self
                .spawn_append(ballot, previous_entry, Vec::new(), committed)
                .await;
            return Ok((response.unwrap_or(Err(LaneError::NoAnswer))?, None));
        }

        let is_retry = |pending_append: &PendingAppend| {
            pending_append.ballot == ballot
                && pending_append.previous_entry == previous_entry
                && pending_append.last_entry <= last_entry
        };
        let pending_append = match self.pending_append.take().filter(is_retry) {
            Some(pending_append) => {
                // openraft sends no heartbeats while it retries, so send one here.
                drop(self.spawn_append(ballot, None, Vec::new(), None));
                pending_append
            }
            None => {
                let task = self.spawn_append(
                    ballot,
                    previous_entry,
                    rpc.entries.iter().map(Into::into).collect(),
                    committed,
                );
                PendingAppend {
                    ballot,
                    previous_entry,
                    last_entry,
                    task,
                }
            }
        };

        // The append is stored before the await, so that it survives if openraft drops this call.
        let pending_append = self.pending_append.insert(pending_append);
        let response = (&mut pending_append.task)
            .await
            .unwrap_or(Err(LaneError::NoAnswer));

        let last_sent = pending_append.last_entry;
        self.pending_append = None;
        Ok((response?, last_sent))
    }
}

type RpcError<E = openraft::error::Infallible> = RPCError<u64, EmptyNode, RaftError<u64, E>>;

fn lane_error<E: std::error::Error>(error: LaneError) -> RpcError<E> {
    match error {
        LaneError::NotSent => RPCError::Unreachable(Unreachable::new(&error)),
        LaneError::NoAnswer => RPCError::Network(NetworkError::new(&error)),
    }
}

fn unexpected_response<E: std::error::Error>(response: &Response) -> RpcError<E> {
    let cause = AnyError::error(match response {
        Response::Unable(reason) => reason.as_str(),
        Response::OutdatedGeneration => "that node is of a later generation",
        _ => "that node answered something else",
    });
    RPCError::Network(NetworkError::new(&cause))
}

impl RaftNetwork<RaftTypes> for PeerConnection {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<RaftTypes>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RpcError> {
        let higher_vote = self.higher_vote.lock().take();
        if let Some(vote) = higher_vote.map(Vote::from)
            && vote > rpc.vote
        {
            return Ok(AppendEntriesResponse::HigherVote(vote));
        }

        let (response, last_sent) = self.append(&rpc).await.map_err(lane_error)?;
        let covers_all_entries = last_sent == rpc.entries.last().map(|entry| entry.log_id.into());
        match response {
            Response::Appended(AppendOutcome::All) if covers_all_entries => {
                Ok(AppendEntriesResponse::Success)
            }
            Response::Appended(AppendOutcome::All) => Ok(AppendEntriesResponse::PartialSuccess(
                last_sent.map(Into::into),
            )),
            Response::Appended(AppendOutcome::UpTo(last_matched)) => Ok(
                AppendEntriesResponse::PartialSuccess(last_matched.map(Into::into)),
            ),
            Response::Appended(AppendOutcome::Conflict) => Ok(AppendEntriesResponse::Conflict),
            Response::Appended(AppendOutcome::HigherVote(vote)) if Vote::from(vote) > rpc.vote => {
                Ok(AppendEntriesResponse::HigherVote(vote.into()))
            }
            response => Err(unexpected_response(&response)),
        }
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, RpcError<InstallSnapshotError>> {
        let ballot = Ballot::from(rpc.vote);
        let last_entry = rpc.meta.last_log_id.map(EntryId::from);
        let offset = rpc.offset;
        let is_last_chunk = rpc.done;
        let membership = (&rpc.meta.last_membership).into();
        let request = Request::SnapshotChunk {
            ballot,
            last_entry,
            membership,
            offset,
            bytes: Blob(rpc.data.into()),
            is_last_chunk,
        };

        let sent_at = time::mono();
        let response = self
            .link
            .replicate(NodeId(self.node_id), ballot, request, option.hard_ttl())
            .await
            .map_err(lane_error)?;

        match response {
            Response::SnapshotChunk(vote) => {
                if is_last_chunk && vote == ballot {
                    self.link.match_indexes.record_response(
                        ballot,
                        self.node_id,
                        last_entry.map(|id| id.index),
                        sent_at,
                    );
                }
                Ok(InstallSnapshotResponse { vote: vote.into() })
            }
            Response::ResendSnapshot => {
                let segment = |offset| SnapshotSegmentId {
                    id: rpc.meta.snapshot_id.clone(),
                    offset,
                };
                let mismatch = SnapshotMismatch {
                    expect: segment(0),
                    got: segment(offset),
                };
                let source = RaftError::APIError(InstallSnapshotError::SnapshotMismatch(mismatch));
                Err(RPCError::RemoteError(RemoteError::new(
                    self.node_id,
                    source,
                )))
            }
            response => Err(unexpected_response(&response)),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, RpcError> {
        let request = Request::Vote {
            ballot: rpc.vote.into(),
            last_entry: rpc.last_log_id.map(Into::into),
        };
        let response = self
            .link
            .send(NodeId(self.node_id), request, option.hard_ttl())
            .await
            .map_err(lane_error)?;

        match response {
            Response::Vote {
                ballot,
                granted,
                last_entry,
            } => Ok(VoteResponse {
                vote: ballot.into(),
                vote_granted: granted,
                last_log_id: last_entry.map(Into::into),
            }),
            response => Err(unexpected_response(&response)),
        }
    }

    /// Retries an unreachable node at every heartbeat. With a longer backoff, a node that comes
    /// back would consider the leader's lease expired before the leader reaches it.
    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(CONTROL_HEARTBEAT_INTERVAL))
    }
}

//! Implements openraft's network traits, which send entries, snapshots and vote requests to other
//! nodes.
//!
//! openraft times out an append after one heartbeat interval, and immediately retries it. To let a
//! slow append finish, each append runs in a task that outlives the call. A retry waits for that
//! task and does not resend the entries.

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

use crate::lane::{RaftClient, TransportError};
use crate::message::{AppendOutcome, Request, Response};
use crate::task::spawn;
use crate::types::{Ballot, EntryId, LogEntry, RaftTypes};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::CONTROL_HEARTBEAT_INTERVAL;
use ringfort_base::time;

/// The bounds for the timeout of an append, which is three times the round-trip time.
const APPEND_TIMEOUT_MIN: Duration = Duration::from_millis(500);
const APPEND_TIMEOUT_MAX: Duration = Duration::from_secs(4);
/// The minimum timeout for sending the leader's log summary, which the peer checks for diverged
/// logs. The summary is a leader's first request, so the round-trip time may still be unknown.
const LOG_SUMMARY_TIMEOUT_MIN: Duration = Duration::from_millis(1500);

/// Creates openraft's connections to other nodes.
pub struct Network(pub Arc<RaftClient>);

/// openraft's connection to one node.
pub struct PeerConnection {
    peer_id: u64,
    client: Arc<RaftClient>,
    /// The last append, until openraft has received its response. Heartbeats (appends without
    /// entries) are not stored here.
    pending_append: Option<PendingAppend>,
    /// The peer's vote for a newer leader or candidate, if an append response has revealed one. The
    /// next `append_entries` call reports it, because openraft may have stopped waiting for that
    /// response.
    higher_vote: Arc<Mutex<Option<Ballot>>>,
}

/// An append that runs in its own task. Dropping it aborts the task.
struct PendingAppend {
    ballot: Ballot,
    previous_entry: Option<EntryId>,
    last_entry: Option<EntryId>,
    task: JoinHandle<Result<Response, TransportError>>,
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
            peer_id: target,
            client: Arc::clone(&self.0),
            pending_append: None,
            higher_vote: Arc::default(),
        }
    }
}

impl RaftClient {
    /// Sends entries or a snapshot chunk. First sends this leader's log summary if needed, so that
    /// the peer can verify that the two logs have not diverged.
    async fn replicate(
        &self,
        to: NodeId,
        ballot: Ballot,
        request: Request,
        timeout: Duration,
    ) -> Result<Response, TransportError> {
        if self.supports_format_level_4(to) {
            self.ensure_log_verified(to, ballot).await?;
        }

        let response = self.send(to, request, timeout).await?;
        if response == Response::NeedsIntroduction {
            // The peer lacks the log summary, so send it now. Either the peer has restarted and
            // lost it, or this node skipped it above, not yet knowing that the peer supports log
            // verification.
            *self.peer(to).log_verified_ballot.lock().await = None;
            self.ensure_log_verified(to, ballot).await?;
        }
        Ok(response)
    }

    /// Sends this leader's log summary for the peer to verify. Does nothing if the peer has already
    /// accepted the summary under this ballot (term and leader).
    async fn ensure_log_verified(&self, to: NodeId, ballot: Ballot) -> Result<(), TransportError> {
        let peer = self.peer(to);
        let verification = async {
            let mut verified_ballot = peer.log_verified_ballot.lock().await;
            if *verified_ballot == Some(ballot) {
                return Ok(());
            }

            let request = Request::Introduce {
                ballot,
                log_summary: self.log_summary(),
            };
            let timeout = self.append_timeout(to).max(LOG_SUMMARY_TIMEOUT_MIN);
            match self.send(to, request, timeout).await? {
                // `Unable` comes from an older release, which does not support the check.
                Response::Ack | Response::Unable(_) => *verified_ballot = Some(ballot),
                _ => return Err(TransportError::NotSent),
            }
            Ok(())
        };

        // The timeout includes the wait for the lock, because heartbeats queue up behind a
        // verification in progress.
        tokio::time::timeout(APPEND_TIMEOUT_MAX, verification)
            .await
            .unwrap_or(Err(TransportError::NotSent))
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
    ) -> Result<Response, TransportError> {
        let is_heartbeat = entries.is_empty();
        let last_entry = entries.last().map(|entry| entry.id).or(previous_entry);
        // Heartbeats measure the round-trip time, so they always get the maximum timeout. With a
        // shorter one, they would fail after the link slows down and never update the measurement.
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
        // `ReplicationProgress::check_commit` needs it when openraft commits.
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
        last_committed: Option<EntryId>,
    ) -> JoinHandle<Result<Response, TransportError>> {
        let to = NodeId(self.peer_id);
        let client = Arc::clone(&self.client);
        let higher_vote = Arc::clone(&self.higher_vote);

        spawn("heartbeat", async move {
            let response = client
                .append(to, ballot, previous_entry, entries, last_committed)
                .await;
            if let Ok(Response::Appended(AppendOutcome::HigherVote(vote))) = response {
                *higher_vote.lock() = Some(vote);
            }
            response
        })
    }

    /// Sends an append. If `rpc` is a retry of the pending append, waits for that append instead.
    ///
    /// Returns the response and the last entry that was actually sent. A retry can include more
    /// entries than the pending append, and those are not sent.
    async fn append(
        &mut self,
        rpc: &AppendEntriesRequest<RaftTypes>,
    ) -> Result<(Response, Option<EntryId>), TransportError> {
        let ballot = Ballot::from(rpc.vote);
        let previous_entry = rpc.prev_log_id.map(EntryId::from);
        let last_committed = rpc.leader_commit.map(EntryId::from);
        let last_entry = rpc.entries.last().map(|entry| EntryId::from(entry.log_id));

        // An append without entries is a heartbeat. It does not replace the pending append.
        if last_entry.is_none() {
            let response = self
                .spawn_append(ballot, previous_entry, Vec::new(), last_committed)
                .await;
            return Ok((response.unwrap_or(Err(TransportError::NoResponse))?, None));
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
                    last_committed,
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
            .unwrap_or(Err(TransportError::NoResponse));

        let last_sent_entry = pending_append.last_entry;
        self.pending_append = None;
        Ok((response?, last_sent_entry))
    }
}

type RpcError<E = openraft::error::Infallible> = RPCError<u64, EmptyNode, RaftError<u64, E>>;

fn to_rpc_error<E: std::error::Error>(error: TransportError) -> RpcError<E> {
    match error {
        TransportError::NotSent => RPCError::Unreachable(Unreachable::new(&error)),
        TransportError::NoResponse => RPCError::Network(NetworkError::new(&error)),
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

        let (response, last_sent_entry) = self.append(&rpc).await.map_err(to_rpc_error)?;
        let covers_all_entries =
            last_sent_entry == rpc.entries.last().map(|entry| entry.log_id.into());
        match response {
            Response::Appended(AppendOutcome::All) if covers_all_entries => {
                Ok(AppendEntriesResponse::Success)
            }
            Response::Appended(AppendOutcome::All) => Ok(AppendEntriesResponse::PartialSuccess(
                last_sent_entry.map(Into::into),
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
            .client
            .replicate(NodeId(self.peer_id), ballot, request, option.hard_ttl())
            .await
            .map_err(to_rpc_error)?;

        match response {
            Response::SnapshotChunk(vote) => {
                if is_last_chunk && vote == ballot {
                    self.client.match_indexes.record_response(
                        ballot,
                        self.peer_id,
                        last_entry.map(|id| id.index),
                        sent_at,
                    );
                }
                Ok(InstallSnapshotResponse { vote: vote.into() })
            }
            Response::ResendSnapshot => {
                let segment_id_at = |offset| SnapshotSegmentId {
                    id: rpc.meta.snapshot_id.clone(),
                    offset,
                };
                let mismatch = SnapshotMismatch {
                    expect: segment_id_at(0),
                    got: segment_id_at(offset),
                };
                let source = RaftError::APIError(InstallSnapshotError::SnapshotMismatch(mismatch));
                Err(RPCError::RemoteError(RemoteError::new(
                    self.peer_id,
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
            .client
            .send(NodeId(self.peer_id), request, option.hard_ttl())
            .await
            .map_err(to_rpc_error)?;

        match response {
            Response::Vote {
                ballot,
                is_granted,
                last_entry,
            } => Ok(VoteResponse {
                vote: ballot.into(),
                vote_granted: is_granted,
                last_log_id: last_entry.map(Into::into),
            }),
            response => Err(unexpected_response(&response)),
        }
    }

    /// Retries an unreachable node at every heartbeat. With a longer backoff, a reconnected node
    /// would hear nothing for too long, and conclude that the leader has failed.
    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(CONTROL_HEARTBEAT_INTERVAL))
    }
}

//! Handles the Raft requests of other nodes: votes, entries, snapshots, forwarded commands and
//! status queries.

use std::time::Duration;

use openraft::error::{InstallSnapshotError, RaftError};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, VoteRequest,
};
use openraft::{SnapshotMeta, Vote};

use crate::group::{Group, Inner};
use crate::machine;
use crate::message::{
    AppendOutcome, ProposalOutcome, Request, RequestFrame, Response, ResponseFrame,
};
use crate::random::random_u64;
use crate::types::{Ballot, EntryId, LogEntry, MembershipEntry, index_after};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{CONTROL_LEADER_TIMEOUT, CONTROL_LEASE, LEADER_DISK_STALL_MAX};
use ringfort_base::time::{self, Uptime};
use ringfort_proto::control::Command;
use ringfort_proto::control::members::ClusterChange;
use ringfort_proto::control::trust::TrustCommand;

/// The largest snapshot that a node accepts from a leader. In practice, other limits keep the state
/// below a sixteenth of this size.
pub(crate) const SNAPSHOT_BYTES_MAX: usize = 64 * 1024 * 1024;

impl Group {
    /// Handles an encoded request, and returns the encoded response. `from` is the node id in the
    /// sender's certificate.
    pub async fn handle_request(&self, from: NodeId, body: Vec<u8>) -> Vec<u8> {
        let frame = self.decode_request(from, &body);
        drop(body);

        let response = match frame {
            Some(frame) => self.0.dispatch(from, frame).await,
            None => unable_response("this release does not know this request of the control group"),
        };

        ResponseFrame {
            generation: self.0.client.generation(),
            response,
        }
        .encode()
    }

    /// Decodes a request. A large request arrives in fragments, followed by
    /// [`Request::FinishTransfer`]. In that case, this returns the reassembled request.
    fn decode_request(&self, from: NodeId, body: &[u8]) -> Option<RequestFrame> {
        let frame = RequestFrame::decode(body)?;
        let Request::FinishTransfer { transfer_id } = frame.request else {
            return Some(frame);
        };

        let reassembled_bytes = self.0.incoming_transfers.lock().take(from, transfer_id)?;
        RequestFrame::decode(&reassembled_bytes)
    }
}

fn vote_guard_refusal() -> Response {
    unable_response("this node may have promised not to take this, and does not know yet")
}

fn unable_response(reason: impl ToString) -> Response {
    Response::Unable(reason.to_string())
}

/// Whether `command` is a report about a node other than the sender `from`. A node may report only
/// on itself, for example its own addresses or data loss.
fn is_report_for_another_node(command: &Command, from: NodeId) -> bool {
    if let Command::IfUnchanged { command, .. } = command {
        return is_report_for_another_node(command, from);
    }

    if let Command::Cluster(
        ClusterChange::ReportProgress { node, .. }
        | ClusterChange::DataLost { node }
        | ClusterChange::Announce { node, .. }
        | ClusterChange::SetZoneOrWeight { node, .. },
    )
    | Command::Trust(TrustCommand::Pin { node, .. } | TrustCommand::StepDone { node, .. }) =
        command
    {
        return *node != from;
    }

    // An operator may act for any node, so a report wrapped in an operator's command is allowed.
    // Only `ReportProgress` must come from its own node even then.
    if let Command::Cluster(ClusterChange::ReportProgress { node, .. }) = command.innermost() {
        return *node != from;
    }

    false
}

impl Inner {
    /// Checks a request and passes it to its handler. The order of the match arms matters: an arm
    /// that handles a request relies on the refusals in the arms before it.
    async fn dispatch(self: &std::sync::Arc<Self>, from: NodeId, frame: RequestFrame) -> Response {
        // Each disaster recovery increases the cluster's generation. A sender with a lower
        // generation has missed a recovery.
        let sender_generation = frame.generation;
        let request = frame.request;
        let local_generation = self.client.generation();
        if sender_generation < local_generation && !matches!(request, Request::Fragment { .. }) {
            return Response::OutdatedGeneration;
        }

        let is_senders_ballot = |ballot: Ballot| ballot.node == from.0;
        let allows_term = |ballot: Ballot| self.vote_guard().may_accept_entries(ballot.term);
        match request {
            Request::Introduce {
                ballot,
                log_summary,
            } if is_senders_ballot(ballot) => {
                self.handle_log_summary(ballot, sender_generation, &log_summary)
            }
            Request::CompareHistory(_) if sender_generation > local_generation => {
                unable_response("this node does not know of that generation yet")
            }
            Request::CompareHistory(log_summary) => self.handle_compare_history(&log_summary),

            // Refuse entries and snapshot chunks if the vote guard does not allow the leader's
            // term. The vote guard restricts a node that may have lost votes or entries.
            Request::Append { ballot, .. } if is_senders_ballot(ballot) && !allows_term(ballot) => {
                self.refuse_leader(|vote| Response::Appended(AppendOutcome::HigherVote(vote)))
            }
            Request::SnapshotChunk { ballot, .. }
                if is_senders_ballot(ballot) && !allows_term(ballot) =>
            {
                self.refuse_leader(Response::SnapshotChunk)
            }
            // The leader must first prove with its log summary that the two logs have not diverged.
            Request::Append { ballot, .. } | Request::SnapshotChunk { ballot, .. }
                if is_senders_ballot(ballot) && self.needs_log_summary(ballot) =>
            {
                Response::NeedsIntroduction
            }
            Request::Append {
                ballot,
                previous_entry,
                entries,
                last_committed,
            } if is_senders_ballot(ballot) => {
                self.handle_append(ballot, previous_entry, entries, last_committed)
                    .await
            }
            Request::SnapshotChunk {
                ballot,
                last_entry,
                membership,
                offset,
                bytes,
                is_last_chunk,
            } if is_senders_ballot(ballot) => {
                self.handle_snapshot_chunk(
                    ballot,
                    last_entry,
                    membership,
                    offset,
                    bytes,
                    is_last_chunk,
                )
                .await
            }
            Request::SlowDiskHeartbeat(ballot) if is_senders_ballot(ballot) => {
                self.reset_election_timer(ballot);
                Response::Ack
            }
            Request::Append { .. }
            | Request::SnapshotChunk { .. }
            | Request::SlowDiskHeartbeat(_)
            | Request::Introduce { .. } => unable_response("nobody leads for somebody else"),

            Request::Fragment {
                transfer_id,
                offset,
                bytes,
            } => self.handle_fragment(from, transfer_id, offset, &bytes.0),
            Request::FinishTransfer { .. } => {
                unable_response("a transfer cannot stand for another one")
            }
            Request::HasLostVote => Response::HasLostVote(self.vote_guard().has_lost_vote()),
            Request::Status => Response::Status(Box::new(self.status())),

            // Elections, proposals and reads require that both nodes have the same generation. A
            // sender with a lower generation was already refused above.
            Request::Vote { .. }
            | Request::PreVoteCheck { .. }
            | Request::Propose(_)
            | Request::ReadIndex
            | Request::LeaderContact
                if sender_generation > local_generation =>
            {
                unable_response("this node does not know of that generation yet")
            }
            Request::Vote { .. } if !self.vote_guard().may_vote() => {
                unable_response("this node may have voted, and does not know for whom")
            }
            Request::Vote { ballot, last_entry } if is_senders_ballot(ballot) => {
                self.handle_vote(ballot, last_entry).await
            }
            Request::Vote { .. } => unable_response("nobody stands for somebody else"),
            Request::PreVoteCheck { last_entry } => self.handle_pre_vote(last_entry),
            Request::Propose(command) => self.handle_proposal(from, &command.0).await,
            Request::ReadIndex => self.handle_read_index().await,
            Request::LeaderContact => self.handle_leader_contact(),
        }
    }

    /// Refuses a leader whose term the vote guard does not allow. If this node is catching up after
    /// a data loss, it responds with a higher vote, which makes the leader step down. `to_response`
    /// wraps that vote in a response.
    fn refuse_leader(&self, to_response: fn(Ballot) -> Response) -> Response {
        self.fencing_ballot()
            .map_or_else(vote_guard_refusal, to_response)
    }

    fn handle_fragment(
        &self,
        from: NodeId,
        transfer_id: u64,
        offset: u32,
        bytes: &[u8],
    ) -> Response {
        let is_stored = self
            .incoming_transfers
            .lock()
            .store(from, transfer_id, offset, bytes);
        if is_stored {
            Response::Ack
        } else {
            unable_response("this request is too large")
        }
    }

    /// Grants a pre-vote if this node may vote, has no live leader, and its log is not newer than
    /// the candidate's.
    fn handle_pre_vote(&self, candidate_last_entry: Option<EntryId>) -> Response {
        let would_vote = self.vote_guard().may_vote() && candidate_last_entry >= self.last_entry();
        Response::PreVoteGranted(would_vote && !self.has_live_leader())
    }

    async fn handle_proposal(
        self: &std::sync::Arc<Self>,
        from: NodeId,
        encoded_command: &[u8],
    ) -> Response {
        // Refuse a node that was removed from the cluster. Such a node can still send requests,
        // because it stays connected until it has also been removed from the Raft voters.
        if self.state_view.borrow().state.was_removed(from) {
            return Response::Proposed(ProposalOutcome::Unavailable(
                "this node is no member any more".to_owned(),
            ));
        }

        match Command::from_bytes(encoded_command) {
            Ok(command) if is_report_for_another_node(&command, from) => Response::Proposed(
                ProposalOutcome::Unavailable("a node speaks for itself only".to_owned()),
            ),
            Ok(command) => Response::Proposed(self.propose_forwarded(command).await),
            Err(_) => unable_response("this is no command that is known here"),
        }
    }

    async fn handle_read_index(&self) -> Response {
        match self.read_index(time::mono() + CONTROL_LEADER_TIMEOUT).await {
            Ok(read_index) => Response::ReadIndex(read_index),
            Err(_) => unable_response("no majority confirms that this node leads"),
        }
    }

    fn handle_leader_contact(&self) -> Response {
        // Read the commit index before the contact age (the time since a majority last confirmed
        // this leader). The index then includes no entry committed after the age was measured.
        let commit_end_index = index_after(self.log.last_committed());

        if self.leader_ballot().is_some()
            && let Some(age) = self.contact_age()
        {
            Response::LeaderContact {
                age_ms: time::millis(age),
                next_index: commit_end_index,
            }
        } else {
            unable_response("this node does not lead")
        }
    }

    /// Whether the group has a live leader, as far as this node knows. A leader does not consider
    /// itself live if its own writes stall or it has lost its majority.
    pub(super) fn has_live_leader(&self) -> bool {
        if self.leader_ballot().is_none() {
            return self
                .election_timer()
                .has_recent_leader(Uptime::now().as_millis());
        }

        let has_majority = self
            .contact_age()
            .is_some_and(|age| age < CONTROL_LEASE + CONTROL_LEASE);
        has_majority && self.log.current_write_duration() < LEADER_DISK_STALL_MAX
    }

    /// Resets the election timer after a message from a leader, unless the leader's ballot is
    /// outdated.
    pub(super) fn reset_election_timer(&self, ballot: Ballot) {
        let is_current_leader =
            ballot.is_committed && Vote::from(ballot) >= self.raft.metrics().borrow().vote;
        if is_current_leader {
            self.election_timer()
                .record_leader_contact(Uptime::now().as_millis(), random_u64());
        }
    }

    async fn handle_vote(&self, ballot: Ballot, candidate_last_entry: Option<EntryId>) -> Response {
        let request = VoteRequest {
            vote: ballot.into(),
            last_log_id: candidate_last_entry.map(Into::into),
        };

        match self.raft.vote(request).await {
            Ok(response) => {
                if response.vote_granted {
                    self.election_timer()
                        .record_vote(Uptime::now().as_millis(), random_u64());
                }

                Response::Vote {
                    ballot: response.vote.into(),
                    is_granted: response.vote_granted,
                    last_entry: response.last_log_id.map(Into::into),
                }
            }
            Err(error) => unable_response(error),
        }
    }

    async fn handle_append(
        &self,
        ballot: Ballot,
        previous_entry: Option<EntryId>,
        entries: Vec<LogEntry>,
        last_committed: Option<EntryId>,
    ) -> Response {
        if !are_consecutive(previous_entry, &entries) {
            return unable_response("these entries do not follow on each other");
        }
        let entries: Option<Vec<_>> = entries.into_iter().map(LogEntry::into_raft_entry).collect();
        let Some(entries) = entries else {
            return unable_response("an entry names no group");
        };

        self.reset_election_timer(ballot);

        let request = AppendEntriesRequest {
            vote: ballot.into(),
            prev_log_id: previous_entry.map(Into::into),
            entries,
            leader_commit: last_committed.map(Into::into),
        };
        Response::Appended(match self.raft.append_entries(request).await {
            Ok(AppendEntriesResponse::Success) => AppendOutcome::All,
            Ok(AppendEntriesResponse::PartialSuccess(last_matched)) => {
                AppendOutcome::UpTo(last_matched.map(Into::into))
            }
            Ok(AppendEntriesResponse::Conflict) => AppendOutcome::Conflict,
            Ok(AppendEntriesResponse::HigherVote(vote)) => AppendOutcome::HigherVote(vote.into()),
            Err(error) => return unable_response(error),
        })
    }

    async fn handle_snapshot_chunk(
        &self,
        ballot: Ballot,
        last_entry: Option<EntryId>,
        membership: MembershipEntry,
        offset: u64,
        bytes: Blob,
        is_last_chunk: bool,
    ) -> Response {
        let end_offset = offset.saturating_add(bytes.0.len() as u64);
        if end_offset > SNAPSHOT_BYTES_MAX as u64 {
            return unable_response("this snapshot is larger than a control state may be");
        }
        let Some(meta) = chunk_meta(last_entry, &membership) else {
            return unable_response("this snapshot names no group");
        };

        self.reset_election_timer(ballot);

        let request = InstallSnapshotRequest {
            vote: ballot.into(),
            meta,
            offset,
            data: bytes.0.to_vec(),
            done: is_last_chunk,
        };
        match self.raft.install_snapshot(request).await {
            Ok(response) => Response::SnapshotChunk(response.vote.into()),
            Err(RaftError::APIError(InstallSnapshotError::SnapshotMismatch(_))) => {
                Response::ResendSnapshot
            }
            Err(RaftError::Fatal(error)) => unable_response(error),
        }
    }

    /// Requests a read index from the leader: every entry committed so far has a lower index. The
    /// leader responds only after a majority has confirmed its leadership.
    pub(super) async fn request_read_index(
        &self,
        leader: NodeId,
        timeout: Duration,
    ) -> Option<u64> {
        match self.client.send(leader, Request::ReadIndex, timeout).await {
            Ok(Response::ReadIndex(read_index)) => Some(read_index),
            Ok(_) | Err(_) => None,
        }
    }
}

/// Returns the metadata for a snapshot chunk, or `None` if the snapshot is invalid.
fn chunk_meta(
    last_entry: Option<EntryId>,
    membership: &MembershipEntry,
) -> Option<SnapshotMeta<u64, openraft::EmptyNode>> {
    // A snapshot must cover at least one entry.
    let last_entry = last_entry?;
    machine::snapshot_meta(Some(last_entry), membership).ok()
}

/// Whether the entries directly follow `previous_entry`, with consecutive indexes and increasing
/// ids.
fn are_consecutive(previous_entry: Option<EntryId>, entries: &[LogEntry]) -> bool {
    let mut previous_id = previous_entry;
    for entry in entries {
        let expected_index = index_after(previous_id);
        if entry.id.index != expected_index || Some(entry.id) <= previous_id {
            return false;
        }
        previous_id = Some(entry.id);
    }
    true
}

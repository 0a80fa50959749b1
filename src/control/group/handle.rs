//! Handles requests from peers on the control lane.

use std::time::Duration;

use openraft::error::{InstallSnapshotError, RaftError};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, VoteRequest,
};
use openraft::{SnapshotMeta, Vote};

use crate::group::{Group, Inner, draw};
use crate::machine;
use crate::message::{Appended, Proposed, Request, RequestFrame, Response, ResponseFrame};
use crate::types::{Ballot, Id, Line, MembershipEntry};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{CONTROL_LEASE, CONTROL_STALL_MAX, CONTROL_TIMEOUT};
use ringfort_base::time::{self, Uptime};
use ringfort_proto::control::Command;
use ringfort_proto::control::members::Change;
use ringfort_proto::control::trust::TrustCommand;

/// The largest snapshot that a node accepts from a leader: sixteen times what the limits of its
/// parts allow in practice.
pub(crate) const CONTROL_STATE_BYTES_MAX: usize = 64 * 1024 * 1024;

impl Group {
    /// Handles a request from `from`, the node that the peer's certificate names.
    pub async fn handle(&self, from: NodeId, body: Vec<u8>) -> Vec<u8> {
        let request = RequestFrame::unseal(&body).and_then(|request| {
            let Request::Assembled { transfer } = request.ask else {
                return Some(request);
            };
            let body = self.0.transfers.lock().take(from, transfer)?;
            RequestFrame::unseal(&body)
        });
        drop(body);

        let answer = match request {
            Some(request) => self.0.answer(from, request).await,
            None => unable("this is no question of the control group that this release knows"),
        };
        ResponseFrame {
            generation: self.0.link.generation(),
            answer,
        }
        .seal()
    }
}

fn not_yet() -> Response {
    unable("this node may have promised not to take this, and does not know yet")
}

fn unable(reason: impl ToString) -> Response {
    Response::Unable(reason.to_string())
}

/// Whether a command is a node's report about itself but comes from another node. An operator's
/// command is audited under their name and may concern any node, but it cannot be a report.
fn speaks_for_another(command: &Command, from: NodeId) -> bool {
    if let Command::Cluster(
        Change::Report { node, .. }
        | Change::Lost { node }
        | Change::Announce { node, .. }
        | Change::Alter { node, .. },
    )
    | Command::Trust(TrustCommand::Pin { node, .. } | TrustCommand::Done { node, .. }) = command
    {
        return *node != from;
    }
    if let Command::Ordered { command, .. } | Command::Audited { command, .. } = command
        && let Command::Cluster(Change::Report { node, .. }) = &**command
    {
        return *node != from;
    }
    false
}

struct Piece {
    ballot: Ballot,
    last: Option<Id>,
    membership: MembershipEntry,
    offset: u64,
    bytes: Blob,
    done: bool,
}

impl Inner {
    async fn answer(self: &std::sync::Arc<Self>, from: NodeId, question: RequestFrame) -> Response {
        let RequestFrame { generation, ask } = question;
        let mine = self.link.generation();
        if generation < mine && !matches!(ask, Request::Fragment { .. }) {
            return Response::Over;
        }
        let is_own = |ballot: Ballot| ballot.node == from.0;
        let may_take = |ballot: Ballot| self.vote_guard().may_take(ballot.term);
        match ask {
            Request::Introduce { ballot, lineage } if is_own(ballot) => {
                self.check_leader(ballot, generation, &lineage)
            }
            Request::Compare(_) if generation > mine => {
                unable("this node does not know of that generation yet")
            }
            Request::Compare(lineage) => self.compare(&lineage),
            Request::Append { ballot, .. } if is_own(ballot) && !may_take(ballot) => {
                self.promised().map_or_else(not_yet, |higher| {
                    Response::Appended(Appended::Higher(higher))
                })
            }
            Request::Piece { ballot, .. } if is_own(ballot) && !may_take(ballot) => {
                self.promised().map_or_else(not_yet, Response::Piece)
            }
            Request::Append { ballot, .. } | Request::Piece { ballot, .. }
                if is_own(ballot) && self.needs_introduction(ballot) =>
            {
                Response::NotIntroduced
            }
            Request::Append {
                ballot,
                before,
                lines,
                committed,
            } if is_own(ballot) => self.append(ballot, before, lines, committed).await,
            Request::Piece {
                ballot,
                last,
                membership,
                offset,
                bytes,
                done,
            } if is_own(ballot) => {
                self.piece(Piece {
                    ballot,
                    last,
                    membership,
                    offset,
                    bytes,
                    done,
                })
                .await
            }
            Request::StillLeads(ballot) if is_own(ballot) => {
                self.hears(ballot);
                Response::Heard
            }
            Request::Append { .. }
            | Request::Piece { .. }
            | Request::StillLeads(_)
            | Request::Introduce { .. } => unable("nobody leads for somebody else"),
            Request::Fragment {
                transfer,
                offset,
                bytes,
            } => {
                let is_stored = self
                    .transfers
                    .lock()
                    .store(from, transfer, offset, &bytes.0);
                if is_stored {
                    Response::Heard
                } else {
                    unable("this request is too large")
                }
            }
            Request::Assembled { .. } => unable("a transfer cannot stand for another one"),
            Request::HasLostVote => Response::HasLostVote(self.vote_guard().is_lost()),
            Request::Status => Response::Status(Box::new(self.status())),
            Request::Vote { .. }
            | Request::HearLeader { .. }
            | Request::Propose(_)
            | Request::ReadIndex
            | Request::Contact
                if generation > mine =>
            {
                unable("this node does not know of that generation yet")
            }
            Request::Vote { .. } if !self.vote_guard().may_vote() => {
                unable("this node may have voted, and does not know for whom")
            }
            Request::Vote { ballot, last } if is_own(ballot) => self.vote(ballot, last).await,
            Request::Vote { .. } => unable("nobody stands for somebody else"),
            Request::HearLeader { last } => {
                let would_vote = self.vote_guard().may_vote() && last >= self.last();
                Response::HearNone(would_vote && !self.hears_leader())
            }
            Request::Propose(command) => self.handle_proposal(from, &command.0).await,
            Request::ReadIndex => match self.read_index(time::mono() + CONTROL_TIMEOUT).await {
                Ok(next) => Response::ReadIndex(next),
                Err(_) => unable("no majority confirms that this node leads"),
            },
            Request::Contact => self.contact_of_leader(),
        }
    }

    async fn handle_proposal(
        self: &std::sync::Arc<Self>,
        from: NodeId,
        command: &[u8],
    ) -> Response {
        // A removed node keeps its connection until it has lost its vote.
        if self.view.borrow().state.is_gone(from) {
            return Response::Proposed(Proposed::Unavailable(
                "this node is no member any more".to_owned(),
            ));
        }

        match Command::from_bytes(command) {
            Ok(command) if speaks_for_another(&command, from) => Response::Proposed(
                Proposed::Unavailable("a node speaks for itself only".to_owned()),
            ),
            Ok(command) => Response::Proposed(self.lead_detached(command).await),
            Err(_) => unable("this is no command that is known here"),
        }
    }

    fn contact_of_leader(&self) -> Response {
        // Read the commit index first, because the contact age does not cover later commits.
        let next = self.log.committed().map_or(0, |id| id.index + 1);
        match self.leads().and_then(|_| self.contact()) {
            Some(age) => Response::Contact {
                age_ms: time::millis(age),
                next,
            },
            None => unable("this node does not lead"),
        }
    }

    /// A leader does not count itself if its own writes stall or it has lost its majority.
    pub(super) fn hears_leader(&self) -> bool {
        if self.leads().is_none() {
            return self.campaign().hears_leader(Uptime::now().as_millis());
        }
        let held = self
            .contact()
            .is_some_and(|age| age < CONTROL_LEASE + CONTROL_LEASE);
        held && self.log.stalled() < CONTROL_STALL_MAX
    }

    /// Resets the election timer, unless the sender's term is over.
    pub(super) fn hears(&self, ballot: Ballot) {
        let leads = ballot.committed && Vote::from(ballot) >= self.raft.metrics().borrow().vote;
        if leads {
            self.campaign().heard(Uptime::now().as_millis(), draw());
        }
    }

    async fn vote(&self, ballot: Ballot, last: Option<Id>) -> Response {
        let asked = VoteRequest {
            vote: ballot.into(),
            last_log_id: last.map(Into::into),
        };
        match self.raft.vote(asked).await {
            Ok(answer) => {
                if answer.vote_granted {
                    self.campaign().voted(Uptime::now().as_millis(), draw());
                }
                let last = answer.last_log_id.map(Into::into);
                Response::Vote {
                    ballot: answer.vote.into(),
                    granted: answer.vote_granted,
                    last,
                }
            }
            Err(error) => unable(error),
        }
    }

    async fn append(
        &self,
        ballot: Ballot,
        before: Option<Id>,
        lines: Vec<Line>,
        committed: Option<Id>,
    ) -> Response {
        if !in_order(before, &lines) {
            return unable("these entries do not follow on each other");
        }
        let Some(entries) = lines
            .into_iter()
            .map(Line::entry)
            .collect::<Option<Vec<_>>>()
        else {
            return unable("an entry names no group");
        };
        self.hears(ballot);
        let asked = AppendEntriesRequest {
            vote: ballot.into(),
            prev_log_id: before.map(Into::into),
            entries,
            leader_commit: committed.map(Into::into),
        };
        Response::Appended(match self.raft.append_entries(asked).await {
            Ok(AppendEntriesResponse::Success) => Appended::All,
            Ok(AppendEntriesResponse::PartialSuccess(upto)) => Appended::UpTo(upto.map(Into::into)),
            Ok(AppendEntriesResponse::Conflict) => Appended::Conflict,
            Ok(AppendEntriesResponse::HigherVote(vote)) => Appended::Higher(vote.into()),
            Err(error) => return unable(error),
        })
    }

    async fn piece(&self, piece: Piece) -> Response {
        let Piece {
            ballot,
            last,
            membership,
            offset,
            bytes,
            done,
        } = piece;
        let end = offset.saturating_add(bytes.0.len() as u64);
        if end > CONTROL_STATE_BYTES_MAX as u64 {
            return unable("this snapshot is larger than a control state may be");
        }
        let Some(meta) = meta(last, &membership) else {
            return unable("this snapshot names no group");
        };
        self.hears(ballot);
        let asked = InstallSnapshotRequest {
            vote: ballot.into(),
            meta,
            offset,
            data: bytes.0.to_vec(),
            done,
        };
        match self.raft.install_snapshot(asked).await {
            Ok(answer) => Response::Piece(answer.vote.into()),
            Err(RaftError::APIError(InstallSnapshotError::SnapshotMismatch(_))) => {
                Response::PieceFromStart
            }
            Err(RaftError::Fatal(error)) => unable(error),
        }
    }

    /// Asks the leader for a read index that a majority has confirmed.
    pub(super) async fn read_index_of(&self, leader: NodeId, within: Duration) -> Option<u64> {
        match self.link.ask(leader, Request::ReadIndex, within).await {
            Ok(Response::ReadIndex(next)) => Some(next),
            Ok(_) | Err(_) => None,
        }
    }
}

fn meta(
    last: Option<Id>,
    membership: &MembershipEntry,
) -> Option<SnapshotMeta<u64, openraft::EmptyNode>> {
    // A snapshot without entries would replace nothing.
    last.and_then(|last| machine::meta(Some(last), membership).ok())
}

fn in_order(before: Option<Id>, lines: &[Line]) -> bool {
    let mut last = before;
    lines.iter().all(|line| {
        let follows = line.id.index == last.map_or(0, |id| id.index + 1) && Some(line.id) > last;
        last = Some(line.id);
        follows
    })
}

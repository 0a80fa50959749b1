//! Proposes commands to the Raft group. A command is sent to the leader, which accepts it at most
//! once. The leader validates the command against the committed state, and logs the command only if
//! it changes that state. The proposing node waits until it has applied the change, and then
//! returns the result to the caller.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::error::{CheckIsLeaderError, RaftError};
use tokio::sync::{RwLockReadGuard, RwLockWriteGuard};
use tokio::time::timeout;

use crate::consensus::{Consensus, ProposalFuture, ProposeError};
use crate::group::{Group, Inner};
use crate::lane::{TransportError, transfer_time};
use crate::message::{ProposalOutcome, Request, Response};
use crate::task::spawn;
use crate::types::index_after;
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{
    CONTROL_COMMAND_BYTES_MAX, CONTROL_COMMIT_TIMEOUT, CONTROL_HEARTBEAT_INTERVAL,
    CONTROL_LEADER_TIMEOUT,
};
use ringfort_base::{checksum, codec, time};
use ringfort_proto::applied::Applied;
use ringfort_proto::control::{Command, State};

impl Consensus for Group {
    fn propose(&self, command: Command) -> ProposalFuture<'_> {
        let inner = Arc::clone(&self.0);
        // The proposal runs in its own task, so that it continues if the caller is dropped.
        let task = spawn(
            "control command",
            async move { inner.propose(command).await },
        );
        Box::pin(async move { task.await.unwrap_or(Err(ProposeError::Unknown)) })
    }

    fn position_and_state(&self) -> (u64, Arc<State>) {
        let view = self.0.state_view.borrow();
        (view.applied_end_index, Arc::clone(&view.state))
    }

    fn state(&self) -> Arc<State> {
        Arc::clone(&self.0.state_view.borrow().state)
    }

    fn close(&self) {
        self.0.close();
    }
}

impl Group {
    /// Waits until this node has applied every command that any node acknowledged before the call.
    /// This is Raft's read index protocol. Fails with `Unavailable` if no leader has a majority, or
    /// the entries are not applied in time.
    pub async fn catch_up(&self) -> Result<(), ProposeError> {
        let inner = &self.0;
        let unavailable = ProposeError::unavailable;

        let read_index = match inner.leader() {
            Some(leader) if leader == inner.local_id.0 => inner
                .read_index(time::mono() + CONTROL_LEADER_TIMEOUT)
                .await
                .map_err(|_unconfirmed| unavailable(NO_MAJORITY))?,
            Some(_) | None if !inner.has_live_leader() => return Err(unavailable(NO_LEADER)),
            None => return Err(unavailable(NO_LEADER)),
            Some(leader) => {
                let read_index = inner
                    .request_read_index(NodeId(leader), CONTROL_LEADER_TIMEOUT)
                    .await;
                read_index.ok_or_else(|| unavailable("its leader does not answer"))?
            }
        };

        if inner
            .wait_until_applied(read_index, CONTROL_COMMIT_TIMEOUT)
            .await
        {
            Ok(())
        } else {
            Err(unavailable("this node's copy is behind"))
        }
    }
}

// The reasons for `ProposeError::Unavailable`. That error's message names the Raft group before the
// reason, so "it" and "its" in these strings mean the group.
const NO_LEADER: &str = "it has no leader";
const NO_MAJORITY: &str = "no majority of its voters answers";
const TOO_MANY_PROPOSALS: &str = "too many changes are under way";
const COMMAND_TOO_LARGE: &str = "this change is too large";
const SLOW_DISK: &str = "the disk of its leader does not answer";
const LEADER_STOPPING: &str = "its leader is stopping";

fn unavailable(reason: &str) -> ProposalOutcome {
    ProposalOutcome::Unavailable(reason.to_owned())
}

fn time_left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(time::mono())
}

/// The lock on the resource that a command changes. The leader holds it from the validation of the
/// command until the commit.
#[expect(dead_code, reason = "the guards are only dropped")]
enum ResourceGuard<'g> {
    Exclusive(RwLockWriteGuard<'g, ()>),
    Shared(RwLockReadGuard<'g, ()>),
    /// No lock is needed, because the command changes nothing that a conditional command checks.
    /// See `Inner::lock_resource`.
    NotNeeded,
}

impl Inner {
    /// Proposes a command on this node, or forwards it to the leader. Retries only while no leader
    /// has accepted the command.
    async fn propose(self: Arc<Self>, command: Command) -> Result<Applied, ProposeError> {
        let deadline = time::mono() + CONTROL_LEADER_TIMEOUT;
        let Ok(_permit) = Arc::clone(&self.proposal_permits).try_acquire_owned() else {
            return Err(ProposeError::unavailable(TOO_MANY_PROPOSALS));
        };

        let command_len = codec::encode_checked(0, b"", &command).len();
        if command_len > CONTROL_COMMAND_BYTES_MAX {
            return Err(ProposeError::unavailable(COMMAND_TOO_LARGE));
        }

        loop {
            let leader = self.leader();
            let outcome = match leader {
                Some(leader) if leader == self.local_id.0 => {
                    self.propose_as_leader(command.clone(), deadline).await
                }
                Some(leader) if self.has_live_leader() => {
                    self.forward(leader, command.clone(), deadline).await
                }
                Some(_) | None => ProposalOutcome::NotLeader,
            };

            match outcome {
                ProposalOutcome::Done {
                    applied,
                    next_index,
                } if self
                    .wait_until_applied(next_index, self.commit_timeout(command_len))
                    .await =>
                {
                    return Ok(applied);
                }
                ProposalOutcome::Done { .. } | ProposalOutcome::Unknown => {
                    return Err(ProposeError::Unknown);
                }
                ProposalOutcome::Refused(refused) => return Err(ProposeError::Refused(refused)),
                ProposalOutcome::NoSpace => return Err(ProposeError::NoSpace),
                ProposalOutcome::Unavailable(reason) => {
                    return Err(ProposeError::Unavailable { reason });
                }
                // No node has accepted the command, so it is safe to retry until the deadline.
                ProposalOutcome::NotLeader if time_left(deadline).is_zero() => {
                    let reason = if self.has_live_leader() {
                        NO_MAJORITY
                    } else {
                        NO_LEADER
                    };
                    return Err(ProposeError::unavailable(reason));
                }
                ProposalOutcome::NotLeader => self.wait_for_new_leader(leader, deadline).await,
            }
        }
    }

    /// Waits for a new leader, for at most one heartbeat interval. The caller then retries anyway,
    /// because the old leader may be reachable again.
    async fn wait_for_new_leader(&self, previous_leader: Option<u64>, deadline: Instant) {
        let mut metrics = self.raft.metrics();
        let leader_change = metrics.wait_for(|metrics| {
            metrics.current_leader.is_some() && metrics.current_leader != previous_leader
        });
        let _changed_or_elapsed = timeout(
            CONTROL_HEARTBEAT_INTERVAL.min(time_left(deadline)),
            leader_change,
        )
        .await;
    }

    /// Sends a command to the leader. Returns `NotLeader` if the command could not be sent, and
    /// `Unknown` if it was sent but no response arrived.
    async fn forward(&self, leader: u64, command: Command, deadline: Instant) -> ProposalOutcome {
        let encoded_command = command.to_bytes();
        let response_timeout = time_left(deadline) + self.commit_timeout(encoded_command.len());
        let request = Request::Propose(Blob(encoded_command.into()));

        match self
            .client
            .send(NodeId(leader), request, response_timeout)
            .await
        {
            Ok(Response::Proposed(outcome)) => outcome,
            Ok(Response::Unable(reason)) => ProposalOutcome::Unavailable(reason),
            Ok(Response::OutdatedGeneration) => {
                unavailable("it went on without this node, which must join again")
            }
            Err(TransportError::NotSent) => ProposalOutcome::NotLeader,
            Ok(_) | Err(TransportError::NoResponse) => ProposalOutcome::Unknown,
        }
    }

    /// Handles a forwarded command as the leader. The proposal continues even if the sender stops
    /// waiting.
    pub(super) async fn propose_forwarded(self: &Arc<Self>, command: Command) -> ProposalOutcome {
        let Ok(permit) = Arc::clone(&self.proposal_permits).try_acquire_owned() else {
            return unavailable(TOO_MANY_PROPOSALS);
        };

        let inner = Arc::clone(self);
        let task = spawn("control command", async move {
            let _permit = permit;
            inner
                .propose_as_leader(command, time::mono() + CONTROL_LEADER_TIMEOUT)
                .await
        });
        task.await.unwrap_or(ProposalOutcome::Unknown)
    }

    /// Locks the resource that `command` changes, or returns `None` at the deadline.
    ///
    /// A conditional command applies only if its resource has not changed since the caller read it.
    /// Such a command takes the lock exclusively, so that the resource cannot change between the
    /// leader's check and the commit.
    ///
    /// Every logged command has therefore met its condition. The repair of a damaged Raft log
    /// relies on this. Once a log entry is lost, the repair cannot rebuild the exact state, and so
    /// cannot check the conditions of later commands.
    async fn lock_resource(
        &self,
        command: &Command,
        deadline: Instant,
    ) -> Option<ResourceGuard<'_>> {
        let Some(conflict_key) = command.conflict_key() else {
            return Some(ResourceGuard::NotNeeded);
        };
        // One byte of the hash selects one of the 256 locks.
        let [lock_index, ..] = checksum::sha256_u64(&[conflict_key.as_bytes()]).to_le_bytes();
        let lock = self.resource_locks.get(usize::from(lock_index))?;

        if command.is_conditional() {
            let guard = timeout(time_left(deadline), lock.write()).await.ok()?;

            // Wait until the whole log is applied, so that the condition is evaluated on the latest
            // state. The lock alone is not enough: an earlier command may have timed out and
            // released it, while its log entry can still take effect.
            let log_end_index = index_after(self.last_entry());
            let is_applied = self
                .wait_until_applied(log_end_index, time_left(deadline))
                .await;
            is_applied.then_some(ResourceGuard::Exclusive(guard))
        } else {
            let guard = timeout(time_left(deadline), lock.read()).await.ok()?;
            Some(ResourceGuard::Shared(guard))
        }
    }

    /// Validates a command, appends it to the log and waits for its commit.
    async fn propose_as_leader(
        self: &Arc<Self>,
        command: Command,
        deadline: Instant,
    ) -> ProposalOutcome {
        let command_len = codec::encode_checked(0, b"", &command).len();
        if command_len > CONTROL_COMMAND_BYTES_MAX {
            return unavailable(COMMAND_TOO_LARGE);
        }

        if let Err(failure) = self.confirm_leadership(deadline).await {
            return failure;
        }
        let Some(_resource_guard) = self.lock_resource(&command, deadline).await else {
            return unavailable(TOO_MANY_PROPOSALS);
        };

        // Do a dry run on a clone of the state, so that a refusal or a no-op is not logged. After
        // `confirm_leadership`, the state includes every acknowledged command. Cloning is cheap,
        // because unchanged parts are shared.
        let (next_index, mut state) = {
            let view = self.state_view.borrow();
            (view.applied_end_index, State::clone(&view.state))
        };
        match state.apply(command.clone()) {
            Err(refused) => return ProposalOutcome::Refused(refused),
            Ok(Applied::Unchanged) => {
                return ProposalOutcome::Done {
                    applied: Applied::Unchanged,
                    next_index,
                };
            }
            Ok(_) => {}
        }

        // Reserve space first, because the log would retry an append on a full disk indefinitely.
        match timeout(time_left(deadline), self.log.reserve_space(command_len)).await {
            Ok(Some(true)) => {}
            Ok(Some(false)) => return ProposalOutcome::NoSpace,
            Ok(None) => return unavailable(LEADER_STOPPING),
            Err(_elapsed) => return unavailable(SLOW_DISK),
        }

        // Before a leader logs its first command, it must commit an entry with a random id, which
        // begins its branch of the log. Nodes compare these ids to detect diverged logs (see the
        // module `divergence`).
        if timeout(self.commit_timeout(0), self.begin_branch()).await != Ok(true) {
            return self.unconfirmed_leadership_failure();
        }

        let write_result = timeout(
            self.commit_timeout(command_len),
            self.raft.client_write(command),
        )
        .await;
        self.snapshot_if_due();

        match write_result {
            Ok(Ok(response)) => match response.data {
                Some(Ok(applied)) => ProposalOutcome::Done {
                    applied,
                    next_index: response.log_id.index + 1,
                },
                Some(Err(refused)) => ProposalOutcome::Refused(refused),
                None => ProposalOutcome::Unknown,
            },
            // The command may have been logged before leadership was lost, so another leader may
            // commit it.
            Ok(Err(_)) | Err(_) => ProposalOutcome::Unknown,
        }
    }

    /// How long a command of this size may take to commit, including the transfer of the
    /// uncommitted entries before it.
    fn commit_timeout(&self, command_len: usize) -> Duration {
        CONTROL_COMMIT_TIMEOUT + transfer_time(command_len + self.log.uncommitted_bytes())
    }

    /// Waits until a majority confirms that this node is the leader. Then waits until this node has
    /// applied all entries that were committed before the call.
    async fn confirm_leadership(&self, deadline: Instant) -> Result<(), ProposalOutcome> {
        let read_index = self.read_index(deadline).await?;
        if self
            .wait_until_applied(read_index, time_left(deadline))
            .await
        {
            Ok(())
        } else {
            Err(self.unconfirmed_leadership_failure())
        }
    }

    /// Waits until a majority confirms that this node leads. Returns the read index: every entry
    /// that was committed before the call has a lower index.
    pub(super) async fn read_index(&self, deadline: Instant) -> Result<u64, ProposalOutcome> {
        let started_at = time::mono();
        while !time_left(deadline).is_zero() {
            let retry_at = time::mono() + CONTROL_HEARTBEAT_INTERVAL;
            match timeout(time_left(deadline), self.raft.get_read_log_id()).await {
                Ok(Ok((read_log_id, _))) => return Ok(read_log_id.map_or(0, |id| id.index + 1)),
                Ok(Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(_)))) => {
                    return Err(ProposalOutcome::NotLeader);
                }
                Ok(Err(RaftError::Fatal(_))) => return Err(unavailable(LEADER_STOPPING)),
                Ok(Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_)))) | Err(_) => {}
            }

            tokio::time::sleep(time_left(retry_at.min(deadline))).await;
            if let Some(read_index) = self.read_index_confirmed_since(started_at) {
                return Ok(read_index);
            }
        }
        Err(self.unconfirmed_leadership_failure())
    }

    /// Returns a read index if a majority has confirmed this leader since `started_at`. This is the
    /// fallback for slow links: openraft's own check ignores valid responses that take longer than
    /// a heartbeat interval.
    fn read_index_confirmed_since(&self, started_at: Instant) -> Option<u64> {
        let ballot = self.leader_ballot()?;
        let confirmed_at =
            self.match_indexes
                .majority_confirmed_at(ballot, &self.members(), time::mono())?;
        if confirmed_at < started_at {
            return None;
        }

        // A new leader's commit index may be too low until the leader has committed an entry of its
        // own term.
        let last_committed = self.log.last_committed()?;
        if (last_committed.term, last_committed.node) != (ballot.term, ballot.node) {
            return None;
        }
        Some(last_committed.index + 1)
    }

    /// Returns the outcome to report when leadership was not confirmed in time. The outcome names
    /// the likely cause.
    fn unconfirmed_leadership_failure(&self) -> ProposalOutcome {
        unavailable(
            if self.log.current_write_duration() >= CONTROL_HEARTBEAT_INTERVAL {
                SLOW_DISK
            } else {
                NO_MAJORITY
            },
        )
    }
}

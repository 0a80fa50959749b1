//! Sends a command to the leader, once. The leader checks it against all committed state and logs
//! it only if it changes something. This node shows the change before the caller gets the result.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::error::{CheckIsLeaderError, RaftError};
use tokio::time::timeout;

use crate::consensus::{Consensus, Proposal, ProposeError};
use crate::group::{Group, Inner, spawn};
use crate::lane::{LaneError, transfer_time};
use crate::message::{Proposed, Request, Response};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{
    CONTROL_COMMAND_BYTES_MAX, CONTROL_COMMIT_WAIT, CONTROL_HEARTBEAT, CONTROL_TIMEOUT,
};
use ringfort_base::{codec, time};
use ringfort_proto::control::{Applied, Command, State};

impl Consensus for Group {
    fn propose(&self, command: Command) -> Proposal<'_> {
        let inner = Arc::clone(&self.0);
        // A separate task, so that the command continues if the caller is dropped.
        let under_way = spawn(
            "control command",
            async move { inner.propose(command).await },
        );
        Box::pin(async move { under_way.await.unwrap_or(Err(ProposeError::Unknown)) })
    }

    fn view(&self) -> (u64, Arc<State>) {
        let view = self.0.view.borrow();
        (view.next, Arc::clone(&view.state))
    }

    fn state(&self) -> Arc<State> {
        Arc::clone(&self.0.view.borrow().state)
    }

    fn close(&self) {
        self.0.close();
    }
}

impl Group {
    /// Waits until this node has everything that was acked anywhere before the call. Fails with
    /// `Unavailable` if no leader with a majority gives a read index, or this node does not reach
    /// it in time.
    pub async fn catch_up(&self) -> Result<(), ProposeError> {
        let inner = &self.0;
        let unavailable = |reason: &str| ProposeError::Unavailable {
            reason: reason.to_owned(),
        };
        let next = match inner.leader() {
            Some(leader) if leader == inner.me.0 => inner
                .read_index(time::mono() + CONTROL_TIMEOUT)
                .await
                .map_err(|_unconfirmed| unavailable(NO_MAJORITY))?,
            Some(_) | None if !inner.hears_leader() => return Err(unavailable(NO_LEADER)),
            None => return Err(unavailable(NO_LEADER)),
            Some(leader) => {
                let next = inner.read_index_of(NodeId(leader), CONTROL_TIMEOUT).await;
                next.ok_or_else(|| unavailable("its leader does not answer"))?
            }
        };
        if inner.shows(next, CONTROL_COMMIT_WAIT).await {
            Ok(())
        } else {
            Err(unavailable("this node's copy is behind"))
        }
    }
}

const NO_LEADER: &str = "it has no leader";
const NO_MAJORITY: &str = "no majority of its voters answers";
const TOO_MANY: &str = "too many changes are under way";
const TOO_LARGE: &str = "this change is too large";
const SLOW_DISK: &str = "the disk of its leader does not answer";
const ENDING: &str = "its leader is stopping";

fn unavailable(reason: &str) -> Proposed {
    Proposed::Unavailable(reason.to_owned())
}

fn left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(time::mono())
}

impl Inner {
    async fn propose(self: Arc<Self>, command: Command) -> Result<Applied, ProposeError> {
        let deadline = time::mono() + CONTROL_TIMEOUT;
        let Ok(_place) = Arc::clone(&self.places).try_acquire_owned() else {
            return Err(ProposeError::Unavailable {
                reason: TOO_MANY.to_owned(),
            });
        };
        let bytes = codec::seal(0, b"", &command).len();
        if bytes > CONTROL_COMMAND_BYTES_MAX {
            return Err(ProposeError::Unavailable {
                reason: TOO_LARGE.to_owned(),
            });
        }

        loop {
            let leader = self.leader();
            let proposed = match leader {
                Some(leader) if leader == self.me.0 => self.lead(command.clone(), deadline).await,
                Some(leader) if self.hears_leader() => {
                    self.forward(leader, command.clone(), deadline).await
                }
                Some(_) | None => Proposed::NotLeader,
            };
            match proposed {
                Proposed::Done { applied, next }
                    if self.shows(next, self.commit_wait(bytes)).await =>
                {
                    return Ok(applied);
                }
                Proposed::Done { .. } | Proposed::Unknown => return Err(ProposeError::Unknown),
                Proposed::Refused(refused) => return Err(ProposeError::Refused(refused)),
                Proposed::NoSpace => return Err(ProposeError::NoSpace),
                Proposed::Unavailable(reason) => return Err(ProposeError::Unavailable { reason }),
                // No node has accepted it yet, and a leader may still be elected in time.
                Proposed::NotLeader if left(deadline).is_zero() => {
                    let reason = if self.hears_leader() {
                        NO_MAJORITY
                    } else {
                        NO_LEADER
                    };
                    return Err(ProposeError::Unavailable {
                        reason: reason.to_owned(),
                    });
                }
                Proposed::NotLeader => self.await_leader(leader, deadline).await,
            }
        }
    }

    /// Waits for a new leader, but only briefly, because the old one may become reachable again.
    async fn await_leader(&self, before: Option<u64>, deadline: Instant) {
        let mut metrics = self.raft.metrics();
        let other = metrics.wait_for(|metrics| {
            metrics.current_leader.is_some() && metrics.current_leader != before
        });
        let _in_time = timeout(CONTROL_HEARTBEAT.min(left(deadline)), other).await;
    }

    async fn forward(&self, leader: u64, command: Command, deadline: Instant) -> Proposed {
        let bytes = command.to_bytes();
        let within = left(deadline) + self.commit_wait(bytes.len());
        match self
            .link
            .ask(NodeId(leader), Request::Propose(Blob(bytes.into())), within)
            .await
        {
            Ok(Response::Proposed(proposed)) => proposed,
            Ok(Response::Unable(reason)) => Proposed::Unavailable(reason),
            Ok(Response::Over) => unavailable("it went on without this node, which must join anew"),
            Err(LaneError::NotSent) => Proposed::NotLeader,
            Ok(_) | Err(LaneError::NoAnswer) => Proposed::Unknown,
        }
    }

    /// Handles a forwarded command as the leader. It continues even if the sender stops waiting.
    pub(super) async fn lead_detached(self: &Arc<Self>, command: Command) -> Proposed {
        let Ok(place) = Arc::clone(&self.places).try_acquire_owned() else {
            return unavailable(TOO_MANY);
        };
        let inner = Arc::clone(self);
        let led = spawn("control command", async move {
            let _place = place;
            inner.lead(command, time::mono() + CONTROL_TIMEOUT).await
        });
        led.await.unwrap_or(Proposed::Unknown)
    }

    async fn lead(self: &Arc<Self>, command: Command, deadline: Instant) -> Proposed {
        let bytes = codec::seal(0, b"", &command).len();
        if bytes > CONTROL_COMMAND_BYTES_MAX {
            return unavailable(TOO_LARGE);
        }
        if let Err(not) = self.confirm(deadline).await {
            return not;
        }
        // This state includes everything acked. The clone shares the parts that the command does
        // not change.
        let (next, mut state) = {
            let view = self.view.borrow();
            (view.next, State::clone(&view.state))
        };
        match state.apply(command.clone()) {
            Err(refused) => return Proposed::Refused(refused),
            Ok(Applied::Unchanged) => {
                return Proposed::Done {
                    applied: Applied::Unchanged,
                    next,
                };
            }
            Ok(_) => {}
        }
        match timeout(left(deadline), self.log.has_room(bytes)).await {
            Ok(Some(true)) => {}
            Ok(Some(false)) => return Proposed::NoSpace,
            Ok(None) => return unavailable(ENDING),
            Err(_late) => return unavailable(SLOW_DISK),
        }
        // The command is not logged if this fails.
        if timeout(self.commit_wait(0), self.begin_branch()).await != Ok(true) {
            return self.not_confirmed();
        }

        let written = timeout(self.commit_wait(bytes), self.raft.client_write(command)).await;
        self.snapshot_if_due();
        match written {
            Ok(Ok(written)) => match written.data {
                Some(Ok(applied)) => Proposed::Done {
                    applied,
                    next: written.log_id.index + 1,
                },
                Some(Err(refused)) => Proposed::Refused(refused),
                None => Proposed::Unknown,
            },
            // It may have been logged before leadership was lost, so another leader may commit it.
            Ok(Err(_)) | Err(_) => Proposed::Unknown,
        }
    }

    /// How long a command of this size may take to be replicated, behind the entries that are under
    /// way.
    fn commit_wait(&self, bytes: usize) -> Duration {
        CONTROL_COMMIT_WAIT + transfer_time(bytes + self.log.uncommitted_bytes())
    }

    /// Waits until a majority confirms that this node leads, and it has applied everything
    /// committed before.
    async fn confirm(&self, deadline: Instant) -> Result<(), Proposed> {
        let next = self.read_index(deadline).await?;
        if self.shows(next, left(deadline)).await {
            Ok(())
        } else {
            Err(self.not_confirmed())
        }
    }

    /// Waits until a majority confirms that this node leads. Returns an index after all that was
    /// committed before.
    pub(super) async fn read_index(&self, deadline: Instant) -> Result<u64, Proposed> {
        let began = time::mono();
        while !left(deadline).is_zero() {
            let retry_at = time::mono() + CONTROL_HEARTBEAT;
            match timeout(left(deadline), self.raft.get_read_log_id()).await {
                Ok(Ok((read, _))) => return Ok(read.map_or(0, |id| id.index + 1)),
                Ok(Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(_)))) => {
                    return Err(Proposed::NotLeader);
                }
                Ok(Err(RaftError::Fatal(_))) => return Err(unavailable(ENDING)),
                Ok(Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_)))) | Err(_) => {}
            }

            tokio::time::sleep(left(retry_at.min(deadline))).await;
            if let Some(next) = self.read_index_confirmed_since(began) {
                return Ok(next);
            }
        }
        Err(self.not_confirmed())
    }

    /// openraft ignores responses that take longer than a heartbeat interval, but they confirm the
    /// lead just as well.
    fn read_index_confirmed_since(&self, began: Instant) -> Option<u64> {
        let ballot = self.leads()?;
        self.matched
            .held_since(ballot, &self.members(), time::mono())
            .filter(|since| *since >= began)?;

        // Only an entry of its own term shows that a leader knows all that its predecessors have
        // committed.
        let committed = self
            .log
            .committed()
            .filter(|id| (id.term, id.node) == (ballot.term, ballot.node))?;
        Some(committed.index + 1)
    }

    fn not_confirmed(&self) -> Proposed {
        unavailable(if self.log.stalled() >= CONTROL_HEARTBEAT {
            SLOW_DISK
        } else {
            NO_MAJORITY
        })
    }
}

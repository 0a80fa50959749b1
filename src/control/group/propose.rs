//! Sends a command to the leader, once. The leader checks it against all committed state and logs it only if it changes
//! something. This node shows the change before the caller gets the result.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::error::{CheckIsLeaderError, RaftError};
use tokio::time::timeout;

use crate::consensus::{Consensus, Proposal, ProposeError};
use crate::group::{Group, Inner, spawn};
use crate::lane::LaneError;
use crate::message::{Proposed, Request, Response};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{CONTROL_COMMAND_BYTES_MAX, CONTROL_COMMIT_WAIT, CONTROL_HEARTBEAT, CONTROL_TIMEOUT};
use ringfort_base::{codec, time};
use ringfort_proto::control::{Applied, Command, State};

impl Consensus for Group {
    fn propose(&self, command: Command) -> Proposal<'_> {
        let inner = Arc::clone(&self.0);
        // A separate task, so that the command continues if the caller is dropped.
        let under_way = spawn("control command", async move { inner.propose(command).await });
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
    /// Waits until this node has everything that was acked anywhere before the call. Fails with `Unavailable` if no
    /// leader with a majority gives a read index, or this node does not reach it in time.
    pub async fn catch_up(&self) -> Result<(), ProposeError> {
        let inner = &self.0;
        let unavailable = |reason: &str| ProposeError::Unavailable { reason: reason.to_owned() };
        let next = match inner.leader() {
            Some(leader) if leader == inner.me.0 => {
                let read = timeout(CONTROL_TIMEOUT, inner.raft.get_read_log_id()).await;
                let read = read.ok().and_then(Result::ok).ok_or_else(|| unavailable(NO_MAJORITY))?;
                read.0.map_or(0, |id| id.index + 1)
            }
            Some(_) | None if !inner.hears_leader() => return Err(unavailable(NO_LEADER)),
            None => return Err(unavailable(NO_LEADER)),
            Some(leader) => {
                let next = inner.read_index_of(NodeId(leader), CONTROL_TIMEOUT).await;
                next.ok_or_else(|| unavailable("its leader does not answer"))?
            }
        };
        if inner.shows(next).await { Ok(()) } else { Err(unavailable("this node's copy is behind")) }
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
            return Err(ProposeError::Unavailable { reason: TOO_MANY.to_owned() });
        };
        loop {
            let leader = self.leader();
            let proposed = match leader {
                Some(leader) if leader == self.me.0 => self.lead(command.clone(), deadline).await,
                Some(leader) if self.hears_leader() => self.forward(leader, command.clone(), deadline).await,
                Some(_) | None => Proposed::NotLeader,
            };
            match proposed {
                Proposed::Done { applied, next } if self.shows(next).await => return Ok(applied),
                Proposed::Done { .. } | Proposed::Unknown => return Err(ProposeError::Unknown),
                Proposed::Refused(refused) => return Err(ProposeError::Refused(refused)),
                Proposed::NoSpace => return Err(ProposeError::NoSpace),
                Proposed::Unavailable(reason) => return Err(ProposeError::Unavailable { reason }),
                // No node has accepted it yet, and a leader may still be elected in time.
                Proposed::NotLeader if left(deadline).is_zero() => {
                    let reason = if self.hears_leader() { NO_MAJORITY } else { NO_LEADER };
                    return Err(ProposeError::Unavailable { reason: reason.to_owned() });
                }
                Proposed::NotLeader => self.await_leader(leader, deadline).await,
            }
        }
    }

    /// Waits for a new leader, but only briefly, because the old one may become reachable again.
    async fn await_leader(&self, before: Option<u64>, deadline: Instant) {
        let mut metrics = self.raft.metrics();
        let other = metrics.wait_for(|metrics| metrics.current_leader.is_some() && metrics.current_leader != before);
        let _in_time = timeout(CONTROL_HEARTBEAT.min(left(deadline)), other).await;
    }

    async fn forward(&self, leader: u64, command: Command, deadline: Instant) -> Proposed {
        let within = left(deadline) + CONTROL_COMMIT_WAIT;
        match self.link.ask(NodeId(leader), Request::Propose(Blob(command.to_bytes().into())), within).await {
            Ok(Response::Proposed(proposed)) => proposed,
            Ok(Response::Unable(reason)) => Proposed::Unavailable(reason),
            Ok(Response::Over) => unavailable("it went on without this node, which must join anew"),
            Err(LaneError::NotSent) => Proposed::NotLeader,
            Ok(_) | Err(LaneError::NoAnswer) => Proposed::Unknown,
        }
    }

    /// Handles a forwarded command as the leader. It continues even if the sender stops waiting.
    pub(super) async fn lead_detached(self: &Arc<Self>, command: Command) -> Proposed {
        let Ok(place) = Arc::clone(&self.places).try_acquire_owned() else { return unavailable(TOO_MANY) };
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
        // This state includes everything acked. The clone shares the parts that the command does not change.
        let (next, mut state) = {
            let view = self.view.borrow();
            (view.next, State::clone(&view.state))
        };
        match state.apply(command.clone()) {
            Err(refused) => return Proposed::Refused(refused),
            Ok(Applied::Unchanged) => return Proposed::Done { applied: Applied::Unchanged, next },
            Ok(_) => {}
        }
        match timeout(left(deadline), self.log.has_room(bytes)).await {
            Ok(Some(true)) => {}
            Ok(Some(false)) => return Proposed::NoSpace,
            Ok(None) => return unavailable(ENDING),
            Err(_late) => return unavailable(SLOW_DISK),
        }
        let written = timeout(CONTROL_COMMIT_WAIT, self.raft.client_write(command)).await;
        self.snapshot_if_due();
        match written {
            Ok(Ok(written)) => match written.data {
                Some(Ok(applied)) => Proposed::Done { applied, next: written.log_id.index + 1 },
                Some(Err(refused)) => Proposed::Refused(refused),
                None => Proposed::Unknown,
            },
            // It may have been logged before leadership was lost, so another leader may commit it.
            Ok(Err(_)) | Err(_) => Proposed::Unknown,
        }
    }

    /// Waits until a majority confirms that this node leads, and it has applied everything committed before.
    async fn confirm(&self, deadline: Instant) -> Result<(), Proposed> {
        loop {
            match timeout(left(deadline), self.raft.ensure_linearizable()).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(_)))) => {
                    return Err(Proposed::NotLeader);
                }
                Ok(Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_)))) => {
                    if left(deadline).is_zero() {
                        return Err(unavailable(NO_MAJORITY));
                    }
                    tokio::time::sleep(CONTROL_HEARTBEAT.min(left(deadline))).await;
                }
                Ok(Err(RaftError::Fatal(_))) => return Err(unavailable(ENDING)),
                Err(_late) => {
                    let slow = self.log.stalled() >= CONTROL_HEARTBEAT;
                    return Err(unavailable(if slow { SLOW_DISK } else { NO_MAJORITY }));
                }
            }
        }
    }
}

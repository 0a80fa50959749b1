//! The task scheduler runs on the cluster's Raft leader. It receives all heartbeats, and decides
//! when an attempt to run a task begins or is revoked. It does no I/O: its caller, the driver,
//! commits the commands that it returns. The scheduler's own state is not replicated.
//!
//! A *tick* is a time at which a task should run, and a task's *cursor* is the last tick that was
//! handled. A *run* is the work for one tick, and may take several attempts. A *program* is a
//! user's external process. An attempt's *holder* is the node or program that runs it. An attempt's
//! *fence* is its fencing token.
//!
//! Each heartbeat grants the holder a *lease*: the right to work for nine tenths of the holder's
//! heartbeat timeout. These rules ensure that a lease expires before its attempt is revoked:
//! 1. An attempt is revoked only after a whole heartbeat timeout without a heartbeat. A new leader
//!    restarts that timeout.
//! 2. A lease counts from the moment at which a majority last confirmed the leader.
//! 3. Once the leader has decided to revoke an attempt, it no longer renews the lease.
//! 4. A leader responds only after committing its `AnnounceLeader` command. From then on, the
//!    replicated state refuses delayed decisions of earlier leaders, which could otherwise revoke
//!    an attempt that this leader has just renewed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::lives::ENROLLED_SESSIONS_MAX;
use crate::mutant::Mutant;
use crate::tasks::TaskError;
use crate::tasks::definition::{On, Overlap};
use crate::tasks::ledger::{LedgerOutcome, RunResult, TaskAttempt};
use crate::tasks::program::{AttemptHolder, Program, ProgramSession, ProgramTable};
use crate::tasks::schedule::Ticks;
use crate::tasks::state::{Decision, Leader, Run, Task, TaskChange, TaskCommand, Tasks};
use ringfort_base::backoff;
use ringfort_base::id::BucketId;
use ringfort_base::limits::{
    HEARTBEAT_TIMEOUT_MS_DEFAULT, RUNNER_POLL_DELAY_MS_MAX, TASK_FIRST_RETRY_DELAY_MS,
    TASK_POLL_INTERVAL,
};
use ringfort_base::{time, units};

/// The most attempts that may start per second. Further attempts wait. The rate is limited because
/// each attempt adds two commands to the Raft log.
const TASK_STARTS_PER_S_MAX: usize = 20;
/// If the leader was stalled or had no majority for longer than this, it may have missed
/// heartbeats. It then restarts all heartbeat timeouts.
const LEADER_GAP_MS_MAX: u64 = 1500;

/// When the holder of a continuous task times out, a standby program has this long to take over.
/// After that, the attempt is recorded as expired.
const TAKEOVER_GRACE_MS: u64 = 1000;

/// The delay between the failed attempt `attempt_number`, counted from 1, and the next attempt.
pub fn retry_delay_ms(attempt_number: u32) -> u64 {
    let doublings = attempt_number.saturating_sub(1);
    backoff::doubled_ms(TASK_FIRST_RETRY_DELAY_MS, doublings, u64::MAX)
}

/// A node's request to the scheduler. It is encoded by variant index, so add variants only at the
/// end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskRequest {
    /// Requests an attempt for `holder` to run.
    ///
    /// During a program's long poll, the node repeats this request with `is_repeated` set. A repeat
    /// does not count as a heartbeat, because the program may have died meanwhile.
    TakeAttempt {
        name: String,
        holder: AttemptHolder,
        is_repeated: bool,
    },
    /// Renews the lease of one attempt.
    RenewLease { name: String, fence: u64 },
    /// A program's heartbeat, which also renews the leases of all its attempts. `is_new` is true
    /// for the first heartbeat of a session.
    ProgramHeartbeat { program: Program, is_new: bool },
    /// Lists the known programs.
    ListPrograms,
    /// Records a program session (one process) in the replicated state. A session must enrol before
    /// it takes a lock in a register (a set of named locks).
    Enrol {
        program: Program,
        register: BucketId,
    },
    /// Retires the given session if it has timed out, which frees its locks. Sent when another
    /// program requests one of those locks.
    RetireIfTimedOut(ProgramSession),
}

/// The scheduler's response. It is encoded by variant index, so add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskResponse {
    Lease(Lease),
    /// No attempt is available until this delay has passed or the task changes.
    Wait {
        delay_ms: u64,
    },
    /// The polling program has sent no heartbeat within its heartbeat timeout.
    ProgramTimedOut,
    /// The response to a heartbeat. `fences` has the fencing token of each attempt that the program
    /// holds, by task name.
    HeartbeatAccepted {
        lease_ms: u64,
        fences: BTreeMap<String, u64>,
    },
    /// The known programs, each with the milliseconds since its last heartbeat.
    Programs(Vec<(Program, u64)>),
    Refused(TaskError),
    /// This node is not the leader, or became the leader too recently.
    NotReady,
    /// The replicated state has recorded the requested change.
    Recorded,
    /// The session was not retired, because it has not timed out.
    SessionAlive {
        heartbeat_age_ms: u64,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub tick_ms: u64,
    pub fence: u64,
    pub attempt_number: u32,
    /// The length of the lease, counted from when the request was sent.
    pub valid_for_ms: u64,
}

/// The driver's next action for a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SchedulerStep {
    Respond(TaskResponse),
    /// Commit `command`. If that succeeds, pass `next_request` to [`Scheduler::handle`].
    Propose {
        command: TaskCommand,
        next_request: TaskRequest,
    },
}

/// The leader's clocks.
#[derive(Debug, Clone, Copy)]
pub struct LeaderClocks {
    /// The monotonic clock, which measures heartbeat timeouts.
    pub monotonic_ms: u64,
    /// The wall-clock time, which determines when ticks are due.
    pub wall_ms: u64,
    /// How long ago a majority confirmed the leader.
    pub confirmation_age_ms: u64,
}

#[derive(Debug)]
pub struct Scheduler {
    leader: Leader,
    /// Which tasks this scheduler handles: those that run on one node, or those that run on every
    /// node.
    runs_on: On,
    /// Whether there was an earlier leader. If so, some live programs may not have sent a heartbeat
    /// to this leader yet.
    had_earlier_leader: bool,
    /// The start and the latest moment of the current period of uninterrupted leadership, in
    /// monotonic time. The leader has missed no heartbeat in this period.
    active_period_ms: Option<(u64, u64)>,
    timers: BTreeMap<String, TaskTimers>,
    programs: ProgramTable,
    /// The ids of the sessions that the scheduler has decided to retire. They get no further lease,
    /// even if the `Retire` command is lost.
    retiring_sessions: BTreeSet<u64>,
    /// The current second and the attempts started in it, to enforce `TASK_STARTS_PER_S_MAX`. Each
    /// attempt is represented by the `revision` that its task had before the start. Revisions are
    /// unique across all tasks.
    starts_this_second: (u64, BTreeSet<u64>),
}

/// The scheduler's in-memory timing state for one task.
#[derive(Debug, Clone, Copy, Default)]
struct TaskTimers {
    /// `(task id, fencing token, whether an attempt is running)`. Any change begins a new phase,
    /// and resets `phase_since_ms`, `last_renewal_ms` and `is_revoked`.
    phase: (u64, u64, bool),
    phase_since_ms: u64,
    last_renewal_ms: u64,
    /// Whether the scheduler has decided to end the attempt, and so refuses to renew its lease.
    is_revoked: bool,
    /// The task's `(revision, cursor)` for which `next_tick_ms` and `second_next_tick_ms` were
    /// computed.
    tick_cache_key: (u64, u64),
    next_tick_ms: u64,
    second_next_tick_ms: u64,
}

impl Scheduler {
    pub fn new(leader: Leader, runs_on: On, tasks: &Tasks) -> Self {
        let had_earlier_leader = tasks.leader.is_some();
        Self {
            leader,
            runs_on,
            had_earlier_leader,
            active_period_ms: None,
            timers: BTreeMap::new(),
            programs: ProgramTable::default(),
            retiring_sessions: BTreeSet::new(),
            starts_this_second: (0, BTreeSet::new()),
        }
    }

    pub fn leader(&self) -> Leader {
        self.leader
    }

    /// Returns the commands that are due by now, for example to end an attempt that has timed out.
    /// The driver calls this every [`TASK_POLL_INTERVAL`].
    pub fn poll(&mut self, tasks: &Tasks, now: LeaderClocks) -> Vec<TaskCommand> {
        if !self.record_activity(now) {
            return Vec::new();
        }
        if tasks.leader != Some(self.leader) {
            return vec![TaskCommand::AnnounceLeader(self.leader)];
        }

        self.timers
            .retain(|name, _| tasks.by_name.contains_key(name));
        let mut commands = Vec::new();
        for (name, task) in &tasks.by_name {
            if task.definition.runs_on == self.runs_on
                && let Some(decision) = self
                    .updated_timers(name, task, now)
                    .overdue_decision(task, now)
            {
                let change = TaskChange::Decide {
                    leader: self.leader,
                    revision: task.revision,
                    at_ms: now.wall_ms,
                    decision,
                };
                commands.push(change.into_command(name));
            }
        }
        commands
    }

    pub fn handle(
        &mut self,
        tasks: &Tasks,
        request: TaskRequest,
        now: LeaderClocks,
    ) -> SchedulerStep {
        if !self.record_activity(now) || tasks.leader > Some(self.leader) {
            return SchedulerStep::Respond(TaskResponse::NotReady);
        }
        if tasks.leader != Some(self.leader) {
            return SchedulerStep::Propose {
                command: TaskCommand::AnnounceLeader(self.leader),
                next_request: request,
            };
        }
        if let Some(step) = self.refuse_retired_session(tasks, &request) {
            return step;
        }

        let step = match request {
            TaskRequest::TakeAttempt {
                name,
                holder,
                is_repeated,
            } => self.take_attempt(tasks, name, holder, is_repeated, now),
            TaskRequest::RenewLease { name, fence } => self
                .renew_lease(tasks, &name, fence, now)
                .map(TaskResponse::Lease)
                .map(SchedulerStep::Respond),
            TaskRequest::ProgramHeartbeat { program, is_new } => self
                .handle_program_heartbeat(tasks, program, is_new, now)
                .map(SchedulerStep::Respond),
            TaskRequest::ListPrograms => Ok(SchedulerStep::Respond(TaskResponse::Programs(
                self.programs.list(now.monotonic_ms),
            ))),
            TaskRequest::Enrol { program, register } => self.enrol(tasks, program, register, now),
            TaskRequest::RetireIfTimedOut(session) => {
                Ok(self.retire_if_timed_out(tasks, session, now))
            }
        };
        step.unwrap_or_else(|error| SchedulerStep::Respond(TaskResponse::Refused(error)))
    }

    /// Refuses the request of a retired session. If the session's retirement is decided but not yet
    /// committed, proposes it again. Returns `None` for all other requests.
    fn refuse_retired_session(
        &mut self,
        tasks: &Tasks,
        request: &TaskRequest,
    ) -> Option<SchedulerStep> {
        let session = match request {
            TaskRequest::TakeAttempt { holder, .. } => holder.session.as_ref()?,
            TaskRequest::ProgramHeartbeat { program, .. } | TaskRequest::Enrol { program, .. } => {
                &program.session
            }
            TaskRequest::RenewLease { .. }
            | TaskRequest::ListPrograms
            | TaskRequest::RetireIfTimedOut(_) => {
                return None;
            }
        };

        if tasks.sessions.is_retired(session) {
            self.programs.forget(session);
            return Some(SchedulerStep::Respond(TaskResponse::Refused(
                TaskError::SessionEnded(session.name.clone()),
            )));
        }
        self.retiring_sessions
            .contains(&session.id)
            .then(|| self.propose_retirement(tasks, session.clone(), request.clone()))
    }

    fn propose_retirement(
        &mut self,
        tasks: &Tasks,
        session: ProgramSession,
        next_request: TaskRequest,
    ) -> SchedulerStep {
        self.retiring_sessions.retain(|session_id| {
            tasks
                .sessions
                .enrolled_sessions()
                .any(|enrolled_session| enrolled_session.id == *session_id)
        });
        self.retiring_sessions.insert(session.id);
        SchedulerStep::Propose {
            command: TaskCommand::Retire {
                session,
                leader: self.leader,
            },
            next_request,
        }
    }

    /// The time since a session's last heartbeat, capped at how long this leader has been active.
    /// The cap is needed because earlier heartbeats may have gone to the previous leader.
    fn heartbeat_age_ms(&self, session: &ProgramSession, now: LeaderClocks) -> u64 {
        self.programs
            .heartbeat_age_ms(session, now.monotonic_ms)
            .unwrap_or(u64::MAX)
            .min(now.monotonic_ms - self.active_since_ms())
    }

    fn enrol(
        &mut self,
        tasks: &Tasks,
        program: Program,
        register: BucketId,
        now: LeaderClocks,
    ) -> Result<SchedulerStep, TaskError> {
        let session = program.session.clone();
        let next_request = TaskRequest::Enrol {
            program: program.clone(),
            register,
        };

        self.programs.record_heartbeat(program, now.monotonic_ms)?;
        if tasks.sessions.is_enrolled(&session.to_string(), register) {
            return Ok(SchedulerStep::Respond(TaskResponse::Recorded));
        }

        // A timed-out session stays enrolled as long as nobody requests its locks. Once the session
        // table is full, retire one such session to make room.
        let is_full = tasks.sessions.enrolled_sessions().len() >= ENROLLED_SESSIONS_MAX;
        let session_to_evict = tasks.sessions.enrolled_sessions().find(|enrolled_session| {
            is_full && self.heartbeat_age_ms(enrolled_session, now) >= enrolled_session.timeout_ms
        });
        if let Some(timed_out_session) = session_to_evict {
            return Ok(self.propose_retirement(tasks, timed_out_session.clone(), next_request));
        }

        let url = self.programs.url(&session);
        Ok(SchedulerStep::Propose {
            command: TaskCommand::Enrol {
                session,
                url,
                register,
            },
            next_request,
        })
    }

    fn retire_if_timed_out(
        &mut self,
        tasks: &Tasks,
        session: ProgramSession,
        now: LeaderClocks,
    ) -> SchedulerStep {
        let heartbeat_age_ms = self.heartbeat_age_ms(&session, now);
        if tasks.sessions.get(&session.to_string()).is_none() {
            SchedulerStep::Respond(TaskResponse::Recorded)
        } else if heartbeat_age_ms < session.timeout_ms {
            SchedulerStep::Respond(TaskResponse::SessionAlive { heartbeat_age_ms })
        } else {
            self.propose_retirement(
                tasks,
                session.clone(),
                TaskRequest::RetireIfTimedOut(session),
            )
        }
    }

    /// Records that the scheduler is active now. Returns false if no majority has confirmed the
    /// leader recently.
    fn record_activity(&mut self, now: LeaderClocks) -> bool {
        if now.confirmation_age_ms > LEADER_GAP_MS_MAX {
            self.active_period_ms = None;
            return false;
        }

        let since_ms = match self.active_period_ms {
            Some((since_ms, until_ms)) if now.monotonic_ms <= until_ms + LEADER_GAP_MS_MAX => {
                since_ms
            }
            Some(_) | None => now.monotonic_ms,
        };
        self.active_period_ms = Some((since_ms, now.monotonic_ms));
        true
    }

    fn active_since_ms(&self) -> u64 {
        self.active_period_ms.map_or(0, |(since_ms, _)| since_ms)
    }

    /// Returns the timers of a task, after updating them to its current state.
    fn updated_timers(&mut self, name: &str, task: &Task, now: LeaderClocks) -> &mut TaskTimers {
        let active_since_ms = self.active_since_ms();
        let timers = self.timers.entry(name.to_owned()).or_default();
        let phase = (task.id, task.fence, task.current_attempt().is_some());
        if timers.phase != phase {
            *timers = TaskTimers {
                phase,
                phase_since_ms: now.monotonic_ms,
                last_renewal_ms: now.monotonic_ms,
                is_revoked: false,
                ..*timers
            };
        }
        timers.last_renewal_ms = timers.last_renewal_ms.max(active_since_ms);

        let cursor_ms = task.effective_cursor_ms(now.wall_ms);
        if timers.tick_cache_key != (task.revision, cursor_ms) {
            let tick_after = |after_ms| {
                task.definition
                    .schedule
                    .next_tick_after(after_ms)
                    .unwrap_or(u64::MAX)
            };
            timers.tick_cache_key = (task.revision, cursor_ms);
            timers.next_tick_ms = tick_after(cursor_ms);
            timers.second_next_tick_ms = tick_after(timers.next_tick_ms);
        }
        timers
    }

    fn take_attempt(
        &mut self,
        tasks: &Tasks,
        name: String,
        holder: AttemptHolder,
        is_repeated: bool,
        now: LeaderClocks,
    ) -> Result<SchedulerStep, TaskError> {
        let task = tasks.find(&name)?;
        if task.definition.call_target.is_some() == holder.session.is_some() {
            return Err(TaskError::conflict(
                &name,
                "has a `call`, so workers cannot take it",
            ));
        }

        if let Some(session) = &holder.session {
            if !is_repeated {
                self.record_heartbeat(session, &holder, now)?;
            }
            if self
                .programs
                .heartbeat_age_ms(session, now.monotonic_ms)
                .is_none_or(|age_ms| age_ms >= session.timeout_ms)
            {
                return Ok(SchedulerStep::Respond(TaskResponse::ProgramTimedOut));
            }
        }

        // If the holder retries after a lost response, return the lease of the same attempt.
        if task
            .current_attempt()
            .is_some_and(|attempt| attempt.holder == holder)
            && let Ok(lease) = self.renew_lease(tasks, &name, task.fence, now)
        {
            return Ok(SchedulerStep::Respond(TaskResponse::Lease(lease)));
        }

        if self.starts_this_second.0 != now.monotonic_ms / 1000 {
            self.starts_this_second = (now.monotonic_ms / 1000, BTreeSet::new());
        }
        let may_start = self.starts_this_second.1.len() < TASK_STARTS_PER_S_MAX
            && task.definition.runs_on == self.runs_on;
        let timers = self.updated_timers(&name, task, now);
        // Start no attempt while a decision is overdue. `poll` must first record all earlier ticks
        // in the task's history.
        let is_ready = may_start && timers.overdue_decision(task, now).is_none();
        let decision_or_wait_ms = if is_ready {
            timers.next_attempt(task, holder, now)
        } else {
            Err(time::millis(TASK_POLL_INTERVAL))
        };

        Ok(match decision_or_wait_ms {
            Err(wait_ms) => SchedulerStep::Respond(TaskResponse::Wait {
                delay_ms: wait_ms.min(RUNNER_POLL_DELAY_MS_MAX),
            }),
            Ok(decision) => {
                self.starts_this_second.1.insert(task.revision);
                let change = TaskChange::Decide {
                    leader: self.leader,
                    revision: task.revision,
                    at_ms: now.wall_ms,
                    decision,
                };
                SchedulerStep::Propose {
                    command: change.into_command(&name),
                    next_request: TaskRequest::RenewLease {
                        name,
                        fence: task.fence + 1,
                    },
                }
            }
        })
    }

    fn record_heartbeat(
        &mut self,
        session: &ProgramSession,
        holder: &AttemptHolder,
        now: LeaderClocks,
    ) -> Result<(), TaskError> {
        self.programs.record_heartbeat(
            Program {
                session: session.clone(),
                node_name: holder.node_name.clone(),
                url: None,
            },
            now.monotonic_ms,
        )
    }

    fn renew_lease(
        &mut self,
        tasks: &Tasks,
        name: &str,
        fence: u64,
        now: LeaderClocks,
    ) -> Result<Lease, TaskError> {
        let task = tasks.find(name)?;
        let timers = self.updated_timers(name, task, now);
        let has_ended = (timers.is_revoked && !Mutant::RenewARevokedAttempt.is_on())
            || timers.must_stop(task, now);
        let attempt = task
            .current_attempt()
            .filter(|attempt| attempt.fence == fence && fence == task.fence && !has_ended);
        let (run, attempt) = task.run.as_ref().zip(attempt).ok_or(TaskError::Fenced {
            given: fence,
            latest: task.fence,
        })?;

        timers.last_renewal_ms = now.monotonic_ms;
        if let Some(session) = &attempt.holder.session
            && !tasks.sessions.is_retired(session)
        {
            // Recording the heartbeat can fail, for example if another process now uses the
            // program's name. Renew the lease anyway: only the fencing token decides who holds an
            // attempt.
            let _heartbeat_result = self.record_heartbeat(session, &attempt.holder, now);
        }

        let valid_for_ms = lease_ms(attempt.holder.timeout_ms(), now);
        Ok(Lease {
            tick_ms: run.tick_ms,
            fence,
            attempt_number: attempt.number,
            valid_for_ms,
        })
    }

    fn handle_program_heartbeat(
        &mut self,
        tasks: &Tasks,
        program: Program,
        is_new: bool,
        now: LeaderClocks,
    ) -> Result<TaskResponse, TaskError> {
        let session = program.session.clone();
        // A new leader refuses new sessions at first, because it does not know yet which program
        // names are in use. Existing sessions need time to send it their heartbeats.
        let new_sessions_from_ms =
            self.active_since_ms() + session.timeout_ms.min(HEARTBEAT_TIMEOUT_MS_DEFAULT);
        if is_new && self.had_earlier_leader && now.monotonic_ms < new_sessions_from_ms {
            return Ok(TaskResponse::NotReady);
        }

        self.programs.record_heartbeat(program, now.monotonic_ms)?;
        let mut fences = BTreeMap::new();
        for (name, task) in tasks.held_by(&session) {
            if self.renew_lease(tasks, name, task.fence, now).is_ok() {
                fences.insert(name.clone(), task.fence);
            }
        }
        Ok(TaskResponse::HeartbeatAccepted {
            lease_ms: lease_ms(session.timeout_ms, now),
            fences,
        })
    }
}

/// The length of a lease: nine tenths of the heartbeat timeout, minus the time since a majority
/// confirmed the leader. The remaining tenth is a margin for clock drift.
fn lease_ms(timeout_ms: u64, now: LeaderClocks) -> u64 {
    let unconfirmed_ms = if Mutant::LeaseWithoutAMajority.is_on() {
        0
    } else {
        now.confirmation_age_ms
    };
    (timeout_ms / 10 * 9).saturating_sub(unconfirmed_ms)
}

impl TaskTimers {
    /// Whether the current attempt has to end even if its holder is alive.
    fn must_stop(&self, task: &Task, now: LeaderClocks) -> bool {
        if task.definition.runs_continuously() {
            task.is_paused
        } else {
            now.monotonic_ms >= self.phase_since_ms + task.definition.time_limit_ms
        }
    }

    fn timeout_left_ms(&self, attempt: &TaskAttempt, now: LeaderClocks) -> u64 {
        (self.last_renewal_ms + attempt.holder.timeout_ms()).saturating_sub(now.monotonic_ms)
    }

    /// Returns the decision that starts an attempt for `holder`. If no attempt may start yet,
    /// returns `Err` with the milliseconds to wait.
    fn next_attempt(
        &mut self,
        task: &Task,
        holder: AttemptHolder,
        now: LeaderClocks,
    ) -> Result<Decision, u64> {
        let (wait_ms, decision) = match (&task.run, task.pending_manual_run_ms()) {
            (
                Some(Run {
                    current_attempt: Some(attempt),
                    ..
                }),
                _,
            ) => (
                self.timeout_left_ms(attempt, now),
                Decision::NextAttempt { holder },
            ),
            (Some(Run { last_attempt, .. }), _) => {
                // Back off only after an attempt that ran and failed. An attempt that could not
                // start the work is retried at once. It is not stored in `last_attempt`, whose
                // fence then differs from the task's.
                let failed_attempt = last_attempt
                    .as_ref()
                    .filter(|ended_attempt| ended_attempt.fence == task.fence);
                let backoff_ms =
                    failed_attempt.map_or(0, |ended_attempt| retry_delay_ms(ended_attempt.number));
                (
                    (self.phase_since_ms + backoff_ms).saturating_sub(now.monotonic_ms),
                    Decision::NextAttempt { holder },
                )
            }
            (None, Some(tick_ms)) => (
                0,
                Decision::BeginRun {
                    tick_ms,
                    is_manual: true,
                    holder,
                },
            ),
            (None, None) if task.is_paused => return Err(u64::MAX),
            (None, None) => {
                let tick_ms = if task.definition.runs_continuously() {
                    now.wall_ms
                } else {
                    self.next_tick_ms
                };
                (
                    tick_ms.saturating_sub(now.wall_ms),
                    Decision::BeginRun {
                        tick_ms,
                        is_manual: false,
                        holder,
                    },
                )
            }
        };

        if wait_ms > 0 {
            return Err(wait_ms);
        }
        self.is_revoked = true;
        Ok(decision)
    }

    /// Returns a state change that is due, if any, such as expiring an attempt or recording missed
    /// ticks. It must be committed before another attempt begins.
    fn overdue_decision(&mut self, task: &Task, now: LeaderClocks) -> Option<Decision> {
        let definition = &task.definition;
        if let Some((schedule, after_ms, until_ms)) = &task.replaced_schedule {
            let first_tick_ms = schedule
                .next_tick_after(*after_ms)
                .filter(|first_tick_ms| first_tick_ms <= until_ms);
            return Some(Decision::CloseSchedule {
                due: first_tick_ms
                    .map(|first_tick_ms| schedule.due_ticks(first_tick_ms, *until_ms)),
            });
        }

        // An attempt is too old to retry once its time limit and the allowed start delay have both
        // passed. This can happen if the whole cluster was switched off, for example overnight.
        let is_too_old = |attempt: &TaskAttempt| {
            now.wall_ms
                > attempt.began_ms + definition.time_limit_ms + definition.start_delay_ms_max
        };
        match &task.run {
            Some(Run {
                current_attempt: Some(attempt),
                is_manual,
                ..
            }) => {
                let is_last_attempt = !definition.runs_continuously()
                    && (attempt.number >= definition.attempts_max
                        || is_too_old(attempt)
                        || (task.is_paused && !is_manual));
                let must_stop = self.must_stop(task, now);
                let heartbeat_age_ms = now.monotonic_ms.saturating_sub(self.last_renewal_ms);
                let is_takeover_overdue = definition.runs_continuously()
                    && heartbeat_age_ms >= attempt.holder.timeout_ms() + TAKEOVER_GRACE_MS;
                if self.timeout_left_ms(attempt, now) == 0
                    && (is_last_attempt || must_stop || is_takeover_overdue)
                {
                    self.is_revoked = true;
                    let note = if must_stop && !definition.runs_continuously() {
                        time_limit_note(definition.time_limit_ms)
                    } else {
                        "it fell silent".to_owned()
                    };
                    return Some(Decision::ExpireAttempt { note });
                }
                if is_too_old(attempt) {
                    return None;
                }
            }
            Some(run) => {
                let is_exhausted = match &run.last_attempt {
                    Some(ended_attempt) => {
                        is_too_old(ended_attempt) || ended_attempt.number >= definition.attempts_max
                    }
                    None => now.wall_ms > run.tick_ms + definition.start_delay_ms_max,
                };
                let is_obsolete = if task.is_paused {
                    !run.is_manual
                } else {
                    self.next_tick_ms <= now.wall_ms
                };
                if is_exhausted || is_obsolete {
                    return Some(Decision::AbandonRun);
                }
            }
            None => {}
        }

        if definition.runs_continuously() {
            None
        } else {
            self.skip_ticks(task, now.wall_ms)
        }
    }

    /// Returns a decision that records ticks which will not run, or that corrects the cursor after
    /// a clock jump.
    fn skip_ticks(&self, task: &Task, now_ms: u64) -> Option<Decision> {
        let definition = &task.definition;
        let skip = |ticks, is_manual, outcome, note| {
            Some(Decision::SkipTicks {
                ticks,
                is_manual,
                result: RunResult::new(outcome, note, now_ms),
            })
        };
        let missed_note = if definition.call_target.is_some() {
            "no machine could call it in time"
        } else {
            "no program took it in time"
        };

        if task.must_rewind(now_ms) {
            return Some(Decision::RewindCursor);
        }

        // `RewindCursor` moves the cursor back after a backward clock step, and saves the old
        // cursor. If the clock has since jumped forward again, restore the saved cursor at once,
        // because a second rewind would overwrite it. Skipping zero ticks at `cursor_ms` moves the
        // cursor there.
        if let Some(cursor_ms) = task.restored_cursor_ms(now_ms) {
            let note =
                "the clocks have passed the tick that was set aside; the task continues after it";
            return skip(
                Ticks {
                    count: 0,
                    ..Ticks::single(cursor_ms)
                },
                false,
                LedgerOutcome::Skipped,
                note,
            );
        }

        if let Some(requested_ms) = task.pending_manual_run_ms()
            && now_ms > requested_ms + definition.start_delay_ms_max
        {
            return skip(
                Ticks::single(requested_ms),
                true,
                LedgerOutcome::Missed,
                missed_note,
            );
        }

        if task.is_paused || self.next_tick_ms > now_ms {
            return None;
        }

        let due_ticks = |until_ms| definition.schedule.due_ticks(self.next_tick_ms, until_ms);
        // Skip the ticks that passed while the task was paused. Ignore a resume time that is far in
        // the future, because it comes from a wrong clock.
        if (self.next_tick_ms..=now_ms + RUNNER_POLL_DELAY_MS_MAX).contains(&task.resumed_at_ms) {
            return skip(
                due_ticks(task.resumed_at_ms.min(now_ms)),
                false,
                LedgerOutcome::Skipped,
                "the task was paused",
            );
        }

        let (outcome, note) = if task.run.is_some() {
            (LedgerOutcome::Skipped, "the run before had not ended")
        } else {
            (LedgerOutcome::Missed, missed_note)
        };
        if task.run.is_some() && definition.overlap == Overlap::Skip {
            return skip(due_ticks(now_ms), false, outcome, note);
        }
        if self.second_next_tick_ms > now_ms
            && self.next_tick_ms + definition.start_delay_ms_max >= now_ms
        {
            return None;
        }

        let may_run_latest_tick = definition
            .schedule
            .next_tick_after(now_ms.saturating_sub(definition.start_delay_ms_max + 1))
            .is_some_and(|at_ms| at_ms <= now_ms);
        let ticks = if may_run_latest_tick {
            definition
                .schedule
                .due_ticks_except_latest(self.next_tick_ms, now_ms)
        } else {
            due_ticks(now_ms)
        };
        skip(ticks, false, outcome, note)
    }
}

/// The text that the task's history shows for an attempt that took too long.
pub fn time_limit_note(limit_ms: u64) -> String {
    format!(
        "it did not end within its limit of {}",
        units::exact_duration(limit_ms)
    )
}

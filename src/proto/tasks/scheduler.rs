//! The scheduler of tasks runs on the cluster's Raft leader. It receives all heartbeats, and
//! decides when an attempt of a task begins or is revoked. It does no I/O: its caller, the driver,
//! commits the commands that it returns. A *tick* is a time at which a task should run, and a
//! task's *cursor* is the last tick that was handled. The scheduler's own state is not replicated.
//!
//! After a heartbeat, the holder (the node or program that runs an attempt) may work for nine
//! tenths of its heartbeat timeout. That time is its *lease*. No lease outlasts its attempt,
//! because
//! 1. an attempt is revoked only after a whole heartbeat timeout of silence, which a new leader
//!    measures from its own start;
//! 2. a lease counts from the moment at which a majority last confirmed the leader;
//! 3. the leader renews no attempt that it has decided to revoke;
//! 4. a leader responds only after its `Lead` command, which makes the replicated state refuse late
//!    decisions of earlier leaders.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::lives::ENROLLED_MAX;
use crate::mutant::Mutant;
use crate::tasks::TaskError;
use crate::tasks::definition::{On, Overlap};
use crate::tasks::ledger::{LedgerOutcome, RunResult, TaskAttempt};
use crate::tasks::program::{AttemptHolder, Program, ProgramSession, Programs};
use crate::tasks::schedule::Ticks;
use crate::tasks::state::{Decision, Leader, Run, Task, TaskChange, TaskCommand, Tasks};
use ringfort_base::id::BucketId;
use ringfort_base::limits::{
    HEARTBEAT_TIMEOUT_MS_DEFAULT, TASK_FIRST_RETRY_DELAY_MS, TASK_POLL_DELAY_MS_MAX,
    TASK_POLL_INTERVAL,
};
use ringfort_base::{time, units};

/// The most attempts that start in one second, because each costs two commands in the Raft log.
/// Further attempts wait.
const TASK_STARTS_PER_S_MAX: usize = 20;
/// A leader that was paused or had no majority for this long may have missed heartbeats, so it
/// restarts all heartbeat timeouts.
const LEADER_GAP_MS_MAX: u64 = 1500;

/// A waiting program takes over within this time after the holder's heartbeat timeout. If no
/// program does, the attempt expires.
const TAKEOVER_GRACE_MS: u64 = 1000;

/// A node's request to the scheduler. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskRequest {
    /// Requests an attempt to run. `is_repeated` means that the node is polling again on behalf of
    /// a waiting program, which may be dead by now.
    Take {
        name: String,
        holder: AttemptHolder,
        is_repeated: bool,
    },
    /// Renews the lease of one attempt.
    Renew { name: String, fence: u64 },
    /// A program's heartbeat, which also renews the leases of all its attempts. `is_new` means that
    /// this heartbeat begins its session.
    ProgramHeartbeat { program: Program, is_new: bool },
    /// Lists the known programs.
    ListPrograms,
    /// Records a program session (one process) in the replicated state, before the session takes
    /// its first id (named lock) of a register.
    Enrol {
        program: Program,
        register: BucketId,
    },
    /// Retires this session if it has timed out, because another program requests one of its ids.
    Challenge(ProgramSession),
}

/// The scheduler's response. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskResponse {
    Lease(Lease),
    /// No attempt is available until this delay has passed or the task changes.
    Wait {
        delay_ms: u64,
    },
    /// The waiting program has sent no heartbeat within its heartbeat timeout.
    ProgramTimedOut,
    /// The fencing tokens of the program's attempts, by task.
    Program {
        lease_ms: u64,
        fences: BTreeMap<String, u64>,
    },
    /// The known programs, each with the milliseconds since its last heartbeat.
    Programs(Vec<(Program, u64)>),
    Refused(TaskError),
    /// This node is not the leader, or has not been for long enough.
    NotReady,
    /// The replicated state has recorded the requested change.
    Recorded,
    /// The challenged session is still alive.
    Alive {
        silent_ms: u64,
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

/// What the driver does for a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SchedulerStep {
    Answer(TaskResponse),
    /// The driver commits the command and, if that succeeds, handles the request `then` next.
    Propose {
        command: TaskCommand,
        then: TaskRequest,
    },
}

/// The leader's clocks.
#[derive(Debug, Clone, Copy)]
pub struct LeaderClocks {
    /// The monotonic clock, which measures heartbeat timeouts.
    pub steady_ms: u64,
    /// The cluster's time, which determines when ticks are due.
    pub wall_ms: u64,
    /// How long ago a majority confirmed the leader.
    pub confirmed_ago_ms: u64,
}

#[derive(Debug)]
pub struct Scheduler {
    leader: Leader,
    /// Which tasks this scheduler handles: those that run on one node, or those that run on every
    /// node.
    runs_on: On,
    /// Whether there was an earlier leader. The programs that sent their heartbeats to that leader
    /// may not have reached this leader yet.
    had_earlier_leader: bool,
    /// The start and end of the period in which the scheduler has received heartbeats without a
    /// gap.
    active_period_ms: Option<(u64, u64)>,
    timers: BTreeMap<String, Timers>,
    programs: Programs,
    /// The ids of the sessions that the scheduler has decided to retire. They get no further lease,
    /// even if the `Retire` command is lost.
    retiring_sessions: BTreeSet<u64>,
    /// For the rate limit: the current second, and the revisions of the tasks that began an attempt
    /// in that second.
    starts_this_second: (u64, BTreeSet<u64>),
}

/// The scheduler's in-memory timing state for one task.
#[derive(Debug, Clone, Copy, Default)]
struct Timers {
    /// The task's id, its fencing token, and whether the attempt with that token is running. A
    /// change of any of these resets the next three fields.
    phase: (u64, u64, bool),
    phase_since_ms: u64,
    last_renewal_ms: u64,
    /// The attempt is no longer renewed.
    is_revoked: bool,
    /// The task's revision and cursor from which the two fields below were computed.
    ticks_computed_for: (u64, u64),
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
            programs: Programs::default(),
            retiring_sessions: BTreeSet::new(),
            starts_this_second: (0, BTreeSet::new()),
        }
    }

    pub fn leader(&self) -> Leader {
        self.leader
    }

    /// Returns the commands that the passing of time calls for, such as ending an attempt that has
    /// timed out. The driver calls it every [`TASK_POLL_INTERVAL`].
    pub fn poll(&mut self, tasks: &Tasks, now: LeaderClocks) -> Vec<TaskCommand> {
        if !self.record_activity(now) {
            return Vec::new();
        }
        if tasks.leader != Some(self.leader) {
            return vec![TaskCommand::Lead(self.leader)];
        }

        self.timers
            .retain(|name, _| tasks.by_name.contains_key(name));
        let mut commands = Vec::new();
        for (name, task) in &tasks.by_name {
            if task.definition.runs_on == self.runs_on
                && let Some(decision) = self.timers(name, task, now).overdue_decision(task, now)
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
            return SchedulerStep::Answer(TaskResponse::NotReady);
        }
        if tasks.leader != Some(self.leader) {
            return SchedulerStep::Propose {
                command: TaskCommand::Lead(self.leader),
                then: request,
            };
        }
        if let Some(step) = self.refuse_retired_session(tasks, &request) {
            return step;
        }

        let step = match request {
            TaskRequest::Take {
                name,
                holder,
                is_repeated,
            } => self.take(tasks, name, holder, is_repeated, now),
            TaskRequest::Renew { name, fence } => self
                .renew_lease(tasks, &name, fence, now)
                .map(TaskResponse::Lease)
                .map(SchedulerStep::Answer),
            TaskRequest::ProgramHeartbeat { program, is_new } => self
                .renew_program(tasks, program, is_new, now)
                .map(SchedulerStep::Answer),
            TaskRequest::ListPrograms => Ok(SchedulerStep::Answer(TaskResponse::Programs(
                self.programs.list(now.steady_ms),
            ))),
            TaskRequest::Enrol { program, register } => self.enrol(tasks, program, register, now),
            TaskRequest::Challenge(session) => Ok(self.challenge(tasks, session, now)),
        };
        step.unwrap_or_else(|error| SchedulerStep::Answer(TaskResponse::Refused(error)))
    }

    /// Refuses the requests of a session that is retired or about to be.
    fn refuse_retired_session(
        &mut self,
        tasks: &Tasks,
        request: &TaskRequest,
    ) -> Option<SchedulerStep> {
        let session = match request {
            TaskRequest::Take { holder, .. } => holder.session.as_ref()?,
            TaskRequest::ProgramHeartbeat { program, .. } | TaskRequest::Enrol { program, .. } => {
                &program.session
            }
            TaskRequest::Renew { .. } | TaskRequest::ListPrograms | TaskRequest::Challenge(_) => {
                return None;
            }
        };

        if tasks.sessions.is_retired(session) {
            self.programs.forget(session);
            return Some(SchedulerStep::Answer(TaskResponse::Refused(
                TaskError::SessionEnded(session.name.clone()),
            )));
        }
        self.retiring_sessions
            .contains(&session.id)
            .then(|| self.retire(tasks, session.clone(), request.clone()))
    }

    fn retire(
        &mut self,
        tasks: &Tasks,
        session: ProgramSession,
        then: TaskRequest,
    ) -> SchedulerStep {
        self.retiring_sessions.retain(|session_id| {
            tasks
                .sessions
                .all()
                .any(|enrolled| enrolled.id == *session_id)
        });
        self.retiring_sessions.insert(session.id);
        SchedulerStep::Propose {
            command: TaskCommand::Retire {
                session,
                leader: self.leader,
            },
            then,
        }
    }

    /// How long a session has been silent. An earlier leader may have renewed the session until
    /// this leader became active, so only the time since then counts.
    fn silence_ms(&self, session: &ProgramSession, now: LeaderClocks) -> u64 {
        self.programs
            .silence_ms(session, now.steady_ms)
            .unwrap_or(u64::MAX)
            .min(now.steady_ms - self.active_since_ms())
    }

    fn enrol(
        &mut self,
        tasks: &Tasks,
        program: Program,
        register: BucketId,
        now: LeaderClocks,
    ) -> Result<SchedulerStep, TaskError> {
        let session = program.session.clone();
        let then = TaskRequest::Enrol {
            program: program.clone(),
            register,
        };

        self.programs.renew(program, now.steady_ms)?;
        if tasks.sessions.is_enrolled(&session.to_string(), register) {
            return Ok(SchedulerStep::Answer(TaskResponse::Recorded));
        }

        // A timed-out session whose ids nobody requests stays enrolled until the session table is
        // full. Then it is retired to make room.
        let is_full = tasks.sessions.all().len() >= ENROLLED_MAX;
        let session_to_evict = tasks
            .sessions
            .all()
            .find(|enrolled| is_full && self.silence_ms(enrolled, now) >= enrolled.timeout_ms);
        if let Some(timed_out_session) = session_to_evict {
            return Ok(self.retire(tasks, timed_out_session.clone(), then));
        }

        let url = self.programs.url(&session);
        Ok(SchedulerStep::Propose {
            command: TaskCommand::Enrol {
                session,
                url,
                register,
            },
            then,
        })
    }

    fn challenge(
        &mut self,
        tasks: &Tasks,
        session: ProgramSession,
        now: LeaderClocks,
    ) -> SchedulerStep {
        let silent_ms = self.silence_ms(&session, now);
        if tasks.sessions.get(&session.to_string()).is_none() {
            SchedulerStep::Answer(TaskResponse::Recorded)
        } else if silent_ms < session.timeout_ms {
            SchedulerStep::Answer(TaskResponse::Alive { silent_ms })
        } else {
            self.retire(tasks, session.clone(), TaskRequest::Challenge(session))
        }
    }

    /// Records that the scheduler is active now. Returns false if no majority has confirmed the
    /// leader recently.
    fn record_activity(&mut self, now: LeaderClocks) -> bool {
        if now.confirmed_ago_ms > LEADER_GAP_MS_MAX {
            self.active_period_ms = None;
            return false;
        }

        let since_ms = match self.active_period_ms {
            Some((since_ms, until_ms)) if now.steady_ms <= until_ms + LEADER_GAP_MS_MAX => since_ms,
            Some(_) | None => now.steady_ms,
        };
        self.active_period_ms = Some((since_ms, now.steady_ms));
        true
    }

    fn active_since_ms(&self) -> u64 {
        self.active_period_ms.map_or(0, |(since_ms, _)| since_ms)
    }

    /// Returns the timers of a task, after updating them to its current state.
    fn timers(&mut self, name: &str, task: &Task, now: LeaderClocks) -> &mut Timers {
        let active_since_ms = self.active_since_ms();
        let timers = self.timers.entry(name.to_owned()).or_default();
        let phase = (task.id, task.fence, task.current_attempt().is_some());
        if timers.phase != phase {
            *timers = Timers {
                phase,
                phase_since_ms: now.steady_ms,
                last_renewal_ms: now.steady_ms,
                is_revoked: false,
                ..*timers
            };
        }
        timers.last_renewal_ms = timers.last_renewal_ms.max(active_since_ms);

        let cursor_ms = task.cursor_ms(now.wall_ms);
        if timers.ticks_computed_for != (task.revision, cursor_ms) {
            let next = |after_ms| {
                task.definition
                    .schedule
                    .next_tick_after(after_ms)
                    .unwrap_or(u64::MAX)
            };
            timers.ticks_computed_for = (task.revision, cursor_ms);
            timers.next_tick_ms = next(cursor_ms);
            timers.second_next_tick_ms = next(timers.next_tick_ms);
        }
        timers
    }

    fn take(
        &mut self,
        tasks: &Tasks,
        name: String,
        holder: AttemptHolder,
        is_repeated: bool,
        now: LeaderClocks,
    ) -> Result<SchedulerStep, TaskError> {
        let task = tasks.find(&name)?;
        if task.definition.call.is_some() == holder.session.is_some() {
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
                .silence_ms(session, now.steady_ms)
                .is_none_or(|ms| ms >= session.timeout_ms)
            {
                return Ok(SchedulerStep::Answer(TaskResponse::ProgramTimedOut));
            }
        }

        // A holder whose response was lost gets the lease of the same attempt.
        if task
            .current_attempt()
            .is_some_and(|current| current.holder == holder)
            && let Ok(lease) = self.renew_lease(tasks, &name, task.fence, now)
        {
            return Ok(SchedulerStep::Answer(TaskResponse::Lease(lease)));
        }

        if self.starts_this_second.0 != now.steady_ms / 1000 {
            self.starts_this_second = (now.steady_ms / 1000, BTreeSet::new());
        }
        let may_start = self.starts_this_second.1.len() < TASK_STARTS_PER_S_MAX
            && task.definition.runs_on == self.runs_on;
        let timers = self.timers(&name, task, now);
        // Earlier ticks must get their rows in the task's history, which `poll` writes, before a
        // new attempt begins.
        let is_ready = may_start && timers.overdue_decision(task, now).is_none();
        let decision_or_wait_ms = if is_ready {
            timers.next_attempt(task, holder, now)
        } else {
            Err(time::millis(TASK_POLL_INTERVAL))
        };

        Ok(match decision_or_wait_ms {
            Err(ms) => SchedulerStep::Answer(TaskResponse::Wait {
                delay_ms: ms.min(TASK_POLL_DELAY_MS_MAX),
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
                    then: TaskRequest::Renew {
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
        self.programs.renew(
            Program {
                session: session.clone(),
                node: holder.node.clone(),
                url: None,
            },
            now.steady_ms,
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
        let timers = self.timers(name, task, now);
        let is_over =
            (timers.is_revoked && !Mutant::RenewARevokedTry.is_on()) || timers.must_stop(task, now);
        let current = task
            .current_attempt()
            .filter(|current| current.fence == fence && fence == task.fence && !is_over);
        let (run, current) = task.run.as_ref().zip(current).ok_or(TaskError::Fenced {
            given: fence,
            latest: task.fence,
        })?;

        timers.last_renewal_ms = now.steady_ms;
        if let Some(session) = &current.holder.session
            && !tasks.sessions.is_retired(session)
        {
            // The fencing token decides who holds an attempt, so it does not matter if another
            // process now uses the program's name.
            let _heartbeat_result = self.record_heartbeat(session, &current.holder, now);
        }

        let valid_for_ms = lease_ms(current.holder.timeout_ms(), now);
        Ok(Lease {
            tick_ms: run.tick_ms,
            fence,
            attempt_number: current.number,
            valid_for_ms,
        })
    }

    fn renew_program(
        &mut self,
        tasks: &Tasks,
        program: Program,
        is_new: bool,
        now: LeaderClocks,
    ) -> Result<TaskResponse, TaskError> {
        let session = program.session.clone();
        // A new leader refuses new sessions at first, so that a process which already uses this
        // name has time to reach the leader.
        let accepts_new_sessions_ms =
            self.active_since_ms() + session.timeout_ms.min(HEARTBEAT_TIMEOUT_MS_DEFAULT);
        if is_new && self.had_earlier_leader && now.steady_ms < accepts_new_sessions_ms {
            return Ok(TaskResponse::NotReady);
        }

        self.programs.renew(program, now.steady_ms)?;
        let mut fences = BTreeMap::new();
        for (name, task) in tasks.held_by(&session) {
            if self.renew_lease(tasks, name, task.fence, now).is_ok() {
                fences.insert(name.clone(), task.fence);
            }
        }
        Ok(TaskResponse::Program {
            lease_ms: lease_ms(session.timeout_ms, now),
            fences,
        })
    }
}

/// The length of a lease. A tenth of the heartbeat timeout is left as a margin for clock drift.
fn lease_ms(timeout_ms: u64, now: LeaderClocks) -> u64 {
    let unconfirmed_ms = if Mutant::LeaseWithoutAMajority.is_on() {
        0
    } else {
        now.confirmed_ago_ms
    };
    (timeout_ms / 10 * 9).saturating_sub(unconfirmed_ms)
}

impl Timers {
    /// Whether the current attempt has to end even if its holder is alive.
    fn must_stop(&self, task: &Task, now: LeaderClocks) -> bool {
        if task.definition.runs_always() {
            task.paused
        } else {
            now.steady_ms >= self.phase_since_ms + task.definition.time_limit_ms
        }
    }

    fn timeout_left_ms(&self, current: &TaskAttempt, now: LeaderClocks) -> u64 {
        (self.last_renewal_ms + current.holder.timeout_ms()).saturating_sub(now.steady_ms)
    }

    /// Returns the decision that starts an attempt for `holder` now, or else the milliseconds to
    /// wait.
    fn next_attempt(
        &mut self,
        task: &Task,
        holder: AttemptHolder,
        now: LeaderClocks,
    ) -> Result<Decision, u64> {
        let (wait_ms, decision) = match (&task.run, task.requested_ms()) {
            (
                Some(Run {
                    current_attempt: Some(current),
                    ..
                }),
                _,
            ) => (
                self.timeout_left_ms(current, now),
                Decision::NextAttempt { holder },
            ),
            (Some(Run { last_attempt, .. }), _) => {
                // Pause only if the latest attempt ran and failed. An attempt that reached no
                // program is not stored in `last_attempt`, so the fencing tokens then differ, and
                // the retry begins at once.
                let failed_attempt = last_attempt
                    .as_ref()
                    .filter(|last| last.fence == task.fence);
                let pause_ms = failed_attempt.map_or(0, |last| {
                    TASK_FIRST_RETRY_DELAY_MS << last.number.saturating_sub(1)
                });
                (
                    (self.phase_since_ms + pause_ms).saturating_sub(now.steady_ms),
                    Decision::NextAttempt { holder },
                )
            }
            (None, Some(tick_ms)) => (
                0,
                Decision::Begin {
                    tick_ms,
                    is_manual: true,
                    holder,
                },
            ),
            (None, None) if task.paused => return Err(u64::MAX),
            (None, None) => {
                let tick_ms = if task.definition.runs_always() {
                    now.wall_ms
                } else {
                    self.next_tick_ms
                };
                (
                    tick_ms.saturating_sub(now.wall_ms),
                    Decision::Begin {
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

    /// Returns the decision that has to be recorded before another attempt begins, if any.
    fn overdue_decision(&mut self, task: &Task, now: LeaderClocks) -> Option<Decision> {
        let definition = &task.definition;
        if let Some((schedule, after_ms, until_ms)) = &task.replaced_schedule {
            let first_ms = schedule
                .next_tick_after(*after_ms)
                .filter(|first_ms| first_ms <= until_ms);
            return Some(Decision::CloseSchedule {
                due: first_ms.map(|first_ms| schedule.due_ticks(first_ms, *until_ms)),
            });
        }

        // An attempt can be this old after the whole site was off, for example overnight.
        let is_too_old = |current: &TaskAttempt| {
            now.wall_ms
                > current.began_ms + definition.time_limit_ms + definition.start_delay_ms_max
        };
        match &task.run {
            Some(Run {
                current_attempt: Some(current),
                is_manual,
                ..
            }) => {
                let is_last_attempt = !definition.runs_always()
                    && (current.number >= definition.attempts_max
                        || is_too_old(current)
                        || (task.paused && !is_manual));
                let must_stop = self.must_stop(task, now);
                let silent_ms = now.steady_ms.saturating_sub(self.last_renewal_ms);
                let has_no_successor = definition.runs_always()
                    && silent_ms >= current.holder.timeout_ms() + TAKEOVER_GRACE_MS;
                if self.timeout_left_ms(current, now) == 0
                    && (is_last_attempt || must_stop || has_no_successor)
                {
                    self.is_revoked = true;
                    let note = if must_stop && !definition.runs_always() {
                        over_limit_note(definition.time_limit_ms)
                    } else {
                        "it fell silent".to_owned()
                    };
                    return Some(Decision::Expire { note });
                }
                if is_too_old(current) {
                    return None;
                }
            }
            Some(run) => {
                let is_late = match &run.last_attempt {
                    Some(last) => is_too_old(last) || last.number >= definition.attempts_max,
                    None => now.wall_ms > run.tick_ms + definition.start_delay_ms_max,
                };
                let is_obsolete = if task.paused {
                    !run.is_manual
                } else {
                    self.next_tick_ms <= now.wall_ms
                };
                if is_late || is_obsolete {
                    return Some(Decision::GiveUp);
                }
            }
            None => {}
        }

        if definition.runs_always() {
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
        let missed_note = if definition.call.is_some() {
            "no machine could call it in time"
        } else {
            "no program took it in time"
        };

        if task.must_rewind(now_ms) {
            return Some(Decision::Rewind);
        }

        // The clock has jumped forward again after the cursor was rewound. Restore the cursor from
        // before the rewind at once, because a second rewind would overwrite the saved value.
        if let Some(cursor_ms) = task.restored_cursor_ms(now_ms) {
            let note =
                "the clocks have passed the tick that was set aside; the task continues after it";
            return skip(
                Ticks {
                    count: 0,
                    ..Ticks::one(cursor_ms)
                },
                false,
                LedgerOutcome::Skipped,
                note,
            );
        }

        if let Some(requested_ms) = task.requested_ms()
            && now_ms > requested_ms + definition.start_delay_ms_max
        {
            return skip(
                Ticks::one(requested_ms),
                true,
                LedgerOutcome::Missed,
                missed_note,
            );
        }

        if task.paused || self.next_tick_ms > now_ms {
            return None;
        }

        let due_ticks = |by_ms| definition.schedule.due_ticks(self.next_tick_ms, by_ms);
        // Skip the ticks that passed while the task was paused. Ignore a resume time in the far
        // future, because it comes from a wrong clock.
        if (self.next_tick_ms..=now_ms + TASK_POLL_DELAY_MS_MAX).contains(&task.resumed_ms) {
            return skip(
                due_ticks(task.resumed_ms.min(now_ms)),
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
pub fn over_limit_note(limit_ms: u64) -> String {
    format!(
        "it did not end within its limit of {}",
        units::short_duration(limit_ms)
    )
}

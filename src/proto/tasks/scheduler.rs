//! The scheduler runs on the leader of the control group. It receives all heartbeats, and decides
//! when a try begins or is revoked. Its state is not replicated.
//!
//! After a heartbeat, a holder may work for nine tenths of its heartbeat timeout. That time is its
//! *lease*. No lease outlasts its try, because
//! 1. a try is revoked only after a whole heartbeat timeout of silence, and a new leader counts
//!    that from its own start;
//! 2. a lease counts from the moment at which a majority last confirmed the leader;
//! 3. the leader renews no try that it has decided to revoke;
//! 4. a leader responds only after its `Lead` command, which makes the state refuse late decisions
//!    of earlier leaders.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::lives::ENROLLED_MAX;
use crate::mutant::Mutant;
use crate::tasks::TaskError;
use crate::tasks::definition::{On, Overlap};
use crate::tasks::ledger::{End, LedgerOutcome, Try};
use crate::tasks::program::{Holder, Life, Program, Programs};
use crate::tasks::schedule::Ticks;
use crate::tasks::state::{Decision, Leader, Run, Task, TaskChange, TaskCommand, Tasks};
use ringfort_base::id::BucketId;
use ringfort_base::limits::{TASK_ASK_MS_MAX, TASK_POLL, TASK_RETRY_MS, TIMEOUT_MS_DEFAULT};
use ringfort_base::{time, units};

/// The most tries that start in one second, because each costs the control group two commands.
/// Further ones wait.
const TASK_STARTS_PER_S_MAX: usize = 20;
/// A leader that was paused or had no majority for this long may have missed heartbeats, and
/// measures silence afresh.
const LEADER_GAP_MS_MAX: u64 = 1500;

/// A waiting program takes over within this time after the holder's heartbeat timeout. If none
/// does, the try expires.
const SUCCESSOR_MS: u64 = 1000;

/// A node's request to the scheduler. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskRequest {
    /// Requests a try. `is_repeated` means that the node repeats the request for a waiting program,
    /// which may be dead by now.
    Take {
        name: String,
        holder: Holder,
        is_repeated: bool,
    },
    /// Renews one try.
    Beat {
        name: String,
        fence: u64,
    },
    /// Renews a program and all its tries. `is_new` means that this heartbeat begins its session.
    Program {
        program: Program,
        is_new: bool,
    },
    Programs,
    /// Enrols a program session before it takes its first id of a register.
    Enrol {
        program: Program,
        register: BucketId,
    },
    /// Retires this session if it has timed out, because another program requests one of its ids.
    Challenge(Life),
}

/// The scheduler's response. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskResponse {
    Lease(Lease),
    /// There is no try to take before this time is over or the task changes.
    Wait {
        ms: u64,
    },
    /// The waiting program has sent no heartbeat within its heartbeat timeout.
    Silent,
    /// The fences of the program's tries, by task.
    Program {
        good_for_ms: u64,
        fences: BTreeMap<String, u64>,
    },
    /// The known programs, each with the milliseconds since its last heartbeat.
    Programs(Vec<(Program, u64)>),
    Refused(TaskError),
    /// This node is not the leader, or has not been for long enough.
    NotReady,
    /// The control state has recorded the requested change.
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
    pub try_number: u32,
    /// Counted from when the request was sent.
    pub good_for_ms: u64,
}

/// What the driver does for a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SchedulerStep {
    Answer(TaskResponse),
    /// The driver commits the command and, if that succeeds, continues with the request `then`.
    Propose {
        command: TaskCommand,
        then: TaskRequest,
    },
}

/// The leader's clocks.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// Measures silence.
    pub steady_ms: u64,
    /// The cluster's time, which decides on ticks.
    pub wall_ms: u64,
    /// How long ago a majority confirmed the leader.
    pub confirmed_ago_ms: u64,
}

#[derive(Debug)]
pub struct Scheduler {
    leader: Leader,
    /// Which tasks it schedules: those that run on one node, or those that run on each.
    on: On,
    /// Whether there was an earlier leader, which may have known programs that have not reached
    /// this one yet.
    is_successor: bool,
    /// The start and end of the period in which the scheduler has received heartbeats without a
    /// gap.
    active_ms: Option<(u64, u64)>,
    timers: BTreeMap<String, Timers>,
    programs: Programs,
    /// The sessions that it has decided to retire. They get no further lease, even if that command
    /// is lost.
    retiring: BTreeSet<u64>,
    /// The current second, and the revisions on which tries began in it.
    starts: (u64, BTreeSet<u64>),
}

/// What the scheduler keeps of a task.
#[derive(Debug, Clone, Copy, Default)]
struct Timers {
    /// The task's id, its fence, and whether that try is running. A change resets the next three
    /// fields.
    phase: (u64, u64, bool),
    since_ms: u64,
    beat_ms: u64,
    /// The try is no longer renewed.
    is_revoked: bool,
    /// The revision and the cursor that the next two ticks were computed for.
    computed_for: (u64, u64),
    next_ms: u64,
    after_next_ms: u64,
}

impl Scheduler {
    pub fn new(leader: Leader, on: On, tasks: &Tasks) -> Self {
        let is_successor = tasks.leader.is_some();
        Self {
            leader,
            on,
            is_successor,
            active_ms: None,
            timers: BTreeMap::new(),
            programs: Programs::default(),
            retiring: BTreeSet::new(),
            starts: (0, BTreeSet::new()),
        }
    }

    pub fn leader(&self) -> Leader {
        self.leader
    }

    /// The commands that are due without a request. The driver calls it every [`TASK_POLL`].
    pub fn poll(&mut self, tasks: &Tasks, now: Now) -> Vec<TaskCommand> {
        if !self.record_activity(now) {
            return Vec::new();
        }
        if tasks.leader != Some(self.leader) {
            return vec![TaskCommand::Lead(self.leader)];
        }

        self.timers.retain(|name, _| tasks.all.contains_key(name));
        let mut commands = Vec::new();
        for (name, task) in &tasks.all {
            if task.definition.on == self.on
                && let Some(decision) = self.timers(name, task, now).overdue(task, now)
            {
                let change = TaskChange::Decide {
                    leader: self.leader,
                    revision: task.revision,
                    at_ms: now.wall_ms,
                    decision,
                };
                commands.push(change.of(name));
            }
        }
        commands
    }

    pub fn handle(&mut self, tasks: &Tasks, request: TaskRequest, now: Now) -> SchedulerStep {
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
            TaskRequest::Beat { name, fence } => self
                .beat(tasks, &name, fence, now)
                .map(TaskResponse::Lease)
                .map(SchedulerStep::Answer),
            TaskRequest::Program { program, is_new } => self
                .program(tasks, program, is_new, now)
                .map(SchedulerStep::Answer),
            TaskRequest::Programs => Ok(SchedulerStep::Answer(TaskResponse::Programs(
                self.programs.list(now.steady_ms),
            ))),
            TaskRequest::Enrol { program, register } => self.enrol(tasks, program, register, now),
            TaskRequest::Challenge(life) => Ok(self.challenge(tasks, life, now)),
        };
        step.unwrap_or_else(|error| SchedulerStep::Answer(TaskResponse::Refused(error)))
    }

    /// Refuses the requests of a session that is retired or about to be.
    fn refuse_retired_session(
        &mut self,
        tasks: &Tasks,
        request: &TaskRequest,
    ) -> Option<SchedulerStep> {
        let life = match request {
            TaskRequest::Take { holder, .. } => holder.life.as_ref()?,
            TaskRequest::Program { program, .. } | TaskRequest::Enrol { program, .. } => {
                &program.life
            }
            TaskRequest::Beat { .. } | TaskRequest::Programs | TaskRequest::Challenge(_) => {
                return None;
            }
        };

        if tasks.lives.is_retired(life) {
            self.programs.forget(life);
            return Some(SchedulerStep::Answer(TaskResponse::Refused(
                TaskError::LifeOver(life.name.clone()),
            )));
        }
        self.retiring
            .contains(&life.random)
            .then(|| self.retire(tasks, life.clone(), request.clone()))
    }

    fn retire(&mut self, tasks: &Tasks, life: Life, then: TaskRequest) -> SchedulerStep {
        self.retiring
            .retain(|random| tasks.lives.all().any(|enrolled| enrolled.random == *random));
        self.retiring.insert(life.random);
        SchedulerStep::Propose {
            command: TaskCommand::Retire {
                life,
                leader: self.leader,
            },
            then,
        }
    }

    /// How long a session has been silent. An earlier leader may have renewed it up to the moment
    /// at which this one became active, so only the time since then counts.
    fn silence_ms(&self, life: &Life, now: Now) -> u64 {
        self.programs
            .silence_ms(life, now.steady_ms)
            .unwrap_or(u64::MAX)
            .min(now.steady_ms - self.active_since_ms())
    }

    fn enrol(
        &mut self,
        tasks: &Tasks,
        program: Program,
        register: BucketId,
        now: Now,
    ) -> Result<SchedulerStep, TaskError> {
        let life = program.life.clone();
        let then = TaskRequest::Enrol {
            program: program.clone(),
            register,
        };

        self.programs.beat(program, now.steady_ms)?;
        if tasks.lives.is_enrolled(&life.to_string(), register) {
            return Ok(SchedulerStep::Answer(TaskResponse::Recorded));
        }

        // A silent session whose ids nobody requests stays enrolled until its room is needed.
        let is_full = tasks.lives.all().len() >= ENROLLED_MAX;
        let evicted = tasks
            .lives
            .all()
            .find(|other| is_full && self.silence_ms(other, now) >= other.timeout_ms);
        if let Some(silent) = evicted {
            return Ok(self.retire(tasks, silent.clone(), then));
        }

        let url = self.programs.url(&life);
        Ok(SchedulerStep::Propose {
            command: TaskCommand::Enrol {
                life,
                url,
                register,
            },
            then,
        })
    }

    fn challenge(&mut self, tasks: &Tasks, life: Life, now: Now) -> SchedulerStep {
        let silent_ms = self.silence_ms(&life, now);
        if tasks.lives.get(&life.to_string()).is_none() {
            SchedulerStep::Answer(TaskResponse::Recorded)
        } else if silent_ms < life.timeout_ms {
            SchedulerStep::Answer(TaskResponse::Alive { silent_ms })
        } else {
            self.retire(tasks, life.clone(), TaskRequest::Challenge(life))
        }
    }

    /// Records that the scheduler is active now. Returns false if it has lost its majority.
    fn record_activity(&mut self, now: Now) -> bool {
        if now.confirmed_ago_ms > LEADER_GAP_MS_MAX {
            self.active_ms = None;
            return false;
        }

        let since_ms = match self.active_ms {
            Some((since_ms, until_ms)) if now.steady_ms <= until_ms + LEADER_GAP_MS_MAX => since_ms,
            Some(_) | None => now.steady_ms,
        };
        self.active_ms = Some((since_ms, now.steady_ms));
        true
    }

    fn active_since_ms(&self) -> u64 {
        self.active_ms.map_or(0, |(since_ms, _)| since_ms)
    }

    /// Returns the timers of a task, after updating them to its current state.
    fn timers(&mut self, name: &str, task: &Task, now: Now) -> &mut Timers {
        let active_since_ms = self.active_since_ms();
        let timers = self.timers.entry(name.to_owned()).or_default();
        let phase = (task.id, task.fence, task.current().is_some());
        if timers.phase != phase {
            *timers = Timers {
                phase,
                since_ms: now.steady_ms,
                beat_ms: now.steady_ms,
                is_revoked: false,
                ..*timers
            };
        }
        timers.beat_ms = timers.beat_ms.max(active_since_ms);

        let cursor_ms = task.cursor_ms(now.wall_ms);
        if timers.computed_for != (task.revision, cursor_ms) {
            let next = |after_ms| task.definition.schedule.next(after_ms).unwrap_or(u64::MAX);
            timers.computed_for = (task.revision, cursor_ms);
            timers.next_ms = next(cursor_ms);
            timers.after_next_ms = next(timers.next_ms);
        }
        timers
    }

    fn take(
        &mut self,
        tasks: &Tasks,
        name: String,
        holder: Holder,
        is_repeated: bool,
        now: Now,
    ) -> Result<SchedulerStep, TaskError> {
        let task = tasks.named(&name)?;
        if task.definition.call.is_some() == holder.life.is_some() {
            return Err(TaskError::conflict(
                &name,
                "has a `call`, so workers cannot take it",
            ));
        }

        if let Some(life) = &holder.life {
            if !is_repeated {
                self.note_heartbeat(life, &holder, now)?;
            }
            if self
                .programs
                .silence_ms(life, now.steady_ms)
                .is_none_or(|ms| ms >= life.timeout_ms)
            {
                return Ok(SchedulerStep::Answer(TaskResponse::Silent));
            }
        }

        // A holder whose response was lost gets the lease of the same try.
        if task
            .current()
            .is_some_and(|current| current.holder == holder)
            && let Ok(lease) = self.beat(tasks, &name, task.fence, now)
        {
            return Ok(SchedulerStep::Answer(TaskResponse::Lease(lease)));
        }

        if self.starts.0 != now.steady_ms / 1000 {
            self.starts = (now.steady_ms / 1000, BTreeSet::new());
        }
        let has_room = self.starts.1.len() < TASK_STARTS_PER_S_MAX && task.definition.on == self.on;
        let timers = self.timers(&name, task, now);
        // Rows of earlier ticks come first, and `poll` writes them.
        let is_free = has_room && timers.overdue(task, now).is_none();
        let next = if is_free {
            timers.next_try(task, holder, now)
        } else {
            Err(time::millis(TASK_POLL))
        };

        Ok(match next {
            Err(ms) => SchedulerStep::Answer(TaskResponse::Wait {
                ms: ms.min(TASK_ASK_MS_MAX),
            }),
            Ok(decision) => {
                self.starts.1.insert(task.revision);
                let change = TaskChange::Decide {
                    leader: self.leader,
                    revision: task.revision,
                    at_ms: now.wall_ms,
                    decision,
                };
                SchedulerStep::Propose {
                    command: change.of(&name),
                    then: TaskRequest::Beat {
                        name,
                        fence: task.fence + 1,
                    },
                }
            }
        })
    }

    fn note_heartbeat(&mut self, life: &Life, holder: &Holder, now: Now) -> Result<(), TaskError> {
        self.programs.beat(
            Program {
                life: life.clone(),
                node: holder.node.clone(),
                url: None,
            },
            now.steady_ms,
        )
    }

    fn beat(
        &mut self,
        tasks: &Tasks,
        name: &str,
        fence: u64,
        now: Now,
    ) -> Result<Lease, TaskError> {
        let task = tasks.named(name)?;
        let timers = self.timers(name, task, now);
        let is_over =
            (timers.is_revoked && !Mutant::RenewARevokedTry.is_on()) || timers.must_stop(task, now);
        let current = task
            .current()
            .filter(|current| current.fence == fence && fence == task.fence && !is_over);
        let (run, current) = task.run.as_ref().zip(current).ok_or(TaskError::Fenced {
            given: fence,
            latest: task.fence,
        })?;

        timers.beat_ms = now.steady_ms;
        if let Some(life) = &current.holder.life
            && !tasks.lives.is_retired(life)
        {
            // The fence decides who holds a try, so it does not matter if another process has the
            // name.
            let _name_taken = self.note_heartbeat(life, &current.holder, now);
        }

        let good_for_ms = lease_ms(current.holder.timeout_ms(), now);
        Ok(Lease {
            tick_ms: run.tick_ms,
            fence,
            try_number: current.number,
            good_for_ms,
        })
    }

    fn program(
        &mut self,
        tasks: &Tasks,
        program: Program,
        is_new: bool,
        now: Now,
    ) -> Result<TaskResponse, TaskError> {
        let life = program.life.clone();
        // A new leader first gives the process that already has this name time to reach it.
        let open_at_ms = self.active_since_ms() + life.timeout_ms.min(TIMEOUT_MS_DEFAULT);
        if is_new && self.is_successor && now.steady_ms < open_at_ms {
            return Ok(TaskResponse::NotReady);
        }

        self.programs.beat(program, now.steady_ms)?;
        let mut fences = BTreeMap::new();
        for (name, task) in tasks.held_by(&life) {
            if self.beat(tasks, name, task.fence, now).is_ok() {
                fences.insert(name.clone(), task.fence);
            }
        }
        Ok(TaskResponse::Program {
            good_for_ms: lease_ms(life.timeout_ms, now),
            fences,
        })
    }
}

/// The length of a lease. A tenth of the heartbeat timeout is left as a margin for clock drift.
fn lease_ms(timeout_ms: u64, now: Now) -> u64 {
    let unconfirmed_ms = if Mutant::LeaseWithoutAMajority.is_on() {
        0
    } else {
        now.confirmed_ago_ms
    };
    (timeout_ms / 10 * 9).saturating_sub(unconfirmed_ms)
}

impl Timers {
    /// Whether the current try has to end even if its holder is alive.
    fn must_stop(&self, task: &Task, now: Now) -> bool {
        if task.definition.is_always() {
            task.paused
        } else {
            now.steady_ms >= self.since_ms + task.definition.limit_ms
        }
    }

    fn timeout_left_ms(&self, current: &Try, now: Now) -> u64 {
        (self.beat_ms + current.holder.timeout_ms()).saturating_sub(now.steady_ms)
    }

    /// The try that a holder may begin now, or the milliseconds until there may be one.
    fn next_try(&mut self, task: &Task, holder: Holder, now: Now) -> Result<Decision, u64> {
        let (wait_ms, decision) = match (&task.run, task.requested_ms()) {
            (
                Some(Run {
                    current: Some(current),
                    ..
                }),
                _,
            ) => (
                self.timeout_left_ms(current, now),
                Decision::Again { holder },
            ),
            (Some(Run { last_try, .. }), _) => {
                // A try that reached no program has a later fence than `last_try`, and the next one
                // follows at once.
                let failed = last_try.as_ref().filter(|last| last.fence == task.fence);
                let pause_ms =
                    failed.map_or(0, |last| TASK_RETRY_MS << last.number.saturating_sub(1));
                (
                    (self.since_ms + pause_ms).saturating_sub(now.steady_ms),
                    Decision::Again { holder },
                )
            }
            (None, Some(tick_ms)) => (
                0,
                Decision::Begin {
                    tick_ms,
                    by_hand: true,
                    holder,
                },
            ),
            (None, None) if task.paused => return Err(u64::MAX),
            (None, None) => {
                let tick_ms = if task.definition.is_always() {
                    now.wall_ms
                } else {
                    self.next_ms
                };
                (
                    tick_ms.saturating_sub(now.wall_ms),
                    Decision::Begin {
                        tick_ms,
                        by_hand: false,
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

    /// Returns the decision that has to be recorded before another try begins, if any.
    fn overdue(&mut self, task: &Task, now: Now) -> Option<Decision> {
        let definition = &task.definition;
        if let Some((schedule, after_ms, until_ms)) = &task.replaced {
            let first_ms = schedule
                .next(*after_ms)
                .filter(|first_ms| first_ms <= until_ms);
            return Some(Decision::CloseSchedule {
                due: first_ms.map(|first_ms| schedule.due(first_ms, *until_ms)),
            });
        }

        // A try can be this old after the whole site was off, for example overnight.
        let is_old = |current: &Try| {
            now.wall_ms > current.began_ms + definition.limit_ms + definition.late_ms
        };
        match &task.run {
            Some(Run {
                current: Some(current),
                by_hand,
                ..
            }) => {
                let is_last = !definition.is_always()
                    && (current.number >= definition.tries
                        || is_old(current)
                        || (task.paused && !by_hand));
                let must_stop = self.must_stop(task, now);
                let silent_ms = now.steady_ms.saturating_sub(self.beat_ms);
                let has_no_successor = definition.is_always()
                    && silent_ms >= current.holder.timeout_ms() + SUCCESSOR_MS;
                if self.timeout_left_ms(current, now) == 0
                    && (is_last || must_stop || has_no_successor)
                {
                    self.is_revoked = true;
                    let note = if must_stop && !definition.is_always() {
                        over_limit(definition.limit_ms)
                    } else {
                        "it fell silent".to_owned()
                    };
                    return Some(Decision::Expire { note });
                }
                if is_old(current) {
                    return None;
                }
            }
            Some(run) => {
                let is_late = match &run.last_try {
                    Some(last) => is_old(last) || last.number >= definition.tries,
                    None => now.wall_ms > run.tick_ms + definition.late_ms,
                };
                let is_obsolete = if task.paused {
                    !run.by_hand
                } else {
                    self.next_ms <= now.wall_ms
                };
                if is_late || is_obsolete {
                    return Some(Decision::GiveUp);
                }
            }
            None => {}
        }

        if definition.is_always() {
            None
        } else {
            self.pass_ticks(task, now.wall_ms)
        }
    }

    /// Returns the decision that records the next ticks which will not run, or that corrects the
    /// cursor.
    fn pass_ticks(&self, task: &Task, now_ms: u64) -> Option<Decision> {
        let definition = &task.definition;
        let pass = |ticks, by_hand, outcome, note| {
            Some(Decision::Pass {
                ticks,
                by_hand,
                end: End::new(outcome, note, now_ms),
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

        // The restored cursor is stored at once, because the next start with a wrong clock would
        // overwrite the cursor that was set aside.
        if let Some(cursor_ms) = task.restored_cursor_ms(now_ms) {
            let note =
                "the clocks have passed the tick that was set aside; the task continues after it";
            return pass(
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
            && now_ms > requested_ms + definition.late_ms
        {
            return pass(
                Ticks::one(requested_ms),
                true,
                LedgerOutcome::Missed,
                missed_note,
            );
        }

        if task.paused || self.next_ms > now_ms {
            return None;
        }

        let due_ticks = |by_ms| definition.schedule.due(self.next_ms, by_ms);
        // A pause that ends in the far future was ended under a wrong clock.
        if (self.next_ms..=now_ms + TASK_ASK_MS_MAX).contains(&task.resumed_ms) {
            return pass(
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
            return pass(due_ticks(now_ms), false, outcome, note);
        }
        if self.after_next_ms > now_ms && self.next_ms + definition.late_ms >= now_ms {
            return None;
        }

        let latest_may_run = definition
            .schedule
            .next(now_ms.saturating_sub(definition.late_ms + 1))
            .is_some_and(|at_ms| at_ms <= now_ms);
        let ticks = if latest_may_run {
            definition.schedule.overtaken(self.next_ms, now_ms)
        } else {
            due_ticks(now_ms)
        };
        pass(ticks, false, outcome, note)
    }
}

/// The note of a try that took too long.
pub fn over_limit(limit_ms: u64) -> String {
    format!(
        "it did not end within its limit of {}",
        units::short_duration(limit_ms)
    )
}

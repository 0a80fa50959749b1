//! The scheduler: it runs on the leader of the control group, gets all heartbeats, and decides when
//! a try begins or is taken away. Its memory is not replicated.
//!
//! A holder may work for nine tenths of its patience after a heartbeat: its *lease*. No lease
//! outlasts its try, because
//! 1. a try is taken away only after a whole patience of silence, and a new leader counts that from
//!    its own beginning;
//! 2. a lease counts from the moment at which a majority last confirmed the leader;
//! 3. the leader renews no try that it has decided to take away;
//! 4. a leader answers only after its `Lead` command, which makes the state refuse late decisions
//!    of earlier leaders.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::lives::ENROLLED_MAX;
use crate::mutant::Mutant;
use crate::tasks::TaskError;
use crate::tasks::definition::{On, Overlap};
use crate::tasks::ledger::{End, Outcome, Try};
use crate::tasks::program::{Holder, Life, Program, Programs};
use crate::tasks::schedule::Ticks;
use crate::tasks::state::{Change, Decision, Leader, Run, Task, TaskCommand, Tasks};
use ringfort_base::id::BucketId;
use ringfort_base::limits::{TASK_ASK_MS_MAX, TASK_POLL, TASK_RETRY_MS, TIMEOUT_MS_DEFAULT};
use ringfort_base::{time, units};

/// Tries that start in one second; further ones wait. Each costs the control group two commands.
const TASK_STARTS_PER_S_MAX: usize = 20;
/// A leader that was paused or had no majority for this long may have missed heartbeats, and
/// measures silence afresh.
const LEADER_GAP_MS_MAX: u64 = 1500;

/// A waiting program takes over within this time after the holder's patience. Without one the try
/// ends by itself.
const SUCCESSOR_MS: u64 = 1000;

/// What nodes ask the scheduler. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskRequest {
    /// Asks for a try. `is_repeated`: the node asks again for a program that waits, and may be dead
    /// by now.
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
    /// Renews a program and all its tries. `is_new`: its life begins with this.
    Program {
        program: Program,
        is_new: bool,
    },
    Programs,
    /// A life asks for its first id of a register.
    Enrol {
        program: Program,
        register: BucketId,
    },
    /// A rival wants an id of this life.
    Challenge(Life),
}

/// Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskResponse {
    Lease(Lease),
    /// There is no try to take before this time is over or the task changes.
    Wait {
        ms: u64,
    },
    /// The program that waits has sent no heartbeat within its patience.
    Silent,
    /// The fences of the program's tries, by task.
    Program {
        good_for_ms: u64,
        fences: BTreeMap<String, u64>,
    },
    /// Each with the milliseconds since its last heartbeat.
    Programs(Vec<(Program, u64)>),
    Refused(TaskError),
    /// This node is not the leader, or has not been for long enough.
    NotReady,
    /// The control state has what was asked for.
    Recorded,
    /// The challenged life is still alive.
    Heard {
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
pub enum Step {
    Answer(TaskResponse),
    /// Commit the command; if that succeeds, go on with `then`.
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
    /// The tasks that it schedules.
    on: On,
    /// An earlier leader may have known programs that this one has not heard yet.
    is_successor: bool,
    /// Since when it has listened without a gap, and until when.
    listened_ms: Option<(u64, u64)>,
    timers: BTreeMap<String, Timers>,
    programs: Programs,
    /// Lives that it has decided to retire. They get no further lease, also if that command is
    /// lost.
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
        let timers = Default::default();
        let programs = Default::default();
        let retiring = Default::default();
        let starts = Default::default();
        Self {
            leader,
            on,
            is_successor,
            listened_ms: None,
            timers,
            programs,
            retiring,
            starts,
        }
    }

    pub fn leader(&self) -> Leader {
        self.leader
    }

    /// The commands that are due without a request. The driver calls it every [`TASK_POLL`].
    pub fn poll(&mut self, tasks: &Tasks, now: Now) -> Vec<TaskCommand> {
        if !self.listen(now) {
            return Vec::new();
        }
        if tasks.leader != Some(self.leader) {
            return vec![TaskCommand::Lead(self.leader)];
        }
        self.timers.retain(|name, _| tasks.all.contains_key(name));
        let on = self.on;
        let leader = self.leader;
        let mine = tasks
            .all
            .iter()
            .filter(|(_, task)| task.definition.on == on);
        mine.filter_map(|(name, task)| {
            let decision = self.timers(name, task, now).overdue(task, now)?;
            Some(
                Change::Decide {
                    leader,
                    revision: task.revision,
                    at_ms: now.wall_ms,
                    decision,
                }
                .of(name),
            )
        })
        .collect()
    }

    pub fn handle(&mut self, tasks: &Tasks, request: TaskRequest, now: Now) -> Step {
        if !self.listen(now) || tasks.leader > Some(self.leader) {
            return Step::Answer(TaskResponse::NotReady);
        }
        if tasks.leader != Some(self.leader) {
            return Step::Propose {
                command: TaskCommand::Lead(self.leader),
                then: request,
            };
        }
        if let Some(step) = self.refuse_life(tasks, &request) {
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
                .map(Step::Answer),
            TaskRequest::Program { program, is_new } => {
                self.program(tasks, program, is_new, now).map(Step::Answer)
            }
            TaskRequest::Programs => Ok(Step::Answer(TaskResponse::Programs(
                self.programs.list(now.steady_ms),
            ))),
            TaskRequest::Enrol { program, register } => self.enrol(tasks, program, register, now),
            TaskRequest::Challenge(life) => Ok(self.challenge(tasks, life, now)),
        };
        step.unwrap_or_else(|error| Step::Answer(TaskResponse::Refused(error)))
    }

    /// Stops the requests of a life that is over.
    fn refuse_life(&mut self, tasks: &Tasks, request: &TaskRequest) -> Option<Step> {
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
            return Some(Step::Answer(TaskResponse::Refused(TaskError::LifeOver(
                life.name.clone(),
            ))));
        }
        self.retiring
            .contains(&life.random)
            .then(|| self.retire(tasks, life.clone(), request.clone()))
    }

    fn retire(&mut self, tasks: &Tasks, life: Life, then: TaskRequest) -> Step {
        self.retiring
            .retain(|random| tasks.lives.all().any(|enrolled| enrolled.random == *random));
        self.retiring.insert(life.random);
        Step::Propose {
            command: TaskCommand::Retire {
                life,
                leader: self.leader,
            },
            then,
        }
    }

    /// An earlier leader may have renewed a life up to the moment at which this one began to
    /// listen.
    fn silence_ms(&self, life: &Life, now: Now) -> u64 {
        self.programs
            .silence_ms(life, now.steady_ms)
            .unwrap_or(u64::MAX)
            .min(now.steady_ms - self.listens_since_ms())
    }

    fn enrol(
        &mut self,
        tasks: &Tasks,
        program: Program,
        register: BucketId,
        now: Now,
    ) -> Result<Step, TaskError> {
        let life = program.life.clone();
        let then = TaskRequest::Enrol {
            program: program.clone(),
            register,
        };
        self.programs.beat(program, now.steady_ms)?;
        if tasks.lives.is_enrolled(&life.to_string(), register) {
            return Ok(Step::Answer(TaskResponse::Recorded));
        }
        // Lives whose ids nobody asks for stay enrolled until their room is needed.
        let is_full = tasks.lives.all().len() >= ENROLLED_MAX;
        Ok(
            match tasks
                .lives
                .all()
                .find(|other| is_full && self.silence_ms(other, now) >= other.patience_ms)
            {
                Some(silent) => self.retire(tasks, silent.clone(), then),
                None => Step::Propose {
                    command: TaskCommand::Enrol {
                        url: self.programs.url(&life),
                        life,
                        register,
                    },
                    then,
                },
            },
        )
    }

    fn challenge(&mut self, tasks: &Tasks, life: Life, now: Now) -> Step {
        let silent_ms = self.silence_ms(&life, now);
        if tasks.lives.get(&life.to_string()).is_none() {
            Step::Answer(TaskResponse::Recorded)
        } else if silent_ms < life.patience_ms {
            Step::Answer(TaskResponse::Heard { silent_ms })
        } else {
            self.retire(tasks, life.clone(), TaskRequest::Challenge(life))
        }
    }

    /// Records that the scheduler is listening. Returns false if it has lost its majority.
    fn listen(&mut self, now: Now) -> bool {
        if now.confirmed_ago_ms > LEADER_GAP_MS_MAX {
            self.listened_ms = None;
            return false;
        }
        let unbroken = self
            .listened_ms
            .filter(|(_, until_ms)| now.steady_ms <= until_ms + LEADER_GAP_MS_MAX);
        self.listened_ms = Some((
            unbroken.map_or(now.steady_ms, |(since_ms, _)| since_ms),
            now.steady_ms,
        ));
        true
    }

    fn listens_since_ms(&self) -> u64 {
        self.listened_ms.map_or(0, |(since_ms, _)| since_ms)
    }

    /// The timers of a task, in step with its state.
    fn timers(&mut self, name: &str, task: &Task, now: Now) -> &mut Timers {
        let listens_since_ms = self.listens_since_ms();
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
        timers.beat_ms = timers.beat_ms.max(listens_since_ms);
        let cursor_ms = task.cursor_ms(now.wall_ms);
        if timers.computed_for != (task.revision, cursor_ms) {
            let next = |after_ms| task.definition.schedule.next(after_ms).unwrap_or(u64::MAX);
            (timers.computed_for, timers.next_ms) = ((task.revision, cursor_ms), next(cursor_ms));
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
    ) -> Result<Step, TaskError> {
        let task = tasks.named(&name)?;
        if task.definition.call.is_some() == holder.life.is_some() {
            return Err(TaskError::conflict(
                &name,
                "has a `call`, so workers cannot take it",
            ));
        }
        if let Some(life) = &holder.life {
            if !is_repeated {
                self.note_life(life, &holder, now)?;
            }
            if self
                .programs
                .silence_ms(life, now.steady_ms)
                .is_none_or(|ms| ms >= life.patience_ms)
            {
                return Ok(Step::Answer(TaskResponse::Silent));
            }
        }
        if task
            .current()
            .is_some_and(|current| current.holder == holder)
            && let Ok(lease) = self.beat(tasks, &name, task.fence, now)
        {
            return Ok(Step::Answer(TaskResponse::Lease(lease)));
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
            Err(ms) => Step::Answer(TaskResponse::Wait {
                ms: ms.min(TASK_ASK_MS_MAX),
            }),
            Ok(decision) => {
                self.starts.1.insert(task.revision);
                let change = Change::Decide {
                    leader: self.leader,
                    revision: task.revision,
                    at_ms: now.wall_ms,
                    decision,
                };
                Step::Propose {
                    command: change.of(&name),
                    then: TaskRequest::Beat {
                        name,
                        fence: task.fence + 1,
                    },
                }
            }
        })
    }

    fn note_life(&mut self, life: &Life, holder: &Holder, now: Now) -> Result<(), TaskError> {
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
        if let Some(life) = current
            .holder
            .life
            .as_ref()
            .filter(|life| !tasks.lives.is_retired(life))
        {
            // The fence decides who holds a try, whoever has the name.
            let _name_taken = self.note_life(life, &current.holder, now);
        }
        let good_for_ms = lease_ms(current.holder.patience_ms(), now);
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
        // The process that has this name gets the time to find the new leader.
        let open_at_ms = self.listens_since_ms() + life.patience_ms.min(TIMEOUT_MS_DEFAULT);
        if is_new && self.is_successor && now.steady_ms < open_at_ms {
            return Ok(TaskResponse::NotReady);
        }
        self.programs.beat(program, now.steady_ms)?;
        let renewed = tasks
            .held_by(&life)
            .filter(|(name, task)| self.beat(tasks, name, task.fence, now).is_ok());
        let fences = renewed
            .map(|(name, task)| (name.clone(), task.fence))
            .collect();
        Ok(TaskResponse::Program {
            good_for_ms: lease_ms(life.patience_ms, now),
            fences,
        })
    }
}

/// A tenth is left for clocks that run unevenly.
fn lease_ms(patience_ms: u64, now: Now) -> u64 {
    let unconfirmed_ms = if Mutant::LeaseWithoutAMajority.is_on() {
        0
    } else {
        now.confirmed_ago_ms
    };
    (patience_ms / 10 * 9).saturating_sub(unconfirmed_ms)
}

impl Timers {
    /// Whether the current try has to end although its holder lives.
    fn must_stop(&self, task: &Task, now: Now) -> bool {
        if task.definition.is_always() {
            task.paused
        } else {
            now.steady_ms >= self.since_ms + task.definition.limit_ms
        }
    }

    fn patience_left_ms(&self, current: &Try, now: Now) -> u64 {
        (self.beat_ms + current.holder.patience_ms()).saturating_sub(now.steady_ms)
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
                self.patience_left_ms(current, now),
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

    /// What has to be recorded before another try begins.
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
        // As after a night in which the whole site was off.
        let is_old =
            |it: &Try| now.wall_ms > it.began_ms + definition.limit_ms + definition.late_ms;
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
                    && silent_ms >= current.holder.patience_ms() + SUCCESSOR_MS;
                if self.patience_left_ms(current, now) == 0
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
                if is_late
                    || if task.paused {
                        !run.by_hand
                    } else {
                        self.next_ms <= now.wall_ms
                    }
                {
                    return Some(Decision::GiveUp);
                }
            }
            None => {}
        }
        if definition.is_always() {
            None
        } else {
            self.passed(task, now.wall_ms)
        }
    }

    /// The next ticks that will not run.
    fn passed(&self, task: &Task, now_ms: u64) -> Option<Decision> {
        let definition = &task.definition;
        let pass = |ticks, by_hand, outcome, note| {
            Some(Decision::Pass {
                ticks,
                by_hand,
                end: End::new(outcome, note, now_ms),
            })
        };
        let nobody = if definition.call.is_some() {
            "no machine could call it in time"
        } else {
            "no program took it in time"
        };
        if task.must_rewind(now_ms) {
            return Some(Decision::Rewind);
        }
        // Stored at once, because the next start with a wrong clock would overwrite the cursor that
        // was set aside.
        if let Some(cursor_ms) = task.restored_cursor_ms(now_ms) {
            let note =
                "the clocks have passed the tick that was set aside; the task continues after it";
            return pass(
                Ticks {
                    count: 0,
                    ..Ticks::one(cursor_ms)
                },
                false,
                Outcome::Skipped,
                note,
            );
        }
        if let Some(requested_ms) = task
            .requested_ms()
            .filter(|at_ms| now_ms > at_ms + definition.late_ms)
        {
            return pass(Ticks::one(requested_ms), true, Outcome::Missed, nobody);
        }
        if task.paused || self.next_ms > now_ms {
            return None;
        }

        let all = |by_ms| definition.schedule.due(self.next_ms, by_ms);
        // A pause that ends in the far future was ended under a wrong clock.
        if (self.next_ms..=now_ms + TASK_ASK_MS_MAX).contains(&task.resumed_ms) {
            return pass(
                all(task.resumed_ms.min(now_ms)),
                false,
                Outcome::Skipped,
                "the task was paused",
            );
        }
        let (outcome, note) = if task.run.is_some() {
            (Outcome::Skipped, "the run before had not ended")
        } else {
            (Outcome::Missed, nobody)
        };
        if task.run.is_some() && definition.overlap == Overlap::Skip {
            return pass(all(now_ms), false, outcome, note);
        }
        if self.after_next_ms > now_ms && self.next_ms + definition.late_ms >= now_ms {
            return None;
        }
        let latest_may_run = definition
            .schedule
            .next(now_ms.saturating_sub(definition.late_ms + 1))
            .is_some_and(|at_ms| at_ms <= now_ms);
        pass(
            if latest_may_run {
                definition.schedule.overtaken(self.next_ms, now_ms)
            } else {
                all(now_ms)
            },
            false,
            outcome,
            note,
        )
    }
}

/// The note of a try that took too long.
pub fn over_limit(limit_ms: u64) -> String {
    format!(
        "it did not end within its limit of {}",
        units::short_duration(limit_ms)
    )
}

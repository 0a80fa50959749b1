//! Tasks as replicated state, and the commands that change it. Commands carry their ticks: no zone
//! table is read here, so nodes of different releases come to the same state.
//!
//! Invariants: each fence is issued once. Every tick up to a task's cursor is its current run or
//! has a row. A decision counts only if it comes from the latest leader and names the task's
//! current revision.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::lives::Lives;
use crate::applied::Applied;
use crate::kv::key;
use crate::mutant::Mutant;
use crate::privacy::private;
use crate::tasks::TaskError;
use crate::tasks::definition::{Definition, On};
use crate::tasks::ledger::{End, LedgerOutcome, LedgerRow, Rows, Try};
use crate::tasks::program::{Holder, Life};
use crate::tasks::schedule::{Schedule, Ticks, tick_text};
use ringfort_base::id::BucketId;
use ringfort_base::limits::{BUCKET_NAME_BYTES_MAX, TASK_ASK_MS_MAX};
use ringfort_base::shared::Shared;

/// The most tasks in a cluster. At the shortest interval they cause `TASK_STARTS_PER_S_MAX` starts
/// per second.
const TASKS_MAX: usize = 200;

/// Fences jump by this where the latest ones may be lost: more tries than a task has in a thousand
/// years.
pub const FENCE_JUMP: u64 = 1 << 32;
/// A task waits out a step back of the clocks up to this size, so that an ordinary correction
/// repeats no tick.
pub const CLOCK_STEP_MS_MAX: u64 = 5 * 60_000;
/// After a larger step than this, a task does not even wait for ticks that have run.
const TICK_AHEAD_MS_MAX: u64 = 3 * 86_400_000;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Tasks {
    pub all: BTreeMap<String, Shared<Task>>,
    /// Rises with every change of a task.
    pub revision: u64,
    /// No removed task had a higher fence.
    pub fence_floor: u64,
    /// The latest leader that announced itself.
    pub leader: Option<Leader>,
    /// Stored as a section of the control state.
    #[serde(skip)]
    pub lives: Shared<Lives>,
}

/// A leader of the control group, in the order of Raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Leader {
    pub term: u64,
    pub node: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// Distinguishes it from a removed task of the same name.
    pub id: u64,
    pub revision: u64,
    pub definition: Definition,
    pub paused: bool,
    /// When the last pause ended.
    pub resumed_ms: u64,
    /// Only ticks after this time remain to be run.
    pub(super) cursor_ms: u64,
    /// The cursor before it was last moved back.
    set_aside_ms: u64,
    /// A schedule that was replaced, with the times after and until which its ticks still need
    /// their row.
    pub replaced: Option<(Schedule, u64, u64)>,
    /// When a manual run was last requested, and the last such time that got a run or a row.
    requested_ms: u64,
    served_ms: u64,
    /// The fence of the latest try.
    pub fence: u64,
    /// The fence and outcome of the latest report, which may be repeated.
    reported: Option<(u64, LedgerOutcome)>,
    pub run: Option<Run>,
    pub rows: Rows,
}

/// The work for a tick that has no row yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    pub tick_ms: u64,
    pub by_hand: bool,
    /// The running try, or `None` between two tries.
    pub current: Option<Try>,
    /// The last finished try that reached a program.
    pub last_try: Option<Try>,
    /// The result that the row records if no further try ends.
    pub end: End,
}

/// Stored in the control journal: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskCommand {
    /// Creates or changes a task. Its next fence is above `fence_floor`.
    Put {
        name: String,
        definition: Box<Definition>,
        fence_floor: u64,
        at_ms: u64,
    },
    Remove {
        name: String,
    },
    Change {
        name: String,
        change: Box<TaskChange>,
    },
    /// Announces a leader, so that the decisions of earlier leaders are refused.
    Lead(Leader),
    /// Lets a program session hold ids of a register.
    Enrol {
        life: Life,
        url: Option<String>,
        register: BucketId,
    },
    /// Frees all ids of a program session that has timed out.
    Retire {
        life: Life,
        leader: Leader,
    },
}

/// A change of one task. It is stored, so variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskChange {
    Pause,
    Resume {
        at_ms: u64,
    },
    RunNow {
        at_ms: u64,
    },
    /// A holder reports the end of its try. [`LedgerOutcome::Missed`] means that nothing happened, so the
    /// try does not count.
    Report {
        fence: u64,
        end: End,
    },
    /// The rows up to this number are in the ledger's bucket.
    Trim {
        copied: u64,
    },
    Decide {
        leader: Leader,
        revision: u64,
        at_ms: u64,
        decision: Decision,
    },
}

/// What the scheduler decides. Stored: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Decision {
    /// The first try of a run.
    Begin {
        tick_ms: u64,
        by_hand: bool,
        holder: Holder,
    },
    /// The next try; it takes the place of one whose holder is silent.
    Again { holder: Holder },
    /// Ends a try whose holder reported nothing.
    Expire { note: String },
    /// Ends a run that waits for its next try.
    GiveUp,
    /// Writes the row of ticks that do not run.
    Pass {
        ticks: Ticks,
        by_hand: bool,
        end: End,
    },
    /// Moves a cursor from the future to the present.
    Rewind,
    /// Writes the row of the ticks that a replaced schedule left.
    CloseSchedule { due: Option<Ticks> },
}

impl TaskChange {
    pub fn of(self, name: &str) -> TaskCommand {
        TaskCommand::Change {
            name: name.to_owned(),
            change: Box::new(self),
        }
    }
}

impl TaskCommand {
    /// The audit text: the rest of a sentence that begins with the author.
    pub fn describe(&self) -> String {
        match self {
            Self::Put {
                name, definition, ..
            } => {
                let call = definition
                    .public_call()
                    .map(|url| format!(", calls {}", private(url)))
                    .unwrap_or_default();
                format!("sets task `{name}`: {}{call}", definition.schedule)
            }
            Self::Remove { name } => format!("removes task `{name}`"),
            Self::Change { name, change } => match **change {
                TaskChange::Pause => format!("pauses task `{name}`"),
                TaskChange::Resume { .. } => format!("resumes task `{name}`"),
                TaskChange::RunNow { .. } => format!("runs task `{name}` now"),
                TaskChange::Report { .. } | TaskChange::Trim { .. } | TaskChange::Decide { .. } => {
                    format!("records a run of task `{name}`")
                }
            },
            Self::Lead(_) => "schedules the tasks".to_owned(),
            Self::Enrol { life, .. } => format!("lets program `{}` hold ids", life.name),
            Self::Retire { life, .. } => format!("frees the ids of program `{}`", life.name),
        }
    }
}

impl Tasks {
    /// Whether this cluster ever had a task or a program.
    pub fn is_used(&self) -> bool {
        self.revision > 0 || self.leader.is_some()
    }

    pub fn named(&self, name: &str) -> Result<&Task, TaskError> {
        self.all
            .get(name)
            .map(|task| &**task)
            .ok_or_else(|| TaskError::NotFound(name.to_owned()))
    }

    /// The tasks whose current try is that of a program.
    pub fn held_by(&self, life: &Life) -> impl Iterator<Item = (&String, &Shared<Task>)> {
        self.all.iter().filter(move |(_, task)| {
            task.current()
                .is_some_and(|current| current.holder.life.as_ref() == Some(life))
        })
    }

    /// An error leaves the state unchanged.
    pub fn apply(&mut self, command: TaskCommand) -> Result<Applied, TaskError> {
        match command {
            TaskCommand::Put {
                name,
                definition,
                fence_floor,
                at_ms,
            } => {
                let task = self.define(&name, *definition, fence_floor, at_ms)?;
                Ok(self.store(name, task))
            }
            TaskCommand::Remove { name } => {
                let task = self.named(&name)?;
                // A new task of this name would begin while the old holder still counts on its
                // lease.
                if task.definition.is_always() && task.run.is_some() {
                    return Err(TaskError::conflict(
                        &name,
                        "is running; pause it first, which stops its command",
                    ));
                }

                self.remove(&name);
                Ok(Applied::Removed)
            }
            TaskCommand::Change { name, change } => {
                let mut task = self.named(&name)?.clone();
                task.change(&name, *change, self.leader)?;
                Ok(self.store(name, task))
            }
            TaskCommand::Lead(leader) if Some(leader) > self.leader => {
                self.leader = Some(leader);
                Ok(Applied::Changed)
            }
            TaskCommand::Lead(_) => Ok(Applied::Unchanged),
            TaskCommand::Enrol {
                life,
                url,
                register,
            } => self
                .lives
                .enrol(life, url, register)
                .map(|()| Applied::Changed),
            TaskCommand::Retire { leader, .. } if Some(leader) != self.leader => {
                Err(TaskError::Stale)
            }
            TaskCommand::Retire { life, .. } => {
                self.lives.retire(&life);
                Ok(Applied::Changed)
            }
        }
    }

    /// Requests a manual run. Unlike [`Change::RunNow`], it waits for a run that is in progress.
    pub(crate) fn queue_run(&mut self, name: &str, at_ms: u64) -> Result<Applied, TaskError> {
        let mut task = self.named(name)?.clone();
        // A request with the time of the last served one would count as served.
        task.requested_ms = if at_ms | 1 == task.served_ms {
            task.served_ms + 2
        } else {
            at_ms | 1
        };

        Ok(self.store(name.to_owned(), task))
    }

    /// Ends the current try. With `is_last` it also ends the run, whatever tries are left.
    pub(crate) fn report(
        &mut self,
        name: &str,
        fence: u64,
        end: End,
        is_last: bool,
    ) -> Result<(), TaskError> {
        let mut task = self.named(name)?.clone();
        if task.current().is_none_or(|current| current.fence != fence) {
            return Err(TaskError::Fenced {
                given: fence,
                latest: task.fence,
            });
        }

        task.change(name, TaskChange::Report { fence, end }, self.leader)?;
        if is_last {
            task.end_run();
        }
        self.store(name.to_owned(), task);
        Ok(())
    }

    fn define(
        &self,
        name: &str,
        definition: Definition,
        fence_floor: u64,
        at_ms: u64,
    ) -> Result<Task, TaskError> {
        if let Ok(known) = self.named(name) {
            if (known.definition.on, known.definition.is_always())
                != (definition.on, definition.is_always())
            {
                return Err(TaskError::conflict(
                    name,
                    "exists, and cannot change `on` or `always`; remove it, or use another name",
                ));
            }

            let mut task = known.clone();
            task.redefine(definition, at_ms);
            task.fence = task.fence.max(fence_floor);
            return Ok(task);
        }

        check_name(name)?;
        if self.all.len() >= TASKS_MAX {
            return Err(TaskError::Full {
                what: "tasks".to_owned(),
                max: TASKS_MAX,
            });
        }

        Ok(Task {
            id: self.revision + 1,
            revision: 0,
            definition,
            paused: false,
            resumed_ms: 0,
            cursor_ms: at_ms,
            set_aside_ms: 0,
            replaced: None,
            requested_ms: 0,
            served_ms: 0,
            fence: self.fence_floor.max(fence_floor),
            reported: None,
            run: None,
            rows: Rows::default(),
        })
    }

    fn store(&mut self, name: String, task: Task) -> Applied {
        if self.named(&name) == Ok(&task) {
            return Applied::Unchanged;
        }

        self.revision += 1;
        let before = self.all.insert(
            name,
            Task {
                revision: self.revision,
                ..task
            }
            .into(),
        );
        if before.is_some() {
            Applied::Changed
        } else {
            Applied::Made
        }
    }

    fn remove(&mut self, name: &str) {
        self.fence_floor = self
            .fence_floor
            .max(self.all.remove(name).map_or(0, |task| task.fence));
        self.revision += 1;
    }

    /// Skips all numbers that lost voters may have issued.
    pub fn jump(&mut self) {
        if self.is_used() {
            for task in self.all.values_mut() {
                task.fence += FENCE_JUMP;
                task.revision += FENCE_JUMP;
            }
            self.fence_floor += FENCE_JUMP;
            self.revision += FENCE_JUMP;
            self.leader = None;
        }
    }

    /// Synchronizes a node's own tasks with the cluster's tasks that run on each node.
    pub fn follow(&mut self, cluster: &Self, now_ms: u64) {
        let removed = self.all.iter().filter(|(name, task)| {
            cluster
                .all
                .get(*name)
                .is_none_or(|source| source.id != task.id)
        });
        for name in removed.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.remove(&name);
        }

        // A node does not run the ticks that were due before it knew of the task.
        let known_ms = now_ms.saturating_sub(TASK_ASK_MS_MAX);
        for (name, source) in cluster
            .all
            .iter()
            .filter(|(_, task)| task.definition.on == On::Each)
        {
            let mut task = self.named(name).cloned().unwrap_or_else(|_new| Task {
                cursor_ms: source.cursor_ms.max(known_ms),
                served_ms: source.requested_ms.min(known_ms),
                fence: self.fence_floor,
                replaced: None,
                ..Task::clone(source)
            });

            // No scheduler rewinds the cluster's copy of this task, so its cursor may come from a
            // wrong clock.
            task.redefine(source.definition.clone(), source.cursor_ms.min(now_ms));
            task.fence = task.fence.max(source.fence);
            task.paused = source.paused;
            task.resumed_ms = source.resumed_ms;
            task.requested_ms = source.requested_ms;
            self.store(name.clone(), task);
        }
    }
}

/// Task names follow the rule for bucket names.
pub fn check_name(name: &str) -> Result<(), TaskError> {
    let rule = format!(
        "a task's name has 1 to {BUCKET_NAME_BYTES_MAX} of a-z 0-9 . _ - and begins with a letter or digit"
    );
    key::check_bucket_name(name).map_err(|_of_buckets| TaskError::invalid("name", rule))
}

impl Task {
    /// The running try.
    pub fn current(&self) -> Option<&Try> {
        self.run.as_ref()?.current.as_ref()
    }

    /// When a manual run was requested that has not begun yet.
    pub fn requested_ms(&self) -> Option<u64> {
        (self.requested_ms != self.served_ms).then_some(self.requested_ms)
    }

    /// The moment after which ticks are still to do.
    pub fn cursor_ms(&self, now_ms: u64) -> u64 {
        self.restored_cursor_ms(now_ms).unwrap_or(self.cursor_ms)
    }

    /// Returns the cursor that was set aside, if the clock has jumped forward to it. In that case
    /// the earlier clock was the wrong one.
    pub fn restored_cursor_ms(&self, now_ms: u64) -> Option<u64> {
        if !(self.cursor_ms + 1..=now_ms).contains(&self.set_aside_ms) {
            return None;
        }

        // A clock that reaches that time without a jump leaves no earlier tick open.
        let has_leapt = now_ms > self.set_aside_ms + self.definition.late_ms
            || self
                .definition
                .schedule
                .next(self.cursor_ms)
                .is_some_and(|next_ms| next_ms < self.set_aside_ms);
        has_leapt.then_some(self.set_aside_ms)
    }

    /// Whether the clocks went back so far that the cursor holds up a tick that should run. The
    /// task cannot know which clock was the wrong one, so it follows the present one unless its
    /// latest rows show that the next tick has run.
    pub fn must_rewind(&self, now_ms: u64) -> bool {
        let ahead_ms = self.cursor_ms.saturating_sub(now_ms);
        let is_held_up = |tick_ms| tick_ms <= self.cursor_ms && !self.has_run_lately(tick_ms);
        ahead_ms > TICK_AHEAD_MS_MAX
            || (ahead_ms > CLOCK_STEP_MS_MAX
                && self
                    .definition
                    .schedule
                    .next(now_ms)
                    .is_some_and(is_held_up))
    }

    fn has_run_lately(&self, tick_ms: u64) -> bool {
        self.run.as_ref().is_some_and(|run| run.tick_ms == tick_ms)
            || self
                .rows
                .all()
                .iter()
                .any(|row| row.last_try.is_some() && row.ticks.first_ms == tick_ms)
    }

    fn redefine(&mut self, definition: Definition, at_ms: u64) {
        if definition.schedule != self.definition.schedule {
            self.replaced
                .get_or_insert((self.definition.schedule.clone(), self.cursor_ms, at_ms));
            self.cursor_ms = self.cursor_ms.max(at_ms);
        }
        self.definition = definition;
    }

    fn change(
        &mut self,
        name: &str,
        change: TaskChange,
        latest: Option<Leader>,
    ) -> Result<(), TaskError> {
        match change {
            TaskChange::Pause => self.paused = true,
            TaskChange::Resume { at_ms } if self.paused => {
                self.paused = false;
                self.resumed_ms = at_ms;
            }
            TaskChange::Resume { .. } => {}
            TaskChange::RunNow { .. } if self.definition.is_always() => {
                return Err(TaskError::conflict(
                    name,
                    "has no schedule: it runs whenever a program is there for it",
                ));
            }
            TaskChange::RunNow { .. } if self.run.is_some() => {
                return Err(TaskError::conflict(name, "has a run under way"));
            }
            // The time is made odd, so that its idempotency key differs from that of a tick on a
            // whole second.
            TaskChange::RunNow { at_ms } => self.requested_ms = at_ms | 1,
            TaskChange::Report { fence, end }
                if self.current().is_some_and(|current| current.fence == fence) =>
            {
                self.reported = Some((fence, end.outcome));
                self.end_try(end);
            }
            TaskChange::Report { fence, end } if self.reported == Some((fence, end.outcome)) => {}
            TaskChange::Report { fence, .. } => {
                return Err(TaskError::Fenced {
                    given: fence,
                    latest: self.fence,
                });
            }
            TaskChange::Trim { copied } => self.rows.trim(copied),
            TaskChange::Decide {
                leader,
                revision,
                at_ms,
                decision,
            } => {
                let is_deposed = Some(leader) != latest && !Mutant::ObeyADeposedLeader.is_on();
                if is_deposed
                    || (revision != self.revision && !Mutant::DecideOnAnOldRevision.is_on())
                {
                    return Err(TaskError::Stale);
                }
                self.decide(decision, at_ms);
            }
        }
        Ok(())
    }

    fn decide(&mut self, decision: Decision, at_ms: u64) {
        match decision {
            Decision::Begin {
                tick_ms,
                by_hand,
                holder,
            } => {
                self.begin_run(tick_ms, by_hand, at_ms);
                self.begin_try(holder, None, at_ms);
            }
            Decision::Again { holder } => {
                let silent = self.current().map(|current| current.holder.clone());
                self.end_try(End::new(
                    LedgerOutcome::Unknown,
                    "it fell silent, and another took over",
                    at_ms,
                ));

                if self.definition.is_always() {
                    self.begin_run(at_ms, false, at_ms);
                }
                self.begin_try(holder, silent, at_ms);
            }
            Decision::Expire { note } => {
                self.end_try(End::new(LedgerOutcome::Unknown, &note, at_ms))
            }
            Decision::GiveUp => self.end_run(),
            Decision::Pass {
                ticks,
                by_hand,
                end,
            } => {
                self.advance(ticks.last_ms, by_hand);
                self.record(ticks, by_hand, None, end);
            }
            Decision::CloseSchedule { due } => {
                self.replaced = None;
                if let Some(ticks) = due {
                    self.record(
                        ticks,
                        false,
                        None,
                        End::new(LedgerOutcome::Skipped, "the schedule was changed", at_ms),
                    );
                }
            }
            Decision::Rewind => {
                let ahead = tick_text(self.cursor_ms);
                let note = format!(
                    "the last tick, {ahead}, lies in the future and is set aside: the clocks were wrong"
                );
                self.record(
                    Ticks {
                        count: 0,
                        ..Ticks::one(at_ms)
                    },
                    false,
                    None,
                    End::new(LedgerOutcome::Skipped, &note, at_ms),
                );

                self.set_aside_ms = self.cursor_ms;
                self.cursor_ms = at_ms;
                self.resumed_ms = 0;
            }
        }
    }

    fn advance(&mut self, tick_ms: u64, by_hand: bool) {
        if by_hand {
            self.served_ms = tick_ms
        } else {
            self.cursor_ms = tick_ms
        }
    }

    fn begin_run(&mut self, tick_ms: u64, by_hand: bool, at_ms: u64) {
        self.advance(tick_ms, by_hand);
        self.run = Some(Run {
            tick_ms,
            by_hand,
            current: None,
            last_try: None,
            end: End::new(LedgerOutcome::Missed, "", at_ms),
        });
    }

    fn begin_try(&mut self, holder: Holder, silent: Option<Holder>, began_ms: u64) {
        let Some(run) = &mut self.run else { return };
        self.fence += 1;
        let number = run.last_try.as_ref().map_or(1, |last| last.number + 1);
        let taken_over_from = silent.or_else(|| run.last_try.as_ref()?.taken_over_from.clone());
        run.current = Some(Try {
            holder,
            fence: self.fence,
            number,
            began_ms,
            taken_over_from,
        });
    }

    fn end_try(&mut self, end: End) {
        let Some(run) = &mut self.run else { return };
        let Some(ended) = run.current.take() else {
            return;
        };

        if end.outcome == LedgerOutcome::Missed {
            if run.last_try.is_none() {
                run.end = end;
            }
            return;
        }

        let is_last = end.outcome == LedgerOutcome::Ok
            || ended.number >= self.definition.tries
            || self.definition.is_always();
        run.last_try = Some(ended);
        run.end = end;
        if is_last {
            self.end_run();
        }
    }

    fn end_run(&mut self) {
        if let Some(run) = self.run.take() {
            self.record(Ticks::one(run.tick_ms), run.by_hand, run.last_try, run.end);
        }
    }

    fn record(&mut self, ticks: Ticks, by_hand: bool, last_try: Option<Try>, end: End) {
        // A change writes one row at most, and revisions do not repeat even after a recovery.
        self.rows.push(LedgerRow {
            number: self.revision,
            ticks,
            by_hand,
            last_try,
            end,
        });
    }
}

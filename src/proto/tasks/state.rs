//! The replicated state of scheduled tasks, and the commands that change it.
//!
//! A *tick* is a time at which a task is due, and a task's *cursor* is the last tick that was
//! handled. A *run* is the work for one tick, and has one or more *attempts*. An attempt's *holder*
//! is the node or external program that executes it, and its *fence* is its fencing token. The
//! *ledger* is the task's history.
//!
//! Commands carry precomputed ticks, so applying them needs no time zone database. Nodes thus reach
//! the same state even if their releases bundle different databases.
//!
//! Invariants:
//! - Each fencing token is issued once.
//! - Every tick up to the cursor has been recorded in the ledger, unless it belongs to the current
//!   run or to `Task::replaced_schedule`.
//! - A decision of the scheduler is applied only if it comes from the latest Raft leader and names
//!   the task's current revision.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::lives::ProgramSessions;
use crate::applied::Applied;
use crate::kv::key;
use crate::mutant::Mutant;
use crate::privacy::mark_private;
use crate::tasks::TaskError;
use crate::tasks::definition::{Definition, On};
use crate::tasks::ledger::{LedgerOutcome, LedgerRow, LedgerRows, RunResult, TaskAttempt};
use crate::tasks::program::{AttemptHolder, ProgramSession};
use crate::tasks::schedule::{Schedule, Ticks, format_tick};
use ringfort_base::id::BucketId;
use ringfort_base::limits::{BUCKET_NAME_BYTES_MAX, RUNNER_POLL_DELAY_MS_MAX};
use ringfort_base::shared::Shared;

/// The maximum number of tasks in a cluster. At the shortest interval (10 s), this many tasks start
/// 20 attempts per second, which is the scheduler's limit.
const TASKS_MAX: usize = 200;

/// The amount by which fencing tokens are raised when the latest tokens may have been lost. It
/// exceeds the number of attempts that a task makes in a thousand years.
pub const FENCE_RECOVERY_INCREMENT: u64 = 1 << 32;
/// If the clocks step back by up to this much, a task waits for them to catch up. An ordinary clock
/// correction thus repeats no tick.
pub const CLOCK_STEP_MS_MAX: u64 = 5 * 60_000;
/// If the clocks step back by more than this, a task rewinds its cursor even if that repeats ticks.
const CURSOR_AHEAD_MS_MAX: u64 = 3 * 86_400_000;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Tasks {
    pub by_name: BTreeMap<String, Shared<Task>>,
    /// Rises with every change of a task.
    pub revision: u64,
    /// The highest fencing token of any removed task. A new task starts above it.
    pub fence_floor: u64,
    /// The latest leader that announced itself.
    pub leader: Option<Leader>,
    /// The sessions that may hold locks. A session is one process of an external program. This
    /// field is serialized separately.
    #[serde(skip)]
    pub sessions: Shared<ProgramSessions>,
}

/// A leader of the cluster's Raft group. Leaders are ordered by Raft term, and then by node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Leader {
    pub term: u64,
    pub node_id: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// Distinguishes this task from a removed task of the same name.
    pub id: u64,
    pub revision: u64,
    pub definition: Definition,
    pub is_paused: bool,
    /// When the last pause ended.
    pub resumed_at_ms: u64,
    /// Only ticks after this time remain to be run.
    pub(super) cursor_ms: u64,
    /// The cursor's value before it was last rewound after a clock jump.
    cursor_before_rewind_ms: u64,
    /// Set after a schedule change: `(old schedule, cursor before the change, time of the change)`.
    /// The old schedule's ticks between those two times still need a ledger row.
    pub replaced_schedule: Option<(Schedule, u64, u64)>,
    /// When a manual run was last requested.
    requested_ms: u64,
    /// The `requested_ms` of the last manual run that was started or recorded as missed.
    handled_request_ms: u64,
    /// The fencing token of the latest attempt.
    pub fence: u64,
    /// The fencing token and outcome of the latest report from a holder. They are stored so that a
    /// retry of that report succeeds.
    last_report: Option<(u64, LedgerOutcome)>,
    pub run: Option<Run>,
    pub ledger_rows: LedgerRows,
}

/// A run in progress: the work for a tick that has no ledger row yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    pub tick_ms: u64,
    pub is_manual: bool,
    /// The running attempt, or `None` between two attempts.
    pub current_attempt: Option<TaskAttempt>,
    /// The last finished attempt, ignoring attempts that never started the work.
    pub last_attempt: Option<TaskAttempt>,
    /// The result so far. A later attempt may replace it. The final result goes into the run's
    /// ledger row.
    pub result: RunResult,
}

/// A change of the tasks.
///
/// The Raft log stores this enum by variant index, so add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskCommand {
    /// Creates or changes a task. Its next fencing token is above `fence_floor`.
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
    AnnounceLeader(Leader),
    /// Lets a program session hold locks in a register, which is a named set of locks.
    Enrol {
        session: ProgramSession,
        url: Option<String>,
        register: BucketId,
    },
    /// Frees all locks of a program session that has timed out.
    Retire {
        session: ProgramSession,
        leader: Leader,
    },
}

/// A change of one task.
///
/// The Raft log stores this enum by variant index, so add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskChange {
    Pause,
    Resume {
        at_ms: u64,
    },
    RunNow {
        at_ms: u64,
    },
    /// A holder reports the end of its attempt. [`LedgerOutcome::Missed`] means that no work began,
    /// so the attempt does not count.
    Report {
        fence: u64,
        result: RunResult,
    },
    /// Drops the ledger rows up to this row number, because they have been copied to a bucket for
    /// long-term storage.
    TrimLedger {
        last_copied_row: u64,
    },
    /// Applies a decision of the scheduler, if `leader` and the task's `revision` are still
    /// current.
    Decide {
        leader: Leader,
        revision: u64,
        at_ms: u64,
        decision: Decision,
    },
}

/// What the scheduler decides.
///
/// The Raft log stores this enum by variant index, so add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Decision {
    /// Starts the first attempt of a run.
    BeginRun {
        tick_ms: u64,
        is_manual: bool,
        holder: AttemptHolder,
    },
    /// Starts the next attempt, either as a retry or to replace an attempt whose holder timed out.
    NextAttempt { holder: AttemptHolder },
    /// Ends an attempt whose holder reported nothing.
    ExpireAttempt { note: String },
    /// Cancels a run's pending retry, and ends the run.
    AbandonRun,
    /// Writes the ledger row for ticks that will not run.
    SkipTicks {
        ticks: Ticks,
        is_manual: bool,
        result: RunResult,
    },
    /// Moves the cursor back to the present, after the clocks have stepped back.
    RewindCursor,
    /// After a schedule change, writes the ledger row for the old schedule's ticks that never ran.
    CloseSchedule { due: Option<Ticks> },
}

impl TaskChange {
    pub fn into_command(self, name: &str) -> TaskCommand {
        TaskCommand::Change {
            name: name.to_owned(),
            change: Box::new(self),
        }
    }
}

impl TaskCommand {
    /// Describes the command for the audit log, which puts the author's name before this text.
    pub fn describe(&self) -> String {
        match self {
            Self::Put {
                name, definition, ..
            } => {
                let call_suffix = definition
                    .call_without_query()
                    .map(|url| format!(", calls {}", mark_private(url)))
                    .unwrap_or_default();
                format!("sets task `{name}`: {}{call_suffix}", definition.schedule)
            }
            Self::Remove { name } => format!("removes task `{name}`"),
            Self::Change { name, change } => match **change {
                TaskChange::Pause => format!("pauses task `{name}`"),
                TaskChange::Resume { .. } => format!("resumes task `{name}`"),
                TaskChange::RunNow { .. } => format!("runs task `{name}` now"),
                TaskChange::Report { .. }
                | TaskChange::TrimLedger { .. }
                | TaskChange::Decide { .. } => {
                    format!("records a run of task `{name}`")
                }
            },
            Self::AnnounceLeader(_) => "schedules the tasks".to_owned(),
            Self::Enrol { session, .. } => format!("lets program `{}` hold ids", session.name),
            Self::Retire { session, .. } => format!("frees the ids of program `{}`", session.name),
        }
    }
}

impl Tasks {
    /// Whether this cluster has ever had a task or a session of an external program.
    pub fn was_ever_used(&self) -> bool {
        self.revision > 0 || self.leader.is_some()
    }

    pub fn find(&self, name: &str) -> Result<&Task, TaskError> {
        self.by_name
            .get(name)
            .map(|task| &**task)
            .ok_or_else(|| TaskError::NotFound(name.to_owned()))
    }

    /// The tasks whose current attempt is held by `session`.
    pub fn held_by(
        &self,
        session: &ProgramSession,
    ) -> impl Iterator<Item = (&String, &Shared<Task>)> {
        self.by_name.iter().filter(move |(_, task)| {
            task.current_attempt()
                .is_some_and(|attempt| attempt.holder.session.as_ref() == Some(session))
        })
    }

    /// Applies a command. An error leaves the state unchanged.
    pub fn apply(&mut self, command: TaskCommand) -> Result<Applied, TaskError> {
        match command {
            TaskCommand::Put {
                name,
                definition,
                fence_floor,
                at_ms,
            } => {
                let task = self.build_task(&name, *definition, fence_floor, at_ms)?;
                Ok(self.store(name, task))
            }
            TaskCommand::Remove { name } => {
                let task = self.find(&name)?;
                // Refuse to remove a continuous task while it runs. A new task of the same name
                // could otherwise start before the old holder has stopped.
                if task.definition.runs_continuously() && task.run.is_some() {
                    return Err(TaskError::conflict(
                        &name,
                        "is running; pause it first, which stops its command",
                    ));
                }

                self.remove(&name);
                Ok(Applied::Removed)
            }
            TaskCommand::Change { name, change } => {
                let mut task = self.find(&name)?.clone();
                task.apply_change(&name, *change, self.leader)?;
                Ok(self.store(name, task))
            }
            TaskCommand::AnnounceLeader(leader) if Some(leader) > self.leader => {
                self.leader = Some(leader);
                Ok(Applied::Changed)
            }
            TaskCommand::AnnounceLeader(_) => Ok(Applied::Unchanged),
            TaskCommand::Enrol {
                session,
                url,
                register,
            } => self
                .sessions
                .enrol(session, url, register)
                .map(|()| Applied::Changed),
            TaskCommand::Retire { leader, .. } if Some(leader) != self.leader => {
                Err(TaskError::StaleDecision)
            }
            TaskCommand::Retire { session, .. } => {
                self.sessions.retire(&session);
                Ok(Applied::Changed)
            }
        }
    }

    /// Requests a manual run. If a run is in progress, the new run waits, whereas
    /// [`TaskChange::RunNow`] would be refused.
    pub(crate) fn queue_run(&mut self, name: &str, at_ms: u64) -> Result<Applied, TaskError> {
        let mut task = self.find(name)?.clone();
        // Make the request time odd, so that it never equals a tick, which is a whole second. The
        // time must also differ from `handled_request_ms`, or this request would count as handled.
        task.requested_ms = if at_ms | 1 == task.handled_request_ms {
            task.handled_request_ms + 2
        } else {
            at_ms | 1
        };

        Ok(self.store(name.to_owned(), task))
    }

    /// Ends the current attempt. With `is_last_attempt` it also ends the run, even if attempts
    /// remain.
    pub(crate) fn report_result(
        &mut self,
        name: &str,
        fence: u64,
        result: RunResult,
        is_last_attempt: bool,
    ) -> Result<(), TaskError> {
        let mut task = self.find(name)?.clone();
        if task
            .current_attempt()
            .is_none_or(|attempt| attempt.fence != fence)
        {
            return Err(TaskError::Fenced {
                given: fence,
                latest: task.fence,
            });
        }

        task.apply_change(name, TaskChange::Report { fence, result }, self.leader)?;
        if is_last_attempt {
            task.end_run();
        }
        self.store(name.to_owned(), task);
        Ok(())
    }

    fn build_task(
        &self,
        name: &str,
        definition: Definition,
        fence_floor: u64,
        at_ms: u64,
    ) -> Result<Task, TaskError> {
        if let Ok(existing_task) = self.find(name) {
            if (
                existing_task.definition.runs_on,
                existing_task.definition.runs_continuously(),
            ) != (definition.runs_on, definition.runs_continuously())
            {
                return Err(TaskError::conflict(
                    name,
                    "exists, and cannot change `on` or `always`; remove it, or use another name",
                ));
            }

            let mut task = existing_task.clone();
            task.redefine(definition, at_ms);
            task.fence = task.fence.max(fence_floor);
            return Ok(task);
        }

        check_name(name)?;
        if self.by_name.len() >= TASKS_MAX {
            return Err(TaskError::LimitReached {
                what: "tasks".to_owned(),
                max: TASKS_MAX,
            });
        }

        Ok(Task {
            id: self.revision + 1,
            revision: 0,
            definition,
            is_paused: false,
            resumed_at_ms: 0,
            cursor_ms: at_ms,
            cursor_before_rewind_ms: 0,
            replaced_schedule: None,
            requested_ms: 0,
            handled_request_ms: 0,
            fence: self.fence_floor.max(fence_floor),
            last_report: None,
            run: None,
            ledger_rows: LedgerRows::default(),
        })
    }

    /// Stores `task` under a new revision, unless it is unchanged.
    fn store(&mut self, name: String, task: Task) -> Applied {
        if self.find(&name) == Ok(&task) {
            return Applied::Unchanged;
        }

        self.revision += 1;
        let previous_task = self.by_name.insert(
            name,
            Task {
                revision: self.revision,
                ..task
            }
            .into(),
        );
        if previous_task.is_some() {
            Applied::Changed
        } else {
            Applied::Created
        }
    }

    fn remove(&mut self, name: &str) {
        self.fence_floor = self
            .fence_floor
            .max(self.by_name.remove(name).map_or(0, |task| task.fence));
        self.revision += 1;
    }

    /// Raises all fencing tokens and revisions above any that may have been issued in lost Raft log
    /// entries. It is called when the cluster recovers from losing a majority of its Raft voters.
    pub fn raise_tokens_after_recovery(&mut self) {
        if self.was_ever_used() {
            for task in self.by_name.values_mut() {
                task.fence += FENCE_RECOVERY_INCREMENT;
                task.revision += FENCE_RECOVERY_INCREMENT;
            }
            self.fence_floor += FENCE_RECOVERY_INCREMENT;
            self.revision += FENCE_RECOVERY_INCREMENT;
            self.leader = None;
        }
    }

    /// Updates `self`, a node's local task state, from the replicated `cluster_tasks`. The local
    /// state holds only the tasks that run on every node ([`On::Each`]).
    pub fn sync_from_cluster(&mut self, cluster_tasks: &Self, now_ms: u64) {
        let removed_tasks = self.by_name.iter().filter(|(name, task)| {
            cluster_tasks
                .by_name
                .get(*name)
                .is_none_or(|cluster_task| cluster_task.id != task.id)
        });
        for name in removed_tasks
            .map(|(name, _)| name.clone())
            .collect::<Vec<_>>()
        {
            self.remove(&name);
        }

        // A node does not run the ticks that were due before it knew of the task.
        let first_seen_ms = now_ms.saturating_sub(RUNNER_POLL_DELAY_MS_MAX);
        for (name, cluster_task) in cluster_tasks
            .by_name
            .iter()
            .filter(|(_, task)| task.definition.runs_on == On::Each)
        {
            let mut task = self.find(name).cloned().unwrap_or_else(|_not_found| Task {
                cursor_ms: cluster_task.cursor_ms.max(first_seen_ms),
                handled_request_ms: cluster_task.requested_ms.min(first_seen_ms),
                fence: self.fence_floor,
                replaced_schedule: None,
                ..Task::clone(cluster_task)
            });

            // `cluster_task.cursor_ms` may have been set by a clock that was ahead, and it is never
            // rewound. So cap it at the current time.
            task.redefine(
                cluster_task.definition.clone(),
                cluster_task.cursor_ms.min(now_ms),
            );
            task.fence = task.fence.max(cluster_task.fence);
            task.is_paused = cluster_task.is_paused;
            task.resumed_at_ms = cluster_task.resumed_at_ms;
            task.requested_ms = cluster_task.requested_ms;
            self.store(name.clone(), task);
        }
    }
}

/// Task names follow the rule for bucket names.
pub fn check_name(name: &str) -> Result<(), TaskError> {
    let rule_text = format!(
        "a task's name has 1 to {BUCKET_NAME_BYTES_MAX} of a-z 0-9 . _ - and begins with a letter or digit"
    );
    key::check_bucket_name(name).map_err(|_bucket_name_error| TaskError::invalid("name", rule_text))
}

impl Task {
    /// The running attempt.
    pub fn current_attempt(&self) -> Option<&TaskAttempt> {
        self.run.as_ref()?.current_attempt.as_ref()
    }

    /// The request time of a manual run that has not begun yet.
    pub fn pending_manual_run_ms(&self) -> Option<u64> {
        (self.requested_ms != self.handled_request_ms).then_some(self.requested_ms)
    }

    /// The effective cursor: only ticks after this time remain to be run.
    pub fn effective_cursor_ms(&self, now_ms: u64) -> u64 {
        self.restored_cursor_ms(now_ms).unwrap_or(self.cursor_ms)
    }

    /// Returns the cursor from before the last rewind, if that rewind must be undone. This is the
    /// case once the clock has jumped forward past the old cursor, which shows that the clock was
    /// wrong at the rewind.
    pub fn restored_cursor_ms(&self, now_ms: u64) -> Option<u64> {
        if !(self.cursor_ms + 1..=now_ms).contains(&self.cursor_before_rewind_ms) {
            return None;
        }

        // Assume a jump if the clock is past the old cursor by more than the allowed start delay,
        // or if a tick before the old cursor is still unhandled. Had the clock advanced gradually,
        // the task would have handled that tick.
        let has_clock_jumped = now_ms
            > self.cursor_before_rewind_ms + self.definition.start_delay_ms_max
            || self
                .definition
                .schedule
                .next_tick_after(self.cursor_ms)
                .is_some_and(|next_ms| next_ms < self.cursor_before_rewind_ms);
        has_clock_jumped.then_some(self.cursor_before_rewind_ms)
    }

    /// Whether the cursor must move back to the present, because the clocks have stepped back. Left
    /// in the future, the cursor would make upcoming ticks count as already handled.
    ///
    /// The task cannot know whether the old or the new time is right, so the size of the step
    /// decides.
    /// - Up to `CLOCK_STEP_MS_MAX`: never rewind.
    /// - Above `CURSOR_AHEAD_MS_MAX`: always rewind.
    /// - In between: rewind only if the next tick would otherwise be skipped without ever running.
    ///   The current run and the recent ledger rows show whether it has run.
    pub fn must_rewind(&self, now_ms: u64) -> bool {
        let ahead_ms = self.cursor_ms.saturating_sub(now_ms);
        let would_be_skipped =
            |tick_ms| tick_ms <= self.cursor_ms && !self.has_run_recently(tick_ms);
        ahead_ms > CURSOR_AHEAD_MS_MAX
            || (ahead_ms > CLOCK_STEP_MS_MAX
                && self
                    .definition
                    .schedule
                    .next_tick_after(now_ms)
                    .is_some_and(would_be_skipped))
    }

    fn has_run_recently(&self, tick_ms: u64) -> bool {
        self.run.as_ref().is_some_and(|run| run.tick_ms == tick_ms)
            || self
                .ledger_rows
                .as_slice()
                .iter()
                .any(|row| row.last_attempt.is_some() && row.ticks.first_ms == tick_ms)
    }

    fn redefine(&mut self, definition: Definition, at_ms: u64) {
        if definition.schedule != self.definition.schedule {
            self.replaced_schedule.get_or_insert((
                self.definition.schedule.clone(),
                self.cursor_ms,
                at_ms,
            ));
            self.cursor_ms = self.cursor_ms.max(at_ms);
        }
        self.definition = definition;
    }

    fn apply_change(
        &mut self,
        name: &str,
        change: TaskChange,
        latest_leader: Option<Leader>,
    ) -> Result<(), TaskError> {
        match change {
            TaskChange::Pause => self.is_paused = true,
            TaskChange::Resume { at_ms } if self.is_paused => {
                self.is_paused = false;
                self.resumed_at_ms = at_ms;
            }
            TaskChange::Resume { .. } => {}
            TaskChange::RunNow { .. } if self.definition.runs_continuously() => {
                return Err(TaskError::conflict(
                    name,
                    "has no schedule: it runs whenever a program is there for it",
                ));
            }
            TaskChange::RunNow { .. } if self.run.is_some() => {
                return Err(TaskError::conflict(name, "has a run under way"));
            }
            // A run's idempotency key is derived from its time, so a manual run must not have the
            // same time as a tick. Ticks are whole seconds, so make the request time an odd number
            // of milliseconds.
            TaskChange::RunNow { at_ms } => self.requested_ms = at_ms | 1,
            TaskChange::Report { fence, result }
                if self
                    .current_attempt()
                    .is_some_and(|attempt| attempt.fence == fence) =>
            {
                self.last_report = Some((fence, result.outcome));
                self.end_attempt(result);
            }
            TaskChange::Report { fence, result }
                if self.last_report == Some((fence, result.outcome)) => {}
            TaskChange::Report { fence, .. } => {
                return Err(TaskError::Fenced {
                    given: fence,
                    latest: self.fence,
                });
            }
            TaskChange::TrimLedger { last_copied_row } => self.ledger_rows.trim(last_copied_row),
            TaskChange::Decide {
                leader,
                revision,
                at_ms,
                decision,
            } => {
                let is_leader_deposed =
                    Some(leader) != latest_leader && !Mutant::ObeyADeposedLeader.is_on();
                if is_leader_deposed
                    || (revision != self.revision && !Mutant::DecideOnAnOldRevision.is_on())
                {
                    return Err(TaskError::StaleDecision);
                }
                self.apply_decision(decision, at_ms);
            }
        }
        Ok(())
    }

    fn apply_decision(&mut self, decision: Decision, at_ms: u64) {
        match decision {
            Decision::BeginRun {
                tick_ms,
                is_manual,
                holder,
            } => {
                self.begin_run(tick_ms, is_manual, at_ms);
                self.begin_attempt(holder, None, at_ms);
            }
            Decision::NextAttempt { holder } => {
                let timed_out_holder = self.current_attempt().map(|attempt| attempt.holder.clone());
                self.end_attempt(RunResult::new(
                    LedgerOutcome::Unknown,
                    "it fell silent, and another took over",
                    at_ms,
                ));

                if self.definition.runs_continuously() {
                    self.begin_run(at_ms, false, at_ms);
                }
                self.begin_attempt(holder, timed_out_holder, at_ms);
            }
            Decision::ExpireAttempt { note } => {
                self.end_attempt(RunResult::new(LedgerOutcome::Unknown, &note, at_ms))
            }
            Decision::AbandonRun => self.end_run(),
            Decision::SkipTicks {
                ticks,
                is_manual,
                result,
            } => {
                self.mark_tick_handled(ticks.last_ms, is_manual);
                self.push_ledger_row(ticks, is_manual, None, result);
            }
            Decision::CloseSchedule { due } => {
                self.replaced_schedule = None;
                if let Some(ticks) = due {
                    self.push_ledger_row(
                        ticks,
                        false,
                        None,
                        RunResult::new(LedgerOutcome::Skipped, "the schedule was changed", at_ms),
                    );
                }
            }
            Decision::RewindCursor => {
                let cursor_text = format_tick(self.cursor_ms);
                let note = format!(
                    "the last tick, {cursor_text}, lies in the future and is set aside: the clocks were wrong"
                );
                self.push_ledger_row(
                    Ticks {
                        count: 0,
                        ..Ticks::single(at_ms)
                    },
                    false,
                    None,
                    RunResult::new(LedgerOutcome::Skipped, &note, at_ms),
                );

                self.cursor_before_rewind_ms = self.cursor_ms;
                self.cursor_ms = at_ms;
                self.resumed_at_ms = 0;
            }
        }
    }

    fn mark_tick_handled(&mut self, tick_ms: u64, is_manual: bool) {
        if is_manual {
            self.handled_request_ms = tick_ms
        } else {
            self.cursor_ms = tick_ms
        }
    }

    fn begin_run(&mut self, tick_ms: u64, is_manual: bool, at_ms: u64) {
        self.mark_tick_handled(tick_ms, is_manual);
        self.run = Some(Run {
            tick_ms,
            is_manual,
            current_attempt: None,
            last_attempt: None,
            result: RunResult::new(LedgerOutcome::Missed, "", at_ms),
        });
    }

    fn begin_attempt(
        &mut self,
        holder: AttemptHolder,
        timed_out_holder: Option<AttemptHolder>,
        began_ms: u64,
    ) {
        let Some(run) = &mut self.run else { return };
        self.fence += 1;
        let attempt_number = run
            .last_attempt
            .as_ref()
            .map_or(1, |last_attempt| last_attempt.number + 1);
        let taken_over_from =
            timed_out_holder.or_else(|| run.last_attempt.as_ref()?.taken_over_from.clone());
        run.current_attempt = Some(TaskAttempt {
            holder,
            fence: self.fence,
            number: attempt_number,
            began_ms,
            taken_over_from,
        });
    }

    fn end_attempt(&mut self, result: RunResult) {
        let Some(run) = &mut self.run else { return };
        let Some(ended_attempt) = run.current_attempt.take() else {
            return;
        };

        if result.outcome == LedgerOutcome::Missed {
            if run.last_attempt.is_none() {
                run.result = result;
            }
            return;
        }

        let is_last_attempt = result.outcome == LedgerOutcome::Ok
            || ended_attempt.number >= self.definition.attempts_max
            || self.definition.runs_continuously();
        run.last_attempt = Some(ended_attempt);
        run.result = result;
        if is_last_attempt {
            self.end_run();
        }
    }

    fn end_run(&mut self) {
        if let Some(run) = self.run.take() {
            self.push_ledger_row(
                Ticks::single(run.tick_ms),
                run.is_manual,
                run.last_attempt,
                run.result,
            );
        }
    }

    fn push_ledger_row(
        &mut self,
        ticks: Ticks,
        is_manual: bool,
        last_attempt: Option<TaskAttempt>,
        result: RunResult,
    ) {
        // Use the revision as the row number. It is unique, because each change writes at most one
        // row, and revisions never repeat, even after a disaster recovery.
        self.ledger_rows.push(LedgerRow {
            sequence_number: self.revision,
            ticks,
            is_manual,
            last_attempt,
            result,
        });
    }
}

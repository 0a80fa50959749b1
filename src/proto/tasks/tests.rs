//! Tests the scheduling of tasks under one kind of failure at a time, and the serialization of
//! tasks. `tests/sim/tasks.rs` tests combinations of failures.
//!
//! A *tick* is a time at which a task is due. A *program* is a worker process, which leases one
//! attempt of the task and runs it. Each attempt has a fencing token (`fence`).

use serde_json::{Value, json};

use super::TaskError;
use super::definition::{Document, On};
use super::ledger::{LEDGER_BUCKET, LedgerOutcome, LedgerRow, RunResult};
use super::program::{AttemptHolder, Program, ProgramSession};
use super::schedule::Ticks;
use super::scheduler::{LeaderClocks, Lease, Scheduler, SchedulerStep, TaskRequest, TaskResponse};
use super::state::{
    Decision, FENCE_RECOVERY_INCREMENT, Leader, Task, TaskChange, TaskCommand, Tasks,
};
use crate::control::layout::tests::three_node_cluster;
use crate::control::{Command, State};
use ringfort_base::codec;

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 1440 * MINUTE_MS;
const YEAR_MS: u64 = 365 * DAY_MS;
const START_MS: u64 = 56 * YEAR_MS;

fn put_command(name: &str, document: Value) -> TaskCommand {
    let definition = Box::new(
        serde_json::from_value::<Document>(document)
            .unwrap()
            .parse()
            .unwrap(),
    );
    TaskCommand::Put {
        name: name.to_owned(),
        definition,
        fence_floor: 0,
        at_ms: START_MS,
    }
}

fn attempt_holder(program_name: &str) -> AttemptHolder {
    AttemptHolder {
        node_name: "n1".to_owned(),
        session: Some(ProgramSession::new(program_name, 10_000, 1).unwrap()),
        poll_id: 0,
    }
}

/// A Raft leader that schedules one task, named `t`. Its commands are committed at once.
struct TestLeader {
    tasks: Tasks,
    scheduler: Scheduler,
    clocks: LeaderClocks,
}

impl TestLeader {
    fn new(document: Value) -> Self {
        let mut tasks = Tasks::default();
        tasks.apply(put_command("t", document)).unwrap();
        let scheduler = Scheduler::new(Leader::default(), On::One, &tasks);
        Self {
            tasks,
            scheduler,
            clocks: LeaderClocks {
                monotonic_ms: 0,
                wall_ms: START_MS,
                confirmation_age_ms: 0,
            },
        }
    }

    fn task(&self) -> &Task {
        &self.tasks.by_name["t"]
    }

    fn set_clock(&mut self, wall_ms: u64) {
        self.clocks.wall_ms = wall_ms;
        while let Some(command) = self.scheduler.poll(&self.tasks, self.clocks).pop() {
            self.tasks.apply(command).unwrap();
        }
    }

    fn advance_secs(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.clocks.monotonic_ms += 1000;
            self.set_clock(self.clocks.wall_ms + 1000);
        }
    }

    fn send(&mut self, request: TaskRequest) -> TaskResponse {
        match self.scheduler.handle(&self.tasks, request, self.clocks) {
            SchedulerStep::Respond(response) => response,
            SchedulerStep::Propose {
                command,
                next_request,
            } => {
                self.tasks.apply(command).unwrap();
                self.send(next_request)
            }
        }
    }

    fn take_attempt_of(&mut self, task_name: &str, program_name: &str) -> Option<Lease> {
        let response = self.send(TaskRequest::TakeAttempt {
            name: task_name.to_owned(),
            holder: attempt_holder(program_name),
            is_repeated: false,
        });
        if let TaskResponse::Lease(lease) = response {
            Some(lease)
        } else {
            None
        }
    }

    fn take_attempt(&mut self, program_name: &str) -> Option<Lease> {
        self.take_attempt_of("t", program_name)
    }

    fn report_success(&mut self, fence: u64) -> Result<(), TaskError> {
        let result = RunResult::new(LedgerOutcome::Ok, "", self.clocks.wall_ms);
        self.tasks
            .apply(TaskChange::Report { fence, result }.into_command("t"))
            .map(drop)
    }

    /// Sets the clock to `wall_ms`, and completes the run that is due, if any. Returns that run's
    /// tick (scheduled time).
    fn run_due_task_at(&mut self, wall_ms: u64) -> Option<u64> {
        self.set_clock(wall_ms);
        let lease = self.take_attempt("a")?;
        self.report_success(lease.fence).unwrap();
        Some(lease.tick_ms)
    }

    /// The outcome and the number of ticks of each row in the task's ledger (its run history).
    fn ledger_summary(&self) -> Vec<(&'static str, u64)> {
        self.task()
            .ledger_rows
            .as_slice()
            .iter()
            .map(|row| (row.result.outcome.name(), row.ticks.count))
            .collect()
    }
}

#[test]
fn after_downtime_only_the_latest_tick_runs_unless_it_is_too_late() {
    for (schedule_field, schedule) in [("every", "10m"), ("cron", "*/10 * * * *")] {
        let mut leader = TestLeader::new(json!({ schedule_field: schedule }));
        assert_eq!(
            leader.run_due_task_at(START_MS + 245 * MINUTE_MS),
            Some(START_MS + 240 * MINUTE_MS)
        );
        assert_eq!(leader.ledger_summary(), [("missed", 23), ("ok", 1)]);
        let mut leader = TestLeader::new(json!({ schedule_field: schedule, "late": "4m" }));
        assert_eq!(
            (
                leader.run_due_task_at(START_MS + 245 * MINUTE_MS),
                leader.ledger_summary()
            ),
            (None, vec![("missed", 24)])
        );
    }
}

#[test]
fn run_interrupted_by_a_long_outage_is_abandoned_for_the_latest_tick() {
    let mut leader = TestLeader::new(json!({ "every": "1h" }));
    leader.set_clock(START_MS + 60 * MINUTE_MS);
    leader.take_attempt("a").unwrap();
    leader.set_clock(START_MS + 300 * MINUTE_MS);
    leader.advance_secs(10);
    assert_eq!(
        leader.take_attempt("b").unwrap().tick_ms,
        START_MS + 300 * MINUTE_MS
    );
    assert_eq!(leader.ledger_summary(), [("unknown", 1), ("missed", 3)]);
}

#[test]
fn a_backward_clock_step_repeats_no_tick() {
    let mut leader = TestLeader::new(json!({ "every": "10m" }));
    assert!(leader.run_due_task_at(START_MS + 10 * MINUTE_MS).is_some());
    for step_back_ms in [MINUTE_MS, 1440 * MINUTE_MS, 26 * YEAR_MS] {
        assert_eq!(leader.run_due_task_at(START_MS - step_back_ms), None);
        assert_eq!(
            leader.run_due_task_at(START_MS + 11 * MINUTE_MS),
            None,
            "{step_back_ms}"
        );
    }
    assert_eq!(
        leader.run_due_task_at(START_MS + 20 * MINUTE_MS),
        Some(START_MS + 20 * MINUTE_MS)
    );
}

#[test]
fn every_tick_runs_on_time_after_a_start_with_a_clock_that_was_ahead() {
    for (every, interval_ms) in [("10m", 10 * MINUTE_MS), ("1d", DAY_MS), ("7d", 7 * DAY_MS)] {
        for ahead_ms in [
            3 * 60 * MINUTE_MS,
            DAY_MS + 120 * MINUTE_MS,
            2 * DAY_MS,
            YEAR_MS,
        ] {
            let mut leader = TestLeader::new(json!({ "every": every }));
            leader.run_due_task_at(START_MS + ahead_ms);
            assert_eq!(leader.run_due_task_at(START_MS + MINUTE_MS), None);
            for tick_ms in (1..400).map(|tick_number| START_MS + tick_number * interval_ms) {
                leader.advance_secs(1);
                assert_eq!(
                    leader.run_due_task_at(tick_ms),
                    Some(tick_ms),
                    "every {every}, {ahead_ms} ms ahead"
                );
            }
        }
    }
}

#[test]
fn a_task_runs_while_the_clock_is_behind_and_misses_no_tick_after_its_correction() {
    for behind_ms in [3 * 60 * MINUTE_MS, 2 * DAY_MS, YEAR_MS] {
        let mut leader = TestLeader::new(json!({ "every": "10m" }));
        let wrong_time_ms = START_MS - behind_ms;
        let times_ms = [
            START_MS + 10 * MINUTE_MS,
            wrong_time_ms - MINUTE_MS,
            wrong_time_ms,
            START_MS + 15 * MINUTE_MS,
            START_MS + 20 * MINUTE_MS,
        ];
        assert_eq!(
            times_ms.map(|at_ms| leader.run_due_task_at(at_ms) == Some(at_ms)),
            [true, false, true, false, true]
        );
        assert_eq!(
            leader.ledger_summary(),
            [
                ("ok", 1),
                ("skipped", 0),
                ("ok", 1),
                ("skipped", 0),
                ("ok", 1)
            ]
        );
    }
}

#[test]
fn a_nightly_tick_is_not_repeated_after_a_backward_clock_step() {
    let mut leader = TestLeader::new(json!({ "cron": "0 2 * * *" }));
    let tick_ms = START_MS + 120 * MINUTE_MS;
    assert_eq!(
        [tick_ms, START_MS, tick_ms, tick_ms + DAY_MS].map(|at_ms| leader.run_due_task_at(at_ms)),
        [Some(tick_ms), None, None, Some(tick_ms + DAY_MS)]
    );
}

#[test]
fn the_schedule_is_rewound_after_the_clock_was_ten_years_ahead() {
    let mut leader = TestLeader::new(json!({ "cron": "0 0 * * *" }));
    assert!(leader.run_due_task_at(START_MS + 10 * YEAR_MS).is_some());
    assert_eq!(leader.run_due_task_at(START_MS + MINUTE_MS), None);
    assert_eq!(
        leader.run_due_task_at(START_MS + 1440 * MINUTE_MS),
        Some(START_MS + 1440 * MINUTE_MS)
    );
    assert_eq!(
        leader.ledger_summary(),
        [("missed", 3649), ("ok", 1), ("skipped", 0), ("ok", 1)]
    );
}

#[test]
fn timed_out_holder_keeps_its_attempt_until_another_program_takes_over() {
    for has_takeover in [false, true] {
        let mut leader = TestLeader::new(json!({ "every": "10m" }));
        leader.advance_secs(600);
        assert_eq!(leader.take_attempt("a").unwrap().valid_for_ms, 9000);
        leader.advance_secs(9);
        assert_eq!(leader.take_attempt("b"), None);
        leader.advance_secs(1);
        if has_takeover {
            assert_eq!(
                leader
                    .take_attempt("b")
                    .map(|lease| (lease.fence, lease.attempt_number)),
                Some((2, 2))
            );
            assert_eq!(
                leader.report_success(1),
                Err(TaskError::Fenced {
                    given: 1,
                    latest: 2
                })
            );
        } else {
            assert_eq!(
                (
                    leader.report_success(1),
                    leader.report_success(1),
                    leader.ledger_summary()
                ),
                (Ok(()), Ok(()), vec![("ok", 1)])
            );
        }
    }
}

#[test]
fn paused_leader_restarts_timeouts_and_a_timed_out_last_attempt_ends_as_unknown() {
    let mut leader = TestLeader::new(json!({ "every": "10m", "tries": 1 }));
    leader.advance_secs(600);
    leader.take_attempt("a").unwrap();
    leader.clocks.monotonic_ms += 30_000;
    leader.advance_secs(10);
    assert_eq!(leader.ledger_summary(), []);
    leader.advance_secs(1);
    assert_eq!(
        (leader.take_attempt("b"), leader.ledger_summary()),
        (None, vec![("unknown", 1)])
    );
}

#[test]
fn overlapping_tick_is_skipped_or_waits_and_paused_ticks_share_one_ledger_row() {
    for (overlap, expected_tick_ms) in [("skip", None), ("wait", Some(START_MS + 2 * MINUTE_MS))] {
        let mut leader = TestLeader::new(json!({ "every": "1m", "overlap": overlap }));
        leader.advance_secs(60);
        leader.take_attempt("a").unwrap();
        leader.advance_secs(61);
        leader.report_success(1).unwrap();
        assert_eq!(
            leader.run_due_task_at(leader.clocks.wall_ms),
            expected_tick_ms
        );
        leader
            .tasks
            .apply(TaskChange::Pause.into_command("t"))
            .unwrap();
        assert_eq!(leader.run_due_task_at(START_MS + 9 * MINUTE_MS), None);
        let at_ms = leader.clocks.wall_ms;
        leader
            .tasks
            .apply(TaskChange::Resume { at_ms }.into_command("t"))
            .unwrap();
        assert_eq!(
            (
                leader.run_due_task_at(leader.clocks.wall_ms),
                &leader.ledger_summary()[2..]
            ),
            (None, &[("skipped", 7)][..])
        );
    }
}

#[test]
fn repeated_take_gets_the_same_attempt_and_a_paused_task_is_not_retried() {
    let mut leader = TestLeader::new(json!({ "every": "1m" }));
    leader.advance_secs(60);
    assert_eq!(
        leader.take_attempt("a").unwrap(),
        leader.take_attempt("a").unwrap()
    );
    leader
        .tasks
        .apply(TaskChange::Pause.into_command("t"))
        .unwrap();
    leader.advance_secs(10);
    assert_eq!(
        (leader.take_attempt("b"), leader.ledger_summary()),
        (None, vec![("unknown", 1)])
    );
}

#[test]
fn redefinition_records_pending_ticks_and_may_raise_the_fencing_token() {
    let mut leader = TestLeader::new(json!({ "every": "1m" }));
    leader.advance_secs(61);
    let TaskCommand::Put {
        name, definition, ..
    } = put_command("t", json!({ "every": "1h" }))
    else {
        panic!()
    };
    leader
        .tasks
        .apply(TaskCommand::Put {
            name,
            definition,
            fence_floor: 70,
            at_ms: leader.clocks.wall_ms,
        })
        .unwrap();
    leader.run_due_task_at(START_MS + 60 * MINUTE_MS).unwrap();
    assert_eq!(
        (leader.ledger_summary(), leader.task().fence),
        (vec![("skipped", 1), ("ok", 1)], 71)
    );
}

#[test]
fn program_name_belongs_to_one_session_until_it_times_out_even_across_elections() {
    let is_heartbeat_accepted = |leader: &mut TestLeader, session_id, is_new| {
        let program = Program {
            session: ProgramSession::new("p", 10_000, session_id).unwrap(),
            node_name: "n1".to_owned(),
            url: None,
        };
        matches!(
            leader.send(TaskRequest::ProgramHeartbeat { program, is_new }),
            TaskResponse::HeartbeatAccepted { .. }
        )
    };
    let mut leader = TestLeader::new(json!({ "always": true }));
    assert!(is_heartbeat_accepted(&mut leader, 1, true));
    assert!(!is_heartbeat_accepted(&mut leader, 2, true));
    leader.scheduler = Scheduler::new(
        Leader {
            term: 2,
            node_id: 2,
        },
        On::One,
        &leader.tasks,
    );
    assert!(!is_heartbeat_accepted(&mut leader, 2, true));
    assert!(is_heartbeat_accepted(&mut leader, 1, false));
    leader.advance_secs(10);
    assert!(is_heartbeat_accepted(&mut leader, 2, true));
    assert!(!is_heartbeat_accepted(&mut leader, 1, false));
}

#[test]
fn limits_apply_to_number_of_tasks_and_start_rate_and_pending_ledger_rows() {
    let mut leader = TestLeader::new(json!({ "every": "10m" }));
    for tick_number in 1..=100 {
        leader.advance_secs(1);
        leader
            .run_due_task_at(START_MS + tick_number * 10 * MINUTE_MS)
            .unwrap();
    }
    assert_eq!(
        (
            leader.ledger_summary().len(),
            leader
                .ledger_summary()
                .iter()
                .map(|(_, tick_count)| tick_count)
                .sum()
        ),
        (56, 100)
    );
    let created_count = (0..300)
        .filter(|task_number| {
            leader
                .tasks
                .apply(put_command(
                    &task_number.to_string(),
                    json!({ "always": true }),
                ))
                .is_ok()
        })
        .count();
    leader.advance_secs(1);
    assert_eq!(
        (
            created_count,
            (0..created_count)
                .filter_map(|task_number| leader.take_attempt_of(&task_number.to_string(), "a"))
                .count()
        ),
        (199, 20)
    );
}

#[test]
fn fencing_tokens_keep_rising_across_removal_and_recovery() {
    let mut leader = TestLeader::new(json!({ "always": true }));
    let remove_command = || TaskCommand::Remove {
        name: "t".to_owned(),
    };
    leader.take_attempt("a").unwrap();
    assert!(leader.tasks.apply(remove_command()).is_err());
    leader.report_success(1).unwrap();
    leader
        .tasks
        .apply(remove_command())
        .and_then(|_| {
            leader
                .tasks
                .apply(put_command("t", json!({ "always": true })))
        })
        .unwrap();
    assert_eq!(leader.take_attempt("a").unwrap().fence, 2);
    leader.tasks.raise_tokens_after_recovery();
    leader.advance_secs(11);
    assert_eq!(
        leader.take_attempt("b").unwrap().fence,
        FENCE_RECOVERY_INCREMENT + 3
    );
    let mut recovered_state = State::default();
    recovered_state.skip_lost_ids(0);
    recovered_state
        .apply(Command::Bootstrap(
            three_node_cluster().cluster_identity.unwrap(),
        ))
        .unwrap();
    recovered_state
        .apply(Command::Task(put_command("t", json!({ "always": true }))))
        .unwrap();
    assert_eq!(
        recovered_state.tasks.by_name["t"].fence,
        FENCE_RECOVERY_INCREMENT
    );
}

#[test]
fn state_with_tasks_round_trips_with_or_without_a_newest_release() {
    let mut state = three_node_cluster();
    let command = Command::Task(put_command("t", json!({ "always": true })));
    state.apply(command).unwrap();
    assert!(state.buckets.contains_key(LEDGER_BUCKET));
    for newest_release in ["", "1.3.0"] {
        state.upgrade.newest_release = newest_release.to_owned();
        assert_eq!(
            postcard::from_bytes::<State>(&postcard::to_vec(&state).unwrap()).unwrap(),
            state
        );
    }
}

#[test]
fn serialization_matches_the_golden_file() {
    let leader = Leader {
        term: 3,
        node_id: 2,
    };
    let run_result = |outcome| RunResult::new(outcome, "note", 9);
    let decide_command = |revision, decision| {
        TaskChange::Decide {
            leader,
            revision,
            at_ms: 8,
            decision,
        }
        .into_command("t")
    };
    let begin_run_decision = |tick_ms, is_manual| Decision::BeginRun {
        tick_ms,
        is_manual,
        holder: attempt_holder("a"),
    };
    let commands = vec![
        put_command(
            "t",
            json!({ "cron": "0 2 * * *", "zone": "Europe/Stockholm", "overlap": "wait" }),
        ),
        TaskCommand::AnnounceLeader(leader),
        decide_command(1, begin_run_decision(5, false)),
        decide_command(
            2,
            Decision::NextAttempt {
                holder: attempt_holder("b"),
            },
        ),
        decide_command(
            3,
            Decision::ExpireAttempt {
                note: "late".to_owned(),
            },
        ),
        decide_command(4, Decision::AbandonRun),
        decide_command(
            5,
            Decision::SkipTicks {
                ticks: Ticks::single(6),
                is_manual: false,
                result: run_result(LedgerOutcome::Missed),
            },
        ),
        decide_command(6, Decision::RewindCursor),
        TaskChange::RunNow { at_ms: 7 }.into_command("t"),
        decide_command(8, begin_run_decision(7, true)),
        TaskChange::Report {
            fence: 3,
            result: run_result(LedgerOutcome::Failed),
        }
        .into_command("t"),
        TaskChange::Pause.into_command("t"),
        TaskChange::Resume { at_ms: 4 }.into_command("t"),
        TaskChange::TrimLedger { last_copied_row: 1 }.into_command("t"),
        put_command("t", json!({ "every": "1h" })),
        decide_command(13, Decision::CloseSchedule { due: None }),
        put_command("t", json!({ "cron": "@daily" })),
        put_command(
            "e",
            json!({ "every": "10s", "on": "each", "call": "http://localhost" }),
        ),
        put_command("a", json!({ "always": true })),
        TaskCommand::Remove {
            name: "a".to_owned(),
        },
    ];
    let mut tasks = Tasks::default();
    for command in &commands {
        tasks.apply(command.clone()).unwrap();
    }
    let row = &tasks.by_name["t"].ledger_rows.as_slice()[0];
    let commands = commands
        .into_iter()
        .flat_map(|command| Command::Task(command).to_bytes())
        .collect();
    let encodings = [
        commands,
        postcard::to_vec(&tasks).unwrap(),
        row.encode(Some("n1")),
    ];
    assert_eq!(
        LedgerRow::decode(&encodings[2]),
        Some((row.clone(), Some("n1".to_owned())))
    );
    assert_eq!(
        encodings.map(|bytes| codec::hex(&bytes)).join("\n"),
        include_str!("golden_v1.hex").trim()
    );
}

#[test]
fn an_always_on_task_is_unhealthy_until_a_program_runs_it_again() {
    let mut leader = TestLeader::new(json!({ "always": true }));
    let failure_message =
        |leader: &TestLeader| super::health::current_failure(leader.task(), leader.clocks.wall_ms);
    leader.advance_secs(1);
    leader.take_attempt("a").unwrap();
    // The program dies without reporting a result.
    leader.advance_secs(12);
    assert!(leader.task().current_attempt().is_none());
    assert!(failure_message(&leader).is_none());
    for seconds in [31, 3600] {
        leader.advance_secs(seconds);
        assert_eq!(
            failure_message(&leader).as_deref(),
            Some("it should always run, and no program runs it")
        );
    }
    leader.take_attempt("b").unwrap();
    assert_eq!(failure_message(&leader), None);
}

//! Tests how tasks handle each kind of failure, and their serialization. The simulator combines the
//! failures (`tests/sim/tasks.rs`).

use serde_json::{Value, json};

use super::TaskError;
use super::definition::{Document, On};
use super::ledger::{LEDGER_BUCKET, LedgerOutcome, LedgerRow, RunResult};
use super::program::{AttemptHolder, Program, ProgramSession};
use super::schedule::Ticks;
use super::scheduler::{LeaderClocks, Lease, Scheduler, SchedulerStep, TaskRequest, TaskResponse};
use super::state::{Decision, FENCE_JUMP, Leader, Task, TaskChange, TaskCommand, Tasks};
use crate::control::layout::tests::three_node_cluster;
use crate::control::{Command, State};
use ringfort_base::codec;

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 1440 * MINUTE_MS;
const YEAR_MS: u64 = 365 * DAY_MS;
const START_MS: u64 = 56 * YEAR_MS;

fn put(name: &str, document: Value) -> TaskCommand {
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

fn holder(name: &str) -> AttemptHolder {
    AttemptHolder {
        node: "n1".to_owned(),
        session: Some(ProgramSession::new(name, 10_000, 1).unwrap()),
        poll_id: 0,
    }
}

/// A scheduler with one task, `t`, on a Raft leader whose commands are committed at once.
struct TestLeader {
    tasks: Tasks,
    scheduler: Scheduler,
    now: LeaderClocks,
}

impl TestLeader {
    fn new(document: Value) -> Self {
        let mut tasks = Tasks::default();
        tasks.apply(put("t", document)).unwrap();
        let scheduler = Scheduler::new(Leader::default(), On::One, &tasks);
        Self {
            tasks,
            scheduler,
            now: LeaderClocks {
                steady_ms: 0,
                wall_ms: START_MS,
                confirmed_ago_ms: 0,
            },
        }
    }

    fn task(&self) -> &Task {
        &self.tasks.by_name["t"]
    }

    fn set_clock(&mut self, wall_ms: u64) {
        self.now.wall_ms = wall_ms;
        while let Some(command) = self.scheduler.poll(&self.tasks, self.now).pop() {
            self.tasks.apply(command).unwrap();
        }
    }

    fn wait(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now.steady_ms += 1000;
            self.set_clock(self.now.wall_ms + 1000);
        }
    }

    fn send(&mut self, request: TaskRequest) -> TaskResponse {
        match self.scheduler.handle(&self.tasks, request, self.now) {
            SchedulerStep::Answer(response) => response,
            SchedulerStep::Propose { command, then } => {
                self.tasks.apply(command).unwrap();
                self.send(then)
            }
        }
    }

    fn take_attempt_of(&mut self, task: &str, program_name: &str) -> Option<Lease> {
        let response = self.send(TaskRequest::Take {
            name: task.to_owned(),
            holder: holder(program_name),
            is_repeated: false,
        });
        if let TaskResponse::Lease(lease) = response {
            Some(lease)
        } else {
            None
        }
    }

    fn take(&mut self, program_name: &str) -> Option<Lease> {
        self.take_attempt_of("t", program_name)
    }

    fn report_success(&mut self, fence: u64) -> Result<(), TaskError> {
        let result = RunResult::new(LedgerOutcome::Ok, "", self.now.wall_ms);
        self.tasks
            .apply(TaskChange::Report { fence, result }.into_command("t"))
            .map(drop)
    }

    /// Sets the clock to `wall_ms`, and completes the run that is due, if any. Returns that run's
    /// tick (scheduled time).
    fn run_at(&mut self, wall_ms: u64) -> Option<u64> {
        self.set_clock(wall_ms);
        let lease = self.take("a")?;
        self.report_success(lease.fence).unwrap();
        Some(lease.tick_ms)
    }

    /// The outcome and the number of ticks of each row in the task's history.
    fn rows(&self) -> Vec<(&'static str, u64)> {
        self.task()
            .ledger_rows
            .all()
            .iter()
            .map(|row| (row.result.outcome.name(), row.ticks.count))
            .collect()
    }
}

#[test]
fn after_downtime_only_the_latest_tick_runs_unless_it_is_too_late() {
    for (field, schedule) in [("every", "10m"), ("cron", "*/10 * * * *")] {
        let mut node = TestLeader::new(json!({ field: schedule }));
        assert_eq!(
            node.run_at(START_MS + 245 * MINUTE_MS),
            Some(START_MS + 240 * MINUTE_MS)
        );
        assert_eq!(node.rows(), [("missed", 23), ("ok", 1)]);
        let mut node = TestLeader::new(json!({ field: schedule, "late": "4m" }));
        assert_eq!(
            (node.run_at(START_MS + 245 * MINUTE_MS), node.rows()),
            (None, vec![("missed", 24)])
        );
    }
}

#[test]
fn run_interrupted_by_a_long_outage_is_abandoned_for_the_latest_tick() {
    let mut node = TestLeader::new(json!({ "every": "1h" }));
    node.set_clock(START_MS + 60 * MINUTE_MS);
    node.take("a").unwrap();
    node.set_clock(START_MS + 300 * MINUTE_MS);
    node.wait(10);
    assert_eq!(node.take("b").unwrap().tick_ms, START_MS + 300 * MINUTE_MS);
    assert_eq!(node.rows(), [("unknown", 1), ("missed", 3)]);
}

#[test]
fn a_clock_that_goes_back_runs_no_tick_again() {
    let mut node = TestLeader::new(json!({ "every": "10m" }));
    assert!(node.run_at(START_MS + 10 * MINUTE_MS).is_some());
    for step_back_ms in [MINUTE_MS, 1440 * MINUTE_MS, 26 * YEAR_MS] {
        assert_eq!(node.run_at(START_MS - step_back_ms), None);
        assert_eq!(
            node.run_at(START_MS + 11 * MINUTE_MS),
            None,
            "{step_back_ms}"
        );
    }
    assert_eq!(
        node.run_at(START_MS + 20 * MINUTE_MS),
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
            let mut node = TestLeader::new(json!({ "every": every }));
            node.run_at(START_MS + ahead_ms);
            assert_eq!(node.run_at(START_MS + MINUTE_MS), None);
            for tick in (1..400).map(|number| START_MS + number * interval_ms) {
                node.wait(1);
                assert_eq!(
                    node.run_at(tick),
                    Some(tick),
                    "every {every}, {ahead_ms} ms ahead"
                );
            }
        }
    }
}

#[test]
fn a_task_runs_while_the_clock_is_behind_and_misses_nothing_when_it_is_right_again() {
    for behind_ms in [3 * 60 * MINUTE_MS, 2 * DAY_MS, YEAR_MS] {
        let mut node = TestLeader::new(json!({ "every": "10m" }));
        let wrong_time_ms = START_MS - behind_ms;
        let times = [
            START_MS + 10 * MINUTE_MS,
            wrong_time_ms - MINUTE_MS,
            wrong_time_ms,
            START_MS + 15 * MINUTE_MS,
            START_MS + 20 * MINUTE_MS,
        ];
        assert_eq!(
            times.map(|at_ms| node.run_at(at_ms) == Some(at_ms)),
            [true, false, true, false, true]
        );
        assert_eq!(
            node.rows(),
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
fn a_nightly_job_does_not_run_again_when_the_clock_goes_back_over_it() {
    let mut node = TestLeader::new(json!({ "cron": "0 2 * * *" }));
    let tick = START_MS + 120 * MINUTE_MS;
    assert_eq!(
        [tick, START_MS, tick, tick + DAY_MS].map(|at_ms| node.run_at(at_ms)),
        [Some(tick), None, None, Some(tick + DAY_MS)]
    );
}

#[test]
fn cursor_ten_years_in_the_future_is_rewound() {
    let mut node = TestLeader::new(json!({ "cron": "0 0 * * *" }));
    assert!(node.run_at(START_MS + 10 * YEAR_MS).is_some());
    assert_eq!(node.run_at(START_MS + MINUTE_MS), None);
    assert_eq!(
        node.run_at(START_MS + 1440 * MINUTE_MS),
        Some(START_MS + 1440 * MINUTE_MS)
    );
    assert_eq!(
        node.rows(),
        [("missed", 3649), ("ok", 1), ("skipped", 0), ("ok", 1)]
    );
}

#[test]
fn timed_out_holder_keeps_its_attempt_until_another_program_takes_over() {
    for has_takeover in [false, true] {
        let mut node = TestLeader::new(json!({ "every": "10m" }));
        node.wait(600);
        assert_eq!(node.take("a").unwrap().valid_for_ms, 9000);
        node.wait(9);
        assert_eq!(node.take("b"), None);
        node.wait(1);
        if has_takeover {
            assert_eq!(
                node.take("b")
                    .map(|lease| (lease.fence, lease.attempt_number)),
                Some((2, 2))
            );
            assert_eq!(
                node.report_success(1),
                Err(TaskError::Fenced {
                    given: 1,
                    latest: 2
                })
            );
        } else {
            assert_eq!(
                (node.report_success(1), node.report_success(1), node.rows()),
                (Ok(()), Ok(()), vec![("ok", 1)])
            );
        }
    }
}

#[test]
fn paused_leader_restarts_timeouts_and_a_timed_out_last_attempt_ends_as_unknown() {
    let mut node = TestLeader::new(json!({ "every": "10m", "tries": 1 }));
    node.wait(600);
    node.take("a").unwrap();
    node.now.steady_ms += 30_000;
    node.wait(10);
    assert_eq!(node.rows(), []);
    node.wait(1);
    assert_eq!((node.take("b"), node.rows()), (None, vec![("unknown", 1)]));
}

#[test]
fn overlapping_tick_is_skipped_or_waits_and_paused_ticks_share_one_ledger_row() {
    for (overlap, expected_tick) in [("skip", None), ("wait", Some(START_MS + 2 * MINUTE_MS))] {
        let mut node = TestLeader::new(json!({ "every": "1m", "overlap": overlap }));
        node.wait(60);
        node.take("a").unwrap();
        node.wait(61);
        node.report_success(1).unwrap();
        assert_eq!(node.run_at(node.now.wall_ms), expected_tick);
        node.tasks
            .apply(TaskChange::Pause.into_command("t"))
            .unwrap();
        assert_eq!(node.run_at(START_MS + 9 * MINUTE_MS), None);
        let at_ms = node.now.wall_ms;
        node.tasks
            .apply(TaskChange::Resume { at_ms }.into_command("t"))
            .unwrap();
        assert_eq!(
            (node.run_at(node.now.wall_ms), &node.rows()[2..]),
            (None, &[("skipped", 7)][..])
        );
    }
}

#[test]
fn repeated_take_gets_the_same_attempt_and_a_paused_task_is_not_retried() {
    let mut node = TestLeader::new(json!({ "every": "1m" }));
    node.wait(60);
    assert_eq!(node.take("a").unwrap(), node.take("a").unwrap());
    node.tasks
        .apply(TaskChange::Pause.into_command("t"))
        .unwrap();
    node.wait(10);
    assert_eq!((node.take("b"), node.rows()), (None, vec![("unknown", 1)]));
}

#[test]
fn redefinition_records_pending_ticks_and_may_raise_the_fencing_token() {
    let mut node = TestLeader::new(json!({ "every": "1m" }));
    node.wait(61);
    let TaskCommand::Put {
        name, definition, ..
    } = put("t", json!({ "every": "1h" }))
    else {
        panic!()
    };
    node.tasks
        .apply(TaskCommand::Put {
            name,
            definition,
            fence_floor: 70,
            at_ms: node.now.wall_ms,
        })
        .unwrap();
    node.run_at(START_MS + 60 * MINUTE_MS).unwrap();
    assert_eq!(
        (node.rows(), node.task().fence),
        (vec![("skipped", 1), ("ok", 1)], 71)
    );
}

#[test]
fn program_name_belongs_to_one_session_until_it_times_out_even_across_elections() {
    let renew_session = |node: &mut TestLeader, session_id, is_new| {
        let program = Program {
            session: ProgramSession::new("p", 10_000, session_id).unwrap(),
            node: "n1".to_owned(),
            url: None,
        };
        matches!(
            node.send(TaskRequest::ProgramHeartbeat { program, is_new }),
            TaskResponse::Program { .. }
        )
    };
    let mut node = TestLeader::new(json!({ "always": true }));
    assert!(renew_session(&mut node, 1, true));
    assert!(!renew_session(&mut node, 2, true));
    node.scheduler = Scheduler::new(Leader { term: 2, node: 2 }, On::One, &node.tasks);
    assert!(!renew_session(&mut node, 2, true));
    assert!(renew_session(&mut node, 1, false));
    node.wait(10);
    assert!(renew_session(&mut node, 2, true));
    assert!(!renew_session(&mut node, 1, false));
}

#[test]
fn task_count_start_rate_and_pending_ledger_rows_are_bounded() {
    let mut node = TestLeader::new(json!({ "every": "10m" }));
    for tick in 1..=100 {
        node.wait(1);
        node.run_at(START_MS + tick * 10 * MINUTE_MS).unwrap();
    }
    assert_eq!(
        (
            node.rows().len(),
            node.rows().iter().map(|(_, ticks)| ticks).sum()
        ),
        (56, 100)
    );
    let created_count = (0..300)
        .filter(|name| {
            node.tasks
                .apply(put(&name.to_string(), json!({ "always": true })))
                .is_ok()
        })
        .count();
    node.wait(1);
    assert_eq!(
        (
            created_count,
            (0..created_count)
                .filter_map(|name| node.take_attempt_of(&name.to_string(), "a"))
                .count()
        ),
        (199, 20)
    );
}

#[test]
fn fencing_tokens_keep_rising_across_removal_and_recovery() {
    let mut node = TestLeader::new(json!({ "always": true }));
    let remove = || TaskCommand::Remove {
        name: "t".to_owned(),
    };
    node.take("a").unwrap();
    assert!(node.tasks.apply(remove()).is_err());
    node.report_success(1).unwrap();
    node.tasks
        .apply(remove())
        .and_then(|_| node.tasks.apply(put("t", json!({ "always": true }))))
        .unwrap();
    assert_eq!(node.take("a").unwrap().fence, 2);
    node.tasks.raise_tokens_after_recovery();
    node.wait(11);
    assert_eq!(node.take("b").unwrap().fence, FENCE_JUMP + 3);
    let mut recovered_state = State::default();
    recovered_state.skip_lost_ids(0);
    recovered_state
        .apply(Command::Bootstrap(
            three_node_cluster().cluster_identity.unwrap(),
        ))
        .unwrap();
    recovered_state
        .apply(Command::Task(put("t", json!({ "always": true }))))
        .unwrap();
    assert_eq!(recovered_state.tasks.by_name["t"].fence, FENCE_JUMP);
}

#[test]
fn state_with_tasks_round_trips_with_or_without_a_release_update() {
    let mut state = three_node_cluster();
    let command = Command::Task(put("t", json!({ "always": true })));
    state.apply(command).unwrap();
    assert!(state.buckets.contains_key(LEDGER_BUCKET));
    for newest in ["", "1.3.0"] {
        state.update.newest_release = newest.to_owned();
        assert_eq!(
            postcard::from_bytes::<State>(&postcard::to_vec(&state).unwrap()).unwrap(),
            state
        );
    }
}

#[test]
fn serialization_matches_the_golden_file() {
    let leader = Leader { term: 3, node: 2 };
    let result_with = |outcome| RunResult::new(outcome, "note", 9);
    let decide = |revision, decision| {
        TaskChange::Decide {
            leader,
            revision,
            at_ms: 8,
            decision,
        }
        .into_command("t")
    };
    let begin = |tick_ms, is_manual| Decision::Begin {
        tick_ms,
        is_manual,
        holder: holder("a"),
    };
    let commands = vec![
        put(
            "t",
            json!({ "cron": "0 2 * * *", "zone": "Europe/Stockholm", "overlap": "wait" }),
        ),
        TaskCommand::Lead(leader),
        decide(1, begin(5, false)),
        decide(
            2,
            Decision::NextAttempt {
                holder: holder("b"),
            },
        ),
        decide(
            3,
            Decision::Expire {
                note: "late".to_owned(),
            },
        ),
        decide(4, Decision::GiveUp),
        decide(
            5,
            Decision::SkipTicks {
                ticks: Ticks::one(6),
                is_manual: false,
                result: result_with(LedgerOutcome::Missed),
            },
        ),
        decide(6, Decision::Rewind),
        TaskChange::RunNow { at_ms: 7 }.into_command("t"),
        decide(8, begin(7, true)),
        TaskChange::Report {
            fence: 3,
            result: result_with(LedgerOutcome::Failed),
        }
        .into_command("t"),
        TaskChange::Pause.into_command("t"),
        TaskChange::Resume { at_ms: 4 }.into_command("t"),
        TaskChange::Trim { last_copied_row: 1 }.into_command("t"),
        put("t", json!({ "every": "1h" })),
        decide(13, Decision::CloseSchedule { due: None }),
        put("t", json!({ "cron": "@daily" })),
        put(
            "e",
            json!({ "every": "10s", "on": "each", "call": "http://localhost" }),
        ),
        put("a", json!({ "always": true })),
        TaskCommand::Remove {
            name: "a".to_owned(),
        },
    ];
    let mut tasks = Tasks::default();
    for command in &commands {
        tasks.apply(command.clone()).unwrap();
    }
    let row = &tasks.by_name["t"].ledger_rows.all()[0];
    let commands = commands
        .into_iter()
        .flat_map(|command| Command::Task(command).to_bytes())
        .collect();
    let stored = [
        commands,
        postcard::to_vec(&tasks).unwrap(),
        row.encode(Some("n1")),
    ];
    assert_eq!(
        LedgerRow::decode(&stored[2]),
        Some((row.clone(), Some("n1".to_owned())))
    );
    assert_eq!(
        stored.map(|bytes| codec::hex(&bytes)).join("\n"),
        include_str!("golden_v1.hex").trim()
    );
}

#[test]
fn a_task_that_should_always_run_fails_until_a_program_runs_it_again() {
    let mut node = TestLeader::new(json!({ "always": true }));
    let failure = |node: &TestLeader| super::health::failure(node.task(), node.now.wall_ms);
    node.wait(1);
    node.take("a").unwrap();
    // The program dies without reporting a result.
    node.wait(12);
    assert!(node.task().current_attempt().is_none());
    assert!(failure(&node).is_none());
    for seconds in [31, 3600] {
        node.wait(seconds);
        assert_eq!(
            failure(&node).as_deref(),
            Some("it should always run, and no program runs it")
        );
    }
    node.take("b").unwrap();
    assert_eq!(failure(&node), None);
}

//! The failures of tasks one by one, and their stored bytes. The simulator mixes them
//! (`tests/sim/tasks.rs`).

use serde_json::{Value, json};

use super::TaskError;
use super::definition::{Document, On};
use super::ledger::{BUCKET, End, LedgerOutcome, LedgerRow};
use super::program::{Holder, Life, Program};
use super::schedule::Ticks;
use super::scheduler::{Lease, Now, Scheduler, SchedulerStep, TaskRequest, TaskResponse};
use super::state::{Decision, FENCE_JUMP, Leader, Task, TaskChange, TaskCommand, Tasks};
use crate::control::layout::tests::grown;
use crate::control::{Command, State};
use ringfort_base::codec;

const MINUTE: u64 = 60_000;
const DAY: u64 = 1440 * MINUTE;
const YEAR: u64 = 365 * DAY;
const START: u64 = 56 * YEAR;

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
        at_ms: START,
    }
}

fn holder(name: &str) -> Holder {
    Holder {
        node: "n1".to_owned(),
        life: Some(Life::new(name, 10_000, 1).unwrap()),
        ticket: 0,
    }
}

/// A leader with the task `t`.
struct Site {
    tasks: Tasks,
    scheduler: Scheduler,
    now: Now,
}

impl Site {
    fn new(document: Value) -> Self {
        let mut tasks = Tasks::default();
        tasks.apply(put("t", document)).unwrap();
        let scheduler = Scheduler::new(Leader::default(), On::One, &tasks);
        Self {
            tasks,
            scheduler,
            now: Now {
                steady_ms: 0,
                wall_ms: START,
                confirmed_ago_ms: 0,
            },
        }
    }

    fn task(&self) -> &Task {
        &self.tasks.all["t"]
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

    fn ask(&mut self, request: TaskRequest) -> TaskResponse {
        match self.scheduler.handle(&self.tasks, request, self.now) {
            SchedulerStep::Answer(response) => response,
            SchedulerStep::Propose { command, then } => {
                self.tasks.apply(command).unwrap();
                self.ask(then)
            }
        }
    }

    fn take_of(&mut self, task: &str, who: &str) -> Option<Lease> {
        let response = self.ask(TaskRequest::Take {
            name: task.to_owned(),
            holder: holder(who),
            is_repeated: false,
        });
        if let TaskResponse::Lease(lease) = response {
            Some(lease)
        } else {
            None
        }
    }

    fn take(&mut self, who: &str) -> Option<Lease> {
        self.take_of("t", who)
    }

    fn done(&mut self, fence: u64) -> Result<(), TaskError> {
        let end = End::new(LedgerOutcome::Ok, "", self.now.wall_ms);
        self.tasks
            .apply(TaskChange::Report { fence, end }.of("t"))
            .map(drop)
    }

    /// The tick that runs at this time.
    fn run_at(&mut self, wall_ms: u64) -> Option<u64> {
        self.set_clock(wall_ms);
        let lease = self.take("a")?;
        self.done(lease.fence).unwrap();
        Some(lease.tick_ms)
    }

    fn rows(&self) -> Vec<(&'static str, u64)> {
        self.task()
            .rows
            .all()
            .iter()
            .map(|row| (row.end.outcome.name(), row.ticks.count))
            .collect()
    }
}

#[test]
fn after_four_hours_off_the_latest_tick_runs_unless_it_is_too_late() {
    for (field, schedule) in [("every", "10m"), ("cron", "*/10 * * * *")] {
        let mut site = Site::new(json!({ field: schedule }));
        assert_eq!(
            site.run_at(START + 245 * MINUTE),
            Some(START + 240 * MINUTE)
        );
        assert_eq!(site.rows(), [("missed", 23), ("ok", 1)]);
        let mut site = Site::new(json!({ field: schedule, "late": "4m" }));
        assert_eq!(
            (site.run_at(START + 245 * MINUTE), site.rows()),
            (None, vec![("missed", 24)])
        );
    }
}

#[test]
fn a_run_that_a_long_power_cut_broke_off_gives_way_to_the_latest_tick() {
    let mut site = Site::new(json!({ "every": "1h" }));
    site.set_clock(START + 60 * MINUTE);
    site.take("a").unwrap();
    site.set_clock(START + 300 * MINUTE);
    site.wait(10);
    assert_eq!(site.take("b").unwrap().tick_ms, START + 300 * MINUTE);
    assert_eq!(site.rows(), [("unknown", 1), ("missed", 3)]);
}

#[test]
fn a_clock_that_goes_back_runs_no_tick_again() {
    let mut site = Site::new(json!({ "every": "10m" }));
    assert!(site.run_at(START + 10 * MINUTE).is_some());
    for back in [MINUTE, 1440 * MINUTE, 26 * YEAR] {
        assert_eq!(site.run_at(START - back), None);
        assert_eq!(site.run_at(START + 11 * MINUTE), None, "{back}");
    }
    assert_eq!(site.run_at(START + 20 * MINUTE), Some(START + 20 * MINUTE));
}

#[test]
fn every_tick_runs_on_time_after_a_start_with_a_clock_that_was_ahead() {
    for (every, interval) in [("10m", 10 * MINUTE), ("1d", DAY), ("7d", 7 * DAY)] {
        for ahead in [3 * 60 * MINUTE, DAY + 120 * MINUTE, 2 * DAY, YEAR] {
            let mut site = Site::new(json!({ "every": every }));
            site.run_at(START + ahead);
            assert_eq!(site.run_at(START + MINUTE), None);
            for tick in (1..400).map(|number| START + number * interval) {
                site.wait(1);
                assert_eq!(
                    site.run_at(tick),
                    Some(tick),
                    "every {every}, {ahead} ms ahead"
                );
            }
        }
    }
}

#[test]
fn a_task_runs_while_the_clock_is_behind_and_misses_nothing_when_it_is_right_again() {
    for behind in [3 * 60 * MINUTE, 2 * DAY, YEAR] {
        let mut site = Site::new(json!({ "every": "10m" }));
        let wrong = START - behind;
        let times = [
            START + 10 * MINUTE,
            wrong - MINUTE,
            wrong,
            START + 15 * MINUTE,
            START + 20 * MINUTE,
        ];
        assert_eq!(
            times.map(|at| site.run_at(at) == Some(at)),
            [true, false, true, false, true]
        );
        assert_eq!(
            site.rows(),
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
    let mut site = Site::new(json!({ "cron": "0 2 * * *" }));
    let tick = START + 120 * MINUTE;
    assert_eq!(
        [tick, START, tick, tick + DAY].map(|at| site.run_at(at)),
        [Some(tick), None, None, Some(tick + DAY)]
    );
}

#[test]
fn a_last_tick_ten_years_ahead_is_set_aside() {
    let mut site = Site::new(json!({ "cron": "0 0 * * *" }));
    assert!(site.run_at(START + 10 * YEAR).is_some());
    assert_eq!(site.run_at(START + MINUTE), None);
    assert_eq!(
        site.run_at(START + 1440 * MINUTE),
        Some(START + 1440 * MINUTE)
    );
    assert_eq!(
        site.rows(),
        [("missed", 3649), ("ok", 1), ("skipped", 0), ("ok", 1)]
    );
}

#[test]
fn a_silent_holder_keeps_its_try_until_another_asks_for_it() {
    for another_asks in [false, true] {
        let mut site = Site::new(json!({ "every": "10m" }));
        site.wait(600);
        assert_eq!(site.take("a").unwrap().good_for_ms, 9000);
        site.wait(9);
        assert_eq!(site.take("b"), None);
        site.wait(1);
        if another_asks {
            assert_eq!(
                site.take("b").map(|lease| (lease.fence, lease.try_number)),
                Some((2, 2))
            );
            assert_eq!(
                site.done(1),
                Err(TaskError::Fenced {
                    given: 1,
                    latest: 2
                })
            );
        } else {
            assert_eq!(
                (site.done(1), site.done(1), site.rows()),
                (Ok(()), Ok(()), vec![("ok", 1)])
            );
        }
    }
}

#[test]
fn a_leader_that_stood_still_counts_silence_anew_and_a_single_try_ends_as_unknown() {
    let mut site = Site::new(json!({ "every": "10m", "tries": 1 }));
    site.wait(600);
    site.take("a").unwrap();
    site.now.steady_ms += 30_000;
    site.wait(10);
    assert_eq!(site.rows(), []);
    site.wait(1);
    assert_eq!((site.take("b"), site.rows()), (None, vec![("unknown", 1)]));
}

#[test]
fn a_tick_during_a_run_is_skipped_or_waits_and_a_pause_is_one_row() {
    for (overlap, next) in [("skip", None), ("wait", Some(START + 2 * MINUTE))] {
        let mut site = Site::new(json!({ "every": "1m", "overlap": overlap }));
        site.wait(60);
        site.take("a").unwrap();
        site.wait(61);
        site.done(1).unwrap();
        assert_eq!(site.run_at(site.now.wall_ms), next);
        site.tasks.apply(TaskChange::Pause.of("t")).unwrap();
        assert_eq!(site.run_at(START + 9 * MINUTE), None);
        let at_ms = site.now.wall_ms;
        site.tasks
            .apply(TaskChange::Resume { at_ms }.of("t"))
            .unwrap();
        assert_eq!(
            (site.run_at(site.now.wall_ms), &site.rows()[2..]),
            (None, &[("skipped", 7)][..])
        );
    }
}

#[test]
fn a_lost_answer_costs_no_try_and_a_pause_lets_none_follow() {
    let mut site = Site::new(json!({ "every": "1m" }));
    site.wait(60);
    assert_eq!(site.take("a").unwrap(), site.take("a").unwrap());
    site.tasks.apply(TaskChange::Pause.of("t")).unwrap();
    site.wait(10);
    assert_eq!((site.take("b"), site.rows()), (None, vec![("unknown", 1)]));
}

#[test]
fn a_new_definition_leaves_no_tick_without_a_row_and_may_raise_the_fence() {
    let mut site = Site::new(json!({ "every": "1m" }));
    site.wait(61);
    let TaskCommand::Put {
        name, definition, ..
    } = put("t", json!({ "every": "1h" }))
    else {
        panic!()
    };
    site.tasks
        .apply(TaskCommand::Put {
            name,
            definition,
            fence_floor: 70,
            at_ms: site.now.wall_ms,
        })
        .unwrap();
    site.run_at(START + 60 * MINUTE).unwrap();
    assert_eq!(
        (site.rows(), site.task().fence),
        (vec![("skipped", 1), ("ok", 1)], 71)
    );
}

#[test]
fn a_name_belongs_to_one_life_until_it_is_silent_also_after_an_election() {
    let beat = |site: &mut Site, random, is_new| {
        let program = Program {
            life: Life::new("p", 10_000, random).unwrap(),
            node: "n1".to_owned(),
            url: None,
        };
        matches!(
            site.ask(TaskRequest::Program { program, is_new }),
            TaskResponse::Program { .. }
        )
    };
    let mut site = Site::new(json!({ "always": true }));
    assert!(beat(&mut site, 1, true));
    assert!(!beat(&mut site, 2, true));
    site.scheduler = Scheduler::new(Leader { term: 2, node: 2 }, On::One, &site.tasks);
    assert!(!beat(&mut site, 2, true));
    assert!(beat(&mut site, 1, false));
    site.wait(10);
    assert!(beat(&mut site, 2, true));
    assert!(!beat(&mut site, 1, false));
}

#[test]
fn tasks_starts_and_waiting_rows_are_bounded() {
    let mut site = Site::new(json!({ "every": "10m" }));
    for tick in 1..=100 {
        site.wait(1);
        site.run_at(START + tick * 10 * MINUTE).unwrap();
    }
    assert_eq!(
        (
            site.rows().len(),
            site.rows().iter().map(|(_, ticks)| ticks).sum()
        ),
        (56, 100)
    );
    let made = (0..300)
        .filter(|name| {
            site.tasks
                .apply(put(&name.to_string(), json!({ "always": true })))
                .is_ok()
        })
        .count();
    site.wait(1);
    assert_eq!(
        (
            made,
            (0..made)
                .filter_map(|name| site.take_of(&name.to_string(), "a"))
                .count()
        ),
        (199, 20)
    );
}

#[test]
fn fences_rise_over_a_removal_and_a_recovery() {
    let mut site = Site::new(json!({ "always": true }));
    let remove = || TaskCommand::Remove {
        name: "t".to_owned(),
    };
    site.take("a").unwrap();
    assert!(site.tasks.apply(remove()).is_err());
    site.done(1).unwrap();
    site.tasks
        .apply(remove())
        .and_then(|_| site.tasks.apply(put("t", json!({ "always": true }))))
        .unwrap();
    assert_eq!(site.take("a").unwrap().fence, 2);
    site.tasks.jump();
    site.wait(11);
    assert_eq!(site.take("b").unwrap().fence, FENCE_JUMP + 3);
    let mut lost = State::default();
    lost.skip_lost_ids(0);
    lost.apply(Command::Begin(grown().cluster_identity.unwrap()))
        .unwrap();
    lost.apply(Command::Task(put("t", json!({ "always": true }))))
        .unwrap();
    assert_eq!(lost.tasks.all["t"].fence, FENCE_JUMP);
}

#[test]
fn tasks_are_stored_with_or_without_an_update() {
    let mut state = grown();
    let command = Command::Task(put("t", json!({ "always": true })));
    state.apply(command).unwrap();
    assert!(state.buckets.contains_key(BUCKET));
    for newest in ["", "1.3.0"] {
        state.update.newest = newest.to_owned();
        assert_eq!(
            postcard::from_bytes::<State>(&postcard::to_vec(&state).unwrap()).unwrap(),
            state
        );
    }
}

#[test]
fn commands_state_and_rows_are_stored_in_these_bytes() {
    let leader = Leader { term: 3, node: 2 };
    let end = |outcome| End::new(outcome, "note", 9);
    let decide = |revision, decision| {
        TaskChange::Decide {
            leader,
            revision,
            at_ms: 8,
            decision,
        }
        .of("t")
    };
    let begin = |tick_ms, by_hand| Decision::Begin {
        tick_ms,
        by_hand,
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
            Decision::Again {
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
            Decision::Pass {
                ticks: Ticks::one(6),
                by_hand: false,
                end: end(LedgerOutcome::Missed),
            },
        ),
        decide(6, Decision::Rewind),
        TaskChange::RunNow { at_ms: 7 }.of("t"),
        decide(8, begin(7, true)),
        TaskChange::Report {
            fence: 3,
            end: end(LedgerOutcome::Failed),
        }
        .of("t"),
        TaskChange::Pause.of("t"),
        TaskChange::Resume { at_ms: 4 }.of("t"),
        TaskChange::Trim { copied: 1 }.of("t"),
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
    let row = &tasks.all["t"].rows.all()[0];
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
    let mut site = Site::new(json!({ "always": true }));
    let failure = |site: &Site| super::health::failure(site.task(), site.now.wall_ms);
    site.wait(1);
    site.take("a").unwrap();
    // Its program dies without a word.
    site.wait(12);
    assert!(site.task().current().is_none());
    assert!(failure(&site).is_none());
    for seconds in [31, 3600] {
        site.wait(seconds);
        assert_eq!(
            failure(&site).as_deref(),
            Some("it should always run, and no program runs it")
        );
    }
    site.take("b").unwrap();
    assert_eq!(failure(&site), None);
}

//! Tests the rules for the app's deployments, rollbacks and alarms, and the encoding of its
//! commands and state.

use super::tally::CallCounts;
use super::{
    App, AppAlarmState, AppCommand, DeployedVersion, Rollback, Secret, Server, TRIAL_PERIOD_MS,
    VERSIONS_MAX,
};
use crate::applied::Applied;
use crate::control::{Command, State};
use crate::level::FormatLevel;
use crate::refusal::Refused;
use crate::tasks::definition::Document;
use crate::tasks::state::{TaskChange, TaskCommand};
use ringfort_base::codec;

fn activate(revision: u64, version_number: u8, job_and_alarm_names: &[&str]) -> AppCommand {
    let name_set = || {
        job_and_alarm_names
            .iter()
            .map(ToString::to_string)
            .collect()
    };
    let version = DeployedVersion {
        name: "a".into(),
        version: version_number.to_string(),
        package: [version_number; 32],
        deployed_ms: 9,
        jobs: name_set(),
        alarms: name_set(),
    };
    let fleet_keys = [("f".into(), name_set())].into();
    AppCommand::Activate {
        revision,
        version: Box::new(version),
        is_on_trial: true,
        fleet_keys,
        paused_jobs: [].into(),
    }
}

fn roll_back(revision: u64) -> AppCommand {
    AppCommand::RollBack {
        revision,
        rollback: Rollback {
            reason: "w".into(),
            at_ms: 9,
            is_automatic: true,
        },
    }
}

fn raise_alarm(name: &str) -> AppCommand {
    AppCommand::SetAlarms(
        [(
            name.to_owned(),
            AppAlarmState {
                is_raised: true,
                at_ms: 9,
            },
        )]
        .into(),
    )
}

fn apply(state: &mut State, command: AppCommand) -> Result<Applied, Refused> {
    state.apply(Command::App(command))
}

fn initial_state() -> State {
    let mut state = State::default();
    state
        .apply(Command::RaiseFormatLevel(
            FormatLevel::OLDEST.to_stored().unwrap(),
        ))
        .unwrap();
    state
}

#[test]
fn concurrent_commands_change_the_app_version_only_once() {
    let mut state = initial_state();
    apply(&mut state, activate(0, 0, &[])).unwrap();
    assert!(!state.sections.app.is_on_trial);
    assert!(apply(&mut state, roll_back(1)).is_err());

    for version_number in 1..8 {
        apply(
            &mut state,
            activate(version_number.into(), version_number, &[]),
        )
        .unwrap();
    }
    assert_eq!(
        apply(&mut state, activate(7, 7, &[])),
        Ok(Applied::Unchanged)
    );
    assert!(apply(&mut state, activate(7, 9, &[])).is_err());
    assert!(state.sections.app.is_on_trial_at(9));
    assert!(!state.sections.app.is_on_trial_at(9 + TRIAL_PERIOD_MS));

    assert_eq!(
        [8, 8, 8].map(|revision| apply(&mut state, roll_back(revision)).is_ok()),
        [true, false, false]
    );
    let app = &state.sections.app;
    assert_eq!(
        (
            &*app.active_version().unwrap().version,
            app.versions.len(),
            app.is_on_trial
        ),
        ("6", VERSIONS_MAX - 1, false)
    );
}

#[test]
fn a_rollback_resumes_only_the_tasks_that_the_deployment_paused() {
    let mut state = initial_state();
    for name in ["t", "u"] {
        let definition = Box::new(Document::continuous().parse().unwrap());
        state
            .apply(Command::Task(TaskCommand::Put {
                name: name.into(),
                definition,
                fence_floor: 0,
                at_ms: 0,
            }))
            .unwrap();
    }
    state
        .apply(Command::Task(TaskChange::Pause.into_command("u")))
        .unwrap();

    for command in [
        activate(0, 1, &["t", "u", "gone"]),
        raise_alarm("t"),
        activate(1, 2, &[]),
        raise_alarm("u"),
    ] {
        apply(&mut state, command).unwrap();
    }
    assert!(state.tasks.by_name["t"].is_paused);
    assert!(state.sections.app.alarms.is_empty());

    apply(&mut state, roll_back(2)).unwrap();
    assert!(!state.tasks.by_name["t"].is_paused);
    assert!(state.tasks.by_name["u"].is_paused);
}

#[test]
fn the_latest_update_of_an_alarm_wins_unless_its_clock_was_ahead() {
    let should_publish = |published_ms, local_ms| {
        let app = App {
            alarms: [(
                "a".into(),
                AppAlarmState {
                    is_raised: true,
                    at_ms: published_ms,
                },
            )]
            .into(),
            ..App::default()
        };
        app.should_publish_alarm(
            "a",
            AppAlarmState {
                is_raised: false,
                at_ms: local_ms,
            },
            100,
        )
    };
    assert_eq!(
        [
            should_publish(1, 2),
            should_publish(2, 1),
            should_publish(1 << 40, 1),
            should_publish(1, 1 << 40)
        ],
        [true, false, true, false]
    );
}

#[test]
fn a_version_is_failing_only_if_worse_than_the_previous_one_and_no_single_device_is_at_fault() {
    let call_counts = |failure_count, call_count, device_of_call: fn(u64) -> u64| {
        let mut counts = CallCounts::default();
        for call in 0..call_count {
            counts.count_call(Some(device_of_call(call)), call < failure_count);
        }
        counts
    };
    let is_version_failing = |failure_count, call_count, previous_failure_count| {
        call_counts(failure_count, call_count, |call| call)
            .failure_reason(&call_counts(previous_failure_count, 100, |call| call))
            .is_some()
    };

    assert!(is_version_failing(10, 499, 0));
    assert!(is_version_failing(21, 100, 10));
    assert!(!is_version_failing(9, 9, 0));
    assert!(!is_version_failing(10, 500, 0));
    assert!(!is_version_failing(20, 100, 10));
    assert!(is_version_failing(100, 100, 60));
    assert!(!is_version_failing(70, 100, 60));
    assert!(!is_version_failing(100, 100, 100));
    assert!(
        call_counts(10, 10, |call| call)
            .failure_reason(&call_counts(1, 1, |_| 1))
            .is_some()
    );

    for (remote_counts, is_failing) in [
        (call_counts(0, 1, |_| 2), false),
        (call_counts(1, 1, |_| 2), true),
        (CallCounts::default(), true),
    ] {
        let mut local_counts = call_counts(10, 10, |_| 1);
        local_counts.add_senders_of(&remote_counts);
        assert_eq!(
            local_counts
                .failure_reason(&CallCounts::default())
                .is_some(),
            is_failing
        );
    }
    assert!(
        call_counts(10, 10, |_| 1)
            .failure_reason(&CallCounts::default())
            .is_some()
    );
    assert!(
        call_counts(10, 11, |call| call / 10)
            .failure_reason(&CallCounts::default())
            .is_none()
    );
}

#[test]
fn commands_and_state_match_the_golden_bytes() {
    let mut state = initial_state();
    let commands = [
        AppCommand::CreatePackagesBucket,
        activate(0, 1, &["t"]),
        activate(1, 2, &[]),
        roll_back(2),
        raise_alarm("t"),
        AppCommand::SetServer {
            name: "s".into(),
            server: Some(Server {
                url: "u".into(),
                header: "h".into(),
                secret: Some(Secret::new("x".into())),
            }),
        },
        AppCommand::Remove { revision: 0 },
    ];

    let mut hex_lines = Vec::new();
    for command in commands {
        hex_lines.push(codec::hex(&postcard::to_vec(&command).unwrap()));
        // The last command has a stale revision and is refused.
        let _result = apply(&mut state, command);
    }
    hex_lines.push(codec::hex(&postcard::to_vec(&state.sections.app).unwrap()));

    assert_eq!(
        hex_lines,
        include_str!("golden_v1.hex").lines().collect::<Vec<_>>()
    );
    assert_eq!(
        postcard::from_bytes::<State>(&postcard::to_vec(&state).unwrap()).unwrap(),
        state
    );
}

#[test]
fn a_scoped_idempotency_key_matches_the_golden_text() {
    use super::once::{OnceKey, OnceScope};

    assert_eq!(
        OnceKey::new("book", "1", Some(OnceScope::new(b"van-1", Some("{}")))).stored_form,
        "#a-VaTT1YdVpf6WigRBNvo1Wz"
    );
}

//! Tests the commands for sources (scheduled file imports), their serialization, and the limit on
//! how many rows a mirror import may remove.

use serde_json::{Value, json};

use crate::applied::Applied;
use crate::control::tests::fixtures::one_node_cluster_at;
use crate::control::{Command, State};
use crate::kv::bucket;
use crate::level::FormatLevel;
use crate::refusal::Refused;
use ringfort_base::id::BucketId;

use crate::sources::definition::Document;
use crate::sources::guard::{ImportFailure, MirrorComparison};
use crate::sources::state::{
    AttemptReport, Counts, ImportedFile, PutSource, RECENT_RUNS_MAX, Run, Source, SourceCommand,
    SourceImportState,
};
use crate::tasks::ledger::RunResult;
use crate::tasks::program::AttemptHolder;
use crate::tasks::state::{Decision, Leader, TaskChange, TaskCommand};
use ringfort_base::codec;

const LEADER: Leader = Leader {
    term: 1,
    node_id: 1,
};

fn put_source(name: &str, fields: Value) -> SourceCommand {
    let mut document = json!({ "from": "https://a.example/x.csv?k=1", "bucket": "b", "every": "10m", "mode": "mirror" });
    document
        .as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    let document: Document = serde_json::from_value(document).unwrap();
    let definition = document.parse().unwrap();
    let task = document.task_definition(name).unwrap();
    let put = PutSource {
        definition,
        task,
        secret: document.secret,
        starts_paused: false,
        at_ms: 5,
    };
    SourceCommand::Put {
        name: name.to_owned(),
        put: Box::new(put),
    }
}

fn apply(state: &mut State, command: SourceCommand) -> Result<Applied, Refused> {
    state.apply(Command::Source(command))
}

fn state_with_source() -> State {
    let mut state = one_node_cluster_at(FormatLevel::OLDEST);
    assert_eq!(
        apply(&mut state, put_source("s", json!({ "secret": "word" }))),
        Ok(Applied::Created)
    );
    state
        .apply(Command::Task(TaskCommand::AnnounceLeader(LEADER)))
        .unwrap();
    state
}

fn source(state: &State) -> &Source {
    state.source("s").unwrap().0
}

/// Begins the next attempt, and returns its fencing token.
fn begin_attempt(state: &mut State, tick_ms: u64) -> u64 {
    let task = state.source("s").unwrap().1;
    let holder = AttemptHolder {
        node_name: "n1".to_owned(),
        session: None,
        poll_id: 1,
    };
    let decision = if task.run.is_some() {
        Decision::NextAttempt { holder }
    } else {
        Decision::BeginRun {
            tick_ms,
            is_manual: false,
            holder,
        }
    };
    let task_change = TaskChange::Decide {
        leader: LEADER,
        revision: task.revision,
        at_ms: tick_ms,
        decision,
    };
    state
        .apply(Command::Task(task_change.into_command("s")))
        .unwrap();
    state.source("s").unwrap().1.fence
}

fn report_command(
    fence: u64,
    tick_ms: u64,
    failure: Option<ImportFailure>,
    import_state: SourceImportState,
) -> SourceCommand {
    let counts = Counts {
        added: 1,
        changed: 2,
        removed: 3,
        unchanged: 4,
        rejected: 5,
    };
    let run = Run {
        tick_ms,
        duration_ms: 6,
        node_name: "n1".to_owned(),
        counts,
        is_file_unchanged: false,
        failure,
        detail: "d".to_owned(),
    };
    let task_result = RunResult::new(run.outcome(), "note", tick_ms);
    let is_last_attempt = !failure.is_some_and(ImportFailure::is_transient);
    SourceCommand::Report {
        name: "s".to_owned(),
        report: Box::new(AttemptReport {
            fence,
            revision: 0,
            run,
            task_result,
            is_last_attempt,
            import_state,
        }),
    }
}

fn run_attempt(
    state: &mut State,
    tick_ms: u64,
    failure: Option<ImportFailure>,
    import_state: SourceImportState,
) {
    let fence = begin_attempt(state, tick_ms);
    apply(state, report_command(fence, tick_ms, failure, import_state)).unwrap();
}

fn run_unreachable_attempt(state: &mut State, tick_ms: u64) {
    let failure = Some(ImportFailure::Unreachable);
    run_attempt(state, tick_ms, failure, SourceImportState::default());
}

fn import_state_after_success(fence: u64) -> SourceImportState {
    let imported = ImportedFile {
        fence,
        bucket_id: BucketId(7),
        hash: [1; 32],
        etag: Some("e".to_owned()),
        row_count: 9,
    };
    SourceImportState {
        imported_file: Some(imported),
        ends_in_newline: true,
        ..SourceImportState::default()
    }
}

fn import_state_awaiting_approval() -> SourceImportState {
    SourceImportState {
        blocked_file: Some([2; 32]),
        key_count_before_block: Some(8),
        ..SourceImportState::default()
    }
}

fn approve_command(hash_byte: u8) -> SourceCommand {
    SourceCommand::Approve {
        name: "s".to_owned(),
        hash: [hash_byte; 32],
        at_ms: 9,
    }
}

#[test]
fn commands_that_conflict_with_a_source_are_refused() {
    let mut state = state_with_source();
    let owned = |name: &str| name.to_owned();
    let put_bucket = |ttl_ms| Command::PutBucket {
        name: owned("b"),
        definition: bucket::Definition {
            ttl_ms,
            ..Default::default()
        },
    };
    state.apply(put_bucket(None)).unwrap();
    let definition = Box::new(state.source("s").unwrap().1.definition.clone());
    let put_task = |task_name| {
        Command::Task(TaskCommand::Put {
            name: owned(task_name),
            definition: definition.clone(),
            fence_floor: 0,
            at_ms: 1,
        })
    };
    state.apply(put_task("plain")).unwrap();
    let state_before = state.clone();
    for command in [
        put_task("s"),
        Command::Task(TaskCommand::Remove { name: owned("s") }),
        Command::RemoveBucket { name: owned("b") },
        put_bucket(Some(60_000)),
        Command::Source(put_source("second", json!({ "mode": "add" }))),
        Command::Source(put_source("plain", json!({ "bucket": "c" }))),
        Command::Source(SourceCommand::Remove {
            name: owned("plain"),
        }),
        Command::Source(approve_command(2)),
    ] {
        std::assert_matches!(
            state.apply(command.clone()),
            Err(Refused::Rejected { .. }),
            "{command:?}"
        );
        assert_eq!(state, state_before);
    }
    apply(&mut state, SourceCommand::Remove { name: owned("s") }).unwrap();
    assert!(state.tasks.find("s").is_err());
    state.apply(put_bucket(Some(60_000))).unwrap();
    assert!(
        apply(&mut state, put_source("s", json!({})))
            .unwrap_err()
            .to_string()
            .contains("TTL")
    );
}

#[test]
fn secret_is_dropped_when_the_url_origin_changes() {
    let mut state = state_with_source();
    assert_eq!(
        apply(&mut state, put_source("s", json!({}))),
        Ok(Applied::Unchanged)
    );
    for (fields, keeps_secret) in [
        (json!({ "from": "https://a.example/other" }), true),
        (json!({ "from": "https://a.example?x" }), true),
        (json!({ "from": "https://a.example.org/x.csv" }), false),
        (json!({ "from": "http://a.example/x.csv" }), false),
        (json!({ "from": "https://a.example:8443/x.csv" }), false),
        (json!({ "secret": "" }), false),
    ] {
        let mut state = state.clone();
        assert_eq!(
            apply(&mut state, put_source("s", fields.clone())),
            Ok(Applied::Changed)
        );
        assert_eq!(source(&state).secret.is_some(), keeps_secret, "{fields}");
    }
    let description = put_source("s", json!({ "secret": "word" })).describe();
    assert!(!description.contains("word"), "{description}");
    assert!(!description.contains("k=1"), "{description}");
}

#[test]
fn unchanged_file_is_skipped_only_if_all_later_attempts_reported() {
    let mut state = state_with_source();
    run_attempt(&mut state, 10, None, import_state_after_success(1));
    assert!(source(&state).imported_file(2, BucketId(7)).is_some());
    assert!(source(&state).imported_file(2, BucketId(8)).is_none());
    run_unreachable_attempt(&mut state, 20);
    assert!(source(&state).imported_file(3, BucketId(7)).is_some());
    let unreported_fence = begin_attempt(&mut state, 20);
    run_unreachable_attempt(&mut state, 20);
    assert!(source(&state).imported_file(5, BucketId(7)).is_none());
    assert!(
        apply(
            &mut state,
            report_command(
                unreported_fence,
                20,
                None,
                import_state_after_success(unreported_fence)
            )
        )
        .is_err()
    );
    // The definition changes while an attempt runs.
    let fence = begin_attempt(&mut state, 20);
    apply(&mut state, put_source("s", json!({ "key": "other" }))).unwrap();
    apply(
        &mut state,
        report_command(fence, 20, None, import_state_after_success(fence)),
    )
    .unwrap();
    assert_eq!(
        (&source(&state).import_state, source(&state).runs.len()),
        (&SourceImportState::default(), 2)
    );
}

#[test]
fn bad_file_fails_at_once_but_unreachable_source_only_after_all_nodes_tried() {
    let mut state = state_with_source();
    let failure_of = |state: &State, member_count| {
        source(state).failure_to_report(state.source("s").unwrap().1, member_count)
    };
    for unreachable_count in 1..=4 {
        run_unreachable_attempt(&mut state, 10);
        assert_eq!(
            [1, 3].map(|member_count| failure_of(&state, member_count).is_some()),
            [unreachable_count >= 3, unreachable_count >= 4]
        );
    }
    run_attempt(
        &mut state,
        10,
        Some(ImportFailure::Empty),
        import_state_awaiting_approval(),
    );
    assert!(
        state.source("s").unwrap().1.run.is_none(),
        "the same file needs no second try"
    );
    run_unreachable_attempt(&mut state, 20);
    assert_eq!(failure_of(&state, 3), Some(ImportFailure::Empty));
    let fence = begin_attempt(&mut state, 20);
    assert!(apply(&mut state, approve_command(3)).is_err());
    assert!(apply(&mut state, approve_command(2)).is_ok());
    apply(
        &mut state,
        report_command(
            fence,
            20,
            Some(ImportFailure::Empty),
            import_state_awaiting_approval(),
        ),
    )
    .unwrap();
    assert_eq!(
        (
            source(&state).import_state.blocked_file,
            source(&state).import_state.approved_file
        ),
        (None, Some([2; 32]))
    );
    (3..40).for_each(|tick| run_attempt(&mut state, tick * 10, None, SourceImportState::default()));
    assert_eq!(
        (failure_of(&state, 3), source(&state).runs.len()),
        (None, RECENT_RUNS_MAX)
    );
}

#[test]
fn a_mirror_import_that_removes_too_many_rows_needs_approval() {
    let approval_reason = |bucket_key_count, missing_key_count, max_removed_percent| {
        MirrorComparison {
            file_row_count: 5,
            bucket_key_count,
            missing_key_count,
            ..MirrorComparison::default()
        }
        .reason_to_require_approval(max_removed_percent)
    };
    assert_eq!(
        [
            approval_reason(100, 10, 10),
            approval_reason(1, 1, 0),
            approval_reason(0, 0, 10),
            approval_reason(100, 80, 80),
            approval_reason(9, 9, 100)
        ],
        [None; 5]
    );
    assert_eq!(
        [
            approval_reason(100, 11, 10),
            approval_reason(100, 50, 10),
            approval_reason(100, 2, 0)
        ],
        [Some(ImportFailure::TooManyRemovals); 3]
    );
    assert_eq!(
        [approval_reason(100, 51, 10), approval_reason(100, 81, 80)],
        [Some(ImportFailure::MostRowsMissing); 2]
    );
    assert_eq!(
        MirrorComparison::default().reason_to_require_approval(100),
        Some(ImportFailure::Empty)
    );
}

#[test]
fn serialization_matches_the_golden_file() {
    let mut state = state_with_source();
    run_attempt(
        &mut state,
        10,
        Some(ImportFailure::TooManyRemovals),
        SourceImportState {
            approved_file: Some([3; 32]),
            imported_file: import_state_after_success(1).imported_file,
            ..import_state_awaiting_approval()
        },
    );
    let all_options = json!({ "key": "k", "format": "ndjson", "encoding": "cp850", "separator": "tab", "sheet": "t", "skip_lines": 2, "secret": "word" });
    let commands = [
        put_source("s", all_options),
        SourceCommand::Remove {
            name: "s".to_owned(),
        },
        SourceCommand::RunNow {
            name: "s".to_owned(),
            at_ms: 9,
        },
        approve_command(2),
        report_command(
            1,
            10,
            Some(ImportFailure::Empty),
            import_state_after_success(1),
        ),
    ];
    let encodings = [
        postcard::to_vec(&state.sections.sources).unwrap(),
        postcard::to_vec(&commands).unwrap(),
    ];
    let golden_lines: Vec<&str> = include_str!("golden_v1.hex").lines().collect();
    assert_eq!(
        encodings
            .iter()
            .map(|bytes| codec::hex(bytes))
            .collect::<Vec<_>>(),
        golden_lines
    );
    let state_bytes = postcard::to_vec(&state).unwrap();
    assert_eq!(postcard::from_bytes::<State>(&state_bytes).unwrap(), state);
    let sources_section = [vec![3], postcard::to_vec(&encodings[0]).unwrap()].concat();
    assert!(
        state_bytes.ends_with(&sources_section),
        "the section has the tag 3"
    );
}

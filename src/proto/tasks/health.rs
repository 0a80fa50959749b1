//! Decides whether a scheduled task is failing, and explains why. A task's work is done by a user's
//! program. The explanation never quotes that program's output, because alarms and support bundles
//! are sent outside the customer's organization.

use super::definition::Definition;
use super::ledger::{LedgerOutcome, RunResult};
use super::state::Task;

/// A run counts as failing if none of its attempts has reached the program this long after the
/// scheduled time. Without this rule, the failure would show only much later, when the run is
/// abandoned.
const REACH_TIMEOUT_MS: u64 = 60_000;
/// A continuous task is restarted at once after a failure. It counts as failing after this many
/// consecutive failures within [`RESTART_WINDOW_MS`].
const FAILING_RESTART_COUNT: usize = 3;
const RESTART_WINDOW_MS: u64 = 10 * 60_000;

/// A continuous task counts as failing once no program has run it for this long. This leaves time
/// for a service manager to restart the program.
const RESTART_GRACE_MS: u64 = 30_000;

/// Describes the exit status or signal number at the start of a result's `note`, where the process
/// runner `ringfort alone` records it. Returns `None` if the note begins with neither. The rest of
/// the note is never quoted.
fn describe_exit(note: &str) -> Option<String> {
    let number_after = |prefix| {
        note.strip_prefix(prefix)?
            .split_whitespace()
            .next()?
            .parse::<u8>()
            .ok()
    };
    if let Some(status) = number_after("exit status: ") {
        return Some(format!("ended with exit status {status}"));
    }
    number_after("signal: ").map(|signal| format!("was ended by signal {signal}"))
}

/// Describes why a run did not succeed, without quoting the program. Returns `None` if the run
/// succeeded or was skipped.
pub fn failure_reason(
    definition: &Definition,
    outcome: LedgerOutcome,
    note: &str,
) -> Option<String> {
    let is_called_by_node = definition.call_target.is_some();
    let http_status = note
        .split(' ')
        .next()
        .and_then(|word| word.parse::<u16>().ok())
        .filter(|http_status| (300..600).contains(http_status));

    let reason = match (outcome, http_status) {
        (LedgerOutcome::Ok | LedgerOutcome::Skipped, _) => return None,
        (LedgerOutcome::Failed, Some(http_status)) if is_called_by_node => {
            return Some(format!("its program answered {http_status}"));
        }
        (LedgerOutcome::Failed, _) if let Some(exit_description) = describe_exit(note) => {
            return Some(format!("its program {exit_description}"));
        }
        (LedgerOutcome::Failed, _) => "its program reported a failure",
        (LedgerOutcome::Unknown, _) => "its program began and did not report an end in time",
        (LedgerOutcome::Missed, _) if note.contains("may_call") => {
            "`may_call` does not allow its address"
        }
        (LedgerOutcome::Missed, _) if is_called_by_node => "no machine reached its program in time",
        (LedgerOutcome::Missed, _) => "no program took the run in time",
    };
    Some(reason.to_owned())
}

/// Returns why the task is failing, if it is. A paused task never counts as failing, because the
/// operator already knows of it.
pub fn current_failure(task: &Task, now_ms: u64) -> Option<String> {
    if task.is_paused {
        return None;
    }
    let mut recent_results = task
        .ledger_rows
        .as_slice()
        .iter()
        .rev()
        .map(|row| &row.result)
        .filter(|result| result.outcome != LedgerOutcome::Skipped);
    let describe_failure =
        |result: &RunResult| failure_reason(&task.definition, result.outcome, &result.note);

    if task.definition.runs_continuously() {
        let is_recent_failure = |result: &&RunResult| {
            result.outcome == LedgerOutcome::Failed
                && now_ms.saturating_sub(result.at_ms) < RESTART_WINDOW_MS
        };
        let idle_since_ms = recent_results
            .clone()
            .next()
            .map_or(0, |result| result.at_ms)
            .max(task.cursor_ms)
            .max(task.resumed_at_ms);
        // A wrong clock may have left `idle_since_ms` in the future. Use `abs_diff`, so that such a
        // time cannot hide the failure.
        if task.current_attempt().is_none() && now_ms.abs_diff(idle_since_ms) >= RESTART_GRACE_MS {
            return Some("it should always run, and no program runs it".to_owned());
        }

        return recent_results
            .take_while(is_recent_failure)
            .nth(FAILING_RESTART_COUNT - 1)
            .and_then(describe_failure);
    }

    let unreached_run = task.run.as_ref().filter(|run| {
        // An attempt that has run for over ten seconds is assumed to have reached its program.
        let has_reached_program = run
            .current_attempt
            .as_ref()
            .is_some_and(|attempt| now_ms.saturating_sub(attempt.began_ms) > REACH_TIMEOUT_MS / 6);
        let is_overdue = now_ms.saturating_sub(run.tick_ms) > REACH_TIMEOUT_MS;
        is_overdue
            && !has_reached_program
            && run.last_attempt.is_none()
            && !run.result.note.is_empty()
    });

    unreached_run
        .map(|run| &run.result)
        .or_else(|| recent_results.next())
        .and_then(describe_failure)
}

#[cfg(test)]
mod tests {
    use super::{LedgerOutcome, failure_reason};
    use crate::tasks::definition::Document;

    #[test]
    fn reason_includes_the_http_status_but_never_quotes_the_program() {
        let definition_calling = |call: Option<&str>| {
            Document {
                every: Some("1d".to_owned()),
                call: call.map(str::to_owned),
                ..Document::default()
            }
            .parse()
            .unwrap()
        };
        let http_task = definition_calling(Some("http://127.0.0.1/"));
        let worker_task = definition_calling(None);
        assert_eq!(
            failure_reason(&http_task, LedgerOutcome::Failed, "500 patient 4711").unwrap(),
            "its program answered 500"
        );
        assert_eq!(
            failure_reason(&worker_task, LedgerOutcome::Failed, "471 patients").unwrap(),
            "its program reported a failure"
        );
        assert_eq!(
            failure_reason(&http_task, LedgerOutcome::Skipped, "500"),
            None
        );
    }
}

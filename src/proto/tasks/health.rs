//! Decides whether a task needs an operator, and says why without quoting its program: alarms and
//! bundles leave the site.

use super::definition::Definition;
use super::ledger::{End, LedgerOutcome};
use super::state::Task;

/// A run that reaches no program for this long will not recover by itself, and its row comes only
/// when `late` is over.
const UNREACHED_MS: u64 = 60_000;
/// A command that always runs is restarted at once. It counts as failing after this many errors
/// within [`RESTARTS_MS`].
const RESTARTS: usize = 3;
const RESTARTS_MS: u64 = 10 * 60_000;

/// A service manager starts a command again within this time.
const WITHOUT_PROGRAM_MS: u64 = 30_000;

/// How a command under `ringfort alone` ended. Only the number is taken from the note.
fn exit_of(note: &str) -> Option<String> {
    let number = |start| {
        note.strip_prefix(start)?
            .split_whitespace()
            .next()?
            .parse::<u8>()
            .ok()
    };
    if let Some(status) = number("exit status: ") {
        return Some(format!("ended with exit status {status}"));
    }
    number("signal: ").map(|signal| format!("was ended by signal {signal}"))
}

/// Describes how a run ended without quoting the program.
pub fn reason(definition: &Definition, outcome: LedgerOutcome, note: &str) -> Option<String> {
    let is_called = definition.call.is_some();
    let status = note
        .split(' ')
        .next()
        .and_then(|word| word.parse::<u16>().ok())
        .filter(|status| (300..600).contains(status));

    let text = match (outcome, status) {
        (LedgerOutcome::Ok | LedgerOutcome::Skipped, _) => return None,
        (LedgerOutcome::Failed, Some(status)) if is_called => {
            return Some(format!("its program answered {status}"));
        }
        (LedgerOutcome::Failed, _) if let Some(exit) = exit_of(note) => {
            return Some(format!("its program {exit}"));
        }
        (LedgerOutcome::Failed, _) => "its program reported a failure",
        (LedgerOutcome::Unknown, _) => "its program began and did not report an end in time",
        (LedgerOutcome::Missed, _) if note.contains("may_call") => {
            "`may_call` does not allow its address"
        }
        (LedgerOutcome::Missed, _) if is_called => "no machine reached its program in time",
        (LedgerOutcome::Missed, _) => "no program took the run in time",
    };
    Some(text.to_owned())
}

/// Returns why the task is failing, if it is. A paused task never counts as failing, because the
/// operator already knows of it.
pub fn failure(task: &Task, now_ms: u64) -> Option<String> {
    if task.paused {
        return None;
    }
    let mut ends = task
        .rows
        .all()
        .iter()
        .rev()
        .map(|row| &row.end)
        .filter(|end| end.outcome != LedgerOutcome::Skipped);
    let describe = |end: &End| reason(&task.definition, end.outcome, &end.note);

    if task.definition.is_always() {
        let is_recent_failure = |end: &&End| {
            end.outcome == LedgerOutcome::Failed && now_ms.saturating_sub(end.at_ms) < RESTARTS_MS
        };
        let since_ms = ends
            .clone()
            .next()
            .map_or(0, |end| end.at_ms)
            .max(task.cursor_ms)
            .max(task.resumed_ms);
        // A time in the future, left by a wrong clock, must not hide the failure.
        if task.current().is_none() && now_ms.abs_diff(since_ms) >= WITHOUT_PROGRAM_MS {
            return Some("it should always run, and no program runs it".to_owned());
        }

        return ends
            .take_while(is_recent_failure)
            .nth(RESTARTS - 1)
            .and_then(describe);
    }

    let unreached = task.run.as_ref().filter(|run| {
        // A try that has run for a while has reached its program.
        let is_running = run
            .current
            .as_ref()
            .is_some_and(|current| now_ms.saturating_sub(current.began_ms) > UNREACHED_MS / 6);
        let is_late = now_ms.saturating_sub(run.tick_ms) > UNREACHED_MS;
        is_late && !is_running && run.last_try.is_none() && !run.end.note.is_empty()
    });

    unreached
        .map(|run| &run.end)
        .or_else(|| ends.next())
        .and_then(describe)
}

#[cfg(test)]
mod tests {
    use super::{LedgerOutcome, reason};
    use crate::tasks::definition::Document;

    #[test]
    fn a_reason_has_the_status_of_a_call_and_no_word_of_the_program() {
        let task = |call: Option<&str>| {
            Document {
                every: Some("1d".to_owned()),
                call: call.map(str::to_owned),
                ..Document::default()
            }
            .parse()
            .unwrap()
        };
        let called = task(Some("http://127.0.0.1/"));
        let of_worker = task(None);
        assert_eq!(
            reason(&called, LedgerOutcome::Failed, "500 patient 4711").unwrap(),
            "its program answered 500"
        );
        assert_eq!(
            reason(&of_worker, LedgerOutcome::Failed, "471 patients").unwrap(),
            "its program reported a failure"
        );
        assert_eq!(reason(&called, LedgerOutcome::Skipped, "500"), None);
    }
}

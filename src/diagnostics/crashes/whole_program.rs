//! The report about a release that died together with its supervisor. The launcher knows only its
//! status and its output.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use crate::crashes::classify;
use ringfort_base::flight::CrashContext;
use ringfort_base::time;
use ringfort_observe::crash;
use ringfort_observe::crash::Kind;
use ringfort_store::crashes::Crashes;
use ringfort_store::identity;

/// Bytes of the last output line that the reason quotes.
const LAST_LINE_BYTES: usize = 200;

/// Stores a report for the next worker to deliver, and returns its reason.
pub fn report(
    data: &Path,
    release: &str,
    status: ExitStatus,
    lived: Duration,
    output: Vec<String>,
) -> String {
    let log: Vec<String> = output
        .iter()
        .map(|line| without_code(&classify::plain(line)))
        .collect();
    let (kind, how) = status
        .signal()
        .map_or((Kind::Exit, status.to_string()), |signal| {
            (Kind::Signal, crash::signal_in_words(signal))
        });
    let last = log
        .iter()
        .rfind(|line| !line.is_empty())
        .map(|line| crash::line(line.clone(), LAST_LINE_BYTES));
    let reason = format!(
        "{how}{}",
        last.map(|last| format!("; its last output: {last}"))
            .unwrap_or_default()
    );
    let Ok(Some(who)) = identity::read(&data.join("identity")) else {
        return reason;
    };
    let context = CrashContext {
        log,
        ..CrashContext::default()
    };
    let Some(mut report) = classify::report(who.node, kind, reason.clone(), &context) else {
        return reason;
    };
    (report.name, report.release, report.build) = (who.name, release.to_owned(), String::new());
    report.uptime_ms = time::millis(lived);
    let crashes = Crashes::of(data);
    let report = report.finish();
    if let Err(error) = crashes
        .keep(&report)
        .and_then(|()| crashes.to_deliver(&report.id))
    {
        tracing::error!(%error, reason, "a crash report could not be kept");
    }
    reason
}

/// The code for the first user must appear only on standard error.
fn without_code(line: &str) -> String {
    line.split_once(" code=").map_or_else(
        || line.to_owned(),
        |(before, _)| format!("{before} code=(not written)"),
    )
}

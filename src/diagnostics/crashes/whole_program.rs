//! Reports a crash that ended both the server's worker process and its parent, the supervisor. This
//! code runs in the launcher, the supervisor's parent, which knows only the supervisor's exit
//! status and output.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use crate::crashes::{classify, store_for_delivery};
use ringfort_base::flight::CrashContext;
use ringfort_base::time;
use ringfort_observe::crash;
use ringfort_observe::crash::Kind;
use ringfort_store::crashes::CrashReportDir;
use ringfort_store::identity;

/// The report's reason quotes at most this many bytes of the last output line.
const LAST_LINE_BYTES_MAX: usize = 200;

/// Stores a crash report, which the next worker process delivers to the peers. Returns the reason
/// for the crash, as stated in the report.
pub fn store_report(
    data_dir: &Path,
    release: &str,
    status: ExitStatus,
    uptime: Duration,
    output: Vec<String>,
) -> String {
    let log: Vec<String> = output
        .iter()
        .map(|line| redact_setup_code(&classify::strip_colours(line)))
        .collect();

    let (kind, status_text) = match status.signal() {
        Some(signal) => (Kind::Signal, crash::describe_signal(signal)),
        None => (Kind::Exit, status.to_string()),
    };
    let last_line = log
        .iter()
        .rfind(|line| !line.is_empty())
        .map(|line| crash::printable_line(line.clone(), LAST_LINE_BYTES_MAX));
    let reason = match last_line {
        Some(last_line) => format!("{status_text}; its last output: {last_line}"),
        None => status_text,
    };

    let Ok(Some(node_identity)) = identity::read(&data_dir.join("identity")) else {
        return reason;
    };
    let context = CrashContext {
        log,
        ..CrashContext::default()
    };
    let Some(mut report) =
        classify::build_report(node_identity.node, kind, reason.clone(), &context)
    else {
        return reason;
    };
    (report.name, report.release, report.build) =
        (node_identity.name, release.to_owned(), String::new());
    report.uptime_ms = time::millis(uptime);

    let crash_dir = CrashReportDir::in_data_dir(data_dir);
    let report = report.finalize();
    if let Err(error) = store_for_delivery(&crash_dir, &report) {
        tracing::error!(%error, reason, "a crash report could not be kept");
    }
    reason
}

/// Removes the setup code from a log line. The setup code is a secret that allows creating the
/// first user, and must appear only on standard error.
fn redact_setup_code(line: &str) -> String {
    match line.split_once(" code=") {
        Some((before, _)) => format!("{before} code=(not written)"),
        None => line.to_owned(),
    }
}

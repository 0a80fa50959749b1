//! The panic hook. It records each panic in the crash buffer, which is memory shared with the
//! supervisor (the parent process). It then logs the panic, and queues it for the task that creates
//! crash reports.
//!
//! A panic in a request or a task ends only that request or task. If a panic ends the whole
//! process, the supervisor creates the report from the crash buffer.

use std::panic::PanicHookInfo;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::mpsc;

use ringfort_base::flight;
use ringfort_base::flight::PanicRecord;
use ringfort_base::time::WallTime;
use ringfort_observe::crash;
use ringfort_runtime::worker;

/// At most this many panics wait to be reported. Further panics in a burst are most likely repeats,
/// so they get no report.
const QUEUED_PANICS_MAX: usize = 16;

/// At most this many of Ringfort's own frames are logged with a panic.
const LOGGED_FRAMES_MAX: usize = 8;

static PANIC_QUEUE: OnceLock<mpsc::Sender<PanicRecord>> = OnceLock::new();
static PANIC_COUNT: AtomicU64 = AtomicU64::new(0);

/// Installs the hook and returns a receiver of the panics. A panic that does not fit into the queue
/// is only logged.
pub fn install() -> mpsc::Receiver<PanicRecord> {
    let (queue, receiver) = mpsc::channel(QUEUED_PANICS_MAX);
    let _already_set = PANIC_QUEUE.set(queue);
    std::panic::set_hook(Box::new(handle_panic));
    receiver
}

fn handle_panic(panic: &PanicHookInfo<'_>) {
    let backtrace = std::backtrace::Backtrace::force_capture();
    let thread = std::thread::current();
    let record = PanicRecord {
        at_ms: WallTime::now().as_millis(),
        number: PANIC_COUNT.fetch_add(1, Ordering::Relaxed) + 1,
        message: describe_panic(panic),
        thread: thread.name().unwrap_or("?").to_owned(),
        task: worker::current_task_name().map(ToOwned::to_owned),
        backtrace: backtrace.to_string(),
    };
    let record = record.truncated();

    // Write to the crash buffer first, because the process may end at any moment.
    flight::record_panic(&record);

    // Log the panic on a single line. A crash report includes only the latest log lines, and a
    // multi-line backtrace would displace useful ones. The report has the whole backtrace anyway.
    let frames = crash::parse_backtrace(&record.backtrace)
        .into_iter()
        .filter(|frame| frame.contains("ringfort::"));
    let frames = frames
        .take(LOGGED_FRAMES_MAX)
        .collect::<Vec<_>>()
        .join(" < ");
    tracing::error!(
        thread = record.thread,
        task = record.task,
        frames,
        "panic: {}",
        record.message
    );

    if let Some(queue) = PANIC_QUEUE.get() {
        // Ignore a full queue. It most likely holds an identical panic, and this panic is already
        // logged.
        let _send_result = queue.try_send(record);
    }
}

fn describe_panic(panic: &PanicHookInfo<'_>) -> String {
    let text = panic.payload_as_str().unwrap_or("no message");

    match panic.location() {
        Some(location) => format!("{text} ({location})"),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use ringfort_observe::crash::{Kind, fingerprint, parse_backtrace};

    #[test]
    #[inline(never)]
    fn frames_of_this_module_do_not_affect_the_crash_fingerprint() {
        let all_frames = parse_backtrace(&std::backtrace::Backtrace::force_capture().to_string());
        assert!(
            all_frames
                .iter()
                .any(|frame| frame.contains("ringfort::diagnostics::")),
            "{all_frames:?}"
        );
        assert_eq!(
            fingerprint(Kind::Panic, "why", &all_frames),
            fingerprint(Kind::Panic, "why", &[])
        );
    }
}

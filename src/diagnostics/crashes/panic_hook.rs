//! Panics of this process: the hook notes each in the crash buffer, logs it, and hands it to the task that reports it. A panic
//! of a request or a task ends that one only; one that ends the process is reported by the supervisor, from the buffer.

use std::panic::PanicHookInfo;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::mpsc;

use ringfort_base::flight::PanicRecord;
use ringfort_base::{flight, time};
use ringfort_proto::diagnostics::crash;
use ringfort_runtime::worker;

/// Reports of a living process' panics that wait to be written: more than that in one instant say the same.
const PANICS_WAITING: usize = 16;

/// Frames of our own that are logged with a panic.
const FRAMES_LOGGED: usize = 8;

static QUEUE: OnceLock<mpsc::Sender<PanicRecord>> = OnceLock::new();
static NUMBER: AtomicU64 = AtomicU64::new(0);

/// Notes every panic from now on. What is returned hears of them; a panic that does not fit is only logged.
pub fn note_all() -> mpsc::Receiver<PanicRecord> {
    let (queue, heard) = mpsc::channel(PANICS_WAITING);
    let _first_counts = QUEUE.set(queue);
    std::panic::set_hook(Box::new(note));
    heard
}

fn note(panic: &PanicHookInfo<'_>) {
    let backtrace = std::backtrace::Backtrace::force_capture();
    let thread = std::thread::current();
    let said = PanicRecord {
        at_ms: time::wall_ms(),
        number: NUMBER.fetch_add(1, Ordering::Relaxed) + 1,
        message: in_words(panic),
        thread: thread.name().unwrap_or("?").to_owned(),
        task: worker::name().map(ToOwned::to_owned),
        backtrace: backtrace.to_string(),
    };
    let said = said.bounded();
    // First of all: this may be the last thing that the process does.
    flight::note_panic(&said);
    // One line: those before it are the better part of a report, which has the whole backtrace.
    let frames = crash::frames(&said.backtrace).into_iter().filter(|frame| frame.contains("ringfort::"));
    let frames = frames.take(FRAMES_LOGGED).collect::<Vec<_>>().join(" < ");
    tracing::error!(thread = said.thread, task = said.task, frames, "panic: {}", said.message);
    if let Some(queue) = QUEUE.get() {
        // Full: those before it say the same, and the log has it.
        let _full = queue.try_send(said);
    }
}

fn in_words(panic: &PanicHookInfo<'_>) -> String {
    let payload = panic.payload();
    let text = payload.downcast_ref::<&str>().copied();
    let text = text.or_else(|| payload.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message");
    panic
        .location()
        .map_or_else(|| text.to_owned(), |at| format!("{text} ({}:{}:{})", at.file(), at.line(), at.column()))
}

#[cfg(test)]
mod tests {
    use ringfort_proto::diagnostics::crash::{Kind, fingerprint, frames};

    #[test]
    fn the_frames_of_this_module_are_left_out_of_fingerprints() {
        let all = frames(&std::backtrace::Backtrace::force_capture().to_string());
        assert!(all.iter().any(|frame| frame.contains("ringfort::node::")), "{all:?}");
        assert_eq!(fingerprint(Kind::Panic, "why", &all), fingerprint(Kind::Panic, "why", &[]));
    }
}

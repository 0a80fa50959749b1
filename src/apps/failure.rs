//! Formats a failure of the app or of its engine process (the child process that runs its
//! JavaScript). The app's log gets the full text. A crash report gets a copy with all user data
//! redacted.

use bytes::Bytes;

use crate::log::LogEntry;
use crate::package::Package;
use crate::source::Frame;
use ringfort_engine::wire::{
    CALL_CPU_MAX, CALL_TIMEOUT, Cause, HEAP_BYTES_MAX, JOB_CPU_MAX, Snapshot, ThrownError,
};
use ringfort_observe::crash::repeats::RepeatCounter;

/// The number of innermost stack frames that must match for two failures to be grouped together.
const COMPARED_FRAME_COUNT: usize = 3;

#[derive(Debug, Clone)]
pub(crate) enum EngineFailure {
    /// A call of the app's code failed.
    Call(Cause, ThrownError),
    /// The engine process failed. The description comes from the node and not from the app, so it
    /// contains no user data.
    Process(String),
    /// Like `Process`, but a signal terminated the process. The process sent a copy of its native
    /// stack before it exited.
    Signal(String, NativeStack),
    /// The process was killed from outside, for example by the OOM killer, and not because the app
    /// exceeded one of its own limits.
    Killed(String),
}

/// A copy of an engine process's native stack. It may hold user data, so a crash report may include
/// only its function names.
#[derive(Debug, Clone)]
pub struct NativeStack {
    pub snapshot: Snapshot,
    pub memory: Bytes,
}

/// A description of a failure. It contains no user data, so it may be sent to the app's vendor.
pub struct RedactedFailure {
    pub app_version: String,
    pub reason: String,
    pub backtrace: Vec<String>,
    pub log_lines: Vec<String>,
    pub repeat_counter: RepeatCounter,
}

/// A failure that has a crash report, or is about to get one.
#[derive(Debug, Default)]
pub(crate) struct ReportedFailure {
    /// The redacted description of the failure. It is empty until the crash report is created.
    pub(crate) reason: String,
    pub(crate) repeat_counter: RepeatCounter,
}

impl ReportedFailure {
    /// Returns the number of occurrences, including the first, and the redacted description.
    pub(crate) fn count_and_reason(&self) -> (u64, String) {
        (self.repeat_counter.count() + 1, self.reason.clone())
    }
}

impl EngineFailure {
    /// Returns a key that is equal for failures of the same kind at the same source location. The
    /// key omits the error message, which varies with the data. If the thrown value has no stack
    /// trace, the key uses the value's redacted text in place of a location.
    pub(crate) fn grouping_key(&self, package: &Package) -> String {
        let Self::Call(cause, thrown) = self else {
            return self.describe(|_| String::new());
        };
        if matches!(cause, Cause::OutOfCpu | Cause::OutOfMemory) {
            // A CPU or memory limit can interrupt a loop at any instruction, so compare only the
            // line number of the innermost frame, and not its column.
            return format!(
                "{cause:?} {:?}",
                thrown
                    .stack
                    .lines()
                    .find_map(Frame::parse)
                    .map(|frame| frame.line)
            );
        }

        let location_of = |error: &ThrownError| match &package.source {
            Some(source) if error.stack.is_empty() => source.redacted_error(error),
            _ => {
                let frames = error
                    .stack
                    .lines()
                    .filter(|line| Frame::parse(line).is_some());
                frames
                    .take(COMPARED_FRAME_COUNT)
                    .filter_map(|frame| frame.rsplit(' ').next())
                    .collect()
            }
        };

        let locations: String = [thrown]
            .into_iter()
            .chain(thrown.causes.first())
            .map(location_of)
            .collect();

        // If the stack has no frames of the app, group by the frames of the prelude (Ringfort's own
        // JavaScript). This happens, for example, when the prelude rejects the state that a method
        // has returned.
        let prelude_frames = thrown
            .stack
            .lines()
            .filter(|line| locations.is_empty() && line.contains("ringfort/"));
        format!(
            "{cause:?} {locations} {:?} {}",
            thrown.export,
            prelude_frames
                .take(COMPARED_FRAME_COUNT)
                .collect::<String>()
        )
    }

    fn describe(&self, format_error: impl Fn(&ThrownError) -> String) -> String {
        match self {
            Self::Process(description)
            | Self::Signal(description, _)
            | Self::Killed(description) => description.clone(),
            Self::Call(Cause::Threw, thrown) => {
                format!(
                    "{} threw {}",
                    thrown.export.as_deref().unwrap_or("it"),
                    format_error(thrown)
                )
            }
            Self::Call(Cause::Status500, thrown) if *thrown == ThrownError::default() => {
                "it answered 500".to_owned()
            }
            Self::Call(Cause::Status500, thrown) => {
                format!("it answered 500 after {}", format_error(thrown))
            }
            Self::Call(Cause::Unhandled, thrown) => {
                format!(
                    "a timer or a promise without `await` threw {}",
                    format_error(thrown)
                )
            }
            Self::Call(Cause::OutOfCpu, _) => {
                format!(
                    "a call used more than {} s of processor time, or a job {} s without a pause",
                    CALL_CPU_MAX.as_secs(),
                    JOB_CPU_MAX.as_secs()
                )
            }
            Self::Call(Cause::OutOfMemory, _) => {
                format!("it used more than {} MiB of memory", HEAP_BYTES_MAX >> 20)
            }
            Self::Call(Cause::OutOfTime, _) => {
                format!("a call did not end within {} s", CALL_TIMEOUT.as_secs())
            }
        }
    }

    pub(crate) fn into_native_stack(self) -> Option<NativeStack> {
        if let Self::Signal(_, stack) = self {
            Some(stack)
        } else {
            None
        }
    }

    fn stack(&self) -> &str {
        if let Self::Call(_, thrown) = self {
            &thrown.stack
        } else {
            ""
        }
    }

    fn causes(&self) -> &[ThrownError] {
        if let Self::Call(_, thrown) = self {
            &thrown.causes
        } else {
            &[]
        }
    }

    pub(crate) fn full_text(&self, package: &Package) -> String {
        let format_error = |thrown: &ThrownError| {
            if thrown.class.is_empty() {
                thrown.message.clone()
            } else {
                format!("{}: {}{}", thrown.class, thrown.message, advice_for(thrown))
            }
        };

        let mut text = format!("{}\n{}", self.describe(format_error), self.stack());
        for cause in self.causes() {
            text = format!(
                "{}\nCaused by {}\n{}",
                text.trim_end(),
                format_error(cause),
                cause.stack
            );
        }

        match &package.source {
            Some(source) => source.map_stack_traces(text.trim_end()),
            None => text,
        }
    }

    /// Returns the error and its innermost location in the app's code, on one line. The text is not
    /// redacted, so show it only to callers who may read data.
    pub(crate) fn summary_line(&self, package: &Package) -> String {
        let text = self.full_text(package);
        let location = text
            .lines()
            .map(str::trim)
            .find(|line| line.starts_with("at ") && !line.contains("ringfort/"));
        let parts = text
            .lines()
            .take(1)
            .chain(location)
            .map(|part| ringfort_engine::wire::truncate(part, 300));
        parts.collect::<Vec<_>>().join(", ")
    }

    /// Redacts the failure and the log for a crash report. Only strings that are literals in the
    /// app's code stay readable, because they cannot hold user data. Call this on a blocking
    /// thread: it searches the whole code for each string.
    pub(crate) fn redact(&self, package: &Package, log_entries: &[LogEntry]) -> RedactedFailure {
        let source = package.source.as_ref();
        let backtrace = source
            .map(|source| source.redacted_frames(self.stack()))
            .unwrap_or_default();
        let app_frame = backtrace
            .iter()
            .find(|frame| !frame.contains("node_modules/"))
            .or(backtrace.first());
        let location_suffix = app_frame
            .map(|frame| format!(", at {frame}"))
            .unwrap_or_default();
        let description = self.describe(|thrown| {
            source
                .map(|source| source.redacted_error(thrown))
                .unwrap_or_default()
        });

        let mut reason = format!(
            "app {} {}: {description}{location_suffix}",
            package.manifest.name, package.manifest.version
        );
        if let Some(source) = source {
            for cause in self.causes() {
                let location_suffix = source
                    .redacted_frames(&cause.stack)
                    .first()
                    .map(|frame| format!(", at {frame}"));
                reason += &format!(
                    "; caused by {}{}",
                    source.redacted_error(cause),
                    location_suffix.unwrap_or_default()
                );
            }
        }

        let log_lines = log_entries
            .iter()
            .map(|entry| entry.redacted(source))
            .collect();
        let app_version = package.manifest.version.clone();
        RedactedFailure {
            app_version,
            reason,
            backtrace,
            log_lines,
            repeat_counter: RepeatCounter::default(),
        }
    }
}

/// Suggests a replacement if the error is about a Node.js global that the engine lacks.
fn advice_for(thrown: &ThrownError) -> &'static str {
    match thrown.message.strip_suffix(" is not defined") {
        Some("fetch") => "; declare the server in app.toml, and use ctx.fetch",
        Some("setInterval") => "; use a task, or the timer of an object",
        Some("Buffer") => "; use Uint8Array, or the package's build for browsers",
        _ => "",
    }
}

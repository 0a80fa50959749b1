//! Forwards the `log` output of the storage engine (fjall and lsm-tree) to `tracing`, and records
//! its first error. The engine reports that error only in its log; later calls just return
//! "poisoned".

use std::collections::BTreeMap;
use std::sync::Once;
use std::time::{Duration, Instant};

use log::{Level, LevelFilter, Log, Metadata, Record};
use parking_lot::Mutex;
use ringfort_base::time;

/// An identical message is logged at most once in this time. The engine logs each read of a damaged
/// block, and the copying of a partition to another node retries that read until the block is
/// repaired.
const REPEAT_AFTER: Duration = Duration::from_secs(60);
const RECENT_MESSAGES_MAX: usize = 1000;

/// The crates whose logs are captured. Other crates report errors in other ways, or log events that
/// remote clients can trigger.
const CAPTURED_CRATES: [&str; 2] = ["fjall", "lsm_tree"];

static LOGGER: EngineLogger = EngineLogger::new();

struct EngineLogger {
    /// The first error since the process began.
    first_error: Mutex<Option<String>>,
    logged_at: Mutex<BTreeMap<String, Instant>>,
}

impl EngineLogger {
    const fn new() -> Self {
        Self {
            first_error: Mutex::new(None),
            logged_at: Mutex::new(BTreeMap::new()),
        }
    }

    /// Whether to log a message. Returns false if it was logged recently.
    fn should_log(&self, message: &str, now: Instant) -> bool {
        let mut logged_at = self.logged_at.lock();
        logged_at.retain(|_, at| now < *at + REPEAT_AFTER);

        let is_new = !logged_at.contains_key(message);
        if is_new && logged_at.len() < RECENT_MESSAGES_MAX {
            logged_at.insert(message.to_owned(), now);
        }
        is_new
    }
}

impl Log for EngineLogger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let crate_name = metadata.target().split("::").next();
        metadata.level() <= Level::Warn
            && CAPTURED_CRATES.iter().any(|name| crate_name == Some(*name))
    }

    fn log(&self, record: &Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }

        let message = record.args().to_string();
        if !self.should_log(&message, time::mono()) {
            return;
        }

        let from = record.target();
        if record.level() == Level::Error {
            tracing::error!(from, "the storage engine: {message}");
            let mut first_error = self.first_error.lock();
            first_error.get_or_insert(message);
        } else {
            tracing::warn!(from, "the storage engine: {message}");
        }
    }

    fn flush(&self) {}
}

pub fn install_logger() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // If another logger is installed, it gets the messages.
        if log::set_logger(&LOGGER).is_ok() {
            log::set_max_level(LevelFilter::Warn);
        }
    });
}

pub fn first_error() -> Option<String> {
    LOGGER.first_error.lock().clone()
}

#[cfg(test)]
mod tests {
    use super::{EngineLogger, REPEAT_AFTER, first_error, install_logger};
    use ringfort_base::time;

    #[test]
    fn a_repeated_message_is_logged_once_a_minute() {
        let logger = EngineLogger::new();
        let start = time::mono();
        assert!(logger.should_log("block 1", start));
        assert!(logger.should_log("block 2", start));
        assert!(!logger.should_log("block 1", start + REPEAT_AFTER / 2));
        assert!(logger.should_log("block 1", start + REPEAT_AFTER));
    }

    #[test]
    fn the_first_error_of_the_engine_is_kept_and_other_sources_are_ignored() {
        install_logger();
        log::error!(target: "fjall", "an error");
        assert!(first_error().is_some());

        // Other tests in this process cause engine errors too, so use a separate logger to check
        // which error comes first.
        let logger = EngineLogger::new();
        log::error!(logger: logger, target: "rustls::conn", "a stranger knocked");
        log::warn!(logger: logger, target: "fjall::compaction", "this takes long");
        assert_eq!(*logger.first_error.lock(), None);

        log::error!(logger: logger, target: "fjall::worker_pool", "Worker #0 crashed: Io(Input/output error)");
        log::error!(logger: logger, target: "lsm_tree", "and then");
        assert_eq!(
            logger.first_error.lock().as_deref(),
            Some("Worker #0 crashed: Io(Input/output error)")
        );
    }
}

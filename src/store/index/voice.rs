//! Captures the storage engine's `log` output. The engine reports its first error only there; later
//! calls just return "poisoned".

use std::collections::BTreeMap;
use std::sync::Once;
use std::time::{Duration, Instant};

use log::{Level, LevelFilter, Log, Metadata, Record};
use parking_lot::Mutex;
use ringfort_base::time;

/// The engine logs each read of a damaged block, and a handoff retries that read until the block is
/// repaired.
const REPEAT_AFTER: Duration = Duration::from_secs(60);
const RECENT_MESSAGES_MAX: usize = 1000;

/// The crates whose logs are captured. Others report errors in other ways, or log what remote
/// clients can provoke.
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

    /// Returns false for a message that was logged recently.
    fn admit(&self, message: &str, now: Instant) -> bool {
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
        let first = metadata.target().split("::").next();
        metadata.level() <= Level::Warn && CAPTURED_CRATES.iter().any(|name| first == Some(*name))
    }

    fn log(&self, record: &Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }

        let message = record.args().to_string();
        if !self.admit(&message, time::mono()) {
            return;
        }

        let from = record.target();
        if record.level() == Level::Error {
            tracing::error!(from, "the storage engine: {message}");
            let mut first = self.first_error.lock();
            first.get_or_insert(message);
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
        let began = time::mono();
        assert!(logger.admit("block 1", began));
        assert!(logger.admit("block 2", began));
        assert!(!logger.admit("block 1", began + REPEAT_AFTER / 2));
        assert!(logger.admit("block 1", began + REPEAT_AFTER));
    }

    #[test]
    fn the_first_error_of_the_engine_is_kept_and_other_sources_are_ignored() {
        install_logger();
        log::error!(target: "fjall", "an error");
        assert!(first_error().is_some());

        // Other tests of this process cause engine errors too, so the order needs a logger of its
        // own.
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

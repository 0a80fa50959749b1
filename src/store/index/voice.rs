//! Forwards the warnings and errors of the storage engine (fjall and lsm-tree) from `log` to
//! `tracing`. Also records the first error, because after a failure the engine's calls return only
//! a "poisoned" error that omits the cause.

use std::collections::BTreeMap;
use std::sync::Once;
use std::time::{Duration, Instant};

use log::{Level, LevelFilter, Log, Metadata, Record};
use parking_lot::Mutex;
use ringfort_base::time;

/// The minimum time between two identical log messages. The engine logs every read of a damaged
/// block, and such reads can repeat often. For example, a partition transfer to another node
/// retries its read until the block is repaired.
const REPEAT_INTERVAL_MIN: Duration = Duration::from_secs(60);
const RECENT_MESSAGES_MAX: usize = 1000;

/// The crates whose logs are forwarded. Other crates are ignored for one of two reasons: their
/// errors are reported in other ways, or remote clients could trigger their log messages.
const CAPTURED_CRATES: [&str; 2] = ["fjall", "lsm_tree"];

static LOGGER: EngineLogger = EngineLogger::new();

struct EngineLogger {
    /// The first error since the process began.
    first_error: Mutex<Option<String>>,
    last_logged_at: Mutex<BTreeMap<String, Instant>>,
}

impl EngineLogger {
    const fn new() -> Self {
        Self {
            first_error: Mutex::new(None),
            last_logged_at: Mutex::new(BTreeMap::new()),
        }
    }

    /// Whether to log a message. Returns false if it was logged recently.
    fn should_log(&self, message: &str, now: Instant) -> bool {
        let mut last_logged_at = self.last_logged_at.lock();
        last_logged_at.retain(|_, logged_at| now < *logged_at + REPEAT_INTERVAL_MIN);

        let is_new = !last_logged_at.contains_key(message);
        if is_new && last_logged_at.len() < RECENT_MESSAGES_MAX {
            last_logged_at.insert(message.to_owned(), now);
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
        // This fails if another logger is already installed. That logger then receives the
        // messages.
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
    use super::{EngineLogger, REPEAT_INTERVAL_MIN, first_error, install_logger};
    use ringfort_base::time;

    #[test]
    fn a_repeated_message_is_logged_once_a_minute() {
        let logger = EngineLogger::new();
        let start = time::mono();
        assert!(logger.should_log("block 1", start));
        assert!(logger.should_log("block 2", start));
        assert!(!logger.should_log("block 1", start + REPEAT_INTERVAL_MIN / 2));
        assert!(logger.should_log("block 1", start + REPEAT_INTERVAL_MIN));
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

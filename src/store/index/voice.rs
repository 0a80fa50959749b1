//! Captures the storage engine's `log` output. The engine reports its first error only there; later calls just return
//! "poisoned".

use std::sync::Once;

use log::{Level, LevelFilter, Log, Metadata, Record};
use parking_lot::Mutex;

/// The crates that are captured. Others report errors in other ways, or log what remote clients can provoke.
const SPEAKERS: [&str; 2] = ["fjall", "lsm_tree"];

static VOICE: Voice = Voice { first_error: Mutex::new(None) };

struct Voice {
    /// The first error since the process began.
    first_error: Mutex<Option<String>>,
}

impl Log for Voice {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let first = metadata.target().split("::").next();
        metadata.level() <= Level::Warn && SPEAKERS.iter().any(|speaker| first == Some(*speaker))
    }

    fn log(&self, record: &Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }
        let from = record.target();
        let said = record.args();
        if record.level() == Level::Error {
            tracing::error!(from, "the storage engine: {said}");
            let mut first = self.first_error.lock();
            first.get_or_insert_with(|| said.to_string());
        } else {
            tracing::warn!(from, "the storage engine: {said}");
        }
    }

    fn flush(&self) {}
}

pub fn listen() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // If another logger is installed, it gets the messages.
        if log::set_logger(&VOICE).is_ok() {
            log::set_max_level(LevelFilter::Warn);
        }
    });
}

#[must_use]
pub fn first_error() -> Option<String> {
    VOICE.first_error.lock().clone()
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::{Voice, first_error, listen};

    #[test]
    fn the_first_error_of_the_engine_is_kept_and_nobody_else_is_heard() {
        listen();
        log::error!(target: "fjall", "an error");
        assert!(first_error().is_some());

        // Other tests of this process cause engine errors too, so the order needs a logger of its own.
        let voice = Voice { first_error: Mutex::new(None) };
        log::error!(logger: voice, target: "rustls::conn", "a stranger knocked");
        log::warn!(logger: voice, target: "fjall::compaction", "this takes long");
        assert_eq!(*voice.first_error.lock(), None);

        log::error!(logger: voice, target: "fjall::worker_pool", "Worker #0 crashed: Io(Input/output error)");
        log::error!(logger: voice, target: "lsm_tree", "and then");
        assert_eq!(voice.first_error.lock().as_deref(), Some("Worker #0 crashed: Io(Input/output error)"));
    }
}

//! Notifies sinks when change log objects are committed or removed. A sink delivers a bucket's
//! changes to an external system. Undelivered changes wait in the change log, which is stored as
//! ordinary objects. If there is no sink, this module adds only one atomic load to each commit.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::journal::writer::RecordBytes;
use crate::partition::record::{self, JournalRecord};
use ringfort_proto::change_log::entry::{self, LogKey};
use ringfort_proto::kv::key::IndexKey;

/// A change log object's parsed key, and the size of its journal record. The size is `None` if the
/// object was removed.
pub type ChangeLogEvent = (LogKey, Option<u64>);

#[derive(Default)]
pub struct ChangeLogEvents {
    is_enabled: AtomicBool,
    events: Mutex<Vec<ChangeLogEvent>>,
    new_events_notifier: watch::Sender<()>,
}

impl ChangeLogEvents {
    /// Collects the events for these records. Runs on the journal's thread, after the records
    /// become readable and before they are acknowledged.
    pub(super) fn on_committed(&self, records: &[RecordBytes]) {
        if !self.is_enabled.load(Ordering::SeqCst) {
            return;
        }

        let to_event = |bytes: &RecordBytes| {
            let record = record::decode(bytes);
            let (key, object) = record.as_ref().and_then(JournalRecord::key_and_object)?;
            let key = IndexKey::from_validated(key);
            if !entry::is_log_bucket(key.bucket()) {
                return None;
            }
            Some((
                LogKey::from_key(key.bucket(), key.user_key())?,
                object.map(|_| bytes.len() as u64),
            ))
        };

        let mut events = self.events.lock();
        let previous_event_count = events.len();
        events.extend(records.iter().filter_map(to_event));
        if events.len() > previous_event_count {
            self.new_events_notifier.send_replace(());
        }
    }

    /// Turns the collection of events on or off. While it is on, events accumulate without limit,
    /// so the caller must call [`Self::take`] often.
    pub fn set_enabled(&self, is_enabled: bool) {
        self.is_enabled.store(is_enabled, Ordering::SeqCst);
    }

    /// The events since the last call, in the journal's order.
    pub fn take(&self) -> Vec<ChangeLogEvent> {
        std::mem::take(&mut self.events.lock())
    }

    /// Returns a receiver that is notified of new events.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.new_events_notifier.subscribe()
    }
}

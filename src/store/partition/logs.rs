//! A sink delivers the changes of buckets to another system. Changes wait for delivery in a change
//! log, which is stored as ordinary objects. This module reports to the sinks which of those
//! objects were committed or removed. Without a sink, a commit costs only one atomic load.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::journal::writer::RecordBytes;
use crate::partition::record::{self, JournalRecord};
use ringfort_proto::change_log::entry::{self, LogKey};
use ringfort_proto::kv::key::IndexKey;

/// The identity of a change log object (its parsed key), and the size of its journal record, or
/// `None` if the object was removed.
pub type ChangeLogEvent = (LogKey, Option<u64>);

#[derive(Default)]
pub struct ChangeLogEvents {
    is_enabled: AtomicBool,
    events: Mutex<Vec<ChangeLogEvent>>,
    changed: watch::Sender<()>,
}

impl ChangeLogEvents {
    /// Runs on the journal's thread, after the records can be read and before they are
    /// acknowledged.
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
        let count_before = events.len();
        events.extend(records.iter().filter_map(to_event));
        if events.len() > count_before {
            self.changed.send_replace(());
        }
    }

    /// Turns the collection of events on or off. While it is on, the caller must call
    /// [`Self::take`] often.
    pub fn set_enabled(&self, is_enabled: bool) {
        self.is_enabled.store(is_enabled, Ordering::SeqCst);
    }

    /// The events since the last call, in the journal's order.
    pub fn take(&self) -> Vec<ChangeLogEvent> {
        std::mem::take(&mut self.events.lock())
    }

    /// Returns a receiver that is notified of new events.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}

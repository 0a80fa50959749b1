//! Creates the entries of change logs, and tracks which logs are full. A change log is an internal
//! bucket that records the writes to a user's bucket. `features::sinks` delivers its entries to
//! external systems (sinks).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};

use crate::Keys;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_proto::change_log::change::LoggedChange;
use ringfort_proto::change_log::entry::{Addressees, EntryId, Segment};
use ringfort_proto::kv::causal::Context;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::{Content, Object, Sibling};
use ringfort_runtime::error::NodeError;

#[derive(Default)]
pub struct LogEntryState {
    /// The number of entries that this process has created, by log, partition and addressees. The
    /// addressees are the sinks that must get the entry.
    entry_counts: Mutex<BTreeMap<(BucketId, PartitionId, Addressees), u64>>,
    /// The logs that accept no more entries on this node.
    full_logs: RwLock<BTreeSet<BucketId>>,
}

/// A log entry that is replicated together with the write that it describes.
#[derive(Clone)]
pub(crate) struct LogEntry {
    /// The bucket that stores the log, and the sinks that must get the entry.
    pub log_target: (BucketId, Addressees),
    pub key: IndexKey,
    pub object: Arc<Object>,
}

impl Keys {
    /// Sets the logs that accept no more entries on this node.
    pub fn set_full_logs(&self, full_logs: BTreeSet<BucketId>) {
        *self.0.log_entry_state.full_logs.write() = full_logs;
    }

    pub fn check_log_not_full(&self, log_bucket: BucketId) -> Result<(), NodeError> {
        if self
            .0
            .log_entry_state
            .full_logs
            .read()
            .contains(&log_bucket)
        {
            Err(NodeError::ChangeLogFull)
        } else {
            Ok(())
        }
    }

    /// Fails if the key's bucket has a change log that is full.
    pub fn check_key_log_not_full(&self, key: &IndexKey) -> Result<(), NodeError> {
        match self.view().change_log_of(key.bucket()) {
            Some((log_bucket, _)) => self.check_log_not_full(log_bucket),
            None => Ok(()),
        }
    }

    pub(super) fn next_entry_id(
        &self,
        (log_bucket, addressees): (BucketId, Addressees),
        partition: PartitionId,
        wall_ms: u64,
    ) -> EntryId {
        let entry_count = *self
            .0
            .log_entry_state
            .entry_counts
            .lock()
            .entry((log_bucket, partition, addressees))
            .and_modify(|entry_count| *entry_count += 1)
            .or_insert(1);

        EntryId {
            segment: Segment::at_time(log_bucket, partition, wall_ms),
            number: addressees.entry_number(self.0.store.actor(), entry_count),
        }
    }

    pub(super) fn new_log_entry(
        &self,
        log_target: (BucketId, Addressees),
        partition: PartitionId,
        change: &LoggedChange,
    ) -> LogEntry {
        let entry_id = self.next_entry_id(log_target, partition, change.logged_ms);
        let mut context = Context::new();
        context.add_run(entry_id.number);

        let content = Content::Value {
            content_type: String::new(),
            body: change.encode(),
        };
        let siblings = vec![Sibling {
            dot: entry_id.number,
            stamp: change.version.stamp,
            expires_ms: None,
            content,
        }];

        LogEntry {
            log_target,
            key: entry_id.index_key(),
            object: Arc::new(Object {
                context,
                siblings,
                dedup_records: Vec::new(),
            }),
        }
    }
}

/// The changed keys of one partition that have not yet been replicated to the linked remote
/// cluster. Their tombstones must not be purged. The keys are grouped by bucket, and `None` stands
/// for all keys of the bucket.
pub struct UnsentKeys(pub BTreeMap<BucketId, Option<BTreeSet<Vec<u8>>>>);

impl UnsentKeys {
    pub fn contains(&self, key: &IndexKey) -> bool {
        self.0.get(&key.bucket()).is_some_and(|keys| {
            keys.as_ref()
                .is_none_or(|keys| keys.contains(key.user_key()))
        })
    }
}

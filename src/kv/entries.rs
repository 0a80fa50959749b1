//! Creates the entries of change logs, and writes a log's other objects. `features::sinks` reads
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};

use crate::Keys;
use crate::coordinator::WriteRequest;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::limits::OPERATION_BUDGET;
use ringfort_base::time::SteadyTime;
use ringfort_proto::change_log::change::Change;
use ringfort_proto::change_log::entry::{Addressees, EntryId, Segment};
use ringfort_proto::change_log::progress::Progress;
use ringfort_proto::cluster::ring;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::Context;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::{Action, Basis, Condition, Content, Object, Sibling, Update};
use ringfort_runtime::cluster::view::View;
use ringfort_runtime::error::NodeError;

/// How long progress records, and so the balance of a sink, are kept.
const PROGRESS_TTL_MS: u64 = 62 * 86_400_000;

#[derive(Default)]
pub struct Entries {
    /// The number of entries that this process has created for each log, partition and set of
    /// sinks.
    counts: Mutex<BTreeMap<(BucketId, PartitionId, Addressees), u64>>,
    /// The logs that accept no more entries on this node.
    full: RwLock<BTreeSet<BucketId>>,
}

/// A log entry that is sent together with its write.
#[derive(Clone)]
pub(crate) struct LogEntry {
    pub to: (BucketId, Addressees),
    pub key: IndexKey,
    pub object: Arc<Object>,
}

impl Keys {
    /// Sets the logs that accept no more entries on this node.
    pub fn set_full_logs(&self, full: BTreeSet<BucketId>) {
        *self.0.entries.full.write() = full;
    }

    pub fn check_log_room(&self, log: BucketId) -> Result<(), NodeError> {
        if self.0.entries.full.read().contains(&log) {
            Err(NodeError::LogFull)
        } else {
            Ok(())
        }
    }

    /// Fails if the key's bucket has a change log that is full.
    pub fn check_log_of(&self, key: &IndexKey) -> Result<(), NodeError> {
        match self.view().log_of(key.bucket()) {
            Some((log, _)) => self.check_log_room(log),
            None => Ok(()),
        }
    }

    fn next_entry(
        &self,
        (log, addressees): (BucketId, Addressees),
        partition: PartitionId,
        wall_ms: u64,
    ) -> EntryId {
        let count = *self
            .0
            .entries
            .counts
            .lock()
            .entry((log, partition, addressees))
            .and_modify(|count| *count += 1)
            .or_insert(1);

        EntryId {
            segment: Segment::at(log, partition, wall_ms),
            number: addressees.number(self.0.store.actor(), count),
        }
    }

    pub(super) fn new_entry(
        &self,
        to: (BucketId, Addressees),
        partition: PartitionId,
        change: &Change,
    ) -> LogEntry {
        let id = self.next_entry(to, partition, change.logged_ms);
        let mut context = Context::new();
        context.add_run(id.number);

        let content = Content::Value {
            content_type: String::new(),
            body: change.encode(),
        };
        let siblings = vec![Sibling {
            dot: id.number,
            stamp: change.version.stamp,
            expires_ms: None,
            content,
        }];

        LogEntry {
            to,
            key: id.index_key(),
            object: Arc::new(Object {
                context,
                siblings,
                ops: Vec::new(),
            }),
        }
    }

    /// Writes a log entry without a value write, for these sinks of a bucket. Returns when a quorum
    /// holds it.
    pub async fn log_for(
        &self,
        to: (BucketId, Addressees),
        bucket: BucketId,
        change: Change,
    ) -> Result<(), NodeError> {
        let id = self.next_entry(
            to,
            ring::partition_of(bucket, &change.key.0),
            change.logged_ms,
        );
        self.write_to_log(id.index_key(), change.encode(), None, Context::new())
            .await
    }

    /// Calls [`Self::log_for`] for all sinks of a bucket, if it has any. Fails if the log is full.
    pub async fn log_entry(
        &self,
        view: &View,
        bucket: BucketId,
        change: Change,
    ) -> Result<(), NodeError> {
        let Some(to) = view.log_of(bucket) else {
            return Ok(());
        };

        self.check_log_room(to.0)?;
        self.log_for(to, bucket, change).await
    }

    /// Writes a progress record that includes the siblings in `replaced`.
    pub async fn save_progress(
        &self,
        segment: Segment,
        progress: &Progress,
        replaced: Context,
    ) -> Result<(), NodeError> {
        self.write_to_log(
            segment.index_key(),
            progress.encode(),
            Some(PROGRESS_TTL_MS),
            replaced,
        )
        .await
    }

    async fn write_to_log(
        &self,
        key: IndexKey,
        body: Blob,
        ttl_ms: Option<u64>,
        replaced: Context,
    ) -> Result<(), NodeError> {
        let update = Update {
            kind: Kind::Siblings,
            action: Action::Put {
                content_type: String::new(),
                body,
                ttl_ms,
            },
            basis: Basis::Read(Some(replaced)),
            condition: Condition::None,
            op: self.0.op_ids.next(),
            keyed: false,
            op_until_ms: Some((SteadyTime::now() + OPERATION_BUDGET).as_millis()),
        };

        let request = WriteRequest {
            may_repeat: false,
            ..WriteRequest::new(key, update, None)
        };
        self.write(&self.view(), request).await.map(drop)
    }
}

/// The keys of a partition whose tombstones the other site may still need. `None` stands for all
/// keys of a bucket.
pub struct Unsent(pub BTreeMap<BucketId, Option<BTreeSet<Vec<u8>>>>);

impl Unsent {
    pub fn contains(&self, key: &IndexKey) -> bool {
        self.0.get(&key.bucket()).is_some_and(|keys| {
            keys.as_ref()
                .is_none_or(|keys| keys.contains(key.user_key()))
        })
    }
}

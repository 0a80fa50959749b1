//! Saves sinks and their undelivered changes in a backup, and restores them. A sink delivers the
//! changes of buckets to an external receiver.
//!
//! An undelivered change is either in the bucket's change log or in an *outbox*. In a strongly
//! consistent bucket, each key has an outbox, which holds its new versions until they are in the
//! log.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::sink_id::SinkId;
use serde::{Deserialize, Serialize};

use super::{BucketFeed, CONCURRENCY_MAX, SinkService, feeds_of, user_sinks};
use crate::kv_requests::forward_range;
use ringfort_base::time::WallTime;
use ringfort_base::{codec, redact};
use ringfort_kv::snapshot::Snapshot;
use ringfort_proto::change_log::change::{Cause, LoggedChange};
use ringfort_proto::change_log::entry::{Addressees, ENTRY_KEY_TAG, EntryId, LogKey, Segment};
use ringfort_proto::change_log::pace;
use ringfort_proto::change_log::progress::{DeliveryOutcome, DeliveryProgress};
use ringfort_proto::change_log::sink::{Document, SinkCommand};
use ringfort_proto::change_log::tally::EntryNumberSet;
use ringfort_proto::control::{Command, State};
use ringfort_proto::kv::object::{Content, Object};
use ringfort_proto::kv::strong::cell::Cell;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

const PAGE_ENTRIES: usize = 2000;

/// A change that a sink had not yet delivered at the time of the backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedChange {
    pub sink: String,
    pub bucket: String,
    /// The change, encoded with [`LoggedChange::encode`] and then as base64.
    pub entry: String,
    /// The id of the *feed*, which is the sink's subscription to the bucket. Backups before release
    /// 0.6.0 lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feed: Option<u32>,
    /// The [`EntryId`] of a change in the log. `None` for a change in an outbox.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
}

impl SavedChange {
    fn new(sink: &str, feed: &BucketFeed, id: Option<EntryId>, change: &LoggedChange) -> Self {
        Self {
            sink: sink.to_owned(),
            bucket: feed.bucket.clone(),
            entry: codec::base64(&change.encode().0),
            feed: Some(feed.id.0),
            id: id.map(|id| id.to_string()),
        }
    }

    /// The key in whose outbox the change waits. `None` for a change in the log.
    pub fn outbox_key(&self) -> Option<Vec<u8>> {
        if self.id.is_some() {
            return None;
        }
        Some(
            LoggedChange::decode(&codec::from_base64(&self.entry)?)?
                .key
                .0
                .into(),
        )
    }
}

/// A line of an incremental backup: the delivery progress of one segment (one partition and one
/// hour) of a change log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedProgress {
    pub segment: Segment,
    /// The progress, encoded with [`DeliveryProgress::encode`] and then as base64.
    pub progress: String,
}

impl SavedProgress {
    pub fn new(segment: Segment, progress_row: &Object) -> Self {
        let progress = DeliveryProgress::from_object(Some(progress_row));
        Self {
            segment,
            progress: codec::base64(&progress.encode().0),
        }
    }
}

/// The changes that incremental backups record as delivered, or as dropped by an operator.
#[derive(Default)]
pub struct DeliveredChanges(BTreeMap<Segment, DeliveryProgress>);

impl DeliveredChanges {
    /// Merges in the progress from one backup line. Returns `None` if the line is malformed.
    pub fn add(&mut self, saved: &SavedProgress) -> Option<()> {
        let progress = DeliveryProgress::decode(&codec::from_base64(&saved.progress)?)?;
        self.0.entry(saved.segment).or_default().merge(&progress);
        Some(())
    }

    pub fn contains(&self, change: &SavedChange) -> bool {
        let Some((feed, id)) = change
            .feed
            .zip(change.id.as_deref().and_then(EntryId::parse))
        else {
            return false;
        };
        self.0
            .get(&id.segment)
            .is_some_and(|progress| !is_undelivered(progress, SinkId(feed), id))
    }
}

fn is_undelivered(progress: &DeliveryProgress, feed: SinkId, id: EntryId) -> bool {
    let entries = EntryNumberSet::from_iter([id.number]);
    !progress
        .entries_below_outcome(feed, DeliveryOutcome::Dropped, &entries)
        .is_empty()
}

/// Whether a backup must include this change.
///
/// A full copy resends a whole bucket to a sink. The values that it logs are not saved, because a
/// restored sink repeats the full copy. Deletes are saved even if their cause is `FullCopy`: an
/// in-place restore logs such deletes, and a new full copy would not resend them.
fn must_be_saved(change: &LoggedChange) -> bool {
    change.cause != Cause::FullCopy || matches!(change.version.content, Content::Tombstone)
}

/// Returns a `(sink name, feed)` pair for every feed of every user-defined sink. A feed is a sink's
/// subscription to one bucket.
fn user_feeds(state: &State) -> impl Iterator<Item = (&String, BucketFeed)> {
    user_sinks(state).flat_map(|(name, sink)| {
        feeds_of(state, sink)
            .into_iter()
            .map(move |feed| (name, feed))
    })
}

/// The ids of the feeds of all user-defined sinks, as stored in [`SavedChange::feed`].
pub fn feed_ids(state: &State) -> Vec<u32> {
    user_feeds(state).map(|(_, feed)| feed.id.0).collect()
}

/// Returns the changes in a key's outbox, once for each user-defined sink of its bucket.
pub fn outbox_changes(state: &State, bucket: &str, key: &Key, object: &Object) -> Vec<SavedChange> {
    let mut saved_changes = Vec::new();
    for version in Cell::from_object(Some(object)).state.outbox.0 {
        let change =
            LoggedChange::for_strong_write(key.as_bytes(), version, WallTime::now().as_millis());
        let feeds = user_feeds(state).filter(|(_, feed)| feed.bucket == bucket);
        saved_changes
            .extend(feeds.map(|(sink, feed)| SavedChange::new(sink, &feed, None, &change)));
    }
    saved_changes
}

/// Returns the change in a log entry, once for each user-defined sink that still needs it.
/// `progress_row` is the stored progress of the entry's segment.
pub fn undelivered_changes(
    state: &State,
    id: EntryId,
    entry: &Object,
    progress_row: Option<&Object>,
) -> Vec<SavedChange> {
    let Some(change) = LoggedChange::from_entry(entry).filter(must_be_saved) else {
        return Vec::new();
    };
    let progress = DeliveryProgress::from_object(progress_row);
    user_feeds(state)
        .filter(|(_, feed)| {
            feed.log_id == id.segment.bucket && is_undelivered(&progress, feed.id, id)
        })
        .map(|(sink, feed)| SavedChange::new(sink, &feed, Some(id), &change))
        .collect()
}

/// The position of a scan for the undelivered changes of one sink and one bucket.
pub struct UndeliveredScan {
    sink: String,
    bucket_feed: BucketFeed,
    snapshot: Option<Arc<Snapshot>>,
    /// The last key whose outbox has been saved. Used only when the scan reads a snapshot.
    outbox_cursor: Vec<u8>,
    /// The keys whose outboxes still have to be saved. `None` until those keys have been listed.
    pending_outbox_keys: Option<Vec<IndexKey>>,
    /// The key after which the scan of the log continues, or `None` once the scan has ended.
    log_cursor: Option<Vec<u8>>,
    /// A cache: the hour that the log scan has reached, and the delivery progress of that hour's
    /// log segments (one per partition).
    cached_progress: (Option<u64>, BTreeMap<Segment, DeliveryProgress>),
}

/// Returns the definitions of the user-defined sinks, without their secrets. Omits the internal
/// sink that replicates to a linked cluster.
pub fn redacted_definitions(state: &State) -> BTreeMap<String, Document> {
    let redact_document = |document: Document| Document {
        to: redact::without_secret_parameters(&document.to),
        ..document
    };
    user_sinks(state)
        .map(|(name, sink)| (name.clone(), redact_document(sink.to_document())))
        .collect()
}

pub fn undelivered_scans(state: &State, snapshot: Option<&Arc<Snapshot>>) -> Vec<UndeliveredScan> {
    let new_scan = |sink: &String, bucket_feed| UndeliveredScan {
        sink: sink.clone(),
        bucket_feed,
        snapshot: snapshot.cloned(),
        outbox_cursor: Vec::new(),
        pending_outbox_keys: None,
        log_cursor: Some(Vec::new()),
        cached_progress: Default::default(),
    };
    user_feeds(state)
        .map(|(name, feed)| new_scan(name, feed))
        .collect()
}

impl UndeliveredScan {
    fn to_saved_change(&self, id: Option<EntryId>, change: &LoggedChange) -> SavedChange {
        SavedChange::new(&self.sink, &self.bucket_feed, id, change)
    }
}

impl SinkService {
    /// Returns the next page of undelivered changes, or `None` at the end. Includes parked changes
    /// (those set aside for an operator). Omits the changes that `must_be_saved` rejects. After an
    /// error, the scan's position is unchanged.
    pub async fn next_undelivered(
        &self,
        scan: &mut UndeliveredScan,
    ) -> Result<Option<Vec<SavedChange>>, NodeError> {
        // Scan the outboxes before the log. In the opposite order, both scans could miss a version
        // that moves from an outbox to the log.
        if scan.pending_outbox_keys.is_none() {
            if let Some(snapshot) = scan.snapshot.clone() {
                return self
                    .next_outboxes_in_snapshot(scan, &snapshot)
                    .await
                    .map(Some);
            }

            scan.pending_outbox_keys =
                Some(self.keys_with_outboxes(&scan.bucket_feed.bucket).await?);
        }

        if let Some(key) = scan
            .pending_outbox_keys
            .as_ref()
            .and_then(|keys| keys.last())
            .cloned()
        {
            let versions = self.kv.strong().read_outbox(&key).await?.into_iter();
            scan.pending_outbox_keys.as_mut().and_then(Vec::pop);
            return Ok(Some(
                versions
                    .map(|version| {
                        scan.to_saved_change(
                            None,
                            &LoggedChange::for_strong_write(
                                key.user_key(),
                                version,
                                WallTime::now().as_millis(),
                            ),
                        )
                    })
                    .collect(),
            ));
        }

        let Some(after) = scan.log_cursor.clone() else {
            return Ok(None);
        };

        let mut next_cursor = None;
        let BucketFeed {
            id: feed_id,
            log_id,
            ..
        } = &scan.bucket_feed;
        let mut page = Vec::new();
        let mut page_bytes = 0;
        let collect = |key: &[u8], object: &Object| {
            if let (Some(LogKey::Entry(id)), Some(change)) = (
                LogKey::from_key(*log_id, key),
                LoggedChange::from_entry(object),
            ) {
                page_bytes += change.payload_bytes();
                page.push((id, change));
            }

            next_cursor = (page.len() >= PAGE_ENTRIES || page_bytes >= 4 * pace::BYTES_MAX)
                .then(|| key.to_vec());
            next_cursor.is_none()
        };
        self.kv
            .visit_objects_in_snapshot(
                scan.snapshot.as_ref(),
                *log_id,
                forward_range([ENTRY_KEY_TAG], after),
                PAGE_ENTRIES,
                collect,
            )
            .await?;

        let mut saved_changes = Vec::new();
        let empty_progress = DeliveryProgress::default();

        for (id, change) in page.into_iter().filter(|(_, change)| must_be_saved(change)) {
            let hour = id.segment.hour;
            if scan.cached_progress.0 != Some(hour) {
                scan.cached_progress = (
                    Some(hour),
                    self.read_saved_progress(scan.snapshot.as_ref(), *log_id, &(hour..=hour))
                        .await?,
                );
            }

            let progress = scan
                .cached_progress
                .1
                .get(&id.segment)
                .unwrap_or(&empty_progress);
            if is_undelivered(progress, *feed_id, id) {
                saved_changes.push(scan.to_saved_change(Some(id), &change));
            }
        }

        scan.log_cursor = next_cursor;
        Ok(Some(saved_changes))
    }

    /// Returns the next page of versions that are in outboxes. A snapshot has no list of the keys
    /// with outboxes, so the whole bucket is scanned.
    async fn next_outboxes_in_snapshot(
        &self,
        scan: &mut UndeliveredScan,
        snapshot: &Arc<Snapshot>,
    ) -> Result<Vec<SavedChange>, NodeError> {
        let bucket = snapshot.view.user_bucket(&scan.bucket_feed.bucket)?;
        let range = forward_range("", scan.outbox_cursor.clone());

        let mut saved_changes = Vec::new();
        let mut page_bytes = 0;
        let mut last_key = Vec::new();

        let collect = |key: &[u8], object: &Object| {
            for version in Cell::from_object(Some(object)).state.outbox.0 {
                let change =
                    LoggedChange::for_strong_write(key, version, WallTime::now().as_millis());
                page_bytes += change.payload_bytes();
                saved_changes.push(scan.to_saved_change(None, &change));
            }

            key.clone_into(&mut last_key);
            page_bytes < pace::BYTES_MAX
        };
        if bucket.definition.kind.is_strong() {
            self.kv
                .visit_objects_in_snapshot(Some(snapshot), bucket.id, range, PAGE_ENTRIES, collect)
                .await?;
        }

        scan.outbox_cursor = last_key;
        if page_bytes < pace::BYTES_MAX {
            scan.pending_outbox_keys = Some(Vec::new());
        }
        Ok(saved_changes)
    }

    /// Restores a sink, and leaves it paused. There are two reasons: the backup lacks the sink's
    /// signing secret, and a restored cluster must not start calling external servers by itself.
    pub async fn restore_sink(
        &self,
        caller: &Caller,
        name: String,
        saved_document: Document,
    ) -> Result<(), NodeError> {
        let command = SinkCommand::Put {
            name,
            definition: saved_document.parse()?,
            buckets: saved_document.buckets,
            secret: None,
            paused: true,
        };
        self.control
            .submit(caller, Command::Sink(command))
            .await
            .map(drop)
    }

    /// Adds restored buckets to an existing sink, and pauses the sink. Uses the sink's current
    /// definition, which an admin may have edited since the restore began.
    pub async fn attach_buckets(
        &self,
        caller: &Caller,
        name: &str,
        added_buckets: &[String],
    ) -> Result<(), NodeError> {
        let sink = self.control.state().sink(name)?.clone();
        let buckets = sink
            .feeds
            .keys()
            .filter(|bucket| !added_buckets.contains(bucket))
            .chain(added_buckets)
            .cloned()
            .collect();
        let command = SinkCommand::Put {
            name: name.to_owned(),
            definition: sink.definition,
            buckets,
            secret: None,
            paused: true,
        };
        self.control
            .submit(caller, Command::Sink(command))
            .await
            .map(drop)
    }

    /// Writes saved changes back to the change log. They get new entry ids.
    pub async fn restore_changes(&self, changes: Vec<SavedChange>) -> Result<(), NodeError> {
        let view = &self.control.view();
        let restore = |SavedChange {
                           sink,
                           bucket,
                           entry,
                           ..
                       }| async move {
            let unreadable_error = || {
                NodeError::Unprocessable(format!(
                    "an undelivered change of sink `{sink}` cannot be read"
                ))
            };
            let change = codec::from_base64(&entry)
                .and_then(|bytes| LoggedChange::decode(&bytes))
                .ok_or_else(unreadable_error)?;
            let feed_id = view
                .state
                .sink(&sink)?
                .feeds
                .get(&bucket)
                .ok_or_else(unreadable_error)?
                .id;
            let bucket_id = view.user_bucket(&bucket)?.id;
            let (log, _) = view.change_log_of(bucket_id).ok_or_else(unreadable_error)?;
            self.kv
                .write_log_entry(
                    (log, Addressees::Only(feed_id)),
                    bucket_id,
                    LoggedChange {
                        logged_ms: WallTime::now().as_millis(),
                        ..change
                    },
                )
                .await
        };
        stream::iter(changes)
            .map(restore)
            .buffer_unordered(CONCURRENCY_MAX)
            .try_collect()
            .await
    }
}

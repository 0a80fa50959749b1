//! Sinks and their undelivered changes in a backup.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use ringfort_proto::kv::key::IndexKey;
use serde::{Deserialize, Serialize};

use super::{BucketFeed, CONCURRENCY_MAX, SinkService, feeds_of, user_sinks};
use crate::kv_requests::forward_range;
use ringfort_base::time::WallTime;
use ringfort_base::{codec, redact};
use ringfort_kv::snapshot::Snapshot;
use ringfort_proto::change_log::change::{Cause, LoggedChange};
use ringfort_proto::change_log::entry::{Addressees, ENTRY, Segment, Slot};
use ringfort_proto::change_log::pace;
use ringfort_proto::change_log::progress::{DeliveryOutcome, DeliveryProgress};
use ringfort_proto::change_log::sink::{Document, SinkCommand};
use ringfort_proto::change_log::tally::Tally;
use ringfort_proto::control::{Command, State};
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::strong::cell::Cell;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

const PAGE_ENTRIES: usize = 2000;

/// A change that a sink had not delivered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedChange {
    pub sink: String,
    pub bucket: String,
    /// [`LoggedChange::encode`] in base64.
    pub entry: String,
}

/// A walk over the log of one bucket of one sink.
pub struct Undelivered {
    sink: String,
    bucket_feed: BucketFeed,
    snapshot: Option<Arc<Snapshot>>,
    /// In a snapshot, the last key whose outbox is saved.
    outboxes_after: Vec<u8>,
    /// The strong keys whose outboxes are still to be saved, or `None` before they are listed.
    outboxes: Option<Vec<IndexKey>>,
    /// The key after which the walk of the log continues, or `None` once it has ended.
    after: Option<Vec<u8>>,
    /// The walk's current hour and its progress.
    progress: (Option<u64>, BTreeMap<Segment, DeliveryProgress>),
}

/// Returns the definitions of all sinks without their secrets. The link to a second site is not
/// saved.
pub fn documents(state: &State) -> BTreeMap<String, Document> {
    let public = |document: Document| Document {
        to: redact::secret_parameters(&document.to),
        ..document
    };
    user_sinks(state)
        .map(|(name, sink)| (name.clone(), public(sink.document())))
        .collect()
}

pub fn walks(state: &State, snapshot: Option<&Arc<Snapshot>>) -> Vec<Undelivered> {
    let walk = |sink: &String, bucket_feed| Undelivered {
        sink: sink.clone(),
        bucket_feed,
        snapshot: snapshot.cloned(),
        outboxes_after: Vec::new(),
        outboxes: None,
        after: Some(Vec::new()),
        progress: Default::default(),
    };
    user_sinks(state)
        .flat_map(|(name, sink)| {
            feeds_of(state, sink)
                .into_iter()
                .map(move |bucket_feed| walk(name, bucket_feed))
        })
        .collect()
}

impl Undelivered {
    fn saved(&self, change: &LoggedChange) -> SavedChange {
        SavedChange {
            sink: self.sink.clone(),
            bucket: self.bucket_feed.bucket.clone(),
            entry: codec::base64(&change.encode().0),
        }
    }
}

impl SinkService {
    /// Returns the next waiting and parked changes, or `None` at the end. Copies are left out,
    /// because a restored sink makes a new copy. An error leaves the walk where it was.
    pub async fn undelivered(
        &self,
        walk: &mut Undelivered,
    ) -> Result<Option<Vec<SavedChange>>, NodeError> {
        // Save the outboxes before the log, so that a version which moves to the log meanwhile is
        // not missed.
        if walk.outboxes.is_none() {
            if let Some(snapshot) = walk.snapshot.clone() {
                return self.snapshot_outboxes(walk, &snapshot).await.map(Some);
            }

            walk.outboxes = Some(self.keys_with_outboxes(&walk.bucket_feed.bucket).await?);
        }

        if let Some(key) = walk.outboxes.as_ref().and_then(|keys| keys.last()).cloned() {
            let versions = self.keys.strong().outbox(&key).await?.into_iter();
            walk.outboxes.as_mut().and_then(Vec::pop);
            return Ok(Some(
                versions
                    .map(|version| {
                        walk.saved(&LoggedChange::of_strong(
                            key.user_key(),
                            version,
                            WallTime::now().as_millis(),
                        ))
                    })
                    .collect(),
            ));
        }

        let Some(after) = walk.after.clone() else {
            return Ok(None);
        };

        let mut next = None;
        let BucketFeed { id: feed, log, .. } = &walk.bucket_feed;
        let mut page = Vec::new();
        let mut bytes = 0;
        let collect = |key: &[u8], object: &Object| {
            if let (Some(Slot::Entry(id)), Some(change)) =
                (Slot::of(*log, key), LoggedChange::of(object))
            {
                bytes += change.bytes();
                page.push((id, change));
            }

            next =
                (page.len() >= PAGE_ENTRIES || bytes >= 4 * pace::BYTES_MAX).then(|| key.to_vec());
            next.is_none()
        };
        self.keys
            .visit_objects_at(
                walk.snapshot.as_ref(),
                *log,
                forward_range([ENTRY], after),
                PAGE_ENTRIES,
                collect,
            )
            .await?;

        let mut saved = Vec::new();
        let no_progress = DeliveryProgress::default();

        for (id, change) in page
            .into_iter()
            .filter(|(_, change)| change.cause != Cause::Copy)
        {
            let hour = id.segment.hour;
            if walk.progress.0 != Some(hour) {
                walk.progress = (
                    Some(hour),
                    self.progress_of(walk.snapshot.as_ref(), *log, &(hour..=hour))
                        .await?,
                );
            }

            let progress = walk.progress.1.get(&id.segment).unwrap_or(&no_progress);
            if !progress
                .lacking(
                    *feed,
                    DeliveryOutcome::Dropped,
                    &Tally::from_iter([id.number]),
                )
                .is_empty()
            {
                saved.push(walk.saved(&change));
            }
        }

        walk.after = next;
        Ok(Some(saved))
    }

    /// Returns the next page of versions in outboxes. A snapshot has no list of those keys, so this
    /// scans the bucket.
    async fn snapshot_outboxes(
        &self,
        walk: &mut Undelivered,
        snapshot: &Arc<Snapshot>,
    ) -> Result<Vec<SavedChange>, NodeError> {
        let bucket = snapshot.view.defined(&walk.bucket_feed.bucket)?;
        let range = forward_range("", walk.outboxes_after.clone());

        let mut saved = Vec::new();
        let mut bytes = 0;
        let mut last = Vec::new();

        let collect = |key: &[u8], object: &Object| {
            for version in Cell::of(Some(object)).state.outbox.0 {
                let change = LoggedChange::of_strong(key, version, WallTime::now().as_millis());
                bytes += change.bytes();
                saved.push(walk.saved(&change));
            }

            key.clone_into(&mut last);
            bytes < pace::BYTES_MAX
        };
        if bucket.definition.kind.is_strong() {
            self.keys
                .visit_objects_at(Some(snapshot), bucket.id, range, PAGE_ENTRIES, collect)
                .await?;
        }

        walk.outboxes_after = last;
        if bytes < pace::BYTES_MAX {
            walk.outboxes = Some(Vec::new());
        }
        Ok(saved)
    }

    /// Restores a sink as paused, because its secret is missing and a restored copy must not start
    /// to call servers by itself.
    pub async fn restore(
        &self,
        caller: &Caller,
        name: String,
        saved: Document,
    ) -> Result<(), NodeError> {
        let command = SinkCommand::Put {
            name,
            definition: saved.parse()?,
            buckets: saved.buckets,
            secret: None,
            paused: true,
        };
        self.control
            .submit(caller, Command::Sink(command))
            .await
            .map(drop)
    }

    /// Adds restored buckets to a sink, and keeps all that an admin has changed meanwhile.
    pub async fn attach(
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

    /// Logs these changes again, under new ids.
    pub async fn restore_changes(&self, changes: Vec<SavedChange>) -> Result<(), NodeError> {
        let view = &self.control.view();
        let restore = |SavedChange {
                           sink,
                           bucket,
                           entry,
                       }| async move {
            let unreadable = || {
                NodeError::Unsuitable(format!(
                    "an undelivered change of sink `{sink}` cannot be read"
                ))
            };
            let change = codec::from_base64(&entry)
                .and_then(|bytes| LoggedChange::decode(&bytes))
                .ok_or_else(unreadable)?;
            let feed = view
                .state
                .sink(&sink)?
                .feeds
                .get(&bucket)
                .ok_or_else(unreadable)?
                .id;
            let id = view.defined(&bucket)?.id;
            let (log, _) = view.log_of(id).ok_or_else(unreadable)?;
            self.keys
                .log_for(
                    (log, Addressees::Only(feed)),
                    id,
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

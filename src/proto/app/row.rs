//! The stored form of an app object. The app is a JavaScript program that runs inside the cluster,
//! and an app object is a stateful instance of one of its classes.
//!
//! Each object is stored as one value, its *row*, in a linearizable bucket. The row is JSON, so
//! queries, exports and backups treat it like any other value.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::archive::ArchiveRef;
use super::put_order::PutCommit;
use crate::queue::id::Tag;
use crate::queue::options::JobOptions;
use ringfort_base::backoff;

/// The name of the index that finds objects by their alarms.
pub const ALARMS_INDEX: &str = "alarms";
/// The alarm that is raised when an object's timer or deliveries keep failing. Its name cannot
/// collide with an app's alarm, because alarm names in a manifest cannot start with an underscore.
pub const REPEATED_FAILURE_ALARM: &str = "_stuck";
const ALARM_FAILURES_MIN: u32 = 4;
/// The number of latest calls with an idempotency (`once`) key that an existing object always
/// retains, to deduplicate retries. Older calls are retained within the limits [`DEDUP_WINDOW_MS`]
/// and [`DEDUP_BYTES_MAX`].
const DEDUP_CALLS_MIN: usize = 16;
const DEDUP_WINDOW_MS: u64 = 10 * 60_000;
/// A retained call's age is the sum of the gaps between it, the later calls and now. Each gap is
/// capped at this value. Without the cap, an outage, a restore or a clock jump would expire calls
/// just before they are retried.
const DEDUP_GAP_MS_MAX: u64 = 2 * 60_000;
const DEDUP_BYTES_MAX: usize = 64 << 10;
const DEDUP_CALL_OVERHEAD_BYTES: usize = 40;
/// How long a removed object retains its calls for deduplication.
const DEDUP_AFTER_REMOVAL_MS: u64 = 24 * 3_600_000;
/// The time allowed for delivering a row's [`Put`]s after the commit. When it has passed, the row
/// becomes due, and a timer retries the delivery.
const DELIVERY_GRACE_MS: u64 = 5_000;
const FIRST_BACKOFF_MS: u64 = 1_000;
const BACKOFF_MS_MAX: u64 = 10 * 60_000;
/// The longest back-off after a failed delivery of a `Put`. It is short because the target may be a
/// queue's job group that is full, and only a retry can detect that the group has room again.
const DELIVERY_BACKOFF_MS_MAX: u64 = 30_000;

pub type Json = Box<RawValue>;

/// The stored form of an object. Times are milliseconds since 1970. An unknown field is an error,
/// because writing the row back would drop it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ObjectRow {
    /// When the row is next *due*: a node must then run its timer, deliver its puts or expire its
    /// calls. See [`crate::due`].
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "due")]
    pub due_at_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub alarms: BTreeSet<String>,
    /// The schema version of `state`, as the app defines it.
    #[serde(rename = "format")]
    pub schema_version: u32,
    /// The object's state, or `None` if the object does not exist.
    pub state: Option<Json>,
    /// When the object's timer fires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wake_at: Option<u64>,
    /// The seed from which the next timer run derives the ids of the jobs that it enqueues. If that
    /// run is repeated after a restore, the jobs get the same ids.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "seed")]
    pub job_id_seed: Option<Tag>,
    /// The outbox: puts that are committed, but may not have been delivered yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "out")]
    pub outbox: Vec<Put>,
    /// The latest completed calls with a `once` key, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "done")]
    pub completed_calls: Vec<CompletedCall>,
    /// The reference to the archive, which holds the calls that are older than `completed_calls`.
    /// Written only at cluster data format level 4 or higher.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveRef>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<BackgroundFailure>,
}

/// A write to a bucket or queue that a method has requested. It is first committed with the row,
/// and then delivered (written to its target).
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Put {
    pub bucket: String,
    /// The key to write or, for a job, its `Idempotency-Key`.
    pub key: String,
    pub value: Value,
    /// Set if the put enqueues a job, in which case `bucket` is a queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "job")]
    pub job_options: Option<JobOptions>,
    /// When the put was committed; see [`super::put_order`]. Written only at cluster data format
    /// level 4 or higher.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "committed")]
    pub commit: Option<PutCommit>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Value {
    Json(Json),
    Text(String),
    Base64(String),
}

/// A completed call with a `once` key. A repeat of the call returns the stored result.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CompletedCall {
    /// The idempotency key, in the stored form that [`super::once`] describes.
    #[serde(rename = "once")]
    pub once_key: String,
    /// When the call completed, in milliseconds since 1970.
    #[serde(rename = "at")]
    pub completed_at_ms: u64,
    pub result: Json,
}

impl CompletedCall {
    pub(super) fn size_bytes(&self) -> usize {
        DedupRetention::call_size_bytes(self.once_key.len(), self.result.get())
    }
}

/// Decides which calls an object retains for deduplication. The calls must be checked in order, the
/// newest first.
pub(super) struct DedupRetention {
    /// The current time if the object has been removed, and `None` if it exists.
    now_ms_if_removed: Option<u64>,
    /// The time of the call that was checked last, or the current time before the first check.
    previous_call_ms: u64,
    age_ms: u64,
    total_bytes: usize,
    call_count: usize,
}

impl DedupRetention {
    pub(super) fn new(row: &ObjectRow, now_ms: u64) -> Self {
        Self {
            now_ms_if_removed: row.state.is_none().then_some(now_ms),
            previous_call_ms: now_ms,
            age_ms: 0,
            total_bytes: 0,
            call_count: 0,
        }
    }

    /// Returns how many bytes a call counts towards [`DEDUP_BYTES_MAX`].
    pub(super) fn call_size_bytes(key_bytes: usize, result: &str) -> usize {
        DEDUP_CALL_OVERHEAD_BYTES + key_bytes + result.len()
    }

    /// Adds the next older call to the totals, and returns whether that call is retained.
    pub(super) fn add_and_should_retain(&mut self, call_ms: u64, call_bytes: usize) -> bool {
        if self
            .now_ms_if_removed
            .is_some_and(|now_ms| call_ms.saturating_add(DEDUP_AFTER_REMOVAL_MS) <= now_ms)
        {
            return false;
        }

        let gap_ms = std::mem::replace(&mut self.previous_call_ms, call_ms).saturating_sub(call_ms);
        self.age_ms += gap_ms.min(DEDUP_GAP_MS_MAX);
        self.total_bytes += call_bytes;
        self.call_count += 1;
        self.call_count <= DEDUP_CALLS_MIN
            || (self.total_bytes <= DEDUP_BYTES_MAX && self.age_ms < DEDUP_WINDOW_MS)
    }
}

/// Consecutive failures of an object's background work: its timer or the delivery of its puts.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackgroundFailure {
    /// The time of the latest failure.
    #[serde(rename = "at")]
    pub failed_at_ms: u64,
    /// The number of consecutive failures.
    #[serde(rename = "tries")]
    pub failure_count: u32,
    pub error: String,
}

impl Put {
    pub fn has_same_key_as(&self, other: &Self) -> bool {
        self.bucket == other.bucket && self.key == other.key
    }

    /// Returns the value as it is stored.
    pub fn value_text(&self) -> &str {
        match &self.value {
            Value::Json(json) => json.get(),
            Value::Text(text) | Value::Base64(text) => text,
        }
    }

    pub fn job_group(&self) -> Option<&str> {
        self.job_options.as_ref()?.group.as_deref()
    }
}

impl ObjectRow {
    /// The size of the retained `once` calls, capped at `DEDUP_BYTES_MAX`.
    pub fn dedup_bytes(&self) -> usize {
        self.completed_calls
            .iter()
            .map(CompletedCall::size_bytes)
            .sum::<usize>()
            .min(DEDUP_BYTES_MAX)
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        // Require a JSON object, because serde would also accept an array for a struct.
        if !bytes.trim_ascii_start().starts_with(b"{") {
            return None;
        }
        serde_json::from_slice(bytes).ok()
    }

    /// Encodes the row. Returns `None` if the row holds no state, puts or calls, so that its key
    /// can be deleted.
    pub(super) fn encode(&self) -> Option<Vec<u8>> {
        let has_content = self.state.is_some()
            || !self.outbox.is_empty()
            || !self.completed_calls.is_empty()
            || self.archive.is_some();
        has_content.then(|| serde_json::to_vec(self).unwrap_or_default())
    }

    /// Whether a delivery or a retry is scheduled implausibly far in the future. This happens if
    /// the scheduling node's clock was ahead.
    pub(super) fn is_scheduled_too_late(&self, now_ms: u64) -> bool {
        let has_pending_work =
            !self.outbox.is_empty() || self.wake_at.is_some_and(|wake_at| wake_at <= now_ms);
        has_pending_work
            && self
                .due_at_ms
                .is_some_and(|due_ms| due_ms > now_ms + 2 * BACKOFF_MS_MAX)
    }

    /// Returns when the retained calls of a removed object expire.
    fn calls_expire_at(&self, now_ms: u64) -> Option<u64> {
        if self.state.is_some() {
            return None;
        }
        match (self.completed_calls.last(), &self.archive) {
            (Some(last_call), _) => Some(
                last_call
                    .completed_at_ms
                    .saturating_add(DEDUP_AFTER_REMOVAL_MS),
            ),
            // An expired archive is deleted right after this row is written. Return a future time
            // even then, so that a failed deletion is retried.
            (None, Some(archive)) => Some(
                archive
                    .newest_call_ms
                    .saturating_add(DEDUP_AFTER_REMOVAL_MS)
                    .max(now_ms + DELIVERY_BACKOFF_MS_MAX),
            ),
            (None, None) => None,
        }
    }

    /// Drops the expired `once` calls, recomputes `due_at_ms`, and raises or clears
    /// [`REPEATED_FAILURE_ALARM`].
    pub(super) fn prune_and_reschedule(&mut self, now_ms: u64, delivery_retry_ms: Option<u64>) {
        let mut retention = DedupRetention::new(self, now_ms);
        self.completed_calls.reverse();
        self.completed_calls.retain(|call| {
            retention.add_and_should_retain(call.completed_at_ms, call.size_bytes())
        });
        self.completed_calls.reverse();

        let calls_expire_at = self.calls_expire_at(now_ms);
        let delivery_delay_ms = delivery_retry_ms
            .unwrap_or(0)
            .clamp(DELIVERY_GRACE_MS, BACKOFF_MS_MAX);
        let deliver_at = (!self.outbox.is_empty()).then_some(now_ms + delivery_delay_ms);

        let has_due_timer = self.wake_at.is_some_and(|wake_at| wake_at <= now_ms);
        let backoff_ms_max = if has_due_timer {
            BACKOFF_MS_MAX
        } else {
            DELIVERY_BACKOFF_MS_MAX
        };
        let retry_at = self.failure.as_ref().map_or(0, |failure| {
            let doublings = failure.failure_count.saturating_sub(1).min(10);
            failure.failed_at_ms.min(now_ms)
                + backoff::doubled_ms(FIRST_BACKOFF_MS, doublings, backoff_ms_max)
        });

        let due_ms = [self.wake_at, deliver_at, calls_expire_at]
            .into_iter()
            .flatten()
            .min()
            .map(|due_ms| due_ms.max(retry_at));

        // The back-off after a failed delivery does not delay a timer that has not yet run.
        let unattempted_wake_at = self.wake_at.filter(|wake_at| {
            self.failure
                .as_ref()
                .is_some_and(|failure| *wake_at > failure.failed_at_ms)
        });

        // Never set a due time in the past. The regular search for due rows covers only recent
        // times, so it could miss the row until the next full scan.
        self.due_at_ms = due_ms
            .into_iter()
            .chain(unattempted_wake_at)
            .min()
            .map(|due_ms| due_ms.max(now_ms));

        self.alarms.remove(REPEATED_FAILURE_ALARM);
        if self
            .failure
            .as_ref()
            .is_some_and(|failure| failure.failure_count >= ALARM_FAILURES_MIN)
        {
            self.alarms.insert(REPEATED_FAILURE_ALARM.to_owned());
        }
    }
}

//! The stored form of an app object (a stateful instance of a class of the app), called its row:
//! one value in a strong (linearizable) bucket. The row is JSON, so queries, exports and backups
//! work on it as on any value.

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
/// The alarm of an object whose timer keeps failing. It cannot collide with an app's alarm, because
/// alarm names in a manifest cannot start with an underscore.
pub const STUCK_ALARM: &str = "_stuck";
const STUCK_AFTER_FAILURES: u32 = 4;
/// To detect repeats, an object retains at least this many calls with an idempotency key (`once`).
/// It retains more if they are younger than [`DEDUP_WINDOW_MS`] and fit into [`DEDUP_BYTES_MAX`].
const DEDUP_ENTRIES_MIN: usize = 16;
const DEDUP_WINDOW_MS: u64 = 10 * 60_000;
/// When the age of a retained call is computed, each gap between two calls counts as at most this
/// long. Otherwise an outage, a restore or a clock jump would expire exactly the calls that are
/// about to be retried.
const DEDUP_GAP_MS_MAX: u64 = 2 * 60_000;
const DEDUP_BYTES_MAX: usize = 64 << 10;
const DEDUP_OVERHEAD_BYTES: usize = 40;
/// How long a removed object retains its calls, to detect repeats.
const DEDUP_AFTER_REMOVAL_MS: u64 = 24 * 3_600_000;
/// How long the node that committed a row has to deliver the row's [`Put`]s. After that, the row's
/// `due` time is reached, and a timer retries the delivery.
const DELIVERY_GRACE_MS: u64 = 5_000;
const FIRST_BACKOFF_MS: u64 = 1_000;
const BACKOFF_MS_MAX: u64 = 10 * 60_000;
/// The longest back-off after a failed delivery. A delivery fails while the job group in the target
/// queue is full, and only a retry can find that the group has room again. So this limit is short.
const DELIVERY_BACKOFF_MS_MAX: u64 = 30_000;

pub type Json = Box<RawValue>;

/// The stored form of an object. Times are milliseconds since 1970. An unknown field is an error,
/// because writing the row back would drop it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ObjectRow {
    /// When a node must next process this row, to run its timer, deliver its puts or expire its
    /// calls; see [`crate::due`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<u64>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub alarms: BTreeSet<String>,
    /// The schema version of `state`, as the app defines it.
    pub format: u32,
    /// The object's state, or `None` if the object does not exist.
    pub state: Option<Json>,
    /// When the object's timer fires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wake_at: Option<u64>,
    /// The seed for the ids of the jobs that the next timer run enqueues. If that run is repeated
    /// after a restore, the jobs get the same ids.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seed: Option<Tag>,
    /// The outbox: puts that are committed, but may not have been delivered yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub out: Vec<Put>,
    /// The latest completed calls with a `once` key, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub done: Vec<CompletedCall>,
    /// The archive of the calls older than those in `done`. This field is written only once the
    /// cluster's data format level is at least 4.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveRef>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<BackgroundFailure>,
}

/// A write to a bucket or queue that a method has requested. It is committed with the row, and
/// delivered afterwards.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Put {
    pub bucket: String,
    /// The key to write or, for a job, its `Idempotency-Key`.
    pub key: String,
    pub value: Value,
    /// Set if the put enqueues a job, in which case `bucket` is a queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job: Option<JobOptions>,
    /// When the put was committed; see [`super::put_order`]. This field is written only once the
    /// cluster's data format level is at least 4.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub committed: Option<PutCommit>,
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
    /// The idempotency key, in its stored form.
    pub once: String,
    /// When the call completed, in milliseconds since 1970.
    pub at: u64,
    pub result: Json,
}

impl CompletedCall {
    pub(super) fn bytes(&self) -> usize {
        DedupRetention::bytes_of(self.once.len(), self.result.get())
    }
}

/// Decides which calls an object retains to detect repeats. The calls must be checked in order, the
/// newest first.
pub(super) struct DedupRetention {
    /// The current time if the object has been removed, and `None` if it exists.
    now_ms_if_removed: Option<u64>,
    /// The time of the call that was checked last, or the current time before the first check.
    previous_call_ms: u64,
    age_ms: u64,
    bytes: usize,
    count: usize,
}

impl DedupRetention {
    pub(super) fn new(row: &ObjectRow, now_ms: u64) -> Self {
        Self {
            now_ms_if_removed: row.state.is_none().then_some(now_ms),
            previous_call_ms: now_ms,
            age_ms: 0,
            bytes: 0,
            count: 0,
        }
    }

    /// Returns how many bytes a call counts towards [`DEDUP_BYTES_MAX`].
    pub(super) fn bytes_of(key_bytes: usize, result: &str) -> usize {
        DEDUP_OVERHEAD_BYTES + key_bytes + result.len()
    }

    /// Accounts for the next older call, and returns whether the object still retains it.
    pub(super) fn account_and_retain(&mut self, at_ms: u64, bytes: usize) -> bool {
        if self
            .now_ms_if_removed
            .is_some_and(|now_ms| at_ms.saturating_add(DEDUP_AFTER_REMOVAL_MS) <= now_ms)
        {
            return false;
        }

        let gap_ms = std::mem::replace(&mut self.previous_call_ms, at_ms).saturating_sub(at_ms);
        self.age_ms += gap_ms.min(DEDUP_GAP_MS_MAX);
        self.bytes += bytes;
        self.count += 1;
        self.count <= DEDUP_ENTRIES_MIN
            || (self.bytes <= DEDUP_BYTES_MAX && self.age_ms < DEDUP_WINDOW_MS)
    }
}

/// Consecutive failures of an object's background work: its timer or the delivery of its puts.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackgroundFailure {
    /// The time of the latest failure.
    pub at: u64,
    /// The number of consecutive failures.
    pub tries: u32,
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
        self.job.as_ref()?.group.as_deref()
    }
}

impl ObjectRow {
    /// The size of the retained `once` calls, capped at `DEDUP_BYTES_MAX`.
    pub fn dedup_bytes(&self) -> usize {
        self.done
            .iter()
            .map(CompletedCall::bytes)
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
        let is_needed = self.state.is_some()
            || !self.out.is_empty()
            || !self.done.is_empty()
            || self.archive.is_some();
        is_needed.then(|| serde_json::to_vec(self).unwrap_or_default())
    }

    /// Whether a clock that ran ahead has scheduled a delivery or a retry too far in the future.
    pub(super) fn is_scheduled_too_late(&self, now_ms: u64) -> bool {
        let has_pending_work = !self.out.is_empty() || self.wake_at.is_some_and(|at| at <= now_ms);
        has_pending_work
            && self
                .due
                .is_some_and(|due| due > now_ms + 2 * BACKOFF_MS_MAX)
    }

    /// Returns when the retained calls of a removed object expire.
    fn calls_expire_at(&self, now_ms: u64) -> Option<u64> {
        if self.state.is_some() {
            return None;
        }
        match (self.done.last(), &self.archive) {
            (Some(last), _) => Some(last.at.saturating_add(DEDUP_AFTER_REMOVAL_MS)),
            // An expired archive is deleted right after this row is written. The row needs to
            // become due again only if that deletion fails.
            (None, Some(archive)) => Some(
                archive
                    .at
                    .saturating_add(DEDUP_AFTER_REMOVAL_MS)
                    .max(now_ms + DELIVERY_BACKOFF_MS_MAX),
            ),
            (None, None) => None,
        }
    }

    /// Drops the expired `once` calls, and recomputes `due` and the [`STUCK_ALARM`] alarm.
    pub(super) fn prune_and_reschedule(&mut self, now_ms: u64, delivery_pause_ms: Option<u64>) {
        let mut retention = DedupRetention::new(self, now_ms);
        self.done.reverse();
        self.done
            .retain(|call| retention.account_and_retain(call.at, call.bytes()));
        self.done.reverse();

        let calls_expire_at = self.calls_expire_at(now_ms);
        let delivery_delay_ms = delivery_pause_ms
            .unwrap_or(0)
            .clamp(DELIVERY_GRACE_MS, BACKOFF_MS_MAX);
        let deliver_at = (!self.out.is_empty()).then_some(now_ms + delivery_delay_ms);

        let has_due_timer = self.wake_at.is_some_and(|at| at <= now_ms);
        let pause_ms_max = if has_due_timer {
            BACKOFF_MS_MAX
        } else {
            DELIVERY_BACKOFF_MS_MAX
        };
        let retry_at = self.failure.as_ref().map_or(0, |failure| {
            let doublings = failure.tries.saturating_sub(1).min(10);
            failure.at.min(now_ms) + backoff::doubled_ms(FIRST_BACKOFF_MS, doublings, pause_ms_max)
        });

        let due = [self.wake_at, deliver_at, calls_expire_at]
            .into_iter()
            .flatten()
            .min()
            .map(|due| due.max(retry_at));

        // The back-off after a failed delivery does not delay a timer that has not yet run.
        let unattempted_wake_at = self.wake_at.filter(|at| {
            self.failure
                .as_ref()
                .is_some_and(|failure| *at > failure.at)
        });

        // Never set `due` in the past, because nodes regularly search only recent due times, and
        // only a full scan would find the row.
        self.due = due
            .into_iter()
            .chain(unattempted_wake_at)
            .min()
            .map(|due| due.max(now_ms));

        self.alarms.remove(STUCK_ALARM);
        if self
            .failure
            .as_ref()
            .is_some_and(|failure| failure.tries >= STUCK_AFTER_FAILURES)
        {
            self.alarms.insert(STUCK_ALARM.to_owned());
        }
    }
}

//! Records the replacement or deletion of a stored file in the cluster's event timeline, because
//! such a change may explain a later problem.
//!
//! A change is recorded if a person made it, or if a fleet (a named group of client devices) can
//! read the file's bucket. A token with operator rights counts as a person. Changes made by devices
//! are never recorded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::Timeline;
use ringfort_base::time::WallTime;
use ringfort_base::{time, units};
use ringfort_features::files::{FileRef, Files};
use ringfort_observe::event::{Event, Kind};
use ringfort_proto::access::audit::Via;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::access::scope::Need;
use ringfort_proto::files::Version;
use ringfort_proto::resource::ResourceKind;
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::control::Control;

/// A node records at most this many changes of one bucket in a [`RATE_LIMIT_WINDOW`], so that a
/// bulk upload cannot fill the timeline.
const ENTRIES_PER_WINDOW_MAX: u32 = 5;
const RATE_LIMIT_WINDOW: Duration = Duration::from_secs(10 * 60);

/// Records changes of files in the timeline, at a limited rate for each bucket.
pub struct FileChangeRecorder {
    control: Arc<Control>,
    files: Arc<Files>,
    timeline: Arc<Timeline>,
    /// For each bucket, the start of its rate limit window and the number of changes since then.
    windows: Mutex<BTreeMap<String, (Instant, u32)>>,
}

impl FileChangeRecorder {
    pub fn new(runtime: &Runtime, files: Arc<Files>, timeline: Arc<Timeline>) -> Self {
        Self {
            control: runtime.control.clone(),
            files,
            timeline,
            windows: Mutex::default(),
        }
    }

    /// Returns the file's current version, or `None` if a change by `caller` is not to be recorded.
    /// Call this before the file is replaced or deleted, and pass the result to [`Self::record`].
    pub async fn version_before_change(&self, caller: &Caller, file: &FileRef) -> Option<Version> {
        let state = self.control.state();
        let is_read_by_fleet = state.sections.fleets.values().any(|fleet| {
            fleet
                .definition
                .read_patterns
                .iter()
                .any(|pattern| pattern.area("").bucket == file.bucket_name())
        });
        let is_by_person = caller.via != Via::Token || caller.may(Need::Operate);
        if caller.device.is_some() || !(is_read_by_fleet || is_by_person) {
            return None;
        }

        // A failed read must not fail the upload. Only the timeline entry is lost.
        self.files
            .current_version(file)
            .await
            .unwrap_or_else(|error| {
                tracing::info!(%error, "the timeline may lack the change of a file");
                None
            })
    }

    /// Records a change. The file's key is left out, because it may hold a device's id.
    pub async fn record(
        &self,
        caller: &Caller,
        file: &FileRef,
        old_version: Option<Version>,
        new_version: Option<&Version>,
    ) {
        let Some(old_version) = old_version else {
            return;
        };
        if new_version.is_some_and(|new_version| new_version.sha256 == old_version.sha256) {
            return;
        }

        // If the old version is still current, nothing has changed. This happens when a retried
        // request with the same idempotency key succeeds without writing.
        if self
            .files
            .current_version(file)
            .await
            .is_ok_and(|current| current.as_ref() == Some(&old_version))
        {
            return;
        }

        let bucket = file.bucket_name();
        if !self.admit_entry(bucket) {
            return;
        }

        let file_description = format!(
            "a file of {} in bucket `{bucket}`",
            units::size(old_version.size)
        );
        let (action, text) = match new_version {
            Some(new_version) => (
                AuditAction::WriteData,
                format!(
                    "replaces {file_description} with one of {}",
                    units::size(new_version.size)
                ),
            ),
            None => (
                AuditAction::DeleteData,
                format!("deletes {file_description}"),
            ),
        };
        self.timeline.record_events(vec![Event {
            facts: action.on_resource(ResourceKind::Bucket, bucket).into(),
            requested_by: Some(caller.name.to_string()),
            // The timeline treats events with the same kind and `change_id` as reports of one
            // change, and merges them. Use the time as `change_id`, so that separate changes stay
            // separate.
            change_id: WallTime::now().as_millis(),
            ..Event::of_cluster(Kind::DataChanged, format!("{}: {text}", caller.name))
        }]);
    }

    /// Counts one change of `bucket`, and returns whether the rate limit allows an entry for it.
    fn admit_entry(&self, bucket: &str) -> bool {
        let mut windows = self.windows.lock();
        windows.retain(|_, (started_at, _)| started_at.elapsed() < RATE_LIMIT_WINDOW);
        let (_, change_count) = windows
            .entry(bucket.to_owned())
            .or_insert((time::mono(), 0));
        *change_count = change_count.saturating_add(1);
        *change_count <= ENTRIES_PER_WINDOW_MAX
    }
}

//! Prevents fencing tokens (of tasks and of `register` buckets) and document version numbers from
//! being issued twice after a restore from a backup, or a recovery of the control state.
//!
//! The restored or recovered state may be stale: clients may hold higher numbers than it records,
//! even for tasks, registers or documents that it lacks. So all new numbers start above a lower
//! bound, the *floor*:
//! - A recovery raises the floor by a large constant.
//! - A restore derives the floor from the current Unix time. That floor exceeds all earlier
//!   numbers, because the clock advances faster than numbers are issued.

use super::State;
use crate::applied::Applied;
use crate::control::migrate::VersionedRule;
use crate::kv::object::Stamp;
use crate::refusal::Refused;
use crate::register::floor_after_restore;
use crate::tasks::state::FENCE_RECOVERY_INCREMENT;
use ringfort_base::id::BucketId;

/// Each recovery raises the floor of document versions by this amount. The amount exceeds the
/// maximum total number of versions of all documents.
const DOCUMENT_VERSION_JUMP: u64 = 1_000_000;

impl State {
    /// Records the time of a restore from a full backup. This raises the floors of fencing tokens
    /// and document versions.
    pub(super) fn record_full_restore(&mut self, restored_at_ms: u64) -> Applied {
        self.sections.last_full_restore_ms = self.sections.last_full_restore_ms.max(restored_at_ms);
        if self.tasks.was_ever_used() {
            self.tasks.fence_floor = self.tasks.fence_floor.max(self.fencing_token_floor());
        }
        Applied::Changed
    }

    pub(super) fn raise_timestamp_floor(
        &mut self,
        bucket_name: String,
        floor_ms: u64,
    ) -> Result<Applied, Refused> {
        let Some(bucket) = self.buckets.get(&bucket_name) else {
            return Err(Refused::not_found("bucket", bucket_name));
        };
        let bucket_id = bucket.id;

        let floor = Stamp::after(floor_ms, self.timestamp_floor(bucket_id));
        self.sections.timestamp_floors.insert(bucket_id, floor);
        Ok(Applied::Changed)
    }

    /// The exclusive lower bound for the timestamps (hybrid logical clock) of new writes to this
    /// bucket. A restore sets the bound if a restored value has a timestamp in the future.
    pub fn timestamp_floor(&self, bucket: BucketId) -> Option<Stamp> {
        self.sections.timestamp_floors.get(&bucket).copied()
    }

    /// How many times the control state was recovered after a loss. Each recovery adds
    /// `FENCE_RECOVERY_INCREMENT` (2^32) to `layout.version`. All other increments of that version
    /// total far less, so an integer division gives the count.
    pub fn recovery_count(&self) -> u64 {
        self.layout.version / FENCE_RECOVERY_INCREMENT
    }

    /// The exclusive lower bound for the fencing tokens of a new task or register.
    pub(super) fn fencing_token_floor(&self) -> u64 {
        floor_after_restore(0, self.sections.last_full_restore_ms)
            .saturating_add(self.recovery_count() * FENCE_RECOVERY_INCREMENT)
    }

    /// The exclusive lower bound for new version numbers of documents.
    pub(super) fn document_version_floor(&self) -> u64 {
        if !self.is_rule_active(VersionedRule::SkipsDocumentVersions) {
            return 0;
        }
        self.sections
            .last_full_restore_ms
            .saturating_add(self.recovery_count() * DOCUMENT_VERSION_JUMP)
    }
}

//! Keeps the fencing tokens of tasks and registers, and the version numbers of documents, from
//! repeating after a restore from a backup or a recovery of the control state.
//!
//! Clients may hold numbers that were issued after the surviving state was saved, even for tasks,
//! registers and documents that the surviving state does not contain. So all new numbers start
//! above a lower bound, the floor. A restore derives the floor from the clock, which advances
//! faster than numbers are issued. A recovery adds a large constant to the floor.

use super::State;
use crate::applied::Applied;
use crate::control::migrate::Rule;
use crate::kv::object::Stamp;
use crate::refusal::Refused;
use crate::register::floor_after_restore;
use crate::tasks::state::FENCE_JUMP;
use ringfort_base::id::BucketId;

/// Added to the version floor for each recovery. It exceeds the number of versions that all
/// documents together can have.
const VERSION_JUMP: u64 = 1_000_000;

impl State {
    /// Records that a full backup was restored at `at_ms`, which raises the floors of fencing
    /// tokens and document versions.
    pub(super) fn record_full_restore(&mut self, at_ms: u64) -> Applied {
        self.sections.last_full_restore_ms = self.sections.last_full_restore_ms.max(at_ms);
        if self.tasks.was_ever_used() {
            self.tasks.fence_floor = self.tasks.fence_floor.max(self.fencing_token_floor());
        }
        Applied::Changed
    }

    pub(super) fn raise_timestamp_floor(
        &mut self,
        name: String,
        floor_ms: u64,
    ) -> Result<Applied, Refused> {
        let Some(bucket) = self.buckets.get(&name) else {
            return Err(Refused::not_found("bucket", name));
        };
        let id = bucket.id;

        let floor = Stamp::after(floor_ms, self.timestamp_floor(id));
        self.sections.timestamp_floors.insert(id, floor);
        Ok(Applied::Changed)
    }

    /// The hybrid logical clock timestamp that all new writes to this bucket must exceed. A restore
    /// sets it if a restored value has a timestamp ahead of the clock.
    pub fn timestamp_floor(&self, bucket: BucketId) -> Option<Stamp> {
        self.sections.timestamp_floors.get(&bucket).copied()
    }

    /// How many times the control state was recovered after a loss. The count is not stored. It is
    /// derived from the layout version, which each recovery advances by 2^32, the value of
    /// `FENCE_JUMP`.
    pub fn recovery_count(&self) -> u64 {
        self.layout.version / FENCE_JUMP
    }

    /// The number that every fencing token of a new task or register exceeds.
    pub(super) fn fencing_token_floor(&self) -> u64 {
        floor_after_restore(0, self.sections.last_full_restore_ms)
            .saturating_add(self.recovery_count() * FENCE_JUMP)
    }

    /// The number that every new version of a document exceeds.
    pub(super) fn document_version_floor(&self) -> u64 {
        if !self.has_rule(Rule::SkipsDocumentVersions) {
            return 0;
        }
        self.sections
            .last_full_restore_ms
            .saturating_add(self.recovery_count() * VERSION_JUMP)
    }
}

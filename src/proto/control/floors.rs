//! Keeps fencing tokens and document version numbers from repeating after a restore from a backup
//! or a recovery of the control state.
//!
//! Clients may hold numbers that were issued after the surviving state was saved, even for tasks,
//! registers and documents that this state lacks. So all new numbers start above a lower bound, the
//! floor. A restore derives the floor from the clock, which advances faster than numbers are
//! issued. A recovery adds a large constant to the floor.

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
    pub(super) fn raise_floors(&mut self, at_ms: u64) -> Applied {
        self.sections.restored_ms = self.sections.restored_ms.max(at_ms);
        if self.tasks.is_used() {
            self.tasks.fence_floor = self.tasks.fence_floor.max(self.fence_floor());
        }
        Applied::Changed
    }

    pub(super) fn raise_stamp_floor(
        &mut self,
        name: String,
        floor_ms: u64,
    ) -> Result<Applied, Refused> {
        let Some(bucket) = self.buckets.get(&name) else {
            return Err(Refused::not_found("bucket", name));
        };
        let id = bucket.id;

        let floor = Stamp::after(floor_ms, self.stamp_floor(id));
        self.sections.stamp_floors.insert(id, floor);
        Ok(Applied::Changed)
    }

    /// The hybrid logical clock timestamp that all new writes to this bucket must exceed. A restore
    /// sets it if a restored value has a timestamp ahead of the clock.
    pub fn stamp_floor(&self, bucket: BucketId) -> Option<Stamp> {
        self.sections.stamp_floors.get(&bucket).copied()
    }

    /// How many times the control state was recovered after a loss. Each recovery advances the
    /// layout version by `FENCE_JUMP`.
    pub fn recovery_count(&self) -> u64 {
        self.layout.version / FENCE_JUMP
    }

    /// The number that every fencing token of a new task or register exceeds.
    pub(super) fn fence_floor(&self) -> u64 {
        floor_after_restore(0, self.sections.restored_ms)
            .saturating_add(self.recovery_count() * FENCE_JUMP)
    }

    /// The number that every new version of a document exceeds.
    pub(super) fn version_floor(&self) -> u64 {
        if !self.has_rule(Rule::SkipsDocumentVersions) {
            return 0;
        }
        self.sections
            .restored_ms
            .saturating_add(self.recovery_count() * VERSION_JUMP)
    }
}

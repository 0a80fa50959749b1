//! Keeps fences and document version numbers from repeating after a cluster has lost part of its
//! history.
//!
//! Clients remember numbers that a backup or a recovered control state does not know, even of
//! tasks, registers and documents that were created later. So all new numbers begin above a floor.
//! A restore sets it by the clock, which advances faster than numbers are used. A recovery raises
//! it by a jump.

use super::State;
use crate::applied::Applied;
use crate::control::migrate::Rule;
use crate::kv::object::Stamp;
use crate::refusal::Refused;
use crate::register::floor_after_restore;
use crate::tasks::state::FENCE_JUMP;
use ringfort_base::id::BucketId;

/// More than the versions that all documents together can have.
const VERSION_JUMP: u64 = 1_000_000;

impl State {
    pub(super) fn raise_floors(&mut self, at_ms: u64) -> Applied {
        self.sections.restored_ms = self.sections.restored_ms.max(at_ms);
        if self.tasks.is_used() {
            self.tasks.fence_floor = self.tasks.fence_floor.max(self.fence_floor());
        }
        Applied::Changed
    }

    pub(super) fn raise_stamps(&mut self, name: String, floor_ms: u64) -> Result<Applied, Refused> {
        let Some(bucket) = self.buckets.get(&name) else {
            return Err(Refused::not_found("bucket", name));
        };
        let id = bucket.id;

        let floor = Stamp::after(floor_ms, self.stamp_floor(id));
        self.sections.stamp_floors.insert(id, floor);
        Ok(Applied::Changed)
    }

    /// The stamp that all new versions in this bucket sort after. A restore sets it if a saved
    /// version is ahead of the clock.
    pub fn stamp_floor(&self, bucket: BucketId) -> Option<Stamp> {
        self.sections.stamp_floors.get(&bucket).copied()
    }

    /// How often the control state was lost. The layout's version jumps once for each loss.
    pub fn recoveries(&self) -> u64 {
        self.layout.version / FENCE_JUMP
    }

    /// The number that all fences of a new task or register exceed.
    pub(super) fn fence_floor(&self) -> u64 {
        floor_after_restore(0, self.sections.restored_ms)
            .saturating_add(self.recoveries() * FENCE_JUMP)
    }

    /// The number that every new version of a document exceeds.
    pub(super) fn version_floor(&self) -> u64 {
        if !self.has_rule(Rule::SkipsDocumentVersions) {
            return 0;
        }
        self.sections
            .restored_ms
            .saturating_add(self.recoveries() * VERSION_JUMP)
    }
}

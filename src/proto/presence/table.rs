//! Tracks which devices are online at this node, in memory and for one bucket. A device stays
//! online by periodically renewing its *presence id*, like a lease. For each id, the node stores a
//! *row* (a [`PresenceClaim`]) that the other nodes can read. This table tracks when each id
//! expires, and whether its row is known to be stored.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use super::PresenceClaim;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RowState {
    /// A row with this digest is stored.
    Stored(u64),
    /// This node is reading or writing the row, or its last read or write failed.
    Checking,
    /// The next renewal must check the stored row.
    Unverified,
}

#[derive(Debug)]
struct PresenceEntry {
    expires_ms: u64,
    state: RowState,
    /// The device or token that renews this id. The id counts against that holder's limit.
    holder: Option<NonZeroU64>,
}

/// All times are on the monotonic clock.
#[derive(Debug, Default)]
pub struct RenewalTable {
    entries: BTreeMap<Box<str>, PresenceEntry>,
    /// No entry expires before this time, so most calls of [`Self::expired_ids`] need no scan.
    earliest_expiry_ms: u64,
    /// The number of entries of each device or token.
    id_count_by_holder: BTreeMap<NonZeroU64, u32>,
}

impl RenewalTable {
    pub fn id_count(&self) -> usize {
        self.entries.len()
    }

    pub fn contains(&self, id: &str) -> bool {
        self.entries.contains_key(id)
    }

    /// Extends an id's TTL. Returns true if `row` is already stored, in which case no write is
    /// needed.
    pub fn renew(&mut self, id: &str, row: &PresenceClaim, now_ms: u64) -> bool {
        let expires_ms = now_ms + row.ttl_ms;
        self.earliest_expiry_ms = self.earliest_expiry_ms.min(expires_ms);

        let Some(entry) = self.entries.get_mut(id) else {
            self.entries.insert(
                id.into(),
                PresenceEntry {
                    expires_ms,
                    state: RowState::Unverified,
                    holder: None,
                },
            );
            return false;
        };

        entry.expires_ms = expires_ms;
        entry.state == RowState::Stored(row.digest())
    }

    /// Counts the id against the limit of `holder`, the device or token that renews it. Does
    /// nothing if the id already has a holder.
    pub fn assign_holder(&mut self, id: &str, holder: NonZeroU64) {
        if let Some(entry) = self.entries.get_mut(id)
            && entry.holder.is_none()
        {
            entry.holder = Some(holder);
            *self.id_count_by_holder.entry(holder).or_default() += 1;
        }
    }

    pub fn id_count_of(&self, holder: NonZeroU64) -> u32 {
        self.id_count_by_holder.get(&holder).copied().unwrap_or(0)
    }

    /// Call this before each read or write of this node's row.
    pub fn begin_check(&mut self, id: &str) {
        self.set_state(id, RowState::Checking);
    }

    /// Marks the row as stored. Does nothing if [`Self::mark_unverified`] was called since
    /// [`Self::begin_check`], because the row may have been removed after this node's write.
    pub fn mark_stored(&mut self, id: &str, row: &PresenceClaim) {
        if let Some(entry) = self.entries.get_mut(id)
            && entry.state == RowState::Checking
        {
            entry.state = RowState::Stored(row.digest());
        }
    }

    /// Makes the next renewal check the stored row, because another node may have removed it.
    pub fn mark_unverified(&mut self, id: &str) {
        self.set_state(id, RowState::Unverified);
    }

    /// Records that the id has gone offline. Its entry expires now, so that it does not occupy the
    /// table for the rest of its TTL.
    pub fn record_sign_off(&mut self, id: &str, now_ms: u64) {
        if let Some(entry) = self.entries.get_mut(id) {
            entry.state = RowState::Unverified;
            entry.expires_ms = now_ms;
            self.earliest_expiry_ms = self.earliest_expiry_ms.min(now_ms);
        }
    }

    /// Applies [`Self::mark_unverified`] to every id.
    pub fn mark_all_unverified(&mut self) {
        for entry in self.entries.values_mut() {
            entry.state = RowState::Unverified;
        }
    }

    fn set_state(&mut self, id: &str, state: RowState) {
        if let Some(entry) = self.entries.get_mut(id) {
            entry.state = state;
        }
    }

    /// Handles a change notification for `id`. `local_row` is this node's stored row. If there is
    /// no row, the id is marked as unverified.
    ///
    /// A stored row may have no table entry, if it dates from before a restart or comes from a
    /// delayed write. This function then adds an entry, so that the row expires unless its device
    /// renews the id within one TTL.
    pub fn observe_local_row(&mut self, id: &str, local_row: Option<&PresenceClaim>, now_ms: u64) {
        match local_row {
            None => self.mark_unverified(id),
            Some(row) if !self.contains(id) => drop(self.renew(id, row, now_ms)),
            Some(_) => {}
        }
    }

    /// The ids that have timed out. Each stays in the table until [`Self::record_row_removed`] is
    /// called for it.
    pub fn expired_ids(&mut self, now_ms: u64) -> Vec<Box<str>> {
        if now_ms < self.earliest_expiry_ms {
            return Vec::new();
        }

        self.earliest_expiry_ms = self
            .entries
            .values()
            .map(|entry| entry.expires_ms)
            .min()
            .unwrap_or(u64::MAX);
        self.entries
            .iter()
            .filter(|(_, entry)| entry.expires_ms <= now_ms)
            .map(|(id, _)| id.clone())
            .collect()
    }

    pub fn is_expired(&self, id: &str, now_ms: u64) -> bool {
        self.entries
            .get(id)
            .is_some_and(|entry| entry.expires_ms <= now_ms)
    }

    /// Removes an expired id's entry. Call this after the id's row was deleted. If the id was
    /// renewed meanwhile, its entry stays, and a renewal writes the row again.
    pub fn record_row_removed(&mut self, id: &str, now_ms: u64) {
        if self.is_expired(id, now_ms)
            && let Some(holder) = self.entries.remove(id).and_then(|entry| entry.holder)
            && let Some(count @ 2..) = self.id_count_by_holder.remove(&holder)
        {
            self.id_count_by_holder.insert(holder, count - 1);
        }
    }
}

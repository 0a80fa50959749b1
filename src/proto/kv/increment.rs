//! Decides which keys an incremental backup saves. An *increment* holds the keys that changed
//! between the previous increment and a new cluster-wide snapshot (ADR 58).
//!
//! Each node gives every change in its storage index a sequence number. A [`Cursor`] holds one such
//! number for each node. At a snapshot, each node *lists* the keys that it changed at or after the
//! cursor. The increment saves each listed key as the merge of the copies on its *readers*, the
//! nodes of the snapshot that count towards the key's read quorum.
//!
//! Invariant: the cursor advances past a copy only if the copy is saved and every later read quorum
//! includes it. So a later increment cannot replace the saved value with an older one, whichever
//! nodes are down by then.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::mutant::Mutant;
use ringfort_base::id::NodeId;

#[cfg(test)]
mod tests;
pub mod wire;

/// A node reserves this many sequence numbers at a time. See [`Runs`].
const RESERVED_SEQNOS: u64 = 1 << 20;
/// The number of runs that a node remembers.
const RUNS_MAX: usize = 16;

/// A point in one node's sequence of changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The random id of the run that issued the position. See [`Runs`].
    pub run: u64,
    /// The sequence number of the first change after this point.
    pub seqno: u64,
}

/// For each node, the position from which the next increment lists its changes. A node without an
/// entry lists all its keys.
pub type Cursor = BTreeMap<NodeId, Position>;

/// A node's durable record of the positions that it has issued.
///
/// A *run* is the time from opening the index to closing it. Before a run issues a position, it
/// durably reserves a range of sequence numbers, and the next run starts above that range.
/// Otherwise the numbers lost in a crash would be reused, and a cursor that is already past them
/// would miss the new changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Runs {
    /// The end of each run's reservation, the oldest run first.
    reservations: Vec<Position>,
}

impl Runs {
    /// The first sequence number of a new run, given the highest number in the index.
    pub fn first_seqno(&self, highest_stored: Option<u64>) -> u64 {
        let above_stored = highest_stored.map_or(0, |seqno| seqno + 1);
        match self.reservations.last() {
            Some(end) if !Mutant::ReuseSequenceNumbers.is_on() => above_stored.max(end.seqno),
            Some(_) | None => above_stored,
        }
    }

    /// Returns a copy of `self` whose reservations cover `position`, or `None` if `self` already
    /// covers it. The copy must be durable before `position` is issued.
    pub fn with_reservation_for(&self, position: Position) -> Option<Self> {
        if self.first_seqno_to_list(Some(position)) == position.seqno
            && self.find_reservation(position.run).is_some()
        {
            return None;
        }

        let mut reservations = self.reservations.clone();
        reservations.retain(|end| end.run != position.run);
        reservations.push(Position {
            seqno: position.seqno + RESERVED_SEQNOS,
            ..position
        });
        reservations.drain(..reservations.len().saturating_sub(RUNS_MAX));
        Some(Self { reservations })
    }

    /// The sequence number from which the node lists its changes for a cursor at `position`.
    ///
    /// That is normally `position.seqno`, with two exceptions:
    /// - It is 0 if `position` is `None` or its run is unknown, because the index may have been
    ///   replaced.
    /// - It is the end of the run's reservation if `position` is beyond that. The data directory
    ///   must have been restored from an older copy, so the numbers above the reservation were
    ///   reused.
    pub fn first_seqno_to_list(&self, position: Option<Position>) -> u64 {
        let Some(position) = position else { return 0 };
        if Mutant::TrustAnyPosition.is_on() {
            return position.seqno;
        }
        self.find_reservation(position.run)
            .map_or(0, |end| end.seqno.min(position.seqno))
    }

    /// The sequence number below which this node may purge tombstones. A newer tombstone must be
    /// kept, because some increment has yet to save the deletion.
    ///
    /// `positions` holds this node's position in each cursor that is in use. If it is empty, there
    /// is no limit and the result is `None`.
    pub fn purge_limit(&self, positions: impl Iterator<Item = Option<Position>>) -> Option<u64> {
        if Mutant::PurgeAheadOfTheCursor.is_on() {
            return None;
        }
        positions
            .map(|position| self.first_seqno_to_list(position))
            .min()
    }

    fn find_reservation(&self, run: u64) -> Option<&Position> {
        self.reservations.iter().find(|end| end.run == run)
    }
}

/// What one node of the snapshot holds under a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Replica {
    pub node: NodeId,
    /// The content hash of the node's copy.
    pub fingerprint: u64,
    /// The sequence number of the copy, if the node has listed it.
    pub listed_seqno: Option<u64>,
    /// Whether the node counts towards the key's read quorum. Any other node may hold a value
    /// whose deletion has been purged, so its copy is never merged.
    pub is_reader: bool,
}

/// A key that at least one node has listed, with all its copies, listed or not. A reader without a
/// copy has no entry.
#[derive(Debug, Clone, Copy)]
pub struct ChangedKey<'r>(pub &'r [Replica]);

impl<'r> ChangedKey<'r> {
    /// The copies whose merge is the key's value: one for each distinct fingerprint among the
    /// readers. Of equal copies, the first is returned.
    pub fn copies_to_merge(self) -> impl Iterator<Item = &'r Replica> {
        let may_merge = move |replica: &&Replica| {
            if Mutant::MergeOnlyListedCopies.is_on() && replica.listed_seqno.is_none() {
                return false;
            }
            replica.is_reader || Mutant::MergeAnUnsyncedCopy.is_on()
        };
        let candidates = self.0.iter().filter(may_merge);
        candidates.clone().filter(move |replica| {
            let mut equal_copies = candidates
                .clone()
                .filter(|other| other.fingerprint == replica.fingerprint);
            equal_copies.next() == Some(replica)
        })
    }

    /// Whether the increment must save the key. `merged_fingerprint` is the fingerprint of the
    /// key's merged value.
    ///
    /// If a reader holds that value but did not list it, an earlier increment has saved it. So a
    /// key that was only copied by repair or handoff is not saved again.
    ///
    /// If read and write quorums do not overlap, the key is always saved. An earlier increment may
    /// have saved a stale reader's value over a newer one, and saving the repaired copy corrects
    /// that.
    pub fn must_be_saved(self, merged_fingerprint: u64, do_quorums_overlap: bool) -> bool {
        !(do_quorums_overlap || Mutant::AssumeQuorumsOverlap.is_on())
            || !self.0.iter().any(|replica| {
                replica.is_reader
                    && replica.listed_seqno.is_none()
                    && (replica.fingerprint == merged_fingerprint
                        || Mutant::SkipAnyUnlistedKey.is_on())
            })
    }

    /// Moves `cursor` back to each listed copy that a later read quorum could miss, so that the
    /// next increment lists the copy again. Such a copy is usually a write that was in flight at
    /// the snapshot.
    ///
    /// A version is *stable* if `required_reader_count` readers hold it, so that every later read
    /// quorum includes it. `merged_fingerprint` is the fingerprint of the key's merged value.
    pub fn rewind_cursor(
        self,
        cursor: &mut Cursor,
        merged_fingerprint: Option<u64>,
        required_reader_count: usize,
    ) {
        if Mutant::PassAnUnreplicatedCopy.is_on() {
            return;
        }

        let is_stable = |fingerprint: u64| {
            let holders = self
                .0
                .iter()
                .filter(|replica| replica.is_reader && replica.fingerprint == fingerprint);
            holders.count() >= required_reader_count.max(1)
        };

        for replica in self.0 {
            let is_in_stable_merge = replica.is_reader && merged_fingerprint.is_some_and(is_stable);
            if let Some(seqno) = replica.listed_seqno
                && !is_stable(replica.fingerprint)
                && !is_in_stable_merge
                && let Some(position) = cursor.get_mut(&replica.node)
            {
                position.seqno = position.seqno.min(seqno);
            }
        }
    }
}

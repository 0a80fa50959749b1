//! A purge removes tombstones. A tombstone is an object whose values are all deleted or long
//! expired. It prevents a node that missed the deletion from resurrecting the value. A tombstone
//! can be removed once three conditions hold:
//! - All owners hold the same tombstone.
//! - No other node holds the key.
//! - No older copy of the object can still arrive and be stored.
//!
//! A counter called the purge *floor* ensures the last condition. Each node durably stores one
//! floor per partition, and a floor only rises. When a node reads an object to send it, the node
//! attaches its floor. A receiver with a higher floor refuses the object ([`PurgeFloor::refuses`]).
//! The sender then reads the object again.
//!
//! A purge has two steps. First, every cluster member checks the first two conditions and then
//! raises its floor. Second, after all members have agreed, the owners remove the tombstones. A
//! copy that was read before the check carries an outdated floor, so every member refuses it. A
//! read after the check finds the tombstone or nothing.
//!
//! The floor does not block the repair of old values that are still live. A repair reads the value
//! anew, so the copy carries the sender's current floor, however long ago the value was written.
//!
//! A node agrees to a purge only if the proposed floor is above its own. A node also adopts any
//! higher floor that it sees in a message. So if an unrelated message delivers the new floor before
//! the purge's request arrives, the node refuses the purge. A refused purge removes nothing.
//!
//! A purge runs only while the partition's owners are not changing, and only in the partition's
//! current epoch (ownership version). A new owner need not inherit a floor, because copies read in
//! an earlier epoch are refused as stale.
//!
//! Expiry is checked against [`ExpiryTime`], which ignores recent forward jumps of the wall clock.
//! Trusting such a jump could purge live values irreversibly.

use std::collections::{BTreeSet, VecDeque};

use crate::cluster::clock::ExpiryTime;
use crate::kv::object::{Content, DedupClock, Object, Sibling};
use crate::kv::strong::outbox;
use crate::mutant::Mutant;
use ringfort_base::id::NodeId;
use ringfort_base::limits::OPERATION_BUDGET;
use ringfort_base::time;

pub mod sweep;

/// The timeout of each phase of a purge, and of each removal attempt.
pub const RESPONSE_TIMEOUT_MS: u64 = 2_000;
/// The maximum number of removal requests to one member. An owner that misses all of them keeps its
/// tombstones, and later replicates them back to the other owners.
pub const REMOVAL_ATTEMPTS_MAX: u32 = 5;
/// How long a value must have been expired to count as a tombstone. The margin lets nodes agree
/// despite clock skew.
pub const EXPIRED_MARGIN_MS: u64 = 3_600_000;

/// The earliest time at which an object can be purged. [`may_purge`] makes the final decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PurgeEligibility {
    /// The object has no value. It is eligible at once, even if `written_ms` is in the future
    /// because of a wrong clock.
    Deleted { written_ms: u64 },
    /// All the object's values count as deleted from this wall time on.
    EligibleFrom { at_ms: u64 },
}

impl PurgeEligibility {
    /// Returns when the object becomes eligible. Returns `None` if only another write could make it
    /// eligible.
    pub fn of(object: &Object) -> Option<Self> {
        if outbox::has_entries(object) {
            return None;
        }

        let mut latest_expiry_ms = None;
        for value in object
            .siblings
            .iter()
            .filter(|sibling| sibling.content != Content::Tombstone)
        {
            latest_expiry_ms = latest_expiry_ms.max(Some(value.expires_ms?));
        }

        Some(match latest_expiry_ms {
            Some(latest_expiry_ms) => Self::EligibleFrom {
                at_ms: latest_expiry_ms.saturating_add(EXPIRED_MARGIN_MS),
            },
            None => Self::Deleted {
                written_ms: object
                    .siblings
                    .iter()
                    .map(Sibling::written_at_ms)
                    .max()
                    .unwrap_or(0),
            },
        })
    }
}

/// The purge floor of one partition on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PurgeFloor {
    current: u64,
    /// The minimum floor for an incoming copy of a key that this node holds. Agreeing to a purge
    /// raises only `current`. This field catches up when the purge first removes a tombstone on
    /// this node. See `refuses` for the reason.
    enforced: u64,
}

impl PurgeFloor {
    /// Restores a floor that was read from disk.
    pub fn from_stored(floor: u64) -> Self {
        Self {
            current: floor,
            enforced: floor,
        }
    }

    pub fn get(self) -> u64 {
        self.current
    }

    /// Adopts `new_floor` if it is higher. It then applies to all keys at once, because the purge
    /// that proposed it may already have removed tombstones. Returns whether the floor rose.
    pub fn raise_and_enforce(&mut self, new_floor: u64) -> bool {
        let is_higher = self.agree_to(new_floor);
        if is_higher {
            self.enforce();
        }
        is_higher
    }

    /// Agrees to the floor of a purge that has removed nothing yet. Returns whether the floor rose.
    pub fn agree_to(&mut self, new_floor: u64) -> bool {
        let is_higher = self.current < new_floor;
        self.current = self.current.max(new_floor);
        is_higher
    }

    /// Applies the current floor to all keys. Call it when a tombstone is removed on this node.
    pub fn enforce(&mut self) {
        self.enforced = self.current;
    }

    /// Whether to refuse a copy because it may hold a purged value. `floor_at_read` is the floor
    /// that the sender had when it read the copy.
    ///
    /// A copy with an outdated floor is refused, with one exception. If this node holds the key, it
    /// accepts the previous floor until the purge first removes a tombstone here.
    /// - This is safe, because until then the local tombstone supersedes the stale copy. Once the
    ///   tombstone is removed, nothing records the deletion.
    /// - Without the exception, one frequently written key could block every purge of its
    ///   partition. A refusal would make the sender adopt the new floor before the purge's request
    ///   arrives. The sender would then refuse that request, which proposes no higher floor.
    pub fn refuses(self, floor_at_read: u64, holds_key: bool) -> bool {
        let floor = if holds_key {
            self.enforced
        } else {
            self.current
        };

        !(holds_key && Mutant::PurgeFloorIgnoresHeldKeys.is_on()) && floor_at_read < floor
    }
}

/// Returns the time until a sibling (one of an object's concurrent versions) counts as deleted.
/// Returns `None` for a value that never expires.
fn time_until_deleted_ms(sibling: &Sibling, time: ExpiryTime) -> Option<u64> {
    match &sibling.content {
        Content::Tombstone => Some(0),
        Content::Value { .. } => {
            let deleted_at_ms = sibling.expires_ms?.saturating_add(EXPIRED_MARGIN_MS);
            Some(deleted_at_ms.saturating_sub(time.now_ms_for(sibling.written_at_ms())))
        }
    }
}

/// Whether an object may be purged. It must have no live value, no outbox entries (changes not yet
/// written to the change log), and no operation id that is still needed to deduplicate retries.
/// Always false just after the node has started.
pub fn may_purge(object: &Object, dedup_clock: DedupClock, time: ExpiryTime) -> bool {
    let counts_as_deleted = |sibling: &Sibling| time_until_deleted_ms(sibling, time) == Some(0);
    !dedup_clock.has_just_started
        && !outbox::has_entries(object)
        && object.siblings.iter().all(counts_as_deleted)
        && !object
            .dedup_records
            .iter()
            .any(|record| dedup_clock.still_deduplicates(record))
}

/// Whether a Paxos proposal may still be running on `cell`, the Paxos state of a strongly
/// consistent key. Such a cell must not be purged, although it looks like a tombstone during the
/// key's first write.
///
/// Each partition stores the highest timestamp that it has purged, and uses it as the Paxos promise
/// of every key without a cell. Purging a recent cell could raise that promise above the ballot of
/// a running first write to any key of the partition. The outcome of that write would then be
/// unknown.
pub fn may_have_running_proposal(cell: &Object, wall_ms: u64) -> bool {
    cell.siblings
        .iter()
        .any(|sibling| sibling.written_at_ms().abs_diff(wall_ms) < time::millis(OPERATION_BUDGET))
}

/// An action that the caller performs for a [`Purge`]. Each tombstone is a pair of its key, of type
/// `K`, and its fingerprint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PurgeEffect<K> {
    /// Ask this member which of these tombstones may be purged, and pass its response to
    /// [`Purge::handle_agreement`].
    RequestAgreement {
        to: NodeId,
        floor: u64,
        tombstones: Vec<(K, u64)>,
    },
    /// Raise the local floor durably, then call [`Purge::handle_floor_raised`]. If the local floor
    /// is already this high, call [`Purge::abort`] instead.
    RaiseFloor { floor: u64 },
    /// Remove these tombstones locally if they are unchanged.
    Remove { tombstones: Vec<(K, u64)> },
    /// Ask another member to remove these tombstones if they are unchanged. When it confirms, call
    /// [`Purge::handle_removed`].
    RequestRemoval {
        to: NodeId,
        /// The floor that the member has agreed to.
        floor: u64,
        tombstones: Vec<(K, u64)>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PurgePhase {
    AwaitingAgreement,
    RaisingFloor,
    Removing,
    Ended,
}

/// The state machine for purging one batch of tombstones from a partition. It runs on the owner
/// that coordinates the purge.
#[derive(Debug)]
pub struct Purge<K> {
    phase: PurgePhase,
    floor: u64,
    tombstones: Vec<(K, u64)>,
    /// For each tombstone, whether all members that have responded so far agree to purge it.
    agreed_flags: Vec<bool>,
    /// All other members of the cluster, because any of them may hold data of the partition.
    other_members: BTreeSet<NodeId>,
    /// The nodes in `other_members` that have not responded in this phase.
    awaited_members: BTreeSet<NodeId>,
    deadline_ms: u64,
    removal_attempts: u32,
    effects: VecDeque<PurgeEffect<K>>,
}

impl<K: Clone> Purge<K> {
    /// Starts a purge. This node must hold the tombstones durably, and `floor` must be above this
    /// node's current floor.
    #[must_use]
    pub fn begin(
        other_members: BTreeSet<NodeId>,
        floor: u64,
        tombstones: Vec<(K, u64)>,
        now_ms: u64,
    ) -> Self {
        let effects = other_members
            .iter()
            .map(|to| PurgeEffect::RequestAgreement {
                to: *to,
                floor,
                tombstones: tombstones.clone(),
            })
            .collect();
        let awaited_members = other_members.clone();
        let agreed_flags = vec![true; tombstones.len()];
        let phase = PurgePhase::AwaitingAgreement;
        let deadline_ms = now_ms + RESPONSE_TIMEOUT_MS;

        let mut purge = Self {
            phase,
            floor,
            tombstones,
            agreed_flags,
            other_members,
            awaited_members,
            deadline_ms,
            removal_attempts: 0,
            effects,
        };
        purge.raise_floor_if_agreed(now_ms);
        purge
    }

    /// Records that [`PurgeEffect::RaiseFloor`] succeeded, and starts the removal.
    pub fn handle_floor_raised(&mut self, now_ms: u64) {
        if self.phase == PurgePhase::RaisingFloor {
            self.phase = PurgePhase::Removing;
            self.effects.push_back(PurgeEffect::Remove {
                tombstones: self.tombstones.clone(),
            });

            self.awaited_members.clone_from(&self.other_members);
            self.request_removal(now_ms);
        }
    }

    /// Handles the response of a member that has raised its floor durably. `member_flags` has one
    /// flag for each tombstone: true if the member agrees to purge that tombstone.
    pub fn handle_agreement(&mut self, from: NodeId, member_flags: &[bool], now_ms: u64) {
        if self.phase != PurgePhase::AwaitingAgreement || !self.awaited_members.contains(&from) {
            return;
        }
        if member_flags.len() != self.tombstones.len() {
            return self.abort();
        }

        self.awaited_members.remove(&from);
        for (all_agree, agrees) in self.agreed_flags.iter_mut().zip(member_flags) {
            *all_agree &= agrees;
        }
        self.raise_floor_if_agreed(now_ms);
    }

    /// Ends the purge without removing anything. Call it when a member refuses or cannot respond.
    /// It has no effect once the removal has begun.
    pub fn abort(&mut self) {
        if self.phase != PurgePhase::Removing && !Mutant::CollectATombstoneEarly.is_on() {
            self.end();
        }
    }

    /// Handles a member's refusal of a request. Before the removal phase, this aborts the purge. A
    /// refused removal is not retried, because the usual causes persist: the member is in another
    /// epoch, or no longer has the floor that it agreed to (for example, after losing its disk).
    /// Retries would only delay the partition's next purge.
    pub fn handle_refusal(&mut self, from: NodeId) {
        match self.phase {
            PurgePhase::Removing => self.handle_removed(from),
            PurgePhase::AwaitingAgreement | PurgePhase::RaisingFloor | PurgePhase::Ended => {
                self.abort()
            }
        }
    }

    fn raise_floor_if_agreed(&mut self, now_ms: u64) {
        let mutant_skips_waiting = Mutant::CollectATombstoneEarly.is_on()
            && self.awaited_members.len() < self.other_members.len();
        if self.has_nothing_to_purge() {
            self.end();
        } else if self.awaited_members.is_empty() || mutant_skips_waiting {
            let mut flags = self.agreed_flags.iter();
            self.tombstones.retain(|_| flags.next() == Some(&true));
            (self.phase, self.deadline_ms) =
                (PurgePhase::RaisingFloor, now_ms + RESPONSE_TIMEOUT_MS);
            self.effects
                .push_back(PurgeEffect::RaiseFloor { floor: self.floor });
        }
    }

    fn request_removal(&mut self, now_ms: u64) {
        self.removal_attempts += 1;
        self.deadline_ms = now_ms + RESPONSE_TIMEOUT_MS;
        let request = |to: &NodeId| PurgeEffect::RequestRemoval {
            to: *to,
            floor: self.floor,
            tombstones: self.tombstones.clone(),
        };
        let requests: Vec<_> = self.awaited_members.iter().map(request).collect();
        self.effects.extend(requests);

        if self.awaited_members.is_empty() {
            self.phase = PurgePhase::Ended;
        }
    }

    /// Records that another member has removed the tombstones.
    pub fn handle_removed(&mut self, from: NodeId) {
        if self.phase == PurgePhase::Removing {
            self.awaited_members.remove(&from);
            if self.awaited_members.is_empty() {
                self.phase = PurgePhase::Ended;
            }
        }
    }

    fn end(&mut self) {
        self.phase = PurgePhase::Ended;
        self.effects.clear();
    }

    pub fn poll_effect(&mut self) -> Option<PurgeEffect<K>> {
        self.effects.pop_front()
    }

    pub fn poll_timeout(&self) -> u64 {
        self.deadline_ms
    }

    pub fn handle_timeout(&mut self, now_ms: u64) {
        match self.phase {
            _ if now_ms < self.deadline_ms => {}
            PurgePhase::Removing if self.removal_attempts < REMOVAL_ATTEMPTS_MAX => {
                self.request_removal(now_ms)
            }
            PurgePhase::AwaitingAgreement
            | PurgePhase::RaisingFloor
            | PurgePhase::Removing
            | PurgePhase::Ended => self.end(),
        }
    }

    /// Whether nothing can be purged, because each tombstone is still needed by some member.
    pub fn has_nothing_to_purge(&self) -> bool {
        !self.agreed_flags.contains(&true)
    }

    pub fn has_ended(&self) -> bool {
        self.phase == PurgePhase::Ended && self.effects.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{
        EXPIRED_MARGIN_MS, Purge, PurgeEffect, PurgeEligibility, REMOVAL_ATTEMPTS_MAX,
        RESPONSE_TIMEOUT_MS, may_have_running_proposal, may_purge,
    };
    use crate::cluster::clock::ExpiryTime;
    use crate::kv::fixtures::{dedup_clock_at, dot};
    use crate::kv::object::{Content, DedupClock, DedupRecord, Object, Sibling, Stamp};
    use crate::kv::strong::cell::{self, Ballot};
    use ringfort_base::codec::Blob;
    use ringfort_base::id::{NodeId, OpId};

    const NODE_B: NodeId = NodeId(2);
    const NODE_C: NodeId = NodeId(3);

    fn begin_purge() -> Purge<u8> {
        let mut purge = Purge::begin(
            BTreeSet::from([NODE_B, NODE_C]),
            5,
            vec![(1, 10), (2, 20)],
            0,
        );
        for to in [NODE_B, NODE_C] {
            assert_eq!(
                purge.poll_effect(),
                Some(PurgeEffect::RequestAgreement {
                    to,
                    floor: 5,
                    tombstones: vec![(1, 10), (2, 20)]
                })
            );
        }
        purge
    }

    #[test]
    fn a_paxos_promise_is_protected_only_while_its_timestamp_is_near_the_current_time() {
        let ballot = Ballot {
            stamp: Stamp::after(1_000_000, None),
            ..Ballot::ZERO
        };
        let cell = cell::promise(None, ballot, None).unwrap();
        let is_protected = [500_000, 999_000, 1_000_000, 1_009_000, 1_010_000]
            .map(|wall_ms| may_have_running_proposal(&cell, wall_ms));
        assert_eq!(is_protected, [false, true, true, true, false]);
    }

    #[test]
    fn only_agreed_tombstones_are_removed_and_only_after_all_floors_are_raised() {
        let mut purge = begin_purge();
        purge.handle_agreement(NODE_B, &[true, false], 1);
        purge.handle_agreement(NODE_B, &[false], 1);
        assert_eq!(purge.poll_effect(), None, "one has not");
        purge.handle_agreement(NODE_C, &[true, true], 1);
        assert_eq!(
            purge.poll_effect(),
            Some(PurgeEffect::RaiseFloor { floor: 5 })
        );
        assert_eq!(purge.poll_effect(), None, "this node has not");
        purge.handle_floor_raised(2);
        assert_eq!(
            purge.poll_effect(),
            Some(PurgeEffect::Remove {
                tombstones: vec![(1, 10)]
            })
        );
        for to in [NODE_B, NODE_C] {
            assert_eq!(
                purge.poll_effect(),
                Some(PurgeEffect::RequestRemoval {
                    to,
                    floor: 5,
                    tombstones: vec![(1, 10)]
                })
            );
        }
        purge.handle_removed(NODE_B);
        purge.handle_timeout(2 + RESPONSE_TIMEOUT_MS);
        assert_eq!(
            purge.poll_effect(),
            Some(PurgeEffect::RequestRemoval {
                to: NODE_C,
                floor: 5,
                tombstones: vec![(1, 10)]
            }),
            "once more"
        );
        purge.handle_removed(NODE_C);
        assert!(purge.has_ended());
    }

    #[test]
    fn nothing_is_removed_after_a_refusal_or_a_timeout_or_without_agreement() {
        let mut purge = begin_purge();
        purge.handle_agreement(NODE_B, &[true, true], 1);
        purge.abort();
        assert!(purge.has_ended());
        let mut purge = begin_purge();
        purge.handle_agreement(NODE_B, &[true, true], 1);
        purge.handle_agreement(NODE_C, &[true, true], 1);
        purge.abort();
        assert!(purge.has_ended(), "the own floor was as high already");
        assert!(
            purge.poll_effect().is_none(),
            "the own floor was as high already"
        );
        let mut purge = begin_purge();
        purge.handle_agreement(NODE_B, &[true, true], 1);
        purge.handle_timeout(RESPONSE_TIMEOUT_MS);
        assert!(purge.has_ended());
        assert!(purge.poll_effect().is_none());
        purge.handle_agreement(NODE_C, &[true, true], RESPONSE_TIMEOUT_MS);
        assert_eq!(purge.poll_effect(), None, "too late");
        let mut purge = begin_purge();
        purge.handle_agreement(NODE_B, &[true, false], 1);
        purge.handle_agreement(NODE_C, &[false, true], 1);
        assert!(purge.has_ended());
        let mut purge = begin_purge();
        purge.handle_agreement(NODE_B, &[true], 1);
        assert!(purge.has_ended(), "an answer to something else");
    }

    #[test]
    fn a_refused_removal_is_not_repeated() {
        let mut purge = begin_purge();
        purge.handle_agreement(NODE_B, &[true, true], 0);
        purge.handle_agreement(NODE_C, &[true, true], 0);
        purge.handle_floor_raised(0);
        while purge.poll_effect().is_some() {}

        purge.handle_refusal(NODE_B);
        purge.handle_timeout(RESPONSE_TIMEOUT_MS);
        std::assert_matches!(
            purge.poll_effect(),
            Some(PurgeEffect::RequestRemoval { to: NODE_C, .. })
        );
        purge.handle_removed(NODE_C);
        assert!(purge.has_ended());
    }

    #[test]
    fn removal_retries_are_limited_and_a_single_node_purge_needs_no_requests() {
        let mut purge = begin_purge();
        purge.handle_agreement(NODE_B, &[true, true], 0);
        purge.handle_agreement(NODE_C, &[true, true], 0);
        purge.handle_floor_raised(0);
        let mut now_ms = 0;
        for _ in 0..REMOVAL_ATTEMPTS_MAX {
            assert!(!purge.has_ended());
            now_ms += RESPONSE_TIMEOUT_MS;
            purge.handle_timeout(now_ms);
        }
        while purge.poll_effect().is_some() {}
        assert!(purge.has_ended());
        let mut single_node_purge = Purge::<u8>::begin(BTreeSet::new(), 1, vec![(1, 10)], 0);
        assert_eq!(
            single_node_purge.poll_effect(),
            Some(PurgeEffect::RaiseFloor { floor: 1 })
        );
        single_node_purge.handle_floor_raised(0);
        assert_eq!(
            single_node_purge.poll_effect(),
            Some(PurgeEffect::Remove {
                tombstones: vec![(1, 10)]
            })
        );
        assert!(single_node_purge.has_ended());
    }

    #[test]
    fn an_object_is_purgeable_without_live_values_or_deduplication_records() {
        let dot = dot(NODE_B.0, 1);
        let sibling = |content, expires_ms| Sibling {
            dot,
            stamp: Stamp(1),
            expires_ms,
            content,
        };
        let value = || Content::Value {
            content_type: String::new(),
            body: Blob::default(),
        };
        let dedup_record = |valid_until_ms| DedupRecord {
            op_id: OpId(1),
            dot,
            stamp: Stamp(1),
            request_digest: 0,
            valid_until_ms,
            client_context: None,
        };
        let object = |siblings, dedup_records| Object {
            siblings,
            dedup_records,
            ..Object::default()
        };
        let dedup_clock = dedup_clock_at(100);
        let wall_ms = 10 * EXPIRED_MARGIN_MS;
        let time = ExpiryTime::fully_trusted(wall_ms);
        let check = |object: &Object, expected| {
            assert_eq!(
                (
                    may_purge(object, dedup_clock, time),
                    PurgeEligibility::of(object)
                ),
                expected
            );
        };
        check(
            &object(vec![sibling(Content::Tombstone, None)], vec![]),
            (true, Some(PurgeEligibility::Deleted { written_ms: 0 })),
        );
        check(
            &object(vec![], vec![dedup_record(100)]),
            (true, Some(PurgeEligibility::Deleted { written_ms: 0 })),
        );
        check(
            &object(
                vec![sibling(Content::Tombstone, None)],
                vec![dedup_record(130), dedup_record(120)],
            ),
            (false, Some(PurgeEligibility::Deleted { written_ms: 0 })),
        );
        check(&object(vec![sibling(value(), None)], vec![]), (false, None));
        check(
            &object(vec![sibling(value(), Some(wall_ms))], vec![]),
            (
                false,
                Some(PurgeEligibility::EligibleFrom {
                    at_ms: wall_ms + EXPIRED_MARGIN_MS,
                }),
            ),
        );
        check(
            &object(
                vec![sibling(value(), Some(wall_ms - EXPIRED_MARGIN_MS))],
                vec![],
            ),
            (
                true,
                Some(PurgeEligibility::EligibleFrom { at_ms: wall_ms }),
            ),
        );
        check(
            &object(
                vec![sibling(Content::Tombstone, None), sibling(value(), None)],
                vec![],
            ),
            (false, None),
        );
        let just_restarted = DedupClock {
            has_just_started: true,
            ..dedup_clock
        };
        assert!(
            !may_purge(&object(vec![], vec![]), just_restarted, time),
            "it may have promised something in its last life"
        );
    }
}

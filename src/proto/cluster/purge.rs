//! A purge removes tombstones. A tombstone is an object whose values are all deleted or long
//! expired. It stops a node that missed the deletion from bringing the value back. It can go when
//! all owners hold the same tombstone, no other node holds the key, and no copy read earlier can
//! still be stored.
//!
//! The *floor* of a partition ensures the last condition. It is a durable number on each node and
//! only rises. Every object in transit carries the floor that its sender had when reading it. A
//! receiver refuses the object if its own floor is higher ([`Floor::refuses`]). The sender then
//! reads again.
//!
//! A purge therefore has two steps. First, all members check the tombstones and then raise their
//! floors. Second, after all have confirmed, the owners remove the tombstones. A copy read before
//! the check carries a floor below everyone's. A later read finds the tombstone or nothing.
//!
//! A floor says nothing about stored data, so an owner that lost a live value still gets it back. A
//! node that sees a higher floor adopts it. It can then no longer agree to the purge with that
//! floor, so that purge removes nothing.
//!
//! A purge runs only in the current epoch of a partition at rest. Copies read in an earlier epoch
//! are refused as stale, so a new owner needs no floor of its own.
//!
//! Expiry follows `proto::cluster::clock`, because correcting a wrong wall clock would not restore
//! removed values.

use std::collections::{BTreeSet, VecDeque};

use crate::cluster::clock::Time;
use crate::kv::object::{Content, Memory, Object, Sibling};
use crate::kv::strong::outbox;
use crate::mutant::Mutant;
use ringfort_base::id::NodeId;
use ringfort_base::limits::OPERATION_BUDGET;
use ringfort_base::time;

pub mod sweep;

/// The timeout of each step.
pub const RESPONSE_TIMEOUT_MS: u64 = 2_000;
/// How often owners are asked to remove. One that misses all requests keeps its tombstones and
/// passes them back to the others.
pub const REMOVAL_ATTEMPTS_MAX: u32 = 5;
/// How long a value must be expired to count as a tombstone, so that clocks that differ by less
/// agree.
pub const EXPIRED_MARGIN_MS: u64 = 3_600_000;

/// When an object may become ready for a purge. [`may_purge`] decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    /// The object has no value, so it is due at once, even if a wrong clock wrote it.
    Deleted { written_ms: u64 },
    /// All its values count as deleted from this wall time.
    Expires { at_ms: u64 },
}

impl Due {
    /// Returns `None` if the object stays until it is written again.
    pub fn of(object: &Object) -> Option<Self> {
        if outbox::keeps(object) {
            return None;
        }

        let mut last_ms = None;
        for value in object
            .siblings
            .iter()
            .filter(|sibling| sibling.content != Content::Tombstone)
        {
            last_ms = last_ms.max(Some(value.expires_ms?));
        }

        Some(match last_ms {
            Some(last_ms) => Self::Expires {
                at_ms: last_ms.saturating_add(EXPIRED_MARGIN_MS),
            },
            None => Self::Deleted {
                written_ms: object
                    .siblings
                    .iter()
                    .map(Sibling::at_ms)
                    .max()
                    .unwrap_or(0),
            },
        })
    }
}

/// The floor of one partition on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Floor {
    current: u64,
    /// Equal to `current`, except between agreeing to a purge and its first removal here.
    enforced: u64,
}

impl Floor {
    /// A floor that was read from disk.
    pub fn at(floor: u64) -> Self {
        Self {
            current: floor,
            enforced: floor,
        }
    }

    pub fn get(self) -> u64 {
        self.current
    }

    /// Adopts a floor under which tombstones may be gone already. Returns whether it is higher.
    pub fn raise(&mut self, to: u64) -> bool {
        let is_higher = self.agree(to);
        if is_higher {
            self.enforce();
        }
        is_higher
    }

    /// Agrees to the floor of a purge that has removed nothing yet. Returns whether it is higher.
    pub fn agree(&mut self, to: u64) -> bool {
        let is_higher = self.current < to;
        self.current = self.current.max(to);
        is_higher
    }

    /// Notes that a key is removed here.
    pub fn enforce(&mut self) {
        self.enforced = self.current;
    }

    /// Whether a copy that was read at floor `read_at` may hold a purged value. After a removal,
    /// holding the key is no protection, because an object written after the purge does not know
    /// the deletion. Before the removal it is, so the copy is accepted. A refused sender would
    /// adopt the floor and could no longer agree, so one busy key would stop every purge of its
    /// partition.
    pub fn refuses(self, read_at: u64, holds_key: bool) -> bool {
        let floor = if holds_key {
            self.enforced
        } else {
            self.current
        };

        !(holds_key && Mutant::FloorOnlyWhereEmpty.is_on()) && read_at < floor
    }
}

/// The time until a sibling counts as deleted; `None` for a value that never expires.
fn dead_in_ms(sibling: &Sibling, time: Time) -> Option<u64> {
    match &sibling.content {
        Content::Tombstone => Some(0),
        Content::Value { .. } => {
            let dead_ms = sibling.expires_ms?.saturating_add(EXPIRED_MARGIN_MS);
            Some(dead_ms.saturating_sub(time.now_ms(sibling.at_ms())))
        }
    }
}

/// Whether an object may be purged: it has no live value, no outbox and no operation that must
/// still be remembered.
pub fn may_purge(object: &Object, memory: Memory, time: Time) -> bool {
    let is_dead = |sibling: &Sibling| dead_in_ms(sibling, time) == Some(0);
    !memory.has_just_started
        && !outbox::keeps(object)
        && object.siblings.iter().all(is_dead)
        && !object.ops.iter().any(|op| memory.holds(op))
}

/// Whether the cell of a strong key is so new that its proposal may still be running. Between the
/// rounds of a first write, a cell looks like a tombstone. A purge at its stamp would hide the
/// outcome of that write, and of other first writes in its partition.
pub fn may_have_a_proposer(cell: &Object, wall_ms: u64) -> bool {
    cell.siblings
        .iter()
        .any(|sibling| sibling.at_ms().abs_diff(wall_ms) < time::millis(OPERATION_BUDGET))
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PurgeEffect<P> {
    /// Ask this member which of these tombstones may be purged: [`Purge::agreed`].
    RequestAgreement {
        to: NodeId,
        floor: u64,
        tombstones: Vec<(P, u64)>,
    },
    /// Raise the local floor durably. Call [`Purge::raised`] if it was lower, else
    /// [`Purge::refused`].
    Raise { floor: u64 },
    /// Remove these locally if they are unchanged.
    Remove { tombstones: Vec<(P, u64)> },
    /// Have another owner remove these if they are unchanged: [`Purge::removed`].
    RequestRemoval {
        to: NodeId,
        /// The floor that it has agreed to.
        floor: u64,
        tombstones: Vec<(P, u64)>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PurgePhase {
    Checking,
    Raising,
    Removing,
    End,
}

/// One purge of some tombstones of a partition, on the owner that coordinates it.
#[derive(Debug)]
pub struct Purge<P> {
    phase: PurgePhase,
    floor: u64,
    tombstones: Vec<(P, u64)>,
    /// For each tombstone, whether all responses so far agree.
    agreed: Vec<bool>,
    /// All other nodes that may hold data of the partition: every member that has not been removed.
    others: BTreeSet<NodeId>,
    /// Those of `others` that have not responded in this step.
    pending: BTreeSet<NodeId>,
    deadline_ms: u64,
    removal_attempts: u32,
    effects: VecDeque<PurgeEffect<P>>,
}

impl<P: Clone> Purge<P> {
    /// Starts a purge. This node must hold the tombstones durably, and `floor` must be above its
    /// own.
    #[must_use]
    pub fn begin(
        others: BTreeSet<NodeId>,
        floor: u64,
        tombstones: Vec<(P, u64)>,
        now_ms: u64,
    ) -> Self {
        let effects = others
            .iter()
            .map(|to| PurgeEffect::RequestAgreement {
                to: *to,
                floor,
                tombstones: tombstones.clone(),
            })
            .collect();
        let pending = others.clone();
        let agreed = vec![true; tombstones.len()];
        let phase = PurgePhase::Checking;
        let deadline_ms = now_ms + RESPONSE_TIMEOUT_MS;

        let mut purge = Self {
            phase,
            floor,
            tombstones,
            agreed,
            others,
            pending,
            deadline_ms,
            removal_attempts: 0,
            effects,
        };
        purge.decide(now_ms);
        purge
    }

    /// Records that the local floor was lower and has been raised durably.
    pub fn raised(&mut self, now_ms: u64) {
        if self.phase == PurgePhase::Raising {
            self.phase = PurgePhase::Removing;
            self.effects.push_back(PurgeEffect::Remove {
                tombstones: self.tombstones.clone(),
            });

            self.pending.clone_from(&self.others);
            self.request_removal(now_ms);
        }
    }

    /// Handles the response of a member that has raised its floor durably. `agreed` holds for each
    /// tombstone whether it may be purged.
    pub fn agreed(&mut self, from: NodeId, agreed: &[bool], now_ms: u64) {
        if self.phase != PurgePhase::Checking || !self.pending.contains(&from) {
            return;
        }
        if agreed.len() != self.tombstones.len() {
            return self.refused();
        }

        self.pending.remove(&from);
        for (all_agree, agrees) in self.agreed.iter_mut().zip(agreed) {
            *all_agree &= agrees;
        }
        self.decide(now_ms);
    }

    /// Ends the purge without a removal, because a member refuses or cannot respond. It has no
    /// effect once the removal has begun.
    pub fn refused(&mut self) {
        if self.phase != PurgePhase::Removing && !Mutant::CollectATombstoneEarly.is_on() {
            self.end();
        }
    }

    /// A member has refused a request. A refused removal is not repeated: a member that has lost
    /// its floor or left the epoch would refuse again, and the retries would delay the partition's
    /// next purge.
    pub fn refused_by(&mut self, from: NodeId) {
        match self.phase {
            PurgePhase::Removing => self.removed(from),
            PurgePhase::Checking | PurgePhase::Raising | PurgePhase::End => self.refused(),
        }
    }

    fn decide(&mut self, now_ms: u64) {
        let is_early =
            Mutant::CollectATombstoneEarly.is_on() && self.pending.len() < self.others.len();
        if self.keeps_all() {
            self.end();
        } else if self.pending.is_empty() || is_early {
            let mut agreed = self.agreed.iter();
            self.tombstones.retain(|_| agreed.next() == Some(&true));
            (self.phase, self.deadline_ms) = (PurgePhase::Raising, now_ms + RESPONSE_TIMEOUT_MS);
            self.effects
                .push_back(PurgeEffect::Raise { floor: self.floor });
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
        let requests: Vec<_> = self.pending.iter().map(request).collect();
        self.effects.extend(requests);

        if self.pending.is_empty() {
            self.phase = PurgePhase::End;
        }
    }

    /// Records that another owner has removed the tombstones.
    pub fn removed(&mut self, from: NodeId) {
        if self.phase == PurgePhase::Removing {
            self.pending.remove(&from);
            if self.pending.is_empty() {
                self.phase = PurgePhase::End;
            }
        }
    }

    fn end(&mut self) {
        self.phase = PurgePhase::End;
        self.effects.clear();
    }

    pub fn poll_effect(&mut self) -> Option<PurgeEffect<P>> {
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
            PurgePhase::Checking | PurgePhase::Raising | PurgePhase::Removing | PurgePhase::End => {
                self.end()
            }
        }
    }

    /// Whether each tombstone is still needed by some member.
    pub fn keeps_all(&self) -> bool {
        !self.agreed.contains(&true)
    }

    pub fn has_ended(&self) -> bool {
        self.phase == PurgePhase::End && self.effects.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{
        Due, EXPIRED_MARGIN_MS, Purge, PurgeEffect, REMOVAL_ATTEMPTS_MAX, RESPONSE_TIMEOUT_MS,
        may_have_a_proposer, may_purge,
    };
    use crate::cluster::clock::Time;
    use crate::kv::fixtures::{dot, memory};
    use crate::kv::object::{Content, Memory, Object, SeenOp, Sibling, Stamp};
    use crate::kv::strong::cell::{self, Ballot};
    use ringfort_base::codec::Blob;
    use ringfort_base::id::{NodeId, OpId};

    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);

    fn begin() -> Purge<u8> {
        let mut purge = Purge::begin(BTreeSet::from([B, C]), 5, vec![(1, 10), (2, 20)], 0);
        for to in [B, C] {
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
    fn a_promise_stays_while_its_write_may_run_unless_its_clock_was_far_ahead() {
        let ballot = Ballot {
            stamp: Stamp::after(1_000_000, None),
            ..Ballot::ZERO
        };
        let cell = cell::promise(None, ballot, None).unwrap();
        let stays = [500_000, 999_000, 1_000_000, 1_009_000, 1_010_000]
            .map(|now| may_have_a_proposer(&cell, now));
        assert_eq!(stays, [false, true, true, true, false]);
    }

    #[test]
    fn tombstones_go_that_everybody_agrees_about_and_not_before_everybody_has_raised_the_floor() {
        let mut purge = begin();
        purge.agreed(B, &[true, false], 1);
        purge.agreed(B, &[false], 1);
        assert_eq!(purge.poll_effect(), None, "one has not");
        purge.agreed(C, &[true, true], 1);
        assert_eq!(purge.poll_effect(), Some(PurgeEffect::Raise { floor: 5 }));
        assert_eq!(purge.poll_effect(), None, "this node has not");
        purge.raised(2);
        assert_eq!(
            purge.poll_effect(),
            Some(PurgeEffect::Remove {
                tombstones: vec![(1, 10)]
            })
        );
        for to in [B, C] {
            assert_eq!(
                purge.poll_effect(),
                Some(PurgeEffect::RequestRemoval {
                    to,
                    floor: 5,
                    tombstones: vec![(1, 10)]
                })
            );
        }
        purge.removed(B);
        purge.handle_timeout(2 + RESPONSE_TIMEOUT_MS);
        assert_eq!(
            purge.poll_effect(),
            Some(PurgeEffect::RequestRemoval {
                to: C,
                floor: 5,
                tombstones: vec![(1, 10)]
            }),
            "once more"
        );
        purge.removed(C);
        assert!(purge.has_ended());
    }

    #[test]
    fn nothing_goes_where_one_refuses_is_silent_or_agrees_about_none() {
        let mut purge = begin();
        purge.agreed(B, &[true, true], 1);
        purge.refused();
        assert!(purge.has_ended());
        let mut purge = begin();
        purge.agreed(B, &[true, true], 1);
        purge.agreed(C, &[true, true], 1);
        purge.refused();
        assert!(purge.has_ended(), "the own floor was as high already");
        assert!(
            purge.poll_effect().is_none(),
            "the own floor was as high already"
        );
        let mut purge = begin();
        purge.agreed(B, &[true, true], 1);
        purge.handle_timeout(RESPONSE_TIMEOUT_MS);
        assert!(purge.has_ended());
        assert!(purge.poll_effect().is_none());
        purge.agreed(C, &[true, true], RESPONSE_TIMEOUT_MS);
        assert_eq!(purge.poll_effect(), None, "too late");
        let mut purge = begin();
        purge.agreed(B, &[true, false], 1);
        purge.agreed(C, &[false, true], 1);
        assert!(purge.has_ended());
        let mut purge = begin();
        purge.agreed(B, &[true], 1);
        assert!(purge.has_ended(), "an answer to something else");
    }

    #[test]
    fn a_refused_removal_is_not_repeated() {
        let mut purge = begin();
        purge.agreed(B, &[true, true], 0);
        purge.agreed(C, &[true, true], 0);
        purge.raised(0);
        while purge.poll_effect().is_some() {}

        purge.refused_by(B);
        purge.handle_timeout(RESPONSE_TIMEOUT_MS);
        std::assert_matches!(
            purge.poll_effect(),
            Some(PurgeEffect::RequestRemoval { to: C, .. })
        );
        purge.removed(C);
        assert!(purge.has_ended());
    }

    #[test]
    fn an_unresponsive_node_gets_a_few_retries_and_a_lone_node_is_done_at_once() {
        let mut purge = begin();
        purge.agreed(B, &[true, true], 0);
        purge.agreed(C, &[true, true], 0);
        purge.raised(0);
        let mut now_ms = 0;
        for _ in 0..REMOVAL_ATTEMPTS_MAX {
            assert!(!purge.has_ended());
            now_ms += RESPONSE_TIMEOUT_MS;
            purge.handle_timeout(now_ms);
        }
        while purge.poll_effect().is_some() {}
        assert!(purge.has_ended());
        let mut alone = Purge::<u8>::begin(BTreeSet::new(), 1, vec![(1, 10)], 0);
        assert_eq!(alone.poll_effect(), Some(PurgeEffect::Raise { floor: 1 }));
        alone.raised(0);
        assert_eq!(
            alone.poll_effect(),
            Some(PurgeEffect::Remove {
                tombstones: vec![(1, 10)]
            })
        );
        assert!(alone.has_ended());
    }

    #[test]
    fn an_object_is_a_tombstone_when_nothing_in_it_lives_or_is_promised() {
        let dot = dot(B.0, 1);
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
        let op = |until_ms| SeenOp {
            id: OpId(1),
            dot,
            stamp: Stamp(1),
            digest: 0,
            until_ms,
            answer: None,
        };
        let object = |siblings, ops| Object {
            siblings,
            ops,
            ..Object::default()
        };
        let memory = memory(100);
        let wall = 10 * EXPIRED_MARGIN_MS;
        let time = Time::right(wall);
        let check = |object: &Object, expected| {
            assert_eq!((may_purge(object, memory, time), Due::of(object)), expected);
        };
        check(
            &object(vec![sibling(Content::Tombstone, None)], vec![]),
            (true, Some(Due::Deleted { written_ms: 0 })),
        );
        check(
            &object(vec![], vec![op(100)]),
            (true, Some(Due::Deleted { written_ms: 0 })),
        );
        check(
            &object(
                vec![sibling(Content::Tombstone, None)],
                vec![op(130), op(120)],
            ),
            (false, Some(Due::Deleted { written_ms: 0 })),
        );
        check(&object(vec![sibling(value(), None)], vec![]), (false, None));
        check(
            &object(vec![sibling(value(), Some(wall))], vec![]),
            (
                false,
                Some(Due::Expires {
                    at_ms: wall + EXPIRED_MARGIN_MS,
                }),
            ),
        );
        check(
            &object(
                vec![sibling(value(), Some(wall - EXPIRED_MARGIN_MS))],
                vec![],
            ),
            (true, Some(Due::Expires { at_ms: wall })),
        );
        check(
            &object(
                vec![sibling(Content::Tombstone, None), sibling(value(), None)],
                vec![],
            ),
            (false, None),
        );
        let begun = Memory {
            has_just_started: true,
            ..memory
        };
        assert!(
            !may_purge(&object(vec![], vec![]), begun, time),
            "it may have promised something in its last life"
        );
    }
}

//! A quorum write sends a new version to all owners (replicas) at once. It answers when enough
//! owners under every quorum rule hold the version durably. (While owners change, the old and the
//! new owners each have a rule.) For each owner that misses the write, a *hint* is stored, so that
//! the owner is repaired later.
//!
//! In a last-write-wins (`lww`) bucket, each owner reports the winner after its merge. A higher
//! timestamp may belong to an earlier, acknowledged write from a fast clock. The new write must
//! beat that write before the client gets `ok`. So the coordinator *mints* the write again: it
//! creates a new version, above the highest timestamp that a quorum reported. Every earlier
//! acknowledged write is on at least one owner of that quorum. Any timestamp that is still higher
//! belongs to a concurrent write, which may win. So a write is minted at most twice, however many
//! clients write the key. A write that a second owner may also apply is handled differently: see
//! [`PreWriteRead`].
//!
//! The write enters the local journal first, but goes to the other owners without waiting for the
//! sync. Any owner may thus have the write, so every answer other than `ok` is `unknown`. The
//! answer `failed` would mean that no owner has the write. Only the caller can give it, before it
//! creates this state machine.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::kv::bucket::Kind;
use crate::kv::causal::Dot;
use crate::kv::object::{Object, Stamp};
use crate::kv::quorum::{Owners, Quorum, owners_of};
use crate::mutant::Mutant;
use ringfort_base::id::NodeId;

#[cfg(test)]
mod tests;

/// Once the write is answered, an owner that is silent for this long gets a hint and is not asked
/// again. The time is longer than a slow disk sync.
const HINT_AFTER_MS: u64 = 1_000;
/// How long an owner may be silent before the client has its response. The time is longer than a
/// leader election, because an owner that lacks the coordinator's view of the cluster delays the
/// merge until a leader sends that view.
pub(crate) const QUORUM_WAIT_MS: u64 = 2_000;

/// The quorum read before an `lww` write that several owners may apply: one with an idempotency
/// key, or a forwarded one.
///
/// Each owner that applies such a write creates a *copy* of it. One copy may be acknowledged while
/// another is slow or cut off. The late copy must not replace what is written after the ack. An
/// owner creates a copy only if its quorum read found no other copy, which proves that the read
/// began before the ack. So the copy gets the read's start time as its timestamp, raised only as
/// far as needed to beat the version that the read found. The copy is never minted again.
#[derive(Debug, Clone, Copy)]
pub struct PreWriteRead {
    /// When the read began, by the cluster's shared wall time.
    pub began_ms: u64,
}

impl PreWriteRead {
    /// The write's timestamp, given the object that the read found. `None` if the bucket's reads
    /// can miss an acknowledged write (`is_weak`), or if it is not an `lww` bucket.
    pub fn write_stamp(
        self,
        kind: Kind,
        is_weak: bool,
        stored_object: Option<&Object>,
    ) -> Option<Stamp> {
        let highest = stored_object
            .and_then(Object::highest_version)
            .map(|(stamp, _)| stamp);
        (kind == Kind::Lww && !is_weak && !Mutant::RaiseALateCopy.is_on())
            .then(|| Stamp::after(self.began_ms, highest))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Input {
    /// The owner has merged the write durably.
    Stored {
        /// The round of the [`WriteEffect::Send`], or [`Write::round`] for the local journal.
        round: u32,
        /// In an `lww` bucket, the timestamp and dot (write id) of the owner's winning version
        /// after the merge.
        lww_winner: Option<(Stamp, Dot)>,
    },
    /// The owner did nothing, because the write has an outdated epoch (the version of the
    /// partition's ownership). The caller supplies the newer rules.
    StaleEpoch,
    /// The owner did nothing for another reason, or is known to be down.
    Refused,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteEffect {
    Send {
        to: NodeId,
        /// The whole object with the write in it.
        object: Arc<Object>,
        /// How often the write was minted again. The response repeats it.
        round: u32,
    },
    /// Mint the write again above this timestamp and call [`Write::resend`]. If that fails, pass
    /// [`Input::Refused`] for this node.
    Remint {
        /// The highest timestamp that a quorum reported.
        stamp_to_beat: Stamp,
    },
    /// Look up the rules of the newer epoch, and call [`Write::restart`].
    RefreshRules,
    /// Store a hint for this owner, which is down or did not respond.
    StoreHint {
        to: NodeId,
    },
    Answer(Answer),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// Enough owners of every rule hold the write durably.
    Ok { acked_by: Vec<NodeId> },
    /// Too few owners confirmed the write in time.
    Unknown { acked_by: Vec<NodeId> },
}

enum OwnerState {
    /// The owner holds this write or a later one.
    Holds,
    /// The owner holds a version with this timestamp, which wins over the write.
    Superseded(Stamp),
    /// The owner holds something older and has not merged this write yet.
    Behind,
}

/// The state of one quorum write, until every owner holds it or has a hint.
#[derive(Debug)]
pub struct Write {
    this_node: NodeId,
    rules: Vec<Quorum>,
    object: Arc<Object>,
    /// The write's timestamp and dot in an `lww` bucket, where an owner may report another winner.
    lww_version: Option<(Stamp, Dot)>,
    /// How often the write was minted again. Responses from an earlier round are ignored.
    round: u32,
    /// The highest reported timestamp that beats this write.
    stamp_to_beat: Option<Stamp>,
    /// Owners that have merged this write but hold a version with a higher timestamp.
    superseding_owners: Vec<NodeId>,
    /// Owners that hold the write durably.
    holders: Owners,
    /// Owners that have not responded yet. They count as silent from [`Write::silent_at_ms`].
    pending_owners: Owners,
    /// Owners that rejected the write's epoch. They are asked again in the next epoch, or get a
    /// hint.
    refused_as_stale: Vec<NodeId>,
    /// Whether an owner has rejected the epoch, and [`WriteEffect::RefreshRules`] is not emitted yet.
    needs_refresh: bool,
    has_responded: bool,
    waiting_since_ms: u64,
    deadline_ms: u64,
    effects: VecDeque<WriteEffect>,
}

impl Write {
    /// Starts a write that this owner has just minted and passed to its journal. In an `lww`
    /// bucket, `lww_version` is the write's timestamp and dot.
    pub fn new(
        this_node: NodeId,
        rules: Vec<Quorum>,
        object: Arc<Object>,
        lww_version: Option<(Stamp, Dot)>,
        now_ms: u64,
        deadline_ms: u64,
    ) -> Self {
        let mut write = Self {
            this_node,
            rules,
            object,
            lww_version,
            round: 0,
            stamp_to_beat: None,
            superseding_owners: Vec::new(),
            holders: Owners::new(),
            pending_owners: Owners::new(),
            refused_as_stale: Vec::new(),
            needs_refresh: false,
            has_responded: false,
            waiting_since_ms: now_ms,
            deadline_ms,
            effects: VecDeque::new(),
        };

        write.send(now_ms);
        write
    }

    /// Sends the write to every owner that is not known to hold it.
    fn send(&mut self, now_ms: u64) {
        self.waiting_since_ms = now_ms;
        self.refused_as_stale.clear();
        let owners = owners_of(&self.rules);
        let holders = &self.holders;
        self.pending_owners = owners
            .into_iter()
            .filter(|owner| !holders.contains(owner))
            .collect();
        for to in self
            .pending_owners
            .iter()
            .filter(|to| **to != self.this_node)
        {
            self.effects.push_back(WriteEffect::Send {
                to: *to,
                object: Arc::clone(&self.object),
                round: self.round,
            });
        }
    }

    /// Handles an owner's response. This node responds when its own journal is durable.
    pub fn handle(&mut self, from: NodeId, input: Input, _now_ms: u64) {
        match input {
            Input::Stored { round, .. } if round != self.round => return,
            Input::Stored { lww_winner, .. } => {
                match self.owner_state(from, lww_winner) {
                    OwnerState::Holds if !self.holders.contains(&from) => self.holders.push(from),
                    OwnerState::Holds => {}
                    OwnerState::Superseded(stamp) => {
                        self.stamp_to_beat = self.stamp_to_beat.max(Some(stamp));
                        self.superseding_owners.push(from);
                    }
                    // The response belongs to a message that was sent before the write was minted
                    // again.
                    OwnerState::Behind => return,
                }
                self.pending_owners.retain(|id| *id != from);
            }
            Input::StaleEpoch => {
                self.needs_refresh = true;
                // After the answer nothing is sent again, so the owner gets a hint.
                if self.has_responded {
                    self.give_up_on(from);
                } else if self.pending_owners.contains(&from) {
                    self.pending_owners.retain(|id| *id != from);
                    self.refused_as_stale.push(from);
                }
            }
            Input::Refused => self.give_up_on(from),
        }
        self.decide();
    }

    fn owner_state(&self, from: NodeId, winner: Option<(Stamp, Dot)>) -> OwnerState {
        let Some(((stamp, dot), (winner_stamp, winner_dot))) = self.lww_version.zip(winner) else {
            return OwnerState::Holds;
        };
        // An owner whose winner is a later write counts as an ack. The winner is later if this node
        // minted it after this write. Once this write has been minted again, it beats all earlier
        // acked writes, so any higher timestamp counts as later too.
        let is_later_local_write =
            winner_dot.actor == dot.actor && winner_dot.counter > dot.counter;
        let is_later =
            is_later_local_write || self.round > 0 && (winner_stamp, winner_dot) > (stamp, dot);
        if from == self.this_node
            || (winner_stamp, winner_dot) == (stamp, dot)
            || is_later
            || Mutant::LwwAcksALoser.is_on()
        {
            OwnerState::Holds
        } else if (winner_stamp, winner_dot) > (stamp, dot) {
            OwnerState::Superseded(winner_stamp)
        } else {
            OwnerState::Behind
        }
    }

    /// Stops waiting for an owner. It gets a hint, unless it is this node.
    fn give_up_on(&mut self, owner: NodeId) {
        if self.pending_owners.contains(&owner) {
            self.pending_owners.retain(|id| *id != owner);
            if owner != self.this_node {
                self.effects.push_back(WriteEffect::StoreHint { to: owner });
                if Mutant::CountAHint.is_on() {
                    self.holders.push(owner);
                }
            }
        }
    }

    fn decide(&mut self) {
        if self.has_responded {
            return;
        }

        let allowed_shortfall = usize::from(Mutant::AckAtWMinusOne.is_on());
        if self
            .rules
            .iter()
            .all(|rule| rule.is_met(&self.holders, allowed_shortfall))
        {
            return self.respond(Answer::Ok {
                acked_by: self.holders.to_vec(),
            });
        }

        let responders: Owners = self
            .holders
            .iter()
            .chain(&self.superseding_owners)
            .copied()
            .collect();
        if let Some(stamp_to_beat) = self.stamp_to_beat
            && self.rules.iter().all(|rule| rule.is_met(&responders, 0))
        {
            self.stamp_to_beat = None;
            return self
                .effects
                .push_back(WriteEffect::Remint { stamp_to_beat });
        }

        if std::mem::take(&mut self.needs_refresh) {
            return self.effects.push_back(WriteEffect::RefreshRules);
        }
        // Give up once there is nothing left to wait for: no pending owner, and no owner that would
        // accept the write under the rules of a newer epoch.
        if self.pending_owners.is_empty() && self.refused_as_stale.is_empty() {
            self.respond(Answer::Unknown {
                acked_by: self.holders.to_vec(),
            });
        }
    }

    fn respond(&mut self, answer: Answer) {
        self.has_responded = true;
        // These owners will not be asked again in the next epoch.
        for to in std::mem::take(&mut self.refused_as_stale) {
            self.effects.push_back(WriteEffect::StoreHint { to });
        }
        self.effects.push_back(WriteEffect::Answer(answer));
    }

    /// Sends the write after it was minted again. Earlier acks stop counting.
    pub fn resend(&mut self, object: Arc<Object>, lww_version: (Stamp, Dot), now_ms: u64) {
        self.object = object;
        self.lww_version = Some(lww_version);
        self.round += 1;
        self.stamp_to_beat = None;
        self.superseding_owners.clear();
        self.holders.clear();
        self.send(now_ms);
    }

    /// Restarts under the rules of a newer epoch. Only this node's ack still counts: the new epoch
    /// may have begun because another owner lost its disk.
    ///
    /// `object` must be the current local object, because an object from an earlier epoch may
    /// contain values that were purged since (`proto::cluster::purge`).
    pub fn restart(&mut self, rules: Vec<Quorum>, object: Arc<Object>, now_ms: u64) {
        if self.has_responded {
            return;
        }
        self.object = object;
        self.rules = rules;
        self.needs_refresh = false;
        let this_node = self.this_node;
        self.holders.retain(|owner| *owner == this_node);
        self.superseding_owners.clear();
        self.send(now_ms);
        self.decide();
    }

    /// Stops counting this node's copy until its journal responds again. The caller uses this when
    /// it has added a new change log entry for the write, which must be durable too.
    pub fn await_own_journal(&mut self) {
        let this_node = self.this_node;
        self.holders.retain(|owner| *owner != this_node);
    }

    /// The current round, for the response of the local journal.
    pub fn round(&self) -> u32 {
        self.round
    }

    pub fn object(&self) -> &Object {
        &self.object
    }

    pub fn poll_effect(&mut self) -> Option<WriteEffect> {
        self.effects.pop_front()
    }

    /// The next time at which to call [`Self::handle_timeout`], or `None` once the write is done.
    pub fn poll_timeout(&self) -> Option<u64> {
        if self.is_done() {
            None
        } else if self.has_responded {
            Some(self.silent_at_ms())
        } else {
            Some(self.silent_at_ms().min(self.deadline_ms))
        }
    }

    fn silent_at_ms(&self) -> u64 {
        let timeout_ms = if self.has_responded {
            HINT_AFTER_MS
        } else {
            QUORUM_WAIT_MS
        };
        self.waiting_since_ms + timeout_ms
    }

    pub fn handle_timeout(&mut self, now_ms: u64) {
        if now_ms >= self.silent_at_ms() {
            for owner in self.pending_owners.clone() {
                // Until the client has its answer, the write keeps waiting for this node's own
                // journal.
                if owner != self.this_node || self.has_responded {
                    self.give_up_on(owner);
                    self.pending_owners.retain(|id| *id != owner);
                }
            }
            self.waiting_since_ms = now_ms;
        }

        if !self.has_responded && now_ms >= self.deadline_ms {
            for owner in self.pending_owners.clone() {
                self.give_up_on(owner);
            }
            self.respond(Answer::Unknown {
                acked_by: self.holders.to_vec(),
            });
        }
        self.decide();
    }

    /// Whether the write is answered and every owner holds it or has a hint.
    pub fn is_done(&self) -> bool {
        self.has_responded && self.pending_owners.is_empty() && self.effects.is_empty()
    }
}

//! The state machine of a quorum write. The coordinator (this node) sends a new version to all
//! *owners*, the nodes that store the key. It answers the client when a quorum holds the version
//! durably. While a key moves to new owners, the write needs a quorum of both the old and the new
//! owners. For each owner that misses the write, the coordinator stores a *hint*: a reminder to
//! repair that owner later.
//!
//! In a last-write-wins (`lww`) bucket, the write could lose to an earlier, acknowledged write
//! whose timestamp came from a fast clock. To prevent that, each owner reports which version won
//! its merge. If the write has lost, the coordinator waits for a quorum of reports and then
//! *remints* the write: it creates a new version with a timestamp above all reported ones. A write
//! whose timestamp comes from a [`PreWriteRead`] is never reminted.
//!
//! One remint is enough. Every earlier acknowledged write is on at least one owner of that quorum,
//! so the reminted version beats it. Only a concurrent write can still win, which is allowed.
//!
//! The write is sent to the other owners before the local journal is synced. From then on any owner
//! may have it, so the answer is `ok` or `unknown`. Only the caller can report `failed`, before it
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

/// How long to wait for an owner once the client has been answered, before storing a hint for it.
/// Counted from when the write was sent. This is longer than a slow disk sync.
const HINT_AFTER_MS: u64 = 1_000;
/// How long to wait for an owner while the client is still waiting. This must be longer than a Raft
/// election, because an owner with an outdated cluster configuration delays the write until a
/// leader sends it the current one.
pub(crate) const QUORUM_WAIT_MS: u64 = 2_000;

/// A quorum read that precedes an `lww` write if several owners may apply that write. That is
/// possible for a forwarded write, and for a write with an idempotency key.
///
/// Each such owner creates its own *copy* of the write. If one copy is acknowledged, a delayed copy
/// must not overwrite the writes that follow the acknowledgement. Two rules ensure this:
/// - An owner creates a copy only if this read found none. So no copy was acknowledged before
///   `started_at_ms`.
/// - The copy's timestamp is `started_at_ms`, raised just enough to beat the version that the read
///   found. So the copy loses to later writes. It is never reminted.
#[derive(Debug, Clone, Copy)]
pub struct PreWriteRead {
    /// When the read began, by the wall clock that the cluster's nodes share.
    pub started_at_ms: u64,
}

impl PreWriteRead {
    /// Returns the write's timestamp: the read's start time, raised above the timestamp of
    /// `stored_object` if necessary. Returns `None` if the bucket is not `lww`, or if its quorums
    /// are weak, which means that a read can miss an acknowledged write.
    pub fn write_stamp(
        self,
        kind: Kind,
        has_weak_quorums: bool,
        stored_object: Option<&Object>,
    ) -> Option<Stamp> {
        let highest_stamp = stored_object
            .and_then(Object::highest_version)
            .map(|(stamp, _)| stamp);
        (kind == Kind::Lww && !has_weak_quorums && !Mutant::RaiseALateCopy.is_on())
            .then(|| Stamp::after(self.started_at_ms, highest_stamp))
    }
}

/// An owner's response to the write, which the caller passes to [`Write::handle`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Input {
    /// The owner has merged the write durably.
    Stored {
        /// The `round` of the [`WriteEffect::Send`] that this input acknowledges. When reporting
        /// the local journal sync, use [`Write::round`].
        round: u32,
        /// In an `lww` bucket, the timestamp and dot (write id) of the owner's winning version
        /// after the merge.
        lww_winner: Option<(Stamp, Dot)>,
    },
    /// The owner stored nothing, because the partition's owners have changed since the write's
    /// epoch (ownership version). The caller must supply the current quorum rules.
    StaleEpoch,
    /// The owner stored nothing for another reason, or is known to be down.
    Refused,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteEffect {
    Send {
        to: NodeId,
        /// The key's whole object, with the write applied.
        object: Arc<Object>,
        /// How many times the write has been reminted. The owner's response repeats this number.
        round: u32,
    },
    /// Remint the write with a timestamp above `stamp_to_beat`, and call [`Write::resend`]. If
    /// reminting fails, pass [`Input::Refused`] for this node to [`Write::handle`].
    Remint {
        /// The highest timestamp that a quorum reported.
        stamp_to_beat: Stamp,
    },
    /// Look up the quorum rules of the newer epoch, and call [`Write::restart`].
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
    /// The owner holds this write, or a write that was issued after it.
    HoldsWrite,
    /// The owner holds a version with this higher timestamp. That version may be an earlier write.
    Superseded(Stamp),
    /// The owner reported an older version, so it has not merged this write yet.
    Behind,
}

/// The state of one quorum write. It lives until each owner either holds the write or has a hint
/// stored for it.
#[derive(Debug)]
pub struct Write {
    local_node: NodeId,
    /// The write must reach all of these quorums. A key that is moving has one for its old owners
    /// and one for its new owners.
    rules: Vec<Quorum>,
    object: Arc<Object>,
    /// The write's timestamp and dot, for comparison with the winners that owners report. `None`
    /// unless the bucket is `lww`.
    lww_version: Option<(Stamp, Dot)>,
    /// How many times the write has been reminted. Responses to an earlier round are ignored.
    round: u32,
    /// The highest reported timestamp that beats this write.
    stamp_to_beat: Option<Stamp>,
    /// Owners that have merged this write but hold a version with a higher timestamp.
    superseding_owners: Vec<NodeId>,
    /// Owners that hold the write durably.
    holders: Owners,
    /// Owners that have not responded yet. They time out at [`Write::owner_deadline_ms`].
    pending_owners: Owners,
    /// Owners that rejected the write's epoch as stale. The write is resent to them under the new
    /// rules. If the client is answered first, hints are stored for them instead.
    stale_epoch_owners: Vec<NodeId>,
    /// Whether [`WriteEffect::RefreshRules`] still has to be emitted, because an owner rejected the
    /// epoch.
    needs_rule_refresh: bool,
    has_responded: bool,
    waiting_since_ms: u64,
    deadline_ms: u64,
    effects: VecDeque<WriteEffect>,
}

impl Write {
    /// Starts replicating a version that this node has just created and passed to its journal. In
    /// an `lww` bucket, `lww_version` is the write's timestamp and dot.
    pub fn new(
        local_node: NodeId,
        rules: Vec<Quorum>,
        object: Arc<Object>,
        lww_version: Option<(Stamp, Dot)>,
        now_ms: u64,
        deadline_ms: u64,
    ) -> Self {
        let mut write = Self {
            local_node,
            rules,
            object,
            lww_version,
            round: 0,
            stamp_to_beat: None,
            superseding_owners: Vec::new(),
            holders: Owners::new(),
            pending_owners: Owners::new(),
            stale_epoch_owners: Vec::new(),
            needs_rule_refresh: false,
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
        self.stale_epoch_owners.clear();
        let owners = owners_of(&self.rules);
        let holders = &self.holders;
        self.pending_owners = owners
            .into_iter()
            .filter(|owner| !holders.contains(owner))
            .collect();
        for owner in self
            .pending_owners
            .iter()
            .filter(|owner| **owner != self.local_node)
        {
            self.effects.push_back(WriteEffect::Send {
                to: *owner,
                object: Arc::clone(&self.object),
                round: self.round,
            });
        }
    }

    /// Handles an owner's response. This node is an owner too, and its response means that its
    /// journal has synced the write.
    pub fn handle(&mut self, sender: NodeId, input: Input, _now_ms: u64) {
        match input {
            Input::Stored { round, .. } if round != self.round => return,
            Input::Stored { lww_winner, .. } => {
                match self.owner_state(sender, lww_winner) {
                    OwnerState::HoldsWrite if !self.holders.contains(&sender) => {
                        self.holders.push(sender)
                    }
                    OwnerState::HoldsWrite => {}
                    OwnerState::Superseded(stamp) => {
                        self.stamp_to_beat = self.stamp_to_beat.max(Some(stamp));
                        self.superseding_owners.push(sender);
                    }
                    // The reported version is older than this write, so keep waiting for the owner.
                    OwnerState::Behind => return,
                }
                self.pending_owners
                    .retain(|pending_owner| *pending_owner != sender);
            }
            Input::StaleEpoch => {
                self.needs_rule_refresh = true;
                // The write is never resent once the client has been answered, so store a hint
                // instead.
                if self.has_responded {
                    self.give_up_on(sender);
                } else if self.pending_owners.contains(&sender) {
                    self.pending_owners
                        .retain(|pending_owner| *pending_owner != sender);
                    self.stale_epoch_owners.push(sender);
                }
            }
            Input::Refused => self.give_up_on(sender),
        }
        self.advance();
    }

    fn owner_state(&self, sender: NodeId, winner: Option<(Stamp, Dot)>) -> OwnerState {
        let Some(((stamp, dot), (winner_stamp, winner_dot))) = self.lww_version.zip(winner) else {
            return OwnerState::HoldsWrite;
        };
        // The response counts as an acknowledgement if the owner's winner is a later write. That is
        // certain in two cases:
        // - This node created the winner after this write.
        // - This write was reminted and still loses. Only a concurrent write can beat it then.
        let is_later_local_write =
            winner_dot.actor == dot.actor && winner_dot.counter > dot.counter;
        let is_later_write =
            is_later_local_write || self.round > 0 && (winner_stamp, winner_dot) > (stamp, dot);
        if sender == self.local_node
            || (winner_stamp, winner_dot) == (stamp, dot)
            || is_later_write
            || Mutant::LwwAcksLosingWrite.is_on()
        {
            OwnerState::HoldsWrite
        } else if (winner_stamp, winner_dot) > (stamp, dot) {
            OwnerState::Superseded(winner_stamp)
        } else {
            OwnerState::Behind
        }
    }

    /// Stops waiting for an owner, and stores a hint for it unless it is this node.
    fn give_up_on(&mut self, owner: NodeId) {
        if self.pending_owners.contains(&owner) {
            self.pending_owners
                .retain(|pending_owner| *pending_owner != owner);
            if owner != self.local_node {
                self.effects.push_back(WriteEffect::StoreHint { to: owner });
                if Mutant::CountAHint.is_on() {
                    self.holders.push(owner);
                }
            }
        }
    }

    fn advance(&mut self) {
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

        if std::mem::take(&mut self.needs_rule_refresh) {
            return self.effects.push_back(WriteEffect::RefreshRules);
        }
        // Give up when no owner can still acknowledge the write: none is pending, and none is
        // waiting for a resend under the new rules.
        if self.pending_owners.is_empty() && self.stale_epoch_owners.is_empty() {
            self.respond(Answer::Unknown {
                acked_by: self.holders.to_vec(),
            });
        }
    }

    fn respond(&mut self, answer: Answer) {
        self.has_responded = true;
        // The write will not be resent to these owners, so they need hints.
        for owner in std::mem::take(&mut self.stale_epoch_owners) {
            self.effects.push_back(WriteEffect::StoreHint { to: owner });
        }
        self.effects.push_back(WriteEffect::Answer(answer));
    }

    /// Sends the reminted write to all owners. Acknowledgements of the earlier version no longer
    /// count.
    pub fn resend(&mut self, object: Arc<Object>, lww_version: (Stamp, Dot), now_ms: u64) {
        self.object = object;
        self.lww_version = Some(lww_version);
        self.round += 1;
        self.stamp_to_beat = None;
        self.superseding_owners.clear();
        self.holders.clear();
        self.send(now_ms);
    }

    /// Restarts under the rules of a newer epoch. Discards the other owners' acknowledgements,
    /// because the epoch may have changed when one of them lost its disk.
    ///
    /// `object` must be the current local object. An object from an earlier epoch could bring back
    /// deleted values whose tombstones have since been purged (`proto::cluster::purge`).
    pub fn restart(&mut self, rules: Vec<Quorum>, object: Arc<Object>, now_ms: u64) {
        if self.has_responded {
            return;
        }
        self.object = object;
        self.rules = rules;
        self.needs_rule_refresh = false;
        let local_node = self.local_node;
        self.holders.retain(|owner| *owner == local_node);
        self.superseding_owners.clear();
        self.send(now_ms);
        self.advance();
    }

    /// Discards this node's acknowledgement, so that the write waits for another journal sync. Call
    /// this after recording the write in the bucket's change log, because that log entry must be
    /// durable too.
    pub fn discard_local_ack(&mut self) {
        let local_node = self.local_node;
        self.holders.retain(|owner| *owner != local_node);
    }

    /// The current round. Pass it in the [`Input::Stored`] that reports the local journal sync.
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
            Some(self.owner_deadline_ms())
        } else {
            Some(self.owner_deadline_ms().min(self.deadline_ms))
        }
    }

    fn owner_deadline_ms(&self) -> u64 {
        let timeout_ms = if self.has_responded {
            HINT_AFTER_MS
        } else {
            QUORUM_WAIT_MS
        };
        self.waiting_since_ms + timeout_ms
    }

    pub fn handle_timeout(&mut self, now_ms: u64) {
        if now_ms >= self.owner_deadline_ms() {
            for owner in self.pending_owners.clone() {
                // While the client is waiting, keep waiting for this node's own journal, until
                // `deadline_ms`.
                if owner != self.local_node || self.has_responded {
                    self.give_up_on(owner);
                    self.pending_owners
                        .retain(|pending_owner| *pending_owner != owner);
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
        self.advance();
    }

    /// Whether the client has been answered, and each owner either holds the write or has a hint
    /// stored for it.
    pub fn is_done(&self) -> bool {
        self.has_responded && self.pending_owners.is_empty() && self.effects.is_empty()
    }
}

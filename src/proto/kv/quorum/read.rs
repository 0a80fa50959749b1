//! The state machine of a quorum read. An *owner* is a node that stores the key. R and W are the
//! sizes of the read and write quorums.
//!
//! 1. The read requests the key's object from one owner, and a *digest* from the others. A digest
//!    is the causal context of an owner's copy: the set of writes that the copy has seen. With
//!    [`Fanout::Quorum`], only R owners are contacted, unless they disagree, refuse or are slow.
//! 2. If a digest shows further writes, the read fetches that owner's object and merges it.
//! 3. The read answers once R owners have responded and the value is *settled*. It settles a value
//!    by writing it back to the owners that lack it, and fails if that times out.
//! 4. After the answer, the read stays open for a while to update outdated owners (read repair).
//!
//! A value is settled when min(R, W) owners hold it. With W holders, it is as safe as an
//! acknowledged write. If R is less than W, reads are cheaper, but an unacknowledged value may
//! vanish after it was read.
//!
//! While the key moves to new owners, the value must be settled among both the old and the new
//! owners. A new owner counts towards R only after it has finished copying the partition.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::kv::bucket::Kind;
use crate::kv::causal::Context;
use crate::kv::object::Object;
use crate::kv::object::merge::merge;
use crate::kv::quorum::fanout::Fanout;
use crate::kv::quorum::{Owners, Quorum, owners_of};
use crate::mutant::Mutant;
use ringfort_base::id::NodeId;

#[cfg(test)]
mod tests;

/// How long the read waits for the object before it sends a hedged request to another owner. This
/// is a few times the latency of a healthy owner, so hedged requests are rare.
pub const HEDGE_DELAY_MS: u64 = 30;
/// How long a read stays open after its answer, to repair owners that respond late.
const REPAIR_WAIT_MS: u64 = 500;

/// An owner's response to a request of the read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// The causal context of the owner's object, or `None` if the owner has no object for the key.
    Digest(Option<Context>),
    Object(Option<Arc<Object>>),
    /// The owner has merged the write-back durably.
    WriteBackStored {
        /// The `round` of the [`ReadEffect::WriteBack`] that this input acknowledges.
        round: u32,
    },
    /// The owner rejected the request, because the partition's owners have changed since the read's
    /// epoch (ownership version). The read must restart with the quorum rules of the current epoch.
    StaleEpoch,
    /// The owner cannot answer, or is known to be down.
    Refused,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadEffect {
    RequestObject {
        to: NodeId,
    },
    RequestDigest {
        to: NodeId,
    },
    /// Send the merged object to the owner, which merges it into its own copy. Before the client is
    /// answered, a write-back settles the value. Afterwards, it serves as read repair.
    WriteBack {
        to: NodeId,
        object: Arc<Object>,
        /// Identifies the version of the merged object. The owner's response repeats this number.
        round: u32,
    },
    /// Start a new [`Read`], under the rules of the newer epoch.
    Restart,
    Answer(Answer),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The merged object with all concurrent values, or `None` if no responding owner has the key.
    Found(Option<Arc<Object>>),
    /// Too few owners answered in time.
    NoQuorum {
        response_count: usize,
        needed_count: usize,
    },
    /// The value could not be settled in time, or the owner that was passed to
    /// `Read::with_required_owner` is unavailable.
    NotSettled,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum OwnerState {
    Pending,
    Digest(Option<Context>),
    /// The owner has sent its object or has merged a write-back.
    Object(Option<Context>),
    /// The owner will not respond.
    Unavailable,
}

impl OwnerState {
    /// Whether this state carries less information than the same owner's `previous` state. That
    /// happens when responses arrive out of order.
    fn is_less_informative(&self, previous: &Self) -> bool {
        match (self, previous) {
            (Self::Unavailable, Self::Object(_)) => true,
            (
                Self::Digest(new_context) | Self::Object(new_context),
                Self::Object(Some(old_context)),
            ) => !new_context
                .as_ref()
                .is_some_and(|new_context| new_context.includes(old_context)),
            (Self::Digest(_), Self::Object(None)) => true,
            _ => false,
        }
    }
}

#[derive(Debug)]
struct Owner {
    id: NodeId,
    state: OwnerState,
    is_object_requested: bool,
    /// The context of the last write-back that was sent to this owner.
    write_back_context: Option<Context>,
}

/// The state of one quorum read, from its first requests to the end of read repair.
#[derive(Debug)]
pub struct Read {
    /// The kind of the key's bucket, which decides how objects are merged.
    kind: Kind,
    /// The read quorum: the owners that count towards R, and R itself.
    read_rule: Quorum,
    /// A value is settled when the owners that hold it satisfy all of these rules.
    settle_rules: Vec<Quorum>,
    owners: Vec<Owner>,
    /// If set, the read fails unless this owner responds.
    required_owner: Option<NodeId>,
    /// How many owners, from the start of `owners`, have been sent a request. `usize::MAX` for all.
    contacted_owner_count: usize,
    /// The result of merging all objects received so far.
    merged_object: Option<Arc<Object>>,
    /// How many times `merged_object` has changed. It identifies the version that a write-back
    /// carries.
    round: u32,
    hedge_at_ms: u64,
    deadline_ms: u64,
    /// Whether the read has emitted [`ReadEffect::Answer`] or [`ReadEffect::Restart`].
    has_responded: bool,
    /// When read repair ends. Set when the client is answered.
    repair_deadline_ms: u64,
    effects: VecDeque<ReadEffect>,
}

impl Read {
    /// Starts a read, which contacts the owners of `read_rule` in order. For `settle_rules`, pass
    /// the key's write quorum rules, each with its `needed_count` set to min(R, W).
    pub fn new(
        kind: Kind,
        read_rule: Quorum,
        settle_rules: Vec<Quorum>,
        fanout: Fanout,
        now_ms: u64,
        deadline_ms: u64,
    ) -> Self {
        let mut owner_ids = Owners::from(read_rule.owners.as_slice());
        for owner_id in owners_of(&settle_rules) {
            if !owner_ids.contains(&owner_id) {
                owner_ids.push(owner_id);
            }
        }

        let new_owner = |id| Owner {
            id,
            state: OwnerState::Pending,
            is_object_requested: false,
            write_back_context: None,
        };
        let mut read = Self {
            kind,
            read_rule,
            settle_rules,
            owners: owner_ids.into_iter().map(new_owner).collect(),
            required_owner: None,
            contacted_owner_count: 0,
            merged_object: None,
            round: 0,
            hedge_at_ms: now_ms + HEDGE_DELAY_MS,
            deadline_ms,
            has_responded: false,
            repair_deadline_ms: 0,
            effects: VecDeque::new(),
        };

        let _was_requested = read.request_object();
        read.request_digests(if fanout == Fanout::All {
            usize::MAX
        } else {
            read.read_rule.needed_count
        });
        read.advance(now_ms);
        read
    }

    /// Makes the read fail unless `owner` responds. `owner` must come first in the read rule.
    #[must_use]
    pub fn with_required_owner(self, owner: NodeId) -> Self {
        Self {
            required_owner: Some(owner),
            ..self
        }
    }

    /// Requests a digest from each of the first `owner_count` owners, unless it was already
    /// contacted.
    fn request_digests(&mut self, owner_count: usize) {
        for owner in self
            .owners
            .iter()
            .take(owner_count)
            .skip(self.contacted_owner_count)
            .filter(|owner| !owner.is_object_requested)
        {
            self.effects
                .push_back(ReadEffect::RequestDigest { to: owner.id });
        }
        self.contacted_owner_count = self.contacted_owner_count.max(owner_count);
    }

    /// Requests the object from the next owner. Returns false if no owner is left.
    fn request_object(&mut self) -> bool {
        let next_owner = self.owners.iter_mut().find(|owner| {
            let is_available = matches!(owner.state, OwnerState::Pending | OwnerState::Digest(_));
            is_available && !owner.is_object_requested && self.read_rule.owners.contains(&owner.id)
        });
        let Some(owner) = next_owner else {
            return false;
        };
        owner.is_object_requested = true;
        self.effects
            .push_back(ReadEffect::RequestObject { to: owner.id });
        true
    }

    pub fn handle(&mut self, sender: NodeId, input: Input, now_ms: u64) {
        let Some(owner_index) = self.owners.iter().position(|owner| owner.id == sender) else {
            return;
        };

        let state = match input {
            Input::Digest(context) => OwnerState::Digest(context),
            Input::Object(object) => {
                let context = object.as_ref().map(|object| object.context.clone());
                self.merge_object(object);
                OwnerState::Object(context)
            }
            // Ignore the acknowledgement of an earlier write-back, which carried an older version
            // of the merged object.
            Input::WriteBackStored { round } if round != self.round => return,
            Input::WriteBackStored { .. } => OwnerState::Object(
                self.owners
                    .get(owner_index)
                    .and_then(|owner| owner.write_back_context.clone()),
            ),
            Input::StaleEpoch if self.has_responded => OwnerState::Unavailable,
            Input::StaleEpoch => {
                self.has_responded = true;
                self.effects.clear();
                return self.effects.push_back(ReadEffect::Restart);
            }
            Input::Refused => {
                if !self.has_responded {
                    self.request_digests(usize::MAX);
                }
                OwnerState::Unavailable
            }
        };
        if let Some(owner) = self.owners.get_mut(owner_index) {
            // Responses may arrive out of order. An older response must not overwrite a newer one.
            if !state.is_less_informative(&owner.state) {
                owner.state = state;
            }
        }
        self.advance(now_ms);
    }

    fn merge_object(&mut self, object: Option<Arc<Object>>) {
        let Some(object) = object else { return };
        let new_merged = match &self.merged_object {
            None => object,
            Some(merged) if merged.context.includes(&object.context) => return,
            Some(merged) => Arc::new(merge(merged, &object, self.kind)),
        };
        self.merged_object = Some(new_merged);
        self.round += 1;
    }

    /// The owners in the read rule that have answered.
    fn responders(&self) -> impl Iterator<Item = &Owner> {
        let is_responder =
            |owner: &&Owner| matches!(owner.state, OwnerState::Digest(_) | OwnerState::Object(_));
        self.owners
            .iter()
            .filter(is_responder)
            .filter(|owner| self.read_rule.owners.contains(&owner.id))
    }

    /// Responds to the client if possible, and otherwise sends the requests that are still needed.
    fn advance(&mut self, now_ms: u64) {
        if self.has_responded {
            return self.repair();
        }

        let needed_count = self
            .read_rule
            .needed_count
            .saturating_sub(usize::from(Mutant::ReadAtRMinusOne.is_on()));
        let response_count = self.responders().count();
        match self
            .owners
            .iter()
            .find(|owner| Some(owner.id) == self.required_owner)
            .map(|owner| &owner.state)
        {
            Some(OwnerState::Pending) => return,
            Some(OwnerState::Unavailable) => return self.respond(Answer::NotSettled, now_ms),
            Some(_) if Mutant::NotifyBeforeQuorum.is_on() => {
                return self.respond(Answer::Found(self.merged_object.clone()), now_ms);
            }
            Some(_) | None => {}
        }

        if response_count < needed_count {
            let pending_owners = self
                .owners
                .iter()
                .filter(|owner| owner.state == OwnerState::Pending);
            let pending_count = pending_owners
                .filter(|owner| self.read_rule.owners.contains(&owner.id))
                .count();
            if response_count + pending_count < needed_count {
                self.respond(
                    Answer::NoQuorum {
                        response_count,
                        needed_count,
                    },
                    now_ms,
                );
            }
            return;
        }

        if self.request_missing_objects() {
            return self.request_digests(usize::MAX);
        }
        let holders = self.holders();
        if Mutant::NoWriteBack.is_on()
            || self
                .settle_rules
                .iter()
                .all(|rule| rule.is_met(&holders, 0))
        {
            self.respond(Answer::Found(self.merged_object.clone()), now_ms);
            return self.repair();
        }

        self.request_digests(usize::MAX);
        let unavailable_owners: Vec<_> = self
            .owners
            .iter()
            .filter(|owner| owner.state == OwnerState::Unavailable)
            .map(|owner| owner.id)
            .collect();
        if !self
            .settle_rules
            .iter()
            .all(|rule| rule.can_be_met(&unavailable_owners))
        {
            return self.respond(Answer::NotSettled, now_ms);
        }
        self.write_back(|_| true);
    }

    /// Requests the object of each owner whose digest covers writes that are not merged yet.
    /// Returns whether there is such an owner.
    fn request_missing_objects(&mut self) -> bool {
        let empty_context = Context::new();
        let merged_context = self
            .merged_object
            .as_ref()
            .map_or(&empty_context, |object| &object.context);
        let mut has_missing_writes = false;
        for owner in self
            .owners
            .iter_mut()
            .filter(|owner| self.read_rule.owners.contains(&owner.id))
        {
            if let OwnerState::Digest(Some(context)) = &owner.state
                && !merged_context.includes(context)
            {
                has_missing_writes = true;
                if !owner.is_object_requested {
                    owner.is_object_requested = true;
                    self.effects
                        .push_back(ReadEffect::RequestObject { to: owner.id });
                }
            }
        }
        has_missing_writes
    }

    /// The owners that hold every write in the merged object.
    fn holders(&self) -> Owners {
        let Some(merged) = &self.merged_object else {
            return self.owners.iter().map(|owner| owner.id).collect();
        };

        let holds_all_writes = |owner: &&Owner| match &owner.state {
            OwnerState::Digest(Some(context)) | OwnerState::Object(Some(context)) => {
                context.includes(&merged.context)
            }
            OwnerState::Digest(None)
            | OwnerState::Object(None)
            | OwnerState::Pending
            | OwnerState::Unavailable => false,
        };

        self.owners
            .iter()
            .filter(holds_all_writes)
            .map(|owner| owner.id)
            .collect()
    }

    /// Sends the merged object to each owner that `is_target` selects. Skips owners that are
    /// unavailable, already hold the object, or were already sent it.
    fn write_back(&mut self, is_target: impl Fn(&Owner) -> bool) {
        let holders = self.holders();
        let Some(merged) = &self.merged_object else {
            return;
        };
        for owner in &mut self.owners {
            let is_already_sent = owner.write_back_context.as_ref() == Some(&merged.context);
            if !is_already_sent
                && owner.state != OwnerState::Unavailable
                && !holders.contains(&owner.id)
                && is_target(owner)
            {
                owner.write_back_context = Some(merged.context.clone());
                self.effects.push_back(ReadEffect::WriteBack {
                    to: owner.id,
                    object: Arc::clone(merged),
                    round: self.round,
                });
            }
        }
    }

    /// Read repair: updates the owners that have responded with an outdated copy.
    fn repair(&mut self) {
        self.write_back(|owner| {
            matches!(owner.state, OwnerState::Digest(_) | OwnerState::Object(_))
        });
    }

    fn respond(&mut self, answer: Answer, now_ms: u64) {
        self.has_responded = true;
        self.repair_deadline_ms = now_ms + REPAIR_WAIT_MS;
        self.effects.push_back(ReadEffect::Answer(answer));
    }

    pub fn poll_effect(&mut self) -> Option<ReadEffect> {
        self.effects.pop_front()
    }

    pub fn poll_timeout(&self) -> Option<u64> {
        if self.is_done() {
            return None;
        }
        if self.has_responded {
            Some(self.repair_deadline_ms)
        } else {
            Some(self.deadline_ms.min(self.hedge_at_ms))
        }
    }

    pub fn handle_timeout(&mut self, now_ms: u64) {
        if !self.has_responded && now_ms >= self.hedge_at_ms {
            let has_object = self
                .responders()
                .any(|owner| matches!(owner.state, OwnerState::Object(_)));
            let has_hedged = now_ms < self.deadline_ms && !has_object && self.request_object();
            self.hedge_at_ms = if has_hedged {
                now_ms + HEDGE_DELAY_MS
            } else {
                u64::MAX
            };
            self.request_digests(usize::MAX);
        }

        if !self.has_responded && now_ms >= self.deadline_ms {
            let response_count = self.responders().count();
            let needed_count = self.read_rule.needed_count;
            let failure = if response_count < needed_count {
                Answer::NoQuorum {
                    response_count,
                    needed_count,
                }
            } else {
                Answer::NotSettled
            };
            self.respond(failure, now_ms);
        }

        if self.has_responded && now_ms >= self.repair_deadline_ms {
            for owner in self
                .owners
                .iter_mut()
                .filter(|owner| owner.state == OwnerState::Pending)
            {
                owner.state = OwnerState::Unavailable;
            }
        }
    }

    pub fn is_done(&self) -> bool {
        self.has_responded
            && self.effects.is_empty()
            && self
                .owners
                .iter()
                .take(self.contacted_owner_count)
                .all(|owner| owner.state != OwnerState::Pending)
    }
}

//! A quorum read asks one owner (replica) for the object, and the other owners for a *digest*: the
//! causal context of their copy, which is the set of writes that it has seen. If the contexts
//! differ, it fetches and merges the missing objects. It answers once R fully synced owners have
//! responded and the value is *settled*, so that no later read can miss it. It first writes an
//! unsettled value back to the owners that lack it, and fails if that takes too long. So a value
//! that was read once cannot vanish, even while owners change.
//!
//! R and W are the read and write quorums. A value is settled when W owners hold it under every
//! quorum rule that may have governed its write, as if that write had been acknowledged. (While
//! owners change, the old and the new owners each have a rule.) Every later read and every new
//! owner then contacts at least one of those owners. If R is less than W, R owners suffice to
//! settle a value. That keeps reads cheap, but then only acknowledged values are guaranteed not to
//! vanish.
//!
//! Read repair follows the answer: the read stays open for a while and updates the owners that are
//! behind. With [`Fanout::Quorum`] it asks only R owners, as long as those agree in time.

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

/// How long the read waits for the object before it also asks another owner for it (a hedged
/// request). This is a few times the latency of a healthy owner, so that hedges are rare.
pub const HEDGE_MS: u64 = 30;
/// How long a read stays open after its answer, to repair owners that respond late.
const REPAIR_WAIT_MS: u64 = 500;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// The context of the owner's object; `None` if it has none.
    Digest(Option<Context>),
    Object(Option<Arc<Object>>),
    /// The owner has merged the write-back durably.
    WriteBackStored {
        /// The round of the [`ReadEffect::WriteBack`].
        round: u32,
    },
    /// The owner did nothing, because the read has an outdated epoch (the version of the
    /// partition's ownership). The read must restart under the newer rules.
    StaleEpoch,
    /// The owner cannot answer, or is known to be down.
    Refused,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadEffect {
    AskObject {
        to: NodeId,
    },
    AskDigest {
        to: NodeId,
    },
    /// Asks the owner to merge the object. Before the client has its answer, this settles the
    /// value. Afterwards it is read repair.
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
    /// All concurrent values, with their context.
    Found(Option<Arc<Object>>),
    /// Too few owners answered in time.
    NoQuorum { answered: usize, need: usize },
    /// The value was read but could not be settled in time.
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
    /// Whether this state covers fewer writes than `previous`, which the same owner reported
    /// earlier.
    fn reports_less_than(&self, previous: &Self) -> bool {
        match (self, previous) {
            (Self::Unavailable, Self::Object(_)) => true,
            (Self::Digest(new) | Self::Object(new), Self::Object(Some(old))) => {
                !new.as_ref().is_some_and(|new| new.includes(old))
            }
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
    kind: Kind,
    read_rule: Quorum,
    /// The write rules that must all be met for a value to be settled.
    settle_rules: Vec<Quorum>,
    owners: Vec<Owner>,
    /// The answer must include this owner's copy.
    required_owner: Option<NodeId>,
    /// The number of owners, from the start of `owners`, that have been sent a request.
    owners_requested: usize,
    /// The merge of all objects so far.
    merged: Option<Arc<Object>>,
    /// How often `merged` has changed. It identifies the version that a write-back carries.
    round: u32,
    hedge_at_ms: u64,
    deadline_ms: u64,
    /// Whether the client has its answer, or the read has asked to be restarted.
    has_responded: bool,
    /// When the read closes, once it has answered.
    open_until_ms: u64,
    effects: VecDeque<ReadEffect>,
}

impl Read {
    /// The owners of `read_rule` are asked in order. `settle_rules` holds the key's write rules,
    /// each with the number of owners that settles a value: the smaller of R and W.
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
            owners_requested: 0,
            merged: None,
            round: 0,
            hedge_at_ms: now_ms + HEDGE_MS,
            deadline_ms,
            has_responded: false,
            open_until_ms: 0,
            effects: VecDeque::new(),
        };

        let _was_requested = read.request_object();
        read.request_digests(if fanout == Fanout::All {
            usize::MAX
        } else {
            read.read_rule.needed_count
        });
        read.decide(now_ms);
        read
    }

    /// Makes the read fail unless it includes this owner's copy. The owner must be the first owner
    /// of the read.
    #[must_use]
    pub fn requiring_owner(self, owner: NodeId) -> Self {
        Self {
            required_owner: Some(owner),
            ..self
        }
    }

    /// Requests a digest from each of the first `count` owners that has no request yet.
    fn request_digests(&mut self, count: usize) {
        for owner in self
            .owners
            .iter()
            .take(count)
            .skip(self.owners_requested)
            .filter(|owner| !owner.is_object_requested)
        {
            self.effects
                .push_back(ReadEffect::AskDigest { to: owner.id });
        }
        self.owners_requested = self.owners_requested.max(count);
    }

    /// Requests the object from the next owner. Returns false if no owner is left.
    fn request_object(&mut self) -> bool {
        let next = self.owners.iter_mut().find(|owner| {
            let is_available = matches!(owner.state, OwnerState::Pending | OwnerState::Digest(_));
            is_available && !owner.is_object_requested && self.read_rule.owners.contains(&owner.id)
        });
        let Some(owner) = next else { return false };
        owner.is_object_requested = true;
        self.effects
            .push_back(ReadEffect::AskObject { to: owner.id });
        true
    }

    pub fn handle(&mut self, from: NodeId, input: Input, now_ms: u64) {
        let Some(index) = self.owners.iter().position(|owner| owner.id == from) else {
            return;
        };

        let state = match input {
            Input::Digest(context) => OwnerState::Digest(context),
            Input::Object(object) => {
                let context = object.as_ref().map(|object| object.context.clone());
                self.merge_object(object);
                OwnerState::Object(context)
            }
            // An ack of an earlier write-back does not cover the current merge.
            Input::WriteBackStored { round } if round != self.round => return,
            Input::WriteBackStored { .. } => OwnerState::Object(
                self.owners
                    .get(index)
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
        if let Some(owner) = self.owners.get_mut(index) {
            // An owner still holds what it has reported, even if an older response arrives later.
            if !state.reports_less_than(&owner.state) {
                owner.state = state;
            }
        }
        self.decide(now_ms);
    }

    fn merge_object(&mut self, object: Option<Arc<Object>>) {
        let Some(object) = object else { return };
        let new_merged = match &self.merged {
            None => object,
            Some(merged) if merged.context.includes(&object.context) => return,
            Some(merged) => Arc::new(merge(merged, &object, self.kind)),
        };
        self.merged = Some(new_merged);
        self.round += 1;
    }

    /// The owners in the read rule that have answered.
    fn responders(&self) -> impl Iterator<Item = &Owner> {
        let has_responded =
            |owner: &&Owner| matches!(owner.state, OwnerState::Digest(_) | OwnerState::Object(_));
        self.owners
            .iter()
            .filter(has_responded)
            .filter(|owner| self.read_rule.owners.contains(&owner.id))
    }

    /// Responds to the client if possible, and otherwise sends the requests that are still needed.
    fn decide(&mut self, now_ms: u64) {
        if self.has_responded {
            return self.repair();
        }

        let need = self
            .read_rule
            .needed_count
            .saturating_sub(usize::from(Mutant::ReadAtRMinusOne.is_on()));
        let answered = self.responders().count();
        match self
            .owners
            .iter()
            .find(|owner| Some(owner.id) == self.required_owner)
            .map(|owner| &owner.state)
        {
            Some(OwnerState::Pending) => return,
            Some(OwnerState::Unavailable) => return self.respond(Answer::NotSettled, now_ms),
            Some(_) if Mutant::AnnounceBeforeItIsSettled.is_on() => {
                return self.respond(Answer::Found(self.merged.clone()), now_ms);
            }
            Some(_) | None => {}
        }

        if answered < need {
            let pending = self
                .owners
                .iter()
                .filter(|owner| owner.state == OwnerState::Pending);
            let pending = pending
                .filter(|owner| self.read_rule.owners.contains(&owner.id))
                .count();
            if answered + pending < need {
                self.respond(Answer::NoQuorum { answered, need }, now_ms);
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
            self.respond(Answer::Found(self.merged.clone()), now_ms);
            return self.repair();
        }

        self.request_digests(usize::MAX);
        let unavailable: Vec<_> = self
            .owners
            .iter()
            .filter(|owner| owner.state == OwnerState::Unavailable)
            .map(|owner| owner.id)
            .collect();
        if !self
            .settle_rules
            .iter()
            .all(|rule| rule.can_be_met(&unavailable))
        {
            return self.respond(Answer::NotSettled, now_ms);
        }
        self.write_back(|_| true);
    }

    /// Requests the object of each owner whose digest covers writes that are not merged yet.
    /// Returns whether there is such an owner.
    fn request_missing_objects(&mut self) -> bool {
        let empty = Context::new();
        let merged = self
            .merged
            .as_ref()
            .map_or(&empty, |merged| &merged.context);
        let mut is_missing = false;
        for owner in self
            .owners
            .iter_mut()
            .filter(|owner| self.read_rule.owners.contains(&owner.id))
        {
            if let OwnerState::Digest(Some(context)) = &owner.state
                && !merged.includes(context)
            {
                is_missing = true;
                if !owner.is_object_requested {
                    owner.is_object_requested = true;
                    self.effects
                        .push_back(ReadEffect::AskObject { to: owner.id });
                }
            }
        }
        is_missing
    }

    /// The owners that hold every write in the merged object.
    fn holders(&self) -> Owners {
        let Some(merged) = &self.merged else {
            return self.owners.iter().map(|owner| owner.id).collect();
        };

        let holds = |owner: &&Owner| match &owner.state {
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
            .filter(holds)
            .map(|owner| owner.id)
            .collect()
    }

    /// Sends the merged object to each selected owner that lacks it and has not been sent it yet.
    fn write_back(&mut self, is_target: impl Fn(&Owner) -> bool) {
        let holders = self.holders();
        let Some(merged) = &self.merged else { return };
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
        self.open_until_ms = now_ms + REPAIR_WAIT_MS;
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
            Some(self.open_until_ms)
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
                now_ms + HEDGE_MS
            } else {
                u64::MAX
            };
            self.request_digests(usize::MAX);
        }

        if !self.has_responded && now_ms >= self.deadline_ms {
            let answered = self.responders().count();
            let need = self.read_rule.needed_count;
            let failure = if answered < need {
                Answer::NoQuorum { answered, need }
            } else {
                Answer::NotSettled
            };
            self.respond(failure, now_ms);
        }

        if self.has_responded && now_ms >= self.open_until_ms {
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
                .take(self.owners_requested)
                .all(|owner| owner.state != OwnerState::Pending)
    }
}

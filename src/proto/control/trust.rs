//! Records each member's public key, and the replacement of the cluster's certificate authority
//! (ADR 41). No private key enters this state.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::applied::Applied;
use crate::control::State;
use crate::refusal::{Reason, Refused};
use ringfort_base::codec;
use ringfort_base::id::NodeId;

#[cfg(test)]
mod tests;

/// The most vouchers that a node presents. It needs more than one only for a peer that has also
/// missed the admission of the node that admitted it.
pub const VOUCHERS_MAX: usize = 8;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trust {
    /// The public key of each node. A pin never changes.
    pub pins: BTreeMap<NodeId, Vec<u8>>,
    /// Set once all members are pinned. From then on the authority's signature alone admits nobody.
    pub is_enforced: bool,
    /// The latest replacement of the authority, which may be finished.
    pub replacement: Option<Replacement>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    /// SHA-256 of the new authority's certificate.
    pub authority: [u8; 32],
    pub step: TrustStep,
    /// The members that have made the step durable.
    pub done: BTreeSet<NodeId>,
}

/// A step in the replacement of the authority. It is stored, so variants are appended, never
/// reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrustStep {
    /// Each member receives the new authority, and trusts both.
    Prepare,
    /// Each member presents certificates of the new authority.
    Switch,
    /// Each member stops trusting the old authority.
    Finish,
    /// Each member forgets the new authority.
    Cancel,
}

/// Stored in the control journal: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrustCommand {
    /// Only the node itself sends this.
    Pin { node: NodeId, key: Vec<u8> },
    Begin {
        authority: [u8; 32],
        step: TrustStep,
    },
    /// Only the node itself sends this.
    Done {
        node: NodeId,
        authority: [u8; 32],
        step: TrustStep,
    },
}

/// A certificate in which the member that admitted a node has signed that node's key with its own.
pub trait Voucher {
    fn subject(&self) -> (NodeId, &[u8]);
    fn is_signed_by(&self, key: &[u8]) -> bool;
}

impl TrustStep {
    pub const ALL: [Self; 4] = [Self::Prepare, Self::Switch, Self::Finish, Self::Cancel];

    pub fn name(self) -> &'static str {
        match self {
            Self::Prepare => "prepare",
            Self::Switch => "switch",
            Self::Finish => "finish",
            Self::Cancel => "cancel",
        }
    }

    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|step| step.name() == name)
    }

    pub fn is_last(self) -> bool {
        matches!(self, Self::Finish | Self::Cancel)
    }
}

impl TrustCommand {
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Pin { node, .. } => format!("pins the key of machine {node}"),
            Self::Done { node, step, .. } => {
                format!("reports `ca {}` of machine {node}", step.name())
            }
            Self::Begin { authority, step } => {
                format!(
                    "runs `ca {}` for the new certificate authority {:.16}",
                    step.name(),
                    codec::hex(authority)
                )
            }
        }
    }
}

impl State {
    /// Whether a peer that has proved this key is that node. The transport refuses a removed one by
    /// itself. `vouchers` begin with the peer's own, and go on with those of its admitters.
    pub fn is_key_of(&self, node: NodeId, key: &[u8], vouchers: &[impl Voucher]) -> bool {
        let Trust {
            pins, is_enforced, ..
        } = &*self.sections.trust;
        if let Some(pin) = pins.get(&node) {
            return pin == key;
        }
        if !is_enforced {
            return true;
        }

        let mut previous = None;
        for voucher in vouchers.iter().take(VOUCHERS_MAX) {
            let (subject, subject_key) = voucher.subject();
            let is_linked = match previous.replace(voucher) {
                None => (subject, subject_key) == (node, key),
                Some(previous) => {
                    !self.is_gone(subject)
                        && !pins.contains_key(&subject)
                        && previous.is_signed_by(subject_key)
                }
            };
            if !is_linked {
                return false;
            }

            if pins
                .iter()
                .any(|(member, pin)| self.member(*member).is_some() && voucher.is_signed_by(pin))
            {
                return true;
            }
        }
        false
    }

    fn names_of_members(&self, is_included: impl Fn(&NodeId) -> bool) -> Vec<String> {
        self.current_members()
            .filter(|(node, _)| is_included(node))
            .map(|(_, member)| member.name.clone())
            .collect()
    }

    pub fn unpinned(&self) -> Vec<String> {
        self.names_of_members(|node| !self.sections.trust.pins.contains_key(node))
    }

    /// The members that have yet to do the last step of a replacement.
    pub fn behind_in_replacement(&self) -> Vec<String> {
        self.names_of_members(|node| {
            self.sections
                .trust
                .replacement
                .as_ref()
                .is_some_and(|replacement| !replacement.done.contains(node))
        })
    }

    /// Whether this node must send [`TrustCommand::Pin`]. It does so again if the last unpinned
    /// member was removed.
    pub fn needs_pin_of(&self, node: NodeId) -> bool {
        let trust = &self.sections.trust;
        self.member(node).is_some()
            && (!trust.pins.contains_key(&node) || !trust.is_enforced && self.unpinned().is_empty())
    }

    /// Whether a node with this authority may pass it on to a new machine.
    pub fn may_admit_with(&self, authority: [u8; 32]) -> bool {
        self.sections
            .trust
            .replacement
            .as_ref()
            .is_none_or(|replacement| {
                replacement.step != TrustStep::Switch || replacement.authority == authority
            })
    }

    /// Whether this step may begin, or has begun.
    pub fn check_step(&self, step: TrustStep) -> Result<(), Refused> {
        let refuse = |why: &str| Err(Reason::Conflict.because(why));
        let last = self
            .sections
            .trust
            .replacement
            .as_ref()
            .map(|replacement| replacement.step);
        let (behind, what) = match (last, step) {
            _ if last == Some(step) => return Ok(()),
            (Some(TrustStep::Prepare), TrustStep::Cancel) => return Ok(()),
            // The new authority's key must reach only machines whose own key is pinned.
            (_, TrustStep::Prepare)
                if !self.sections.trust.is_enforced && !self.unpinned().is_empty() =>
            {
                (self.unpinned(), "pin its key")
            }
            (None | Some(TrustStep::Finish | TrustStep::Cancel), TrustStep::Prepare)
            | (Some(TrustStep::Prepare), TrustStep::Switch)
            | (Some(TrustStep::Switch), TrustStep::Finish) => {
                (self.behind_in_replacement(), "do the previous step")
            }
            (Some(TrustStep::Prepare), _) => {
                return refuse(
                    "the machines still use the old authority; run `ringfort ca switch` first",
                );
            }
            (Some(TrustStep::Switch), _) => {
                return refuse(
                    "the machines use the new authority already; run `ringfort ca finish`",
                );
            }
            (None | Some(TrustStep::Finish | TrustStep::Cancel), _) => {
                return refuse("no replacement is open; `ringfort ca prepare` begins one");
            }
        };

        match behind.first() {
            Some(name) => refuse(&format!(
                "{name} has yet to {what}; start or remove it if it is down"
            )),
            None => Ok(()),
        }
    }

    pub(super) fn apply_to_trust(&mut self, command: TrustCommand) -> Result<Applied, Refused> {
        match command {
            TrustCommand::Pin { node, key } => {
                self.member_mut(node)?;
                let pin = self
                    .sections
                    .trust
                    .pins
                    .entry(node)
                    .or_insert_with(|| key.clone());
                if *pin != key {
                    return Err(Reason::Conflict.because(format!("machine {node} has another key")));
                }

                self.sections
                    .trust
                    .pins
                    .retain(|node, _| self.members.contains_key(node));
                self.sections.trust.is_enforced |= self.unpinned().is_empty();
                Ok(Applied::Changed)
            }
            TrustCommand::Begin { authority, step } => self.begin_step(authority, step),
            TrustCommand::Done {
                node,
                authority,
                step,
            } => {
                let open = self
                    .sections
                    .trust
                    .replacement
                    .as_mut()
                    .filter(|replacement| {
                        (replacement.authority, replacement.step) == (authority, step)
                    });
                let is_new = open.is_some_and(|replacement| replacement.done.insert(node));
                Ok(Applied::changed_if(is_new))
            }
        }
    }

    fn begin_step(&mut self, authority: [u8; 32], step: TrustStep) -> Result<Applied, Refused> {
        self.check_step(step)?;
        match &self.sections.trust.replacement {
            Some(last) if last.step == step => return Ok(Applied::Unchanged),
            Some(last) if (last.authority == authority) == (step == TrustStep::Prepare) => {
                return Err(Reason::Conflict
                    .because("another replacement came in between; see `ringfort ca status`"));
            }
            Some(_) | None => {}
        }

        if step == TrustStep::Switch {
            // Unused invites name the old authority, so they can no longer admit a node.
            self.invites.retain(|_, invite| invite.used_by.is_some());
        }

        self.sections.trust.is_enforced = true;
        self.sections.trust.replacement = Some(Replacement {
            authority,
            step,
            done: BTreeSet::new(),
        });
        Ok(Applied::Changed)
    }
}

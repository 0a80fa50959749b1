//! Records (pins) each member's public key, and tracks the replacement of the cluster's certificate
//! authority (docs/internals/adr/0041-pins-and-site-services.md). No private key enters this state.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::applied::Applied;
use crate::control::State;
use crate::refusal::{Reason, Refused};
use ringfort_base::codec;
use ringfort_base::id::NodeId;

#[cfg(test)]
mod tests;

/// The maximum number of certificates in the [`Voucher`] chain that a node presents to a peer. The
/// chain must end with a voucher signed by a key that the peer has pinned. One voucher is enough if
/// the peer has pinned the key of the member that admitted the node.
pub const VOUCHERS_MAX: usize = 8;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trust {
    /// The pinned public key of each node. A pinned key never changes.
    pub pinned_keys: BTreeMap<NodeId, Vec<u8>>,
    /// Set once all members' keys are pinned. From then on, a certificate from the authority is no
    /// longer enough to authenticate a peer.
    pub is_enforced: bool,
    /// The latest replacement of the certificate authority, whether in progress or ended.
    pub replacement: Option<AuthorityReplacement>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityReplacement {
    /// SHA-256 of the new authority's certificate.
    pub authority_hash: [u8; 32],
    pub step: TrustStep,
    /// The members that have completed `step` and synced the result to disk.
    pub completed_by: BTreeSet<NodeId>,
}

/// A step in the replacement of the certificate authority. This type is stored, so variants are
/// appended, never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrustStep {
    /// Each member receives the new authority's certificate and private key, and trusts both the
    /// old and the new authority.
    Prepare,
    /// Each member presents certificates signed by the new authority.
    Switch,
    /// Each member stops trusting the old authority.
    Finish,
    /// Each member discards the new authority, and keeps the old one.
    Cancel,
}

/// A change of the pinned keys or of the certificate authority. Commands are stored in the Raft
/// log, so variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrustCommand {
    /// Pins a node's public key. Only the node itself sends this.
    Pin { node: NodeId, key: Vec<u8> },
    /// Begins a step in the replacement of the authority. `authority_hash` is the SHA-256 of the
    /// new authority's certificate.
    BeginStep {
        authority_hash: [u8; 32],
        step: TrustStep,
    },
    /// Reports that a node has completed a step. Only the node itself sends this.
    StepDone {
        node: NodeId,
        authority_hash: [u8; 32],
        step: TrustStep,
    },
}

/// A certificate for a node's public key, signed by the member that admitted the node. It
/// authenticates the node to peers that have not pinned its key yet.
pub trait Voucher {
    /// The node that the voucher is for, and that node's public key.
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

    pub fn is_terminal(self) -> bool {
        matches!(self, Self::Finish | Self::Cancel)
    }
}

impl TrustCommand {
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Pin { node, .. } => format!("pins the key of machine {node}"),
            Self::StepDone { node, step, .. } => {
                format!("reports `ca {}` of machine {node}", step.name())
            }
            Self::BeginStep {
                authority_hash,
                step,
            } => {
                format!(
                    "runs `ca {}` for the new certificate authority {:.16}",
                    step.name(),
                    codec::hex(authority_hash)
                )
            }
        }
    }
}

impl State {
    /// Whether `key` belongs to `node`. If the node has no pinned key, any key is accepted until
    /// `is_enforced` is set. From then on, `vouchers` must be a chain that starts with the node's
    /// own voucher and ends with one signed by a member's pinned key.
    ///
    /// The peer must already have proved that it holds the private key. Removed nodes are rejected
    /// by the transport, not here.
    pub fn is_key_of(&self, node: NodeId, key: &[u8], vouchers: &[impl Voucher]) -> bool {
        let Trust {
            pinned_keys,
            is_enforced,
            ..
        } = &*self.sections.trust;
        if let Some(pinned_key) = pinned_keys.get(&node) {
            return pinned_key == key;
        }
        if !is_enforced {
            return true;
        }

        let mut previous_voucher = None;
        for voucher in vouchers.iter().take(VOUCHERS_MAX) {
            let (subject, subject_key) = voucher.subject();
            let continues_chain = match previous_voucher.replace(voucher) {
                None => (subject, subject_key) == (node, key),
                Some(previous_voucher) => {
                    !self.was_removed(subject)
                        && !pinned_keys.contains_key(&subject)
                        && previous_voucher.is_signed_by(subject_key)
                }
            };
            if !continues_chain {
                return false;
            }

            if pinned_keys.iter().any(|(member, pinned_key)| {
                self.member(*member).is_some() && voucher.is_signed_by(pinned_key)
            }) {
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

    pub fn unpinned_member_names(&self) -> Vec<String> {
        self.names_of_members(|node| !self.sections.trust.pinned_keys.contains_key(node))
    }

    /// The names of the members that have not completed the current step of the authority's
    /// replacement.
    pub fn members_with_pending_ca_step(&self) -> Vec<String> {
        self.names_of_members(|node| {
            self.sections
                .trust
                .replacement
                .as_ref()
                .is_some_and(|replacement| !replacement.completed_by.contains(node))
        })
    }

    /// Whether the member `node` must send [`TrustCommand::Pin`], for one of two reasons:
    /// - Its key is not pinned yet.
    /// - All members are pinned, but `is_enforced` is unset. This happens when the last unpinned
    ///   member is removed, because a removal does not set the flag.
    pub fn must_pin_key(&self, node: NodeId) -> bool {
        let trust = &self.sections.trust;
        self.member(node).is_some()
            && (!trust.pinned_keys.contains_key(&node)
                || !trust.is_enforced && self.unpinned_member_names().is_empty())
    }

    /// Whether a member that uses the authority `authority_hash` may admit a node. During
    /// [`TrustStep::Switch`], only members with the new authority may, because a node receives its
    /// authority from the member that admits it.
    pub fn may_admit_with_authority(&self, authority_hash: [u8; 32]) -> bool {
        self.sections
            .trust
            .replacement
            .as_ref()
            .is_none_or(|replacement| {
                replacement.step != TrustStep::Switch
                    || replacement.authority_hash == authority_hash
            })
    }

    /// Fails unless `step` may begin now or is the current step.
    pub fn check_may_begin_ca_step(&self, step: TrustStep) -> Result<(), Refused> {
        let refuse = |explanation: &str| Err(Reason::Conflict.because(explanation));
        let current_step = self
            .sections
            .trust
            .replacement
            .as_ref()
            .map(|replacement| replacement.step);
        let (lagging_members, pending_action) = match (current_step, step) {
            _ if current_step == Some(step) => return Ok(()),
            (Some(TrustStep::Prepare), TrustStep::Cancel) => return Ok(()),
            // The new authority's private key may be sent only to members with a pinned key.
            (_, TrustStep::Prepare)
                if !self.sections.trust.is_enforced && !self.unpinned_member_names().is_empty() =>
            {
                (self.unpinned_member_names(), "pin its key")
            }
            (None | Some(TrustStep::Finish | TrustStep::Cancel), TrustStep::Prepare)
            | (Some(TrustStep::Prepare), TrustStep::Switch)
            | (Some(TrustStep::Switch), TrustStep::Finish) => {
                (self.members_with_pending_ca_step(), "do the previous step")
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

        match lagging_members.first() {
            Some(name) => refuse(&format!(
                "{name} has yet to {pending_action}; start or remove it if it is down"
            )),
            None => Ok(()),
        }
    }

    pub(super) fn apply_to_trust(&mut self, command: TrustCommand) -> Result<Applied, Refused> {
        match command {
            TrustCommand::Pin { node, key } => {
                self.member_mut(node)?;
                let pinned_key = self
                    .sections
                    .trust
                    .pinned_keys
                    .entry(node)
                    .or_insert_with(|| key.clone());
                if *pinned_key != key {
                    return Err(Reason::Conflict.because(format!("machine {node} has another key")));
                }

                self.sections
                    .trust
                    .pinned_keys
                    .retain(|node, _| self.members.contains_key(node));
                self.sections.trust.is_enforced |= self.unpinned_member_names().is_empty();
                Ok(Applied::Changed)
            }
            TrustCommand::BeginStep {
                authority_hash,
                step,
            } => self.begin_step(authority_hash, step),
            TrustCommand::StepDone {
                node,
                authority_hash,
                step,
            } => {
                let matching_replacement =
                    self.sections
                        .trust
                        .replacement
                        .as_mut()
                        .filter(|replacement| {
                            (replacement.authority_hash, replacement.step) == (authority_hash, step)
                        });
                let is_first_report = matching_replacement
                    .is_some_and(|replacement| replacement.completed_by.insert(node));
                Ok(Applied::changed_if(is_first_report))
            }
        }
    }

    fn begin_step(
        &mut self,
        authority_hash: [u8; 32],
        step: TrustStep,
    ) -> Result<Applied, Refused> {
        self.check_may_begin_ca_step(step)?;
        match &self.sections.trust.replacement {
            Some(replacement) if replacement.step == step => return Ok(Applied::Unchanged),
            // `Prepare` starts a new replacement, so its authority must differ from the previous
            // replacement's. Every other step must continue with the same authority.
            Some(replacement)
                if (replacement.authority_hash == authority_hash)
                    == (step == TrustStep::Prepare) =>
            {
                return Err(Reason::Conflict
                    .because("another replacement came in between; see `ringfort ca status`"));
            }
            Some(_) | None => {}
        }

        if step == TrustStep::Switch {
            // Drop the unused invites. They name the old authority, so they can no longer admit a
            // node.
            self.invites.retain(|_, invite| invite.used_by.is_some());
        }

        self.sections.trust.is_enforced = true;
        self.sections.trust.replacement = Some(AuthorityReplacement {
            authority_hash,
            step,
            completed_by: BTreeSet::new(),
        });
        Ok(Applied::Changed)
    }
}

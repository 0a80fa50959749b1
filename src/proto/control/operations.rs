//! Tracks the operations that admins have started: invites, a verified release that awaits its
//! rollout, and the restart of a node.
//!
//! The command for such an operation carries its details in an audit record. Applying the command
//! copies them into [`AdminOperations`], where they outlive the audit entry.
//!
//! [`AdminOperations`] is stored only from version 4 of the cluster's data formats on. With an
//! older version, each node derives it from the audit logs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::access::audit::record::{AuditAction, Detail};
use crate::access::audit::{AuditEntry, AuditOutcome, Via};
use crate::control::State;
use crate::control::maker::{IssuingAdmin, invite_reference};
use crate::control::members::Invite;
use crate::resource::{Resource, ResourceKind};
use ringfort_base::id::NodeId;

/// The minimum time between restarts of different nodes. It gives the peers time to notice that the
/// first node is stopping.
pub const MIN_RESTART_INTERVAL_MS: u64 = 5_000;

/// The admin operations in progress. Part of the control state.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AdminOperations {
    /// The admin who created each invite, by the invite's id.
    pub(super) invite_issuers: BTreeMap<u64, IssuingAdmin>,
    /// The authentication method and the name of the user or token that issued the latest invite
    /// for a second site (another cluster). Cleared when that user or token is removed.
    pub(super) site_invite_issuer: Option<(Via, String)>,
    /// The release that an admin last verified, and the time of that verification. Cleared when an
    /// admin cancels the upgrade to that release or begins its rollout.
    pub(super) verified_release: Option<(Detail, u64)>,
    /// The node that was last allowed to restart, and when.
    last_restart: Option<(NodeId, u64)>,
}

impl State {
    /// Rebuilds [`AdminOperations`] from the entries that remain in the audit logs.
    pub(super) fn derive_operations(&mut self) {
        let mut operations = AdminOperations::default();
        for entry in self.audit.entries() {
            operations.apply_audit_entry(entry);
        }
        for entry in self.access_audit.entries() {
            operations.apply_access_audit_entry(entry, &self.invites);
        }
        self.sections.operations = operations.into();
    }
}

impl AdminOperations {
    pub(super) fn apply_audit_entry(&mut self, AuditEntry { record, author, .. }: &AuditEntry) {
        if record.action == AuditAction::CheckRelease {
            self.verified_release = record.detail.clone().map(|release| (release, author.at_ms));
        } else if [AuditAction::CancelRelease, AuditAction::BeginUpdate].contains(&record.action) {
            self.verified_release = None;
        } else if record.action == AuditAction::RestartNode
            && let Some(node) = record.node
            && self.may_restart(node, author.at_ms)
        {
            self.last_restart = Some((node, author.at_ms));
        }
    }

    pub(super) fn apply_access_audit_entry(
        &mut self,
        entry: &AuditEntry,
        invites: &BTreeMap<u64, Invite>,
    ) {
        let AuditEntry { record, author, .. } = entry;
        self.invite_issuers.retain(|id, _| invites.contains_key(id));
        if let Some(Detail::Invite {
            reference,
            fingerprint,
        }) = &record.detail
            && let Some((id, _)) = invites
                .iter()
                .find(|id_and_invite| invite_reference(id_and_invite.1) == *reference)
        {
            let issuer = IssuingAdmin {
                name: author.name.clone(),
                via: author.via,
                fingerprint: fingerprint.clone(),
            };
            self.invite_issuers.insert(*id, issuer);
        }

        if record.action == AuditAction::Grant && record.resources == [Resource::SITE] {
            self.site_invite_issuer = Some((author.via, author.name.clone()));
        } else if entry.outcome == AuditOutcome::Removed {
            // Forget an issuer that is removed. Otherwise a new token or user of the same name
            // would make the invite valid again.
            self.site_invite_issuer.take_if(|(via, name)| match via {
                Via::Token => record.resources.contains(&ResourceKind::Token.named(name)),
                Via::Session => record.resources.contains(&ResourceKind::User.named(name)),
                Via::Local | Via::Anonymous => false,
            });
        }
    }

    /// Whether `node` may restart. False if another node was allowed to restart within the last
    /// [`MIN_RESTART_INTERVAL_MS`].
    pub fn may_restart(&self, node: NodeId, now_ms: u64) -> bool {
        self.last_restart.is_none_or(|(last_node, granted_at_ms)| {
            last_node == node || now_ms.abs_diff(granted_at_ms) >= MIN_RESTART_INTERVAL_MS
        })
    }

    /// Whether `node` got the latest permission to restart. Of two concurrent requests, only the
    /// first in the Raft log is granted.
    pub fn is_restart_granted(&self, node: NodeId) -> bool {
        self.last_restart
            .is_some_and(|(granted_node, _)| granted_node == node)
    }
}

#[cfg(test)]
mod tests;

//! The machine-readable part of an audit entry. Code must use this record rather than the entry's
//! text, which is only for display.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::release_file::PendingRelease;
use crate::resource::{Resource, ResourceKind};
use ringfort_base::id::NodeId;

/// The kind of action that an entry records. The value is stored, so variants are appended, never
/// reordered. Adding a variant requires a new version of the cluster's data format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(
    rename = "AuditAction",
    description = "What was done. Later releases may add values."
)]
pub enum AuditAction {
    // An action that devices and operators do not notice, such as a node's progress report.
    #[default]
    Internal,
    // A sign-in, a failed sign-in or a sign-out.
    Session,
    // Creates a token, a user, a password or a sign-in link.
    Grant,
    // Reads data without changing it: a backup, a download or a test of settings.
    Inspect,
    // Creates, downloads or sends a whole support bundle (an archive of diagnostics).
    ShareBundle,
    ReadBundleFile,

    Create,
    Change,
    // Sets a new TTL for a bucket's values.
    ChangeTtl,
    // Changes a user's scopes, removes a user from a group, or restricts a fleet of devices.
    ChangeRights,
    Remove,
    Pause,
    Resume,
    // Manually starts a task, an import, or a full copy of a bucket to an external receiver.
    Run,
    Block,
    Unblock,

    // Changes stored data rather than configuration.
    WriteData,
    // An operator edits a single value.
    EditValue,
    DeleteData,
    // An import has different columns than the previous import.
    ChangeColumns,
    // Deploys, rolls back, suspends or starts the app.
    Deploy,
    Restore,

    ChangeCertificate,
    // Raises the cluster's format level, which is the version of its data formats.
    RaiseLevel,
    CheckRelease,
    CancelRelease,
    BeginUpdate,
    // Pauses, resumes, rolls back or finishes a software upgrade.
    ControlUpdate,

    InviteNode,
    AdmitNode,
    ChangeNode,
    RestartNode,
    DrainNode,
    UndrainNode,
    LeaveNode,
    RemoveNode,
    ReplaceNode,
    PauseHandoff,
    ResumeHandoff,
    // Proposes a plan, which is a new assignment of partitions to nodes.
    StagePlan,
    ClearPlan,
    CommitPlan,
    // Lets the cluster continue after it has lost Raft voters or data.
    Recover,
}

/// Extra data that some actions record. The value is stored, so variants are appended, never
/// reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Detail {
    /// The release that an upgrade action concerns.
    Release(Box<PendingRelease>),
    /// Binds an invite for a new node to the credential of the admin who created it; see
    /// [`crate::control::maker`].
    Invite {
        /// Identifies the invite.
        reference: String,
        /// A fingerprint of the admin's token or password.
        fingerprint: String,
    },
    /// The hash of the key whose value an operator changed manually.
    KeyHash(u64),
    /// A release that came from the vendor rather than from an upload.
    OfferedRelease {
        pending_release: Box<PendingRelease>,
        /// The hash of the file that the vendor's support server offered. All zeros if the release
        /// came from the vendor's list of releases.
        sha256: [u8; 32],
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AuditRecord {
    pub action: AuditAction,
    /// The first resource is the target of the action. Any others are resources that the target
    /// refers to.
    pub resources: Vec<Resource>,
    pub node: Option<NodeId>,
    pub detail: Option<Detail>,
}

impl AuditAction {
    /// A record of this action on one resource.
    pub fn on_resource(self, kind: ResourceKind, name: &str) -> AuditRecord {
        AuditRecord::from(self).with_resources([kind.named(name)])
    }

    pub fn on_node(self, node: NodeId) -> AuditRecord {
        AuditRecord {
            node: Some(node),
            ..self.into()
        }
    }
}

impl From<AuditAction> for AuditRecord {
    fn from(action: AuditAction) -> Self {
        Self {
            action,
            ..Self::default()
        }
    }
}

impl AuditRecord {
    /// Appends resources to the record.
    #[must_use]
    pub fn with_resources(mut self, resources: impl IntoIterator<Item = Resource>) -> Self {
        self.resources.extend(resources);
        self
    }

    #[must_use]
    pub fn with_detail(self, detail: Detail) -> Self {
        Self {
            detail: Some(detail),
            ..self
        }
    }
}

//! The typed part of an audit entry. Program logic uses only this record. The entry's text is only
//! for display.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::release_file::PendingRelease;
use crate::resource::{Resource, ResourceKind};
use ringfort_base::id::NodeId;

/// What was done. The value is stored, so variants are appended, never reordered, and a new variant
/// needs a new data format level of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(
    rename = "AuditAction",
    description = "What was done. Later releases may add values."
)]
pub enum AuditAction {
    // Changes nothing that devices or operators notice, such as a node's progress report.
    #[default]
    Internal,
    // A sign-in, a failed sign-in or a sign-out.
    Session,
    // Creates a token, a user, a password or a sign-in link.
    Grant,
    // A backup, a download or a test of settings.
    Inspect,
    // Makes, downloads or sends a whole support bundle.
    ShareBundle,
    ReadBundleFile,

    Create,
    Change,
    // A change of a bucket that gives its values a new TTL.
    ChangeTtl,
    // A change of a user, or of a fleet (a group of devices).
    ChangeRights,
    Remove,
    Pause,
    Resume,
    // Starts a task, an import from a source, or a copy, outside its schedule.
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
    // Raises the cluster's data format level.
    RaiseLevel,
    CheckRelease,
    CancelRelease,
    BeginUpdate,
    // Pauses, resumes, rolls back or finishes an update.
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
    // A plan is a proposed new assignment of partitions to nodes.
    StagePlan,
    ClearPlan,
    CommitPlan,
    // Lets the cluster continue after it has lost Raft voters or data.
    Recover,
}

/// Data of a record in addition to its action and resources. The value is stored, so variants are
/// appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Detail {
    Release(Box<PendingRelease>),
    /// Binds an invite for a new node to the credential of the admin who created it; see
    /// [`crate::control::maker`].
    Invite {
        /// Identifies the invite.
        reference: String,
        /// A fingerprint of the admin's token or password.
        stamp: String,
    },
    /// The hash of an edited key.
    Key(u64),
    /// A release that was offered rather than uploaded. `sha256` is the hash of the file that the
    /// vendor's support server (the hub) offered, or all zeros if the release came from the
    /// vendor's list of releases.
    OfferedRelease {
        preview: Box<PendingRelease>,
        sha256: [u8; 32],
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AuditRecord {
    pub action: AuditAction,
    /// The resource that was acted on, followed by the resources that it uses.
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

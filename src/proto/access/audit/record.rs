//! The typed part of an audit entry. Code branches only on this record; the entry's text is only
//! displayed.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::release_file::Preview;
use crate::resource::{Resource, ResourceKind};
use ringfort_base::id::NodeId;

/// What was done. The value is stored, so variants are appended, never reordered, and a new variant
/// needs a new format level.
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
    // A change of a user or a fleet.
    ChangeRights,
    Remove,
    Pause,
    Resume,
    // Starts a task, an import from a source, or a copy, outside its schedule.
    Run,
    Block,
    Unblock,

    // Changes content rather than a definition.
    WriteData,
    // An operator edits a single value.
    EditValue,
    DeleteData,
    // An import has different columns than the previous import.
    ChangeColumns,
    // Deploys, rolls back, holds or starts the app.
    Deploy,
    Restore,

    ChangeCertificate,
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
    StagePlan,
    ClearPlan,
    CommitPlan,
    // Continues after a loss of voters or of data.
    Recover,
}

/// Data of a record in addition to its action and resources. The value is stored, so variants are
/// appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Detail {
    Release(Box<Preview>),
    /// Binds an invite to the credential of the admin who created it; see [`crate::control::maker`].
    Invite {
        reference: String,
        stamp: String,
    },
    /// The hash of an edited key.
    Key(u64),
    /// A release that was offered rather than uploaded. `sha256` is the hash of the file that the
    /// vendor's hub offered, or all zeros if the release came from the vendor's list.
    OfferedRelease {
        preview: Box<Preview>,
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
    pub fn on(self, kind: ResourceKind, name: &str) -> AuditRecord {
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

//! The result of a successful command on the control state (the cluster's configuration, which Raft
//! replicates), common to all kinds of commands.

use serde::{Deserialize, Serialize};

use ringfort_base::id::NodeId;

/// The result of a successful command. It is sent between nodes, so variants are appended, never
/// reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applied {
    Created,
    Changed,
    Unchanged,
    Removed,
    TokenAdded(u64),
    InviteAdded(u64),
    /// A node was admitted with this id.
    Admitted(NodeId),
    /// The node was already admitted with this id.
    AlreadyAdmitted(NodeId),
    /// Only the audit log changed.
    AuditOnly,
    /// A document has a new version with this number.
    VersionAdded(u64),
}

impl Applied {
    pub(crate) fn changed_if(has_changed: bool) -> Self {
        if has_changed {
            Self::Changed
        } else {
            Self::Unchanged
        }
    }

    /// Sets a field of the state, and returns whether its value has changed.
    pub(crate) fn assign<T: PartialEq>(field: &mut T, value: T) -> Self {
        let applied = Self::changed_if(*field != value);
        *field = value;
        applied
    }
}

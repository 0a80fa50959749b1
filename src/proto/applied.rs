//! The result type that all successful commands on the control state share. The control state is
//! the cluster's configuration, which Raft replicates.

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
    /// A version with this number was added to a configuration document, such as the routing table.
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

    /// Sets a field of the state. Returns `Changed` if the value differs from the old one, and
    /// `Unchanged` if not.
    pub(crate) fn assign<T: PartialEq>(field: &mut T, value: T) -> Self {
        let result = Self::changed_if(*field != value);
        *field = value;
        result
    }
}

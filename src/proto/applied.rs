//! The result of a control command that has succeeded, whichever part of the state it has changed.

use serde::{Deserialize, Serialize};

use ringfort_base::id::NodeId;

/// The result of a successful command. It is sent between nodes, so variants are appended, never
/// reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applied {
    Made,
    Changed,
    Unchanged,
    Removed,
    TokenAdded(u64),
    InviteAdded(u64),
    /// A node was admitted with this id.
    Admitted(NodeId),
    /// The node was already admitted with this id.
    AdmittedBefore(NodeId),
    /// Only the audit log changed.
    Noted,
    /// A document has a new version with this number.
    VersionAdded(u64),
}

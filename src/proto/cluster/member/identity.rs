//! Defines how the SWIM failure detector identifies a member: by its node id and its incarnation
//! (one run of its process).

use foca::Identity;
use serde::{Deserialize, Serialize};

use ringfort_base::id::NodeId;

/// The identity of a member. It omits the cluster id, because every gossip message already carries
/// the cluster id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SwimIdentity {
    pub(super) node: NodeId,
    /// Increases at every start of the process. The number is a counter on disk, and is never
    /// derived from a clock.
    pub(super) incarnation: u64,
    /// Rises whenever the node learns that it was declared dead.
    pub(super) rejoin_count: u32,
}

impl SwimIdentity {
    /// Returns a wildcard identity, to address a node whose current incarnation is unknown. Every
    /// incarnation of the node accepts messages addressed to this identity.
    pub(super) fn any_incarnation(node: NodeId) -> Self {
        Self {
            node,
            incarnation: 0,
            rejoin_count: 0,
        }
    }
}

impl Identity for SwimIdentity {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        Some(Self {
            rejoin_count: self.rejoin_count.checked_add(1)?,
            ..*self
        })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, other: &Self) -> bool {
        (self.incarnation, self.rejoin_count) > (other.incarnation, other.rejoin_count)
    }
}

#[cfg(test)]
mod tests {
    use foca::Identity;

    use crate::cluster::member::identity::SwimIdentity;
    use ringfort_base::id::NodeId;

    #[test]
    fn a_renewed_identity_beats_the_old_identity_and_a_restart_beats_both() {
        let original = SwimIdentity {
            node: NodeId(1),
            incarnation: 5,
            rejoin_count: 9,
        };
        let renewed = original.renew().unwrap();
        assert!(renewed.win_addr_conflict(&original));
        assert!(!original.win_addr_conflict(&renewed));
        assert!(!original.win_addr_conflict(&original));
        let restarted = SwimIdentity {
            incarnation: 6,
            rejoin_count: 0,
            ..original
        };
        assert!(restarted.win_addr_conflict(&renewed));
        assert_eq!(
            SwimIdentity {
                rejoin_count: u32::MAX,
                ..original
            }
            .renew(),
            None
        );
    }
}

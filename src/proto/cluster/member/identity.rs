//! In the SWIM failure detector, an identity names a node and one of its incarnations (runs of its
//! process).

use foca::Identity;
use serde::{Deserialize, Serialize};

use ringfort_base::id::NodeId;

/// The identity of a member. It omits the cluster's id, because every message carries that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SwimIdentity {
    pub(super) node: NodeId,
    /// The incarnation number, which rises with every start of the process. It comes from disk,
    /// never from a clock.
    pub(super) incarnation: u64,
    /// Rises whenever the node learns that it was declared dead.
    pub(super) rejoin_count: u32,
}

impl SwimIdentity {
    /// Returns an identity for addressing a node from which no message has arrived yet. Every
    /// incarnation of the node accepts messages for this identity.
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

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        (self.incarnation, self.rejoin_count) > (adversary.incarnation, adversary.rejoin_count)
    }
}

#[cfg(test)]
mod tests {
    use foca::Identity;

    use crate::cluster::member::identity::SwimIdentity;
    use ringfort_base::id::NodeId;

    #[test]
    fn a_renewed_identity_beats_the_old_identity_and_a_restart_beats_both() {
        let id = SwimIdentity {
            node: NodeId(1),
            incarnation: 5,
            rejoin_count: 9,
        };
        let renewed = id.renew().unwrap();
        assert!(renewed.win_addr_conflict(&id));
        assert!(!id.win_addr_conflict(&renewed));
        assert!(!id.win_addr_conflict(&id));
        let restarted = SwimIdentity {
            incarnation: 6,
            rejoin_count: 0,
            ..id
        };
        assert!(restarted.win_addr_conflict(&renewed));
        assert_eq!(
            SwimIdentity {
                rejoin_count: u32::MAX,
                ..id
            }
            .renew(),
            None
        );
    }
}

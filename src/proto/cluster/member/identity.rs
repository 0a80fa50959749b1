//! A SWIM identity names a node and one of its runs.

use foca::Identity;
use serde::{Deserialize, Serialize};

use ringfort_base::id::NodeId;

/// The cluster's id is in every message, so it is not part of the identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Id {
    pub(super) node: NodeId,
    /// Rises with every start of the process. It comes from disk, never from a clock.
    pub(super) start: u64,
    /// Rises whenever the node learns that it was declared dead.
    pub(super) bump: u32,
}

impl Id {
    /// Addresses a node from which no message has arrived yet. Any of its runs accepts messages for
    /// this identity.
    pub(super) fn any_run(node: NodeId) -> Self {
        Self {
            node,
            start: 0,
            bump: 0,
        }
    }
}

impl Identity for Id {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        Some(Self {
            bump: self.bump.checked_add(1)?,
            ..*self
        })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        (self.start, self.bump) > (adversary.start, adversary.bump)
    }
}

#[cfg(test)]
mod tests {
    use foca::Identity;

    use crate::cluster::member::identity::Id;
    use ringfort_base::id::NodeId;

    #[test]
    fn a_later_life_wins_and_one_that_was_taken_for_dead_wins_over_itself() {
        let id = Id {
            node: NodeId(1),
            start: 5,
            bump: 9,
        };
        let renewed = id.renew().unwrap();
        assert!(renewed.win_addr_conflict(&id));
        assert!(!id.win_addr_conflict(&renewed));
        assert!(!id.win_addr_conflict(&id));
        let restarted = Id {
            start: 6,
            bump: 0,
            ..id
        };
        assert!(restarted.win_addr_conflict(&renewed));
        assert_eq!(
            Id {
                bump: u32::MAX,
                ..id
            }
            .renew(),
            None
        );
    }
}

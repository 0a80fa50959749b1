//! Decides which node does work that any node can do, such as calls of objects, timers, jobs and
//! the link to a second site. An unfit node still votes and responds, and gets such work only if no
//! fit node is left.

use std::sync::atomic::Ordering;

use crate::cluster::Cluster;
use ringfort_base::id::NodeId;
use ringfort_proto::cluster::member::message::Serving;
use ringfort_proto::cluster::member::view::Status;
use ringfort_proto::kv::key::IndexKey;

/// A reason why this node is unfit. Each is one bit, and only one subsystem sets it.
#[derive(Debug, Clone, Copy)]
pub enum Impairment {
    /// The data disk is full or stalled.
    Disk = 1,
    /// The app's version in force does not run.
    Engine = 2,
}

impl Cluster {
    pub fn set_impaired(&self, impairment: Impairment, is_impaired: bool) {
        if is_impaired {
            self.impairments
                .fetch_or(impairment as u8, Ordering::Relaxed);
        } else {
            self.impairments
                .fetch_and(!(impairment as u8), Ordering::Relaxed);
        }
    }

    pub(super) fn is_impaired(&self) -> bool {
        self.impairments.load(Ordering::Relaxed) != 0
    }

    /// Whether a node is up and serving, and neither impaired nor drained.
    pub fn is_fit(&self, node: NodeId) -> bool {
        if node == self.who.node {
            return !self.is_impaired() && self.is_serving() && !self.sends_away();
        }

        let peer_status = self.peer_status.borrow();
        let Some(peer) = peer_status.get(&node) else {
            return false;
        };
        let Some(news) = &peer.news else {
            return false;
        };
        peer.status == Status::Up && news.serving == Serving::Yes && !news.alarms.is_impaired()
    }

    /// The candidates that are up, in the order in which they take work: the fit ones, those that
    /// serve, and the rest. Nodes with the same peer statuses compute the same order.
    pub fn by_fitness(&self, candidates: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
        let mut up: Vec<NodeId> = candidates
            .into_iter()
            .filter(|node| self.is_up(*node))
            .collect();
        if up.iter().any(|node| !self.is_fit(*node)) {
            let serving = self.serving();
            up.sort_by_cached_key(|node| (!self.is_fit(*node), !serving.contains(node)));
        }
        up
    }

    /// The owners of a key that are up. The first one does the work for it.
    pub fn live_owners(&self, key: &IndexKey) -> Vec<NodeId> {
        let view = self.control.view();
        let owners = view
            .bucket(key.bucket())
            .map(|known| view.assignment(key.partition()).write_owners(known.numbers));
        self.by_fitness(owners.into_iter().flatten())
    }

    /// The members that are up. The first one does the work that the cluster needs once.
    pub fn live_members(&self) -> Vec<NodeId> {
        let state = self.control.state();
        self.by_fitness(
            state
                .members
                .keys()
                .copied()
                .filter(|node| state.member(*node).is_some()),
        )
    }

    /// Whether this node is the one that does the work that the cluster needs once.
    pub fn works_for_cluster(&self) -> bool {
        self.live_members().first() == Some(&self.who.node)
    }

    /// Whether this node is unfit, and another one can do its work.
    pub fn yields_work(&self) -> bool {
        !self.is_fit(self.who.node) && self.peer_status().keys().any(|node| self.is_fit(*node))
    }
}

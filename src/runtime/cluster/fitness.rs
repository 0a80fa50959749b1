//! Chooses which node does work that any node could do. Examples of such work are replicating to
//! another cluster, and running the deployed app's stateful objects, timers and jobs.
//!
//! A node is *fit* if it is up and serving, has no `Impairment`, and is neither drained nor
//! stopping. An unfit node is chosen only if no fit node is left, but it still votes in Raft and
//! responds to requests.

use std::sync::atomic::Ordering;

use crate::cluster::Cluster;
use ringfort_base::id::NodeId;
use ringfort_proto::cluster::member::message::ServingStatus;
use ringfort_proto::cluster::member::view::Status;
use ringfort_proto::kv::key::IndexKey;

/// A reason why this node is unfit. Each variant is one bit of a bit set, and only one subsystem
/// sets or clears that bit.
#[derive(Debug, Clone, Copy)]
pub enum Impairment {
    /// The data disk is full or stalled.
    Disk = 1,
    /// The deployed version of the app does not run on this node.
    App = 2,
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

    /// Whether a node is up and serving, and is not impaired, drained or stopping.
    pub fn is_fit(&self, node: NodeId) -> bool {
        if node == self.identity.node {
            return !self.is_impaired() && self.is_serving() && !self.is_draining_or_stopping();
        }

        let peer_status = self.peer_status.borrow();
        let Some(peer) = peer_status.get(&node) else {
            return false;
        };
        let Some(report) = &peer.report else {
            return false;
        };
        peer.status == Status::Up
            && report.serving == ServingStatus::Yes
            && !report.alarms.is_impaired()
    }

    /// Returns the candidates that are up, in order of preference: first the fit nodes, then the
    /// unfit nodes that serve data, then the rest. Two nodes compute the same order if they have
    /// the same view of the cluster's status.
    pub fn live_by_fitness(&self, candidates: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
        let mut live_nodes: Vec<NodeId> = candidates
            .into_iter()
            .filter(|node| self.is_up(*node))
            .collect();
        if live_nodes.iter().any(|node| !self.is_fit(*node)) {
            let serving_nodes = self.serving_nodes();
            live_nodes
                .sort_by_cached_key(|node| (!self.is_fit(*node), !serving_nodes.contains(node)));
        }
        live_nodes
    }

    /// The live owners (replicas) of a key. The first in the list does the work for that key.
    pub fn live_owners(&self, key: &IndexKey) -> Vec<NodeId> {
        let view = self.control.view();
        let owners = view.bucket_info(key.bucket()).map(|bucket| {
            view.assignment(key.partition())
                .write_owners(bucket.replication)
        });
        self.live_by_fitness(owners.into_iter().flatten())
    }

    /// The members that are up. The first in the list does the cluster-wide work that only one node
    /// should do.
    pub fn live_members(&self) -> Vec<NodeId> {
        let state = self.control.state();
        self.live_by_fitness(
            state
                .members
                .keys()
                .copied()
                .filter(|node| state.member(*node).is_some()),
        )
    }

    /// Whether this node is chosen for the cluster-wide work that only one node should do.
    pub fn runs_singleton_work(&self) -> bool {
        self.live_members().first() == Some(&self.identity.node)
    }

    /// Whether this node is unfit, and a fit peer can take over its work.
    pub fn should_hand_over_work(&self) -> bool {
        !self.is_fit(self.identity.node) && self.peer_status().keys().any(|node| self.is_fit(*node))
    }
}

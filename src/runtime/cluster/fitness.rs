//! Whether a node is fit for work that any node can do: calls of objects, timers and jobs. An unfit node still votes and
//! answers, and gets such work only if no fit node is left.

use std::sync::atomic::Ordering;

use crate::cluster::Cluster;
use ringfort_base::id::NodeId;
use ringfort_proto::cluster::member::message::Serving;
use ringfort_proto::cluster::member::view::Status;

/// Each has one bit, and one subsystem that sets it.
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
            self.impairments.fetch_or(impairment as u8, Ordering::Relaxed);
        } else {
            self.impairments.fetch_and(!(impairment as u8), Ordering::Relaxed);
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
        let news = peer_status.get(&node).filter(|peer| peer.status == Status::Up).and_then(|peer| peer.news.as_ref());
        news.is_some_and(|news| news.serving == Serving::Yes && !news.alarms.is_impaired())
    }

    /// Whether this node is unfit, and another one can do its work.
    pub fn yields_work(&self) -> bool {
        !self.is_fit(self.who.node) && self.peer_status().keys().any(|node| self.is_fit(*node))
    }
}

//! Receives messages from other nodes, and passes each to the Raft group (which replicates the
//! cluster's metadata), the gossip task or the node's dispatcher.

use std::net::SocketAddr;
use std::sync::OnceLock;

use futures_util::future::BoxFuture;
use tokio::sync::mpsc;

use super::refusal_while_starting;
use crate::Node;
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_cluster::join;
use ringfort_cluster::peers::GossipMessage;
use ringfort_control::consensus::Consensus;
use ringfort_control::group::Group;
use ringfort_net::peer::Inbox;
use ringfort_net::peer::twins::DuplicateNode;
use ringfort_net::tls::pins::PresentedCertificates;
use ringfort_net::wire;
use ringfort_proto::control::members::MemberState;
use ringfort_proto::message::RaftResponseFrame;

/// The capacity of the gossip queue. It holds a few messages per node, even in a large cluster.
const GOSSIP_QUEUE_CAPACITY: usize = 256;

/// Receives all messages from peers. The inbox is created before the Raft group and the node, so it
/// refuses Raft requests until `set_raft_group` is called, and other requests until `set_node` is
/// called.
pub struct NodeInbox {
    raft_group: OnceLock<Group>,
    node: OnceLock<Node>,
    gossip_sender: mpsc::Sender<GossipMessage>,
}

impl NodeInbox {
    /// Creates the inbox, and the receiver of its gossip messages.
    pub fn new() -> (Self, mpsc::Receiver<GossipMessage>) {
        let (gossip_sender, gossip_receiver) = mpsc::channel(GOSSIP_QUEUE_CAPACITY);
        (
            Self {
                raft_group: OnceLock::new(),
                node: OnceLock::new(),
                gossip_sender,
            },
            gossip_receiver,
        )
    }

    /// Attaches the Raft group, and starts passing requests to it. Only the first call has an
    /// effect.
    pub fn set_raft_group(&self, raft_group: Group) {
        let _set_result = self.raft_group.set(raft_group);
    }

    /// Attaches the node, and starts passing messages to it. Only the first call has an effect.
    pub fn set_node(&self, node: Node) {
        let _set_result = self.node.set(node);
    }
}

impl Inbox for NodeInbox {
    fn on_message(&self, sender: NodeId, lane: wire::Lane, body: Vec<u8>) {
        match (lane, self.node.get()) {
            // A message may be dropped if the queue is full, because later gossip repeats its
            // content.
            (wire::Lane::Gossip, _) => drop(self.gossip_sender.try_send((sender, body))),
            (wire::Lane::Requests | wire::Lane::Bulk, Some(node)) => {
                node.handle_notice(sender, &body)
            }
            (wire::Lane::Requests | wire::Lane::Bulk, None) | (wire::Lane::Control, _) => {}
        }
    }

    fn on_request(
        &self,
        sender: NodeId,
        lane: wire::Lane,
        body: Vec<u8>,
    ) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(async move {
            match lane {
                wire::Lane::Control => match self.raft_group.get() {
                    Some(raft_group) => {
                        let body = Blob(
                            Box::pin(raft_group.handle_request(sender, body))
                                .await
                                .into(),
                        );
                        // `durable_positions` tells the peer how far this node's journals are
                        // synced. Read it only after the Raft group has responded, so that it
                        // covers every log entry that the response acknowledges.
                        let durable_positions = self
                            .node
                            .get()
                            .and_then(|node| node.durability.durable_positions());
                        RaftResponseFrame {
                            durable_positions,
                            body,
                        }
                        .encode()
                    }
                    None => Vec::new(),
                },
                wire::Lane::Requests | wire::Lane::Bulk => match self.node.get() {
                    Some(node) => node.handle_request(sender, &body).await,
                    None => refusal_while_starting(&body),
                },
                wire::Lane::Gossip => Vec::new(),
            }
        })
    }

    fn on_join_request(&self, remote_address: SocketAddr, body: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(async move {
            match self.node.get() {
                Some(node) => {
                    node.join_service
                        .handle_join_request(remote_address, &body)
                        .await
                }
                None => join::still_starting_response(),
            }
        })
    }

    fn on_crash_report(&self, sender: NodeId, body: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(async move {
            match self.node.get() {
                Some(node) => {
                    node.crash_reports
                        .handle_crash_sender_request(sender, &body)
                        .await
                }
                None => Vec::new(),
            }
        })
    }

    fn is_key_trusted(&self, certificates: &PresentedCertificates) -> bool {
        self.raft_group
            .get()
            .is_some_and(|raft_group| certificates.is_trusted_by(&raft_group.state()))
    }

    fn may_use_control_lane(&self, node_id: NodeId) -> bool {
        self.raft_group.get().is_some_and(|raft_group| {
            !raft_group.state().was_removed(node_id) || raft_group.is_voter(node_id)
        })
    }

    fn on_duplicate_node(&self, duplicate: DuplicateNode) {
        let description = format!("{duplicate:?}");
        // The machine with the duplicate id keeps reconnecting, so log the conflict only once.
        // Before `set_node`, repeats cannot be detected and are logged too.
        if self
            .node
            .get()
            .is_none_or(|node| node.membership.record_duplicate_node(duplicate))
        {
            tracing::error!(
                twin = description,
                "two machines show the number of one node: a data directory was copied or put back; stop one of them for ever"
            );
        }
    }

    fn removal_reason(&self, node_id: NodeId) -> Option<String> {
        let raft_group = self.raft_group.get()?;
        let state = raft_group.state();
        if raft_group.is_voter(node_id) {
            return None;
        }

        let removed_member = state
            .members
            .get(&node_id)
            .filter(|member| member.state == MemberState::Removed)?;
        Some(format!(
            "machine {node_id} is no member of this cluster any more: {}",
            removed_member.state_reason
        ))
    }

    fn on_local_removal(&self, reporting_peer: NodeId, reason: &str) {
        let is_first_removal_notice = self.node.get().is_some_and(|node| {
            node.control
                .departure_reason
                .set(format!("machine {reporting_peer} says: {reason}"))
                .is_ok()
        });

        if is_first_removal_notice {
            tracing::error!(
                by = %reporting_peer,
                why = reason,
                "the cluster refuses this node for ever; stop it, keep its directory aside, and let the machine join again \
                 with an empty one and an invite of that cluster"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::{Inbox, NodeId, NodeInbox, wire};
    use ringfort_proto::message::{RefusalReason, Request, RequestFrame, Response, ResponseFrame};

    #[test]
    fn a_starting_node_refuses_requests_as_unavailable() {
        let request = Request::MerkleRoots {
            partitions: Vec::new(),
        };
        let frame = RequestFrame {
            epoch: 0,
            view_index: 0,
            monotonic_ms: 0,
            time_left_ms: 1000,
            purge_floor: 0,
            log_stamp: 0,
            request,
        };

        let response = NodeInbox::new()
            .0
            .on_request(NodeId(2), wire::Lane::Requests, frame.encode())
            .now_or_never()
            .unwrap();
        assert_eq!(
            ResponseFrame::decode(&response).unwrap().response,
            Response::Refused(RefusalReason::Unavailable)
        );
    }
}

//! Receives what other nodes send, and passes it to the control group, the gossip task or the
//! node's dispatcher.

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
use ringfort_net::tls::pins::Proof;
use ringfort_net::wire;
use ringfort_proto::control::members::MemberState;
use ringfort_proto::message::ControlResponseFrame;

/// The capacity of the queue of gossip messages: a few for each node of a large cluster.
const GOSSIP_QUEUE_CAPACITY: usize = 256;

/// Receives the messages of all lanes (connections) from peers. The inbox is created before the
/// control group and the node, and refuses requests for each of them until it has been set.
pub struct NodeInbox {
    group: OnceLock<Group>,
    node: OnceLock<Node>,
    gossip: mpsc::Sender<GossipMessage>,
}

impl NodeInbox {
    /// Creates the inbox, and the receiver of its gossip messages.
    pub fn new() -> (Self, mpsc::Receiver<GossipMessage>) {
        let (gossip, receiver) = mpsc::channel(GOSSIP_QUEUE_CAPACITY);
        (
            Self {
                group: OnceLock::new(),
                node: OnceLock::new(),
                gossip,
            },
            receiver,
        )
    }

    /// Starts passing requests to the control group. Only the first call has an effect.
    pub fn set_group(&self, group: Group) {
        let _already_set = self.group.set(group);
    }

    /// Starts passing messages to the node. Only the first call has an effect.
    pub fn set_node(&self, node: Node) {
        let _already_set = self.node.set(node);
    }
}

impl Inbox for NodeInbox {
    fn message(&self, from: NodeId, lane: wire::Lane, body: Vec<u8>) {
        match (lane, self.node.get()) {
            // A message may be dropped if the queue is full, because later gossip repeats its
            // content.
            (wire::Lane::Gossip, _) => drop(self.gossip.try_send((from, body))),
            (wire::Lane::Requests | wire::Lane::Bulk, Some(node)) => {
                node.handle_notice(from, &body)
            }
            (wire::Lane::Requests | wire::Lane::Bulk, None) | (wire::Lane::Control, _) => {}
        }
    }

    fn request(&self, from: NodeId, lane: wire::Lane, body: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(async move {
            match lane {
                wire::Lane::Control => match self.group.get() {
                    Some(group) => {
                        let body = Blob(Box::pin(group.handle(from, body)).await.into());
                        // Read the journals' durable positions after the group has responded, so
                        // that they cover everything that the response reports as durable.
                        let durable_positions = self
                            .node
                            .get()
                            .and_then(|node| node.durability.durable_positions());
                        ControlResponseFrame {
                            durable_positions,
                            body,
                        }
                        .encode()
                    }
                    None => Vec::new(),
                },
                wire::Lane::Requests | wire::Lane::Bulk => match self.node.get() {
                    Some(node) => node.handle_request(from, &body).await,
                    None => refusal_while_starting(&body),
                },
                wire::Lane::Gossip => Vec::new(),
            }
        })
    }

    fn guest(&self, from: SocketAddr, body: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(async move {
            match self.node.get() {
                Some(node) => node.joins.handle_join_request(from, &body).await,
                None => join::still_starting_response(),
            }
        })
    }

    fn crash_sender(&self, from: NodeId, body: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(async move {
            match self.node.get() {
                Some(node) => {
                    node.crash_reports
                        .handle_crash_sender_request(from, &body)
                        .await
                }
                None => Vec::new(),
            }
        })
    }

    fn is_key_trusted(&self, proof: &Proof) -> bool {
        self.group
            .get()
            .is_some_and(|group| proof.is_trusted_by(&group.state()))
    }

    fn may_use_control_lane(&self, node: NodeId) -> bool {
        self.group
            .get()
            .is_some_and(|group| !group.state().is_gone(node) || group.is_voter(node))
    }

    fn twin(&self, duplicate: DuplicateNode) {
        let description = format!("{duplicate:?}");
        // The machine with the duplicate id keeps reconnecting, so log the conflict only once.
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

    fn removed(&self, node: NodeId) -> Option<String> {
        let group = self.group.get()?;
        let state = group.state();
        if group.is_voter(node) {
            return None;
        }

        let removed_member = state
            .members
            .get(&node)
            .filter(|member| member.state == MemberState::Removed)?;
        Some(format!(
            "machine {node} is no member of this cluster any more: {}",
            removed_member.reason
        ))
    }

    fn is_removed(&self, by: NodeId, why: &str) {
        let is_first_refusal = self.node.get().is_some_and(|node| {
            node.control
                .departure_reason
                .set(format!("machine {by} says: {why}"))
                .is_ok()
        });

        if is_first_refusal {
            tracing::error!(
                %by,
                why,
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
    fn a_starting_node_refuses_a_request_so_that_its_sender_can_use_another_node() {
        let request = Request::Roots {
            partitions: Vec::new(),
        };
        let frame = RequestFrame {
            epoch: 0,
            view_index: 0,
            steady_ms: 0,
            time_left_ms: 1000,
            purge_floor: 0,
            log_stamp: 0,
            request,
        };

        let response = NodeInbox::new()
            .0
            .request(NodeId(2), wire::Lane::Requests, frame.encode())
            .now_or_never()
            .unwrap();
        assert_eq!(
            ResponseFrame::decode(&response).unwrap().response,
            Response::Refused(RefusalReason::NotYet)
        );
    }
}

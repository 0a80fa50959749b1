//! Records the messages that a test receives when it acts as a peer.

use std::sync::Mutex;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use ringfort::base::id::NodeId;
use ringfort::net::peer::Inbox;
use ringfort::net::peer::twins::DuplicateNode;
use ringfort::net::wire::Lane;

#[derive(Default)]
pub struct RecordingInbox(pub Mutex<Vec<(NodeId, Vec<u8>)>>);

impl Inbox for RecordingInbox {
    fn on_message(&self, from: NodeId, lane: Lane, body: Vec<u8>) {
        if lane == Lane::Gossip {
            self.0.lock().unwrap().push((from, body));
        }
    }

    fn on_request(&self, _from: NodeId, _lane: Lane, _body: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        async { Vec::new() }.boxed()
    }

    fn on_join_request(
        &self,
        _from: std::net::SocketAddr,
        _body: Vec<u8>,
    ) -> BoxFuture<'_, Vec<u8>> {
        async { Vec::new() }.boxed()
    }

    fn is_key_trusted(&self, _proof: &ringfort::net::tls::pins::PresentedCertificates) -> bool {
        true
    }

    fn may_use_control_lane(&self, _node: NodeId) -> bool {
        false
    }

    fn on_duplicate_node(&self, _twin: DuplicateNode) {}
}

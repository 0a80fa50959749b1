//! Tests how the connections between peers open, close and recover. A lane is the connection for
//! one class of traffic. To cut a lane is to drop its traffic silently, as a network partition
//! would.

use std::time::Duration;

use super::{Authority, TIMEOUT, TestNode, connect, connected_pair, eventually, loopback_settings};
use crate::peer::count::TransportEvent;
use crate::peer::twins::{DuplicateNode, SeenAddress};
use crate::peer::{CallError, LaneState, NotSent, TransportSettings};
use crate::wire::Lane;
use crate::wire::hello::Incarnation;

#[tokio::test]
async fn a_peer_that_restarts_on_the_same_port_is_reconnected() {
    let authority = Authority::new();
    let node1 = TestNode::start(&authority.issue_identity(1));
    let node2 = TestNode::start(&authority.issue_identity(2));
    node1.add_peer(&node2);
    node2.add_peer(&node1);
    node1.wait_for_all_lanes_up(&node2).await;
    let pending_call = node1.peers.call(node2.id, Lane::Requests, b"wait", TIMEOUT);
    node2.wait_for_blocked_requests(1).await;
    let address = node2.peers.listen_address();
    node2.peers.close().await;
    assert_eq!(
        pending_call.await,
        Err(CallError::ConnectionLost),
        "it was heard, nobody knows what was done"
    );
    node1
        .wait_for_lane_down(&node2, Lane::Requests, "its end is noticed")
        .await;
    assert_eq!(
        node1.peers.send(node2.id, Lane::Requests, b"x"),
        Err(NotSent::Down)
    );
    let call_result = node1.peers.call(node2.id, Lane::Bulk, b"x", TIMEOUT).await;
    assert_eq!(call_result, Err(CallError::NotSent(NotSent::Down)));
    assert!(node1.peers.links()[0].lanes[2].last_failure.is_some());
    let restarted_node2 = TestNode::start_with(
        &authority.issue_identity(2),
        TransportSettings::bind(address).unwrap(),
    );
    restarted_node2.add_peer(&node1);
    node1.wait_for_all_lanes_up(&restarted_node2).await;
    restarted_node2.wait_for_all_lanes_up(&node1).await;
    assert_eq!(
        node1.call(&restarted_node2, Lane::Requests, b"ab").await,
        b"ba"
    );
}

#[tokio::test]
async fn a_node_that_moved_is_found_at_its_new_address() {
    let authority = Authority::new();
    let node1 = TestNode::start(&authority.issue_identity(1));
    let node2 = TestNode::start(&authority.issue_identity(2));
    let closed_address = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    node2.add_peer(&node1);
    assert!(node1.peers.add_member(
        node2.id,
        vec![closed_address.to_string(), "not an address".to_owned()]
    ));
    node1
        .wait_for_lane_down(&node2, Lane::Bulk, "it is not there")
        .await;
    assert!(
        node1
            .peers
            .add_member(node2.id, vec![closed_address.to_string(), node2.address()])
    );
    node1.wait_for_all_lanes_up(&node2).await;
    assert_eq!(node1.call(&node2, Lane::Bulk, b"ab").await, b"ba");
}

#[tokio::test]
async fn nodes_that_swapped_addresses_are_still_reached() {
    let authority = Authority::new();
    let [node1, node2, node3] = [1, 2, 3].map(|id| TestNode::start(&authority.issue_identity(id)));
    node2.add_peer(&node1);
    node3.add_peer(&node1);
    assert!(node1.peers.add_member(node2.id, vec![node3.address()]));
    assert!(node1.peers.add_member(node3.id, vec![node2.address()]));
    node1.wait_for_all_lanes_up(&node2).await;
    node1.wait_for_all_lanes_up(&node3).await;
    assert_eq!(
        node1.peers.connected_address(node2.id),
        Some(node2.peers.listen_address())
    );
    assert_eq!(node1.call(&node2, Lane::Bulk, b"ab").await, b"ba");
}

#[tokio::test]
async fn a_peer_is_reached_at_a_former_address_of_the_dialler_or_at_a_hinted_address() {
    let authority = Authority::new();
    let [node1, node2, node3] = [1, 2, 3].map(|id| TestNode::start(&authority.issue_identity(id)));
    node2.add_peer(&node1);
    node3.add_peer(&node1);
    node1.peers.set_former_addresses(vec![node2.address()]);
    // Give `node1` its own address as the address of `node2`, so that it dials itself. Reaching
    // itself must not count as a duplicate node id.
    assert!(node1.peers.add_member(node2.id, vec![node1.address()]));
    assert!(node1.peers.add_member(node3.id, Vec::new()));
    node1.wait_for_all_lanes_up(&node2).await;
    assert_eq!(
        (
            node1.event_count(TransportEvent::DuplicateNodeId),
            node1.inbox.duplicate_nodes.lock().len()
        ),
        (0, 0)
    );
    node1.peers.add_address_hint(node3.id, node3.address());
    node1.wait_for_all_lanes_up(&node3).await;
}

#[tokio::test]
async fn a_forgotten_node_is_disconnected_and_refused() {
    let (node1, node2) = connected_pair().await;
    let incoming_call = node2.peers.call(node1.id, Lane::Control, b"wait", TIMEOUT);
    node1.wait_for_blocked_requests(1).await;
    let outgoing_call = node1.peers.call(node2.id, Lane::Control, b"wait", TIMEOUT);
    node1.peers.forget(node2.id);
    std::assert_matches!(
        outgoing_call.await,
        Err(CallError::ConnectionLost | CallError::NotSent(NotSent::Closed))
    );
    assert_eq!(
        node1.peers.send(node2.id, Lane::Gossip, b""),
        Err(NotSent::UnknownNode)
    );
    assert!(node1.peers.links().is_empty());
    assert!(node1.peers.peer_ids().is_empty());
    assert_eq!(incoming_call.await, Err(CallError::ConnectionLost));
    eventually("it is refused", || {
        node1.event_count(TransportEvent::NotAdmitted) > 0
            && node2.event_count(TransportEvent::RefusedByPeer) > 0
    })
    .await;
    node2
        .wait_for_gossip_failure(0, "not known as a member")
        .await;
    node1.add_peer(&node2);
    node1.wait_for_all_lanes_up(&node2).await;
    node2.wait_for_all_lanes_up(&node1).await;
    assert_eq!(node2.call(&node1, Lane::Control, b"ab").await, b"ba");
}

#[tokio::test]
async fn cutting_a_lane_drops_its_traffic_both_ways_and_does_not_affect_other_lanes() {
    let (node1, node2) = connected_pair().await;
    node1.peers.set_cut(Some(Lane::Control), None, true);
    node1.peers.send(node2.id, Lane::Control, b"lost").unwrap();
    let short_timeout = Duration::from_millis(50);
    assert_eq!(
        node1
            .peers
            .call(node2.id, Lane::Control, b"ab", short_timeout)
            .await,
        Err(CallError::TimedOut)
    );
    assert_eq!(
        node2
            .peers
            .call(node1.id, Lane::Control, b"ab", short_timeout)
            .await,
        Err(CallError::TimedOut)
    );
    assert_eq!(node1.call(&node2, Lane::Requests, b"ab").await, b"ba");
    assert_eq!(node2.call(&node1, Lane::Gossip, b"ab").await, b"ba");
    // Both sides detect the cut through their idle timeout.
    for (from, to) in [(&node1, &node2), (&node2, &node1)] {
        from.wait_for_lane_down(to, Lane::Control, "silence is noticed")
            .await;
        assert!(from.event_count(TransportEvent::IdleTimedOut) > 0);
        assert_eq!(from.lane_state(to, Lane::Requests), Some(LaneState::Up));
    }
    node1.peers.set_cut(None, None, false);
    node1.wait_for_all_lanes_up(&node2).await;
    node2.wait_for_all_lanes_up(&node1).await;
    assert_eq!(node1.call(&node2, Lane::Control, b"ab").await, b"ba");
    assert!(
        node2.inbox.messages.lock().is_empty(),
        "what was cut does not come later"
    );
}

#[tokio::test]
async fn a_peer_added_during_a_cut_is_reached_after_the_cut_ends() {
    let authority = Authority::new();
    let node1 = TestNode::start(&authority.issue_identity(1));
    let node2 = TestNode::start(&authority.issue_identity(2));
    node1.peers.set_cut(None, Some(node2.id), true);
    node1.add_peer(&node2);
    node2.add_peer(&node1);
    eventually("neither reaches the other", || {
        node1.lane_state(&node2, Lane::Gossip) == Some(LaneState::Down)
            && node2.lane_state(&node1, Lane::Gossip) == Some(LaneState::Down)
    })
    .await;
    node1.peers.set_cut(None, Some(node2.id), false);
    node1.wait_for_all_lanes_up(&node2).await;
    node2.wait_for_all_lanes_up(&node1).await;
}

#[tokio::test]
async fn pings_keep_an_idle_connection_open() {
    let (node1, node2) = connected_pair().await;
    let last_received_at = node1.peers.links()[0].last_received_at.unwrap();
    // Wait past the idle timeout (`PEER_SILENCE_MAX`), so that only pings can have kept the
    // connection open.
    let after_idle_timeout = last_received_at
        + ringfort_base::limits::PEER_SILENCE_MAX
        + crate::peer::dial::PEER_PING_INTERVAL;
    eventually("it is heard of", || {
        node1.peers.links()[0].last_received_at.unwrap() > after_idle_timeout
    })
    .await;
    assert_eq!(
        (
            node1.event_count(TransportEvent::Connected),
            node1.event_count(TransportEvent::IdleTimedOut)
        ),
        (4, 0)
    );
    assert_eq!(
        (
            node2.event_count(TransportEvent::Connected),
            node2.event_count(TransportEvent::IdleTimedOut)
        ),
        (4, 0)
    );
}

#[tokio::test]
async fn a_closing_node_responds_to_running_requests() {
    let (node1, node2) = connected_pair().await;
    let pending_call = node1.peers.call(node2.id, Lane::Requests, b"wait", TIMEOUT);
    node2.wait_for_blocked_requests(1).await;
    let node2_peers = node2.peers.clone();
    let (response, ()) = tokio::join!(pending_call, async {
        let close_future = node2_peers.close();
        node2.inbox.release_gate.add_permits(1);
        close_future.await;
    });
    assert_eq!(response.unwrap(), b"tiaw");
    assert_eq!(
        node2.peers.send(node1.id, Lane::Gossip, b""),
        Err(NotSent::Closed)
    );
    assert!(
        !node2
            .peers
            .add_member(ringfort_base::id::NodeId(5), Vec::new())
    );
    assert!(
        tokio::net::TcpStream::connect(node2.peers.listen_address())
            .await
            .is_err()
    );
}

/// If two processes have the same node id, every peer admits only the newer process, until that
/// process goes silent.
#[tokio::test]
async fn only_the_newest_incarnation_of_a_node_is_admitted() {
    let authority = Authority::new();
    let duplicate_timeout = Duration::from_secs(1);
    let node1 = TestNode::start_with(
        &authority.issue_identity(1),
        TransportSettings {
            duplicate_node_timeout: duplicate_timeout,
            ..loopback_settings()
        },
    );
    let settings_with_incarnation = |number, tie_breaker| TransportSettings {
        incarnation: Some(Incarnation {
            number,
            tie_breaker,
        }),
        ..loopback_settings()
    };
    let node2 = TestNode::start_with(
        &authority.issue_identity(2),
        settings_with_incarnation(7, 5),
    );
    connect(&node1, &node2).await;

    // An incarnation is one run of a process. If two incarnations have the same number, every node
    // admits the one with the higher tie-breaker. Here that is `node2`.
    let older_duplicate = TestNode::start_with(
        &authority.issue_identity(2),
        settings_with_incarnation(7, 4),
    );
    older_duplicate.add_peer(&node1);
    eventually("it is told of at both", || {
        let has_reported_duplicate =
            |node: &TestNode| !node.inbox.duplicate_nodes.lock().is_empty();
        has_reported_duplicate(&node1) && has_reported_duplicate(&older_duplicate)
    })
    .await;
    let admitted_address = Some(SeenAddress::Listening(node2.peers.listen_address()));
    let refused_address = SeenAddress::Source([127, 0, 0, 1].into());
    let expected_report = DuplicateNode::RefusedLocally {
        node: node2.id,
        refused_address,
        admitted_address,
    };
    assert!(
        node1
            .inbox
            .duplicate_nodes
            .lock()
            .iter()
            .all(|report| *report == expected_report),
        "{:?}",
        node1.inbox.duplicate_nodes
    );
    let admitted_address_text = node2.address();
    let is_superseded_report = |report: &DuplicateNode| matches!(report, DuplicateNode::RefusedByPeer { peer, reason } if *peer == node1.id && reason.contains(&admitted_address_text));
    assert!(
        older_duplicate
            .inbox
            .duplicate_nodes
            .lock()
            .iter()
            .all(is_superseded_report),
        "{:?}",
        older_duplicate.inbox.duplicate_nodes
    );
    assert!(node1.event_count(TransportEvent::EarlierIncarnation) > 0);
    assert!(older_duplicate.event_count(TransportEvent::RefusedByPeer) > 0);
    assert_eq!(node2.call(&node1, Lane::Requests, b"ab").await, b"ba");
    assert_eq!(node1.call(&node2, Lane::Requests, b"ab").await, b"ba");
    older_duplicate.peers.close().await;

    // When `node1` admits a newer incarnation, it closes its connections to and from `node2`.
    let pending_call = node2.peers.call(node1.id, Lane::Requests, b"wait", TIMEOUT);
    node1.wait_for_blocked_requests(1).await;
    let newer_duplicate = TestNode::start_with(
        &authority.issue_identity(2),
        settings_with_incarnation(8, 1),
    );
    newer_duplicate.add_peer(&node1);
    newer_duplicate.wait_for_all_lanes_up(&node1).await;
    assert_eq!(pending_call.await, Err(CallError::ConnectionLost));
    eventually("it is not spoken with", || {
        let is_down = |from: &TestNode, to: &TestNode| {
            from.lane_state(to, Lane::Control) == Some(LaneState::Down)
        };
        is_down(&node2, &node1) && is_down(&node1, &node2)
    })
    .await;
    assert!(
        node1
            .peers
            .add_member(newer_duplicate.id, vec![newer_duplicate.address()])
    );
    node1.wait_for_all_lanes_up(&newer_duplicate).await;
    assert_eq!(newer_duplicate.call(&node1, Lane::Bulk, b"ab").await, b"ba");
    node1.inbox.release_gate.add_permits(1);

    // After `newer_duplicate` has stopped, `node2` is admitted again.
    newer_duplicate.peers.close().await;
    node2.wait_for_all_lanes_up(&node1).await;
    assert!(node1.peers.add_member(node2.id, vec![node2.address()]));
    node1.wait_for_all_lanes_up(&node2).await;
}

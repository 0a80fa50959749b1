//! Tests how connections open, close and recover.

use std::time::Duration;

use super::{Authority, Node, TIMEOUT, connect, connected_pair, eventually, loopback_settings};
use crate::peer::count::TransportEvent;
use crate::peer::twins::{DuplicateNode, SeenAddress};
use crate::peer::{CallError, LaneState, NotSent, Settings};
use crate::wire::Lane;
use crate::wire::hello::Incarnation;

#[tokio::test]
async fn a_peer_that_restarts_on_the_same_port_is_reconnected() {
    let authority = Authority::new();
    let one = Node::start(&authority.node(1));
    let two = Node::start(&authority.node(2));
    one.add_peer(&two);
    two.add_peer(&one);
    one.wait_for_all_lanes_up(&two).await;
    let pending = one.peers.call(two.id, Lane::Requests, b"wait", TIMEOUT);
    two.wait_for_blocked_requests(1).await;
    let address = two.peers.address();
    two.peers.close().await;
    assert_eq!(
        pending.await,
        Err(CallError::Lost),
        "it was heard, nobody knows what was done"
    );
    one.wait_for_lane_down(&two, Lane::Requests, "its end is noticed")
        .await;
    assert_eq!(
        one.peers.send(two.id, Lane::Requests, b"x"),
        Err(NotSent::Down)
    );
    let call_result = one.peers.call(two.id, Lane::Bulk, b"x", TIMEOUT).await;
    assert_eq!(call_result, Err(CallError::NotSent(NotSent::Down)));
    assert!(one.peers.links()[0].lanes[2].last_failure.is_some());
    let restarted = Node::start_with(&authority.node(2), Settings::bind(address).unwrap());
    restarted.add_peer(&one);
    one.wait_for_all_lanes_up(&restarted).await;
    restarted.wait_for_all_lanes_up(&one).await;
    assert_eq!(one.call(&restarted, Lane::Requests, b"ab").await, b"ba");
}

#[tokio::test]
async fn a_node_that_moved_is_found_at_its_new_address() {
    let authority = Authority::new();
    let one = Node::start(&authority.node(1));
    let two = Node::start(&authority.node(2));
    let closed_address = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    two.add_peer(&one);
    assert!(one.peers.add_member(
        two.id,
        vec![closed_address.to_string(), "not an address".to_owned()]
    ));
    one.wait_for_lane_down(&two, Lane::Bulk, "it is not there")
        .await;
    assert!(
        one.peers
            .add_member(two.id, vec![closed_address.to_string(), two.address()])
    );
    one.wait_for_all_lanes_up(&two).await;
    assert_eq!(one.call(&two, Lane::Bulk, b"ab").await, b"ba");
}

#[tokio::test]
async fn nodes_that_swapped_addresses_are_still_reached() {
    let authority = Authority::new();
    let [one, two, three] = [1, 2, 3].map(|node| Node::start(&authority.node(node)));
    two.add_peer(&one);
    three.add_peer(&one);
    assert!(one.peers.add_member(two.id, vec![three.address()]));
    assert!(one.peers.add_member(three.id, vec![two.address()]));
    one.wait_for_all_lanes_up(&two).await;
    one.wait_for_all_lanes_up(&three).await;
    assert_eq!(
        one.peers.connected_address(two.id),
        Some(two.peers.address())
    );
    assert_eq!(one.call(&two, Lane::Bulk, b"ab").await, b"ba");
}

#[tokio::test]
async fn a_peer_is_reached_at_a_former_local_address_and_at_a_hinted_address() {
    let authority = Authority::new();
    let [one, two, three] = [1, 2, 3].map(|node| Node::start(&authority.node(node)));
    two.add_peer(&one);
    three.add_peer(&one);
    one.peers.set_former_addresses(vec![two.address()]);
    // `one` dials its own address for `two`, which must not be reported as a duplicate node id.
    assert!(one.peers.add_member(two.id, vec![one.address()]));
    assert!(one.peers.add_member(three.id, Vec::new()));
    one.wait_for_all_lanes_up(&two).await;
    assert_eq!(
        (
            one.count(TransportEvent::SameNode),
            one.inbox.duplicate_nodes.lock().len()
        ),
        (0, 0)
    );
    one.peers.add_address_hint(three.id, three.address());
    one.wait_for_all_lanes_up(&three).await;
}

#[tokio::test]
async fn a_forgotten_node_is_cut_off_and_refused() {
    let (one, two) = connected_pair().await;
    let incoming_call = two.peers.call(one.id, Lane::Control, b"wait", TIMEOUT);
    one.wait_for_blocked_requests(1).await;
    let outgoing_call = one.peers.call(two.id, Lane::Control, b"wait", TIMEOUT);
    one.peers.forget(two.id);
    std::assert_matches!(
        outgoing_call.await,
        Err(CallError::Lost | CallError::NotSent(NotSent::Closed))
    );
    assert_eq!(
        one.peers.send(two.id, Lane::Gossip, b""),
        Err(NotSent::Unknown)
    );
    assert!(one.peers.links().is_empty());
    assert!(one.peers.peer_ids().is_empty());
    assert_eq!(incoming_call.await, Err(CallError::Lost));
    eventually("it is refused", || {
        one.count(TransportEvent::NotAdmitted) > 0 && two.count(TransportEvent::RefusedByPeer) > 0
    })
    .await;
    two.wait_for_error(0, "not known as a member").await;
    one.add_peer(&two);
    one.wait_for_all_lanes_up(&two).await;
    two.wait_for_all_lanes_up(&one).await;
    assert_eq!(two.call(&one, Lane::Control, b"ab").await, b"ba");
}

#[tokio::test]
async fn cutting_a_lane_drops_its_traffic_both_ways_and_spares_other_lanes() {
    let (one, two) = connected_pair().await;
    one.peers.set_cut(Some(Lane::Control), None, true);
    one.peers.send(two.id, Lane::Control, b"lost").unwrap();
    let short_timeout = Duration::from_millis(50);
    assert_eq!(
        one.peers
            .call(two.id, Lane::Control, b"ab", short_timeout)
            .await,
        Err(CallError::TimedOut)
    );
    assert_eq!(
        two.peers
            .call(one.id, Lane::Control, b"ab", short_timeout)
            .await,
        Err(CallError::TimedOut)
    );
    assert_eq!(one.call(&two, Lane::Requests, b"ab").await, b"ba");
    assert_eq!(two.call(&one, Lane::Gossip, b"ab").await, b"ba");
    // Both sides detect the cut through their idle timeout.
    for (from, to) in [(&one, &two), (&two, &one)] {
        from.wait_for_lane_down(to, Lane::Control, "silence is noticed")
            .await;
        assert!(from.count(TransportEvent::IdleTimedOut) > 0);
        assert_eq!(from.lane_state(to, Lane::Requests), Some(LaneState::Up));
    }
    one.peers.set_cut(None, None, false);
    one.wait_for_all_lanes_up(&two).await;
    two.wait_for_all_lanes_up(&one).await;
    assert_eq!(one.call(&two, Lane::Control, b"ab").await, b"ba");
    assert!(
        two.inbox.messages.lock().is_empty(),
        "what was cut does not come later"
    );
}

#[tokio::test]
async fn a_peer_added_during_a_cut_is_reached_after_the_cut_ends() {
    let authority = Authority::new();
    let one = Node::start(&authority.node(1));
    let two = Node::start(&authority.node(2));
    one.peers.set_cut(None, Some(two.id), true);
    one.add_peer(&two);
    two.add_peer(&one);
    eventually("neither reaches the other", || {
        one.lane_state(&two, Lane::Gossip) == Some(LaneState::Down)
            && two.lane_state(&one, Lane::Gossip) == Some(LaneState::Down)
    })
    .await;
    one.peers.set_cut(None, Some(two.id), false);
    one.wait_for_all_lanes_up(&two).await;
    two.wait_for_all_lanes_up(&one).await;
}

#[tokio::test]
async fn pings_keep_an_idle_connection_open() {
    let (one, two) = connected_pair().await;
    let last_received = one.peers.links()[0].last_received.unwrap();
    // Wait past the silence limit, so that only pings can have kept the connection open.
    let past_silence_limit = last_received
        + ringfort_base::limits::PEER_SILENCE_MAX
        + crate::peer::dial::PEER_PING_INTERVAL;
    eventually("it is heard of", || {
        one.peers.links()[0].last_received.unwrap() > past_silence_limit
    })
    .await;
    assert_eq!(
        (
            one.count(TransportEvent::Connected),
            one.count(TransportEvent::IdleTimedOut)
        ),
        (4, 0)
    );
    assert_eq!(
        (
            two.count(TransportEvent::Connected),
            two.count(TransportEvent::IdleTimedOut)
        ),
        (4, 0)
    );
}

#[tokio::test]
async fn a_closing_node_responds_to_running_requests() {
    let (one, two) = connected_pair().await;
    let pending = one.peers.call(two.id, Lane::Requests, b"wait", TIMEOUT);
    two.wait_for_blocked_requests(1).await;
    let two_peers = two.peers.clone();
    let (answer, ()) = tokio::join!(pending, async {
        let closing = two_peers.close();
        two.inbox.release_gate.add_permits(1);
        closing.await;
    });
    assert_eq!(answer.unwrap(), b"tiaw");
    assert_eq!(
        two.peers.send(one.id, Lane::Gossip, b""),
        Err(NotSent::Closed)
    );
    assert!(
        !two.peers
            .add_member(ringfort_base::id::NodeId(5), Vec::new())
    );
    assert!(
        tokio::net::TcpStream::connect(two.peers.address())
            .await
            .is_err()
    );
}

/// Of two processes with the same node id, every peer admits the one that started later, until that
/// process goes silent.
#[tokio::test]
async fn only_the_newest_incarnation_of_a_node_is_admitted() {
    let authority = Authority::new();
    let duplicate_timeout = Duration::from_secs(1);
    let one = Node::start_with(
        &authority.node(1),
        Settings {
            duplicate_node_timeout: duplicate_timeout,
            ..loopback_settings()
        },
    );
    let settings_with_incarnation = |start, draw| Settings {
        incarnation: Some(Incarnation {
            number: start,
            tie_breaker: draw,
        }),
        ..loopback_settings()
    };
    let two = Node::start_with(&authority.node(2), settings_with_incarnation(7, 5));
    connect(&one, &two).await;

    // With equal incarnation numbers the random tie-breaker decides, so every node chooses the same
    // process.
    let earlier = Node::start_with(&authority.node(2), settings_with_incarnation(7, 4));
    earlier.add_peer(&one);
    eventually("it is told of at both", || {
        let has_reported_duplicate = |node: &Node| !node.inbox.duplicate_nodes.lock().is_empty();
        has_reported_duplicate(&one) && has_reported_duplicate(&earlier)
    })
    .await;
    let admitted_address = Some(SeenAddress::At(two.peers.address()));
    let refused_address = SeenAddress::From([127, 0, 0, 1].into());
    let refused = DuplicateNode::Refused {
        node: two.id,
        there: refused_address,
        other: admitted_address,
    };
    assert!(
        one.inbox
            .duplicate_nodes
            .lock()
            .iter()
            .all(|report| *report == refused),
        "{:?}",
        one.inbox.duplicate_nodes
    );
    let admitted_address_text = two.address();
    let is_superseded_report = |report: &DuplicateNode| matches!(report, DuplicateNode::Fenced { by, why } if *by == one.id && why.contains(&admitted_address_text));
    assert!(
        earlier
            .inbox
            .duplicate_nodes
            .lock()
            .iter()
            .all(is_superseded_report),
        "{:?}",
        earlier.inbox.duplicate_nodes
    );
    assert!(one.count(TransportEvent::EarlierIncarnation) > 0);
    assert!(earlier.count(TransportEvent::RefusedByPeer) > 0);
    assert_eq!(two.call(&one, Lane::Requests, b"ab").await, b"ba");
    assert_eq!(one.call(&two, Lane::Requests, b"ab").await, b"ba");
    earlier.peers.close().await;

    // A newer incarnation closes the connections of `two` in both directions.
    let pending_call = two.peers.call(one.id, Lane::Requests, b"wait", TIMEOUT);
    one.wait_for_blocked_requests(1).await;
    let later = Node::start_with(&authority.node(2), settings_with_incarnation(8, 1));
    later.add_peer(&one);
    later.wait_for_all_lanes_up(&one).await;
    assert_eq!(pending_call.await, Err(CallError::Lost));
    eventually("it is not spoken with", || {
        let is_down =
            |from: &Node, to: &Node| from.lane_state(to, Lane::Control) == Some(LaneState::Down);
        is_down(&two, &one) && is_down(&one, &two)
    })
    .await;
    assert!(one.peers.add_member(later.id, vec![later.address()]));
    one.wait_for_all_lanes_up(&later).await;
    assert_eq!(later.call(&one, Lane::Bulk, b"ab").await, b"ba");
    one.inbox.release_gate.add_permits(1);

    // After `later` has stopped, `two` is admitted again.
    later.peers.close().await;
    two.wait_for_all_lanes_up(&one).await;
    assert!(one.peers.add_member(two.id, vec![two.address()]));
    one.wait_for_all_lanes_up(&two).await;
}

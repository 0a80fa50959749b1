//! Tests how connections open, close and recover.

use std::time::Duration;

use super::{Authority, Node, TIMEOUT, connect, eventually, loopback, pair};
use crate::peer::count::Count;
use crate::peer::twins::{DuplicateNode, Met};
use crate::peer::{CallError, LaneState, NotSent, Settings};
use crate::wire::Lane;
use crate::wire::hello::Incarnation;

#[tokio::test]
async fn a_peer_that_starts_again_on_its_port_is_found_again() {
    let authority = Authority::new();
    let one = Node::start(&authority.node(1));
    let two = Node::start(&authority.node(2));
    one.know(&two);
    two.know(&one);
    one.all_up(&two).await;
    let pending = one.peers.call(two.id, Lane::Requests, b"wait", TIMEOUT);
    two.asked(1).await;
    let address = two.peers.address();
    two.peers.close().await;
    assert_eq!(
        pending.await,
        Err(CallError::Lost),
        "it was heard, nobody knows what was done"
    );
    one.lane_down(&two, Lane::Requests, "its end is noticed")
        .await;
    assert_eq!(
        one.peers.send(two.id, Lane::Requests, b"x"),
        Err(NotSent::Down)
    );
    let down = one.peers.call(two.id, Lane::Bulk, b"x", TIMEOUT).await;
    assert_eq!(down, Err(CallError::NotSent(NotSent::Down)));
    assert!(one.peers.links()[0].lanes[2].why.is_some());
    let again = Node::start_with(&authority.node(2), Settings::bind(address).unwrap());
    again.know(&one);
    one.all_up(&again).await;
    again.all_up(&one).await;
    assert_eq!(one.ask(&again, Lane::Requests, b"ab").await, b"ba");
}

#[tokio::test]
async fn a_node_that_moved_is_found_at_its_new_address() {
    let authority = Authority::new();
    let one = Node::start(&authority.node(1));
    let two = Node::start(&authority.node(2));
    let nowhere = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    two.know(&one);
    assert!(one.peers.know(
        two.id,
        vec![nowhere.to_string(), "not an address".to_owned()]
    ));
    one.lane_down(&two, Lane::Bulk, "it is not there").await;
    assert!(
        one.peers
            .know(two.id, vec![nowhere.to_string(), two.place()])
    );
    one.all_up(&two).await;
    assert_eq!(one.ask(&two, Lane::Bulk, b"ab").await, b"ba");
}

#[tokio::test]
async fn nodes_at_each_others_addresses_are_found_there() {
    let authority = Authority::new();
    let [one, two, three] = [1, 2, 3].map(|node| Node::start(&authority.node(node)));
    two.know(&one);
    three.know(&one);
    assert!(one.peers.know(two.id, vec![three.place()]));
    assert!(one.peers.know(three.id, vec![two.place()]));
    one.all_up(&two).await;
    one.all_up(&three).await;
    assert_eq!(one.peers.reaches_at(two.id), Some(two.peers.address()));
    assert_eq!(one.ask(&two, Lane::Bulk, b"ab").await, b"ba");
}

#[tokio::test]
async fn a_node_is_found_at_a_former_address_of_this_one_and_at_a_reported_one() {
    let authority = Authority::new();
    let [one, two, three] = [1, 2, 3].map(|node| Node::start(&authority.node(node)));
    two.know(&one);
    three.know(&one);
    one.peers.left(vec![two.place()]);
    // `one` dials its own address for `two`, which must not count as a twin.
    assert!(one.peers.know(two.id, vec![one.place()]));
    assert!(one.peers.know(three.id, Vec::new()));
    one.all_up(&two).await;
    assert_eq!(
        (one.count(Count::SameNode), one.inbox.twins.lock().len()),
        (0, 0)
    );
    one.peers.find(three.id, three.place());
    one.all_up(&three).await;
}

#[tokio::test]
async fn a_forgotten_node_is_cut_off_and_refused() {
    let (one, two) = pair().await;
    let pending = two.peers.call(one.id, Lane::Control, b"wait", TIMEOUT);
    one.asked(1).await;
    let asked = one.peers.call(two.id, Lane::Control, b"wait", TIMEOUT);
    one.peers.forget(two.id);
    std::assert_matches!(
        asked.await,
        Err(CallError::Lost | CallError::NotSent(NotSent::Closed))
    );
    assert_eq!(
        one.peers.send(two.id, Lane::Gossip, b""),
        Err(NotSent::Unknown)
    );
    assert!(one.peers.links().is_empty());
    assert!(one.peers.known().is_empty());
    assert_eq!(pending.await, Err(CallError::Lost));
    eventually("it is refused", || {
        one.count(Count::NotAdmitted) > 0 && two.count(Count::RefusedByPeer) > 0
    })
    .await;
    two.reports_trouble(0, "not known as a member").await;
    one.know(&two);
    one.all_up(&two).await;
    two.all_up(&one).await;
    assert_eq!(two.ask(&one, Lane::Control, b"ab").await, b"ba");
}

#[tokio::test]
async fn a_cut_lane_is_silent_both_ways_and_others_are_not() {
    let (one, two) = pair().await;
    one.peers.cut(Some(Lane::Control), None, true);
    one.peers.send(two.id, Lane::Control, b"lost").unwrap();
    let short = Duration::from_millis(50);
    assert_eq!(
        one.peers.call(two.id, Lane::Control, b"ab", short).await,
        Err(CallError::TimedOut)
    );
    assert_eq!(
        two.peers.call(one.id, Lane::Control, b"ab", short).await,
        Err(CallError::TimedOut)
    );
    assert_eq!(one.ask(&two, Lane::Requests, b"ab").await, b"ba");
    assert_eq!(two.ask(&one, Lane::Gossip, b"ab").await, b"ba");
    // Both sides detect the cut by its silence.
    for (from, to) in [(&one, &two), (&two, &one)] {
        from.lane_down(to, Lane::Control, "silence is noticed")
            .await;
        assert!(from.count(Count::IdleTimedOut) > 0);
        assert_eq!(from.link(to, Lane::Requests), Some(LaneState::Up));
    }
    one.peers.cut(None, None, false);
    one.all_up(&two).await;
    two.all_up(&one).await;
    assert_eq!(one.ask(&two, Lane::Control, b"ab").await, b"ba");
    assert!(
        two.inbox.messages.lock().is_empty(),
        "what was cut does not come later"
    );
}

#[tokio::test]
async fn a_node_known_while_all_is_cut_is_reached_after() {
    let authority = Authority::new();
    let one = Node::start(&authority.node(1));
    let two = Node::start(&authority.node(2));
    one.peers.cut(None, Some(two.id), true);
    one.know(&two);
    two.know(&one);
    eventually("neither reaches the other", || {
        one.link(&two, Lane::Gossip) == Some(LaneState::Down)
            && two.link(&one, Lane::Gossip) == Some(LaneState::Down)
    })
    .await;
    one.peers.cut(None, Some(two.id), false);
    one.all_up(&two).await;
    two.all_up(&one).await;
}

#[tokio::test]
async fn a_connection_lives_through_quiet() {
    let (one, two) = pair().await;
    let before = one.peers.links()[0].last_received.unwrap();
    // Wait past the silence limit, so that only pings can have kept the connection open.
    let enough =
        before + ringfort_base::limits::PEER_SILENCE_MAX + crate::peer::dial::PEER_PING_EVERY;
    eventually("it is heard of", || {
        one.peers.links()[0].last_received.unwrap() > enough
    })
    .await;
    assert_eq!(
        (one.count(Count::Connected), one.count(Count::IdleTimedOut)),
        (4, 0)
    );
    assert_eq!(
        (two.count(Count::Connected), two.count(Count::IdleTimedOut)),
        (4, 0)
    );
}

#[tokio::test]
async fn a_stop_answers_what_it_was_asked() {
    let (one, two) = pair().await;
    let pending = one.peers.call(two.id, Lane::Requests, b"wait", TIMEOUT);
    two.asked(1).await;
    let two_peers = two.peers.clone();
    let (answer, ()) = tokio::join!(pending, async {
        let closing = two_peers.close();
        two.inbox.let_go.add_permits(1);
        closing.await;
    });
    assert_eq!(answer.unwrap(), b"tiaw");
    assert_eq!(
        two.peers.send(one.id, Lane::Gossip, b""),
        Err(NotSent::Closed)
    );
    assert!(!two.peers.know(ringfort_base::id::NodeId(5), Vec::new()));
    assert!(
        tokio::net::TcpStream::connect(two.peers.address())
            .await
            .is_err()
    );
}

/// All peers choose the incarnation that started later, until it falls silent.
#[tokio::test]
async fn of_two_of_one_node_only_the_later_is_spoken_with() {
    let authority = Authority::new();
    let remembered = Duration::from_secs(1);
    let one = Node::start_with(
        &authority.node(1),
        Settings {
            twin_timeout: remembered,
            ..loopback()
        },
    );
    let incarnation = |start, draw| Settings {
        incarnation: Some(Incarnation { start, draw }),
        ..loopback()
    };
    let two = Node::start_with(&authority.node(2), incarnation(7, 5));
    connect(&one, &two).await;

    // With equal start counts either may win, but every node must choose the same.
    let earlier = Node::start_with(&authority.node(2), incarnation(7, 4));
    earlier.know(&one);
    eventually("it is told of at both", || {
        let has_twin = |node: &Node| !node.inbox.twins.lock().is_empty();
        has_twin(&one) && has_twin(&earlier)
    })
    .await;
    let listens = Some(Met::At(two.peers.address()));
    let from = Met::From([127, 0, 0, 1].into());
    let refused = DuplicateNode::Refused {
        node: two.id,
        there: from,
        other: listens,
    };
    assert!(
        one.inbox.twins.lock().iter().all(|twin| *twin == refused),
        "{:?}",
        one.inbox.twins
    );
    let place = two.place();
    let fenced = |twin: &DuplicateNode| matches!(twin, DuplicateNode::Fenced { by, why } if *by == one.id && why.contains(&place));
    assert!(
        earlier.inbox.twins.lock().iter().all(fenced),
        "{:?}",
        earlier.inbox.twins
    );
    assert!(one.count(Count::EarlierIncarnation) > 0);
    assert!(earlier.count(Count::RefusedByPeer) > 0);
    assert_eq!(two.ask(&one, Lane::Requests, b"ab").await, b"ba");
    assert_eq!(one.ask(&two, Lane::Requests, b"ab").await, b"ba");
    earlier.peers.close().await;

    // A later start ends the first incarnation's connections in both directions.
    let asked = two.peers.call(one.id, Lane::Requests, b"wait", TIMEOUT);
    one.asked(1).await;
    let later = Node::start_with(&authority.node(2), incarnation(8, 1));
    later.know(&one);
    later.all_up(&one).await;
    assert_eq!(asked.await, Err(CallError::Lost));
    eventually("it is not spoken with", || {
        let down = |from: &Node, to: &Node| from.link(to, Lane::Control) == Some(LaneState::Down);
        down(&two, &one) && down(&one, &two)
    })
    .await;
    assert!(one.peers.know(later.id, vec![later.place()]));
    one.all_up(&later).await;
    assert_eq!(later.ask(&one, Lane::Bulk, b"ab").await, b"ba");
    one.inbox.let_go.add_permits(1);

    // After the later one stops, the first is admitted again.
    later.peers.close().await;
    two.all_up(&one).await;
    assert!(one.peers.know(two.id, vec![two.place()]));
    one.all_up(&two).await;
}

//! Tests one-way messages and requests between connected nodes. A lane is the connection for one
//! class of traffic. A test node responds with the reversed request body. If the body is `wait`,
//! the response is delayed until the test adds a permit to the node's `release_gate`.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;

use super::{TIMEOUT, connected_pair, eventually};
use crate::peer::count::TransportEvent;
use crate::peer::lane::PEER_CALLS_MAX;
use crate::peer::serve::PEER_REQUESTS_MAX;
use crate::peer::{CallError, NotSent};
use crate::wire::{BODY_BYTES_MAX, Lane};
use ringfort_base::id::NodeId;
use ringfort_base::limits::PEER_MESSAGE_BYTES_MAX;

#[tokio::test]
async fn messages_and_requests_are_delivered_on_every_lane() {
    let (node1, node2) = connected_pair().await;
    for lane in Lane::ALL {
        node1
            .peers
            .send(node2.id, lane, lane.name().as_bytes())
            .unwrap();
        assert_eq!(node1.call(&node2, lane, b"abc").await, b"cba");
        assert_eq!(node2.call(&node1, lane, b"123").await, b"321");
        let message = (node1.id, lane, lane.name().as_bytes().to_vec());
        eventually("the message is there", || {
            node2.inbox.messages.lock().contains(&message)
        })
        .await;
    }
    assert_eq!(node2.inbox.messages.lock().len(), 4);
    let links = node1.peers.links();
    assert_eq!((links.len(), links[0].node), (1, node2.id));
    assert!(links[0].last_received_at.is_some());
    assert!(
        links[0]
            .lanes
            .iter()
            .all(|lane| lane.has_inbound_connection && lane.last_failure.is_none())
    );
    assert_eq!(
        links[0].lanes[0].address,
        Some(node2.peers.listen_address())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_of_ten_thousand_responses_is_matched_to_its_request() {
    let (node1, node2) = connected_pair().await;
    let callers = (0..100_u32).map(|caller_index| {
        let node1 = &node1;
        let node2 = &node2;
        async move {
            for request_index in 0..100_u32 {
                // The prefix `late` delays the response, so that responses arrive out of order.
                let prefix = if request_index % 2 == 0 {
                    "late"
                } else {
                    "now"
                };
                let body = format!(
                    "{prefix} {caller_index} {request_index} {}",
                    "x".repeat((caller_index * request_index) as usize % 3000)
                );
                let reversed: Vec<u8> = body.bytes().rev().collect();
                assert_eq!(
                    node1.call(node2, Lane::Requests, body.as_bytes()).await,
                    reversed
                );
            }
        }
    });
    join_all(callers).await;
    assert_eq!(
        (
            node1.event_count(TransportEvent::ResponseLate),
            node2.event_count(TransportEvent::HandlerFailed)
        ),
        (0, 0)
    );
}

#[tokio::test]
async fn the_largest_body_is_delivered_and_a_larger_one_is_refused_at_once() {
    let (node1, node2) = connected_pair().await;
    for len in [BODY_BYTES_MAX, BODY_BYTES_MAX + 1, PEER_MESSAGE_BYTES_MAX] {
        let mut body = vec![7; len];
        body[0] = 1;
        let response = node1.call(&node2, Lane::Bulk, &body).await;
        assert_eq!((response.len(), response.last()), (len, Some(&1)));
    }
    assert_eq!(
        node1
            .peers
            .send(node2.id, Lane::Gossip, &vec![7; BODY_BYTES_MAX + 1]),
        Err(NotSent::QueueFull)
    );
    let body = vec![7; PEER_MESSAGE_BYTES_MAX + 1];
    assert_eq!(
        node1.peers.send(node2.id, Lane::Bulk, &body),
        Err(NotSent::TooLarge)
    );
}

#[tokio::test]
async fn a_panicking_handler_does_not_affect_other_requests() {
    let (node1, node2) = connected_pair().await;
    let blocked_call = node1.peers.call(node2.id, Lane::Control, b"wait", TIMEOUT);
    let panic_result = node1
        .peers
        .call(node2.id, Lane::Control, b"panic", TIMEOUT)
        .await;
    assert_eq!(panic_result, Err(CallError::HandlerFailed));
    node1.peers.send(node2.id, Lane::Control, b"panic").unwrap();
    eventually("both are counted", || {
        node2.event_count(TransportEvent::HandlerFailed) == 2
    })
    .await;
    node2.inbox.release_gate.add_permits(1);
    assert_eq!(blocked_call.await.unwrap(), b"tiaw");
    assert_eq!(
        node1.event_count(TransportEvent::Connected),
        4,
        "no connection ended over it"
    );
}

#[tokio::test]
async fn the_response_to_an_abandoned_call_is_dropped() {
    let (node1, node2) = connected_pair().await;
    let short_timeout = Duration::from_millis(20);
    assert_eq!(
        node1
            .peers
            .call(node2.id, Lane::Requests, b"wait", short_timeout)
            .await,
        Err(CallError::TimedOut)
    );
    drop(node1.peers.call(node2.id, Lane::Requests, b"wait", TIMEOUT));
    node2.wait_for_blocked_requests(2).await;
    node2.inbox.release_gate.add_permits(2);
    eventually("both answers find nobody", || {
        node1.event_count(TransportEvent::ResponseLate) == 2
    })
    .await;
    assert_eq!(node1.event_count(TransportEvent::CallTimedOut), 1);
}

#[tokio::test]
async fn the_number_of_pending_requests_is_limited() {
    let (node1, node2) = connected_pair().await;
    let calls: Vec<_> = (0..PEER_CALLS_MAX)
        .map(|_| node1.peers.call(node2.id, Lane::Requests, b"wait", TIMEOUT))
        .collect();
    let excess_call_result = node1
        .peers
        .call(node2.id, Lane::Requests, b"wait", TIMEOUT)
        .await;
    assert_eq!(
        excess_call_result,
        Err(CallError::NotSent(NotSent::QueueFull))
    );
    assert_eq!(
        node1.call(&node2, Lane::Control, b"ab").await,
        b"ba",
        "other lanes have room of their own"
    );
    node2.inbox.release_gate.add_permits(PEER_CALLS_MAX);
    assert!(join_all(calls).await.iter().all(Result::is_ok));
    assert_eq!(node1.call(&node2, Lane::Requests, b"ab").await, b"ba");
    assert_eq!(node1.event_count(TransportEvent::SendQueueFull), 1);
}

#[tokio::test]
async fn a_peer_that_sends_too_many_requests_is_refused() {
    let (node1, node2) = connected_pair().await;
    let mut sent_count = 0;
    while sent_count < PEER_REQUESTS_MAX {
        // The calls are dropped at once, but the peer still runs them.
        let calls = (0..PEER_CALLS_MAX)
            .map(|_| node1.peers.call(node2.id, Lane::Requests, b"wait", TIMEOUT));
        drop(calls.collect::<Vec<_>>());
        sent_count += PEER_CALLS_MAX;
        node2.wait_for_blocked_requests(sent_count).await;
    }
    let excess_call_result = node1
        .peers
        .call(node2.id, Lane::Requests, b"ab", TIMEOUT)
        .await;
    assert_eq!(excess_call_result, Err(CallError::Busy));
    assert_eq!(node2.event_count(TransportEvent::RequestOverLimit), 1);
    assert_eq!(
        node1.call(&node2, Lane::Control, b"ab").await,
        b"ba",
        "other lanes have room of their own"
    );
    node2.inbox.release_gate.add_permits(sent_count);
    eventually("all are answered", || {
        node1.event_count(TransportEvent::ResponseLate) == sent_count as u64
    })
    .await;
    assert_eq!(node1.call(&node2, Lane::Requests, b"ab").await, b"ba");
}

/// The test fills the queues without awaiting. The task that writes to the socket therefore cannot
/// drain them in the meantime.
#[tokio::test]
async fn a_full_queue_refuses_new_messages_but_the_gossip_queue_drops_old_ones() {
    let (node1, node2) = connected_pair().await;
    let body = vec![1; 1024 * 1024];
    for lane in [Lane::Control, Lane::Requests, Lane::Bulk] {
        let accepted_count = (0..100)
            .take_while(|_| node1.peers.send(node2.id, lane, &body) == Ok(()))
            .count();
        assert_eq!(accepted_count, 15, "{}", lane.name());
        assert_eq!(
            node1.peers.send(node2.id, lane, &body),
            Err(NotSent::QueueFull)
        );
    }
    for message_number in 0..1000_u32 {
        let body = [message_number.to_le_bytes().as_slice(), &[0; 1000]].concat();
        node1.peers.send(node2.id, Lane::Gossip, &body).unwrap();
    }
    let dropped_count = node1.event_count(TransportEvent::GossipDropped);
    assert!((700..800).contains(&dropped_count), "{dropped_count}");
    let received_count = |lane| {
        node2
            .inbox
            .messages
            .lock()
            .iter()
            .filter(|message| message.1 == lane)
            .count() as u64
    };
    eventually("what was taken comes", || {
        received_count(Lane::Gossip) == 1000 - dropped_count
            && [Lane::Control, Lane::Requests, Lane::Bulk].map(received_count) == [15; 3]
    })
    .await;
    let messages = node2.inbox.messages.lock();
    let gossip_messages = messages.iter().filter(|message| message.1 == Lane::Gossip);
    let received_numbers: BTreeSet<u32> = gossip_messages
        .map(|message| u32::from_le_bytes(*message.2.first_chunk().unwrap()))
        .collect();
    assert_eq!(
        received_numbers,
        (u32::try_from(dropped_count).unwrap()..1000).collect(),
        "the newest came"
    );
}

#[tokio::test]
async fn nothing_is_sent_to_an_unknown_node() {
    let (node1, _node2) = connected_pair().await;
    assert_eq!(
        node1.peers.send(NodeId(9), Lane::Gossip, b""),
        Err(NotSent::UnknownNode)
    );
    let call_result = node1
        .peers
        .call(NodeId(9), Lane::Gossip, b"", TIMEOUT)
        .await;
    assert_eq!(call_result, Err(CallError::NotSent(NotSent::UnknownNode)));
    assert!(
        !node1.peers.add_member(node1.id, Vec::new()),
        "a node does not call itself"
    );
}

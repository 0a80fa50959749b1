//! Tests messages and requests between connected nodes.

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
async fn messages_and_requests_go_both_ways_on_every_lane() {
    let (one, two) = connected_pair().await;
    for lane in Lane::ALL {
        one.peers
            .send(two.id, lane, lane.name().as_bytes())
            .unwrap();
        assert_eq!(one.call(&two, lane, b"abc").await, b"cba");
        assert_eq!(two.call(&one, lane, b"123").await, b"321");
        let message = (one.id, lane, lane.name().as_bytes().to_vec());
        eventually("the message is there", || {
            two.inbox.messages.lock().contains(&message)
        })
        .await;
    }
    assert_eq!(two.inbox.messages.lock().len(), 4);
    let links = one.peers.links();
    assert_eq!((links.len(), links[0].node), (1, two.id));
    assert!(links[0].last_received.is_some());
    assert!(
        links[0]
            .lanes
            .iter()
            .all(|lane| lane.inbound && lane.last_failure.is_none())
    );
    assert_eq!(links[0].lanes[0].address, Some(two.peers.address()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_of_ten_thousand_responses_is_matched_to_its_request() {
    let (one, two) = connected_pair().await;
    let callers = (0..100_u32).map(|caller| {
        let one = &one;
        let two = &two;
        async move {
            for number in 0..100_u32 {
                // Every second request is answered out of order.
                let prefix = if number % 2 == 0 { "late" } else { "now" };
                let body = format!(
                    "{prefix} {caller} {number} {}",
                    "x".repeat((caller * number) as usize % 3000)
                );
                let reversed: Vec<u8> = body.bytes().rev().collect();
                assert_eq!(
                    one.call(two, Lane::Requests, body.as_bytes()).await,
                    reversed
                );
            }
        }
    });
    join_all(callers).await;
    assert_eq!(
        (
            one.count(TransportEvent::ResponseLate),
            two.count(TransportEvent::HandlerFailed)
        ),
        (0, 0)
    );
}

#[tokio::test]
async fn the_largest_body_goes_through_and_a_larger_one_is_refused_at_once() {
    let (one, two) = connected_pair().await;
    for len in [BODY_BYTES_MAX, BODY_BYTES_MAX + 1, PEER_MESSAGE_BYTES_MAX] {
        let mut body = vec![7; len];
        body[0] = 1;
        let answer = one.call(&two, Lane::Bulk, &body).await;
        assert_eq!((answer.len(), answer.last()), (len, Some(&1)));
    }
    assert_eq!(
        one.peers
            .send(two.id, Lane::Gossip, &vec![7; BODY_BYTES_MAX + 1]),
        Err(NotSent::Full)
    );
    let body = vec![7; PEER_MESSAGE_BYTES_MAX + 1];
    assert_eq!(
        one.peers.send(two.id, Lane::Bulk, &body),
        Err(NotSent::TooLarge)
    );
}

#[tokio::test]
async fn a_panicking_handler_does_not_affect_other_requests() {
    let (one, two) = connected_pair().await;
    let blocked_call = one.peers.call(two.id, Lane::Control, b"wait", TIMEOUT);
    let failed = one
        .peers
        .call(two.id, Lane::Control, b"panic", TIMEOUT)
        .await;
    assert_eq!(failed, Err(CallError::Failed));
    one.peers.send(two.id, Lane::Control, b"panic").unwrap();
    eventually("both are counted", || {
        two.count(TransportEvent::HandlerFailed) == 2
    })
    .await;
    two.inbox.release_gate.add_permits(1);
    assert_eq!(blocked_call.await.unwrap(), b"tiaw");
    assert_eq!(
        one.count(TransportEvent::Connected),
        4,
        "no connection ended over it"
    );
}

#[tokio::test]
async fn the_response_to_an_abandoned_call_is_dropped() {
    let (one, two) = connected_pair().await;
    let short_timeout = Duration::from_millis(20);
    assert_eq!(
        one.peers
            .call(two.id, Lane::Requests, b"wait", short_timeout)
            .await,
        Err(CallError::TimedOut)
    );
    drop(one.peers.call(two.id, Lane::Requests, b"wait", TIMEOUT));
    two.wait_for_blocked_requests(2).await;
    two.inbox.release_gate.add_permits(2);
    eventually("both answers find nobody", || {
        one.count(TransportEvent::ResponseLate) == 2
    })
    .await;
    assert_eq!(one.count(TransportEvent::CallTimedOut), 1);
}

#[tokio::test]
async fn the_number_of_pending_requests_is_limited() {
    let (one, two) = connected_pair().await;
    let calls: Vec<_> = (0..PEER_CALLS_MAX)
        .map(|_| one.peers.call(two.id, Lane::Requests, b"wait", TIMEOUT))
        .collect();
    let refused = one
        .peers
        .call(two.id, Lane::Requests, b"wait", TIMEOUT)
        .await;
    assert_eq!(refused, Err(CallError::NotSent(NotSent::Full)));
    assert_eq!(
        one.call(&two, Lane::Control, b"ab").await,
        b"ba",
        "other lanes have room of their own"
    );
    two.inbox.release_gate.add_permits(PEER_CALLS_MAX);
    assert!(join_all(calls).await.iter().all(Result::is_ok));
    assert_eq!(one.call(&two, Lane::Requests, b"ab").await, b"ba");
    assert_eq!(one.count(TransportEvent::QueueFull), 1);
}

#[tokio::test]
async fn a_peer_that_sends_too_many_requests_is_refused() {
    let (one, two) = connected_pair().await;
    let mut sent_requests = 0;
    while sent_requests < PEER_REQUESTS_MAX {
        // The calls are dropped at once, but the peer still runs them.
        let calls =
            (0..PEER_CALLS_MAX).map(|_| one.peers.call(two.id, Lane::Requests, b"wait", TIMEOUT));
        drop(calls.collect::<Vec<_>>());
        sent_requests += PEER_CALLS_MAX;
        two.wait_for_blocked_requests(sent_requests).await;
    }
    let excess_call = one.peers.call(two.id, Lane::Requests, b"ab", TIMEOUT).await;
    assert_eq!(excess_call, Err(CallError::Busy));
    assert_eq!(two.count(TransportEvent::RequestBusy), 1);
    assert_eq!(
        one.call(&two, Lane::Control, b"ab").await,
        b"ba",
        "other lanes have room of their own"
    );
    two.inbox.release_gate.add_permits(sent_requests);
    eventually("all are answered", || {
        one.count(TransportEvent::ResponseLate) == sent_requests as u64
    })
    .await;
    assert_eq!(one.call(&two, Lane::Requests, b"ab").await, b"ba");
}

/// The test does not await while it fills the queues, so the writer cannot drain them.
#[tokio::test]
async fn a_full_queue_refuses_at_once_and_gossip_drops_its_oldest() {
    let (one, two) = connected_pair().await;
    let body = vec![1; 1024 * 1024];
    for lane in [Lane::Control, Lane::Requests, Lane::Bulk] {
        let accepted = (0..100)
            .take_while(|_| one.peers.send(two.id, lane, &body) == Ok(()))
            .count();
        assert_eq!(accepted, 15, "{}", lane.name());
        assert_eq!(one.peers.send(two.id, lane, &body), Err(NotSent::Full));
    }
    for number in 0..1000_u32 {
        let body = [number.to_le_bytes().as_slice(), &[0; 1000]].concat();
        one.peers.send(two.id, Lane::Gossip, &body).unwrap();
    }
    let dropped = one.count(TransportEvent::GossipDropped);
    assert!((700..800).contains(&dropped), "{dropped}");
    let received_count = |lane| {
        two.inbox
            .messages
            .lock()
            .iter()
            .filter(|message| message.1 == lane)
            .count() as u64
    };
    eventually("what was taken comes", || {
        received_count(Lane::Gossip) == 1000 - dropped
            && [Lane::Control, Lane::Requests, Lane::Bulk].map(received_count) == [15; 3]
    })
    .await;
    let messages = two.inbox.messages.lock();
    let gossip = messages.iter().filter(|message| message.1 == Lane::Gossip);
    let numbers: BTreeSet<u32> = gossip
        .map(|message| u32::from_le_bytes(*message.2.first_chunk().unwrap()))
        .collect();
    assert_eq!(
        numbers,
        (u32::try_from(dropped).unwrap()..1000).collect(),
        "the newest came"
    );
}

#[tokio::test]
async fn nothing_is_sent_to_an_unknown_node() {
    let (one, _two) = connected_pair().await;
    assert_eq!(
        one.peers.send(NodeId(9), Lane::Gossip, b""),
        Err(NotSent::Unknown)
    );
    let call_result = one.peers.call(NodeId(9), Lane::Gossip, b"", TIMEOUT).await;
    assert_eq!(call_result, Err(CallError::NotSent(NotSent::Unknown)));
    assert!(
        !one.peers.add_member(one.id, Vec::new()),
        "a node does not call itself"
    );
}

//! Tests callers that send invalid bytes or lack valid credentials. Each such caller is
//! disconnected and counted, and the node keeps serving its peers. A guest is a caller without a
//! certificate, which may only ask to join.

use std::sync::Arc;
use std::time::Duration;

use rcgen::{ExtendedKeyUsagePurpose, KeyPair};
use rustls::ClientConfig;
use rustls::client::danger::ServerCertVerified;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::{
    Authority, Node, TIMEOUT, connected_pair, connected_pair_from, eventually, loopback_settings,
};
use crate::peer::arrive::ARRIVALS_MAX;
use crate::peer::count::TransportEvent;
use crate::peer::guest::GuestError;
use crate::peer::twins::DuplicateNode;
use crate::peer::{JOIN_REQUESTS_MAX, Settings, guest};
use crate::tls::{PeerIdentity, PeerTls, verify};
use crate::wire;
use crate::wire::decode::Decoder;
use crate::wire::hello::{Hello, Purpose, Reason, Refusal, VERSIONS, Versions};
use crate::wire::{Frame, Kind, Lane};
use ringfort_base::id::NodeId;
use ringfort_base::limits::UNAUTHENTICATED_FRAME_BYTES_MAX;
use ringfort_base::redact::Redacted;

fn client_config(identity: Option<&PeerIdentity>) -> ClientConfig {
    let builder = ClientConfig::builder_with_provider(crate::tls::provider());
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let any_server = verify::server_verifier(|_| Ok(ServerCertVerified::assertion()));
    let builder = builder
        .dangerous()
        .with_custom_certificate_verifier(any_server);
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some(identity) => {
            let chain = [&identity.certificate, &identity.authority]
                .map(|pem| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap());
            let key = PrivateKeyDer::from_pem_slice(identity.key.reveal().as_bytes()).unwrap();
            builder.with_client_auth_cert(chain.to_vec(), key).unwrap()
        }
    };
    config.alpn_protocols = vec![b"ringfort-peer".to_vec()];
    config
}

async fn connect_tls(node: &Node, config: ClientConfig) -> std::io::Result<TlsStream<TcpStream>> {
    let tcp = TcpStream::connect(node.peers.address()).await.unwrap();
    let name = ServerName::try_from("some.where").unwrap();
    TlsConnector::from(Arc::new(config))
        .connect(name, tcp)
        .await
}

/// Sends `bytes` and returns all that the node sends until it closes the connection.
async fn send_raw(node: &Node, identity: Option<&PeerIdentity>, bytes: &[u8]) -> Vec<u8> {
    let Ok(mut stream) = connect_tls(node, client_config(identity)).await else {
        return Vec::new();
    };
    let _closed = stream.write_all(bytes).await;
    let _closed = stream.flush().await;
    read_until_closed(&mut stream).await
}

/// Reads until the connection ends, cleanly or not.
async fn read_until_closed(stream: &mut (impl AsyncReadExt + Unpin)) -> Vec<u8> {
    let mut response_bytes = Vec::new();
    let read_result = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut response_bytes)).await;
    assert!(read_result.is_ok(), "the connection is closed");
    response_bytes
}

fn decode_frames(mut bytes: &[u8]) -> Vec<Frame> {
    let mut decoder = Decoder::default();
    core::iter::from_fn(|| decoder.next(&mut bytes).unwrap()).collect()
}

fn decode_refusal(bytes: &[u8]) -> Refusal {
    let frames = decode_frames(bytes);
    assert_eq!(
        frames.iter().map(|frame| frame.kind).collect::<Vec<_>>(),
        [Kind::Refusal]
    );
    Refusal::decode(&frames[0].body).unwrap()
}

fn hello(purpose: Purpose) -> Vec<u8> {
    hello_with_versions(VERSIONS, purpose)
}

fn hello_with_versions(versions: Versions, purpose: Purpose) -> Vec<u8> {
    wire::encode(
        Kind::Hello,
        0,
        &Hello {
            versions,
            purpose,
            incarnation: None,
        }
        .encode(),
    )
    .unwrap()
}

fn frame(kind: Kind, body: &[u8]) -> Vec<u8> {
    wire::encode(kind, 1, body).unwrap()
}

/// A Hello, followed by one frame with the body `ab`.
fn hello_then_frame(purpose: Purpose, kind: Kind) -> Vec<u8> {
    [hello(purpose), frame(kind, b"ab")].concat()
}

async fn open_lane(node: &Node, identity: &PeerIdentity, lane: Lane) -> TlsStream<TcpStream> {
    let mut stream = connect_tls(node, client_config(Some(identity)))
        .await
        .unwrap();
    stream.write_all(&hello(Purpose::Lane(lane))).await.unwrap();
    stream
}

/// Waits until `counter` of node `one` reaches `expected_count`, and checks that the connections
/// between the two nodes still work.
async fn assert_counted_and_healthy(
    one: &Node,
    two: &Node,
    counter: TransportEvent,
    expected_count: u64,
) {
    eventually(&format!("{expected_count} × {counter:?}"), || {
        one.count(counter) == expected_count
    })
    .await;
    assert_eq!(two.call(one, Lane::Requests, b"ab").await, b"ba");
    assert_eq!(
        two.count(TransportEvent::Connected),
        4,
        "no connection of a peer ended"
    );
    assert!(
        one.inbox.messages.lock().is_empty(),
        "nothing was handed on"
    );
}

/// Starts two connected nodes, and issues the credentials of a third member. Only the first node
/// has that member as a peer.
async fn pair_and_third_identity() -> (Node, Node, Authority, PeerIdentity) {
    let authority = Authority::new();
    let (one, two) = connected_pair_from(&authority).await;
    let third = authority.node(3);
    assert!(one.peers.add_member(third.node, Vec::new()));
    (one, two, authority, third)
}

#[tokio::test]
async fn plaintext_or_a_wrong_alpn_fails_the_handshake() {
    let (one, two) = connected_pair().await;
    for (expected_count, bytes) in [
        (1, b"GET / HTTP/1.1\r\n\r\n".as_slice()),
        (2, &[0; 64]),
        (3, &hello(Purpose::Join)),
    ] {
        let mut tcp = TcpStream::connect(one.peers.address()).await.unwrap();
        tcp.write_all(bytes).await.unwrap();
        read_until_closed(&mut tcp).await;
        assert_counted_and_healthy(&one, &two, TransportEvent::HandshakeFailed, expected_count)
            .await;
    }
    // TLS without the peer protocol's ALPN.
    let mut config = client_config(None);
    config.alpn_protocols.clear();
    let mut stream = connect_tls(&one, config).await.unwrap();
    read_until_closed(&mut stream).await;
    assert_counted_and_healthy(&one, &two, TransportEvent::HandshakeFailed, 4).await;
    let mut config = client_config(None);
    config.alpn_protocols = vec![b"h2".to_vec()];
    assert!(connect_tls(&one, config).await.is_err());
    assert_counted_and_healthy(&one, &two, TransportEvent::HandshakeFailed, 5).await;
}

#[tokio::test]
async fn invalid_certificates_fail_the_handshake() {
    let (one, two, authority, third) = pair_and_third_identity().await;
    let mut other_cluster = Authority::new();
    let from_other_authority = other_cluster.node(3);
    other_cluster.key = KeyPair::from_pem(&authority.key.serialize_pem()).unwrap();
    other_cluster.cluster.0 += 1;
    let expired = authority.node_with(3, |params| {
        params.not_after = rcgen::date_time_ymd(2020, 1, 1)
    });
    let not_yet_valid = authority.node_with(3, |params| {
        params.not_before = rcgen::date_time_ymd(2200, 1, 1)
    });
    let for_server_auth = authority.node_with(3, |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let without_peer_name = authority.node_with(3, |params| {
        params.subject_alt_names = vec![rcgen::SanType::DnsName("n3.example".try_into().unwrap())];
    });
    let with_extra_name = authority.node_with(3, |params| {
        params
            .subject_alt_names
            .push(rcgen::SanType::DnsName("n3.example".try_into().unwrap()));
    });
    let authority_certificate = PeerIdentity {
        certificate: authority.pem(),
        key: Redacted::new(authority.key.serialize_pem()),
        ..third.clone()
    };
    let invalid_identities = [
        from_other_authority,
        other_cluster.node(3),
        expired,
        not_yet_valid,
        for_server_auth,
        without_peer_name,
        with_extra_name,
        authority_certificate,
    ];
    for (number, identity) in (1..).zip(&invalid_identities) {
        let opening_bytes = hello_then_frame(Purpose::Lane(Lane::Requests), Kind::Request);
        assert_eq!(
            send_raw(&one, Some(identity), &opening_bytes).await,
            b"",
            "{number}"
        );
        assert_counted_and_healthy(&one, &two, TransportEvent::BadCertificate, number).await;
    }
    let opening_bytes = hello_then_frame(Purpose::Lane(Lane::Requests), Kind::Request);
    let mut stream = connect_tls(&one, client_config(Some(&third)))
        .await
        .unwrap();
    stream.write_all(&opening_bytes).await.unwrap();
    let mut response_bytes = [0; 32];
    assert!(
        stream.read(&mut response_bytes).await.unwrap() > 0,
        "the same words with a certificate that holds"
    );
}

#[tokio::test]
async fn a_dialler_rejects_another_node_and_a_server_certificate() {
    let (one, two, authority, _third) = pair_and_third_identity().await;
    // Node 2 is told that node 4 is at the address of node 1.
    assert!(two.peers.add_member(NodeId(4), vec![one.address()]));
    eventually("the wrong node is noticed", || {
        two.count(TransportEvent::WrongNode) > 0
    })
    .await;
    assert_eq!(two.peers.links().len(), 2);
    assert!(
        two.peers.links()[1]
            .lanes
            .iter()
            .all(|lane| lane.address.is_none())
    );
    assert_eq!(one.count(TransportEvent::SameNode), 0);
    // The dialled node presents a server certificate, such as devices get, instead of a peer
    // certificate.
    let server = authority.node_with(5, |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let device_port = Node::start(&server);
    assert!(two.peers.add_member(NodeId(5), vec![device_port.address()]));
    two.wait_for_error(2, "certificate").await;
    two.peers.forget(NodeId(4));
    two.peers.forget(NodeId(5));
    assert_counted_and_healthy(&one, &two, TransportEvent::BadCertificate, 0).await;
}

#[test]
fn a_node_does_not_start_with_the_certificate_of_another_node() {
    let authority = Authority::new();
    let wrong = PeerIdentity {
        node: NodeId(2),
        ..authority.node(1)
    };
    assert!(PeerTls::new(&wrong).is_err());
}

#[tokio::test]
async fn a_caller_without_a_certificate_may_only_ask_to_join() {
    let (one, two, ..) = pair_and_third_identity().await;
    for (expected_count, lane) in (1..).zip(Lane::ALL) {
        let opening_bytes = hello_then_frame(Purpose::Lane(lane), Kind::Request);
        assert_eq!(
            decode_refusal(&send_raw(&one, None, &opening_bytes).await).reason,
            Reason::Purpose
        );
        assert_counted_and_healthy(&one, &two, TransportEvent::NotAuthenticated, expected_count)
            .await;
    }
    // A guest sends something other than a request.
    for (expected_count, kind) in
        (5..).zip([Kind::Message, Kind::Ping, Kind::Response, Kind::Hello])
    {
        let response =
            decode_frames(&send_raw(&one, None, &hello_then_frame(Purpose::Join, kind)).await);
        assert_eq!(
            response.iter().map(|frame| frame.kind).collect::<Vec<_>>(),
            [Kind::Hello]
        );
        assert_counted_and_healthy(&one, &two, TransportEvent::NotAuthenticated, expected_count)
            .await;
    }
    assert_eq!(one.count(TransportEvent::GuestServed), 0);
}

#[tokio::test]
async fn any_frame_before_the_hello_closes_the_connection() {
    let (one, two, _, third) = pair_and_third_identity().await;
    let kinds = [
        Kind::Refusal,
        Kind::Message,
        Kind::Request,
        Kind::Response,
        Kind::NoResponse,
        Kind::Ping,
        Kind::Pong,
    ];
    let identities = [None, Some(&third)];
    for (expected_count, (kind, identity)) in (1..).zip(
        kinds
            .iter()
            .flat_map(|kind| identities.map(|identity| (*kind, identity))),
    ) {
        let opening_bytes = [
            frame(kind, b"ab"),
            hello(Purpose::Lane(Lane::Control)),
            frame(Kind::Request, b"ab"),
        ]
        .concat();
        assert_eq!(
            send_raw(&one, identity, &opening_bytes).await,
            b"",
            "{kind:?}"
        );
        assert_counted_and_healthy(&one, &two, TransportEvent::BeforeHello, expected_count).await;
    }
}

#[tokio::test]
async fn malformed_frames_close_the_connection_before_and_after_the_hello() {
    let (one, two, _, third) = pair_and_third_identity().await;
    let valid = frame(Kind::Message, b"body");
    let mut corrupt = valid.clone();
    *corrupt.last_mut().unwrap() ^= 1;
    let oversized_length = u32::try_from(UNAUTHENTICATED_FRAME_BYTES_MAX + 1)
        .unwrap()
        .to_le_bytes();
    let lane_hello = hello(Purpose::Lane(Lane::Requests));
    let cases: [(TransportEvent, &[u8]); 6] = [
        (TransportEvent::FrameTooLong, &[0xff; 4]),
        (TransportEvent::FrameCorrupt, &[0; 4]),
        (
            TransportEvent::FrameUnknown,
            &[9, 0, 0, 0, 1, 99, 0, 0, 0, 0, 0, 0, 0],
        ),
        (TransportEvent::FrameCorrupt, &corrupt),
        (TransportEvent::FrameCorrupt, &[3, 0, 0, 0, 1, 3, 0]),
        (TransportEvent::FrameTooLong, &0x0020_0001_u32.to_le_bytes()),
    ];
    for (counter, bytes) in cases {
        let count_before = one.count(counter);
        send_raw(&one, None, bytes).await;
        assert_counted_and_healthy(&one, &two, counter, count_before + 1).await;
        send_raw(&one, Some(&third), bytes).await;
        assert_counted_and_healthy(&one, &two, counter, count_before + 2).await;
        send_raw(&one, None, &[&hello(Purpose::Join), bytes].concat()).await;
        assert_counted_and_healthy(&one, &two, counter, count_before + 3).await;
        send_raw(&one, Some(&third), &[&lane_hello, bytes].concat()).await;
        assert_counted_and_healthy(&one, &two, counter, count_before + 4).await;
    }
    // Until its Hello, even a member is held to the guest's frame limit.
    let count_before = one.count(TransportEvent::FrameTooLong);
    send_raw(&one, None, &oversized_length).await;
    send_raw(&one, Some(&third), &oversized_length).await;
    assert_counted_and_healthy(&one, &two, TransportEvent::FrameTooLong, count_before + 2).await;
    // A truncated frame.
    for len in [2, 5, 9, valid.len() - 1] {
        let count_before = one.count(TransportEvent::FrameTruncated);
        let mut stream = connect_tls(&one, client_config(Some(&third)))
            .await
            .unwrap();
        stream.write_all(&lane_hello).await.unwrap();
        stream.write_all(&valid[..len]).await.unwrap();
        stream.shutdown().await.unwrap();
        read_until_closed(&mut stream).await;
        assert_counted_and_healthy(&one, &two, TransportEvent::FrameTruncated, count_before + 1)
            .await;
    }
    // A `Part` frame is refused before the Hello, and from a guest.
    let part = [&[9, 0, 0, 0, 1, 9], [0; 7].as_slice()].concat();
    send_raw(&one, None, &part).await;
    send_raw(&one, Some(&third), &part).await;
    send_raw(&one, None, &[hello(Purpose::Join), part].concat()).await;
    assert_counted_and_healthy(&one, &two, TransportEvent::FrameUnexpected, 3).await;
    // Valid frames of kinds that an incoming lane does not accept.
    for (expected_count, kind) in (4..).zip([
        Kind::Hello,
        Kind::Refusal,
        Kind::Response,
        Kind::NoResponse,
        Kind::Pong,
    ]) {
        send_raw(
            &one,
            Some(&third),
            &[lane_hello.as_slice(), &frame(kind, b"ab")].concat(),
        )
        .await;
        assert_counted_and_healthy(&one, &two, TransportEvent::FrameUnexpected, expected_count)
            .await;
    }
}

#[tokio::test]
async fn incompatible_versions_get_a_refusal_that_names_the_supported_ones() {
    let authority = Authority::new();
    let versions = |lowest, highest| Versions {
        lowest,
        highest,
        features: 1,
        required: 0,
    };
    let start = |node, lowest, highest| {
        let settings = Settings {
            versions: versions(lowest, highest),
            ..loopback_settings()
        };
        Node::start_with(&authority.node(node), settings)
    };
    let one = start(1, 4, 5);
    let two = start(2, 5, 6);
    one.add_peer(&two);
    two.add_peer(&one);
    two.wait_for_all_lanes_up(&one).await;
    let third = authority.node(3);
    assert!(one.peers.add_member(third.node, Vec::new()));
    let unknown_feature = Versions {
        features: 3,
        required: 2,
        ..versions(4, 5)
    };
    let purposes = [Purpose::Lane(Lane::Gossip), Purpose::Join, Purpose::Other];
    let incompatible_versions = [
        versions(2, 3),
        versions(6, 7),
        versions(0, 0),
        unknown_feature,
    ];
    let cases = incompatible_versions
        .into_iter()
        .flat_map(|offered| purposes.map(|purpose| (offered, purpose)));
    for (expected_count, (offered, purpose)) in (1..).zip(cases) {
        let refusal = decode_refusal(
            &send_raw(&one, Some(&third), &hello_with_versions(offered, purpose)).await,
        );
        assert_eq!(
            (
                refusal.reason,
                refusal.versions.lowest,
                refusal.versions.highest
            ),
            (Reason::Versions, 4, 5)
        );
        assert!(
            refusal.text.contains("4 to 5") || offered.required != 0,
            "{}",
            refusal.text
        );
        assert_counted_and_healthy(&one, &two, TransportEvent::VersionRefused, expected_count)
            .await;
    }
    // An unknown frame layout.
    let mut future_layout_hello = hello(Purpose::Join);
    future_layout_hello[4] = 9;
    assert_eq!(
        decode_refusal(&send_raw(&one, Some(&third), &future_layout_hello).await).reason,
        Reason::Versions
    );
    assert_counted_and_healthy(&one, &two, TransportEvent::FrameUnknown, 1).await;
    // The refused node reports the reason.
    let newer_node = start(3, 7, 8);
    newer_node.add_peer(&one);
    newer_node.wait_for_error(0, "4 to 5").await;
}

#[tokio::test]
async fn a_caller_with_the_same_node_id_is_refused_counted_and_reported() {
    let (one, two, authority, _) = pair_and_third_identity().await;
    let duplicate = authority.node(1);
    let opening_bytes = hello_then_frame(Purpose::Lane(Lane::Gossip), Kind::Message);
    assert_eq!(
        decode_refusal(&send_raw(&one, Some(&duplicate), &opening_bytes).await).reason,
        Reason::SameNode
    );
    assert_counted_and_healthy(&one, &two, TransportEvent::SameNode, 1).await;
    assert_eq!(
        *one.inbox.duplicate_nodes.lock(),
        [DuplicateNode::Called {
            from: [127, 0, 0, 1].into()
        }]
    );
}

#[tokio::test]
async fn a_newer_connection_of_a_lane_ends_the_older() {
    let (one, two, _, third) = pair_and_third_identity().await;
    let mut older = open_lane(&one, &third, Lane::Bulk).await;
    let inbound = |lane: usize| one.peers.links()[1].lanes[lane].inbound;
    eventually("the older is let in", || inbound(3)).await;
    let mut other_lane = open_lane(&one, &third, Lane::Control).await;
    eventually("the other lane is let in", || inbound(1)).await;
    let mut newer = open_lane(&one, &third, Lane::Bulk).await;
    assert_eq!(
        decode_frames(&read_until_closed(&mut older).await).len(),
        1,
        "its Hello, and its end"
    );
    for stream in [&mut newer, &mut other_lane] {
        stream
            .write_all(&frame(Kind::Request, b"ab"))
            .await
            .unwrap();
        let mut response_bytes = Vec::new();
        let expected_len = hello(Purpose::Join).len() + frame(Kind::Response, b"ba").len();
        while response_bytes.len() < expected_len {
            assert!(stream.read_buf(&mut response_bytes).await.unwrap() > 0);
        }
        assert_eq!(
            decode_frames(&response_bytes)[1],
            Frame {
                kind: Kind::Response,
                id: 1,
                body: b"ba".to_vec()
            }
        );
    }
    drop((newer, other_lane));
    eventually("both are gone", || !inbound(1) && !inbound(3)).await;
    assert_counted_and_healthy(&one, &two, TransportEvent::IdleTimedOut, 0).await;
}

#[tokio::test]
async fn a_member_that_is_not_known_here_is_refused() {
    let (one, two, authority, _) = pair_and_third_identity().await;
    let opening_bytes = hello_then_frame(Purpose::Lane(Lane::Gossip), Kind::Message);
    let refused = decode_refusal(&send_raw(&one, Some(&authority.node(9)), &opening_bytes).await);
    assert_eq!(refused.reason, Reason::NotAdmitted);
    assert_counted_and_healthy(&one, &two, TransportEvent::NotAdmitted, 1).await;
}

#[tokio::test]
async fn an_unknown_member_may_use_only_the_control_lane() {
    let (one, two, authority, _) = pair_and_third_identity().await;
    let identity = Some(&authority.node(100));
    let opening_bytes = hello_then_frame(Purpose::Lane(Lane::Control), Kind::Request);
    let answers = decode_frames(&send_raw(&one, identity, &opening_bytes).await);
    assert_eq!(answers.last().unwrap().body, b"ba");
    for lane in [Lane::Gossip, Lane::Requests, Lane::Bulk] {
        let opening_bytes = hello_then_frame(Purpose::Lane(lane), Kind::Request);
        assert_eq!(
            decode_refusal(&send_raw(&one, identity, &opening_bytes).await).reason,
            Reason::NotAdmitted
        );
    }
    assert_counted_and_healthy(&one, &two, TransportEvent::NotAdmitted, 3).await;
}

#[tokio::test]
async fn a_guest_may_send_one_request() {
    let (one, two, authority, _) = pair_and_third_identity().await;
    let address = one.address();
    assert_eq!(
        guest::send_join_request(&address, authority.sha256(), b"n4", TIMEOUT)
            .await
            .unwrap(),
        b"welcome n4"
    );
    assert_eq!(
        guest::identify(&address, authority.sha256(), TIMEOUT)
            .await
            .unwrap(),
        one.id
    );
    assert!(
        guest::identify(&address, Authority::new().sha256(), TIMEOUT)
            .await
            .is_err()
    );
    // If the node's authority does not match the fingerprint in the invite, the request is not
    // sent.
    let wrong_authority =
        guest::send_join_request(&address, Authority::new().sha256(), b"n4", TIMEOUT).await;
    std::assert_matches!(
        wrong_authority,
        Err(GuestError::Unreachable { .. }),
        "{wrong_authority:?}"
    );
    let opening_bytes = [
        hello(Purpose::Join),
        frame(Kind::Request, b"n5"),
        frame(Kind::Request, b"n6"),
    ]
    .concat();
    let response = decode_frames(&send_raw(&one, None, &opening_bytes).await);
    let bodies: Vec<&[u8]> = response[1..]
        .iter()
        .map(|frame| frame.body.as_slice())
        .collect();
    assert_eq!(bodies, [b"welcome n5"]);
    assert_counted_and_healthy(&one, &two, TransportEvent::GuestServed, 2).await;
    let oversized = guest::send_join_request(
        &address,
        authority.sha256(),
        &vec![0; UNAUTHENTICATED_FRAME_BYTES_MAX],
        TIMEOUT,
    )
    .await;
    std::assert_matches!(
        oversized,
        Err(GuestError::Unreachable { .. }),
        "{oversized:?}"
    );
    assert_counted_and_healthy(&one, &two, TransportEvent::FrameTooLong, 1).await;
}

#[tokio::test]
async fn concurrent_guest_requests_are_limited() {
    let (one, two, authority, _) = pair_and_third_identity().await;
    let address = one.address();
    let sha256 = authority.sha256();
    let ask = |body: &'static [u8]| {
        let address = address.clone();
        async move { guest::send_join_request(&address, sha256, body, TIMEOUT).await }
    };
    let guests = futures_util::future::join_all((0..JOIN_REQUESTS_MAX).map(|_| ask(b"wait")));
    let excess_guest = async {
        one.wait_for_blocked_requests(JOIN_REQUESTS_MAX).await;
        std::assert_matches!(ask(b"late").await, Err(GuestError::Busy { .. }));
        assert_counted_and_healthy(&one, &two, TransportEvent::GuestBusy, 1).await;
        one.inbox.release_gate.add_permits(JOIN_REQUESTS_MAX);
    };
    let (answers, ()) = tokio::join!(guests, excess_guest);
    assert!(answers.iter().all(Result::is_ok), "{answers:?}");
    assert_eq!(ask(b"n4").await.unwrap(), b"welcome n4");
}

#[tokio::test]
async fn silent_callers_are_evicted_and_closed() {
    let authority = Authority::new();
    let mut settings = loopback_settings();
    settings.handshake_timeout = Duration::from_secs(3);
    let one = Node::start_with(&authority.node(1), settings);
    let mut silent_sockets = Vec::new();
    for _ in 0..ARRIVALS_MAX + 10 {
        silent_sockets.push(TcpStream::connect(one.peers.address()).await.unwrap());
    }
    let mut idle_after_handshake = connect_tls(&one, client_config(None)).await.unwrap();
    let two = Node::start(&authority.node(2));
    one.add_peer(&two);
    two.add_peer(&one);
    two.wait_for_all_lanes_up(&one).await;
    assert!(
        one.count(TransportEvent::ArrivalEvicted) >= 11,
        "{}",
        one.count(TransportEvent::ArrivalEvicted)
    );
    for tcp in silent_sockets.iter_mut().take(10) {
        assert_eq!(
            tcp.read(&mut [0; 8]).await.unwrap_or(0),
            0,
            "the oldest were closed"
        );
    }
    read_until_closed(&mut idle_after_handshake).await;
    for tcp in &mut silent_sockets {
        read_until_closed(tcp).await;
    }
    assert!(one.count(TransportEvent::ArrivalTimedOut) > 0);
    assert_eq!(two.call(&one, Lane::Requests, b"ab").await, b"ba");
}

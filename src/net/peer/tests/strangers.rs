//! Tests callers that send invalid bytes or lack valid credentials. Each such caller is
//! disconnected and counted, and the node keeps serving its peers. A guest is a caller without a
//! certificate, which may only ask to join. A lane is a peer's connection for one class of traffic,
//! and a Hello is the first frame on a connection.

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
    Authority, TIMEOUT, TestNode, connected_pair, connected_pair_from, eventually,
    loopback_settings,
};
use crate::peer::arrive::UNIDENTIFIED_CONNECTIONS_MAX;
use crate::peer::count::TransportEvent;
use crate::peer::guest::GuestError;
use crate::peer::twins::DuplicateNode;
use crate::peer::{JOIN_REQUESTS_MAX, TransportSettings, guest};
use crate::tls::{PeerIdentity, PeerTls, verify};
use crate::wire;
use crate::wire::decode::Decoder;
use crate::wire::hello::{Hello, Purpose, Refusal, RefusalReason, SUPPORTED_VERSIONS, Versions};
use crate::wire::{Frame, FrameKind, Lane};
use ringfort_base::id::NodeId;
use ringfort_base::limits::UNAUTHENTICATED_FRAME_BYTES_MAX;
use ringfort_base::redact::Redacted;

fn client_config(identity: Option<&PeerIdentity>) -> ClientConfig {
    let builder = ClientConfig::builder_with_provider(crate::tls::provider());
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let accept_any_server = verify::server_verifier(|_| Ok(ServerCertVerified::assertion()));
    let builder = builder
        .dangerous()
        .with_custom_certificate_verifier(accept_any_server);
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some(identity) => {
            let chain = [&identity.certificate_pem, &identity.authority_pem]
                .map(|pem| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap());
            let key = PrivateKeyDer::from_pem_slice(identity.key_pem.reveal().as_bytes()).unwrap();
            builder.with_client_auth_cert(chain.to_vec(), key).unwrap()
        }
    };
    config.alpn_protocols = vec![b"ringfort-peer".to_vec()];
    config
}

async fn connect_tls(
    node: &TestNode,
    config: ClientConfig,
) -> std::io::Result<TlsStream<TcpStream>> {
    let tcp = TcpStream::connect(node.peers.listen_address())
        .await
        .unwrap();
    let name = ServerName::try_from("some.where").unwrap();
    TlsConnector::from(Arc::new(config))
        .connect(name, tcp)
        .await
}

/// Sends `bytes` and returns all that the node sends until it closes the connection.
async fn send_raw(node: &TestNode, identity: Option<&PeerIdentity>, bytes: &[u8]) -> Vec<u8> {
    let Ok(mut stream) = connect_tls(node, client_config(identity)).await else {
        return Vec::new();
    };
    let _write_result = stream.write_all(bytes).await;
    let _write_result = stream.flush().await;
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
        [FrameKind::Refusal]
    );
    Refusal::decode(&frames[0].body).unwrap()
}

fn hello_frame(purpose: Purpose) -> Vec<u8> {
    hello_with_versions(SUPPORTED_VERSIONS, purpose)
}

fn hello_with_versions(versions: Versions, purpose: Purpose) -> Vec<u8> {
    wire::encode(
        FrameKind::Hello,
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

fn encode_frame(kind: FrameKind, body: &[u8]) -> Vec<u8> {
    wire::encode(kind, 1, body).unwrap()
}

/// A Hello, followed by one frame with the body `ab`.
fn hello_then_frame(purpose: Purpose, kind: FrameKind) -> Vec<u8> {
    [hello_frame(purpose), encode_frame(kind, b"ab")].concat()
}

async fn open_lane(node: &TestNode, identity: &PeerIdentity, lane: Lane) -> TlsStream<TcpStream> {
    let mut stream = connect_tls(node, client_config(Some(identity)))
        .await
        .unwrap();
    stream
        .write_all(&hello_frame(Purpose::Lane(lane)))
        .await
        .unwrap();
    stream
}

/// Waits until `node1` has counted `event` exactly `expected_count` times, and checks that the
/// connections between the two nodes still work.
async fn assert_counted_and_healthy(
    node1: &TestNode,
    node2: &TestNode,
    event: TransportEvent,
    expected_count: u64,
) {
    eventually(&format!("{expected_count} × {event:?}"), || {
        node1.event_count(event) == expected_count
    })
    .await;
    assert_eq!(node2.call(node1, Lane::Requests, b"ab").await, b"ba");
    assert_eq!(
        node2.event_count(TransportEvent::Connected),
        4,
        "no connection of a peer ended"
    );
    assert!(
        node1.inbox.messages.lock().is_empty(),
        "nothing was handed on"
    );
}

/// Starts two connected nodes, and issues the credentials of a third member. The third member is
/// not started, and only the first node lists it as a peer.
async fn connected_pair_with_third_identity() -> (TestNode, TestNode, Authority, PeerIdentity) {
    let authority = Authority::new();
    let (node1, node2) = connected_pair_from(&authority).await;
    let third_identity = authority.issue_identity(3);
    assert!(node1.peers.add_member(third_identity.node, Vec::new()));
    (node1, node2, authority, third_identity)
}

#[tokio::test]
async fn plaintext_or_a_wrong_alpn_fails_the_handshake() {
    let (node1, node2) = connected_pair().await;
    for (expected_count, bytes) in [
        (1, b"GET / HTTP/1.1\r\n\r\n".as_slice()),
        (2, &[0; 64]),
        (3, &hello_frame(Purpose::Join)),
    ] {
        let mut tcp = TcpStream::connect(node1.peers.listen_address())
            .await
            .unwrap();
        tcp.write_all(bytes).await.unwrap();
        read_until_closed(&mut tcp).await;
        assert_counted_and_healthy(
            &node1,
            &node2,
            TransportEvent::HandshakeFailed,
            expected_count,
        )
        .await;
    }
    // TLS without the peer protocol's ALPN.
    let mut config = client_config(None);
    config.alpn_protocols.clear();
    let mut stream = connect_tls(&node1, config).await.unwrap();
    read_until_closed(&mut stream).await;
    assert_counted_and_healthy(&node1, &node2, TransportEvent::HandshakeFailed, 4).await;
    let mut config = client_config(None);
    config.alpn_protocols = vec![b"h2".to_vec()];
    assert!(connect_tls(&node1, config).await.is_err());
    assert_counted_and_healthy(&node1, &node2, TransportEvent::HandshakeFailed, 5).await;
}

#[tokio::test]
async fn invalid_certificates_fail_the_handshake() {
    let (node1, node2, authority, third_identity) = connected_pair_with_third_identity().await;
    let mut other_authority = Authority::new();
    let other_authority_identity = other_authority.issue_identity(3);
    other_authority.key = KeyPair::from_pem(&authority.key.serialize_pem()).unwrap();
    other_authority.cluster.0 += 1;
    let expired_identity = authority.issue_custom_identity(3, |params| {
        params.not_after = rcgen::date_time_ymd(2020, 1, 1)
    });
    let not_yet_valid_identity = authority.issue_custom_identity(3, |params| {
        params.not_before = rcgen::date_time_ymd(2200, 1, 1)
    });
    let server_auth_identity = authority.issue_custom_identity(3, |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let wrong_name_identity = authority.issue_custom_identity(3, |params| {
        params.subject_alt_names = vec![rcgen::SanType::DnsName("n3.example".try_into().unwrap())];
    });
    let extra_name_identity = authority.issue_custom_identity(3, |params| {
        params
            .subject_alt_names
            .push(rcgen::SanType::DnsName("n3.example".try_into().unwrap()));
    });
    let authority_identity = PeerIdentity {
        certificate_pem: authority.pem(),
        key_pem: Redacted::new(authority.key.serialize_pem()),
        ..third_identity.clone()
    };
    let invalid_identities = [
        other_authority_identity,
        other_authority.issue_identity(3),
        expired_identity,
        not_yet_valid_identity,
        server_auth_identity,
        wrong_name_identity,
        extra_name_identity,
        authority_identity,
    ];
    for (case_number, identity) in (1..).zip(&invalid_identities) {
        let opening_bytes = hello_then_frame(Purpose::Lane(Lane::Requests), FrameKind::Request);
        assert_eq!(
            send_raw(&node1, Some(identity), &opening_bytes).await,
            b"",
            "{case_number}"
        );
        assert_counted_and_healthy(&node1, &node2, TransportEvent::BadCertificate, case_number)
            .await;
    }
    let opening_bytes = hello_then_frame(Purpose::Lane(Lane::Requests), FrameKind::Request);
    let mut stream = connect_tls(&node1, client_config(Some(&third_identity)))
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
async fn a_dialler_rejects_the_wrong_node_and_a_non_peer_certificate() {
    let (node1, node2, authority, _third_identity) = connected_pair_with_third_identity().await;
    // Tell node 2 that node 4 is at node 1's address, so that the dial reaches the wrong node.
    assert!(node2.peers.add_member(NodeId(4), vec![node1.address()]));
    eventually("the wrong node is noticed", || {
        node2.event_count(TransportEvent::WrongNode) > 0
    })
    .await;
    assert_eq!(node2.peers.links().len(), 2);
    assert!(
        node2.peers.links()[1]
            .lanes
            .iter()
            .all(|lane| lane.address.is_none())
    );
    assert_eq!(node1.event_count(TransportEvent::DuplicateNodeId), 0);
    // The dialled node presents the wrong kind of certificate: its extended key usage is
    // `ServerAuth`. A peer certificate must have `ClientAuth`, even on the listening side.
    let server_identity = authority.issue_custom_identity(5, |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let server_node = TestNode::start(&server_identity);
    assert!(
        node2
            .peers
            .add_member(NodeId(5), vec![server_node.address()])
    );
    node2.wait_for_gossip_failure(2, "certificate").await;
    node2.peers.forget(NodeId(4));
    node2.peers.forget(NodeId(5));
    assert_counted_and_healthy(&node1, &node2, TransportEvent::BadCertificate, 0).await;
}

#[test]
fn a_node_does_not_start_with_the_certificate_of_another_node() {
    let authority = Authority::new();
    let mismatched_identity = PeerIdentity {
        node: NodeId(2),
        ..authority.issue_identity(1)
    };
    assert!(PeerTls::new(&mismatched_identity).is_err());
}

#[tokio::test]
async fn a_caller_without_a_certificate_may_only_ask_to_join() {
    let (node1, node2, ..) = connected_pair_with_third_identity().await;
    for (expected_count, lane) in (1..).zip(Lane::ALL) {
        let opening_bytes = hello_then_frame(Purpose::Lane(lane), FrameKind::Request);
        assert_eq!(
            decode_refusal(&send_raw(&node1, None, &opening_bytes).await).reason,
            RefusalReason::WrongCredentials
        );
        assert_counted_and_healthy(
            &node1,
            &node2,
            TransportEvent::NotAuthenticated,
            expected_count,
        )
        .await;
    }
    // A guest sends something other than a request.
    for (expected_count, kind) in (5..).zip([
        FrameKind::Message,
        FrameKind::Ping,
        FrameKind::Response,
        FrameKind::Hello,
    ]) {
        let response =
            decode_frames(&send_raw(&node1, None, &hello_then_frame(Purpose::Join, kind)).await);
        assert_eq!(
            response.iter().map(|frame| frame.kind).collect::<Vec<_>>(),
            [FrameKind::Hello]
        );
        assert_counted_and_healthy(
            &node1,
            &node2,
            TransportEvent::NotAuthenticated,
            expected_count,
        )
        .await;
    }
    assert_eq!(node1.event_count(TransportEvent::JoinRequestServed), 0);
}

#[tokio::test]
async fn any_frame_before_the_hello_closes_the_connection() {
    let (node1, node2, _, third_identity) = connected_pair_with_third_identity().await;
    let kinds = [
        FrameKind::Refusal,
        FrameKind::Message,
        FrameKind::Request,
        FrameKind::Response,
        FrameKind::NoResponse,
        FrameKind::Ping,
        FrameKind::Pong,
    ];
    let identities = [None, Some(&third_identity)];
    for (expected_count, (kind, identity)) in (1..).zip(
        kinds
            .iter()
            .flat_map(|kind| identities.map(|identity| (*kind, identity))),
    ) {
        let opening_bytes = [
            encode_frame(kind, b"ab"),
            hello_frame(Purpose::Lane(Lane::Control)),
            encode_frame(FrameKind::Request, b"ab"),
        ]
        .concat();
        assert_eq!(
            send_raw(&node1, identity, &opening_bytes).await,
            b"",
            "{kind:?}"
        );
        assert_counted_and_healthy(&node1, &node2, TransportEvent::MissingHello, expected_count)
            .await;
    }
}

#[tokio::test]
async fn malformed_frames_close_the_connection_before_and_after_the_hello() {
    let (node1, node2, _, third_identity) = connected_pair_with_third_identity().await;
    let valid_frame = encode_frame(FrameKind::Message, b"body");
    let mut corrupt_frame = valid_frame.clone();
    *corrupt_frame.last_mut().unwrap() ^= 1;
    let oversized_length = u32::try_from(UNAUTHENTICATED_FRAME_BYTES_MAX + 1)
        .unwrap()
        .to_le_bytes();
    let lane_hello = hello_frame(Purpose::Lane(Lane::Requests));
    let cases: [(TransportEvent, &[u8]); 6] = [
        (TransportEvent::FrameTooLong, &[0xff; 4]),
        (TransportEvent::FrameCorrupt, &[0; 4]),
        (
            TransportEvent::FrameUnknown,
            &[9, 0, 0, 0, 1, 99, 0, 0, 0, 0, 0, 0, 0],
        ),
        (TransportEvent::FrameCorrupt, &corrupt_frame),
        (TransportEvent::FrameCorrupt, &[3, 0, 0, 0, 1, 3, 0]),
        (TransportEvent::FrameTooLong, &0x0020_0001_u32.to_le_bytes()),
    ];
    for (event, bytes) in cases {
        let count_before = node1.event_count(event);
        send_raw(&node1, None, bytes).await;
        assert_counted_and_healthy(&node1, &node2, event, count_before + 1).await;
        send_raw(&node1, Some(&third_identity), bytes).await;
        assert_counted_and_healthy(&node1, &node2, event, count_before + 2).await;
        send_raw(&node1, None, &[&hello_frame(Purpose::Join), bytes].concat()).await;
        assert_counted_and_healthy(&node1, &node2, event, count_before + 3).await;
        send_raw(
            &node1,
            Some(&third_identity),
            &[&lane_hello, bytes].concat(),
        )
        .await;
        assert_counted_and_healthy(&node1, &node2, event, count_before + 4).await;
    }
    // Before its Hello, even a member is subject to the small frame size limit for unauthenticated
    // callers.
    let count_before = node1.event_count(TransportEvent::FrameTooLong);
    send_raw(&node1, None, &oversized_length).await;
    send_raw(&node1, Some(&third_identity), &oversized_length).await;
    assert_counted_and_healthy(
        &node1,
        &node2,
        TransportEvent::FrameTooLong,
        count_before + 2,
    )
    .await;
    // The connection ends in the middle of a frame.
    for len in [2, 5, 9, valid_frame.len() - 1] {
        let count_before = node1.event_count(TransportEvent::FrameTruncated);
        let mut stream = connect_tls(&node1, client_config(Some(&third_identity)))
            .await
            .unwrap();
        stream.write_all(&lane_hello).await.unwrap();
        stream.write_all(&valid_frame[..len]).await.unwrap();
        stream.shutdown().await.unwrap();
        read_until_closed(&mut stream).await;
        assert_counted_and_healthy(
            &node1,
            &node2,
            TransportEvent::FrameTruncated,
            count_before + 1,
        )
        .await;
    }
    // A `Part` frame (a leading piece of a long message) is refused before the Hello, and from a
    // guest.
    let part_frame = [&[9, 0, 0, 0, 1, 9], [0; 7].as_slice()].concat();
    send_raw(&node1, None, &part_frame).await;
    send_raw(&node1, Some(&third_identity), &part_frame).await;
    send_raw(
        &node1,
        None,
        &[hello_frame(Purpose::Join), part_frame].concat(),
    )
    .await;
    assert_counted_and_healthy(&node1, &node2, TransportEvent::FrameUnexpected, 3).await;
    // Valid frames of kinds that an incoming lane does not accept.
    for (expected_count, kind) in (4..).zip([
        FrameKind::Hello,
        FrameKind::Refusal,
        FrameKind::Response,
        FrameKind::NoResponse,
        FrameKind::Pong,
    ]) {
        send_raw(
            &node1,
            Some(&third_identity),
            &[lane_hello.as_slice(), &encode_frame(kind, b"ab")].concat(),
        )
        .await;
        assert_counted_and_healthy(
            &node1,
            &node2,
            TransportEvent::FrameUnexpected,
            expected_count,
        )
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
        required_features: 0,
    };
    let start_node = |node, lowest, highest| {
        let settings = TransportSettings {
            versions: versions(lowest, highest),
            ..loopback_settings()
        };
        TestNode::start_with(&authority.issue_identity(node), settings)
    };
    let node1 = start_node(1, 4, 5);
    let node2 = start_node(2, 5, 6);
    node1.add_peer(&node2);
    node2.add_peer(&node1);
    node2.wait_for_all_lanes_up(&node1).await;
    let third_identity = authority.issue_identity(3);
    assert!(node1.peers.add_member(third_identity.node, Vec::new()));
    let requires_unknown_feature = Versions {
        features: 3,
        required_features: 2,
        ..versions(4, 5)
    };
    let purposes = [Purpose::Lane(Lane::Gossip), Purpose::Join, Purpose::Other];
    let incompatible_versions = [
        versions(2, 3),
        versions(6, 7),
        versions(0, 0),
        requires_unknown_feature,
    ];
    let cases = incompatible_versions
        .into_iter()
        .flat_map(|offered_versions| purposes.map(|purpose| (offered_versions, purpose)));
    for (expected_count, (offered_versions, purpose)) in (1..).zip(cases) {
        let refusal = decode_refusal(
            &send_raw(
                &node1,
                Some(&third_identity),
                &hello_with_versions(offered_versions, purpose),
            )
            .await,
        );
        assert_eq!(
            (
                refusal.reason,
                refusal.versions.lowest,
                refusal.versions.highest
            ),
            (RefusalReason::IncompatibleVersions, 4, 5)
        );
        assert!(
            refusal.text.contains("4 to 5") || offered_versions.required_features != 0,
            "{}",
            refusal.text
        );
        assert_counted_and_healthy(
            &node1,
            &node2,
            TransportEvent::VersionRefused,
            expected_count,
        )
        .await;
    }
    // Byte 4 is the version of the frame layout. Set it to an unknown version.
    let mut future_layout_hello = hello_frame(Purpose::Join);
    future_layout_hello[4] = 9;
    assert_eq!(
        decode_refusal(&send_raw(&node1, Some(&third_identity), &future_layout_hello).await).reason,
        RefusalReason::IncompatibleVersions
    );
    assert_counted_and_healthy(&node1, &node2, TransportEvent::FrameUnknown, 1).await;
    // A node that is refused for its versions shows the refusal's text in its link status.
    let newer_node = start_node(3, 7, 8);
    newer_node.add_peer(&node1);
    newer_node.wait_for_gossip_failure(0, "4 to 5").await;
}

#[tokio::test]
async fn a_caller_with_the_same_node_id_is_refused_counted_and_reported() {
    let (node1, node2, authority, _) = connected_pair_with_third_identity().await;
    let duplicate_identity = authority.issue_identity(1);
    let opening_bytes = hello_then_frame(Purpose::Lane(Lane::Gossip), FrameKind::Message);
    assert_eq!(
        decode_refusal(&send_raw(&node1, Some(&duplicate_identity), &opening_bytes).await).reason,
        RefusalReason::DuplicateNodeId
    );
    assert_counted_and_healthy(&node1, &node2, TransportEvent::DuplicateNodeId, 1).await;
    assert_eq!(
        *node1.inbox.duplicate_nodes.lock(),
        [DuplicateNode::ContactedByDuplicate {
            from: [127, 0, 0, 1].into()
        }]
    );
}

#[tokio::test]
async fn a_new_connection_on_a_lane_closes_the_previous_connection() {
    let (node1, node2, _, third_identity) = connected_pair_with_third_identity().await;
    let mut older_stream = open_lane(&node1, &third_identity, Lane::Bulk).await;
    let has_inbound =
        |lane_index: usize| node1.peers.links()[1].lanes[lane_index].has_inbound_connection;
    eventually("the older is let in", || has_inbound(3)).await;
    let mut control_stream = open_lane(&node1, &third_identity, Lane::Control).await;
    eventually("the other lane is let in", || has_inbound(1)).await;
    let mut newer_stream = open_lane(&node1, &third_identity, Lane::Bulk).await;
    assert_eq!(
        decode_frames(&read_until_closed(&mut older_stream).await).len(),
        1,
        "its Hello, and its end"
    );
    for stream in [&mut newer_stream, &mut control_stream] {
        stream
            .write_all(&encode_frame(FrameKind::Request, b"ab"))
            .await
            .unwrap();
        let mut response_bytes = Vec::new();
        let expected_len =
            hello_frame(Purpose::Join).len() + encode_frame(FrameKind::Response, b"ba").len();
        while response_bytes.len() < expected_len {
            assert!(stream.read_buf(&mut response_bytes).await.unwrap() > 0);
        }
        assert_eq!(
            decode_frames(&response_bytes)[1],
            Frame {
                kind: FrameKind::Response,
                request_id: 1,
                body: b"ba".to_vec()
            }
        );
    }
    drop((newer_stream, control_stream));
    eventually("both are gone", || !has_inbound(1) && !has_inbound(3)).await;
    assert_counted_and_healthy(&node1, &node2, TransportEvent::IdleTimedOut, 0).await;
}

#[tokio::test]
async fn an_unknown_node_with_a_valid_certificate_is_refused() {
    let (node1, node2, authority, _) = connected_pair_with_third_identity().await;
    let opening_bytes = hello_then_frame(Purpose::Lane(Lane::Gossip), FrameKind::Message);
    let refusal =
        decode_refusal(&send_raw(&node1, Some(&authority.issue_identity(9)), &opening_bytes).await);
    assert_eq!(refusal.reason, RefusalReason::NotAdmitted);
    assert_counted_and_healthy(&node1, &node2, TransportEvent::NotAdmitted, 1).await;
}

#[tokio::test]
async fn a_node_missing_from_the_member_list_may_use_only_the_control_lane() {
    let (node1, node2, authority, _) = connected_pair_with_third_identity().await;
    // A `TestNode` lets an unlisted node use the control lane if that node's id is at least 100.
    let identity = Some(&authority.issue_identity(100));
    let opening_bytes = hello_then_frame(Purpose::Lane(Lane::Control), FrameKind::Request);
    let responses = decode_frames(&send_raw(&node1, identity, &opening_bytes).await);
    assert_eq!(responses.last().unwrap().body, b"ba");
    for lane in [Lane::Gossip, Lane::Requests, Lane::Bulk] {
        let opening_bytes = hello_then_frame(Purpose::Lane(lane), FrameKind::Request);
        assert_eq!(
            decode_refusal(&send_raw(&node1, identity, &opening_bytes).await).reason,
            RefusalReason::NotAdmitted
        );
    }
    assert_counted_and_healthy(&node1, &node2, TransportEvent::NotAdmitted, 3).await;
}

#[tokio::test]
async fn the_first_control_connection_of_an_unlisted_node_is_served() {
    let (node1, _node2, authority, _) = connected_pair_with_third_identity().await;
    let hello = Hello {
        versions: SUPPORTED_VERSIONS,
        purpose: Purpose::Lane(Lane::Control),
        incarnation: Some(wire::hello::Incarnation {
            number: 1,
            tie_breaker: 1,
        }),
    };
    let opening_bytes = [
        wire::encode(FrameKind::Hello, 0, &hello.encode()).unwrap(),
        encode_frame(FrameKind::Request, b"ab"),
    ]
    .concat();

    let response_bytes =
        send_raw(&node1, Some(&authority.issue_identity(100)), &opening_bytes).await;

    assert_eq!(decode_frames(&response_bytes).last().unwrap().body, b"ba");
}

#[tokio::test]
async fn a_guest_may_send_one_request() {
    let (node1, node2, authority, _) = connected_pair_with_third_identity().await;
    let address = node1.address();
    assert_eq!(
        guest::send_join_request(&address, authority.fingerprint(), b"n4", TIMEOUT)
            .await
            .unwrap(),
        b"welcome n4"
    );
    assert_eq!(
        guest::identify_node(&address, authority.fingerprint(), TIMEOUT)
            .await
            .unwrap(),
        node1.id
    );
    assert!(
        guest::identify_node(&address, Authority::new().fingerprint(), TIMEOUT)
            .await
            .is_err()
    );
    // The guest sends no request if the node's certificate authority does not have the expected
    // fingerprint.
    let wrong_authority_result =
        guest::send_join_request(&address, Authority::new().fingerprint(), b"n4", TIMEOUT).await;
    std::assert_matches!(
        wrong_authority_result,
        Err(GuestError::ExchangeFailed { .. }),
        "{wrong_authority_result:?}"
    );
    let opening_bytes = [
        hello_frame(Purpose::Join),
        encode_frame(FrameKind::Request, b"n5"),
        encode_frame(FrameKind::Request, b"n6"),
    ]
    .concat();
    let response = decode_frames(&send_raw(&node1, None, &opening_bytes).await);
    let bodies: Vec<&[u8]> = response[1..]
        .iter()
        .map(|frame| frame.body.as_slice())
        .collect();
    assert_eq!(bodies, [b"welcome n5"]);
    assert_counted_and_healthy(&node1, &node2, TransportEvent::JoinRequestServed, 2).await;
    let oversized_result = guest::send_join_request(
        &address,
        authority.fingerprint(),
        &vec![0; UNAUTHENTICATED_FRAME_BYTES_MAX],
        TIMEOUT,
    )
    .await;
    std::assert_matches!(
        oversized_result,
        Err(GuestError::ExchangeFailed { .. }),
        "{oversized_result:?}"
    );
    assert_counted_and_healthy(&node1, &node2, TransportEvent::FrameTooLong, 1).await;
}

#[tokio::test]
async fn concurrent_guest_requests_are_limited() {
    let (node1, node2, authority, _) = connected_pair_with_third_identity().await;
    let address = node1.address();
    let fingerprint = authority.fingerprint();
    let request_join = |body: &'static [u8]| {
        let address = address.clone();
        async move { guest::send_join_request(&address, fingerprint, body, TIMEOUT).await }
    };
    let guests =
        futures_util::future::join_all((0..JOIN_REQUESTS_MAX).map(|_| request_join(b"wait")));
    let excess_guest = async {
        node1.wait_for_blocked_requests(JOIN_REQUESTS_MAX).await;
        std::assert_matches!(request_join(b"late").await, Err(GuestError::Busy { .. }));
        assert_counted_and_healthy(
            &node1,
            &node2,
            TransportEvent::JoinOrCrashReportOverLimit,
            1,
        )
        .await;
        node1.inbox.release_gate.add_permits(JOIN_REQUESTS_MAX);
    };
    let (responses, ()) = tokio::join!(guests, excess_guest);
    assert!(responses.iter().all(Result::is_ok), "{responses:?}");
    assert_eq!(request_join(b"n4").await.unwrap(), b"welcome n4");
}

#[tokio::test]
async fn callers_that_send_nothing_are_evicted_or_timed_out() {
    let authority = Authority::new();
    let mut settings = loopback_settings();
    settings.handshake_timeout = Duration::from_secs(3);
    let node1 = TestNode::start_with(&authority.issue_identity(1), settings);
    let mut silent_sockets = Vec::new();
    for _ in 0..UNIDENTIFIED_CONNECTIONS_MAX + 10 {
        silent_sockets.push(
            TcpStream::connect(node1.peers.listen_address())
                .await
                .unwrap(),
        );
    }
    let mut idle_tls_stream = connect_tls(&node1, client_config(None)).await.unwrap();
    let node2 = TestNode::start(&authority.issue_identity(2));
    node1.add_peer(&node2);
    node2.add_peer(&node1);
    node2.wait_for_all_lanes_up(&node1).await;
    assert!(
        node1.event_count(TransportEvent::CallerEvicted) >= 11,
        "{}",
        node1.event_count(TransportEvent::CallerEvicted)
    );
    for tcp in silent_sockets.iter_mut().take(10) {
        assert_eq!(
            tcp.read(&mut [0; 8]).await.unwrap_or(0),
            0,
            "the oldest were closed"
        );
    }
    read_until_closed(&mut idle_tls_stream).await;
    for tcp in &mut silent_sockets {
        read_until_closed(tcp).await;
    }
    assert!(node1.event_count(TransportEvent::CallerTimedOut) > 0);
    assert_eq!(node2.call(&node1, Lane::Requests, b"ab").await, b"ba");
}

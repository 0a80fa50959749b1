//! Tests invalid bytes and callers. Each is disconnected and counted, and the node keeps serving
//! its peers.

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

use super::{Authority, Node, TIMEOUT, eventually, loopback, pair, pair_of};
use crate::peer::arrive::ARRIVALS_MAX;
use crate::peer::count::Count;
use crate::peer::guest::GuestError;
use crate::peer::twins::DuplicateNode;
use crate::peer::{GUESTS_MAX, Settings, guest};
use crate::tls::{PeerIdentity, PeerTls, verify};
use crate::wire;
use crate::wire::decode::Decoder;
use crate::wire::hello::{Hello, Purpose, Reason, Refusal, VERSIONS, Versions};
use crate::wire::{Frame, Kind, Lane};
use ringfort_base::id::NodeId;
use ringfort_base::limits::GUEST_FRAME_BYTES_MAX;
use ringfort_base::redact::Redacted;

fn client(identity: Option<&PeerIdentity>) -> ClientConfig {
    let builder = ClientConfig::builder_with_provider(crate::tls::provider());
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let any_server = verify::servers_by(|_| Ok(ServerCertVerified::assertion()));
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

async fn tls(node: &Node, config: ClientConfig) -> std::io::Result<TlsStream<TcpStream>> {
    let tcp = TcpStream::connect(node.peers.address()).await.unwrap();
    let name = ServerName::try_from("some.where").unwrap();
    TlsConnector::from(Arc::new(config))
        .connect(name, tcp)
        .await
}

/// Sends `bytes` and returns all that the node sends until it closes the connection.
async fn send_raw(node: &Node, identity: Option<&PeerIdentity>, bytes: &[u8]) -> Vec<u8> {
    let Ok(mut stream) = tls(node, client(identity)).await else {
        return Vec::new();
    };
    let _closed = stream.write_all(bytes).await;
    let _closed = stream.flush().await;
    received(&mut stream).await
}

/// Reads until the connection ends, cleanly or not.
async fn received(stream: &mut (impl AsyncReadExt + Unpin)) -> Vec<u8> {
    let mut answer = Vec::new();
    let ended = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut answer)).await;
    assert!(ended.is_ok(), "the connection is closed");
    answer
}

fn frames(mut bytes: &[u8]) -> Vec<Frame> {
    let mut decoder = Decoder::default();
    core::iter::from_fn(|| decoder.next(&mut bytes).unwrap()).collect()
}

fn refusal(bytes: &[u8]) -> Refusal {
    let frames = frames(bytes);
    assert_eq!(
        frames.iter().map(|frame| frame.kind).collect::<Vec<_>>(),
        [Kind::Refusal]
    );
    Refusal::decode(&frames[0].body).unwrap()
}

fn hello(purpose: Purpose) -> Vec<u8> {
    hello_of(VERSIONS, purpose)
}

fn hello_of(versions: Versions, purpose: Purpose) -> Vec<u8> {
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
fn hello_then(purpose: Purpose, kind: Kind) -> Vec<u8> {
    [hello(purpose), frame(kind, b"ab")].concat()
}

async fn open_lane(node: &Node, identity: &PeerIdentity, lane: Lane) -> TlsStream<TcpStream> {
    let mut stream = tls(node, client(Some(identity))).await.unwrap();
    stream.write_all(&hello(Purpose::Lane(lane))).await.unwrap();
    stream
}

/// Checks that the event was counted and did not disturb the peers.
async fn unharmed(one: &Node, two: &Node, count: Count, times: u64) {
    eventually(&format!("{times} × {count:?}"), || {
        one.count(count) == times
    })
    .await;
    assert_eq!(two.ask(one, Lane::Requests, b"ab").await, b"ba");
    assert_eq!(
        two.count(Count::Connected),
        4,
        "no connection of a peer ended"
    );
    assert!(
        one.inbox.messages.lock().is_empty(),
        "nothing was handed on"
    );
}

/// Two nodes that know each other and a third certificate, of a member that only the first one
/// knows.
async fn visited() -> (Node, Node, Authority, PeerIdentity) {
    let authority = Authority::new();
    let (one, two) = pair_of(&authority).await;
    let third = authority.node(3);
    assert!(one.peers.know(third.node, Vec::new()));
    (one, two, authority, third)
}

#[tokio::test]
async fn plain_bytes_end_in_the_handshake() {
    let (one, two) = pair().await;
    for (times, bytes) in [
        (1, b"GET / HTTP/1.1\r\n\r\n".as_slice()),
        (2, &[0; 64]),
        (3, &hello(Purpose::Join)),
    ] {
        let mut tcp = TcpStream::connect(one.peers.address()).await.unwrap();
        tcp.write_all(bytes).await.unwrap();
        received(&mut tcp).await;
        unharmed(&one, &two, Count::HandshakeFailed, times).await;
    }
    // TLS without the peer protocol's ALPN.
    let mut config = client(None);
    config.alpn_protocols.clear();
    let mut stream = tls(&one, config).await.unwrap();
    received(&mut stream).await;
    unharmed(&one, &two, Count::HandshakeFailed, 4).await;
    let mut config = client(None);
    config.alpn_protocols = vec![b"h2".to_vec()];
    assert!(tls(&one, config).await.is_err());
    unharmed(&one, &two, Count::HandshakeFailed, 5).await;
}

#[tokio::test]
async fn certificates_that_do_not_hold_end_in_the_handshake() {
    let (one, two, authority, third) = visited().await;
    let mut other_cluster = Authority::new();
    let foreign = other_cluster.node(3);
    other_cluster.key = KeyPair::from_pem(&authority.key.serialize_pem()).unwrap();
    other_cluster.cluster.0 += 1;
    let expired = authority.node_with(3, |params| {
        params.not_after = rcgen::date_time_ymd(2020, 1, 1)
    });
    let to_come = authority.node_with(3, |params| {
        params.not_before = rcgen::date_time_ymd(2200, 1, 1)
    });
    let server_use = authority.node_with(3, |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let device_names = authority.node_with(3, |params| {
        params.subject_alt_names = vec![rcgen::SanType::DnsName("n3.example".try_into().unwrap())];
    });
    let two_names = authority.node_with(3, |params| {
        params
            .subject_alt_names
            .push(rcgen::SanType::DnsName("n3.example".try_into().unwrap()));
    });
    let itself = PeerIdentity {
        certificate: authority.pem(),
        key: Redacted::new(authority.key.serialize_pem()),
        ..third.clone()
    };
    let all = [
        foreign,
        other_cluster.node(3),
        expired,
        to_come,
        server_use,
        device_names,
        two_names,
        itself,
    ];
    for (number, identity) in (1..).zip(&all) {
        let words = hello_then(Purpose::Lane(Lane::Requests), Kind::Request);
        assert_eq!(
            send_raw(&one, Some(identity), &words).await,
            b"",
            "{number}"
        );
        unharmed(&one, &two, Count::BadCertificate, number).await;
    }
    let words = hello_then(Purpose::Lane(Lane::Requests), Kind::Request);
    let mut stream = tls(&one, client(Some(&third))).await.unwrap();
    stream.write_all(&words).await.unwrap();
    let mut answer = [0; 32];
    assert!(
        stream.read(&mut answer).await.unwrap() > 0,
        "the same words with a certificate that holds"
    );
}

#[tokio::test]
async fn who_dials_a_node_takes_no_other_for_it() {
    let (one, two, authority, _third) = visited().await;
    // Node 1 listens where node 4 is dialled.
    assert!(two.peers.know(NodeId(4), vec![one.place()]));
    eventually("the wrong node is noticed", || {
        two.count(Count::WrongNode) > 0
    })
    .await;
    assert_eq!(two.peers.links().len(), 2);
    assert!(
        two.peers.links()[1]
            .lanes
            .iter()
            .all(|lane| lane.address.is_none())
    );
    assert_eq!(one.count(Count::SameNode), 0);
    // A server certificate, as devices see it, in place of a peer's.
    let server = authority.node_with(5, |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let device_port = Node::start(&server);
    assert!(two.peers.know(NodeId(5), vec![device_port.place()]));
    two.reports_trouble(2, "certificate").await;
    two.peers.forget(NodeId(4));
    two.peers.forget(NodeId(5));
    unharmed(&one, &two, Count::BadCertificate, 0).await;
}

#[test]
fn a_node_does_not_start_with_a_certificate_of_another() {
    let authority = Authority::new();
    let wrong = PeerIdentity {
        node: NodeId(2),
        ..authority.node(1)
    };
    assert!(PeerTls::new(&wrong).is_err());
}

#[tokio::test]
async fn without_a_certificate_there_is_nothing_but_to_join() {
    let (one, two, ..) = visited().await;
    for (times, lane) in (1..).zip(Lane::ALL) {
        let words = hello_then(Purpose::Lane(lane), Kind::Request);
        assert_eq!(
            refusal(&send_raw(&one, None, &words).await).reason,
            Reason::Purpose
        );
        unharmed(&one, &two, Count::NotAuthenticated, times).await;
    }
    // A guest sends something other than a request.
    for (times, kind) in (5..).zip([Kind::Message, Kind::Ping, Kind::Response, Kind::Hello]) {
        let response = frames(&send_raw(&one, None, &hello_then(Purpose::Join, kind)).await);
        assert_eq!(
            response.iter().map(|frame| frame.kind).collect::<Vec<_>>(),
            [Kind::Hello]
        );
        unharmed(&one, &two, Count::NotAuthenticated, times).await;
    }
    assert_eq!(one.count(Count::GuestServed), 0);
}

#[tokio::test]
async fn anything_before_the_first_words_ends_the_connection() {
    let (one, two, _, third) = visited().await;
    let kinds = [
        Kind::Refusal,
        Kind::Message,
        Kind::Request,
        Kind::Response,
        Kind::NoResponse,
        Kind::Ping,
        Kind::Pong,
    ];
    let who = [None, Some(&third)];
    for (times, (kind, who)) in (1..).zip(kinds.iter().flat_map(|kind| who.map(|who| (*kind, who))))
    {
        let words = [
            frame(kind, b"ab"),
            hello(Purpose::Lane(Lane::Control)),
            frame(Kind::Request, b"ab"),
        ]
        .concat();
        assert_eq!(send_raw(&one, who, &words).await, b"", "{kind:?}");
        unharmed(&one, &two, Count::BeforeHello, times).await;
    }
}

#[tokio::test]
async fn spoilt_frames_end_the_connection_before_and_after_the_first_words() {
    let (one, two, _, third) = visited().await;
    let good = frame(Kind::Message, b"body");
    let mut spoilt = good.clone();
    *spoilt.last_mut().unwrap() ^= 1;
    let too_long = u32::try_from(GUEST_FRAME_BYTES_MAX + 1)
        .unwrap()
        .to_le_bytes();
    let after = hello(Purpose::Lane(Lane::Requests));
    let cases: [(Count, &[u8]); 6] = [
        (Count::FrameTooLong, &[0xff; 4]),
        (Count::FrameCorrupt, &[0; 4]),
        (
            Count::FrameUnknown,
            &[9, 0, 0, 0, 1, 99, 0, 0, 0, 0, 0, 0, 0],
        ),
        (Count::FrameCorrupt, &spoilt),
        (Count::FrameCorrupt, &[3, 0, 0, 0, 1, 3, 0]),
        (Count::FrameTooLong, &0x0020_0001_u32.to_le_bytes()),
    ];
    for (count, bytes) in cases {
        let before = one.count(count);
        send_raw(&one, None, bytes).await;
        unharmed(&one, &two, count, before + 1).await;
        send_raw(&one, Some(&third), bytes).await;
        unharmed(&one, &two, count, before + 2).await;
        send_raw(&one, None, &[&hello(Purpose::Join), bytes].concat()).await;
        unharmed(&one, &two, count, before + 3).await;
        send_raw(&one, Some(&third), &[&after, bytes].concat()).await;
        unharmed(&one, &two, count, before + 4).await;
    }
    // Until its Hello, even a member is held to the guest's frame limit.
    let before = one.count(Count::FrameTooLong);
    send_raw(&one, None, &too_long).await;
    send_raw(&one, Some(&third), &too_long).await;
    unharmed(&one, &two, Count::FrameTooLong, before + 2).await;
    // A truncated frame.
    for len in [2, 5, 9, good.len() - 1] {
        let before = one.count(Count::FrameTruncated);
        let mut stream = tls(&one, client(Some(&third))).await.unwrap();
        stream.write_all(&after).await.unwrap();
        stream.write_all(&good[..len]).await.unwrap();
        stream.shutdown().await.unwrap();
        received(&mut stream).await;
        unharmed(&one, &two, Count::FrameTruncated, before + 1).await;
    }
    // Parts before the Hello, or from a guest.
    let part = [&[9, 0, 0, 0, 1, 9], [0; 7].as_slice()].concat();
    send_raw(&one, None, &part).await;
    send_raw(&one, Some(&third), &part).await;
    send_raw(&one, None, &[hello(Purpose::Join), part].concat()).await;
    unharmed(&one, &two, Count::FrameUnexpected, 3).await;
    // Valid frames of kinds that an incoming lane does not accept.
    for (times, kind) in (4..).zip([
        Kind::Hello,
        Kind::Refusal,
        Kind::Response,
        Kind::NoResponse,
        Kind::Pong,
    ]) {
        send_raw(
            &one,
            Some(&third),
            &[after.as_slice(), &frame(kind, b"ab")].concat(),
        )
        .await;
        unharmed(&one, &two, Count::FrameUnexpected, times).await;
    }
}

#[tokio::test]
async fn other_versions_are_refused_with_the_versions_named() {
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
            ..loopback()
        };
        Node::start_with(&authority.node(node), settings)
    };
    let one = start(1, 4, 5);
    let two = start(2, 5, 6);
    one.know(&two);
    two.know(&one);
    two.all_up(&one).await;
    let third = authority.node(3);
    assert!(one.peers.know(third.node, Vec::new()));
    let unknown_feature = Versions {
        features: 3,
        required: 2,
        ..versions(4, 5)
    };
    let purposes = [Purpose::Lane(Lane::Gossip), Purpose::Join, Purpose::Other];
    let others = [
        versions(2, 3),
        versions(6, 7),
        versions(0, 0),
        unknown_feature,
    ];
    let cases = others
        .into_iter()
        .flat_map(|other| purposes.map(|purpose| (other, purpose)));
    for (times, (other, purpose)) in (1..).zip(cases) {
        let refusal = refusal(&send_raw(&one, Some(&third), &hello_of(other, purpose)).await);
        assert_eq!(
            (
                refusal.reason,
                refusal.versions.lowest,
                refusal.versions.highest
            ),
            (Reason::Versions, 4, 5)
        );
        assert!(
            refusal.text.contains("4 to 5") || other.required != 0,
            "{}",
            refusal.text
        );
        unharmed(&one, &two, Count::VersionRefused, times).await;
    }
    // An unknown frame layout.
    let mut later = hello(Purpose::Join);
    later[4] = 9;
    assert_eq!(
        refusal(&send_raw(&one, Some(&third), &later).await).reason,
        Reason::Versions
    );
    unharmed(&one, &two, Count::FrameUnknown, 1).await;
    // The refused node reports the reason.
    let late = start(3, 7, 8);
    late.know(&one);
    late.reports_trouble(0, "4 to 5").await;
}

#[tokio::test]
async fn a_twin_is_refused_counted_and_reported() {
    let (one, two, authority, _) = visited().await;
    let twin = authority.node(1);
    let words = hello_then(Purpose::Lane(Lane::Gossip), Kind::Message);
    assert_eq!(
        refusal(&send_raw(&one, Some(&twin), &words).await).reason,
        Reason::SameNode
    );
    unharmed(&one, &two, Count::SameNode, 1).await;
    assert_eq!(
        *one.inbox.twins.lock(),
        [DuplicateNode::Called {
            from: [127, 0, 0, 1].into()
        }]
    );
}

#[tokio::test]
async fn a_newer_connection_of_a_lane_ends_the_older() {
    let (one, two, _, third) = visited().await;
    let mut older = open_lane(&one, &third, Lane::Bulk).await;
    let inbound = |lane: usize| one.peers.links()[1].lanes[lane].inbound;
    eventually("the older is let in", || inbound(3)).await;
    let mut other_lane = open_lane(&one, &third, Lane::Control).await;
    eventually("the other lane is let in", || inbound(1)).await;
    let mut newer = open_lane(&one, &third, Lane::Bulk).await;
    assert_eq!(
        frames(&received(&mut older).await).len(),
        1,
        "its Hello, and its end"
    );
    for stream in [&mut newer, &mut other_lane] {
        stream
            .write_all(&frame(Kind::Request, b"ab"))
            .await
            .unwrap();
        let mut answer = Vec::new();
        let whole = hello(Purpose::Join).len() + frame(Kind::Response, b"ba").len();
        while answer.len() < whole {
            assert!(stream.read_buf(&mut answer).await.unwrap() > 0);
        }
        assert_eq!(
            frames(&answer)[1],
            Frame {
                kind: Kind::Response,
                id: 1,
                body: b"ba".to_vec()
            }
        );
    }
    drop((newer, other_lane));
    eventually("both are gone", || !inbound(1) && !inbound(3)).await;
    unharmed(&one, &two, Count::IdleTimedOut, 0).await;
}

#[tokio::test]
async fn a_member_that_is_not_known_here_is_refused() {
    let (one, two, authority, _) = visited().await;
    let words = hello_then(Purpose::Lane(Lane::Gossip), Kind::Message);
    let refused = refusal(&send_raw(&one, Some(&authority.node(9)), &words).await);
    assert_eq!(refused.reason, Reason::NotAdmitted);
    unharmed(&one, &two, Count::NotAdmitted, 1).await;
}

#[tokio::test]
async fn an_unknown_member_may_only_announce_itself() {
    let (one, two, authority, _) = visited().await;
    let node = Some(&authority.node(100));
    let words = hello_then(Purpose::Lane(Lane::Control), Kind::Request);
    let answers = frames(&send_raw(&one, node, &words).await);
    assert_eq!(answers.last().unwrap().body, b"ba");
    for lane in [Lane::Gossip, Lane::Requests, Lane::Bulk] {
        let words = hello_then(Purpose::Lane(lane), Kind::Request);
        assert_eq!(
            refusal(&send_raw(&one, node, &words).await).reason,
            Reason::NotAdmitted
        );
    }
    unharmed(&one, &two, Count::NotAdmitted, 3).await;
}

#[tokio::test]
async fn a_guest_may_send_one_request() {
    let (one, two, authority, _) = visited().await;
    let place = one.place();
    assert_eq!(
        guest::ask(&place, authority.sha256(), b"n4", TIMEOUT)
            .await
            .unwrap(),
        b"welcome n4"
    );
    assert_eq!(
        guest::identify(&place, authority.sha256(), TIMEOUT)
            .await
            .unwrap(),
        one.id
    );
    assert!(
        guest::identify(&place, Authority::new().sha256(), TIMEOUT)
            .await
            .is_err()
    );
    // If the authority is not the invite's, the request is not sent.
    let strange = guest::ask(&place, Authority::new().sha256(), b"n4", TIMEOUT).await;
    std::assert_matches!(strange, Err(GuestError::Unreachable { .. }), "{strange:?}");
    let words = [
        hello(Purpose::Join),
        frame(Kind::Request, b"n5"),
        frame(Kind::Request, b"n6"),
    ]
    .concat();
    let response = frames(&send_raw(&one, None, &words).await);
    let bodies: Vec<&[u8]> = response[1..]
        .iter()
        .map(|frame| frame.body.as_slice())
        .collect();
    assert_eq!(bodies, [b"welcome n5"]);
    unharmed(&one, &two, Count::GuestServed, 2).await;
    let long = guest::ask(
        &place,
        authority.sha256(),
        &vec![0; GUEST_FRAME_BYTES_MAX],
        TIMEOUT,
    )
    .await;
    std::assert_matches!(long, Err(GuestError::Unreachable { .. }), "{long:?}");
    unharmed(&one, &two, Count::FrameTooLong, 1).await;
}

#[tokio::test]
async fn only_so_many_guests_are_answered_at_once() {
    let (one, two, authority, _) = visited().await;
    let place = one.place();
    let sha256 = authority.sha256();
    let ask = |body: &'static [u8]| {
        let place = place.clone();
        async move { guest::ask(&place, sha256, body, TIMEOUT).await }
    };
    let guests = futures_util::future::join_all((0..GUESTS_MAX).map(|_| ask(b"wait")));
    let late = async {
        one.asked(GUESTS_MAX).await;
        std::assert_matches!(ask(b"late").await, Err(GuestError::Busy { .. }));
        unharmed(&one, &two, Count::GuestBusy, 1).await;
        one.inbox.let_go.add_permits(GUESTS_MAX);
    };
    let (answers, ()) = tokio::join!(guests, late);
    assert!(answers.iter().all(Result::is_ok), "{answers:?}");
    assert_eq!(ask(b"n4").await.unwrap(), b"welcome n4");
}

#[tokio::test]
async fn silent_callers_are_evicted_and_closed() {
    let authority = Authority::new();
    let mut settings = loopback();
    settings.arrival_timeout = Duration::from_secs(3);
    let one = Node::start_with(&authority.node(1), settings);
    let mut silent = Vec::new();
    for _ in 0..ARRIVALS_MAX + 10 {
        silent.push(TcpStream::connect(one.peers.address()).await.unwrap());
    }
    let mut shaken = tls(&one, client(None)).await.unwrap();
    let two = Node::start(&authority.node(2));
    one.know(&two);
    two.know(&one);
    two.all_up(&one).await;
    assert!(
        one.count(Count::ArrivalEvicted) >= 11,
        "{}",
        one.count(Count::ArrivalEvicted)
    );
    for tcp in silent.iter_mut().take(10) {
        assert_eq!(
            tcp.read(&mut [0; 8]).await.unwrap_or(0),
            0,
            "the oldest were closed"
        );
    }
    received(&mut shaken).await;
    for tcp in &mut silent {
        received(tcp).await;
    }
    assert!(one.count(Count::ArrivalTimedOut) > 0);
    assert_eq!(two.ask(&one, Lane::Requests, b"ab").await, b"ba");
}

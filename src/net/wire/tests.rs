//! Tests the encoding and decoding of frames.

use proptest::prelude::any;
use proptest::proptest;

use crate::wire::decode::Decoder;
use crate::wire::hello::{Hello, Incarnation, Purpose, Refusal, RefusalReason, Versions};
use crate::wire::{
    BODY_BYTES_MAX, EncodedFrame, Frame, FrameError, FrameKind, Lane, NoResponseReason,
    SHORT_HEADER_BYTES, encode, first_frame_len,
};
use ringfort_base::limits::{
    FRAME_ALLOCATION_STEP_BYTES, PEER_FRAME_BYTES_MAX, PEER_MESSAGE_BYTES_MAX,
    UNAUTHENTICATED_FRAME_BYTES_MAX,
};

/// Decodes all the bytes at once, with the frame size limit for an unauthenticated sender.
fn decode_unauthenticated(bytes: &[u8]) -> Result<Vec<Frame>, FrameError> {
    decode_with(Decoder::default(), bytes)
}

fn authenticated_decoder() -> Decoder {
    let mut decoder = Decoder::default();
    decoder.allow_large_frames();
    decoder
}

fn decode_with(mut decoder: Decoder, bytes: &[u8]) -> Result<Vec<Frame>, FrameError> {
    let mut rest = bytes;
    let mut frames = Vec::new();
    while let Some(frame) = decoder.next(&mut rest)? {
        frames.push(frame);
    }
    assert_eq!(rest, b"", "all is taken");
    decoder.check_end_of_stream().map(|()| frames)
}

/// The expected checksums were computed independently, with Python.
#[test]
fn frames_match_the_golden_bytes() {
    let ping = encode(FrameKind::Ping, 0, b"").unwrap();
    assert_eq!(ping, [6, 0, 0, 0, 1, 7, 162, 23, 59, 249]);
    let request = encode(FrameKind::Request, 0x0102, b"put").unwrap();
    assert_eq!(
        request,
        [
            17, 0, 0, 0, 1, 4, 2, 1, 0, 0, 0, 0, 0, 0, 121, 117, 165, 126, b'p', b'u', b't'
        ]
    );
    let versions = Versions {
        lowest: 1,
        highest: 2,
        features: 5,
        required_features: 4,
    };
    let hello = Hello {
        versions,
        purpose: Purpose::Lane(Lane::Requests),
        incarnation: None,
    };
    let bytes = [
        1, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 3,
    ];
    assert_eq!(hello.encode(), bytes);
    let hello_with_incarnation = Hello {
        incarnation: Some(Incarnation {
            number: 7,
            tie_breaker: 0x0102,
        }),
        ..hello
    };
    assert_eq!(
        hello_with_incarnation.encode(),
        [
            &bytes[..],
            &[7, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0]
        ]
        .concat()
    );
    let refusal = Refusal {
        versions,
        reason: RefusalReason::IncompatibleVersions,
        text: "no".to_owned(),
    };
    assert_eq!(
        refusal.encode(),
        [1, 0, 2, 0, 5, 0, 0, 0, 0, 0, 0, 0, 1, b'n', b'o']
    );
}

#[test]
fn every_frame_kind_round_trips() {
    let non_part_kinds = FrameKind::ALL
        .into_iter()
        .filter(|kind| *kind != FrameKind::Part);
    let kinds_and_ids: Vec<_> = non_part_kinds
        .map(|kind| {
            (
                kind,
                if kind.has_request_id() {
                    u64::MAX - 1
                } else {
                    0
                },
            )
        })
        .collect();
    let mut bytes = Vec::new();
    for &(kind, request_id) in &kinds_and_ids {
        bytes.extend(encode(kind, request_id, b"body").unwrap());
    }
    let frames = decode_unauthenticated(&bytes).unwrap();
    let expected: Vec<_> = kinds_and_ids
        .iter()
        .map(|&(kind, request_id)| Frame {
            kind,
            request_id,
            body: b"body".to_vec(),
        })
        .collect();
    assert_eq!(frames, expected);
    assert_eq!(
        first_frame_len(&bytes),
        Some(encode(kinds_and_ids[0].0, 0, b"body").unwrap().len())
    );
    assert_eq!(first_frame_len(b"123"), None);
    assert_eq!(
        (
            NoResponseReason::decode(&NoResponseReason::Busy.encode()),
            NoResponseReason::decode(b"")
        ),
        (NoResponseReason::Busy, NoResponseReason::HandlerFailed)
    );
}

#[test]
fn malformed_frames_are_refused_as_early_as_possible() {
    let decode_error = |bytes: &[u8]| decode_unauthenticated(bytes).unwrap_err();
    assert_eq!(decode_error(&[0, 0, 0, 0]), FrameError::Empty);
    let max = UNAUTHENTICATED_FRAME_BYTES_MAX;
    assert_eq!(
        decode_error(&[0xff; 4]),
        FrameError::TooLong {
            length: u32::MAX,
            max
        }
    );
    assert_eq!(
        decode_error(&[9, 0, 0, 0, 9]),
        FrameError::UnknownVersion(9)
    );
    assert_eq!(
        decode_error(&[9, 0, 0, 0, 1, 200]),
        FrameError::UnknownKind(200)
    );
    assert_eq!(
        decode_error(&[9, 0, 0, 0, 1, 0]),
        FrameError::UnknownKind(0)
    );
    assert_eq!(decode_error(&[5, 0, 0, 0, 1, 3]), FrameError::TooShort);
    assert_eq!(decode_error(&[13, 0, 0, 0, 1, 4]), FrameError::TooShort);
    assert_eq!(decode_error(&[1, 0, 0, 0]), FrameError::TooShort);
    let valid_frame = encode(FrameKind::Request, 7, b"body").unwrap();
    for len in 1..valid_frame.len() {
        assert_eq!(
            decode_error(&valid_frame[..len]),
            FrameError::Truncated,
            "{len}"
        );
    }
    for byte_index in 0..valid_frame.len() {
        for bit in 0..8 {
            let mut corrupted_frame = valid_frame.clone();
            corrupted_frame[byte_index] ^= 1 << bit;
            assert!(
                decode_unauthenticated(&corrupted_frame).is_err(),
                "bit {bit} of byte {byte_index}"
            );
        }
    }
}

#[test]
fn the_frame_length_limit_depends_on_whether_the_sender_is_authenticated() {
    let frame_at_limit = encode(
        FrameKind::Message,
        0,
        &vec![1; UNAUTHENTICATED_FRAME_BYTES_MAX - 6],
    )
    .unwrap();
    assert_eq!(decode_unauthenticated(&frame_at_limit).unwrap().len(), 1);
    let frame_over_limit = encode(
        FrameKind::Message,
        0,
        &vec![1; UNAUTHENTICATED_FRAME_BYTES_MAX - 5],
    )
    .unwrap();
    std::assert_matches!(
        decode_unauthenticated(&frame_over_limit),
        Err(FrameError::TooLong { .. })
    );
    let longest_frame = encode(FrameKind::Request, 1, &vec![1; BODY_BYTES_MAX]).unwrap();
    assert_eq!(longest_frame.len(), PEER_FRAME_BYTES_MAX + 4);
    assert_eq!(
        encode(FrameKind::Ping, 1, &vec![1; BODY_BYTES_MAX + 1]),
        None
    );
    let mut rest = longest_frame.as_slice();
    assert_eq!(
        authenticated_decoder()
            .next(&mut rest)
            .unwrap()
            .unwrap()
            .body
            .len(),
        BODY_BYTES_MAX
    );
}

#[test]
fn a_message_longer_than_one_frame_round_trips() {
    let body: Vec<u8> = (0..=250).cycle().take(2 * BODY_BYTES_MAX + 5).collect();
    for kind in [FrameKind::Message, FrameKind::Request, FrameKind::Response] {
        let bytes = encode(kind, 0, &body).unwrap();
        let frames = decode_with(authenticated_decoder(), &bytes).unwrap();
        assert!(
            frames
                == [Frame {
                    kind,
                    request_id: 0,
                    body: body.clone()
                }],
            "{kind:?}"
        );
        let first_frame_end = first_frame_len(&bytes).unwrap();
        assert!(first_frame_end <= PEER_FRAME_BYTES_MAX + 4);
        assert_eq!(
            decode_with(authenticated_decoder(), &bytes[..first_frame_end]),
            Err(FrameError::Truncated),
            "it goes on"
        );
    }
    assert_eq!(
        encode(FrameKind::Response, 0, &vec![1; PEER_MESSAGE_BYTES_MAX + 1]),
        None
    );
}

#[test]
fn part_frames_are_validated_before_their_bodies_are_read() {
    let part_frame = |len: usize| {
        EncodedFrame::new(FrameKind::Part, 0, &vec![7; len])
            .map(|frame| encoded_bytes(&frame))
            .unwrap()
    };
    let header_len = SHORT_HEADER_BYTES;
    assert_eq!(
        decode_unauthenticated(&part_frame(9)[..header_len]),
        Err(FrameError::UnexpectedKind),
        "of somebody who is not known"
    );
    assert_eq!(
        decode_with(authenticated_decoder(), &part_frame(0)),
        Err(FrameError::TooShort)
    );
    for kind in [
        FrameKind::Hello,
        FrameKind::Refusal,
        FrameKind::NoResponse,
        FrameKind::Ping,
        FrameKind::Pong,
    ] {
        let bytes = [part_frame(9), encode(kind, 0, b"body").unwrap()].concat();
        assert_eq!(
            decode_with(authenticated_decoder(), &bytes),
            Err(FrameError::UnexpectedKind),
            "{kind:?}"
        );
    }
    let mut decoder = authenticated_decoder();
    let full_part = part_frame(BODY_BYTES_MAX);
    let part_count_max = PEER_MESSAGE_BYTES_MAX / BODY_BYTES_MAX;
    for _ in 0..part_count_max {
        assert_eq!(decoder.next(&mut full_part.as_slice()), Ok(None));
    }
    assert!(
        decoder.allocated_bytes() <= 2 * PEER_MESSAGE_BYTES_MAX,
        "{}",
        decoder.allocated_bytes()
    );
    let excess_part_result = decoder.next(&mut &full_part[..header_len]);
    std::assert_matches!(
        excess_part_result,
        Err(FrameError::TooLong { .. }),
        "{excess_part_result:?}"
    );
}

fn encoded_bytes(frame: &EncodedFrame<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame.append_to(&mut bytes);
    bytes
}

#[test]
fn memory_grows_with_the_received_bytes_not_with_the_claimed_length() {
    let mut decoder = authenticated_decoder();
    let mut header: &[u8] = &[0, 0, 0x20, 0, 1, 3, 0, 0, 0, 0];
    assert_eq!(decoder.next(&mut header), Ok(None));
    assert!(
        decoder.allocated_bytes() <= FRAME_ALLOCATION_STEP_BYTES,
        "{}",
        decoder.allocated_bytes()
    );
    for chunk_count in 1..=20 {
        decoder.next(&mut [7; 10_000].as_slice()).unwrap();
        assert!(
            decoder.allocated_bytes()
                <= (FRAME_ALLOCATION_STEP_BYTES).max(2 * chunk_count * 10_000),
            "{}",
            decoder.allocated_bytes()
        );
    }
}

#[test]
fn hello_and_refusal_round_trip_and_trailing_bytes_are_ignored() {
    let versions = Versions {
        lowest: 3,
        highest: 9,
        features: 6,
        required_features: 2,
    };
    let purposes = Lane::ALL.map(Purpose::Lane);
    for purpose in purposes.into_iter().chain([Purpose::Join, Purpose::Other]) {
        for incarnation in [
            None,
            Some(Incarnation {
                number: 3,
                tie_breaker: u64::MAX,
            }),
        ] {
            let hello = Hello {
                versions,
                purpose,
                incarnation,
            };
            let with_trailing_bytes = [hello.encode().as_slice(), b"later"].concat();
            assert_eq!(
                (
                    Hello::decode(&hello.encode()),
                    Hello::decode(&with_trailing_bytes)
                ),
                (Ok(hello), Ok(hello))
            );
        }
    }
    let hello = Hello {
        versions,
        purpose: Purpose::Join,
        incarnation: None,
    }
    .encode();
    for len in 0..hello.len() {
        assert_eq!(
            Hello::decode(&hello[..len]),
            Err(FrameError::MalformedHandshake)
        );
    }
    let refusal = Refusal {
        versions,
        reason: RefusalReason::NotAdmitted,
        text: "gone\u{1b}[2J".to_owned(),
    };
    let decoded = Refusal::decode(&refusal.encode()).unwrap();
    assert_eq!(
        (
            decoded.versions.highest,
            decoded.reason,
            decoded.text.as_str()
        ),
        (9, RefusalReason::NotAdmitted, "gone\u{fffd}[2J")
    );
    let long_refusal = Refusal {
        text: "x".repeat(1000),
        ..refusal
    };
    assert_eq!(
        Refusal::decode(&long_refusal.encode()).unwrap().text.len(),
        256
    );
    assert_eq!(
        Refusal::decode(b"short"),
        Err(FrameError::MalformedHandshake)
    );
}

#[test]
fn negotiation_picks_the_highest_common_version_or_reports_the_mismatch() {
    let versions = |lowest, highest| Versions {
        lowest,
        highest,
        features: 1,
        required_features: 0,
    };
    assert_eq!(versions(4, 5).negotiate(&versions(4, 5)), Ok(5));
    assert_eq!(versions(4, 5).negotiate(&versions(5, 6)), Ok(5));
    assert_eq!(versions(4, 5).negotiate(&versions(3, 4)), Ok(4));
    let message = versions(4, 5)
        .negotiate(&versions(6, 7))
        .unwrap_err()
        .to_string();
    assert!(message.contains("4 to 5"), "{message}");
    assert!(message.contains("6 to 7"), "{message}");
    assert!(versions(4, 5).negotiate(&versions(2, 3)).is_err());
    let versions_requiring_features = Versions {
        required_features: 3,
        features: 3,
        ..versions(4, 5)
    };
    assert!(
        versions(4, 5)
            .negotiate(&versions_requiring_features)
            .unwrap_err()
            .to_string()
            .contains("0x2 on this node")
    );
    assert!(
        versions_requiring_features
            .negotiate(&versions(4, 5))
            .unwrap_err()
            .to_string()
            .contains("0x2 on the other")
    );
}

proptest! {
    #[test]
    fn decoding_does_not_depend_on_how_the_input_is_split(
        frame_specs in proptest::collection::vec((0..9_usize, any::<u64>(), proptest::collection::vec(any::<u8>(), 0..300)), 0..6),
        piece_sizes in proptest::collection::vec(1..50_usize, 1..10),
        trailing_garbage in proptest::collection::vec(any::<u8>(), 0..12),
    ) {
        let mut bytes: Vec<u8> = frame_specs.iter().flat_map(|(kind_index, id, body)| encode(FrameKind::ALL[*kind_index], *id, body).unwrap()).collect();
        bytes.extend(&trailing_garbage);
        let decoded_at_once = decode_with(authenticated_decoder(), &bytes);
        let mut decoder = authenticated_decoder();
        let mut rest = bytes.as_slice();
        let mut piece_sizes = piece_sizes.iter().cycle();
        let mut frames = Vec::new();
        let mut decode_in_pieces = || -> Result<Vec<Frame>, FrameError> {
            while !rest.is_empty() {
                let (mut piece, remainder) = rest.split_at(rest.len().min(*piece_sizes.next().unwrap()));
                rest = remainder;
                while let Some(frame) = decoder.next(&mut piece)? {
                    frames.push(frame);
                }
            }
            decoder.check_end_of_stream().map(|()| core::mem::take(&mut frames))
        };
        assert_eq!(decode_in_pieces(), decoded_at_once);
    }
}

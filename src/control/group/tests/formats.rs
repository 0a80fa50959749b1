//! Tests the stored and wire formats against fixed expected encodings (golden bytes), which must
//! never be edited. Also tests that invalid requests are rejected.

use crate::consensus::Consensus;
use crate::group::handle::SNAPSHOT_BYTES_MAX;
use crate::group::tests::{
    add_session, append_request, bootstrap_command, leader_ballot, open_single_node, put_admin,
    session,
};
use crate::log::record::{PurgeCheckpoint, RaftRecord};
use crate::message::{
    CONTROL_MESSAGE_BYTES_MAX, ProposalOutcome, Request, RequestFrame, Response, ResponseFrame,
};
use crate::snapshot;
use crate::types::{Ballot, EntryContent, EntryId, LogEntry, Members, MembershipEntry};
use ringfort_base::codec;
use ringfort_base::codec::{Blob, DecodeError};
use ringfort_base::id::NodeId;
use ringfort_proto::access::audit::{Attribution, Via};
use ringfort_proto::access::rights::Rights;
use ringfort_proto::access::scope::Scope;
use ringfort_proto::applied::Applied;
use ringfort_proto::control::{Command, State, Token};
use ringfort_proto::refusal::Refused;

const ENTRY_ID: EntryId = EntryId {
    term: 3,
    node: 2,
    index: 300,
};
const BALLOT: Ballot = Ballot {
    term: 3,
    node: 2,
    is_committed: true,
};

fn members() -> Members {
    Members {
        voters: vec![[1, 2, 3].into(), [1, 2, 4].into()],
        learners: [3, 5].into(),
    }
}

/// One record of each kind.
fn records() -> Vec<RaftRecord> {
    let entry_record = |content| {
        RaftRecord::Entry(LogEntry {
            id: ENTRY_ID,
            content,
        })
    };
    vec![
        entry_record(EntryContent::Blank),
        entry_record(EntryContent::Command(Box::new(Command::RemoveToken {
            id: 7,
        }))),
        entry_record(EntryContent::Members(members())),
        RaftRecord::Ballot(BALLOT),
        RaftRecord::Truncate { from_index: 9 },
        RaftRecord::PurgeCheckpoint(PurgeCheckpoint {
            last_purged: ENTRY_ID,
            ballot: Some(BALLOT),
            last_committed: None,
        }),
        RaftRecord::Committed(ENTRY_ID),
    ]
}

const RECORDS_HEX: [&str; 7] = [
    "03000302ac020055fd1bdd",
    "03000302ac020105077f487e0c",
    "03000302ac0202020301020303010204020305d36be6ee",
    "03010302017326ae40",
    "030209a4c99282",
    "03030302ac020103020100daa68dd6",
    "03040302ac028dd8ee4d",
];

#[test]
fn records_match_their_golden_bytes() {
    let records_hex: Vec<String> = records()
        .iter()
        .map(|record| codec::hex(&record.encode()))
        .collect();
    assert_eq!(records_hex, RECORDS_HEX);
    for record in records() {
        assert_eq!(RaftRecord::decode(&record.encode()), Ok(record));
    }
}

const TOKEN_HEX: &str = "03000302ac020104017407070707070707070707070707070707070707070707070707070707070707070200010100387a386c";
const LIMITED_TOKEN_HEX: &str = "03000302ac0201040174070707070707070707070707070707070707070707070707070707070707070703000607016202632f0100d0ab2e27";

#[test]
fn tokens_with_and_without_limits_match_their_golden_bytes() {
    let limited_rights = Rights::new(
        vec![Scope::DeviceRead, Scope::DataRead],
        ["b/c/"].into_iter(),
    )
    .unwrap();
    for (rights, golden_hex) in [
        (
            vec![Scope::DeviceRead, Scope::DeviceWrite].into(),
            TOKEN_HEX,
        ),
        (limited_rights, LIMITED_TOKEN_HEX),
    ] {
        let token = Token {
            name: "t".into(),
            hash: [7; 32],
            rights,
            created_ms: 1,
            expires_ms: None,
        };
        let entry = LogEntry {
            id: ENTRY_ID,
            content: EntryContent::Command(Box::new(Command::AddToken(token))),
        };
        let record = RaftRecord::Entry(entry);
        assert_eq!(codec::hex(&record.encode()), golden_hex);
        assert_eq!(RaftRecord::decode(&record.encode()), Ok(record));
    }
}

/// A state with a user, a session and audit entries.
fn sample_state() -> State {
    let mut state = State::default();
    let attribution = Attribution {
        name: "ann".into(),
        via: Via::Session,
        address: None,
        at_ms: 5,
    };
    for command in [put_admin(), add_session()] {
        let attributed_command = Command::LegacyAudited {
            by: attribution.clone(),
            audit_text: command.describe(),
            command: Box::new(command),
        };
        state.apply(attributed_command).unwrap();
    }
    state
}

#[test]
fn a_snapshot_round_trips_but_another_version_or_a_flipped_bit_is_rejected() {
    let membership = MembershipEntry {
        id: Some(ENTRY_ID),
        members: members(),
    };
    let bytes = snapshot::encode(Some(ENTRY_ID), &membership, &sample_state());
    let decoded = snapshot::decode(&bytes).unwrap();
    assert_eq!(
        (decoded.last_entry, &decoded.membership, &decoded.state),
        (Some(ENTRY_ID), &membership, &sample_state())
    );
    assert_eq!(decoded.state.access_audit.head().seq, 1);
    let next_version_bytes = codec::encode_checked(
        snapshot::VERSION + 1,
        b"control snapshot",
        &(Some(ENTRY_ID), membership, sample_state()),
    );
    std::assert_matches!(
        snapshot::decode(&next_version_bytes).err(),
        Some(DecodeError::Version { .. })
    );
    let mut corrupted_bytes = bytes;
    corrupted_bytes[20] ^= 1;
    assert_eq!(
        snapshot::decode(&corrupted_bytes).err(),
        Some(DecodeError::Checksum)
    );
}

const REQUEST_HEX: &str = "020203020507d15942ef";
const RESPONSE_HEX: &str = "020204010005746f6b656e01377588c1ab";

#[test]
fn a_request_and_its_response_match_their_golden_bytes() {
    let request = Request::Propose(Blob(Command::RemoveToken { id: 7 }.to_bytes().into()));
    let request_frame = RequestFrame {
        generation: 2,
        request,
    };
    let refused = Refused::NotFound {
        what: "token".into(),
        name: "7".into(),
    };
    let response_frame = ResponseFrame {
        generation: 2,
        response: Response::Proposed(ProposalOutcome::Refused(refused)),
    };
    assert_eq!(
        (
            codec::hex(&request_frame.encode()).as_str(),
            codec::hex(&response_frame.encode()).as_str()
        ),
        (REQUEST_HEX, RESPONSE_HEX)
    );
    assert_eq!(
        RequestFrame::decode(&request_frame.encode()),
        Some(request_frame)
    );
    assert_eq!(
        ResponseFrame::decode(&response_frame.encode()),
        Some(response_frame),
        "also the words of a refusal are the same"
    );
}

#[tokio::test]
async fn an_invalid_or_forged_request_is_refused_and_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let group = open_single_node(dir.path()).await;
    group.propose(bootstrap_command()).await.unwrap();
    let term_and_entry_before = (group.status().term, group.status().last_entry);
    let response_to = async |body: Vec<u8>| {
        ResponseFrame::decode(&group.handle_request(NodeId(2), body).await)
            .unwrap()
            .response
    };
    let is_rejection = |response: &Response| matches!(response, Response::Unable(_));
    for body_len in [0, 100, CONTROL_MESSAGE_BYTES_MAX + 1] {
        assert!(
            is_rejection(&response_to(vec![7; body_len]).await),
            "{body_len}"
        );
    }
    let send_request = async |request: Request| response_to(request.encode(0)).await;
    // Node 2 must not use node 1's ballot, either in a vote request or in a heartbeat.
    let forged_ballot = leader_ballot(9, 1);
    assert!(is_rejection(
        &send_request(Request::Vote {
            ballot: forged_ballot,
            last_entry: Some(ENTRY_ID)
        })
        .await
    ));
    assert!(is_rejection(
        &send_request(Request::SlowDiskHeartbeat(forged_ballot)).await
    ));
    let ballot = leader_ballot(9, 2);
    let entry = |index, members| LogEntry {
        id: EntryId { index, ..ENTRY_ID },
        content: EntryContent::Members(members),
    };
    let with_voters = |voters| Members {
        voters,
        learners: [].into(),
    };
    for entries in [
        vec![entry(0, Members::default())],
        vec![entry(0, with_voters(vec![[1].into(), [].into()]))],
        vec![entry(0, with_voters(vec![(0..1000).collect()]))],
        vec![entry(5, Members::with_sole_voter(2))],
        vec![
            entry(0, Members::with_sole_voter(2)),
            entry(2, Members::with_sole_voter(2)),
        ],
    ] {
        assert!(is_rejection(
            &send_request(append_request(ballot, entries)).await
        ));
    }
    let membership = MembershipEntry {
        id: Some(ENTRY_ID),
        members: Members::with_sole_voter(2),
    };
    let snapshot_chunk = |last_entry, offset| Request::SnapshotChunk {
        ballot,
        last_entry,
        membership: membership.clone(),
        offset,
        bytes: codec::Blob(vec![0; 10].into()),
        is_last_chunk: true,
    };
    assert!(is_rejection(&send_request(snapshot_chunk(None, 0)).await));
    assert!(is_rejection(
        &send_request(snapshot_chunk(Some(ENTRY_ID), SNAPSHOT_BYTES_MAX as u64)).await
    ));
    assert!(is_rejection(
        &send_request(snapshot_chunk(Some(ENTRY_ID), u64::MAX)).await
    ));
    assert_eq!(
        (group.status().term, group.status().last_entry),
        term_and_entry_before
    );
    let response = send_request(Request::Propose(Blob(Command::AuditOnly.to_bytes().into()))).await;
    std::assert_matches!(
        response,
        Response::Proposed(ProposalOutcome::Done {
            applied: Applied::AuditOnly,
            ..
        }),
        "{response:?}"
    );
    group.close();
}

#[test]
fn the_variant_indexes_of_commands_are_stable() {
    let commands = [
        (
            14,
            Command::SetPassword {
                name: "ann".into(),
                password_hash: "x".into(),
            },
        ),
        (
            15,
            Command::SignIn {
                key: [4; 32],
                session: session(),
                password_hash: "x".into(),
            },
        ),
        (
            16,
            Command::ChangePassword {
                key: [4; 32],
                session: session(),
                verified_old_hash: "x".into(),
                password_hash: "y".into(),
            },
        ),
        (17, Command::AccessAuditOnly),
    ];
    for (variant_index, command) in commands {
        let encoded = codec::encode_checked(1, b"control command", &command);
        assert_eq!(encoded[1], variant_index, "{command:?}");
        assert_eq!(
            codec::decode_checked::<Command>(1, b"control command", &encoded),
            Ok(command)
        );
    }
}

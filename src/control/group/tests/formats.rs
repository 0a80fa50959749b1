//! What is stored and sent, in bytes that are never edited; and what is neither a question nor an
//! answer.

use crate::consensus::Consensus;
use crate::group::handle::CONTROL_STATE_BYTES_MAX;
use crate::group::tests::{add_session, append, begin, leader_ballot, open, put_admin, session};
use crate::log::record::{Base, RaftRecord};
use crate::message::{
    CONTROL_MESSAGE_BYTES_MAX, Proposed, Request, RequestFrame, Response, ResponseFrame,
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

const ID: EntryId = EntryId {
    term: 3,
    node: 2,
    index: 300,
};
const BALLOT: Ballot = Ballot {
    term: 3,
    node: 2,
    committed: true,
};

fn members() -> Members {
    Members {
        voters: vec![[1, 2, 3].into(), [1, 2, 4].into()],
        learners: [3, 5].into(),
    }
}

/// One record of each kind.
fn records() -> Vec<RaftRecord> {
    let line = |content| RaftRecord::Line(LogEntry { id: ID, content });
    vec![
        line(EntryContent::Blank),
        line(EntryContent::Command(Box::new(Command::RemoveToken {
            id: 7,
        }))),
        line(EntryContent::Members(members())),
        RaftRecord::Ballot(BALLOT),
        RaftRecord::Truncate { since: 9 },
        RaftRecord::Base(Base {
            purged: ID,
            ballot: Some(BALLOT),
            committed: None,
        }),
        RaftRecord::Committed(ID),
    ]
}

const RECORDS: [&str; 7] = [
    "03000302ac020055fd1bdd",
    "03000302ac020105077f487e0c",
    "03000302ac0202020301020303010204020305d36be6ee",
    "03010302017326ae40",
    "030209a4c99282",
    "03030302ac020103020100daa68dd6",
    "03040302ac028dd8ee4d",
];

#[test]
fn a_record_is_stored_in_these_bytes() {
    let stored: Vec<String> = records()
        .iter()
        .map(|record| codec::hex(&record.seal()))
        .collect();
    assert_eq!(stored, RECORDS);
    for record in records() {
        assert_eq!(RaftRecord::unseal(&record.seal()), Ok(record));
    }
}

const TOKEN: &str = "03000302ac020104017407070707070707070707070707070707070707070707070707070707070707070200010100387a386c";
const LIMITED_TOKEN: &str = "03000302ac0201040174070707070707070707070707070707070707070707070707070707070707070703000607016202632f0100d0ab2e27";

#[test]
fn a_token_is_stored_in_these_bytes_and_one_of_before_there_were_limits_is_read() {
    let limited = Rights::new(
        vec![Scope::DeviceRead, Scope::DataRead],
        ["b/c/"].into_iter(),
    )
    .unwrap();
    for (rights, golden) in [
        (vec![Scope::DeviceRead, Scope::DeviceWrite].into(), TOKEN),
        (limited, LIMITED_TOKEN),
    ] {
        let token = Token {
            name: "t".into(),
            hash: [7; 32],
            rights,
            made_ms: 1,
            expires_ms: None,
        };
        let line = LogEntry {
            id: ID,
            content: EntryContent::Command(Box::new(Command::AddToken(token))),
        };
        let record = RaftRecord::Line(line);
        assert_eq!(codec::hex(&record.seal()), golden);
        assert_eq!(RaftRecord::unseal(&record.seal()), Ok(record));
    }
}

/// A state with something of what snapshots were made for.
fn state() -> State {
    let mut state = State::default();
    let by = Attribution {
        name: "ann".into(),
        via: Via::Session,
        from: None,
        at_ms: 5,
    };
    for command in [put_admin(), add_session()] {
        let order = Command::Ordered {
            by: by.clone(),
            what: command.describe(),
            command: Box::new(command),
        };
        state.apply(order).unwrap();
    }
    state
}

#[test]
fn a_snapshot_of_today_is_read_and_one_of_another_release_or_with_a_flipped_bit_is_refused() {
    let membership = MembershipEntry {
        id: Some(ID),
        members: members(),
    };
    let bytes = snapshot::encode(Some(ID), &membership, &state());
    let read = snapshot::decode(&bytes).unwrap();
    assert_eq!(
        (read.last, &read.membership, &read.state),
        (Some(ID), &membership, &state())
    );
    assert_eq!(read.state.access_audit.head().seq, 1);
    let tomorrow = codec::seal(
        snapshot::VERSION + 1,
        b"control snapshot",
        &(Some(ID), membership, state()),
    );
    std::assert_matches!(
        snapshot::decode(&tomorrow).err(),
        Some(DecodeError::Version { .. })
    );
    let mut flipped = bytes;
    flipped[20] ^= 1;
    assert_eq!(
        snapshot::decode(&flipped).err(),
        Some(DecodeError::Checksum)
    );
}

const REQUEST_CONTEXT: &str = "020203020507d15942ef";
const REPLY: &str = "020204010005746f6b656e01377588c1ab";

#[test]
fn a_request_and_its_response_are_sent_in_these_bytes() {
    let ask = Request::Propose(Blob(Command::RemoveToken { id: 7 }.to_bytes().into()));
    let frame = RequestFrame { generation: 2, ask };
    let refused = Refused::NotFound {
        what: "token",
        name: "7".into(),
    };
    let reply = ResponseFrame {
        generation: 2,
        answer: Response::Proposed(Proposed::Refused(refused)),
    };
    assert_eq!(
        (
            codec::hex(&frame.seal()).as_str(),
            codec::hex(&reply.seal()).as_str()
        ),
        (REQUEST_CONTEXT, REPLY)
    );
    assert_eq!(RequestFrame::unseal(&frame.seal()), Some(frame));
    assert_eq!(
        ResponseFrame::unseal(&reply.seal()),
        Some(reply),
        "also the words of a refusal are the same"
    );
}

#[tokio::test]
async fn an_invalid_or_forged_request_is_refused_and_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let group = open(dir.path()).await;
    group.propose(begin()).await.unwrap();
    let before = (group.status().term, group.status().last);
    let response_to = async |body: Vec<u8>| {
        ResponseFrame::unseal(&group.handle(NodeId(2), body).await)
            .unwrap()
            .answer
    };
    let unable = |answer: &Response| matches!(answer, Response::Unable(_));
    for size in [0, 100, CONTROL_MESSAGE_BYTES_MAX + 1] {
        assert!(unable(&response_to(vec![7; size]).await), "{size}");
    }
    let ask = async |request: Request| response_to(request.seal(0)).await;
    // Nobody stands or leads for node 1 but itself.
    let own = leader_ballot(9, 1);
    assert!(unable(
        &ask(Request::Vote {
            ballot: own,
            last: Some(ID)
        })
        .await
    ));
    assert!(unable(&ask(Request::StillLeads(own)).await));
    let ballot = leader_ballot(9, 2);
    let line = |index, members| LogEntry {
        id: EntryId { index, ..ID },
        content: EntryContent::Members(members),
    };
    let with_voters = |voters| Members {
        voters,
        learners: [].into(),
    };
    for lines in [
        vec![line(0, Members::default())],
        vec![line(0, with_voters(vec![[1].into(), [].into()]))],
        vec![line(0, with_voters(vec![(0..1000).collect()]))],
        vec![line(5, Members::sole(2))],
        vec![line(0, Members::sole(2)), line(2, Members::sole(2))],
    ] {
        assert!(unable(&ask(append(ballot, lines)).await));
    }
    let membership = MembershipEntry {
        id: Some(ID),
        members: Members::sole(2),
    };
    let piece = |last, offset| Request::Piece {
        ballot,
        last,
        membership: membership.clone(),
        offset,
        bytes: codec::Blob(vec![0; 10].into()),
        done: true,
    };
    assert!(unable(&ask(piece(None, 0)).await));
    assert!(unable(
        &ask(piece(Some(ID), CONTROL_STATE_BYTES_MAX as u64)).await
    ));
    assert!(unable(&ask(piece(Some(ID), u64::MAX)).await));
    assert_eq!((group.status().term, group.status().last), before);
    let proposed = ask(Request::Propose(Blob(Command::Note.to_bytes().into()))).await;
    std::assert_matches!(
        proposed,
        Response::Proposed(Proposed::Done {
            applied: Applied::Noted,
            ..
        }),
        "{proposed:?}"
    );
    group.close();
}

#[test]
fn a_command_keeps_the_number_that_it_is_stored_under() {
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
                proved_hash: "x".into(),
                password_hash: "y".into(),
            },
        ),
        (17, Command::NoteAccess),
    ];
    for (number, command) in commands {
        let sealed = codec::seal(1, b"control command", &command);
        assert_eq!(sealed[1], number, "{command:?}");
        assert_eq!(
            codec::unseal::<Command>(1, b"control command", &sealed),
            Ok(command)
        );
    }
}

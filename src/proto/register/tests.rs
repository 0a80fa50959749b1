//! Tests registers (named locks with saved state): their rows, their fencing token floors, and the
//! sessions of the programs that hold the locks.

use super::*;
use crate::access::audit::Attribution;
use crate::control::layout::tests::three_node_cluster;
use crate::control::members::ClusterChange;
use crate::control::recovery::Recovery;
use crate::control::tests::fixtures::{put_bucket, remove_bucket, remove_node};
use crate::control::{Command, State};
use crate::kv::bucket::{Definition, Kind};
use crate::level::FormatLevel;
use crate::tasks::TaskError;
use crate::tasks::definition::On;
use crate::tasks::program::Program;
use crate::tasks::scheduler::{LeaderClocks, Scheduler, SchedulerStep, TaskRequest, TaskResponse};
use crate::tasks::state::{FENCE_RECOVERY_INCREMENT, Leader, TaskCommand, Tasks};
use ringfort_base::id::NodeId;

fn session(session_id: u64) -> ProgramSession {
    ProgramSession::new(&format!("g{session_id}"), 3000, session_id).unwrap()
}

fn saved_state(body: &[u8]) -> SavedState {
    SavedState {
        content_type: "a/b".to_owned(),
        body: Blob(body.to_vec().into()),
    }
}

#[test]
fn state_round_trips_byte_for_byte_through_one_json_line() {
    for body in [
        &b"{\"a\": 1.0}"[..],
        b"null",
        b"",
        b" 1",
        b"1\n",
        b"[1,\n2]",
        b"text",
        b"\xff\x00",
        b"\"\xff\"",
    ] {
        let mut row = RegisterRow::default();
        row.set_state(Some(&saved_state(body)));
        let json_line = serde_json::to_string(&row).unwrap();
        let row: RegisterRow = serde_json::from_str(&json_line).unwrap();
        assert!(!json_line.contains('\n'));
        assert_eq!(
            (row.state(), row.state_size()),
            (Some(saved_state(body)), Some(body.len() as u64)),
            "{json_line}"
        );
    }
}

#[test]
fn row_format_is_stable_and_saving_needs_the_latest_token_above_the_floor() {
    let mut row = RegisterRow::default();
    row.acquire(&session(1), 0, 0);
    row.set_state(Some(&saved_state(b"[1]")));
    let golden_json = r#"{"fence":1,"holder":"0000000000000001.3000.g1","since":"1970-01-01T00:00:00.000Z","content_type":"a/b","state":[1]}"#;
    assert_eq!(serde_json::to_string(&row).unwrap(), golden_json);
    assert_eq!(
        [row.may_save(1, 0), row.may_save(2, 0), row.may_save(1, 1)],
        [true, false, false]
    );
    row.release();
    assert!(!row.may_save(1, 0));
    row.acquire(&session(2), 50, 0);
    assert_eq!(
        (row.fence, row.may_save(1, 50), row.state()),
        (51, false, Some(saved_state(b"[1]")))
    );
}

fn create_register(state: &mut State, replica_count: u8) -> BucketId {
    let definition = Definition {
        kind: Kind::Register,
        n: replica_count,
        r: replica_count / 2 + 1,
        w: replica_count / 2 + 1,
        ..Definition::default()
    };
    state.apply(put_bucket("r", definition)).unwrap();
    state.buckets["r"].id
}

/// Builds the replicated metadata of a three-node cluster with one register. Program session 1 is
/// enrolled in that register, and so may hold its locks.
fn cluster_with_register(replica_count: u8) -> (State, BucketId) {
    let mut state = three_node_cluster();
    state.sections.format = FormatLevel::OLDEST.to_stored();
    let register = create_register(&mut state, replica_count);
    for command in [
        TaskCommand::AnnounceLeader(Leader::default()),
        TaskCommand::Enrol {
            session: session(1),
            url: None,
            register,
        },
    ] {
        state.apply(Command::Task(command)).unwrap();
    }
    (state, register)
}

#[test]
fn token_floor_is_raised_only_when_rows_may_have_been_rolled_back() {
    let is_floor_raised_after = |replica_count, changes: Vec<ClusterChange>| {
        let (mut state, register) = cluster_with_register(replica_count);
        for change in changes {
            state.apply(Command::Cluster(change)).unwrap();
        }
        let is_floor_raised =
            state.sections.fence_floors.by_register[&register] >= FENCE_RECOVERY_INCREMENT;
        assert_eq!(
            state.tasks.sessions.is_retired(&session(1)),
            is_floor_raised
        );
        is_floor_raised
    };
    let lose_data = |node| ClusterChange::DataLost { node: NodeId(node) };
    let remove_member = |node| remove_node(NodeId(node), true);
    assert!(!is_floor_raised_after(3, vec![lose_data(1)]));
    assert!(is_floor_raised_after(3, vec![lose_data(1), lose_data(2)]));
    assert!(is_floor_raised_after(1, vec![lose_data(1)]));
    assert!(is_floor_raised_after(
        3,
        vec![remove_member(1), remove_member(2)]
    ));

    let (mut state, register) = cluster_with_register(3);
    let author = Attribution::local("", 0);
    state
        .recover(Recovery {
            generation: 1,
            lost_voters: [NodeId(2)].into(),
            author,
        })
        .unwrap();
    assert_eq!(
        state.sections.fence_floors.by_register[&register],
        FENCE_RECOVERY_INCREMENT
    );
    state.apply(remove_bucket("r")).unwrap();
    assert!(!state.buckets.contains_key(&refused_states_bucket(register)));
    let recreated_register_id = create_register(&mut state, 3);
    assert_eq!(
        state.sections.fence_floors.by_register[&recreated_register_id],
        2 * FENCE_RECOVERY_INCREMENT
    );
    state
        .apply(Command::RaiseFencingTokens {
            register: "r".to_owned(),
            floor: 5,
        })
        .unwrap();
    assert_eq!(
        state.sections.fence_floors.by_register[&recreated_register_id],
        3 * FENCE_RECOVERY_INCREMENT
    );
}

#[test]
fn serialization_of_floors_sessions_and_commands_is_stable() {
    let (mut state, register) = cluster_with_register(3);
    let retire_command = TaskCommand::Retire {
        session: session(2),
        leader: Leader::default(),
    };
    state.apply(Command::Task(retire_command.clone())).unwrap();
    let state_bytes = postcard::to_vec(&state).unwrap();
    assert_eq!(postcard::from_bytes::<State>(&state_bytes).unwrap(), state);
    assert_eq!(
        codec::hex(&state_bytes[state_bytes.len() - 45..]),
        "06040001010007250118303030303030303030303030303030312e333030302e6731026731b817010001010102"
    );
    let enrol_command = TaskCommand::Enrol {
        session: session(1),
        url: Some("u".to_owned()),
        register,
    };
    let commands = [
        Command::Task(enrol_command),
        Command::Task(retire_command),
        Command::RaiseFencingTokens {
            register: "r".to_owned(),
            floor: 5,
        },
    ];
    assert_eq!(
        codec::hex(&postcard::to_vec(&commands).unwrap()),
        "1504026731b81701010175011505026732b8170200001c017205"
    );
}

/// A task scheduler on a simulated Raft leader, which commits each command at once.
struct TestLeader {
    tasks: Tasks,
    scheduler: Scheduler,
    clocks: LeaderClocks,
}

impl TestLeader {
    fn new(term: u64, tasks: Tasks) -> Self {
        let scheduler = Scheduler::new(Leader { term, node_id: 1 }, On::One, &tasks);
        Self {
            tasks,
            scheduler,
            clocks: LeaderClocks {
                monotonic_ms: 0,
                wall_ms: 0,
                confirmation_age_ms: 0,
            },
        }
    }

    fn send(&mut self, mut request: TaskRequest) -> TaskResponse {
        loop {
            match self.scheduler.handle(&self.tasks, request, self.clocks) {
                SchedulerStep::Respond(response) => return response,
                SchedulerStep::Propose {
                    command,
                    next_request,
                } => {
                    request = next_request;
                    if let Err(error) = self.tasks.apply(command) {
                        return TaskResponse::Refused(error);
                    }
                }
            }
        }
    }

    fn advance_seconds(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.send(TaskRequest::ListPrograms);
            self.clocks.monotonic_ms += 1000;
        }
    }
}

fn program(session_id: u64) -> Program {
    Program {
        session: session(session_id),
        node_name: "n1".to_owned(),
        url: None,
    }
}

fn enrol(session_id: u64) -> TaskRequest {
    TaskRequest::Enrol {
        program: program(session_id),
        register: BucketId(1),
    }
}

fn renew_session(session_id: u64) -> TaskRequest {
    TaskRequest::ProgramHeartbeat {
        program: program(session_id),
        is_new: false,
    }
}

#[test]
fn session_is_retired_only_on_request_and_after_a_full_timeout_under_one_leader() {
    let mut leader = TestLeader::new(1, Tasks::default());
    let retire_if_timed_out = || TaskRequest::RetireIfTimedOut(session(1));
    assert_eq!(leader.send(enrol(1)), TaskResponse::Recorded);
    leader.advance_seconds(10);
    std::assert_matches!(
        leader.send(renew_session(1)),
        TaskResponse::HeartbeatAccepted { .. },
        "nobody has asked for its ids"
    );
    leader.advance_seconds(2);
    assert_eq!(
        leader.send(retire_if_timed_out()),
        TaskResponse::SessionAlive {
            heartbeat_age_ms: 2000
        }
    );
    leader.advance_seconds(1);
    let SchedulerStep::Propose {
        command: delayed_command,
        ..
    } = leader
        .scheduler
        .handle(&leader.tasks, retire_if_timed_out(), leader.clocks)
    else {
        panic!()
    };
    let mut next_leader = TestLeader::new(2, leader.tasks.clone());

    let session_ended = TaskResponse::Refused(TaskError::SessionEnded("g1".to_owned()));
    assert_eq!(
        leader.send(renew_session(1)),
        session_ended,
        "the command was lost, but it could have been committed"
    );
    assert_eq!(leader.send(enrol(1)), session_ended);

    next_leader.advance_seconds(2);
    assert_eq!(
        next_leader.send(retire_if_timed_out()),
        TaskResponse::SessionAlive {
            heartbeat_age_ms: 2000
        }
    );
    assert_eq!(
        next_leader.tasks.apply(delayed_command),
        Err(TaskError::StaleDecision)
    );
    next_leader.advance_seconds(1);
    assert_eq!(
        next_leader.send(retire_if_timed_out()),
        TaskResponse::Recorded
    );
    assert_eq!(next_leader.send(renew_session(1)), session_ended);
}

#[test]
fn full_session_table_evicts_a_timed_out_session() {
    let mut leader = TestLeader::new(1, Tasks::default());
    (0..1000)
        .for_each(|session_id| assert_eq!(leader.send(enrol(session_id)), TaskResponse::Recorded));
    std::assert_matches!(
        leader.send(enrol(1000)),
        TaskResponse::Refused(TaskError::LimitReached { .. })
    );
    leader.advance_seconds(3);
    leader.send(renew_session(0));
    assert_eq!(leader.send(enrol(1000)), TaskResponse::Recorded);
    assert_eq!(
        [0, 1, 2].map(|session_id| leader.tasks.sessions.is_retired(&session(session_id))),
        [false, true, false]
    );
}

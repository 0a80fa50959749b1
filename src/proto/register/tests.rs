//! Rows, floors and lives.

use super::*;
use crate::access::audit::Attribution;
use crate::control::layout::tests::grown;
use crate::control::members::ClusterChange;
use crate::control::recovery::Recovery;
use crate::control::tests::fixtures::{put_bucket, remove_bucket, remove_node};
use crate::control::{Command, State};
use crate::kv::bucket::{Definition, Kind};
use crate::level::Level;
use crate::tasks::TaskError;
use crate::tasks::definition::On;
use crate::tasks::program::Program;
use crate::tasks::scheduler::{Now, Scheduler, SchedulerStep, TaskRequest, TaskResponse};
use crate::tasks::state::{FENCE_JUMP, Leader, TaskCommand, Tasks};
use ringfort_base::id::NodeId;

fn life(random: u64) -> Life {
    Life::new(&format!("g{random}"), 3000, random).unwrap()
}

fn stored(body: &[u8]) -> Stored {
    Stored {
        content_type: "a/b".to_owned(),
        body: Blob(body.to_vec().into()),
    }
}

#[test]
fn a_state_comes_back_byte_for_byte_from_one_line() {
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
        row.set_state(Some(&stored(body)));
        let line = serde_json::to_string(&row).unwrap();
        let row: RegisterRow = serde_json::from_str(&line).unwrap();
        assert!(!line.contains('\n'));
        assert_eq!(
            (row.state(), row.size()),
            (Some(stored(body)), Some(body.len() as u64)),
            "{line}"
        );
    }
}

#[test]
fn a_row_keeps_its_stored_form_and_only_the_latest_fence_above_the_floor_saves() {
    let mut row = RegisterRow::default();
    row.take(&life(1), 0, 0);
    row.set_state(Some(&stored(b"[1]")));
    let golden = r#"{"fence":1,"holder":"0000000000000001.3000.g1","since":"1970-01-01T00:00:00.000Z","content_type":"a/b","state":[1]}"#;
    assert_eq!(serde_json::to_string(&row).unwrap(), golden);
    assert_eq!(
        [row.may_save(1, 0), row.may_save(2, 0), row.may_save(1, 1)],
        [true, false, false]
    );
    row.free();
    assert!(!row.may_save(1, 0));
    row.take(&life(2), 50, 0);
    assert_eq!(
        (row.fence, row.may_save(1, 50), row.state()),
        (51, false, Some(stored(b"[1]")))
    );
}

fn create(state: &mut State, n: u8) -> BucketId {
    let definition = Definition {
        kind: Kind::Register,
        n,
        r: n / 2 + 1,
        w: n / 2 + 1,
        ..Definition::default()
    };
    state.apply(put_bucket("r", definition)).unwrap();
    state.buckets["r"].id
}

/// Three nodes with a register, in which life 1 is enrolled.
fn cluster(n: u8) -> (State, BucketId) {
    let mut state = grown();
    state.sections.format = Level::OLDEST.format();
    let register = create(&mut state, n);
    for command in [
        TaskCommand::Lead(Leader::default()),
        TaskCommand::Enrol {
            life: life(1),
            url: None,
            register,
        },
    ] {
        state.apply(Command::Task(command)).unwrap();
    }
    (state, register)
}

#[test]
fn fences_jump_exactly_where_rows_may_have_gone_back() {
    let jumps = |n, changes: Vec<ClusterChange>| {
        let (mut state, register) = cluster(n);
        for change in changes {
            state.apply(Command::Cluster(change)).unwrap();
        }
        let has_jumped = state.sections.fences.floors[&register] >= FENCE_JUMP;
        assert_eq!(state.tasks.lives.is_retired(&life(1)), has_jumped);
        has_jumped
    };
    let lost = |node| ClusterChange::Lost { node: NodeId(node) };
    let removed = |node| remove_node(NodeId(node), true);
    assert!(!jumps(3, vec![lost(1)]));
    assert!(jumps(3, vec![lost(1), lost(2)]));
    assert!(jumps(1, vec![lost(1)]));
    assert!(jumps(3, vec![removed(1), removed(2)]));

    let (mut state, register) = cluster(3);
    let by = Attribution::local("", 0);
    state
        .recover(Recovery {
            generation: 1,
            lost: [NodeId(2)].into(),
            by,
        })
        .unwrap();
    assert_eq!(state.sections.fences.floors[&register], FENCE_JUMP);
    state.apply(remove_bucket("r")).unwrap();
    assert!(!state.buckets.contains_key(&refused_bucket(register)));
    let again = create(&mut state, 3);
    assert_eq!(state.sections.fences.floors[&again], 2 * FENCE_JUMP);
    state
        .apply(Command::RaiseFences {
            register: "r".to_owned(),
            floor: 5,
        })
        .unwrap();
    assert_eq!(state.sections.fences.floors[&again], 3 * FENCE_JUMP);
}

#[test]
fn floors_lives_and_their_commands_keep_their_bytes() {
    let (mut state, register) = cluster(3);
    let retire = TaskCommand::Retire {
        life: life(2),
        leader: Leader::default(),
    };
    state.apply(Command::Task(retire.clone())).unwrap();
    let stored = postcard::to_vec(&state).unwrap();
    assert_eq!(postcard::from_bytes::<State>(&stored).unwrap(), state);
    assert_eq!(
        codec::hex(&stored[stored.len() - 45..]),
        "06040001010007250118303030303030303030303030303030312e333030302e6731026731b817010001010102"
    );
    let enrol = TaskCommand::Enrol {
        life: life(1),
        url: Some("u".to_owned()),
        register,
    };
    let commands = [
        Command::Task(enrol),
        Command::Task(retire),
        Command::RaiseFences {
            register: "r".to_owned(),
            floor: 5,
        },
    ];
    assert_eq!(
        codec::hex(&postcard::to_vec(&commands).unwrap()),
        "1504026731b81701010175011505026732b8170200001c017205"
    );
}

/// A leader whose commands are committed at once.
struct Site {
    tasks: Tasks,
    scheduler: Scheduler,
    now: Now,
}

impl Site {
    fn new(term: u64, tasks: Tasks) -> Self {
        let scheduler = Scheduler::new(Leader { term, node: 1 }, On::One, &tasks);
        Self {
            tasks,
            scheduler,
            now: Now {
                steady_ms: 0,
                wall_ms: 0,
                confirmed_ago_ms: 0,
            },
        }
    }

    fn ask(&mut self, mut request: TaskRequest) -> TaskResponse {
        loop {
            match self.scheduler.handle(&self.tasks, request, self.now) {
                SchedulerStep::Answer(response) => return response,
                SchedulerStep::Propose { command, then } => {
                    request = then;
                    if let Err(error) = self.tasks.apply(command) {
                        return TaskResponse::Refused(error);
                    }
                }
            }
        }
    }

    fn wait(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.ask(TaskRequest::Programs);
            self.now.steady_ms += 1000;
        }
    }
}

fn program(random: u64) -> Program {
    Program {
        life: life(random),
        node: "n1".to_owned(),
        url: None,
    }
}

fn enrol(random: u64) -> TaskRequest {
    TaskRequest::Enrol {
        program: program(random),
        register: BucketId(1),
    }
}

fn beat(random: u64) -> TaskRequest {
    TaskRequest::Program {
        program: program(random),
        is_new: false,
    }
}

#[test]
fn a_session_ends_only_when_a_rival_asks_after_a_whole_timeout_under_one_leader() {
    let mut site = Site::new(1, Tasks::default());
    let challenge = || TaskRequest::Challenge(life(1));
    assert_eq!(site.ask(enrol(1)), TaskResponse::Recorded);
    site.wait(10);
    std::assert_matches!(
        site.ask(beat(1)),
        TaskResponse::Program { .. },
        "nobody has asked for its ids"
    );
    site.wait(2);
    assert_eq!(
        site.ask(challenge()),
        TaskResponse::Alive { silent_ms: 2000 }
    );
    site.wait(1);
    let SchedulerStep::Propose { command: late, .. } =
        site.scheduler.handle(&site.tasks, challenge(), site.now)
    else {
        panic!()
    };
    let mut next = Site::new(2, site.tasks.clone());

    let over = TaskResponse::Refused(TaskError::LifeOver("g1".to_owned()));
    assert_eq!(
        site.ask(beat(1)),
        over,
        "the command was lost, but it could have been committed"
    );
    assert_eq!(site.ask(enrol(1)), over);

    next.wait(2);
    assert_eq!(
        next.ask(challenge()),
        TaskResponse::Alive { silent_ms: 2000 }
    );
    assert_eq!(next.tasks.apply(late), Err(TaskError::Stale));
    next.wait(1);
    assert_eq!(next.ask(challenge()), TaskResponse::Recorded);
    assert_eq!(next.ask(beat(1)), over);
}

#[test]
fn a_full_table_gives_up_a_silent_life() {
    let mut site = Site::new(1, Tasks::default());
    (0..1000).for_each(|random| assert_eq!(site.ask(enrol(random)), TaskResponse::Recorded));
    std::assert_matches!(
        site.ask(enrol(1000)),
        TaskResponse::Refused(TaskError::Full { .. })
    );
    site.wait(3);
    site.ask(beat(0));
    assert_eq!(site.ask(enrol(1000)), TaskResponse::Recorded);
    assert_eq!(
        [0, 1, 2].map(|random| site.tasks.lives.is_retired(&life(random))),
        [false, true, false]
    );
}

//! Tests compatibility with earlier releases: stored formats and the results of old Raft commands
//! must not change. Also tests the migration that raises a cluster to the oldest supported data
//! format level.

use super::raise::{Liveness, RaiseStep, next_step};
use crate::access::fleet::{FleetDefinition, Pattern, WRITE_QUOTA_DEFAULT};
use crate::applied::Applied;
use crate::control::fleets::FleetCommand;
use crate::control::members::tests::one_node_cluster;
use crate::control::schemas::SchemaCommand;
use crate::control::tests::fixtures::{admit_two_nodes, assert_stored_bytes_end_with};
use crate::control::update::preflight::{self, UnsupportedUpdate};
use crate::control::update::{MachineProgress, Rollout, Stage, Update, UpdateCommand};
use crate::control::{Command, State};
use crate::kv::index;
use crate::level::{FormatLevel, StoredLevel};
use crate::release_file::ReleaseFile;
use ringfort_base::codec;
use ringfort_base::id::{BucketId, NodeId};
use ringfort_base::release;

const RELEASE_FILE: ReleaseFile = ReleaseFile {
    size_bytes: 9,
    sha256: [1; 32],
};

fn three_node_cluster(release: &str) -> State {
    let mut state = one_node_cluster();
    admit_two_nodes(&mut state);
    set_announced_release(&mut state, &[1, 2, 3], release);
    state
}

fn set_announced_release(state: &mut State, nodes: &[u64], release: &str) {
    for node in nodes {
        state.members.get_mut(&NodeId(*node)).unwrap().release = release.to_owned();
    }
}

fn offer_upgrade(release: &str) -> Command {
    Command::Upgrade(UpdateCommand::Offer {
        release: release.to_owned(),
        file: RELEASE_FILE,
        at_ms: 5,
        starts_paused: false,
    })
}

/// Applies each command that the migration proposes. Returns the first step that is not a proposal.
fn run_migration(state: &mut State, down_nodes: &[u64]) -> RaiseStep {
    let liveness = |node: NodeId| {
        if down_nodes.contains(&node.0) {
            Liveness::Down
        } else {
            Liveness::Undetermined
        }
    };

    for _ in 0..10 {
        match next_step(state, liveness) {
            RaiseStep::Propose(command) => assert_eq!(state.apply(command), Ok(Applied::Changed)),
            final_step @ (RaiseStep::Done
            | RaiseStep::WaitFor(_)
            | RaiseStep::RollbackStillPossible(_)) => {
                return final_step;
            }
        }
    }
    panic!("the migration does not end");
}

#[test]
fn the_format_level_is_raised_once_every_member_is_upgraded_or_down() {
    let rollback = Command::Upgrade(UpdateCommand::RollBack { at_ms: 6 });
    for commands in [
        vec![],
        vec![offer_upgrade("0.4.0")],
        vec![offer_upgrade("0.6.0")],
        vec![offer_upgrade("0.4.0"), rollback],
    ] {
        let mut state = three_node_cluster("0.3.0");
        for command in commands {
            state.apply(command).unwrap();
        }

        set_announced_release(&mut state, &[1, 2], "0.6.0");
        let state_before = state.clone();
        assert_eq!(
            run_migration(&mut state, &[]),
            RaiseStep::WaitFor(NodeId(3))
        );
        assert_eq!(state, state_before);

        let mut state_with_down_member = state.clone();
        set_announced_release(&mut state, &[3], "0.6.0");
        assert_eq!(
            [
                run_migration(&mut state, &[]),
                run_migration(&mut state_with_down_member, &[3])
            ],
            [RaiseStep::Done, RaiseStep::Done]
        );
        assert_eq!(
            [state.level(), state_with_down_member.level()],
            [FormatLevel::OLDEST; 2]
        );
    }
}

#[test]
fn an_unfinished_upgrade_to_a_newer_release_is_rolled_back() {
    let mut state = three_node_cluster("0.4.0");
    state.apply(offer_upgrade("99.0.0")).unwrap();
    set_announced_release(&mut state, &[1, 2, 3], release::own());

    assert_eq!(run_migration(&mut state, &[]), RaiseStep::Done);
    assert_eq!(
        state
            .upgrade
            .rollout
            .map(|rollout| (rollout.release, rollout.stage)),
        Some(("0.4.0".to_owned(), Stage::Finalized))
    );
}

#[test]
fn rollback_stays_possible_until_an_operator_finishes_the_upgrade() {
    let mut state = three_node_cluster("0.4.0");
    state.apply(offer_upgrade("0.5.0")).unwrap();
    set_announced_release(&mut state, &[1, 2], "0.5.0");
    set_announced_release(&mut state, &[3], release::own());
    for node in [NodeId(1), NodeId(2)] {
        let progress = MachineProgress::Updated {
            downtime_ms: 0,
            failed_requests: 0,
        };
        state
            .apply(Command::Upgrade(UpdateCommand::Report {
                node,
                rollout_started_at_ms: 5,
                progress,
            }))
            .unwrap();
    }

    assert_eq!(
        run_migration(&mut state, &[]),
        RaiseStep::RollbackStillPossible(NodeId(1))
    );
    state
        .apply(Command::Upgrade(UpdateCommand::Finalize))
        .unwrap();
    assert_eq!(run_migration(&mut state, &[]), RaiseStep::Done);
}

#[test]
fn a_live_member_that_never_announces_its_release_does_not_block_the_migration() {
    let mut state = three_node_cluster("0.4.0");
    set_announced_release(&mut state, &[1, 2], release::own());

    std::assert_matches!(next_step(&state, |_| Liveness::Up), RaiseStep::Propose(_));
}

#[test]
fn the_upgrade_preflight_refuses_an_unsupported_peer_launcher_or_format_level() {
    let mut state = three_node_cluster("0.5.0");
    set_announced_release(&mut state, &[3], "0.4.0");
    std::assert_matches!(preflight::check(&state, None), Err(UnsupportedUpdate::OutdatedPeer { release, .. }) if release == "0.4.0");

    set_announced_release(&mut state, &[3], "0.5.0");
    assert_eq!(
        preflight::check(&state, None),
        Err(UnsupportedUpdate::OutdatedFormatLevel(0))
    );

    run_migration(&mut state, &[]);
    assert_eq!(
        preflight::check(&state, Some("0.2.0")),
        Err(UnsupportedUpdate::OutdatedLauncher("0.2.0".to_owned()))
    );
    assert_eq!(
        [
            preflight::check(&state, Some("0.5.0")),
            preflight::check(&state, None)
        ],
        [Ok(()), Ok(())]
    );
}

#[test]
fn log_replay_refuses_the_upgrades_that_the_old_release_refused() {
    assert!(
        three_node_cluster("0.1.0")
            .apply(offer_upgrade("0.3.0"))
            .is_err()
    );

    let mut state = three_node_cluster("0.2.0");
    state.upgrade.newest_release = "0.4.0".to_owned();
    assert!(state.apply(offer_upgrade("0.3.0")).is_err());

    state.sections.format = Some(StoredLevel {
        level: FormatLevel(1),
        release: "0.3.0".to_owned(),
    });
    assert_eq!(state.apply(offer_upgrade("0.3.0")), Ok(Applied::Created));
}

#[test]
fn a_fleet_created_before_format_level_two_has_no_write_quota() {
    let create_fleet = |state: &mut State, name: &str| {
        let definition = FleetDefinition {
            public_keys: Vec::new(),
            read_patterns: vec![Pattern::parse("a").unwrap()],
            write_patterns: Vec::new(),
            requests_per_second: 1,
        };
        state
            .apply(Command::Fleet(FleetCommand::Put {
                name: name.to_owned(),
                definition,
            }))
            .unwrap();
    };

    let mut state = three_node_cluster("0.6.0");
    create_fleet(&mut state, "old");
    assert_eq!(state.fleet_bytes_per_hour("old"), 0);

    run_migration(&mut state, &[]);
    create_fleet(&mut state, "new");
    assert_eq!(
        [
            state.fleet_bytes_per_hour("old"),
            state.fleet_bytes_per_hour("new")
        ],
        [0, WRITE_QUOTA_DEFAULT]
    );
}

#[test]
fn level_one_matches_the_golden_file() {
    let mut state = State::default();
    let default_state_bytes = postcard::to_vec(&state).unwrap();
    let format = StoredLevel {
        level: FormatLevel(1),
        release: "0.3.0".to_owned(),
    };
    state.sections.format = Some(format.clone());
    let bytes = postcard::to_vec(&state).unwrap();

    let hex_lines = [
        codec::hex(&Command::RaiseFormatLevel(format).to_bytes()),
        codec::hex(bytes.strip_prefix(&default_state_bytes[..]).unwrap()),
    ];
    assert_eq!(
        hex_lines.join("\n"),
        include_str!("golden_level_1.hex").trim()
    );
    assert_eq!(postcard::from_bytes::<State>(&bytes).unwrap(), state);
}

/// Checks the serialized `commands` and `state` against a golden file. `golden` has a hex line for
/// each command, and a last line with the trailing bytes of the serialized state.
#[track_caller]
fn assert_golden(golden: &str, commands: &[Command], state: &State) {
    let (golden_commands, golden_state_suffix) = golden.trim().rsplit_once('\n').unwrap();
    let lines = Vec::from_iter(
        commands
            .iter()
            .map(|command| codec::hex(&command.to_bytes())),
    );
    assert_eq!(lines.join("\n"), golden_commands);
    assert_stored_bytes_end_with(state, golden_state_suffix);
}

#[test]
fn level_two_matches_the_golden_file() {
    let mut state = State::default();
    state.sections.last_full_restore_ms = 300;
    state.sections.first_bucket_scoped_by_name = Some(BucketId(7));
    state
        .sections
        .site
        .buckets_without_ttl
        .insert("m".to_owned());
    let commands = [
        Command::RecordFullRestore { at_ms: 300 },
        Command::AddCacheInvalidationBucket,
    ];
    assert_golden(include_str!("golden_level_2.hex"), &commands, &state);
}

#[test]
fn fleet_write_quota_and_stop_presence_commands_match_the_golden_file() {
    let mut state = State::default();
    state
        .sections
        .fleet_write_limits
        .insert("m".to_owned(), 300);
    let set_write_quota = Command::Fleet(FleetCommand::SetVolume {
        name: "m".to_owned(),
        bytes_per_hour: 300,
    });
    let commands = [
        set_write_quota,
        Command::StopPresence {
            bucket: "b".to_owned(),
        },
    ];
    assert_golden(include_str!("golden_level_2_fleets.hex"), &commands, &state);
}

#[test]
fn index_with_decimal_commas_matches_the_golden_file() {
    let put_index = |value_type| {
        let index = index::Definition {
            field: "/n".to_owned(),
            of_type: value_type,
        };
        Command::Schema(SchemaCommand::PutIndex {
            bucket: "b".to_owned(),
            name: "i".to_owned(),
            index,
        })
    };
    let command = put_index(index::Type::NumberWithComma);
    assert_eq!(
        codec::hex(&command.to_bytes()),
        include_str!("golden_level_2_index.hex").trim()
    );
}

#[test]
fn level_three_matches_the_golden_file() {
    use crate::app::AppCommand::{AddWritableBuckets, SetSuspended};

    let raise_floor = Command::RaiseTimestampFloor {
        bucket: "b".to_owned(),
        floor_ms: 300,
    };
    let commands = [
        Command::App(SetSuspended(true)),
        Command::App(AddWritableBuckets(["b".to_owned()].into())),
        raise_floor,
    ];

    let mut state = State::default();
    state.sections.site_app_state.is_suspended = true;
    state
        .sections
        .site_app_state
        .writable_buckets
        .insert("b".to_owned());
    state
        .sections
        .timestamp_floors
        .insert(BucketId(7), crate::kv::object::Stamp(300));
    assert_golden(include_str!("golden_level_3.hex"), &commands, &state);
}

/// The expected hex encoding of an `Update` (the upgrade state), split around the byte that holds
/// the rollout's stage.
const HEX_BEFORE_STAGE: &str = "0105302e332e300105302e332e3005302e322e3001090101010101010101010101010101010101010101010101010101010101010101000005";
const HEX_AFTER_STAGE: &str = "04010002010302ae0301040303626164";

/// Checks the serialized form of a rollout in each of its stages.
#[test]
fn upgrade_state_serialization_is_stable() {
    let updated_progress = MachineProgress::Updated {
        downtime_ms: 430,
        failed_requests: 1,
    };
    let failed_progress = MachineProgress::Failed {
        reason: "bad".to_owned(),
    };
    let machines = [
        (NodeId(1), MachineProgress::Ready),
        (NodeId(2), MachineProgress::Updating),
        (NodeId(3), updated_progress),
        (NodeId(4), failed_progress),
    ];
    let rollout = |stage| Rollout {
        release: "0.3.0".to_owned(),
        previous_release: "0.2.0".to_owned(),
        file: Some(RELEASE_FILE),
        previous_file: None,
        is_rollback: false,
        started_at_ms: 5,
        stage,
        machine_progress: machines.clone().into(),
    };

    for (stage_number, stage) in [Stage::Paused, Stage::InProgress, Stage::Finalized]
        .into_iter()
        .enumerate()
    {
        let update = Update {
            newest_release: "0.3.0".to_owned(),
            rollout: Some(rollout(stage)),
        };
        let encoded = codec::encode_checked(1, b"update", &update);
        let golden = format!("{HEX_BEFORE_STAGE}{stage_number:02x}{HEX_AFTER_STAGE}");
        assert!(
            codec::hex(&encoded).starts_with(&golden),
            "{}",
            codec::hex(&encoded)
        );
        assert_eq!(
            codec::decode_checked::<Update>(1, b"update", &encoded),
            Ok(update)
        );
    }
}

//! Tests when and by which node a backup chain is extended, ended or replaced. A chain is a full
//! backup (its base) followed by incremental backups (increments).

use std::time::Duration;

use super::history::Damage;
use super::{Chain, ChainCommand, ChainStep, Conditions, Destination, INCREMENTS_MAX, Tip};
use crate::control::State;
use crate::kv::increment::Position;
use ringfort_base::id::NodeId;

const MINUTE_MS: u64 = 60_000;
const WRITER: NodeId = NodeId(1);

fn chain(destination: Destination) -> Chain {
    Chain {
        destination,
        writer: WRITER,
        revision: 1,
        cursor: [(WRITER, Position { run: 5, seqno: 70 })].into(),
        current_at_ms: 100 * MINUTE_MS,
        served_requests: 0,
        tip: Some(Tip {
            base_name: "base".to_owned(),
            base_bytes: 1 << 30,
            increment_bytes: 0,
            increment_count: 0,
            newest_ms: 100 * MINUTE_MS,
            buckets: [].into(),
            definitions_digest: 0,
            settings_digest: 9,
        }),
    }
}

fn conditions(node: u64, minute: u64) -> Conditions {
    Conditions {
        local_node: NodeId(node),
        now_ms: minute * MINUTE_MS,
        settings_digest: Some(9),
        interval: Duration::from_mins(1),
        request_count: 0,
        rank: node - 1,
        is_writer_up: true,
        is_writer_failing: false,
        is_writing_base: false,
        is_short_of_space: false,
    }
}

fn conditions_with_writer_down(minute: u64) -> Conditions {
    Conditions {
        is_writer_up: false,
        ..conditions(2, minute)
    }
}

fn begin_chain(state: &mut State, id: u64) {
    let command = ChainCommand::Begin {
        id,
        destination: Destination::S3,
        writer: WRITER,
        at_ms: 0,
    };
    state.apply_to_chains(command).unwrap();
}

fn advance_command(id: u64) -> ChainCommand {
    ChainCommand::Advance {
        id,
        chain: Box::new(chain(Destination::S3)),
    }
}

#[test]
fn only_the_writer_extends_a_healthy_chain() {
    let steps = [1, 2].map(|node| chain(Destination::S3).next_step(&conditions(node, 100)));

    assert_eq!(
        steps,
        [ChainStep::ExtendAt(101 * MINUTE_MS), ChainStep::Wait]
    );
}

#[test]
fn another_node_continues_a_chain_in_s3() {
    let step = chain(Destination::S3).next_step(&conditions_with_writer_down(101));

    std::assert_matches!(step, ChainStep::ExtendAt(at_ms) if at_ms < 101 * MINUTE_MS + 10_000);
}

#[test]
fn a_chain_in_a_directory_is_replaced_after_a_grace_period() {
    let needs_base = [102, 104].map(|minute| {
        chain(Destination::Directory).needs_new_base(&conditions_with_writer_down(minute))
    });

    assert_eq!(needs_base, [false, true]);
}

#[test]
fn a_chain_ends_without_settings_after_a_clock_jump_when_stale_or_on_low_disk_space() {
    for conditions in [
        Conditions {
            settings_digest: None,
            ..conditions(1, 100)
        },
        conditions(1, 90),
        conditions(2, 100 + 25 * 60),
        Conditions {
            is_short_of_space: true,
            ..conditions(2, 112)
        },
    ] {
        assert_eq!(
            chain(Destination::S3).next_step(&conditions),
            ChainStep::End,
            "{conditions:?}"
        );
    }
}

#[test]
fn a_new_chain_inherits_the_cursor_and_replaces_the_old_one_when_its_base_is_stored() {
    let mut state = State::default();
    begin_chain(&mut state, 1);
    state.apply_to_chains(advance_command(1)).unwrap();

    begin_chain(&mut state, 2);
    assert_eq!(
        state.sections.backup_chains.by_id[&2].cursor,
        chain(Destination::S3).cursor
    );

    state.apply_to_chains(advance_command(2)).unwrap();
    assert_eq!(
        Vec::from_iter(state.sections.backup_chains.by_id.keys()),
        [&2]
    );
}

#[test]
fn only_one_of_two_writers_advances_a_chain() {
    let mut state = State::default();
    begin_chain(&mut state, 1);

    let outcomes = [advance_command(1), advance_command(1)]
        .map(|command| state.apply_to_chains(command).is_ok());

    assert_eq!(outcomes, [true, false]);
}

#[test]
fn a_chain_with_large_or_many_increments_needs_a_new_base() {
    let needs_new_base = |increment_bytes, increment_count| {
        let mut chain = chain(Destination::S3);
        chain.tip = chain.tip.map(|tip| Tip {
            increment_bytes,
            increment_count,
            ..tip
        });
        chain.needs_new_base(&conditions(1, 101))
    };

    assert!(!needs_new_base(1 << 30, INCREMENTS_MAX - 1));
    assert!(needs_new_base((1 << 30) + 1, 1));
    assert!(needs_new_base(1, INCREMENTS_MAX));
}

#[test]
fn commands_and_state_match_the_golden_bytes() {
    const CHAIN_HEX: &str = "01010101010546809bee020001046261736580808080040000809bee02000009";
    let mut state = State::default();
    begin_chain(&mut state, 1);
    state.apply_to_chains(advance_command(1)).unwrap();

    let command = postcard::to_vec(&advance_command(1)).unwrap();
    let section = postcard::to_vec(&*state.sections.backup_chains).unwrap();

    assert_eq!(
        ringfort_base::codec::hex(&command),
        format!("0101{CHAIN_HEX}")
    );
    assert_eq!(
        ringfort_base::codec::hex(&section),
        format!("0101{CHAIN_HEX}00")
    );
}

#[test]
fn a_report_of_damage_ends_the_chain_and_matches_the_golden_bytes() {
    const DAMAGE_HEX: &str = "046261736507080178";
    let mut state = State::default();
    begin_chain(&mut state, 1);
    state.apply_to_chains(advance_command(1)).unwrap();
    let command = ChainCommand::ReportDamage {
        destination: Destination::S3,
        damage: Damage {
            base_name: "base".to_owned(),
            intact_until_ms: 7,
            found_at_ms: 8,
            description: "x".to_owned(),
        },
    };
    let encoded_command = postcard::to_vec(&command).unwrap();

    state.apply_to_chains(command).unwrap();

    let section = postcard::to_vec(&*state.sections.backup_histories).unwrap();
    assert!(state.sections.backup_chains.by_id.is_empty());
    assert_eq!(
        ringfort_base::codec::hex(&encoded_command),
        format!("0401{DAMAGE_HEX}")
    );
    assert_eq!(
        ringfort_base::codec::hex(&section),
        format!("0101010462617365809bee02809bee02809bee020001{DAMAGE_HEX}00")
    );
}

#[test]
fn a_chain_whose_base_never_finishes_ends_after_a_day() {
    let chain = Chain {
        tip: None,
        ..chain(Destination::Directory)
    };

    assert_eq!(
        chain.next_step(&conditions(2, 100 + 24 * 60)),
        ChainStep::Wait
    );
    assert_eq!(
        chain.next_step(&conditions(2, 101 + 24 * 60)),
        ChainStep::End
    );
}

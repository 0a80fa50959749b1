//! Tests each rule that decides which keys an incremental backup saves. The simulator tests the
//! rules in combination.
//!
//! Each node gives its changes sequence numbers (seqnos). A *run* lasts from opening the node's
//! index to closing it, and durably reserves the seqnos that it issues. A backup's *cursor* holds
//! one position per node, from which that node *lists* its changed keys. A *reader* is a node that
//! counts towards a key's read quorum.

use super::{ChangedKey, Cursor, Position, RUNS_MAX, Replica, Runs};
use ringfort_base::id::NodeId;

fn position(run: u64, seqno: u64) -> Position {
    Position { run, seqno }
}

fn reader_replica(node: u64, fingerprint: u64, listed_seqno: Option<u64>) -> Replica {
    Replica {
        node: NodeId(node),
        fingerprint,
        listed_seqno,
        is_reader: true,
    }
}

#[test]
fn a_new_run_starts_above_every_issued_position() {
    let runs = Runs::default()
        .with_reservation_for(position(1, 500))
        .unwrap();

    assert!(runs.first_seqno(Some(20)) >= 500);
}

#[test]
fn a_position_within_the_reservation_needs_no_new_reservation() {
    let runs = Runs::default()
        .with_reservation_for(position(1, 500))
        .unwrap();

    assert_eq!(runs.with_reservation_for(position(1, 900)), None);
}

#[test]
fn seqnos_reused_after_a_data_directory_restore_are_listed() {
    let restored_runs = Runs::default()
        .with_reservation_for(position(1, 500))
        .unwrap();

    let since_seqno = restored_runs.first_seqno_to_list(Some(position(1, u64::MAX)));

    assert_eq!(since_seqno, restored_runs.first_seqno(Some(20)));
}

#[test]
fn all_keys_are_listed_for_a_position_from_a_forgotten_run() {
    let mut runs = Runs::default();
    for run in 0..=RUNS_MAX as u64 {
        runs = runs
            .with_reservation_for(position(run, runs.first_seqno(None)))
            .unwrap();
    }

    assert_eq!(runs.first_seqno_to_list(Some(position(0, 7))), 0);
}

#[test]
fn a_node_purges_nothing_while_a_cursor_has_no_position_for_it() {
    let runs = Runs::default()
        .with_reservation_for(position(1, 500))
        .unwrap();

    assert_eq!(
        runs.purge_limit([Some(position(1, 400)), None].into_iter()),
        Some(0)
    );
}

#[test]
fn a_repaired_copy_is_not_saved_again() {
    let replicas = [reader_replica(1, 7, None), reader_replica(2, 7, Some(30))];

    assert!(!ChangedKey(&replicas).must_be_saved(7, true));
}

#[test]
fn a_repaired_copy_is_saved_if_quorums_need_not_overlap() {
    let replicas = [reader_replica(1, 7, None), reader_replica(2, 7, Some(30))];

    assert!(ChangedKey(&replicas).must_be_saved(7, false));
}

#[test]
fn an_in_flight_write_rewinds_the_cursor_only_for_the_node_that_has_it() {
    let replicas = [
        reader_replica(1, 8, Some(30)),
        reader_replica(2, 7, Some(40)),
        reader_replica(3, 7, Some(50)),
    ];
    let mut cursor: Cursor = (1..=3)
        .map(|node| (NodeId(node), position(1, 100)))
        .collect();

    ChangedKey(&replicas).rewind_cursor(&mut cursor, Some(8), 2);

    assert_eq!(
        Vec::from_iter(cursor.values().map(|node_position| node_position.seqno)),
        [30, 100, 100]
    );
}

#[test]
fn runs_match_the_golden_bytes() {
    let runs = Runs::default()
        .with_reservation_for(position(5, 70))
        .unwrap();

    assert_eq!(postcard::to_vec(&runs).unwrap(), [1, 5, 0xc6, 0x80, 0x40]);
}

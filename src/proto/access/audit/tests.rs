//! Tests the audit log's hash chain.

use core::net::{IpAddr, Ipv4Addr};

use crate::access::audit::{
    AUDIT_ENTRIES_MAX, Attribution, AuditEntryView, AuditLog, AuditOutcome, Via,
};
use ringfort_base::codec;

fn attribution(name: &str, at_ms: u64) -> Attribution {
    Attribution {
        name: name.to_owned(),
        via: Via::Session,
        address: Some(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        at_ms,
    }
}

fn log_with_entries(entry_count: u64) -> AuditLog {
    let mut log = AuditLog::default();
    for at_ms in 1..=entry_count {
        log.push(
            attribution("ann", at_ms),
            format!("makes bucket `b{at_ms}`"),
            None,
            AuditOutcome::Made,
        );
    }
    log
}

#[test]
fn any_changed_moved_or_missing_entry_breaks_the_chain() {
    let intact_log = log_with_entries(200);
    assert_eq!(intact_log.verify(), Ok(()));
    let encoded = codec::encode_checked(1, b"", &intact_log);
    assert_eq!(
        codec::decode_checked::<AuditLog>(1, b"", &encoded),
        Ok(intact_log.clone())
    );
    let views: Vec<AuditEntryView> = intact_log
        .entries_after(0)
        .map(|(previous_hash, entry)| AuditEntryView::new(previous_hash, entry))
        .collect();
    let first_broken_index = |views: &[AuditEntryView]| {
        let mut previous_seq_and_hash = (0, codec::hex(&[0; 32]));
        views.iter().position(|view| {
            let is_valid =
                view.is_valid_successor_of(previous_seq_and_hash.0, &previous_seq_and_hash.1);
            previous_seq_and_hash = (view.seq, view.hash.clone());
            !is_valid
        })
    };
    assert_eq!(first_broken_index(&views), None);
    let tamper_functions: [fn(&mut AuditEntryView); 8] = [
        |view| view.at_ms += 1,
        |view| view.at = "2026-01-01T00:00:00.000Z".to_owned(),
        |view| view.by = "bob".to_owned(),
        |view| view.via = Via::Token,
        |view| view.from = None,
        |view| view.what.push('x'),
        |view| view.outcome = AuditOutcome::Changed,
        |view| view.hash = "00".repeat(32),
    ];
    for tamper in tamper_functions {
        let mut tampered_views = views.clone();
        tamper(&mut tampered_views[100]);
        assert_eq!(first_broken_index(&tampered_views), Some(100));
    }
    let mut with_missing_entry = views.clone();
    with_missing_entry.remove(100);
    assert_eq!(first_broken_index(&with_missing_entry), Some(100));
    let mut with_swapped_entries = views;
    with_swapped_entries.swap(100, 101);
    assert_eq!(first_broken_index(&with_swapped_entries), Some(100));
}

#[test]
fn a_full_log_drops_old_entries_and_anchors_the_chain_at_the_last_dropped() {
    let full_log = log_with_entries(AUDIT_ENTRIES_MAX as u64 + 1000);
    let entry_count = full_log.entries().count();
    assert!(
        (AUDIT_ENTRIES_MAX..AUDIT_ENTRIES_MAX + 64).contains(&entry_count),
        "{entry_count}"
    );
    assert_eq!(full_log.verify(), Ok(()));
    assert_eq!(
        full_log.anchor().seq + entry_count as u64,
        full_log.head().seq
    );
    assert_eq!(full_log.head().seq, AUDIT_ENTRIES_MAX as u64 + 1000);
    assert_eq!(full_log.entries_after(full_log.head().seq - 3).count(), 3);
    let encoded = codec::encode_checked(1, b"", &full_log);
    let mut decoded = codec::decode_checked::<AuditLog>(1, b"", &encoded).unwrap();
    assert_eq!(decoded, full_log);
    let mut original = full_log;
    decoded.push(
        attribution("bob", 1),
        "x".to_owned(),
        None,
        AuditOutcome::Noted,
    );
    original.push(
        attribution("bob", 1),
        "x".to_owned(),
        None,
        AuditOutcome::Noted,
    );
    assert_eq!(decoded, original);
}

#[test]
fn the_hash_matches_the_documented_layout() {
    let mut log = AuditLog::default();
    log.push(
        attribution("ann", 1_795_188_990_123),
        "makes bucket `b`".to_owned(),
        None,
        AuditOutcome::Made,
    );
    // Computed with Python's hashlib from the layout in the `audit` module's documentation.
    assert_eq!(
        codec::hex(&log.head().hash),
        "5b8bbef26573065a123cda279faa57b14f1df83c367fb6b2e8fe38e5f7fc8069"
    );
}

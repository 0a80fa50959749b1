//! Tests crash reports: format compatibility, size limits, ids and fingerprints.

use super::{
    CrashError, CrashId, Kind, Report, Short, fingerprint, parse_backtrace, printable_line,
};
use ringfort_base::flight::WorkInProgress;
use ringfort_base::id::NodeId;
use ringfort_base::limits::CRASH_REPORT_BYTES_MAX;

fn report() -> Report {
    let id = CrashId::new(1_795_188_990_123, NodeId(2), 0xab);
    Report::new(
        id,
        "2026-11-20T15:36:30.123Z".to_owned(),
        1_795_188_990_123,
        Kind::Panic,
        "index 7 of 3".to_owned(),
    )
}

#[test]
fn unknown_fields_are_ignored_and_missing_fields_are_empty() {
    let mut document: serde_json::Value =
        serde_json::from_slice(&report().finalize().encode()).unwrap();
    document["later"] = serde_json::json!({ "x": [1] });
    document.as_object_mut().unwrap().remove("backtrace");
    assert_eq!(
        Report::parse(document.to_string().as_bytes()).unwrap(),
        report().finalize()
    );
}

#[test]
fn the_largest_report_fits_the_size_limit_and_lists_what_was_truncated() {
    let unprintable_text = "\u{1b}[31m\"\\\u{0}".repeat(1000);
    let many_rows = vec![unprintable_text.clone(); 1000];
    let largest_report = Report {
        reason: unprintable_text.clone(),
        name: unprintable_text.clone(),
        thread: Some(unprintable_text.clone()),
        task: Some(unprintable_text.clone()),
        backtrace: many_rows.clone(),
        log: many_rows.clone(),
        events: many_rows.clone(),
        members: many_rows.clone(),
        threads: many_rows.clone(),
        kernel_log: many_rows.clone(),
        truncation_notes: many_rows,
        doing: vec![
            WorkInProgress {
                what: unprintable_text,
                running: u64::MAX,
                done: u64::MAX
            };
            1000
        ],
        ..report()
    };
    let largest_report = largest_report.finalize();
    let bytes = largest_report.encode();
    assert!(bytes.len() <= CRASH_REPORT_BYTES_MAX, "{}", bytes.len());
    assert!(
        largest_report
            .truncation_notes
            .iter()
            .any(|note| note.contains("950 of 1000 rows of the log")),
        "{:?}",
        largest_report.truncation_notes
    );
    assert!(!bytes.contains(&0x1b));
    assert!(Report::parse(&bytes).unwrap() == largest_report);
}

#[test]
fn oversized_malformed_and_inconsistent_reports_are_refused() {
    assert_eq!(
        Report::parse(&vec![b' '; CRASH_REPORT_BYTES_MAX + 1]),
        Err(CrashError::TooLarge(CRASH_REPORT_BYTES_MAX + 1))
    );
    for invalid_json in ["", "{}", "[]", "null", "{\"version\":1}"] {
        std::assert_matches!(
            Report::parse(invalid_json.as_bytes()),
            Err(CrashError::Malformed(_)),
            "{invalid_json}"
        );
    }
    let mismatched_report = Report {
        node: NodeId(3),
        ..report()
    };
    assert_eq!(
        Report::parse(&mismatched_report.encode()),
        Err(CrashError::NodeMismatch)
    );
}

#[test]
fn an_id_sorts_by_time_and_is_never_a_path() {
    let earlier_id = CrashId::new(999, NodeId(70), u32::MAX);
    let later_id = CrashId::new(1_000_000_000_000, NodeId(7), 0);
    assert!(earlier_id < later_id);
    assert!(CrashId::parse(earlier_id.as_str()) == Some(earlier_id));
    assert!(later_id.node() == NodeId(7));
    for invalid_id in [
        "",
        "..",
        "../../x",
        "0000000000999-7-000000g0",
        "999-7-00000000",
        "0000000000999-07-00000000",
        "0000000000999-7-00000000-1",
        "0000000000999-7-0000000A",
        "0000000000999--00000000",
    ] {
        assert_eq!(CrashId::parse(invalid_id), None, "{invalid_id}");
    }
}

#[test]
fn a_fingerprint_ignores_numbers_and_symbol_hashes() {
    let backtrace_with = |function_name: &str| {
        vec![
            "3: core::panicking::panic".to_owned(),
            format!("4: {function_name}"),
        ]
    };
    let baseline_fingerprint = fingerprint(
        Kind::Panic,
        "index 7 at 0x7f00",
        &backtrace_with("ringfort::a::h0123456789abcdef"),
    );
    let renumbered_fingerprint = fingerprint(
        Kind::Panic,
        "index 12 at 0x1",
        &backtrace_with("ringfort::a::hfedcba9876543210"),
    );
    assert_eq!(baseline_fingerprint, renumbered_fingerprint);
    assert_ne!(
        baseline_fingerprint,
        fingerprint(
            Kind::Panic,
            "index 7 at 0x7f00",
            &backtrace_with("ringfort::b")
        )
    );
    assert_ne!(
        baseline_fingerprint,
        fingerprint(
            Kind::Panic,
            "other 7 at 0x7f00",
            &backtrace_with("ringfort::a")
        )
    );
    assert_ne!(
        baseline_fingerprint,
        fingerprint(
            Kind::Signal,
            "index 7 at 0x7f00",
            &backtrace_with("ringfort::a")
        )
    );
}

#[test]
fn backtraces_keep_only_function_names_and_unprintable_characters_are_replaced() {
    let text = "   0: ringfort::x\n             at ./src/x.rs:1:2\n  11: main\nnot: one\n";
    assert_eq!(parse_backtrace(text), ["0: ringfort::x", "11: main"]);
    assert_eq!(
        printable_line("a\tb\u{1b}[1m\u{202e}c".to_owned(), 100),
        "a b\u{fffd}[1m\u{fffd}c"
    );
    assert_eq!(printable_line("é".repeat(100), 5), "éé");
}

#[test]
fn a_summary_round_trips() {
    let summary = report().finalize().summary();
    assert_eq!(Short::parse(&summary.encode()), Some(summary));
    assert_eq!(Short::parse(b"{}"), None);
}

#[test]
fn a_fingerprint_is_the_same_for_a_crate_name_and_its_module_path() {
    let fingerprint_of =
        |backtrace: &str| fingerprint(Kind::Panic, "why", &parse_backtrace(backtrace));
    assert_eq!(
        fingerprint_of("7: ringfort_store::journal::sync"),
        fingerprint_of("7: ringfort::store::journal::sync")
    );
    assert_ne!(
        fingerprint_of("7: ringfort_store::journal::sync"),
        fingerprint_of("7: ringfort_store::journal::open")
    );
}

//! Tests log lines: their format, their size limits, searching, and merging the pages of several
//! nodes.

use std::collections::BTreeMap;

use crate::logline::filter::Filter;
use crate::logline::merge::NodeRecords;
use crate::logline::{LogRecord, merge, parse_head, path_bit, target_bits, text};
use ringfort_base::id::NodeId;
use ringfort_base::limits::LOG_LINE_BYTES_MAX;
use ringfort_proto::diagnostics::search::{Direction, Level, LineKey, LineSearch};
use ringfort_proto::diagnostics::stamp::Stamp;

fn record(stamp: u64, node: u64, sequence_number: u64) -> LogRecord {
    LogRecord {
        stamp: Stamp(stamp),
        node: NodeId(node),
        sequence_number,
        level: Level::Info,
        target: "ringfort::store::journal".to_owned(),
        message: "journal \"replayed\"\u{1b}[31m".to_owned(),
        fields: BTreeMap::from([("groups".to_owned(), "12".to_owned())]),
        spans: vec!["start".to_owned()],
    }
}

#[test]
fn a_line_matches_the_golden_format_of_the_first_release() {
    let line = record(0x019a_c2d5_6b00_0001, 3, 17).encode();
    let golden = r#"{"stamp":"019ac2d56b000001","node":3,"n":17,"level":"info","target":"ringfort::store::journal","message":"journal \"replayed\"\u001b[31m","fields":{"groups":"12"},"spans":["start"]}"#;
    assert_eq!(String::from_utf8(line.clone()).unwrap(), golden);
    assert_eq!(
        LogRecord::parse(&line),
        Some(record(0x019a_c2d5_6b00_0001, 3, 17))
    );
    let line_head = parse_head(&line).unwrap();
    assert_eq!(line_head.key.to_string(), "019ac2d56b000001.3.17");
    assert_eq!(LineKey::parse("019ac2d56b000001.3.17"), Some(line_head.key));
    assert_eq!(
        (line_head.level, line_head.target_bits),
        (Level::Info, target_bits("ringfort::store::journal"))
    );
    assert_eq!(
        line_head.target_bits & path_bit("ringfort::store"),
        path_bit("ringfort::store")
    );
}

#[test]
fn truncated_or_malformed_lines_and_keys_do_not_parse() {
    let line = record(1, 1, 1).encode();
    for prefix_len in 0..line.len() {
        assert_eq!(LogRecord::parse(&line[..prefix_len]), None, "{prefix_len}");
        assert!(
            parse_head(&line[..prefix_len]).is_none() || line[..prefix_len].ends_with(b"}"),
            "{prefix_len}"
        );
    }
    for invalid_text in [
        "",
        "{}",
        "[]",
        "null",
        "{\"stamp\":\"x\"}",
        "{\"stamp\":\"00000000000000zz\",\"node\":1}",
    ] {
        assert_eq!(
            (
                parse_head(invalid_text.as_bytes()),
                LogRecord::parse(invalid_text.as_bytes())
            ),
            (None, None),
            "{invalid_text}"
        );
    }
    for invalid_text in [
        "",
        "1.2.3",
        "019ac2d56b000001.3",
        "019ac2d56b000001.3.4.5",
        "019AC2D56B000001.3.4",
    ] {
        assert_eq!(LineKey::parse(invalid_text), None, "{invalid_text}");
    }
}

#[test]
fn any_record_fits_into_a_line() {
    for filler in ["x", "\u{1}", "\"", "é", "\n"] {
        let mut huge_record = record(1, 1, 1);
        huge_record.message = filler.repeat(1024 * 1024);
        for field_index in 0..100 {
            huge_record.fields.insert(
                format!("f{field_index}{}", filler.repeat(300)),
                filler.repeat(5000),
            );
            huge_record.spans.push(filler.repeat(5000));
        }
        let line = huge_record.encode();
        assert!(
            line.len() <= LOG_LINE_BYTES_MAX,
            "{} of {filler:?}",
            line.len()
        );
        let parsed_record = LogRecord::parse(&line).unwrap();
        assert!(
            parsed_record.message.contains("bytes in all)"),
            "{}",
            parsed_record.message
        );
        assert!(parse_head(&line).is_some(), "{}", parsed_record.message);
    }
}

#[test]
fn timestamps_respect_causality_and_ignore_a_clock_that_is_far_ahead() {
    let mut local_stamp = Stamp::default();
    let mut remote_stamp = Stamp::default();
    local_stamp = local_stamp.next(5000);
    // The remote wall clock is a second behind. Still, after the remote node has received
    // `local_stamp`, its hybrid logical clock timestamps sort later.
    remote_stamp = remote_stamp.receive(local_stamp, 4000).next(4000);
    assert!(remote_stamp > local_stamp);
    assert!(remote_stamp.ms() == 5000);
    assert!(remote_stamp.next(4000) > remote_stamp);
    assert_eq!(remote_stamp.next(9000).ms(), 9000);
    assert_eq!(
        remote_stamp.receive(Stamp::start_of_ms(64_001), 4000),
        remote_stamp,
        "more than a minute ahead"
    );
    assert_eq!(
        remote_stamp.receive(Stamp::start_of_ms(64_000), 4000).ms(),
        64_000
    );
    assert_eq!(Stamp(u64::MAX).next(5), Stamp(u64::MAX));
}

#[test]
fn terminal_control_sequences_are_escaped() {
    let control_sequences = "\u{1b}[2J\u{1b}]0;title\u{7}\r\u{8}\u{9b}31m\u{202e}abc\u{200b}\u{2028}<script>\n2026 ERROR forged";
    let escaped = text::escape_single_line(control_sequences);
    assert!(escaped.chars().all(text::is_safe_to_display), "{escaped}");
    assert!(escaped.contains("\\u{1b}[2J"), "{escaped}");
    assert!(
        escaped.contains("<script>\\n2026 ERROR forged"),
        "{escaped}"
    );
    let multiline_text = text::escape_multiline("panic\nat a.rs\n\u{1b}[1m");
    assert_eq!(multiline_text, "panic\n    at a.rs\n    \\u{1b}[1m");
    assert_eq!(
        text::escape_invalid_utf8(b"a\xff\xfe\xc3\xa9"),
        "a\\xff\\xfe\u{e9}"
    );
    let mut long_text = "é".repeat(100);
    text::truncate(&mut long_text, 50);
    assert!(long_text.len() <= 50, "{long_text}");
    assert!(long_text.ends_with("… (200 bytes in all)"), "{long_text}");
    let line = text::format_line(&record(Stamp::start_of_ms(1_795_188_990_123).0, 1, 1), "n1");
    assert!(
        line.starts_with(
            "2026-11-20T15:36:30.123Z INFO  n1 ringfort::store::journal: start: journal"
        ),
        "{line}"
    );
    assert!(line.ends_with("\\u{1b}[31m groups=12"), "{line}");
}

fn matches(search: LineSearch, record: &LogRecord) -> bool {
    let filter = Filter::new(search, None, None).unwrap();
    let line = record.encode();
    let is_match = filter.matches(&line);
    assert_eq!(is_match, filter.matches_record(record));
    assert!(
        !is_match || filter.may_match_block(&line),
        "a block with it would be passed over"
    );
    is_match
}

#[test]
fn every_search_criterion_filters_records() {
    let sample_record = record(Stamp::start_of_ms(5000).0, 1, 1);
    let by_text = |text: &str| LineSearch {
        text: Some(text.to_owned()),
        ..LineSearch::default()
    };
    let by_regex = |regex: &str| LineSearch {
        regex: Some(regex.to_owned()),
        ..LineSearch::default()
    };
    let by_target = |target: &str| LineSearch {
        target: Some(target.to_owned()),
        ..LineSearch::default()
    };
    for matching_search in [
        by_text("replayed\"\u{1b}["),
        by_text("12"),
        by_text("start"),
        by_text("JOURNAL "),
        by_text("groups=12"),
        by_text(""),
        by_regex("^journal .replayed"),
        by_regex("jour.al"),
        by_regex(r#""r\w+d""#),
        by_regex("(?i)JOURNAL"),
        by_regex("1[0-9]"),
        by_regex(r"journal\s"),
        by_regex("a|12"),
        by_target("ringfort"),
        by_target("ringfort::store"),
        by_target("ringfort::store::journal"),
        LineSearch::default(),
    ] {
        assert!(
            matches(matching_search.clone(), &sample_record),
            "{matching_search:?}"
        );
    }
    for non_matching_search in [
        by_text("journals"),
        by_text("groups=13"),
        by_regex("^replayed"),
        by_regex("13"),
        by_target("ringfort::st"),
        by_target("store"),
        by_target("ringfort::store::journal::x"),
    ] {
        assert!(
            !matches(non_matching_search.clone(), &sample_record),
            "{non_matching_search:?}"
        );
    }
    let by_level = |level| LineSearch {
        level: Some(level),
        ..LineSearch::default()
    };
    assert!(matches(by_level(Level::Info), &sample_record));
    assert!(matches(by_level(Level::Trace), &sample_record));
    assert!(!matches(by_level(Level::Warn), &sample_record));
    let by_time = |since_ms, until_ms| LineSearch {
        since_ms: Some(since_ms),
        until_ms: Some(until_ms),
        ..LineSearch::default()
    };
    assert!(matches(by_time(5000, 5000), &sample_record));
    assert!(!matches(by_time(5001, 9000), &sample_record));
    assert!(!matches(by_time(0, 4999), &sample_record));
}

#[test]
fn an_invalid_or_oversized_regex_is_refused_and_matching_does_not_backtrack() {
    let filter_for = |regex: &str| {
        Filter::new(
            LineSearch {
                regex: Some(regex.to_owned()),
                ..LineSearch::default()
            },
            None,
            None,
        )
    };
    for bad_regex in [
        "(",
        "a{99999}{99999}",
        "(?:\\w{500}){500}",
        &"(".repeat(200),
        &"x".repeat(300),
    ] {
        let message = filter_for(bad_regex).unwrap_err().to_string();
        assert!(!message.contains('\n'), "{message}");
        assert!(message.contains('`'), "{message}");
    }
    let mut long_record = record(1, 1, 1);
    long_record.message = "a".repeat(10_000);
    assert!(
        !filter_for("(a*)*(a*)*b$")
            .unwrap()
            .matches_record(&long_record)
    );
}

#[test]
fn pages_of_several_nodes_merge_in_causal_order_without_gaps() {
    let all_records: Vec<LogRecord> = (1..=90)
        .map(|sequence_number| {
            record(
                sequence_number * 10,
                sequence_number % 3 + 1,
                sequence_number,
            )
        })
        .collect();
    let search_node =
        |node: u64, after: Option<LineKey>, before: Option<LineKey>, direction, limit: usize| {
            let is_in_range = |record: &&LogRecord| {
                record.node == NodeId(node)
                    && after.is_none_or(|after| record.key() > after)
                    && before.is_none_or(|before| record.key() < before)
            };
            let mut records: Vec<LogRecord> =
                all_records.iter().filter(is_in_range).cloned().collect();
            let has_more = records.len() > limit;
            if direction == Direction::Backward {
                records.reverse();
            }
            records.truncate(limit);
            let stopped_at = if has_more {
                records.last().map(|last_record| last_record.stamp)
            } else {
                None
            };
            NodeRecords {
                records,
                stopped_at,
            }
        };
    for (direction, limit) in [
        (Direction::Forward, 7),
        (Direction::Backward, 7),
        (Direction::Forward, 1000),
    ] {
        let mut collected_records = Vec::new();
        let mut cursor = None;
        loop {
            let (after, before) = match direction {
                Direction::Forward => (cursor, None),
                Direction::Backward => (None, cursor),
            };
            let node_pages = (1..=3)
                .map(|node| search_node(node, after, before, direction, 5.min(limit)))
                .collect();
            let page = merge::merge(node_pages, direction, limit);
            match direction {
                Direction::Forward => collected_records.extend(page.records),
                Direction::Backward => drop(collected_records.splice(0..0, page.records)),
            }
            cursor = page.next_cursor;
            if cursor.is_none() {
                break;
            }
        }
        assert_eq!(collected_records, all_records, "{direction:?} {limit}");
    }
}

//! Tests logs on a real disk: paging, size limits, torn and damaged lines, and missing indexes.

use std::fs;
use std::fs::OpenOptions;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use super::read::{LineFilter, MatchAll, Page, PageQuery, ReadFrom, Reader};
use super::{LineProperties, SizeLimits, Writer, read};
use ringfort_base::time;

const LIMITS: SizeLimits = SizeLimits {
    segment_bytes: 256 * 1024,
    total_bytes: 1024 * 1024,
};

/// Parses a test line, which has the form `TIMESTAMP LEVEL SEARCH_BITS TEXT`.
fn parse_line(line: &[u8]) -> Option<LineProperties> {
    let mut words = std::str::from_utf8(line).ok()?.splitn(4, ' ');
    let timestamp = words.next()?.parse().ok()?;
    let level = words.next()?.parse().ok()?;
    let search_bits = words.next()?.parse().ok()?;
    words.next().is_some().then_some(LineProperties {
        timestamp,
        level,
        search_bits,
    })
}

fn append(writer: &mut Writer, timestamp: u64, level: u8, search_bits: u128) -> u64 {
    let line = format!(
        "{timestamp} {level} {search_bits} {}",
        "x".repeat(usize::try_from(timestamp % 90).unwrap())
    );
    writer
        .append(
            &LineProperties {
                timestamp,
                level,
                search_bits,
            },
            line.as_bytes(),
        )
        .unwrap()
}

fn filled_log(dir: &Path, line_count: u64) -> Writer {
    let mut writer = Writer::open(dir, LIMITS, parse_line).unwrap();
    for timestamp in 1..=line_count {
        append(
            &mut writer,
            timestamp,
            if timestamp % 1000 == 0 { 0 } else { 2 },
            1 << (timestamp / 500 % 100),
        );
    }
    writer.flush().unwrap();
    writer
}

fn page_from(writer: &Writer, position: u64, query: &PageQuery) -> Page {
    let start = ReadFrom::From(position);
    writer.reader().read_page(start, query, &MatchAll).unwrap()
}

fn timestamps(page: &Page) -> Vec<u64> {
    page.lines
        .iter()
        .map(|line| line.properties.timestamp)
        .collect()
}

fn read_all_timestamps(reader: &Reader, query: &PageQuery, is_forward: bool) -> Vec<u64> {
    let mut all_timestamps = Vec::new();
    let mut start = if is_forward {
        ReadFrom::From(0)
    } else {
        ReadFrom::Before(u64::MAX)
    };
    loop {
        let page = reader.read_page(start, query, &MatchAll).unwrap();
        all_timestamps.extend(timestamps(&page));
        if page.is_last {
            return all_timestamps;
        }
        start = if is_forward {
            ReadFrom::From(page.next_position)
        } else {
            ReadFrom::Before(page.next_position)
        };
    }
}

#[test]
fn paging_in_either_direction_returns_each_line_once() {
    let dir = tempfile::tempdir().unwrap();
    let writer = filled_log(dir.path(), 5000);
    let query = PageQuery {
        lines_max: 37,
        ..PageQuery::default()
    };
    assert_eq!(
        read_all_timestamps(&writer.reader(), &query, true),
        (1..=5000).collect::<Vec<_>>()
    );
    assert_eq!(
        read_all_timestamps(&writer.reader(), &query, false),
        (1..=5000).rev().collect::<Vec<_>>()
    );
    let one_byte_query = PageQuery {
        bytes_max: 1,
        ..PageQuery::default()
    };
    assert_eq!(timestamps(&page_from(&writer, 0, &one_byte_query)), [1]);
    let tail = writer.reader().tail(2).unwrap();
    assert_eq!(
        tail.iter()
            .map(|line| line.properties.timestamp)
            .collect::<Vec<_>>(),
        [4999, 5000]
    );
}

#[test]
fn query_filters_by_time_level_and_search_bits() {
    let dir = tempfile::tempdir().unwrap();
    let reader = filled_log(dir.path(), 5000).reader();
    let time_range_query = PageQuery {
        since: 700,
        until: 720,
        ..PageQuery::default()
    };
    assert_eq!(
        read_all_timestamps(&reader, &time_range_query, true),
        (700..=720).collect::<Vec<_>>()
    );
    let errors_query = PageQuery {
        level_max: 0,
        ..PageQuery::default()
    };
    assert_eq!(
        read_all_timestamps(&reader, &errors_query, false),
        [5000, 4000, 3000, 2000, 1000]
    );
    let one_bit_query = PageQuery {
        search_bits: 1 << 3,
        ..PageQuery::default()
    };
    assert_eq!(
        read_all_timestamps(&reader, &one_bit_query, true),
        (1500..2000).collect::<Vec<_>>()
    );
    let two_bits_query = PageQuery {
        search_bits: (1 << 3) | (1 << 4),
        ..PageQuery::default()
    };
    assert_eq!(
        read_all_timestamps(&reader, &two_bits_query, true),
        Vec::<u64>::new()
    );
}

#[test]
fn a_full_log_drops_its_oldest_segment_and_reports_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = filled_log(dir.path(), 100);
    for timestamp in 101..60_000 {
        append(&mut writer, timestamp, 2, 0);
        if timestamp % 500 == 0 {
            assert!(writer.reader().total_bytes().unwrap() <= LIMITS.total_bytes);
        }
    }
    writer.flush().unwrap();
    let page = page_from(&writer, 0, &PageQuery::default());
    assert!(
        page.has_missed_lines,
        "{}",
        page.lines[0].properties.timestamp
    );
    assert!(
        page.lines[0].properties.timestamp > 100,
        "{}",
        page.lines[0].properties.timestamp
    );
    let remaining_timestamps = read_all_timestamps(&writer.reader(), &PageQuery::default(), true);
    assert_eq!(
        remaining_timestamps,
        (remaining_timestamps[0]..60_000).collect::<Vec<_>>()
    );
    assert!(writer.reader().total_bytes().unwrap() > LIMITS.total_bytes / 2);
}

#[test]
fn a_torn_last_line_is_truncated_and_appending_continues() {
    let dir = tempfile::tempdir().unwrap();
    let last_position = {
        let mut writer = filled_log(dir.path(), 10);
        append(&mut writer, 11, 2, 0)
    };
    let path = dir.path().join("00000000000000000000.log");
    OpenOptions::new()
        .append(true)
        .open(&path)
        .unwrap()
        .write_all(b"12 2 0 to")
        .unwrap();
    let read_timestamps = read_all_timestamps(
        &Reader::new(dir.path().to_owned(), parse_line),
        &PageQuery::default(),
        true,
    );
    assert_eq!(
        read_timestamps,
        (1..=11).collect::<Vec<_>>(),
        "who reads does not wait for a writer to cut it off"
    );
    let mut writer = Writer::open(dir.path(), LIMITS, parse_line).unwrap();
    assert!(append(&mut writer, 13, 2, 0) > last_position);
    writer.flush().unwrap();
    assert_eq!(
        read_all_timestamps(&writer.reader(), &PageQuery::default(), true).split_off(10),
        [11, 13]
    );
}

#[test]
fn damaged_lines_are_counted_and_skipped() {
    let dir = tempfile::tempdir().unwrap();
    drop(filled_log(dir.path(), 5000));
    let path = dir.path().join("00000000000000000000.log");
    let mut bytes = fs::read(&path).unwrap();
    // Zero a range that is longer than any valid line, and corrupt the first line's timestamp.
    bytes[70_000..170_000].fill(0);
    bytes[0] = b'?';
    fs::write(&path, &bytes).unwrap();
    for is_index_removed in [false, true] {
        if is_index_removed {
            fs::remove_file(dir.path().join("00000000000000000000.idx")).unwrap();
        }
        let writer = Writer::open(dir.path(), LIMITS, parse_line).unwrap();
        let unlimited_query = PageQuery {
            lines_max: usize::MAX,
            bytes_max: usize::MAX,
            ..PageQuery::default()
        };
        let page = page_from(&writer, 0, &unlimited_query);
        assert!(page.damaged_lines >= 2, "{}", page.damaged_lines);
        assert_eq!(
            (
                page.lines[0].properties.timestamp,
                page.lines.last().unwrap().properties.timestamp
            ),
            (2, 5000)
        );
    }
}

#[test]
fn missing_or_damaged_index_is_rebuilt() {
    let dir = tempfile::tempdir().unwrap();
    drop(filled_log(dir.path(), 12_000));
    let index_path = |segment_start: u64| dir.path().join(format!("{segment_start:020}.idx"));
    let segment_starts = read::segment_positions(dir.path()).unwrap();
    assert!(segment_starts.len() > 2, "{segment_starts:?}");
    let original_indexes: Vec<Vec<u8>> = segment_starts
        .iter()
        .map(|segment_start| fs::read(index_path(*segment_start)).unwrap())
        .collect();
    fs::remove_file(index_path(segment_starts[0])).unwrap();
    let mut bytes = fs::read(index_path(segment_starts[1])).unwrap();
    bytes[70] ^= 1;
    fs::write(index_path(segment_starts[1]), bytes).unwrap();
    let query = PageQuery {
        level_max: 0,
        ..PageQuery::default()
    };
    let error_timestamps: Vec<u64> = (1..=12).map(|n| n * 1000).collect();
    assert_eq!(
        read_all_timestamps(
            &Reader::new(dir.path().to_owned(), parse_line),
            &query,
            true
        ),
        error_timestamps
    );
    let reader = Writer::open(dir.path(), LIMITS, parse_line)
        .unwrap()
        .reader();
    for (segment_start, original_index) in segment_starts.iter().zip(original_indexes) {
        let rebuilt_index = fs::read(index_path(*segment_start)).unwrap();
        assert!(!rebuilt_index.is_empty(), "{segment_start}");
        assert!(
            rebuilt_index.len().abs_diff(original_index.len()) <= 64,
            "{segment_start}"
        );
    }
    assert_eq!(read_all_timestamps(&reader, &query, true), error_timestamps);
}

#[test]
fn empty_multiline_and_oversized_lines_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = filled_log(dir.path(), 1);
    let oversized_line = vec![b'x'; 40_000];
    for invalid_line in [b"".as_slice(), b"a\nb", &oversized_line] {
        assert!(
            writer
                .append(&LineProperties::default(), invalid_line)
                .is_err()
        );
    }
    assert_eq!(
        read_all_timestamps(&writer.reader(), &PageQuery::default(), true),
        [1]
    );
}

#[test]
fn reader_gets_each_line_once_while_the_writer_appends() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = filled_log(dir.path(), 0);
    let mut next_position = 0;
    let mut read_timestamps = Vec::new();
    for timestamp in 1..=3000 {
        append(&mut writer, timestamp, 2, 0);
        if timestamp % 7 == 0 {
            writer.flush().unwrap();
            let page = page_from(&writer, next_position, &PageQuery::default());
            assert!(page.is_last);
            read_timestamps.extend(timestamps(&page));
            next_position = page.next_position;
        }
    }
    assert_eq!(read_timestamps, (1..=2996).collect::<Vec<_>>());
}

#[test]
fn a_search_stops_at_its_deadline_and_can_be_resumed() {
    struct MatchNothing;
    impl LineFilter for MatchNothing {
        fn may_match_block(&self, _block: &[u8]) -> bool {
            true
        }
        fn matches_line(&self, _line: &[u8]) -> bool {
            false
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let reader = filled_log(dir.path(), 12_000).reader();
    let expired_query = PageQuery {
        deadline: Some(time::mono()),
        ..PageQuery::default()
    };
    let page = reader
        .read_page(ReadFrom::Before(u64::MAX), &expired_query, &MatchNothing)
        .unwrap();
    assert!(!page.is_last);
    assert!(page.lines.is_empty());
    let long_deadline_query = PageQuery {
        deadline: Some(time::mono() + Duration::from_secs(60)),
        ..PageQuery::default()
    };
    let page = reader
        .read_page(
            ReadFrom::Before(page.next_position),
            &long_deadline_query,
            &MatchNothing,
        )
        .unwrap();
    assert!(page.is_last, "{}", page.reached_timestamp);
    assert!(page.reached_timestamp == 1, "{}", page.reached_timestamp);
}

//! Reads the timeline, and writes log entries with a skewed clock.

use std::path::Path;

use ringfort::base::time::WallTime;
use ringfort::diagnostics::logs::indexed_properties;
use ringfort::observe::logline::LogRecord;
use ringfort::proto::diagnostics::stamp::Stamp;
use ringfort::store::log_file::{SizeLimits, Writer};
use serde_json::Value;

use crate::support::call;

/// The entries that a node tells of all.
pub async fn entries(client: &ringfort::cli::client::Client, query: &str) -> Option<Vec<Value>> {
    let reply = call(client, "GET", &format!("/v1/timeline?{query}"), &[], "").await;
    assert_eq!(reply.status, 200, "{reply:?}");
    Some(reply.json()["entries"].as_array()?.clone())
}

/// From an entry to its root: kinds, an alarm's by its code.
pub fn chain(entries: &[Value], from: &Value) -> Vec<String> {
    let mut at = Some(from);
    let mut kinds = Vec::new();
    while let Some(entry) = at {
        let name = entry["code"].as_str().or(entry["kind"].as_str()).unwrap();
        kinds.push(name.to_owned());
        at = entries.iter().find(|other| other["id"] == entry["cause"]);
        assert!(kinds.len() < 20, "a circle: {kinds:?}");
    }
    kinds
}

pub fn clock_ms(off_ms: i64) -> u64 {
    WallTime::now().as_millis().saturating_add_signed(off_ms)
}

/// Adds lines to a book of a stopped node, as a run whose clock was off by so much leaves them.
pub fn append(data: &Path, book: &str, off_ms: i64, message: &str, count: usize) {
    let bounds = SizeLimits {
        segment_bytes: 8 << 20,
        total_bytes: 192 << 20,
    };
    let mut book = Writer::open(
        &data.join("blackbox").join(book),
        bounds,
        indexed_properties,
    )
    .unwrap();
    let last = LogRecord::parse(&book.reader().tail(1).unwrap()[0].bytes).unwrap();
    let mut record = LogRecord {
        stamp: Stamp::start_of_ms(clock_ms(off_ms) + 1),
        message: message.to_owned(),
        ..last
    };
    for _ in 0..count {
        record = LogRecord {
            stamp: record.stamp.next(0),
            sequence_number: record.sequence_number + 1,
            ..record
        };
        let line = record.encode();
        book.append(&indexed_properties(&line).unwrap(), &line)
            .unwrap();
    }
    book.flush().unwrap();
}

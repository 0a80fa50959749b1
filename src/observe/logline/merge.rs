//! Merges the log lines that a search found on several nodes into one page. The lines are sorted by
//! their hybrid logical clock timestamps, which preserves causal order.
//!
//! A node may stop its search early, so the page covers only the time range that every node has
//! searched. Otherwise the cursor for the next page would skip the lines that were not searched.

use crate::logline::LogRecord;
use ringfort_base::sort;
use ringfort_proto::diagnostics::search::{Direction, LineKey};
use ringfort_proto::diagnostics::stamp::Stamp;

/// The records that one node found in its log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeRecords {
    pub records: Vec<LogRecord>,
    /// The timestamp at which the search stopped. `None` if the search was complete.
    pub stopped_at: Option<Stamp>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MergedPage {
    /// The records in chronological order, whatever the direction of the search.
    pub records: Vec<LogRecord>,
    /// The cursor for the next page; `None` at the end.
    pub next_cursor: Option<LineKey>,
}

pub fn merge(node_results: Vec<NodeRecords>, direction: Direction, lines_max: usize) -> MergedPage {
    // The page is complete only up to the point that all nodes have searched.
    let stop_timestamps = node_results.iter().filter_map(|result| result.stopped_at);
    let searched_until = match direction {
        Direction::Forward => stop_timestamps.min(),
        Direction::Backward => stop_timestamps.max(),
    };

    let mut records: Vec<LogRecord> = node_results
        .into_iter()
        .flat_map(|result| result.records)
        .collect();
    sort::by_key(&mut records, LogRecord::key);
    records.dedup_by_key(|record| record.key());

    let mut next_cursor = None;
    if let Some(searched_until) = searched_until {
        match direction {
            Direction::Forward => records.retain(|record| record.stamp <= searched_until),
            Direction::Backward => records.retain(|record| record.stamp >= searched_until),
        }
        next_cursor = Some(match direction {
            Direction::Forward => LineKey {
                stamp: searched_until,
                node: ringfort_base::id::NodeId(u64::MAX),
                sequence_number: u64::MAX,
            },
            Direction::Backward => LineKey::first_at(searched_until),
        });
    }

    if records.len() > lines_max {
        let excess_count = records.len() - lines_max;
        match direction {
            Direction::Forward => records.truncate(lines_max),
            Direction::Backward => drop(records.drain(..excess_count)),
        }
        next_cursor = match direction {
            Direction::Forward => records.last().map(LogRecord::key),
            Direction::Backward => records.first().map(LogRecord::key),
        };
    }

    MergedPage {
        records,
        next_cursor,
    }
}

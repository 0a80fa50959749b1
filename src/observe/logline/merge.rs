//! Merges the log lines of several nodes into one page in causal order. A node that stopped its
//! search early reports how far it got. The page ends there, so continuing from the cursor skips
//! nothing.

use crate::logline::LogRecord;
use ringfort_base::sort;
use ringfort_proto::diagnostics::search::{Direction, Key};
use ringfort_proto::diagnostics::stamp::Stamp;

/// The records that the search of one node has found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeRecords {
    pub records: Vec<LogRecord>,
    /// How far the search got, if it ended early.
    pub reached: Option<Stamp>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Merged {
    /// The records, the earliest first in either direction.
    pub records: Vec<LogRecord>,
    /// The cursor for the next page; `None` at the end.
    pub next: Option<Key>,
}

pub fn merge(parts: Vec<NodeRecords>, direction: Direction, lines_max: usize) -> Merged {
    // The page is complete only up to the point that all nodes have searched.
    let stops = parts.iter().filter_map(|part| part.reached);
    let horizon = match direction {
        Direction::Forward => stops.min(),
        Direction::Backward => stops.max(),
    };

    let mut records: Vec<LogRecord> = parts.into_iter().flat_map(|part| part.records).collect();
    sort::by_key(&mut records, LogRecord::key);
    records.dedup_by_key(|record| record.key());

    let mut next = None;
    if let Some(horizon) = horizon {
        match direction {
            Direction::Forward => records.retain(|record| record.stamp <= horizon),
            Direction::Backward => records.retain(|record| record.stamp >= horizon),
        }
        next = Some(match direction {
            Direction::Forward => Key {
                stamp: horizon,
                node: ringfort_base::id::NodeId(u64::MAX),
                n: u64::MAX,
            },
            Direction::Backward => Key::at(horizon),
        });
    }

    if records.len() > lines_max {
        let excess = records.len() - lines_max;
        match direction {
            Direction::Forward => records.truncate(lines_max),
            Direction::Backward => drop(records.drain(..excess)),
        }
        next = match direction {
            Direction::Forward => records.last().map(LogRecord::key),
            Direction::Backward => records.first().map(LogRecord::key),
        };
    }

    Merged { records, next }
}

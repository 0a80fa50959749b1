//! The id of a sink (a receiver of a bucket's changes). Change log entries store this id, and so do
//! the Paxos operations that move the changes of strong (linearizable) keys to that log.

use serde::{Deserialize, Serialize};

/// Identifies a pair of a sink and one of its buckets. Ids rise and are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SinkId(pub u32);

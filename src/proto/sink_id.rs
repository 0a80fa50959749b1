//! The id of a sink (a receiver of a bucket's changes). Change log entries and the outboxes of
//! strong keys both store it.

use serde::{Deserialize, Serialize};

/// Identifies a pair of a sink and one of its buckets. Ids rise and are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SinkId(pub u32);

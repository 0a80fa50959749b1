//! The id of a sink: an external receiver of a bucket's changes. Both the change log and Paxos
//! operations store this id.

use serde::{Deserialize, Serialize};

/// Identifies one sink's subscription to one bucket. Ids increase and are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SinkId(pub u32);

//! Identifies a sink's subscription to a bucket. A sink is an external receiver of the bucket's
//! changes. Both the change log and Paxos operations store this id.

use serde::{Deserialize, Serialize};

/// Identifies one sink's subscription to one bucket. Ids increase and are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SinkId(pub u32);

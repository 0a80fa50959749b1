//! The id of a sink, which both log entries and the outboxes of strong keys store.

use serde::{Deserialize, Serialize};

/// Identifies one bucket of one sink. Ids rise and are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SinkId(pub u32);

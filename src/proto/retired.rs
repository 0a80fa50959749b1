//! The placeholder for a variant of a message that is no longer in use.

use serde::{Deserialize, Serialize};

/// The payload of an enum variant that is no longer sent. The variant must stay, because variants
/// are numbered by position. Decoding it always fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Retired {}

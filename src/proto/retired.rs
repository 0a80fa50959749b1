//! The placeholder for a variant of a message that is no longer in use.

use serde::{Deserialize, Serialize};

/// Fills a variant that is no longer sent, because variants are numbered by position. It never
/// decodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Retired {}

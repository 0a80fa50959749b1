//! A placeholder for obsolete message variants.

use serde::{Deserialize, Serialize};

/// The payload of an enum variant that is no longer sent. The variant must stay, so that later
/// variants keep their index in the wire format. Decoding such a variant always fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Retired {}

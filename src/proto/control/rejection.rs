//! Builds the refusal that most commands use: a reason for programs, and a sentence for people.

use serde::{Deserialize, Serialize};

use super::Refused;

/// What the caller can do next. Sent between nodes: variants are appended, never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    Invalid,
    NotFound,
    /// The request conflicts with the current state.
    Conflict,
    Full,
    /// `If-Match` names another version.
    VersionChanged,
    /// The request needs `If-Match`.
    VersionNeeded,
}

impl Reason {
    pub fn because(self, text: impl Into<String>) -> Refused {
        Refused::Rejected {
            reason: self,
            text: text.into(),
            field: None,
        }
    }
}

/// The refusal of one field of a request.
pub fn invalid_field(field: &str, why: impl std::fmt::Display) -> Refused {
    Refused::Rejected {
        reason: Reason::Invalid,
        text: format!("{field}: {why}"),
        field: Some(field.into()),
    }
}

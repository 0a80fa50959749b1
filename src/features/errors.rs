//! Builds the errors that several features return.

use std::fmt::Display;

use ringfort_proto::refusal::invalid_field;
use ringfort_runtime::error::NodeError;

pub(crate) fn invalid_field_error(field: &str, reason: impl Display) -> NodeError {
    invalid_field(field, reason).into()
}

pub(crate) fn out_of_range(field: &'static str, reason: impl Display) -> NodeError {
    let reason = reason.to_string();
    NodeError::OutOfRange { field, reason }
}

pub(crate) fn corrupt_error(detail: impl Display) -> NodeError {
    let detail = detail.to_string();
    NodeError::Corrupt { detail }
}

//! Describes a route's responses for the OpenAPI document. There is one constructor for each kind
//! of body.

use schemars::JsonSchema;

use super::{Content, ResponseSpec, schema};

pub(crate) const BODY_TIMEOUT: ResponseSpec = problem(408, "Reading the request body timed out");
pub(crate) const OUTCOME_UNKNOWN: ResponseSpec =
    problem(504, "Whether the request took effect is unknown");

pub(crate) const fn json<T: JsonSchema>(status: u16, description: &'static str) -> ResponseSpec {
    (status, description, Content::Json(schema::<T>()))
}

/// A response whose body is the value of a key, which may have any media type.
pub(crate) const fn stored_value(status: u16, description: &'static str) -> ResponseSpec {
    (status, description, Content::StoredValue)
}

pub(crate) const fn empty(status: u16, description: &'static str) -> ResponseSpec {
    (status, description, Content::Empty)
}

/// An error response, whose body is a problem document (RFC 9457).
pub(crate) const fn problem(status: u16, description: &'static str) -> ResponseSpec {
    (status, description, Content::Problem)
}

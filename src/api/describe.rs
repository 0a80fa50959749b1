//! Builds a route's description for the OpenAPI document, and provides the descriptions that many
//! routes share.

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Value, json};

use crate::parameter::Parameter;
use ringfort_base::limits::VALUE_BYTES_MAX;

pub(crate) mod response;

pub(crate) type SchemaFn = fn(&mut SchemaGenerator) -> Schema;

pub(crate) const ANY_SCHEMA: SchemaFn = |_| json_schema!({});
pub(crate) const TEXT_SCHEMA: SchemaFn = |_| json_schema!({ "type": "string" });
pub(crate) const BYTES_SCHEMA: SchemaFn =
    |_| json_schema!({ "type": "string", "format": "binary" });

/// The kind of body that a response has.
#[derive(Clone, Copy)]
pub enum Content {
    Empty,
    /// The body is a JSON error document in the "problem details" format (RFC 9457).
    Problem,
    /// The body is JSON with this schema.
    Json(SchemaFn),
    Text,
    Pem,
    ServerSentEvents,
    /// The body is JSON, or server-sent events if the request has `follow=true`.
    JsonOrEvents(SchemaFn),
    /// The body is NDJSON or CSV.
    Rows,
    File,
    /// The body is a stored value, with the content type that its writer specified.
    StoredValue,
}

pub(crate) const fn schema<T: JsonSchema>() -> SchemaFn {
    SchemaGenerator::subschema_for::<T>
}

/// One documented response: its status code, description and kind of body.
pub type ResponseSpec = (u16, &'static str, Content);

/// One route's OpenAPI operation. [`crate::openapi`] derives the remaining parts of the operation
/// from the route's path and required permission.
#[derive(Default)]
pub(crate) struct OperationSpec {
    pub parameters: Vec<Parameter>,
    /// The accepted request body formats, each as `(media type, schema, example)`.
    pub bodies: Vec<(&'static str, SchemaFn, Value)>,
    pub is_body_optional: bool,
    /// If two responses have the same status code, the later one is used.
    pub responses: Vec<ResponseSpec>,
}

impl OperationSpec {
    pub(crate) fn with_parameters(mut self, parameters: &[Parameter]) -> Self {
        self.parameters.extend(parameters);
        self
    }

    pub(crate) fn with_responses(mut self, responses: &[ResponseSpec]) -> Self {
        self.responses.extend(responses);
        self
    }

    pub(crate) fn without_statuses(mut self, statuses: &[u16]) -> Self {
        self.responses
            .retain(|(status, ..)| !statuses.contains(status));
        self
    }

    pub(crate) fn body(
        mut self,
        media_type: &'static str,
        schema: SchemaFn,
        example: Value,
    ) -> Self {
        self.bodies.push((media_type, schema, example));
        self
    }

    /// Declares a JSON request body, and adds the error responses for a body that cannot be read or
    /// parsed.
    pub(crate) fn json_body<T: JsonSchema>(mut self, example: Value) -> Self {
        let error_responses = [
            response::problem(400, "The body is not valid JSON"),
            response::BODY_TIMEOUT,
            response::problem(413, "The document is larger than 64 KiB"),
            response::problem(422, "A field is unknown or has the wrong type"),
        ];
        self.responses.splice(..0, error_responses);
        self.body("application/json", schema::<T>(), example)
    }

    /// Declares an optional binary request body. Its size limit is that of a stored value,
    /// [`VALUE_BYTES_MAX`].
    pub(crate) fn value_body(self) -> Self {
        let schema: SchemaFn = |_| json_schema!({ "type": "string", "format": "binary", "maxLength": VALUE_BYTES_MAX });
        self.body("application/octet-stream", schema, json!("hello"))
            .optional_body()
    }

    /// Marks the request body as optional.
    pub(crate) fn optional_body(self) -> Self {
        Self {
            is_body_optional: true,
            ..self
        }
    }
}

pub(crate) fn from_responses(responses: &[ResponseSpec]) -> OperationSpec {
    OperationSpec::default().with_responses(responses)
}

/// Describes a route that responds with 200 and a JSON `T`.
pub(crate) fn ok<T: JsonSchema>(description: &'static str) -> OperationSpec {
    from_responses(&[response::json::<T>(200, description)])
}

/// Describes the errors that all mutating routes share: 504 if it is unknown whether the change
/// took effect, and 507 if the disk is full.
pub(crate) fn mutation() -> OperationSpec {
    from_responses(&[
        response::problem(504, "Whether the change took effect is unknown"),
        response::problem(507, "The disk is full; nothing was changed"),
    ])
}

/// Describes the errors of a route that changes a named resource, such as a bucket or a user.
pub(crate) fn resource_mutation() -> OperationSpec {
    mutation().with_responses(&[
        response::problem(400, "The body is not JSON, or the name is invalid"),
        response::problem(404, "The resource was removed concurrently"),
        response::BODY_TIMEOUT,
        response::problem(
            409,
            "The request conflicts with the current state, or a limit is reached",
        ),
        response::problem(422, "A field or the name is unknown or out of range"),
        response::problem(500, "Internal error"),
    ])
}

/// Describes a route that creates or updates a resource. `Request` is the type of its JSON request
/// body, and `Resource` is the type of its response body.
pub(crate) fn create_or_update<Request: JsonSchema, Resource: JsonSchema>(
    example: Value,
) -> OperationSpec {
    resource_mutation()
        .with_responses(&[
            response::json::<Resource>(200, "Updated, or already up to date"),
            response::json::<Resource>(201, "Created"),
        ])
        .json_body::<Request>(example)
}

/// Describes a route that deletes a named resource.
pub(crate) fn removal() -> OperationSpec {
    mutation().with_responses(&[
        response::empty(204, "Removed"),
        response::problem(400, "The name is invalid"),
        response::problem(404, "The resource does not exist"),
        response::problem(409, "The resource is still needed"),
        response::problem(422, "The name is invalid"),
    ])
}

/// Describes a route that changes the cluster's membership or partition ownership.
pub(crate) fn topology_change<Response: JsonSchema>(
    success_status: u16,
    success_description: &'static str,
) -> OperationSpec {
    mutation().with_responses(&[
        response::json::<Response>(success_status, success_description),
        response::problem(400, "The body is not JSON, or the name is invalid"),
        response::problem(404, "There is no such node"),
        response::problem(
            409,
            "Acknowledged writes would be lost, too few voters would remain, or the cluster's state conflicts",
        ),
    ])
}

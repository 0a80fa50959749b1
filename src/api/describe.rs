//! The parts of a route's description in the OpenAPI document, and the descriptions that many routes share.

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Value, json};

use crate::parameter::Parameter;
use ringfort_base::limits::VALUE_BYTES_MAX;

pub(crate) type SchemaOf = fn(&mut SchemaGenerator) -> Schema;

pub(crate) const ANY: SchemaOf = |_| json_schema!({});
pub(crate) const TEXT: SchemaOf = |_| json_schema!({ "type": "string" });
pub(crate) const BYTES: SchemaOf = |_| json_schema!({ "type": "string", "format": "binary" });

/// The kind of body that a response has.
#[derive(Clone, Copy)]
pub enum Content {
    Nothing,
    Problem,
    /// JSON with this schema.
    Json(SchemaOf),
    Text,
    Pem,
    Events,
    /// JSON, or server-sent events if the request has `follow=true`.
    JsonOrEvents(SchemaOf),
    /// NDJSON or CSV.
    Rows,
    File,
    /// A stored value, with the content type that it was written with.
    Stored,
}

pub(crate) const fn schema<T: JsonSchema>() -> SchemaOf {
    SchemaGenerator::subschema_for::<T>
}

impl Content {
    pub(crate) const fn json<T: JsonSchema>() -> Self {
        Self::Json(schema::<T>())
    }
}

/// One documented response: its status code, description and kind of body.
pub type Answer = (u16, &'static str, Content);

const TOO_SLOW: Answer = (408, "Reading the request body timed out", Content::Problem);

/// An OpenAPI operation, except for the parts that [`crate::openapi`] derives from the route's path and required scope.
#[derive(Default)]
pub(crate) struct Described {
    pub parameters: Vec<Parameter>,
    /// Media type, schema and example of each form of the request's body.
    pub bodies: Vec<(&'static str, SchemaOf, Value)>,
    pub is_body_optional: bool,
    /// If two responses have the same status code, the later one wins.
    pub responses: Vec<Answer>,
}

impl Described {
    pub(crate) fn taking(mut self, parameters: &[Parameter]) -> Self {
        self.parameters.extend(parameters);
        self
    }

    pub(crate) fn with(mut self, responses: &[Answer]) -> Self {
        self.responses.extend(responses);
        self
    }

    pub(crate) fn without(mut self, statuses: &[u16]) -> Self {
        self.responses.retain(|(status, ..)| !statuses.contains(status));
        self
    }

    pub(crate) fn body(mut self, media: &'static str, schema: SchemaOf, example: Value) -> Self {
        self.bodies.push((media, schema, example));
        self
    }

    /// Declares a JSON request body, and adds the error responses for a body that cannot be read or parsed.
    pub(crate) fn document<T: JsonSchema>(mut self, example: Value) -> Self {
        let refusals = [
            (400, "The body is not valid JSON", Content::Problem),
            TOO_SLOW,
            (413, "The document is larger than 64 KiB", Content::Problem),
            (422, "A field is unknown or has the wrong type", Content::Problem),
        ];
        self.responses.splice(..0, refusals);
        self.body("application/json", schema::<T>(), example)
    }

    /// Declares a request body that is stored as a value.
    pub(crate) fn value(self) -> Self {
        let value: SchemaOf = |_| json_schema!({ "type": "string", "format": "binary", "maxLength": VALUE_BYTES_MAX });
        self.body("application/octet-stream", value, json!("hello")).optional()
    }

    /// Marks the request body as optional.
    pub(crate) fn optional(self) -> Self {
        Self { is_body_optional: true, ..self }
    }
}

pub(crate) fn plain(responses: &[Answer]) -> Described {
    Described::default().with(responses)
}

/// Describes a route that responds with 200 and a JSON `T`.
pub(crate) fn ok<T: JsonSchema>(meaning: &'static str) -> Described {
    plain(&[(200, meaning, Content::json::<T>())])
}

/// The error responses that routes which write have in common: an unknown outcome and a full disk.
pub(crate) fn change() -> Described {
    plain(&[
        (504, "Whether the change took effect is unknown", Content::Problem),
        (507, "The disk is full; nothing was changed", Content::Problem),
    ])
}

/// The error responses of a route that changes a named resource, such as a bucket or a user.
pub(crate) fn named_change() -> Described {
    change().with(&[
        (400, "The body is not JSON, or the name is invalid", Content::Problem),
        (404, "The resource was removed concurrently", Content::Problem),
        TOO_SLOW,
        (409, "The request conflicts with the current state, or a limit is reached", Content::Problem),
        (422, "A field or the name is unknown or out of range", Content::Problem),
        (500, "Internal error", Content::Problem),
    ])
}

/// Describes a route that creates or updates a resource from a JSON `Request`, and responds with its `View`.
pub(crate) fn made<Request: JsonSchema, View: JsonSchema>(example: Value) -> Described {
    let view = Content::json::<View>();
    named_change()
        .with(&[(200, "Updated, or already up to date", view), (201, "Created", view)])
        .document::<Request>(example)
}

/// The responses of a route that deletes a named resource.
pub(crate) fn removed() -> Described {
    change().with(&[
        (204, "Removed", Content::Nothing),
        (400, "The name is invalid", Content::Problem),
        (404, "The resource does not exist", Content::Problem),
        (409, "The resource is still needed", Content::Problem),
        (422, "The name is invalid", Content::Problem),
    ])
}

/// The responses of a route that changes the cluster's membership or partition ownership. `status` and `done` describe
/// the success response.
pub(crate) fn ordered<View: JsonSchema>(status: u16, done: &'static str) -> Described {
    change().with(&[
        (status, done, Content::json::<View>()),
        (400, "The body is not JSON, or the name is invalid", Content::Problem),
        (404, "There is no such node", Content::Problem),
        (
            409,
            "Acknowledged writes would be lost, too few voters would remain, or the cluster's state conflicts",
            Content::Problem,
        ),
    ])
}

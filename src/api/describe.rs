//! The parts of a route's description in the OpenAPI document, and the descriptions that many routes share.

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Value, json};

use crate::parameter::Parameter;
use ringfort_base::limits::VALUE_BYTES_MAX;

pub(crate) type SchemaOf = fn(&mut SchemaGenerator) -> Schema;

pub(crate) const ANY: SchemaOf = |_| json_schema!({});
pub(crate) const TEXT: SchemaOf = |_| json_schema!({ "type": "string" });
pub(crate) const BYTES: SchemaOf = |_| json_schema!({ "type": "string", "format": "binary" });

/// What an answer carries.
#[derive(Clone, Copy)]
pub enum Content {
    Nothing,
    Problem,
    /// A document of this schema.
    Json(SchemaOf),
    Text,
    Pem,
    Events,
    /// A document, or events with `follow=true`.
    JsonOrEvents(SchemaOf),
    /// NDJSON or CSV.
    Rows,
    File,
    /// A value under the type that it was stored with.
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

/// Status, meaning, content.
pub type Answer = (u16, &'static str, Content);

const TOO_SLOW: Answer = (408, "The body came too slowly", Content::Problem);

/// An operation, without what its need and path say already.
#[derive(Default)]
pub(crate) struct Described {
    pub parameters: Vec<Parameter>,
    /// Media type, schema and example of each form of the request's body.
    pub bodies: Vec<(&'static str, SchemaOf, Value)>,
    pub is_body_optional: bool,
    /// Of two with one status, the later counts.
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

    /// The body is a JSON document. This also adds the refusals of one that cannot be read.
    pub(crate) fn document<T: JsonSchema>(mut self, example: Value) -> Self {
        let refusals = [
            (400, "Not JSON", Content::Problem),
            TOO_SLOW,
            (413, "The document is larger than 64 KiB", Content::Problem),
            (422, "A field is unknown or of a wrong type", Content::Problem),
        ];
        self.responses.splice(..0, refusals);
        self.body("application/json", schema::<T>(), example)
    }

    /// The body is a value to store.
    pub(crate) fn value(self) -> Self {
        let value: SchemaOf = |_| json_schema!({ "type": "string", "format": "binary", "maxLength": VALUE_BYTES_MAX });
        self.body("application/octet-stream", value, json!("hello")).optional()
    }

    /// The body may be missing.
    pub(crate) fn optional(self) -> Self {
        Self { is_body_optional: true, ..self }
    }
}

pub(crate) fn plain(responses: &[Answer]) -> Described {
    Described::default().with(responses)
}

pub(crate) fn ok<T: JsonSchema>(meaning: &'static str) -> Described {
    plain(&[(200, meaning, Content::json::<T>())])
}

/// Any change of the control state.
pub(crate) fn change() -> Described {
    plain(&[
        (504, "Whether the change took effect is unknown", Content::Problem),
        (507, "The disk is full; nothing was changed", Content::Problem),
    ])
}

/// A change of something that has a name.
pub(crate) fn named_change() -> Described {
    change().with(&[
        (400, "The body is not JSON, or the name is invalid", Content::Problem),
        (404, "It was removed at the same moment", Content::Problem),
        TOO_SLOW,
        (409, "It collides with what is there, or a limit is reached", Content::Problem),
        (422, "A field or the name is unknown or out of range", Content::Problem),
        (500, "The node failed", Content::Problem),
    ])
}

pub(crate) fn made<Request: JsonSchema, View: JsonSchema>(example: Value) -> Described {
    let view = Content::json::<View>();
    named_change()
        .with(&[(200, "Changed, or the same already", view), (201, "Created", view)])
        .document::<Request>(example)
}

pub(crate) fn removed() -> Described {
    change().with(&[
        (204, "Removed", Content::Nothing),
        (400, "The name is invalid", Content::Problem),
        (404, "There is no such thing", Content::Problem),
        (409, "It is needed", Content::Problem),
        (422, "The name is invalid", Content::Problem),
    ])
}

/// An order about nodes or the layout.
pub(crate) fn ordered<View: JsonSchema>(status: u16, done: &'static str) -> Described {
    change().with(&[
        (status, done, Content::json::<View>()),
        (400, "The body is not JSON, or the name is invalid", Content::Problem),
        (404, "There is no such node", Content::Problem),
        (409, "Confirmed writes would be lost, too few voters would be left, or the state differs", Content::Problem),
    ])
}

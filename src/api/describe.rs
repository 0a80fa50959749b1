//! The parts of a route's description in the OpenAPI document, and the descriptions that many routes share.

use serde_json::{Value, json};

use crate::schema;

/// What an answer carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    Nothing,
    Problem,
    /// A document of this schema.
    Json(&'static str),
    Text,
    Pem,
    Events,
    /// A document, or events with `follow=true`.
    JsonOrEvents(&'static str),
    /// NDJSON or CSV.
    Rows,
    File,
    /// A value under the type that it was stored with.
    Stored,
}

/// Status, meaning, content.
pub type Answer = (u16, &'static str, Content);

/// An operation, without what its need and path say already.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Described {
    pub parameters: Vec<Value>,
    pub body: Option<Value>,
    pub responses: Vec<Answer>,
}

pub(crate) fn plain(responses: Vec<Answer>) -> Described {
    Described { responses, ..Described::default() }
}

fn parameter(place: &str, name: &str, text: &str, schema: Value, example: Value) -> Value {
    json!({ "name": name, "in": place, "required": false, "description": text, "schema": schema, "example": example })
}

pub(crate) fn query(name: &str, text: &str, schema: Value, example: impl Into<Value>) -> Value {
    parameter("query", name, text, schema, example.into())
}

pub(crate) fn header(name: &str, text: &str, schema: Value, example: &str) -> Value {
    parameter("header", name, text, schema, example.into())
}

pub(crate) fn text(max: usize) -> Value {
    json!({ "type": "string", "maxLength": max })
}

pub(crate) fn body(required: bool, contents: &[(&str, Value, Value)]) -> Option<Value> {
    let content = |(media, schema, example): &(&str, Value, Value)| {
        ((*media).to_owned(), json!({ "schema": schema, "example": example }))
    };
    let content: serde_json::Map<_, _> = contents.iter().map(content).collect();
    Some(json!({ "required": required, "content": content }))
}

pub(crate) fn made(request: &'static str, view: &'static str, example: Value) -> Described {
    let responses = vec![
        (200, "Changed, or the same already", Content::Json(view)),
        (201, "Made", Content::Json(view)),
        (400, "Not JSON, or the name is not one", Content::Problem),
        (404, "It was removed at the same moment", Content::Problem),
        (408, "The body came too slowly", Content::Problem),
        (409, "It collides with what is there, or there are as many as may be", Content::Problem),
        (413, "The document is larger than 64 KiB", Content::Problem),
        (422, "A field or the name is unknown or out of range", Content::Problem),
        (500, "The node failed", Content::Problem),
        (504, "Whether the change took effect is unknown", Content::Problem),
        (507, "The disk is full; nothing was changed", Content::Problem),
    ];
    // A bucket's document may be absent: everything as it is by default.
    let required = request != "BucketWish";
    let body = body(required, &[("application/json", schema::reference(request), example)]);
    Described { parameters: Vec::new(), body, responses }
}

pub(crate) fn removed() -> Described {
    plain(vec![
        (204, "Removed", Content::Nothing),
        (400, "The name is not one", Content::Problem),
        (404, "There is no such thing", Content::Problem),
        (409, "It is needed", Content::Problem),
        (422, "The name is not one", Content::Problem),
        (504, "Whether the change took effect is unknown", Content::Problem),
        (507, "The disk is full; nothing was changed", Content::Problem),
    ])
}

/// An order about nodes or layout.
pub(crate) fn ordered(status: u16, done: &'static str, view: &'static str, body: Option<Value>) -> Described {
    let responses = vec![
        (status, done, Content::Json(view)),
        (400, "Not JSON, or the name is not one", Content::Problem),
        (404, "There is no such node", Content::Problem),
        (408, "The body came too slowly", Content::Problem),
        (
            409,
            "Acked writes would be lost, too few voters would be left, or it does not fit what is there now; nothing was \
             changed",
            Content::Problem,
        ),
        (413, "The document is larger than 64 KiB", Content::Problem),
        (422, "A field is unknown or of a wrong type", Content::Problem),
        (504, "Whether the change took effect is unknown", Content::Problem),
        (507, "The disk is full; nothing was changed", Content::Problem),
    ];
    Described { parameters: Vec::new(), body, responses }
}

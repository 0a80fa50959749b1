//! Builds the OpenAPI 3.1 document from the routes. What holds for all routes of a [`Need`] is added here.

use serde_json::{Map, Value, json};

use crate::describe::{Content, Described};
use crate::endpoint::{Endpoint, Routes, is_empty_key};
use crate::schema;
use ringfort_base::release;
use ringfort_http::reach::Touches;
use ringfort_http::route::Route;
use ringfort_proto::access::scope;
use ringfort_proto::access::scope::Need;

/// Every refusal has this form.
const SCHEMAS: &str = r#"
Problem = { type: problem_type, title: text, status: refusal, code: problem_code, detail: text, request_id: digest,
    outcome?: "failed" | "unknown", .. }
"#;

/// The whole document.
pub(crate) fn build(files: &[&Routes]) -> Value {
    let mut paths = Map::new();
    let endpoints = files.iter().flat_map(|file| file.endpoints);
    for Endpoint { route, describe, .. } in endpoints.filter(|endpoint| !is_empty_key(endpoint.route.path)) {
        let path = route.path.replace("{*", "{");
        let entry = paths.entry(path.clone()).or_insert_with(|| json!({}));
        if let Value::Object(methods) = entry {
            methods.insert(route.method.to_ascii_lowercase(), operation(route, &path, describe()));
        }
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Ringfort",
            "version": release::own(),
            "description": "A store for devices. An answer to a write comes when it is on disk. A refusal is a problem document (RFC 9457) with a stable code and says whether anything was changed.",
            "license": { "name": "Apache-2.0 OR MIT" },
        },
        "servers": [{ "url": "/" }],
        "paths": paths,
        "components": { "securitySchemes": schema::security(), "schemas": schema::all(files.iter().map(|file| file.schemas).chain([SCHEMAS])) },
    })
}

fn operation(route: &Route, path: &str, described: Described) -> Value {
    let mut parameters: Vec<Value> = path
        .split('/')
        .filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'))
        .map(|name| schema::path_parameter(route.path, name))
        .collect();
    parameters.extend(described.parameters);
    let mut responses = Map::new();
    if parameters.iter().any(|parameter| parameter.get("in").is_some_and(|place| place == "query")) {
        responses.insert("400".to_owned(), response("A parameter is unknown, wrong or given twice", Content::Problem));
    }
    // What an operation says itself of a status counts.
    for (status, text, content) in refusals(route.need).into_iter().chain(described.responses) {
        responses.insert(status.to_string(), response(text, content));
    }
    let mut operation = json!({
        "operationId": operation_id(route.method, path),
        "summary": route.summary,
        "description": format!("Needs: {}.{}", need_in_words(route.need), limits_in_words(route)),
        "parameters": parameters,
        "security": security(route.need),
        "responses": responses,
    });
    if let (Some(body), Value::Object(operation)) = (described.body, &mut operation) {
        operation.insert("requestBody".to_owned(), body);
    }
    operation
}

/// `put_v1_kv_bucket_key`.
fn operation_id(method: &str, path: &str) -> String {
    let words = path.split(['/', '{', '}', '.']).filter(|word| !word.is_empty());
    words.fold(method.to_ascii_lowercase(), |id, word| id + "_" + word)
}

fn response(text: &str, content: Content) -> Value {
    let content = match content {
        Content::Nothing => return json!({ "description": text }),
        Content::Problem => json!({ "application/problem+json": { "schema": schema::reference("Problem") } }),
        Content::Json(schema) => json!({ "application/json": { "schema": schema::reference(schema) } }),
        Content::Pem => json!({ "application/x-pem-file": { "schema": { "type": "string" } } }),
        Content::Text => json!({ "text/plain": { "schema": { "type": "string" } } }),
        Content::Events => json!({ "text/event-stream": { "schema": event() } }),
        Content::JsonOrEvents(schema) => json!({
            "application/json": { "schema": schema::reference(schema) },
            "text/event-stream": { "schema": event() },
        }),
        Content::Rows => json!({
            "application/x-ndjson": { "schema": { "type": "string" } },
            "text/csv": { "schema": { "type": "string" } },
        }),
        Content::File => json!({ "application/gzip": { "schema": { "type": "string", "format": "binary" } } }),
        Content::Stored => json!({ "*/*": { "schema": {} } }),
    };
    json!({ "description": text, "content": content })
}

/// The schema of one event, by the names of its fields; later versions of the specification call it `itemSchema`.
fn event() -> Value {
    json!({
        "type": "object",
        "properties": { "id": { "type": "string" }, "event": { "type": "string" }, "data": { "type": "string" } },
        "required": ["event", "data"],
    })
}

/// What any route of this need may be refused with.
fn refusals(need: Need) -> Vec<(u16, &'static str, Content)> {
    let mut refusals = vec![
        (421, "Over plain HTTP: the host that is named is not this node; nothing was done", Content::Problem),
        (
            431,
            "The head is larger than 16 KiB or has more than 100 fields; over HTTP/2 without a body",
            Content::Problem,
        ),
    ];
    if need != Need::Nothing {
        refusals.push((401, "A token is needed, or this one is not valid", Content::Problem));
        refusals.push((429, "This device of a fleet sends too many requests", Content::Problem));
        refusals.push((403, "The token's scopes are not enough, or it is limited to other data", Content::Problem));
        let unavailable = if matches!(need, Need::Operate | Need::Admin) {
            "Too much is under way, the node is stopping, or it has no contact with the control group and cannot tell \
             whether the caller still may (`no_contact`); nothing was changed"
        } else {
            "Too much is under way, or the node is stopping; nothing was changed"
        };
        refusals.push((503, unavailable, Content::Problem));
    }
    refusals
}

/// A metrics route is open on loopback, and takes a token elsewhere.
fn security(need: Need) -> Value {
    if need == Need::Nothing {
        json!([])
    } else if need == Need::SignedIn {
        json!([{ "session": [] }])
    } else if need == Need::Metrics {
        json!([{}, { "bearer": [] }])
    } else {
        json!([{ "bearer": [] }])
    }
}

/// Whether a token that is limited to a part of the data is let in.
fn limits_in_words(route: &Route) -> &'static str {
    match route.touches {
        _ if route.need == Need::Nothing => "",
        Touches::Everything => " Closed to tokens that are limited to a part of the data.",
        Touches::Bucket => " A token that is limited to a part of the data needs the whole bucket.",
        Touches::Keys => " A token that is limited to a part of the data has to give a `prefix` within it.",
        Touches::Document => " A token that is limited to a part of the data needs `document:NAME`.",
        Touches::Sink => " A token that is limited to a part of the data needs `sink:NAME`.",
        Touches::Nothing | Touches::Key | Touches::Id | Touches::Definition | Touches::Each => "",
    }
}

fn need_in_words(need: Need) -> String {
    let scopes = scope::one_of(need.scopes());
    match need {
        Need::Nothing => "no token".to_owned(),
        Need::SignedIn => "a user who is signed in".to_owned(),
        Need::Owner => "the control socket on the node's own machine".to_owned(),
        Need::Site => "the secret of a second site's link or invite".to_owned(),
        Need::Metrics => format!("{scopes}; nothing on a loopback address"),
        Need::AnyValues => format!("{scopes}; in a batch, for each operation the one it needs"),
        Need::ReadValues
        | Need::WriteValues
        | Need::ReadData
        | Need::Data
        | Need::ReadRoutes
        | Need::Routes
        | Need::Observe
        | Need::Operate
        | Need::Admin => scopes,
    }
}

//! Builds the OpenAPI 3.1 document from the routes. What holds for all routes of a [`Need`] is added here.

use std::collections::BTreeMap;

use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::describe::{Content, Described};
use crate::endpoint::{Endpoint, Routes, is_empty_key};
use crate::parameter::{IN_ANY_PATH, Parameter};
use ringfort_base::release;
use ringfort_http::problem::ProblemDocument;
use ringfort_http::reach::Touches;
use ringfort_http::route::Route;
use ringfort_proto::access::scope;
use ringfort_proto::access::scope::Need;

#[derive(Serialize, JsonSchema)]
pub struct Document {
    openapi: &'static str,
    info: Value,
    servers: Value,
    paths: BTreeMap<String, Map<String, Value>>,
    components: Value,
}

/// An `Option` may be missing in a request, and is always in an answer. So each direction has a generator.
struct Schemas {
    requests: SchemaGenerator,
    answers: SchemaGenerator,
}

impl Schemas {
    fn new() -> Self {
        let mut settings = SchemaSettings::draft2020_12().with_transform(RecursiveTransform(simplify));
        settings.definitions_path = "/components/schemas".into();
        Self { requests: settings.clone().for_deserialize().into(), answers: settings.for_serialize().into() }
    }

    /// A type of both directions gets the schema of its request, which its answers fit too.
    fn by_name(mut self) -> Map<String, Value> {
        let mut all = self.answers.take_definitions(true);
        all.extend(self.requests.take_definitions(true));
        all
    }
}

/// Rewrites what generators of clients do not know: `true` as a schema, unsigned formats, an enum as `oneOf`.
fn simplify(schema: &mut Schema) {
    if schema.as_bool() == Some(true) {
        *schema = json_schema!({});
    }
    // A generated client would send the default, which is not always the same as leaving the field out.
    schema.remove("default");
    if schema.get("format").and_then(Value::as_str).is_some_and(|format| format.starts_with("uint")) {
        schema.remove("format");
    }
    let words =
        |one: &Value| one.get("const").map(|word| vec![word.clone()]).or_else(|| one.get("enum")?.as_array().cloned());
    if let Some(words) =
        schema.get("oneOf").and_then(|all| all.as_array()?.iter().map(words).collect::<Option<Vec<_>>>())
    {
        *schema = json_schema!({ "type": "string", "enum": words.concat() });
    }
}

pub(crate) fn build(files: &[Routes]) -> Document {
    let mut schemas = Schemas::new();
    let mut paths = BTreeMap::<_, Map<_, _>>::new();
    for file in files {
        for endpoint in file.endpoints.iter().filter(|it| !is_empty_key(it.route.path)) {
            let Endpoint { route, describe, .. } = endpoint;
            let path = route.path.replace("{*", "{");
            let names = path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
            let in_path = names.filter_map(|name| file.in_path.iter().chain(IN_ANY_PATH).find(|it| it.name == name));
            let mut described = describe();
            debug_assert!(!endpoint.needs_body() || !described.bodies.is_empty(), "{path} describes no body");
            described.parameters.splice(..0, in_path.copied());
            let operation = operation(&mut schemas, route, &path, described);
            paths.entry(path).or_default().insert(route.method.to_ascii_lowercase(), operation);
        }
    }
    let info = json!({
        "title": "Ringfort",
        "version": release::own(),
        "description": "A store for devices. An answer to a write comes when it is on disk. A refusal is a problem document (RFC 9457) with a stable code and says whether anything was changed.",
        "license": { "name": "Apache-2.0 OR MIT" },
    });
    let session =
        "Of a sign-in at the console; over plain HTTP on loopback the cookie is `ringfort-` and the cluster's id";
    let schemes = json!({
        "bearer": { "type": "http", "scheme": "bearer", "description": "A token of `ringfort token create`, or the JWT of a device in a fleet" },
        "session": { "type": "apiKey", "in": "cookie", "name": "__Host-ringfort", "description": session },
    });
    let components = json!({ "securitySchemes": schemes, "schemas": schemas.by_name() });
    Document { openapi: "3.1.0", info, servers: json!([{ "url": "/" }]), paths, components }
}

fn operation(schemas: &mut Schemas, route: &Route, path: &str, described: Described) -> Value {
    let has_query = described.parameters.iter().any(Parameter::is_in_query);
    let bad_query = has_query.then_some((400, "A parameter is unknown, wrong or given twice", Content::Problem));
    let mut responses = Map::new();
    // The operation's own answers come last, so they win.
    for (status, text, content) in bad_query.into_iter().chain(refusals(route.need)).chain(described.responses) {
        responses.insert(status.to_string(), response(&mut schemas.answers, text, content));
    }
    let mut operation = json!({
        "operationId": operation_id(route.method, path),
        "summary": route.summary,
        "description": format!("Needs: {}.{}", need_in_words(route.need), limits_in_words(route)),
        "parameters": described.parameters.iter().map(Parameter::document).collect::<Value>(),
        "security": security(route.need),
        "responses": responses,
    });
    let mut content = Map::new();
    for (media, schema, example) in described.bodies {
        content.insert(media.to_owned(), json!({ "schema": schema(&mut schemas.requests), "example": example }));
    }
    if let Some(members) = operation.as_object_mut().filter(|_| !content.is_empty()) {
        members
            .insert("requestBody".to_owned(), json!({ "required": !described.is_body_optional, "content": content }));
    }
    operation
}

/// `put_v1_kv_bucket_key`.
fn operation_id(method: &str, path: &str) -> String {
    let words = path.split(['/', '{', '}', '.']).filter(|word| !word.is_empty());
    words.fold(method.to_ascii_lowercase(), |id, word| id + "_" + word)
}

fn response(schemas: &mut SchemaGenerator, text: &str, content: Content) -> Value {
    let content = match content {
        Content::Nothing => return json!({ "description": text }),
        Content::Problem => {
            json!({ "application/problem+json": { "schema": schemas.subschema_for::<ProblemDocument>() } })
        }
        Content::Json(schema) => json!({ "application/json": { "schema": schema(schemas) } }),
        Content::Pem => json!({ "application/x-pem-file": { "schema": { "type": "string" } } }),
        Content::Text => json!({ "text/plain": { "schema": { "type": "string" } } }),
        Content::Events => json!({ "text/event-stream": { "schema": event() } }),
        Content::JsonOrEvents(schema) => json!({
            "application/json": { "schema": schema(schemas) },
            "text/event-stream": { "schema": event() },
        }),
        Content::Rows => json!({
            "application/x-ndjson": { "schema": { "type": "string" } },
            "text/csv": { "schema": { "type": "string" } },
        }),
        Content::File => {
            let bytes = json!({ "schema": { "type": "string", "format": "binary" } });
            json!({ "application/gzip": bytes, "application/octet-stream": bytes })
        }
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

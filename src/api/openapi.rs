//! Builds the OpenAPI 3.1 document from the routes. A route's access requirement ([`Need`])
//! determines its security schemes and its generic error responses.

use std::collections::BTreeMap;

use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::describe::{Content, OperationSpec, ResponseSpec, response};
use crate::endpoint::{Endpoint, Routes, is_empty_wildcard_route};
use crate::parameter::{COMMON_PATH_PARAMETERS, Parameter};
use ringfort_base::release;
use ringfort_http::problem::ProblemDocument;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_proto::access::scope;
use ringfort_proto::access::scope::Need;

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Document")]
pub struct OpenApiDocument {
    openapi: &'static str,
    info: Value,
    servers: Value,
    paths: BTreeMap<String, Map<String, Value>>,
    components: Value,
}

/// Holds separate schema generators for requests and responses, because an `Option` field may be
/// missing in a request but is always present in a response.
struct SchemaGenerators {
    requests: SchemaGenerator,
    responses: SchemaGenerator,
}

impl SchemaGenerators {
    fn new() -> Self {
        let mut settings = SchemaSettings::draft2020_12()
            .with_transform(RecursiveTransform(simplify_for_client_generators));
        settings.definitions_path = "/components/schemas".into();
        Self {
            requests: settings.clone().for_deserialize().into(),
            responses: settings.for_serialize().into(),
        }
    }

    /// Returns all schemas by name. If a type occurs in both requests and responses, its request
    /// schema is used. That schema is the less strict one, so it is valid for responses too.
    fn into_definitions(mut self) -> Map<String, Value> {
        let mut definitions = self.responses.take_definitions(true);
        definitions.extend(self.requests.take_definitions(true));
        definitions
    }
}

/// Rewrites the constructs that OpenAPI client generators do not support: `true` as a schema,
/// unsigned integer formats, and an enum written as `oneOf`. Also removes default values.
fn simplify_for_client_generators(schema: &mut Schema) {
    if schema.as_bool() == Some(true) {
        *schema = json_schema!({});
    }

    // A generated client would send the default value explicitly. That does not always have the
    // same effect as omitting the field.
    schema.remove("default");
    if schema
        .get("format")
        .and_then(Value::as_str)
        .is_some_and(|format| format.starts_with("uint"))
    {
        schema.remove("format");
    }

    let enum_values_of = |alternative: &Value| match alternative.get("const") {
        Some(value) => Some(vec![value.clone()]),
        None => alternative.get("enum")?.as_array().cloned(),
    };
    if let Some(alternatives) = schema.get("oneOf").and_then(Value::as_array)
        && let Some(values_per_alternative) = alternatives
            .iter()
            .map(enum_values_of)
            .collect::<Option<Vec<_>>>()
    {
        *schema = json_schema!({ "type": "string", "enum": values_per_alternative.concat() });
    }
}

pub(crate) fn build(route_groups: &[Routes]) -> OpenApiDocument {
    let mut generators = SchemaGenerators::new();
    let mut paths = BTreeMap::<_, Map<_, _>>::new();
    for route_group in route_groups {
        for endpoint in &route_group.endpoints {
            let Endpoint {
                route, describe, ..
            } = endpoint;
            if is_empty_wildcard_route(route.path) {
                continue;
            }

            // OpenAPI has no wildcard parameters, so axum's `{*key}` becomes `{key}`.
            let path = route.path.replace("{*", "{");
            let parameter_names = path
                .split('/')
                .filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
            let path_parameters = parameter_names.filter_map(|name| {
                route_group
                    .path_parameters
                    .iter()
                    .chain(COMMON_PATH_PARAMETERS)
                    .find(|parameter| parameter.name == name)
            });

            let mut spec = describe();
            debug_assert!(
                !endpoint.must_describe_body() || !spec.bodies.is_empty(),
                "{path} describes no body"
            );
            spec.parameters.splice(..0, path_parameters.copied());

            let operation = operation_object(&mut generators, route, &path, spec);
            paths
                .entry(path)
                .or_default()
                .insert(route.method.to_ascii_lowercase(), operation);
        }
    }

    let info = json!({
        "title": "Ringfort",
        "version": release::own(),
        "description": "A data store for devices. A write is acknowledged once it is on disk. An error is a problem \
            document (RFC 9457) that has a stable code and states whether anything was changed.",
        "license": { "name": "Apache-2.0 OR MIT" },
    });
    let session_description =
        "A console session. CLUSTER is the cluster's id. Over plain HTTP the name lacks `__Host-`";
    let bearer_description =
        "A token from `ringfort token create`, or the JWT of a device in a fleet";
    let security_schemes = json!({
        "bearer": { "type": "http", "scheme": "bearer", "description": bearer_description },
        "session": { "type": "apiKey", "in": "cookie", "name": "__Host-ringfort-CLUSTER", "description": session_description },
    });
    let components =
        json!({ "securitySchemes": security_schemes, "schemas": generators.into_definitions() });

    OpenApiDocument {
        openapi: "3.1.0",
        info,
        servers: json!([{ "url": "/" }]),
        paths,
        components,
    }
}

/// Builds the OpenAPI Operation Object of one route.
fn operation_object(
    generators: &mut SchemaGenerators,
    route: &Route,
    path: &str,
    spec: OperationSpec,
) -> Value {
    let has_query = spec.parameters.iter().any(Parameter::is_in_query);
    let bad_query_response = has_query.then_some(response::problem(
        400,
        "A parameter is unknown, invalid or repeated",
    ));

    let mut responses = Map::new();
    // The operation's own responses come last, so they override the generic ones.
    for (status, description, content) in bad_query_response
        .into_iter()
        .chain(common_error_responses(route.required_rights))
        .chain(spec.responses)
    {
        responses.insert(
            status.to_string(),
            response_object(&mut generators.responses, description, content),
        );
    }

    let mut operation = json!({
        "operationId": operation_id(route.method, path),
        "summary": route.summary,
        "description": format!("Needs: {}.{}", required_access_text(route.required_rights), limited_token_explanation(route)),
        "parameters": spec.parameters.iter().map(Parameter::openapi_object).collect::<Value>(),
        "security": security_requirements(route.required_rights),
        "responses": responses,
    });

    let mut body_by_media_type = Map::new();
    for (media_type, build_schema, example) in spec.bodies {
        body_by_media_type.insert(
            media_type.to_owned(),
            json!({ "schema": build_schema(&mut generators.requests), "example": example }),
        );
    }
    if let Some(operation_fields) = operation.as_object_mut()
        && !body_by_media_type.is_empty()
    {
        operation_fields.insert(
            "requestBody".to_owned(),
            json!({ "required": !spec.is_body_optional, "content": body_by_media_type }),
        );
    }
    operation
}

/// Builds an id such as `put_v1_kv_bucket_key`.
fn operation_id(method: &str, path: &str) -> String {
    let segments = path
        .split(['/', '{', '}', '.'])
        .filter(|segment| !segment.is_empty());
    segments.fold(method.to_ascii_lowercase(), |id, segment| {
        id + "_" + segment
    })
}

/// Builds an OpenAPI Response Object.
fn response_object(generator: &mut SchemaGenerator, description: &str, content: Content) -> Value {
    let content = match content {
        Content::Empty => return json!({ "description": description }),
        Content::Problem => {
            json!({ "application/problem+json": { "schema": generator.subschema_for::<ProblemDocument>() } })
        }
        Content::Json(build_schema) => {
            json!({ "application/json": { "schema": build_schema(generator) } })
        }
        Content::Pem => json!({ "application/x-pem-file": { "schema": { "type": "string" } } }),
        Content::Text => json!({ "text/plain": { "schema": { "type": "string" } } }),
        Content::ServerSentEvents => json!({ "text/event-stream": { "schema": event_schema() } }),
        Content::JsonOrEvents(build_schema) => json!({
            "application/json": { "schema": build_schema(generator) },
            "text/event-stream": { "schema": event_schema() },
        }),
        Content::Rows => json!({
            "application/x-ndjson": { "schema": { "type": "string" } },
            "text/csv": { "schema": { "type": "string" } },
        }),
        Content::File => {
            let binary_content = json!({ "schema": { "type": "string", "format": "binary" } });
            json!({ "application/gzip": binary_content, "application/octet-stream": binary_content })
        }
        Content::StoredValue => json!({ "*/*": { "schema": {} } }),
    };
    json!({ "description": description, "content": content })
}

/// The schema of one server-sent event. It is declared as the schema of the whole response body,
/// because OpenAPI 3.1 has no way to describe a stream of items. Later OpenAPI versions have
/// `itemSchema` for that.
fn event_schema() -> Value {
    json!({
        "type": "object",
        "properties": { "id": { "type": "string" }, "event": { "type": "string" }, "data": { "type": "string" } },
        "required": ["event", "data"],
    })
}

/// The error responses that any route with this access requirement can return.
fn common_error_responses(required_access: Need) -> Vec<ResponseSpec> {
    let mut errors = vec![
        response::problem(
            421,
            "Over plain HTTP: `Host` does not name this node; nothing was done",
        ),
        response::problem(
            431,
            "The headers exceed 16 KiB or 100 fields; over HTTP/2 this response has no body",
        ),
    ];
    if required_access != Need::Nothing {
        errors.push(response::problem(401, "The token is missing or invalid"));
        errors.push(response::problem(
            429,
            "The device has exceeded its fleet's rate limit",
        ));
        errors.push(response::problem(
            403,
            "The token lacks the required scope, or is limited to other data",
        ));
        let unavailable_description = if matches!(required_access, Need::Operate | Need::Admin) {
            "The node is overloaded or stopping, or cannot reach the control group to verify the caller's access \
             (`no_contact`); nothing was changed"
        } else {
            "The node is overloaded or stopping; nothing was changed"
        };
        errors.push(response::problem(503, unavailable_description));
    }
    errors
}

/// The security schemes that a route accepts. The metrics route needs no token on a loopback
/// address, so its token is optional.
fn security_requirements(required_access: Need) -> Value {
    if required_access == Need::Nothing {
        json!([])
    } else if required_access == Need::SignedIn {
        json!([{ "session": [] }])
    } else if required_access == Need::Metrics {
        json!([{}, { "bearer": [] }])
    } else {
        json!([{ "bearer": [] }])
    }
}

/// Returns a sentence that explains how the route treats a token that is limited to a part of the
/// data. Returns an empty string if no explanation is needed.
fn limited_token_explanation(route: &Route) -> &'static str {
    match route.accessed_data {
        _ if route.required_rights == Need::Nothing => "",
        AccessedData::Everything => " Closed to tokens that are limited to a part of the data.",
        AccessedData::Bucket => {
            " A token that is limited to a part of the data needs the whole bucket."
        }
        AccessedData::KeysUnderPrefix => {
            " A token that is limited to a part of the data has to give a `prefix` within it."
        }
        AccessedData::Document => {
            " A token that is limited to a part of the data needs `document:NAME`."
        }
        AccessedData::Sink => " A token that is limited to a part of the data needs `sink:NAME`.",
        AccessedData::Nothing
        | AccessedData::Key
        | AccessedData::RegisterId
        | AccessedData::BucketDefinition
        | AccessedData::CheckedByHandler => "",
    }
}

fn required_access_text(required_access: Need) -> String {
    let scopes_text = scope::describe_alternatives(required_access.scopes());
    match required_access {
        Need::Nothing => "no token".to_owned(),
        Need::SignedIn => "a user who is signed in".to_owned(),
        Need::NodeOwner => "the control socket on the node's own machine".to_owned(),
        Need::SecondSite => "the secret of a second site's link or invite".to_owned(),
        Need::Metrics => format!("{scopes_text}; nothing on a loopback address"),
        Need::AnyValues => {
            format!("{scopes_text}; in a batch, for each operation the one it needs")
        }
        Need::ReadValues
        | Need::WriteValues
        | Need::ReadData
        | Need::Data
        | Need::ReadRoutes
        | Need::Routes
        | Need::Observe
        | Need::Operate
        | Need::Admin => scopes_text,
    }
}

//! Declares the parameters of routes. Each route has one list of parameters. The route's handler
//! passes that list to [`parse`], and the OpenAPI document is generated from the same list.

use axum::http::Uri;
use schemars::{Schema, json_schema};
use serde_json::{Value, json};

use ringfort_base::limits::{KEY_BYTES_MAX, REPLICAS_MAX};
use ringfort_base::schema;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;

/// Path parameters that any route may use without declaring them.
pub(crate) const COMMON_PATH_PARAMETERS: &[Parameter] = &[
    path(
        "bucket",
        "The bucket",
        ParameterType::BUCKET_NAME,
        "airports",
    ),
    path(
        "key",
        "The rest of the path, percent-decoded once: 1 to 1024 arbitrary bytes",
        ParameterType::KEY,
        "EDDF",
    ),
];

/// The bucket's name in the routes under `/v1/buckets/{name}`.
pub(crate) const BUCKET_NAME_IN_PATH: Parameter =
    path("name", "The bucket", ParameterType::BUCKET_NAME, "airports");

/// The type and constraints of a parameter, as declared in the OpenAPI document.
#[derive(Clone, Copy)]
pub(crate) enum ParameterType {
    Text,
    /// Text with this maximum length.
    TextUpTo(usize),
    /// Text with constraints. The function adds the constraints to the parameter's JSON Schema. The
    /// module [`schema`] provides such functions.
    ConstrainedText(fn(&mut Schema)),
    OneOf(&'static [&'static str]),
    Boolean,
    /// An integer with this minimum.
    IntegerAtLeast(usize),
    /// An integer from 1 to this maximum.
    IntegerUpTo(usize),
    /// Any other type, given as a function that returns its JSON Schema.
    Other(fn() -> Value),
}

impl ParameterType {
    pub(crate) const BUCKET_NAME: Self = Self::ConstrainedText(schema::bucket_name);
    pub(crate) const DURATION: Self = Self::ConstrainedText(schema::duration);
    pub(crate) const KEY: Self =
        Self::Other(|| json!({ "type": "string", "minLength": 1, "maxLength": KEY_BYTES_MAX }));
    pub(crate) const NAME: Self = Self::ConstrainedText(schema::name);
    pub(crate) const REPLICA_COUNT: Self = Self::IntegerUpTo(REPLICAS_MAX as usize);
    pub(crate) const TIME: Self = Self::ConstrainedText(schema::time);
    /// A boolean that is declared as the strings `true` and `false`, so that generated clients send
    /// it as text.
    pub(crate) const TRUE_OR_FALSE: Self = Self::OneOf(&["true", "false"]);

    fn schema(self) -> Value {
        match self {
            Self::Text => json!({ "type": "string" }),
            Self::TextUpTo(max) => json!({ "type": "string", "maxLength": max }),
            Self::ConstrainedText(constrain) => {
                let mut text_schema = json_schema!({ "type": "string" });
                constrain(&mut text_schema);
                text_schema.into()
            }
            Self::OneOf(values) => json!({ "enum": values }),
            Self::Boolean => json!({ "type": "boolean" }),
            Self::IntegerAtLeast(min) => json!({ "type": "integer", "minimum": min }),
            Self::IntegerUpTo(max) => json!({ "type": "integer", "minimum": 1, "maximum": max }),
            Self::Other(build_schema) => build_schema(),
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Parameter {
    pub(crate) name: &'static str,
    /// OpenAPI's `in` field: `query`, `header` or `path`.
    location: &'static str,
    description: &'static str,
    value_type: ParameterType,
    example: &'static str,
    is_required: bool,
}

pub(crate) const fn query(
    name: &'static str,
    description: &'static str,
    value_type: ParameterType,
    example: &'static str,
) -> Parameter {
    Parameter {
        name,
        location: "query",
        description,
        value_type,
        example,
        is_required: false,
    }
}

pub(crate) const fn header(
    name: &'static str,
    description: &'static str,
    value_type: ParameterType,
    example: &'static str,
) -> Parameter {
    Parameter {
        location: "header",
        ..query(name, description, value_type, example)
    }
}

pub(crate) const fn path(
    name: &'static str,
    description: &'static str,
    value_type: ParameterType,
    example: &'static str,
) -> Parameter {
    Parameter {
        location: "path",
        ..query(name, description, value_type, example)
    }
    .required()
}

impl Parameter {
    pub(crate) const fn required(self) -> Self {
        Self {
            is_required: true,
            ..self
        }
    }

    pub(crate) fn is_in_query(&self) -> bool {
        self.location == "query"
    }

    pub(crate) fn openapi_object(&self) -> Value {
        let Self {
            name,
            location,
            description,
            value_type,
            example,
            is_required,
        } = *self;

        // `example` is always a Rust string. If the parameter's type is not a string, parse the
        // example as JSON so that it matches the schema.
        let schema = value_type.schema();
        let is_text = schema
            .get("type")
            .is_none_or(|type_name| type_name == "string");
        let example = match serde_json::from_str::<Value>(example) {
            Ok(parsed_example) if !is_text => parsed_example,
            _ => json!(example),
        };

        json!({
            "name": name,
            "in": location,
            "required": is_required,
            "description": description,
            "schema": schema,
            "example": example,
        })
    }
}

/// Parses the query string, and rejects any parameter that is not in `declared_parameters`. Does
/// not validate the values.
pub(crate) fn parse(uri: &Uri, declared_parameters: &[Parameter]) -> Result<Query, Problem> {
    let names = declared_parameters
        .iter()
        .filter(|parameter| parameter.is_in_query())
        .map(|parameter| parameter.name);
    Query::parse_with_repeatable(uri, names, "")
}

/// Parses the page size `limit`, which must be 1 to `max` and defaults to `max`.
pub(crate) fn page_limit(query: &Query, max: usize) -> Result<usize, Problem> {
    page_limit_with_default(query, max, max)
}

/// Parses the page size `limit`, which must be 1 to `max`.
pub(crate) fn page_limit_with_default(
    query: &Query,
    default: usize,
    max: usize,
) -> Result<usize, Problem> {
    let limit = query.number("limit")?.unwrap_or(default);
    if !(1..=max).contains(&limit) {
        return Err(Problem::bad_parameter(format!("limit is 1 to {max}")));
    }
    Ok(limit)
}

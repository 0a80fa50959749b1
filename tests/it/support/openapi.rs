//! Checks that a response matches the OpenAPI document.

use std::sync::LazyLock;

use ringfort::api::routes::{openapi_document, route_set};
use serde_json::Value;

use crate::support::Reply;

pub static DOCUMENT: LazyLock<Value> = LazyLock::new(openapi_document);

/// The paths as the router matches them. Literal segments sort before `{`, so the first match is
/// the router's.
static TEMPLATES: LazyLock<Vec<(&str, &str)>> = LazyLock::new(|| {
    let mut all: Vec<_> = route_set()
        .routes
        .iter()
        .map(|row| (row.method, row.path))
        .collect();
    all.sort_unstable();
    all
});

fn fits(template: &str, path: &str) -> bool {
    let Some((literal, rest)) = template.split_once('{') else {
        return template == path;
    };
    let Some(path) = path.strip_prefix(literal) else {
        return false;
    };
    rest.starts_with('*')
        || fits(
            rest.split_once('}').unwrap().1,
            &path[path.find('/').unwrap_or(path.len())..],
        )
}

/// Panics unless a success is described with its status and JSON, and a problem document has the
/// common form.
pub fn check(method: &str, path: &str, reply: &Reply) {
    // An older release has its own document, and a timed run must not measure this.
    static IS_OFF: LazyLock<bool> = LazyLock::new(|| {
        ["RINGFORT_OLD", "RINGFORT_TIMED"]
            .iter()
            .any(|name| std::env::var_os(name).is_some())
    });
    let path = path.split('?').next().unwrap();
    if *IS_OFF || !(path.starts_with("/v1/") || path.starts_with("/d/")) {
        return;
    }
    // Few routes share the first letters, and tests make many calls.
    let mut near = TEMPLATES.iter().filter(|(its, template)| {
        *its == method && (template.get(..6) == path.get(..6) || template.starts_with("/d/"))
    });
    let Some((_, template)) = near.find(|(_, template)| fits(template, path)) else {
        return;
    };
    let at = format!("{method} {template} {}: ", reply.status);
    let media = reply.header("content-type").unwrap_or_default();
    let schema = if reply.status < 400 {
        let answer = &DOCUMENT["paths"][template.replace("{*", "{")][method.to_lowercase()]["responses"]
            [reply.status.to_string()];
        assert!(
            answer.is_object(),
            "{at}the OpenAPI document lacks this status"
        );
        answer["content"]
            .get("application/json")
            .filter(|_| media == "application/json")
            .map(|it| &it["schema"])
    } else {
        (media == "application/problem+json").then(|| &DOCUMENT["components"]["schemas"]["Problem"])
    };
    if let Some(schema) = schema {
        let found = differences(&DOCUMENT, schema, &reply.json(), &at);
        assert!(
            found.is_empty(),
            "the answer differs from the OpenAPI document: {found:#?}"
        );
    }
}

/// All ways in which a value differs from a schema, in the words of JSON Schema that the document
/// uses.
pub fn differences(document: &Value, schema: &Value, value: &Value, at: &str) -> Vec<String> {
    if let Some(reference) = schema["$ref"].as_str() {
        let schema = document.pointer(reference.trim_start_matches('#')).unwrap();
        return differences(document, schema, value, at);
    }
    if let Some(choices) = schema["anyOf"].as_array().or(schema["oneOf"].as_array()) {
        return choices
            .iter()
            .map(|one| differences(document, one, value, at))
            .min_by_key(Vec::len)
            .unwrap();
    }
    if schema.get("const").is_some_and(|only| only != value)
        || schema["enum"]
            .as_array()
            .is_some_and(|all| !all.contains(value))
        || !is_of(&schema["type"], value)
    {
        return vec![format!("{at}: {value} is not of {schema}")];
    }
    let mut found = Vec::new();
    for (name, member) in value.as_object().into_iter().flatten() {
        let at = format!("{at}/{name}");
        // The document allows further fields, for the sake of later releases. This release must
        // describe all of its own.
        match schema["properties"].get(name).or(schema
            .get("additionalProperties")
            .filter(|others| **others != false))
        {
            Some(schema) => found.extend(differences(document, schema, member, &at)),
            None if schema.get("properties").is_some() => {
                found.push(format!("{at}: not described"))
            }
            None => {}
        }
    }
    for name in schema["required"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
    {
        if value.get(name).is_none() {
            found.push(format!("{at}/{name}: missing"));
        }
    }
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        found.extend(differences(
            document,
            &schema["items"],
            item,
            &format!("{at}/{index}"),
        ));
    }
    found
}

/// Whether a value is of one of these types; none named is all of them.
fn is_of(types: &Value, value: &Value) -> bool {
    let is = |name: &Value| match name.as_str().unwrap() {
        "object" => value.is_object(),
        "array" => value.is_array(),
        "string" => value.is_string(),
        "integer" => value.is_i64() || value.is_u64(),
        "number" => value.is_number(),
        "boolean" => value.is_boolean(),
        "null" => value.is_null(),
        other => panic!("{other} is not a type that the document uses"),
    };
    if let Some(types) = types.as_array() {
        types.iter().any(is)
    } else {
        types.is_null() || is(types)
    }
}

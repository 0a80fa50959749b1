//! What documents and parameters look like. Each file of routes has its documents in a short notation, of which this makes JSON
//! Schema: `{ name: text, ttl?: duration | null }` is an object with these fields and no others, of which `ttl` may be
//! missing; with `..` it may have others, `{ *: text }` has any names. `[text; ..16]` is a list of 16 at the most, `"a" |
//! "b"` a choice. A name in capitals is another document; the other words are below.

use serde_json::{Map, Value, json};

use ringfort_base::limits::{
    BUCKET_NAME_BYTES_MAX, KEY_BYTES_MAX, NAME_BYTES_MAX, PASSWORD_BYTES_MAX, PASSWORD_CHARS_MIN, REPLICAS_MAX,
    TOKEN_AREAS_MAX,
};
use ringfort_proto::access::scope::Scope;
use ringfort_proto::diagnostics::alarm::code::CODES;
use ringfort_proto::diagnostics::crash::Kind;
use ringfort_proto::diagnostics::logline::Level;

const NAME: &str = "^[A-Za-z0-9._@-]([A-Za-z0-9._@ -]*[A-Za-z0-9._@-])?$";

/// A schema of the components.
pub fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

/// How callers say who they are.
pub fn security() -> Value {
    let session =
        "Of a sign-in at the console; over plain HTTP on loopback the cookie is `ringfort-` and the cluster's id";
    json!({
        "bearer": { "type": "http", "scheme": "bearer", "description": "A token of `ringfort token create`, or the JWT of a device in a fleet" },
        "session": { "type": "apiKey", "in": "cookie", "name": "__Host-ringfort", "description": session },
    })
}

/// A parameter of a path by its name.
pub fn path_parameter(route: &str, parameter: &str) -> Value {
    let (schema, text, example) = match parameter {
        "bucket" => (of("bucket_name"), "The bucket", "airports"),
        "key" => (
            json!({ "type": "string", "minLength": 1, "maxLength": KEY_BYTES_MAX }),
            "Everything behind the bucket's slash, percent-decoded once: 1 to 1024 bytes of any kind",
            "EDDF",
        ),
        "name" if route.starts_with("/v1/buckets/") => (of("bucket_name"), "The bucket", "airports"),
        "name" if route.starts_with("/v1/settings/") => {
            (of("text"), "The key of the setting; for a test, also its group", "backup_keep")
        }
        "name" if route.starts_with("/v1/fleets/") => (of("bucket_name"), "The fleet", "meters"),
        "id" if route.starts_with("/v1/fleets/") => (of("text"), "The device", "meter-7"),
        "name" if route.starts_with("/v1/sinks/") => (of("bucket_name"), "The sink", "erp"),
        "name" if route.starts_with("/v1/sources/") => (of("bucket_name"), "The source", "stations"),
        "name" if route.starts_with("/v1/tasks/") => (of("bucket_name"), "The task", "nightly"),
        "name" if route.starts_with("/v1/documents/") => (of("bucket_name"), "The document", "tariff"),
        "index" => (of("text"), "The index", "country"),
        "number" => (of("positive"), "The version", "43"),
        "path" => (of("text"), "What the rules of the routing table are matched against", "stations/EDDF"),
        "name" => (of("name"), "The name", "alice"),
        "id" if route.starts_with("/v1/register/") => (
            json!({ "type": "string", "minLength": 1, "maxLength": KEY_BYTES_MAX }),
            "One percent-encoded path segment: 1 to 1024 bytes of any kind, a slash as %2F",
            "dev-4711",
        ),
        "kept" => (of("text"), "The `name` of the refused state", "0000000000000001-5d41402abc4b2a76"),
        "id" if route.contains("{bucket}") => {
            (json!({ "type": "string", "minLength": 1 }), "Everything behind the bucket's slash", "EDDF")
        }
        "id" => (of("text"), "The number or the name", "7"),
        "order" => (
            of("\"fetch\" | \"pause\" | \"resume\" | \"cancel\" | \"rollback\" | \"finish\" | \"raise\""),
            "What is to become of it",
            "pause",
        ),
        _ => (of("text"), "", ""),
    };
    json!({ "name": parameter, "in": "path", "required": true, "description": text, "schema": schema, "example": example })
}

/// All documents by name.
pub fn all<'t>(texts: impl Iterator<Item = &'t str>) -> Value {
    let mut all = Map::new();
    for mut rest in texts.map(Notation) {
        while let Some(schema) = Some(rest.word()).filter(|name| !name.is_empty() && rest.takes("=")) {
            all.insert(schema.to_owned(), rest.choice().unwrap_or_default());
        }
    }
    Value::Object(all)
}

/// The schema that this notation means.
pub fn of(notation: &str) -> Value {
    Notation(notation).choice().unwrap_or_default()
}

/// A word of the notation.
fn word(word: &str) -> Option<Value> {
    Some(match word {
        "any" => json!({}),
        "null" => json!({ "type": "null" }),
        "true" => json!({ "const": true }),
        "text" => json!({ "type": "string" }),
        "flag" => json!({ "type": "boolean" }),
        "integer" => json!({ "type": "integer" }),
        "count" => json!({ "type": "integer", "minimum": 0 }),
        "positive" => json!({ "type": "integer", "minimum": 1 }),
        "number" => json!({ "type": "number" }),
        "amount" => json!({ "type": "number", "minimum": 0 }),
        "time" => json!({ "type": "string", "format": "date-time" }),
        "duration" => json!({ "type": "string", "pattern": "^[0-9]{1,19}(ms|s|m|h|d)$" }),
        "base64" => json!({ "type": "string", "contentEncoding": "base64" }),
        "digest" => json!({ "type": "string", "pattern": "^[0-9a-f]{16}$" }),
        "replicas" => json!({ "type": "integer", "minimum": 1, "maximum": REPLICAS_MAX }),
        "bucket_name" => {
            json!({ "type": "string", "pattern": format!("^[a-z0-9][a-z0-9._-]{{0,{}}}$", BUCKET_NAME_BYTES_MAX - 1) })
        }
        "name" => json!({ "type": "string", "minLength": 1, "maxLength": NAME_BYTES_MAX, "pattern": NAME }),
        // A number alone would be taken for that of another token.
        "token_name" => {
            json!({ "type": "string", "minLength": 1, "maxLength": NAME_BYTES_MAX, "pattern": NAME, "not": { "pattern": "^[0-9]*$" } })
        }
        "password" => {
            json!({ "type": "string", "format": "password", "minLength": PASSWORD_CHARS_MIN, "maxLength": PASSWORD_BYTES_MAX })
        }
        "scopes" => json!({ "type": "array", "minItems": 1, "items": { "enum": Scope::ALL.map(Scope::name) } }),
        "only" => only(),
        "alarm_code" => json!({ "enum": CODES.iter().map(|code| code.name()).collect::<Vec<_>>() }),
        "crash_kind" => json!({ "enum": Kind::ALL.map(Kind::name) }),
        "level" => json!({ "enum": Level::ALL.map(Level::name) }),
        "refusal" => json!({ "type": "integer", "minimum": 400, "maximum": 599 }),
        "problem_type" => json!({ "type": "string", "pattern": "^urn:ringfort:problem:" }),
        "problem_code" => json!({ "type": "string", "pattern": "^[a-z][a-z0-9_]*$" }),
        _ if word.starts_with(|first: char| first.is_ascii_uppercase()) => reference(word),
        _ => json!({ "const": word.parse::<u64>().ok()? }),
    })
}

/// What a token is limited to: buckets, or keys in them by how they begin.
fn only() -> Value {
    let text = "A bucket, or a bucket, a slash and how its keys begin, such as `readings/site-7/`; none: all data";
    let area = json!({ "type": "string", "pattern": format!("^[a-z0-9][a-z0-9._-]{{0,{}}}(/.*)?$", BUCKET_NAME_BYTES_MAX - 1) });
    json!({ "type": "array", "maxItems": TOKEN_AREAS_MAX, "items": area, "description": text })
}

fn with(mut schema: Value, name: &str, value: impl Into<Value>) -> Value {
    if let Value::Object(members) = &mut schema {
        members.insert(name.to_owned(), value.into());
    }
    schema
}

/// What is left of a text in the notation.
struct Notation<'t>(&'t str);

impl<'t> Notation<'t> {
    /// Takes a sign, where it comes next.
    fn takes(&mut self, sign: &str) -> bool {
        let rest = self.0.trim_start();
        let behind = rest.strip_prefix(sign);
        self.0 = behind.unwrap_or(rest);
        behind.is_some()
    }

    fn word(&mut self) -> &'t str {
        let rest = self.0.trim_start();
        let end = rest.find(|sign: char| !sign.is_alphanumeric() && sign != '_').unwrap_or(rest.len());
        let (word, behind) = rest.split_at(end);
        self.0 = behind;
        word
    }

    fn choice(&mut self) -> Option<Value> {
        let mut all = vec![self.one()?];
        while self.takes("|") {
            all.push(self.one()?);
        }
        if let [_] = all.as_slice() {
            return all.pop();
        }
        let null = json!({ "type": "null" });
        let mut some: Vec<&Value> = all.iter().filter(|one| **one != null).collect();
        let is_null = some.len() < all.len();
        if some.iter().all(|one| one.get("const").is_some()) {
            return Some(json!({ "enum": all.iter().map(|one| &one["const"]).collect::<Vec<_>>() }));
        }
        let is_plain = |one: &&Value| one["type"].is_string() && one["type"] != "object";
        // Several types may share a schema that says nothing else; a single one keeps what it says.
        if some.iter().all(is_plain) && (some.len() == 1 || some.iter().all(|one| one["type"] != "array")) {
            let types = some.iter().map(|one| one["type"].clone()).chain(is_null.then(|| "null".into()));
            let types: Vec<Value> = types.collect();
            return Some(with(some.pop()?.clone(), "type", types));
        }
        Some(json!({ "oneOf": all }))
    }

    fn one(&mut self) -> Option<Value> {
        if self.takes("{") {
            return self.object();
        }
        if self.takes("[") {
            let mut list = json!({ "type": "array", "items": self.choice()? });
            if self.takes(";") {
                let may_be_fewer = self.takes("..");
                let count: u64 = self.word().parse().ok()?;
                list = with(list, "maxItems", count);
                if !may_be_fewer {
                    list = with(list, "minItems", count);
                }
            }
            return self.takes("]").then_some(list);
        }
        if self.takes("\"") {
            let (text, behind) = self.0.split_once('"')?;
            self.0 = behind;
            return Some(json!({ "const": text }));
        }
        word(self.word())
    }

    /// The fields behind the brace of an object.
    fn object(&mut self) -> Option<Value> {
        let mut fields = Map::new();
        let mut required = Vec::new();
        let mut others = Some(json!(false));
        while !self.takes("}") {
            if self.takes("..") {
                others = None;
            } else if self.takes("*") {
                others = Some(self.takes(":").then(|| self.choice())??);
            } else {
                let name = self.word();
                if !self.takes("?") {
                    required.push(name);
                }
                fields.insert(name.to_owned(), self.takes(":").then(|| self.choice())??);
            }
            self.takes(",");
        }
        let object = json!({ "type": "object", "required": required, "properties": fields });
        Some(others.into_iter().fold(object, |object, others| with(object, "additionalProperties", others)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::of;

    #[test]
    fn the_notation_means_what_it_says() {
        for (notation, schema) in [
            ("text | null", json!({ "type": ["string", "null"] })),
            ("Alarm | null", json!({ "oneOf": [{ "$ref": "#/components/schemas/Alarm" }, { "type": "null" }] })),
            ("\"a\" | \"b\" | null", json!({ "enum": ["a", "b", null] })),
            (
                "[text | integer; 2]",
                json!({ "type": "array", "items": { "type": ["string", "integer"] }, "minItems": 2, "maxItems": 2 }),
            ),
            (
                "{ a: 200, b?: flag, .. }",
                json!({ "type": "object", "required": ["a"], "properties": { "a": { "const": 200 }, "b": { "type": "boolean" } } }),
            ),
            (
                "{ *: text }",
                json!({ "type": "object", "required": [], "properties": {}, "additionalProperties": { "type": "string" } }),
            ),
        ] {
            assert_eq!(of(notation), schema, "{notation}");
        }
        assert_eq!(of("no_such_word"), Value::Null);
    }
}

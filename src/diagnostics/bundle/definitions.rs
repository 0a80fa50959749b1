//! Lists the definitions of the cluster's buckets, indexes and tokens for a diagnostics bundle.
//! Other features, such as queues and sinks, add their own files to the bundle.

use serde_json::{Value, json};

use ringfort_base::time;
use ringfort_base::units::exact_duration;
use ringfort_proto::access::scope;
use ringfort_proto::control::State;

/// Builds the bundle's JSON document named `definitions`.
pub fn to_document(state: &State) -> Value {
    let mut buckets = Vec::new();
    let mut indexes = Vec::new();
    for (name, bucket) in state.visible_buckets() {
        let definition = &bucket.definition;
        let schema = state.sections.schemas.get(&bucket.id);
        let replication = format!("n {}, r {}, w {}", definition.n, definition.r, definition.w);
        let ttl = definition.ttl_ms.map(exact_duration);
        let strong_fields = schema.map(|schema| &schema.strong_fields);
        buckets.push(json!({ "bucket": name, "kind": definition.kind, "copies": replication, "ttl": ttl, "class": definition.class, "field": strong_fields }));
        for (index_name, definition) in schema.iter().flat_map(|schema| &schema.indexes) {
            indexes.push(
                json!({ "bucket": name, "object": index_name, "field": definition.field, "kind": definition.of_type }),
            );
        }
    }

    let tokens = state.tokens.values().map(|token| {
        let key_patterns: Vec<String> = token.rights.areas.iter().map(ToString::to_string).collect();
        let scopes = scope::describe(&token.rights.scopes);
        json!({ "token": token.name, "what": scopes, "patterns": key_patterns, "until": token.expires_ms.map(time::rfc3339) })
    });
    json!({ "buckets": buckets, "indexes": indexes, "tokens": Vec::from_iter(tokens) })
}

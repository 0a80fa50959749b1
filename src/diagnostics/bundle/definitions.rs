//! The buckets, indexes and tokens of the cluster, for a bundle. Other features bring their
//! definitions in their own files.

use serde_json::{Value, json};

use ringfort_base::time;
use ringfort_base::units::short_duration;
use ringfort_proto::access::scope;
use ringfort_proto::control::State;

pub fn of(state: &State) -> Value {
    let mut buckets = Vec::new();
    let mut indexes = Vec::new();
    for (name, bucket) in state.visible_buckets() {
        let it = &bucket.definition;
        let schema = state.sections.schemas.get(&bucket.id);
        let copies = format!("n {}, r {}, w {}", it.n, it.r, it.w);
        let ttl = it.ttl_ms.map(short_duration);
        let strong = schema.map(|it| &it.strong);
        buckets.push(json!({ "bucket": name, "kind": it.kind, "copies": copies, "ttl": ttl, "class": it.class, "field": strong }));
        for (index, it) in schema.iter().flat_map(|schema| &schema.indexes) {
            indexes.push(
                json!({ "bucket": name, "object": index, "field": it.field, "kind": it.of_type }),
            );
        }
    }
    let tokens = state.tokens.values().map(|it| {
        let only: Vec<String> = it.rights.only.iter().map(ToString::to_string).collect();
        let scopes = scope::in_words(&it.rights.scopes);
        json!({ "token": it.name, "what": scopes, "patterns": only, "until": it.expires_ms.map(time::rfc3339) })
    });
    json!({ "buckets": buckets, "indexes": indexes, "tokens": Vec::from_iter(tokens) })
}

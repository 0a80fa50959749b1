//! Restores a key from a backup if a single write cannot do so. That is the case for some results
//! of merges, such as several concurrent values. The limits of a write do not apply here.

use crate::kv::bucket::Kind;
use crate::kv::causal::{Actor, Context, Dot};
use crate::kv::map;
use crate::kv::object::apply::Refusal;
use crate::kv::object::{Action, Content, Object, Sibling, Stamp};

/// Builds an object with these values as siblings, or, for a map bucket, with the value as its
/// record. `actor` must write nothing else to the key. Fails if the value for a map bucket is not a
/// valid JSON object.
pub fn build_object(
    kind: Kind,
    values: &[Action],
    actor: Actor,
    stamp: Stamp,
    now_ms: u64,
) -> Result<Object, Refusal> {
    let mut object = Object {
        context: Context::new(),
        siblings: Vec::new(),
        ops: Vec::new(),
    };
    for (counter, value) in (1..).zip(values) {
        let Action::Put {
            content_type,
            body,
            ttl_ms,
        } = value
        else {
            continue;
        };
        let dot = Dot { actor, counter };
        let expires_ms = ttl_ms.map(|ttl_ms| now_ms.saturating_add(ttl_ms));
        object.context.add_run(dot);
        if kind == Kind::Map {
            object.siblings = map::restored_siblings(&body.0, (stamp, dot), expires_ms)?;
        } else {
            let content = Content::Value {
                content_type: content_type.clone(),
                body: body.clone(),
            };
            object.siblings.push(Sibling {
                dot,
                stamp,
                expires_ms,
                content,
            });
        }
    }
    Ok(object)
}

//! Builds a key's stored state (its object) directly from a backup, without applying writes. This
//! can restore states that no single write creates, such as several concurrent values. The size
//! limits of a write do not apply.

use crate::kv::bucket::Kind;
use crate::kv::causal::{Actor, Context, Dot};
use crate::kv::map;
use crate::kv::object::apply::Refusal;
use crate::kv::object::{Action, Content, Object, Sibling, Stamp};

/// Builds an object with one sibling (concurrent value) for each `Put` in `puts`. In a `map`
/// bucket, each value must be a JSON object, and only the last one is kept.
///
/// The siblings get the write ids (dots) 1, 2, … of `actor`. So `actor` must never write to the key
/// again, because it could reuse one of those ids.
pub fn build_object(
    kind: Kind,
    puts: &[Action],
    actor: Actor,
    stamp: Stamp,
    now_ms: u64,
) -> Result<Object, Refusal> {
    let mut object = Object {
        context: Context::new(),
        siblings: Vec::new(),
        dedup_records: Vec::new(),
    };
    for (counter, put) in (1..).zip(puts) {
        let Action::Put {
            content_type,
            body,
            ttl_ms,
        } = put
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

//! The one place where a new version of a key is made. Writes of a lone node, coordinated writes, their second rounds and
//! the rows of imports all come through [`Keys::mint`].

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::error::NodeError;
use crate::kv::Keys;
use ringfort_base::limits::MEMORY_GRACE;
use ringfort_base::time;
use ringfort_proto::kv::causal::{Context, Dot};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::apply::Outcome;
use ringfort_proto::kv::object::{Action, Memory, NewVersion, Object, Stamp, Update, apply};
use ringfort_store::partition::{Decision, Next, Pending};

/// How an update is applied.
#[derive(Clone, Copy)]
pub(super) enum Rule<'a> {
    Always,
    /// Not if the stored object passes this test.
    Unless(&'a dyn Fn(&Object) -> bool),
    /// Once more, above a higher stamp that another owner holds. `repeats` is the version that the first round found, if
    /// that round was itself a retry.
    Above {
        stamp: Stamp,
        repeats: Option<Dot>,
    },
}

/// The version of a key that an update has made.
pub(super) struct Version {
    /// The whole object with this version in it.
    pub(super) object: Arc<Object>,
    pub(super) dot: Dot,
    pub(super) context: Context,
    pub(super) stamp: Stamp,
    /// An earlier try of the same operation made it.
    pub(super) is_repeat: bool,
}

/// An update in this node's journal, or on its way there.
pub(super) struct Minted {
    /// None if the [`Rule`] left the key as it is.
    pub(super) version: Option<Version>,
    /// None if there is nothing to wait for.
    pub(super) pending: Option<Pending>,
}

impl Keys {
    /// Reads the key, applies the update and queues the result for the journal, all under the partition's lock.
    pub(super) fn mint(&self, place: &IndexKey, update: &Update, rule: Rule<'_>) -> Result<Minted, NodeError> {
        let room = match (&update.action, rule) {
            // Deletes go on when the disk is full, and so does a write whose first round is stored.
            (Action::Delete, _) | (_, Rule::Above { .. }) => Ok(()),
            (Action::Put { .. }, _) => self.0.disk.check_space(),
        };
        let (pending, version) = self.0.store.update(place, |old, next| {
            let new = self.next_version(next);
            let dot = Dot { actor: new.actor, counter: new.counter };
            let outcome = match rule {
                Rule::Unless(is_there) if old.is_some_and(is_there) => return Decision::Confirm(Ok(None)),
                Rule::Always | Rule::Unless(_) => apply::apply(old, update, new),
                Rule::Above { stamp, repeats } => {
                    let empty = Object::default();
                    let old = old.unwrap_or(&empty);
                    if repeats.is_some_and(|first| !apply::may_remint_repeat(old, update, first)) {
                        return Decision::Leave(Ok(None));
                    }
                    let (object, context, stamp) = apply::remint(old, update, stamp, new);
                    Outcome::Applied { object, context, stamp }
                }
            };
            match (outcome, room) {
                // Only now: a retry of what is stored already is answered also on a full disk.
                (Outcome::Applied { .. }, Err(full)) => Decision::Leave(Err(full)),
                (Outcome::Applied { object, context, stamp }, Ok(())) => {
                    let object = Arc::new(object);
                    let version = Version { object: Arc::clone(&object), dot, context, stamp, is_repeat: false };
                    Decision::Store(object, Ok(Some(version)))
                }
                (Outcome::Duplicate { context, stamp }, _) => {
                    let earlier = old.and_then(|old| {
                        let dot = old.ops.iter().find(|seen| seen.id == update.op)?.dot;
                        Some(Version { object: Arc::new(old.clone()), dot, context, stamp, is_repeat: true })
                    });
                    Decision::Confirm(earlier.map(Some).ok_or(NodeError::Unknown))
                }
                (Outcome::Refused(refusal), _) => Decision::Leave(Err(refusal.into())),
            }
        })?;
        Ok(Minted { version: version?, pending })
    }

    fn next_version(&self, Next { counter, above }: Next) -> NewVersion {
        let behind_ms = self.0.cluster.behind_ms.load(Ordering::Relaxed);
        NewVersion { actor: self.0.store.actor(), counter, now_ms: time::wall_ms(), behind_ms, above, memory: memory() }
    }
}

/// Which operations are remembered now.
pub(crate) fn memory() -> Memory {
    let (now_ms, lived_ms) = time::steady_ms();
    Memory { now_ms, just_begun: lived_ms < time::millis(MEMORY_GRACE) }
}

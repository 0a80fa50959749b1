//! Tasks within the control state: their ledger's bucket, and a stored form that older releases read until tasks are used.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::control::members::MemberState;
use crate::control::update::Update;
use crate::control::{Applied, Refused, State};
use crate::kv::bucket::Definition;
use crate::tasks::state::{FENCE_JUMP, TaskCommand, Tasks};
use crate::tasks::{TaskError, ledger};
use ringfort_base::limits::LEDGER_TTL_MS;
use ringfort_base::release;
use ringfort_base::shared::Shared;

/// The first release that knows these commands.
const FIRST: &str = "0.2.0";

impl State {
    pub(super) fn apply_to_tasks(&mut self, command: TaskCommand) -> Result<Applied, Refused> {
        let mut tasks = Tasks::clone(&self.tasks);
        if !tasks.is_used() {
            // A node that has not announced itself yet has no release.
            let members = self.members.values().filter(|member| member.state != MemberState::Removed);
            let mut releases = members.map(|member| member.release.as_str());
            if let Some(old) = releases.find(|it| release::is_one(it) && release::is_newer(FIRST, it)) {
                return Err(TaskError::OldRelease(old.to_owned()).into());
            }
            // A lost control state may have had tasks. The layout's version has jumped once for each such loss.
            let floor = self.layout.version / FENCE_JUMP * FENCE_JUMP;
            (tasks.fence_floor, tasks.revision) = (floor, floor);
        }
        let applied = tasks.apply(command)?;
        self.tasks = tasks.into();
        if applied == Applied::Made && !self.buckets.contains_key(ledger::BUCKET) {
            self.add_bucket(
                ledger::BUCKET.to_owned(),
                Definition { ttl_ms: Some(LEDGER_TTL_MS), ..Definition::default() },
            );
        }
        if applied == Applied::Removed && self.tasks.all.is_empty() {
            let _missing = self.remove_bucket(ledger::BUCKET.to_owned());
        }
        Ok(applied)
    }
}

/// The fields up to `update`, as derived.
struct Head<'s>(&'s State);

impl Serialize for Head<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        State::serialize(self.0, to)
    }
}

impl Serialize for State {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if !self.tasks.is_used() {
            Head(self).serialize(to)
        } else if self.update == Update::default() {
            // An empty `update` may be left out only where nothing follows it.
            (Head(self), &self.update, &self.tasks).serialize(to)
        } else {
            (Head(self), &self.tasks).serialize(to)
        }
    }
}

impl<'de> Deserialize<'de> for State {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Self::deserialize(from)
    }
}

/// A state that ends before its tasks has none. A damaged one has failed its checksum before.
pub(super) fn or_none<'de, D: Deserializer<'de>>(from: D) -> Result<Shared<Tasks>, D::Error> {
    Ok(Shared::deserialize(from).unwrap_or_default())
}

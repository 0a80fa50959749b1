//! Tasks within the control state: their first use, and their ledger's bucket.

use crate::control::members::MemberState;
use crate::control::{Applied, Refused, State};
use crate::kv::bucket::Definition;
use crate::tasks::state::{FENCE_JUMP, TaskCommand, Tasks};
use crate::tasks::{TaskError, ledger};
use ringfort_base::limits::LEDGER_TTL_MS;
use ringfort_base::release;

/// The first release that knows these commands.
const FIRST: &str = "0.2.0";

impl State {
    pub(super) fn apply_to_tasks(&mut self, command: TaskCommand) -> Result<Applied, Refused> {
        self.check_not_of_source(&command)?;
        self.change_tasks(command)
    }

    pub(super) fn change_tasks(&mut self, command: TaskCommand) -> Result<Applied, Refused> {
        let mut tasks = Tasks::clone(&self.tasks);
        if !tasks.is_used() {
            // A node that has not announced itself yet has no release.
            let members = self.members.values().filter(|member| member.state != MemberState::Removed);
            let mut releases = members.map(|member| member.release.as_str());
            if let Some(old) = releases.find(|it| release::is_one(it) && release::is_newer(FIRST, it)) {
                return Err(TaskError::OldRelease(old.to_owned()).into());
            }
            // A lost control state may have had tasks.
            tasks.fence_floor = self.fence_floor();
            tasks.revision = self.recoveries() * FENCE_JUMP;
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

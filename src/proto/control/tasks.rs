//! Applies the commands of tasks. The first task creates the ledger's bucket, and the removal of
//! the last task removes it.

use crate::applied::Applied;
use crate::control::State;
use crate::control::migrate;
use crate::kv::bucket::Definition;
use crate::refusal::Refused;
use crate::tasks::ledger;
use crate::tasks::state::{FENCE_JUMP, TaskCommand, Tasks};
use ringfort_base::limits::LEDGER_TTL_MS;

impl State {
    pub(super) fn apply_to_tasks(&mut self, command: TaskCommand) -> Result<Applied, Refused> {
        self.check_not_of_source(&command)?;
        self.change_tasks(command)
    }

    pub(super) fn change_tasks(&mut self, command: TaskCommand) -> Result<Applied, Refused> {
        let mut tasks = Tasks::clone(&self.tasks);
        if !tasks.is_used() {
            migrate::check_first_task(self)?;

            // A lost control state may have had tasks.
            tasks.fence_floor = self.fence_floor();
            tasks.revision = self.recoveries() * FENCE_JUMP;
        }

        let applied = tasks.apply(command)?;
        self.tasks = tasks.into();

        if applied == Applied::Made && !self.buckets.contains_key(ledger::BUCKET) {
            self.add_bucket(
                ledger::BUCKET.to_owned(),
                Definition {
                    ttl_ms: Some(LEDGER_TTL_MS),
                    ..Definition::default()
                },
            );
        }
        if applied == Applied::Removed && self.tasks.all.is_empty() {
            let _missing = self.remove_bucket(ledger::BUCKET.to_owned());
        }
        Ok(applied)
    }
}

//! Applies the commands of scheduled tasks. Creating the first task also creates the bucket for the
//! ledger (the history of task runs), and removing the last task removes that bucket.

use crate::applied::Applied;
use crate::control::State;
use crate::control::migrate;
use crate::kv::bucket::Definition;
use crate::refusal::Refused;
use crate::tasks::ledger;
use crate::tasks::state::{FENCE_RECOVERY_INCREMENT, TaskCommand, Tasks};
use ringfort_base::limits::LEDGER_TTL_MS;

impl State {
    pub(super) fn apply_to_tasks(&mut self, command: TaskCommand) -> Result<Applied, Refused> {
        self.check_not_source_task(&command)?;
        self.apply_to_any_task(command)
    }

    /// Like [`Self::apply_to_tasks`], but may also define or remove a task that belongs to a source
    /// (a scheduled import).
    pub(super) fn apply_to_any_task(&mut self, command: TaskCommand) -> Result<Applied, Refused> {
        let mut tasks = Tasks::clone(&self.tasks);
        if !tasks.was_ever_used() {
            migrate::check_tasks_supported(self)?;

            // Start the fencing tokens and revisions above any that may have been used before. This
            // state shows no earlier task, but a restore or recovery may have discarded a newer
            // state that had tasks.
            tasks.fence_floor = self.fencing_token_floor();
            tasks.revision = self.recovery_count() * FENCE_RECOVERY_INCREMENT;
        }

        let applied = tasks.apply(command)?;
        self.tasks = tasks.into();

        if applied == Applied::Created && !self.buckets.contains_key(ledger::LEDGER_BUCKET) {
            self.add_bucket(
                ledger::LEDGER_BUCKET.to_owned(),
                Definition {
                    ttl_ms: Some(LEDGER_TTL_MS),
                    ..Definition::default()
                },
            );
        }
        if applied == Applied::Removed && self.tasks.by_name.is_empty() {
            // Ignore the error that the bucket does not exist.
            let _remove_result = self.remove_bucket(ledger::LEDGER_BUCKET.to_owned());
        }
        Ok(applied)
    }
}

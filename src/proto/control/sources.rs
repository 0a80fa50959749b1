//! Applies the commands for sources. A source imports a URL or file into a bucket on a schedule,
//! and is run by a task of the same name. Also refuses other commands that would break a source's
//! bucket or task.

use crate::applied::Applied;
use crate::control::State;
use crate::level::FormatLevel;
use crate::refusal::{Reason, Refused};
use crate::sources::definition::{Definition, Mode};
use crate::sources::state::{PutSource, Source, SourceCommand};
use crate::tasks::state::{Task, TaskChange, TaskCommand};

/// The maximum number of sources. The limit bounds the control state, which records each source's
/// latest runs and which every node holds in memory.
const SOURCES_MAX: usize = 100;

impl State {
    pub fn source(&self, name: &str) -> Result<(&Source, &Task), Refused> {
        let not_found = || Reason::NotFound.because(format!("there is no source `{name}`"));
        Ok((
            self.sections.sources.get(name).ok_or_else(not_found)?,
            self.tasks.find(name)?,
        ))
    }

    pub fn sources(&self) -> impl Iterator<Item = (&String, &Source, &Task)> {
        self.sections
            .sources
            .iter()
            .filter_map(|(name, source)| Some((name, &**source, self.tasks.find(name).ok()?)))
    }

    pub(super) fn apply_to_sources(&mut self, command: SourceCommand) -> Result<Applied, Refused> {
        match command {
            SourceCommand::Put { name, put } => self.put_source(name, *put),
            SourceCommand::PutWithTableOptions {
                name,
                mut put,
                table,
            } => {
                put.definition.table_options = table;
                self.put_source(name, *put)
            }
            SourceCommand::Remove { name } => {
                self.source(&name)?;
                self.apply_to_any_task(TaskCommand::Remove { name: name.clone() })?;
                self.sections.sources.remove(&name);
                Ok(Applied::Removed)
            }
            SourceCommand::RunNow { name, at_ms } => {
                self.source(&name)?;
                Ok(self.tasks.queue_run(&name, at_ms)?)
            }
            SourceCommand::Approve { name, hash, at_ms } => {
                let mut source = self.source(&name)?.0.clone();
                if source.import_state.blocked_file != Some(hash) {
                    return Err(Reason::Conflict
                        .because(format!("source `{name}` does not hold this file back")));
                }

                self.tasks.queue_run(&name, at_ms)?;
                source.import_state.approved_file = source.import_state.blocked_file.take();
                self.sections.sources.insert(name, source.into());
                Ok(Applied::Changed)
            }
            SourceCommand::Report { name, report } => {
                let mut source = self.source(&name)?.0.clone();
                self.tasks.report_result(
                    &name,
                    report.fence,
                    report.task_result.clone(),
                    report.is_last_attempt,
                )?;
                source.record_report(*report);
                self.sections.sources.insert(name, source.into());
                Ok(Applied::Changed)
            }
        }
    }

    fn put_source(&mut self, name: String, request: PutSource) -> Result<Applied, Refused> {
        let PutSource {
            definition,
            task,
            secret,
            starts_paused,
            at_ms,
        } = request;

        let existing_source = self
            .sections
            .sources
            .get(&name)
            .map(|source| Source::clone(source));
        if existing_source.is_none() && self.tasks.by_name.contains_key(&name) {
            return Err(Reason::Conflict.because(format!(
                "there is a task `{name}`; give the source another name"
            )));
        }
        if existing_source.is_none() && self.sections.sources.len() >= SOURCES_MAX {
            return Err(Reason::Full.because(format!(
                "there are {SOURCES_MAX} sources already; remove one first"
            )));
        }

        self.check_accepts_plain_writes(&definition.bucket)?;
        self.check_not_file_bucket(&definition.bucket)?;
        if self.level() >= FormatLevel::FOUR {
            self.check_holds_no_app_objects(&definition.bucket)?;
        }
        self.check_target_bucket(&name, &definition)?;

        let task_command = TaskCommand::Put {
            name: name.clone(),
            definition: Box::new(task),
            fence_floor: 0,
            at_ms,
        };
        let applied = self.apply_to_any_task(task_command)?;
        match existing_source {
            Some(_) => {}
            None if starts_paused => drop(self.tasks.apply(TaskChange::Pause.into_command(&name))?),
            None => drop(self.tasks.queue_run(&name, at_ms)?),
        }

        let mut source = existing_source
            .clone()
            .unwrap_or_else(|| Source::new(definition.clone()));
        source.redefine(definition, secret);
        let is_changed = existing_source.is_some_and(|existing_source| existing_source != source);
        self.sections.sources.insert(name, source.into());
        Ok(if is_changed {
            Applied::Changed
        } else {
            applied
        })
    }

    /// Checks that the source may write to its bucket. A source in mirror mode keeps its bucket
    /// identical to the imported file, so that bucket must have no other source, no TTL and no
    /// writes from a second site.
    fn check_target_bucket(&self, name: &str, definition: &Definition) -> Result<(), Refused> {
        let bucket = &definition.bucket;
        let is_mirror = definition.mode == Mode::Mirror;
        if is_mirror {
            self.check_receives_no_remote_writes(bucket)?;
        }

        let mut other_sources = self
            .sources_writing_to(bucket)
            .filter(|(other_name, _)| *other_name != name);
        if let Some((other_name, _)) =
            other_sources.find(|(_, mode)| is_mirror || *mode == Mode::Mirror)
        {
            let explanation = format!(
                "source `{other_name}` writes bucket `{bucket}`, and a mirror needs a bucket of its own"
            );
            return Err(Reason::Conflict.because(explanation));
        }

        if is_mirror
            && self
                .buckets
                .get(bucket)
                .is_some_and(|existing_bucket| existing_bucket.definition.ttl_ms.is_some())
        {
            return Err(mirror_ttl_conflict(bucket));
        }
        Ok(())
    }

    fn sources_writing_to<'s>(
        &'s self,
        bucket: &'s str,
    ) -> impl Iterator<Item = (&'s String, Mode)> {
        let matching_sources = self
            .sections
            .sources
            .iter()
            .filter(move |(_, source)| source.definition.bucket == bucket);
        matching_sources.map(|(name, source)| (name, source.definition.mode))
    }

    /// Refuses a task command that defines or removes a source's task. Only a [`SourceCommand`] may
    /// do that.
    pub(super) fn check_not_source_task(&self, command: &TaskCommand) -> Result<(), Refused> {
        match command {
            TaskCommand::Put { name, .. } | TaskCommand::Remove { name }
                if self.sections.sources.contains_key(name) =>
            {
                Err(Reason::Conflict.because(format!(
                    "task `{name}` runs a source; use `ringfort source` to change it"
                )))
            }
            TaskCommand::Put { .. }
            | TaskCommand::Remove { .. }
            | TaskCommand::Change { .. }
            | TaskCommand::AnnounceLeader(_)
            | TaskCommand::Enrol { .. }
            | TaskCommand::Retire { .. } => Ok(()),
        }
    }

    pub(super) fn check_ttl_allowed(&self, bucket: &str) -> Result<(), Refused> {
        if self
            .sources_writing_to(bucket)
            .any(|(_, mode)| mode == Mode::Mirror)
        {
            Err(mirror_ttl_conflict(bucket))
        } else {
            Ok(())
        }
    }

    /// Refuses to remove a bucket that a source fills, because the source's next run would create
    /// the bucket again.
    pub(super) fn check_not_source_target(&self, bucket: &str) -> Result<(), Refused> {
        let Some((source_name, _)) = self.sources_writing_to(bucket).next() else {
            return Ok(());
        };

        // Allow the removal if a restore has closed the bucket to clients. A retried restore
        // empties its buckets by removing them.
        if self.is_closed_by_restore(bucket) {
            return Ok(());
        }
        Err(Reason::Conflict.because(format!(
            "source `{source_name}` fills bucket `{bucket}`; remove the source first"
        )))
    }
}

fn mirror_ttl_conflict(bucket: &str) -> Refused {
    Reason::Conflict.because(format!(
        "bucket `{bucket}` cannot have both a TTL and a mirror: unchanged rows would expire"
    ))
}

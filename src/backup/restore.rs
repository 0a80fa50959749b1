//! Restores a backup into a new cluster, or one of its buckets into a running cluster. The whole
//! file is checked before anything changes, and existing data is replaced only on request. Clients
//! get 503 for each bucket until its values are back. Such a bucket is called closed, and the
//! restore opens it once it is complete.

mod contents;
mod copy;
mod definitions;
mod health;
mod in_place;
pub mod listed;
mod report;
mod stages;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::claim::RestoreLock;
use crate::format::{BucketHeader, FORMAT_WITHOUT_ARCHIVES, SavedConfiguration};
use crate::progress::{Job, JobStep};
use crate::{Backups, refusal_error};
use contents::{Contents, Upload};
use ringfort_base::limits::CLOCK_SKEW_MAX;
use ringfort_base::redact::Redacted;
use ringfort_base::time::{self, WallTime};
use ringfort_features::fleets::manage;
use ringfort_kv::row_write::ExistingValuePolicy;
use ringfort_proto::control::replace::staging_bucket;
use ringfort_proto::control::{Bucket, Command, State, restore};
use ringfort_proto::kv::key::check_bucket_name;
use ringfort_proto::level::Level;
use ringfort_proto::refusal::Refused;
use ringfort_proto::restore_marker;
use ringfort_runtime::admission::Permit;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::disk::BodyChunks;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_transfer::import::storing::{ImportWriter, ProgressReporter};
use ringfort_transfer::import::{ImportProgress, ImportReport, RowError};
use stages::{BackupCursor, TargetBucket};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoreOptions {
    /// Restore only this bucket. `None` restores everything into a new cluster.
    pub bucket: Option<String>,
    /// The bucket's new name. `None` keeps the name from the backup.
    pub new_name: Option<String>,
    /// If the bucket exists, replace its content.
    pub replace: bool,
    /// Whether the restored cluster replaces the original at once. Otherwise it is a copy, which
    /// contacts no external server until an admin promotes it.
    pub promote: bool,
    pub without_app: bool,
    /// The buckets to restore empty, without their values.
    pub excluded_buckets: BTreeSet<String>,
    /// Whether the app stays stopped until an admin starts it.
    pub hold_app: bool,
    /// The content of the file with the private key, for an encrypted backup.
    pub key_file_text: Option<Redacted<String>>,
    /// The public keys that match the private key, if the client has already decrypted the backup.
    pub public_keys: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RestoreReport {
    /// When the backup began.
    pub made: String,
    pub buckets: Vec<String>,
    /// The number of values and files that were stored durably.
    pub stored: u64,
    /// The number of values that were skipped because they had expired.
    pub expired: u64,
    pub users: u64,
    pub tokens: u64,
    /// What the restore left unchanged: users, tokens, tasks and documents whose names were already
    /// taken, and settings that kept their current values.
    pub kept: Vec<String>,
    /// What the operator still has to do after the restore, such as setting secrets.
    #[serde(default)]
    pub notes: Vec<String>,
    /// Whether the cluster is a copy of the original, which contacts no external server until it is
    /// promoted with `POST /v1/promote`.
    #[serde(default)]
    pub is_copy: bool,
}

impl RestoreReport {
    /// Adds a note if the backup removed secret parameters from the address of a source, sink or
    /// task.
    fn note_removed_secrets(&mut self, resource: &str, address: &str) {
        let names = ringfort_base::redact::removed_parameters(address).join("`, `");
        if !names.is_empty() {
            self.notes
                .push(format!("the address of {resource} lacks the secret `{names}`; set it again before you resume it"));
        }
    }
}

/// A backup that was checked and can be restored here.
pub struct Restore {
    backups: Arc<Backups>,
    caller: Caller,
    upload: Arc<Upload>,
    options: RestoreOptions,
    contents: Contents,
    _permit: Permit,
    lock: RestoreLock,
    job: Arc<Job>,
}

struct SavedApp {
    package: Vec<u8>,
    /// The app's tasks that were paused because the deployed version no longer defined them.
    paused_tasks: BTreeSet<String>,
    /// Every bucket that some deployed version of the app was allowed to write to.
    writable_buckets: BTreeSet<String>,
}

impl RestoreOptions {
    /// Parses a list of bucket names, separated by commas or spaces, for the list of buckets to
    /// restore empty.
    pub fn parse_bucket_names(list: &str) -> BTreeSet<String> {
        list.split([',', ' '])
            .filter(|name| !name.is_empty())
            .map(str::to_owned)
            .collect()
    }

    /// The bucket that is restored; `None` for a whole backup.
    pub(super) fn target_bucket(&self) -> Option<&str> {
        self.new_name.as_deref().or(self.bucket.as_deref())
    }

    fn check(&self) -> Result<(), NodeError> {
        if self.bucket.is_some() && !self.excluded_buckets.is_empty() {
            return Err(refusal_error(
                "only the restore of a whole backup can leave buckets out",
            ));
        }

        if self.bucket.is_some() && self.promote {
            return Err(refusal_error(
                "only the restore of a whole backup makes a copy that can be promoted",
            ));
        }
        if self.bucket.is_none() && self.replace {
            return Err(refusal_error(
                "only one bucket (`--bucket`) can be replaced",
            ));
        }
        self.check_public_keys()?;

        let Some(new_name) = &self.new_name else {
            return Ok(());
        };
        if self.bucket.is_none() {
            return Err(refusal_error(
                "a new name (`--as`) needs the bucket that gets it (`--bucket`)",
            ));
        }
        if restore_marker::is_marker(new_name) {
            return Err(refusal_error("this name is reserved for restores"));
        }
        check_bucket_name(new_name)
            .map_err(|error| NodeError::Control(Refused::BadName(error.to_string())))
    }

    /// Refuses to restore the bucket of the app's stored objects while the app runs. An object may
    /// derive the keys that it writes from a counter, so with an older counter it would overwrite
    /// newer values.
    fn check_app_is_stopped(&self, state: &State) -> Result<(), NodeError> {
        let is_held = self.hold_app || state.sections.site_app_state.is_suspended;
        let objects_bucket = self
            .target_bucket()
            .filter(|name| !is_held && state.holds_objects(name));
        let Some((objects_bucket, output_bucket)) =
            objects_bucket.zip(state.any_bucket_writable_by_objects())
        else {
            return Ok(());
        };

        Err(refusal_error(format!(
            "the objects in `{objects_bucket}` would count on from the backup, so their puts could overwrite newer \
             values, as in bucket `{output_bucket}`; add `--hold-app`, advance their counters if they number their \
             puts, and then run `ringfort app start`"
        )))
    }

    fn makes_copy(&self) -> bool {
        self.bucket.is_none() && !self.promote
    }

    fn includes_bucket(&self, bucket: &str) -> bool {
        !crate::migrate::must_not_be_restored(bucket)
            && self.bucket.as_deref().is_none_or(|wanted| wanted == bucket)
    }

    /// The name under which a bucket is restored.
    fn restored_name(&self, bucket: &str) -> String {
        self.new_name.clone().unwrap_or_else(|| bucket.to_owned())
    }
}

impl Backups {
    /// Receives a backup, checks it and closes its buckets. Stores no values.
    pub async fn begin_restore(
        self: &Arc<Self>,
        caller: &Caller,
        options: RestoreOptions,
        body: BodyChunks,
    ) -> Result<Restore, NodeError> {
        let job = self.start_restore_job(&options, 0);
        self.begin_restore_with_job(job, caller, options, body)
            .await
    }

    /// Registers a restore for progress reports. `bytes` is the size of its file, or 0 if that is
    /// unknown.
    pub(super) fn start_restore_job(&self, options: &RestoreOptions, bytes: u64) -> Arc<Job> {
        let name = options.target_bucket().unwrap_or_default().to_owned();
        self.jobs.start(name, JobStep::Receiving, bytes)
    }

    pub(super) async fn begin_restore_with_job(
        self: &Arc<Self>,
        job: Arc<Job>,
        caller: &Caller,
        options: RestoreOptions,
        body: BodyChunks,
    ) -> Result<Restore, NodeError> {
        options.check()?;
        self.check_clock().await?;

        // Refuse early if busy, but do not hold a permit during a slow upload.
        drop(self.permits.acquire_long_job()?);
        let file = self.disk.spool_to_file(body).await;
        self.control.recheck_access(caller)?;
        self.verify_and_lock(job, caller, options, file?).await
    }

    /// Runs the checks that do not need the file, so that a restore can be refused before its
    /// backup is fetched.
    pub(super) async fn check_restorable(&self, options: &RestoreOptions) -> Result<(), NodeError> {
        options.check()?;
        self.check_clock().await?;
        self.control.raft.catch_up().await?;

        let state = self.control.state();
        let (options, _) = options.clone().redirect_to_staging(&state);
        let targets = options
            .target_bucket()
            .map(str::to_owned)
            .into_iter()
            .collect();
        match state.plan_restore(
            &restore::marker_bucket_name(options.target_bucket()),
            "",
            &targets,
        ) {
            // An unfinished restore can be resumed only from the same backup. Whether this is the
            // same backup is known only once the file is read, so do not refuse yet.
            Ok(_) | Err(restore::RestoreRefusal::OtherBackup(_)) => Ok(()),
            Err(obstacle) => Err(refusal_error(obstacle)),
        }
    }

    async fn verify_and_lock(
        self: &Arc<Self>,
        job: Arc<Job>,
        caller: &Caller,
        options: RestoreOptions,
        file: File,
    ) -> Result<Restore, NodeError> {
        let upload = Upload {
            file,
            key_file_text: options.key_file_text.clone(),
        };
        let permit = self.permits.acquire_long_job()?;
        let read_options = options.clone();
        let read = move || {
            Contents::read_and_verify(&upload, &read_options, &job)
                .map(|contents| (upload, contents, job))
        };
        let (upload, mut contents, job) = worker::block("reading a backup", read).await?;

        self.control.raft.catch_up().await?;
        options.check_app_is_stopped(&self.control.state())?;
        let (options, replaced) = options.redirect_to_staging(&self.control.state());
        if let Some(name) = &replaced {
            for saved in contents
                .buckets
                .iter_mut()
                .filter(|it| options.includes_bucket(&it.header.name))
            {
                in_place::adopt_existing_definition(
                    &self.control.state(),
                    name,
                    &mut saved.header,
                )?;
            }
        }

        let selected_headers: Vec<_> = contents
            .selected_buckets(&options)
            .into_iter()
            .map(|saved| saved.header)
            .collect();
        check_selection(&contents, &options, &selected_headers)?;

        // Verify the app before the saved settings apply, so that a backup cannot supply the key
        // that makes its own app trusted.
        let state = self.control.state();
        let are_definitions_restored = state.is_being_restored() && !state.awaits_first_buckets();
        if !contents.app_package.is_empty() && !are_definitions_restored {
            self.packages
                .check(contents.app_package.clone().into())
                .await?;
        }
        if options.bucket.is_none() && !are_definitions_restored {
            let fleet_check = manage::check_restore(&self.control.state(), &contents.fleets);
            fleet_check.map_err(|why| {
                NodeError::Unprocessable(format!(
                    "a fleet of this backup does not fit in here: {why}"
                ))
            })?;
        }

        let names = selected_headers
            .into_iter()
            .map(|header| header.name)
            .collect();
        let marker = restore::marker_bucket_name(options.target_bucket());
        let has_archives = contents
            .header
            .as_ref()
            .is_some_and(|header| header.format > FORMAT_WITHOUT_ARCHIVES);
        if replaced.is_some() || has_archives || (options.makes_copy() && !are_definitions_restored)
        {
            // The cluster's data format level cannot be lowered, so a restore that is refused
            // anyway must not raise it.
            self.check_restorable(&options).await?;
            self.control.require_level(caller, Level::FOUR).await?;
        }

        let created_at = contents.created_at();
        let lock = RestoreLock::acquire(self, caller, &created_at, marker, names, replaced).await?;
        Ok(Restore {
            backups: Arc::clone(self),
            caller: caller.clone(),
            upload: Arc::new(upload),
            options,
            contents,
            _permit: permit,
            lock,
            job,
        })
    }

    /// Fails if this node's clock disagrees with the cluster's. A restore uses the clock to drop
    /// expired values, and to derive fencing tokens and versions.
    async fn check_clock(&self) -> Result<(), NodeError> {
        let cluster_time = self.cluster.wait_for_time().await?;
        if cluster_time.uncertainty_ms + cluster_time.now_ms.abs_diff(WallTime::now().as_millis())
            > time::millis(CLOCK_SKEW_MAX)
        {
            return Err(NodeError::ClockDisputed);
        }
        Ok(())
    }
}

impl Restore {
    /// Restores everything and waits until it is durable. Stops if the receiver of `progress_tx` is
    /// dropped. After the error `RestoreStopped`, some buckets stay closed. After the error
    /// `RestoreIncomplete`, all buckets are open but some rows are missing.
    pub async fn run(
        mut self,
        progress_tx: mpsc::Sender<ImportProgress>,
    ) -> Result<RestoreReport, NodeError> {
        let mut report = RestoreReport {
            made: self.contents.created_at(),
            ..RestoreReport::default()
        };
        let targets = match Box::pin(self.prepare(&mut report)).await {
            Ok(targets) => targets,
            Err(error) => return Err(self.abort(error).await),
        };

        // The thread owns `self`, so the restore keeps its lock on the buckets even if the request
        // is dropped.
        worker::block("restoring a backup", move || {
            let store_result = self.store_and_open(targets, progress_tx, &mut report);
            let import_report = store_result
                .map_err(|error| tokio::runtime::Handle::current().block_on(self.abort(error)))?;
            if import_report.rejected > 0 {
                return Err(NodeError::RestoreIncomplete {
                    count: import_report.rejected,
                    named: describe_rejected_rows(&import_report),
                });
            }

            report.stored += import_report.stored + import_report.unchanged;
            report.expired = import_report.expired;
            self.complete_report(&mut report);
            Ok(report)
        })
        .await
    }

    /// Ends a failed attempt, and returns the error for its caller.
    async fn abort(&self, error: NodeError) -> NodeError {
        // Unwrap an import error to drop its line number, which would not help the user of a
        // restore.
        let error = if let NodeError::Interrupted { source, .. } = error {
            source
        } else {
            Box::new(error)
        };
        if self.lock.reopen_replaced().await {
            NodeError::ReplaceStopped(error)
        } else {
            NodeError::RestoreStopped(error)
        }
    }

    /// Restores everything that must exist before the values are stored, and creates the empty
    /// buckets.
    async fn prepare(
        &mut self,
        report: &mut RestoreReport,
    ) -> Result<Vec<TargetBucket>, NodeError> {
        let now_ms = self.backups.cluster.earliest_time_ms();
        self.contents
            .advance_fencing_tokens(now_ms, self.options.bucket.is_none());
        let Self {
            backups,
            caller,
            options,
            contents,
            lock,
            upload,
            ..
        } = &*self;

        lock.wait_until_replaced_bucket_closed().await?;

        // Decide whether the cluster is a copy, and set up backup encryption, before any setting,
        // task or value is restored.
        if options.promote {
            backups.promote(caller).await?;
        } else if self.restores_definitions() {
            backups.mark_as_copy(caller, contents).await?;
        }
        backups
            .inherit_backup_key(caller, contents, options, report)
            .await?;

        if self.restores_definitions() {
            backups
                .control
                .submit(caller, Command::RecordFullRestore { at_ms: now_ms })
                .await?;

            // Restore tokens early, because devices retry after a 503 but give up after a 401. If
            // the buckets are not closed, tokens come after the values instead, so that devices
            // cannot read half-filled buckets.
            if lock.is_exclusive() {
                backups.restore_access(caller, contents, report).await?;
            }
            backups
                .restore_documents(caller, Arc::clone(upload), report)
                .await?;
        } else if backups
            .control
            .state()
            .sections
            .app
            .active_version()
            .is_some()
        {
            if options.hold_app && lock.replaced_bucket.is_none() {
                backups.hold_app(caller, report).await?;
            }
            report
                .kept
                .extend(lock.is_resumed.then(|| "the app".to_owned()));
        }
        self.create_buckets().await
    }

    /// Whether this attempt restores users, tasks and other definitions. A resumed attempt does
    /// not: the cluster is already in service, and an admin may have removed some of them since.
    fn restores_definitions(&self) -> bool {
        self.options.bucket.is_none() && !self.lock.is_resumed
    }

    async fn create_buckets(&self) -> Result<Vec<TargetBucket>, NodeError> {
        let Self {
            backups,
            caller,
            options,
            contents,
            lock,
            ..
        } = self;
        let mut saved_buckets = contents.selected_buckets(options);
        saved_buckets.retain(|saved| lock.must_fill(&saved.header.name));
        let buckets = lock
            .create_buckets(
                saved_buckets
                    .iter()
                    .map(|saved| saved.header.clone())
                    .collect(),
            )
            .await?;

        let inherited_floor = lock.replaced_bucket.as_ref().and_then(|name| {
            Some((
                staging_bucket(name),
                in_place::inherited_min_timestamp_ms(&backups.control.state(), name)?,
            ))
        });
        for (bucket, floor_ms) in contents
            .min_version_timestamps(options, backups.cluster.earliest_time_ms())
            .into_iter()
            .chain(inherited_floor)
        {
            if lock.must_fill(&bucket) {
                backups
                    .control
                    .submit(caller, Command::RaiseTimestampFloor { bucket, floor_ms })
                    .await?;
            }
        }
        Ok(saved_buckets
            .into_iter()
            .zip(buckets)
            .map(|(saved, bucket)| TargetBucket { saved, bucket })
            .collect())
    }

    /// Stores the buckets in stages (groups of buckets), and opens the buckets of each stage to
    /// clients when that stage is complete. Blocks.
    fn store_and_open(
        &self,
        targets: Vec<TargetBucket>,
        progress_tx: mpsc::Sender<ImportProgress>,
        report: &mut RestoreReport,
    ) -> Result<ImportReport, NodeError> {
        let Self {
            backups,
            caller,
            lock,
            job,
            ..
        } = self;
        let runtime = tokio::runtime::Handle::current();
        let mut cursor = BackupCursor::new(&self.upload);
        job.begin_step(
            JobStep::Restoring,
            targets.iter().map(TargetBucket::weight).sum(),
        );

        let row_count = targets
            .iter()
            .map(|it| it.saved.lines.end.lines - it.saved.lines.start.lines)
            .sum();
        let existing_row_policy = if lock.is_exclusive() {
            ExistingValuePolicy::Replace
        } else {
            ExistingValuePolicy::Keep
        };
        let client_tx = progress_tx.clone();
        let mut import_writer = targets.first().map(|first| {
            ImportWriter::new(
                backups.kv.clone(),
                first.bucket.clone(),
                existing_row_policy,
                ImportReport::default(),
                ProgressReporter::new(progress_tx, row_count),
            )
        });

        let is_full_restore = self.options.bucket.is_none();
        let opens_early = is_full_restore && lock.is_exclusive();
        let stages = if opens_early {
            stages::group_into_stages(targets)
        } else {
            vec![targets]
        };

        let mut last_filled = Default::default();
        for (stage_index, stage) in stages.iter().enumerate() {
            for target in stage {
                report.stored += cursor.store_bucket(
                    backups,
                    lock,
                    job,
                    import_writer.as_mut().ok_or(NodeError::Unknown)?,
                    target,
                )?;
            }
            let filled = stage
                .iter()
                .map(|it| (it.saved.header.name.clone(), it.bucket.clone()))
                .collect();

            // Attach the sinks only after the values are stored. Otherwise each restored value
            // would be delivered as a change.
            if is_full_restore {
                self.attach_sinks(&mut cursor, &filled, report)?;
            }
            if stage_index == 0 && self.restores_definitions() {
                runtime.block_on(Box::pin(self.restore_definitions(report)))?;
            }

            if stage_index + 1 < stages.len() {
                runtime.block_on(lock.open_buckets(&report.made, &filled))?;
                job.record_opened(filled.into_keys());
            } else {
                last_filled = filled;
            }
        }

        let mut rows =
            import_writer.map_or_else(|| Ok(ImportReport::default()), ImportWriter::finish)?;
        rows.stored = rows.stored.saturating_sub(cursor.archive_rows);
        match (&lock.replaced_bucket, describe_rejected_rows(&rows).first()) {
            (None, _) => runtime.block_on(lock.finish(&last_filled))?,
            (Some(_), None) if client_tx.is_closed() => return Err(NodeError::Unknown),
            (Some(name), None) => {
                // Stop the app only now. It could keep running while the replacement bucket was
                // filled.
                let has_app = backups
                    .control
                    .state()
                    .sections
                    .app
                    .active_version()
                    .is_some();
                if self.options.hold_app && has_app {
                    runtime.block_on(backups.hold_app(caller, report))?;
                }
                runtime.block_on(Box::pin(self.switch_to_staging(name, &last_filled, report)))?;
            }
            (Some(_), Some(first_rejected)) => {
                let why = format!(
                    "{} keys cannot be stored, the first in {first_rejected}",
                    rows.rejected
                );
                return Err(NodeError::Unprocessable(why));
            }
        }
        Ok(rows)
    }

    /// Restores the sinks of the `filled` buckets, with the changes that they had not delivered. Blocks.
    fn attach_sinks(
        &self,
        cursor: &mut BackupCursor<'_>,
        filled: &BTreeMap<String, Bucket>,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        let Self {
            backups,
            caller,
            contents,
            ..
        } = self;
        let runtime = tokio::runtime::Handle::current();

        let sink_buckets = runtime.block_on(backups.restore_sinks(
            caller,
            &contents.configuration.sinks,
            filled,
            report,
        ))?;
        if !sink_buckets.is_disjoint(&contents.undelivered_sink_buckets) {
            cursor.store_undelivered(backups, &contents.undelivered_lines, &sink_buckets)?;
        }
        Ok(())
    }

    /// Restores the tasks, sources, settings and app, and the users and tokens if they were not
    /// restored earlier.
    async fn restore_definitions(&self, report: &mut RestoreReport) -> Result<(), NodeError> {
        let Self {
            backups,
            caller,
            options,
            contents,
            ..
        } = self;
        let SavedConfiguration {
            tasks,
            sources,
            settings,
            app_outputs,
            ..
        } = &contents.configuration;
        if !self.lock.is_exclusive() {
            backups.restore_access(caller, contents, report).await?;
        }

        for (name, task) in tasks {
            if backups.control.state().tasks.by_name.contains_key(name) {
                report.kept.push(format!("task {name}"));
            }
            backups.control.recheck_access(caller)?;
            if backups.control.state().source(name).is_err() {
                report.note_removed_secrets(
                    &format!("task {name}"),
                    task.definition.call.as_deref().unwrap_or(""),
                );
                backups.tasks.restore(caller, name, task).await?;
            }
        }
        for (name, source) in sources {
            backups
                .restore_source(caller, name.clone(), source, report)
                .await?;
        }

        report
            .kept
            .extend(backups.configuration.restore(caller, settings).await?);
        if contents.app_package.is_empty() {
            return Ok(());
        }

        let paused_tasks = tasks
            .iter()
            .filter(|(_, task)| task.paused_by_app)
            .map(|(name, _)| name.clone())
            .collect();
        let app = SavedApp {
            package: contents.app_package.clone(),
            paused_tasks,
            writable_buckets: app_outputs.clone(),
        };
        backups.restore_app(caller, app, options, report).await
    }
}

fn describe_rejected_rows(rows: &ImportReport) -> Vec<String> {
    rows.errors
        .iter()
        .map(|RowError { line, reason, .. }| format!("line {line}, {reason}"))
        .collect()
}

/// Refuses options that name a bucket which the backup lacks, or whose values it left out.
fn check_selection(
    contents: &Contents,
    options: &RestoreOptions,
    selected_headers: &[BucketHeader],
) -> Result<(), NodeError> {
    let unknown_exclusion = options
        .excluded_buckets
        .iter()
        .find(|name| selected_headers.iter().all(|header| header.name != **name));
    let unmatched_bucket = if selected_headers.is_empty() {
        options.bucket.as_ref()
    } else {
        None
    };
    if let Some(bucket) = unmatched_bucket.or(unknown_exclusion) {
        let saved_names =
            restore::quoted_list(contents.buckets.iter().map(|saved| &saved.header.name));
        let flag = if selected_headers.is_empty() && options.bucket.is_some() {
            "--bucket"
        } else {
            "--without"
        };
        return Err(refusal_error(format!(
            "there is no bucket `{bucket}` in this backup (`{flag}`); it has {saved_names}"
        )));
    }
    if let Some(bucket) = &options.bucket
        && selected_headers.iter().any(|header| header.left_out)
    {
        return Err(refusal_error(format!(
            "the values of bucket `{bucket}` were left out of this backup by `backup_without`"
        )));
    }
    Ok(())
}

//! Restores a whole backup into a new cluster, or a single bucket into a running cluster. The
//! backup file is checked completely before anything changes, and existing data is replaced only on
//! request.
//!
//! While a bucket is being filled, it is normally *closed*: clients get 503 for it. A full restore
//! opens the buckets in stages, as they are completed.

mod combine;
mod contents;
mod copy;
mod definitions;
mod health;
mod in_place;
pub mod listed;
pub(crate) mod overlay;
mod report;
mod stages;
pub mod to_time;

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
use ringfort_proto::control::replace::staging_bucket_name;
use ringfort_proto::control::{Bucket, Command, State, restore};
use ringfort_proto::kv::key::check_bucket_name;
use ringfort_proto::level::FormatLevel;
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
    pub replaces_existing: bool,
    /// Whether the restored cluster takes over from the original cluster at once. If false, the
    /// restored cluster is a copy, which contacts no external server until an admin promotes it.
    pub promotes_cluster: bool,
    pub skips_app: bool,
    /// The buckets to restore empty, without their values.
    pub excluded_buckets: BTreeSet<String>,
    /// Whether the app is suspended until an admin starts it.
    pub suspends_app: bool,
    /// The content of the file with the private key, for an encrypted backup.
    pub key_file_text: Option<Redacted<String>>,
    /// If the client has decrypted the backup itself: the public keys that correspond to the
    /// private key it used.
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
    /// What the restore did not overwrite: existing users, tokens, tasks and documents with the
    /// same names as in the backup, and settings that retain their current values.
    pub kept: Vec<String>,
    /// What the operator still has to do after the restore, such as setting secrets.
    #[serde(default)]
    pub notes: Vec<String>,
    /// Whether the restored cluster is only a copy of the original cluster. A copy contacts no
    /// external server until it is promoted with `POST /v1/promote`.
    #[serde(default)]
    pub is_copy: bool,
    /// For each replaced bucket that an increment has saved, the time to restore it to in order to
    /// undo this restore.
    #[serde(default)]
    pub undo_times: BTreeMap<String, String>,
}

impl RestoreReport {
    /// Adds a note if the backup omitted secret parameters from the `address` of a source, sink or
    /// task.
    fn note_removed_secrets(&mut self, resource: &str, address: &str) {
        let parameter_names = ringfort_base::redact::removed_parameters(address).join("`, `");
        if !parameter_names.is_empty() {
            self.notes
                .push(format!("the address of {resource} lacks the secret `{parameter_names}`; set it again before you resume it"));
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
    /// Parses the value for `excluded_buckets`: bucket names that are separated by commas or
    /// spaces.
    pub fn parse_bucket_names(list: &str) -> BTreeSet<String> {
        list.split([',', ' '])
            .filter(|name| !name.is_empty())
            .map(str::to_owned)
            .collect()
    }

    /// The name under which a single bucket is restored. `None` if the whole backup is restored.
    pub(super) fn target_bucket(&self) -> Option<&str> {
        self.new_name.as_deref().or(self.bucket.as_deref())
    }

    fn check(&self) -> Result<(), NodeError> {
        if self.bucket.is_some() && !self.excluded_buckets.is_empty() {
            return Err(refusal_error(
                "only the restore of a whole backup can leave buckets out",
            ));
        }

        if self.bucket.is_some() && self.promotes_cluster {
            return Err(refusal_error(
                "only the restore of a whole backup makes a copy that can be promoted",
            ));
        }
        if self.bucket.is_none() && self.replaces_existing {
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

    /// Refuses to restore a bucket of app objects (stateful instances of the app's classes) if the
    /// app keeps running and its objects can write to other buckets. An object may generate keys
    /// from a counter, so a restored, older counter would make it overwrite newer values.
    fn check_objects_cannot_overwrite(&self, state: &State) -> Result<(), NodeError> {
        let is_suspended = self.suspends_app || state.sections.site_app_state.is_suspended;
        let objects_bucket = self
            .target_bucket()
            .filter(|name| !is_suspended && state.holds_app_objects(name));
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

    fn creates_cluster_copy(&self) -> bool {
        self.bucket.is_none() && !self.promotes_cluster
    }

    fn includes_bucket(&self, bucket: &str) -> bool {
        !crate::migrate::must_not_be_restored(bucket)
            && self
                .bucket
                .as_deref()
                .is_none_or(|selected_name| selected_name == bucket)
    }

    /// The name under which a bucket is restored.
    fn restored_name(&self, bucket: &str) -> String {
        self.new_name.clone().unwrap_or_else(|| bucket.to_owned())
    }
}

impl Backups {
    /// Receives and checks a backup, and closes the target buckets. [`Restore::run`] then stores
    /// the values.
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

    /// Registers a restore for progress reports. `file_bytes` is the size of the backup file, or 0
    /// if the size is unknown.
    pub(super) fn start_restore_job(&self, options: &RestoreOptions, file_bytes: u64) -> Arc<Job> {
        let name = options.target_bucket().unwrap_or_default().to_owned();
        self.jobs.start(name, JobStep::Receiving, file_bytes)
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

        // Refuse early if the node is already running too many long jobs. Release the permit at
        // once, because the upload may be slow.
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
            // Ignore `OtherBackup`, which means that an unfinished restore is from a backup with
            // another start time. This backup's start time is unknown until its file is read, and
            // the placeholder `""` above never matches.
            Ok(_) | Err(restore::RestoreRefusal::OtherBackup(_)) => Ok(()),
            Err(refusal) => Err(refusal_error(refusal)),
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
        let read_backup = move || {
            Contents::read_and_verify(&upload, &read_options, &job)
                .map(|contents| (upload, contents, job))
        };
        let (upload, mut contents, job) =
            worker::run_blocking("reading a backup", read_backup).await?;

        self.control.raft.catch_up().await?;
        options.check_objects_cannot_overwrite(&self.control.state())?;
        let (options, replaced_bucket) = options.redirect_to_staging(&self.control.state());
        if let Some(name) = &replaced_bucket {
            for saved_bucket in contents
                .buckets
                .iter_mut()
                .filter(|saved| options.includes_bucket(&saved.header.name))
            {
                in_place::adopt_existing_definition(
                    &self.control.state(),
                    name,
                    &mut saved_bucket.header,
                )?;
            }
        }

        let selected_headers: Vec<_> = contents
            .selected_buckets(&options)
            .into_iter()
            .map(|saved_bucket| saved_bucket.header)
            .collect();
        check_selection(&contents, &options, &selected_headers)?;

        // Verify the app's signature before the backup's settings are applied. Otherwise a backup
        // could add a trusted signing key for its own app.
        let state = self.control.state();
        let are_definitions_restored =
            state.is_full_restore_unfinished() && !state.awaits_first_buckets();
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

        let target_names = selected_headers
            .into_iter()
            .map(|header| header.name)
            .collect();
        let marker_name = restore::marker_bucket_name(options.target_bucket());
        let has_archives = contents
            .header
            .as_ref()
            .is_some_and(|header| header.format > FORMAT_WITHOUT_ARCHIVES);
        if replaced_bucket.is_some()
            || has_archives
            || (options.creates_cluster_copy() && !are_definitions_restored)
        {
            // The cluster's internal data format must be at level 4 to replace a bucket, to restore
            // archived idempotency keys or to mark the cluster as a copy. Raising the level is
            // irreversible, so first check that the restore will not be refused.
            self.check_restorable(&options).await?;
            self.control
                .ensure_format_level(caller, FormatLevel::FOUR)
                .await?;
        }

        let created_at = contents.created_at();
        let lock = RestoreLock::acquire(
            self,
            caller,
            &created_at,
            marker_name,
            target_names,
            replaced_bucket,
        )
        .await?;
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

        // The blocking thread owns `self`, so the restore keeps its lock on the buckets even if the
        // request is dropped.
        worker::run_blocking("restoring a backup", move || {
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
        // Replace an import error with its cause. The import error only adds a line number, which
        // is of no use for a restore.
        let error = if let NodeError::ImportInterrupted { source, .. } = error {
            source
        } else {
            Box::new(error)
        };
        if self.lock.abort_replacement().await {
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
        if let Some(name) = &lock.replaced_bucket {
            backups.save_before_replacing(caller, name, report).await?;
        }

        // Two steps must come before any setting, task or value is restored:
        // - Promote the cluster, or mark it as a copy.
        // - Set up the encryption of the backups that the restored cluster will make.
        if options.promotes_cluster {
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

            // Restore the access tokens before the values, so that a device gets 503 and retries,
            // instead of getting 401 and giving up.
            //
            // The buckets stay open if the cluster's bucket limit leaves no room for the marker
            // bucket that closes them. The tokens would then let devices read half-filled buckets,
            // so `restore_definitions` restores them after the values.
            if lock.has_closed_buckets() {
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
            if options.suspends_app && lock.replaced_bucket.is_none() {
                backups.suspend_app(caller, report).await?;
            }
            report
                .kept
                .extend(lock.is_resumed.then(|| "the app".to_owned()));
        }
        self.create_buckets().await
    }

    /// Whether this attempt restores users, tasks and other definitions. A resumed attempt skips
    /// them, because the cluster is already in service, and an admin may have removed some
    /// definitions in the meantime.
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

        let inherited_timestamp_floor = lock.replaced_bucket.as_ref().and_then(|name| {
            Some((
                staging_bucket_name(name),
                in_place::inherited_min_timestamp_ms(&backups.control.state(), name)?,
            ))
        });
        for (bucket, floor_ms) in contents
            .min_version_timestamps(options, backups.cluster.earliest_time_ms())
            .into_iter()
            .chain(inherited_timestamp_floor)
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

    /// Whether a restored value replaces an existing value. It does not if the buckets could not be
    /// closed, because clients may then have written newer values during the restore.
    fn existing_value_policy(&self) -> ExistingValuePolicy {
        if self.lock.has_closed_buckets() {
            ExistingValuePolicy::Replace
        } else {
            ExistingValuePolicy::Keep
        }
    }

    /// Stores the buckets in groups, called stages. Opens each stage's buckets to clients as soon
    /// as that stage is complete. Does blocking I/O.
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
            .map(|target| target.saved.lines.end.line_count - target.saved.lines.start.line_count)
            .sum();
        let client_probe_tx = progress_tx.clone();
        let mut import_writer = targets.first().map(|first_target| {
            ImportWriter::new(
                backups.kv.clone(),
                first_target.bucket.clone(),
                self.existing_value_policy(),
                ImportReport::default(),
                ProgressReporter::new(progress_tx, row_count),
            )
        });

        let is_full_restore = self.options.bucket.is_none();
        let opens_in_stages = is_full_restore && lock.has_closed_buckets();
        let stages = if opens_in_stages {
            stages::group_into_stages(targets)
        } else {
            vec![targets]
        };

        let mut final_stage_buckets = Default::default();
        for (stage_index, stage) in stages.iter().enumerate() {
            for target in stage {
                report.stored += cursor.store_bucket(
                    backups,
                    lock,
                    job,
                    import_writer.as_mut().ok_or(NodeError::Unconfirmed)?,
                    target,
                )?;
            }
            let filled_buckets = stage
                .iter()
                .map(|target| (target.saved.header.name.clone(), target.bucket.clone()))
                .collect();

            // Attach the sinks only after the values are stored. Otherwise each restored value
            // would be delivered as a change.
            if is_full_restore {
                self.attach_sinks(&mut cursor, &filled_buckets, report)?;
            }
            if stage_index == 0 && self.restores_definitions() {
                runtime.block_on(Box::pin(self.restore_definitions(report)))?;
            }

            if stage_index + 1 < stages.len() {
                runtime.block_on(lock.open_buckets(&report.made, &filled_buckets))?;
                job.record_opened(filled_buckets.into_keys());
            } else {
                final_stage_buckets = filled_buckets;
            }
        }

        let mut import_report =
            import_writer.map_or_else(|| Ok(ImportReport::default()), ImportWriter::finish)?;
        import_report.stored = import_report
            .stored
            .saturating_sub(cursor.archive_row_count);
        match (
            &lock.replaced_bucket,
            describe_rejected_rows(&import_report).first(),
        ) {
            (None, _) => runtime.block_on(lock.finish(&final_stage_buckets))?,
            (Some(_), None) if client_probe_tx.is_closed() => return Err(NodeError::Unconfirmed),
            (Some(name), None) => {
                // The values were written to a staging bucket, which now replaces the bucket
                // `name`. The app sees the restored values only after this switch, so it need not
                // be suspended any earlier.
                let has_app = backups
                    .control
                    .state()
                    .sections
                    .app
                    .active_version()
                    .is_some();
                if self.options.suspends_app && has_app {
                    runtime.block_on(backups.suspend_app(caller, report))?;
                }
                runtime.block_on(Box::pin(self.switch_to_staging(
                    name,
                    &final_stage_buckets,
                    report,
                )))?;
            }
            (Some(_), Some(first_rejected)) => {
                let why = format!(
                    "{} keys cannot be stored, the first in {first_rejected}",
                    import_report.rejected
                );
                return Err(NodeError::Unprocessable(why));
            }
        }
        Ok(import_report)
    }

    /// Restores the sinks of `filled_buckets`, and the changes that those sinks had not delivered.
    /// Does blocking I/O.
    fn attach_sinks(
        &self,
        cursor: &mut BackupCursor<'_>,
        filled_buckets: &BTreeMap<String, Bucket>,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        let Self {
            backups,
            caller,
            contents,
            ..
        } = self;
        let runtime = tokio::runtime::Handle::current();

        let sink_bucket_pairs = runtime.block_on(backups.restore_sinks(
            caller,
            &contents.configuration.sinks,
            filled_buckets,
            report,
        ))?;
        if !sink_bucket_pairs.is_disjoint(&contents.undelivered_sink_buckets) {
            cursor.store_undelivered(backups, &contents.undelivered_lines, &sink_bucket_pairs)?;
        }
        Ok(())
    }

    /// Restores the tasks, sources, settings and app. Also restores the users and tokens, unless
    /// [`Self::prepare`] has done so.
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
            app_writable_buckets,
            ..
        } = &contents.configuration;
        if !self.lock.has_closed_buckets() {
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
            writable_buckets: app_writable_buckets.clone(),
        };
        backups.restore_app(caller, app, options, report).await
    }
}

fn describe_rejected_rows(import_report: &ImportReport) -> Vec<String> {
    import_report
        .errors
        .iter()
        .map(|RowError { line, reason, .. }| format!("line {line}, {reason}"))
        .collect()
}

/// Fails if the options name a bucket that is not in the backup. Also fails if the options select a
/// single bucket whose values the backup omits.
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
    match (&options.bucket, selected_headers.first()) {
        (Some(name), Some(header)) => check_has_values(name, header),
        _ => Ok(()),
    }
}

fn check_has_values(name: &str, header: &BucketHeader) -> Result<(), NodeError> {
    if header.omits_values {
        return Err(refusal_error(format!(
            "the values of bucket `{name}` were left out of this backup by `backup_without`"
        )));
    }
    Ok(())
}

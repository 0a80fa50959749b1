//! Restores a backup into a new cluster, or one of its buckets into a running one. The whole file
//! is checked before anything changes, and existing data is replaced only on request. Clients get
//! 503 for each bucket until its values are back. Such a bucket is called closed, and the restore
//! opens it once it is complete.

mod contents;
mod copy;
mod definitions;
mod health;
mod in_place;
pub mod listed;
mod report;
mod stages;

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::claim::Claim;
use crate::format::{FORMAT_WITHOUT_ARCHIVES, SavedConfiguration};
use crate::progress::{Job, JobStep};
use crate::{Backups, refusal_error};
use contents::{Contents, Upload};
use ringfort_base::limits::CLOCK_SKEW_MAX;
use ringfort_base::redact::Redacted;
use ringfort_base::time::{self, WallTime};
use ringfort_features::fleets::manage;
use ringfort_kv::row_write::ExistingRow;
use ringfort_proto::control::replace::staging_bucket;
use ringfort_proto::control::{Command, State, restore};
use ringfort_proto::kv::key::check_bucket_name;
use ringfort_proto::level::Level;
use ringfort_proto::refusal::Refused;
use ringfort_proto::restore_marker;
use ringfort_runtime::admission::Permit;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::disk::Pieces;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_transfer::import::storing::{ImportWriter, ProgressReporter};
use ringfort_transfer::import::{ImportProgress, ImportReport, RowError};
use stages::{Cursor, Target};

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
    /// The text of a key file, for an encrypted backup.
    pub key: Option<Redacted<String>>,
    /// The public keys that belong to the key file, if the client has already decrypted the backup.
    pub encrypted_to: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RestoreReport {
    /// When the backup began.
    pub made: String,
    pub buckets: Vec<String>,
    /// Values and files stored durably.
    pub stored: u64,
    /// Values skipped because they had expired.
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
    file: Arc<Upload>,
    options: RestoreOptions,
    contents: Contents,
    _permit: Permit,
    claim: Claim,
    job: Arc<Job>,
}

struct SavedApp {
    package: Vec<u8>,
    /// The app's jobs that were paused because the deployed version no longer defined them.
    paused: BTreeSet<String>,
    outputs: BTreeSet<String>,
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
    pub(super) fn target(&self) -> Option<&str> {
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
        self.check_encrypted_to()?;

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

    /// Refuses to restore the app's objects while the app runs. An object may derive the keys that
    /// it writes from a counter, so with an older counter it would overwrite newer values.
    fn check_objects_are_held(&self, state: &State) -> Result<(), NodeError> {
        let is_held = self.hold_app || state.sections.app_site.is_held;
        let objects = self
            .target()
            .filter(|name| !is_held && state.holds_objects(name));
        let Some((objects, output)) = objects.zip(state.bucket_open_to_puts()) else {
            return Ok(());
        };

        Err(refusal_error(format!(
            "the objects in `{objects}` would count on from the backup, so their puts could overwrite newer values, as \
             in bucket `{output}`; add `--hold-app`, advance their counters if they number their puts, and then run \
             `ringfort app start`"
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
        body: Pieces,
    ) -> Result<Restore, NodeError> {
        let job = self.start_receiving(&options, 0);
        self.begin_restore_with_job(job, caller, options, body)
            .await
    }

    /// Lists a restore as running. `bytes` is the size of its file, or 0 if that is unknown.
    pub(super) fn start_receiving(&self, options: &RestoreOptions, bytes: u64) -> Arc<Job> {
        let name = options.target().unwrap_or_default().to_owned();
        self.jobs.start(name, JobStep::Receiving, bytes)
    }

    pub(super) async fn begin_restore_with_job(
        self: &Arc<Self>,
        job: Arc<Job>,
        caller: &Caller,
        options: RestoreOptions,
        body: Pieces,
    ) -> Result<Restore, NodeError> {
        options.check()?;
        self.check_clock().await?;

        // Refuse early if busy, but do not hold a permit during a slow upload.
        drop(self.permits.acquire_long_job()?);
        let file = self.disk.spool_to_file(body).await;
        self.control.recheck_access(caller)?;
        self.check_and_claim(job, caller, options, file?).await
    }

    /// Runs the checks that do not need the file, so that a restore can be refused before its
    /// backup is fetched.
    pub(super) async fn check_restorable(&self, options: &RestoreOptions) -> Result<(), NodeError> {
        options.check()?;
        self.check_clock().await?;
        self.control.group.catch_up().await?;

        let state = self.control.state();
        let (options, _) = options.clone().redirect_to_staging(&state);
        let targets = options.target().map(str::to_owned).into_iter().collect();
        match state.plan_restore(&restore::marker_of(options.target()), "", &targets) {
            // Whether this is the backup of an unfinished restore is known only once the file is
            // read.
            Ok(_) | Err(restore::RestoreObstacle::OtherBackup(_)) => Ok(()),
            Err(obstacle) => Err(refusal_error(obstacle)),
        }
    }

    async fn check_and_claim(
        self: &Arc<Self>,
        job: Arc<Job>,
        caller: &Caller,
        options: RestoreOptions,
        file: File,
    ) -> Result<Restore, NodeError> {
        let file = Upload {
            file,
            key: options.key.clone(),
        };
        let permit = self.permits.acquire_long_job()?;
        let read_options = options.clone();
        let read = move || {
            Contents::read_and_verify(&file, &read_options, &job)
                .map(|contents| (file, contents, job))
        };
        let (file, mut contents, job) = worker::block("reading a backup", read).await?;

        self.control.group.catch_up().await?;
        options.check_objects_are_held(&self.control.state())?;
        let (options, replaced) = options.redirect_to_staging(&self.control.state());
        if let Some(name) = &replaced {
            for section in contents
                .buckets
                .iter_mut()
                .filter(|it| options.includes_bucket(&it.head.name))
            {
                in_place::adopt_definition(&self.control.state(), name, &mut section.head)?;
            }
        }

        let selected_headers: Vec<_> = contents
            .selected_buckets(&options)
            .into_iter()
            .map(|section| section.head)
            .collect();
        let unknown_exclusion = options
            .excluded_buckets
            .iter()
            .find(|name| selected_headers.iter().all(|head| head.name != **name));
        let unmatched_bucket = if selected_headers.is_empty() {
            options.bucket.as_ref()
        } else {
            None
        };
        if let Some(bucket) = unmatched_bucket.or(unknown_exclusion) {
            let saved_names =
                restore::quoted(contents.buckets.iter().map(|section| &section.head.name));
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
            && selected_headers.iter().any(|head| head.left_out)
        {
            return Err(refusal_error(format!(
                "the values of bucket `{bucket}` were left out of this backup by `backup_without`"
            )));
        }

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
                NodeError::Unsuitable(format!(
                    "a fleet of this backup does not fit in here: {why}"
                ))
            })?;
        }

        let names = selected_headers.into_iter().map(|head| head.name).collect();
        let marker = restore::marker_of(options.target());
        let has_archives = contents
            .head
            .as_ref()
            .is_some_and(|head| head.format > FORMAT_WITHOUT_ARCHIVES);
        if replaced.is_some() || has_archives || (options.makes_copy() && !are_definitions_restored)
        {
            // The cluster's data format level cannot be lowered, so a restore that is refused
            // anyway must not raise it.
            self.check_restorable(&options).await?;
            self.control.require_level(caller, Level::FOUR).await?;
        }

        let created_at = contents.created_at();
        let claim = Claim::acquire(self, caller, &created_at, marker, names, replaced).await?;
        Ok(Restore {
            backups: Arc::clone(self),
            caller: caller.clone(),
            file: Arc::new(file),
            options,
            contents,
            _permit: permit,
            claim,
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
    /// dropped. After `RestoreStopped` some buckets stay closed. After `RestoreIncomplete` they are
    /// open but lack rows.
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
            Err(error) => return Err(self.stop(error).await),
        };

        // The thread owns `self`, so the restore keeps its claim on the buckets even if the request
        // is dropped.
        worker::block("restoring a backup", move || {
            let store_result = self.store_and_open(targets, progress_tx, &mut report);
            let rows = store_result
                .map_err(|error| tokio::runtime::Handle::current().block_on(self.stop(error)))?;
            if rows.rejected > 0 {
                return Err(NodeError::RestoreIncomplete {
                    count: rows.rejected,
                    named: rejected_rows(&rows),
                });
            }

            report.stored += rows.stored + rows.unchanged;
            report.expired = rows.expired;
            self.complete_report(&mut report);
            Ok(report)
        })
        .await
    }

    /// Ends a failed attempt, and returns the error for its caller.
    async fn stop(&self, error: NodeError) -> NodeError {
        // A line number would not help the user of a restore.
        let error = if let NodeError::Interrupted { source, .. } = error {
            source
        } else {
            Box::new(error)
        };
        if self.claim.reopen_replaced().await {
            NodeError::ReplaceStopped(error)
        } else {
            NodeError::RestoreStopped(error)
        }
    }

    /// Restores everything that must exist before the values are stored, and creates the empty
    /// buckets.
    async fn prepare(&mut self, report: &mut RestoreReport) -> Result<Vec<Target>, NodeError> {
        let now_ms = self.backups.cluster.time_ms();
        self.contents
            .advance_fences(now_ms, self.options.bucket.is_none());
        let Self {
            backups,
            caller,
            options,
            contents,
            claim,
            file,
            ..
        } = &*self;

        claim.check_closed_everywhere().await?;

        // Decide whether the cluster is a copy, and set up backup encryption, before any setting,
        // task or value is restored.
        if options.promote {
            backups.promote(caller).await?;
        } else if self.restores_definitions() {
            backups.mark_copy(caller, contents).await?;
        }
        backups
            .inherit_backup_key(caller, contents, options, report)
            .await?;

        if self.restores_definitions() {
            backups
                .control
                .submit(caller, Command::RaiseFloors { at_ms: now_ms })
                .await?;

            // Restore tokens early, because devices retry after a 503 but give up after a 401. If
            // the buckets are not closed, tokens come after the values instead, so that devices
            // cannot read half-filled buckets.
            if claim.is_exclusive() {
                backups.restore_access(caller, contents, report).await?;
            }
            backups
                .restore_documents(caller, Arc::clone(file), report)
                .await?;
        } else if backups.control.state().sections.app.current().is_some() {
            if options.hold_app && claim.replaced.is_none() {
                backups.hold_app(caller, report).await?;
            }
            report
                .kept
                .extend(claim.is_resumed.then(|| "the app".to_owned()));
        }
        self.create_buckets().await
    }

    /// Whether this attempt restores users, tasks and other definitions. A resumed attempt does
    /// not: the cluster is already in service, and an admin may have removed some of them since.
    fn restores_definitions(&self) -> bool {
        self.options.bucket.is_none() && !self.claim.is_resumed
    }

    async fn create_buckets(&self) -> Result<Vec<Target>, NodeError> {
        let Self {
            backups,
            caller,
            options,
            contents,
            claim,
            ..
        } = self;
        let mut sections = contents.selected_buckets(options);
        sections.retain(|section| claim.must_fill(&section.head.name));
        let buckets = claim
            .create_buckets(
                sections
                    .iter()
                    .map(|section| section.head.clone())
                    .collect(),
            )
            .await?;

        let inherited_floor = claim.replaced.as_ref().and_then(|name| {
            Some((
                staging_bucket(name),
                in_place::inherited_stamp_floor_ms(&backups.control.state(), name)?,
            ))
        });
        for (bucket, floor_ms) in contents
            .stamp_floors(options, backups.cluster.time_ms())
            .into_iter()
            .chain(inherited_floor)
        {
            if claim.must_fill(&bucket) {
                backups
                    .control
                    .submit(caller, Command::RaiseStamps { bucket, floor_ms })
                    .await?;
            }
        }
        Ok(sections
            .into_iter()
            .zip(buckets)
            .map(|(section, bucket)| Target { section, bucket })
            .collect())
    }

    /// Stores the buckets stage by stage, and opens each stage to clients when it is complete.
    /// Blocks.
    fn store_and_open(
        &self,
        targets: Vec<Target>,
        progress_tx: mpsc::Sender<ImportProgress>,
        report: &mut RestoreReport,
    ) -> Result<ImportReport, NodeError> {
        let Self {
            backups,
            caller,
            contents,
            claim,
            job,
            ..
        } = self;
        let runtime = tokio::runtime::Handle::current();
        let mut cursor = Cursor::new(&self.file);
        job.begin_step(JobStep::Restoring, targets.iter().map(Target::weight).sum());

        let rows = targets
            .iter()
            .map(|it| it.section.lines.end.lines - it.section.lines.start.lines)
            .sum();
        let existing_row_policy = if claim.is_exclusive() {
            ExistingRow::Replace
        } else {
            ExistingRow::Keep
        };
        let client_tx = progress_tx.clone();
        let mut import_writer = targets.first().map(|first| {
            ImportWriter::new(
                backups.kv.clone(),
                first.bucket.clone(),
                existing_row_policy,
                ImportReport::default(),
                ProgressReporter::new(progress_tx, rows),
            )
        });

        let is_full_restore = self.options.bucket.is_none();
        let opens_early = is_full_restore && claim.is_exclusive();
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
                    claim,
                    job,
                    import_writer.as_mut().ok_or(NodeError::Unknown)?,
                    target,
                )?;
            }
            let filled = stage
                .iter()
                .map(|it| (it.section.head.name.clone(), it.bucket.clone()))
                .collect();

            // Attach the sinks after the values are stored, or each value would be logged as a
            // change.
            if is_full_restore {
                let feeds = runtime.block_on(backups.restore_sinks(
                    caller,
                    &contents.configuration.sinks,
                    &filled,
                    report,
                ))?;
                if !feeds.is_disjoint(&contents.undelivered_feeds) {
                    cursor.store_undelivered(backups, &contents.undelivered_lines, &feeds)?;
                }
            }
            if stage_index == 0 && self.restores_definitions() {
                runtime.block_on(Box::pin(self.restore_definitions(report)))?;
            }

            if stage_index + 1 < stages.len() {
                runtime.block_on(claim.open_buckets(&report.made, &filled))?;
                job.record_opened(filled.into_keys());
            } else {
                last_filled = filled;
            }
        }

        let mut rows =
            import_writer.map_or_else(|| Ok(ImportReport::default()), ImportWriter::finish)?;
        rows.stored = rows.stored.saturating_sub(cursor.archive_rows);
        match (&claim.replaced, rejected_rows(&rows).first()) {
            (None, _) => runtime.block_on(claim.finish(&last_filled))?,
            (Some(_), None) if client_tx.is_closed() => return Err(NodeError::Unknown),
            (Some(name), None) => {
                // Stop the app only now. It could keep running while the replacement bucket was
                // filled.
                if self.options.hold_app && backups.control.state().sections.app.current().is_some()
                {
                    runtime.block_on(backups.hold_app(caller, report))?;
                }
                runtime.block_on(Box::pin(self.switch_to_staging(name, &last_filled, report)))?;
            }
            (Some(_), Some(first)) => {
                let why = format!(
                    "{} keys cannot be stored, the first in {first}",
                    rows.rejected
                );
                return Err(NodeError::Unsuitable(why));
            }
        }
        Ok(rows)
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
        if !self.claim.is_exclusive() {
            backups.restore_access(caller, contents, report).await?;
        }

        for (name, task) in tasks {
            if backups.control.state().tasks.all.contains_key(name) {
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

        let paused = tasks
            .iter()
            .filter(|(_, task)| task.paused_by_app)
            .map(|(name, _)| name.clone())
            .collect();
        let app = SavedApp {
            package: contents.app_package.clone(),
            paused,
            outputs: app_outputs.clone(),
        };
        backups.restore_app(caller, app, options, report).await
    }
}

fn rejected_rows(rows: &ImportReport) -> Vec<String> {
    rows.errors
        .iter()
        .map(|RowError { line, reason, .. }| format!("line {line}, {reason}"))
        .collect()
}

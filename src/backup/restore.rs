//! Restores a backup into a new cluster, or one of its buckets into a running one. The whole file is checked before
//! anything changes, and existing data is never replaced. Clients get 503 for each bucket until its values are back.
//! Such a bucket is called closed, and the restore opens it once it is complete.

mod contents;
mod definitions;
mod stages;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::claim::Claim;
use crate::format::SavedConfiguration;
use crate::progress::{Job, Step};
use crate::{Backups, refusal_error};
use contents::{BucketSection, Contents, Upload};
use ringfort_base::limits::CLOCK_SKEW_MAX;
use ringfort_base::redact::Redacted;
use ringfort_base::time::{self, WallTime};
use ringfort_features::fleets::manage;
use ringfort_kv::row_write::ExistingRow;
use ringfort_proto::control::format::Level;
use ringfort_proto::control::{Command, Refused, State, restore};
use ringfort_proto::kv::key::check_bucket_name;
use ringfort_runtime::admission::Permit;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::disk::Pieces;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_transfer::import::storing::{ImportWriter, Progress};
use ringfort_transfer::import::{ImportProgress, ImportReport, RowError};
use stages::{Cursor, Target};

const OLD_OBJECTS_WARNING: &str = "the app's objects are as old as the backup; if they number their puts, they will \
    overwrite the newer values of a bucket that you fill from elsewhere, so advance their counters first";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoreOptions {
    /// Restore only this bucket. `None` restores everything into a new cluster.
    pub bucket: Option<String>,
    /// The bucket's new name. `None` keeps the saved one.
    pub called: Option<String>,
    pub without_app: bool,
    /// The buckets to restore empty, without their values.
    pub without: BTreeSet<String>,
    /// The app waits until an admin starts it.
    pub hold_app: bool,
    /// The text of a key file, for an encrypted backup.
    pub key: Option<Redacted<String>>,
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
    /// Users, tokens, tasks and documents whose names were already taken, and settings that kept their current values.
    pub kept: Vec<String>,
    /// What the operator still has to do after the restore, such as setting secrets.
    #[serde(default)]
    pub notes: Vec<String>,
}

impl RestoreReport {
    /// Adds a note if the backup removed secret parameters from the address of a source or sink.
    fn note_removed_secrets(&mut self, what: &str, address: &str) {
        let names = ringfort_base::redact::removed_parameters(address).join("`, `");
        if !names.is_empty() {
            self.notes
                .push(format!("the address of {what} lacks the secret `{names}`; set it again before you resume it"));
        }
    }
}

/// A backup that was checked and can be restored here.
pub struct Restore {
    backups: Arc<Backups>,
    caller: Caller,
    file: Upload,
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

/// A note that lists the secrets to set again. A backup does not record which secrets it omitted, so they are inferred
/// from related settings.
fn missing_secrets_note(settings: &BTreeMap<String, String>, state: &State) -> Option<String> {
    let of_hub = ["hub_bundles", "check_in_every"].into_iter().find(|key| settings.contains_key(*key));
    let secret_by_setting = [
        (of_hub.unwrap_or("support_key"), "`hub_url` (and `update_window`)"),
        ("mail_user", "`mail_password`"),
        ("oidc_client", "`oidc_secret`"),
        ("backup_s3_access_key", "`backup_s3_secret`"),
        (if settings.contains_key("may_call") { "may_call" } else { "backup_s3_url" }, "a `call_proxy` with a login"),
        ("may_call", "and the secrets of sinks and sources"),
    ];

    let is_set = |secret: &str| state.sections.settings.contains_key(secret.trim_matches('`'));
    let likely: Vec<_> = secret_by_setting
        .into_iter()
        .filter(|(key, secret)| settings.contains_key(*key) && !is_set(secret))
        .map(|(_, it)| it)
        .collect();
    (!likely.is_empty()).then(|| {
        format!("a backup has no secrets for other servers; set those that you use again: {}", likely.join(", "))
    })
}

impl RestoreOptions {
    /// Parses a list of bucket names, separated by commas or spaces, for the `without` option.
    #[must_use]
    pub fn parse_bucket_names(list: &str) -> BTreeSet<String> {
        list.split([',', ' ']).filter(|name| !name.is_empty()).map(str::to_owned).collect()
    }

    /// The bucket that is restored; `None` for a whole backup.
    pub(super) fn target(&self) -> Option<&str> {
        self.called.as_deref().or(self.bucket.as_deref())
    }

    fn check(&self) -> Result<(), NodeError> {
        if self.bucket.is_some() && (self.hold_app || !self.without.is_empty()) {
            return Err(refusal_error("only the restore of a whole backup can leave buckets out or hold the app"));
        }

        let Some(called) = &self.called else { return Ok(()) };
        if self.bucket.is_none() {
            return Err(refusal_error("a new name (`--as`) needs the bucket that gets it (`--bucket`)"));
        }
        if restore::is_marker(called) {
            return Err(refusal_error("this name is reserved for restores"));
        }
        check_bucket_name(called).map_err(|error| NodeError::Control(Refused::BadName(error.to_string())))
    }

    fn includes_bucket(&self, bucket: &str) -> bool {
        // A marker bucket records an unfinished restore. Skip it, because release 0.2.0 included it in backups.
        !restore::is_marker(bucket) && self.bucket.as_deref().is_none_or(|wanted| wanted == bucket)
    }

    /// The name under which a bucket is restored.
    fn restored_name(&self, bucket: &str) -> String {
        self.called.clone().unwrap_or_else(|| bucket.to_owned())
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
        let job = self.jobs.start(options.target().unwrap_or_default().to_owned(), Step::Receiving, 0);
        self.begin_restore_with_job(job, caller, options, body).await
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
        drop(self.permits.long_job()?);
        let file = self.disk.take_in(body).await;
        self.control.recheck_access(caller)?;
        let file = Upload { file: file?, key: options.key.clone() };

        let permit = self.permits.long_job()?;
        let read_options = options.clone();
        let read = move || Contents::read_and_verify(&file, &read_options, &job).map(|contents| (file, contents, job));
        let (file, contents, job) = worker::block("reading a backup", read).await?;

        let wanted: Vec<_> = contents.selected_buckets(&options).into_iter().map(|section| section.head).collect();
        let unknown = options.without.iter().find(|name| wanted.iter().all(|head| head.name != **name));
        if let Some(bucket) = options.bucket.as_ref().filter(|_| wanted.is_empty()).or(unknown) {
            let saved = restore::quoted(contents.buckets.iter().map(|section| &section.head.name));
            return Err(refusal_error(format!("there is no bucket `{bucket}` in this backup; it has {saved}")));
        }
        if let Some(bucket) = &options.bucket
            && wanted.iter().any(|head| head.left_out)
        {
            return Err(refusal_error(format!(
                "the values of bucket `{bucket}` were left out of this backup by `backup_without`"
            )));
        }

        // Verify the app before the saved settings apply, so that a backup cannot supply the key that makes its own app
        // trusted.
        let state = self.control.state();
        let has_definitions = state.is_being_restored() && !state.awaits_first_buckets();
        if !contents.app.is_empty() && !has_definitions {
            self.packages.check(contents.app.clone().into()).await?;
        }
        if options.bucket.is_none() && !has_definitions {
            let fits = manage::check_restore(&self.control.state(), &contents.fleets);
            fits.map_err(|why| NodeError::Unsuitable(format!("a fleet of this backup does not fit in here: {why}")))?;
            self.control.require_level(caller, Level::TWO).await?;
        }

        let has_outputs = !contents.app.is_empty() && !contents.access.app_outputs.is_empty();
        let has_floors = !contents.stamp_floors(&options, self.cluster.time_ms()).is_empty();
        if options.hold_app || has_outputs || has_floors || wanted.iter().any(|head| !head.partition_by.is_key()) {
            self.control.require_level(caller, Level::THREE).await?;
        }

        let names = wanted.into_iter().map(|head| head.name).collect();
        let claim =
            Claim::acquire(self, caller, &contents.created_at(), restore::marker_of(options.target()), names).await?;
        Ok(Restore {
            backups: Arc::clone(self),
            caller: caller.clone(),
            file,
            options,
            contents,
            _permit: permit,
            claim,
            job,
        })
    }

    /// Fails if this node's clock disagrees with the cluster's. A restore uses the clock to drop expired values, and to
    /// derive fencing tokens and versions.
    async fn check_clock(&self) -> Result<(), NodeError> {
        let agreed = self.cluster.wait_for_time().await?;
        if agreed.doubt_ms + agreed.now_ms.abs_diff(WallTime::now().as_millis()) > time::millis(CLOCK_SKEW_MAX) {
            return Err(NodeError::ClockDisputed);
        }
        Ok(())
    }
}

impl Restore {
    /// Restores everything and waits until it is durable. Stops if the receiver of `to` is dropped. After
    /// `RestoreStopped` some buckets stay closed. After `RestoreIncomplete` they are open but lack rows.
    pub async fn run(self, to: mpsc::Sender<ImportProgress>) -> Result<RestoreReport, NodeError> {
        let (report, rows) = self.restore_contents(to).await.map_err(|error| {
            // A line number would not help the user of a restore.
            let error = if let NodeError::Interrupted { source, .. } = error { source } else { Box::new(error) };
            NodeError::RestoreStopped(error)
        })?;
        if rows.rejected == 0 {
            return Ok(report);
        }

        let named = rows.errors.iter().map(|RowError { line, reason, .. }| format!("line {line}, {reason}"));
        Err(NodeError::RestoreIncomplete { count: rows.rejected, named: named.collect() })
    }

    async fn restore_contents(
        mut self,
        to: mpsc::Sender<ImportProgress>,
    ) -> Result<(RestoreReport, ImportReport), NodeError> {
        let now_ms = self.backups.cluster.time_ms();
        self.contents.advance_fences(now_ms, self.options.bucket.is_none());
        let mut report = RestoreReport { made: self.contents.created_at(), ..RestoreReport::default() };

        if self.restores_definitions() {
            self.backups.control.submit(&self.caller, Command::RaiseFloors { at_ms: now_ms }).await?;

            // Restore tokens early, because devices retry after a 503 but give up after a 401. If the buckets are not
            // closed, tokens come after the values instead, so that devices cannot read half-filled buckets.
            if self.claim.is_exclusive() {
                self.backups.restore_access(&self.caller, &self.contents, &mut report).await?;
            }
            self.file = self.backups.restore_documents(&self.caller, self.file, &mut report).await?;
        } else if self.claim.is_resumed && self.backups.control.state().sections.app.current().is_some() {
            if self.options.hold_app {
                self.backups.hold_app(&self.caller, &mut report).await?;
            }
            report.kept.push("the app".to_owned());
        }
        let targets = self.create_buckets().await?;

        // The thread owns `self`, so the restore keeps its claim on the buckets even if the request is dropped.
        worker::block("restoring a backup", move || {
            let rows = self.store_and_open(targets, to, &mut report)?;
            report.stored += rows.stored + rows.unchanged;
            report.expired = rows.expired;
            self.report_buckets(&mut report);
            Ok((report, rows))
        })
        .await
    }

    /// Whether this attempt restores users, tasks and other definitions. A resumed attempt does not: the cluster is
    /// already in service, and an admin may have removed some of them since.
    fn restores_definitions(&self) -> bool {
        self.options.bucket.is_none() && !self.claim.is_resumed
    }

    async fn create_buckets(&self) -> Result<Vec<Target>, NodeError> {
        let Self { backups, caller, options, contents, claim, .. } = self;
        let mut sections = contents.selected_buckets(options);
        sections.retain(|section| claim.must_fill(&section.head.name));
        let buckets = claim.create_buckets(sections.iter().map(|section| section.head.clone()).collect()).await?;

        for (bucket, floor_ms) in contents.stamp_floors(options, backups.cluster.time_ms()) {
            if claim.must_fill(&bucket) {
                backups.control.submit(caller, Command::RaiseStamps { bucket, floor_ms }).await?;
            }
        }
        Ok(sections.into_iter().zip(buckets).map(|(section, bucket)| Target { section, bucket }).collect())
    }

    /// Stores the buckets stage by stage, and opens each stage to clients when it is complete. Blocks.
    fn store_and_open(
        &self,
        targets: Vec<Target>,
        to: mpsc::Sender<ImportProgress>,
        report: &mut RestoreReport,
    ) -> Result<ImportReport, NodeError> {
        let Self { backups, caller, contents, claim, job, .. } = self;
        let runtime = tokio::runtime::Handle::current();
        let mut cursor = Cursor::new(&self.file);
        job.begin_step(Step::Restoring, targets.iter().map(Target::weight).sum());

        let rows = targets.iter().map(|it| it.section.lines.end.lines - it.section.lines.start.lines).sum();
        let existing = if claim.is_exclusive() { ExistingRow::Replace } else { ExistingRow::Keep };
        let mut storing = targets.first().map(|first| {
            ImportWriter::new(
                backups.keys.clone(),
                first.bucket.clone(),
                existing,
                ImportReport::default(),
                Progress::new(to, rows),
            )
        });

        let is_full_restore = self.options.bucket.is_none();
        let opens_early = is_full_restore && claim.is_exclusive() && backups.control.state().level() >= Level::THREE;
        let stages = if opens_early { stages::group_into_stages(targets) } else { vec![targets] };

        for (number, stage) in stages.iter().enumerate() {
            for target in stage {
                report.stored +=
                    cursor.store_bucket(backups, claim, job, storing.as_mut().ok_or(NodeError::Unknown)?, target)?;
            }
            let filled = stage.iter().map(|it| (it.section.head.name.clone(), it.bucket.clone())).collect();

            // Attach the sinks after the values are stored, or each value would be logged as a change.
            if is_full_restore {
                let feeds = runtime.block_on(backups.restore_sinks(caller, &contents.access.sinks, &filled, report))?;
                if !feeds.is_disjoint(&contents.undelivered_feeds) {
                    cursor.store_undelivered(backups, &contents.undelivered, &feeds)?;
                }
            }
            if number == 0 && self.restores_definitions() {
                runtime.block_on(Box::pin(self.restore_definitions(report)))?;
            }

            if number + 1 < stages.len() {
                runtime.block_on(claim.open_buckets(&report.made, &filled))?;
                job.record_opened(filled.into_keys());
            } else {
                runtime.block_on(claim.finish(&filled))?;
            }
        }
        storing.map_or_else(|| Ok(ImportReport::default()), ImportWriter::finish)
    }

    /// Restores the tasks, sources, settings and app, and the users and tokens if they were not restored earlier.
    async fn restore_definitions(&self, report: &mut RestoreReport) -> Result<(), NodeError> {
        let Self { backups, caller, options, contents, .. } = self;
        let SavedConfiguration { tasks, sources, settings, app_outputs, .. } = &contents.access;
        if !self.claim.is_exclusive() {
            backups.restore_access(caller, contents, report).await?;
        }

        for (name, task) in tasks {
            if backups.control.state().tasks.all.contains_key(name) {
                report.kept.push(format!("task {name}"));
            }
            backups.control.recheck_access(caller)?;
            if backups.control.state().source(name).is_err() {
                backups.tasks.restore(caller, name, task).await?;
            }
        }
        for (name, source) in sources {
            backups.restore_source(caller, name.clone(), source, report).await?;
        }

        report.kept.extend(backups.configuration.restore(caller, settings).await?);
        if contents.app.is_empty() {
            return Ok(());
        }

        let paused = tasks.iter().filter(|(_, task)| task.paused_by_app).map(|(name, _)| name.clone()).collect();
        let app = SavedApp { package: contents.app.clone(), paused, outputs: app_outputs.clone() };
        backups.restore_app(caller, app, options, report).await
    }

    /// Adds each bucket's outcome to the report, with notes on what the operator still has to do.
    fn report_buckets(&self, report: &mut RestoreReport) {
        let Self { options, contents, claim, .. } = self;
        if options.bucket.is_none() {
            report.notes.extend(missing_secrets_note(&contents.access.settings, &self.backups.control.state()));
        }
        let lacks_values = !options.without.is_empty() || contents.buckets.iter().any(|it| it.head.left_out);
        if !contents.app.is_empty() && lacks_values {
            report.notes.push(OLD_OBJECTS_WARNING.to_owned());
        }

        for BucketSection { head, .. } in contents.selected_buckets(options) {
            let name = head.name;
            report.notes.extend(self.missing_sink_notes(&name));
            if head.left_out {
                report.notes.push(format!("the backup has no values of bucket `{name}`, because of `backup_without`"));
            } else if !claim.must_fill(&name) {
                if self.backups.control.local_bucket(&name).is_ok() {
                    report.kept.push(format!("bucket {name}"));
                }
            } else if options.without.contains(&name) {
                report.notes.push(format!("bucket `{name}` was left out, and is empty"));
            } else {
                report.buckets.push(name);
            }
        }

        if claim.is_resumed {
            report.users = contents.access.users.len() as u64;
            report.tokens = contents.access.tokens.len() as u64;
            let note =
                "an earlier attempt has restored the definitions; sinks and sources are paused until you resume them";
            report.notes.push(note.to_owned());
        }
    }

    /// A note for each saved sink that `bucket` no longer feeds. Only a full restore reattaches sinks, and not to a
    /// bucket that was removed during the restore.
    fn missing_sink_notes(&self, bucket: &String) -> Vec<String> {
        let state = self.backups.control.state();
        let saved = self.contents.access.sinks.iter().filter(|(_, sink)| sink.buckets.contains(bucket));
        saved
            .filter(|(name, _)| !state.sink(name).is_ok_and(|sink| sink.feeds.contains_key(bucket)))
            .map(|(name, _)| {
                format!(
                    "bucket `{bucket}` no longer feeds sink `{name}`, and its undelivered changes were not restored; \
                     add it to that sink if you still need it"
                )
            })
            .collect()
    }

    /// Like [`Restore::run`], without progress events.
    pub async fn run_quietly(self) -> Result<RestoreReport, NodeError> {
        let (to, mut events) = mpsc::channel(1);
        let discard = async { while events.recv().await.is_some() {} };
        tokio::join!(self.run(to), discard).0
    }
}

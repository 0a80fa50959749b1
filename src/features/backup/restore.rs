//! Restores a backup into a new cluster, or one of its buckets into a running one. The whole file is checked before
//! anything changes, and existing data is never replaced. Clients get 503 for each bucket until its values are back.

mod contents;
mod stages;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::backup::claim::Claim;
use crate::backup::format::{Access, Line, Part};
use crate::backup::progress::{Job, Step};
use crate::backup::{Backups, refused};
use crate::fleets::manage;
use crate::import::storing::{Progress, Storing};
use crate::import::{ImportProgress, ImportReport, RowError};
use contents::{Contents, Section, Upload};
use ringfort_base::limits::CLOCK_SKEW_MAX;
use ringfort_base::redact::Redacted;
use ringfort_base::time;
use ringfort_kv::row_write::ExistingRow;
use ringfort_proto::app::AppCommand;
use ringfort_proto::control::format::Level;
use ringfort_proto::control::members::Change;
use ringfort_proto::control::{Bucket, Command, Refused, State, restore};
use ringfort_proto::kv::key::check_bucket_name;
use ringfort_proto::log::sink;
use ringfort_proto::sources::definition::Document;
use ringfort_proto::sources::state::{Put, SourceCommand};
use ringfort_runtime::admission::Permit;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::disk::Pieces;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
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
    /// These buckets come back empty.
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
    /// What the operator has to add.
    #[serde(default)]
    pub notes: Vec<String>,
}

impl RestoreReport {
    fn note_removed(&mut self, what: &str, address: &str) {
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
    _place: Permit,
    claim: Claim,
    job: Arc<Job>,
}

struct SavedApp {
    package: Vec<u8>,
    /// Its jobs that the version in force lacked.
    paused: BTreeSet<String>,
    outputs: BTreeSet<String>,
}

/// A backup does not say which secrets it has left out, but its settings tell which there may have been.
fn missing_secrets(settings: &BTreeMap<String, String>, state: &State) -> Option<String> {
    let signs = [
        ("mail_user", "`mail_password`"),
        ("oidc_client", "`oidc_secret`"),
        ("backup_s3_access_key", "`backup_s3_secret`"),
        ("may_call", "a `call_proxy` with a login, and the secrets of sinks and sources"),
    ];
    let is_set = |secret: &str| state.sections.settings.contains_key(secret.trim_matches('`'));
    let likely: Vec<_> = signs
        .into_iter()
        .filter(|(key, secret)| settings.contains_key(*key) && !is_set(secret))
        .map(|(_, it)| it)
        .collect();
    (!likely.is_empty()).then(|| {
        format!("a backup has no secrets for other servers; set those that you use again: {}", likely.join(", "))
    })
}

impl RestoreOptions {
    /// Reads `without` from names that are separated by commas or spaces.
    #[must_use]
    pub fn names_in(list: &str) -> BTreeSet<String> {
        list.split([',', ' ']).filter(|name| !name.is_empty()).map(str::to_owned).collect()
    }

    /// The bucket that is restored; `None` for a whole backup.
    pub(super) fn target(&self) -> Option<&str> {
        self.called.as_deref().or(self.bucket.as_deref())
    }

    fn check(&self) -> Result<(), NodeError> {
        if self.bucket.is_some() && (self.hold_app || !self.without.is_empty()) {
            return Err(refused("only the restore of a whole backup can leave buckets out or hold the app"));
        }
        let Some(called) = &self.called else { return Ok(()) };
        if self.bucket.is_none() {
            return Err(refused("a new name (`--as`) needs the bucket that gets it (`--bucket`)"));
        }
        if restore::is_marker(called) {
            return Err(refused("this name is reserved for restores"));
        }
        check_bucket_name(called).map_err(|wrong| NodeError::Control(Refused::BadName(wrong.to_string())))
    }

    fn wants(&self, bucket: &str) -> bool {
        // Release 0.2.0 saves the record of an unfinished restore like any bucket.
        !restore::is_marker(bucket) && self.bucket.as_deref().is_none_or(|wanted| wanted == bucket)
    }

    /// The name under which a bucket is restored.
    fn name_of(&self, bucket: &str) -> String {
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
        self.begin_restore_as(job, caller, options, body).await
    }

    pub(super) async fn begin_restore_as(
        self: &Arc<Self>,
        job: Arc<Job>,
        caller: &Caller,
        options: RestoreOptions,
        body: Pieces,
    ) -> Result<Restore, NodeError> {
        options.check()?;
        self.check_clock().await?;
        drop(self.permits.long_job()?);
        let file = self.disk.take_in(body).await;
        self.control.recheck(caller)?;
        let file = Upload { file: file?, key: options.key.clone() };
        let place = self.permits.long_job()?;
        let wanted = options.clone();
        let read = move || Contents::of(&file, &wanted, &job).map(|contents| (file, contents, job));
        let (file, contents, job) = worker::block("reading a backup", read).await?;

        let wanted: Vec<_> = contents.wanted(&options).into_iter().map(|section| section.head).collect();
        let unknown = options.without.iter().find(|name| wanted.iter().all(|head| head.name != **name));
        if let Some(bucket) = options.bucket.as_ref().filter(|_| wanted.is_empty()).or(unknown) {
            let saved = restore::quoted(contents.buckets.iter().map(|section| &section.head.name));
            return Err(refused(format!("there is no bucket `{bucket}` in this backup; it has {saved}")));
        }
        if let Some(bucket) = options.bucket.as_ref().filter(|_| wanted.iter().any(|head| head.left_out)) {
            return Err(refused(format!(
                "the values of bucket `{bucket}` were left out of this backup by `backup_without`"
            )));
        }

        // Before the saved settings apply, so that a backup cannot vouch for its own app.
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
        let claim = Claim::take(self, caller, &contents.made(), restore::marker_of(options.target()), names).await?;
        Ok(Restore {
            backups: Arc::clone(self),
            caller: caller.clone(),
            file,
            options,
            contents,
            _place: place,
            claim,
            job,
        })
    }

    /// A restore drops the values that have expired by this node's clock, and takes fences and versions from it.
    async fn check_clock(&self) -> Result<(), NodeError> {
        let agreed = self.cluster.wait_for_time().await?;
        if agreed.doubt_ms + agreed.now_ms.abs_diff(time::wall_ms()) > time::millis(CLOCK_SKEW_MAX) {
            return Err(NodeError::ClockDisputed);
        }
        Ok(())
    }
}

impl Restore {
    /// Restores everything and waits until it is durable. Stops if the receiver of `to` is dropped. After
    /// `RestoreStopped` some buckets stay closed. After `RestoreIncomplete` they are open but lack rows.
    pub async fn run(self, to: mpsc::Sender<ImportProgress>) -> Result<RestoreReport, NodeError> {
        let (report, rows) = self.fill(to).await.map_err(|error| {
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

    async fn fill(mut self, to: mpsc::Sender<ImportProgress>) -> Result<(RestoreReport, ImportReport), NodeError> {
        let now_ms = self.backups.cluster.time_ms();
        self.contents.advance_fences(now_ms, self.options.bucket.is_none());
        let mut report = RestoreReport { made: self.contents.made(), ..RestoreReport::default() };

        if self.restores_definitions() {
            self.backups.control.order(&self.caller, Command::RaiseFloors { at_ms: now_ms }).await?;

            // Tokens come early, because devices retry after a 503 and give up after a 401. But they must not open
            // buckets that are half full.
            if self.claim.is_exclusive() {
                self.backups.restore_access(&self.caller, &self.contents, &mut report).await?;
            }
            self.file = self.backups.restore_documents(&self.caller, self.file, &mut report).await?;
        }
        let targets = self.create_buckets().await?;

        // The attempt lasts as long as this thread, even if the request is gone.
        worker::block("restoring a backup", move || {
            let rows = self.store_and_open(targets, to, &mut report)?;
            report.stored += rows.stored + rows.unchanged;
            report.expired = rows.expired;
            self.report_buckets(&mut report);
            Ok((report, rows))
        })
        .await
    }

    /// Once the site is in service, a second attempt must not bring back what an admin has removed since.
    fn restores_definitions(&self) -> bool {
        self.options.bucket.is_none() && !self.claim.is_resumed
    }

    async fn create_buckets(&self) -> Result<Vec<Target>, NodeError> {
        let Self { backups, caller, options, contents, claim, .. } = self;
        let mut sections = contents.wanted(options);
        sections.retain(|section| claim.includes(&section.head.name));
        let buckets = claim.create(sections.iter().map(|section| section.head.clone()).collect()).await?;

        for (bucket, floor_ms) in contents.stamp_floors(options, backups.cluster.time_ms()) {
            if claim.includes(&bucket) {
                backups.control.order(caller, Command::RaiseStamps { bucket, floor_ms }).await?;
            }
        }
        Ok(sections.into_iter().zip(buckets).map(|(section, bucket)| Target { section, bucket }).collect())
    }

    /// Blocks.
    fn store_and_open(
        &self,
        targets: Vec<Target>,
        to: mpsc::Sender<ImportProgress>,
        report: &mut RestoreReport,
    ) -> Result<ImportReport, NodeError> {
        let Self { backups, caller, contents, claim, job, .. } = self;
        let runtime = tokio::runtime::Handle::current();
        let mut cursor = Cursor::new(&self.file);
        job.begin(Step::Restoring, targets.iter().map(Target::weight).sum());

        let rows = targets.iter().map(|it| it.section.lines.end.lines - it.section.lines.start.lines).sum();
        let existing = if claim.is_exclusive() { ExistingRow::Replace } else { ExistingRow::Keep };
        let mut storing = targets.first().map(|first| {
            Storing::new(
                backups.keys.clone(),
                first.bucket.clone(),
                existing,
                ImportReport::default(),
                Progress::new(to, rows),
            )
        });

        let is_whole = self.options.bucket.is_none();
        let opens_early = is_whole && claim.is_exclusive() && backups.control.state().level() >= Level::THREE;
        let stages = if opens_early { stages::in_stages(targets) } else { vec![targets] };

        for (number, stage) in stages.iter().enumerate() {
            for target in stage {
                report.stored +=
                    cursor.store(backups, claim, job, storing.as_mut().ok_or(NodeError::Unknown)?, target)?;
            }
            let filled = stage.iter().map(|it| (it.section.head.name.clone(), it.bucket.clone())).collect();

            // After the values, or each of them would be logged as a change.
            if is_whole {
                let feeds = runtime.block_on(backups.restore_sinks(caller, &contents.access.sinks, &filled, report))?;
                if !feeds.is_disjoint(&contents.undelivered_feeds) {
                    cursor.store_undelivered(backups, &contents.undelivered, &feeds)?;
                }
            }
            if number == 0 && self.restores_definitions() {
                runtime.block_on(Box::pin(self.restore_definitions(report)))?;
            }

            if number + 1 < stages.len() {
                runtime.block_on(claim.open(&report.made, &filled))?;
                job.opened(filled.into_keys());
            } else {
                runtime.block_on(claim.finish(&filled))?;
            }
        }
        storing.map_or_else(|| Ok(ImportReport::default()), Storing::finish)
    }

    /// Restores the jobs, the settings and the app.
    async fn restore_definitions(&self, report: &mut RestoreReport) -> Result<(), NodeError> {
        let Self { backups, caller, options, contents, .. } = self;
        let Access { tasks, sources, settings, app_outputs, .. } = &contents.access;
        if !self.claim.is_exclusive() {
            backups.restore_access(caller, contents, report).await?;
        }

        for (name, task) in tasks {
            if backups.control.state().tasks.all.contains_key(name) {
                report.kept.push(format!("task {name}"));
            }
            backups.control.recheck(caller)?;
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

    fn report_buckets(&self, report: &mut RestoreReport) {
        let Self { options, contents, claim, .. } = self;
        if options.bucket.is_none() {
            report.notes.extend(missing_secrets(&contents.access.settings, &self.backups.control.state()));
        }
        if !contents.app.is_empty() && !options.without.is_empty() {
            report.notes.push(OLD_OBJECTS_WARNING.to_owned());
        }

        for Section { head, .. } in contents.wanted(options) {
            let name = head.name;
            if head.left_out {
                report.notes.push(format!("the backup has no values of bucket `{name}`, because of `backup_without`"));
            } else if !claim.includes(&name) {
                report.kept.extend(self.backups.control.bucket_here(&name).ok().map(|_| format!("bucket {name}")));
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

    /// Like [`Restore::run`], without progress events.
    pub async fn finish(self) -> Result<RestoreReport, NodeError> {
        let (to, mut told) = mpsc::channel(1);
        let listen = async { while told.recv().await.is_some() {} };
        tokio::join!(self.run(to), listen).0
    }
}

impl Backups {
    async fn restore_app(
        &self,
        caller: &Caller,
        app: SavedApp,
        options: &RestoreOptions,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        if options.hold_app {
            self.control.order(caller, Command::App(AppCommand::Hold(true))).await?;
            report.notes.push("the app is held until you run `ringfort app start`".to_owned());
        }
        if !self.packages.restore(caller, app.package.into(), app.paused).await? {
            report.kept.push("the app".to_owned());
        } else if !app.outputs.is_empty() {
            self.control.order(caller, Command::App(AppCommand::AddOutputs(app.outputs))).await?;
        }

        let note = "`ringfort app status` lists what the app still needs, such as the addresses of its servers";
        report.notes.push(note.to_owned());
        Ok(())
    }

    /// Reads the versions one by one, because all bodies together may be large.
    async fn restore_documents(
        self: &Arc<Self>,
        caller: &Caller,
        file: Upload,
        report: &mut RestoreReport,
    ) -> Result<Upload, NodeError> {
        let backups = Arc::clone(self);
        let caller = caller.clone();
        let runtime = tokio::runtime::Handle::current();
        let read = worker::block("restoring documents", move || {
            let mut reader = file.read()?;
            let mut kept = Vec::new();
            let mut last_numbers = BTreeMap::new();
            while let Some(Line::Part(part)) = reader.next_line().map_err(refused)? {
                if matches!(*part, Part::Bucket(_)) {
                    break;
                }
                let Part::Version(saved) = *part else { continue };
                let named = format!("document {}", saved.document);
                let previous = last_numbers.insert(saved.document.clone(), saved.number).unwrap_or(0);
                backups.control.recheck(&caller)?;
                let restore = Box::pin(backups.documents.restore(&caller, saved, previous));
                if !kept.contains(&named) && !runtime.block_on(restore)? {
                    kept.push(named);
                }
            }
            drop(reader);
            Ok((file, kept))
        });
        let (file, kept) = read.await?;
        report.kept.extend(kept);
        Ok(file)
    }

    /// A source comes back paused: its secret is missing, and a restored copy must not start to call servers by itself.
    async fn restore_source(
        &self,
        caller: &Caller,
        name: String,
        saved: &Document,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        self.control.recheck(caller)?;
        if self.control.state().tasks.all.contains_key(&name) {
            report.kept.push(format!("source {name}"));
            return Ok(());
        }
        report.note_removed(&format!("source {name}"), &saved.from);
        report.notes.push(format!("source `{name}` is paused until you run `ringfort source resume {name}`"));
        let definition = saved.parse()?;
        let task = saved.task(&name)?;
        let put = Box::new(Put { definition, task, secret: None, paused: true, at_ms: self.cluster.time_ms() });
        self.control.order(caller, Command::Source(SourceCommand::Put { name, put })).await.map(drop)
    }

    /// A sink gets each of its buckets just before that one opens. Returns the new pairs of sink and bucket.
    async fn restore_sinks(
        &self,
        caller: &Caller,
        sinks: &BTreeMap<String, sink::Document>,
        filled: &BTreeMap<String, Bucket>,
        report: &mut RestoreReport,
    ) -> Result<BTreeSet<(String, String)>, NodeError> {
        let mut feeds = BTreeSet::new();
        for (name, saved) in sinks {
            let (buckets, others): (Vec<_>, Vec<_>) =
                saved.buckets.iter().cloned().partition(|it| filled.contains_key(it));
            if buckets.is_empty() {
                continue;
            }

            self.control.recheck(caller)?;
            let view = self.control.view();
            match view.state.sink(name) {
                Ok(sink) if saved.buckets.iter().any(|it| sink.feeds.contains_key(it)) => {
                    self.sinks.attach(caller, name, &buckets).await?;
                }
                Ok(_) => {
                    report.kept.push(format!("sink {name}"));
                    continue;
                }
                Err(_) if others.iter().any(|it| view.named(it).is_ok()) => {
                    report.notes.push(format!("sink `{name}` was removed during the restore, and stays removed"));
                    continue;
                }
                Err(_) => {
                    report.note_removed(&format!("sink {name}"), &saved.to);
                    self.sinks
                        .restore(caller, name.clone(), sink::Document { buckets: buckets.clone(), ..saved.clone() })
                        .await?;
                    report.notes.push(format!("sink `{name}` is paused until you run `ringfort sink resume {name}`"));
                }
            }
            feeds.extend(buckets.into_iter().map(|bucket| (name.clone(), bucket)));
        }
        Ok(feeds)
    }

    /// Existing users and tokens are not overwritten, so that the operator keeps access.
    async fn restore_access(
        &self,
        caller: &Caller,
        Contents { access, fleets, .. }: &Contents,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        report.kept.extend(manage::restore(&self.control, caller, fleets).await?);
        let here = self.control.state();
        for (name, user) in access.users.clone() {
            self.control.recheck(caller)?;
            match here.users.get(&name) {
                // An earlier attempt restored it.
                Some(known) if *known == user => report.users += 1,
                Some(_) => report.kept.push(format!("user {name}")),
                None => {
                    self.control.order(caller, Command::PutUser { name, user }).await?;
                    report.users += 1;
                }
            }
        }
        for token in access.tokens.iter().cloned() {
            self.control.recheck(caller)?;
            match here.tokens.values().find(|known| known.name == token.name) {
                Some(known) if *known == token => report.tokens += 1,
                Some(_) => report.kept.push(format!("token {}", token.name)),
                None => {
                    self.control.order(caller, Command::AddToken(token)).await?;
                    report.tokens += 1;
                }
            }
        }
        if here.layout_commit != access.layout_commit {
            self.control.order(caller, Command::Cluster(Change::SetLayoutCommit(access.layout_commit))).await?;
        }
        Ok(())
    }
}

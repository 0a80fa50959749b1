//! Restores a backup into a new cluster, or one of its buckets into a running one. The whole file is checked before
//! anything changes, and existing data is never replaced. Clients get 503 until all values are back.

mod contents;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::file_buckets::Uploader;
use crate::backup::claim::Claim;
use crate::backup::format::{Access, Line, Part};
use crate::backup::{Backups, refused};
use crate::fleets::manage::{self, SavedFleet};
use crate::import::storing::{Progress, Storing};
use crate::import::{ImportProgress, ImportReport, RowError, exported};
use contents::{Contents, Upload};
use ringfort_base::limits::CLOCK_SKEW_MAX;
use ringfort_base::redact::Redacted;
use ringfort_base::time;
use ringfort_kv::row_write::ExistingRow;
use ringfort_proto::app::AppCommand;
use ringfort_proto::control::format::Level;
use ringfort_proto::control::members::Change;
use ringfort_proto::control::{Bucket, Command, Refused, restore};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::check_bucket_name;
use ringfort_proto::kv::object::Action;
use ringfort_proto::log::sink;
use ringfort_proto::queue::row::Row;
use ringfort_proto::register::refused_bucket;
use ringfort_proto::sources::definition::Document;
use ringfort_proto::sources::state::{Put, SourceCommand};
use ringfort_runtime::admission::Permit;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::disk::Pieces;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

const UNDELIVERED_BYTES_AT_ONCE: usize = 1024 * 1024;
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
    place: Permit,
    claim: Claim,
}

struct SavedApp {
    package: Vec<u8>,
    /// Its jobs that the version in force lacked.
    paused: BTreeSet<String>,
    outputs: BTreeSet<String>,
}

/// A backup does not say which secrets it has left out, but its settings tell which there may have been.
fn missing_secrets(settings: &BTreeMap<String, String>) -> Option<String> {
    let signs = [
        ("mail_user", "`mail_password`"),
        ("oidc_client", "`oidc_secret`"),
        ("may_call", "a `call_proxy` with a login, and the secrets of sinks and sources"),
    ];
    let likely: Vec<_> = signs.into_iter().filter(|(key, _)| settings.contains_key(*key)).map(|(_, it)| it).collect();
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
        options.check()?;
        self.check_clock().await?;
        drop(self.permits.long_job()?);
        let file = self.disk.take_in(body).await;
        self.control.recheck(caller)?;
        let file = Upload { file: file?, key: options.key.clone() };
        let place = self.permits.long_job()?;
        let wanted = options.clone();
        let read = worker::block("reading a backup", move || Contents::of(&file, &wanted).map(|read| (file, read)));
        let (file, contents) = read.await?;
        let wanted = contents.wanted(&options);
        let unknown = options.without.iter().find(|name| wanted.iter().all(|head| head.name != **name));
        if let Some(bucket) = options.bucket.as_ref().filter(|_| wanted.is_empty()).or(unknown) {
            let saved = restore::quoted(contents.buckets.iter().map(|head| &head.name));
            return Err(refused(format!("there is no bucket `{bucket}` in this backup; it has {saved}")));
        }
        // Before the saved settings apply, so that a backup cannot vouch for its own app.
        if !contents.app.is_empty() {
            self.packages.check(contents.app.clone().into()).await?;
        }
        if options.bucket.is_none() {
            let fits = manage::check_restore(&self.control.state(), &contents.fleets);
            fits.map_err(|why| NodeError::Unsuitable(format!("a fleet of this backup does not fit in here: {why}")))?;
            self.control.require_level(caller, Level::TWO).await?;
        }
        let has_outputs = !contents.app.is_empty() && !contents.access.app_outputs.is_empty();
        if options.hold_app || has_outputs || !contents.stamp_floors(&options, self.cluster.time_ms()).is_empty() {
            self.control.require_level(caller, Level::THREE).await?;
        }

        let marker = restore::marker_of(options.called.as_deref().or(options.bucket.as_deref()));
        let what = format!("restores a backup of {}", contents.made());
        let claim = Claim::take(self, caller, what, marker, wanted.into_iter().map(|head| head.name).collect()).await?;
        Ok(Restore { backups: Arc::clone(self), caller: caller.clone(), file, options, contents, place, claim })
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
    /// `RestoreStopped` the buckets stay closed. After `RestoreIncomplete` they are open but lack rows.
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

    async fn fill(self, to: mpsc::Sender<ImportProgress>) -> Result<(RestoreReport, ImportReport), NodeError> {
        let Self { backups, caller, file, options, mut contents, place, claim } = self;
        let is_whole = options.bucket.is_none();
        contents.advance_fences(backups.cluster.time_ms(), is_whole);
        let heads = contents.wanted(&options);
        let names = heads.iter().map(|head| head.name.clone()).filter(|name| !options.without.contains(name)).collect();
        let mut report = RestoreReport { made: contents.made(), buckets: names, ..RestoreReport::default() };
        let floors = contents.stamp_floors(&options, backups.cluster.time_ms());
        let outputs = std::mem::take(&mut contents.access.app_outputs);
        let tasks = std::mem::take(&mut contents.access.tasks);
        let sources = std::mem::take(&mut contents.access.sources);
        let sinks = std::mem::take(&mut contents.access.sinks);
        let settings = std::mem::take(&mut contents.access.settings);
        if is_whole {
            backups.control.order(&caller, Command::RaiseFloors { at_ms: backups.cluster.time_ms() }).await?;
        }
        // Tokens come early, because devices retry after a 503 and give up after a 401. But they must not open
        // buckets that are half full.
        let mut access = is_whole.then_some((contents.access, contents.fleets));
        if let Some(access) = access.take_if(|_| claim.is_exclusive()) {
            backups.restore_access(&caller, access, &mut report).await?;
        }
        let file = if is_whole { backups.restore_documents(&caller, file, &mut report).await? } else { file };
        let buckets = claim.create(heads).await?;
        for raise in floors {
            backups.control.order(&caller, raise).await?;
        }
        let claim = Arc::new(claim);
        let progress = Progress::new(to, contents.rows);
        let stored = worker::block("restoring a backup", {
            // The attempt lasts as long as this thread, even if the request is gone.
            let backups = Arc::clone(&backups);
            let claim = Arc::clone(&claim);
            let buckets = buckets.clone();
            let options = options.clone();
            move || {
                let _place = place;
                Ok((store(&backups, &claim, &file, &options, buckets, progress)?, file))
            }
        });
        let (stored, file) = stored.await?;
        (report.stored, report.expired) = (stored.stored + stored.unchanged, stored.expired);
        if let Some(access) = access {
            backups.restore_access(&caller, access, &mut report).await?;
        }
        let paused = tasks.iter().filter(|(_, task)| task.paused_by_app).map(|(name, _)| name.clone()).collect();
        // After the values, so that jobs do not fail for as long as the restore takes.
        for (name, task) in if is_whole { tasks } else { Default::default() } {
            if backups.control.state().tasks.all.contains_key(&name) {
                report.kept.push(format!("task {name}"));
            }
            backups.control.recheck(&caller)?;
            if backups.control.state().source(&name).is_err() {
                backups.tasks.restore(&caller, &name, &task).await?;
            }
        }
        for (name, source) in if is_whole { sources } else { Default::default() } {
            backups.restore_source(&caller, name, &source, &mut report).await?;
        }
        if is_whole {
            backups.restore_sinks(&caller, sinks, contents.has_undelivered.then_some(file), &mut report).await?;
            report.kept.extend(backups.configuration.restore(&caller, &settings).await?);
            report.notes.extend(missing_secrets(&settings));
        }
        if !contents.app.is_empty() {
            let app = SavedApp { package: contents.app, paused, outputs };
            backups.restore_app(&caller, app, &options, &mut report).await?;
            report.notes.extend((!options.without.is_empty()).then(|| OLD_OBJECTS_WARNING.to_owned()));
        }
        report.notes.extend(options.without.iter().map(|name| format!("bucket `{name}` was left out, and is empty")));
        claim.open(&buckets).await?;
        Ok((report, stored))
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

    async fn restore_sinks(
        &self,
        caller: &Caller,
        sinks: BTreeMap<String, sink::Document>,
        file: Option<Upload>,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        let mut restored = Vec::new();
        for (name, saved) in sinks {
            self.control.recheck(caller)?;
            if self.control.state().sink(&name).is_ok() {
                report.kept.push(format!("sink {name}"));
            } else {
                report.note_removed(&format!("sink {name}"), &saved.to);
                self.sinks.restore(caller, name.clone(), saved).await?;
                report.notes.push(format!("sink `{name}` is paused until you run `ringfort sink resume {name}`"));
                restored.push(name);
            }
        }
        let Some(file) = file else { return Ok(()) };
        let sinks = Arc::clone(&self.sinks);
        let runtime = tokio::runtime::Handle::current();
        worker::block("restoring undelivered changes", move || {
            let mut reader = file.read()?;
            let mut page = Vec::new();
            let mut bytes = 0;
            while let Some(line) = reader.next_line().map_err(refused)? {
                if let Line::Part(part) = line
                    && let Part::Undelivered(change) = *part
                    && restored.contains(&change.sink)
                {
                    bytes += change.entry.len();
                    page.push(change);
                }
                if bytes > UNDELIVERED_BYTES_AT_ONCE {
                    bytes = 0;
                    runtime.block_on(sinks.restore_changes(std::mem::take(&mut page)))?;
                }
            }
            runtime.block_on(sinks.restore_changes(page))
        })
        .await
    }

    /// Existing users and tokens are not overwritten, so that the operator keeps access.
    async fn restore_access(
        &self,
        caller: &Caller,
        (access, fleets): (Access, Vec<SavedFleet>),
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        report.kept.extend(manage::restore(&self.control, caller, &fleets).await?);
        let here = self.control.state();
        for (name, user) in access.users {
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
        for token in access.tokens {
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

/// The second pass: stores the values. `buckets` is in the order of the file.
fn store(
    backups: &Backups,
    claim: &Claim,
    file: &Upload,
    options: &RestoreOptions,
    mut buckets: Vec<Bucket>,
    progress: Progress,
) -> Result<ImportReport, NodeError> {
    // Each value has its own expiry. One written before its bucket got a `ttl` has none, and must not get one.
    buckets.iter_mut().for_each(|bucket| bucket.definition.ttl_ms = None);
    let Some(first) = buckets.first().cloned() else { return Ok(ImportReport::default()) };
    let existing = if claim.is_exclusive() { ExistingRow::Replace } else { ExistingRow::Keep };
    let mut storing = Storing::new(backups.keys.clone(), first, existing, ImportReport::default(), progress);
    let mut reader = file.read()?;
    let mut buckets = buckets.iter();
    let mut current = None::<&Bucket>;
    let mut name = String::new();
    let mut uploader = Uploader::new(Arc::clone(&backups.files));
    loop {
        let number = reader.number() + 1;
        let Some(line) = reader.next_line().map_err(refused)? else {
            let report = storing.finish()?;
            return Ok(ImportReport { stored: report.stored + uploader.finish()?, ..report });
        };
        match line {
            Line::Value(text) => {
                let Some(bucket) = current else { continue };
                claim.check_writable(bucket)?;
                let (mut entry, _) = exported::read(text, time::wall_ms()).map_err(|(_, wrong)| refused(wrong))?;
                if bucket.definition.kind == Kind::Queue {
                    entry.values.iter_mut().for_each(release_running_job);
                }
                storing.restored(number, &name, entry)?;
            }
            Line::Part(part) => {
                if let Some(bucket) = current.filter(|bucket| bucket.definition.kind == Kind::File) {
                    claim.check_writable(bucket)?;
                    uploader.take(&backups.files.bucket_by_id(&name, bucket.id).ok_or(NodeError::Unknown)?, &part)?;
                    if matches!(*part, Part::File(_) | Part::Bytes(_)) {
                        storing.count()?;
                    }
                }
                if let (Part::Refused { .. }, Some(register)) = (&*part, current) {
                    let refused = backups.control.state().buckets.get(&refused_bucket(register.id)).cloned();
                    storing.turn_to(refused.ok_or(NodeError::Unknown)?)?;
                }
                let Part::Bucket(head) = *part else { continue };
                current = if options.wants(&head.name) { buckets.next() } else { None };
                current.take_if(|_| options.without.contains(&head.name));
                if let Some(bucket) = current {
                    storing.turn_to(bucket.clone())?;
                    name = head.name;
                }
            }
        }
    }
}

fn release_running_job(value: &mut Action) {
    if let Action::Put { body, .. } = value
        && let Some(mut row) = Row::decode(&body.0)
        && row.release_after_restore()
        && let Some(released) = row.encode()
    {
        body.0 = released.into();
    }
}

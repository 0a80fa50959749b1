//! Applies the commands that deploy, configure and roll back the app. The app is the customer's
//! code and resource definitions. It is deployed as a signed package, and runs inside the cluster.
//!
//! An app *object* is a stateful instance of a class that the app defines.

use crate::app::archive::{archive_key, archives_bucket};
use crate::app::row::ALARMS_INDEX;
use crate::app::{
    App, AppCommand, DeclaredBuckets, DeployedVersion, PACKAGES_BUCKET, SECRET_BYTES_MAX,
    SECRETS_MAX, SERVERS_MAX, SINK_JOB_PREFIX, Server, VERSIONS_MAX,
};
use crate::applied::Applied;
use crate::change_log::sink::SinkCommand;
use crate::control::{Bucket, State};
use crate::hub::OfferKind;
use crate::kv::bucket::{COLOCATED_BIT, Definition, Kind};
use crate::kv::key::IndexKey;
use crate::level::FormatLevel;
use crate::refusal::{Reason, Refused, invalid_field};
use crate::secret::Secret;
use crate::tasks::state::TaskChange;
use ringfort_base::id::BucketId;

impl State {
    /// Applies an app command. Unlike [`Self::apply`], this method does not check that the
    /// cluster's data format level allows the command.
    pub fn apply_to_app(&mut self, command: AppCommand) -> Result<Applied, Refused> {
        let mut app = App::clone(&self.sections.app);
        match command {
            AppCommand::CreatePackagesBucket => Ok(self.add_packages_bucket()),
            AppCommand::Activate {
                revision,
                version,
                is_on_trial,
                fleet_keys,
                paused_jobs,
            } => {
                self.check_app_name(&version.name)?;

                app.fleet_keys
                    .retain(|fleet, _| self.sections.fleets.contains_key(fleet));
                app.fleet_keys.extend(fleet_keys);
                app.paused_jobs.extend(paused_jobs);
                app.last_rollback = None;

                // If the package is already active, add no new entry to `app.versions`.
                if app
                    .active_version()
                    .is_some_and(|active_version| active_version.package == version.package)
                {
                    app.is_on_trial &= is_on_trial;
                    let applied = Applied::changed_if(app != *self.sections.app);
                    self.sections.app = app.into();
                    self.sections.rolled_back_package = None;
                    return Ok(applied);
                }

                let switched_at_ms = version.deployed_ms;
                app.is_on_trial = is_on_trial && app.active_version().is_some();
                app.versions.push(*version);
                app.versions
                    .drain(..app.versions.len().saturating_sub(VERSIONS_MAX));
                let applied = self.switch_app_version(app, revision, switched_at_ms)?;
                self.sections.rolled_back_package = None;
                Ok(applied)
            }
            AppCommand::RollBack { revision, rollback } => {
                self.previous_app_version()?;
                app.is_on_trial = false;
                let (version, package) = app
                    .versions
                    .pop()
                    .map(|removed| (removed.version, removed.package))
                    .unwrap_or_default();

                let switched_at_ms = app.last_rollback.insert(rollback).at_ms;
                let applied = self.switch_app_version(app, revision, switched_at_ms)?;

                self.record_rollback(OfferKind::App, version);
                if self.level() >= FormatLevel::FOUR {
                    self.sections.rolled_back_package.get_or_insert(package);
                }
                Ok(applied)
            }
            AppCommand::Remove { revision } => self.remove_app(app, revision),
            AppCommand::SetSuspended(is_suspended) => {
                let site_app_state = &mut self.sections.site_app_state;
                Ok(Applied::assign(
                    &mut site_app_state.is_suspended,
                    is_suspended,
                ))
            }
            AppCommand::AddWritableBuckets(buckets) => {
                let writable_buckets = &mut self.sections.site_app_state.writable_buckets;
                writable_buckets.retain(|name| self.buckets.contains_key(name));
                writable_buckets.extend(buckets);
                Ok(Applied::Changed)
            }
            AppCommand::RecordDeclaredBuckets { package, buckets } => {
                let buckets_by_package = &mut self.sections.app_buckets;
                if buckets_by_package.get(&package) == Some(&buckets) {
                    return Ok(Applied::Unchanged);
                }

                buckets_by_package.retain(|stored_package, _| {
                    app.versions
                        .iter()
                        .any(|version| version.package == *stored_package)
                });
                buckets_by_package.insert(package, buckets);
                Ok(Applied::Changed)
            }
            AppCommand::StartArchives(objects_bucket) => self.add_archives_bucket(objects_bucket),
            AppCommand::SetServer { name, server } => self.set_server(name, server),
            AppCommand::SetSecret { name, value } => self.set_secret(name, value),
            AppCommand::SetAlarms(mut alarms) => {
                alarms.retain(|name, _| {
                    app.active_version()
                        .is_some_and(|active_version| active_version.alarms.contains(name))
                });
                self.sections.app.alarms.extend(alarms);
                Ok(Applied::Changed)
            }
        }
    }

    fn remove_app(&mut self, app: App, expected_revision: u64) -> Result<Applied, Refused> {
        let removed_package = self.active_app_version()?.package;
        let retained_app_state = App {
            paused_jobs: app.paused_jobs,
            fleet_keys: app.fleet_keys,
            ..App::default()
        };
        self.switch_app_version(retained_app_state, expected_revision, 0)?;

        self.sections.site_app_state = Default::default();
        self.sections.app_buckets = Default::default();
        if self.level() >= FormatLevel::FOUR {
            self.sections
                .rolled_back_package
                .get_or_insert(removed_package);
        }
        Ok(Applied::Removed)
    }

    /// Whether the app's code must not run, because a restore has suspended the app, or because a
    /// full restore has not opened any bucket to clients yet.
    pub fn is_app_blocked_by_restore(&self) -> bool {
        self.sections.site_app_state.is_suspended || self.awaits_first_buckets()
    }

    /// The buckets that the app's active version declares. `None` if there is no app, or if the
    /// declared buckets have not been recorded yet (see [`AppCommand::RecordDeclaredBuckets`]).
    pub fn declared_app_buckets(&self) -> Option<&DeclaredBuckets> {
        self.sections
            .app_buckets
            .get(&self.sections.app.active_version()?.package)
    }

    /// Refuses to remove a bucket that the app declares, unless a restore has closed it to clients.
    pub fn check_not_declared_by_app(
        &self,
        declared_buckets: &DeclaredBuckets,
        bucket: &str,
    ) -> Result<(), Refused> {
        // A retried restore must be able to empty a closed bucket, and does so by removing it.
        if !declared_buckets.all.contains(bucket)
            || !self.buckets.contains_key(bucket)
            || self.is_closed_by_restore(bucket)
        {
            return Ok(());
        }
        Err(Reason::Conflict.because(format!(
            "the app declares bucket `{bucket}`; to remove it, first apply a version without it or run `ringfort app \
             remove`; to return to earlier content, run `ringfort restore FILE --bucket {bucket} --replace`"
        )))
    }

    /// Whether this bucket stores app objects.
    pub fn holds_app_objects(&self, name: &str) -> bool {
        if let Some(declared_buckets) = self.declared_app_buckets() {
            return declared_buckets.object_buckets.contains(name);
        }

        // Declared buckets are recorded only from data format level 4 on. Without that record,
        // recognize an object bucket by `ALARMS_INDEX`, an index that is created for every class of
        // objects.
        let is_object_bucket = |bucket: &Bucket| {
            bucket.definition.kind == Kind::Strong
                && self.schema(bucket.id).indexes.contains_key(ALARMS_INDEX)
        };
        self.sections.app.active_version().is_some()
            && self.buckets.get(name).is_some_and(is_object_bucket)
    }

    /// Returns the name of one declared bucket, if any, that app objects can write to with `put`.
    /// The buckets that store the objects themselves do not count.
    pub fn any_bucket_writable_by_objects(&self) -> Option<&String> {
        let declared_buckets = self.declared_app_buckets()?;
        let accepts_puts = |bucket: &Bucket| {
            matches!(
                bucket.definition.kind,
                Kind::Lww | Kind::Siblings | Kind::Strong
            )
        };
        declared_buckets
            .all
            .difference(&declared_buckets.object_buckets)
            .find(|name| self.buckets.get(*name).is_some_and(accepts_puts))
    }

    /// Refuses to import a file into a bucket that stores the app's objects.
    pub fn check_holds_no_app_objects(&self, bucket: &str) -> Result<(), Refused> {
        if !self.holds_app_objects(bucket) {
            return Ok(());
        }
        Err(Reason::Conflict.because(format!(
            "bucket `{bucket}` holds the app's objects, which rows of a file would overwrite; choose another bucket, \
             or run `ringfort restore FILE --bucket {bucket} --replace`; to import here on purpose, first run `ringfort \
             app remove`"
        )))
    }

    pub fn active_app_version(&self) -> Result<&DeployedVersion, Refused> {
        self.sections
            .app
            .active_version()
            .ok_or_else(|| Reason::NotFound.because("this cluster has no app"))
    }

    pub fn previous_app_version(&self) -> Result<&DeployedVersion, Refused> {
        self.active_app_version()?;
        let message = "no earlier version of the app is kept; apply another package, or stop it with `ringfort app remove`";
        self.sections
            .app
            .previous_version()
            .ok_or_else(|| Reason::Conflict.because(message))
    }

    /// Fails if an app with a different name is deployed.
    pub fn check_app_name(&self, name: &str) -> Result<(), Refused> {
        let Some(active_version) = self
            .sections
            .app
            .active_version()
            .filter(|active_version| active_version.name != name)
        else {
            return Ok(());
        };
        let deployed_name = &active_version.name;
        Err(Reason::Conflict.because(format!(
            "this cluster runs the app `{deployed_name}`, not `{name}`; a cluster has one app, so remove that one first"
        )))
    }

    /// Sets or removes the URL and secret of an external server that the app calls.
    fn set_server(&mut self, name: String, server: Option<Server>) -> Result<Applied, Refused> {
        self.active_app_version()?;
        let servers = &mut self.sections.app.servers;
        let Some(mut server) = server else {
            return match servers.remove(&name) {
                Some(_) => Ok(Applied::Removed),
                None => {
                    Err(Reason::NotFound
                        .because(format!("the app's server `{name}` has no address")))
                }
            };
        };
        if servers.len() >= SERVERS_MAX && !servers.contains_key(&name) {
            return Err(Reason::Full.because(format!("an app has at most {SERVERS_MAX} servers")));
        }

        // If the command has no secret, keep the stored secret, but only if the URL is unchanged.
        // If the secret survived a change of URL, an attacker could obtain it by pointing the URL
        // at their own server.
        if let Some(existing) = servers.get(&name)
            && existing.url == server.url
            && server.secret.is_none()
        {
            server = existing.clone();
        }
        server.secret.take_if(|secret| secret.reveal().is_empty());

        match servers.insert(name, server) {
            Some(_) => Ok(Applied::Changed),
            None => Ok(Applied::Created),
        }
    }

    /// Sets or removes a secret. Secrets remain when the app is removed, because a secret may be
    /// the only key that decrypts the app's data.
    fn set_secret(&mut self, name: String, value: Option<Secret>) -> Result<Applied, Refused> {
        let secrets = &mut self.sections.app_secrets;
        let Some(value) = value else {
            return match secrets.remove(&name) {
                Some(_) => Ok(Applied::Removed),
                None => {
                    Err(Reason::NotFound.because(format!("the app's secret `{name}` is not set")))
                }
            };
        };

        if !(1..=SECRET_BYTES_MAX).contains(&value.reveal().len()) {
            return Err(invalid_field(
                "value",
                format!("a secret has 1 to {SECRET_BYTES_MAX} bytes"),
            ));
        }
        if secrets.len() >= SECRETS_MAX && !secrets.contains_key(&name) {
            return Err(Reason::Full.because(format!("an app has at most {SECRETS_MAX} secrets")));
        }

        // Report a change even if the value is the same. Otherwise a caller could set a guess as
        // the secret, and learn from the missing audit entry that the guess was right.
        match secrets.insert(name, value) {
            Some(_) => Ok(Applied::Changed),
            None => Ok(Applied::Created),
        }
    }

    /// Whether one of the app's jobs is paused, or `None` if the job no longer exists. A job is a
    /// scheduled task, a source (a scheduled import), or a sink that delivers data changes to the
    /// app.
    fn is_job_paused(&self, job: &str) -> Option<bool> {
        match job.strip_prefix(SINK_JOB_PREFIX) {
            Some(sink) => self
                .sink(sink)
                .ok()
                .filter(|sink| sink.definition.exported_function().is_some())
                .map(|sink| sink.paused),
            None => self.tasks.by_name.get(job).map(|task| task.is_paused),
        }
    }

    /// Pauses or resumes a job. Returns whether that succeeded.
    fn set_job_paused(&mut self, job: &str, paused: bool, at_ms: u64) -> bool {
        match job.strip_prefix(SINK_JOB_PREFIX) {
            Some(sink) => self
                .apply_to_sinks(SinkCommand::Pause {
                    name: sink.to_owned(),
                    paused,
                })
                .is_ok(),
            None => {
                let change = if paused {
                    TaskChange::Pause
                } else {
                    TaskChange::Resume { at_ms }
                };
                self.tasks.apply(change.into_command(job)).is_ok()
            }
        }
    }

    fn add_packages_bucket(&mut self) -> Applied {
        if self.buckets.contains_key(PACKAGES_BUCKET) {
            return Applied::Unchanged;
        }

        let definition = Definition {
            kind: Kind::File,
            ..Definition::default()
        };
        let id = BucketId(self.next_bucket_id);
        self.add_bucket(PACKAGES_BUCKET.to_owned(), definition.clone());
        self.add_chunks_bucket(id, &definition);
        Applied::Created
    }

    /// Returns the internal bucket to which the app objects in `objects_bucket` move the
    /// idempotency keys of their older calls. Returns `None` until an object first needs that
    /// bucket.
    pub fn archives_bucket_of(&self, objects_bucket: BucketId) -> Option<&Bucket> {
        self.buckets.get(&archives_bucket(objects_bucket))
    }

    /// Returns the bucket and the key under which an app object archives its older idempotency
    /// keys.
    pub fn archive_location_of(&self, object_key: &IndexKey) -> Option<(&Bucket, IndexKey)> {
        let archive_bucket = self.archives_bucket_of(object_key.bucket())?;
        Some((
            archive_bucket,
            IndexKey::new(archive_bucket.id, &archive_key(object_key)?),
        ))
    }

    fn add_archives_bucket(&mut self, objects_bucket: BucketId) -> Result<Applied, Refused> {
        if self.archives_bucket_of(objects_bucket).is_some() {
            return Ok(Applied::Unchanged);
        }

        let bucket = self
            .buckets
            .values()
            .find(|bucket| bucket.id == objects_bucket && bucket.definition.kind == Kind::Strong);
        let bucket = bucket.ok_or_else(|| {
            Reason::NotFound.because("the bucket of these objects no longer exists")
        })?;

        self.add_bucket_with_id(
            archives_bucket(objects_bucket),
            bucket.definition.clone(),
            BucketId(self.next_bucket_id | COLOCATED_BIT),
        );
        Ok(Applied::Created)
    }

    /// Stores `app`, whose last version becomes the active one. Pauses the jobs that this version
    /// no longer declares. If an earlier switch paused a job and this version declares it again,
    /// resumes the job.
    fn switch_app_version(
        &mut self,
        mut app: App,
        expected_revision: u64,
        switched_at_ms: u64,
    ) -> Result<Applied, Refused> {
        if expected_revision != self.sections.app.revision {
            return Err(Reason::Conflict
                .because("the app's version has changed meanwhile; see `ringfort app status`"));
        }

        let old_jobs = self
            .sections
            .app
            .active_version()
            .map(|old| old.jobs.clone())
            .unwrap_or_default();
        let (new_jobs, new_alarms) = app
            .active_version()
            .map(|new| (new.jobs.clone(), new.alarms.clone()))
            .unwrap_or_default();

        app.paused_jobs
            .retain(|name| self.is_job_paused(name) == Some(true));

        for name in old_jobs.difference(&new_jobs) {
            if self.is_job_paused(name) == Some(false)
                && self.set_job_paused(name, true, switched_at_ms)
            {
                app.paused_jobs.insert(name.clone());
            }
        }
        app.paused_jobs.retain(|name| {
            !(new_jobs.contains(name) && self.set_job_paused(name, false, switched_at_ms))
        });

        app.alarms.retain(|name, _| new_alarms.contains(name));
        app.revision = expected_revision + 1;
        self.sections.app = app.into();
        Ok(Applied::Changed)
    }
}

//! Applies the commands that deploy an app and roll it back.

use crate::app::{App, AppCommand, BUCKET, Deployed, VERSIONS_MAX};
use crate::control::rejection::Reason;
use crate::control::{Applied, Refused, State};
use crate::kv::bucket::{Definition, Kind};
use crate::tasks::state::Change;
use ringfort_base::id::BucketId;

impl State {
    pub(super) fn apply_to_app(&mut self, command: AppCommand) -> Result<Applied, Refused> {
        let mut app = App::clone(&self.sections.app);
        match command {
            AppCommand::Prepare => Ok(self.add_packages_bucket()),
            AppCommand::Activate { revision, version, is_on_trial, fleet_keys, paused } => {
                self.check_app_name(&version.name)?;
                app.fleet_keys.retain(|fleet, _| self.sections.fleets.contains_key(fleet));
                app.fleet_keys.extend(fleet_keys);
                app.paused.extend(paused);
                app.rolled_back = None;
                if app.current().is_some_and(|it| it.package == version.package) {
                    app.is_on_trial &= is_on_trial;
                    let applied = if app == *self.sections.app { Applied::Unchanged } else { Applied::Changed };
                    self.sections.app = app.into();
                    return Ok(applied);
                }
                let at_ms = version.at_ms;
                app.is_on_trial = is_on_trial && app.current().is_some();
                app.versions.push(*version);
                app.versions.drain(..app.versions.len().saturating_sub(VERSIONS_MAX));
                self.switch_app(app, revision, at_ms)
            }
            AppCommand::RollBack { revision, rollback } => {
                self.previous_app()?;
                app.is_on_trial = false;
                app.versions.pop();
                let at_ms = app.rolled_back.insert(rollback).at_ms;
                self.switch_app(app, revision, at_ms)
            }
            AppCommand::Remove { revision } => {
                self.current_app()?;
                let rest = App { paused: app.paused, fleet_keys: app.fleet_keys, ..App::default() };
                self.switch_app(rest, revision, 0).map(|_| Applied::Removed)
            }
            AppCommand::SetAlarms(mut alarms) => {
                alarms.retain(|name, _| app.current().is_some_and(|current| current.alarms.contains(name)));
                self.sections.app.alarms.extend(alarms);
                Ok(Applied::Changed)
            }
        }
    }

    pub fn current_app(&self) -> Result<&Deployed, Refused> {
        self.sections.app.current().ok_or_else(|| Reason::NotFound.because("this cluster has no app"))
    }

    pub fn previous_app(&self) -> Result<&Deployed, Refused> {
        self.current_app()?;
        let why = "no earlier version of the app is kept; apply another package, or stop it with `ringfort app remove`";
        self.sections.app.previous().ok_or_else(|| Reason::Conflict.because(why))
    }

    pub fn check_app_name(&self, name: &str) -> Result<(), Refused> {
        let Some(other) = self.sections.app.current().filter(|current| current.name != name) else { return Ok(()) };
        let runs = &other.name;
        Err(Reason::Conflict.because(format!(
            "this cluster runs the app `{runs}`, not `{name}`; a cluster has one app, so remove that one first"
        )))
    }

    fn add_packages_bucket(&mut self) -> Applied {
        if self.buckets.contains_key(BUCKET) {
            return Applied::Unchanged;
        }
        let definition = Definition { kind: Kind::File, ..Definition::default() };
        let id = BucketId(self.next_bucket);
        self.add_bucket(BUCKET.to_owned(), definition.clone());
        self.add_chunks_bucket(id, &definition);
        Applied::Made
    }

    /// Puts the last version of `app` in force, together with its jobs.
    fn switch_app(&mut self, mut app: App, seen: u64, at_ms: u64) -> Result<Applied, Refused> {
        if seen != self.sections.app.revision {
            return Err(Reason::Conflict.because("the app's version has changed meanwhile; see `ringfort app status`"));
        }
        let old_jobs = self.sections.app.current().map(|old| old.jobs.clone()).unwrap_or_default();
        let (jobs, alarms) = app.current().map(|new| (new.jobs.clone(), new.alarms.clone())).unwrap_or_default();
        app.paused.retain(|name| self.tasks.all.get(name).is_some_and(|task| task.paused));
        for name in old_jobs.difference(&jobs) {
            if self.tasks.all.get(name).is_some_and(|task| !task.paused)
                && self.tasks.apply(Change::Pause.of(name)).is_ok()
            {
                app.paused.insert(name.clone());
            }
        }
        app.paused.retain(|name| !(jobs.contains(name) && self.tasks.apply(Change::Resume { at_ms }.of(name)).is_ok()));
        app.alarms.retain(|name, _| alarms.contains(name));
        app.revision = seen + 1;
        self.sections.app = app.into();
        Ok(Applied::Changed)
    }
}

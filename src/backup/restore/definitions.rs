//! Restores what a backup holds besides buckets: the app, documents, sources, sinks, users and
//! tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::contents::{Contents, Upload};
use super::{RestoreOptions, RestoreReport, SavedApp};
use crate::format::{Line, Record};
use crate::{Backups, refusal_error};
use ringfort_features::fleets::manage;
use ringfort_proto::access::scope::Scope;
use ringfort_proto::app::AppCommand;
use ringfort_proto::change_log::sink;
use ringfort_proto::control::members::ClusterChange;
use ringfort_proto::control::{Bucket, Command};
use ringfort_proto::sources::definition::Document;
use ringfort_proto::sources::state::{PutSource, SourceCommand};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

impl Backups {
    /// Suspends the app until an admin starts it.
    pub(super) async fn suspend_app(
        &self,
        caller: &Caller,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        self.control
            .submit(caller, Command::App(AppCommand::SetSuspended(true)))
            .await?;
        report.notes.push(
            "the app is held until you run `ringfort app start`, or start it on its page"
                .to_owned(),
        );
        Ok(())
    }

    pub(super) async fn restore_app(
        &self,
        caller: &Caller,
        app: SavedApp,
        options: &RestoreOptions,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        if options.suspends_app {
            self.suspend_app(caller, report).await?;
        }
        if !self
            .packages
            .restore(caller, app.package.into(), app.paused_tasks)
            .await?
        {
            report.kept.push("the app".to_owned());
        } else if !app.writable_buckets.is_empty() {
            self.control
                .submit(
                    caller,
                    Command::App(AppCommand::AddWritableBuckets(app.writable_buckets)),
                )
                .await?;
        }

        let note = "`ringfort app status` lists what the app still needs, such as the addresses of its servers";
        report.notes.push(note.to_owned());
        Ok(())
    }

    /// Restores the documents one version at a time, because the contents of all versions may not
    /// fit in memory together.
    pub(super) async fn restore_documents(
        self: &Arc<Self>,
        caller: &Caller,
        upload: Arc<Upload>,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        let backups = Arc::clone(self);
        let caller = caller.clone();
        let runtime = tokio::runtime::Handle::current();

        let skipped_documents = worker::run_blocking("restoring documents", move || {
            let mut reader = upload.open_reader()?;
            let mut skipped_labels = Vec::new();
            let mut last_version_numbers = BTreeMap::new();
            while let Some(Line::Record(record)) = reader.next_line().map_err(refusal_error)? {
                if matches!(*record, Record::Bucket(_)) {
                    break;
                }
                let Record::Version(saved_version) = *record else {
                    continue;
                };

                let label = format!("document {}", saved_version.document_name);
                let previous_number = last_version_numbers
                    .insert(saved_version.document_name.clone(), saved_version.number)
                    .unwrap_or(0);
                backups.control.recheck_access(&caller)?;
                let restore_version = Box::pin(backups.documents.restore_version(
                    &caller,
                    saved_version,
                    previous_number,
                ));
                if !skipped_labels.contains(&label) && !runtime.block_on(restore_version)? {
                    skipped_labels.push(label);
                }
            }
            Ok(skipped_labels)
        });

        report.kept.extend(skipped_documents.await?);
        Ok(())
    }

    /// Restores a source (a recurring import from an external server) in the paused state. The
    /// backup lacks the source's secret, and a restored cluster must not call external servers on
    /// its own.
    pub(super) async fn restore_source(
        &self,
        caller: &Caller,
        name: String,
        saved_source: &Document,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        self.control.recheck_access(caller)?;
        if self.control.state().tasks.by_name.contains_key(&name) {
            report.kept.push(format!("source {name}"));
            return Ok(());
        }

        report.note_removed_secrets(&format!("source {name}"), &saved_source.from);
        report.notes.push(format!(
            "source `{name}` is paused until you run `ringfort source resume {name}`"
        ));

        let definition = saved_source.parse()?;
        let task = saved_source.task_definition(&name)?;
        let put_source = PutSource {
            definition,
            task,
            secret: None,
            starts_paused: true,
            at_ms: self.cluster.earliest_time_ms(),
        };
        self.control
            .submit(
                caller,
                Command::Source(SourceCommand::put(name, put_source)),
            )
            .await
            .map(drop)
    }

    /// Attaches `filled_buckets`, the buckets whose data is restored, to their sinks. A sink
    /// delivers a bucket's changes to an external consumer, and is created if it is missing. Call
    /// this just before the buckets are opened to clients. Returns the attached (sink, bucket)
    /// pairs.
    pub(super) async fn restore_sinks(
        &self,
        caller: &Caller,
        sinks: &BTreeMap<String, sink::Document>,
        filled_buckets: &BTreeMap<String, Bucket>,
        report: &mut RestoreReport,
    ) -> Result<BTreeSet<(String, String)>, NodeError> {
        let mut attached_pairs = BTreeSet::new();
        for (name, saved_sink) in sinks {
            let buckets: Vec<_> = saved_sink
                .buckets
                .iter()
                .filter(|it| filled_buckets.contains_key(*it))
                .cloned()
                .collect();
            if buckets.is_empty() {
                continue;
            }

            self.control.recheck_access(caller)?;
            match self.control.state().sink(name) {
                Ok(sink)
                    if saved_sink
                        .buckets
                        .iter()
                        .any(|it| sink.feeds.contains_key(it)) =>
                {
                    self.sinks.attach_buckets(caller, name, &buckets).await?;
                }
                Ok(_) => {
                    report.kept.push(format!("sink {name}"));
                    continue;
                }
                Err(_) => {
                    report.note_removed_secrets(&format!("sink {name}"), &saved_sink.to);
                    self.sinks
                        .restore_sink(
                            caller,
                            name.clone(),
                            sink::Document {
                                buckets: buckets.clone(),
                                ..saved_sink.clone()
                            },
                        )
                        .await?;
                    report.notes.push(format!("sink `{name}` is paused until you run `ringfort sink resume {name}`; if it pushes, give it a secret first"));
                }
            }
            attached_pairs.extend(buckets.into_iter().map(|bucket| (name.clone(), bucket)));
        }
        Ok(attached_pairs)
    }

    /// Restores the fleets (sets of devices), users and tokens. Also restores `layout_commit`, the
    /// setting for how cluster layout changes are committed. Existing users and tokens are not
    /// overwritten, so that the operator retains access.
    pub(super) async fn restore_access(
        &self,
        caller: &Caller,
        Contents {
            configuration,
            fleets,
            app_package,
            ..
        }: &Contents,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        report
            .kept
            .extend(manage::restore(&self.control, caller, fleets).await?);

        let state_before = self.control.state();
        let restores_app =
            !app_package.is_empty() && state_before.sections.app.active_version().is_none();
        for (name, user) in configuration.users.clone() {
            self.control.recheck_access(caller)?;
            match state_before.users.get(&name) {
                // An earlier attempt has restored this user.
                Some(existing) if *existing == user => report.users += 1,
                Some(existing) => {
                    report.kept.push(format!("user {name}"));
                    if !restores_app || !existing.scopes.contains(&Scope::Admin) {
                        continue;
                    }

                    // Assume that the existing admin and the backup's user of the same name are one
                    // person. Give the admin the backed-up user's id, because the app has stored
                    // data under that id. A user id is derived from `created_ms`.
                    let command = Command::RestoreUserId {
                        name: name.clone(),
                        created_ms: user.created_ms,
                    };
                    self.control.submit(caller, command).await?;
                }
                None => {
                    self.control
                        .submit(
                            caller,
                            Command::PutUser {
                                name: name.clone(),
                                user,
                            },
                        )
                        .await?;
                    report.users += 1;
                }
            }

            if let Some(groups) = configuration.user_groups.get(&name)
                && state_before.groups_of(&name).is_empty()
            {
                self.control
                    .submit(
                        caller,
                        Command::SetGroups {
                            name,
                            groups: groups.clone(),
                        },
                    )
                    .await?;
            }
        }

        for token in configuration.tokens.iter().cloned() {
            self.control.recheck_access(caller)?;
            match state_before
                .tokens
                .values()
                .find(|existing| existing.name == token.name)
            {
                Some(existing) if *existing == token => report.tokens += 1,
                Some(_) => report.kept.push(format!("token {}", token.name)),
                None => {
                    self.control
                        .submit(caller, Command::AddToken(token))
                        .await?;
                    report.tokens += 1;
                }
            }
        }

        if state_before.layout_commit != configuration.layout_commit {
            self.control
                .submit(
                    caller,
                    Command::Cluster(ClusterChange::SetLayoutCommit(configuration.layout_commit)),
                )
                .await?;
        }
        Ok(())
    }
}

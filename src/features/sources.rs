//! A source imports a file into a bucket on a schedule. [`ringfort_proto::sources`] has the
//! replicated state and the safety checks. Each source has a scheduled task, which starts the
//! import attempts. The module `run` performs one attempt. It downloads or copies the file through
//! `fetch`, and uses `mirror` to remove the rows that are no longer in the file.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use tokio::sync::watch;

use crate::task_action::TaskAction;
use ringfort_base::codec;
use ringfort_proto::access::scope::Need;
use ringfort_proto::applied::Applied;
use ringfort_proto::control::Command;
use ringfort_proto::sources::definition::{Definition, Document, invalid};
use ringfort_proto::sources::state::{PutSource, SourceCommand};
use ringfort_proto::tasks::state::TaskChange;
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::outcomes::OutcomeCounters;
use ringfort_runtime::settings::Settings;
use ringfort_transfer::import::Imports;
use ringfort_transfer::import::text::Encoding;

pub mod fetch;
mod health;
mod mirror;
mod run;
pub mod view;

pub struct Sources {
    control: Arc<Control>,
    /// Counts the imported rows by their result.
    outcome_metrics: Arc<OutcomeCounters>,
    cluster: Arc<Cluster>,
    imports: Imports,
    settings: watch::Receiver<Arc<Settings>>,
    /// The number of attempts that this node has finished since it started.
    finished_attempts: AtomicU64,
    /// The number of rows that those attempts wrote or removed.
    rows_changed: AtomicU64,
    /// The scheduled time and redacted error of each source's last attempt on this node, if it
    /// failed. Keyed by source name. The replicated run history also has the error, but that text
    /// may quote the imported file.
    failure_summaries: parking_lot::Mutex<BTreeMap<String, (u64, String)>>,
}

/// Whether a caller may define sources. This needs the `data` scope as well as `operate`, because a
/// source writes values and its errors may quote values.
pub fn may_define(caller: &Caller) -> bool {
    caller.may(Need::Operate) && caller.may(Need::Data)
}

impl Sources {
    pub fn new(runtime: &Runtime, imports: Imports) -> Self {
        Self {
            control: runtime.control.clone(),
            outcome_metrics: runtime.request_outcomes.clone(),
            cluster: runtime.cluster.clone(),
            imports,
            settings: runtime.configuration.watch(),
            finished_attempts: Default::default(),
            rows_changed: Default::default(),
            failure_summaries: Default::default(),
        }
    }

    /// Creates or replaces a source. Returns whether it is new.
    pub async fn put(
        &self,
        caller: &Caller,
        name: &str,
        document: Document,
    ) -> Result<bool, NodeError> {
        let definition = document.parse()?;
        let task_definition = document.task_definition(name)?;
        caller.check(Need::Data)?;
        self.check_runnable(name, &definition)?;
        self.control
            .state()
            .check_holds_no_app_objects(&definition.bucket)?;
        let put = PutSource {
            definition,
            task: task_definition,
            secret: document.secret,
            starts_paused: false,
            at_ms: self.cluster.earliest_time_ms(),
        };
        let command = SourceCommand::put(name.to_owned(), put);
        Ok(self
            .control
            .submit(caller, Command::Source(command))
            .await?
            == Applied::Created)
    }

    /// Fails if the source's encoding is unknown, or if its file location is new or changed and
    /// this machine may not access it.
    pub fn check_runnable(&self, name: &str, definition: &Definition) -> Result<(), NodeError> {
        if let Some(unknown_encoding) = definition
            .encoding
            .as_ref()
            .filter(|name| Encoding::from_name(name).is_none())
        {
            return Err(invalid(
                "encoding",
                format!("`{unknown_encoding}` is no encoding such as utf-8 or windows-1252"),
            )
            .into());
        }

        // Check the file's location only if it is new or changed, so that the other fields can be
        // edited even on a machine that may not access the file.
        if !self
            .control
            .state()
            .source(name)
            .is_ok_and(|(existing, _)| existing.definition.location == definition.location)
        {
            let settings = Arc::clone(&self.settings.borrow());
            fetch::check_allowed(definition, &settings)
                .map_err(|reason| invalid("from", reason))?;
        }
        Ok(())
    }

    pub async fn apply_action(
        &self,
        caller: &Caller,
        name: &str,
        action: TaskAction,
    ) -> Result<(), NodeError> {
        self.state_with_source(name).await?;
        let owned_name = name.to_owned();
        let at_ms = self.cluster.earliest_time_ms();
        let (verb, command) = match action {
            TaskAction::RunNow => (
                "runs",
                Command::Source(SourceCommand::RunNow {
                    name: owned_name,
                    at_ms,
                }),
            ),
            TaskAction::Pause => (
                "pauses",
                Command::Task(TaskChange::Pause.into_command(name)),
            ),
            TaskAction::Resume => (
                "resumes",
                Command::Task(TaskChange::Resume { at_ms }.into_command(name)),
            ),
            TaskAction::Remove => (
                "removes",
                Command::Source(SourceCommand::Remove { name: owned_name }),
            ),
        };
        self.control
            .submit_with_text(caller, format!("{verb} source `{name}`"), command)
            .await
            .map(drop)
    }

    /// Approves the blocked file that has this SHA-256, and starts a run. A safety check blocks a
    /// file if, for example, importing it would remove too many rows. Fails with 409 unless this
    /// exact file is blocked.
    pub async fn approve_file(
        &self,
        caller: &Caller,
        name: &str,
        sha256: &str,
    ) -> Result<(), NodeError> {
        caller.check(Need::Data)?;
        self.state_with_source(name).await?;
        let hash = codec::from_hex(sha256)
            .ok_or_else(|| invalid("sha256", "must have 64 hexadecimal digits"))?;
        let command = SourceCommand::Approve {
            name: name.to_owned(),
            hash,
            at_ms: self.cluster.earliest_time_ms(),
        };
        self.control
            .submit(caller, Command::Source(command))
            .await
            .map(drop)
    }
}

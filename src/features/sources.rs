//! Sources import a file by a schedule. [`ringfort_proto::sources`] has their state and rules. The
//! task service calls the module `run` for each try. It gets the file through `fetch`, and removes
//! the rows that the file lacks through `mirror`.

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
use ringfort_proto::sources::state::{Put, SourceCommand};
use ringfort_proto::tasks::state::TaskChange;
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::outcomes::Outcomes;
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
    outcomes: Arc<Outcomes>,
    cluster: Arc<Cluster>,
    imports: Imports,
    settings: watch::Receiver<Arc<Settings>>,
    /// Tries that this node has ended since its start, and the rows that they wrote or removed.
    tries: AtomicU64,
    rows_written: AtomicU64,
    /// Why each source's last try on this node has failed, with its tick. The control state has
    /// only the full error, which may quote the file.
    failure_summaries: parking_lot::Mutex<BTreeMap<String, (u64, String)>>,
}

/// Whether a caller may define sources. A source writes values and its errors quote them, so
/// `operate` is not enough.
pub fn may_define(caller: &Caller) -> bool {
    caller.may(Need::Operate) && caller.may(Need::Data)
}

impl Sources {
    pub fn new(runtime: &Runtime, imports: Imports) -> Self {
        Self {
            control: runtime.control.clone(),
            outcomes: runtime.outcomes.clone(),
            cluster: runtime.cluster.clone(),
            imports,
            settings: runtime.configuration.watch(),
            tries: Default::default(),
            rows_written: Default::default(),
            failure_summaries: Default::default(),
        }
    }

    /// Makes or replaces a source. Returns whether it is new.
    pub async fn put(
        &self,
        caller: &Caller,
        name: &str,
        document: Document,
    ) -> Result<bool, NodeError> {
        let definition = document.parse()?;
        let task = document.task(name)?;
        caller.check(Need::Data)?;
        self.check(name, &definition)?;
        self.control.state().check_no_objects(&definition.bucket)?;
        let put = Put {
            definition,
            task,
            secret: document.secret,
            paused: false,
            at_ms: self.cluster.time_ms(),
        };
        let command = SourceCommand::put(name.to_owned(), put);
        Ok(self
            .control
            .submit(caller, Command::Source(command))
            .await?
            == Applied::Made)
    }

    /// Fails unless this machine can run the source.
    pub fn check(&self, name: &str, definition: &Definition) -> Result<(), NodeError> {
        if let Some(unknown) = definition
            .encoding
            .as_ref()
            .filter(|name| Encoding::from_name(name).is_none())
        {
            return Err(invalid(
                "encoding",
                format!("`{unknown}` is no encoding such as utf-8 or windows-1252"),
            )
            .into());
        }

        // Check `from` only when it changes: only some machines may reach the file, but the other
        // fields can be changed on any.
        if !self
            .control
            .state()
            .source(name)
            .is_ok_and(|(known, _)| known.definition.from == definition.from)
        {
            let settings = Arc::clone(&self.settings.borrow());
            fetch::check_allowed(definition, &settings)
                .map_err(|reason| invalid("from", reason))?;
        }
        Ok(())
    }

    pub async fn act(
        &self,
        caller: &Caller,
        name: &str,
        action: TaskAction,
    ) -> Result<(), NodeError> {
        self.state_with(name).await?;
        let owned = name.to_owned();
        let at_ms = self.cluster.time_ms();
        let (verb, command) = match action {
            TaskAction::Run => (
                "runs",
                Command::Source(SourceCommand::Run { name: owned, at_ms }),
            ),
            TaskAction::Pause => ("pauses", Command::Task(TaskChange::Pause.of(name))),
            TaskAction::Resume => (
                "resumes",
                Command::Task(TaskChange::Resume { at_ms }.of(name)),
            ),
            TaskAction::Remove => (
                "removes",
                Command::Source(SourceCommand::Remove { name: owned }),
            ),
        };
        self.control
            .submit_with_text(caller, format!("{verb} source `{name}`"), command)
            .await
            .map(drop)
    }

    /// Lets a mirror apply the file with this SHA-256, and starts a run. Fails with 409 unless the
    /// mirror is holding back exactly that file.
    pub async fn approve(
        &self,
        caller: &Caller,
        name: &str,
        sha256: &str,
    ) -> Result<(), NodeError> {
        caller.check(Need::Data)?;
        self.state_with(name).await?;
        let hash = codec::from_hex(sha256)
            .ok_or_else(|| invalid("sha256", "must have 64 hexadecimal digits"))?;
        let command = SourceCommand::Approve {
            name: name.to_owned(),
            hash,
            at_ms: self.cluster.time_ms(),
        };
        self.control
            .submit(caller, Command::Source(command))
            .await
            .map(drop)
    }
}

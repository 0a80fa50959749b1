//! Records who created, downloaded or sent each diagnostics bundle, and when. Each such operation
//! is called a *step*, and is written to the audit log.
//!
//! Bundles are often created during an outage, when the audit log is not writable for lack of a
//! Raft majority. This node then buffers the step in a local file, and moves it to the audit log
//! later.

use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::bundle::Bundles;
use ringfort_base::time::{self, WallTime};
use ringfort_base::{schema, sort};
use ringfort_proto::access::audit::migrate;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::privacy::mark_private;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::data_dir;

/// The timeout for accessing the audit log or the disk. Either may hang, because bundles are
/// usually created during a fault.
const IO_TIMEOUT: Duration = Duration::from_secs(2);
/// The file that buffers the steps that could not be written to the audit log. It holds a JSON list
/// of [`BundleStep`].
const UNAUDITED_STEPS_FILE: &str = "bundles/unaudited.json";
/// The maximum number of steps in [`UNAUDITED_STEPS_FILE`], and in the displayed history. This is
/// enough for more than a year of support cases.
const STEPS_MAX: usize = 100;

/// One entry in the history of bundles: a user created, downloaded or sent a bundle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Step")]
pub struct BundleStep {
    #[schemars(transform = schema::time)]
    pub at: String,
    /// Who performed the operation.
    pub by: String,
    /// The client's address. Null if the request came through the node's local control socket.
    pub from: Option<IpAddr>,
    /// A description of the operation.
    pub what: String,
    /// The kind of operation. Null if the entry comes from a local file written by an older
    /// release, which lacked this field.
    #[serde(default)]
    pub action: Option<AuditAction>,
}

impl Bundles {
    /// Who created, downloaded or sent bundles, newest first.
    pub async fn history(&self) -> Vec<BundleStep> {
        let path = self.disk.dir().join(UNAUDITED_STEPS_FILE);
        let task_description = "reading who got bundles";
        let read_task = worker::run_blocking_io(task_description, move || read_steps(&path));
        let mut steps = tokio::time::timeout(IO_TIMEOUT, read_task)
            .await
            .ok()
            .and_then(Result::ok)
            .unwrap_or_default();

        let state = self.control.state();
        let bundle_actions = [AuditAction::ShareBundle, AuditAction::ReadBundleFile];
        let audit_entries = state
            .audit
            .entries()
            .filter(|entry| bundle_actions.contains(&entry.record.action));
        steps.extend(audit_entries.map(|entry| BundleStep {
            at: time::rfc3339(entry.author.at_ms),
            by: entry.author.name.clone(),
            from: entry.author.address,
            what: entry.description.clone(),
            action: Some(entry.record.action),
        }));

        sort::by(&mut steps, |one, other| one.at.cmp(&other.at));
        newest_steps(steps)
    }

    /// Records the download of a whole bundle, or of one of its files.
    pub async fn audit_download(self: &Arc<Self>, caller: &Caller, id: &str, file: Option<&str>) {
        match file {
            Some(file) => {
                self.record_step(
                    caller,
                    AuditAction::ReadBundleFile,
                    format!("reads diagnostics bundle {id}, file {file}"),
                )
                .await
            }
            None => {
                self.audit_bundle_step(caller, format!("downloads diagnostics bundle {id}"))
                    .await
            }
        }
    }

    /// Records an operation on a whole bundle: a request for one, its creation, a download, an
    /// attempt to send it, or a refusal to send it.
    pub async fn audit_bundle_step(self: &Arc<Self>, caller: &Caller, audit_text: String) {
        self.record_step(caller, AuditAction::ShareBundle, audit_text)
            .await;
    }

    /// Moves the oldest step from the local file into the audit log, if the audit log is writable
    /// again.
    pub async fn audit_oldest_pending_step(self: &Arc<Self>) {
        if !self.may_have_pending_audit_entries.load(Ordering::Relaxed) {
            return;
        }
        let Some(step) = self.advance_unaudited_steps(None).await else {
            return;
        };

        let machine_caller = Caller {
            name: self.cluster.identity.name.as_str().into(),
            ..Caller::local()
        };
        let audit_text = format!(
            "records a step that {} took at {}: {}",
            mark_private(&step.by),
            step.at,
            step.what
        );
        let action = step.action.unwrap_or(AuditAction::ShareBundle);
        if let Ok(Ok(())) = tokio::time::timeout(
            IO_TIMEOUT,
            self.control
                .record_audit(&machine_caller, action, audit_text),
        )
        .await
        {
            self.advance_unaudited_steps(Some(step)).await;
        }
    }

    /// Returns the oldest step in the local file. If `audited_step` is given, removes it from the
    /// file first. Returns `None` if no step remains, or if the disk fails.
    async fn advance_unaudited_steps(
        self: &Arc<Self>,
        audited_step: Option<BundleStep>,
    ) -> Option<BundleStep> {
        let this = self.clone();
        let task_description = "reading who got bundles";
        let read_task = worker::run_blocking(task_description, move || {
            let _guard = this.history_lock.lock();
            let path = this.disk.dir().join(UNAUDITED_STEPS_FILE);

            // Clear `may_have_pending_audit_entries` first, so that it stays false if rewriting the file
            // fails. Such a failure leaves `audited_step` in the file, and further retries would
            // write it to the audit log again and again.
            this.may_have_pending_audit_entries
                .store(false, Ordering::Relaxed);
            let mut steps = read_steps(&path).map_err(NodeError::io(task_description))?;
            if let Some(audited_step) = audited_step
                && steps.contains(&audited_step)
            {
                steps.retain(|step| *step != audited_step);
                write_steps(&path, &steps).map_err(NodeError::io(task_description))?;
            }

            this.may_have_pending_audit_entries
                .store(!steps.is_empty(), Ordering::Relaxed);
            Ok(steps.into_iter().next())
        });
        tokio::time::timeout(IO_TIMEOUT, read_task)
            .await
            .ok()?
            .ok()?
    }

    /// Writes a step to the audit log, or to the local file if that fails.
    async fn record_step(
        self: &Arc<Self>,
        caller: &Caller,
        action: AuditAction,
        audit_text: String,
    ) {
        let audit_result = tokio::time::timeout(
            IO_TIMEOUT,
            self.control
                .record_audit(caller, action, audit_text.clone()),
        )
        .await;
        if matches!(audit_result, Ok(Ok(_))) {
            return;
        }

        tracing::warn!(by = %caller.name, what = audit_text, "cannot write to the audit log");
        let step = BundleStep {
            at: WallTime::now().rfc3339(),
            by: caller.name.to_string(),
            from: caller.client_ip,
            what: audit_text,
            action: Some(action),
        };

        let this = self.clone();
        let task_description = "recording who got a bundle";
        let write_task = worker::run_blocking_io(task_description, move || {
            let _guard = this.history_lock.lock();
            this.may_have_pending_audit_entries
                .store(true, Ordering::Relaxed);
            append_step(&this.disk.dir().join(UNAUDITED_STEPS_FILE), step)
        });
        // A failure is ignored, because the warning above has already logged the step.
        let _write_result = tokio::time::timeout(IO_TIMEOUT, write_task).await;
    }
}

/// The last [`STEPS_MAX`] steps, newest first. `ReadBundleFile` steps may fill only half of that
/// limit, so that they cannot crowd out the steps about whole bundles.
fn newest_steps(steps: Vec<BundleStep>) -> Vec<BundleStep> {
    let mut file_read_quota = 0..STEPS_MAX / 2;
    let action_of = |step: &BundleStep| {
        step.action
            .unwrap_or_else(|| migrate::record_from_text(&step.what).action)
    };
    let is_within_quota = |step: &BundleStep| {
        action_of(step) != AuditAction::ReadBundleFile || file_read_quota.next().is_some()
    };
    steps
        .into_iter()
        .rev()
        .filter(is_within_quota)
        .take(STEPS_MAX)
        .collect()
}

fn read_steps(path: &Path) -> io::Result<Vec<BundleStep>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        bytes => serde_json::from_slice(&bytes?)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error)),
    }
}

fn append_step(path: &Path, step: BundleStep) -> io::Result<()> {
    let mut steps = match read_steps(path) {
        // A damaged file must not block new steps. Rename it, because a person may still be able to
        // read it.
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            tracing::warn!(%error, "the list of unaudited steps is damaged, and is renamed to unaudited.damaged");
            fs::rename(path, path.with_extension("damaged")).map(|()| Vec::new())?
        }
        steps => steps?,
    };

    steps.push(step);
    let steps: Vec<BundleStep> = newest_steps(steps).into_iter().rev().collect();
    write_steps(path, &steps)
}

fn write_steps(path: &Path, steps: &[BundleStep]) -> io::Result<()> {
    data_dir::write_atomically(path, &serde_json::to_vec(steps)?)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{BundleStep, append_step, read_steps};

    #[test]
    fn a_new_step_does_not_overwrite_a_damaged_list() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("unaudited.json");
        fs::write(&path, "[{\"at\":").unwrap();
        assert!(read_steps(&path).is_err());

        let step = BundleStep {
            at: String::new(),
            by: "admin".into(),
            from: None,
            what: "sends".into(),
            action: None,
        };
        append_step(&path, step.clone()).unwrap();
        assert_eq!(read_steps(&path).unwrap(), [step]);
        assert_eq!(
            fs::read_to_string(dir.path().join("unaudited.damaged")).unwrap(),
            "[{\"at\":"
        );
    }
}

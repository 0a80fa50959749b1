//! Runs the app's exported functions on behalf of tasks and sinks. Those features keep their own
//! run histories, fencing tokens and parked events.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde_json::Value;

use crate::call::{CallError, Role, Work};
use crate::host::Host;
use crate::package::Package;
use crate::source::WITHHELD;
use ringfort_features::app_jobs::{AppJob, AppJobs, JobError};
use ringfort_proto::app::export_of;
use ringfort_runtime::worker;

impl From<CallError> for JobError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::NoApp | CallError::NotRunning => Self::NotBegun("the app does not run"),
            CallError::Busy | CallError::Barred | CallError::Refused(_) => {
                Self::NotBegun("the app has too many calls")
            }
            CallError::Deferred => {
                Self::NotBegun("the app waits for its data, or for the address of a server")
            }
            CallError::Failed(_) | CallError::Unconfirmed(_) | CallError::Store { status: 500 } => {
                Self::Failed("the app failed, and `ringfort app logs` says why")
            }
            CallError::Store { .. } => Self::Failed(
                "the app could not reach its data or a server; see `ringfort app logs`",
            ),
            CallError::Interrupted | CallError::Unknown => Self::Unknown("the app's process ended"),
        }
    }
}

impl AppJobs for Host {
    fn run_job<'j>(&'j self, job: AppJob<'j>) -> BoxFuture<'j, Result<String, JobError>> {
        Box::pin(async move {
            self.wait_until_running().await?;
            let current = self.current.borrow().clone();
            let version = current.version.as_ref().ok_or(CallError::NotRunning)?;
            let package = Arc::clone(&version.package);

            let is_task = job.lease.is_some();
            let export = export_for(&package, &job)
                .ok_or(JobError::NotBegun("app.toml names no such export"))?;
            let input = format!(
                r#"{{"export":"{export}","is_task":{is_task},"input":{}}}"#,
                job.input
            );
            let role = if is_task {
                Role::Tasks
            } else {
                Role::Consumers
            };

            let outcome = current.enqueue(
                Work::Job {
                    role,
                    export,
                    input,
                    lease: job.lease,
                    attempt: None,
                },
                None,
            )?;
            drop(current);

            let output = String::from_utf8_lossy(outcome.await?.body()).into_owned();
            Ok(if is_task {
                redacted_task_result(package, &output).await
            } else {
                output
            })
        })
    }
}

/// The export to run for a job. The running manifest takes precedence over the job's definition,
/// because a rollback leaves the newer version's task and sink definitions in place.
fn export_for(package: &Package, job: &AppJob<'_>) -> Option<String> {
    let manifest = &package.manifest;
    let is_named = |export: &&str| *export == job.export;
    let (declared, named) = match job.lease {
        Some(_) => (
            manifest
                .tasks
                .get(job.name)
                .and_then(|task| task.call.as_ref()),
            manifest.task_exports().find(is_named),
        ),
        None => (
            manifest.sinks.get(job.name).map(|sink| &sink.to),
            manifest.consumer_exports().find(is_named),
        ),
    };
    declared
        .and_then(|target| export_of(target))
        .or(named)
        .map(str::to_owned)
}

/// Turns a task's return value into a status message for its run history. Run histories are
/// included in support bundles, so a string is kept only if it is a literal in the app's code.
async fn redacted_task_result(package: Arc<Package>, json: &str) -> String {
    match serde_json::from_str(json) {
        Ok(Value::Number(number)) => number.to_string(),
        Ok(Value::String(text)) => {
            let literal = move || {
                Ok(package
                    .source
                    .as_ref()
                    .and_then(|it| it.find_literal(&text))
                    .map(str::to_owned))
            };
            worker::block("checking a note", literal)
                .await
                .ok()
                .flatten()
                .unwrap_or_else(|| WITHHELD.to_owned())
        }
        _ => String::new(),
    }
}

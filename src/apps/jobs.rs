//! Runs the app's exported JavaScript functions for scheduled tasks and for sinks. A sink delivers
//! a bucket's changes as events. In this file, a "job" is one task run or one sink delivery.
//!
//! The task and sink subsystems manage everything else: run histories, fencing tokens and dead
//! letters.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde_json::Value;

use crate::call::{CallError, Role, Work};
use crate::host::Host;
use crate::package::Package;
use crate::source::WITHHELD;
use ringfort_features::app_jobs::{AppJob, AppJobRunner, JobError};
use ringfort_proto::app::export_name_of;
use ringfort_runtime::worker;

impl From<CallError> for JobError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::NoApp | CallError::NotRunning => Self::NotStarted("the app does not run"),
            CallError::Busy | CallError::DeviceBanned | CallError::Refused(_) => {
                Self::NotStarted("the app has too many calls")
            }
            CallError::RetryNeeded => {
                Self::NotStarted("the app waits for its data, or for the address of a server")
            }
            CallError::CodeFailed(_)
            | CallError::SpeculativeFailure(_)
            | CallError::NestedRequestFailed { status: 500 } => {
                Self::Failed("the app failed, and `ringfort app logs` says why")
            }
            CallError::NestedRequestFailed { .. } => Self::Failed(
                "the app could not reach its data or a server; see `ringfort app logs`",
            ),
            CallError::Interrupted | CallError::OutcomeUnknown => {
                Self::OutcomeUnknown("the app's process ended")
            }
        }
    }
}

impl AppJobRunner for Host {
    fn run_job<'j>(&'j self, job: AppJob<'j>) -> BoxFuture<'j, Result<String, JobError>> {
        Box::pin(async move {
            self.wait_until_running().await?;
            let running_app = self.running_app.borrow().clone();
            let version = running_app.version.as_ref().ok_or(CallError::NotRunning)?;
            let package = Arc::clone(&version.package);

            // Only a task run holds a lease.
            let is_task = job.lease.is_some();
            let export = export_for_job(&package, &job)
                .ok_or(JobError::NotStarted("app.toml names no such export"))?;
            let input = format!(
                r#"{{"export":"{export}","is_task":{is_task},"input":{}}}"#,
                job.input
            );
            let role = if is_task {
                Role::Tasks
            } else {
                Role::SinkConsumers
            };

            let pending_outcome = running_app.enqueue(
                Work::Job {
                    role,
                    export,
                    input,
                    lease: job.lease,
                    attempt: None,
                },
                None,
            )?;
            drop(running_app);

            let output = String::from_utf8_lossy(pending_outcome.await?.body()).into_owned();
            Ok(if is_task {
                redacted_task_result(package, &output).await
            } else {
                output
            })
        })
    }
}

/// Returns the name of the exported function to run for a job. The name in the running version's
/// manifest takes precedence over `job.export_name`. After a rollback, the latter may name a
/// function that no longer exists, because a rollback does not restore task and sink definitions.
fn export_for_job(package: &Package, job: &AppJob<'_>) -> Option<String> {
    let manifest = &package.manifest;
    let is_requested_export = |export: &&str| *export == job.export_name;
    let (declared_target, requested_export) = match job.lease {
        Some(_) => (
            manifest
                .tasks
                .get(job.name)
                .and_then(|task| task.call.as_ref()),
            manifest.task_exports().find(is_requested_export),
        ),
        None => (
            manifest.sinks.get(job.name).map(|sink| &sink.to),
            manifest.sink_exports().find(is_requested_export),
        ),
    };
    declared_target
        .and_then(|target| export_name_of(target))
        .or(requested_export)
        .map(str::to_owned)
}

/// Converts a task's return value into a status message for its run history. The message must hold
/// no data from client devices, because support bundles send run histories to the app's vendor. So
/// a returned string is shown only if it is a string literal in the app's code.
async fn redacted_task_result(package: Arc<Package>, json: &str) -> String {
    match serde_json::from_str(json) {
        Ok(Value::Number(number)) => number.to_string(),
        Ok(Value::String(text)) => {
            let find_literal_in_code = move || {
                Ok(package
                    .source
                    .as_ref()
                    .and_then(|source| source.find_literal(&text))
                    .map(str::to_owned))
            };
            worker::run_blocking("checking a note", find_literal_in_code)
                .await
                .ok()
                .flatten()
                .unwrap_or_else(|| WITHHELD.to_owned())
        }
        _ => String::new(),
    }
}

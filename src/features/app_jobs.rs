//! The interface through which scheduled tasks and sinks (consumers of a bucket's changes) run the
//! deployed app's code. The `apps` crate, one layer above, implements it.

use futures_util::future::BoxFuture;

use ringfort_runtime::lease::LeaseWatch;

/// One call of a function that the app exports, on behalf of a task or sink.
pub struct AppJob<'j> {
    /// The name of the task or sink.
    pub name: &'j str,
    /// The name of the exported function.
    pub export_name: &'j str,
    /// The function's argument as JSON: a description of the task's run, or the sink's events.
    pub input: String,
    /// A task's lease (its time-limited right to run), or `None` for a sink. The job's requests are
    /// served only while the lease is valid.
    pub lease: Option<LeaseWatch>,
}

/// Why a job returned no result. The messages are static, so that output from the app cannot leak
/// into run histories or alarms.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub enum JobError {
    /// The job did not start.
    NotStarted(&'static str),
    Failed(&'static str),
    /// The job was interrupted, so its outcome is unknown.
    OutcomeUnknown(&'static str),
}

pub trait AppJobRunner: Send + Sync {
    /// Calls the app's exported function. Returns its result, which is a status message for a task,
    /// or the response to the events for a sink. Dropping the future cancels the call.
    fn run_job<'j>(&'j self, job: AppJob<'j>) -> BoxFuture<'j, Result<String, JobError>>;
}

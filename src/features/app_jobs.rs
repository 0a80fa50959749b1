//! The interface through which tasks and sinks run the app's code. The `apps` crate, one layer
//! above, implements it.

use futures_util::future::BoxFuture;

use ringfort_runtime::lease::LeaseWatch;

pub struct Job<'j> {
    /// The name of the task or sink.
    pub name: &'j str,
    pub export: &'j str,
    /// JSON: the run of a task, or the events of a sink.
    pub input: String,
    /// A task's lease, or `None` for a sink. The job's nested requests are served only while the
    /// lease is valid.
    pub lease: Option<LeaseWatch>,
}

/// Why a job gave no result. The messages are static, so that no app output reaches run histories
/// or alarms.
#[derive(Debug)]
pub enum JobError {
    NotBegun(&'static str),
    Failed(&'static str),
    Unknown(&'static str),
}

pub trait AppJobs: Send + Sync {
    /// Calls the app's exported function, and returns its result: a task's status message, or a
    /// sink consumer's response. Dropping the future cancels the call.
    fn run_job<'j>(&'j self, job: Job<'j>) -> BoxFuture<'j, Result<String, JobError>>;
}

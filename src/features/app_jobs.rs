//! What tasks and sinks need of the layer `apps`, which is above this one.

use futures_util::future::BoxFuture;

use ringfort_runtime::lease::LeaseWatch;

pub struct Job<'j> {
    /// Of the task or sink.
    pub name: &'j str,
    pub export: &'j str,
    /// JSON: the run of a task, or the events of a sink.
    pub input: String,
    /// Only a task has one. Its requests pass while it holds.
    pub lease: Option<LeaseWatch>,
}

/// The texts appear in ledgers and alarms, so they never quote the app.
#[derive(Debug)]
pub enum JobError {
    NotBegun(&'static str),
    Failed(&'static str),
    Unknown(&'static str),
}

pub trait AppJobs: Send + Sync {
    /// Gives a task's note, or a consumer's answer. Dropping the future ends the call.
    fn run_job<'j>(&'j self, job: Job<'j>) -> BoxFuture<'j, Result<String, JobError>>;
}

//! Decides who is to blame for a failure: the app, Ringfort, or an external server. The app is the
//! user's JavaScript code that runs inside the cluster.
//!
//! During a call, the app sends "nested requests" to Ringfort's API or to external servers. The
//! responses to these requests show who caused a failure. The error that the app throws does not,
//! because the app may catch one error and throw another.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use http::Response;
use serde::Deserialize;

use crate::messages::{FROM_EXTERNAL_SERVER_HEADER, ServerFailure};
use ringfort_base::message::without_outcome;
use ringfort_features::queues::nested::JobRun;

/// A nested request failed for a reason outside the app's control. If the app's call then fails
/// too, the call's failure does not count towards an automatic rollback of the app.
#[derive(Clone)]
pub(crate) enum DependencyFailure {
    /// Ringfort cannot serve the request now, or a setting that the request needs is missing. A
    /// queued job that fails for this reason does not use up an attempt.
    RefusedByRingfort { status: u16, detail: String },
    /// An external server has failed. If the server is down or overloaded, a queued job does not
    /// use up an attempt.
    ExternalServer(ServerFailure),
}

/// One attempt at a queued job. Facts about the attempt are recorded here while it runs. The queue
/// worker uses them to decide whether a failure or a timeout is the job's own fault.
pub(crate) struct JobAttempt {
    /// The attempt's state that is passed along with its nested requests.
    pub(crate) run: Arc<JobRun>,
    /// The error message of the first nested request that was refused by Ringfort or hit a server
    /// outage.
    pub(crate) dependency_error: OnceLock<String>,
    /// Whether the job shared its process with another job, which may have hogged the CPU or held a
    /// lock.
    pub(crate) has_shared_process: AtomicBool,
    /// Whether the job's process was killed from outside, for example by the OOM killer.
    pub(crate) was_killed: AtomicBool,
}

impl DependencyFailure {
    pub(crate) fn from_response(response: &Response<Bytes>) -> Option<Self> {
        #[derive(Deserialize)]
        struct Problem {
            code: String,
            detail: String,
        }

        if let Some(failure) = response.extensions().get::<ServerFailure>() {
            return Some(Self::ExternalServer(failure.clone()));
        }

        let status = response.status().as_u16();
        if !matches!(status, 404 | 429 | 503 | 504 | 507)
            || response.headers().contains_key(FROM_EXTERNAL_SERVER_HEADER)
        {
            return None;
        }

        // A 404 is outside the app's control only if the whole bucket is missing. An app can access
        // only the buckets in its manifest, and its deployment created those. So a missing bucket
        // must have been removed by an admin, for example to restore it from a backup.
        let problem = serde_json::from_slice::<Problem>(response.body());
        if status == 404
            && !problem
                .as_ref()
                .is_ok_and(|problem| problem.code == "no_such_bucket")
        {
            return None;
        }

        let detail = problem.map(|problem| without_outcome(problem.detail));
        Some(Self::RefusedByRingfort {
            status,
            detail: detail.unwrap_or_else(|_parse_error| response.status().to_string()),
        })
    }
}

impl JobAttempt {
    pub(crate) fn new(run: Arc<JobRun>) -> Self {
        Self {
            run,
            dependency_error: OnceLock::new(),
            has_shared_process: false.into(),
            was_killed: false.into(),
        }
    }
}

//! Distinguishes the app's own failures from those that Ringfort or an external server caused. The
//! decision rests on the responses to a call's nested requests, because the app may catch an error
//! and throw a different one.
//!
//! A nested request is one that the app's code sends during a call, to Ringfort's API or to an
//! external server.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use http::Response;
use serde::Deserialize;

use crate::messages::{FROM_SERVER_HEADER, ServerFailure};
use ringfort_base::message::without_outcome;
use ringfort_features::queues::nested::JobRun;

/// An error response to a nested request. If the call then fails, the app's version is not to
/// blame.
#[derive(Clone)]
pub(crate) enum Obstacle {
    /// Ringfort cannot serve the request now, or lacks a setting. This does not use up one of a
    /// job's tries.
    Refusal { status: u16, detail: String },
    /// An external server has failed. If it has an outage, the job uses up no try.
    Server(ServerFailure),
}

/// One run of a queued job. The driver of the engine process records here what the queue worker
/// needs to decide whether a failure or a timeout is the job's own fault.
pub(crate) struct Attempt {
    pub(crate) run: Arc<JobRun>,
    /// The detail text of the first nested request that Ringfort refused, or that met a server's
    /// outage.
    pub(crate) refusal: OnceLock<String>,
    /// Whether the job shared its process with another job, which may have hogged the CPU or held a
    /// lock.
    pub(crate) shared_process: AtomicBool,
    /// Whether the job's process was killed from outside, for example by the OOM killer.
    pub(crate) was_killed: AtomicBool,
}

impl Obstacle {
    pub(crate) fn from_response(response: &Response<Bytes>) -> Option<Self> {
        #[derive(Deserialize)]
        struct Problem {
            code: String,
            detail: String,
        }

        if let Some(failure) = response.extensions().get::<ServerFailure>() {
            return Some(Self::Server(failure.clone()));
        }

        let status = response.status().as_u16();
        if !matches!(status, 404 | 429 | 503 | 504 | 507)
            || response.headers().contains_key(FROM_SERVER_HEADER)
        {
            return None;
        }

        // A 404 is an obstacle only if the whole bucket is missing. An app can access only the
        // buckets in its manifest, so an admin must have removed the bucket, for example to restore
        // it.
        let problem = serde_json::from_slice::<Problem>(response.body());
        if status == 404
            && !problem
                .as_ref()
                .is_ok_and(|problem| problem.code == "no_such_bucket")
        {
            return None;
        }

        let detail = problem.map(|problem| without_outcome(problem.detail));
        Some(Self::Refusal {
            status,
            detail: detail.unwrap_or_else(|_no_problem| response.status().to_string()),
        })
    }
}

impl Attempt {
    pub(crate) fn new(run: Arc<JobRun>) -> Self {
        Self {
            run,
            refusal: OnceLock::new(),
            shared_process: false.into(),
            was_killed: false.into(),
        }
    }
}

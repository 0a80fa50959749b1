//! Tells the app's own failures from those of its surroundings. It judges by the responses that a call got, because the
//! app may catch an error and throw another.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use http::Response;
use serde::Deserialize;

use crate::messages::{FROM_SERVER, ServerFailure};
use ringfort_base::message::without_outcome;
use ringfort_features::queues::nested::JobRun;

/// A response after which a failure says nothing about the app's version.
#[derive(Clone)]
pub(crate) enum Obstacle {
    /// Ringfort cannot do it now, or lacks a setting. This costs a job no try.
    Refusal { status: u16, detail: String },
    /// A server was unreachable or too slow. Tries exist for this case.
    Server,
}

/// One run of a queued job. Its process notes here what the worker needs to judge a failure or a timeout.
pub(crate) struct Attempt {
    pub(crate) run: Arc<JobRun>,
    /// The first refusal by Ringfort.
    pub(crate) refusal: OnceLock<String>,
    /// It has shared its process with another job, which may have computed for long or held a lock.
    pub(crate) had_neighbour: AtomicBool,
    pub(crate) was_killed: AtomicBool,
}

impl Obstacle {
    pub(crate) fn of(response: &Response<Bytes>) -> Option<Self> {
        #[derive(Deserialize)]
        struct Problem {
            code: String,
            detail: String,
        }

        let status = response.status().as_u16();
        if !matches!(status, 404 | 429 | 503 | 504 | 507) || response.headers().contains_key(FROM_SERVER) {
            return None;
        }
        if response.extensions().get::<ServerFailure>().is_some() {
            return Some(Self::Server);
        }

        // An app reaches only the buckets of its manifest, so an admin has removed this one, as for a restore.
        let problem = serde_json::from_slice::<Problem>(response.body());
        if status == 404 && !problem.as_ref().is_ok_and(|problem| problem.code == "no_such_bucket") {
            return None;
        }

        let detail = problem.map(|problem| without_outcome(problem.detail));
        Some(Self::Refusal { status, detail: detail.unwrap_or_else(|_no_problem| response.status().to_string()) })
    }
}

impl Attempt {
    pub(crate) fn new(run: Arc<JobRun>) -> Self {
        Self { run, refusal: OnceLock::new(), had_neighbour: false.into(), was_killed: false.into() }
    }
}

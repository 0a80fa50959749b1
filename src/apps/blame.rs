//! Tells the app's own failures from those of its surroundings. It judges by the responses that a call got, because the
//! app may catch an error and throw another.

use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use http::Response;
use serde::Deserialize;

use crate::servers::{FROM_SERVER, ServerFailure};
use ringfort_proto::queue::id::RunningJob;

/// A response after which a failure says nothing about the app's version.
#[derive(Clone)]
pub(crate) enum Obstacle {
    /// Ringfort cannot do it now, or lacks a setting. This costs a job no try.
    Refusal { status: u16, detail: String },
    /// A server was unreachable or too slow. Tries exist for this case.
    Server,
}

/// One try of a queued job. Its process notes here what the worker needs to judge a failure or a timeout.
pub(crate) struct Attempt {
    pub(crate) job: RunningJob,
    /// The first refusal by Ringfort.
    pub(crate) refusal: OnceLock<String>,
    /// Another job of its process was cancelled, and this one may be waiting for a promise of that job.
    pub(crate) saw_cancel: AtomicBool,
}

impl Obstacle {
    pub(crate) fn of(response: &Response<Bytes>) -> Option<Self> {
        #[derive(Deserialize)]
        struct Problem {
            detail: String,
        }

        let status = response.status().as_u16();
        if !matches!(status, 429 | 503 | 504 | 507) || response.headers().contains_key(FROM_SERVER) {
            return None;
        }
        if response.extensions().get::<ServerFailure>().is_some() {
            return Some(Self::Server);
        }

        let detail = serde_json::from_slice(response.body()).map(|problem: Problem| crate::cause_of(problem.detail));
        Some(Self::Refusal { status, detail: detail.unwrap_or_else(|_no_problem| response.status().to_string()) })
    }
}

impl Attempt {
    pub(crate) fn new(job: RunningJob) -> Self {
        Self { job, refusal: OnceLock::new(), saw_cancel: AtomicBool::new(false) }
    }
}

//! Probation is a series of health checks after a new release's first start. The checks act as a
//! client on the node's local Unix socket. To pass, the release must:
//!
//! - become ready, and reach the cluster's Raft leader;
//! - stay ready and serve reads, without a restart of its worker process;
//! - keep its rate of 5xx responses low;
//! - use at most twice the memory of the previous release, plus a margin.

use std::time::Duration;

use hyper::StatusCode;
use serde_json::Value;

use ringfort_base::exit::Exit;
use ringfort_base::limits::RELEASE_PROBATION;
use ringfort_base::time;
use ringfort_cli::client::{Client, escape};
use ringfort_cli::output::{Failure, parse_body};
use ringfort_runtime::procfs;
use ringfort_store::slots::Trial;

/// How long the release may take to become ready. A start takes about a second after a clean stop.
/// After a power cut it takes much longer, because the journal is replayed first.
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// The timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How many consecutive checks may fail transiently, for example because another machine is briefly
/// unreachable.
const TRANSIENT_FAILURES_MAX: u32 = 5;
/// The probation fails if at least this many requests have failed and the error rate exceeds 1 in
/// [`REQUESTS_PER_ERROR_MIN`].
const ERROR_COUNT_THRESHOLD: u64 = 10;
const REQUESTS_PER_ERROR_MIN: u64 = 50;
/// A release may use twice the previous release's memory, plus this margin.
const MEMORY_MARGIN_BYTES: u64 = 512 * 1024 * 1024;
/// The environment variable that sets the probation's duration in seconds. Only debug builds honour
/// it.
const PROBATION_SECONDS_ENV: &str = "RINGFORT_TEST_PROBATION";

/// Why a release fails its probation.
#[derive(Debug, thiserror::Error)]
pub enum ProbationError {
    #[error("it was not ready {} s after its start: {source}", .timeout.as_secs())]
    NeverReady { timeout: Duration, source: Failure },
    #[error("it is not ready any more: {0}")]
    NoLongerReady(#[source] Failure),
    #[error(transparent)]
    Request(#[from] Failure),
    #[error("{path} responds with invalid JSON: {source}")]
    InvalidJson {
        path: String,
        source: serde_json::Error,
    },
    #[error("its status names no worker")]
    NoWorker,
    #[error("reading a key takes too long")]
    ReadTimedOut,
    #[error("reading a key fails: {status}")]
    ReadFailed { status: StatusCode },
    #[error("its worker failed and was started again; `ringfort crashes` has the report")]
    WorkerRestarted,
    #[error(
        "it took {mib} MiB of memory within a moment; the release before it used {previous_mib}"
    )]
    TooMuchMemory { mib: u64, previous_mib: u64 },
    #[error("it answered {errors} of {requests} requests with an error")]
    TooManyErrors { errors: u64, requests: u64 },
}

impl ProbationError {
    /// Whether the error may be temporary. Such an error fails the probation only if it persists.
    fn is_transient(&self) -> bool {
        match self {
            Self::NoLongerReady(_)
            | Self::Request(_)
            | Self::InvalidJson { .. }
            | Self::NoWorker
            | Self::ReadTimedOut
            | Self::ReadFailed { .. } => true,
            Self::NeverReady { .. }
            | Self::WorkerRestarted
            | Self::TooMuchMemory { .. }
            | Self::TooManyErrors { .. } => false,
        }
    }
}

/// Runs the probation of a release that has just started. Succeeds at once if the release is not on
/// probation (`trial` is `None`).
pub async fn run(client: &Client, trial: Option<&Trial>) -> Result<(), ProbationError> {
    let Some(trial) = trial else { return Ok(()) };
    let (probation_duration, start_timeout) = duration_and_start_timeout();
    let started_at = time::mono();
    while let Err(source) = check_started(client).await {
        if started_at.elapsed() > start_timeout {
            return Err(ProbationError::NeverReady {
                timeout: start_timeout,
                source,
            });
        }
        tokio::time::sleep(CHECK_INTERVAL / 4).await;
    }

    let initial_worker_pid = worker_pid(client).await?;
    // Take a baseline, to exclude the requests that failed before the release was ready.
    let baseline_counts = request_and_error_counts(&get_text(client, "/metrics").await?);

    let deadline = time::mono() + probation_duration;
    let mut transient_failure_count = 0;
    while time::mono() < deadline {
        tokio::time::sleep(CHECK_INTERVAL.min(deadline.saturating_duration_since(time::mono())))
            .await;
        match check_health(client, initial_worker_pid, trial, baseline_counts).await {
            Ok(()) => transient_failure_count = 0,
            Err(error)
                if error.is_transient() && transient_failure_count < TRANSIENT_FAILURES_MAX =>
            {
                transient_failure_count += 1;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// The duration of the probation, and the timeout for becoming ready.
fn duration_and_start_timeout() -> (Duration, Duration) {
    let test_duration = if cfg!(debug_assertions) {
        std::env::var(PROBATION_SECONDS_ENV).ok()
    } else {
        None
    };
    let test_duration = test_duration
        .and_then(|seconds| seconds.parse().ok())
        .map(Duration::from_secs);
    (
        test_duration.unwrap_or(RELEASE_PROBATION),
        test_duration.map_or(START_TIMEOUT, |duration| 5 * duration),
    )
}

async fn check_health(
    client: &Client,
    initial_worker_pid: u32,
    trial: &Trial,
    baseline_counts: (u64, u64),
) -> Result<(), ProbationError> {
    let serves_data = check_ready(client)
        .await
        .map_err(ProbationError::NoLongerReady)?;
    if worker_pid(client).await? != initial_worker_pid {
        return Err(ProbationError::WorkerRestarted);
    }

    let resident_bytes = procfs::memory_usage(initial_worker_pid, None)
        .resident
        .unwrap_or_default();
    if resident_bytes > 2 * trial.previous_memory_bytes + MEMORY_MARGIN_BYTES {
        return Err(ProbationError::TooMuchMemory {
            mib: resident_bytes >> 20,
            previous_mib: trial.previous_memory_bytes >> 20,
        });
    }

    if !serves_data {
        return Ok(());
    }

    let (requests, errors) = request_and_error_counts(&get_text(client, "/metrics").await?);
    let requests = requests.saturating_sub(baseline_counts.0);
    let errors = errors.saturating_sub(baseline_counts.1);
    if errors >= ERROR_COUNT_THRESHOLD && errors * REQUESTS_PER_ERROR_MIN > requests {
        return Err(ProbationError::TooManyErrors { errors, requests });
    }

    read_first_key(client).await
}

async fn get_text(client: &Client, path: &str) -> Result<String, Failure> {
    let response = tokio::time::timeout(REQUEST_TIMEOUT, client.get_bytes(path)).await;
    let response = response.map_err(|_elapsed| {
        Failure::new(
            Exit::Unavailable,
            format!("no answer within {} s", REQUEST_TIMEOUT.as_secs()),
        )
    })?;
    response.map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

async fn get_json(client: &Client, path: &str) -> Result<Value, ProbationError> {
    serde_json::from_str(&get_text(client, path).await?).map_err(|source| {
        ProbationError::InvalidJson {
            path: path.to_owned(),
            source,
        }
    })
}

/// Checks `/readyz`. A node that an operator has drained (taken out of service) counts as ready,
/// and so does a node of a closed site, such as a standby. Returns false for the latter.
async fn check_ready(client: &Client) -> Result<bool, Failure> {
    match get_text(client, "/readyz").await {
        Err(failure) if failure.has_code("standby") => Ok(false),
        Err(failure) if !failure.has_code("draining") => Err(failure),
        Ok(_) | Err(_) => Ok(true),
    }
}

/// Checks that the node is ready, and has reached the Raft leader since it started. Rollback
/// commands arrive through Raft, so a release that cannot reach the leader would never receive one.
async fn check_started(client: &Client) -> Result<(), Failure> {
    check_ready(client).await?;

    let status: Value = parse_body(get_text(client, "/v1/status").await?.as_bytes())?;
    if status
        .pointer("/control/contact_ms")
        .is_some_and(Value::is_u64)
    {
        Ok(())
    } else {
        Err(Failure::new(
            Exit::Unavailable,
            "it has no contact with the control group",
        ))
    }
}

async fn worker_pid(client: &Client) -> Result<u32, ProbationError> {
    let status = get_json(client, "/v1/status").await?;
    let pid = status
        .get("worker_pid")
        .and_then(Value::as_u64)
        .and_then(|pid| u32::try_from(pid).ok());
    pid.ok_or(ProbationError::NoWorker)
}

/// Tests a read: fetches the first key of the first bucket, skipping buckets that store files.
/// Succeeds if there is no key to read.
async fn read_first_key(client: &Client) -> Result<(), ProbationError> {
    let string_at_pointer = |document: &Value, pointer: &str| {
        document
            .pointer(pointer)
            .and_then(Value::as_str)
            .map(str::to_owned)
    };
    let bucket_list = get_json(client, "/v1/buckets").await?;
    let mut buckets = bucket_list
        .get("buckets")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    let first_bucket = buckets.find(|bucket| bucket.get("kind").is_none_or(|kind| kind != "file"));
    let Some(bucket) = first_bucket.and_then(|bucket| string_at_pointer(bucket, "/name")) else {
        return Ok(());
    };

    let Some(key) = string_at_pointer(
        &get_json(client, &format!("/v1/kv/{bucket}?limit=1")).await?,
        "/keys/0/key",
    ) else {
        return Ok(());
    };

    let path = format!("/v1/kv/{bucket}/{}", escape(key.as_bytes()));
    let response = tokio::time::timeout(REQUEST_TIMEOUT, client.send_get(&path))
        .await
        .map_err(|_elapsed| ProbationError::ReadTimedOut)?;
    let status = response?.head.status;
    if status.is_server_error() {
        Err(ProbationError::ReadFailed { status })
    } else {
        Ok(())
    }
}

/// Parses the text of `/metrics`. Returns the number of completed data requests, and how many of
/// them got a 5xx response.
fn request_and_error_counts(metrics: &str) -> (u64, u64) {
    let mut counts = (0, 0);
    let is_data_request =
        |line: &&str| line.starts_with("ringfort_requests_total{") && !line.contains("\"other\"");
    for line in metrics.lines().filter(is_data_request) {
        let count = line
            .rsplit(' ')
            .next()
            .and_then(|count| count.parse::<u64>().ok())
            .unwrap_or(0);
        counts.0 += count;
        if line.contains("class=\"5xx\"") {
            counts.1 += count;
        }
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::request_and_error_counts;

    #[test]
    fn the_request_count_includes_the_errors() {
        let metrics = "# TYPE ringfort_requests_total counter\nringfort_requests_total{operation=\"get\",class=\"2xx\"} 90\n\
                       ringfort_requests_total{operation=\"put\",class=\"5xx\"} 10\nringfort_tasks 7\n";
        assert_eq!(request_and_error_counts(metrics), (100, 10));
    }
}

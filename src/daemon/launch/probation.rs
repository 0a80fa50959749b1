//! Probation checks a new release as devices would see it. The release must respond, be ready,
//! serve reads and stay within its error limit. Its memory must stay within twice that of the
//! previous release, plus a margin. The checks use the control socket.

use std::time::Duration;

use hyper::Method;
use serde_json::Value;

use ringfort_base::exit::Exit;
use ringfort_base::limits::PROBATION;
use ringfort_base::time;
use ringfort_cli::client::{Client, escape};
use ringfort_cli::output::Failure;
use ringfort_runtime::procfs;
use ringfort_store::slots::Trial;

/// How long the release may take to become ready. That takes a second after a clean stop, but after
/// a power cut the journal is replayed first.
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// The timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_secs(1);
/// How many consecutive checks may fail transiently, for example because another machine is briefly
/// unreachable.
const TRANSIENT_FAILURES_MAX: u32 = 5;
/// Fewer errors than this are not significant. Beyond that, one request in [`REQUESTS_PER_ERROR`]
/// may fail.
const ERRORS_MIN: u64 = 10;
const REQUESTS_PER_ERROR: u64 = 50;
/// Memory that a release may use beyond twice that of the previous one.
const MEMORY_MARGIN_BYTES: u64 = 512 * 1024 * 1024;
/// The environment variable that sets the probation's length in seconds. Only debug builds honour
/// it.
const PROBATION_SECONDS_ENV: &str = "RINGFORT_TEST_PROBATION";

/// Monitors a release that has just been started, and returns the reason if it fails. Passes at
/// once without a `trial`.
pub async fn run(client: &Client, trial: Option<&Trial>) -> Result<(), String> {
    let Some(trial) = trial else { return Ok(()) };
    let (length, start_timeout) = durations();
    let begun = time::mono();
    while let Err(reason) = check_ready(client).await {
        if begun.elapsed() > start_timeout {
            return Err(format!(
                "it was not ready {} s after its start: {reason}",
                start_timeout.as_secs()
            ));
        }
        tokio::time::sleep(TICK / 4).await;
    }

    let worker = worker_pid(client).await?;
    // Take a baseline, so that requests which were refused before the release was ready do not
    // count.
    let before = request_counts(&get_text(client, "/metrics").await?);

    let until = time::mono() + length;
    let mut not_ready = 0;
    while time::mono() < until {
        tokio::time::sleep(TICK.min(until.saturating_duration_since(time::mono()))).await;
        match check_health(client, worker, trial, before).await {
            Ok(()) => not_ready = 0,
            Err(CheckError::Transient(_)) if not_ready < TRANSIENT_FAILURES_MAX => not_ready += 1,
            Err(CheckError::Transient(reason) | CheckError::Fatal(reason)) => return Err(reason),
        }
    }
    Ok(())
}

/// The length of the probation, and the timeout for becoming ready.
fn durations() -> (Duration, Duration) {
    let shortened = if cfg!(debug_assertions) {
        std::env::var(PROBATION_SECONDS_ENV).ok()
    } else {
        None
    };
    let shortened = shortened
        .and_then(|seconds| seconds.parse().ok())
        .map(Duration::from_secs);
    (
        shortened.unwrap_or(PROBATION),
        shortened.map_or(START_TIMEOUT, |probation| 5 * probation),
    )
}

enum CheckError {
    /// Fails the probation only if it persists.
    Transient(String),
    Fatal(String),
}

async fn check_health(
    client: &Client,
    worker: u32,
    trial: &Trial,
    before: (u64, u64),
) -> Result<(), CheckError> {
    check_ready(client)
        .await
        .map_err(|reason| CheckError::Transient(format!("it is not ready any more: {reason}")))?;
    let current_worker = worker_pid(client).await.map_err(CheckError::Transient)?;
    if current_worker != worker {
        return Err(CheckError::Fatal(
            "its worker failed and was started again; `ringfort crashes` has the report".to_owned(),
        ));
    }

    let memory = procfs::memory(worker, None).resident.unwrap_or_default();
    if memory > 2 * trial.memory + MEMORY_MARGIN_BYTES {
        let mib = memory >> 20;
        let before = trial.memory >> 20;
        return Err(CheckError::Fatal(format!(
            "it took {mib} MiB of memory within a moment; the release before it used {before}"
        )));
    }

    let (all, errors) = request_counts(
        &get_text(client, "/metrics")
            .await
            .map_err(CheckError::Transient)?,
    );
    let all = all.saturating_sub(before.0);
    let errors = errors.saturating_sub(before.1);
    if errors >= ERRORS_MIN && errors * REQUESTS_PER_ERROR > all {
        return Err(CheckError::Fatal(format!(
            "it answered {errors} of {all} requests with an error"
        )));
    }

    read_first_key(client).await.map_err(CheckError::Transient)
}

async fn get_text(client: &Client, path: &str) -> Result<String, String> {
    get(client, path).await.map_err(|failure| failure.message)
}

async fn get(client: &Client, path: &str) -> Result<String, Failure> {
    let request = async {
        client
            .send(Method::GET, path, &[], ringfort_net::client::full_body(""))
            .await?
            .bytes()
            .await
    };
    let response = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    let response = response.map_err(|_late| {
        Failure::new(
            Exit::Unavailable,
            format!("no answer within {} s", REQUEST_TIMEOUT.as_secs()),
        )
    })?;
    response.map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

async fn get_json(client: &Client, path: &str) -> Result<Value, String> {
    serde_json::from_str(&get_text(client, path).await?)
        .map_err(|error| format!("{path} responds with invalid JSON: {error}"))
}

/// A node that an operator has drained counts as ready.
async fn check_ready(client: &Client) -> Result<(), String> {
    match get(client, "/readyz").await {
        Err(failure) if !failure.has_code("draining") => Err(failure.message),
        Ok(_) | Err(_) => Ok(()),
    }
}

async fn worker_pid(client: &Client) -> Result<u32, String> {
    let status = get_json(client, "/v1/status").await?;
    let pid = status
        .get("worker_pid")
        .and_then(Value::as_u64)
        .and_then(|pid| u32::try_from(pid).ok());
    pid.ok_or_else(|| "its status names no worker".to_owned())
}

/// Reads the first key of the first bucket that holds values, if there is one.
async fn read_first_key(client: &Client) -> Result<(), String> {
    let text = |document: &Value, at: &str| {
        document
            .pointer(at)
            .and_then(Value::as_str)
            .map(str::to_owned)
    };
    let listed = get_json(client, "/v1/buckets").await?;
    let mut buckets = listed
        .get("buckets")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    let first = buckets.find(|bucket| bucket.get("kind").is_none_or(|kind| kind != "file"));
    let Some(bucket) = first.and_then(|bucket| text(bucket, "/name")) else {
        return Ok(());
    };

    let Some(key) = text(
        &get_json(client, &format!("/v1/kv/{bucket}?limit=1")).await?,
        "/keys/0/key",
    ) else {
        return Ok(());
    };

    let path = format!("/v1/kv/{bucket}/{}", escape(key.as_bytes()));
    let request = client.send(Method::GET, &path, &[], ringfort_net::client::full_body(""));
    let response = tokio::time::timeout(REQUEST_TIMEOUT, request)
        .await
        .map_err(|_late| "reading a key takes too long")?;
    let status = response.map_err(|failure| failure.message)?.head.status;
    if status.is_server_error() {
        Err(format!("reading a key fails: {status}"))
    } else {
        Ok(())
    }
}

/// The number of completed data requests, and of 5xx responses among them, from `/metrics`.
fn request_counts(metrics: &str) -> (u64, u64) {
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
    use super::request_counts;

    #[test]
    fn errors_are_counted_among_all_answers() {
        let metrics = "# TYPE ringfort_requests_total counter\nringfort_requests_total{operation=\"get\",class=\"2xx\"} 90\n\
                       ringfort_requests_total{operation=\"put\",class=\"5xx\"} 10\nringfort_tasks 7\n";
        assert_eq!(request_counts(metrics), (100, 10));
    }
}

//! Probation checks a new release as devices would see it. The release must answer, be ready, serve reads and stay
//! within its error limit. Its memory must not keep growing. The checks use the control socket.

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

/// A start after a clean stop takes a second. After a power cut it replays the journal first.
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// The timeout of one request.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_secs(1);
/// Consecutive checks that may find it not ready. Another machine may be unreachable for a moment.
const NOT_READY_MAX: u32 = 5;
/// Fewer errors than this are not significant. Beyond it, one request in [`ERRORS_ONE_OF`] may fail.
const ERRORS_MIN: u64 = 10;
const ERRORS_ONE_OF: u64 = 50;
/// Memory that a release may use beyond twice that of the previous one.
const MEMORY_SPARE: u64 = 512 * 1024 * 1024;
/// Shortens the probation of debug builds to this many seconds.
const SHORTENED: &str = "RINGFORT_TEST_PROBATION";

/// Watches a release that has just been started.
pub async fn judge(client: &Client, trial: Option<&Trial>) -> Result<(), String> {
    let Some(trial) = trial else { return Ok(()) };
    let (lasts, patience) = times();
    let begun = time::mono();
    while let Err(reason) = is_ready(client).await {
        if begun.elapsed() > patience {
            return Err(format!("it was not ready {} s after its start: {reason}", patience.as_secs()));
        }
        tokio::time::sleep(TICK / 4).await;
    }
    let worker = worker_of(client).await?;
    // Ignore what it refused before it was ready.
    let before = answers(&ask(client, "/metrics").await?);
    let until = time::mono() + lasts;
    let mut not_ready = 0;
    while time::mono() < until {
        tokio::time::sleep(TICK.min(until.saturating_duration_since(time::mono()))).await;
        match look(client, worker, trial, before).await {
            Ok(()) => not_ready = 0,
            Err(Finding::Passing(_)) if not_ready < NOT_READY_MAX => not_ready += 1,
            Err(Finding::Passing(reason) | Finding::Bad(reason)) => return Err(reason),
        }
    }
    Ok(())
}

fn times() -> (Duration, Duration) {
    let shortened = std::env::var(SHORTENED).ok().filter(|_| cfg!(debug_assertions));
    let shortened = shortened.and_then(|seconds| seconds.parse().ok()).map(Duration::from_secs);
    (shortened.unwrap_or(PROBATION), shortened.map_or(START_TIMEOUT, |probation| 5 * probation))
}

enum Finding {
    /// May be transient.
    Passing(String),
    Bad(String),
}

async fn look(client: &Client, worker: u32, trial: &Trial, before: (u64, u64)) -> Result<(), Finding> {
    is_ready(client).await.map_err(|reason| Finding::Passing(format!("it is not ready any more: {reason}")))?;
    let now = worker_of(client).await.map_err(Finding::Passing)?;
    if now != worker {
        return Err(Finding::Bad(
            "its worker failed and was started again; `ringfort crashes` has the report".to_owned(),
        ));
    }
    let memory = procfs::memory(worker, None).resident.unwrap_or_default();
    if memory > 2 * trial.memory + MEMORY_SPARE {
        let mib = memory >> 20;
        let before = trial.memory >> 20;
        return Err(Finding::Bad(format!(
            "it took {mib} MiB of memory within a moment; the release before it used {before}"
        )));
    }
    let (all, errors) = answers(&ask(client, "/metrics").await.map_err(Finding::Passing)?);
    let all = all.saturating_sub(before.0);
    let errors = errors.saturating_sub(before.1);
    if errors >= ERRORS_MIN && errors * ERRORS_ONE_OF > all {
        return Err(Finding::Bad(format!("it answered {errors} of {all} requests with an error")));
    }
    read_something(client).await.map_err(Finding::Passing)
}

async fn ask(client: &Client, path: &str) -> Result<String, String> {
    get(client, path).await.map_err(|failure| failure.message)
}

async fn get(client: &Client, path: &str) -> Result<String, Failure> {
    let asking = async { client.send(Method::GET, path, &[], ringfort_net::client::full("")).await?.bytes().await };
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, asking).await;
    let answer = answer
        .map_err(|_late| Failure::new(Exit::Unavailable, format!("no answer within {} s", ANSWER_TIMEOUT.as_secs())))?;
    answer.map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

async fn document(client: &Client, path: &str) -> Result<Value, String> {
    serde_json::from_str(&ask(client, path).await?)
        .map_err(|error| format!("{path} answers with something else: {error}"))
}

/// A node that an operator has drained counts as ready.
async fn is_ready(client: &Client) -> Result<(), String> {
    match get(client, "/readyz").await {
        Err(failure) if !failure.has_code("draining") => Err(failure.message),
        Ok(_) | Err(_) => Ok(()),
    }
}

async fn worker_of(client: &Client) -> Result<u32, String> {
    let status = document(client, "/v1/status").await?;
    let pid = status.get("worker_pid").and_then(Value::as_u64).and_then(|pid| u32::try_from(pid).ok());
    pid.ok_or_else(|| "its status names no worker".to_owned())
}

/// Reads the first key of the first bucket, if there is one.
async fn read_something(client: &Client) -> Result<(), String> {
    let text = |document: &Value, at: &str| document.pointer(at).and_then(Value::as_str).map(str::to_owned);
    let Some(bucket) = text(&document(client, "/v1/buckets").await?, "/buckets/0/name") else { return Ok(()) };
    let Some(key) = text(&document(client, &format!("/v1/kv/{bucket}?limit=1")).await?, "/keys/0/key") else {
        return Ok(());
    };
    let path = format!("/v1/kv/{bucket}/{}", escape(key.as_bytes()));
    let asking = client.send(Method::GET, &path, &[], ringfort_net::client::full(""));
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, asking).await.map_err(|_late| "reading a key takes too long")?;
    let status = answer.map_err(|failure| failure.message)?.head.status;
    if status.is_server_error() { Err(format!("reading a key fails: {status}")) } else { Ok(()) }
}

/// The answered requests for values, and the errors among them, from `/metrics`.
fn answers(metrics: &str) -> (u64, u64) {
    let mut counts = (0, 0);
    let of_values = |line: &&str| line.starts_with("ringfort_requests_total{") && !line.contains("\"other\"");
    for line in metrics.lines().filter(of_values) {
        let count = line.rsplit(' ').next().and_then(|count| count.parse::<u64>().ok()).unwrap_or(0);
        counts.0 += count;
        if line.contains("class=\"5xx\"") {
            counts.1 += count;
        }
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::answers;

    #[test]
    fn errors_are_counted_among_all_answers() {
        let metrics = "# TYPE ringfort_requests_total counter\nringfort_requests_total{operation=\"get\",class=\"2xx\"} 90\n\
                       ringfort_requests_total{operation=\"put\",class=\"5xx\"} 10\nringfort_tasks 7\n";
        assert_eq!(answers(metrics), (100, 10));
    }
}

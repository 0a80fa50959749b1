//! Tests panic handling and task statistics. Each test uses its own task name, because the
//! statistics are global to the process.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::sync::watch;

use super::{current_task_name, run_blocking, spawn, spawn_supervised};
use crate::error::NodeError;
use ringfort_base::tasks::{Kind, TaskStats};
use ringfort_base::{tasks, time};

fn stats_of(name: &str) -> TaskStats {
    tasks::snapshot()
        .into_iter()
        .find(|stats| stats.name == name)
        .unwrap()
}

#[tokio::test]
async fn a_supervised_task_is_restarted_after_a_panic_and_the_failure_is_recorded() {
    let (sender, mut receiver) = watch::channel(0);
    let sender = Arc::new(sender);
    let run_count = Arc::new(AtomicU32::new(0));
    let supervised_task = spawn_supervised("test-kept", move || {
        let sender = Arc::clone(&sender);
        let run_number = run_count.fetch_add(1, Ordering::SeqCst) + 1;
        async move {
            assert!(run_number != 1, "the first life ends badly");
            sender.send_replace(run_number);
        }
    });
    receiver
        .wait_for(|run_number| *run_number == 2)
        .await
        .unwrap();
    supervised_task.await.unwrap();
    let stats = stats_of("test-kept");
    assert_eq!(
        (
            stats.kind,
            stats.failure_count,
            stats.restart_count,
            stats.running_count
        ),
        (Kind::Kept, 1, 1, 0)
    );
    assert_eq!(
        stats.last_panic.unwrap().message,
        "the first life ends badly"
    );
    assert!(stats.started_at > ringfort_base::time::WallTime::ZERO);
}

#[tokio::test]
async fn a_panicking_task_is_counted_and_does_not_affect_other_tasks() {
    let panicking_task = spawn("test-once", async { panic!("of no interest to others") });
    let healthy_task = spawn("test-once", async { current_task_name() });
    let result: Result<(), _> = panicking_task.await;
    assert!(result.is_err());
    assert_eq!(healthy_task.await.unwrap(), Some("test-once"));
    let stats = stats_of("test-once");
    assert_eq!(
        (
            stats.start_count,
            stats.failure_count,
            stats.running_count,
            stats.restart_count
        ),
        (2, 1, 0, 0)
    );
}

#[tokio::test]
async fn blocking_work_is_named_and_measured_and_a_panic_becomes_an_error() {
    let started_at = time::mono();
    let task_name = run_blocking("test-blocking", || Ok(current_task_name()))
        .await
        .unwrap();
    assert_eq!(task_name, Some("test-blocking"));
    let result: Result<(), NodeError> =
        run_blocking("test-blocking", || panic!("it happens")).await;
    std::assert_matches!(
        result,
        Err(NodeError::Io {
            operation: "test-blocking",
            ..
        })
    );
    let stats = stats_of("test-blocking");
    assert_eq!((stats.poll_count, stats.failure_count), (2, 1));
    assert!(stats.busy_time <= started_at.elapsed());
    assert!(stats.longest_poll <= stats.busy_time + std::time::Duration::from_micros(1));
}

#[tokio::test]
async fn busy_time_is_measured_since_the_last_sample() {
    let spin = || {
        let started_at = time::mono();
        while started_at.elapsed().as_millis() < 5 {}
    };
    spawn("test-sampled", async move { spin() }).await.unwrap();
    tasks::record_sample();
    let sample = tasks::oldest_sample().unwrap();
    spawn("test-sampled", async move { spin() }).await.unwrap();
    let stats = stats_of("test-sampled");
    let busy_at_sample = sample
        .busy_times
        .get("test-sampled")
        .copied()
        .unwrap_or_default();
    assert!(
        stats.busy_time - busy_at_sample >= std::time::Duration::from_millis(5),
        "{stats:?}, before {busy_at_sample:?}"
    );
    assert!(stats.longest_poll >= std::time::Duration::from_millis(5));
}

#[tokio::test]
#[ignore = "measures speed; `tests/run --performance` runs it"]
async fn timed_task_statistics_add_little_overhead_per_poll() {
    const POLLS: u32 = 50_000;
    let started_at = time::mono();
    spawn("test-cost", async {
        for _ in 0..POLLS {
            tokio::task::yield_now().await;
        }
    })
    .await
    .unwrap();
    let time_per_poll = started_at.elapsed() / POLLS;
    println!("a turn of a measured task takes {time_per_poll:?}, with all there is around it");
    assert!(stats_of("test-cost").poll_count >= u64::from(POLLS));
    assert!(
        time_per_poll.as_micros() < 50,
        "{time_per_poll:?}: even on a busy machine, built without optimisation"
    );
}

//! Tests of failing tasks. Each test uses its own task name, because the whole process shares one
//! task list.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::sync::watch;

use super::{block, keep, name, spawn};
use crate::error::NodeError;
use ringfort_base::tasks::{Kind, TaskStats};
use ringfort_base::{tasks, time};

fn stats_of(name: &str) -> TaskStats {
    tasks::snapshot()
        .into_iter()
        .find(|stats_of| stats_of.name == name)
        .unwrap()
}

#[tokio::test]
async fn a_kept_task_that_panics_is_begun_again_and_the_failure_is_known() {
    let (sender, mut receiver) = watch::channel(0);
    let sender = Arc::new(sender);
    let lives = Arc::new(AtomicU32::new(0));
    let kept = keep("test-kept", move || {
        let sender = Arc::clone(&sender);
        let life = lives.fetch_add(1, Ordering::SeqCst) + 1;
        async move {
            assert!(life != 1, "the first life ends badly");
            sender.send_replace(life);
        }
    });
    receiver.wait_for(|life| *life == 2).await.unwrap();
    kept.await.unwrap();
    let stats_of = stats_of("test-kept");
    assert_eq!(
        (
            stats_of.kind,
            stats_of.failed,
            stats_of.begun_again,
            stats_of.running
        ),
        (Kind::Kept, 1, 1, 0)
    );
    assert_eq!(stats_of.failure.unwrap().why, "the first life ends badly");
    assert!(stats_of.since > ringfort_base::time::WallTime::ZERO);
}

#[tokio::test]
async fn a_task_that_ends_badly_is_counted_and_harms_no_other() {
    let bad = spawn("test-once", async { panic!("of no interest to others") });
    let good = spawn("test-once", async { name() });
    let failed: Result<(), _> = bad.await;
    assert!(failed.is_err());
    assert_eq!(good.await.unwrap(), Some("test-once"));
    let stats_of = stats_of("test-once");
    assert_eq!(
        (
            stats_of.begun,
            stats_of.failed,
            stats_of.running,
            stats_of.begun_again
        ),
        (2, 1, 0, 0)
    );
}

#[tokio::test]
async fn what_blocks_is_named_measured_and_its_panic_is_an_error() {
    let begun = time::mono();
    let named = block("test-blocking", || Ok(name())).await.unwrap();
    assert_eq!(named, Some("test-blocking"));
    let failed: Result<(), NodeError> = block("test-blocking", || panic!("it happens")).await;
    std::assert_matches!(
        failed,
        Err(NodeError::Io {
            doing: "test-blocking",
            ..
        })
    );
    let stats_of = stats_of("test-blocking");
    assert_eq!((stats_of.turns, stats_of.failed), (2, 1));
    assert!(stats_of.busy <= begun.elapsed());
    assert!(stats_of.longest <= stats_of.busy + std::time::Duration::from_micros(1));
}

#[tokio::test]
async fn a_sample_measures_how_busy_a_task_was_since_the_last() {
    let spun = || {
        let begun = time::mono();
        while begun.elapsed().as_millis() < 5 {}
    };
    spawn("test-sampled", async move { spun() }).await.unwrap();
    tasks::sample();
    let before = tasks::window().unwrap();
    spawn("test-sampled", async move { spun() }).await.unwrap();
    let after = stats_of("test-sampled");
    let sampled = before.busy.get("test-sampled").copied().unwrap_or_default();
    assert!(
        after.busy - sampled >= std::time::Duration::from_millis(5),
        "{after:?}, before {sampled:?}"
    );
    assert!(after.longest >= std::time::Duration::from_millis(5));
}

#[tokio::test]
#[ignore = "measures speed; `tests/run --performance` runs it"]
async fn timed_measuring_costs_little() {
    const TURNS: u32 = 50_000;
    let begun = time::mono();
    spawn("test-cost", async {
        for _ in 0..TURNS {
            tokio::task::yield_now().await;
        }
    })
    .await
    .unwrap();
    let each = begun.elapsed() / TURNS;
    println!("a turn of a measured task takes {each:?}, with all there is around it");
    assert!(stats_of("test-cost").turns >= u64::from(TURNS));
    assert!(
        each.as_micros() < 50,
        "{each:?}: even on a busy machine, built without optimisation"
    );
}

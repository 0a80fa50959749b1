//! Tests that the queue runs tasks in order, and uses more threads when one thread is not enough.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::timeout;

use super::RequestQueue;
use crate::tasks::CatchPanic;

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn tasks_run_in_order_and_a_panic_ends_only_the_panicking_task() {
    let queue = RequestQueue::new();
    let (sender, mut receiver) = mpsc::channel(8);
    for number in 0..5 {
        let sender = sender.clone();
        queue.spawn(CatchPanic::new(async move {
            assert_ne!(number, 2);
            sender.try_send(number).unwrap();
        }));
    }
    drop(sender);
    for expected in [Some(0), Some(1), Some(3), Some(4), None] {
        assert_eq!(receiver.recv().await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_task_does_not_hold_up_later_tasks() {
    let queue = RequestQueue::new();
    let (unblock_tx, unblock_rx) = std::sync::mpsc::sync_channel(1);
    let (sender, mut receiver) = oneshot::channel();
    queue.spawn(CatchPanic::new(async move {
        sender.send(unblock_rx.recv_timeout(TIMEOUT)).unwrap()
    }));
    queue.spawn(CatchPanic::new(async move { unblock_tx.send(()).unwrap() }));
    while receiver.is_empty() {
        std::thread::park_timeout(Duration::from_millis(5));
        queue.spread_if_blocked(queue.now_ns());
    }
    assert_eq!(receiver.try_recv(), Ok(Ok(())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn short_polls_that_saturate_one_thread_are_spread_over_all_threads() {
    let queue = RequestQueue::new();
    let active_polls = Arc::new(AtomicUsize::new(0));
    let were_all_threads_used = Arc::new(AtomicBool::new(false));
    let (alive_tx, mut alive_rx) = mpsc::channel::<()>(1);
    for _ in 0..16 {
        let task_state = (
            active_polls.clone(),
            were_all_threads_used.clone(),
            alive_tx.clone(),
        );
        queue.spawn(CatchPanic::new(async move {
            let (active_polls, were_all_threads_used, _alive_tx) = task_state;
            while !were_all_threads_used.load(Ordering::SeqCst) {
                were_all_threads_used.fetch_or(
                    active_polls.fetch_add(1, Ordering::SeqCst) == 3,
                    Ordering::SeqCst,
                );
                std::thread::park_timeout(Duration::from_micros(300));
                active_polls.fetch_sub(1, Ordering::SeqCst);
                yield_now().await;
            }
        }));
    }
    drop(alive_tx);
    timeout(TIMEOUT, alive_rx.recv()).await.unwrap();
    assert!(were_all_threads_used.load(Ordering::SeqCst));
}
